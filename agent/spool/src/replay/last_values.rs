//! Finds the lines that late data may have overwritten. Pure: it gets the lines in the order of their acceptance.
//!
//! The width of whisper's slots is unknown, so a series keeps the last line of each repeated timestamp, and the last line
//! of each hour. Writing those in order puts the right value into each slot of whole hours, up to a day, and into each
//! slot that has a single timestamp.

use std::collections::VecDeque;
use std::collections::hash_map::Entry;
use std::hash::BuildHasher as _;
use std::ops::{Range, RangeInclusive};

use foldhash::HashMap;
use foldhash::quality::FixedState;
use forwarder::batch::name_and_timestamp;

use super::copies::UnsentCopies;
use crate::tables::held::Hops;

const HOUR_SECONDS: i64 = 3600;
const DAY_SECONDS: i64 = 24 * HOUR_SECONDS;
/// How far back a line looks for the lines that it supersedes. A sender may rewrite many recent slots each time.
const LOOKBACK_LINES: usize = 4;
const LOOKBACK_LINES_IF_REPEATED: usize = 256;
/// The approximate memory for a series, and for a kept line apart from its text.
const SERIES_BYTES: usize = 128;
const LINE_BYTES: usize = 64;

/// How a line is related to the late data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LineRole {
    /// It may have been written after later lines.
    Late,
    /// It was accepted while late lines were on their way.
    Overtaking,
    /// It was accepted after they were written, so only the lines that were sent again can have overwritten it.
    OvertakingCorrection,
    /// It was accepted after those were written too.
    Newer,
}

/// The series that have late lines, within a partition of their hashes.
pub(super) struct LastValues {
    partition: RangeInclusive<u64>,
    series: HashMap<u64, Series>,
    line_bytes: usize,
    /// Set if late lines are no longer in the spool. They may have had any series, and any timestamp up to this one.
    pub(super) unread_until: Option<i64>,
}

struct Series {
    /// The timestamps that may have been written out of order.
    timestamps: SeenTimestamps,
    /// The hash of its value, as long as all its lines have the same. Their order does not matter then.
    only_value: Option<u64>,
    hops: Hops,
    lines: Vec<KeptLine>,
}

struct KeptLine {
    text: Vec<u8>,
    seconds: i64,
    is_repeated: bool,
    is_newer: bool,
}

/// A superset of the timestamps of a series: all from `earliest` to `latest`, except for the largest gap. At a hub, a
/// site's backlog fills that gap.
struct SeenTimestamps {
    earliest: i64,
    latest: i64,
    gap: Range<i64>,
}

impl SeenTimestamps {
    fn contains(&self, seconds: i64) -> bool {
        (self.earliest..=self.latest).contains(&seconds) && !self.gap.contains(&seconds)
    }

    fn insert(&mut self, seconds: i64) {
        if self.gap.contains(&seconds) {
            self.gap.start = seconds + 1;
        }

        let new_gap = if seconds > self.latest {
            std::mem::replace(&mut self.latest, seconds) + 1..seconds
        } else if seconds < self.earliest {
            seconds + 1..std::mem::replace(&mut self.earliest, seconds)
        } else {
            return;
        };
        if new_gap.end - new_gap.start > self.gap.end - self.gap.start {
            self.gap = new_gap;
        }
    }
}

impl Series {
    fn new(earliest: i64, latest: i64, only_value: Option<u64>, hops: &Hops) -> Self {
        let timestamps = SeenTimestamps { earliest, latest, gap: 0..0 };
        Self {
            timestamps,
            only_value,
            hops: hops.clone(),
            lines: Vec::new(),
        }
    }

    fn is_overwritten(&self) -> bool {
        self.lines.first().is_some_and(|line| !line.is_newer)
    }
}

impl LastValues {
    pub(super) fn new(partition: RangeInclusive<u64>) -> Self {
        Self {
            partition,
            series: HashMap::default(),
            line_bytes: 0,
            unread_until: None,
        }
    }

    /// Starts over with the series after this partition. `None` if it is the last.
    pub(super) fn next_partition(&self) -> Option<Self> {
        let (first, last) = self.partition.clone().into_inner();
        let next = last.checked_add(1)?;
        Some(Self::new(next..=next.saturating_add(last - first)))
    }

    pub(super) fn add(&mut self, line: &[u8], role: LineRole, hops: &Hops) {
        let (name, timestamp) = name_and_timestamp(line);
        let series_hash = hash_series(name);
        if !self.partition.contains(&series_hash) {
            return;
        }

        let seconds = line::parse_whole_seconds(timestamp).unwrap_or_default();
        let value = line.get(name.len()..line.len().saturating_sub(timestamp.len() + 1));
        let value_hash = Some(FixedState::default().hash_one(value));

        let series = match (self.series.entry(series_hash), self.unread_until) {
            (Entry::Occupied(entry), _) => entry.into_mut(),
            (Entry::Vacant(entry), Some(latest)) => entry.insert(Series::new(0, latest, None, hops)),
            (Entry::Vacant(entry), None) => {
                // Nothing can have overwritten the first line of a series.
                if role == LineRole::Late {
                    entry.insert(Series::new(seconds, seconds, value_hash, hops));
                }
                return;
            }
        };

        // Later lines must not extend the timestamps, or a busy series would keep its correction going for ever.
        let is_repeated = series.timestamps.contains(seconds);
        if matches!(role, LineRole::Late | LineRole::Overtaking) {
            series.timestamps.insert(seconds);
        } else if seconds / DAY_SECONDS > series.timestamps.latest / DAY_SECONDS {
            return;
        }

        if series.only_value == value_hash {
            return;
        }
        series.only_value = None;

        // The new line reuses the buffer of a line that it supersedes.
        let mut text = Vec::new();
        let distance = if is_repeated {
            LOOKBACK_LINES_IF_REPEATED
        } else {
            LOOKBACK_LINES
        };
        let latest_lines = series.lines.len().saturating_sub(distance)..;
        let is_superseded = |kept: &mut KeptLine| {
            let is_same_hour = kept.seconds / HOUR_SECONDS == seconds / HOUR_SECONDS;
            kept.seconds == seconds || (is_same_hour && !kept.is_repeated)
        };
        for superseded in series.lines.extract_if(latest_lines, is_superseded) {
            self.line_bytes -= LINE_BYTES + superseded.text.len();
            text = superseded.text;
        }

        line.clone_into(&mut text);
        self.line_bytes += LINE_BYTES + text.len();
        series.lines.reserve_exact(1);
        series.lines.push(KeptLine {
            text,
            seconds,
            is_repeated,
            is_newer: role == LineRole::Newer,
        });
    }

    /// Halves the partition until it takes at most `max_bytes`. Returns false instead if that is due to many lines per
    /// series, which must then be taken.
    pub(super) fn shrink_to(&mut self, max_bytes: usize) -> bool {
        while self.series.len() * SERIES_BYTES + self.line_bytes > max_bytes {
            let kept_lines: usize = self.series.values().map(|series| series.lines.len()).sum();
            if kept_lines > 4 * self.series.len() || self.series.len() <= 1 {
                return false;
            }

            let (first, last) = self.partition.clone().into_inner();
            self.partition = first..=first.midpoint(last);
            for (_, series) in self.series.extract_if(|hash, _| !self.partition.contains(hash)) {
                self.line_bytes -= series
                    .lines
                    .iter()
                    .map(|line| LINE_BYTES + line.text.len())
                    .sum::<usize>();
            }
        }
        true
    }

    /// Whether any line has to be sent again.
    pub(super) fn has_overwritten_lines(&self) -> bool {
        self.series.values().any(Series::is_overwritten)
    }

    /// Forgets the series that have nothing to send again. Call this once all lines up to the present are added.
    pub(super) fn forget_correct_series(&mut self) {
        self.series.retain(|_, series| series.is_overwritten());
        self.unread_until = None;
    }

    /// Takes the lines to send again, as slices that must be written one after the other. In a slice, the lines of a
    /// series are in one batch, so that competing consumers cannot reorder them.
    pub(super) fn take_slices(&mut self, max_lines_per_batch: u64) -> VecDeque<UnsentCopies> {
        let mut overwritten = Vec::new();
        self.line_bytes = 0;
        for series in self.series.values_mut() {
            let count = series.lines.partition_point(|line| !line.is_newer);
            if count == 0 {
                series.lines.clear();
                continue;
            }

            let lines = Vec::from_iter(series.lines.drain(..count));
            for line in &lines {
                series.timestamps.insert(line.seconds);
            }
            overwritten.push((&series.hops, lines));

            // These lines may overwrite the newer ones, which wait for an even newer line to supersede them.
            for line in &mut series.lines {
                line.is_newer = false;
                self.line_bytes += LINE_BYTES + line.text.len();
            }
        }
        overwritten.sort_by(|(hops, lines), (other_hops, other)| {
            (hops, &lines[0].text).cmp(&(other_hops, &other[0].text))
        });

        let mut slices = VecDeque::<UnsentCopies>::new();
        for (hops, lines) in overwritten {
            let mut parts = UnsentCopies::default();
            for line in lines {
                parts.push(hops, &line.text, u64::MAX);
            }

            slices.resize_with(slices.len().max(parts.batches.len()), UnsentCopies::default);
            for (slice, (part, _)) in slices.iter_mut().zip(parts.batches) {
                slice.push(hops, &part.content, max_lines_per_batch);
            }
        }
        slices
    }
}

/// carbon sorts the tags of a name, so their order must not matter.
fn hash_series(name: &[u8]) -> u64 {
    let hash = |part: &[u8]| FixedState::default().hash_one(part);
    if name.contains(&b';') {
        name.split(|&byte| byte == b';').map(hash).fold(0, u64::wrapping_add)
    } else {
        hash(name)
    }
}

#[cfg(test)]
mod tests;
