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
use self::table::{LeaseTable, LeasedRows, ReadyBatch, row_of};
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
    /// Indexed by lane. Notified when a lease is released or goes into retry backoff.
    given_back: [Notify; Lane::ALL.len()],
    pub(super) outstanding: Mutex<Outstanding>,
}

impl LinkLeases {
    /// Creates the leases for a link with batches queued up to row `last_committed`. Rows after `border` are fresh.
    /// Without a border, the link keeps strict order.
    pub(super) fn new(name: &str, last_committed: BatchId, border: Option<BatchId>) -> Self {
        let mut table = LeaseTable {
            border: border.unwrap_or(BatchId::MAX),
            cursors: [border.unwrap_or(BatchId::NONE), BatchId::NONE],
            late: BTreeMap::new(),
            ready: Default::default(),
            out: BTreeMap::new(),
            ended: BTreeMap::new(),
            given_back: Default::default(),
            resting: RetryQueue::new(if border.is_some() {
                BackoffPolicy::LINK
            } else {
                BackoffPolicy::IN_ORDER
            }),
            passing: Passing::default(),
            retried: Default::default(),
        };
        table.stop_passing(BatchId::FIRST, last_committed);
        Self {
            name: name.to_owned(),
            index: AtomicUsize::new(0),
            newest_lane: if border.is_some() { Lane::Fresh } else { Lane::Backlog },
            table: Mutex::new(table),
            last_committed: AtomicI64::new(last_committed.0),
            is_backlog_stranded: AtomicBool::new(false),
            outstanding: Mutex::default(),
            given_back: Default::default(),
        }
    }

    /// The current link index. `None` after [`Self::retire`].
    pub(super) fn index(&self) -> Option<LinkIndex> {
        Some(LinkIndex(self.index.load(Ordering::Acquire))).filter(|&index| index != RETIRED)
    }

    pub(super) fn set_index(&self, index: LinkIndex) {
        self.index.store(index.0, Ordering::Release);
    }

    /// Ends all leases, because a reload removed the link or replaced its leases. Later responses are ignored.
    pub(super) fn retire(&self) {
        self.set_index(RETIRED);
        *self.table.lock() = Self::new(&self.name, BatchId::NONE, None).table.into_inner();
    }

    /// The lane for newly committed batches.
    pub(super) fn newest_lane(&self) -> Lane {
        self.newest_lane
    }

    /// Buffers batches that were just leased in `lane` until a source picks them up.
    pub(super) fn keep_ready(&self, lane: Lane, leased: Vec<LeasedBatch>) {
        let mut table = self.table.lock();
        for LeasedBatch { first, batch, .. } in leased {
            let Some(rows) = table.out.remove(&first) else { continue };
            if lane != Lane::Backlog && lane != self.newest_lane && !table.passing.still_passes(first) {
                table.give_back(first, rows);
            } else {
                table.ready[lane as usize].insert(first, ReadyBatch { rows, batch });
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
        let soon = table.ready[lane as usize].iter().take(DECODED_AHEAD.end).skip(DECODED_AHEAD.start);
        let soon = Vec::from_iter(soon.map(|(&first, ready)| (first, ready.batch.clone())));
        drop(table);
        for (first, mut batch) in soon {
            batch.keep_plain();
            self.table.lock().ready[lane as usize].entry(first).and_modify(|ready| ready.batch = batch);
        }
    }

    /// Hands out the oldest batch that is ready for the source of `lane`. From now on the batch is in flight.
    pub(super) fn take_ready(&self, lane: Lane) -> Option<(LeaseKey, Batch)> {
        let mut table = self.table.lock();
        let carries_backlog = self.is_backlog_stranded() && table.ready[lane as usize].is_empty();
        let lane = if carries_backlog { Lane::Backlog } else { lane };
        let lane = if table.has_passing() { Lane::Fresh } else { lane };
        if table.is_out_of_order(lane) {
            return None;
        }
        let (first, ReadyBatch { rows, batch }) = table.ready[lane as usize].pop_first()?;
        table.passing.leaves(rows.last, lane == Lane::Fresh, Instant::now());
        table.out.insert(first, rows);
        drop(table);
        tracing::debug!(%first, last = %rows.last, link = self.name, ?lane, "batches leased");
        Some((key_of(first), batch))
    }

    /// Whether `lane` needs more batches to be read ahead.
    pub(super) fn needs_more(&self, lane: Lane) -> bool {
        let table = self.table.lock();
        table.ready[lane as usize].len() < READY_MIN || table.is_out_of_order(lane)
    }

    /// The exclusive upper bound of the rows that `lane` needs: unbounded if few batches are ready, otherwise the first
    /// ready row.
    pub(super) fn needed_before(&self, lane: Lane) -> BatchId {
        let ready = &self.table.lock().ready[lane as usize];
        ready.keys().next().copied().filter(|_| ready.len() >= READY_MIN).unwrap_or(BatchId::MAX)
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
        let ready =
            table.ready_with(id).and_then(|(lane, first)| table.ready[lane as usize].remove_entry(&first));
        if let Some((first, ready)) = ready {
            table.give_back(first, ready.rows);
            self.wake();
        } else if let Some((key, rows)) =
            table.resting.take(|key, rows| (row_of(key)..=rows.last).contains(&id))
        {
            self.end_backoff(&mut table, key, rows);
        }
        !table.is_out(id)
    }

    /// Releases the read-ahead batches that contain a line accepted before `before`.
    pub(super) fn recall_older(&self, before: Wall) {
        let mut table = self.table.lock();
        for lane in Lane::ALL {
            if table.recall(lane, |_, ready| ready.batch.accepted().first < before) {
                self.wake();
            }
        }
    }

    /// The last row of the backlog, and the sorted ranges of later rows that also belong to the backlog.
    pub(super) fn border(&self) -> (BatchId, Vec<(BatchId, BatchId)>) {
        let table = self.table.lock();
        let ready = table.ready.iter().flatten().map(|(first, ready)| (first, &ready.rows));
        let leased =
            table.out.iter().chain(&table.ended).chain(table.given_back.iter().flatten()).chain(ready);
        let leased =
            leased.filter(|(_, rows)| rows.lane == Lane::Backlog).map(|(&first, rows)| (first, rows.last));
        let late = table.late.iter().map(|(&first, &last)| (first, last));
        let mut late: Vec<_> = leased.chain(late).filter(|&(_, last)| last > table.border).collect();
        late.sort_unstable();
        (table.border, late)
    }

    /// Advances the border, because batches up to `row` are no longer fresh. Any that are still queued move to the
    /// backlog lane.
    pub(super) fn grow_old(&self, row: BatchId) {
        let last_committed = self.last_committed();
        let mut table = self.table.lock();
        if row <= table.border {
            return;
        }
        let [fresh, backlog] = table.cursors;
        // If the backlog is drained, its cursor skips the rows that the fresh lane has leased.
        if backlog >= table.end_of(Lane::Backlog, last_committed) {
            let first_late = table.late.first_key_value().map_or(BatchId::MAX, |(&first, _)| first);
            table.cursors[Lane::Backlog as usize] = backlog.max(row.min(fresh).min(first_late.previous()));
        }
        table.cursors[Lane::Fresh as usize] = fresh.max(row);
        table.border = row;
        // Late rows up to the new border are now reachable from the backlog cursor.
        let mut later = table.late.split_off(&row.next());
        let straddling = table.late.last_key_value().map(|(_, &last)| last).filter(|&last| last > row);
        later.extend(straddling.map(|last| (row.next(), last)));
        table.late = later;
        table.recall(Lane::Fresh, |first, ready| first <= row && ready.rows.lane == Lane::Fresh);
        let [fresh, backlog] = &mut table.given_back;
        let still_fresh = fresh.split_off(&row.next());
        backlog.extend(std::mem::replace(fresh, still_fresh));
    }

    /// Assigns the newly committed `rows` to the backlog lane, in which they arrived. Call this before
    /// [`LinkLeases::committed`].
    pub(super) fn came_late(&self, rows: &RangeInclusive<BatchId>) {
        debug_assert!(!rows.is_empty(), "a late range has a row: {rows:?}");
        let mut table = self.table.lock();
        if *rows.start() <= table.border {
            return;
        }
        match table.late.last_entry() {
            Some(mut last) if last.get().next() == *rows.start() => *last.get_mut() = *rows.end(),
            _ => drop(table.late.insert(*rows.start(), *rows.end())),
        }
    }

    /// Registers the newly committed `row` of `site` on a link with per-site ordering. Returns whether it overtakes the
    /// queued rows. Call this before [`LinkLeases::committed`].
    pub(super) fn came_from(&self, row: BatchId, site: &str) -> bool {
        let others_wait = self.has_more(Lane::Backlog);
        let mut table = self.table.lock();
        let passes = table.passing.passes(row, site, others_wait, Instant::now());
        // Do this under the lock, so that a concurrent release also stops this row from overtaking.
        self.committed(row);
        if passes {
            table.given_back[Lane::Fresh as usize].insert(row, LeasedRows { last: row, lane: Lane::Backlog });
            self.wake();
        }
        passes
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
        if self.newest_lane == Lane::Backlog && self.has_waiting(Lane::Fresh) {
            return Lane::Fresh;
        }
        let carries_backlog =
            self.is_backlog_stranded() && !self.has_waiting(Lane::Fresh) && self.has_waiting(Lane::Backlog);
        if carries_backlog { Lane::Backlog } else { lane }
    }

    /// Wakes the sources of both lanes.
    fn wake(&self) {
        self.given_back.iter().for_each(Notify::notify_one);
    }

    /// Sets the retry backoff policy. Call this before any batch goes into backoff.
    pub(super) fn set_backoff_policy(&self, rule: BackoffPolicy) {
        self.table.lock().resting = RetryQueue::new(rule);
    }

    /// Ends a lease that got no response from the next hop. The batch may be the cause, so it goes into retry backoff.
    pub(super) fn back_off(&self, key: LeaseKey) {
        let first = row_of(key);
        let mut table = self.table.lock();
        let Some(rows) = table.out.remove(&first) else { return };
        table.stop_passing(first, self.last_committed());
        let backoff = table.resting.back_off(key, rows, Instant::now()).is_ok();
        if !backoff {
            table.give_back(first, rows);
        }
        drop(table);
        tracing::debug!(%first, last = %rows.last, link = self.name, backoff, "lease released");
        self.wake();
    }

    /// Requeues a lease whose backoff has expired. A lease may combine many batches, of which only one caused the
    /// failure, so an outbound link retries each batch separately.
    fn end_backoff(&self, table: &mut LeaseTable, key: LeaseKey, rows: LeasedRows) {
        let first = row_of(key);
        if table.resting.is_of_link() {
            BatchId::each(&(first..=rows.last))
                .for_each(|row| table.give_back(row, LeasedRows { last: row, ..rows }));
        } else {
            table.give_back(first, rows);
        }
        self.wake();
    }

    /// Requeues the batches whose backoff has expired. Returns the next expiry time.
    pub(super) fn wake_rested(&self) -> Option<Instant> {
        let (mut table, now) = (self.table.lock(), Instant::now());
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
            if !table.is_out(row) && table.ready_with(row).is_none() {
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
        table.cursor(lane) < table.end_of(lane, self.last_committed())
            || lane == Lane::Backlog && !table.late.is_empty()
            || table.first_given_back(lane).is_some()
    }

    /// Whether the link needs its backlog lane, because a batch is queued or in flight there.
    pub(super) fn has_backlog(&self) -> bool {
        let is_backlog = |rows: &LeasedRows| rows.lane == Lane::Backlog;
        self.has_more(Lane::Backlog) || self.table.lock().out.values().any(is_backlog)
    }

    /// Whether `lane` has a batch that is queued or read ahead.
    pub(super) fn has_more(&self, lane: Lane) -> bool {
        self.has_waiting(lane) || !self.table.lock().ready[lane as usize].is_empty()
    }

    /// If nothing new is queued, advances the cursor so that the next lease starts at `next`, the first uncommitted
    /// row.
    pub(super) fn skip_to(&self, next: BatchId) {
        let mut table = self.table.lock();
        let cursor = table.cursor(self.newest_lane);
        if self.last_committed() <= cursor {
            table.cursors[self.newest_lane as usize] = cursor.max(next.previous());
        }
    }

    /// Every new row up to this one has been leased or was never queued for this link.
    pub(super) fn cursor(&self) -> BatchId {
        self.table.lock().cursor(self.newest_lane)
    }

    /// Records that some rows between `first` and `last` are now queued, although later rows may already have been
    /// leased. Existing leases are kept.
    pub(super) fn added(&self, first: BatchId, last: BatchId) {
        let mut table = self.table.lock();
        table.stop_passing(first, last.max(self.last_committed()));
        let [fresh, backlog] = table.cursors;
        table.cursors = [fresh.min(table.border.max(first.previous())), backlog.min(first.previous())];
        // Remove the released leases that start after the cursors, which will find their rows again in order. Keep
        // backlog leases that extend past the border, because the backlog cursor stops there.
        let (border, [fresh, backlog]) = (table.border, table.cursors);
        table.given_back[Lane::Fresh as usize].retain(|&first, _| first <= fresh);
        table.given_back[Lane::Backlog as usize]
            .retain(|&first, rows| first <= backlog || rows.last > border);
        drop(table);
        self.committed(last);
    }

    /// Requeues the previously confirmed `rows`, in order and in the backlog lane.
    pub(super) fn replayed(&self, rows: &[BatchId]) {
        let border = self.table.lock().border;
        let (old, recent) = rows.split_at(rows.partition_point(|&row| row <= border));
        recent.iter().for_each(|&row| self.came_late(&(row..=row)));
        if let (Some(&first), Some(&last)) = (old.first(), old.last()) {
            self.added(first, last);
        }
        self.committed(rows.last().copied().unwrap_or(BatchId::NONE));
    }

    /// The number of rows that are read ahead, leased, released or in backoff. `None` if other rows are also queued.
    pub(super) fn known_rows(&self) -> Option<u64> {
        let table = self.table.lock();
        let is_through = |lane| table.cursor(lane) >= table.end_of(lane, self.last_committed());
        let are_through = table.late.is_empty() && is_through(Lane::Backlog) && is_through(self.newest_lane);
        are_through.then(|| {
            table.leases(BatchId::NONE, BatchId::MAX).map(|(first, last)| first.abs_diff(last) + 1).sum()
        })
    }

    /// Waits until a lease is released or goes into backoff. Cancel-safe. Only one task per lane may wait.
    pub(super) async fn given_back(&self, lane: Lane) {
        self.given_back[lane as usize].notified().await;
    }

    /// The last row that may be queued.
    pub(super) fn last_committed(&self) -> BatchId {
        BatchId(self.last_committed.load(Ordering::Acquire))
    }

    /// The rows that `lane` leases from next: the oldest released lease, or else rows that were never leased.
    pub(super) fn next_span(&self, lane: Lane) -> Span {
        let table = self.table.lock();
        let next = table.cursor(lane).next();
        let is_through = next > table.end_of(lane, self.last_committed());
        let given_back = table.first_given_back(lane);
        if let Some((first, last)) = given_back.filter(|(first, _)| is_through || *first <= next) {
            return Span { rows: first..=last, lane, kind: SpanKind::GivenBack, taken: Vec::new() };
        }
        let late = table.late.first_key_value().filter(|_| is_through && lane == Lane::Backlog);
        if let Some((&first, &last)) = late {
            return Span { rows: first..=last, lane, kind: SpanKind::Late, taken: Vec::new() };
        }
        let border = if lane == Lane::Backlog { table.border } else { BatchId::MAX };
        let end = given_back.map_or(border, |(first, _)| border.min(first.previous()));
        Span { rows: next..=end, lane, kind: SpanKind::Next, taken: table.taken(lane, next, end) }
    }

    /// Records the leases created from `span`. `leased` must contain all of them.
    pub(super) fn leased(&self, span: &Span, leased: &[LeasedBatch]) {
        let mut table = self.table.lock();
        // A corrupt page may yield ids outside the span, so those prove nothing.
        debug_assert!(
            !leased.iter().any(|it| span.rows.contains(&it.first) && table.out.contains_key(&it.first)),
            "a batch in flight is not leased again: {span:?}"
        );
        for leased in leased {
            table.out.insert(leased.first, LeasedRows { last: leased.last, lane: span.lane });
        }
        let last = leased.last().map(|leased| leased.last);
        let span_end = *span.rows.end();
        match span.kind {
            SpanKind::GivenBack => drop(table.given_back[span.lane as usize].remove(span.rows.start())),
            SpanKind::Next => {
                // If no row was found, nothing is queued up to the last commit: the rows have been dropped.
                let last = last.unwrap_or_else(|| self.last_committed().min(span_end));
                let cursor = table.cursor(span.lane).max(last);
                table.cursors[span.lane as usize] = cursor;
            }
            SpanKind::Late => {
                table.late.remove(span.rows.start());
                // If no row was found, the rows have been dropped, or were for other links.
                if let Some(last) = last.filter(|last| *last < span_end) {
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

    /// Records that the verdicts for the leases on `rows` are committed.
    pub(super) fn settled(&self, rows: &RangeInclusive<BatchId>) {
        let ended = &mut self.table.lock().ended;
        while let Some((&first, _)) = ended.range(rows.clone()).next() {
            ended.remove(&first);
        }
    }

    /// The rows of a lease that has not ended.
    pub(super) fn rows(&self, key: LeaseKey) -> Option<RangeInclusive<BatchId>> {
        let first = row_of(key);
        self.table.lock().out.get(&first).map(|rows| first..=rows.last)
    }

    /// Whether row `id` is in flight: it is leased, or its verdict is not committed yet.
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
        if let Some(rows) = table.out.remove(&first) {
            table.stop_passing(first, self.last_committed());
            table.give_back(first, rows);
            drop(table);
            tracing::debug!(%first, last = %rows.last, link = self.name, backoff = false, "lease released");
            self.wake();
        }
    }
}

#[cfg(test)]
mod tests;
