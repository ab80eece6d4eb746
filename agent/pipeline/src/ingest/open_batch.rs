//! The batch that is being filled, and its size limits. Pure: no clock and no lock.

use std::sync::Arc;

use forwarder::batch::{MAX_BATCH_LINES, MAX_BATCH_RAW_BYTES};
use forwarder::{TimeRange, WallTime};
use line::InputKind;
use spool::{NewDeadLetter, RawBatch, SealedBatch, SharedCommitResult};
use tokio::time::Instant;

use crate::ingest::aggregation::CollectedPoints;
use crate::ingest::route::RoutedLines;

/// Lines from all connections that will share one row and one commit.
#[derive(Debug, Default)]
pub(super) struct OpenBatch {
    batch: RawBatch,
    opened_at: Option<Instant>,
    /// Settled once the batch is on disk, or once its commit has failed.
    pub(super) commit: Arc<SharedCommitResult>,
}

/// One sender's lines for one link set that are not in a batch yet.
pub(super) struct UnbatchedLines<'a> {
    pub(super) lines: &'a [u8],
    /// The number of lines that are copies, already counted for another link set.
    copies: u32,
    /// The minimum and maximum timestamp.
    timestamps: Option<(i64, i64)>,
    input: InputKind,
}

impl<'a> UnbatchedLines<'a> {
    pub(super) fn new(group: &'a RoutedLines<'_>, input: InputKind) -> Self {
        Self {
            lines: &group.lines,
            copies: group.copies,
            timestamps: group.timestamps,
            input,
        }
    }

    /// Seals all lines into batches that no other sender shares.
    pub(super) fn seal_all(mut self, link_set: usize, accepted_at: WallTime) -> Vec<SealedBatch> {
        let mut batches = Vec::new();
        while !self.lines.is_empty() {
            let mut batch = OpenBatch::default();
            batch.add_lines(&mut self, Instant::now(), accepted_at);
            batches.push(batch.seal(link_set));
        }
        batches
    }
}

impl OpenBatch {
    /// When the first line arrived. `None` while the batch is empty.
    pub(super) fn opened_at(&self) -> Option<Instant> {
        self.opened_at
    }

    pub(super) fn is_empty(&self) -> bool {
        self.opened_at.is_none()
    }

    /// Whether the batch should be sealed without waiting for more lines.
    pub(super) fn is_full(&self) -> bool {
        self.batch.lines >= MAX_BATCH_LINES
            || self.batch.raw.len() >= MAX_BATCH_RAW_BYTES
            || self.batch.bucket_records.is_full()
    }

    /// Moves as many lines from `incoming` as fit, and returns their size in bytes. `now` and `wall_time` are the
    /// monotonic and wall-clock time of acceptance.
    pub(super) fn add_lines(
        &mut self,
        incoming: &mut UnbatchedLines<'_>,
        now: Instant,
        wall_time: WallTime,
    ) -> usize {
        let (bytes, count) = self.measure_lines_that_fit(incoming.lines);
        if count == 0 {
            return 0;
        }

        // Widen the batch's time ranges. Lines without timestamps have an empty range, which changes nothing.
        let batch = &mut self.batch;
        let (earliest, latest) = incoming.timestamps.unwrap_or((i64::MAX, i64::MIN));
        if batch.lines == 0 {
            batch.accepted_at = TimeRange::from_instant(wall_time);
            batch.timestamps = (earliest, latest);
        }
        batch.accepted_at.last = batch.accepted_at.last.max(wall_time);
        let (batch_earliest, batch_latest) = batch.timestamps;
        batch.timestamps = (batch_earliest.min(earliest), batch_latest.max(latest));

        let (fitting_lines, remaining_lines) = incoming.lines.split_at(bytes);
        batch.raw.extend_from_slice(fitting_lines);
        batch.lines += count;
        batch.count_lines_for_input(count, incoming.input, &mut incoming.copies);
        incoming.lines = remaining_lines;

        self.opened_at.get_or_insert(now);
        bytes
    }

    /// Adds lines that were rejected at `now`. The same commit stores them as dead letters.
    pub(super) fn add_dead_letters(&mut self, dead_letters: Vec<NewDeadLetter>, now: Instant) {
        self.batch.dead_letters.extend(dead_letters);
        self.opened_at.get_or_insert(now);
    }

    /// Adds points for aggregates that were accepted at `now`.
    pub(super) fn add_points(&mut self, points: CollectedPoints, now: Instant) {
        points.attach_to(&mut self.batch);
        self.opened_at.get_or_insert(now);
    }

    /// Returns the filled batch, and starts a new batch with a new commit.
    pub(super) fn take_batch(&mut self) -> RawBatch {
        let batch = std::mem::take(self).batch;

        // The next batch is likely to have a similar size.
        let expected_bytes = batch.raw.len() * 5 / 4;
        self.batch.raw.reserve_exact(expected_bytes.min(MAX_BATCH_RAW_BYTES));
        batch
    }

    pub(super) fn seal(self, link_set: usize) -> SealedBatch {
        self.batch.seal(link_set)
    }

    /// Bytes and count of the leading lines that fit. Any line fits into an empty batch.
    fn measure_lines_that_fit(&self, lines: &[u8]) -> (usize, u32) {
        let free_bytes = MAX_BATCH_RAW_BYTES.saturating_sub(self.batch.raw.len());
        let free_lines = MAX_BATCH_LINES.saturating_sub(self.batch.lines);

        // Try all whole lines within the byte limit.
        let prefix = &lines[..lines.len().min(free_bytes)];
        let bytes = memchr::memrchr(b'\n', prefix).map_or(0, |newline| newline + 1);
        let count = memchr::memchr_iter(b'\n', &lines[..bytes]).count();
        if let Ok(count) = u32::try_from(count)
            && count <= free_lines
        {
            return (bytes, count);
        }

        // They are too many, so the line limit decides.
        match memchr::memchr_iter(b'\n', lines).take(free_lines as usize).last() {
            Some(newline) => (newline + 1, free_lines),
            None => (0, 0),
        }
    }
}
