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
pub(super) mod outstanding;
mod passing;
pub(super) mod recent;
mod span;
mod table;

use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicUsize, Ordering};

use forwarder::{BackoffPolicy, Batch, Lane, LeaseKey, LeaseOwner, RetryQueue, Wall};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use self::outstanding::Outstanding;
use self::passing::Passing;
use self::span::{Span, SpanKind};
use self::table::{LanePair, LeaseTable, LeasedRows, ReadyBatch, row_of};
use crate::LeasedBatch;
use crate::ids::{BatchId, LinkIndex};

pub(super) use self::table::key_of;

/// A source requests more batches when fewer than this are ready. At full speed they last 10 to 20 ms, during which the
/// spool thread writes and fsyncs the confirmations.
const READY_MIN: usize = 96;
/// After a read, the spool thread decodes the 13th to 24th ready batch while the link's task handles the first twelve.
/// A read returns about 36 full batches, so this balances the work between the two threads.
const DECODED_AHEAD: Range<usize> = 12..24;
/// The link index used for leases that no longer belong to a link.
const RETIRED: LinkIndex = LinkIndex(usize::MAX);

/// The leases of one link. A lease is identified by its first row, so a batch keeps its key when it is released and
/// leased again.
#[derive(Debug)]
pub(super) struct LinkLeases {
    /// The link's name, for the log.
    name: String,
    /// The link's index in the current configuration, or [`RETIRED`]. Set by the spool thread.
    index: AtomicUsize,
    /// The lane for newly committed batches.
    newest_lane: Lane,
    table: Mutex<LeaseTable>,
    /// The last row committed for the link.
    last_committed: AtomicI64,
    /// Whether the backlog lane has no connection, so that the fresh lane has to carry the backlog, too.
    is_backlog_stranded: AtomicBool,
    /// Notified when a lease is released or goes into retry backoff.
    given_back: LanePair<Notify>,
    pub(super) outstanding: Mutex<Outstanding>,
}

impl LinkLeases {
    /// Creates the leases for a link with batches queued up to row `last_committed`. Rows after `border` are fresh.
    /// Without a border, the link keeps strict order.
    pub(super) fn new(name: &str, last_committed: BatchId, border: Option<BatchId>) -> Self {
        let is_ordered = border.is_none();
        let backoff_policy = if is_ordered { BackoffPolicy::IN_ORDER } else { BackoffPolicy::LINK };

        let mut table = LeaseTable {
            border: border.unwrap_or(BatchId::MAX),
            cursors: LanePair { fresh: border.unwrap_or(BatchId::NONE), backlog: BatchId::NONE },
            late: BTreeMap::new(),
            ready: Default::default(),
            out: BTreeMap::new(),
            ended: BTreeMap::new(),
            given_back: Default::default(),
            resting: RetryQueue::new(backoff_policy),
            passing: Passing::default(),
            retried: Default::default(),
        };
        table.stop_passing(BatchId::FIRST, last_committed);

        Self {
            name: name.to_owned(),
            index: AtomicUsize::new(0),
            newest_lane: if is_ordered { Lane::Backlog } else { Lane::Fresh },
            table: Mutex::new(table),
            last_committed: AtomicI64::new(last_committed.0),
            is_backlog_stranded: AtomicBool::new(false),
            outstanding: Mutex::default(),
            given_back: Default::default(),
        }
    }

    /// The current link index. `None` after [`Self::retire`].
    pub(super) fn index(&self) -> Option<LinkIndex> {
        let index = LinkIndex(self.index.load(Ordering::Acquire));
        if index == RETIRED { None } else { Some(index) }
    }

    pub(super) fn set_index(&self, index: LinkIndex) {
        self.index.store(index.0, Ordering::Release);
    }

    /// Ends all leases, because a reload removed the link or replaced its leases. Later responses are ignored.
    pub(super) fn retire(&self) {
        self.set_index(RETIRED);

        let empty_table = Self::new(&self.name, BatchId::NONE, None).table.into_inner();
        *self.table.lock() = empty_table;
    }

    /// The lane for newly committed batches.
    pub(super) fn newest_lane(&self) -> Lane {
        self.newest_lane
    }

    /// Buffers batches that were just leased in `lane` until a source picks them up.
    pub(super) fn keep_ready(&self, lane: Lane, batches: Vec<LeasedBatch>) {
        // An ordered link uses the fresh lane only for overtaking.
        let is_overtaking = lane == Lane::Fresh && self.newest_lane == Lane::Backlog;

        let mut table = self.table.lock();
        for LeasedBatch { first, batch, .. } in batches {
            let Some(rows) = table.out.remove(&first) else { continue };
            if is_overtaking && !table.passing.still_passes(first) {
                table.give_back(first, rows);
            } else {
                table.ready[lane].insert(first, ReadyBatch { rows, batch });
            }
        }

        // The fresh lane's source may be waiting for batches that the other source requested.
        if self.is_backlog_stranded() {
            self.wake();
        }
    }

    /// Decodes some batches that will soon be sent in `lane`. Only the spool thread may call this, which guarantees
    /// that the rows are not reread concurrently.
    pub(super) fn decode_ahead(&self, lane: Lane) {
        let table = self.table.lock();
        let upcoming_batches: Vec<_> = table.ready[lane]
            .iter()
            .take(DECODED_AHEAD.end)
            .skip(DECODED_AHEAD.start)
            .map(|(&first, ready)| (first, ready.batch.clone()))
            .collect();
        drop(table);

        for (first, mut batch) in upcoming_batches {
            batch.keep_plain();

            // A source may have picked up the batch while it was being decoded.
            if let Some(ready) = self.table.lock().ready[lane].get_mut(&first) {
                ready.batch = batch;
            }
        }
    }

    /// Hands out the oldest batch that is ready for the source of `lane`. From now on the batch is in flight.
    pub(super) fn take_ready(&self, lane: Lane) -> Option<(LeaseKey, Batch)> {
        let mut table = self.table.lock();

        let carries_backlog = self.is_backlog_stranded() && table.ready[lane].is_empty();
        let lane = if table.has_passing() {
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
        table.passing.leaves(rows.last, lane == Lane::Fresh, Instant::now());
        table.out.insert(first, rows);
        drop(table);

        tracing::debug!(%first, last = %rows.last, link = self.name, ?lane, "batches leased");
        Some((key_of(first), batch))
    }

    /// Whether `lane` needs more batches to be read ahead.
    pub(super) fn needs_more(&self, lane: Lane) -> bool {
        let table = self.table.lock();
        table.ready[lane].len() < READY_MIN || table.is_out_of_order(lane)
    }

    /// The exclusive upper bound of the rows that `lane` needs: unbounded if few batches are ready, otherwise the first
    /// ready row.
    pub(super) fn needed_before(&self, lane: Lane) -> BatchId {
        let table = self.table.lock();
        let ready = &table.ready[lane];
        match ready.first_key_value() {
            Some((&first, _)) if ready.len() >= READY_MIN => first,
            _ => BatchId::MAX,
        }
    }

    /// Whether `lane` has a released lease that starts before `row`.
    pub(super) fn has_given_back_before(&self, lane: Lane, row: BatchId) -> bool {
        self.table.lock().first_given_back(lane).is_some_and(|(first, _)| first < row)
    }

    /// Releases the lease on row `id` if it is read ahead or in backoff, because the row is about to be dropped or
    /// moved. Returns false if the batch is already in flight.
    pub(super) fn recall(&self, id: BatchId) -> bool {
        let mut table = self.table.lock();
        table.retried.remove(&id);

        if let Some((lane, first)) = table.ready_with(id)
            && let Some(ready) = table.ready[lane].remove(&first)
        {
            table.give_back(first, ready.rows);
            self.wake();
        } else if let Some((key, rows)) =
            table.resting.take(|key, rows| (row_of(key)..=rows.last).contains(&id))
        {
            self.end_backoff(&mut table, key, rows);
        }

        !table.is_out(id)
    }

    /// Releases the read-ahead batches that contain a line accepted before `cutoff`.
    pub(super) fn recall_older(&self, cutoff: Wall) {
        let mut table = self.table.lock();
        for lane in Lane::ALL {
            if table.recall(lane, |_, ready| ready.batch.accepted().first < cutoff) {
                self.wake();
            }
        }
    }

    /// The last row of the backlog, and the sorted ranges of later rows that also belong to the backlog.
    pub(super) fn border(&self) -> (BatchId, Vec<(BatchId, BatchId)>) {
        let table = self.table.lock();
        let mut backlog_ranges: Vec<_> = table
            .late
            .iter()
            .map(|(&first, &last)| (first, last))
            .filter(|&(_, last)| last > table.border)
            .collect();

        // A row leaves `late` when it is leased, so the leases have to be searched as well.
        let mut add_if_late = |first: BatchId, rows: LeasedRows| {
            if rows.lane == Lane::Backlog && rows.last > table.border {
                backlog_ranges.push((first, rows.last));
            }
        };
        for leases in [&table.out, &table.ended, &table.given_back.fresh, &table.given_back.backlog] {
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
    pub(super) fn grow_old(&self, row: BatchId) {
        let last_committed = self.last_committed();
        let mut table = self.table.lock();
        if row <= table.border {
            return;
        }

        // If the backlog is drained, its cursor skips the rows that the fresh lane has leased.
        if table.is_cursor_at_end(Lane::Backlog, last_committed) {
            let first_late = table.late.first_key_value().map_or(BatchId::MAX, |(&first, _)| first);
            let last_leased = row.min(table.cursors.fresh).min(first_late.previous());
            table.cursors.backlog = table.cursors.backlog.max(last_leased);
        }
        table.cursors.fresh = table.cursors.fresh.max(row);
        table.border = row;

        // Late rows up to the new border are now reachable from the backlog cursor. One range may straddle the border.
        let mut still_late = table.late.split_off(&row.next());
        if let Some((_, &last)) = table.late.last_key_value()
            && last > row
        {
            still_late.insert(row.next(), last);
        }
        table.late = still_late;

        // Move the read-ahead and released leases up to the new border to the backlog lane.
        table.recall(Lane::Fresh, |first, ready| first <= row && ready.rows.lane == Lane::Fresh);
        let still_fresh = table.given_back.fresh.split_off(&row.next());
        let aged_leases = std::mem::replace(&mut table.given_back.fresh, still_fresh);
        table.given_back.backlog.extend(aged_leases);
    }

    /// Assigns the newly committed `rows` to the backlog lane, in which they arrived. Call this before
    /// [`LinkLeases::committed`].
    pub(super) fn came_late(&self, rows: &RangeInclusive<BatchId>) {
        debug_assert!(!rows.is_empty(), "a late range has a row: {rows:?}");

        let mut table = self.table.lock();
        if *rows.start() <= table.border {
            return;
        }

        // Extend the previous range if the rows follow it directly.
        if let Some(mut previous) = table.late.last_entry()
            && previous.get().next() == *rows.start()
        {
            previous.insert(*rows.end());
        } else {
            table.late.insert(*rows.start(), *rows.end());
        }
    }

    /// Registers the newly committed `row` of `site` on a link with per-site ordering. Returns whether it overtakes the
    /// queued rows. Call this before [`LinkLeases::committed`].
    pub(super) fn came_from(&self, row: BatchId, site: &str) -> bool {
        let has_backlog = self.has_more(Lane::Backlog);
        let mut table = self.table.lock();
        let overtakes = table.passing.passes(row, site, has_backlog, Instant::now());

        // Do this under the lock, so that a concurrent release also stops this row from overtaking.
        self.committed(row);

        if overtakes {
            table.given_back.fresh.insert(row, LeasedRows { last: row, lane: Lane::Backlog });
            self.wake();
        }
        overtakes
    }

    /// Records whether the next hop refuses the backlog connection.
    pub(super) fn strand_backlog(&self, is_stranded: bool) {
        self.is_backlog_stranded.store(is_stranded, Ordering::Relaxed);
        self.wake();
    }

    fn is_backlog_stranded(&self) -> bool {
        self.is_backlog_stranded.load(Ordering::Relaxed)
    }

    /// The lane from which the source of `lane` leases next.
    pub(super) fn lane_to_lease(&self, lane: Lane) -> Lane {
        // On an ordered link, overtaking rows go first.
        if self.newest_lane == Lane::Backlog && self.has_waiting(Lane::Fresh) {
            return Lane::Fresh;
        }

        let carries_backlog =
            self.is_backlog_stranded() && !self.has_waiting(Lane::Fresh) && self.has_waiting(Lane::Backlog);
        if carries_backlog { Lane::Backlog } else { lane }
    }

    /// Wakes the sources of both lanes.
    fn wake(&self) {
        for lane in Lane::ALL {
            self.given_back[lane].notify_one();
        }
    }

    /// Sets the retry backoff policy. Call this before any batch goes into backoff.
    pub(super) fn set_backoff_policy(&self, policy: BackoffPolicy) {
        self.table.lock().resting = RetryQueue::new(policy);
    }

    /// Ends a lease that got no response from the next hop. The batch may be the cause, so it goes into retry backoff.
    pub(super) fn back_off(&self, key: LeaseKey) {
        let first = row_of(key);
        let mut table = self.table.lock();
        let Some(rows) = table.out.remove(&first) else { return };

        table.stop_passing(first, self.last_committed());
        let is_in_backoff = table.resting.back_off(key, rows, Instant::now()).is_ok();
        if !is_in_backoff {
            table.give_back(first, rows);
        }
        drop(table);

        tracing::debug!(%first, last = %rows.last, link = self.name, backoff = is_in_backoff, "lease released");
        self.wake();
    }

    /// Requeues a lease whose backoff has expired. A lease may combine many batches, of which only one caused the
    /// failure, so an outbound link retries each batch separately.
    fn end_backoff(&self, table: &mut LeaseTable, key: LeaseKey, rows: LeasedRows) {
        let first = row_of(key);
        if table.resting.is_of_link() {
            for row in BatchId::each(&(first..=rows.last)) {
                table.give_back(row, LeasedRows { last: row, ..rows });
            }
        } else {
            table.give_back(first, rows);
        }
        self.wake();
    }

    /// Requeues the batches whose backoff has expired. Returns the next expiry time.
    pub(super) fn wake_rested(&self) -> Option<Instant> {
        let mut table = self.table.lock();
        let now = Instant::now();

        while let Some((key, rows)) = table.resting.take_due(now) {
            self.end_backoff(&mut table, key, rows);
        }
        table.resting.next_due()
    }

    /// Requeues all batches that are in backoff.
    pub(super) fn end_backoffs(&self) {
        let mut table = self.table.lock();
        while let Some((key, rows)) = table.resting.take(|_, _| true) {
            self.end_backoff(&mut table, key, rows);
        }
    }

    /// If both lanes are empty, ends the backoff early for one batch that is not a suspect; see
    /// [`RetryQueue::take_blameless`].
    pub(super) fn wake_blameless(&self) {
        if Lane::ALL.into_iter().any(|lane| self.has_more(lane)) {
            return;
        }

        let mut table = self.table.lock();
        if let Some((key, rows)) = table.resting.take_blameless() {
            self.end_backoff(&mut table, key, rows);
        }
    }

    /// Whether a batch has been requeued since the next hop last responded to it.
    pub(super) fn has_come_back(&self, key: LeaseKey) -> bool {
        self.table.lock().resting.has_come_back(key)
    }

    /// The rows of each batch in backoff.
    pub(super) fn resting(&self) -> Vec<RangeInclusive<BatchId>> {
        self.table.lock().resting.iter().map(|(key, rows)| row_of(key)..=rows.last).collect()
    }

    /// Marks the set-aside `row` as leased again.
    pub(super) fn lease_again(&self, row: BatchId) {
        let mut table = self.table.lock();
        debug_assert!(!table.is_out(row), "a batch in flight is not retried: {row}");
        table.out.insert(row, LeasedRows { last: row, lane: Lane::Backlog });
        table.retried.insert(row);
    }

    /// Whether a leased batch was set aside before.
    pub(super) fn is_retry(&self, key: LeaseKey) -> bool {
        self.table.lock().retried.contains(&row_of(key))
    }

    /// Requeues set-aside rows, to be leased one at a time. A row that is currently leased stays leased.
    pub(super) fn wait_again(&self, rows: &[BatchId]) {
        self.committed(rows.iter().copied().max().unwrap_or(BatchId::NONE));

        let mut table = self.table.lock();
        table.retried.extend(rows);
        for &row in rows {
            let is_leased = table.is_out(row) || table.ready_with(row).is_some();
            if !is_leased {
                table.give_back(row, LeasedRows { last: row, lane: Lane::Backlog });
            }
        }
        self.wake();
    }

    /// Records that rows up to `last` are committed.
    pub(super) fn committed(&self, last: BatchId) {
        self.last_committed.fetch_max(last.0, Ordering::AcqRel);
    }

    /// Whether a batch of `lane` can be leased now.
    pub(super) fn has_waiting(&self, lane: Lane) -> bool {
        let table = self.table.lock();
        let has_unread_rows = !table.is_cursor_at_end(lane, self.last_committed());
        let has_late_rows = lane == Lane::Backlog && !table.late.is_empty();
        has_unread_rows || has_late_rows || table.first_given_back(lane).is_some()
    }

    /// Whether the link needs its backlog lane, because a batch is queued or in flight there.
    pub(super) fn has_backlog(&self) -> bool {
        self.has_more(Lane::Backlog) || self.table.lock().out.values().any(|rows| rows.lane == Lane::Backlog)
    }

    /// Whether `lane` has a batch that is queued or read ahead.
    pub(super) fn has_more(&self, lane: Lane) -> bool {
        self.has_waiting(lane) || !self.table.lock().ready[lane].is_empty()
    }

    /// If nothing new is queued, advances the cursor so that the next lease starts at `next`, the first uncommitted
    /// row.
    pub(super) fn skip_to(&self, next: BatchId) {
        let mut table = self.table.lock();
        let cursor = table.cursors[self.newest_lane];
        if self.last_committed() <= cursor {
            table.cursors[self.newest_lane] = cursor.max(next.previous());
        }
    }

    /// Every new row up to this one has been leased or was never queued for this link.
    pub(super) fn cursor(&self) -> BatchId {
        self.table.lock().cursors[self.newest_lane]
    }

    /// Records that some rows between `first` and `last` are now queued, although later rows may already have been
    /// leased. Existing leases are kept.
    pub(super) fn added(&self, first: BatchId, last: BatchId) {
        let mut table = self.table.lock();
        table.stop_passing(first, last.max(self.last_committed()));

        // Rewind the cursors. The fresh cursor does not go back beyond the border.
        let border = table.border;
        let cursors = LanePair {
            fresh: table.cursors.fresh.min(border.max(first.previous())),
            backlog: table.cursors.backlog.min(first.previous()),
        };
        table.cursors = cursors;

        // Remove the released leases that start after the cursors, which will find their rows again in order. Keep
        // backlog leases that extend past the border, because the backlog cursor stops there.
        table.given_back.fresh.retain(|&start, _| start <= cursors.fresh);
        table.given_back.backlog.retain(|&start, rows| start <= cursors.backlog || rows.last > border);
        drop(table);

        self.committed(last);
    }

    /// Requeues the previously confirmed `rows`, in order and in the backlog lane.
    pub(super) fn replayed(&self, rows: &[BatchId]) {
        let border = self.table.lock().border;
        let (old_rows, recent_rows) = rows.split_at(rows.partition_point(|&row| row <= border));

        for &row in recent_rows {
            self.came_late(&(row..=row));
        }
        if let (Some(&first), Some(&last)) = (old_rows.first(), old_rows.last()) {
            self.added(first, last);
        }

        self.committed(rows.last().copied().unwrap_or(BatchId::NONE));
    }

    /// The number of rows that are read ahead, leased, released or in backoff. `None` if other rows are also queued.
    pub(super) fn known_rows(&self) -> Option<u64> {
        let table = self.table.lock();
        let are_all_rows_read = table.late.is_empty()
            && table.is_cursor_at_end(Lane::Backlog, self.last_committed())
            && table.is_cursor_at_end(self.newest_lane, self.last_committed());
        if !are_all_rows_read {
            return None;
        }

        let leases = table.leases(BatchId::NONE, BatchId::MAX);
        Some(leases.map(|(first, last)| first.abs_diff(last) + 1).sum())
    }

    /// Waits until a lease is released or goes into backoff. Cancel-safe. Only one task per lane may wait.
    pub(super) async fn given_back(&self, lane: Lane) {
        self.given_back[lane].notified().await;
    }

    /// The last row that may be queued.
    pub(super) fn last_committed(&self) -> BatchId {
        BatchId(self.last_committed.load(Ordering::Acquire))
    }

    /// The rows that `lane` leases from next: the oldest released lease, or else rows that were never leased.
    pub(super) fn next_span(&self, lane: Lane) -> Span {
        let table = self.table.lock();
        let next = table.cursors[lane].next();
        let is_at_end = table.is_cursor_at_end(lane, self.last_committed());

        // A released lease goes first, unless the cursor still has to read older rows.
        let oldest_released = table.first_given_back(lane);
        if let Some((first, last)) = oldest_released
            && (is_at_end || first <= next)
        {
            return Span { rows: first..=last, lane, kind: SpanKind::GivenBack, taken: Vec::new() };
        }

        if is_at_end
            && lane == Lane::Backlog
            && let Some((&first, &last)) = table.late.first_key_value()
        {
            return Span { rows: first..=last, lane, kind: SpanKind::Late, taken: Vec::new() };
        }

        // Read from the cursor to the end of the lane, or to the next released lease.
        let mut end = if lane == Lane::Backlog { table.border } else { BatchId::MAX };
        if let Some((first, _)) = oldest_released {
            end = end.min(first.previous());
        }
        Span { rows: next..=end, lane, kind: SpanKind::Next, taken: table.taken(lane, next, end) }
    }

    /// Records the leases created from `span`. `batches` must contain all of them.
    pub(super) fn leased(&self, span: &Span, batches: &[LeasedBatch]) {
        let mut table = self.table.lock();

        // A corrupt page may yield ids outside the span, so those prove nothing.
        debug_assert!(
            !batches
                .iter()
                .any(|batch| span.rows.contains(&batch.first) && table.out.contains_key(&batch.first)),
            "a batch in flight is not leased again: {span:?}"
        );
        for batch in batches {
            table.out.insert(batch.first, LeasedRows { last: batch.last, lane: span.lane });
        }

        let last = batches.last().map(|batch| batch.last);
        let span_end = *span.rows.end();
        match span.kind {
            SpanKind::GivenBack => {
                table.given_back[span.lane].remove(span.rows.start());
            }
            SpanKind::Next => {
                // If no row was found, nothing is queued up to the last commit: the rows have been dropped.
                let last = last.unwrap_or_else(|| self.last_committed().min(span_end));
                table.cursors[span.lane] = table.cursors[span.lane].max(last);
            }
            SpanKind::Late => {
                table.late.remove(span.rows.start());
                // If no row was found, the rows have been dropped, or were for other links.
                if let Some(last) = last
                    && last < span_end
                {
                    table.late.insert(last.next(), span_end);
                }
            }
        }
    }

    /// Ends a lease because the next hop has responded. Returns its rows.
    pub(super) fn end(&self, key: LeaseKey) -> Option<RangeInclusive<BatchId>> {
        let first = row_of(key);
        let mut table = self.table.lock();
        table.resting.answered(key, Instant::now());

        let rows = table.out.remove(&first)?;
        table.ended.insert(first, rows);
        table.retried.remove(&first);
        Some(first..=rows.last)
    }

    /// Records that the outcomes for the leases on `rows` are committed.
    pub(super) fn settled(&self, rows: &RangeInclusive<BatchId>) {
        let mut table = self.table.lock();
        while let Some((&first, _)) = table.ended.range(rows.clone()).next() {
            table.ended.remove(&first);
        }
    }

    /// The rows of a lease that has not ended.
    pub(super) fn rows(&self, key: LeaseKey) -> Option<RangeInclusive<BatchId>> {
        let first = row_of(key);
        self.table.lock().out.get(&first).map(|rows| first..=rows.last)
    }

    /// Whether row `id` is in flight: it is leased, or its outcome is not committed yet.
    pub(super) fn is_out(&self, id: BatchId) -> bool {
        self.table.lock().is_out(id)
    }

    /// Whether the link has the lines of row `id` in memory, because they are read ahead or in flight.
    pub(super) fn has_lines_of(&self, id: BatchId) -> bool {
        let table = self.table.lock();
        table.is_out(id) || table.ready_with(id).is_some()
    }
}

impl LeaseOwner for LinkLeases {
    fn release(&self, key: LeaseKey) {
        let first = row_of(key);
        let mut table = self.table.lock();
        let Some(rows) = table.out.remove(&first) else { return };

        table.stop_passing(first, self.last_committed());
        table.give_back(first, rows);
        drop(table);

        tracing::debug!(%first, last = %rows.last, link = self.name, backoff = false, "lease released");
        self.wake();
    }
}

#[cfg(test)]
mod tests;
