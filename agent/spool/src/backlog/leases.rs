//! Tracks the leases of one link: which batches are leased, read ahead, released, in retry backoff or still queued.
//! This state is only in memory. After a crash, every batch is still in the file and is queued again.
//!
//! A batch is in flight once it is handed to a source. Until then a limit or a command can recall it. The link then
//! rereads the batch's rows and finds only those that are still queued.
//!
//! A link may have two lanes, so that fresh batches do not wait behind a backlog. The border between the lanes is a row
//! id that advances as batches age. Each lane has a cursor. A link in strict order has only the backlog lane and no
//! border. With per-site ordering, individual rows may overtake in the fresh lane; see `overtaking.rs`.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicUsize, Ordering};

use forwarder::pace::CatchUpPacer;
use forwarder::{BackoffPolicy, Lane, LeaseKey, LeaseOwner, RetryQueue};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::overtaking::SiteOvertakingTracker;
use super::span::{LeasableRowSpan, LeasableRowSpanKind};
use super::table::{LanePair, LeaseTable, LeasedRows, first_row_of_lease};
use super::unacked_summary::UnackedSummary;
use crate::LeasedBatch;
use crate::ids::{BatchRowId, LinkIndex};

/// The link index used for leases that no longer belong to a link.
const RETIRED_LINK_INDEX: LinkIndex = LinkIndex(usize::MAX);

/// The leases of one link. A lease is identified by its first row, so a batch keeps its key when it is released and
/// leased again.
#[derive(Debug)]
pub(crate) struct LinkLeases {
    /// The link's name, for the log.
    pub(super) name: String,
    /// The link's index in the current configuration, or [`RETIRED_LINK_INDEX`]. Set by the spool thread.
    pub(super) index: AtomicUsize,
    /// The lane for newly committed batches.
    pub(super) lane_for_new_batches: Lane,
    pub(super) table: Mutex<LeaseTable>,
    /// The last row committed for the link.
    pub(super) last_committed: AtomicI64,
    /// Whether the backlog lane has no connection, so that the fresh lane has to carry the backlog, too.
    pub(super) is_backlog_disconnected: AtomicBool,
    /// Notified when a lease is released or goes into retry backoff.
    pub(super) release_signals: LanePair<Notify>,
    pub(crate) unacked_summary: Mutex<UnackedSummary>,
    /// Set by the link if its database needs no replays.
    pub(crate) is_hold_waived: AtomicBool,
    /// Set by the link when it starts.
    pub(crate) pacer: Mutex<CatchUpPacer>,
}

impl LinkLeases {
    /// Creates the leases for a link with batches queued up to row `last_committed`. Rows after `border` are fresh.
    /// Without a border, the link keeps strict order.
    pub(crate) fn new(name: &str, last_committed: BatchRowId, border: Option<BatchRowId>) -> Self {
        let is_ordered = border.is_none();
        let backoff_policy = if is_ordered {
            BackoffPolicy::IN_ORDER
        } else {
            BackoffPolicy::LINK
        };

        let mut table = LeaseTable {
            border: border.unwrap_or(BatchRowId::MAX),
            cursors: LanePair {
                fresh: border.unwrap_or(BatchRowId::NONE),
                backlog: BatchRowId::NONE,
            },
            last_aged_row: border.unwrap_or(last_committed),
            last_sent: LanePair::default(),
            has_postponed_rows: false,
            late_rows: BTreeMap::new(),
            ready: Default::default(),
            in_flight: BTreeMap::new(),
            awaiting_commit: BTreeMap::new(),
            released: Default::default(),
            retry_queue: RetryQueue::new(backoff_policy),
            overtaking: SiteOvertakingTracker::default(),
            retried_rows: Default::default(),
        };
        table.cancel_overtaking(BatchRowId::FIRST, last_committed);

        Self {
            name: name.to_owned(),
            index: AtomicUsize::new(0),
            lane_for_new_batches: if is_ordered { Lane::Backlog } else { Lane::Fresh },
            table: Mutex::new(table),
            last_committed: AtomicI64::new(last_committed.0),
            is_backlog_disconnected: AtomicBool::new(false),
            unacked_summary: Mutex::default(),
            is_hold_waived: AtomicBool::new(false),
            pacer: Mutex::new(CatchUpPacer::new(name)),
            release_signals: Default::default(),
        }
    }

    /// The current link index. `None` after [`Self::retire`].
    pub(crate) fn index(&self) -> Option<LinkIndex> {
        let index = LinkIndex(self.index.load(Ordering::Acquire));
        if index == RETIRED_LINK_INDEX { None } else { Some(index) }
    }

    pub(crate) fn set_index(&self, index: LinkIndex) {
        self.index.store(index.0, Ordering::Release);
    }

    /// Ends all leases, because a reload removed the link or replaced its leases. Later responses are ignored.
    pub(crate) fn retire(&self) {
        self.set_index(RETIRED_LINK_INDEX);

        let empty_table = Self::new(&self.name, BatchRowId::NONE, None).table.into_inner();
        *self.table.lock() = empty_table;
    }

    /// The lane for newly committed batches.
    pub(crate) fn lane_for_new_batches(&self) -> Lane {
        self.lane_for_new_batches
    }

    /// Wakes the sources of both lanes.
    pub(crate) fn wake_sources(&self) {
        for lane in Lane::ALL {
            self.release_signals[lane].notify_one();
        }
    }

    /// Records that rows up to `last` are committed.
    pub(crate) fn on_commit(&self, last: BatchRowId) {
        self.last_committed.fetch_max(last.0, Ordering::AcqRel);
    }

    /// Whether a batch of `lane` can be leased now.
    pub(crate) fn has_leasable_batch(&self, lane: Lane) -> bool {
        let table = self.table.lock();
        let has_unread_rows = !table.is_cursor_at_end(lane, self.last_committed());
        let has_late_rows = lane == Lane::Backlog && !table.late_rows.is_empty();
        has_unread_rows || has_late_rows || table.oldest_released(lane).is_some()
    }

    /// Whether the link needs its backlog lane, because a batch is queued or in flight there.
    pub(crate) fn has_backlog(&self) -> bool {
        let has_unsent = self.has_unsent(Lane::Backlog);
        let table = self.table.lock();
        has_unsent
            || table.has_postponed_rows
            || table.in_flight.values().any(|rows| rows.lane == Lane::Backlog)
    }

    /// The leases in flight that were sent as backlog, and the last row that was sent as fresh.
    pub(crate) fn backlog_in_flight(&self) -> (Vec<RangeInclusive<BatchRowId>>, BatchRowId) {
        let table = self.table.lock();
        let sent_rows = ..=table.last_sent.backlog;
        let leases = table
            .in_flight
            .range(sent_rows)
            .chain(table.awaiting_commit.range(sent_rows));
        let backlog = leases.filter(|(_, rows)| rows.lane == Lane::Backlog);
        (backlog.map(|(&first, rows)| first..=rows.last).collect(), table.last_sent.fresh)
    }

    /// Whether `lane` has a batch that is queued or read ahead.
    pub(crate) fn has_unsent(&self, lane: Lane) -> bool {
        self.has_leasable_batch(lane) || !self.table.lock().ready[lane].is_empty()
    }

    /// If nothing new is queued, advances the cursor so that the next lease starts at `next`, the first uncommitted
    /// row.
    pub(crate) fn advance_idle_cursor(&self, next: BatchRowId) {
        let mut table = self.table.lock();
        let cursor = table.cursors[self.lane_for_new_batches];
        if self.last_committed() <= cursor {
            table.cursors[self.lane_for_new_batches] = cursor.max(next.previous());
        }
    }

    /// Every new row up to this one has been leased or was never queued for this link.
    pub(crate) fn new_batch_cursor(&self) -> BatchRowId {
        self.table.lock().cursors[self.lane_for_new_batches]
    }

    /// Records that some rows between `first` and `last` are now queued, although later rows may already have been
    /// leased. Existing leases are kept.
    pub(crate) fn rewind_for_requeued_rows(&self, first: BatchRowId, last: BatchRowId) {
        let mut table = self.table.lock();
        table.cancel_overtaking(first, last.max(self.last_committed()));

        // Rewind the cursors. The fresh cursor does not go back beyond the border.
        let border = table.border;
        let cursors = LanePair {
            fresh: table.cursors.fresh.min(border.max(first.previous())),
            backlog: table.cursors.backlog.min(first.previous()),
        };
        table.cursors = cursors;

        // Remove the released leases that start after the cursors, which will find their rows again in order. Keep
        // backlog leases that extend past the border, because the backlog cursor stops there.
        table.released.fresh.retain(|&start, _| start <= cursors.fresh);
        table
            .released
            .backlog
            .retain(|&start, rows| start <= cursors.backlog || rows.last > border);
        drop(table);

        self.on_commit(last);
    }

    /// Requeues the previously confirmed `rows`, in order and in the backlog lane.
    pub(crate) fn on_rows_replayed(&self, rows: &[BatchRowId]) {
        let border = self.table.lock().border;
        let (old_rows, recent_rows) = rows.split_at(rows.partition_point(|&row| row <= border));

        for &row in recent_rows {
            self.assign_to_backlog_lane(&(row..=row));
        }
        if let (Some(&first), Some(&last)) = (old_rows.first(), old_rows.last()) {
            self.rewind_for_requeued_rows(first, last);
        }

        self.on_commit(rows.last().copied().unwrap_or(BatchRowId::NONE));
    }

    /// The number of rows that are read ahead, leased, released or in backoff. `None` if other rows are also queued.
    pub(crate) fn queued_row_count_if_known(&self) -> Option<u64> {
        let table = self.table.lock();
        let are_all_rows_read = table.late_rows.is_empty()
            && !table.has_postponed_rows
            && table.is_cursor_at_end(Lane::Backlog, self.last_committed())
            && table.is_cursor_at_end(self.lane_for_new_batches, self.last_committed());
        if !are_all_rows_read {
            return None;
        }

        let leases = table.overlapping_leases(BatchRowId::NONE, BatchRowId::MAX);
        Some(leases.map(|(first, last)| first.abs_diff(last) + 1).sum())
    }

    /// Waits until a lease is released or goes into backoff. Cancel-safe. Only one task per lane may wait.
    pub(crate) async fn wait_for_release(&self, lane: Lane) {
        self.release_signals[lane].notified().await;
    }

    /// The last row that may be queued.
    pub(crate) fn last_committed(&self) -> BatchRowId {
        BatchRowId(self.last_committed.load(Ordering::Acquire))
    }

    /// The rows that `lane` leases from next: the oldest released lease, or else rows that were never leased.
    pub(crate) fn next_rows_to_lease(&self, lane: Lane) -> LeasableRowSpan {
        let table = self.table.lock();
        let next = table.cursors[lane].next();
        let is_at_end = table.is_cursor_at_end(lane, self.last_committed());

        // A released lease goes first, unless the cursor still has to read older rows.
        let oldest_released = table.oldest_released(lane);
        if let Some((first, last)) = oldest_released
            && (is_at_end || first <= next)
        {
            return LeasableRowSpan {
                rows: first..=last,
                lane,
                kind: LeasableRowSpanKind::Released,
                excluded_ranges: Vec::new(),
            };
        }

        if is_at_end
            && lane == Lane::Backlog
            && let Some((&first, &last)) = table.late_rows.first_key_value()
        {
            return LeasableRowSpan {
                rows: first..=last,
                lane,
                kind: LeasableRowSpanKind::Late,
                excluded_ranges: Vec::new(),
            };
        }

        // Read from the cursor to the end of the lane, or to the next released lease.
        let mut end = if lane == Lane::Backlog {
            table.border
        } else {
            BatchRowId::MAX
        };
        if let Some((first, _)) = oldest_released {
            end = end.min(first.previous());
        }
        LeasableRowSpan {
            rows: next..=end,
            lane,
            kind: LeasableRowSpanKind::AfterCursor,
            excluded_ranges: table.excluded_ranges(lane, next, end),
        }
    }

    /// Records the leases created from `span`. `batches` must contain all of them.
    pub(crate) fn record_leases(&self, span: &LeasableRowSpan, batches: &[LeasedBatch]) {
        let mut table = self.table.lock();

        // A corrupt page may yield ids outside the span, so those prove nothing.
        debug_assert!(
            !batches
                .iter()
                .any(|batch| span.rows.contains(&batch.first) && table.in_flight.contains_key(&batch.first)),
            "a batch in flight is not leased again: {span:?}"
        );
        for batch in batches {
            table
                .in_flight
                .insert(batch.first, LeasedRows { last: batch.last, lane: span.lane });
        }

        let last = batches.last().map(|batch| batch.last);
        let span_end = *span.rows.end();
        match span.kind {
            LeasableRowSpanKind::Released => {
                table.released[span.lane].remove(span.rows.start());
            }
            LeasableRowSpanKind::AfterCursor => {
                // If no row was found, nothing is queued up to the last commit: the rows have been dropped.
                let last = last.unwrap_or_else(|| self.last_committed().min(span_end));
                table.cursors[span.lane] = table.cursors[span.lane].max(last);
            }
            LeasableRowSpanKind::Late => {
                table.late_rows.remove(span.rows.start());
                // If no row was found, the rows have been dropped, or were for other links.
                if let Some(last) = last
                    && last < span_end
                {
                    table.late_rows.insert(last.next(), span_end);
                }
            }
        }
    }

    /// Ends a lease because the next hop has responded. Returns its rows.
    pub(crate) fn end_lease(&self, key: LeaseKey) -> Option<RangeInclusive<BatchRowId>> {
        let first = first_row_of_lease(key);
        let mut table = self.table.lock();
        table.retry_queue.end_failure_streak(key, Instant::now());

        let rows = table.in_flight.remove(&first)?;
        table.awaiting_commit.insert(first, rows);
        table.retried_rows.remove(&first);
        Some(first..=rows.last)
    }

    /// Records that the outcomes for the leases on `rows` are committed.
    pub(crate) fn on_outcomes_committed(&self, rows: &RangeInclusive<BatchRowId>) {
        let mut table = self.table.lock();
        while let Some((&first, _)) = table.awaiting_commit.range(rows.clone()).next() {
            table.awaiting_commit.remove(&first);
        }
    }

    /// The rows of a lease that has not ended.
    pub(crate) fn leased_rows(&self, key: LeaseKey) -> Option<RangeInclusive<BatchRowId>> {
        let first = first_row_of_lease(key);
        self.table.lock().in_flight.get(&first).map(|rows| first..=rows.last)
    }

    /// Whether row `id` is in flight: it is leased, or its outcome is not committed yet.
    pub(crate) fn is_in_flight(&self, id: BatchRowId) -> bool {
        self.table.lock().is_in_flight(id)
    }

    /// Whether the link has the lines of row `id` in memory, because they are read ahead or in flight.
    pub(crate) fn is_in_memory(&self, id: BatchRowId) -> bool {
        let table = self.table.lock();
        table.is_in_flight(id) || table.find_read_ahead_batch(id).is_some()
    }
}

impl LeaseOwner for LinkLeases {
    fn release(&self, key: LeaseKey) {
        let first = first_row_of_lease(key);
        let mut table = self.table.lock();
        let Some(rows) = table.in_flight.remove(&first) else {
            return;
        };

        table.cancel_overtaking(first, self.last_committed());
        table.release(first, rows);
        drop(table);

        tracing::debug!(%first, last = %rows.last, link = self.name, backoff = false, "lease released");
        self.wake_sources();
    }
}

#[cfg(test)]
mod tests;
