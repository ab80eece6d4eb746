//! One pass over the batches of a link. It repeats three phases until it has caught up with the newest batch: read a
//! slice, add its copies to the backlog at the pace of the link, and wait for their delivery.

mod reading;

use std::collections::VecDeque;
use std::ops::{Range, RangeInclusive};
use std::time::Duration;

use forwarder::batch::count_metrics;
use forwarder::{DatabaseTag, Lane, WallTime};
use rusqlite::Connection;
use topology::model::NamePattern;

use super::collisions::WrittenPoints;
use super::request::QueuedReplay;
use super::slice::SliceBuilder;
use crate::ids::{BatchRowId, LinkIndex};
use crate::space::SpaceGrant;
use crate::space::budget::SpoolWritePurpose;
use crate::tables::held::{ReplayCopy, ReplayedBatch};
use crate::transaction::ReplaySeqAllocator;
use crate::{Spool, SpoolError};

/// A new backlog waits behind at most about this many copied lines.
const MAX_LINES_PER_STEP: u64 = 16_000;
/// A pass ends after it has caught up this often. A point that is still being updated then corrects itself.
const MAX_CATCH_UPS: u32 = 16;
/// A message that is unacknowledged for longer than this is waiting in a backlog at the broker or at a consumer.
const MAX_ACK_DELAY: Duration = Duration::from_secs(20);
/// A pass gives up after this long without space, instead of holding back the watermark of a working link.
const MAX_WAIT_FOR_SPACE: Duration = Duration::from_secs(60);
/// A pass that has caught up waits this much longer each time before it looks for later values.
const CATCH_UP_DELAY: Duration = Duration::from_secs(1);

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
    /// Each request, with its parsed pattern.
    requests: Vec<(QueuedReplay, Option<NamePattern>)>,
    /// The number of the latest of these requests.
    pub(super) last_request: u64,
    sequence: ReplaySeqAllocator,

    /// The cursor: a batch, and a position in its lines.
    pub(super) next_batch: BatchRowId,
    next_byte: usize,
    /// The selected lines after the cursor.
    unread_lines: u64,
    /// The points whose lines after the cursor may have been overwritten.
    written_points: WrittenPoints,
    /// Batches after this one were accepted when all earlier slices were already delivered.
    last_overwritable_batch: BatchRowId,
    catch_ups: u32,

    slice: SliceProgress,
    /// The pass looks for no later values in this period. A clock that is set back ends it.
    catch_up_delay: Range<WallTime>,
    waits_for_space_since: Option<WallTime>,
}

/// The progress of the current slice.
#[derive(Default)]
struct SliceProgress {
    builder: SliceBuilder,
    /// The batches that its lines come from.
    originals: Vec<ReplayedBatch>,
    /// The steps spent on decoding toward a batch. Other work shares the reader, and may undo that progress.
    decode_steps: i64,
    /// Set once the slice is complete.
    read_at: Option<WallTime>,
    /// Whether it extends to the newest batch.
    has_caught_up: bool,
    unsent_copies: VecDeque<ReplayCopy>,
    unsent_lines: u64,
    sent_copies: Vec<BatchRowId>,
}

impl ReplayPass {
    pub(super) fn new(
        db: &Connection,
        requests: &[QueuedReplay],
        database: Option<DatabaseTag>,
    ) -> Result<Self, SpoolError> {
        let mut sequence = ReplaySeqAllocator::with_random_epoch(db)?;
        if let Some(database) = database {
            sequence.epoch = database.to_epoch(sequence.epoch);
        }

        let lines = requests.iter().map(|request| request.lines).sum();
        // The patterns were validated when they were requested.
        let with_pattern =
            |request: &QueuedReplay| (request.clone(), request.selection.parse_pattern().unwrap_or_default());

        Ok(Self {
            requests: requests.iter().map(with_pattern).collect(),
            last_request: requests
                .iter()
                .map(|request| request.number)
                .max()
                .unwrap_or_default(),
            sequence,
            next_batch: requests
                .iter()
                .map(|request| request.first_batch)
                .min()
                .unwrap_or_default(),
            next_byte: 0,
            unread_lines: lines,
            written_points: WrittenPoints::default(),
            last_overwritable_batch: BatchRowId::MAX,
            catch_ups: 0,
            slice: SliceProgress::default(),
            catch_up_delay: Range::default(),
            waits_for_space_since: None,
        })
    }

    pub(super) fn requests(&self) -> impl Iterator<Item = &QueuedReplay> {
        self.requests.iter().map(|(request, _)| request)
    }

    /// Selects no further batches. The pass still sends the later values of the points that it has written.
    pub(super) fn skip_remaining_batches(&mut self) {
        for (request, _) in &mut self.requests {
            request.last_batch = request.last_batch.min(self.next_batch.previous());
        }
        self.unread_lines = 0;
    }

    pub(super) fn first_needed_batch(&self) -> BatchRowId {
        self.slice
            .originals
            .first()
            .map_or(self.next_batch, |original| original.batch)
    }

    pub(super) fn unsent_lines(&self) -> u64 {
        self.unread_lines + self.slice.unsent_lines
    }

    /// The range of the copies that the current slice has added to the backlog.
    pub(super) fn sent_copies(&self) -> Option<RangeInclusive<BatchRowId>> {
        let copies = &self.slice.sent_copies;
        Some(*copies.first()?..=*copies.last()?)
    }

    /// Runs one short step. After an error, the step can be repeated.
    pub(super) fn advance(
        &mut self,
        spool: &mut Spool,
        link: LinkIndex,
        now: WallTime,
    ) -> Result<PassStep, SpoolError> {
        if self.catch_up_delay.contains(&now) || has_backlog(spool, link, now) {
            self.waits_for_space_since = None;
            return Ok(PassStep::Blocked);
        }

        match self.slice.read_at {
            None => {
                self.read_batches(spool, link, now)?;
                Ok(PassStep::Advanced)
            }
            Some(_) if !self.slice.unsent_copies.is_empty() => self.send_copies(spool, link, now),
            Some(read_at) => self.end_slice_if_delivered(spool, link, read_at, now),
        }
    }

    /// Adds the next copies to the backlog.
    fn send_copies(
        &mut self,
        spool: &mut Spool,
        link: LinkIndex,
        now: WallTime,
    ) -> Result<PassStep, SpoolError> {
        let pacer = spool.links[link].leases.pacer.lock().clone();
        if !pacer.may_replay() {
            self.waits_for_space_since = None;
            return Ok(PassStep::Blocked);
        }

        match spool.make_space(SpoolWritePurpose::Replay, now)? {
            SpaceGrant::Now => self.waits_for_space_since = None,
            SpaceGrant::Soon => return Ok(PassStep::Advanced),
            SpaceGrant::AfterDelivery => {
                // A full disk could not record the unverified range.
                let wait = now.since(*self.waits_for_space_since.get_or_insert(now));
                if wait > MAX_WAIT_FOR_SPACE && !spool.is_disk_full() {
                    return Ok(PassStep::OutOfSpace);
                }
                return Ok(PassStep::Blocked);
            }
        }

        // A failed transaction must leave no gap in the sequence numbers.
        let mut sequence = self.sequence;
        let mut copy_ids = Vec::new();
        let mut step_lines = 0;
        let max_step_lines = MAX_LINES_PER_STEP.min(pacer.max_backlog_batch_lines());
        spool.transact(|transaction| {
            for copy in &self.slice.unsent_copies {
                let original = self.first_needed_batch();
                copy_ids.push(transaction.append_replay_copy(link, copy, original, &mut sequence, now)?);

                step_lines += u64::from(count_metrics(&copy.content));
                if step_lines >= max_step_lines {
                    break;
                }
            }
            Ok(())
        })?;

        self.sequence = sequence;
        self.slice.unsent_copies.drain(..copy_ids.len());
        self.slice.unsent_lines -= step_lines;
        pacer.charge_replay(step_lines);
        self.slice.sent_copies.extend(copy_ids);
        Ok(PassStep::Advanced)
    }

    fn end_slice_if_delivered(
        &mut self,
        spool: &mut Spool,
        link: LinkIndex,
        read_at: WallTime,
        now: WallTime,
    ) -> Result<PassStep, SpoolError> {
        let link_id = spool.links[link].id;
        let SliceProgress { originals, sent_copies, .. } = &self.slice;

        if let (Some(&first), Some(&last)) = (sent_copies.first(), sent_copies.last()) {
            if !spool.has_delivered(link_id, first, last)? {
                return Ok(PassStep::Blocked);
            }

            // The other databases have not got these batches again, so no later request may skip them.
            let is_for_one_database = self.requests().any(|request| request.selection.database.is_some());
            let originals = if is_for_one_database { &[][..] } else { originals };
            spool.transact(|transaction| {
                transaction.end_replay_slice(link_id, originals, sent_copies, read_at, now)
            })?;
            self.last_overwritable_batch = spool.table_cache.next_id.previous();
        }

        let slice = std::mem::take(&mut self.slice);
        if !slice.has_caught_up {
            return Ok(PassStep::Advanced);
        }
        if slice.sent_copies.is_empty() || self.catch_ups == MAX_CATCH_UPS {
            return Ok(PassStep::Finished);
        }

        // New lines may have overtaken this slice. The wait grows, because a point needs no correction if its sender
        // updates it in the meantime.
        self.catch_up_delay = now..now + CATCH_UP_DELAY * self.catch_ups;
        self.catch_ups += 1;
        Ok(PassStep::Advanced)
    }
}

/// Whether `link` has delayed metrics, which go before a replay.
fn has_backlog(spool: &Spool, link: LinkIndex, now: WallTime) -> bool {
    let link = &spool.links[link];
    let unacknowledged_since = spool.in_memory.ack_tracker.oldest_confirmation(link.id);
    link.leases.has_unsent(Lane::Backlog)
        || link.leases.overtaking_values.lock().has_overwritten_values()
        || unacknowledged_since.is_some_and(|time| now.since(time) > MAX_ACK_DELAY)
}
