//! Divides a link's rows between the fresh lane and the backlog lane.
//!
//! Rows up to the border belong to the backlog, and later rows are fresh. The exception is a late row: it lies after the
//! border, but holds old metrics, because it arrived in a peer's backlog lane or is being replayed.
//!
//! For example, with the border at row 10 and a late row 12, the fresh lane sends rows 11, 13, 14 and so on. The backlog
//! lane sends rows 1 to 10 and then row 12.

use std::ops::RangeInclusive;
use std::sync::atomic::Ordering;

use forwarder::Lane;
use tokio::time::Instant;

use super::LinkLeases;
use super::table::LeasedRows;
use crate::ids::BatchRowId;

impl LinkLeases {
    /// The last row of the backlog, and the sorted ranges of later rows that also belong to the backlog.
    pub(crate) fn backlog_extent(&self) -> (BatchRowId, Vec<(BatchRowId, BatchRowId)>) {
        let table = self.table.lock();
        let mut backlog_ranges: Vec<_> = table
            .late_rows
            .iter()
            .map(|(&first, &last)| (first, last))
            .filter(|&(_, last)| last > table.border)
            .collect();

        // A row leaves `late_rows` when it is leased, so the leases have to be searched as well.
        let mut add_if_late = |first: BatchRowId, rows: LeasedRows| {
            if rows.lane == Lane::Backlog && rows.last > table.border {
                backlog_ranges.push((first, rows.last));
            }
        };
        for leases in
            [&table.in_flight, &table.awaiting_commit, &table.released.fresh, &table.released.backlog]
        {
            for (&first, &rows) in leases {
                add_if_late(first, rows);
            }
        }
        for (&first, ready) in table.ready.fresh.iter().chain(&table.ready.backlog) {
            add_if_late(first, ready.rows);
        }

        backlog_ranges.sort_unstable();
        (table.border, backlog_ranges)
    }

    /// Advances the border, because batches up to `row` are no longer fresh. Any that are still queued move to the
    /// backlog lane.
    pub(crate) fn advance_lane_border(&self, row: BatchRowId) {
        let last_committed = self.last_committed();
        let mut table = self.table.lock();
        table.last_aged_row = table.last_aged_row.max(row);
        if row <= table.border {
            return;
        }

        // If the backlog is drained, its cursor skips the rows that the fresh lane has leased.
        if table.is_cursor_at_end(Lane::Backlog, last_committed) {
            let first_late = table
                .late_rows
                .first_key_value()
                .map_or(BatchRowId::MAX, |(&first, _)| first);
            let last_leased = row.min(table.cursors.fresh).min(first_late.previous());
            table.cursors.backlog = table.cursors.backlog.max(last_leased);
        }
        table.cursors.fresh = table.cursors.fresh.max(row);
        table.border = row;

        // Late rows up to the new border are now reachable from the backlog cursor. One range may straddle the border.
        let mut still_late = table.late_rows.split_off(&row.next());
        if let Some((_, &last)) = table.late_rows.last_key_value()
            && last > row
        {
            still_late.insert(row.next(), last);
        }
        table.late_rows = still_late;

        // Move the read-ahead and released leases up to the new border to the backlog lane.
        table.recall_read_ahead(Lane::Fresh, |first, ready| first <= row && ready.rows.lane == Lane::Fresh);
        let still_fresh = table.released.fresh.split_off(&row.next());
        let aged_leases = std::mem::replace(&mut table.released.fresh, still_fresh);
        table.released.backlog.extend(aged_leases);
    }

    /// Assigns the newly committed `rows` to the backlog lane, in which they arrived. Call this before
    /// [`LinkLeases::on_commit`].
    pub(crate) fn assign_to_backlog_lane(&self, rows: &RangeInclusive<BatchRowId>) {
        debug_assert!(!rows.is_empty(), "a late range has a row: {rows:?}");

        let mut table = self.table.lock();
        table.last_aged_row = table.last_aged_row.max(*rows.end());
        if *rows.start() <= table.border {
            return;
        }

        // Extend the previous range if the rows follow it directly.
        if let Some(mut previous) = table.late_rows.last_entry()
            && previous.get().next() == *rows.start()
        {
            previous.insert(*rows.end());
        } else {
            table.late_rows.insert(*rows.start(), *rows.end());
        }
    }

    /// Registers the newly committed `row` of `site` on a link with per-site ordering. Returns whether it overtakes the
    /// queued rows. Call this before [`LinkLeases::on_commit`].
    pub(crate) fn register_and_try_overtake(&self, row: BatchRowId, site: &str) -> bool {
        let has_backlog = self.has_unsent(Lane::Backlog);
        let mut table = self.table.lock();
        let overtakes = table.overtaking.try_overtake(row, site, has_backlog, Instant::now());

        // Do this under the lock, so that a concurrent release also stops this row from overtaking.
        self.on_commit(row);

        if overtakes {
            table
                .released
                .fresh
                .insert(row, LeasedRows { last: row, lane: Lane::Backlog });
            self.wake_sources();
        }
        overtakes
    }

    /// Records whether the next hop refuses the backlog connection.
    pub(crate) fn set_backlog_lane_disconnected(&self, is_disconnected: bool) {
        self.is_backlog_disconnected.store(is_disconnected, Ordering::Relaxed);
        self.wake_sources();
    }

    pub(crate) fn is_backlog_lane_disconnected(&self) -> bool {
        self.is_backlog_disconnected.load(Ordering::Relaxed)
    }

    /// The lane from which the source of `lane` leases next.
    pub(crate) fn lane_to_lease(&self, lane: Lane) -> Lane {
        // On an ordered link, overtaking rows go first.
        if self.lane_for_new_batches == Lane::Backlog && self.has_leasable_batch(Lane::Fresh) {
            return Lane::Fresh;
        }

        let carries_backlog = self.is_backlog_lane_disconnected()
            && !self.has_leasable_batch(Lane::Fresh)
            && self.has_leasable_batch(Lane::Backlog);
        if carries_backlog { Lane::Backlog } else { lane }
    }
}
