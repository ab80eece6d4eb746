//! Tracks the watermarks of one feed.
//!
//! A watermark normally takes effect when it arrives. One that lists send sequence numbers stays pending until
//! `reconcile` has accounted for them all.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use forwarder::{ClockOffset, WallTime};
use serde::{Deserialize, Serialize};
use spool::SeqRangeSet;
use topology::model::InboundFeed;

use super::message::{OriginWatermarks, WatermarkClaim, WatermarkMessage, advance_watermarks};
use super::outlook::DatedOutlook;
use super::unverified::FeedUnverifiedRanges;
use crate::timeouts::{FEED_LAG_THRESHOLD, LATE_THRESHOLD};

/// The longest `every` plus the longest `wait` of an aggregate.
const MAX_AGGREGATION_DELAY: Duration = Duration::from_secs(2 * 24 * 3600);

/// Identifies a feed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct InboundFeedKey {
    /// The agent that sends the feed.
    pub sender: String,
    pub(crate) backlog: String,
}

impl InboundFeedKey {
    /// The key of the feed that carries `backlog` from the agent `sender`.
    pub fn new(sender: &str, backlog: &str) -> Self {
        Self { sender: sender.to_owned(), backlog: backlog.to_owned() }
    }
}

/// Checkpoints by sender and backlog.
pub(super) type FeedCheckpoints = BTreeMap<String, BTreeMap<String, FeedWatermarkCheckpoint>>;

/// The state of a feed that is persisted and shared with competing consumers.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct FeedWatermarkCheckpoint {
    /// The effective watermark per origin. A rerouted origin remains until a watermark that omits it takes effect.
    #[serde(rename = "times")]
    pub(super) watermarks: OriginWatermarks,
    /// When the latest effective watermark was sent.
    #[serde(rename = "counted_ms")]
    pub(super) effective_sent_at: Option<WallTime>,
    /// The messages and the line count of that watermark.
    #[serde(rename = "counted")]
    pub(super) effective_claim: WatermarkClaim,
    /// Until this time on the sender's clock, a node with inaccessible records may have consumed messages.
    #[serde(rename = "unrecorded_ms")]
    pub(super) unrecorded_until: Option<WallTime>,
    /// When the latest watermark was sent.
    #[serde(rename = "told_ms")]
    pub(super) latest_sent_at: Option<WallTime>,
    /// The send sequence numbers in the latest watermark. Later watermarks list the same runs.
    #[serde(rename = "listed")]
    pub(super) listed_seqs: SeqRangeSet,
    /// The send sequence numbers that have been processed or recorded as lost.
    #[serde(rename = "done")]
    pub(super) processed_seqs: SeqRangeSet,
    /// The pending watermarks, by send time.
    #[serde(rename = "waiting")]
    pub(super) pending: BTreeMap<WallTime, WatermarkClaim>,
    #[serde(rename = "gaps")]
    pub(super) unverified: FeedUnverifiedRanges,
    /// The sender's latest outlook.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) outlook: Option<DatedOutlook>,
    /// The latest outlook of each site behind the sender.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) relayed_outlooks: BTreeMap<String, DatedOutlook>,
}

impl FeedWatermarkCheckpoint {
    /// Discards the watermarks of all origins that are not in `sites`.
    pub(super) fn retain_origins(&mut self, sites: &BTreeSet<String>) {
        self.watermarks.retain(|origin, _| sites.contains(origin));
        for claim in self.pending.values_mut() {
            claim.times.retain(|origin, _| sites.contains(origin));
        }
    }
}

/// The watermarks that this node has received from one backlog of another agent.
#[derive(Debug)]
pub(super) struct FeedWatermarkState {
    pub(super) config: InboundFeed,
    pub(super) checkpoint: FeedWatermarkCheckpoint,
    /// Maximum number of ranges kept per run. Ranges coalesce as the numbers from all competing consumers are merged.
    pub(super) max_ranges: usize,
    /// The time that the sender last claimed for each origin, even if it is before the effective watermark.
    pub(super) latest_claims: OriginWatermarks,
    /// When an update last read the effective watermarks, and their values then.
    pub(super) last_read: Option<(WallTime, OriginWatermarks)>,
    /// The origins whose clocks are behind the sender's, with their offsets.
    pub(super) slow_origins: BTreeMap<String, ClockOffset>,
    /// The undelivered lines of the replays that the sender last reported.
    pub(super) replay_lines: u64,
}

impl FeedWatermarkState {
    pub(super) fn new(config: InboundFeed, checkpoint: FeedWatermarkCheckpoint, max_ranges: usize) -> Self {
        Self {
            config,
            checkpoint,
            max_ranges,
            latest_claims: OriginWatermarks::new(),
            last_read: None,
            slow_origins: BTreeMap::new(),
            replay_lines: 0,
        }
    }

    /// Returns the state to carry over when the feed is reconfigured as `new_config`.
    pub(super) fn into_checkpoint(mut self, new_config: &InboundFeed) -> FeedWatermarkCheckpoint {
        // A competing consumer that is removed takes its records with it.
        let loses_competitor = self
            .config
            .competing_consumers
            .iter()
            .any(|name| !new_config.competing_consumers.contains(name));
        if loses_competitor && let Some(sent_at) = self.checkpoint.latest_sent_at {
            self.mark_records_unavailable(sent_at + FEED_LAG_THRESHOLD);
        }

        self.checkpoint
            .relayed_outlooks
            .retain(|origin, _| new_config.origins.binary_search(origin).is_ok());
        self.checkpoint
    }

    /// The origins whose metrics may arrive on this feed. May contain duplicates.
    pub(super) fn origins(&self) -> impl Iterator<Item = &String> {
        self.config.origins.iter().chain(self.checkpoint.watermarks.keys())
    }

    /// Whether the sender may report on `origin`. If the broker verifies senders, that is only an agent that this feed
    /// carries. A former origin stays for as long as the sender keeps listing it.
    pub(super) fn may_speak_for(&self, origin: &String) -> bool {
        !self.config.is_verified
            || self.config.origins.binary_search(origin).is_ok()
            || self.checkpoint.watermarks.contains_key(origin)
    }

    /// Removes what a `watermark` says about agents that its sender may not speak for.
    pub(super) fn remove_foreign_origins(&self, watermark: &mut WatermarkMessage) {
        let claim = &mut watermark.claim;
        claim.times.retain(|origin, _| self.may_speak_for(origin));
        claim
            .set_aside
            .retain(|origin, delay| self.may_speak_for(origin) && self.may_speak_for(&delay.node));
        watermark.unverified.take_if(|range| !self.may_speak_for(&range.node));
    }

    /// Returns the part of the state to persist.
    pub(super) fn checkpoint_for_file(&self, max_ranges: usize) -> FeedWatermarkCheckpoint {
        let mut checkpoint = self.checkpoint.clone();
        checkpoint.processed_seqs = checkpoint.processed_seqs.lowest_ranges_per_epoch(max_ranges);

        // The next watermark lists the pending messages again, unless the sender has switched to acknowledgements.
        if !self.config.has_end_to_end_acks && !checkpoint.listed_seqs.is_empty() {
            checkpoint.pending.clear();
        }
        checkpoint
    }

    /// The effective watermark of `origin`, if it is known.
    pub(super) fn effective_watermark(&self, origin: &str) -> Option<WallTime> {
        self.checkpoint.watermarks.get(origin).copied()
    }

    /// Records the `outlook` of `origin`, unless a later one is known.
    pub(super) fn record_outlook(&mut self, origin: &String, outlook: DatedOutlook, now: WallTime) {
        let checkpoint = &mut self.checkpoint;
        if *origin == self.config.sender {
            checkpoint.outlook = Some(outlook.or_later(checkpoint.outlook, now));
        } else if self.config.origins.binary_search(origin).is_ok() {
            let previous = checkpoint.relayed_outlooks.get(origin).copied();
            checkpoint
                .relayed_outlooks
                .insert(origin.clone(), outlook.or_later(previous, now));
        }
    }

    /// The latest outlook of each origin, unless the sender has stopped reporting on it.
    pub(super) fn outlooks(&self) -> impl Iterator<Item = (&String, &DatedOutlook)> {
        let sender_outlook = self.checkpoint.outlook.as_ref();
        let latest_report = sender_outlook.map(|outlook| outlook.reported_ms).unwrap_or_default();

        let relayed_outlooks = self.checkpoint.relayed_outlooks.iter();
        relayed_outlooks
            .filter(move |(_, outlook)| latest_report.since(outlook.reported_ms) < LATE_THRESHOLD)
            .chain(sender_outlook.map(|outlook| (&self.config.sender, outlook)))
    }

    /// Processes a `watermark` from the feed's sender.
    pub(super) fn on_watermark(&mut self, watermark: WatermarkMessage, now: WallTime) {
        let sent_at = watermark.sent_at;
        let mut claim = watermark.claim;

        // The sender's own watermark is on the sender's clock. If that clock is 5 minutes ahead, a backlog that is 5
        // minutes old would look up to date here, so subtract the lead.
        if let Some(sender_watermark) = claim.times.get_mut(&self.config.sender) {
            let clock_lead = sent_at.since(now);
            *sender_watermark = *sender_watermark - clock_lead;
        }

        self.latest_claims
            .retain(|origin, _| self.config.origins.binary_search(origin).is_ok());
        self.latest_claims.extend(claim.times.clone());
        self.slow_origins = watermark.slow_origins_ms;

        // The watermark does not wait for open aggregation buckets, but they would be lost with the sender's spool.
        let aggregation_seconds = std::mem::take(&mut claim.aggregation_seconds).remove(&self.config.sender);
        let aggregation_delay =
            Duration::from_secs(aggregation_seconds.unwrap_or(0)).min(MAX_AGGREGATION_DELAY);
        if let Some(&lowest_watermark) = claim.times.values().min() {
            self.checkpoint.unverified.track_sender_spool(
                watermark.spool_created_ms,
                lowest_watermark - aggregation_delay,
                watermark.is_drained,
                sent_at,
                now,
            );
        }
        self.checkpoint.unverified.add_reported_range(watermark.unverified);
        self.record_latest_watermark(Some(sent_at), &claim.send_seqs, now);

        // The watermark takes effect at once, unless it or an earlier one lists unprocessed messages.
        self.add_pending_watermark(sent_at, claim);
        self.mark_processed(&watermark.acknowledged);
        self.apply_ready_watermarks(now);
    }

    /// Merges a `checkpoint` from a competing consumer, or one that this node saved earlier.
    pub(super) fn merge_checkpoint(&mut self, checkpoint: FeedWatermarkCheckpoint, now: WallTime) {
        self.checkpoint.unverified.merge(checkpoint.unverified);
        let sender_outlook = checkpoint
            .outlook
            .map(|outlook| (self.config.sender.clone(), outlook));
        for (origin, outlook) in checkpoint.relayed_outlooks.into_iter().chain(sender_outlook) {
            self.record_outlook(&origin, outlook, now);
        }

        // A competitor with a later watermark has received a later claim.
        self.latest_claims
            .retain(|origin, _| checkpoint.watermarks.get(origin) <= self.checkpoint.watermarks.get(origin));

        let effective_claim = WatermarkClaim { times: checkpoint.watermarks, ..checkpoint.effective_claim };
        self.apply_watermark(checkpoint.effective_sent_at, effective_claim, now);

        if let Some(until) = checkpoint.unrecorded_until {
            self.mark_records_unavailable(until);
        }
        self.record_latest_watermark(checkpoint.latest_sent_at, &checkpoint.listed_seqs, now);

        for (sent_at, claim) in checkpoint.pending {
            self.add_pending_watermark(sent_at, claim);
        }
        self.mark_processed(&checkpoint.processed_seqs);
        self.apply_ready_watermarks(now);
    }

    /// Records the send time and the messages of a watermark, unless a later watermark is known.
    fn record_latest_watermark(
        &mut self,
        sent_at: Option<WallTime>,
        listed_seqs: &SeqRangeSet,
        now: WallTime,
    ) {
        if is_latest_send_time(sent_at, self.checkpoint.latest_sent_at, now) {
            self.checkpoint.latest_sent_at = sent_at.map(|time| time.min(now));
            self.checkpoint.listed_seqs = listed_seqs.clone();
        }
    }

    /// Applies a watermark that has taken effect.
    pub(super) fn apply_watermark(
        &mut self,
        sent_at: Option<WallTime>,
        mut claim: WatermarkClaim,
        now: WallTime,
    ) {
        let mut watermarks = std::mem::take(&mut claim.times);
        let checkpoint = &mut self.checkpoint;
        let is_planned = |origin: &String| self.config.origins.binary_search(origin).is_ok();

        // Only the latest watermark determines which former origins still have metrics on this route.
        let is_latest = is_latest_send_time(sent_at, checkpoint.effective_sent_at, now);
        let is_new = sent_at != checkpoint.effective_sent_at;
        // A restored checkpoint has all origins, even if only some parts of its last watermark had arrived.
        let is_first = checkpoint.effective_sent_at.is_none();
        watermarks.retain(|origin, _| is_planned(origin) || is_first || (is_latest && claim.covers(origin)));

        // A part removes only the origins that it covers.
        if is_latest {
            checkpoint.watermarks.retain(|origin, _| {
                is_planned(origin) || watermarks.contains_key(origin) || !claim.covers(origin)
            });
            if !is_new {
                claim.add_spans(std::mem::take(&mut checkpoint.effective_claim.spans));
                claim.set_aside.append(&mut checkpoint.effective_claim.set_aside);
            }

            checkpoint.effective_sent_at = sent_at;
            checkpoint.effective_claim = claim;
        }

        advance_watermarks(&mut checkpoint.watermarks, watermarks, now);
    }
}

/// Whether a watermark is at least as recent as the previous one. `None` stands for no watermark.
fn is_latest_send_time(sent_at: Option<WallTime>, previous_sent_at: Option<WallTime>, now: WallTime) -> bool {
    match (sent_at, previous_sent_at) {
        (_, None) => true,
        (None, Some(_)) => false,
        // Cap the time at `now`, so that a clock that was ahead cannot block later watermarks.
        (Some(new), Some(previous)) => new >= previous.min(now),
    }
}
