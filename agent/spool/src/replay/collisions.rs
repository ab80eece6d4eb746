//! Remembers which points a replay has written, to find the later lines that it may have overwritten. Pure.

use std::collections::BTreeSet;
use std::hash::BuildHasher as _;

use foldhash::HashSet;
use foldhash::quality::FixedState;
use forwarder::batch::{SLOT_SECONDS, name_and_timestamp};

use crate::timestamp_bounds::BatchTimestampBounds;

/// Beyond this many slots, the earliest ones merge into a range.
const MAX_SLOTS: usize = 100_000;
/// The number of series hashes is at most this, plus one.
const SERIES_HASH_MASK: u64 = (1 << 23) - 1;

/// The series and timestamp of a line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct PointKey {
    pub(super) series_hash: u64,
    pub(super) seconds: i64,
}

impl PointKey {
    /// Reads a stored line, `name value timestamp`.
    pub(super) fn from_line(line: &[u8]) -> Self {
        let (name, timestamp) = name_and_timestamp(line);
        Self {
            series_hash: FixedState::default().hash_one(name),
            seconds: line::parse_whole_seconds(timestamp).unwrap_or_default(),
        }
    }

    fn short_series_hash(self) -> u32 {
        (self.series_hash & SERIES_HASH_MASK) as u32
    }
}

/// A set of points with false positives, each of which costs a duplicate. It stores the series and the time slots
/// separately, so that its size does not grow with their product.
#[derive(Debug, Default)]
pub(super) struct WrittenPoints {
    series_hashes: HashSet<u32>,
    slots: BTreeSet<i64>,
    /// All slots before this one count as written.
    first_listed_slot: i64,
}

impl WrittenPoints {
    pub(super) fn insert(&mut self, point: PointKey) {
        self.series_hashes.insert(point.short_series_hash());
        self.slots.insert(point.seconds / SLOT_SECONDS);

        if self.slots.len() > MAX_SLOTS
            && let Some(earliest) = self.slots.pop_first()
        {
            self.first_listed_slot = self.first_listed_slot.max(earliest + 1);
        }
    }

    pub(super) fn may_contain(&self, point: PointKey) -> bool {
        self.overlaps((point.seconds, point.seconds).into())
            && self.series_hashes.contains(&point.short_series_hash())
    }

    /// Whether a batch with these `timestamps` is worth reading.
    pub(super) fn overlaps(&self, timestamps: BatchTimestampBounds) -> bool {
        let first_slot = timestamps.earliest / SLOT_SECONDS;
        let next_written_slot = self.slots.range(first_slot..).next();
        first_slot < self.first_listed_slot
            || next_written_slot.is_some_and(|&slot| slot <= timestamps.latest / SLOT_SECONDS)
    }
}
