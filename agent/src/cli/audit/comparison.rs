//! Reconciles the sequence number records of all agents. Does no I/O.
//!
//! Every batch that an agent accepted must have a known outcome, and every batch confirmed on a link must appear in the
//! next hop's records.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use forwarder::Wall;
use forwarder::humanize::grouped;
use serde::Serialize;
use spool::NumberSet;
use spool::{Chunks, EpochNumbers, NumberAccount, Record};
use topology::model::{Agent, Mesh, Paths};

/// The records of each reachable agent, by name.
pub(super) type Accounts = BTreeMap<String, NumberAccount>;

/// The audit result for one agent, or for the batches confirmed by one of its next hops.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub(super) struct Finding {
    /// The agent.
    pub(super) agent: String,
    /// The next hops that may have confirmed the batches, joined by commas; `None` for all batches of the agent.
    pub(super) to: Option<String>,
    /// The batch count, broken down by outcome.
    pub(super) summary: String,
    /// Batches that no record accounts for.
    pub(super) unexplained: NumberSet,
    /// Batches that cannot be verified because a record was evicted or a node is unreachable.
    pub(super) not_provable: NumberSet,
}

/// The meaning of a record for its batches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// The agent accepted them from another node.
    Taken,
    /// The agent assigned their sequence numbers.
    Numbered,
    /// They left the agent.
    Left,
}

/// The records of a whole mesh. Batches keep moving during an audit, so each agent is queried twice: the batches sent
/// according to the first responses are compared with the batches accepted according to the second.
pub(super) struct Comparison<'a> {
    paths: Paths<'a>,
    /// The nodes that fetch from each broker.
    fetchers: HashMap<&'a str, BTreeSet<&'a str>>,
    first: &'a Accounts,
    second: HashMap<&'a str, Receiver<'a>>,
}

/// An agent's second response. Its records are merged once and shared by all links that lead to it.
struct Receiver<'a> {
    account: &'a NumberAccount,
    taken: NumberSet,
    /// Sequence numbers that may have been evicted from its records of accepted batches.
    forgotten: NumberSet,
}

/// A per-agent cache of `Paths::complete_origins`.
type CompleteOrigins = HashMap<String, HashSet<String>>;

impl<'a> Comparison<'a> {
    pub(super) fn new(mesh: &'a Mesh, first: &'a Accounts, second: &'a Accounts) -> Self {
        let mut fetchers = HashMap::from_iter(mesh.brokers.iter().map(|it| (&*it.name, BTreeSet::new())));
        let collects =
            mesh.agents.iter().flat_map(|by| by.collect.iter().map(move |it| (&it.from, &by.name)));
        for (from, by) in collects.chain(mesh.consumers.iter().map(|it| (&it.from, &it.name))) {
            fetchers.entry(&**from).and_modify(|nodes| _ = nodes.insert(&**by));
        }
        let second = second.iter().map(|(name, account)| {
            let taken = numbers(records(account, Kind::Taken));
            (&**name, Receiver { account, taken, forgotten: numbers(forgotten(account, Kind::Taken)) })
        });
        Self { paths: Paths::of(mesh), fetchers, first, second: second.collect() }
    }

    /// Returns one finding per reachable agent and one per link.
    pub(super) fn findings(&self) -> Vec<Finding> {
        let (mut findings, mut complete_origins) = (Vec::new(), CompleteOrigins::new());
        for agent in &self.paths.mesh().agents {
            let Some(account) = self.first.get(&agent.name) else {
                findings.extend(self.known_behind(agent, &mut complete_origins));
                continue;
            };
            findings.push(of_agent(&agent.name, account));
            let mut ways = self.next_hops(agent);
            for name in account.records.keys() {
                if let Record::Confirmed(to) = Record::of(name) {
                    ways.insert(to.to_owned());
                }
            }
            findings.extend(ways.iter().map(|to| self.of_link(&agent.name, to, account)));
        }
        findings
    }

    /// Returns the next hops of each of the agent's backlogs, comma-separated as in its record names.
    fn next_hops(&self, agent: &Agent) -> BTreeSet<String> {
        let served = self.paths.mesh().queues.iter().filter(|_| agent.serve).map(|queue| {
            let fetchers: Vec<_> =
                self.paths.fetchers(&agent.name, &queue.name).iter().map(|(by, _)| *by).collect();
            fetchers.join(",")
        });
        agent.forward.iter().map(|link| link.to.join(",")).chain(served).collect()
    }

    /// Compares the batches that the next hops `to` confirmed with the batches that they recorded as accepted.
    fn of_link(&self, agent: &str, to: &str, account: &NumberAccount) -> Finding {
        let confirmed = numbers(account.records.get(&Record::Confirmed(to).to_string()));
        let mut finding = Finding {
            agent: agent.to_owned(),
            to: Some(to.to_owned()),
            summary: format!("{} confirmed", batches(confirmed.count())),
            ..Finding::default()
        };
        let behind =
            |name| self.fetchers.get(name).map_or(vec![name], |nodes| nodes.iter().copied().collect());
        let takers = Vec::from_iter(to.split(',').flat_map(behind));
        if let Some(why) = self.have_no_record(to, &takers) {
            finding.summary += &format!("; not provable, because {why}");
            return finding;
        }
        let (receivers, are_all) = self.receivers(agent, &takers);
        let taken = confirmed.found_in(receivers.iter().map(|receiver| &receiver.taken));
        let missing = confirmed.difference(&taken);
        let too_old = too_old(&missing, account, &receivers);
        let missing = missing.difference(&too_old);
        // Consumers from older releases keep records only while they have a ring.
        let has_ring = to.split(',').any(|name| self.paths.agent(name).is_some_and(|it| it.is_consumer));
        let before_ring = if has_ring { missing.before(&taken) } else { NumberSet::default() };
        let (why, forgotten) = if !are_all {
            ("not provable, because a node cannot be reached", missing.clone())
        } else if to.split(',').any(|name| self.fetchers.contains_key(name)) {
            ("not consumed (queued or lost at the broker)", missing.clone())
        } else if takers.iter().any(|name| self.paths.agent(name).is_none()) {
            // A consumer keeps running without updating its record while its disk is full.
            ("not recorded by a consumer", missing.clone())
        } else {
            (
                "no longer provable",
                missing.found_in(receivers.iter().map(|it| &it.forgotten)).union(&before_ring),
            )
        };
        (finding.not_provable, finding.unexplained) =
            (missing.intersection(&forgotten), missing.difference(&forgotten));
        let parts = [
            (&taken, "accepted"),
            (&too_old, "older than the receiver's records"),
            (&finding.not_provable, why),
            (&finding.unexplained, "UNEXPLAINED"),
        ];
        finding.summary += &in_words(&parts);
        finding
    }

    /// Returns the records of the nodes that may have accepted batches over a link. If one is unreachable, the records
    /// of its next hops are used instead, and the second value is false.
    fn receivers(&self, agent: &str, takers: &[&str]) -> (Vec<&Receiver<'a>>, bool) {
        let (mut names, mut are_all) = (BTreeSet::new(), true);
        for &name in takers {
            names.insert(name.to_owned());
            if !self.second.contains_key(name) {
                are_all = false;
                let behind = self.paths.agent(name).map(|away| self.next_hops(away)).unwrap_or_default();
                names.extend(behind.iter().flat_map(|to| to.split(',')).map(str::to_owned));
            }
        }
        names.remove(agent);
        (names.iter().filter_map(|name| self.second.get(&**name)).collect(), are_all)
    }

    /// Returns the reason if delivery to the next hops `to` cannot be verified. `takers` lists those next hops, with
    /// each broker replaced by the nodes that consume from it.
    fn have_no_record(&self, to: &str, takers: &[&str]) -> Option<String> {
        let has_record = |name: &&str| {
            self.paths.agent(name).is_some() || self.second.get(name).is_some_and(|it| !it.taken.is_empty())
        };
        let unknown = takers.iter().find(|name| self.paths.mesh().nodes().all(|node| node.name != **name));
        match (unknown, takers.first()) {
            (Some(&""), _) => Some("only nodes record sequence numbers".to_owned()),
            (Some(name), _) => Some(format!("`{name}` is not in the topology")),
            (None, None) => Some(format!("no node consumes from broker `{to}`")),
            (None, Some(first)) => (!takers.iter().any(has_record))
                .then(|| format!("consumer `{first}` reports no sequence numbers")),
        }
    }

    /// Reports on an unreachable agent from the records of its next hops. If one next hop receives all its batches, a
    /// gap in the sequence is a batch that may still be queued.
    fn known_behind(&self, agent: &Agent, complete_origins: &mut CompleteOrigins) -> Vec<Finding> {
        let finding = |to: String| {
            let taken = numbers(self.second.get(&*to)?.account.records.get(&agent.name));
            let gaps = taken.gaps();
            let find = |to: &String| self.paths.complete_origins(to).into_iter().collect();
            let is_whole = gaps.is_empty()
                || complete_origins.entry(to.clone()).or_insert_with_key(find).contains(&agent.name);
            let missing = if is_whole { gaps } else { NumberSet::default() };
            let parts = [(&taken, "accepted"), (&missing, "missing (may still be queued)")];
            Some(Finding {
                agent: agent.name.clone(),
                summary: format!("`{}` cannot be reached{}", agent.name, in_words(&parts)),
                to: Some(to),
                not_provable: missing,
                ..Finding::default()
            })
        };
        self.next_hops(agent).into_iter().filter_map(finding).collect()
    }
}

/// Returns the `missing` numbers in epochs that a receiver may have evicted. A hub with many peers retains fewer epochs
/// than each peer does. A `sender` from an older release reports no timestamps, so any of its epochs may be that old.
fn too_old(missing: &NumberSet, sender: &NumberAccount, receivers: &[&Receiver<'_>]) -> NumberSet {
    if missing.is_empty() {
        return NumberSet::default();
    }
    let origins = origins([sender]);
    missing.of_epochs(|epoch| {
        let earliest = sender.epochs.get(epoch).and_then(|times| times.first_ms).unwrap_or(Wall::MIN);
        let origin = origins.get(epoch).map(String::as_str);
        receivers.iter().any(|receiver| receiver.account.forgotten_until(epoch, origin) >= Some(earliest))
    })
}

/// Checks that every batch that an agent accepted has a known outcome.
fn of_agent(name: &str, account: &NumberAccount) -> Finding {
    let [taken, numbered, left] =
        [Kind::Taken, Kind::Numbered, Kind::Left].map(|kind| numbers(records(account, kind)));
    let kept = numbers([&account.kept]);
    // A batch can stay queued after its epoch has been evicted from the records.
    let came = taken.union(&numbered).union(&kept);
    let dropped = numbers(
        [Record::Dropped, Record::Lost].iter().filter_map(|record| account.records.get(&record.to_string())),
    );
    let joined = numbered
        .intersection(&numbers(account.records.get(&Record::Renumbered.to_string())))
        .difference(&dropped);
    let missing = came.difference(&kept).difference(&left);
    let (why, forgotten) = match account.is_salvaging {
        true => ("not provable until its corrupt spool is salvaged", missing.clone()),
        false => ("no longer provable", numbers(forgotten(account, Kind::Left))),
    };
    let (not_provable, unexplained) = (missing.intersection(&forgotten), missing.difference(&forgotten));
    let parts = [
        (&came.intersection(&left).difference(&dropped).difference(&kept).difference(&joined), "forwarded"),
        (&joined.difference(&kept), "merged into other batches"),
        (&came.intersection(&kept), "in its spool"),
        (&came.intersection(&dropped).difference(&kept), "dropped (see `packetboat outages`)"),
        (&not_provable, why),
        (&unexplained, "UNEXPLAINED"),
    ];
    let summary = format!("{} accepted{}", batches(came.count()), in_words(&parts));
    Finding { agent: name.to_owned(), to: None, summary, unexplained, not_provable }
}

/// Maps every epoch in any agent's records to its origin.
pub(super) fn origins<'a>(accounts: impl IntoIterator<Item = &'a NumberAccount>) -> BTreeMap<String, String> {
    let mut origins = BTreeMap::new();
    for (record, numbers) in accounts.into_iter().flat_map(|account| &account.records) {
        if let Some(Record::Origin(name)) = Record::source_of(record).map(Record::of) {
            origins.extend(numbers.keys().map(|epoch| (epoch.clone(), name.to_owned())));
        }
    }
    origins
}

/// Returns the union of the sequence numbers in `records`.
fn numbers<'a>(records: impl IntoIterator<Item = &'a EpochNumbers>) -> NumberSet {
    let ranges = |chunks: &[Chunks]| chunks.iter().flat_map(Chunks::ranges).collect();
    records.into_iter().flatten().map(|(epoch, chunks)| (epoch.clone(), ranges(chunks))).collect()
}

fn kind(record: &str) -> Option<Kind> {
    match Record::of(record) {
        Record::Forgotten(_) => None,
        Record::Numbered(_) => Some(Kind::Numbered),
        Record::Confirmed(_) | Record::Dropped | Record::Renumbered | Record::Lost => Some(Kind::Left),
        _ => Some(Kind::Taken),
    }
}

fn records(account: &NumberAccount, wanted: Kind) -> impl Iterator<Item = &EpochNumbers> {
    account.records.iter().filter(move |(record, _)| kind(record) == Some(wanted)).map(|(_, numbers)| numbers)
}

/// Returns the sequence numbers that may have been evicted from records of this kind. Corruption affects every kind.
fn forgotten(account: &NumberAccount, wanted: Kind) -> impl Iterator<Item = &EpochNumbers> {
    let is_wanted = move |record: &str| matches!(Record::of(record), Record::Forgotten(of) if of.is_empty() || kind(of) == Some(wanted));
    account.records.iter().filter(move |(record, _)| is_wanted(record)).map(|(_, numbers)| numbers)
}

fn batches(count: u64) -> String {
    if count == 1 { "1 batch".to_owned() } else { format!("{} batches", grouped(count)) }
}

/// Formats counts as in `: 4,990 accepted, 10 UNEXPLAINED`, omitting empty sets.
fn in_words(parts: &[(&NumberSet, &str)]) -> String {
    let parts = parts.iter().filter(|(numbers, _)| !numbers.is_empty());
    let parts: Vec<String> =
        parts.map(|(numbers, what)| format!("{} {what}", grouped(numbers.count()))).collect();
    if parts.is_empty() { String::new() } else { format!(": {}", parts.join(", ")) }
}

#[cfg(test)]
mod tests;
