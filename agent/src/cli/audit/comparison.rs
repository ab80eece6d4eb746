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
    pub(super) fn new(mesh: &'a Mesh, sender_records: &'a Accounts, receiver_records: &'a Accounts) -> Self {
        let mut fetchers: HashMap<&str, BTreeSet<&str>> =
            mesh.brokers.iter().map(|broker| (broker.name.as_str(), BTreeSet::new())).collect();
        for agent in &mesh.agents {
            for source in &agent.collect {
                if let Some(readers) = fetchers.get_mut(source.from.as_str()) {
                    readers.insert(&agent.name);
                }
            }
        }
        for consumer in &mesh.consumers {
            if let Some(readers) = fetchers.get_mut(consumer.from.as_str()) {
                readers.insert(&consumer.name);
            }
        }

        let mut receivers = HashMap::new();
        for (name, account) in receiver_records {
            let receiver = Receiver {
                account,
                taken: numbers(records(account, Kind::Taken)),
                forgotten: numbers(forgotten(account, Kind::Taken)),
            };
            receivers.insert(name.as_str(), receiver);
        }

        Self { paths: Paths::of(mesh), fetchers, first: sender_records, second: receivers }
    }

    /// Returns one finding per reachable agent and one per link.
    pub(super) fn findings(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        let mut complete_origins = CompleteOrigins::new();

        for agent in &self.paths.mesh().agents {
            let Some(account) = self.first.get(&agent.name) else {
                findings.extend(self.known_behind(agent, &mut complete_origins));
                continue;
            };
            findings.push(of_agent(&agent.name, account));

            let mut next_hops = self.next_hops(agent);
            for name in account.records.keys() {
                if let Record::Confirmed(to) = Record::of(name) {
                    next_hops.insert(to.to_owned());
                }
            }
            findings.extend(next_hops.iter().map(|to| self.of_link(&agent.name, to, account)));
        }

        findings
    }

    /// Returns the next hops of each of the agent's backlogs, comma-separated as in its record names.
    fn next_hops(&self, agent: &Agent) -> BTreeSet<String> {
        let mut next_hops: BTreeSet<_> = agent.forward.iter().map(|link| link.to.join(",")).collect();
        if agent.serve {
            for queue in &self.paths.mesh().queues {
                let fetchers: Vec<_> =
                    self.paths.fetchers(&agent.name, &queue.name).iter().map(|(name, _)| *name).collect();
                next_hops.insert(fetchers.join(","));
            }
        }
        next_hops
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

        // A broker keeps no records, so the nodes that consume from it take its place.
        let mut receiver_names: Vec<&str> = Vec::new();
        for name in to.split(',') {
            match self.fetchers.get(name) {
                Some(readers) => receiver_names.extend(readers),
                None => receiver_names.push(name),
            }
        }
        if let Some(reason) = self.have_no_record(to, &receiver_names) {
            finding.summary += &format!("; not provable, because {reason}");
            return finding;
        }

        let (receivers, all_responded) = self.receivers(agent, &receiver_names);
        let accepted = confirmed.found_in(receivers.iter().map(|receiver| &receiver.taken));
        let missing = confirmed.difference(&accepted);
        let too_old = too_old(&missing, account, &receivers);
        let missing = missing.difference(&too_old);

        // Consumers from older releases keep records only while they have a ring.
        let has_ring = to.split(',').any(|name| self.paths.agent(name).is_some_and(|node| node.is_consumer));
        let before_ring = if has_ring { missing.before(&accepted) } else { NumberSet::default() };

        let (reason, unprovable) = if !all_responded {
            ("not provable, because a node cannot be reached", missing.clone())
        } else if to.split(',').any(|name| self.fetchers.contains_key(name)) {
            ("not consumed (queued or lost at the broker)", missing.clone())
        } else if receiver_names.iter().any(|name| self.paths.agent(name).is_none()) {
            // A consumer keeps running without updating its record while its disk is full.
            ("not recorded by a consumer", missing.clone())
        } else {
            let evicted = missing.found_in(receivers.iter().map(|receiver| &receiver.forgotten));
            ("no longer provable", evicted.union(&before_ring))
        };
        finding.not_provable = missing.intersection(&unprovable);
        finding.unexplained = missing.difference(&unprovable);

        let parts = [
            (&accepted, "accepted"),
            (&too_old, "older than the receiver's records"),
            (&finding.not_provable, reason),
            (&finding.unexplained, "UNEXPLAINED"),
        ];
        finding.summary += &in_words(&parts);
        finding
    }

    /// Returns the records of the nodes that may have accepted batches over a link. If one is unreachable, the records
    /// of its next hops are used instead, and the second value is false.
    fn receivers(&self, agent: &str, receiver_names: &[&str]) -> (Vec<&Receiver<'a>>, bool) {
        let mut names = BTreeSet::new();
        let mut all_responded = true;
        for &name in receiver_names {
            names.insert(name.to_owned());
            if self.second.contains_key(name) {
                continue;
            }

            all_responded = false;
            if let Some(unreachable_agent) = self.paths.agent(name) {
                for to in self.next_hops(unreachable_agent) {
                    names.extend(to.split(',').map(str::to_owned));
                }
            }
        }
        names.remove(agent);

        let receivers = names.iter().filter_map(|name| self.second.get(name.as_str())).collect();
        (receivers, all_responded)
    }

    /// Returns the reason if delivery to the next hops `to` cannot be verified. `receiver_names` lists those next hops, with
    /// each broker replaced by the nodes that consume from it.
    fn have_no_record(&self, to: &str, receiver_names: &[&str]) -> Option<String> {
        let unknown_name =
            receiver_names.iter().find(|name| self.paths.mesh().nodes().all(|node| node.name != **name));
        match unknown_name {
            Some(&"") => return Some("only nodes record sequence numbers".to_owned()),
            Some(name) => return Some(format!("`{name}` is not in the topology")),
            None => {}
        }

        let Some(first_name) = receiver_names.first() else {
            return Some(format!("no node consumes from broker `{to}`"));
        };

        let has_records = receiver_names.iter().any(|name| {
            self.paths.agent(name).is_some()
                || self.second.get(name).is_some_and(|receiver| !receiver.taken.is_empty())
        });
        if has_records {
            return None;
        }
        Some(format!("consumer `{first_name}` reports no sequence numbers"))
    }

    /// Reports on an unreachable agent from the records of its next hops. If one next hop receives all its batches, a
    /// gap in the sequence is a batch that may still be queued.
    fn known_behind(&self, agent: &Agent, complete_origins: &mut CompleteOrigins) -> Vec<Finding> {
        let mut findings = Vec::new();
        for to in self.next_hops(agent) {
            let Some(receiver) = self.second.get(to.as_str()) else { continue };
            let accepted = numbers(receiver.account.records.get(&agent.name));

            let mut missing = accepted.gaps();
            if !missing.is_empty() {
                let origins = complete_origins
                    .entry(to.clone())
                    .or_insert_with(|| self.paths.complete_origins(&to).into_iter().collect());
                if !origins.contains(&agent.name) {
                    // The batches in the gaps may have taken another route.
                    missing = NumberSet::default();
                }
            }

            let parts = [(&accepted, "accepted"), (&missing, "missing (may still be queued)")];
            findings.push(Finding {
                agent: agent.name.clone(),
                summary: format!("`{}` cannot be reached{}", agent.name, in_words(&parts)),
                to: Some(to),
                not_provable: missing,
                ..Finding::default()
            });
        }
        findings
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
        receivers
            .iter()
            .filter_map(|receiver| receiver.account.forgotten_until(epoch, origin))
            .any(|evicted_until| evicted_until >= earliest)
    })
}

/// Checks that every batch that an agent accepted has a known outcome.
fn of_agent(name: &str, account: &NumberAccount) -> Finding {
    let received = numbers(records(account, Kind::Taken));
    let numbered = numbers(records(account, Kind::Numbered));
    let departed = numbers(records(account, Kind::Left));
    let in_spool = numbers([&account.kept]);
    // A batch can stay queued after its epoch has been evicted from the records.
    let accepted = received.union(&numbered).union(&in_spool);

    let dropped = numbers(
        [Record::Dropped, Record::Lost].iter().filter_map(|record| account.records.get(&record.to_string())),
    );
    let renumbered = numbers(account.records.get(&Record::Renumbered.to_string()));
    let merged = numbered.intersection(&renumbered).difference(&dropped);
    let forwarded =
        accepted.intersection(&departed).difference(&dropped).difference(&in_spool).difference(&merged);

    let missing = accepted.difference(&in_spool).difference(&departed);
    let (reason, unprovable) = if account.is_salvaging {
        ("not provable until its corrupt spool is salvaged", missing.clone())
    } else {
        ("no longer provable", numbers(forgotten(account, Kind::Left)))
    };
    let not_provable = missing.intersection(&unprovable);
    let unexplained = missing.difference(&unprovable);

    let parts = [
        (&forwarded, "forwarded"),
        (&merged.difference(&in_spool), "merged into other batches"),
        (&accepted.intersection(&in_spool), "in its spool"),
        (&accepted.intersection(&dropped).difference(&in_spool), "dropped (see `packetboat outages`)"),
        (&not_provable, reason),
        (&unexplained, "UNEXPLAINED"),
    ];
    let summary = format!("{} accepted{}", batches(accepted.count()), in_words(&parts));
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

fn records(account: &NumberAccount, wanted_kind: Kind) -> impl Iterator<Item = &EpochNumbers> {
    account
        .records
        .iter()
        .filter(move |(record, _)| kind(record) == Some(wanted_kind))
        .map(|(_, numbers)| numbers)
}

/// Returns the sequence numbers that may have been evicted from records of this kind. Corruption affects every kind.
fn forgotten(account: &NumberAccount, wanted_kind: Kind) -> impl Iterator<Item = &EpochNumbers> {
    let is_wanted = move |record: &str| match Record::of(record) {
        Record::Forgotten(original) => original.is_empty() || kind(original) == Some(wanted_kind),
        _ => false,
    };
    account.records.iter().filter(move |(record, _)| is_wanted(record)).map(|(_, numbers)| numbers)
}

fn batches(count: u64) -> String {
    if count == 1 { "1 batch".to_owned() } else { format!("{} batches", grouped(count)) }
}

/// Formats counts as in `: 4,990 accepted, 10 UNEXPLAINED`, omitting empty sets.
fn in_words(parts: &[(&NumberSet, &str)]) -> String {
    let counts: Vec<String> = parts
        .iter()
        .filter(|(numbers, _)| !numbers.is_empty())
        .map(|(numbers, label)| format!("{} {label}", grouped(numbers.count())))
        .collect();
    if counts.is_empty() { String::new() } else { format!(": {}", counts.join(", ")) }
}

#[cfg(test)]
mod tests;
