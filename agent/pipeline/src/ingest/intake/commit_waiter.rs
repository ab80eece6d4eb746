//! A handle that lets callers of the intake wait for their commits.

use std::ops::AddAssign;
use std::sync::Arc;

use spool::{CommitError, SharedCommitResult};

/// Completes when the lines of one [`super::Intake::accept_with_backpressure`] call are on disk. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct CommitWaiter {
    pub(super) commits: Vec<Arc<SharedCommitResult>>,
    /// The valid lines that the intake rejected. The sender's receipt must count them.
    pub rejections: IntakeRejections,
}

/// The numbers of lines that passed validation, and were rejected afterwards.
#[derive(Debug, Clone, Copy, Default)]
pub struct IntakeRejections {
    /// The lines outside the agent's `prefixes`, and those that its rules made invalid.
    pub invalid_names: u64,
    /// The lines that the cardinality limit rejected.
    pub over_series_limit: u64,
}

impl IntakeRejections {
    /// The number of lines for all reasons.
    pub fn total(self) -> u64 {
        self.invalid_names + self.over_series_limit
    }
}

impl AddAssign for IntakeRejections {
    fn add_assign(&mut self, other: Self) {
        self.invalid_names += other.invalid_names;
        self.over_series_limit += other.over_series_limit;
    }
}

impl CommitWaiter {
    pub(super) fn new(commits: Vec<Arc<SharedCommitResult>>) -> Self {
        Self { commits, rejections: IntakeRejections::default() }
    }

    /// Requests an early commit, and waits until every line is fsynced or a commit has failed. Cancel-safe.
    pub async fn expedite_and_wait(&self) -> Result<(), CommitError> {
        self.expedite();
        self.wait_for_result().await
    }

    /// Requests an early commit, because a sender is waiting.
    pub fn expedite(&self) {
        for commit in &self.commits {
            commit.expedite();
        }
    }

    /// Signals that the sender has left, so that the spool counts the lines as lost if their commit fails.
    pub fn abandon(&self) {
        for commit in &self.commits {
            commit.abandon();
        }
    }

    /// Waits like [`Self::expedite_and_wait`], but does not request an early commit. Cancel-safe.
    pub async fn wait_for_result(&self) -> Result<(), CommitError> {
        for commit in &self.commits {
            commit.wait_for_result().await?;
        }
        Ok(())
    }

    /// Returns the error of a failed commit, if any.
    pub fn failure(&self) -> Option<CommitError> {
        for commit in &self.commits {
            if let Some(Err(error)) = commit.result() {
                return Some(error.clone());
            }
        }
        None
    }

    /// Merges `other` into this handle. Successful commits are removed, so the size is bounded by the number of commits
    /// in flight.
    pub fn merge(&mut self, other: Self) {
        self.commits.retain(|commit| commit.result() != Some(&Ok(())));
        self.commits.extend(other.commits);
        self.rejections += other.rejections;

        // Both handles may have lines in the same batch.
        self.commits.sort_unstable_by_key(Arc::as_ptr);
        self.commits.dedup_by(|one, next| Arc::ptr_eq(one, next));
    }

    /// Whether both wait for exactly the same commit, so that one wait serves both.
    pub fn shares_commit_with(&self, other: &Self) -> bool {
        match (self.commits.as_slice(), other.commits.as_slice()) {
            ([commit], [other_commit]) => Arc::ptr_eq(commit, other_commit),
            _ => false,
        }
    }

    /// Returns a failed handle, for lines that were not accepted.
    pub(super) fn from_error(error: CommitError) -> Self {
        let commit = Arc::<SharedCommitResult>::default();
        commit.set_result(Err(error));
        Self::new(vec![commit])
    }
}
