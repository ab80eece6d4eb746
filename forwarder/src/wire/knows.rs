//! The header `packetboat-knows: NAME,...` of CONNECT. With it, a node lists the answers that it understands.
//!
//! Sites upgrade one by one. So an answer that a released node would misread gets a name here, and goes only to a
//! node that lists the name. A header that the other node may ignore without harm needs no name.

/// The name of the header.
pub const KNOWS: &str = "packetboat-knows";
/// The value of [`KNOWS`] that this node sends.
pub const KNOWN_HERE: &str = "refused-receipt,remote-write,series,marks";

const REFUSED_RECEIPT: &str = "refused-receipt";

/// The answers that the node at the other end of a session understands.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Knows {
    /// It keeps a batch whose RECEIPT has `packetboat-refused`. Other nodes would delete that batch.
    pub refused_receipt: bool,
    /// It takes pieces of requests as they are stored.
    pub remote_write: bool,
    /// It takes coded frames.
    pub series: bool,
    /// It takes marks.
    pub watermarks: bool,
}

impl Knows {
    /// Reads the value of [`KNOWS`]. It ignores the names of later versions.
    pub fn read(names: &[u8]) -> Self {
        let has =
            |name: &str| names.split(|&byte| byte == b',').any(|one| one.trim_ascii() == name.as_bytes());
        Self {
            refused_receipt: has(REFUSED_RECEIPT),
            remote_write: has(super::REMOTE_WRITE),
            series: has(super::SERIES),
            watermarks: has(super::WATERMARKS),
        }
    }

    /// Learns from the headers of a SEND. The release `e86179f` lists nothing, but it understands a refused RECEIPT.
    /// No earlier release sends `packetboat-waiting`.
    pub fn learn(&mut self, has_header: impl Fn(&'static str) -> bool) {
        self.refused_receipt = self.refused_receipt || has_header(super::news::WAITING);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_name_counts() {
        for names in [KNOWN_HERE, "later, refused-receipt,latest"] {
            assert!(Knows::read(names.as_bytes()).refused_receipt, "{names}");
        }
        for names in ["", "later", "refused-receipt-2"] {
            assert_eq!(Knows::read(names.as_bytes()), Knows::default(), "{names}");
        }
    }
}
