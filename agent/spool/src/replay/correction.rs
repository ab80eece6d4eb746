//! The last phase of a pass, which sends the values again that late data may have overwritten.
//!
//! A round reads the batches from the first late one to the present, and sends what [`LastValues`] finds. Those copies are
//! late data themselves, so the next round continues with the batches that were accepted in the meantime. The correction
//! ends with a round that finds nothing. If there are too many series for the memory, it is repeated for each partition.

use std::collections::VecDeque;
use std::ops::{Range, RangeInclusive};
use std::path::Path;
use std::time::Duration;

use forwarder::WallTime;
use forwarder::batch::name_and_timestamp;
use topology::model::NamePattern;

use super::copies::UnsentCopies;
use super::cursor::BatchCursor;
use super::last_values::{LastValues, LineRole};
use super::newest_values_file;
use crate::SpoolError;
use crate::ids::{BatchRowId, LinkIndex, LinkRowId};
use crate::store::Store;
use crate::tables::held::{self, ReplayCopy};

/// A series that reports again needs no correction, so the first round waits a little longer than collectd's interval.
const FIRST_WAIT: Duration = Duration::from_secs(12);
/// Each round waits this much longer than the previous one, so that the rounds end however often a sender reports.
const WAIT_INCREASE: Duration = Duration::from_secs(1);
/// The memory for the corrections of all links.
const MAX_BYTES: usize = 24 * 1024 * 1024;

/// The result of one step.
pub(super) enum CorrectionStep {
    Advanced,
    Waiting,
    /// Call [`Correction::on_delivered`] once these are delivered.
    Send(UnsentCopies),
    Finished,
}

/// The progress of one correction.
pub(super) struct Correction {
    link: LinkRowId,
    late_batches: RangeInclusive<BatchRowId>,
    /// If there are any, only the lines that match one of them are late.
    patterns: Vec<NamePattern>,
    /// The lines from [`newest_values_file`].
    stored_lines: Vec<(BatchRowId, ReplayCopy)>,
    first_round: Round,
    round: Round,
    pub(super) cursor: BatchCursor,
    values: LastValues,
    pub(super) unsent_slices: VecDeque<UnsentCopies>,
    /// The start of the latest round that has sent its lines.
    sent_until: Option<WallTime>,
    /// The same, once they are delivered for all series. The values that were accepted before this time are right.
    pub(super) settled_until: Option<WallTime>,
}

#[derive(Clone)]
struct Round {
    number: u32,
    /// The newest batch at the time when all late lines were written.
    last_overtaking_batch: BatchRowId,
    /// The round sends nothing in this period. A clock that is set back ends it.
    wait: Range<WallTime>,
}

impl Round {
    fn start(number: u32, store: &Store, now: WallTime) -> Self {
        let last_overtaking_batch = store.table_cache.next_id.previous();
        Self {
            number,
            last_overtaking_batch,
            wait: now..now + FIRST_WAIT + WAIT_INCREASE * (number - 1),
        }
    }
}

impl Correction {
    /// Call this once the `late_batches` are delivered.
    pub(super) fn new(
        store: &Store,
        index: LinkIndex,
        late_batches: RangeInclusive<BatchRowId>,
        patterns: Vec<NamePattern>,
        now: WallTime,
    ) -> Self {
        let link = store.backlog.links[index].id;
        let mut round = Round::start(1, store, now);
        if !store.config.links[index].late_data.corrects_delays() {
            round.wait = now..now;
        }

        // A new process may reuse the numbers of deleted batches.
        let mut stored_lines = newest_values_file::read(&store.config.dir, link);
        for (batch, _) in &mut stored_lines {
            *batch = (*batch).min(*late_batches.end()).max(*late_batches.start());
        }

        Self {
            link,
            cursor: BatchCursor::new(link, *late_batches.start()),
            late_batches,
            patterns,
            stored_lines,
            first_round: round.clone(),
            round,
            values: LastValues::new(0..=u64::MAX),
            unsent_slices: VecDeque::new(),
            sent_until: None,
            settled_until: None,
        }
    }

    /// Runs one short step. After an error, the step can be repeated.
    pub(super) fn advance(
        &mut self,
        store: &mut Store,
        max_lines_per_batch: u64,
        now: WallTime,
    ) -> Result<CorrectionStep, SpoolError> {
        if let Some(slice) = self.unsent_slices.pop_front() {
            return Ok(CorrectionStep::Send(slice));
        }

        if self.values.next_partition().is_none() {
            self.settled_until = self.sent_until;
        }

        self.read_batches(store)?;
        let max_bytes = MAX_BYTES / store.replays.unfinished_links().len().max(1);
        if !self.values.shrink_to(max_bytes) {
            self.unsent_slices = self.values.take_slices(max_lines_per_batch);
            return Ok(CorrectionStep::Advanced);
        }
        if self.cursor.next_batch < store.table_cache.next_id {
            return Ok(CorrectionStep::Advanced);
        }
        if !self.values.has_overwritten_lines() {
            return Ok(self.end_partition(&store.config.dir));
        }

        // A draining agent gets no newer lines.
        if self.round.wait.contains(&now) && !store.acks.shared.lock().is_draining {
            return Ok(CorrectionStep::Waiting);
        }
        self.values.forget_correct_series();
        self.unsent_slices = self.values.take_slices(max_lines_per_batch);
        self.sent_until = Some(self.round.wait.start);
        self.round.number += 1;
        Ok(CorrectionStep::Advanced)
    }

    pub(super) fn on_delivered(&mut self, store: &Store, now: WallTime) {
        self.round = Round::start(self.round.number, store, now);
    }

    fn end_partition(&mut self, dir: &Path) -> CorrectionStep {
        let Some(values) = self.values.next_partition() else {
            newest_values_file::remove(dir, self.link);
            return CorrectionStep::Finished;
        };

        self.values = values;
        self.sent_until = None;

        // Some of its series may have been sent before they were split off.
        self.first_round = Round { number: 1, ..self.round.clone() };
        self.round = self.first_round.clone();
        self.cursor.next_batch = *self.late_batches.start();
        CorrectionStep::Advanced
    }

    fn read_batches(&mut self, store: &mut Store) -> Result<(), SpoolError> {
        // A full spool evicts the oldest batches first, which are the late ones. 0.7.0 has not kept them at all.
        let first_batch = self.cursor.next_batch;
        if self.round.number == 1 {
            let oldest = BatchCursor::new(self.link, BatchRowId::MIN).peek(store, 1)?;
            if !self.stored_lines.is_empty() {
                self.values.unread_until = Some(self.round.wait.start.seconds());
            } else if let Some(oldest) = oldest.first().filter(|oldest| oldest.batch > first_batch) {
                self.values.unread_until = Some(oldest.accepted_at.first.seconds());
            }
        }

        let mut copies = Vec::new();
        for (delivery, batch) in self
            .cursor
            .read(store, u64::MAX, |delivery| delivery.copy_of.is_none() || delivery.is_correction())?
        {
            let mut content = Vec::new();
            if let Some(batch) = batch.filter(|batch| batch.append_lines(&mut content).is_ok()) {
                copies.push((delivery.batch, ReplayCopy { hops: held::hops_of(&batch), content }));
            }
        }

        let is_due = |(batch, _): &&(BatchRowId, _)| (first_batch..self.cursor.next_batch).contains(batch);
        let mut in_order = Vec::from_iter(self.stored_lines.iter().filter(is_due).chain(&copies));
        in_order.sort_by_key(|(batch, _)| *batch);

        for (batch, ReplayCopy { hops, content }) in in_order {
            for line in content.split_inclusive(|&byte| byte == b'\n') {
                self.values.add(line, self.role_of(*batch, line), hops);
            }
        }
        Ok(())
    }

    fn role_of(&self, batch: BatchRowId, line: &[u8]) -> LineRole {
        let matches = |pattern: &NamePattern| pattern.matches(name_and_timestamp(line).0);
        if batch > self.round.last_overtaking_batch {
            LineRole::Newer
        } else if batch > self.first_round.last_overtaking_batch {
            LineRole::OvertakingCorrection
        } else if self.late_batches.contains(&batch)
            && (self.patterns.is_empty() || self.patterns.iter().any(matches))
        {
            LineRole::Late
        } else {
            LineRole::Overtaking
        }
    }
}
