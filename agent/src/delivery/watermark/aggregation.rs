//! Makes "complete until" wait for the results of aggregates.
//!
//! Results are accepted up to an origin's **aggregation delay** after the start of their bucket. The origin sends that
//! delay with its watermark, and the node at the database subtracts it. Sites are rated before the subtraction, so a long
//! interval neither looks like an outage nor hides one.

use std::collections::BTreeMap;
use std::time::Duration;

use spool::Bucket;

use super::feed::FeedWatermarkState;
use super::{OriginWatermarks, WatermarkTracker, WatermarkTrackerState};

impl WatermarkTracker {
    /// Caps this node's own watermark if the results of its oldest open `bucket` are overdue.
    pub(crate) fn cap_at_open_bucket(&self, watermarks: &mut OriginWatermarks, bucket: Bucket) {
        let plan = self.plan();
        if let Some(watermark) = watermarks.get_mut(&plan.node) {
            *watermark = (bucket.start_time() + plan.aggregation_delay).min(*watermark);
        }
    }
}

impl WatermarkTrackerState {
    /// The delay of an `origin` whose metrics arrive on `feeds`.
    pub(super) fn aggregation_delay(&self, origin: &str, feeds: &[&FeedWatermarkState]) -> Duration {
        if origin == self.plan.node {
            return self.plan.aggregation_delay;
        }

        let delays = feeds
            .iter()
            .filter_map(|feed| feed.checkpoint.effective_claim.aggregation_seconds.get(origin));
        Duration::from_secs(delays.copied().max().unwrap_or(0))
    }

    /// The delays to publish, in seconds, for each origin with aggregates.
    pub(super) fn aggregation_delays(&self) -> BTreeMap<String, u64> {
        let mut delays = BTreeMap::new();
        if !self.plan.aggregation_delay.is_zero() {
            delays.insert(self.plan.node.clone(), self.plan.aggregation_delay.as_secs());
        }

        for feed in self.feeds.values() {
            for (origin, &seconds) in &feed.checkpoint.effective_claim.aggregation_seconds {
                let longest = delays.entry(origin.clone()).or_default();
                *longest = seconds.max(*longest);
            }
        }
        delays
    }
}
