//! Keeps a watermark pending until every send sequence number that it lists has been processed, by this node or by a
//! competing consumer.

use forwarder::wire::{SEND_SEQ_MAX, SendSeq};
use forwarder::{Epoch, Wall};
use spool::NumberSet;

use crate::delivery::watermark::WatermarkTracker;
use crate::delivery::watermark::feed::{FeedKey, FeedState};
use crate::delivery::watermark::message::{Claim, advance};

/// Maximum number of pending watermarks.
const WAITING_MAX: usize = 16;
/// Maximum number of runs (link starts) for which send sequence numbers are kept.
const RUNS_MAX: usize = 32;

/// The messages of a feed to look up in the spool's records of processed messages.
pub(crate) struct RecordLookup {
    pub(crate) feed: FeedKey,
    pub(crate) send_seqs: NumberSet,
    /// Maximum number of ranges to read per run.
    pub(crate) max_ranges: usize,
}

impl WatermarkTracker {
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

    /// Marks a send sequence number from `sender` as processed when the spool could not record it.
    pub(crate) fn redeem_unrecorded(&self, sender: &str, SendSeq { run, number }: SendSeq) {
        let send_seqs = NumberSet::of_epoch(run, vec![(number, number)]);
        for feed in self.0.lock().feeds.values_mut() {
            if feed.feed.sender == sender {
                feed.redeem(&send_seqs);
            }
        }
    }
}

impl FeedState {
    /// Adds a pending watermark, or merges it into the pending watermark with the same send time.
    pub(crate) fn wait(&mut self, sent_at: Wall, claim: Claim) {
        let pending_claim = self.proof.waiting.entry(sent_at).or_default();
        advance(&mut pending_claim.times, claim.times, Wall::MAX);
        if let Some(lines) = claim.lines {
            pending_claim.lines = Some(lines.max(pending_claim.lines.unwrap_or(0)));
        }
        let send_seqs = pending_claim.send_seqs.union(&claim.send_seqs);
        pending_claim.send_seqs = bounded(send_seqs, self.ranges_max, &claim.send_seqs);

        if self.proof.waiting.len() > WAITING_MAX {
            self.merge_closest_pending();
        }
    }

    /// Merges the pending watermark with the closest predecessor and successor into its successor.
    fn merge_closest_pending(&mut self) {
        let send_times: Vec<_> = self.proof.waiting.keys().copied().collect();
        let closest_triple = send_times.windows(3).min_by_key(|triple| triple[2].since(triple[0]));
        let Some(&[_, middle, successor]) = closest_triple else { return };

        if let Some(claim) = self.proof.waiting.remove(&middle) {
            self.wait(successor, claim);
        }
    }

    /// Marks `send_seqs` as processed.
    pub(crate) fn redeem(&mut self, send_seqs: &NumberSet) {
        let needed_seqs = self.wanted().union(&self.proof.listed);
        let processed_seqs = self.proof.done.union(send_seqs);
        self.proof.done = bounded(processed_seqs, self.ranges_max, &needed_seqs);
    }

    /// Applies pending watermarks, oldest first, as long as all their messages have been processed.
    pub(crate) fn settle(&mut self, now: Wall) {
        while let Some(oldest) = self.proof.waiting.first_entry() {
            let missing_seqs = oldest.get().send_seqs.difference(&self.proof.done);
            if !missing_seqs.is_empty() {
                break;
            }
            let (sent_at, claim) = oldest.remove_entry();

            // Each link outage leaves a gap in the sequence. Close the gaps below this watermark's first number, since
            // no later watermark lists those numbers.
            let earlier_seqs: NumberSet =
                claim.send_seqs.firsts().map(|(run, first)| (run.to_owned(), vec![(0, first)])).collect();
            self.proof.done = self.proof.done.union(&earlier_seqs);

            self.count(Some(sent_at), claim, now);
        }
    }

    /// All send sequence numbers that the pending watermarks list.
    pub(super) fn wanted(&self) -> NumberSet {
        let mut send_seqs = NumberSet::default();
        for claim in self.proof.waiting.values() {
            send_seqs = send_seqs.union(&claim.send_seqs);
        }
        send_seqs
    }

    /// Returns the send sequence numbers that pending watermarks are waiting for.
    pub(super) fn missing(&self) -> NumberSet {
        self.wanted().difference(&self.proof.done)
    }

    /// The missing send sequence numbers, and those of `runs` that come after the latest effective watermark.
    fn uncounted(&self, runs: &[Epoch]) -> NumberSet {
        let later_seqs: NumberSet = runs
            .iter()
            .map(|&run| {
                let last_applied = self.proof.counted.send_seqs.highest(run).unwrap_or(0);
                (run.to_string(), vec![(last_applied, SEND_SEQ_MAX)])
            })
            .collect();
        later_seqs.union(&self.missing())
    }
}

/// Keeps the lowest `max_ranges` ranges of each run. If there are too many runs, keeps only those in `needed_seqs`.
fn bounded(mut send_seqs: NumberSet, max_ranges: usize, needed_seqs: &NumberSet) -> NumberSet {
    let run_count = send_seqs.firsts().count();
    if run_count > RUNS_MAX {
        let needed_runs: Vec<_> = needed_seqs.firsts().take(RUNS_MAX).map(|(run, _)| run).collect();
        send_seqs = send_seqs.of_epochs(|run| needed_runs.contains(&run));
    }
    send_seqs.first(max_ranges)
}
