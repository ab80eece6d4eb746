//! Removes secrets from a support bundle: the topology, status, metrics and log that an operator shares to get help.
//!
//! Most of that data consists of named fields, such as topology keys, status keys, metric labels and log fields. A
//! field's text is shown only if its name is on an allowlist, and is otherwise replaced with `(hidden)`. A new field
//! therefore stays hidden until someone lists it. The `file` module has the lists for the topology, and the `output`
//! module has the others.
//!
//! An allowlist cannot protect free text, such as an error message. [`Redactor`] hides three things in such text:
//!
//! - Quoted input, such as a server's response. The code that builds a message wraps that input in [`QuotedUntrustedText`], and
//!   the message is cut off there.
//! - The parts of an address that may hold credentials. The `address` module turns `https://bob:pw@db/api?key=abc` into
//!   `https://(hidden)@db/api?(hidden)`.
//! - Known secrets. The redactor first collects the values that are hidden in the topology and in the node's poll
//!   targets, and then searches each message for them.

mod address;
mod file;
mod output;
mod untrusted;

pub use file::redact_topology;
pub use output::Redactor;
pub use untrusted::QuotedUntrustedText;

/// The placeholder for a secret.
const HIDDEN: &str = "(hidden)";

/// Whether `word` is in a space-separated `list`.
fn contains_word(list: &str, word: &str) -> bool {
    list.split(' ').any(|entry| entry == word)
}
