//! Decides when the watermarks of one feed take effect.
//!
//! A watermark stays pending until every send sequence number that it lists has been processed, by this node or by a
//! competing consumer. Only a link to a broker without end-to-end acknowledgements lists any. Competing consumers merge
//! each other's watermarks and sequence numbers, so they converge on the same watermark.
//!
//! A message is overdue if no reader has it although later watermarks keep arriving. The watermark then advances, and
//! the message is reported as lost, or as unverified if a reader with unavailable records may have written it.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use forwarder::humanize::grouped;
use forwarder::source::subscription::UNACKED_MAX;
use forwarder::wire::SEND_SEQ_MAX;
use forwarder::{Epoch, Period, Rounded, Wall};
use serde::{Deserialize, Serialize};
use spool::NumberSet;
use topology::model::Feed;

use super::message::{Claim, Times, Watermark, advance};
use super::unverified::UnverifiedRanges;
use super::{FEED_LAG_THRESHOLD, LATE_AFTER};

/// Maximum number of pending watermarks.
const WAITING_MAX: usize = 16;
/// Maximum number of runs (link starts) for which send sequence numbers are kept.
const RUNS_MAX: usize = 32;
/// A missing message is overdue once this many newer watermarks have arrived, which takes a minute. By then the broker has
/// redelivered the messages of a dead reader, and the other readers have exchanged their records.
pub(super) const OVERDUE_AFTER: u64 = 6;
/// The number of watermarks, at one per 10 s, for which a reader can keep a message.
const KEPT_FOR: u64 = UNACKED_MAX.as_secs() / 10;
/// A broker loses consecutive messages, whereas an unknown reader takes turns with the known ones. Messages count as lost
/// only if they are missing in ranges of at least this average length.
const LOST_IN_A_ROW: u64 = 4;
/// Maximum number of send sequence ranges per run that are remembered of an ongoing incident.
const MAX_INCIDENT_RANGES: usize = 16;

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
    times: Times,
    /// When the latest effective watermark was sent.
    counted_ms: Option<Wall>,
    /// The messages and the line count of that watermark.
    counted: Claim,
    /// Until this time on the sender's clock, a node with inaccessible records may have consumed messages.
    unrecorded_ms: Option<Wall>,
    /// When the latest watermark was sent.
    pub(super) told_ms: Option<Wall>,
    /// The send sequence numbers in the latest watermark. Later watermarks list the same runs.
    listed: NumberSet,
    /// The send sequence numbers that have been processed or recorded as lost.
    done: NumberSet,
    /// The pending watermarks, by send time.
    waiting: BTreeMap<Wall, Claim>,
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

/// Messages that are no longer expected to arrive.
#[derive(Debug, PartialEq)]
pub(crate) struct Overdue {
    pub(crate) send_seqs: NumberSet,
    /// When their metrics were accepted.
    pub(crate) accepted_at: Period,
    /// An estimate of their metrics.
    pub(crate) lines: u64,
    /// False if a node with inaccessible records may have written them.
    pub(crate) is_lost: bool,
}

/// The known state of a feed's readers, including this node.
#[derive(Debug)]
pub(super) struct Readers {
    /// The messages that they are working on. `None` if a reader runs 0.2.0, which does not report them.
    pub(super) in_progress: Option<NumberSet>,
    /// Whether every competing consumer responded to the last query.
    pub(super) are_all_asked: bool,
}

/// The watermarks that this node has received from one backlog of another agent.
#[derive(Debug)]
pub(super) struct FeedState {
    pub(super) feed: Feed,
    pub(super) proof: Proof,
    /// Maximum number of ranges kept per run. Ranges coalesce as the numbers from all competing consumers are merged.
    pub(super) ranges_max: usize,
}

/// Decides when the missing messages of one feed are no longer expected to arrive.
#[derive(Debug, Default)]
pub(super) struct OverdueDetector {
    /// One timer for each of the oldest pending watermarks, by send time.
    timers: BTreeMap<Wall, Stuck>,
    /// The latest overdue messages of an incident that spans several watermarks.
    ongoing_incident: NumberSet,
}

/// Measures how long none of a watermark's missing messages has turned up.
#[derive(Debug, Clone, Copy)]
struct Stuck {
    /// The timer restarts if fewer messages than this are missing.
    missing: u64,
    /// The number of watermarks that have been sent and have arrived since the timer started.
    watermarks: u64,
    /// The next watermark counts if it was sent after this time.
    after: Wall,
}

/// A pending watermark whose timer has expired.
struct ExpiredWatermark {
    sent_at: Wall,
    missing_seqs: NumberSet,
    /// An estimate of the lines in the missing messages.
    missing_lines: u64,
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

    /// Records that a reader with unavailable records may have consumed messages `until` then.
    pub(super) fn note_unrecorded(&mut self, until: Wall) {
        if self.proof.unrecorded_ms.is_none_or(|previous| previous < until) {
            self.proof.unrecorded_ms = Some(until);
        }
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

    /// Records that the watermark is passing messages from `period` for which there is no delivery record.
    pub(super) fn pass_unverified(&mut self, period: Period, lines: u64, now: Wall) {
        self.proof.gaps.unrecorded(&self.feed.sender, period, lines, now);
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
    fn count(&mut self, sent_at: Option<Wall>, mut claim: Claim, now: Wall) {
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

    /// Adds a pending watermark, or merges it into the pending watermark with the same send time.
    fn wait(&mut self, sent_at: Wall, claim: Claim) {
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
    pub(super) fn redeem(&mut self, send_seqs: &NumberSet) {
        let needed_seqs = self.wanted().union(&self.proof.listed);
        let processed_seqs = self.proof.done.union(send_seqs);
        self.proof.done = bounded(processed_seqs, self.ranges_max, &needed_seqs);
    }

    /// Applies pending watermarks, oldest first, as long as all their messages have been processed.
    pub(super) fn settle(&mut self, now: Wall) {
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
    fn wanted(&self) -> NumberSet {
        let mut send_seqs = NumberSet::default();
        for claim in self.proof.waiting.values() {
            send_seqs = send_seqs.union(&claim.send_seqs);
        }
        send_seqs
    }

    /// The `send_seqs` that may be shown over HTTP. With end-to-end acknowledgements a run authenticates the replies, so
    /// it is secret until a watermark lists it.
    pub(super) fn without_secret_runs(&self, send_seqs: &NumberSet) -> NumberSet {
        let listed_seqs = self.wanted().union(&self.proof.listed);
        send_seqs.of_epochs(|run| {
            !self.feed.is_acknowledged || listed_seqs.epochs().any(|(listed_run, _)| listed_run == run)
        })
    }

    /// The state to share with competing consumers. `None` if the feed has none.
    pub(super) fn shared_proof(&self) -> Option<Proof> {
        if self.feed.competitors.is_empty() {
            return None;
        }
        Some(Proof { done: self.without_secret_runs(&self.proof.done), ..self.proof.clone() })
    }

    /// Returns the send sequence numbers that pending watermarks are waiting for.
    pub(super) fn missing(&self) -> NumberSet {
        self.wanted().difference(&self.proof.done)
    }

    /// The missing send sequence numbers, and those of `runs` that come after the latest effective watermark.
    pub(super) fn uncounted(&self, runs: &[Epoch]) -> NumberSet {
        let later_seqs: NumberSet = runs
            .iter()
            .map(|&run| {
                let last_applied = self.proof.counted.send_seqs.highest(run).unwrap_or(0);
                (run.to_string(), vec![(last_applied, SEND_SEQ_MAX)])
            })
            .collect();
        later_seqs.union(&self.missing())
    }

    /// Whether this node needs the records or watermarks of the competing consumers. With end-to-end acknowledgements
    /// they are only a fallback, for example for a standby consumer that gets no messages.
    pub(super) fn needs_competitors(&self, now: Wall) -> bool {
        if self.feed.competitors.is_empty() {
            return false;
        }

        let is_quiet = self.proof.told_ms.is_none_or(|sent_at| now.since(sent_at) >= FEED_LAG_THRESHOLD);
        !self.feed.is_acknowledged || !self.proof.waiting.is_empty() || is_quiet
    }

    /// An unreachable competing consumer that may have the records or watermarks that this node lacks, and its error.
    fn unreachable<'a>(
        &self,
        query_errors: &'a HashMap<String, String>,
        now: Wall,
    ) -> Option<(&'a String, &'a String)> {
        let lacks_records = !self.proof.waiting.is_empty();
        let lacks_watermarks = !self.feed.is_acknowledged && !self.is_heard(now);
        if !lacks_records && !lacks_watermarks {
            return None;
        }

        self.feed.competitors.iter().find_map(|competitor| query_errors.get_key_value(competitor))
    }

    /// Returns the node that is blocking the watermark: an unreachable competing consumer, unless the sender is also
    /// silent. Otherwise returns the sender.
    pub(super) fn blocked_at<'a>(
        &'a self,
        query_errors: &'a HashMap<String, String>,
        now: Wall,
    ) -> &'a String {
        match self.unreachable(query_errors, now) {
            Some((competitor, _)) if self.is_heard(now) => competitor,
            _ => &self.feed.sender,
        }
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

    /// Explains a delay that is caused by an unreachable competing consumer or by missing messages, if there is one.
    fn describe_reconciliation_delay(
        &self,
        query_errors: &HashMap<String, String>,
        now: Wall,
    ) -> Option<String> {
        let sender = &self.feed.sender;
        if let Some((competitor, error)) = self.unreachable(query_errors, now) {
            let is_sender_silent = self.blocked_at(query_errors, now) == sender;
            let silence = if is_sender_silent {
                format!("no watermarks are arriving from {sender}, and ")
            } else {
                String::new()
            };
            return Some(format!("{silence}competing consumer {competitor} cannot be queried: {error}"));
        }

        let oldest_claim = self.proof.waiting.values().next()?;
        let missing_seqs = oldest_claim.send_seqs.difference(&self.proof.done);
        let reason = match missing_seqs.count() {
            1 => format!("the broker has not delivered a message from {sender}"),
            count => format!("the broker has not delivered {} messages from {sender}", grouped(count)),
        };
        Some(reason)
    }
}

impl OverdueDetector {
    /// Advances the timers, and gives up on the messages of `feed` that are now overdue. `average_lines` is the average
    /// size of the sender's messages.
    pub(super) fn detect_overdue(
        &mut self,
        feed: &FeedState,
        readers: &Readers,
        average_lines: u64,
        now: Wall,
    ) -> Option<Overdue> {
        let checkpoint = &feed.proof;
        let in_progress = readers.in_progress.clone().unwrap_or_default();
        self.advance_timers(checkpoint, &in_progress, now);

        // A reader that does not report its messages may still be working on them.
        let timeout_watermarks = match readers.in_progress {
            Some(_) => OVERDUE_AFTER,
            None => OVERDUE_AFTER + KEPT_FOR,
        };
        let watermark = self.newest_expired_watermark(checkpoint, timeout_watermarks, average_lines)?;

        // An unreachable consumer is still running if newer messages are missing too. Its records are worth waiting for.
        let unaccounted_seqs = feed.missing().difference(&in_progress);
        let are_others_missing = watermark.missing_seqs != unaccounted_seqs;
        if are_others_missing && !readers.are_all_asked {
            return None;
        }

        let is_lost = readers.are_all_asked
            && has_complete_records(checkpoint)
            && self.is_incident_consecutive(&unaccounted_seqs);

        self.exclude_from_timers(checkpoint, &watermark.missing_seqs);
        self.ongoing_incident = if are_others_missing {
            self.ongoing_incident.union(&watermark.missing_seqs).last(MAX_INCIDENT_RANGES)
        } else {
            NumberSet::default()
        };

        let effective_watermark = checkpoint.times.values().min().copied().unwrap_or(Wall::EPOCH);
        Some(Overdue {
            send_seqs: watermark.missing_seqs,
            accepted_at: Period::at(effective_watermark).join(Period::at(watermark.sent_at)),
            lines: watermark.missing_lines,
            is_lost,
        })
    }

    /// Advances the timer of each pending watermark, up to the first one with a message that is still `in_progress`. All
    /// other timers are discarded.
    fn advance_timers(&mut self, checkpoint: &Proof, in_progress: &NumberSet, now: Wall) {
        let previous_timers = std::mem::take(&mut self.timers);
        for (&sent_at, claim) in &checkpoint.waiting {
            let missing_seqs = claim.send_seqs.difference(&checkpoint.done);
            if !missing_seqs.intersection(in_progress).is_empty() {
                break;
            }

            // The timer restarts if a message has turned up, or if the clock was set back.
            let missing_count = missing_seqs.count();
            let mut timer = match previous_timers.get(&sent_at) {
                Some(&timer) if timer.missing <= missing_count && timer.after <= now => timer,
                _ => Stuck { missing: missing_count, watermarks: 0, after: now },
            };

            // Only a newly sent watermark advances the timer, so it stands still during an outage or behind a long queue.
            if let Some(latest_sent_at) = checkpoint.told_ms
                && latest_sent_at > timer.after
            {
                timer.watermarks += 1;
                timer.after = latest_sent_at;
            }
            self.timers.insert(sent_at, timer);
        }
    }

    /// The newest pending watermark that still has missing messages after `timeout_watermarks` newer watermarks.
    fn newest_expired_watermark(
        &self,
        checkpoint: &Proof,
        timeout_watermarks: u64,
        average_lines: u64,
    ) -> Option<ExpiredWatermark> {
        let mut newest = None;
        let mut total_lines = 0_u64;
        let mut previous_claim = &checkpoint.counted;

        for (timer, (&sent_at, claim)) in self.timers.values().zip(&checkpoint.waiting) {
            let missing_seqs = claim.send_seqs.difference(&checkpoint.done);
            let new_lines = claim.lines_in(&missing_seqs, previous_claim, average_lines);
            total_lines = total_lines.saturating_add(new_lines);
            previous_claim = claim;

            if timer.watermarks >= timeout_watermarks && !missing_seqs.is_empty() {
                // Each message has at least one line.
                let missing_lines = total_lines.max(missing_seqs.count());
                newest = Some(ExpiredWatermark { sent_at, missing_seqs, missing_lines });
            }
        }
        newest
    }

    /// Whether the messages of this incident are missing in long ranges. See [`LOST_IN_A_ROW`].
    fn is_incident_consecutive(&self, unaccounted_seqs: &NumberSet) -> bool {
        let incident = unaccounted_seqs.union(&self.ongoing_incident);
        incident.count() >= LOST_IN_A_ROW * incident.range_count() as u64
    }

    /// Stops counting `overdue_seqs` as missing. Giving up on them must not count as progress for the remaining messages.
    fn exclude_from_timers(&mut self, checkpoint: &Proof, overdue_seqs: &NumberSet) {
        let settled_seqs = checkpoint.done.union(overdue_seqs);
        for (timer, claim) in self.timers.values_mut().zip(checkpoint.waiting.values()) {
            timer.missing = claim.send_seqs.difference(&settled_seqs).count();
        }
    }
}

/// Whether the known readers have a record of everything that was consumed since the effective watermark.
fn has_complete_records(checkpoint: &Proof) -> bool {
    // Messages from before the first watermark may be older than the records.
    if checkpoint.times.is_empty() {
        return false;
    }

    match (checkpoint.counted_ms, checkpoint.unrecorded_ms) {
        (_, None) => true,
        (None, Some(_)) => false,
        (Some(sent_at), Some(unrecorded_until)) => sent_at >= unrecorded_until,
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

/// Keeps the lowest `max_ranges` ranges of each run. If there are too many runs, keeps only those in `needed_seqs`.
fn bounded(mut send_seqs: NumberSet, max_ranges: usize, needed_seqs: &NumberSet) -> NumberSet {
    let run_count = send_seqs.firsts().count();
    if run_count > RUNS_MAX {
        let needed_runs: Vec<_> = needed_seqs.firsts().take(RUNS_MAX).map(|(run, _)| run).collect();
        send_seqs = send_seqs.of_epochs(|run| needed_runs.contains(&run));
    }
    send_seqs.first(max_ranges)
}
