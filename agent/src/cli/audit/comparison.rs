//! Compares the accounts of all agents: what each took in with what became of it, and what each link has confirmed
//! with what the next hop took. Pure.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use forwarder::Wall;
use serde::Serialize;
use topology::model::{Agent, Mesh, Paths};

use crate::humanize::grouped;
use crate::number_set::NumberSet;
use crate::spool::{Chunks, EpochNumbers, NumberAccount, Record};

/// The accounts of the agents that could be reached, by name.
pub(super) type Accounts = BTreeMap<String, NumberAccount>;

/// The fate of the batches of one agent, or of those that one of its next hops has confirmed.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub(super) struct Finding {
    /// The agent.
    pub(super) agent: String,
    /// The next hops that may have confirmed the batches, joined by commas; `None` for all batches of the agent.
    pub(super) to: Option<String>,
    /// How many batches there are, and what became of them.
    pub(super) summary: String,
    /// Batches that nothing explains.
    pub(super) unexplained: NumberSet,
    /// Batches of which nothing can be proven, because a record was forgotten or a node cannot be reached.
    pub(super) not_provable: NumberSet,
}

/// The meaning of a record for its batches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// The agent took them from another node.
    Taken,
    /// The agent numbered them itself.
    Numbered,
    /// They left the agent.
    Left,
}

/// The accounts of a mesh. A batch may move on while they are read. So each agent was asked twice, and what it has sent
/// by the first answer is compared with what the others have taken by their second.
pub(super) struct Comparison<'a> {
    paths: Paths<'a>,
    /// The nodes that fetch from each broker.
    fetchers: HashMap<&'a str, BTreeSet<&'a str>>,
    first: &'a Accounts,
    second: HashMap<&'a str, Receiver<'a>>,
}

/// The second answer of an agent. Its records are joined once, for all links that lead to it.
struct Receiver<'a> {
    account: &'a NumberAccount,
    taken: NumberSet,
    /// The numbers up to which it may have forgotten that it took some.
    forgotten: NumberSet,
}

/// The complete origins of the agents, as far as they were needed.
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

    /// One finding for each agent that could be reached, and one for each of its links.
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

    /// The next hops of each backlog of an agent, joined by commas, as its records name them.
    fn next_hops(&self, agent: &Agent) -> BTreeSet<String> {
        let served = self.paths.mesh().queues.iter().filter(|_| agent.serve).map(|queue| {
            let fetchers: Vec<_> =
                self.paths.fetchers(&agent.name, &queue.name).iter().map(|(by, _)| *by).collect();
            fetchers.join(",")
        });
        agent.forward.iter().map(|link| link.to.join(",")).chain(served).collect()
    }

    /// Compares what the next hops `to` have confirmed with what they took.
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
        // A consumer of an earlier release kept records only while it had a ring.
        let has_ring = to.split(',').any(|name| self.paths.agent(name).is_some_and(|it| it.is_consumer));
        let before_ring = if has_ring { missing.before(&taken) } else { NumberSet::default() };
        let (why, forgotten) = if !are_all {
            ("not provable, because a node cannot be reached", missing.clone())
        } else if to.split(',').any(|name| self.fetchers.contains_key(name)) {
            ("not fetched, which wait at the broker or are lost there", missing.clone())
        } else if takers.iter().any(|name| self.paths.agent(name).is_none()) {
            // A consumer goes on without its record while its disk is full.
            ("not in the record of a consumer", missing.clone())
        } else {
            (
                "not provable any more",
                missing.found_in(receivers.iter().map(|it| &it.forgotten)).union(&before_ring),
            )
        };
        (finding.not_provable, finding.unexplained) =
            (missing.intersection(&forgotten), missing.difference(&forgotten));
        let parts = [
            (&taken, "taken"),
            (&too_old, "older than the records there"),
            (&finding.not_provable, why),
            (&finding.unexplained, "UNEXPLAINED"),
        ];
        finding.summary += &in_words(&parts);
        finding
    }

    /// The accounts of the nodes that may have taken batches over a link. If one of them cannot be reached, the nodes
    /// behind it show what they got from it, and the second value is false.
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

    /// Why nothing can be proven of the way `to` some nodes. The `takers` are these, or those that fetch from them.
    fn have_no_record(&self, to: &str, takers: &[&str]) -> Option<String> {
        let has_record = |name: &&str| {
            self.paths.agent(name).is_some() || self.second.get(name).is_some_and(|it| !it.taken.is_empty())
        };
        let unknown = takers.iter().find(|name| self.paths.mesh().nodes().all(|node| node.name != **name));
        match (unknown, takers.first()) {
            (Some(&""), _) => Some("only nodes keep a record of numbers".to_owned()),
            (Some(name), _) => Some(format!("the topology has no `{name}`")),
            (None, None) => Some(format!("`{to}` is a broker, and no node fetches from it")),
            (None, Some(first)) => (!takers.iter().any(has_record))
                .then(|| format!("the consumer `{first}` shows no record of numbers")),
        }
    }

    /// Reports what the next hops know of an agent that cannot be reached. If all its batches come to one of them, a
    /// gap is a batch that may still wait.
    fn known_behind(&self, agent: &Agent, complete_origins: &mut CompleteOrigins) -> Vec<Finding> {
        let finding = |to: String| {
            let taken = numbers(self.second.get(&*to)?.account.records.get(&agent.name));
            let gaps = taken.gaps();
            let find = |to: &String| self.paths.complete_origins(to).into_iter().collect();
            let is_whole = gaps.is_empty()
                || complete_origins.entry(to.clone()).or_insert_with_key(find).contains(&agent.name);
            let missing = if is_whole { gaps } else { NumberSet::default() };
            let parts = [(&taken, "taken"), (&missing, "missing there, which may still wait")];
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

/// The `missing` numbers in epochs that a receiver may have forgotten. A hub with many neighbours remembers fewer epochs
/// than each of them. A `sender` of an earlier release tells no times, so any of its epochs may be that old.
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

/// Compares what an agent took in with what became of it.
fn of_agent(name: &str, account: &NumberAccount) -> Finding {
    let [taken, numbered, left] =
        [Kind::Taken, Kind::Numbered, Kind::Left].map(|kind| numbers(records(account, kind)));
    let kept = numbers([&account.kept]);
    // A batch may wait longer than the records remember its epoch.
    let came = taken.union(&numbered).union(&kept);
    let dropped = numbers(
        [Record::Dropped, Record::Lost].iter().filter_map(|record| account.records.get(&record.to_string())),
    );
    let joined = numbered
        .intersection(&numbers(account.records.get(&Record::Renumbered.to_string())))
        .difference(&dropped);
    let missing = came.difference(&kept).difference(&left);
    let (why, forgotten) = match account.is_salvaging {
        true => ("not provable until its damaged file is copied", missing.clone()),
        false => ("not provable any more", numbers(forgotten(account, Kind::Left))),
    };
    let (not_provable, unexplained) = (missing.intersection(&forgotten), missing.difference(&forgotten));
    let parts = [
        (&came.intersection(&left).difference(&dropped).difference(&kept).difference(&joined), "sent on"),
        (&joined.difference(&kept), "joined with others"),
        (&came.intersection(&kept), "in its spool"),
        (&came.intersection(&dropped).difference(&kept), "dropped, as `packetboat outages` shows"),
        (&not_provable, why),
        (&unexplained, "UNEXPLAINED"),
    ];
    let summary = format!("{} taken in{}", batches(came.count()), in_words(&parts));
    Finding { agent: name.to_owned(), to: None, summary, unexplained, not_provable }
}

/// The origin of each epoch that an agent knows.
pub(super) fn origins<'a>(accounts: impl IntoIterator<Item = &'a NumberAccount>) -> BTreeMap<String, String> {
    let mut origins = BTreeMap::new();
    for (record, numbers) in accounts.into_iter().flat_map(|account| &account.records) {
        if let Some(Record::Origin(name)) = Record::source_of(record).map(Record::of) {
            origins.extend(numbers.keys().map(|epoch| (epoch.clone(), name.to_owned())));
        }
    }
    origins
}

/// All numbers of several records.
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

/// The numbers up to which records of this kind have forgotten some. After damage that is all records.
fn forgotten(account: &NumberAccount, wanted: Kind) -> impl Iterator<Item = &EpochNumbers> {
    let is_wanted = move |record: &str| matches!(Record::of(record), Record::Forgotten(of) if of.is_empty() || kind(of) == Some(wanted));
    account.records.iter().filter(move |(record, _)| is_wanted(record)).map(|(_, numbers)| numbers)
}

fn batches(count: u64) -> String {
    if count == 1 { "1 batch".to_owned() } else { format!("{} batches", grouped(count)) }
}

/// Such as `: 4,990 taken, 10 UNEXPLAINED`. Empty sets are left out.
fn in_words(parts: &[(&NumberSet, &str)]) -> String {
    let parts = parts.iter().filter(|(numbers, _)| !numbers.is_empty());
    let parts: Vec<String> =
        parts.map(|(numbers, what)| format!("{} {what}", grouped(numbers.count()))).collect();
    if parts.is_empty() { String::new() } else { format!(": {}", parts.join(", ")) }
}

#[cfg(test)]
mod tests;
