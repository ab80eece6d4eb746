//! The writes of one group commit.

use super::pending::Ack;
use super::{CommitGuard, Entry, Uncommitted};
use crate::CommitError;

pub(super) type Append = (Entry, CommitGuard);

/// The entries and acks that the spool thread has received and not written yet.
#[derive(Default)]
pub(super) struct Group {
    pub(super) appends: Vec<Append>,
    pub(super) acks: Vec<Ack>,
    /// The slots of the entries. They are freed only once senders can see whether the commit has filled the spool.
    pub(super) slots: Vec<Uncommitted>,
}

impl Group {
    pub(super) fn is_empty(&self) -> bool {
        self.appends.is_empty() && self.acks.is_empty()
    }

    /// Reports the failed commit to the senders of new batches, and returns whether there were any. Delete-only entries
    /// stay in the group.
    pub(super) fn answer_appending(&mut self, error: &CommitError) -> bool {
        let (appending, rest): (Vec<_>, _) =
            std::mem::take(&mut self.appends).into_iter().partition(|(entry, ..)| entry.appends());
        let any = !appending.is_empty();
        self.appends = appending;
        self.answer(&Err(error.clone()));
        self.appends = rest;
        any
    }

    pub(super) fn answer(&mut self, result: &Result<(), CommitError>) {
        for (entry, owed) in self.appends.drain(..) {
            entry.end_leases(result.is_ok());
            owed.0.settle(result.clone());
        }
    }
}
