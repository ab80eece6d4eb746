//! Tracks the pending commits for the lines that a connection has sent.

use spool::CommitError;
use tokio::sync::watch;

use crate::ingest::intake::PendingCommit;

/// The commits of one connection.
pub(super) struct Outstanding {
    pending: PendingCommit,
    /// Notified when any spool commit fails.
    failures: watch::Receiver<()>,
}

impl Outstanding {
    pub(super) fn new(failures: watch::Receiver<()>) -> Self {
        Self { pending: PendingCommit::default(), failures }
    }

    /// Adds `pending`. Fails if a commit has failed.
    pub(super) fn add(&mut self, pending: PendingCommit) -> Result<(), CommitError> {
        self.pending.add(pending);
        match self.pending.failure() {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    /// Waits until every line is committed, or until a commit has failed. Cancel-safe.
    pub(super) async fn all_committed(&self) -> Result<(), CommitError> {
        self.pending.committed().await
    }

    /// Waits until a commit fails, possibly forever. Successful commits, hundreds per second, do not wake the task.
    /// Cancel-safe.
    pub(super) async fn failure(&mut self) -> CommitError {
        while self.failures.changed().await.is_ok() {
            if let Some(error) = self.pending.failure() {
                return error;
            }
        }

        // The spool has stopped.
        match self.all_committed().await {
            Ok(()) => std::future::pending().await,
            Err(error) => error,
        }
    }
}
