//! Passes producers' points to the aggregator, and accepts its results.

use std::collections::BTreeMap;

use forwarder::WallTime;
use line::{InputKind, LineSenderIdentity, ValidatedLines};
use parking_lot::Mutex;
use spool::{BucketUpdate, RawBatch, SealedBatch, SpoolClosedError};
use tokio::sync::watch;

use super::{Intake, UNROUTED_LINK_SET};
use crate::blocking::block_in_place_if;
use crate::ingest::aggregation::{AggregationSettings, AggregationView, Aggregator, CollectedPoints};
use crate::ingest::open_batch::UnbatchedLines;
use crate::ingest::rules::RuleMatchCountView;

/// Processing more results than this takes long enough to delay producers' receipts.
const MAX_INLINE_RESULT_BYTES: usize = 256 * 1024;

impl Intake {
    /// Applies the aggregates of a topology. The intake must be paused or not in use yet.
    pub fn configure_aggregates(&self, settings: &AggregationSettings) {
        self.0.aggregator.lock().reconfigure(settings);
        self.0.has_aggregates.send_replace(!settings.aggregates.is_empty());
    }

    /// The state of the agent's aggregates.
    pub fn aggregator(&self) -> &Mutex<Aggregator> {
        &self.0.aggregator
    }

    /// The aggregates for the status, if the agent has any.
    pub fn aggregation_view(&self) -> Option<AggregationView> {
        self.0.aggregator.lock().view()
    }

    /// The number of metrics that each rule and each aggregate has matched.
    pub fn rule_and_aggregate_counts(&self) -> Vec<RuleMatchCountView> {
        let mut counts = self.rules().match_counts();
        counts.extend(self.0.aggregator.lock().match_counts());
        counts
    }

    /// Whether the topology gives this agent any aggregates.
    pub fn has_aggregates(&self) -> bool {
        *self.0.has_aggregates.borrow()
    }

    pub(crate) fn watch_has_aggregates(&self) -> watch::Receiver<bool> {
        self.0.has_aggregates.subscribe()
    }

    /// Starts to collect the points that a sender has sent to `queue`. Returns `None` if no aggregate applies to the
    /// sender. The caller must hold the routing lock until the points are in a batch.
    pub(super) fn begin_collecting(
        &self,
        from: &LineSenderIdentity,
        queue: usize,
        accepted_at: WallTime,
    ) -> Option<CollectedPoints> {
        if !self.has_aggregates() || from.input == InputKind::SelfMetrics {
            return None;
        }
        Some(CollectedPoints::new(from, queue, accepted_at))
    }

    /// Seals the `points` of a request that has its own commit. Returns `None` if there is nothing to commit.
    pub(super) fn seal_collected_points(points: Option<CollectedPoints>) -> Option<SealedBatch> {
        let mut batch = RawBatch::default();
        points.filter(|points| !points.is_empty())?.attach_to(&mut batch);
        Some(batch.seal(UNROUTED_LINK_SET))
    }

    /// Routes the result lines of each queue, and commits them as part of `update`, even if the spool is at its limit.
    /// Returns false if the caller must retry.
    pub(crate) async fn accept_results(
        &self,
        results: BTreeMap<String, Vec<u8>>,
        mut update: BucketUpdate,
    ) -> Result<bool, SpoolClosedError> {
        let _routing = self.0.routing_lock.read().await;
        let now = self.wall_time();

        let mut lines_by_input = [0; InputKind::ALL.len()];
        for (queue, text) in results {
            let is_large = text.len() > MAX_INLINE_RESULT_BYTES;
            lines_by_input[InputKind::Aggregate as usize] +=
                block_in_place_if(is_large, || self.seal_results(&queue, text, now, &mut update.results));
        }

        let is_committed = self.0.spool.update_bucket(update, now).await?;
        if is_committed {
            self.0.metrics.on_batch_accepted(&lines_by_input);
        }
        Ok(is_committed)
    }

    /// Routes the result lines in `text`, and appends them to `batches`. Returns their number.
    fn seal_results(&self, queue: &str, text: Vec<u8>, now: WallTime, batches: &mut Vec<SealedBatch>) -> u32 {
        let from = LineSenderIdentity { input: InputKind::Aggregate, peer: "aggregates".into() };
        let mut lines = ValidatedLines::default();
        line::validate_accepted_lines(&text, now.seconds(), &mut lines);
        drop(text);
        let line_count = lines.valid_count();
        self.0.taps.copy_to_all(&from, &lines.text);

        // The results for a removed queue go to the default queue.
        let queue_index = self.queue_index(queue).unwrap_or(0);
        let router = &self.routes().router;
        let (groups, _) = router.route_lines(queue_index, &mut lines);
        for group in groups {
            batches.extend(UnbatchedLines::new(&group, from.input).seal_all(group.link_set, now));
        }

        // A sum may overflow, and a link's rules may make a name invalid.
        batches.extend(self.count_and_seal_dead_letters(&from, lines.rejected_count(), &mut lines));
        line_count
    }
}
