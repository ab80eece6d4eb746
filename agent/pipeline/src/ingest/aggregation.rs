//! Aggregates the metrics that producers send to this agent.
//!
//! ```text
//! line --> matcher --> admission --> record --commit--> fragments in the spool --merge--> results --> backlog
//!                                                            ^------compaction----'
//! ```
//!
//! No partial result exists only in memory. The intake turns each matching point into one `record` per output, and
//! commits the records like lines. `ingest/bucket_writer.rs` later merges the records of a bucket, and replaces them with
//! the results in one transaction (I33). A record names its function and its output series, so a crash needs no recovery
//! and a reload cannot change its meaning.
//!
//! This module is the pure core: it does no I/O, and the caller passes the time.

mod admission;
mod matcher;
pub(crate) mod record;
pub(crate) mod skipped;
mod summary;
#[cfg(test)]
mod tests;
mod wait_clock;

use std::collections::BTreeSet;
use std::time::Duration;

use forwarder::remote_write::RemoteWriteSeries;
use forwarder::{TimeRange, WallTime};
use line::{InputKind, LineRevisionAction, LineSenderIdentity, ValidatedLines};
use serde::{Deserialize, Serialize};
use spool::{Bucket, BucketRecords, FullQueues, NewDeadLetter, RawBatch};
use topology::exporter_label::sample::{split_non_finite_value, write_value_and_timestamp};
use topology::model::{default_aggregate_wait, is_cumulative_series_name};

use self::admission::PointAdmission;
pub use self::matcher::AggregationSettings;
use self::matcher::{AggregateMatcher, InputHandling, MatchedInput};
use self::record::{MergedBucket, OVER_LIMIT_KEY};
use self::skipped::{SkipReason, SkippedPointLog, SkippedPointsView};
use self::wait_clock::{Backpressure, WaitClock};
use super::rules::RuleMatchCountView;

/// Turns the points that match an aggregate into records.
#[derive(Debug, Default)]
pub struct Aggregator {
    matcher: AggregateMatcher,
    admission: PointAdmission,
    skipped_points: SkippedPointLog,
    is_draining: bool,
    /// The indexes of the queues that were full at the last tick.
    full_queues: BTreeSet<usize>,
    /// The indexes of the queues that have accepted metrics since then.
    accepting_queues: BTreeSet<usize>,
}

/// The points from one read or request of a sender. They are committed before the sender gets its acknowledgement.
#[derive(Debug)]
pub(crate) struct CollectedPoints {
    sender: LineSenderIdentity,
    queue: usize,
    accepted_at: WallTime,
    records: BucketRecords,
    dead_letters: Vec<NewDeadLetter>,
    /// The number of inputs that were aggregated and are not forwarded.
    consumed_count: u32,
}

/// A value of an input series.
#[derive(Debug, Clone, Copy)]
struct Point {
    value: f64,
    /// In seconds since the Unix epoch.
    timestamp: i64,
}

/// The aggregates of an agent in `/status.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AggregationView {
    /// The number of active output series.
    pub output_series: usize,
    /// Their share of `memory_limit_bytes`.
    pub memory_bytes: u64,
    /// The memory limit for all open buckets.
    pub memory_limit_bytes: u64,
    /// One entry per reason.
    pub skipped: Vec<SkippedPointsView>,
}

impl Aggregator {
    /// Applies the `settings` of a new topology.
    pub(crate) fn reconfigure(&mut self, settings: &AggregationSettings) {
        if self.matcher.settings() == settings {
            return;
        }

        self.admission.set_memory_limit(settings.memory_limit_bytes);
        self.matcher.reconfigure(settings.clone());
    }

    /// Sets whether the agent is being drained.
    pub fn set_draining(&mut self, is_draining: bool) {
        self.is_draining = is_draining;
    }

    /// Collects the matching `lines`, and removes those that are not forwarded.
    pub(crate) fn collect_lines(&mut self, lines: &mut ValidatedLines, points: &mut CollectedPoints) {
        self.on_metrics_accepted(points);
        let is_scraped = points.sender.input == InputKind::Prometheus;
        let matches = self.matcher.match_names(points.queue, lines.names(), 1);

        let mut removed_lines = Vec::new();
        for (index, (name, fields)) in lines.lines_split_at_name().enumerate() {
            let Some(input) = matches.get(index, name) else {
                continue;
            };

            let is_cumulative = is_scraped && is_cumulative_series_name(name);
            let result = match Point::parse(name, fields) {
                Some(point) if !is_cumulative => points.add(point, &input, &mut self.admission),
                _ => Err(SkipReason::Unsupported),
            };

            let format_line = || [name, fields.trim_ascii_end()].concat();
            let is_forwarded = points.settle_input(&input, result, &mut self.skipped_points, format_line);
            if !is_forwarded {
                removed_lines.push(index);
            }
        }

        lines.apply_revisions(
            removed_lines
                .into_iter()
                .map(|index| (index, LineRevisionAction::Drop)),
        );
    }

    /// Like [`Self::collect_lines`], for the samples of a `series` with this `name`.
    pub(crate) fn collect_samples(
        &mut self,
        name: &str,
        series: &mut RemoteWriteSeries<'_>,
        has_tenant: bool,
        points: &mut CollectedPoints,
    ) {
        self.on_metrics_accepted(points);
        let names = std::iter::once(name.as_bytes());
        let matches = self
            .matcher
            .match_names(points.queue, names, series.points.len() as u64);
        let Some(input) = matches.get(0, name.as_bytes()) else {
            return;
        };

        // A result has no tenant, so it would mix the tenants' data.
        let is_cumulative = series
            .has_cumulative_type()
            .unwrap_or_else(|| is_cumulative_series_name(name.as_bytes()));
        let is_supported = !is_cumulative && !has_tenant;

        series.points.retain(|sample| {
            let value = sample.float_bits.map(f64::from_bits);
            let result = match value {
                Some(value) if is_supported => {
                    let point = Point { value, timestamp: sample.time_ms.div_euclid(1000) };
                    points.add(point, &input, &mut self.admission)
                }
                _ => Err(SkipReason::Unsupported),
            };

            points.settle_input(&input, result, &mut self.skipped_points, || {
                let mut line = name.to_owned();
                write_value_and_timestamp(value.unwrap_or(f64::NAN), sample.time_ms, &mut line);
                line.trim_end().into()
            })
        });
    }

    fn on_metrics_accepted(&mut self, points: &CollectedPoints) {
        self.admission.wait_clock.detect_suspension(points.accepted_at);
        self.accepting_queues.insert(points.queue);
    }

    /// Whether it is time to write the results of `bucket`.
    pub(super) fn is_due(&self, bucket: Bucket, now: WallTime) -> bool {
        // The aggregates may be restored, so their bucket stays open unless the agent is being retired.
        let is_abandoned = self.is_draining && !self.matcher.settings().waits.contains_key(&bucket.interval);
        let wait_clock = &self.admission.wait_clock;
        is_abandoned
            || self.is_closed(bucket)
            || wait_clock.has_waited(bucket.end_time(), self.wait(bucket), now)
    }

    fn wait(&self, bucket: Bucket) -> Duration {
        match self.matcher.settings().waits.get(&bucket.interval) {
            Some(&wait) => wait,
            None => default_aggregate_wait(bucket.interval),
        }
    }

    /// When the first of `open_buckets` was due, or will be due, if the agent never pauses.
    fn earliest_deadline(&self, open_buckets: &[Bucket]) -> Option<WallTime> {
        let deadlines = open_buckets
            .iter()
            .map(|&bucket| bucket.end_time() + self.wait(bucket));
        deadlines.min()
    }

    pub(super) fn is_closed(&self, bucket: Bucket) -> bool {
        self.admission.is_closed(bucket)
    }

    /// Makes all further points for `bucket` late.
    pub(super) fn close(&mut self, bucket: Bucket) {
        self.admission.close(bucket);
    }

    /// Reserves memory for the series in a `bucket` that was open before a restart, so that no new series displaces them.
    /// Call this for the oldest bucket first.
    pub(super) fn restore_series(&mut self, bucket: Bucket, merged: &MergedBucket) {
        let expires_at = bucket.end_time() + self.wait(bucket) + bucket.interval;
        for key in merged.series_keys() {
            self.admission
                .restore_series(self.matcher.series_id(key), key, bucket, expires_at);
        }
        if merged.has_reached_limit() {
            self.admission.restore_limit(bucket);
        }
    }

    /// Records the downtime of an agent that had these `open_buckets`, and that last ran at `stopped_at`.
    pub(super) fn restore_downtime(
        &mut self,
        open_buckets: &[Bucket],
        stopped_at: Option<WallTime>,
        now: WallTime,
    ) {
        // An overdue bucket shows that the agent was not accepting metrics before it stopped.
        let pause_starts = stopped_at.into_iter().chain(self.earliest_deadline(open_buckets));
        if let Some(paused_at) = pause_starts.min() {
            let pause = TimeRange { first: paused_at.min(now), last: now };
            self.admission.wait_clock.add_pause(pause);
        }
    }

    /// The indexes of the full queues that have aggregates.
    pub(super) fn full_input_queues(&self, queues: &FullQueues) -> BTreeSet<usize> {
        let input_queues = self.matcher.settings().input_queues.iter();
        input_queues
            .filter(|queue| queues.is_queue_full(queue))
            .filter_map(|queue| queues.queue_index(queue))
            .collect()
    }

    /// Advances the wait of the `open_buckets`, and frees the memory of inactive series. `is_throttling` is set while a
    /// client exceeds its rate limit. Call this about once per second, or else [`Self::on_idle`].
    pub(super) fn tick(
        &mut self,
        open_buckets: &[Bucket],
        full_queues: BTreeSet<usize>,
        is_throttling: bool,
        now: WallTime,
    ) {
        let mut backpressure = if is_throttling {
            Backpressure::Slowed
        } else {
            Backpressure::None
        };
        // All queues share their buckets, so one blocked queue delays the results of the others.
        for queue in self.full_queues.union(&full_queues) {
            let has_accepted = self.accepting_queues.contains(queue);
            backpressure = backpressure.max(if has_accepted {
                Backpressure::Slowed
            } else {
                Backpressure::Blocked
            });
        }
        self.full_queues = full_queues;
        self.accepting_queues.clear();

        self.admission.wait_clock.tick(now, backpressure);
        self.admission.reopen_upcoming_buckets(now);

        // A pause prolongs the open buckets, and with them their series.
        let earliest_deadline = self.earliest_deadline(open_buckets).unwrap_or(now);
        self.admission.remove_expired_series(earliest_deadline.min(now));
    }

    /// Announces that there are no ticks until aggregates are configured. That is not a pause.
    pub(super) fn on_idle(&mut self) {
        self.admission.wait_clock = WaitClock::default();
    }

    /// The number of points that each aggregate has matched.
    pub(crate) fn match_counts(&self) -> Vec<RuleMatchCountView> {
        self.matcher.match_counts()
    }

    /// Returns `None` if the agent has no aggregates.
    pub(crate) fn view(&self) -> Option<AggregationView> {
        let settings = self.matcher.settings();
        if settings.aggregates.is_empty() {
            return None;
        }

        Some(AggregationView {
            output_series: self.admission.series_count(),
            memory_bytes: self.admission.memory_bytes(),
            memory_limit_bytes: settings.memory_limit_bytes,
            skipped: self.skipped_points.views(),
        })
    }
}

impl CollectedPoints {
    pub(crate) fn new(sender: &LineSenderIdentity, queue: usize, accepted_at: WallTime) -> Self {
        Self {
            sender: sender.clone(),
            queue,
            accepted_at,
            records: BucketRecords::default(),
            dead_letters: Vec::new(),
            consumed_count: 0,
        }
    }

    /// Adds a record for each output of `input` that admits the `point`. Fails if any output skips it.
    fn add(
        &mut self,
        point: Point,
        input: &MatchedInput<'_>,
        admission: &mut PointAdmission,
    ) -> Result<(), SkipReason> {
        // NaN, which includes the staleness marker, stands for a missing value.
        if point.value.is_nan() {
            return Ok(());
        }
        if point.value.is_infinite() {
            return Err(SkipReason::Unsupported);
        }

        let mut result = Ok(());
        for output in input.outputs() {
            let build_key = || input.build_series_key(&output);
            match admission.admit(
                point.timestamp,
                output.aggregate,
                output.series,
                build_key,
                self.accepted_at,
            ) {
                Ok((bucket, key)) => self
                    .records
                    .append(bucket, 1, |bytes| record::write_point(key, point.value, bytes)),
                Err(SkipReason::MemoryLimit) => {
                    // After a restart, this record keeps the skipped series out of the bucket.
                    let bucket = Bucket::containing(point.timestamp, output.aggregate.interval);
                    self.records
                        .append(bucket, 1, |bytes| record::write_point(OVER_LIMIT_KEY, 0.0, bytes));
                    result = Err(SkipReason::MemoryLimit);
                }
                Err(reason) => result = Err(reason),
            }
        }
        result
    }

    /// Accounts for one point of `input`, given the `result` of adding it. Returns whether it must be forwarded.
    fn settle_input(
        &mut self,
        input: &MatchedInput<'_>,
        result: Result<(), SkipReason>,
        log: &mut SkippedPointLog,
        format_line: impl FnOnce() -> Vec<u8>,
    ) -> bool {
        if let Err(reason) = result {
            log.record(reason, &self.sender, input.name, self.accepted_at);
        }

        match (input.handling(), result) {
            (InputHandling::Forwarded, _)
            | (InputHandling::ForwardedIfSkipped, Err(_))
            | (_, Err(SkipReason::Unsupported)) => true,
            (InputHandling::NeverForwarded, Err(reason)) => {
                self.dead_letters.push(NewDeadLetter {
                    rejected_at: self.accepted_at,
                    sender: self.sender.clone(),
                    reason: format!("aggregate_{reason}").into(),
                    line: format_line(),
                });
                false
            }
            (_, Ok(())) => {
                self.consumed_count += 1;
                false
            }
        }
    }

    /// Whether there is nothing to commit.
    pub(super) fn is_empty(&self) -> bool {
        self.records.is_empty() && self.dead_letters.is_empty()
    }

    /// Adds everything to the commit of `batch`.
    pub(super) fn attach_to(self, batch: &mut RawBatch) {
        if batch.lines == 0 {
            batch.accepted_at = TimeRange::from_instant(self.accepted_at);
        }
        batch.lines_by_input[self.sender.input as usize] += self.consumed_count;
        batch.bucket_records.extend(self.records);
        batch.dead_letters.extend(self.dead_letters);
    }
}

impl Point {
    /// Parses a valid line, in which `fields` follow the `name`.
    fn parse(name: &[u8], fields: &[u8]) -> Option<Self> {
        let mut fields = str::from_utf8(fields).ok()?.split_ascii_whitespace();
        let mut value = fields.next()?.parse().ok()?;

        // A line cannot hold NaN or infinity, so a scrape writes 0 and moves the value into an internal tag.
        if value == 0.0
            && let Some((_, actual_value)) = split_non_finite_value(str::from_utf8(name).ok()?)
        {
            value = actual_value;
        }

        let timestamp = line::parse_whole_seconds(fields.next()?.as_bytes())?;
        Some(Self { value, timestamp })
    }
}
