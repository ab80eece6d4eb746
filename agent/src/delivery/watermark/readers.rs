//! The part of the tracker that verifies a broker's messages together with the other readers of its queue.

use std::collections::HashMap;
use std::sync::Arc;

use forwarder::wire::SendSeq;
use forwarder::{Epoch, Wall};
use spool::NumberSet;

use super::feed::{FeedKey, Overdue, Readers};
use super::in_progress::InProgressGuard;
use super::{Saved, WatermarkTracker};

/// The messages of a feed to look up in the spool's records of processed messages.
pub(crate) struct RecordLookup {
    pub(crate) feed: FeedKey,
    pub(crate) send_seqs: NumberSet,
    /// Maximum number of ranges to read per run.
    pub(crate) max_ranges: usize,
}

/// How much one sender has sent to this node.
#[derive(Debug, Default)]
pub(super) struct MessageTotals {
    messages: u64,
    lines: u64,
}

impl WatermarkTracker {
    /// Records that this node is working on a message from `sender`.
    pub(crate) fn begin(&self, sender: &str, send_seq: SendSeq) -> InProgressGuard {
        self.0.lock().in_progress.begin(sender, send_seq)
    }

    /// The messages from `sender` that this node is working on.
    pub(crate) fn in_progress(&self, sender: &str) -> NumberSet {
        self.0.lock().in_progress.of(sender)
    }

    /// Records that a message from `sender` had this many `lines`.
    pub(crate) fn note_size(&self, sender: &str, lines: u64) {
        let mut state = self.0.lock();
        let totals = state.sizes.entry(sender.to_owned()).or_default();
        totals.messages += 1;
        totals.lines += lines;
    }

    /// Marks a send sequence number from `sender` as processed when the spool could not record it.
    pub(crate) fn redeem_unrecorded(&self, sender: &str, SendSeq { run, number }: SendSeq) {
        let send_seqs = NumberSet::of_epoch(run, vec![(number, number)]);
        for feed in self.0.lock().feeds.values_mut() {
            if feed.feed.sender == sender {
                feed.redeem(&send_seqs);
            }
        }
    }

    /// Returns, per feed, the messages that its watermarks are waiting for.
    pub(crate) fn missing(&self) -> Vec<RecordLookup> {
        let mut lookups = Vec::new();
        for (key, feed) in &self.0.lock().feeds {
            let send_seqs = feed.missing();
            if !send_seqs.is_empty() {
                lookups.push(RecordLookup { feed: key.clone(), send_seqs, max_ranges: feed.ranges_max });
            }
        }
        lookups
    }

    /// Returns the messages of a feed's `runs` that later watermarks may list.
    pub(crate) fn uncounted(&self, key: &FeedKey, runs: &[Epoch]) -> Option<RecordLookup> {
        let state = self.0.lock();
        let feed = state.feeds.get(key)?;
        Some(RecordLookup { feed: key.clone(), send_seqs: feed.uncounted(runs), max_ranges: feed.ranges_max })
    }

    /// Marks a feed's `send_seqs` as processed, and applies the watermarks that were waiting for them.
    pub(crate) fn redeem(&self, key: &FeedKey, send_seqs: &NumberSet, now: Wall) {
        if let Some(feed) = self.0.lock().feeds.get_mut(key) {
            feed.redeem(send_seqs);
            feed.settle(now);
        }
    }

    /// Gives up on the overdue messages of a feed, and lists them as unverified unless they are lost. The caller records
    /// lost messages in the spool, and then marks the overdue messages as processed.
    pub(crate) fn overdue(&self, key: &FeedKey, now: Wall) -> Option<Overdue> {
        let state = &mut *self.0.lock();
        let feed = state.feeds.get_mut(key)?;

        let competitors = &feed.feed.competitors;
        let own_messages = state.in_progress.of(&key.sender);
        let readers = Readers {
            in_progress: in_progress_at_any_reader(own_messages, competitors, &state.in_progress_elsewhere),
            are_all_asked: !competitors.iter().any(|name| state.unasked.contains_key(name)),
        };
        let average_lines = match state.sizes.get(&key.sender) {
            Some(totals) => totals.lines / totals.messages,
            None => 1,
        };

        let detector = state.overdue_detectors.entry(key.clone()).or_default();
        let overdue = detector.detect_overdue(feed, &readers, average_lines, now)?;
        if !overdue.is_lost {
            feed.pass_unverified(overdue.accepted_at, overdue.lines, now);
        }
        Some(overdue)
    }

    /// Whether the competing consumers should be queried.
    pub(crate) fn needs_competitors(&self, now: Wall) -> bool {
        self.0.lock().feeds.values().any(|feed| feed.needs_competitors(now))
    }

    /// Records that the competing consumers have been queried, and the error of each one that did not respond.
    pub(crate) fn set_unasked(&self, query_errors: HashMap<String, String>) {
        let mut state = self.0.lock();
        state.in_progress_elsewhere.retain(|name, _| !query_errors.contains_key(name));
        state.unasked = query_errors;
    }

    /// Has the competing consumers queried now, because one of them is shutting down. Waits until that is done.
    pub(crate) async fn fetch_last_records(&self) {
        let mut completion = self.0.lock().fetched.subscribe();
        self.0.lock().departure.notify_one();
        completion.changed().await.ok();
    }

    /// Waits for a call to [`Self::fetch_last_records`], and completes it by running `query`.
    pub(crate) async fn serve_departure(&self, query: impl Future<Output = ()>) {
        let departure = Arc::clone(&self.0.lock().departure);
        departure.notified().await;

        query.await;
        self.0.lock().fetched.send_replace(());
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

        let snapshot = self.proofs(|feed| feed.shared_proof());
        Saved { in_progress: Some(in_progress), backlog_written_ms, ..snapshot }
    }
}

/// The messages that this node or its `competitors` are working on, according to their `reports`. `None` if a report
/// does not say.
fn in_progress_at_any_reader(
    own_messages: NumberSet,
    competitors: &[String],
    reports: &HashMap<String, Option<NumberSet>>,
) -> Option<NumberSet> {
    let mut messages = own_messages;
    for competitor in competitors {
        if let Some(report) = reports.get(competitor) {
            messages = messages.union(report.as_ref()?);
        }
    }
    Some(messages)
}
