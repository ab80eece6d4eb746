//! The writes of one group commit.

use super::pending::Ack;
use super::write_request::{MemoryPermit, QueuedWrite};
use crate::CommitError;

/// The write requests and acks that the spool thread has received and not written yet.
#[derive(Default)]
pub(super) struct Group {
    pub(super) writes: Vec<QueuedWrite>,
    pub(super) acks: Vec<Ack>,
    /// The permits of the writes. They are freed only once senders can see whether the commit has filled the spool.
    pub(super) permits: Vec<MemoryPermit>,
}

impl Group {
    pub(super) fn is_empty(&self) -> bool {
        self.writes.is_empty() && self.acks.is_empty()
    }

    /// Reports the failed commit to the senders of new batches, and returns whether there were any. Delete-only
    /// requests stay in the group.
    pub(super) fn answer_appending(&mut self, error: &CommitError) -> bool {
        let mut had_batches = false;
        for write in self.writes.extract_if(.., |write| write.request.appends()) {
            write.respond(Err(error.clone()));
            had_batches = true;
        }
        had_batches
    }

    /// Removes all writes, and reports `result` to their senders.
    pub(super) fn answer(&mut self, result: &Result<(), CommitError>) {
        for write in self.writes.drain(..) {
            write.respond(result.clone());
        }
    }
}
