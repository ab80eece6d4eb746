//! Shares watermarks and records of processed messages among the consumers of one queue.
//!
//! A broker hands each message and each watermark to only one consumer. Competing consumers therefore merge each other's
//! snapshots, and so converge on the same watermark. If the records of a consumer are gone, the messages that it may
//! have written count as unverified rather than lost.

use std::collections::HashMap;
use std::sync::Arc;

use forwarder::WallTime;
use spool::SeqRangeSet;

use crate::delivery::watermark::feed::{FeedWatermarkCheckpoint, FeedWatermarkState};
use crate::delivery::watermark::{FEED_LAG_THRESHOLD, WatermarkSnapshot, WatermarkTracker};

impl WatermarkTracker {
    /// Whether the competing consumers should be queried.
    pub(crate) fn should_query_competitors(&self, now: WallTime) -> bool {
        self.0
            .lock()
            .feeds
            .values()
            .any(|feed| feed.should_query_competitors(now))
    }

    /// Records that the competing consumers have been queried, and the error of each one that did not respond.
    pub(crate) fn set_competitor_query_errors(&self, query_errors: HashMap<String, String>) {
        let mut state = self.0.lock();
        state
            .reconciliation
            .in_progress_by_competitor
            .retain(|name, _| !query_errors.contains_key(name));
        state.reconciliation.query_errors = query_errors;
    }

    /// Has the competing consumers queried now, because one of them is shutting down. Waits until that is done.
    pub(crate) async fn fetch_departing_competitor_records(&self) {
        let mut completion = self.0.lock().reconciliation.records_fetched.subscribe();
        self.0.lock().reconciliation.competitor_departing.notify_one();
        completion.changed().await.ok();
    }

    /// Waits for a call to [`Self::fetch_departing_competitor_records`], and completes it by running `query`.
    pub(crate) async fn handle_competitor_departure(&self, query: impl Future<Output = ()>) {
        let departure = Arc::clone(&self.0.lock().reconciliation.competitor_departing);
        departure.notified().await;

        query.await;
        self.0.lock().reconciliation.records_fetched.send_replace(());
    }

    /// Returns the state to share with competing consumers.
    pub(crate) fn snapshot_for_competitors(&self) -> WatermarkSnapshot {
        let state = self.0.lock();
        let backlog_written_ms = state.progress.backlog_written_at;

        let mut in_progress = SeqRangeSet::default();
        for (key, feed) in &state.feeds {
            let send_seqs = state.in_progress.send_seqs(&key.sender);
            in_progress = in_progress.union(&feed.without_secret_runs(&send_seqs));
        }
        drop(state);

        let snapshot = self.snapshot_feeds(FeedWatermarkState::checkpoint_for_competitors);
        WatermarkSnapshot {
            in_progress: Some(in_progress),
            backlog_written_ms,
            ..snapshot
        }
    }

    /// Marks the records from before this start as unavailable if this node has lost its directory, or if a competing
    /// consumer was removed since the `snapshot`.
    pub(crate) fn mark_lost_records_unavailable(&self, snapshot: &WatermarkSnapshot, now: WallTime) {
        let plan = self.plan();
        let is_removed = |name: &String| plan.competitors.iter().all(|competitor| competitor.name != *name);
        let may_lack_records = snapshot.feeds.is_empty() || snapshot.competitors.iter().any(is_removed);
        if !may_lack_records {
            return;
        }

        for feed in self.0.lock().feeds.values_mut() {
            if feed.config.broker.is_some() {
                feed.mark_records_unavailable(now);
            }
        }
    }
}

impl FeedWatermarkState {
    /// Records that a reader with unavailable records may have consumed messages `until` then.
    pub(crate) fn mark_records_unavailable(&mut self, until: WallTime) {
        if self
            .checkpoint
            .unrecorded_until
            .is_none_or(|previous| previous < until)
        {
            self.checkpoint.unrecorded_until = Some(until);
        }
    }

    /// Whether this node needs the records or watermarks of the competing consumers. With end-to-end acknowledgements
    /// they are only a fallback, for example for a standby consumer that gets no messages.
    fn should_query_competitors(&self, now: WallTime) -> bool {
        if self.config.competing_consumers.is_empty() {
            return false;
        }

        let is_quiet = self
            .checkpoint
            .latest_sent_at
            .is_none_or(|sent_at| now.since(sent_at) >= FEED_LAG_THRESHOLD);
        !self.config.has_end_to_end_acks || !self.checkpoint.pending.is_empty() || is_quiet
    }

    /// The state to share with competing consumers. `None` if the feed has none.
    fn checkpoint_for_competitors(&self) -> Option<FeedWatermarkCheckpoint> {
        if self.config.competing_consumers.is_empty() {
            return None;
        }
        Some(FeedWatermarkCheckpoint {
            processed_seqs: self.without_secret_runs(&self.checkpoint.processed_seqs),
            ..self.checkpoint.clone()
        })
    }

    /// The `send_seqs` that may be shown over HTTP. With end-to-end acknowledgements a run authenticates the replies, so
    /// it is secret until a watermark lists it.
    fn without_secret_runs(&self, send_seqs: &SeqRangeSet) -> SeqRangeSet {
        let listed_seqs = self.pending_seqs().union(&self.checkpoint.listed_seqs);
        send_seqs.filter_epochs(|run| {
            !self.config.has_end_to_end_acks || listed_seqs.epochs().any(|(listed_run, _)| listed_run == run)
        })
    }
}
