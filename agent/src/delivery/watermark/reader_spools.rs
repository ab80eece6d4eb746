//! Detects that a reader has lost metrics that it had acknowledged.
//!
//! A ring consumer or a collecting agent acknowledges a batch once it is in the reader's own spool. Each reply therefore
//! identifies that spool, and says since when it may contain undelivered metrics. If the spool is replaced, the sending
//! agent lists the range as unverified.

use std::collections::{BTreeMap, BTreeSet};

use forwarder::{Period, Wall};
use serde::{Deserialize, Serialize};

use super::{LATE_AFTER, Unverified, UnverifiedReason, WatermarkTracker};

/// Maximum number of unverified ranges that are kept.
const RANGES_MAX: usize = 8;

/// The spool of a reader, as a reply describes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReaderSpool {
    /// Identifies the spool. `None` if an earlier release created it.
    created_ms: Option<Wall>,
    /// The reader's watermark for the agent's metrics, or [`Wall::EPOCH`] while that is unknown. `None` if all
    /// acknowledged metrics are in the database.
    undelivered_since_ms: Option<Wall>,
}

/// The last known state of the spools of an agent's readers.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ReaderSpools {
    /// The latest description of each reader's spool, and when it arrived.
    latest: BTreeMap<String, (ReaderSpool, Wall)>,
    /// Newest first.
    pub(super) unverified: Vec<Unverified>,
}

impl ReaderSpools {
    pub(super) fn is_empty(&self) -> bool {
        self.latest.is_empty() && self.unverified.is_empty()
    }

    fn record(&mut self, reader: &str, spool: ReaderSpool, now: Wall) {
        let Some((previous_spool, replied_at)) = self.latest.insert(reader.to_owned(), (spool, now)) else {
            return;
        };

        let is_replaced = previous_spool.created_ms != spool.created_ms;
        if is_replaced && let Some(first) = previous_spool.undelivered_since_ms {
            self.list_unverified(reader, Period { first, last: replied_at }, now);
        }
    }

    /// Forgets the readers that are not among the `nodes` of the topology. A reader that was behind may have taken its
    /// backlog with it.
    pub(super) fn forget_removed(&mut self, nodes: &BTreeSet<String>, now: Wall) {
        for (reader, (spool, replied_at)) in std::mem::take(&mut self.latest) {
            if nodes.contains(&reader) {
                self.latest.insert(reader, (spool, replied_at));
            } else if let Some(first) = spool.undelivered_since_ms
                && replied_at.since(first) > LATE_AFTER
            {
                self.list_unverified(&reader, Period { first, last: replied_at }, now);
            }
        }
    }

    fn list_unverified(&mut self, reader: &str, period: Period, now: Wall) {
        self.unverified.insert(0, Unverified::new(reader, UnverifiedReason::ReaderReplaced, period, now));
        self.unverified.truncate(RANGES_MAX);
    }
}

impl WatermarkTracker {
    /// Describes this node's spool for a reply to `sender`. `None` if the node never stores metrics.
    pub(crate) fn own_spool(&self, sender: &str) -> Option<ReaderSpool> {
        let state = self.0.lock();

        let mut watermarks = Vec::new();
        for feed in state.plan.feeds.iter().filter(|feed| feed.sender == sender) {
            for outlet in &state.plan.outlets {
                let spools_feed = outlet.queue == feed.queue && !outlet.backlog.is_empty();
                if spools_feed {
                    watermarks.push(state.outgoing_watermark(outlet, sender).unwrap_or(Wall::EPOCH));
                }
            }
        }

        let watermark = watermarks.into_iter().min()?;
        let may_have_metrics = state.plan.spools_all_metrics || state.has_backlog;
        Some(ReaderSpool {
            created_ms: state.spool_created,
            undelivered_since_ms: may_have_metrics.then_some(watermark),
        })
    }

    /// Records the `spool` that a reply from `reader` describes.
    pub(crate) fn record_reader_spool(&self, reader: &str, spool: Option<ReaderSpool>, now: Wall) {
        let mut state = self.0.lock();
        if let Some(spool) = spool
            && state.plan.sites.contains(reader)
        {
            state.reader_spools.record(reader, spool, now);
        }
    }

    /// Records whether this node's spool has undelivered metrics.
    pub(crate) fn set_has_backlog(&self, has_backlog: bool) {
        self.0.lock().has_backlog = has_backlog;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spool(created_ms: i64, undelivered_since_ms: Option<i64>) -> ReaderSpool {
        ReaderSpool {
            created_ms: Some(Wall(created_ms)),
            undelivered_since_ms: undelivered_since_ms.map(Wall),
        }
    }

    fn ranges(spools: &ReaderSpools) -> Vec<(&str, i64, i64)> {
        spools.unverified.iter().map(|range| (&*range.node, range.first_ms.0, range.last_ms.0)).collect()
    }

    #[test]
    fn a_replaced_spool_is_reported_once_if_it_may_have_had_metrics() {
        let mut spools = ReaderSpools::default();
        for (created_ms, now) in [(1, 50), (1, 60), (70, 80), (70, 90)] {
            spools.record("ring", spool(created_ms, Some(40)), Wall(now));
            spools.record("prometheus", spool(created_ms, None), Wall(now));
        }

        assert_eq!(ranges(&spools), [("ring", 40, 60)]);
    }

    #[test]
    fn a_removed_reader_is_reported_if_it_was_behind() {
        let mut spools = ReaderSpools::default();
        spools.record("behind", spool(1, Some(1000)), Wall(200_000));
        spools.record("current", spool(1, Some(180_000)), Wall(200_000));

        spools.forget_removed(&BTreeSet::new(), Wall(300_000));

        assert_eq!(ranges(&spools), [("behind", 1000, 200_000)]);
    }
}
