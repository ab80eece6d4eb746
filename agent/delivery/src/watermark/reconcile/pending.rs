//! Keeps a watermark pending until every send sequence number that it lists has been processed, by this node or by a
//! competing consumer.

use forwarder::wire::{MAX_SEND_SEQ, SendSeq};
use forwarder::{Epoch, WallTime};
use spool::SeqRangeSet;

use crate::watermark::WatermarkTracker;
use crate::watermark::feed::{FeedWatermarkState, InboundFeedKey};
use crate::watermark::message::{WatermarkClaim, advance_watermarks};

/// Maximum number of pending watermarks.
const MAX_PENDING_WATERMARKS: usize = 16;
/// Maximum number of runs (link starts) for which send sequence numbers are kept.
const MAX_RUNS: usize = 32;

/// The messages of a feed to look up in the spool's records of processed messages.
pub struct ProcessedMessageQuery {
    /// The feed that has sent the messages.
    pub feed: InboundFeedKey,
    /// Their send sequence numbers.
    pub send_seqs: SeqRangeSet,
    /// Maximum number of ranges to read per run.
    pub max_ranges: usize,
}

impl WatermarkTracker {
    /// Returns, per feed, the messages that its watermarks are waiting for.
    pub fn missing_messages(&self) -> Vec<ProcessedMessageQuery> {
        let mut lookups = Vec::new();
        for (key, feed) in &self.0.lock().feeds {
            let send_seqs = feed.missing_seqs();
            if !send_seqs.is_empty() {
                lookups.push(ProcessedMessageQuery {
                    feed: key.clone(),
                    send_seqs,
                    max_ranges: feed.max_ranges,
                });
            }
        }
        lookups
    }

    /// Returns the messages of a feed's `runs` that later watermarks may list.
    pub fn unreconciled_messages(
        &self,
        key: &InboundFeedKey,
        runs: &[Epoch],
    ) -> Option<ProcessedMessageQuery> {
        let state = self.0.lock();
        let feed = state.feeds.get(key)?;
        Some(ProcessedMessageQuery {
            feed: key.clone(),
            send_seqs: feed.unreconciled_seqs(runs),
            max_ranges: feed.max_ranges,
        })
    }

    /// Marks a feed's `send_seqs` as processed, and applies the watermarks that were waiting for them.
    pub fn mark_processed(&self, key: &InboundFeedKey, send_seqs: &SeqRangeSet, now: WallTime) {
        if let Some(feed) = self.0.lock().feeds.get_mut(key) {
            feed.mark_processed(send_seqs);
            feed.apply_ready_watermarks(now);
        }
    }

    /// Marks a send sequence number from `sender` as processed when the spool could not record it.
    pub(crate) fn mark_processed_without_record(&self, sender: &str, SendSeq { run, number }: SendSeq) {
        let send_seqs = SeqRangeSet::from_ranges(run, vec![(number, number)]);
        for feed in self.0.lock().feeds.values_mut() {
            if feed.config.sender == sender {
                feed.mark_processed(&send_seqs);
            }
        }
    }
}

impl FeedWatermarkState {
    /// Adds a pending watermark, or merges it into the pending watermark with the same send time.
    pub(crate) fn add_pending_watermark(&mut self, sent_at: WallTime, claim: WatermarkClaim) {
        // The sender resends the missing messages under new numbers, so this watermark could wait forever.
        if claim.is_provisional {
            return;
        }

        let pending_claim = self.checkpoint.pending.entry(sent_at).or_default();
        advance_watermarks(&mut pending_claim.times, claim.times, WallTime::MAX);
        pending_claim.set_aside.extend(claim.set_aside);
        pending_claim.add_spans(claim.spans);
        if let Some(lines) = claim.lines {
            pending_claim.lines = Some(lines.max(pending_claim.lines.unwrap_or(0)));
        }
        let send_seqs = pending_claim.send_seqs.union(&claim.send_seqs);
        pending_claim.send_seqs = truncate_send_seqs(send_seqs, self.max_ranges, &claim.send_seqs);

        if self.checkpoint.pending.len() > MAX_PENDING_WATERMARKS {
            self.merge_closest_pending();
        }
    }

    /// Reduces the number of pending watermarks by merging one into its successor.
    ///
    /// The merged watermark has to wait for its successor's messages too, so this picks the one whose neighbours are
    /// closest in time. With send times 0, 40, 50 and 60, it merges 50 into 60.
    fn merge_closest_pending(&mut self) {
        let send_times: Vec<_> = self.checkpoint.pending.keys().copied().collect();
        let closest_triple = send_times.windows(3).min_by_key(|triple| triple[2].since(triple[0]));
        let Some(&[_, middle, successor]) = closest_triple else {
            return;
        };

        if let Some(mut claim) = self.checkpoint.pending.remove(&middle) {
            // Its delays do not apply to the later times.
            claim.set_aside.clear();
            self.add_pending_watermark(successor, claim);
        }
    }

    /// Marks `send_seqs` as processed.
    pub(crate) fn mark_processed(&mut self, send_seqs: &SeqRangeSet) {
        let needed_seqs = self.pending_watermark_seqs().union(&self.checkpoint.listed_seqs);
        let processed_seqs = self.checkpoint.processed_seqs.union(send_seqs);
        self.checkpoint.processed_seqs = truncate_send_seqs(processed_seqs, self.max_ranges, &needed_seqs);
    }

    /// Applies pending watermarks, oldest first, as long as all their messages have been processed.
    pub(crate) fn apply_ready_watermarks(&mut self, now: WallTime) {
        while let Some(oldest) = self.checkpoint.pending.first_entry() {
            let missing_seqs = oldest.get().send_seqs.difference(&self.checkpoint.processed_seqs);
            if !missing_seqs.is_empty() {
                break;
            }
            let (sent_at, claim) = oldest.remove_entry();

            // A resent batch gets a new number, so a link outage leaves numbers that are never processed. Each such gap
            // splits `processed_seqs`, which keeps only `max_ranges` ranges per run. No later watermark lists the
            // numbers below this watermark's first, so fill those gaps: if it starts at 20, then 1-7 and 10-30 become
            // 0-30.
            let earlier_seqs: SeqRangeSet = claim
                .send_seqs
                .lowest_per_epoch()
                .map(|(run, first)| (run.to_owned(), vec![(0, first)]))
                .collect();
            self.checkpoint.processed_seqs = self.checkpoint.processed_seqs.union(&earlier_seqs);

            self.apply_watermark(Some(sent_at), claim, now);
        }
    }

    /// All send sequence numbers that the pending watermarks list.
    pub(super) fn pending_watermark_seqs(&self) -> SeqRangeSet {
        let mut send_seqs = SeqRangeSet::default();
        for claim in self.checkpoint.pending.values() {
            send_seqs = send_seqs.union(&claim.send_seqs);
        }
        send_seqs
    }

    /// Returns the send sequence numbers that pending watermarks are waiting for.
    pub(super) fn missing_seqs(&self) -> SeqRangeSet {
        self.pending_watermark_seqs()
            .difference(&self.checkpoint.processed_seqs)
    }

    /// The missing send sequence numbers, and those of `runs` that come after the latest effective watermark.
    fn unreconciled_seqs(&self, runs: &[Epoch]) -> SeqRangeSet {
        let later_seqs: SeqRangeSet = runs
            .iter()
            .map(|&run| {
                let last_applied = self.checkpoint.effective_claim.send_seqs.highest(run).unwrap_or(0);
                (run.to_string(), vec![(last_applied, MAX_SEND_SEQ)])
            })
            .collect();
        later_seqs.union(&self.missing_seqs())
    }
}

/// Keeps the lowest `max_ranges` ranges of each run. If there are too many runs, keeps only those in `needed_seqs`.
fn truncate_send_seqs(
    mut send_seqs: SeqRangeSet,
    max_ranges: usize,
    needed_seqs: &SeqRangeSet,
) -> SeqRangeSet {
    let run_count = send_seqs.lowest_per_epoch().count();
    if run_count > MAX_RUNS {
        let needed_runs: Vec<_> = needed_seqs
            .lowest_per_epoch()
            .take(MAX_RUNS)
            .map(|(run, _)| run)
            .collect();
        send_seqs = send_seqs.filter_epochs(|run| needed_runs.contains(&run));
    }
    send_seqs.lowest_ranges_per_epoch(max_ranges)
}
