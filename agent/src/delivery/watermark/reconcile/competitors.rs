//! Shares watermarks and records of processed messages among the consumers of one queue.
//!
//! A broker hands each message and each watermark to only one consumer. Competing consumers therefore merge each other's
//! snapshots, and so converge on the same watermark. If the records of a consumer are gone, the messages that it may
//! have written count as unverified rather than lost.

use std::collections::HashMap;
use std::sync::Arc;

use forwarder::Wall;
use spool::NumberSet;

use crate::delivery::watermark::feed::{FeedState, Proof};
use crate::delivery::watermark::{FEED_LAG_THRESHOLD, Saved, WatermarkTracker};

impl WatermarkTracker {
    /// Whether the competing consumers should be queried.
    pub(crate) fn needs_competitors(&self, now: Wall) -> bool {
        self.0.lock().feeds.values().any(|feed| feed.needs_competitors(now))
    }

    /// Records that the competing consumers have been queried, and the error of each one that did not respond.
    pub(crate) fn set_unasked(&self, query_errors: HashMap<String, String>) {
        let mut state = self.0.lock();
        state.reconciliation.in_progress_elsewhere.retain(|name, _| !query_errors.contains_key(name));
        state.reconciliation.unasked = query_errors;
    }

    /// Has the competing consumers queried now, because one of them is shutting down. Waits until that is done.
    pub(crate) async fn fetch_last_records(&self) {
        let mut completion = self.0.lock().reconciliation.fetched.subscribe();
        self.0.lock().reconciliation.departure.notify_one();
        completion.changed().await.ok();
    }

    /// Waits for a call to [`Self::fetch_last_records`], and completes it by running `query`.
    pub(crate) async fn serve_departure(&self, query: impl Future<Output = ()>) {
        let departure = Arc::clone(&self.0.lock().reconciliation.departure);
        departure.notified().await;

        query.await;
        self.0.lock().reconciliation.fetched.send_replace(());
    }

    /// Returns the state to share with competing consumers.
    pub(crate) fn for_competitors(&self) -> Saved {
        let state = self.0.lock();
        let backlog_written_ms = state.progress.backlog_written_at;

        let mut in_progress = NumberSet::default();
        for (key, feed) in &state.feeds {
            let send_seqs = state.in_progress.of(&key.sender);
            in_progress = in_progress.union(&feed.without_secret_runs(&send_seqs));
        }
        drop(state);

        let snapshot = self.proofs(FeedState::shared_proof);
        Saved { in_progress: Some(in_progress), backlog_written_ms, ..snapshot }
    }

    /// Marks the records from before this start as unavailable if this node has lost its directory, or if a competing
    /// consumer was removed since the `snapshot`.
    pub(crate) fn check_for_unavailable_records(&self, snapshot: &Saved, now: Wall) {
        let plan = self.plan();
        let is_removed = |name: &String| plan.competitors.iter().all(|competitor| competitor.name != *name);
        let may_lack_records = snapshot.feeds.is_empty() || snapshot.competitors.iter().any(is_removed);
        if !may_lack_records {
            return;
        }

        for feed in self.0.lock().feeds.values_mut() {
            if feed.feed.broker.is_some() {
                feed.note_unrecorded(now);
            }
        }
    }
}

impl FeedState {
    /// Records that a reader with unavailable records may have consumed messages `until` then.
    pub(crate) fn note_unrecorded(&mut self, until: Wall) {
        if self.proof.unrecorded_ms.is_none_or(|previous| previous < until) {
            self.proof.unrecorded_ms = Some(until);
        }
    }

    /// Whether this node needs the records or watermarks of the competing consumers. With end-to-end acknowledgements
    /// they are only a fallback, for example for a standby consumer that gets no messages.
    fn needs_competitors(&self, now: Wall) -> bool {
        if self.feed.competitors.is_empty() {
            return false;
        }

        let is_quiet = self.proof.told_ms.is_none_or(|sent_at| now.since(sent_at) >= FEED_LAG_THRESHOLD);
        !self.feed.is_acknowledged || !self.proof.waiting.is_empty() || is_quiet
    }

    /// The state to share with competing consumers. `None` if the feed has none.
    fn shared_proof(&self) -> Option<Proof> {
        if self.feed.competitors.is_empty() {
            return None;
        }
        Some(Proof { done: self.without_secret_runs(&self.proof.done), ..self.proof.clone() })
    }

    /// The `send_seqs` that may be shown over HTTP. With end-to-end acknowledgements a run authenticates the replies, so
    /// it is secret until a watermark lists it.
    fn without_secret_runs(&self, send_seqs: &NumberSet) -> NumberSet {
        let listed_seqs = self.wanted().union(&self.proof.listed);
        send_seqs.of_epochs(|run| {
            !self.feed.is_acknowledged || listed_seqs.epochs().any(|(listed_run, _)| listed_run == run)
        })
    }
}
