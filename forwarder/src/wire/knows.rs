//! Capability negotiation. A node lists the responses that it supports in the CONNECT header
//! `packetboat-knows: NAME,...`.
//!
//! Sites are upgraded one at a time. Any response that a released node would misinterpret needs a capability name, and
//! is sent only to nodes that advertise it. A header that is safe to ignore needs no capability.

/// The name of the header.
pub const KNOWS: &str = "packetboat-knows";
/// The value of [`KNOWS`] that this node sends.
pub const KNOWN_HERE: &str = "refused-receipt,remote-write,series,marks";

const REFUSED_RECEIPT: &str = "refused-receipt";

/// The capabilities of the peer in a session.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Knows {
    /// The peer keeps a batch whose RECEIPT contains `packetboat-refused`. Other nodes would delete that batch.
    pub refused_receipt: bool,
    /// The peer accepts remote write chunks in their stored form.
    pub remote_write: bool,
    /// The peer accepts encoded frames.
    pub series: bool,
    /// The peer accepts watermarks.
    pub watermarks: bool,
}

impl Knows {
    /// Parses the value of [`KNOWS`], ignoring unknown capabilities from newer versions.
    pub fn read(names: &[u8]) -> Self {
        let is_listed =
            |name: &str| names.split(|&byte| byte == b',').any(|entry| entry.trim_ascii() == name.as_bytes());

        Self {
            refused_receipt: is_listed(REFUSED_RECEIPT),
            remote_write: is_listed(super::REMOTE_WRITE),
            series: is_listed(super::SERIES),
            watermarks: is_listed(super::WATERMARKS),
        }
    }

    /// Infers capabilities from the headers of a SEND. Release `e86179f` advertises none, but supports rejection by
    /// RECEIPT. It is the first release that sends `packetboat-waiting`.
    pub fn learn(&mut self, has_header: impl Fn(&'static str) -> bool) {
        if !self.refused_receipt && has_header(super::news::WAITING) {
            self.refused_receipt = true;
        }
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
