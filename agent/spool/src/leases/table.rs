//! Indexes the leases of one link by state and by row. The caller handles locking.

use std::collections::{BTreeMap, BTreeSet};

use forwarder::{Batch, Lane, LeaseKey, RetryQueue};

use super::passing::Passing;
use crate::ids::BatchId;

/// A lease that is read ahead, in flight, released or in retry backoff. The maps are keyed by its first row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LeasedRows {
    pub(super) last: BatchId,
    pub(super) lane: Lane,
}

/// A batch that was read ahead. It still counts as waiting.
#[derive(Debug)]
pub(super) struct ReadyBatch {
    pub(super) rows: LeasedRows,
    pub(super) batch: Batch,
}

/// The leases of one link by state.
#[derive(Debug)]
pub(super) struct LeaseTable {
    /// Rows up to this one belong to the backlog, and later ones are fresh. `BatchId::MAX`: no row is fresh.
    pub(super) border: BatchId,
    /// Indexed by lane. Every row of the lane up to the cursor has been leased since the file was opened or replaced,
    /// or was never queued for this link.
    pub(super) cursors: [BatchId; Lane::ALL.len()],
    /// Rows after the border that belong to the backlog anyway and have not been leased yet. Maps the first row of each
    /// range to its last.
    pub(super) late: BTreeMap<BatchId, BatchId>,
    /// Read-ahead batches, indexed by the lane that will send them.
    pub(super) ready: [BTreeMap<BatchId, ReadyBatch>; Lane::ALL.len()],
    pub(super) out: BTreeMap<BatchId, LeasedRows>,
    /// Leases that the next hop has responded to, but whose verdict is not committed yet.
    pub(super) ended: BTreeMap<BatchId, LeasedRows>,
    /// Released leases, indexed by the lane that will resend them.
    pub(super) given_back: [BTreeMap<BatchId, LeasedRows>; Lane::ALL.len()],
    /// Released leases that are in retry backoff.
    pub(super) resting: RetryQueue<LeasedRows>,
    pub(super) passing: Passing,
    /// The rows that were set aside and are being sent again.
    pub(super) retried: BTreeSet<BatchId>,
}

impl LeaseTable {
    pub(super) fn cursor(&self, lane: Lane) -> BatchId {
        self.cursors[lane as usize]
    }

    /// Requeues a lease. If it is no longer fresh, it moves to the backlog lane.
    pub(super) fn give_back(&mut self, first: BatchId, rows: LeasedRows) {
        let lane = if first <= self.border { Lane::Backlog } else { rows.lane };
        self.given_back[lane as usize].insert(first, rows);
    }

    /// Releases the read-ahead batches in `lane` that `is_stale` selects. Returns whether there were any.
    pub(super) fn recall(&mut self, lane: Lane, is_stale: impl Fn(BatchId, &ReadyBatch) -> bool) -> bool {
        let stale = self.ready[lane as usize].iter().filter(|(first, ready)| is_stale(**first, ready));
        let stale: Vec<_> = stale.map(|(&first, ready)| (first, ready.rows)).collect();
        for &(first, rows) in &stale {
            self.ready[lane as usize].remove(&first);
            self.give_back(first, rows);
        }
        !stale.is_empty()
    }

    /// Whether there are unsent overtaking rows.
    pub(super) fn has_passing(&self) -> bool {
        let lane = Lane::Fresh as usize;
        self.border == BatchId::MAX && !(self.given_back[lane].is_empty() && self.ready[lane].is_empty())
    }

    /// Puts overtaking rows back in id order, because the rows from `first` onward are queued again. `last` is the last
    /// queued row.
    pub(super) fn stop_passing(&mut self, first: BatchId, last: BatchId) {
        self.passing.restart(first, last);
        if self.has_passing() {
            self.recall(Lane::Fresh, |_, _| true);
            let [passing, others] = &mut self.given_back;
            others.append(passing);
        }
    }

    /// The last row that the cursor of `lane` can reach. In strict order, the fresh lane has no rows.
    pub(super) fn end_of(&self, lane: Lane, last_committed: BatchId) -> BatchId {
        match lane {
            Lane::Backlog => self.border.min(last_committed),
            Lane::Fresh if self.border == BatchId::MAX => BatchId::NONE,
            Lane::Fresh => last_committed,
        }
    }

    /// The oldest released lease in `lane`.
    pub(super) fn first_given_back(&self, lane: Lane) -> Option<(BatchId, BatchId)> {
        self.given_back[lane as usize].first_key_value().map(|(&first, rows)| (first, rows.last))
    }

    /// Whether the link keeps strict order and a released batch must be sent before the ready batches.
    pub(super) fn is_out_of_order(&self, lane: Lane) -> bool {
        let firsts = self.first_given_back(lane).zip(self.ready[lane as usize].keys().next());
        self.border == BatchId::MAX && firsts.is_some_and(|((given_back, _), &ready)| given_back < ready)
    }

    /// The lane and first row of the read-ahead batch that contains row `id`.
    pub(super) fn ready_with(&self, id: BatchId) -> Option<(Lane, BatchId)> {
        Lane::ALL.into_iter().find_map(|lane| {
            let (first, _) = touching(&self.ready[lane as usize], id, id, |ready| ready.rows.last).next()?;
            Some((lane, first))
        })
    }

    pub(super) fn is_out(&self, id: BatchId) -> bool {
        [&self.out, &self.ended]
            .into_iter()
            .any(|leases| touching(leases, id, id, |rows| rows.last).count() > 0)
    }

    /// The first and last row of each lease that overlaps `next..=end`.
    pub(super) fn leases(&self, next: BatchId, end: BatchId) -> impl Iterator<Item = (BatchId, BatchId)> {
        let known = [&self.out, &self.ended].into_iter().chain(&self.given_back);
        let known = known.flat_map(move |leases| touching(leases, next, end, |rows| rows.last));
        let ready =
            self.ready.iter().flat_map(move |ready| touching(ready, next, end, |ready| ready.rows.last));
        let resting = self.resting.iter().map(|(key, rows)| (row_of(key), rows.last));
        known.chain(ready).chain(resting.filter(move |&(first, last)| first <= end && last >= next))
    }

    /// The sorted ranges overlapping `next..=end` that `lane` must skip.
    pub(super) fn taken(&self, lane: Lane, next: BatchId, end: BatchId) -> Vec<(BatchId, BatchId)> {
        let mut taken: Vec<_> = self.leases(next, end).collect();
        if lane == Lane::Fresh {
            taken.extend(touching(&self.late, next, end, |&last| last));
        }
        taken.sort_unstable();
        taken
    }
}

/// The first and last row of each range that overlaps `next..=end`, in descending order. The `ranges` must be disjoint.
/// It does not scan the other ranges, of which there may be 30,000.
fn touching<T>(
    ranges: &BTreeMap<BatchId, T>,
    next: BatchId,
    end: BatchId,
    last_of: fn(&T) -> BatchId,
) -> impl Iterator<Item = (BatchId, BatchId)> {
    let ranges = ranges.range(..=end).rev().map(move |(&first, range)| (first, last_of(range)));
    ranges.take_while(move |&(_, last)| last >= next)
}

/// The key of the lease that begins with row `first`.
pub(crate) fn key_of(first: BatchId) -> LeaseKey {
    LeaseKey(first.0.unsigned_abs())
}

pub(super) fn row_of(key: LeaseKey) -> BatchId {
    // All keys come from `key_of`, and row ids are positive.
    key.0.try_into().map_or(BatchId::MAX, BatchId)
}
