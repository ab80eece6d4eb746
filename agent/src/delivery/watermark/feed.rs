//! Tracks the watermarks of one feed.
//!
//! A watermark normally takes effect when it arrives. One that lists send sequence numbers stays pending until
//! `reconcile` has accounted for them all.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use forwarder::{Rounded, Wall};
use serde::{Deserialize, Serialize};
use spool::NumberSet;
use topology::model::Feed;

use super::message::{Claim, Times, Watermark, advance};
use super::unverified::UnverifiedRanges;
use super::{FEED_LAG_THRESHOLD, LATE_AFTER};

/// Identifies a feed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FeedKey {
    pub(crate) sender: String,
    pub(crate) backlog: String,
}

impl FeedKey {
    pub(crate) fn new(sender: &str, backlog: &str) -> Self {
        Self { sender: sender.to_owned(), backlog: backlog.to_owned() }
    }
}

/// The state of a feed that is persisted and shared with competing consumers.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Proof {
    /// The effective watermark per origin. A rerouted origin remains until a watermark that omits it takes effect.
    pub(super) times: Times,
    /// When the latest effective watermark was sent.
    pub(super) counted_ms: Option<Wall>,
    /// The messages and the line count of that watermark.
    pub(super) counted: Claim,
    /// Until this time on the sender's clock, a node with inaccessible records may have consumed messages.
    pub(super) unrecorded_ms: Option<Wall>,
    /// When the latest watermark was sent.
    pub(super) told_ms: Option<Wall>,
    /// The send sequence numbers in the latest watermark. Later watermarks list the same runs.
    pub(super) listed: NumberSet,
    /// The send sequence numbers that have been processed or recorded as lost.
    pub(super) done: NumberSet,
    /// The pending watermarks, by send time.
    pub(super) waiting: BTreeMap<Wall, Claim>,
    pub(super) gaps: UnverifiedRanges,
}

impl Proof {
    /// Discards the watermarks of all origins that are not in `sites`.
    pub(super) fn keep_to(&mut self, sites: &BTreeSet<String>) {
        self.times.retain(|origin, _| sites.contains(origin));
        for claim in self.waiting.values_mut() {
            claim.times.retain(|origin, _| sites.contains(origin));
        }
    }
}

/// The watermarks that this node has received from one backlog of another agent.
#[derive(Debug)]
pub(super) struct FeedState {
    pub(super) feed: Feed,
    pub(super) proof: Proof,
    /// Maximum number of ranges kept per run. Ranges coalesce as the numbers from all competing consumers are merged.
    pub(super) ranges_max: usize,
}

impl FeedState {
    pub(super) fn new(feed: Feed, checkpoint: Proof, max_ranges: usize) -> Self {
        Self { feed, proof: checkpoint, ranges_max: max_ranges }
    }

    /// Returns the state to carry over when the feed is reconfigured as `new_config`.
    pub(super) fn into_proof(mut self, new_config: &Feed) -> Proof {
        // A competing consumer that is removed takes its records with it.
        let loses_competitor =
            self.feed.competitors.iter().any(|name| !new_config.competitors.contains(name));
        if loses_competitor && let Some(sent_at) = self.proof.told_ms {
            self.note_unrecorded(sent_at + FEED_LAG_THRESHOLD);
        }
        self.proof
    }

    /// The origins whose metrics may arrive on this feed. May contain duplicates.
    pub(super) fn origins(&self) -> impl Iterator<Item = &String> {
        self.feed.origins.iter().chain(self.proof.times.keys())
    }

    /// Returns the part of the state to persist.
    pub(super) fn lasting(&self, max_ranges: usize) -> Proof {
        let mut checkpoint = self.proof.clone();
        checkpoint.done = checkpoint.done.first(max_ranges);

        // The next watermark lists the pending messages again, unless the sender has switched to acknowledgements.
        if !self.feed.is_acknowledged && !checkpoint.listed.is_empty() {
            checkpoint.waiting.clear();
        }
        checkpoint
    }

    /// The effective watermark of `origin`, if it is known.
    pub(super) fn time_of(&self, origin: &str) -> Option<Wall> {
        self.proof.times.get(origin).copied()
    }

    /// Processes a `watermark` from the feed's sender.
    pub(super) fn heard(&mut self, watermark: Watermark, now: Wall) {
        let sent_at = watermark.told_ms;
        let mut claim = watermark.claim;

        // A clock that is ahead must not hide a backlog.
        if let Some(sender_watermark) = claim.times.get_mut(&self.feed.sender) {
            let clock_lead = sent_at.since(now);
            *sender_watermark = *sender_watermark - clock_lead;
        }

        if let Some(&lowest_watermark) = claim.times.values().min() {
            self.proof.gaps.heard(watermark.spool_created_ms, lowest_watermark, sent_at, now);
        }
        self.proof.gaps.report(watermark.unverified);
        self.note_latest(Some(sent_at), &claim.send_seqs, now);

        // The watermark takes effect at once, unless it or an earlier one lists unprocessed messages.
        self.wait(sent_at, claim);
        self.settle(now);
    }

    /// Merges a `checkpoint` from a competing consumer, or one that this node saved earlier.
    pub(super) fn learn(&mut self, checkpoint: Proof, now: Wall) {
        self.proof.gaps.merge(checkpoint.gaps);

        let effective_claim = Claim { times: checkpoint.times, ..checkpoint.counted };
        self.count(checkpoint.counted_ms, effective_claim, now);

        if let Some(until) = checkpoint.unrecorded_ms {
            self.note_unrecorded(until);
        }
        self.note_latest(checkpoint.told_ms, &checkpoint.listed, now);

        for (sent_at, claim) in checkpoint.waiting {
            self.wait(sent_at, claim);
        }
        self.redeem(&checkpoint.done);
        self.settle(now);
    }

    /// Records the send time and the messages of a watermark, unless a later watermark is known.
    fn note_latest(&mut self, sent_at: Option<Wall>, listed_seqs: &NumberSet, now: Wall) {
        if is_latest_send_time(sent_at, self.proof.told_ms, now) {
            self.proof.told_ms = sent_at.map(|time| time.min(now));
            self.proof.listed = listed_seqs.clone();
        }
    }

    /// Applies a watermark that has taken effect.
    pub(super) fn count(&mut self, sent_at: Option<Wall>, mut claim: Claim, now: Wall) {
        let mut watermarks = std::mem::take(&mut claim.times);
        let checkpoint = &mut self.proof;
        let is_planned = |origin: &String| self.feed.origins.binary_search(origin).is_ok();

        // Only the latest watermark determines which former origins still have metrics on this route.
        if !is_latest_send_time(sent_at, checkpoint.counted_ms, now) {
            watermarks.retain(|origin, _| is_planned(origin));
        } else if sent_at != checkpoint.counted_ms {
            // The parts of a split watermark share one send time, so they do not remove each other's origins.
            checkpoint.times.retain(|origin, _| is_planned(origin) || watermarks.contains_key(origin));
            checkpoint.counted_ms = sent_at;
            checkpoint.counted = claim;
        }

        advance(&mut checkpoint.times, watermarks, now);
    }

    /// Whether watermarks are arriving on this feed.
    pub(super) fn is_heard(&self, now: Wall) -> bool {
        self.proof.told_ms.is_some_and(|sent_at| now.since(sent_at) < LATE_AFTER)
    }

    /// Explains why the watermark of `origin` is late or unknown.
    pub(super) fn waits_for(
        &self,
        origin: &str,
        query_errors: &HashMap<String, String>,
        now: Wall,
    ) -> String {
        if let Some(reason) = self.describe_reconciliation_delay(query_errors, now) {
            return reason;
        }

        let sender = &self.feed.sender;
        let Some(sent_at) = self.proof.told_ms else {
            return format!("no watermark received from {sender}; releases before 0.2.0 send none");
        };

        let age = now.since(sent_at);
        if age >= FEED_LAG_THRESHOLD {
            format!("no watermark received from {sender} for {}", Rounded(age))
        } else if self.time_of(origin).is_none() {
            format!("the watermark is also unknown at {sender}")
        } else if self.feed.is_acknowledged {
            format!("its metrics are queued or unacknowledged at {sender}")
        } else {
            format!("its metrics have not left {sender} yet")
        }
    }
}

/// Whether a watermark is at least as recent as the previous one. `None` stands for no watermark.
fn is_latest_send_time(sent_at: Option<Wall>, previous_sent_at: Option<Wall>, now: Wall) -> bool {
    match (sent_at, previous_sent_at) {
        (_, None) => true,
        (None, Some(_)) => false,
        // Cap the time at `now`, so that a clock that was ahead cannot block later watermarks.
        (Some(new), Some(previous)) => new >= previous.min(now),
    }
}
