//! Decides when the marks of one feed count.
//!
//! A mark from an agent counts at once. One that has passed a broker waits until each of its tickets is done, at this node or at
//! one that shares the queue. Sharers take over each other's marks and tickets, so each of them comes to know the time.
//!
//! A broker may lose messages. Then their tickets are listed as lost, and the time goes on. They are only unverified if a node may have
//! written them whose records cannot be read: one of 0.1.0, one that was removed, or this one on another host.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use forwarder::source::subscription::UNACKED_MAX;
use forwarder::{Period, Reading, Rounded, Steady, Wall};
use serde::{Deserialize, Serialize};
use topology::model::Feed;

use super::message::{Claim, Times, Watermark, advance};
use super::unverified::Gaps;
use super::{LATE_AFTER, Unasked};
use crate::humanize::grouped;
use crate::number_set::NumberSet;

/// The most marks that wait for tickets.
const WAITING_MAX: usize = 16;
/// The most runs whose tickets are kept.
const RUNS_MAX: usize = 32;
/// Marks that are younger show that the broker has no backlog. The clocks of two nodes may differ by less.
const FRESH_WITHIN: Duration = Duration::from_secs(5 * 60);
/// Tickets are lost if none of them comes for this long. By then every node has returned the messages that it held.
pub(super) const LOST_AFTER: Duration = UNACKED_MAX.saturating_add(Duration::from_secs(60));

/// Everything that is known of a feed.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Proof {
    /// The times of the marks that count. An origin that now takes another way stays until a mark without it counts.
    times: Times,
    /// When the last of these marks was told.
    counted_ms: Option<Wall>,
    /// Up to this time on the sender's clock, a node may have taken messages whose records cannot be read.
    unrecorded_ms: Option<Wall>,
    /// When the last mark was told.
    pub(super) told_ms: Option<Wall>,
    /// The tickets of that mark. Later ones list the same runs.
    listed: NumberSet,
    /// The tickets that are done, or listed as lost.
    done: NumberSet,
    /// The marks that do not count yet, by the time at which they were told.
    waiting: BTreeMap<Wall, Claim>,
    pub(super) gaps: Gaps,
}

impl Proof {
    /// Forgets all times but those of these `sites`.
    pub(super) fn keep_to(&mut self, sites: &BTreeSet<String>) {
        let all = self.waiting.values_mut().map(|claim| &mut claim.times).chain([&mut self.times]);
        all.for_each(|times| times.retain(|origin, _| sites.contains(origin)));
    }
}

/// Tickets that will never come.
#[derive(Debug, PartialEq)]
pub(crate) struct Overdue {
    pub(crate) send_seqs: NumberSet,
    /// When their metrics were accepted.
    pub(crate) accepted_at: Period,
    /// False if a node whose records cannot be read may have written them.
    pub(crate) is_lost: bool,
}

#[derive(Debug)]
pub(super) struct FeedState {
    pub(super) feed: Feed,
    proof: Proof,
    /// The most ranges of a run that it keeps. They join as the tickets of all sharers come together.
    pub(super) ranges_max: usize,
    /// For waiting marks, the number of their missing tickets, and since when nothing speaks for their coming.
    stuck: BTreeMap<Wall, (u64, Steady)>,
}

impl FeedState {
    pub(super) fn new(feed: Feed, proof: Proof, ranges_max: usize) -> Self {
        Self { feed, proof, ranges_max, stuck: BTreeMap::new() }
    }

    pub(super) fn proof(&self) -> &Proof {
        &self.proof
    }

    /// The proof with which the feed goes on as `next`.
    pub(super) fn into_proof(mut self, next: &Feed) -> Proof {
        if self.feed.competitors.iter().any(|competitor| !next.competitors.contains(competitor)) {
            self.note_unrecorded();
        }
        self.proof
    }

    /// Notes that a node takes messages now whose records cannot be read.
    pub(super) fn note_unrecorded(&mut self) {
        self.proof.unrecorded_ms = self.proof.told_ms.map(|told| told + LATE_AFTER / 2);
    }

    /// The origins whose metrics may come over this feed, some of them twice.
    pub(super) fn origins(&self) -> impl Iterator<Item = &String> {
        self.feed.origins.iter().chain(self.proof.times.keys())
    }

    /// The part that is worth saving.
    pub(super) fn lasting(&self, ranges_max: usize) -> Proof {
        let proof = self.proof.clone();
        Proof { done: proof.done.first(ranges_max), waiting: BTreeMap::new(), ..proof }
    }

    pub(super) fn time_of(&self, origin: &str) -> Option<Wall> {
        self.proof.times.get(origin).copied()
    }

    /// Notes that the watermark passes messages of this `period` without a record of them.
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

    /// Takes over the `proof` of a sharer, or an earlier one of this node.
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

    /// Takes the `times` of a mark that counts. Only the latest mark knows which former origins still have metrics on this way.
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

    /// Lets a mark wait. If too many do, the one that is nearest to its predecessor becomes a part of the next one.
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

    /// Notes that `tickets` are done.
    pub(super) fn redeem(&mut self, send_seqs: &NumberSet) {
        let needed = self.wanted().union(&self.proof.listed);
        self.proof.done = bounded(self.proof.done.union(send_seqs), self.ranges_max, &needed);
    }

    /// Lets the oldest marks count whose tickets are all done.
    pub(super) fn settle(&mut self, now: Wall) {
        while let Some(oldest) = self.proof.waiting.first_entry()
            && oldest.get().send_seqs.difference(&self.proof.done).is_empty()
        {
            let (told, Claim { times, send_seqs }) = oldest.remove_entry();
            // Each cut of the link leaves a gap. No later mark lists those before this one's tickets.
            let earlier = send_seqs.firsts().map(|(run, first)| (run.to_owned(), vec![(0, first)]));
            self.proof.done = self.proof.done.union(&earlier.collect());
            self.count(Some(told), times, now);
        }
    }

    fn wanted(&self) -> NumberSet {
        self.proof.waiting.values().fold(NumberSet::default(), |all, claim| all.union(&claim.send_seqs))
    }

    /// The tickets that marks wait for.
    pub(super) fn missing(&self) -> NumberSet {
        self.wanted().difference(&self.proof.done)
    }

    /// Whether most of many marks lack messages of their own, as when another subscriber takes its share.
    pub(super) fn keeps_missing(&self) -> bool {
        let Proof { done, waiting, .. } = &self.proof;
        let counts = Vec::from_iter(waiting.values().map(|claim| claim.send_seqs.difference(done).count()));
        counts.windows(2).filter(|two| two[0] < two[1]).count() > WAITING_MAX / 2
    }

    /// The tickets that have not come for [`LOST_AFTER`], although the broker had no backlog and all sharers were asked.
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
        // Giving these up is no sign that the others are coming.
        let given_up = done.union(&overdue.as_ref()?.send_seqs);
        for ((count, _), claim) in self.stuck.values_mut().zip(waiting.values()) {
            *count = claim.send_seqs.difference(&given_up).count();
        }
        overdue
    }

    /// The node that holds up the watermark: a competing consumer that cannot be asked, unless the sender is silent too.
    pub(super) fn blocked_at(&self, unasked: &HashMap<String, Unasked>, now: Wall) -> &String {
        self.feed
            .competitors
            .iter()
            .find(|competitor| self.is_heard(now) && unasked.contains_key(*competitor))
            .unwrap_or(&self.feed.sender)
    }

    /// Whether the marks of the feed arrive.
    pub(super) fn is_heard(&self, now: Wall) -> bool {
        self.proof.told_ms.is_some_and(|told| now.since(told) < LATE_AFTER)
    }

    /// Why the time of `origin` is late or unknown.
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
                let silence =
                    if is_silent { format!("no marks arrive from {sender}, and ") } else { String::new() };
                format!("{silence}{competitor} shares the broker's queue, and cannot be asked: {why}")
            }
            _ if self.keeps_missing() => format!(
                "messages of {sender} keep missing; if a consumer runs on several hosts, give each a name of its own"
            ),
            (_, Some(1), _) => format!("a message of {sender} has not come from the broker"),
            (_, Some(missing), _) => {
                format!("{} messages of {sender} have not come from the broker", grouped(missing))
            }
            (.., None) => format!("no mark has come from {sender}; releases before 0.2.0 send none"),
            (.., Some(age)) if age >= LATE_AFTER / 2 => {
                format!("no mark of {sender} has got through for {}", Rounded(age))
            }
            _ if self.time_of(origin).is_none() => format!("{sender} does not know the time either"),
            _ => format!("its metrics have not left {sender} yet"),
        }
    }
}

/// The lowest `ranges_max` ranges of each run. If the runs are too many, only the `needed` ones stay.
fn bounded(send_seqs: NumberSet, ranges_max: usize, needed: &NumberSet) -> NumberSet {
    if send_seqs.firsts().count() <= RUNS_MAX {
        return send_seqs.first(ranges_max);
    }
    send_seqs.of_epochs(|run| needed.firsts().take(RUNS_MAX).any(|(it, _)| it == run)).first(ranges_max)
}
