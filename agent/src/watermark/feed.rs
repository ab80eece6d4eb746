//! Decides when the watermarks of one feed take effect.
//!
//! A watermark received directly from an agent takes effect immediately. A watermark received through a broker stays
//! pending until every send sequence number it lists has been processed, by this node or by a competing consumer.
//! Competing consumers merge each other's watermarks and sequence numbers, so they converge on the same watermark.
//!
//! If a broker loses messages, their sequence numbers are recorded as lost and the watermark advances. They are
//! reported as unverified instead if a node with inaccessible records may have written them: a 0.1.0 node, a removed
//! node, or another instance of this node on a different host.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use forwarder::humanize::grouped;
use forwarder::source::subscription::UNACKED_MAX;
use forwarder::{Period, Reading, Rounded, Steady, Wall};
use serde::{Deserialize, Serialize};
use spool::NumberSet;
use topology::model::Feed;

use super::message::{Claim, Times, Watermark, advance};
use super::unverified::Gaps;
use super::{LATE_AFTER, Unasked};

/// Maximum number of pending watermarks.
const WAITING_MAX: usize = 16;
/// Maximum number of runs (link starts) for which send sequence numbers are kept.
const RUNS_MAX: usize = 32;
/// A watermark younger than this shows that the broker has no backlog. The value allows for clock skew.
const FRESH_WITHIN: Duration = Duration::from_secs(5 * 60);
/// Missing messages are considered lost if none of them arrives for this long. By then every node has returned its
/// unacknowledged messages to the broker.
pub(super) const LOST_AFTER: Duration = UNACKED_MAX.saturating_add(Duration::from_secs(60));

/// The state of a feed that is persisted and shared with competing consumers.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Proof {
    /// The effective watermark per origin. A rerouted origin remains until a watermark that omits it takes effect.
    times: Times,
    /// When the latest effective watermark was sent.
    counted_ms: Option<Wall>,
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
    pub(super) gaps: Gaps,
}

impl Proof {
    /// Discards the watermarks of all origins that are not in `sites`.
    pub(super) fn keep_to(&mut self, sites: &BTreeSet<String>) {
        let all = self.waiting.values_mut().map(|claim| &mut claim.times).chain([&mut self.times]);
        all.for_each(|times| times.retain(|origin, _| sites.contains(origin)));
    }
}

/// Messages that are no longer expected to arrive.
#[derive(Debug, PartialEq)]
pub(crate) struct Overdue {
    pub(crate) send_seqs: NumberSet,
    /// When their metrics were accepted.
    pub(crate) accepted_at: Period,
    /// False if a node with inaccessible records may have written them.
    pub(crate) is_lost: bool,
}

#[derive(Debug)]
pub(super) struct FeedState {
    pub(super) feed: Feed,
    proof: Proof,
    /// Maximum number of ranges kept per run. Ranges coalesce as the numbers from all competing consumers are merged.
    pub(super) ranges_max: usize,
    /// For each pending watermark, the number of missing messages and the last time there was reason to expect them.
    stuck: BTreeMap<Wall, (u64, Steady)>,
}

impl FeedState {
    pub(super) fn new(feed: Feed, proof: Proof, ranges_max: usize) -> Self {
        Self { feed, proof, ranges_max, stuck: BTreeMap::new() }
    }

    pub(super) fn proof(&self) -> &Proof {
        &self.proof
    }

    /// Returns the state to carry over when the feed is reconfigured as `next`.
    pub(super) fn into_proof(mut self, next: &Feed) -> Proof {
        if self.feed.competitors.iter().any(|competitor| !next.competitors.contains(competitor)) {
            self.note_unrecorded();
        }
        self.proof
    }

    /// Records that a node with inaccessible records is currently consuming messages.
    pub(super) fn note_unrecorded(&mut self) {
        self.proof.unrecorded_ms = self.proof.told_ms.map(|told| told + LATE_AFTER / 2);
    }

    /// The origins whose metrics may arrive on this feed. May contain duplicates.
    pub(super) fn origins(&self) -> impl Iterator<Item = &String> {
        self.feed.origins.iter().chain(self.proof.times.keys())
    }

    /// Returns the part of the state to persist.
    pub(super) fn lasting(&self, ranges_max: usize) -> Proof {
        let proof = self.proof.clone();
        Proof { done: proof.done.first(ranges_max), waiting: BTreeMap::new(), ..proof }
    }

    pub(super) fn time_of(&self, origin: &str) -> Option<Wall> {
        self.proof.times.get(origin).copied()
    }

    /// Records that the watermark is passing messages from `period` for which there is no delivery record.
    pub(super) fn pass_unverified(&mut self, period: Period, now: Wall) {
        self.proof.gaps.unrecorded(&self.feed.sender, period, now);
    }

    pub(super) fn heard(
        &mut self,
        Watermark { told_ms: told, spool_created_ms, mut claim, .. }: Watermark,
        now: Wall,
    ) {
        if let Some(own) = claim.times.get_mut(&self.feed.sender) {
            // A clock that is ahead must not hide a backlog.
            *own = *own - told.since(now);
        }
        if let Some(&earliest) = claim.times.values().min() {
            self.proof.gaps.heard(spool_created_ms, earliest, told, now);
        }
        self.note_latest(Some(told), &claim.send_seqs, now);
        self.wait(told, claim);
        self.settle(now);
    }

    /// Merges a `proof` from a competing consumer, or one that this node saved earlier.
    pub(super) fn learn(&mut self, proof: Proof, now: Wall) {
        self.proof.gaps.merge(proof.gaps);
        self.count(proof.counted_ms, proof.times, now);
        self.proof.unrecorded_ms = proof.unrecorded_ms.max(self.proof.unrecorded_ms);
        self.note_latest(proof.told_ms, &proof.listed, now);
        proof.waiting.into_iter().for_each(|(told, claim)| self.wait(told, claim));
        self.redeem(&proof.done);
        self.settle(now);
    }

    fn note_latest(&mut self, told: Option<Wall>, listed: &NumberSet, now: Wall) {
        let Proof { told_ms, listed: latest, .. } = &mut self.proof;
        if told >= Some(now).min(*told_ms) {
            (*told_ms, *latest) = (Some(now).min(told), listed.clone());
        }
    }

    /// Applies the `times` of a watermark that has taken effect. Only the latest watermark determines which former
    /// origins still have metrics on this route.
    fn count(&mut self, told: Option<Wall>, mut times: Times, now: Wall) {
        let Proof { times: known, counted_ms, .. } = &mut self.proof;
        let is_planned = |origin: &String| self.feed.origins.binary_search(origin).is_ok();
        if told < Some(now).min(*counted_ms) {
            times.retain(|origin, _| is_planned(origin));
        } else if std::mem::replace(counted_ms, told) != told {
            known.retain(|origin, _| is_planned(origin) || times.contains_key(origin));
        }
        advance(known, times, now);
    }

    /// Adds a pending watermark. If there are too many, the one with the closest predecessor and successor is merged
    /// into its successor.
    fn wait(&mut self, told: Wall, Claim { times, send_seqs }: Claim) {
        let waiting = &mut self.proof.waiting;
        let claim = waiting.entry(told).or_default();
        advance(&mut claim.times, times, Wall::MAX);
        claim.send_seqs = bounded(claim.send_seqs.union(&send_seqs), self.ranges_max, &send_seqs);
        let all = Vec::from_iter(waiting.keys().copied());
        let nearest = all.windows(3).min_by_key(|three| three[2].since(three[0]));
        if let Some(&[_, middle, next]) = nearest.filter(|_| all.len() > WAITING_MAX)
            && let Some(claim) = waiting.remove(&middle)
        {
            self.wait(next, claim);
        }
    }

    /// Marks `send_seqs` as processed.
    pub(super) fn redeem(&mut self, send_seqs: &NumberSet) {
        let needed = self.wanted().union(&self.proof.listed);
        self.proof.done = bounded(self.proof.done.union(send_seqs), self.ranges_max, &needed);
    }

    /// Applies pending watermarks, oldest first, as long as all their messages have been processed.
    pub(super) fn settle(&mut self, now: Wall) {
        while let Some(oldest) = self.proof.waiting.first_entry()
            && oldest.get().send_seqs.difference(&self.proof.done).is_empty()
        {
            let (told, Claim { times, send_seqs }) = oldest.remove_entry();
            // Each link outage leaves a gap in the sequence. Close the gaps below this watermark's first number, since
            // no later watermark lists those numbers.
            let earlier = send_seqs.firsts().map(|(run, first)| (run.to_owned(), vec![(0, first)]));
            self.proof.done = self.proof.done.union(&earlier.collect());
            self.count(Some(told), times, now);
        }
    }

    fn wanted(&self) -> NumberSet {
        self.proof.waiting.values().fold(NumberSet::default(), |all, claim| all.union(&claim.send_seqs))
    }

    /// Returns the send sequence numbers that pending watermarks are waiting for.
    pub(super) fn missing(&self) -> NumberSet {
        self.wanted().difference(&self.proof.done)
    }

    /// Whether the number of missing messages keeps growing across the pending watermarks, as it does when an unknown
    /// subscriber consumes part of the queue.
    pub(super) fn keeps_missing(&self) -> bool {
        let Proof { done, waiting, .. } = &self.proof;
        let counts = Vec::from_iter(waiting.values().map(|claim| claim.send_seqs.difference(done).count()));
        counts.windows(2).filter(|two| two[0] < two[1]).count() > WAITING_MAX / 2
    }

    /// Returns the messages that have been missing for [`LOST_AFTER`] even though the broker had no backlog and all
    /// competing consumers responded.
    pub(super) fn overdue(&mut self, are_all_asked: bool, now: Reading) -> Option<Overdue> {
        let Proof { times, counted_ms, unrecorded_ms, told_ms, done, waiting, .. } = &self.proof;
        let earlier = std::mem::take(&mut self.stuck);
        if !are_all_asked || told_ms.is_none_or(|told| now.wall.since(told) >= FRESH_WITHIN) {
            return None;
        }
        let mut overdue = None;
        for (&told, claim) in waiting {
            let send_seqs = claim.send_seqs.difference(done);
            let unchanged = earlier.get(&told).filter(|(count, _)| *count <= send_seqs.count());
            let (_, since) =
                *self.stuck.entry(told).or_insert(*unchanged.unwrap_or(&(send_seqs.count(), now.steady())));
            if now.steady().since(since) >= LOST_AFTER && !send_seqs.is_empty() {
                let first = times.values().min();
                let is_lost = first.is_some() && counted_ms > unrecorded_ms;
                let accepted_at = Period::at(*first.unwrap_or(&Wall::EPOCH)).join(Period::at(told));
                overdue = Some(Overdue { send_seqs, accepted_at, is_lost });
            }
        }
        // Giving up on these messages must not count as progress for the remaining ones.
        let given_up = done.union(&overdue.as_ref()?.send_seqs);
        for ((count, _), claim) in self.stuck.values_mut().zip(waiting.values()) {
            *count = claim.send_seqs.difference(&given_up).count();
        }
        overdue
    }

    /// Returns the node that is blocking the watermark: an unreachable competing consumer, unless the sender is also
    /// silent. Otherwise returns the sender.
    pub(super) fn blocked_at(&self, unasked: &HashMap<String, Unasked>, now: Wall) -> &String {
        self.feed
            .competitors
            .iter()
            .find(|competitor| self.is_heard(now) && unasked.contains_key(*competitor))
            .unwrap_or(&self.feed.sender)
    }

    /// Whether watermarks are arriving on this feed.
    pub(super) fn is_heard(&self, now: Wall) -> bool {
        self.proof.told_ms.is_some_and(|told| now.since(told) < LATE_AFTER)
    }

    /// Explains why the watermark of `origin` is late or unknown.
    pub(super) fn waits_for(&self, origin: &str, unasked: &HashMap<String, Unasked>, now: Wall) -> String {
        let sender = &self.feed.sender;
        let missing =
            self.proof.waiting.values().next().map(|it| it.send_seqs.difference(&self.proof.done).count());
        let age = self.proof.told_ms.map(|told| now.since(told));
        match (
            self.feed.competitors.iter().find_map(|competitor| unasked.get_key_value(competitor)),
            missing,
            age,
        ) {
            (Some((competitor, Unasked { why, .. })), ..) => {
                let is_silent = self.blocked_at(unasked, now) == sender;
                let silence = if is_silent {
                    format!("no watermarks are arriving from {sender}, and ")
                } else {
                    String::new()
                };
                format!("{silence}competing consumer {competitor} cannot be queried: {why}")
            }
            _ if self.keeps_missing() => format!(
                "messages from {sender} keep going missing; if a consumer runs on several hosts, give each a unique name"
            ),
            (_, Some(1), _) => format!("the broker has not delivered a message from {sender}"),
            (_, Some(missing), _) => {
                format!("the broker has not delivered {} messages from {sender}", grouped(missing))
            }
            (.., None) => format!("no watermark received from {sender}; releases before 0.2.0 send none"),
            (.., Some(age)) if age >= LATE_AFTER / 2 => {
                format!("no watermark received from {sender} for {}", Rounded(age))
            }
            _ if self.time_of(origin).is_none() => format!("the watermark is also unknown at {sender}"),
            _ => format!("its metrics have not left {sender} yet"),
        }
    }
}

/// Keeps the lowest `ranges_max` ranges of each run. If there are too many runs, keeps only those in `needed`.
fn bounded(send_seqs: NumberSet, ranges_max: usize, needed: &NumberSet) -> NumberSet {
    if send_seqs.firsts().count() <= RUNS_MAX {
        return send_seqs.first(ranges_max);
    }
    send_seqs.of_epochs(|run| needed.firsts().take(RUNS_MAX).any(|(it, _)| it == run)).first(ranges_max)
}
