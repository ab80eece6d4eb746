//! The commits for which a caller of the intake may wait.

use std::sync::Arc;

use crate::spool::{Commit, CommitError};

/// Tells when the lines of one [`super::Intake::accept`] are on disk. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct PendingCommit(pub(super) Vec<Arc<Commit>>);

impl PendingCommit {
    /// Asks for an early commit, and waits until every line is fsynced, or until a commit has failed. Cancel-safe.
    pub async fn committed(&self) -> Result<(), CommitError> {
        self.hurry();
        self.settled().await
    }

    /// Asks for an early commit, because a sender waits.
    pub fn hurry(&self) {
        self.0.iter().for_each(|commit| commit.hurry());
    }

    /// Waits like [`Self::committed`], but lets the lines wait for others. Cancel-safe.
    pub async fn settled(&self) -> Result<(), CommitError> {
        for commit in &self.0 {
            commit.settled().await?;
        }
        Ok(())
    }

    /// Why one of the commits has failed, if one has.
    pub fn failure(&self) -> Option<CommitError> {
        self.0.iter().find_map(|commit| commit.result()?.clone().err())
    }

    /// Waits for the lines of `other`, too. It forgets the commits that have succeeded, so it stays as small as the work
    /// that the spool takes at once.
    pub fn add(&mut self, other: Self) {
        self.0.retain(|commit| commit.result() != Some(&Ok(())));
        self.0.extend(other.0);
        self.0.sort_unstable_by_key(Arc::as_ptr);
        self.0.dedup_by(|one, next| Arc::ptr_eq(one, next));
    }

    /// Whether both wait for exactly the same commit, so that one wait serves both.
    pub fn shares_commit_with(&self, other: &Self) -> bool {
        matches!((&self.0[..], &other.0[..]), ([one], [other]) if Arc::ptr_eq(one, other))
    }

    /// Lines that were not taken.
    pub(super) fn failed(error: CommitError) -> Self {
        let commit = Arc::<Commit>::default();
        commit.settle(Err(error));
        Self(vec![commit])
    }
}
