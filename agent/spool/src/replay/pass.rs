//! One pass over the batches of a link. It sends the batches that its requests select, and ends with a [`Correction`].
//!
//! Both phases work in slices: read a slice, add its copies to the backlog at the pace of the link, and wait for their
//! delivery.

use std::ops::RangeInclusive;
use std::time::Duration;

use forwarder::batch::name_and_timestamp;
use forwarder::pace::{CatchUpPacer, ReplayCause};
use forwarder::{DatabaseTag, WallTime, remote_write};
use topology::model::NamePattern;

use super::copies::UnsentCopies;
use super::correction::{Correction, CorrectionStep};
use super::cursor::BatchCursor;
use super::request::QueuedReplay;
use crate::ids::{BatchRowId, LinkIndex};
use crate::replay::has_delayed_batches;
use crate::space::SpaceGrant;
use crate::space::budget::SpoolWritePurpose;
use crate::space::reclaim::make_space;
use crate::store::Store;
use crate::tables::deliveries::{self, DeliveryToChange};
use crate::tables::held::{self, ReplayCopy, ReplayedBatch};
use crate::transaction::ReplaySeqAllocator;
use crate::{LateDataPolicy, SpoolError};

/// A new backlog waits behind at most about this many copied lines.
const MAX_LINES_PER_STEP: u64 = 16_000;
/// The slices of all links together have at most about this much text. Each slice costs a round trip to the database.
const MAX_SLICE_BYTES: u64 = 8 * 1024 * 1024;
/// A slice in a small spool is at most this fraction of the limit.
const SLICES_PER_SPOOL: u64 = 32;
/// A pass gives up after this long without space, instead of holding back the watermark of a working link.
const MAX_WAIT_FOR_SPACE: Duration = Duration::from_secs(60);

/// The result of one step.
pub(super) enum PassStep {
    Advanced,
    /// The pass is waiting for the link, for space or for its pacer.
    Blocked,
    /// Other links keep the spool full.
    OutOfSpace,
    Finished,
}

/// The progress of one pass.
pub(super) struct ReplayPass {
    /// Each request, with its parsed pattern. They are all for the same database.
    requests: Vec<(QueuedReplay, Option<NamePattern>)>,
    sequence: ReplaySeqAllocator,
    pub(super) cursor: BatchCursor,
    /// The batch after the originals of the delivered slices.
    first_unreplayed_batch: BatchRowId,
    /// The selected lines after the cursor.
    unread_lines: u64,
    /// The first and the last of the batches that were delivered late, or that this pass has sent again.
    late_batches: Option<(BatchRowId, BatchRowId)>,
    /// Set once the selected batches are delivered, together with the first batch that may be one of its copies.
    correction: Option<(Correction, BatchRowId)>,
    slice: SliceProgress,
    waits_for_space_since: Option<WallTime>,
}

/// The progress of the current slice.
#[derive(Default)]
struct SliceProgress {
    /// The batches that its lines come from.
    originals: Vec<ReplayedBatch>,
    read_bytes: u64,
    /// Set once the slice is complete.
    read_at: Option<WallTime>,
    unsent_copies: UnsentCopies,
    sent_copies: Vec<BatchRowId>,
}

impl ReplayPass {
    /// Call this once the batches that `requests` refer to are delivered.
    pub(super) fn new(store: &Store, link: LinkIndex, requests: &[QueuedReplay]) -> Result<Self, SpoolError> {
        // The patterns were validated when they were requested.
        let with_pattern =
            |request: &QueuedReplay| (request.clone(), request.selection.parse_pattern().unwrap_or_default());
        let replays = requests.iter().filter(|request| !request.is_correction());
        let first_batch = replays
            .map(|request| request.first_batch)
            .min()
            .unwrap_or(BatchRowId::MAX);

        let mut pass = Self {
            requests: requests.iter().map(with_pattern).collect(),
            sequence: ReplaySeqAllocator::for_database(&store.db, requests[0].selection.database)?,
            cursor: BatchCursor::new(store.backlog.links[link].id, first_batch),
            first_unreplayed_batch: first_batch,
            unread_lines: requests.iter().map(|request| request.lines).sum(),
            late_batches: None,
            correction: None,
            slice: SliceProgress::default(),
            waits_for_space_since: None,
        };
        for request in requests.iter().filter(|request| request.is_correction()) {
            pass.add_late_batches(request.first_batch, request.last_batch);
        }
        Ok(pass)
    }

    fn add_late_batches(&mut self, first: BatchRowId, last: BatchRowId) {
        let (earlier_first, earlier_last) = self.late_batches.unwrap_or((first, last));
        self.late_batches = Some((first.min(earlier_first), last.max(earlier_last)));
    }

    pub(super) fn requests(&self) -> impl Iterator<Item = &QueuedReplay> {
        self.requests.iter().map(|(request, _)| request)
    }

    fn replays(&self) -> impl Iterator<Item = &QueuedReplay> {
        self.requests().filter(|request| !request.is_correction())
    }

    /// The number of the latest of its requests.
    pub(super) fn last_request(&self) -> u64 {
        self.requests()
            .map(|request| request.number)
            .max()
            .unwrap_or_default()
    }

    /// Selects no further batches. The pass still corrects what it has overwritten.
    pub(super) fn skip_remaining_batches(&mut self) {
        for (request, _) in self
            .requests
            .iter_mut()
            .filter(|(request, _)| !request.is_correction())
        {
            request.last_batch = request.last_batch.min(self.cursor.next_batch.previous());
        }
        self.unread_lines = 0;
    }

    /// The first batch that has yet to be delivered again, or read for the correction.
    pub(super) fn first_needed_batch(&self) -> BatchRowId {
        match &self.correction {
            Some((correction, _)) => correction.cursor.next_batch,
            None => self.first_unreplayed_batch,
        }
    }

    /// Set once the selected lines and their correction are delivered, although newer lines may need further rounds.
    pub(super) fn settled_until(&self) -> Option<WallTime> {
        self.correction.as_ref()?.0.settled_until
    }

    /// The time from which on values may be missing or overwritten.
    pub(super) fn unsettled_since(&self) -> Option<WallTime> {
        self.settled_until()
            .or_else(|| self.requests().map(|request| request.requested_ms).min())
    }

    pub(super) fn unsent_lines(&self) -> u64 {
        let later_slices = self
            .correction
            .iter()
            .flat_map(|(correction, _)| &correction.unsent_slices);
        self.unread_lines
            + self.slice.unsent_copies.lines()
            + later_slices.map(UnsentCopies::lines).sum::<u64>()
    }

    /// The copies that the current slice has added to the backlog, in ascending order.
    pub(super) fn sent_copies(&self) -> &[BatchRowId] {
        &self.slice.sent_copies
    }

    fn cause(&self) -> ReplayCause {
        let is_precaution =
            self.correction.is_none() && self.replays().all(|request| request.selection.is_precaution);
        if is_precaution {
            ReplayCause::Precaution
        } else {
            ReplayCause::Loss
        }
    }

    /// Runs one short step. After an error, the step can be repeated.
    pub(super) fn advance(
        &mut self,
        store: &mut Store,
        link: LinkIndex,
        now: WallTime,
    ) -> Result<PassStep, SpoolError> {
        if has_delayed_batches(store, link, now) {
            self.waits_for_space_since = None;
            return Ok(PassStep::Blocked);
        }

        let pacer = store.backlog.links[link].leases.pacer.lock().clone();
        let max_lines = pacer.replay_lines_per_step(self.cause()).min(MAX_LINES_PER_STEP);
        match self.slice.read_at {
            None if self.correction.is_some() => self.advance_correction(store, link, max_lines, now),
            None if self.has_unread_batches() => self.read_batches(store, link, max_lines, now),
            None => self.start_correction(store, link, now),
            Some(_) if self.slice.unsent_copies.batches.is_empty() => {
                self.end_slice_if_delivered(store, link, now)
            }
            Some(_) => self.send_copies(store, link, &pacer, max_lines, now),
        }
    }

    fn has_unread_batches(&self) -> bool {
        let is_unread = self
            .replays()
            .any(|request| self.cursor.next_batch <= request.last_batch);
        is_unread || !self.slice.originals.is_empty()
    }

    /// Adds a few batches to the slice, and completes it if it is full or has the last selected batch.
    fn read_batches(
        &mut self,
        store: &mut Store,
        link: LinkIndex,
        max_lines: u64,
        now: WallTime,
    ) -> Result<PassStep, SpoolError> {
        let limit = store
            .space
            .budget
            .limits
            .max_size_bytes
            .min(store.max_link_bytes(link).unwrap_or(u64::MAX));
        let replaying_links = store.replays.unfinished_links().len().max(1);
        let max_bytes = MAX_SLICE_BYTES.min(limit / SLICES_PER_SPOOL) / replaying_links as u64;

        let mut cursor = self.cursor;
        let is_selected =
            |delivery: &DeliveryToChange| self.requests().any(|request| request.includes(delivery));
        for (delivery, batch) in
            cursor.read(store, max_bytes.saturating_sub(self.slice.read_bytes), is_selected)?
        {
            match batch.and_then(ReplayCopy::from_batch) {
                Some(copy) => self.add_selected_lines(&delivery, &copy, max_lines),
                None => {
                    store.transact(|transaction| transaction.drop_corrupt_replay_batch(&delivery, now))?
                }
            }
            self.cursor.next_batch = delivery.batch.next();
        }
        self.cursor = cursor;

        let is_last = self.replays().all(|request| request.last_batch < cursor.next_batch);
        if is_last {
            self.unread_lines = 0;
        }
        if is_last || self.slice.read_bytes > max_bytes {
            self.slice.read_at = Some(now);

            // Prometheus needs all series to advance together.
            if store.config.links[link].fresh_first {
                self.slice.unsent_copies = self.slice.unsent_copies.grouped_by_series(max_lines);
            }
        }
        Ok(PassStep::Advanced)
    }

    fn add_selected_lines(&mut self, delivery: &DeliveryToChange, batch: &ReplayCopy, max_lines: u64) {
        let mut original = ReplayedBatch { batch: delivery.batch, ..ReplayedBatch::default() };
        for (request, pattern) in self.requests.iter().filter(|(request, _)| request.includes(delivery)) {
            match pattern {
                Some(pattern) => original.patterns.push(pattern.clone()),
                None => {
                    original.is_whole = true;
                    original.is_by_command |= request.selection.lost_ms.is_none();
                }
            }
        }

        let copies = &mut self.slice.unsent_copies;
        let lines_before = copies.lines();
        let is_selected =
            |name: &[u8]| original.is_whole || original.patterns.iter().any(|pattern| pattern.matches(name));
        if !remote_write::is_remote_write_chunk(&batch.content) {
            let lines = batch.content.split_inclusive(|&byte| byte == b'\n');
            for line in lines.filter(|line| is_selected(name_and_timestamp(line).0)) {
                copies.push(&batch.hops, line, max_lines);
            }
        } else if original.is_whole {
            copies.push(&batch.hops, &batch.content, max_lines);
        } else {
            let chunk = remote_write::select_entries_by_name(&batch.content, is_selected).unwrap_or_default();
            copies.push(&batch.hops, &chunk, max_lines);
        }

        let new_lines = copies.lines() - lines_before;
        if new_lines > 0 {
            self.unread_lines = self.unread_lines.saturating_sub(new_lines);
            self.slice.read_bytes += delivery.raw_bytes;
            self.slice.originals.push(original);
            self.add_late_batches(delivery.batch, delivery.batch);
        }
    }

    /// Adds the next copies to the backlog.
    fn send_copies(
        &mut self,
        store: &mut Store,
        link: LinkIndex,
        pacer: &CatchUpPacer,
        max_lines: u64,
        now: WallTime,
    ) -> Result<PassStep, SpoolError> {
        if !pacer.may_replay() {
            self.waits_for_space_since = None;
            return Ok(PassStep::Blocked);
        }

        // Giving up a correction would leave wrong values, so it goes on in a full spool, at the pace of delivery.
        let purpose = match self.correction {
            Some(_) => SpoolWritePurpose::Transfer { is_drained: self.are_copies_delivered(store, link)? },
            None => SpoolWritePurpose::Replay,
        };
        match make_space(store, purpose, now)? {
            SpaceGrant::Now => self.waits_for_space_since = None,
            SpaceGrant::Soon => return Ok(PassStep::Advanced),
            SpaceGrant::AfterDelivery => {
                // A full disk could not record the unverified range.
                let wait = now.since(*self.waits_for_space_since.get_or_insert(now));
                if wait > MAX_WAIT_FOR_SPACE && self.correction.is_none() && !store.space.is_disk_full() {
                    return Ok(PassStep::OutOfSpace);
                }
                return Ok(PassStep::Blocked);
            }
        }

        // A failed transaction must leave no gap in the sequence numbers.
        let mut sequence = self.sequence;
        let mut copy_ids = Vec::new();
        let mut step_lines = 0;
        let mut free_bytes = store.space.budget.limits.max_slice_bytes();
        let (original, _) = self.late_batches.unwrap_or_default();
        store.transact(|transaction| {
            for (copy, lines) in &self.slice.unsent_copies.batches {
                copy_ids.push(transaction.append_replay_copy(link, copy, original, &mut sequence, now)?);

                step_lines += lines;
                free_bytes = free_bytes.saturating_sub(copy.content.len() as u64);
                if step_lines >= max_lines || free_bytes == 0 {
                    break;
                }
            }
            Ok(())
        })?;

        self.sequence = sequence;
        self.slice.unsent_copies.batches.drain(..copy_ids.len());
        self.slice.sent_copies.extend(copy_ids);
        pacer.charge_replay(step_lines, self.cause());
        Ok(PassStep::Advanced)
    }

    /// The range of the copies that the current slice has added to the backlog.
    pub(super) fn sent_range(&self) -> Option<RangeInclusive<BatchRowId>> {
        Some(*self.sent_copies().first()?..=*self.sent_copies().last()?)
    }

    fn are_copies_delivered(&self, store: &Store, link: LinkIndex) -> Result<bool, SpoolError> {
        let Some(copies) = self.sent_range() else {
            return Ok(true);
        };
        Ok(deliveries::first_in_transit(&store.db, store.backlog.links[link].id, &copies)?.is_none())
    }

    fn end_slice_if_delivered(
        &mut self,
        store: &mut Store,
        link: LinkIndex,
        now: WallTime,
    ) -> Result<PassStep, SpoolError> {
        if !self.are_copies_delivered(store, link)? {
            return Ok(PassStep::Blocked);
        }

        let SliceProgress { originals, sent_copies, read_at, .. } = &self.slice;
        if let Some((correction, _)) = &mut self.correction {
            correction.on_delivered(store, now);
        } else if !sent_copies.is_empty() {
            // The other databases have not got these batches again, so no later request may skip them.
            let originals = if self.database().is_some() { &[][..] } else { originals };
            let link = store.backlog.links[link].id;
            let read_at = read_at.unwrap_or(now);
            store.transact(|transaction| {
                transaction.end_replay_slice(link, originals, sent_copies, read_at, now)
            })?;
        }

        if let Some(last) = std::mem::take(&mut self.slice).originals.last() {
            self.first_unreplayed_batch = last.batch.next();
        }
        Ok(PassStep::Advanced)
    }

    fn database(&self) -> Option<DatabaseTag> {
        self.requests().find_map(|request| request.selection.database)
    }

    fn start_correction(
        &mut self,
        store: &Store,
        link: LinkIndex,
        now: WallTime,
    ) -> Result<PassStep, SpoolError> {
        // Other databases store each timestamp, and may reject a line that they have.
        let database = self.database().unwrap_or(DatabaseTag::ANY_GRAPHITE);
        let is_wanted =
            database.is_graphite() && store.config.links[link].late_data != LateDataPolicy::Ignore;
        let Some((first, last)) = self.late_batches.filter(|_| is_wanted) else {
            return Ok(PassStep::Finished);
        };
        self.sequence = ReplaySeqAllocator::for_database(&store.db, Some(database))?;

        let patterns: Option<_> = self.requests.iter().map(|(_, pattern)| pattern.clone()).collect();
        let correction = Correction::new(store, link, first..=last, patterns.unwrap_or_default(), now);
        self.correction = Some((correction, store.table_cache.next_id));
        Ok(PassStep::Advanced)
    }

    fn advance_correction(
        &mut self,
        store: &mut Store,
        link: LinkIndex,
        max_lines: u64,
        now: WallTime,
    ) -> Result<PassStep, SpoolError> {
        let Some((correction, first_copy)) = &mut self.correction else {
            return Ok(PassStep::Finished);
        };
        match correction.advance(store, max_lines, now)? {
            CorrectionStep::Advanced => Ok(PassStep::Advanced),
            CorrectionStep::Waiting => Ok(PassStep::Blocked),
            CorrectionStep::Send(unsent_copies) => {
                tracing::info!(
                    link = store.config.links[link].name,
                    metrics = unsent_copies.lines(),
                    "sending values again that late data may have overwritten"
                );
                self.slice = SliceProgress {
                    unsent_copies,
                    read_at: Some(now),
                    ..SliceProgress::default()
                };
                Ok(PassStep::Advanced)
            }
            CorrectionStep::Finished => {
                held::mark_as_corrections(&store.db, store.backlog.links[link].id, *first_copy)?;
                Ok(PassStep::Finished)
            }
        }
    }
}
