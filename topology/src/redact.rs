//! Redacts the sections of a support bundle.
//!
//! Each section has an allowlist of fields: topology keys in `file`, and status keys, metric labels and log fields in
//! `output`. The value of any other field is hidden, so a new field stays hidden until it is listed. Error messages
//! have no fields. They lose their [`Untrusted`] text, the private parts of each `address`, and every value that a
//! field has shown to be secret.

mod address;
mod file;
mod output;
mod untrusted;

pub use file::redact_topology;
pub use output::Redactor;
pub use untrusted::Untrusted;

/// The placeholder for a secret.
const HIDDEN: &str = "(hidden)";

/// Whether `word` is in a space-separated `list`.
fn contains_word(list: &str, word: &str) -> bool {
    list.split(' ').any(|entry| entry == word)
}
