//! The errors of an open spool.

use crate::{SpoolOpenError, sqlite};

/// An error from an open spool. The variant determines how the owner recovers.
#[derive(Debug, thiserror::Error)]
pub enum SpoolError {
    /// The disk is full. The owner rejects new batches and keeps sending.
    #[error("the disk is full")]
    Full(#[source] rusqlite::Error),
    /// The file is corrupt. The owner sets it aside, salvages it and continues.
    #[error("the spool file is corrupt")]
    Corrupt(#[source] rusqlite::Error),
    /// Any other error. The owner exits the process without sending another receipt.
    #[error("the spool failed: check its disk and the kernel log")]
    Fatal(#[source] rusqlite::Error),
    /// A new file could not be opened, either to replace a corrupt file or after space was freed on a full disk. The
    /// owner exits the process.
    #[error("the spool could not be reopened")]
    Open(#[from] SpoolOpenError),
}

impl From<rusqlite::Error> for SpoolError {
    fn from(error: rusqlite::Error) -> Self {
        if sqlite::is_disk_full(&error) {
            Self::Full(error)
        } else if sqlite::is_corrupt(&error) {
            Self::Corrupt(error)
        } else {
            Self::Fatal(error)
        }
    }
}

/// The spool thread has exited, and the process is shutting down.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the spool is closed")]
pub struct SpoolClosedError;

/// Why a read through a [`SpoolHandle`](crate::SpoolHandle) failed.
#[derive(Debug, thiserror::Error)]
pub enum SpoolReadError {
    /// The spool thread has exited.
    #[error(transparent)]
    Closed(#[from] SpoolClosedError),
    /// The query failed. A later one may succeed.
    #[error(transparent)]
    Failed(#[from] SpoolError),
}
