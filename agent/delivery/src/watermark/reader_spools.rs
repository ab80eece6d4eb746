//! Detects that a reader has lost metrics that it had acknowledged.
//!
//! A ring consumer or a collecting agent acknowledges a batch once it is in the reader's own spool. Each reply therefore
//! identifies that spool, and says since when it may contain undelivered metrics. If the spool is replaced, the sending
//! agent lists the range as unverified.

use std::collections::{BTreeMap, BTreeSet};

use forwarder::{TimeRange, WallTime};
use serde::{Deserialize, Serialize};

use super::{UnverifiedDeliveryReason, UnverifiedRange, WatermarkTracker};
use crate::timeouts::LATE_THRESHOLD;

/// Maximum number of unverified ranges that are kept.
const MAX_UNVERIFIED_RANGES: usize = 8;

/// The spool of a reader, as a reply describes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReaderSpoolWatermark {
    /// Identifies the spool. `None` if an earlier release created it.
    created_ms: Option<WallTime>,
    /// The reader's watermark for the agent's metrics, or [`WallTime::EPOCH`] while that is unknown. `None` if all
    /// acknowledged metrics are in the database.
    undelivered_since_ms: Option<WallTime>,
}

/// The last known state of the spools of an agent's readers.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ReaderSpoolLossDetector {
    /// The latest description of each reader's spool, and when it arrived.
    latest: BTreeMap<String, (ReaderSpoolWatermark, WallTime)>,
    /// Newest first.
    pub(super) unverified: Vec<UnverifiedRange>,
}

impl ReaderSpoolLossDetector {
    pub(super) fn is_empty(&self) -> bool {
        self.latest.is_empty() && self.unverified.is_empty()
    }

    fn record_and_detect_replacement(&mut self, reader: &str, spool: ReaderSpoolWatermark, now: WallTime) {
        let Some((previous_spool, replied_at)) = self.latest.insert(reader.to_owned(), (spool, now)) else {
            return;
        };

        let is_replaced = previous_spool.created_ms != spool.created_ms;
        if is_replaced && let Some(first) = previous_spool.undelivered_since_ms {
            self.record_unverified(reader, TimeRange { first, last: replied_at }, now);
        }
    }

    /// Forgets the readers that are not among the `nodes` of the topology. A reader that was behind may have taken its
    /// backlog with it.
    pub(super) fn give_up_on_removed_readers(&mut self, nodes: &BTreeSet<String>, now: WallTime) {
        for (reader, (spool, replied_at)) in std::mem::take(&mut self.latest) {
            if nodes.contains(&reader) {
                self.latest.insert(reader, (spool, replied_at));
            } else if let Some(first) = spool.undelivered_since_ms
                && replied_at.since(first) > LATE_THRESHOLD
            {
                self.record_unverified(&reader, TimeRange { first, last: replied_at }, now);
            }
        }
    }

    fn record_unverified(&mut self, reader: &str, period: TimeRange, now: WallTime) {
        self.unverified
            .insert(0, UnverifiedRange::new(reader, UnverifiedDeliveryReason::ReaderReplaced, period, now));
        self.unverified.truncate(MAX_UNVERIFIED_RANGES);
    }
}

impl WatermarkTracker {
    /// Describes this node's spool for a reply to `sender`. `None` if the node never stores metrics.
    pub(crate) fn describe_own_spool(&self, sender: &str) -> Option<ReaderSpoolWatermark> {
        let state = self.0.lock();

        let mut watermarks = Vec::new();
        for feed in state.plan.feeds.iter().filter(|feed| feed.sender == sender) {
            for outlet in &state.plan.outlets {
                let spools_feed = outlet.queue == feed.queue && outlet.has_backlog;
                if spools_feed {
                    watermarks.push(state.outgoing_watermark(outlet, sender).unwrap_or(WallTime::EPOCH));
                }
            }
        }

        let watermark = watermarks.into_iter().min()?;
        let may_have_metrics = state.plan.spools_all_metrics || state.has_backlog;
        Some(ReaderSpoolWatermark {
            created_ms: state.spool_created_at,
            undelivered_since_ms: may_have_metrics.then_some(watermark),
        })
    }

    /// Records the `spool` that a reply from `reader` describes, and when the reply was sent.
    pub(crate) fn record_reply(
        &self,
        reader: &str,
        spool: Option<ReaderSpoolWatermark>,
        sent_at: Option<WallTime>,
        now: WallTime,
    ) {
        let mut state = self.0.lock();
        if !state.plan.sites.contains(reader) {
            return;
        }

        if let Some(spool) = spool {
            state.reader_spools.record_and_detect_replacement(reader, spool, now);
        }
        if let Some(sent_at) = sent_at {
            state.reader_clocks.record_reply(reader, sent_at, now);
        }
    }

    /// Records whether this node's spool has undelivered metrics.
    pub fn set_has_backlog(&self, has_backlog: bool) {
        self.0.lock().has_backlog = has_backlog;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spool(created_ms: i64, undelivered_since_ms: Option<i64>) -> ReaderSpoolWatermark {
        ReaderSpoolWatermark {
            created_ms: Some(WallTime(created_ms)),
            undelivered_since_ms: undelivered_since_ms.map(WallTime),
        }
    }

    fn ranges(spools: &ReaderSpoolLossDetector) -> Vec<(&str, i64, i64)> {
        spools
            .unverified
            .iter()
            .map(|range| (&*range.node, range.first_ms.0, range.last_ms.0))
            .collect()
    }

    #[test]
    fn a_replaced_spool_is_reported_once_if_it_may_have_had_metrics() {
        let mut spools = ReaderSpoolLossDetector::default();
        for (created_ms, now) in [(1, 50), (1, 60), (70, 80), (70, 90)] {
            spools.record_and_detect_replacement("ring", spool(created_ms, Some(40)), WallTime(now));
            spools.record_and_detect_replacement("prometheus", spool(created_ms, None), WallTime(now));
        }

        assert_eq!(ranges(&spools), [("ring", 40, 60)]);
    }

    #[test]
    fn a_removed_reader_is_reported_if_it_was_behind() {
        let mut spools = ReaderSpoolLossDetector::default();
        spools.record_and_detect_replacement("behind", spool(1, Some(1000)), WallTime(200_000));
        spools.record_and_detect_replacement("current", spool(1, Some(180_000)), WallTime(200_000));

        spools.give_up_on_removed_readers(&BTreeSet::new(), WallTime(300_000));

        assert_eq!(ranges(&spools), [("behind", 1000, 200_000)]);
    }
}
