//! Records the time ranges that a watermark has passed without evidence that their metrics were delivered.
//!
//! Each watermark carries the creation time of its sender's spool. A new spool has no record of the old spool's
//! backlog, so the range between the old spool's last watermark and the new spool's creation is unverified. Merging
//! records is order-independent, so competing consumers agree on the ranges.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use forwarder::{Period, Wall};
use serde::{Deserialize, Serialize};

/// Maximum number of spools tracked per sender.
const SPOOLS_MAX: usize = 8;

/// A time range in which metrics from a node may be missing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Unverified {
    /// The agent that had accepted or relayed the metrics.
    pub(crate) node: String,
    pub(crate) reason: UnverifiedReason,
    pub(crate) first_ms: Wall,
    pub(crate) last_ms: Wall,
    pub(crate) detected_ms: Wall,
}

#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::IntoStaticStr,
)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub(crate) enum UnverifiedReason {
    SpoolReplaced,
    /// The broker may have lost the messages, or a consumer whose records cannot be read may have written them.
    #[serde(other)]
    Unrecorded,
}

impl Unverified {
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
    pub(crate) fn describe(self) -> &'static str {
        match self {
            Self::SpoolReplaced => "its spool was replaced",
            Self::Unrecorded => "no consumer has a record of some of its messages",
        }
    }
}

/// The unverified ranges of one feed.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Gaps {
    /// By creation time. [`Wall::EPOCH`] stands for a spool that was created before 0.3.0.
    spools: BTreeMap<Wall, KnownSpool>,
    /// The latest range with unrecorded messages.
    unrecorded: Option<Unverified>,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
struct KnownSpool {
    first_heard_ms: Wall,
    /// The spool had forwarded everything that was accepted before this time.
    forwarded_ms: Wall,
    /// When the sender switched back to an older spool, for example after one boot without the spool volume.
    abandoned_ms: Option<Wall>,
}

impl Gaps {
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

    /// Records that no consumer has a record of some messages that `node` sent during `period`.
    pub(super) fn unrecorded(&mut self, node: &str, period: Period, now: Wall) {
        let continued = self.unrecorded.take().filter(|earlier| period.first <= earlier.last_ms);
        self.unrecorded = Some(Unverified {
            node: node.to_owned(),
            reason: UnverifiedReason::Unrecorded,
            first_ms: continued.map_or(period.first, |earlier| earlier.first_ms),
            last_ms: period.last,
            detected_ms: now,
        });
    }

    pub(super) fn merge(&mut self, other: Self) {
        other.spools.into_iter().for_each(|(created, spool)| self.add_spool(created, spool));
        self.unrecorded =
            self.unrecorded.take().into_iter().chain(other.unrecorded).max_by_key(|it| it.detected_ms);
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
        let replaced = replaced.map(|(old, last_ms, detected_ms)| Unverified {
            node: node.to_owned(),
            reason: UnverifiedReason::SpoolReplaced,
            first_ms: old.forwarded_ms,
            last_ms,
            detected_ms,
        });
        replaced.chain(self.unrecorded.clone().map(|range| Unverified { node: node.to_owned(), ..range }))
    }
}
