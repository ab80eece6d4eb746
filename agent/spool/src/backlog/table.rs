//! Indexes the leases of one link by state and by row. The caller handles locking.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Index, IndexMut};

use forwarder::{Batch, Lane, LeaseKey, RetryQueue};

use super::overtaking::SiteOvertakingTracker;
use crate::ids::BatchRowId;

/// One value for each lane.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct LanePair<T> {
    pub(super) fresh: T,
    pub(super) backlog: T,
}

impl<T> Index<Lane> for LanePair<T> {
    type Output = T;

    fn index(&self, lane: Lane) -> &T {
        match lane {
            Lane::Fresh => &self.fresh,
            Lane::Backlog => &self.backlog,
        }
    }
}

impl<T> IndexMut<Lane> for LanePair<T> {
    fn index_mut(&mut self, lane: Lane) -> &mut T {
        match lane {
            Lane::Fresh => &mut self.fresh,
            Lane::Backlog => &mut self.backlog,
        }
    }
}

/// A lease that is read ahead, in flight, released or in retry backoff. The maps are keyed by its first row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LeasedRows {
    pub(super) last: BatchRowId,
    pub(super) lane: Lane,
}

/// A batch that was read ahead. It still counts as queued.
#[derive(Debug)]
pub(super) struct ReadAheadBatch {
    pub(super) rows: LeasedRows,
    pub(super) batch: Batch,
}

/// The leases of one link by state.
#[derive(Debug)]
pub(super) struct LeaseTable {
    /// Rows up to this one belong to the backlog, and later ones are fresh. `BatchRowId::MAX`: no row is fresh.
    pub(super) border: BatchRowId,
    /// Every row of a lane up to its cursor has been leased since the file was opened or replaced, or was never queued
    /// for this link.
    pub(super) cursors: LanePair<BatchRowId>,
    /// The last row that is no longer fresh. A link in strict order paces the rows up to this one.
    pub(super) last_aged_row: BatchRowId,
    /// The last row that was sent while it was fresh, and the last that was sent later.
    pub(super) last_sent: LanePair<BatchRowId>,
    /// Whether the backlog cursor has skipped queued rows, which go last.
    pub(super) has_postponed_rows: bool,
    /// Rows after the border that belong to the backlog anyway and have not been leased yet. Maps the first row of each
    /// range to its last.
    pub(super) late_rows: BTreeMap<BatchRowId, BatchRowId>,
    /// Read-ahead batches, indexed by the lane that will send them.
    pub(super) ready: LanePair<BTreeMap<BatchRowId, ReadAheadBatch>>,
    /// Leases that a source has picked up, and that await the next hop's response.
    pub(super) in_flight: BTreeMap<BatchRowId, LeasedRows>,
    /// Leases that the next hop has responded to, but whose outcome is not committed yet.
    pub(super) awaiting_commit: BTreeMap<BatchRowId, LeasedRows>,
    /// Released leases, indexed by the lane that will resend them.
    pub(super) released: LanePair<BTreeMap<BatchRowId, LeasedRows>>,
    /// Released leases that are in retry backoff.
    pub(super) retry_queue: RetryQueue<LeasedRows>,
    pub(super) overtaking: SiteOvertakingTracker,
    /// The rows that were set aside and are being sent again.
    pub(super) retried_rows: BTreeSet<BatchRowId>,
}

impl LeaseTable {
    /// Whether the link keeps strict order, in which case it has no border.
    fn is_ordered(&self) -> bool {
        self.border == BatchRowId::MAX
    }

    /// Requeues a lease. If it is no longer fresh, it moves to the backlog lane.
    pub(super) fn release(&mut self, first: BatchRowId, rows: LeasedRows) {
        let lane = if first <= self.border { Lane::Backlog } else { rows.lane };
        self.released[lane].insert(first, rows);
    }

    /// Releases the read-ahead batches in `lane` that `is_stale` selects. Returns whether there were any.
    pub(super) fn recall_read_ahead(
        &mut self,
        lane: Lane,
        is_stale: impl Fn(BatchRowId, &ReadAheadBatch) -> bool,
    ) -> bool {
        let stale_leases: Vec<_> = self.ready[lane]
            .iter()
            .filter(|(first, ready)| is_stale(**first, ready))
            .map(|(&first, ready)| (first, ready.rows))
            .collect();

        for &(first, rows) in &stale_leases {
            self.ready[lane].remove(&first);
            self.release(first, rows);
        }
        !stale_leases.is_empty()
    }

    /// Whether there are unsent overtaking rows.
    pub(super) fn has_overtaking_rows(&self) -> bool {
        // An ordered link uses the fresh lane only for overtaking.
        let is_fresh_lane_empty = self.released.fresh.is_empty() && self.ready.fresh.is_empty();
        self.is_ordered() && !is_fresh_lane_empty
    }

    /// Puts overtaking rows back in id order, because the rows from `first` onward are queued again. `last` is the last
    /// queued row.
    pub(super) fn cancel_overtaking(&mut self, first: BatchRowId, last: BatchRowId) {
        self.overtaking.reset(first, last);
        if self.has_overtaking_rows() {
            self.recall_read_ahead(Lane::Fresh, |_, _| true);
            self.released.backlog.append(&mut self.released.fresh);
        }
    }

    /// Whether the cursor of `lane` has reached the lane's last row. In strict order, the fresh lane has no rows.
    pub(super) fn is_cursor_at_end(&self, lane: Lane, last_committed: BatchRowId) -> bool {
        let last_row = match lane {
            Lane::Backlog => self.border.min(last_committed),
            Lane::Fresh if self.is_ordered() => BatchRowId::NONE,
            Lane::Fresh => last_committed,
        };
        self.cursors[lane] >= last_row
    }

    /// Starts the backlog over if it has skipped rows, and has sent all the others. Returns whether it did.
    pub(super) fn return_to_postponed_rows(&mut self, last_committed: BatchRowId) -> bool {
        let is_due = self.has_postponed_rows
            && self.is_cursor_at_end(Lane::Backlog, last_committed)
            && self.ready.backlog.is_empty()
            && self.released.backlog.is_empty();
        if is_due {
            self.has_postponed_rows = false;
            self.cursors.backlog = BatchRowId::NONE;
        }
        is_due
    }

    /// The oldest released lease in `lane`.
    pub(super) fn oldest_released(&self, lane: Lane) -> Option<(BatchRowId, BatchRowId)> {
        self.released[lane]
            .first_key_value()
            .map(|(&first, rows)| (first, rows.last))
    }

    /// Whether the link keeps strict order and a released batch must be sent before the ready batches.
    pub(super) fn must_resend_released_first(&self, lane: Lane) -> bool {
        let Some((first_released, _)) = self.oldest_released(lane) else {
            return false;
        };
        let Some(&first_ready) = self.ready[lane].keys().next() else {
            return false;
        };
        self.is_ordered() && first_released < first_ready
    }

    /// The lane and first row of the read-ahead batch that contains row `id`.
    pub(super) fn find_read_ahead_batch(&self, id: BatchRowId) -> Option<(Lane, BatchRowId)> {
        for lane in Lane::ALL {
            if let Some((first, _)) =
                overlapping_ranges(&self.ready[lane], id, id, |ready| ready.rows.last).next()
            {
                return Some((lane, first));
            }
        }
        None
    }

    /// Whether row `id` is leased, or its outcome is not committed yet.
    pub(super) fn is_in_flight(&self, id: BatchRowId) -> bool {
        [&self.in_flight, &self.awaiting_commit]
            .into_iter()
            .any(|leases| overlapping_ranges(leases, id, id, |rows| rows.last).next().is_some())
    }

    /// The first and last row of each lease that overlaps `start..=end`.
    pub(super) fn overlapping_leases(
        &self,
        start: BatchRowId,
        end: BatchRowId,
    ) -> impl Iterator<Item = (BatchRowId, BatchRowId)> {
        let in_flight_or_released =
            [&self.in_flight, &self.awaiting_commit, &self.released.fresh, &self.released.backlog]
                .into_iter()
                .flat_map(move |leases| overlapping_ranges(leases, start, end, |rows| rows.last));
        let read_ahead = [&self.ready.fresh, &self.ready.backlog]
            .into_iter()
            .flat_map(move |batches| overlapping_ranges(batches, start, end, |batch| batch.rows.last));
        let in_backoff = self
            .retry_queue
            .iter()
            .map(|(key, rows)| (first_row_of_lease(key), rows.last))
            .filter(move |&(first, last)| first <= end && last >= start);

        in_flight_or_released.chain(read_ahead).chain(in_backoff)
    }

    /// The sorted ranges overlapping `start..=end` that `lane` must skip.
    pub(super) fn excluded_ranges(
        &self,
        lane: Lane,
        start: BatchRowId,
        end: BatchRowId,
    ) -> Vec<(BatchRowId, BatchRowId)> {
        let mut ranges: Vec<_> = self.overlapping_leases(start, end).collect();
        if lane == Lane::Fresh {
            ranges.extend(overlapping_ranges(&self.late_rows, start, end, |&last| last));
        }

        ranges.sort_unstable();
        ranges
    }
}

/// The first and last row of each range that overlaps `start..=end`, in descending order. The `ranges` must be disjoint.
/// It does not scan the other ranges, of which there may be 30,000.
fn overlapping_ranges<T>(
    ranges: &BTreeMap<BatchRowId, T>,
    start: BatchRowId,
    end: BatchRowId,
    last_row: fn(&T) -> BatchRowId,
) -> impl Iterator<Item = (BatchRowId, BatchRowId)> {
    ranges
        .range(..=end)
        .rev()
        .map(move |(&first, range)| (first, last_row(range)))
        .take_while(move |&(_, last)| last >= start)
}

/// The key of the lease that begins with row `first`.
pub(crate) fn lease_key(first: BatchRowId) -> LeaseKey {
    LeaseKey(first.0.unsigned_abs())
}

/// The first row of the lease with this `key`.
pub(super) fn first_row_of_lease(key: LeaseKey) -> BatchRowId {
    // All keys come from `lease_key`, and row ids are positive.
    key.0.try_into().map_or(BatchRowId::MAX, BatchRowId)
}
