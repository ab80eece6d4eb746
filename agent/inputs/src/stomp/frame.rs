//! A client frame that borrows from the read buffer.

use std::borrow::Cow;
use std::ops::Range;

use forwarder::stomp::StompVersion;

/// The command of a frame from a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::EnumString, strum::IntoStaticStr)]
#[strum(serialize_all = "UPPERCASE")]
pub(crate) enum StompClientCommand {
    Send,
    Connect,
    Stomp,
    Subscribe,
    Unsubscribe,
    Ack,
    Nack,
    Begin,
    Commit,
    Abort,
    Disconnect,
}

impl StompClientCommand {
    /// Length of the longest command, UNSUBSCRIBE.
    pub(super) const MAX_BYTES: usize = 11;

    pub(crate) fn as_str(self) -> &'static str {
        self.into()
    }

    pub(super) fn parse(line: &[u8]) -> Option<Self> {
        str::from_utf8(line).ok()?.parse().ok()
    }

    /// Whether the command opens a session. The headers of such a frame are not escaped
    /// (STOMP 1.2, "Value Encoding").
    pub(super) fn is_connect(self) -> bool {
        matches!(self, Self::Connect | Self::Stomp)
    }
}

/// The byte ranges of a header's name and value, relative to the start of the frame.
#[derive(Debug, Clone)]
pub(super) struct FrameHeaderSpan {
    pub(super) name: Range<usize>,
    pub(super) value: Range<usize>,
}

/// A complete frame whose escape sequences have been validated.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClientFrame<'a> {
    pub(crate) command: StompClientCommand,
    /// The bytes of the frame, from the first byte of its command.
    pub(super) bytes: &'a [u8],
    pub(super) headers: &'a [FrameHeaderSpan],
    pub(crate) body: &'a [u8],
    /// The version whose escaping rules apply to the headers. For CONNECT and STOMP this is 1.0, which has no escaping.
    pub(super) version: StompVersion,
}

impl<'a> ClientFrame<'a> {
    /// Returns the value of a header. If the header is repeated, the first wins (STOMP 1.2, "Repeated Header Entries").
    #[inline]
    pub(crate) fn header(&self, name: &str) -> Option<Cow<'a, [u8]>> {
        let header = self.headers.iter().find(|header| {
            // Compare lengths first, which rules out most names.
            let Range { start, end } = header.name;
            end - start == name.len() && &self.bytes[start..end] == name.as_bytes()
        })?;
        Some(self.unescape(&header.value))
    }

    /// Returns all headers in order, including duplicates.
    pub(crate) fn all_headers(&self) -> impl Iterator<Item = (Cow<'a, [u8]>, Cow<'a, [u8]>)> {
        self.headers
            .iter()
            .map(|header| (self.unescape(&header.name), self.unescape(&header.value)))
    }

    /// Returns the header name or value in `range`, with its escape sequences decoded.
    #[inline]
    fn unescape(&self, range: &Range<usize>) -> Cow<'a, [u8]> {
        self.version.unescape(&self.bytes[range.clone()])
    }
}

/// Truncates client data and redacts secrets, for use in an error message.
pub(super) fn redacted_excerpt(bytes: &[u8]) -> String {
    const MAX_EXCERPT_BYTES: usize = 60;

    let mut excerpt = bytes[..bytes.len().min(MAX_EXCERPT_BYTES)].to_vec();
    line::truncate_at_secret(&mut excerpt);
    String::from_utf8_lossy(&excerpt).into_owned()
}
