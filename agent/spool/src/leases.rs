//! Tracks the leases of one link: which batches are leased, read ahead, released, in retry backoff or still queued.
//! This state is only in memory. After a crash, every batch is still in the file and is queued again.
//!
//! A batch is in flight once it is handed to a source. Until then a limit or a command can recall it. The link then
//! rereads the batch's rows and finds only those that are still queued.
//!
//! A link may have two lanes, so that fresh batches do not wait behind a backlog. The border between the lanes is a row
//! id that advances as batches age. Each lane has a cursor. A link in strict order has only the backlog lane and no
//! border. With per-site ordering, individual rows may overtake in the fresh lane; see `passing.rs`.

pub(super) mod freshness;
mod leasing;
mod overtaking;
pub(super) mod recent;
mod span;
mod table;
pub(super) mod unacked_summary;

use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicUsize, Ordering};

use forwarder::{BackoffPolicy, Batch, Lane, LeaseKey, LeaseOwner, RetryQueue, WallTime};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use self::overtaking::OvertakingTracker;
use self::span::{LeaseSpan, LeaseSpanKind};
use self::table::{LanePair, LeaseTable, LeasedRows, ReadyBatch, first_row_of_lease};
use self::unacked_summary::UnackedSummary;
use crate::LeasedBatch;
use crate::ids::{BatchRowId, LinkIndex};

pub(super) use self::table::lease_key;

/// A source requests more batches when fewer than this are ready. At full speed they last 10 to 20 ms, during which the
/// spool thread writes and fsyncs the confirmations.
const MIN_READY_BATCHES: usize = 96;
/// After a read, the spool thread decodes the 13th to 24th ready batch while the link's task handles the first twelve.
/// A read returns about 36 full batches, so this balances the work between the two threads.
const DECODE_AHEAD_RANGE: Range<usize> = 12..24;
/// The link index used for leases that no longer belong to a link.
const RETIRED_LINK_INDEX: LinkIndex = LinkIndex(usize::MAX);

/// The leases of one link. A lease is identified by its first row, so a batch keeps its key when it is released and
/// leased again.
#[derive(Debug)]
pub(super) struct LinkLeases {
    /// The link's name, for the log.
    name: String,
    /// The link's index in the current configuration, or [`RETIRED_LINK_INDEX`]. Set by the spool thread.
    index: AtomicUsize,
    /// The lane for newly committed batches.
    lane_for_new_batches: Lane,
    table: Mutex<LeaseTable>,
    /// The last row committed for the link.
    last_committed: AtomicI64,
    /// Whether the backlog lane has no connection, so that the fresh lane has to carry the backlog, too.
    is_backlog_disconnected: AtomicBool,
    /// Notified when a lease is released or goes into retry backoff.
    release_signals: LanePair<Notify>,
    pub(super) unacked_summary: Mutex<UnackedSummary>,
}

impl LinkLeases {
    /// Creates the leases for a link with batches queued up to row `last_committed`. Rows after `border` are fresh.
    /// Without a border, the link keeps strict order.
    pub(super) fn new(name: &str, last_committed: BatchRowId, border: Option<BatchRowId>) -> Self {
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
            late_rows: BTreeMap::new(),
            ready: Default::default(),
            in_flight: BTreeMap::new(),
            awaiting_commit: BTreeMap::new(),
            released: Default::default(),
            retry_queue: RetryQueue::new(backoff_policy),
            overtaking: OvertakingTracker::default(),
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
            release_signals: Default::default(),
        }
    }

    /// The current link index. `None` after [`Self::retire`].
    pub(super) fn index(&self) -> Option<LinkIndex> {
        let index = LinkIndex(self.index.load(Ordering::Acquire));
        if index == RETIRED_LINK_INDEX { None } else { Some(index) }
    }

    pub(super) fn set_index(&self, index: LinkIndex) {
        self.index.store(index.0, Ordering::Release);
    }

    /// Ends all leases, because a reload removed the link or replaced its leases. Later responses are ignored.
    pub(super) fn retire(&self) {
        self.set_index(RETIRED_LINK_INDEX);

        let empty_table = Self::new(&self.name, BatchRowId::NONE, None).table.into_inner();
        *self.table.lock() = empty_table;
    }

    /// The lane for newly committed batches.
    pub(super) fn lane_for_new_batches(&self) -> Lane {
        self.lane_for_new_batches
    }

    /// Buffers batches that were just leased in `lane` until a source picks them up.
    pub(super) fn buffer_read_ahead(&self, lane: Lane, batches: Vec<LeasedBatch>) {
        // An ordered link uses the fresh lane only for overtaking.
        let is_overtaking = lane == Lane::Fresh && self.lane_for_new_batches == Lane::Backlog;

        let mut table = self.table.lock();
        for LeasedBatch { first, batch, .. } in batches {
            let Some(rows) = table.in_flight.remove(&first) else {
                continue;
            };
            if is_overtaking && !table.overtaking.can_still_overtake(first) {
                table.release(first, rows);
            } else {
                table.ready[lane].insert(first, ReadyBatch { rows, batch });
            }
        }

        // The fresh lane's source may be waiting for batches that the other source requested.
        if self.is_backlog_disconnected() {
            self.wake_sources();
        }
    }

    /// Decodes some batches that will soon be sent in `lane`. Only the spool thread may call this, which guarantees
    /// that the rows are not reread concurrently.
    pub(super) fn decode_ahead(&self, lane: Lane) {
        let table = self.table.lock();
        let upcoming_batches: Vec<_> = table.ready[lane]
            .iter()
            .take(DECODE_AHEAD_RANGE.end)
            .skip(DECODE_AHEAD_RANGE.start)
            .map(|(&first, ready)| (first, ready.batch.clone()))
            .collect();
        drop(table);

        for (first, mut batch) in upcoming_batches {
            batch.cache_plain_content();

            // A source may have picked up the batch while it was being decoded.
            if let Some(ready) = self.table.lock().ready[lane].get_mut(&first) {
                ready.batch = batch;
            }
        }
    }

    /// Hands out the oldest batch that is ready for the source of `lane`. From now on the batch is in flight.
    pub(super) fn take_ready(&self, lane: Lane) -> Option<(LeaseKey, Batch)> {
        let mut table = self.table.lock();

        let carries_backlog = self.is_backlog_disconnected() && table.ready[lane].is_empty();
        let lane = if table.has_overtaking_rows() {
            Lane::Fresh
        } else if carries_backlog {
            Lane::Backlog
        } else {
            lane
        };
        if table.is_out_of_order(lane) {
            return None;
        }

        let (first, ReadyBatch { rows, batch }) = table.ready[lane].pop_first()?;
        table
            .overtaking
            .on_sent(rows.last, lane == Lane::Fresh, Instant::now());
        table.in_flight.insert(first, rows);
        drop(table);

        tracing::debug!(%first, last = %rows.last, link = self.name, ?lane, "batches leased");
        Some((lease_key(first), batch))
    }

    /// Whether `lane` needs more batches to be read ahead.
    pub(super) fn needs_read_ahead(&self, lane: Lane) -> bool {
        let table = self.table.lock();
        table.ready[lane].len() < MIN_READY_BATCHES || table.is_out_of_order(lane)
    }

    /// The exclusive upper bound of the rows that `lane` needs: unbounded if few batches are ready, otherwise the first
    /// ready row.
    pub(super) fn read_ahead_bound(&self, lane: Lane) -> BatchRowId {
        let table = self.table.lock();
        let ready = &table.ready[lane];
        match ready.first_key_value() {
            Some((&first, _)) if ready.len() >= MIN_READY_BATCHES => first,
            _ => BatchRowId::MAX,
        }
    }

    /// Whether `lane` has a released lease that starts before `row`.
    pub(super) fn has_released_before(&self, lane: Lane, row: BatchRowId) -> bool {
        self.table
            .lock()
            .oldest_released(lane)
            .is_some_and(|(first, _)| first < row)
    }

    /// Releases the lease on row `id` if it is read ahead or in backoff, because the row is about to be dropped or
    /// moved. Returns false if the batch is already in flight.
    pub(super) fn try_recall(&self, id: BatchRowId) -> bool {
        let mut table = self.table.lock();
        table.retried_rows.remove(&id);

        if let Some((lane, first)) = table.find_ready_batch(id)
            && let Some(ready) = table.ready[lane].remove(&first)
        {
            table.release(first, ready.rows);
            self.wake_sources();
        } else if let Some((key, rows)) = table
            .retry_queue
            .take_matching(|key, rows| (first_row_of_lease(key)..=rows.last).contains(&id))
        {
            self.end_backoff(&mut table, key, rows);
        }

        !table.is_in_flight(id)
    }

    /// Releases the read-ahead batches that contain a line accepted before `cutoff`.
    pub(super) fn recall_older_than(&self, cutoff: WallTime) {
        let mut table = self.table.lock();
        for lane in Lane::ALL {
            if table.recall_read_ahead(lane, |_, ready| ready.batch.accepted_period().first < cutoff) {
                self.wake_sources();
            }
        }
    }

    /// The last row of the backlog, and the sorted ranges of later rows that also belong to the backlog.
    pub(super) fn backlog_extent(&self) -> (BatchRowId, Vec<(BatchRowId, BatchRowId)>) {
        let table = self.table.lock();
        let mut backlog_ranges: Vec<_> = table
            .late_rows
            .iter()
            .map(|(&first, &last)| (first, last))
            .filter(|&(_, last)| last > table.border)
            .collect();

        // A row leaves `late` when it is leased, so the leases have to be searched as well.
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
    pub(super) fn advance_lane_border(&self, row: BatchRowId) {
        let last_committed = self.last_committed();
        let mut table = self.table.lock();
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
    pub(super) fn assign_to_backlog_lane(&self, rows: &RangeInclusive<BatchRowId>) {
        debug_assert!(!rows.is_empty(), "a late range has a row: {rows:?}");

        let mut table = self.table.lock();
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
    pub(super) fn register_site_row(&self, row: BatchRowId, site: &str) -> bool {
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
    pub(super) fn set_backlog_disconnected(&self, is_stranded: bool) {
        self.is_backlog_disconnected.store(is_stranded, Ordering::Relaxed);
        self.wake_sources();
    }

    fn is_backlog_disconnected(&self) -> bool {
        self.is_backlog_disconnected.load(Ordering::Relaxed)
    }

    /// The lane from which the source of `lane` leases next.
    pub(super) fn lane_to_lease(&self, lane: Lane) -> Lane {
        // On an ordered link, overtaking rows go first.
        if self.lane_for_new_batches == Lane::Backlog && self.has_queued(Lane::Fresh) {
            return Lane::Fresh;
        }

        let carries_backlog =
            self.is_backlog_disconnected() && !self.has_queued(Lane::Fresh) && self.has_queued(Lane::Backlog);
        if carries_backlog { Lane::Backlog } else { lane }
    }

    /// Wakes the sources of both lanes.
    fn wake_sources(&self) {
        for lane in Lane::ALL {
            self.release_signals[lane].notify_one();
        }
    }

    /// Sets the retry backoff policy. Call this before any batch goes into backoff.
    pub(super) fn set_backoff_policy(&self, policy: BackoffPolicy) {
        self.table.lock().retry_queue = RetryQueue::new(policy);
    }

    /// Ends a lease that got no response from the next hop. The batch may be the cause, so it goes into retry backoff.
    pub(super) fn back_off(&self, key: LeaseKey) {
        let first = first_row_of_lease(key);
        let mut table = self.table.lock();
        let Some(rows) = table.in_flight.remove(&first) else {
            return;
        };

        table.cancel_overtaking(first, self.last_committed());
        let is_in_backoff = table.retry_queue.back_off(key, rows, Instant::now()).is_ok();
        if !is_in_backoff {
            table.release(first, rows);
        }
        drop(table);

        tracing::debug!(%first, last = %rows.last, link = self.name, backoff = is_in_backoff, "lease released");
        self.wake_sources();
    }

    /// Requeues a lease whose backoff has expired. A lease may combine many batches, of which only one caused the
    /// failure, so an outbound link retries each batch separately.
    fn end_backoff(&self, table: &mut LeaseTable, key: LeaseKey, rows: LeasedRows) {
        let first = first_row_of_lease(key);
        if table.retry_queue.is_for_link() {
            for row in BatchRowId::iter_range(&(first..=rows.last)) {
                table.release(row, LeasedRows { last: row, ..rows });
            }
        } else {
            table.release(first, rows);
        }
        self.wake_sources();
    }

    /// Requeues the batches whose backoff has expired. Returns the next expiry time.
    pub(super) fn end_expired_backoffs(&self) -> Option<Instant> {
        let mut table = self.table.lock();
        let now = Instant::now();

        while let Some((key, rows)) = table.retry_queue.take_due(now) {
            self.end_backoff(&mut table, key, rows);
        }
        table.retry_queue.next_retry_at()
    }

    /// Requeues all batches that are in backoff.
    pub(super) fn end_all_backoffs(&self) {
        let mut table = self.table.lock();
        while let Some((key, rows)) = table.retry_queue.take_matching(|_, _| true) {
            self.end_backoff(&mut table, key, rows);
        }
    }

    /// If both lanes are empty, ends the backoff early for one batch that is not a suspect; see
    /// [`RetryQueue::take_blameless`].
    pub(super) fn end_backoff_of_non_suspect(&self) {
        if Lane::ALL.into_iter().any(|lane| self.has_unsent(lane)) {
            return;
        }

        let mut table = self.table.lock();
        if let Some((key, rows)) = table.retry_queue.take_blameless() {
            self.end_backoff(&mut table, key, rows);
        }
    }

    /// Whether a batch has been requeued since the next hop last responded to it.
    pub(super) fn is_redelivery(&self, key: LeaseKey) -> bool {
        self.table.lock().retry_queue.has_failed_before(key)
    }

    /// The rows of each batch in backoff.
    pub(super) fn rows_in_backoff(&self) -> Vec<RangeInclusive<BatchRowId>> {
        self.table
            .lock()
            .retry_queue
            .iter()
            .map(|(key, rows)| first_row_of_lease(key)..=rows.last)
            .collect()
    }

    /// Marks the set-aside `row` as leased again.
    pub(super) fn lease_for_retry(&self, row: BatchRowId) {
        let mut table = self.table.lock();
        debug_assert!(!table.is_in_flight(row), "a batch in flight is not retried: {row}");
        table
            .in_flight
            .insert(row, LeasedRows { last: row, lane: Lane::Backlog });
        table.retried_rows.insert(row);
    }

    /// Whether a leased batch was set aside before.
    pub(super) fn is_retry(&self, key: LeaseKey) -> bool {
        self.table.lock().retried_rows.contains(&first_row_of_lease(key))
    }

    /// Requeues set-aside rows, to be leased one at a time. A row that is currently leased stays leased.
    pub(super) fn requeue(&self, rows: &[BatchRowId]) {
        self.on_commit(rows.iter().copied().max().unwrap_or(BatchRowId::NONE));

        let mut table = self.table.lock();
        table.retried_rows.extend(rows);
        for &row in rows {
            let is_leased = table.is_in_flight(row) || table.find_ready_batch(row).is_some();
            if !is_leased {
                table.release(row, LeasedRows { last: row, lane: Lane::Backlog });
            }
        }
        self.wake_sources();
    }

    /// Records that rows up to `last` are committed.
    pub(super) fn on_commit(&self, last: BatchRowId) {
        self.last_committed.fetch_max(last.0, Ordering::AcqRel);
    }

    /// Whether a batch of `lane` can be leased now.
    pub(super) fn has_queued(&self, lane: Lane) -> bool {
        let table = self.table.lock();
        let has_unread_rows = !table.is_cursor_at_end(lane, self.last_committed());
        let has_late_rows = lane == Lane::Backlog && !table.late_rows.is_empty();
        has_unread_rows || has_late_rows || table.oldest_released(lane).is_some()
    }

    /// Whether the link needs its backlog lane, because a batch is queued or in flight there.
    pub(super) fn has_backlog(&self) -> bool {
        self.has_unsent(Lane::Backlog)
            || self
                .table
                .lock()
                .in_flight
                .values()
                .any(|rows| rows.lane == Lane::Backlog)
    }

    /// Whether `lane` has a batch that is queued or read ahead.
    pub(super) fn has_unsent(&self, lane: Lane) -> bool {
        self.has_queued(lane) || !self.table.lock().ready[lane].is_empty()
    }

    /// If nothing new is queued, advances the cursor so that the next lease starts at `next`, the first uncommitted
    /// row.
    pub(super) fn advance_idle_cursor(&self, next: BatchRowId) {
        let mut table = self.table.lock();
        let cursor = table.cursors[self.lane_for_new_batches];
        if self.last_committed() <= cursor {
            table.cursors[self.lane_for_new_batches] = cursor.max(next.previous());
        }
    }

    /// Every new row up to this one has been leased or was never queued for this link.
    pub(super) fn cursor(&self) -> BatchRowId {
        self.table.lock().cursors[self.lane_for_new_batches]
    }

    /// Records that some rows between `first` and `last` are now queued, although later rows may already have been
    /// leased. Existing leases are kept.
    pub(super) fn on_rows_queued(&self, first: BatchRowId, last: BatchRowId) {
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
    pub(super) fn on_rows_replayed(&self, rows: &[BatchRowId]) {
        let border = self.table.lock().border;
        let (old_rows, recent_rows) = rows.split_at(rows.partition_point(|&row| row <= border));

        for &row in recent_rows {
            self.assign_to_backlog_lane(&(row..=row));
        }
        if let (Some(&first), Some(&last)) = (old_rows.first(), old_rows.last()) {
            self.on_rows_queued(first, last);
        }

        self.on_commit(rows.last().copied().unwrap_or(BatchRowId::NONE));
    }

    /// The number of rows that are read ahead, leased, released or in backoff. `None` if other rows are also queued.
    pub(super) fn tracked_row_count(&self) -> Option<u64> {
        let table = self.table.lock();
        let are_all_rows_read = table.late_rows.is_empty()
            && table.is_cursor_at_end(Lane::Backlog, self.last_committed())
            && table.is_cursor_at_end(self.lane_for_new_batches, self.last_committed());
        if !are_all_rows_read {
            return None;
        }

        let leases = table.overlapping_leases(BatchRowId::NONE, BatchRowId::MAX);
        Some(leases.map(|(first, last)| first.abs_diff(last) + 1).sum())
    }

    /// Waits until a lease is released or goes into backoff. Cancel-safe. Only one task per lane may wait.
    pub(super) async fn wait_for_release(&self, lane: Lane) {
        self.release_signals[lane].notified().await;
    }

    /// The last row that may be queued.
    pub(super) fn last_committed(&self) -> BatchRowId {
        BatchRowId(self.last_committed.load(Ordering::Acquire))
    }

    /// The rows that `lane` leases from next: the oldest released lease, or else rows that were never leased.
    pub(super) fn next_span(&self, lane: Lane) -> LeaseSpan {
        let table = self.table.lock();
        let next = table.cursors[lane].next();
        let is_at_end = table.is_cursor_at_end(lane, self.last_committed());

        // A released lease goes first, unless the cursor still has to read older rows.
        let oldest_released = table.oldest_released(lane);
        if let Some((first, last)) = oldest_released
            && (is_at_end || first <= next)
        {
            return LeaseSpan {
                rows: first..=last,
                lane,
                kind: LeaseSpanKind::Released,
                excluded_ranges: Vec::new(),
            };
        }

        if is_at_end
            && lane == Lane::Backlog
            && let Some((&first, &last)) = table.late_rows.first_key_value()
        {
            return LeaseSpan {
                rows: first..=last,
                lane,
                kind: LeaseSpanKind::Late,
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
        LeaseSpan {
            rows: next..=end,
            lane,
            kind: LeaseSpanKind::AfterCursor,
            excluded_ranges: table.excluded_ranges(lane, next, end),
        }
    }

    /// Records the leases created from `span`. `batches` must contain all of them.
    pub(super) fn record_leases(&self, span: &LeaseSpan, batches: &[LeasedBatch]) {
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
            LeaseSpanKind::Released => {
                table.released[span.lane].remove(span.rows.start());
            }
            LeaseSpanKind::AfterCursor => {
                // If no row was found, nothing is queued up to the last commit: the rows have been dropped.
                let last = last.unwrap_or_else(|| self.last_committed().min(span_end));
                table.cursors[span.lane] = table.cursors[span.lane].max(last);
            }
            LeaseSpanKind::Late => {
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
    pub(super) fn end_lease(&self, key: LeaseKey) -> Option<RangeInclusive<BatchRowId>> {
        let first = first_row_of_lease(key);
        let mut table = self.table.lock();
        table.retry_queue.on_response(key, Instant::now());

        let rows = table.in_flight.remove(&first)?;
        table.awaiting_commit.insert(first, rows);
        table.retried_rows.remove(&first);
        Some(first..=rows.last)
    }

    /// Records that the outcomes for the leases on `rows` are committed.
    pub(super) fn on_outcomes_committed(&self, rows: &RangeInclusive<BatchRowId>) {
        let mut table = self.table.lock();
        while let Some((&first, _)) = table.awaiting_commit.range(rows.clone()).next() {
            table.awaiting_commit.remove(&first);
        }
    }

    /// The rows of a lease that has not ended.
    pub(super) fn leased_rows(&self, key: LeaseKey) -> Option<RangeInclusive<BatchRowId>> {
        let first = first_row_of_lease(key);
        self.table.lock().in_flight.get(&first).map(|rows| first..=rows.last)
    }

    /// Whether row `id` is in flight: it is leased, or its outcome is not committed yet.
    pub(super) fn is_in_flight(&self, id: BatchRowId) -> bool {
        self.table.lock().is_in_flight(id)
    }

    /// Whether the link has the lines of row `id` in memory, because they are read ahead or in flight.
    pub(super) fn is_in_memory(&self, id: BatchRowId) -> bool {
        let table = self.table.lock();
        table.is_in_flight(id) || table.find_ready_batch(id).is_some()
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
