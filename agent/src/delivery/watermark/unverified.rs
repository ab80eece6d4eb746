//! Records the time ranges that a watermark has passed without evidence that their metrics were delivered.
//!
//! Each watermark carries the creation time of its sender's spool. A new spool has no record of the old spool's
//! backlog, so the range between the old spool's last watermark and the new spool's creation is unverified. Merging
//! records is order-independent, so competing consumers agree on the ranges.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use forwarder::humanize::grouped;
use forwarder::{Period, Wall};
use serde::{Deserialize, Serialize};
use spool::UnverifiedMetrics;

/// Maximum number of spools tracked per sender.
const SPOOLS_MAX: usize = 8;
/// A feed keeps one unrecorded range. It grows instead of being replaced while the status still shows it.
const MERGED_WITHIN: Duration = Duration::from_secs(24 * 3600);

/// A time range in which metrics from a node may be missing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Unverified {
    /// The agent that had accepted or relayed the metrics.
    pub(crate) node: String,
    pub(crate) reason: UnverifiedReason,
    pub(crate) first_ms: Wall,
    pub(crate) last_ms: Wall,
    pub(crate) detected_ms: Wall,
    /// The approximate number of metrics that may be missing, if it is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) metrics: Option<u64>,
}

#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::IntoStaticStr,
)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub(crate) enum UnverifiedReason {
    SpoolReplaced,
    /// A reader had acknowledged the metrics from its own spool, and was replaced or removed.
    ReaderReplaced,
    /// The agent deleted the batches without an end-to-end acknowledgement.
    Unacknowledged,
    /// The agent stopped using a broker queue, and its new route cannot verify what it had sent there.
    Rerouted,
    /// The broker may have lost the messages, or a consumer whose records cannot be read may have written them.
    #[serde(other)]
    Unrecorded,
}

impl Unverified {
    /// Describes metrics that the spool of `node` has deleted.
    pub(crate) fn of_spool(
        node: &str,
        UnverifiedMetrics { lines, accepted_at, deleted_at }: UnverifiedMetrics,
    ) -> Self {
        Self {
            metrics: Some(lines.unsigned_abs()),
            ..Self::new(node, UnverifiedReason::Unacknowledged, accepted_at, deleted_at)
        }
    }

    pub(super) fn new(node: &str, reason: UnverifiedReason, period: Period, detected_ms: Wall) -> Self {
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
    pub(crate) fn describe(&self) -> String {
        let metrics = self.metrics.map(|it| format!(" (about {} metrics)", grouped(it)));
        format!("{}{}", self.reason.describe(), metrics.unwrap_or_default())
    }

    /// Sorts the `ranges` of several feeds or nodes, newest first. A replaced spool appears once, with its widest
    /// range.
    pub(crate) fn merged(ranges: impl Iterator<Item = Self>) -> Vec<Self> {
        let mut all = Vec::from_iter(ranges);
        all.sort_by_cached_key(|it| (Reverse(it.last_ms), it.node.clone(), it.first_ms));
        all.dedup_by(|one, other| (one.last_ms, &one.node) == (other.last_ms, &other.node));
        all
    }
}

impl UnverifiedReason {
    fn describe(self) -> &'static str {
        match self {
            Self::SpoolReplaced => "its spool was replaced",
            Self::ReaderReplaced => "it was replaced or removed and may have had a backlog",
            Self::Unacknowledged => "it evicted batches that no consumer has acknowledged",
            Self::Rerouted => "it stopped using a broker queue that may not have been empty",
            Self::Unrecorded => "no consumer has a record of some of its messages",
        }
    }
}

/// The unverified ranges of one feed.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct UnverifiedRanges {
    /// By creation time. [`Wall::EPOCH`] stands for a spool that was created before 0.3.0.
    spools: BTreeMap<Wall, KnownSpool>,
    /// The latest range with unrecorded messages.
    unrecorded: Option<Unverified>,
    /// The latest range that the sender has reported.
    #[serde(skip_serializing_if = "Option::is_none")]
    reported: Option<Unverified>,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
struct KnownSpool {
    first_heard_ms: Wall,
    /// The spool had forwarded everything that was accepted before this time.
    forwarded_ms: Wall,
    /// When the sender switched back to an older spool, for example after one boot without the spool volume.
    abandoned_ms: Option<Wall>,
}

impl UnverifiedRanges {
    /// Records a watermark message. `created` identifies the sender's spool, `watermark` is the minimum across its
    /// origins, and `sent` is its send time.
    pub(super) fn heard(&mut self, created: Option<Wall>, watermark: Wall, sent: Wall, now: Wall) {
        for (_, newer) in
            self.spools.range_mut(..sent).filter(|(other, _)| created.is_some_and(|it| it < **other))
        {
            newer.abandoned_ms.get_or_insert(sent);
        }
        self.add_spool(
            created.unwrap_or(Wall::EPOCH),
            KnownSpool { first_heard_ms: now, forwarded_ms: watermark, abandoned_ms: None },
        );
    }

    /// Records that no consumer has a record of about this many `metrics` that `node` sent during `period`.
    pub(super) fn unrecorded(&mut self, node: &str, mut period: Period, mut metrics: u64, now: Wall) {
        if let Some(earlier) =
            self.unrecorded.take().filter(|earlier| now.since(earlier.detected_ms) < MERGED_WITHIN)
        {
            period = period.join(Period { first: earlier.first_ms, last: earlier.last_ms });
            metrics = metrics.saturating_add(earlier.metrics.unwrap_or(0));
        }
        self.unrecorded = Some(Unverified {
            metrics: Some(metrics),
            ..Unverified::new(node, UnverifiedReason::Unrecorded, period, now)
        });
    }

    pub(super) fn merge(&mut self, other: Self) {
        other.spools.into_iter().for_each(|(created, spool)| self.add_spool(created, spool));
        self.report(other.reported);
        self.unrecorded =
            self.unrecorded.take().into_iter().chain(other.unrecorded).max_by_key(|it| it.detected_ms);
    }

    /// Records a `range` from one of the sender's watermarks.
    pub(super) fn report(&mut self, range: Option<Unverified>) {
        self.reported = self.reported.take().into_iter().chain(range).max_by_key(|it| it.detected_ms);
    }

    fn add_spool(&mut self, created: Wall, spool: KnownSpool) {
        let known = self.spools.entry(created).or_insert(spool);
        known.first_heard_ms = known.first_heard_ms.min(spool.first_heard_ms);
        known.forwarded_ms = known.forwarded_ms.max(spool.forwarded_ms);
        known.abandoned_ms = known.abandoned_ms.into_iter().chain(spool.abandoned_ms).min();
        if self.spools.len() > SPOOLS_MAX {
            self.spools.pop_first();
        }
    }

    /// The ranges of the feed, whose sender is `node`.
    pub(super) fn ranges(&self, node: &str) -> impl Iterator<Item = Unverified> {
        let pairs = self.spools.values().zip(self.spools.iter().skip(1));
        let by_newer = pairs.map(|(old, (created, new))| (old, *created, new.first_heard_ms));
        let by_older = self.spools.values().filter_map(|old| old.abandoned_ms.map(|at| (old, at, at)));
        let replaced = by_newer.chain(by_older).filter(|(old, at, _)| old.forwarded_ms < *at);
        let replaced = replaced.map(|(old, last, detected)| {
            Unverified::new(
                node,
                UnverifiedReason::SpoolReplaced,
                Period { first: old.forwarded_ms, last },
                detected,
            )
        });
        let others = self.unrecorded.iter().chain(&self.reported);
        replaced.chain(others.map(|range| Unverified { node: node.to_owned(), ..*range }))
    }
}
