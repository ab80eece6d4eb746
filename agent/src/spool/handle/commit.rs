//! Tells senders whether the spool has committed their lines.

use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use tokio::sync::SetOnce;

/// The result of a commit. It is settled once the lines are fsynced, or once it is certain
/// that they never will be.
#[derive(Debug, Default)]
pub struct Commit {
    result: SetOnce<Result<(), CommitError>>,
    /// Set once a sender waits for the result. Until then the lines wait for others.
    awaited: SetOnce<()>,
    /// The chains of the sessions that have lines in it.
    chains: Mutex<Vec<CommitChain>>,
}

/// Keeps the batches of one session in order: once one of its commits has failed, all later ones fail, too. The disk
/// may have room again by then, and the later batches would overtake the one that the sender has to repeat.
#[derive(Debug, Clone, Default)]
pub struct CommitChain(Arc<OnceLock<CommitError>>);

impl CommitChain {
    /// Why the first commit of the chain failed, if one did.
    pub fn failure(&self) -> Option<&CommitError> {
        self.0.get()
    }
}

/// Why lines did not become durable. Their sender must keep them.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CommitError {
    /// The disk is full. The sender may try again later.
    #[error("the spool's disk is full; send it again later")]
    Full,
    /// A reload removed the queue while the lines were on their way.
    #[error("the agent no longer has the queue {0}")]
    NoQueue(String),
    /// The spool failed.
    #[error("the spool failed: {0}")]
    Failed(String),
}

impl Commit {
    /// Waits for the result, without asking for an early commit. Cancel-safe.
    pub async fn settled(&self) -> Result<(), CommitError> {
        self.result.wait().await.clone()
    }

    /// The result, if it is known.
    pub fn result(&self) -> Option<&Result<(), CommitError>> {
        self.result.get()
    }

    /// Notes that a sender waits for the result.
    pub fn hurry(&self) {
        self.awaited.set(()).ok();
    }

    /// Whether a sender waits for the result, or will: a session with a chain confirms each of its lines.
    pub(super) fn is_awaited(&self) -> bool {
        self.awaited.initialized() || !self.chains.lock().is_empty()
    }

    /// Waits for [`Self::hurry`]. Cancel-safe.
    pub async fn hurried(&self) {
        self.awaited.wait().await;
    }

    /// Makes the commit a part of `chain`. Call it before the spool gets the lines.
    pub fn join(&self, chain: &CommitChain) {
        let mut chains = self.chains.lock();
        if !chains.iter().any(|known| Arc::ptr_eq(&known.0, &chain.0)) {
            chains.push(chain.clone());
        }
    }

    /// Why an earlier commit of one of its chains has failed, if one did.
    pub(super) fn earlier_failure(&self) -> Option<CommitError> {
        self.chains.lock().iter().find_map(|chain| chain.failure().cloned())
    }

    pub(crate) fn settle(&self, word: Result<(), CommitError>) {
        // Only the first result counts.
        if let (Err(error), None) = (&word, self.result()) {
            self.chains.lock().iter().for_each(|chain| drop(chain.0.set(error.clone())));
        }
        drop(self.result.set(word));
    }
}
