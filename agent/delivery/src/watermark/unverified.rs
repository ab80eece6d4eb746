//! Records the time ranges that a watermark has passed without evidence that their metrics were delivered.
//!
//! Each watermark carries the creation time of its sender's spool. A new spool has no record of the old spool's
//! backlog, so the range between the old spool's last watermark and the new spool's creation is unverified, unless the
//! old spool was drained. Merging records is order-independent, so competing consumers agree on the ranges.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use forwarder::{TimeRange, WallTime};
use serde::{Deserialize, Serialize};
use spool::DeletedUnackedMetrics;
use topology::humanize::format_count;

use crate::timeouts::UNVERIFIED_DISPLAY_DURATION;

/// Maximum number of spools tracked per sender.
const MAX_SPOOLS_PER_SENDER: usize = 8;

/// A time range in which metrics from a node may be missing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnverifiedRange {
    /// The agent that had accepted or relayed the metrics.
    pub node: String,
    /// Why their delivery cannot be verified.
    pub reason: UnverifiedDeliveryReason,
    /// The start of the range.
    pub first_ms: WallTime,
    /// The end of the range.
    pub last_ms: WallTime,
    /// When this node recorded the range.
    pub detected_ms: WallTime,
    /// The approximate number of metrics that may be missing, if it is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metrics: Option<u64>,
}

/// Why a watermark has passed a time range without evidence of delivery.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::IntoStaticStr,
)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum UnverifiedDeliveryReason {
    /// The agent's spool was replaced while it may have held undelivered metrics.
    SpoolReplaced,
    /// A reader had acknowledged the metrics from its own spool, and was replaced or removed.
    ReaderReplaced,
    /// The agent deleted the batches without an end-to-end acknowledgement.
    Unacknowledged,
    /// The agent stopped using a broker queue, and its new route cannot verify what it had sent there.
    Rerouted,
    /// The node could not read its record of what it had yet to verify.
    StateUnreadable,
    /// The broker may have lost the messages, or a consumer whose records cannot be read may have written them.
    #[serde(other)]
    Unrecorded,
}

impl UnverifiedRange {
    /// Describes metrics that the spool of `node` has deleted.
    pub fn from_evicted_metrics(node: &str, metrics: DeletedUnackedMetrics) -> Self {
        let range = Self::new(
            node,
            UnverifiedDeliveryReason::Unacknowledged,
            metrics.accepted_at,
            metrics.deleted_at,
        );
        Self { metrics: Some(metrics.lines.unsigned_abs()), ..range }
    }

    pub(super) fn new(
        node: &str,
        reason: UnverifiedDeliveryReason,
        period: TimeRange,
        detected_ms: WallTime,
    ) -> Self {
        Self {
            node: node.to_owned(),
            reason,
            first_ms: period.first,
            last_ms: period.last,
            detected_ms,
            metrics: None,
        }
    }

    /// The reason, with the number of metrics if it is known.
    pub fn describe(&self) -> String {
        let reason = self.reason.describe();
        match self.metrics {
            Some(metrics) => format!("{reason} (about {})", format_count(metrics, "metric", "metrics")),
            None => reason.to_owned(),
        }
    }

    /// Sorts the `ranges` of several feeds or nodes, newest first. A replaced spool appears once, with its widest
    /// range.
    pub fn sort_and_dedup(ranges: impl Iterator<Item = Self>) -> Vec<Self> {
        let mut ranges: Vec<_> = ranges.collect();
        ranges.sort_by_cached_key(|range| (Reverse(range.last_ms), range.node.clone(), range.first_ms));
        ranges.dedup_by(|range, previous| range.last_ms == previous.last_ms && range.node == previous.node);
        ranges
    }
}

impl UnverifiedDeliveryReason {
    fn describe(self) -> &'static str {
        match self {
            Self::SpoolReplaced => "its spool was replaced",
            Self::ReaderReplaced => "it was replaced or removed and may have had a backlog",
            Self::Unacknowledged => {
                "it gave up on batches that no consumer has acknowledged, or did not finish a replay"
            }
            Self::Rerouted => "it stopped using a broker queue that may not have been empty",
            Self::StateUnreadable => "it could not read its record of the watermarks",
            Self::Unrecorded => "no consumer has a record of some of its messages",
        }
    }
}

/// The unverified ranges of one feed.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct FeedUnverifiedRanges {
    /// By creation time. [`WallTime::EPOCH`] stands for a spool that does not record it.
    spools: BTreeMap<WallTime, SenderSpoolGeneration>,
    /// The latest range with unrecorded messages. It grows instead of being replaced while the status still shows it.
    unrecorded: Option<UnverifiedRange>,
    /// The latest range that the sender has reported.
    #[serde(skip_serializing_if = "Option::is_none")]
    reported: Option<UnverifiedRange>,
}

/// A spool that the feed's sender has used.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
struct SenderSpoolGeneration {
    #[serde(rename = "first_heard_ms")]
    first_seen_at: WallTime,
    /// The spool had forwarded everything that was accepted before this time.
    forwarded_ms: WallTime,
    /// When the sender switched back to an older spool, for example after one boot without the spool volume.
    abandoned_ms: Option<WallTime>,
    /// The send times of the latest watermark that announced a drain, and of the latest one that did not.
    #[serde(default)]
    drained_ms: WallTime,
    #[serde(default)]
    accepting_ms: WallTime,
}

impl FeedUnverifiedRanges {
    /// Records a watermark message. `spool_created_at` identifies the sender's spool, and `watermark` is the minimum
    /// across its origins.
    pub(super) fn track_sender_spool(
        &mut self,
        spool_created_at: Option<WallTime>,
        watermark: WallTime,
        is_drained: bool,
        sent_at: WallTime,
        now: WallTime,
    ) {
        // If a newer spool already existed when the message was sent, the sender has switched back from it.
        if let Some(created_at) = spool_created_at {
            for (&other_created_at, other_spool) in self.spools.range_mut(..sent_at) {
                if other_created_at > created_at {
                    other_spool.abandoned_ms.get_or_insert(sent_at);
                }
            }
        }

        let spool = SenderSpoolGeneration {
            first_seen_at: now,
            forwarded_ms: watermark,
            abandoned_ms: None,
            drained_ms: if is_drained { sent_at } else { WallTime::EPOCH },
            accepting_ms: if is_drained { WallTime::EPOCH } else { sent_at },
        };
        self.add_spool(spool_created_at.unwrap_or(WallTime::EPOCH), spool);
    }

    /// The end of the latest period with messages of which no consumer has a record.
    pub(super) fn unrecorded_until(&self) -> Option<WallTime> {
        self.unrecorded.as_ref().map(|range| range.last_ms)
    }

    /// Records that no consumer has a record of about this many `metrics` that `node` sent during `period`.
    pub(super) fn add_unrecorded_range(
        &mut self,
        node: &str,
        mut period: TimeRange,
        mut metrics: u64,
        now: WallTime,
    ) {
        if let Some(previous) = &self.unrecorded
            && now.since(previous.detected_ms) < UNVERIFIED_DISPLAY_DURATION
        {
            period = period.union(TimeRange { first: previous.first_ms, last: previous.last_ms });
            metrics = metrics.saturating_add(previous.metrics.unwrap_or(0));
        }

        let range = UnverifiedRange::new(node, UnverifiedDeliveryReason::Unrecorded, period, now);
        self.unrecorded = Some(UnverifiedRange { metrics: Some(metrics), ..range });
    }

    pub(super) fn merge(&mut self, other: Self) {
        for (created_at, spool) in other.spools {
            self.add_spool(created_at, spool);
        }
        keep_latest_range(&mut self.reported, other.reported);
        keep_latest_range(&mut self.unrecorded, other.unrecorded);
    }

    /// Records a `range` from one of the sender's watermarks.
    pub(super) fn add_reported_range(&mut self, range: Option<UnverifiedRange>) {
        keep_latest_range(&mut self.reported, range);
    }

    fn add_spool(&mut self, created_at: WallTime, spool: SenderSpoolGeneration) {
        let record = self.spools.entry(created_at).or_insert(spool);
        record.first_seen_at = record.first_seen_at.min(spool.first_seen_at);
        record.forwarded_ms = record.forwarded_ms.max(spool.forwarded_ms);
        record.drained_ms = record.drained_ms.max(spool.drained_ms);
        record.accepting_ms = record.accepting_ms.max(spool.accepting_ms);
        if let Some(abandoned_at) = spool.abandoned_ms
            && record.abandoned_ms.is_none_or(|previous| abandoned_at < previous)
        {
            record.abandoned_ms = Some(abandoned_at);
        }

        if self.spools.len() > MAX_SPOOLS_PER_SENDER {
            self.spools.pop_first();
        }
    }

    /// The periods from the drain of a spool until the creation of the next one.
    pub(super) fn rebuild_periods(&self) -> Vec<TimeRange> {
        let mut periods = Vec::new();
        for (spool, &replaced_at) in self.spools.values().zip(self.spools.keys().skip(1)) {
            if spool.is_drained() && spool.drained_ms < replaced_at {
                periods.push(TimeRange { first: spool.drained_ms, last: replaced_at });
            }
        }
        periods
    }

    /// The ranges of the feed, whose sender is `node`.
    pub(super) fn ranges(&self, node: &str) -> Vec<UnverifiedRange> {
        let mut ranges = Vec::new();

        // Each spool was replaced by the next newer one.
        let successors = self.spools.iter().skip(1);
        for (spool, (&replaced_at, successor)) in self.spools.values().zip(successors) {
            ranges.extend(spool.unforwarded_range(node, replaced_at, successor.first_seen_at));
        }

        // A spool may also have been abandoned for an older one.
        for spool in self.spools.values() {
            if let Some(abandoned_at) = spool.abandoned_ms {
                ranges.extend(spool.unforwarded_range(node, abandoned_at, abandoned_at));
            }
        }

        for range in self.unrecorded.iter().chain(&self.reported) {
            ranges.push(UnverifiedRange { node: node.to_owned(), ..*range });
        }
        ranges
    }
}

impl SenderSpoolGeneration {
    fn is_drained(&self) -> bool {
        self.drained_ms > self.accepting_ms
    }

    /// The range whose metrics may still have been in this spool of `node` when it was replaced, if any.
    fn unforwarded_range(
        &self,
        node: &str,
        replaced_at: WallTime,
        detected_at: WallTime,
    ) -> Option<UnverifiedRange> {
        if self.is_drained() || self.forwarded_ms >= replaced_at {
            return None;
        }

        let period = TimeRange { first: self.forwarded_ms, last: replaced_at };
        Some(UnverifiedRange::new(node, UnverifiedDeliveryReason::SpoolReplaced, period, detected_at))
    }
}

/// Replaces `latest` with `candidate`, unless the candidate was detected earlier.
fn keep_latest_range(latest: &mut Option<UnverifiedRange>, candidate: Option<UnverifiedRange>) {
    let Some(candidate) = candidate else { return };
    if latest
        .as_ref()
        .is_none_or(|range| range.detected_ms <= candidate.detected_ms)
    {
        *latest = Some(candidate);
    }
}
