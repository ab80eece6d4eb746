//! The queries of a salvage. They read from `corrupt_db`, and `tx` is a transaction on its replacement.

pub(crate) mod batch_row;
pub(crate) mod corrupt_file;
pub(crate) mod progress;
pub(crate) mod small_tables;

/// The origin of batches whose real origin cannot be read.
pub(crate) const UNKNOWN_ORIGIN: &str = "unknown";
