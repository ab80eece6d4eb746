//! The batch that is being filled, and its size limits. Pure: no clock and no lock.

use std::sync::Arc;

use forwarder::batch::{BATCH_LINES_MAX, BATCH_RAW_BYTES_MAX};
use forwarder::{Period, Wall};
use line::Input;
use spool::{Commit, NewDeadLetter, RawBatch};
use tokio::time::Instant;

use crate::ingest::route::Piece;

/// Lines from all connections that will share one row and one commit.
#[derive(Debug, Default)]
pub(super) struct OpenBatch {
    batch: RawBatch,
    since: Option<Instant>,
    /// Settled once the batch is on disk, or once its commit has failed.
    pub(super) commit: Arc<Commit>,
}

/// One sender's lines for one link set that are not in a batch yet.
pub(super) struct Incoming<'a> {
    pub(super) lines: &'a [u8],
    copies: u32,
    /// The minimum and maximum timestamp.
    timestamps: Option<(i64, i64)>,
    input: Input,
}

impl<'a> Incoming<'a> {
    pub(super) fn new(piece: &'a Piece<'_>, input: Input) -> Self {
        Self { lines: &piece.lines, copies: piece.copies, timestamps: piece.timestamps, input }
    }
}

impl OpenBatch {
    /// When the first line arrived. `None` while the batch is empty.
    pub(super) fn since(&self) -> Option<Instant> {
        self.since
    }

    pub(super) fn is_empty(&self) -> bool {
        self.since.is_none()
    }

    /// Whether the batch should be sealed without waiting for more lines.
    pub(super) fn is_full(&self) -> bool {
        self.batch.lines >= BATCH_LINES_MAX || self.batch.raw.len() >= BATCH_RAW_BYTES_MAX
    }

    /// Moves as many lines from `incoming` as fit, and returns their size in bytes. `now` and `wall` are the monotonic
    /// and wall-clock time of acceptance.
    pub(super) fn fill(&mut self, incoming: &mut Incoming<'_>, (now, wall): (Instant, Wall)) -> usize {
        let Incoming { lines, copies, timestamps, input } = incoming;
        let (bytes, count) = self.fitting(lines);
        if count == 0 {
            return 0;
        }
        let batch = &mut self.batch;
        let (earliest, latest) = timestamps.unwrap_or((i64::MAX, i64::MIN));
        if batch.lines == 0 {
            batch.accepted_at = Period::at(wall);
            batch.timestamps = (earliest, latest);
        }
        batch.accepted_at.last = batch.accepted_at.last.max(wall);
        batch.timestamps = (batch.timestamps.0.min(earliest), batch.timestamps.1.max(latest));
        batch.raw.extend_from_slice(&lines[..bytes]);
        batch.lines += count;
        batch.count(count, *input, copies);
        *lines = &lines[bytes..];
        self.since.get_or_insert(now);
        bytes
    }

    /// Adds lines that were rejected at `now`. The same commit stores them as dead letters.
    pub(super) fn refuse(&mut self, dead_letters: Vec<NewDeadLetter>, now: Instant) {
        self.batch.dead_letters.extend(dead_letters);
        self.since.get_or_insert(now);
    }

    /// Returns the filled batch with its commit, and starts a new batch.
    pub(super) fn take(&mut self) -> (RawBatch, Arc<Commit>) {
        let full = std::mem::take(self);
        // The next batch is likely to have a similar size.
        self.batch.raw.reserve_exact(BATCH_RAW_BYTES_MAX.min(full.batch.raw.len() * 5 / 4));
        (full.batch, full.commit)
    }

    /// Bytes and count of the leading lines that fit. Any line fits into an empty batch.
    fn fitting(&self, lines: &[u8]) -> (usize, u32) {
        let room = BATCH_RAW_BYTES_MAX.saturating_sub(self.batch.raw.len());
        let bytes = memchr::memrchr(b'\n', &lines[..lines.len().min(room)]).map_or(0, |lf| lf + 1);
        let count = memchr::memchr_iter(b'\n', &lines[..bytes]).count();
        let count_max = BATCH_LINES_MAX.saturating_sub(self.batch.lines);
        match u32::try_from(count) {
            Ok(count) if count <= count_max => (bytes, count),
            _ => {
                let last = memchr::memchr_iter(b'\n', lines).zip(1..).take(count_max as usize).last();
                last.map_or((0, 0), |(lf, count)| (lf + 1, count))
            }
        }
    }
}
