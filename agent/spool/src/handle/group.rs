//! The writes of one group commit.

use super::pending::FinishedLease;
use super::write_request::{CommitTrigger, QueuedWrite, WriteMemoryPermit};
use crate::CommitError;

/// The write requests and acks that the spool thread has received and not written yet.
#[derive(Default)]
pub(super) struct CommitGroup {
    pub(super) writes: Vec<QueuedWrite>,
    pub(super) acks: Vec<FinishedLease>,
    /// The permits of the writes. They are freed only once senders can see whether the commit has filled the spool.
    pub(super) permits: Vec<WriteMemoryPermit>,
}

impl CommitGroup {
    pub(super) fn is_empty(&self) -> bool {
        self.writes.is_empty() && self.acks.is_empty()
    }

    /// Marks the full batches that no sender has come to wait for since they were sealed. Call this before the commit.
    pub(super) fn mark_unawaited_batches(&mut self) {
        for write in &mut self.writes {
            if matches!(write.request.trigger, CommitTrigger::Full(_)) && !write.commit_status().is_awaited()
            {
                for batch in &mut write.request.own_batches {
                    batch.is_unawaited = true;
                }
            }
        }
    }

    /// Reports the failed commit to the senders of new batches, and returns whether there were any. Delete-only
    /// requests stay in the group.
    pub(super) fn fail_writes_with_batches(&mut self, error: &CommitError) -> bool {
        let mut had_batches = false;
        for write in self.writes.extract_if(.., |write| write.request.has_batches()) {
            write.respond(Err(error.clone()));
            had_batches = true;
        }
        had_batches
    }

    /// Removes all writes, and reports `result` to their senders.
    pub(super) fn respond_to_all(&mut self, result: &Result<(), CommitError>) {
        for write in self.writes.drain(..) {
            write.respond(result.clone());
        }
    }
}
