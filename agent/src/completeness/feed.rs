//! Decides when the marks of one feed count.
//!
//! A mark from an agent counts at once. One that has passed a broker waits until each of its tickets is done, at this node or at
//! one that shares the queue. Sharers take over each other's marks and tickets, so each of them comes to know the time.
//!
//! A broker may lose messages. Then their tickets are listed as lost, and the time goes on.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use forwarder::source::subscription::UNACKED_MAX;
use forwarder::{Period, Reading, Rounded, Steady, Wall};
use serde::{Deserialize, Serialize};
use topology::model::Feed;

use super::LATE_AFTER;
use super::mark::{Claim, Times, advance};
use crate::figures::grouped;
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
    /// Those of the marks that count.
    times: Times,
    /// When the last mark was told.
    told_ms: Option<Wall>,
    /// The tickets of that mark. Later ones list the same runs.
    listed: NumberSet,
    /// The tickets that are done, or listed as lost.
    done: NumberSet,
    /// The marks that do not count yet, by the time at which they were told.
    waiting: BTreeMap<Wall, Claim>,
}

/// Tickets that will never come.
#[derive(Debug, PartialEq)]
pub(crate) struct Overdue {
    pub(crate) tickets: NumberSet,
    /// When their metrics were accepted. `None` if they are older than the first mark that has counted. A node without
    /// records may have written those.
    pub(crate) accepted_at: Option<Period>,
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

    pub(super) fn into_proof(self) -> Proof {
        self.proof
    }

    /// The part that is worth saving.
    pub(super) fn lasting(&self, ranges_max: usize) -> Proof {
        let proof = self.proof.clone();
        Proof { done: proof.done.first(ranges_max), waiting: BTreeMap::new(), ..proof }
    }

    pub(super) fn time_of(&self, origin: &str) -> Option<Wall> {
        self.proof.times.get(origin).copied()
    }

    /// Takes a mark that was `told` at this time.
    pub(super) fn heard(&mut self, told: Wall, claim: Claim, now: Wall) {
        self.note_latest(Some(told), &claim.tickets, now);
        self.wait(told, claim);
        self.settle(now);
    }

    /// Takes over the `proof` of a sharer, or an earlier one of this node.
    pub(super) fn learn(&mut self, proof: Proof, now: Wall) {
        let times = self.of_origins(proof.times);
        advance(&mut self.proof.times, times, now);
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

    fn of_origins(&self, mut times: Times) -> Times {
        times.retain(|origin, _| self.feed.origins.binary_search(origin).is_ok());
        times
    }

    /// Lets a mark wait. If too many do, the one that is nearest to its predecessor becomes a part of the next one.
    fn wait(&mut self, told: Wall, Claim { times, tickets }: Claim) {
        let times = self.of_origins(times);
        let waiting = &mut self.proof.waiting;
        let claim = waiting.entry(told).or_default();
        advance(&mut claim.times, times, Wall::MAX);
        claim.tickets = bounded(claim.tickets.and(&tickets), self.ranges_max, &tickets);
        let all = Vec::from_iter(waiting.keys().copied());
        let nearest = all.windows(3).min_by_key(|three| three[2].since(three[0]));
        if let Some(&[_, middle, next]) = nearest.filter(|_| all.len() > WAITING_MAX)
            && let Some(claim) = waiting.remove(&middle)
        {
            self.wait(next, claim);
        }
    }

    /// Notes that `tickets` are done.
    pub(super) fn redeem(&mut self, tickets: &NumberSet) {
        let needed = self.wanted().and(&self.proof.listed);
        self.proof.done = bounded(self.proof.done.and(tickets), self.ranges_max, &needed);
    }

    /// Lets the oldest marks count whose tickets are all done.
    pub(super) fn settle(&mut self, now: Wall) {
        let Proof { times, done, waiting, .. } = &mut self.proof;
        while let Some(oldest) = waiting.first_entry().filter(|it| it.get().tickets.without(done).is_empty())
        {
            advance(times, oldest.remove().times, now);
        }
    }

    fn wanted(&self) -> NumberSet {
        self.proof.waiting.values().fold(NumberSet::default(), |all, claim| all.and(&claim.tickets))
    }

    /// The tickets that marks wait for.
    pub(super) fn missing(&self) -> NumberSet {
        self.wanted().without(&self.proof.done)
    }

    /// The tickets that have not come for [`LOST_AFTER`], although the broker had no backlog and all sharers were asked.
    pub(super) fn overdue(&mut self, are_all_asked: bool, now: Reading) -> Option<Overdue> {
        let Proof { times, told_ms, done, waiting, .. } = &self.proof;
        let earlier = std::mem::take(&mut self.stuck);
        if !are_all_asked || told_ms.is_none_or(|told| now.wall.since(told) >= FRESH_WITHIN) {
            return None;
        }
        let mut overdue = None;
        for (&told, claim) in waiting {
            let tickets = claim.tickets.without(done);
            let unchanged = earlier.get(&told).filter(|(count, _)| *count <= tickets.count());
            let (_, since) =
                *self.stuck.entry(told).or_insert(*unchanged.unwrap_or(&(tickets.count(), now.steady())));
            if now.steady().since(since) >= LOST_AFTER && !tickets.is_empty() {
                let accepted_at = times.values().min().map(|&first| Period::at(first).join(Period::at(told)));
                overdue = Some(Overdue { tickets, accepted_at });
            }
        }
        // Giving these up is no sign that the others are coming.
        let given_up = done.and(&overdue.as_ref()?.tickets);
        for ((count, _), claim) in self.stuck.values_mut().zip(waiting.values()) {
            *count = claim.tickets.without(&given_up).count();
        }
        overdue
    }

    /// Why the time of `origin` is late or unknown.
    pub(super) fn waits_for(&self, origin: &str, unasked: &HashMap<String, String>, now: Wall) -> String {
        let sender = &self.feed.sender;
        let missing =
            self.proof.waiting.values().next().map(|it| it.tickets.without(&self.proof.done).count());
        let age = self.proof.told_ms.map(|told| now.since(told));
        match (self.feed.sharers.iter().find_map(|sharer| unasked.get_key_value(sharer)), missing, age) {
            (Some((sharer, why)), ..) => {
                format!("{sharer} shares the broker's queue, and cannot be asked: {why}")
            }
            (_, Some(1), _) => format!("a message of {sender} has not come from the broker"),
            (_, Some(missing), _) => {
                format!("{} messages of {sender} have not come from the broker", grouped(missing))
            }
            (.., None) => format!("no mark has come from {sender}; releases before 0.2.0 send none"),
            (.., Some(age)) if age >= LATE_AFTER / 2 => {
                format!("the last mark from {sender} is {} old", Rounded(age))
            }
            _ if self.time_of(origin).is_none() => format!("{sender} does not know the time either"),
            _ => format!("its metrics have not left {sender} yet"),
        }
    }
}

/// The lowest `ranges_max` ranges of each run. If the runs are too many, only the `needed` ones stay.
fn bounded(tickets: NumberSet, ranges_max: usize, needed: &NumberSet) -> NumberSet {
    if tickets.firsts().count() <= RUNS_MAX {
        return tickets.first(ranges_max);
    }
    tickets.of_epochs(|run| needed.firsts().take(RUNS_MAX).any(|(it, _)| it == run)).first(ranges_max)
}
