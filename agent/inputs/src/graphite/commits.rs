//! Tracks the pending commits for the lines that a connection has sent.

use pipeline::ingest::CommitWaiter;
use spool::CommitError;
use tokio::sync::watch;

/// The commits of one connection.
pub(super) struct ConnectionPendingCommits {
    pending: CommitWaiter,
    /// Notified when any spool commit fails.
    failures: watch::Receiver<()>,
}

impl ConnectionPendingCommits {
    pub(super) fn new(failures: watch::Receiver<()>) -> Self {
        Self { pending: CommitWaiter::default(), failures }
    }

    /// Adds `pending`. Fails if a commit has failed.
    pub(super) fn add_and_check_failure(&mut self, pending: CommitWaiter) -> Result<(), CommitError> {
        self.pending.merge(pending);
        match self.pending.failure() {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    /// Waits until every line is committed, or until a commit has failed. Cancel-safe.
    pub(super) async fn expedite_and_wait(&self) -> Result<(), CommitError> {
        self.pending.expedite_and_wait().await
    }

    /// Waits until a commit fails, possibly forever. Successful commits, hundreds per second, do not wake the task.
    /// Cancel-safe.
    pub(super) async fn wait_for_failure(&mut self) -> CommitError {
        while self.failures.changed().await.is_ok() {
            if let Some(error) = self.pending.failure() {
                return error;
            }
        }

        // The spool has stopped.
        match self.expedite_and_wait().await {
            Ok(()) => std::future::pending().await,
            Err(error) => error,
        }
    }
}
