//! Escapes untrusted text to prevent log injection. A peer can put newlines or terminal escape sequences into a name or
//! an error message, and must not be able to forge log lines that way.
//!
//! All logging goes through [`subscriber_builder`], so no other module needs to escape log text.

use std::fmt::{self, Display, Write};

use topology::text::EscapedBytes;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::format::{DefaultFields, Format, Writer};
use tracing_subscriber::fmt::{FormatFields, SubscriberBuilder};

/// Shows its content with each invisible character escaped.
pub(crate) struct EscapedLine<T>(pub(crate) T);

/// Formats the fields of an event, including its message, on one line.
#[derive(Debug, Default)]
pub(crate) struct EscapedLogFields;

/// A writer that escapes invisible characters.
struct EscapingWriter<W>(W);

/// Returns a subscriber builder that writes each event on one line, regardless of any untrusted text in it.
pub(crate) fn subscriber_builder() -> SubscriberBuilder<EscapedLogFields, Format> {
    tracing_subscriber::fmt().fmt_fields(EscapedLogFields)
}

impl<T: Display> Display for EscapedLine<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(EscapingWriter(f), "{}", self.0)
    }
}

impl<'w> FormatFields<'w> for EscapedLogFields {
    fn format_fields<R: RecordFields>(&self, writer: Writer<'w>, fields: R) -> fmt::Result {
        DefaultFields::new().format_fields(Writer::new(&mut EscapingWriter(writer)), fields)
    }
}

impl<W: Write> Write for EscapingWriter<W> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        write!(self.0, "{}", EscapedBytes(text.as_bytes()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::demo::log_tail::LogTail;

    #[test]
    fn only_invisible_characters_are_escaped() {
        let escape = |text: &str| EscapedLine(text).to_string();
        assert_eq!(escape("größe \"a\\b\" 温度"), "größe \"a\\b\" 温度");
        assert_eq!(escape("a\nb\r\n\tc\u{1b}[2J\u{9b}\0"), "a\\nb\\r\\n\\tc\\u{1b}[2J\\u{9b}\\u{0}");
    }

    #[test]
    fn a_peer_cannot_forge_log_lines() {
        let tail = LogTail::default();
        let writer = tail.clone();
        let subscriber = subscriber_builder()
            .with_writer(move || writer.clone())
            .with_ansi(false)
            .finish();
        let forged = "no\n ERROR the spool is lost\u{1b}[1A";

        tracing::subscriber::with_default(subscriber, || {
            tracing::warn!(reason = %forged, quoted = forged, "{forged}");
        });

        assert_eq!(tail.lines().len(), 1, "{:?}", tail.lines());
        assert!(!tail.lines()[0].contains(char::is_control), "{:?}", tail.lines());
        assert!(
            tail.lines()[0].contains(r"reason=no\n ERROR the spool is lost\u{1b}[1A"),
            "{:?}",
            tail.lines()
        );
    }
}
