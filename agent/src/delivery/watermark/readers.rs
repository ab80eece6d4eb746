//! The part of the tracker that verifies a broker's messages together with the other readers of its queue.

use std::collections::HashMap;
use std::sync::Arc;

use forwarder::wire::SendSeq;
use forwarder::{Epoch, Wall};
use spool::NumberSet;

use super::feed::{Overdue, Readers};
use super::in_progress::InProgressGuard;
use super::{Saved, State, WatermarkTracker};

impl WatermarkTracker {
    /// Records that this node is working on a message from `sender`.
    pub(crate) fn begin(&self, sender: &str, send_seq: SendSeq) -> InProgressGuard {
        self.0.lock().in_progress.begin(sender, send_seq)
    }

    pub(crate) fn in_progress(&self, sender: &str) -> NumberSet {
        self.0.lock().in_progress.of(sender)
    }

    /// Records that a message from `sender` had this many `lines`.
    pub(crate) fn note_size(&self, sender: &str, lines: u64) {
        let sizes = &mut self.0.lock().sizes;
        let size = sizes.entry(sender.to_owned()).or_default();
        *size = (size.0 + 1, size.1 + lines);
    }

    /// Marks a send sequence number from `sender` as processed when the spool could not record it.
    pub(crate) fn redeem_unrecorded(&self, sender: &str, SendSeq { run, number }: SendSeq) {
        let send_seq = NumberSet::of_epoch(run, vec![(number, number)]);
        let mut state = self.0.lock();
        state
            .feeds
            .values_mut()
            .filter(|it| it.feed.sender == sender)
            .for_each(|feed| feed.redeem(&send_seq));
    }

    /// Returns, per feed, its key, the send sequence numbers that its watermarks are waiting for, and its range limit.
    pub(crate) fn missing(&self) -> Vec<((String, String), NumberSet, usize)> {
        let state = self.0.lock();
        let missing = state.feeds.iter().map(|(key, feed)| (key.clone(), feed.missing(), feed.ranges_max));
        missing.filter(|(_, send_seqs, _)| !send_seqs.is_empty()).collect()
    }

    /// Returns the numbers of a feed's `runs` that later watermarks may list, and its range limit.
    pub(crate) fn uncounted(&self, key: &(String, String), runs: &[Epoch]) -> Option<(NumberSet, usize)> {
        self.0.lock().feeds.get(key).map(|feed| (feed.uncounted(runs), feed.ranges_max))
    }

    /// Marks a feed's `send_seqs` as processed.
    pub(crate) fn redeem(&self, key: &(String, String), send_seqs: &NumberSet, now: Wall) {
        if let Some(feed) = self.0.lock().feeds.get_mut(key) {
            feed.redeem(send_seqs);
            feed.settle(now);
        }
    }

    /// Returns the overdue messages of a feed. The caller lists them if they are lost, and then redeems them.
    pub(crate) fn overdue(&self, key: &(String, String), now: Wall) -> Option<Overdue> {
        let State { feeds, unasked, in_progress, in_progress_elsewhere, sizes, .. } = &mut *self.0.lock();
        let feed = feeds.get_mut(key)?;
        let (sender, competitors) = (&feed.feed.sender, &feed.feed.competitors);
        let mut elsewhere = competitors.iter().filter_map(|name| in_progress_elsewhere.get(name));
        let readers = Readers {
            in_progress: elsewhere
                .try_fold(in_progress.of(sender), |all, more| Some(all.union(more.as_ref()?))),
            are_all_asked: !competitors.iter().any(|name| unasked.contains_key(name)),
        };
        let usual_lines = sizes.get(sender).map_or(1, |(messages, lines)| lines / messages);
        let overdue = feed.overdue(&readers, usual_lines, now)?;
        if !overdue.is_lost {
            feed.pass_unverified(overdue.accepted_at, overdue.lines, now);
        }
        Some(overdue)
    }

    /// Whether the competing consumers should be queried.
    pub(crate) fn needs_competitors(&self, now: Wall) -> bool {
        self.0.lock().feeds.values().any(|it| !it.feed.competitors.is_empty() && it.needs_competitors(now))
    }

    /// Records that the competing consumers have been queried, except for the `unasked` ones.
    pub(crate) fn set_unasked(&self, unasked: HashMap<String, String>) {
        let mut state = self.0.lock();
        state.in_progress_elsewhere.retain(|name, _| !unasked.contains_key(name));
        state.unasked = unasked;
    }

    /// Has the competing consumers queried now, because one of them is shutting down. Waits until that is done.
    pub(crate) async fn fetch_last_records(&self) {
        let mut fetched = self.0.lock().fetched.subscribe();
        self.0.lock().departure.notify_one();
        fetched.changed().await.ok();
    }

    /// Waits for a call to [`Self::fetch_last_records`], and completes it with `ask`.
    pub(crate) async fn serve_departure(&self, ask: impl Future<Output = ()>) {
        let departure = Arc::clone(&self.0.lock().departure);
        departure.notified().await;
        ask.await;
        self.0.lock().fetched.send_replace(());
    }

    /// Returns the state to share with competing consumers.
    pub(crate) fn for_competitors(&self) -> Saved {
        let state = self.0.lock();
        let backlog_written_ms = state.progress.backlog_written_at;
        let mut in_progress = NumberSet::default();
        for feed in state.feeds.values() {
            in_progress =
                in_progress.union(&feed.without_secret_runs(&state.in_progress.of(&feed.feed.sender)));
        }
        drop(state);

        Saved {
            in_progress: Some(in_progress),
            backlog_written_ms,
            ..self.proofs(|feed| (!feed.feed.competitors.is_empty()).then(|| feed.shared_proof()))
        }
    }
}
