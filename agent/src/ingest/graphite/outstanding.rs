//! Tracks the commits of lines that a connection has sent and the spool has not committed yet.

use std::collections::VecDeque;

use futures_util::FutureExt;
use tokio::sync::watch;

use crate::ingest::intake::PendingCommit;
use crate::spool::CommitError;

/// How many commits one connection may wait for. Beyond that, the connection is not read.
const PENDING_MAX: usize = 64;

/// Tickets in the order of their lines, one for each commit.
pub(super) struct Outstanding {
    pending_commits: VecDeque<PendingCommit>,
    /// Changes when any commit of the spool fails.
    failures: watch::Receiver<()>,
}

impl Outstanding {
    pub(super) fn new(failures: watch::Receiver<()>) -> Self {
        Self { pending_commits: VecDeque::new(), failures }
    }

    /// Adds `pending`, and waits for the oldest commit if there are too many. Not cancel-safe.
    pub(super) async fn add(&mut self, pending: PendingCommit) -> Result<(), CommitError> {
        self.drop_committed()?;
        if !self.pending_commits.back().is_some_and(|last| last.shares_commit_with(&pending)) {
            self.pending_commits.push_back(pending);
        }
        if self.pending_commits.len() > PENDING_MAX {
            self.first_committed().await?;
        }
        Ok(())
    }

    /// Waits until every line is committed, or until a commit has failed. Cancel-safe.
    pub(super) async fn all_committed(&mut self) -> Result<(), CommitError> {
        while !self.pending_commits.is_empty() {
            self.first_committed().await?;
        }
        Ok(())
    }

    /// Waits until a commit fails; for ever if none does. Successful commits, hundreds in a second, do not
    /// wake the task. Cancel-safe.
    pub(super) async fn failure(&mut self) -> CommitError {
        while self.failures.changed().await.is_ok() {
            let mut results =
                self.pending_commits.iter().filter_map(|pending| pending.committed().now_or_never());
            if let Some(error) = results.find_map(Result::err) {
                return error;
            }
        }
        // The spool has ended.
        match self.all_committed().await {
            Ok(()) => std::future::pending().await,
            Err(error) => error,
        }
    }

    async fn first_committed(&mut self) -> Result<(), CommitError> {
        if let Some(first) = self.pending_commits.front() {
            first.committed().await?;
            self.pending_commits.pop_front();
        }
        Ok(())
    }

    fn drop_committed(&mut self) -> Result<(), CommitError> {
        while let Some(word) = self.pending_commits.front().and_then(|first| first.committed().now_or_never())
        {
            word?;
            self.pending_commits.pop_front();
        }
        Ok(())
    }
}
