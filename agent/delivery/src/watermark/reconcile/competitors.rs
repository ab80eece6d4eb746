//! Shares watermarks and records of processed messages among the consumers of one queue.
//!
//! A broker hands each message and each watermark to only one consumer, and a watermark takes effect only once all the
//! messages that it lists are processed. A consumer's *records* are the send sequence numbers that it has processed.
//!
//! Suppose that consumer A gets messages 1 and 3 and a watermark that lists 1-4, while B gets messages 2 and 4. A
//! cannot account for 2 and 4, and B has no watermark. Each therefore fetches the other's snapshot from `/marks.json`
//! and merges it, after which the watermark takes effect on both. `agent::node::watermark_task` sends the
//! queries.
//!
//! If B's records are gone before A has fetched them, A cannot tell whether B wrote 2 and 4 or the broker lost them.
//! These messages then count as unverified rather than lost.
//!
//! # Departure
//!
//! B cannot be queried once it has stopped, so it asks A to fetch its records one last time:
//!
//! 1. B requests `/marks.json?leaving` from A.
//! 2. A's HTTP handler calls `sync_with_departing_competitor`, which wakes A's watermark updater task.
//! 3. That task, in `serve_next_departure`, queries all competing consumers, including B.
//! 4. A's HTTP handler responds, and B continues its shutdown.

use std::collections::HashMap;
use std::sync::Arc;

use forwarder::WallTime;
use serde::{Deserialize, Serialize};
use spool::SeqRangeSet;
use topology::model::InboundFeed;

use crate::timeouts::FEED_LAG_THRESHOLD;
use crate::watermark::feed::{FeedCheckpoints, FeedWatermarkCheckpoint, FeedWatermarkState, InboundFeedKey};
use crate::watermark::{AgentDowntime, SavedWatermarkState, WatermarkTracker, WatermarkTrackerState};

/// The content of `/marks.json`: the state that a consumer shares with its competitors.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CompetitorSnapshot {
    mesh: String,
    name: String,
    feeds: FeedCheckpoints,
    /// Newest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    downtimes: Vec<AgentDowntime>,
    /// When the consumers last wrote backlog from a broker.
    #[serde(skip_serializing_if = "Option::is_none")]
    backlog_written_ms: Option<WallTime>,
    /// The broker messages that the consumer is working on.
    pub(in crate::watermark) in_progress: SeqRangeSet,
}

impl WatermarkTracker {
    /// Whether the competing consumers should be queried.
    pub fn should_query_competitors(&self, now: WallTime) -> bool {
        self.0
            .lock()
            .feeds
            .values()
            .any(|feed| feed.should_query_competitors(now))
    }

    /// Whether the watermarks of `feed` depend on the readers' records.
    pub fn lists_messages(&self, feed: &InboundFeed) -> bool {
        let key = InboundFeedKey::new(&feed.sender, &feed.backlog);
        self.0
            .lock()
            .feeds
            .get(&key)
            .is_some_and(FeedWatermarkState::lists_messages)
    }

    /// Records that the competing consumers have been queried, and the error of each one that did not respond.
    pub fn set_competitor_query_errors(&self, query_errors: HashMap<String, String>) {
        let mut state = self.0.lock();

        // A message is never overdue while a consumer reports it as in progress. A consumer that does not respond may
        // have crashed, so discard its last report, which could otherwise block the watermark forever.
        state
            .reconciliation
            .in_progress_by_competitor
            .retain(|name, _| !query_errors.contains_key(name));
        state.reconciliation.query_errors = query_errors;
    }

    /// The HTTP handler's side of a departure: asks the watermark updater to query the competing consumers
    /// now, and waits until it has done so. The caller must apply a timeout.
    pub async fn sync_with_departing_competitor(&self) {
        // Subscribe before waking the updater, because a receiver misses a completion from before it subscribed.
        let mut completion = self.0.lock().reconciliation.records_fetched.subscribe();
        self.0.lock().reconciliation.competitor_departing.notify_one();
        completion.changed().await.ok();
    }

    /// The watermark updater's side of a departure: waits for a call to
    /// [`Self::sync_with_departing_competitor`], runs `query` to fetch the snapshots, and then lets that call
    /// return.
    pub async fn serve_next_departure(&self, query: impl Future<Output = ()>) {
        // Clone the handle, so that the lock is not held during the wait.
        let departure = Arc::clone(&self.0.lock().reconciliation.competitor_departing);
        departure.notified().await;

        query.await;
        self.0.lock().reconciliation.records_fetched.send_replace(());
    }

    /// Returns the state to share with competing consumers.
    pub fn snapshot_for_competitors(&self) -> CompetitorSnapshot {
        let state = self.0.lock();

        let mut in_progress = SeqRangeSet::default();
        for (key, feed) in &state.feeds {
            let send_seqs = state.in_progress.send_seqs(&key.sender);
            in_progress = in_progress.union(&feed.without_secret_runs(&send_seqs));
        }

        CompetitorSnapshot {
            mesh: state.plan.mesh.clone(),
            name: state.plan.node.clone(),
            feeds: state.feed_checkpoints(FeedWatermarkState::checkpoint_for_competitors),
            downtimes: state.downtimes.entries.clone(),
            backlog_written_ms: state.arrivals.backlog_written_at,
            in_progress,
        }
    }

    /// Merges the `snapshot` of a competing consumer.
    pub fn merge_snapshot(&self, snapshot: CompetitorSnapshot, now: WallTime) {
        let state = &mut *self.0.lock();
        if snapshot.mesh != state.plan.mesh {
            return;
        }

        if let Some(written_at) = snapshot.backlog_written_ms {
            state.arrivals.merge_backlog_written_at(written_at);
        }

        let is_shared = |feed: &FeedWatermarkState| feed.config.competing_consumers.contains(&snapshot.name);
        state.merge_feed_checkpoints(snapshot.feeds, is_shared, now);

        for downtime in snapshot.downtimes {
            if state.origins.contains(&downtime.node) {
                state.downtimes.insert(downtime);
            }
        }

        state
            .reconciliation
            .in_progress_by_competitor
            .insert(snapshot.name, snapshot.in_progress);
    }
}

impl WatermarkTrackerState {
    /// Marks the records from before this start as unavailable if this node has lost its directory, or if a competing
    /// consumer was removed since the state was `saved`. A state without feeds means that the directory is new.
    pub(in crate::watermark) fn mark_lost_records_unavailable(
        &mut self,
        saved: &SavedWatermarkState,
        now: WallTime,
    ) {
        let competitors = &self.plan.competitors;
        let is_removed = |name: &String| competitors.iter().all(|competitor| competitor.name != *name);
        let may_lack_records = saved.feeds.is_empty() || saved.competitors.iter().any(is_removed);
        if !may_lack_records {
            return;
        }

        for feed in self.feeds.values_mut() {
            if feed.config.broker.is_some() {
                feed.mark_records_unavailable(now);
            }
        }
    }
}

impl FeedWatermarkState {
    /// Notes that messages sent before `until` may have been processed by a consumer whose records are gone. Overdue
    /// messages count as unverified rather than lost until the effective watermark is one that was sent after that.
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
        self.lists_messages() || !self.checkpoint.pending.is_empty() || is_quiet
    }

    fn lists_messages(&self) -> bool {
        !self.config.has_end_to_end_acks || !self.checkpoint.listed_seqs.is_empty()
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

    /// Returns the part of `send_seqs` that may be published in `/marks.json`.
    ///
    /// A send sequence number includes a run ID, which the sender picks at random each time its link starts. With
    /// end-to-end acknowledgements, the sender trusts a reply because it names one of these IDs (see `acks.rs`).
    /// Publishing an ID would let anyone with write access to the reply queue acknowledge undelivered messages.
    ///
    /// Runs that the latest or a pending watermark lists are published anyway, because the other consumers need their
    /// records to apply that watermark. They are runs on the named queue, never on the private queue.
    fn without_secret_runs(&self, send_seqs: &SeqRangeSet) -> SeqRangeSet {
        let listed_seqs = self.pending_watermark_seqs().union(&self.checkpoint.listed_seqs);
        // `SeqRangeSet` groups its numbers by epoch. For send sequence numbers, the epoch is the run ID.
        send_seqs.filter_epochs(|run| {
            !self.config.has_end_to_end_acks || listed_seqs.epochs().any(|(listed_run, _)| listed_run == run)
        })
    }
}
