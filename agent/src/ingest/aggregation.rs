//! Aggregates the metrics that producers send to this agent.
//!
//! ```text
//! line --> matcher --> admission --> record --commit--> fragments in the spool --merge--> results --> backlog
//!                                                            ^------compaction----'
//! ```
//!
//! No partial result exists only in memory. The intake turns each matching point into one [`record`] per output, and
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

use std::time::Duration;

use forwarder::remote_write::RemoteWriteSeries;
use forwarder::{TimeRange, WallTime};
use line::{InputKind, LineRevisionAction, LineSenderIdentity, ValidatedLines};
use serde::{Deserialize, Serialize};
use spool::{Bucket, BucketRecords, NewDeadLetter, RawBatch};
use topology::exporter_label::sample::{split_non_finite_value, write_value_and_timestamp};
use topology::model::{aggregation_delay, is_cumulative_series_name, longest_wait};

use self::admission::PointAdmission;
pub(crate) use self::matcher::AggregationSettings;
use self::matcher::{AggregateMatcher, MatchedInput};
use self::record::{MergedBucket, OVER_LIMIT_KEY};
use self::skipped::{SkipReason, SkippedPointLog, SkippedPointsView};
use super::rules::RuleMatchCountView;

/// Turns the points that match an aggregate into records.
#[derive(Debug, Default)]
pub(crate) struct Aggregator {
    matcher: AggregateMatcher,
    admission: PointAdmission,
    skipped_points: SkippedPointLog,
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
    /// The number of inputs that are neither aggregated, forwarded nor kept as dead letters.
    pub(super) lost_count: u32,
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
pub(crate) struct AggregationView {
    /// The number of active output series.
    pub(crate) output_series: usize,
    /// Their share of `memory_limit_bytes`.
    pub(crate) memory_bytes: u64,
    pub(crate) memory_limit_bytes: u64,
    /// One entry per reason.
    pub(crate) skipped: Vec<SkippedPointsView>,
}

impl Aggregator {
    /// Applies the `settings` of a new topology.
    pub(crate) fn reconfigure(&mut self, settings: &AggregationSettings) {
        if self.matcher.settings() != settings {
            self.admission.set_memory_limit(settings.memory_limit_bytes);
            self.matcher.reconfigure(settings.clone());
        }
    }

    /// Collects the matching `lines`, and removes those that are not forwarded.
    pub(crate) fn collect_lines(&mut self, lines: &mut ValidatedLines, points: &mut CollectedPoints) {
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

    /// Closes `bucket` if it is time to write its results. Returns whether it is closed.
    pub(super) fn close_if_due(&mut self, bucket: Bucket, now: WallTime) -> bool {
        let is_due = match longest_wait(&self.matcher.settings().aggregates, bucket.interval) {
            Some(wait) => now >= bucket.end_time() + wait,
            // Its aggregates were removed.
            None => true,
        };
        if is_due {
            self.close(bucket);
        }
        self.is_closed(bucket)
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
        let expires_at = bucket.end_time() + self.delay();
        for key in merged.series_keys() {
            self.admission
                .restore_series(self.matcher.series_id(key), key, bucket, expires_at);
        }
        if merged.has_reached_limit() {
            self.admission.restore_limit(bucket);
        }
    }

    /// Frees the memory of inactive series. Call this about once per second.
    pub(super) fn tick(&mut self, now: WallTime) {
        self.admission.tick(now);
    }

    /// The longest time from the start of a bucket to its results.
    pub(super) fn delay(&self) -> Duration {
        aggregation_delay(&self.matcher.settings().aggregates)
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
            lost_count: 0,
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
        if input.is_kept() {
            return true;
        }

        match result {
            Ok(()) => self.consumed_count += 1,
            Err(SkipReason::Unsupported) => return true,
            Err(reason) if log.try_reserve_dead_letter(self.accepted_at) => {
                self.dead_letters.push(NewDeadLetter {
                    rejected_at: self.accepted_at,
                    sender: self.sender.clone(),
                    reason: format!("aggregate_{reason}").into(),
                    line: format_line(),
                })
            }
            Err(_) => self.lost_count += 1,
        }
        false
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
