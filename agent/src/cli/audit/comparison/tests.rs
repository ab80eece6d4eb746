use pipeline::links::AgentBacklogs;
use spool::{EpochAuditTimes, SeqChunks};
use topology::Topology;

use super::*;

/// `us` forwards to `eu`, which forwards to `hub` and to a broker.
const MESH: &str = "mesh: m
brokers: { mq: { urls: [stomp://mq] } }
agents:
  us: { host: us, forward: { to: eu } }
  eu: { host: eu, open: true, listen: { stomp: 0.0.0.0:1 }, forward: [{ to: hub }, { to: mq }] }
  hub: { host: hub, open: true, listen: { stomp: 0.0.0.0:1 } }";

/// The sequence numbers of one epoch, which is named after its origin.
fn epoch_seqs(epoch: &str, seqs: impl IntoIterator<Item = u64>) -> (String, Vec<SeqChunks>) {
    let mut chunks = SeqChunks::empty(1);
    for seq in seqs {
        assert!(chunks.insert(seq));
    }
    (epoch.to_owned(), vec![chunks])
}

fn audit_records<const N: usize>(
    in_spool: (String, Vec<SeqChunks>),
    records: [(&str, (String, Vec<SeqChunks>)); N],
) -> AuditRecords {
    let records = records.map(|(record, numbers)| (record.to_owned(), [numbers].into()));
    AuditRecords {
        kept: [in_spool].into(),
        records: records.into(),
        ..AuditRecords::default()
    }
}

/// `us` has sent batches 1 to 9 to `eu`, which is forwarding them.
fn healthy_records() -> AuditRecordsByNode {
    let us = audit_records(
        epoch_seqs("us", 10..=12),
        [("numbered by us", epoch_seqs("us", 1..=12)), ("confirmed by eu", epoch_seqs("us", 1..=9))],
    );
    let eu = audit_records(
        epoch_seqs("us", 8..=10),
        [
            ("us", epoch_seqs("us", 1..=10)),
            ("confirmed by hub", epoch_seqs("us", 1..=7)),
            ("confirmed by mq", epoch_seqs("us", 1..=8)),
        ],
    );
    let hub = audit_records(epoch_seqs("us", 1..=8), [("us", epoch_seqs("us", 1..=8))]);
    [("us", us), ("eu", eu), ("hub", hub)]
        .map(|(name, account)| (name.to_owned(), account))
        .into()
}

/// One line for each finding, with the unexplained numbers.
fn format_findings(accounts: &AuditRecordsByNode) -> String {
    let mesh = Topology::parse(MESH).unwrap();
    let findings = MeshAuditReconciler::new(&mesh, accounts, accounts).findings();

    let mut report = String::new();
    for finding in findings {
        let to = finding.to.map(|to| format!(" -> {to}")).unwrap_or_default();
        let numbers: String = finding
            .unexplained
            .epochs()
            .map(|(epoch, ranges)| format!(" [{epoch} {ranges}]"))
            .collect();
        report += &format!("{}{to}: {}{numbers}\n", finding.agent, finding.summary);
    }
    report
}

#[test]
fn every_batch_is_explained() {
    insta::assert_snapshot!(format_findings(&healthy_records()), @r"
    us: 12 batches accepted: 9 forwarded, 3 in its spool
    us -> eu: 9 batches confirmed: 9 accepted
    eu: 10 batches accepted: 7 forwarded, 3 in its spool
    eu -> hub: 7 batches confirmed: 7 accepted
    eu -> mq: 8 batches confirmed; not provable, because no node consumes from broker `mq`
    hub: 8 batches accepted: 8 in its spool
    hub -> : 0 batches confirmed; not provable, because only nodes record sequence numbers
    ");
}

#[test]
fn the_consumers_of_a_broker_prove_delivery_together() {
    let mesh = "mesh: m\nbrokers: { mq: { urls: [stomp://mq] } }\nagents: { us: { forward: { to: mq } } }
consumers: { c: { host: c, from: mq, graphite: [g] }, d: { host: d, from: mq, graphite: [g] } }";
    let summary = |consumers: &[(&str, &[u64])]| {
        let us = audit_records(epoch_seqs("us", []), [("confirmed by mq", epoch_seqs("us", 1..=5))]);
        let consumer = |&(name, seqs): &(&str, &[u64])| {
            (
                name.to_owned(),
                audit_records(epoch_seqs("us", []), [("us", epoch_seqs("us", seqs.iter().copied()))]),
            )
        };
        let accounts = consumers
            .iter()
            .map(consumer)
            .chain([("us".to_owned(), us)])
            .collect();
        MeshAuditReconciler::new(&Topology::parse(mesh).unwrap(), &accounts, &accounts)
            .findings()
            .remove(1)
            .summary
    };

    assert_eq!(summary(&[("c", &[1, 3, 5]), ("d", &[2, 3, 4])]), "5 batches confirmed: 5 accepted");
    let not_consumed = "5 batches confirmed: 3 accepted, 2 not consumed (queued or lost at the broker)";
    assert_eq!(summary(&[("c", &[1, 3, 5]), ("d", &[])]), not_consumed);
    let unreachable = "5 batches confirmed: 3 accepted, 2 not provable, because a node cannot be reached";
    assert_eq!(summary(&[("c", &[1, 3, 5])]), unreachable);
    assert!(summary(&[]).ends_with("because consumer `c` reports no sequence numbers"));
}

#[test]
fn acknowledgements_count_for_a_consumer_that_was_replaced() {
    let mesh = "mesh: m\nbrokers: { mq: { urls: [stomp://mq] } }\nagents: { us: { forward: { to: mq } } }
consumers: { c: { host: c, from: mq, graphite: [g] } }";
    let summary = |acknowledged_by: &[&str]| {
        let mut us = audit_records(epoch_seqs("us", [6]), [("confirmed by mq", epoch_seqs("us", 1..=6))]);
        us.acknowledged_by = acknowledged_by.iter().map(|&name| name.to_owned()).collect();
        let mut consumer = audit_records(epoch_seqs("us", []), [("us", epoch_seqs("us", 4..=5))]);
        consumer.created_ms = Some(WallTime(1));

        let records = [("us".to_owned(), us), ("c".to_owned(), consumer)].into();
        MeshAuditReconciler::new(&Topology::parse(mesh).unwrap(), &records, &records)
            .findings()
            .remove(1)
            .summary
    };

    assert_eq!(
        summary(&[]),
        "6 batches confirmed: 2 accepted, 4 not consumed (queued or lost at the broker)"
    );
    assert_eq!(
        summary(&["mq"]),
        "6 batches confirmed: 2 accepted, 3 acknowledged by a reader whose records are gone, \
         1 not consumed (queued or lost at the broker)"
    );
}

#[test]
fn a_batch_that_is_gone_from_a_spool_is_named() {
    let mut accounts = healthy_records();
    accounts.get_mut("us").unwrap().kept = [epoch_seqs("us", [10, 12])].into();

    let report = format_findings(&accounts);
    assert!(
        report.starts_with("us: 12 batches accepted: 9 forwarded, 2 in its spool, 1 UNEXPLAINED [us 11]\n"),
        "{report}"
    );
}

#[test]
fn a_receiver_without_its_spool_has_accepted_nothing() {
    let mut accounts = healthy_records();
    accounts.insert("eu".to_owned(), AuditRecords::default());

    let report = format_findings(&accounts);
    assert!(report.contains("us -> eu: 9 batches confirmed: 9 UNEXPLAINED [us 1-9]\n"), "{report}");
}

#[test]
fn evicted_numbers_are_not_unexplained() {
    let mut accounts = healthy_records();
    let eu = &mut accounts.get_mut("eu").unwrap().records;
    eu.insert("us".to_owned(), [epoch_seqs("us", 5..=10)].into());
    eu.insert("forgotten from us".to_owned(), [epoch_seqs("us", 1..=3)].into());
    eu.insert("forgotten from confirmed by hub".to_owned(), [epoch_seqs("us", 4..=4)].into());

    let report = format_findings(&accounts);
    let expected = "us -> eu: 9 batches confirmed: 5 accepted, 3 no longer provable, 1 UNEXPLAINED [us 4]\n";
    assert!(report.contains(expected), "{report}");
}

#[test]
fn only_an_epoch_from_before_the_eviction_time_is_too_old() {
    let is_too_old = |first_ms, origin: &str, is_known: bool| {
        let mut accounts = healthy_records();
        accounts
            .get_mut("us")
            .unwrap()
            .epochs
            .insert("us".to_owned(), EpochAuditTimes { first_ms, forgotten_ms: None });
        let mut eu = AuditRecords {
            forgotten_ms: [(origin.to_owned(), WallTime(50))].into(),
            ..AuditRecords::default()
        };
        if is_known {
            eu.epochs.insert("us".to_owned(), EpochAuditTimes::default());
        }
        accounts.insert("eu".to_owned(), eu);

        let report = format_findings(&accounts);
        assert_ne!(
            report.contains("9 older than the receiver's records"),
            report.contains("9 UNEXPLAINED"),
            "{report}"
        );
        !report.contains("UNEXPLAINED")
    };

    assert!(is_too_old(Some(WallTime(50)), "us", false));
    assert!(is_too_old(Some(WallTime(50)), "", false));
    assert!(is_too_old(None, "us", false));
    assert!(!is_too_old(Some(WallTime(51)), "us", false), "the next hop was restored from an older copy");
    assert!(!is_too_old(Some(WallTime(50)), "other", false));
    assert!(!is_too_old(Some(WallTime(50)), "us", true), "the next hop knew the epoch before it forgot any");
}

#[test]
fn peers_report_on_an_unreachable_agent() {
    let mut accounts = healthy_records();
    accounts.remove("eu");

    let report = format_findings(&accounts);
    let expected =
        "us -> eu: 9 batches confirmed: 8 accepted, 1 not provable, because a node cannot be reached\n";
    assert!(report.contains(expected), "{report}");

    let mut accounts = healthy_records();
    accounts.remove("us");
    accounts
        .get_mut("eu")
        .unwrap()
        .records
        .insert("us".to_owned(), [epoch_seqs("us", [1, 2, 4])].into());

    let report = format_findings(&accounts);
    let expected = "us -> eu: `us` cannot be reached: 3 accepted, 1 missing (may still be queued)\n";
    assert!(report.starts_with(expected), "{report}");
}

#[test]
fn merged_batches_are_not_reported_as_forwarded() {
    let mut accounts = healthy_records();
    let us = accounts.get_mut("us").unwrap();
    us.kept = [epoch_seqs("us", [12])].into();
    us.records
        .insert(SeqSetName::Renumbered.to_string(), [epoch_seqs("us", 10..=11)].into());

    let report = format_findings(&accounts);
    let expected = "us: 12 batches accepted: 9 forwarded, 2 merged into other batches, 1 in its spool\n";
    assert!(report.starts_with(expected), "{report}");
}

#[test]
fn while_a_corrupt_spool_is_salvaged_its_batches_are_not_provable() {
    let mut accounts = healthy_records();
    let us = accounts.get_mut("us").unwrap();
    us.is_salvaging = true;
    us.kept = SeqsByEpoch::new();

    let report = format_findings(&accounts);
    let expected =
        "us: 12 batches accepted: 9 forwarded, 3 not provable until its corrupt spool is salvaged\n";
    assert!(report.starts_with(expected), "{report}");
}

#[test]
fn an_epoch_has_the_origin_that_any_agent_knows() {
    assert_eq!(origins_by_epoch(healthy_records().values()), [("us".to_owned(), "us".to_owned())].into());
}

#[test]
fn next_hops_have_the_names_that_the_spool_gives_them() {
    let text = "mesh: m
queues: [/queue/b]
agents:
  a: { host: a, open: true, listen: { stomp: 0.0.0.0:1 }, forward: [{ to: [b, c] }, { name: g, to: 'graphite://g' }] }
  b: { host: b, open: true, listen: { stomp: 0.0.0.0:1 }, collect: a }
  c: { host: c, open: true, listen: { stomp: 0.0.0.0:1 }, collect: { from: a, queue: /queue/b } }
consumers: { d: { from: a, graphite: [g] } }";
    let mesh = Topology::parse(text).unwrap();
    let no_records = AuditRecordsByNode::new();

    for agent in &mesh.agents {
        let backlogs = AgentBacklogs::from_topology(&mesh.context_for_node(&agent.name), agent)
            .all
            .into_iter();
        let expected: BTreeSet<_> = backlogs.map(|backlog| backlog.config.downstream_nodes).collect();
        assert_eq!(MeshAuditReconciler::new(&mesh, &no_records, &no_records).next_hop_lists(agent), expected);
    }
}

#[test]
fn only_batches_that_may_be_at_the_broker_are_awaited() {
    let mesh = "mesh: m\nbrokers: { mq: { urls: [stomp://mq] } }\nagents: { us: { forward: { to: mq } } }
consumers: { c: { host: c, from: mq, graphite: [g] } }";
    let audit_link = |last_consumed| {
        let us = audit_records(epoch_seqs("us", []), [("confirmed by mq", epoch_seqs("us", 1..=5))]);
        let consumer = audit_records(
            epoch_seqs("us", []),
            [("forgotten from us", epoch_seqs("us", 1..=2)), ("us", epoch_seqs("us", 3..=last_consumed))],
        );
        let accounts = [("us".to_owned(), us), ("c".to_owned(), consumer)].into();
        MeshAuditReconciler::new(&Topology::parse(mesh).unwrap(), &accounts, &accounts)
            .findings()
            .remove(1)
    };

    assert_eq!(audit_link(4).awaited_readers, ["c"]);

    let finding = audit_link(5);
    assert!(finding.awaited_readers.is_empty());
    assert_eq!(finding.summary, "5 batches confirmed: 3 accepted, 2 older than the receiver's records");
}
