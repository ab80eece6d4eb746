//! Reconciles the sequence number records of all agents. Does no I/O.
//!
//! Every batch that an agent accepted must have a known outcome, and every batch confirmed on a link must appear in the
//! next hop's records.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use forwarder::WallTime;
use serde::Serialize;
use spool::{AuditRecords, SeqChunks, SeqRangeSet, SeqSetName, SeqsByEpoch};
use topology::humanize::format_thousands;
use topology::model::{Agent, Mesh, MeshGraph};

/// The records of each reachable agent, by name.
pub(super) type AuditRecordsByNode = BTreeMap<String, AuditRecords>;

/// The audit result for one agent, or for the batches confirmed by one of its next hops.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub(super) struct AuditFinding {
    /// The agent.
    pub(super) agent: String,
    /// The next hops that may have confirmed the batches, joined by commas; `None` for all batches of the agent.
    pub(super) to: Option<String>,
    /// The batch count, broken down by outcome.
    pub(super) summary: String,
    /// Batches that no record accounts for.
    pub(super) unexplained: SeqRangeSet,
    /// Batches that cannot be verified because a record was evicted or a node is unreachable.
    pub(super) not_provable: SeqRangeSet,
    /// The reachable readers of a broker that may still be delivering some of the batches.
    #[serde(skip)]
    pub(super) awaited_readers: Vec<String>,
}

/// The meaning of a record for its batches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AuditRecordCategory {
    /// The agent accepted them from another node.
    Received,
    /// The agent assigned their sequence numbers.
    Numbered,
    /// They left the agent.
    Departed,
}

/// The records of a whole mesh. Batches keep moving during an audit, so each agent is queried twice: the batches sent
/// according to the first responses are compared with the batches accepted according to the second.
pub(super) struct MeshAuditReconciler<'a> {
    paths: MeshGraph<'a>,
    /// The nodes that fetch from each broker.
    readers_by_broker: HashMap<&'a str, BTreeSet<&'a str>>,
    sender_records: &'a AuditRecordsByNode,
    receivers: HashMap<&'a str, ReceiverAuditRecords<'a>>,
}

/// An agent's second response. Its records are merged once and shared by all links that lead to it.
struct ReceiverAuditRecords<'a> {
    audit: &'a AuditRecords,
    accepted: SeqRangeSet,
    /// Sequence numbers that may have been evicted from its records of accepted batches.
    evicted: SeqRangeSet,
}

/// A per-agent cache of `MeshGraph::origins_with_gapless_sequence`.
type CompleteOriginsCache = HashMap<String, HashSet<String>>;

impl<'a> MeshAuditReconciler<'a> {
    pub(super) fn new(
        mesh: &'a Mesh,
        sender_records: &'a AuditRecordsByNode,
        receiver_records: &'a AuditRecordsByNode,
    ) -> Self {
        let mut readers_by_broker: HashMap<&str, BTreeSet<&str>> = mesh
            .brokers
            .iter()
            .map(|broker| (broker.name.as_str(), BTreeSet::new()))
            .collect();
        for agent in &mesh.agents {
            for source in &agent.collect {
                if let Some(readers) = readers_by_broker.get_mut(source.from.as_str()) {
                    readers.insert(&agent.name);
                }
            }
        }
        for consumer in &mesh.consumers {
            if let Some(readers) = readers_by_broker.get_mut(consumer.from.as_str()) {
                readers.insert(&consumer.name);
            }
        }

        let mut receivers = HashMap::new();
        for (name, audit) in receiver_records {
            let receiver = ReceiverAuditRecords {
                audit,
                accepted: union_of_seq_records(records_in_category(audit, AuditRecordCategory::Received)),
                evicted: union_of_seq_records(seqs_evicted_from_records(
                    audit,
                    AuditRecordCategory::Received,
                )),
            };
            receivers.insert(name.as_str(), receiver);
        }

        Self {
            paths: MeshGraph::from_mesh(mesh),
            readers_by_broker,
            sender_records,
            receivers,
        }
    }

    /// Returns one finding per reachable agent and one per link.
    pub(super) fn findings(&self) -> Vec<AuditFinding> {
        let mut findings = Vec::new();
        let mut complete_origins = CompleteOriginsCache::new();

        for agent in &self.paths.mesh().agents {
            let Some(audit) = self.sender_records.get(&agent.name) else {
                findings.extend(self.audit_unreachable_agent(agent, &mut complete_origins));
                continue;
            };
            findings.push(audit_agent(&agent.name, audit));

            let mut next_hops = self.next_hop_lists(agent);
            for name in audit.records.keys() {
                if let SeqSetName::ConfirmedBy(to) = SeqSetName::parse(name) {
                    next_hops.insert(to.to_owned());
                }
            }
            findings.extend(next_hops.iter().map(|to| self.audit_link(&agent.name, to, audit)));
        }

        findings
    }

    /// Returns the next hops of each of the agent's backlogs, comma-separated as in its record names.
    fn next_hop_lists(&self, agent: &Agent) -> BTreeSet<String> {
        let mut next_hops: BTreeSet<_> = agent.forward.iter().map(|link| link.to.join(",")).collect();
        if agent.serve {
            for queue in &self.paths.mesh().queues {
                let fetchers: Vec<_> = self
                    .paths
                    .subscribers(&agent.name, &queue.name)
                    .iter()
                    .map(|subscription| subscription.reader)
                    .collect();
                next_hops.insert(fetchers.join(","));
            }
        }
        next_hops
    }

    /// Compares the batches that the next hops `to` confirmed with the batches that they recorded as accepted.
    fn audit_link(&self, agent: &str, to: &str, audit: &AuditRecords) -> AuditFinding {
        let confirmed = union_of_seq_records(audit.records.get(&SeqSetName::ConfirmedBy(to).to_string()));
        let mut finding = AuditFinding {
            agent: agent.to_owned(),
            to: Some(to.to_owned()),
            summary: format!("{} confirmed", format_batch_count(confirmed.count())),
            ..AuditFinding::default()
        };

        // A broker keeps no records, so the nodes that consume from it take its place.
        let mut receiver_names: Vec<&str> = Vec::new();
        for name in to.split(',') {
            match self.readers_by_broker.get(name) {
                Some(readers) => receiver_names.extend(readers),
                None => receiver_names.push(name),
            }
        }

        let is_broker = to.split(',').any(|name| self.readers_by_broker.contains_key(name));
        let (receivers, all_responded) = self.find_receivers(agent, &receiver_names);
        let accepted = confirmed.intersection_with_any(receivers.iter().map(|receiver| &receiver.accepted));
        let missing = confirmed.difference(&accepted);
        let evicted = missing.intersection_with_any(receivers.iter().map(|receiver| &receiver.evicted));
        let mut too_old = seqs_in_evicted_epochs(&missing, audit, &receivers);
        if is_broker {
            // A number that a reader has evicted from its records is no sign of a batch at the broker.
            too_old = too_old.union(&evicted);
        }
        let missing = missing.difference(&too_old);
        let acknowledged = seqs_acknowledged_by_replaced_readers(&missing, audit, to, &receivers);
        let missing = missing.difference(&acknowledged);
        if is_broker && all_responded && !missing.is_empty() {
            finding.awaited_readers = receiver_names.iter().map(|&name| name.to_owned()).collect();
        }

        if let Some(reason) = self.unprovable_reason(to, &receiver_names) {
            finding.summary += &format!("; not provable, because {reason}");
            return finding;
        }

        let (reason, unprovable) = if !all_responded {
            ("not provable, because a node cannot be reached", missing.clone())
        } else if is_broker {
            ("not consumed (queued or lost at the broker)", missing.clone())
        } else if receiver_names.iter().any(|name| self.paths.agent(name).is_none()) {
            // A consumer keeps running without updating its record while its disk is full.
            ("not recorded by a consumer", missing.clone())
        } else {
            ("no longer provable", evicted)
        };
        finding.not_provable = missing.intersection(&unprovable);
        finding.unexplained = missing.difference(&unprovable);

        let parts = [
            (&accepted, "accepted"),
            (&acknowledged, "acknowledged by a reader whose records are gone"),
            (&too_old, "older than the receiver's records"),
            (&finding.not_provable, reason),
            (&finding.unexplained, "UNEXPLAINED"),
        ];
        finding.summary += &format_batch_count_breakdown(&parts);
        finding
    }

    /// Returns the records of the nodes that may have accepted batches over a link. If one is unreachable, the records
    /// of its next hops are used instead, and the second value is false.
    fn find_receivers(&self, agent: &str, receiver_names: &[&str]) -> (Vec<&ReceiverAuditRecords<'a>>, bool) {
        let mut names = BTreeSet::new();
        let mut all_responded = true;
        for &name in receiver_names {
            names.insert(name.to_owned());
            if self.receivers.contains_key(name) {
                continue;
            }

            all_responded = false;
            if let Some(unreachable_agent) = self.paths.agent(name) {
                for to in self.next_hop_lists(unreachable_agent) {
                    names.extend(to.split(',').map(str::to_owned));
                }
            }
        }
        names.remove(agent);

        let receivers = names
            .iter()
            .filter_map(|name| self.receivers.get(name.as_str()))
            .collect();
        (receivers, all_responded)
    }

    /// Returns the reason if delivery to the next hops `to` cannot be verified. `receiver_names` lists those next hops, with
    /// each broker replaced by the nodes that consume from it.
    fn unprovable_reason(&self, to: &str, receiver_names: &[&str]) -> Option<String> {
        let unknown_name = receiver_names
            .iter()
            .find(|name| self.paths.mesh().nodes().all(|node| node.name != **name));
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
                || self
                    .receivers
                    .get(name)
                    .is_some_and(|receiver| !receiver.accepted.is_empty())
        });
        if has_records {
            return None;
        }
        Some(format!("consumer `{first_name}` reports no sequence numbers"))
    }

    /// Reports on an unreachable agent from the records of its next hops. If one next hop receives all its batches, a
    /// gap in the sequence is a batch that may still be queued.
    fn audit_unreachable_agent(
        &self,
        agent: &Agent,
        complete_origins: &mut CompleteOriginsCache,
    ) -> Vec<AuditFinding> {
        let mut findings = Vec::new();
        for to in self.next_hop_lists(agent) {
            let Some(receiver) = self.receivers.get(to.as_str()) else {
                continue;
            };
            let accepted = union_of_seq_records(receiver.audit.records.get(&agent.name));

            let mut missing = accepted.gaps();
            if !missing.is_empty() {
                let origins = complete_origins
                    .entry(to.clone())
                    .or_insert_with(|| self.paths.origins_with_gapless_sequence(&to).into_iter().collect());
                if !origins.contains(&agent.name) {
                    // The batches in the gaps may have taken another route.
                    missing = SeqRangeSet::default();
                }
            }

            let parts = [(&accepted, "accepted"), (&missing, "missing (may still be queued)")];
            findings.push(AuditFinding {
                agent: agent.name.clone(),
                summary: format!(
                    "`{}` cannot be reached{}",
                    agent.name,
                    format_batch_count_breakdown(&parts)
                ),
                to: Some(to),
                not_provable: missing,
                ..AuditFinding::default()
            });
        }
        findings
    }
}

/// Returns the `missing` numbers in epochs that a receiver may have evicted. A hub with many peers retains fewer epochs
/// than each peer does. An epoch without a timestamp may be that old.
fn seqs_in_evicted_epochs(
    missing: &SeqRangeSet,
    sender: &AuditRecords,
    receivers: &[&ReceiverAuditRecords<'_>],
) -> SeqRangeSet {
    if missing.is_empty() {
        return SeqRangeSet::default();
    }

    let origins = origins_by_epoch([sender]);
    missing.filter_epochs(|epoch| {
        let earliest = sender
            .epochs
            .get(epoch)
            .and_then(|times| times.first_ms)
            .unwrap_or(WallTime::MIN);
        let origin = origins.get(epoch).map(String::as_str);
        receivers
            .iter()
            .filter_map(|receiver| receiver.audit.evicted_until(epoch, origin))
            .any(|evicted_until| evicted_until >= earliest)
    })
}

/// Returns the `missing` numbers for which `sender` has an acknowledgement through the broker `to`, and which are older than
/// the spool of a receiver.
fn seqs_acknowledged_by_replaced_readers(
    missing: &SeqRangeSet,
    sender: &AuditRecords,
    to: &str,
    receivers: &[&ReceiverAuditRecords<'_>],
) -> SeqRangeSet {
    let replaced_at = receivers
        .iter()
        .filter_map(|receiver| receiver.audit.created_ms)
        .max();
    let Some(replaced_at) = replaced_at.filter(|_| sender.acknowledged_by.iter().any(|broker| broker == to))
    else {
        return SeqRangeSet::default();
    };

    missing
        .difference(&union_of_seq_records([&sender.kept]))
        .filter_epochs(|epoch| {
            let earliest = sender.epochs.get(epoch).and_then(|times| times.first_ms);
            earliest.is_none_or(|time| time < replaced_at)
        })
}

/// Checks that every batch that an agent accepted has a known outcome.
fn audit_agent(name: &str, audit: &AuditRecords) -> AuditFinding {
    let received = union_of_seq_records(records_in_category(audit, AuditRecordCategory::Received));
    let numbered = union_of_seq_records(records_in_category(audit, AuditRecordCategory::Numbered));
    let departed = union_of_seq_records(records_in_category(audit, AuditRecordCategory::Departed));
    let in_spool = union_of_seq_records([&audit.kept]);
    // A batch can stay queued after its epoch has been evicted from the records.
    let accepted = received.union(&numbered).union(&in_spool);

    let dropped = union_of_seq_records(
        [SeqSetName::Dropped, SeqSetName::Lost]
            .iter()
            .filter_map(|record| audit.records.get(&record.to_string())),
    );
    let renumbered = union_of_seq_records(audit.records.get(&SeqSetName::Renumbered.to_string()));
    let merged = numbered.intersection(&renumbered).difference(&dropped);
    let forwarded = accepted
        .intersection(&departed)
        .difference(&dropped)
        .difference(&in_spool)
        .difference(&merged);

    let missing = accepted.difference(&in_spool).difference(&departed);
    let (reason, unprovable) = if audit.is_salvaging {
        ("not provable until its corrupt spool is salvaged", missing.clone())
    } else {
        (
            "no longer provable",
            union_of_seq_records(seqs_evicted_from_records(audit, AuditRecordCategory::Departed)),
        )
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
    let summary =
        format!("{} accepted{}", format_batch_count(accepted.count()), format_batch_count_breakdown(&parts));
    AuditFinding {
        agent: name.to_owned(),
        to: None,
        summary,
        unexplained,
        not_provable,
        awaited_readers: Vec::new(),
    }
}

/// Maps every epoch in any agent's records to its origin.
pub(super) fn origins_by_epoch<'a>(
    accounts: impl IntoIterator<Item = &'a AuditRecords>,
) -> BTreeMap<String, String> {
    let mut origins = BTreeMap::new();
    for (record, numbers) in accounts.into_iter().flat_map(|audit| &audit.records) {
        if let Some(SeqSetName::Origin(name)) = SeqSetName::source_name(record).map(SeqSetName::parse) {
            origins.extend(numbers.keys().map(|epoch| (epoch.clone(), name.to_owned())));
        }
    }
    origins
}

/// Returns the union of the sequence numbers in `records`.
fn union_of_seq_records<'a>(records: impl IntoIterator<Item = &'a SeqsByEpoch>) -> SeqRangeSet {
    let ranges = |chunks: &[SeqChunks]| chunks.iter().flat_map(SeqChunks::ranges).collect();
    records
        .into_iter()
        .flatten()
        .map(|(epoch, chunks)| (epoch.clone(), ranges(chunks)))
        .collect()
}

fn audit_record_category(record: &str) -> Option<AuditRecordCategory> {
    match SeqSetName::parse(record) {
        SeqSetName::EvictedFrom(_) => None,
        SeqSetName::NumberedBy(_) => Some(AuditRecordCategory::Numbered),
        SeqSetName::ConfirmedBy(_) | SeqSetName::Dropped | SeqSetName::Renumbered | SeqSetName::Lost => {
            Some(AuditRecordCategory::Departed)
        }
        _ => Some(AuditRecordCategory::Received),
    }
}

fn records_in_category(
    audit: &AuditRecords,
    wanted_kind: AuditRecordCategory,
) -> impl Iterator<Item = &SeqsByEpoch> {
    audit
        .records
        .iter()
        .filter(move |(record, _)| audit_record_category(record) == Some(wanted_kind))
        .map(|(_, numbers)| numbers)
}

/// Returns the sequence numbers that may have been evicted from records of this kind. Corruption affects every kind.
fn seqs_evicted_from_records(
    audit: &AuditRecords,
    wanted_kind: AuditRecordCategory,
) -> impl Iterator<Item = &SeqsByEpoch> {
    let is_wanted = move |record: &str| match SeqSetName::parse(record) {
        SeqSetName::EvictedFrom(original) => {
            original.is_empty() || audit_record_category(original) == Some(wanted_kind)
        }
        _ => false,
    };
    audit
        .records
        .iter()
        .filter(move |(record, _)| is_wanted(record))
        .map(|(_, numbers)| numbers)
}

fn format_batch_count(count: u64) -> String {
    if count == 1 {
        "1 batch".to_owned()
    } else {
        format!("{} batches", format_thousands(count))
    }
}

/// Formats counts as in `: 4,990 accepted, 10 UNEXPLAINED`, omitting empty sets.
fn format_batch_count_breakdown(parts: &[(&SeqRangeSet, &str)]) -> String {
    let counts: Vec<String> = parts
        .iter()
        .filter(|(numbers, _)| !numbers.is_empty())
        .map(|(numbers, label)| format!("{} {label}", format_thousands(numbers.count())))
        .collect();
    if counts.is_empty() {
        String::new()
    } else {
        format!(": {}", counts.join(", "))
    }
}

#[cfg(test)]
mod tests;
