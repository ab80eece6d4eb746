//! Capability negotiation. A node lists the responses that it supports in the CONNECT header
//! `packetboat-knows: NAME,...`.
//!
//! Sites are upgraded one at a time. Any response that a released node would misinterpret needs a capability name, and
//! is sent only to nodes that advertise it. A header that is safe to ignore needs no capability.

/// The name of the header.
pub const CAPABILITIES_HEADER: &str = "packetboat-knows";
/// The value of [`CAPABILITIES_HEADER`] that this node sends.
pub const LOCAL_CAPABILITIES: &str = "refused-receipt,remote-write,series,marks";

const REJECTION_RECEIPT_CAPABILITY: &str = "refused-receipt";

/// The capabilities of the peer in a session.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PeerCapabilities {
    /// The peer keeps a batch whose RECEIPT contains `packetboat-refused`. Other nodes would delete that batch.
    pub rejection_receipt: bool,
    /// The peer accepts remote write chunks in their stored form.
    pub remote_write: bool,
    /// The peer accepts encoded frames.
    pub series: bool,
    /// The peer accepts watermarks.
    pub watermarks: bool,
}

impl PeerCapabilities {
    /// Parses the value of [`CAPABILITIES_HEADER`], ignoring unknown capabilities from newer versions.
    pub fn parse(names: &[u8]) -> Self {
        let is_listed = |name: &str| {
            names
                .split(|&byte| byte == b',')
                .any(|entry| entry.trim_ascii() == name.as_bytes())
        };

        Self {
            rejection_receipt: is_listed(REJECTION_RECEIPT_CAPABILITY),
            remote_write: is_listed(super::REMOTE_WRITE_ENCODING),
            series: is_listed(super::SERIES_ENCODING),
            watermarks: is_listed(super::WATERMARK_CAPABILITY),
        }
    }

    /// Infers capabilities from the headers of a SEND. Release `e86179f` advertises none, but supports rejection by
    /// RECEIPT. It is the first release that sends `packetboat-waiting`.
    pub fn infer_from_headers(&mut self, has_header: impl Fn(&'static str) -> bool) {
        if !self.rejection_receipt && has_header(super::sender_status::BACKLOG_HEADER) {
            self.rejection_receipt = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_name_counts() {
        for names in [LOCAL_CAPABILITIES, "later, refused-receipt,latest"] {
            assert!(PeerCapabilities::parse(names.as_bytes()).rejection_receipt, "{names}");
        }
        for names in ["", "later", "refused-receipt-2"] {
            assert_eq!(PeerCapabilities::parse(names.as_bytes()), PeerCapabilities::default(), "{names}");
        }
    }
}
