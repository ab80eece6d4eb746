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

use super::LATE_AFTER;
use super::message::{Claim, Times, Watermark, advance};
use super::unverified::UnverifiedRanges;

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
/// only if they are missing in runs of at least this average length.
const LOST_IN_A_ROW: u64 = 4;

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
    pub(super) are_all_asked: bool,
}

#[derive(Debug)]
pub(super) struct FeedState {
    pub(super) feed: Feed,
    proof: Proof,
    /// Maximum number of ranges kept per run. Ranges coalesce as the numbers from all competing consumers are merged.
    pub(super) ranges_max: usize,
    /// By the send time of the pending watermark.
    stuck: BTreeMap<Wall, Stuck>,
    /// The latest overdue messages of an incident that spans several watermarks.
    given_up: NumberSet,
}

/// Measures how long none of a watermark's missing messages has turned up.
#[derive(Debug, Clone, Copy)]
struct Stuck {
    missing: u64,
    /// The number of watermarks that have been sent and have arrived since then.
    watermarks: u64,
    /// The next watermark counts if it was sent after this time.
    after: Wall,
}

impl FeedState {
    pub(super) fn new(feed: Feed, proof: Proof, ranges_max: usize) -> Self {
        Self { feed, proof, ranges_max, stuck: BTreeMap::new(), given_up: NumberSet::default() }
    }

    pub(super) fn proof(&self) -> &Proof {
        &self.proof
    }

    /// Returns the state to carry over when the feed is reconfigured as `next`.
    pub(super) fn into_proof(mut self, next: &Feed) -> Proof {
        if self.feed.competitors.iter().any(|competitor| !next.competitors.contains(competitor)) {
            self.note_unrecorded(self.proof.told_ms.map(|told| told + LATE_AFTER / 2));
        }
        self.proof
    }

    /// Records that a reader with unavailable records may have consumed messages `until` then.
    pub(super) fn note_unrecorded(&mut self, until: Option<Wall>) {
        self.proof.unrecorded_ms = until.max(self.proof.unrecorded_ms);
    }

    /// The origins whose metrics may arrive on this feed. May contain duplicates.
    pub(super) fn origins(&self) -> impl Iterator<Item = &String> {
        self.feed.origins.iter().chain(self.proof.times.keys())
    }

    /// Returns the part of the state to persist.
    pub(super) fn lasting(&self, ranges_max: usize) -> Proof {
        let mut proof = self.proof.clone();
        // The next watermark lists the pending messages again, unless the sender has switched to acknowledgements.
        if !self.feed.is_acknowledged && !proof.listed.is_empty() {
            proof.waiting.clear();
        }
        Proof { done: proof.done.first(ranges_max), ..proof }
    }

    pub(super) fn time_of(&self, origin: &str) -> Option<Wall> {
        self.proof.times.get(origin).copied()
    }

    /// Records that the watermark is passing messages from `period` for which there is no delivery record.
    pub(super) fn pass_unverified(&mut self, period: Period, lines: u64, now: Wall) {
        self.proof.gaps.unrecorded(&self.feed.sender, period, lines, now);
    }

    pub(super) fn heard(
        &mut self,
        Watermark { told_ms: told, spool_created_ms, unverified, mut claim, .. }: Watermark,
        now: Wall,
    ) {
        if let Some(own) = claim.times.get_mut(&self.feed.sender) {
            // A clock that is ahead must not hide a backlog.
            *own = *own - told.since(now);
        }
        if let Some(&earliest) = claim.times.values().min() {
            self.proof.gaps.heard(spool_created_ms, earliest, told, now);
        }
        self.proof.gaps.report(unverified);
        self.note_latest(Some(told), &claim.send_seqs, now);
        self.wait(told, claim);
        self.settle(now);
    }

    /// Merges a `proof` from a competing consumer, or one that this node saved earlier.
    pub(super) fn learn(&mut self, proof: Proof, now: Wall) {
        self.proof.gaps.merge(proof.gaps);
        self.count(proof.counted_ms, Claim { times: proof.times, ..proof.counted }, now);
        self.note_unrecorded(proof.unrecorded_ms);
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

    /// Applies a watermark that has taken effect. Only the latest watermark determines which former
    /// origins still have metrics on this route.
    fn count(&mut self, told: Option<Wall>, mut claim: Claim, now: Wall) {
        let mut times = std::mem::take(&mut claim.times);
        let Proof { times: known, counted_ms, counted, .. } = &mut self.proof;
        let is_planned = |origin: &String| self.feed.origins.binary_search(origin).is_ok();
        if told < Some(now).min(*counted_ms) {
            times.retain(|origin, _| is_planned(origin));
        } else if std::mem::replace(counted_ms, told) != told {
            known.retain(|origin, _| is_planned(origin) || times.contains_key(origin));
            *counted = claim;
        }
        advance(known, times, now);
    }

    /// Adds a pending watermark. If there are too many, the one with the closest predecessor and successor is merged
    /// into its successor.
    fn wait(&mut self, told: Wall, Claim { times, send_seqs, lines }: Claim) {
        let waiting = &mut self.proof.waiting;
        let claim = waiting.entry(told).or_default();
        advance(&mut claim.times, times, Wall::MAX);
        claim.lines = claim.lines.max(lines);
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
            let (told, claim) = oldest.remove_entry();
            // Each link outage leaves a gap in the sequence. Close the gaps below this watermark's first number, since
            // no later watermark lists those numbers.
            let earlier = claim.send_seqs.firsts().map(|(run, first)| (run.to_owned(), vec![(0, first)]));
            self.proof.done = self.proof.done.union(&earlier.collect());
            self.count(Some(told), claim, now);
        }
    }

    fn wanted(&self) -> NumberSet {
        self.proof.waiting.values().fold(NumberSet::default(), |all, claim| all.union(&claim.send_seqs))
    }

    /// The `send_seqs` that may be shown over HTTP. With end-to-end acknowledgements a run authenticates the replies, so
    /// it is secret until a watermark lists it.
    pub(super) fn without_secret_runs(&self, send_seqs: &NumberSet) -> NumberSet {
        let listed = self.wanted().union(&self.proof.listed);
        send_seqs
            .of_epochs(|run| !self.feed.is_acknowledged || listed.epochs().any(|(other, _)| other == run))
    }

    /// The state to share with competing consumers.
    pub(super) fn shared_proof(&self) -> Proof {
        Proof { done: self.without_secret_runs(&self.proof.done), ..self.proof.clone() }
    }

    /// Returns the send sequence numbers that pending watermarks are waiting for.
    pub(super) fn missing(&self) -> NumberSet {
        self.wanted().difference(&self.proof.done)
    }

    /// The numbers of `runs` that come after the latest effective watermark.
    pub(super) fn uncounted(&self, runs: &[Epoch]) -> NumberSet {
        let rest = |&run: &Epoch| {
            (run.to_string(), vec![(self.proof.counted.send_seqs.highest(run).unwrap_or(0), SEND_SEQ_MAX)])
        };
        NumberSet::from_iter(runs.iter().map(rest)).union(&self.missing())
    }

    /// Whether this node needs the records or watermarks of the competing consumers. With end-to-end acknowledgements
    /// they are only a fallback, for example for a standby consumer that gets no messages.
    pub(super) fn needs_competitors(&self, now: Wall) -> bool {
        let is_quiet = self.proof.told_ms.is_none_or(|told| now.since(told) >= LATE_AFTER / 2);
        !self.feed.is_acknowledged || !self.proof.waiting.is_empty() || is_quiet
    }

    /// Returns the overdue messages. `usual_lines` is the average size of the sender's messages.
    pub(super) fn overdue(&mut self, readers: &Readers, usual_lines: u64, now: Wall) -> Option<Overdue> {
        let Proof { times, counted, counted_ms, unrecorded_ms, told_ms, done, waiting, .. } = &self.proof;
        let in_progress = readers.in_progress.clone().unwrap_or_default();
        let patience = OVERDUE_AFTER + if readers.in_progress.is_none() { KEPT_FOR } else { 0 };
        let unaccounted = self.missing().difference(&in_progress);
        let incident = unaccounted.union(&self.given_up);
        let earlier = std::mem::take(&mut self.stuck);
        let (mut overdue, mut lines, mut previous) = (None, 0_u64, counted);
        for (&told, claim) in waiting {
            let send_seqs = claim.send_seqs.difference(done);
            if !send_seqs.intersection(&in_progress).is_empty() {
                break;
            }
            lines = lines.saturating_add(claim.lines_in(
                &send_seqs,
                std::mem::replace(&mut previous, claim),
                usual_lines,
            ));
            let unchanged =
                earlier.get(&told).copied().filter(|it| it.missing <= send_seqs.count() && it.after <= now);
            let stuck = self.stuck.entry(told).or_insert(unchanged.unwrap_or(Stuck {
                missing: send_seqs.count(),
                watermarks: 0,
                after: now,
            }));
            if let Some(latest) = told_ms.filter(|latest| *latest > stuck.after) {
                (stuck.watermarks, stuck.after) = (stuck.watermarks + 1, latest);
            }
            if stuck.watermarks >= patience && !send_seqs.is_empty() {
                let first = times.values().min();
                let are_consecutive = incident.count() >= LOST_IN_A_ROW * incident.range_count() as u64;
                let is_lost = readers.are_all_asked
                    && first.is_some()
                    && counted_ms >= unrecorded_ms
                    && are_consecutive;
                let accepted_at = Period::at(*first.unwrap_or(&Wall::EPOCH)).join(Period::at(told));
                overdue =
                    Some(Overdue { lines: lines.max(send_seqs.count()), send_seqs, accepted_at, is_lost });
            }
        }
        // An unreachable consumer is still running if newer messages are missing too. Its records are worth waiting for.
        let overdue = overdue.filter(|it| readers.are_all_asked || it.send_seqs == unaccounted)?;
        // Giving up on these messages must not count as progress for the remaining ones.
        let given_up = done.union(&overdue.send_seqs);
        for (stuck, claim) in self.stuck.values_mut().zip(waiting.values()) {
            stuck.missing = claim.send_seqs.difference(&given_up).count();
        }
        let is_over = overdue.send_seqs == unaccounted;
        self.given_up = if is_over {
            NumberSet::default()
        } else {
            self.given_up.union(&overdue.send_seqs).last(WAITING_MAX)
        };
        Some(overdue)
    }

    /// An unreachable competing consumer that may have the records or watermarks that this node lacks, and its error.
    fn unreachable<'a>(
        &self,
        unasked: &'a HashMap<String, String>,
        now: Wall,
    ) -> Option<(&'a String, &'a String)> {
        let matters = !self.proof.waiting.is_empty() || !self.feed.is_acknowledged && !self.is_heard(now);
        self.feed
            .competitors
            .iter()
            .filter(|_| matters)
            .find_map(|competitor| unasked.get_key_value(competitor))
    }

    /// Returns the node that is blocking the watermark: an unreachable competing consumer, unless the sender is also
    /// silent. Otherwise returns the sender.
    pub(super) fn blocked_at<'a>(&'a self, unasked: &'a HashMap<String, String>, now: Wall) -> &'a String {
        self.unreachable(unasked, now)
            .filter(|_| self.is_heard(now))
            .map_or(&self.feed.sender, |(name, _)| name)
    }

    /// Whether watermarks are arriving on this feed.
    pub(super) fn is_heard(&self, now: Wall) -> bool {
        self.proof.told_ms.is_some_and(|told| now.since(told) < LATE_AFTER)
    }

    /// Explains why the watermark of `origin` is late or unknown.
    pub(super) fn waits_for(&self, origin: &str, unasked: &HashMap<String, String>, now: Wall) -> String {
        let sender = &self.feed.sender;
        let missing =
            self.proof.waiting.values().next().map(|it| it.send_seqs.difference(&self.proof.done).count());
        let age = self.proof.told_ms.map(|told| now.since(told));
        match (self.unreachable(unasked, now), missing, age) {
            (Some((competitor, why)), ..) => {
                let is_silent = self.blocked_at(unasked, now) == sender;
                let silence = if is_silent {
                    format!("no watermarks are arriving from {sender}, and ")
                } else {
                    String::new()
                };
                format!("{silence}competing consumer {competitor} cannot be queried: {why}")
            }
            (_, Some(1), _) => format!("the broker has not delivered a message from {sender}"),
            (_, Some(missing), _) => {
                format!("the broker has not delivered {} messages from {sender}", grouped(missing))
            }
            (.., None) => format!("no watermark received from {sender}; releases before 0.2.0 send none"),
            (.., Some(age)) if age >= LATE_AFTER / 2 => {
                format!("no watermark received from {sender} for {}", Rounded(age))
            }
            _ if self.time_of(origin).is_none() => format!("the watermark is also unknown at {sender}"),
            _ if self.feed.is_acknowledged => format!("its metrics are queued or unacknowledged at {sender}"),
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
