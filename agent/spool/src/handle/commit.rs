//! Reports to senders whether the spool has committed their lines.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use tokio::sync::SetOnce;

/// The result of a commit. It is settled once the lines are fsynced, or once it is certain
/// that they never will be.
#[derive(Debug, Default)]
pub struct SharedCommitResult {
    result: SetOnce<Result<(), CommitError>>,
    /// Set once a sender is waiting for the result. Until then the lines wait for a group commit.
    awaited: SetOnce<()>,
    /// Set once a STOMP client with lines in this commit has left, so that it will not learn of a failure.
    is_abandoned: AtomicBool,
    /// The chains of the sessions that have lines in this commit.
    chains: Mutex<Vec<SessionCommitChain>>,
    expedite_callback: Mutex<Option<ExpediteCommitCallback>>,
}

struct ExpediteCommitCallback(Box<dyn FnOnce() + Send>);

impl fmt::Debug for ExpediteCommitCallback {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ExpediteCommitCallback")
    }
}

/// Keeps the batches of one session in order: once one of its commits fails, all later ones fail too. Otherwise, if
/// disk space were freed in between, later batches would overtake the batch that the sender has to resend.
#[derive(Debug, Clone, Default)]
pub struct SessionCommitChain(Arc<OnceLock<CommitError>>);

impl SessionCommitChain {
    /// The first error in the chain, if any.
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
    /// A reload removed the queue while the lines were in flight.
    #[error("the agent no longer has the queue {0}")]
    NoQueue(String),
    /// One transaction would take more than this many bytes.
    #[error("they need more than {} MiB in the spool, which is the limit for one transaction (an eighth of `spool.max_size`, and at most 32 MiB)", .0 >> 20)]
    TooLarge(u64),
    /// The spool failed.
    #[error("the spool failed: {0}")]
    Failed(String),
}

impl SharedCommitResult {
    /// Waits for the result without requesting an early commit. Cancel-safe.
    pub async fn wait_for_result(&self) -> Result<(), CommitError> {
        self.result.wait().await.clone()
    }

    /// The result, if it is known.
    pub fn result(&self) -> Option<&Result<(), CommitError>> {
        self.result.get()
    }

    /// Signals that a sender is waiting for the result.
    pub fn expedite(&self) {
        let is_first_waiter = self.awaited.set(()).is_ok();
        if !is_first_waiter || self.result().is_some() {
            return;
        }

        if let Some(ExpediteCommitCallback(callback)) = self.expedite_callback.lock().take() {
            callback();
        }
    }

    /// Signals that a STOMP client has left without waiting for the result. A failure then counts as a loss.
    pub fn abandon(&self) {
        self.is_abandoned.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_abandoned(&self) -> bool {
        self.is_abandoned.load(Ordering::Relaxed)
    }

    /// Calls `callback` if a sender starts to wait between now and the result.
    pub(super) fn set_expedite_callback(&self, callback: impl FnOnce() + Send + 'static) {
        *self.expedite_callback.lock() = Some(ExpediteCommitCallback(Box::new(callback)));
    }

    /// Whether a sender is or will be waiting for the result.
    pub(super) fn is_awaited(&self) -> bool {
        if self.awaited.initialized() {
            return true;
        }

        // A session with a chain confirms all its lines to its sender, so it is going to wait for this result.
        !self.chains.lock().is_empty()
    }

    /// Waits until a sender calls [`Self::expedite`]. Unlike `is_awaited`, this ignores chains. Cancel-safe.
    pub async fn wait_until_expedited(&self) {
        self.awaited.wait().await;
    }

    /// Adds the commit to `chain`. Call this before submitting the lines to the spool.
    pub fn join_chain(&self, chain: &SessionCommitChain) {
        let mut chains = self.chains.lock();
        let is_member = chains.iter().any(|other| Arc::ptr_eq(&other.0, &chain.0));
        if !is_member {
            chains.push(chain.clone());
        }
    }

    /// The error of an earlier commit in one of its chains, if any.
    pub(super) fn earlier_failure(&self) -> Option<CommitError> {
        self.chains.lock().iter().find_map(|chain| chain.failure().cloned())
    }

    /// Sets the result and wakes the senders. Only the first result counts.
    pub fn set_result(&self, result: Result<(), CommitError>) {
        if let Err(error) = &result
            && self.result().is_none()
        {
            for chain in self.chains.lock().iter() {
                // A chain keeps its first error.
                chain.0.set(error.clone()).ok();
            }
        }

        self.result.set(result).ok();
    }
}
