//! Decides whether a point may enter its bucket: it must be on time, and its output series must fit into memory.

use std::collections::BTreeMap;
use std::collections::hash_map::Entry;
use std::time::Duration;

use foldhash::HashMap;
use forwarder::WallTime;
use spool::Bucket;
use topology::model::Aggregate;

use super::skipped::SkipReason;
use super::wait_clock::WaitClock;

/// How far a timestamp may be ahead of this host's clock.
const MAX_CLOCK_LEAD: Duration = Duration::from_secs(5 * 60);
/// More buckets per interval than the longest `wait` and [`MAX_CLOCK_LEAD`] can span.
const MAX_CLOSED_BUCKETS: usize = 1000;
/// While its bucket is merged, a series has this many copies of its key, and this much other data.
const KEY_COPIES: usize = 4;
const SERIES_OVERHEAD_BYTES: usize = 220;

/// The hash of a series key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct SeriesId(pub(super) u64);

/// The active output series, and the buckets that accept no more points.
#[derive(Debug, Default)]
pub(super) struct PointAdmission {
    pub(super) wait_clock: WaitClock,
    series: HashMap<SeriesId, ActiveSeries>,
    memory: SeriesMemory,
    intervals: BTreeMap<Duration, IntervalState>,
}

#[derive(Debug)]
struct ActiveSeries {
    key: Box<[u8]>,
    /// The memory limit may have skipped points in earlier buckets, whose results would then be partial.
    complete_since: WallTime,
    expires_at: WallTime,
}

#[derive(Debug, Default)]
struct SeriesMemory {
    used_bytes: u64,
    limit_bytes: u64,
    /// Whether a series did not fit, and nothing has been freed since.
    is_full: bool,
}

/// The state of all buckets with one interval.
#[derive(Debug, Default)]
struct IntervalState {
    /// The latest closed buckets, numbered in the order of closing. A longer `wait` or a clock step must not reopen them.
    closed: BTreeMap<Bucket, u64>,
    closed_count: u64,
    /// The end of the last bucket in which the memory limit skipped a point.
    limited_until: WallTime,
}

impl PointAdmission {
    /// Admits a point that is accepted at `now`, and returns its bucket and its series key. Calls `build_key` only for a
    /// new series.
    pub(super) fn admit(
        &mut self,
        timestamp: i64,
        aggregate: &Aggregate,
        id: SeriesId,
        build_key: impl FnOnce() -> Option<Vec<u8>>,
        now: WallTime,
    ) -> Result<(Bucket, &[u8]), SkipReason> {
        let bucket = Bucket::containing(timestamp, aggregate.interval);
        let interval = self.intervals.entry(aggregate.interval).or_default();
        let deadline = bucket.end_time() + aggregate.wait;
        if interval.closed.contains_key(&bucket) {
            return Err(SkipReason::Late);
        }
        if now >= deadline {
            // Buckets close in order. This one may have been closed too long ago to be remembered.
            let current_bucket = Bucket::containing(now.seconds(), aggregate.interval);
            let has_closed_successor = interval.closed.range(bucket..current_bucket).next().is_some();
            if has_closed_successor || self.wait_clock.has_waited(bucket.end_time(), aggregate.wait, now) {
                return Err(SkipReason::Late);
            }
        }
        let point_time = WallTime(timestamp.saturating_mul(1000));
        if now.since(point_time) > aggregate.wait / 2 {
            self.wait_clock.on_old_point(point_time, now);
        }
        if timestamp > (now + MAX_CLOCK_LEAD).seconds() {
            return Err(SkipReason::Future);
        }

        let series = match self.series.entry(id) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let key = self.memory.allocate(build_key);
                if key == Err(SkipReason::MemoryLimit) {
                    interval.limited_until = interval.limited_until.max(bucket.end_time());
                }
                entry.insert(ActiveSeries {
                    key: key?,
                    complete_since: interval.limited_until,
                    expires_at: now,
                })
            }
        };

        // The extra interval keeps the memory of a regular series reserved until its next point.
        series.expires_at = series.expires_at.max(deadline + aggregate.interval);
        if bucket.start_time() < series.complete_since {
            return Err(SkipReason::MemoryLimit);
        }
        Ok((bucket, &series.key))
    }

    /// Adds a series that already has points in `bucket`, even beyond the limit.
    pub(super) fn restore_series(&mut self, id: SeriesId, key: &[u8], bucket: Bucket, expires_at: WallTime) {
        let complete_since = self.intervals.entry(bucket.interval).or_default().limited_until;
        let series = self.series.entry(id).or_insert_with(|| {
            self.memory.used_bytes += series_bytes(key);
            ActiveSeries { key: key.into(), complete_since, expires_at }
        });
        series.expires_at = series.expires_at.max(expires_at);
    }

    /// Records that the memory limit skipped points in `bucket` before a restart.
    pub(super) fn restore_limit(&mut self, bucket: Bucket) {
        self.intervals.entry(bucket.interval).or_default().limited_until = bucket.end_time();
    }

    pub(super) fn close(&mut self, bucket: Bucket) {
        let interval = self.intervals.entry(bucket.interval).or_default();
        interval.closed_count += 1;
        interval.closed.entry(bucket).or_insert(interval.closed_count);

        if interval.closed.len() > MAX_CLOSED_BUCKETS
            && let Some((&oldest, _)) = interval.closed.iter().min_by_key(|&(_, number)| number)
        {
            interval.closed.remove(&oldest);
        }
    }

    pub(super) fn is_closed(&self, bucket: Bucket) -> bool {
        self.intervals
            .get(&bucket.interval)
            .is_some_and(|interval| interval.closed.contains_key(&bucket))
    }

    /// Removes the series that had expired at `time`.
    pub(super) fn remove_expired_series(&mut self, time: WallTime) {
        for (_, series) in self.series.extract_if(|_, series| series.expires_at <= time) {
            self.memory.used_bytes -= series_bytes(&series.key);
            self.memory.is_full = false;
        }
    }

    /// A clock that was far ahead has closed buckets that it reaches again later. They reopen just before they can get
    /// their first point, so their new results are complete.
    pub(super) fn reopen_upcoming_buckets(&mut self, now: WallTime) {
        let horizon = now + MAX_CLOCK_LEAD;
        let is_upcoming =
            |bucket: &Bucket| horizon < bucket.start_time() && bucket.start_time() < horizon + MAX_CLOCK_LEAD;
        for (&length, interval) in &mut self.intervals {
            interval.closed.retain(|bucket, _| !is_upcoming(bucket));
            if interval.limited_until > horizon + length {
                interval.limited_until = now;
            }
        }
    }

    pub(super) fn set_memory_limit(&mut self, limit_bytes: u64) {
        self.memory.limit_bytes = limit_bytes;
        self.memory.is_full = false;
    }

    pub(super) fn series_count(&self) -> usize {
        self.series.len()
    }

    pub(super) fn memory_bytes(&self) -> u64 {
        self.memory.used_bytes
    }
}

impl SeriesMemory {
    /// Reserves the memory for a new series, and returns its key.
    fn allocate(&mut self, build_key: impl FnOnce() -> Option<Vec<u8>>) -> Result<Box<[u8]>, SkipReason> {
        // Building a key is slow, and a cardinality spike would need one for every point.
        if self.is_full {
            return Err(SkipReason::MemoryLimit);
        }

        let key = build_key().ok_or(SkipReason::InvalidName)?;
        let used_bytes = self.used_bytes + series_bytes(&key);
        if used_bytes > self.limit_bytes {
            self.is_full = true;
            return Err(SkipReason::MemoryLimit);
        }

        self.used_bytes = used_bytes;
        Ok(key.into())
    }
}

fn series_bytes(key: &[u8]) -> u64 {
    (KEY_COPIES * key.len() + SERIES_OVERHEAD_BYTES) as u64
}
