//! Marks the part of an error message that a support bundle must hide.

use std::fmt::{self, Display};

/// Starts untrusted text. `{:?}` writes the same delimiter around a string.
pub(super) const DELIMITER: char = '"';
/// The [`DELIMITER`] inside a quoted log field.
pub(super) const ESCAPED_DELIMITER: &str = "\\\"";

/// Displays text that may contain secrets or metric values, such as a metric line or a server response, in quotes.
///
/// Errors reach the [`Redactor`](super::Redactor) as plain text. It hides everything from the opening quote to the end
/// of the message, so the content needs no escaping and may be truncated.
///
/// Put a description before it: in the log, a quote directly after `=` starts an ordinary field value.
#[derive(Debug, Clone, Copy)]
pub struct QuotedUntrustedText<T>(pub T);

impl<T: Display> Display for QuotedUntrustedText<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{DELIMITER}{}{DELIMITER}", self.0)
    }
}
