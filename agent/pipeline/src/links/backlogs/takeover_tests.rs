//! Backlogs when the topology changes across restarts.

use std::path::Path;

use forwarder::WallTime;
use spool::{
    BatchSelection, RawBatch, ReadOnlySpool, SealedBatch, Spool, SpoolChange, SpoolChangeAction,
    SpoolChangeError, SpoolConfig,
};
use topology::plan::{TopologyChangeEffect, plan_changes};
use topology::{Mesh, Topology};

use crate::links::backlogs::AgentBacklogs;

const ONE_QUEUE: &str = "queue: /queue/graphite";
const TWO_QUEUES: &str = "queue: /queue/graphite\nqueues: [/queue/billing]";
/// The same queues, with the other one as the default.
const TWO_QUEUES_SWAPPED: &str = "queue: /queue/billing\nqueues: [/queue/graphite]";

/// The configuration with which the agent `edge` opens its spool. The argument `edge` is its `forward`, or
/// the other keys of its entry.
fn edge_spool_config(dir: &Path, queues: &str, edge: &str) -> SpoolConfig {
    let mesh = parse_mesh(dir, queues, edge);
    let agent = mesh.agent("edge").unwrap();
    let view = mesh.context_for_node(&agent.name);
    AgentBacklogs::from_topology(&view, agent).spool_config(&view, agent)
}

fn parse_mesh(dir: &Path, queues: &str, edge: &str) -> Mesh {
    let text = format!(
        "mesh: m
{queues}
agents:
  edge: {{ {edge}, host: edge.example.net, spool: {{ dir: {}, max_size: 16MiB }} }}
  a: {{ host: a.example.net, open: true, listen: {{ stomp: 0.0.0.0:61613 }} }}
  b: {{ host: b.example.net, open: true, listen: {{ stomp: 0.0.0.0:61613 }} }}
  c: {{ host: c.example.net, open: true, listen: {{ stomp: 0.0.0.0:61613 }} }}",
        dir.display()
    );
    Topology::parse(&text).unwrap_or_else(|errors| panic!("{text}\n{errors}"))
}

fn change_whole_backlog(link: &str, action: SpoolChangeAction) -> SpoolChange {
    let selection = BatchSelection {
        link: Some(link.to_owned()),
        waiting: true,
        set_aside: true,
        ..BatchSelection::default()
    };
    SpoolChange { selection, action, is_dry_run: false }
}

/// Opens a spool and appends a batch for each set of links.
fn fill_spool(config: SpoolConfig) {
    let batches: Vec<SealedBatch> = (0..config.link_sets.len())
        .map(|set| RawBatch::from_content(b"a 1 1\n".to_vec(), Default::default()).seal(set))
        .collect();

    let mut spool = Spool::open(config, WallTime(0)).unwrap();
    spool
        .transact(|transaction| batches.iter().try_for_each(|batch| transaction.append(batch)))
        .unwrap();
}

/// Describes each backlog that is not empty. If its link is gone, the text includes the options of the
/// command that moves it, with the targets in place of `LINK`.
fn describe_backlogs(spool: &Spool) -> Vec<String> {
    let report = spool.report().unwrap();
    let nonempty_links = report.links.iter().filter(|link| link.backlog.lines > 0);
    nonempty_links
        .map(|link| match &link.remedy {
            None => format!("{} {}", link.name, link.backlog.lines),
            Some(remedy) => {
                let options = remedy.split_once(" --from ").unwrap().1;
                let options = options.replace("LINK", &format!("{:?}", link.move_targets).replace('"', ""));
                format!("{} {}, move --from {options}", link.name, link.backlog.lines)
            }
        })
        .collect()
}

/// Fills a spool under each topology but the last, then checks its backlogs under the last one. Each topology
/// is a pair of its queues and its `forward`.
fn assert_backlogs(topologies: &[(&str, &str)], expected: &[&str]) {
    let dir = tempfile::tempdir().unwrap();
    let ((last_queues, last_edge), earlier_topologies) = topologies.split_last().unwrap();
    for (queues, edge) in earlier_topologies {
        fill_spool(edge_spool_config(dir.path(), queues, edge));
    }

    let spool = Spool::open(edge_spool_config(dir.path(), last_queues, last_edge), WallTime(0)).unwrap();
    assert_eq!(describe_backlogs(&spool), expected, "{topologies:?}");

    drop(spool);
    assert_eq!(ReadOnlySpool::open(dir.path()).unwrap().verify().unwrap(), [""; 0]);
}

fn assert_one_queue_backlogs(topologies: &[&str], expected: &[&str]) {
    let topologies: Vec<_> = topologies.iter().map(|edge| (ONE_QUEUE, *edge)).collect();
    assert_backlogs(&topologies, expected);
}

#[test]
fn a_new_link_takes_over_the_only_orphaned_backlog() {
    assert_one_queue_backlogs(&["forward: { to: [a, b] }", "forward: { to: [b, a] }"], &["b 1"]);
    assert_one_queue_backlogs(&["forward: { to: a }", "forward: { to: a, name: eu }"], &["eu 1"]);
    assert_one_queue_backlogs(
        &["forward: [{ to: a }, { to: b }]", "forward: [{ to: c }, { to: b }]"],
        &["c 1", "b 1"],
    );
    assert_one_queue_backlogs(&["serve: true", "forward: { to: a }"], &["a 1"]);
    let there_and_back = ["forward: { to: a }", "forward: { to: b }", "forward: { to: a }"];
    assert_one_queue_backlogs(&there_and_back, &["a 2"]);
}

#[test]
fn without_a_clear_successor_an_orphaned_backlog_stays_and_names_its_remedy() {
    assert_one_queue_backlogs(
        &["forward: [{ to: a }, { to: b }]", "forward: { to: a }"],
        &["a 1", "b 1, move --from b --to a"],
    );
    assert_one_queue_backlogs(
        &["forward: { to: a }", "forward: [{ to: b }, { to: c }]"],
        &["a 1, move --from a --to [b, c]"],
    );
    assert_one_queue_backlogs(
        &["forward: [{ to: a }, { to: b }]", "forward: { to: c }"],
        &["a 1, move --from a --to c", "b 1, move --from b --to c"],
    );
}

#[test]
fn a_new_link_takes_over_only_metrics_that_it_would_get() {
    for (old, new, is_inherited) in [
        ("match: auth.**", "match: billing.**", false),
        ("match: auth.**", "match: auth.*", false),
        ("match: auth.**", "match: auth.*.**", false),
        ("match: [auth.**, mail.**]", "match: auth.**", false),
        ("", "match: auth.**", false),
        ("match: auth.**", "match: auth.**", true),
        ("match: auth.*.logins", "match: [mail.**, auth.**]", true),
        ("match: auth.**", "", true),
    ] {
        let old = format!("forward: [{{ to: a, {old} }}, {{ to: c }}]");
        let new = format!("forward: [{{ to: b, {new} }}, {{ to: c }}]");
        let backlog = if is_inherited {
            "b 1"
        } else {
            "a 1, move --from a --to [b, c]"
        };
        assert_one_queue_backlogs(&[&old, &new], &[backlog, "c 1"]);

        let [old, new] = [old, new].map(|edge| parse_mesh(Path::new("/spool"), ONE_QUEUE, &edge));
        assert_eq!(
            plan_changes(&old, &new)
                .iter()
                .all(|change| change.effect != TopologyChangeEffect::Orphan),
            is_inherited
        );
    }
}

#[test]
fn a_shard_takes_over_only_the_backlog_of_a_shard_in_its_place() {
    let ring = |shards: &str, options: &str| format!("{{ graphite: {{ ring: [{shards}] }}, {options} }}");
    let two_shards = ring("x:1, y:1", "name: g");
    let with_filter = "name: g, match: web.**";

    for (old, new, expected) in [
        (two_shards.clone(), ring("x:1, y:1", "name: h"), &["h:x:1 1", "h:y:1 1"][..]),
        (two_shards.clone(), ring("x:2, y:2", "name: g"), &["g:x:2 1", "g:y:2 1"]),
        (two_shards.clone(), ring("x:2, z:1", "name: g"), &["g:x:2 1", "g:z:1 1"]),
        (
            two_shards.clone(),
            ring("x:1, v:1, w:1", "name: g"),
            &["g:x:1 1", "g:y:1 1, move --from g:y:1 --to g"],
        ),
        (
            two_shards.clone(),
            ring("x:1", "name: g") + ", { to: a }",
            &["g:x:1 1", "g:y:1 1, move --from g:y:1 --to [a, g]"],
        ),
        (ring("x:1", "name: g") + ", { to: a }", two_shards, &["g:x:1 1", "a 1, move --from a --to g"]),
        (
            ring("x:1, y:1", with_filter) + ", { to: a }",
            ring("x:1, z:1", with_filter) + ", { to: a }",
            &["g:x:1 1", "g:z:1 1", "a 1"],
        ),
    ] {
        let [old, new] = [old, new].map(|links| format!("forward: [{links}]"));
        assert_one_queue_backlogs(&[&old, &new], expected);

        let [old, new] = [old, new].map(|edge| parse_mesh(Path::new("/spool"), ONE_QUEUE, &edge));
        let orphans = plan_changes(&old, &new)
            .iter()
            .filter(|change| change.effect == TopologyChangeEffect::Orphan)
            .count();
        assert_eq!(
            orphans,
            expected.iter().filter(|backlog| backlog.contains("move")).count(),
            "{expected:?}"
        );
    }
}

#[test]
fn only_the_backlog_of_a_shard_can_move_to_a_shard() {
    let dir = tempfile::tempdir().unwrap();
    let topology = || {
        edge_spool_config(
            dir.path(),
            ONE_QUEUE,
            "forward: [{ to: a }, { name: g, graphite: { ring: [x:1, y:1] } }]",
        )
    };
    let mut spool = Spool::open(topology(), WallTime(0)).unwrap();
    let mut move_to_shard =
        |from| spool.begin_change(change_whole_backlog(from, SpoolChangeAction::MoveTo("g:x:1".to_owned())));

    assert!(matches!(move_to_shard("a"), Err(SpoolChangeError::TargetIsSingleShard { .. })));
    assert!(move_to_shard("g:y:1").is_ok());
}

#[test]
fn an_older_orphaned_backlog_does_not_stop_a_takeover() {
    assert_one_queue_backlogs(
        &["forward: [{ to: a }, { to: b }]", "forward: { to: b }", "forward: { to: c }"],
        &["a 1, move --from a --to c", "c 2"],
    );
}

/// The old name still has its row, which is empty.
#[test]
fn reverting_a_rename_restores_the_backlog() {
    let dir = tempfile::tempdir().unwrap();
    let topology = |edge| edge_spool_config(dir.path(), ONE_QUEUE, edge);
    drop(Spool::open(topology("forward: { to: a }"), WallTime(0)).unwrap());
    fill_spool(topology("forward: { to: b }"));

    let spool = Spool::open(topology("forward: { to: a }"), WallTime(0)).unwrap();
    assert_eq!(describe_backlogs(&spool), ["a 1"]);
}

/// The new link replaces `a`, which had nothing left to send.
#[test]
fn a_new_link_takes_no_backlog_of_a_link_that_was_removed_earlier() {
    let dir = tempfile::tempdir().unwrap();
    let topology = |edge| edge_spool_config(dir.path(), ONE_QUEUE, edge);
    fill_spool(topology("forward: [{ to: a }, { to: b }]"));

    let mut spool = Spool::open(topology("forward: { to: a }"), WallTime(0)).unwrap();
    let mut discard = spool
        .begin_change(change_whole_backlog("a", SpoolChangeAction::Discard))
        .unwrap();
    while spool.apply_change_slice(&mut discard, WallTime(0)).unwrap() {}
    drop(spool);

    let spool = Spool::open(topology("forward: { to: c }"), WallTime(0)).unwrap();
    assert_eq!(describe_backlogs(&spool), ["b 1, move --from b --to c"]);
}

#[test]
fn a_backlog_with_a_link_cannot_move_to_another_queue() {
    let dir = tempfile::tempdir().unwrap();
    let topology = || edge_spool_config(dir.path(), TWO_QUEUES, "forward: { to: a }");
    fill_spool(topology());
    let from = "a:/queue/billing";
    let action = SpoolChangeAction::MoveTo("a".to_owned());

    for config in [topology(), ReadOnlySpool::open(dir.path()).unwrap().config().unwrap()] {
        let result = Spool::open(config, WallTime(0))
            .unwrap()
            .begin_change(change_whole_backlog(from, action.clone()));

        let error = result.unwrap_err().to_string();
        assert!(error.contains("has batches for /queue/billing, but `a` carries /queue/graphite"), "{error}");
    }
}

#[test]
fn an_existing_link_never_takes_over_a_backlog() {
    assert_one_queue_backlogs(
        &["forward: { to: b }", "forward: [{ to: a }, { to: b }]", "forward: { to: b }"],
        &["b 2", "a 1, move --from a --to b"],
    );
}

/// The default queue's backlog is named after its link, without a queue suffix.
#[test]
fn a_backlog_keeps_its_queue_when_another_one_becomes_the_default() {
    let links = "forward: [{ to: a }, { to: b, name: rest }]";
    let expected = ["a:/queue/graphite 1", "rest:/queue/graphite 1", "a 1", "rest 1"];
    assert_backlogs(&[(TWO_QUEUES, links), (TWO_QUEUES_SWAPPED, links)], &expected);

    let queue_gone = [(TWO_QUEUES, "forward: { to: a }"), ("queue: /queue/billing", "forward: { to: a }")];
    assert_backlogs(&queue_gone, &["a:/queue/graphite 1, move --from a:/queue/graphite --to [a]", "a 1"]);
    assert_backlogs(
        &[(ONE_QUEUE, "forward: { to: a }"), ("queue: /queue/metrics", "forward: { to: a }")],
        &["a 1"],
    );
}

proptest::proptest! {
    #![proptest_config(proptest::prelude::ProptestConfig { cases: 24, ..Default::default() })]

    /// This holds for any change of the links and of the default queue.
    #[test]
    fn no_backlog_is_lost_or_goes_to_another_queue(
        topologies in proptest::collection::vec((proptest::bool::ANY, 1..8_u8), 2..6)
    ) {
        let dir = tempfile::tempdir().unwrap();
        let mut appended_batches = 0;
        for (is_swapped, link_mask) in topologies {
            let queues = if is_swapped { TWO_QUEUES_SWAPPED } else { TWO_QUEUES };
            let targets = ["a", "b", "c"].iter().enumerate().filter(|(bit, _)| link_mask & (1 << bit) != 0);
            let links: Vec<String> = targets.map(|(_, name)| format!("{{ to: {name} }}")).collect();
            let config = edge_spool_config(dir.path(), queues, &format!("forward: [{}]", links.join(", ")));
            appended_batches += config.links.len();
            fill_spool(config);

            let db = rusqlite::Connection::open(dir.path().join("spool.db")).unwrap();
            let sql = "SELECT count(*) FROM delivery JOIN link ON link.id = delivery.link
                       JOIN batch ON batch.id = delivery.batch JOIN queue ON queue.id = batch.queue
                       WHERE queue.name = link.queue";
            let stored_batches: usize = db.query_row(sql, [], |row| row.get(0)).unwrap();
            proptest::prop_assert_eq!(stored_batches, appended_batches);
        }
    }
}

/// `packetboat topology plan` must list exactly the backlogs that become orphaned.
#[test]
fn a_plan_lists_the_orphaned_backlogs() {
    let renamed = "queue: /queue/renamed";
    let changes = [
        [(ONE_QUEUE, "forward: { to: a }"), (ONE_QUEUE, "forward: { to: b }")],
        [(ONE_QUEUE, "forward: [{ to: a }, { to: b }]"), (ONE_QUEUE, "forward: { to: b }")],
        [(ONE_QUEUE, "forward: [{ to: a }, { to: b }]"), (ONE_QUEUE, "forward: { to: c }")],
        [(ONE_QUEUE, "forward: { to: a }"), (ONE_QUEUE, "forward: [{ to: b }, { to: c }]")],
        [(ONE_QUEUE, "serve: true"), (ONE_QUEUE, "forward: { to: a }")],
        [(ONE_QUEUE, "forward: { to: a }"), (renamed, "forward: { to: a }")],
        [(ONE_QUEUE, "serve: true"), (renamed, "serve: true")],
        [(TWO_QUEUES, "forward: { to: a }"), ("queue: /queue/billing", "forward: { to: a }")],
        [(TWO_QUEUES, "forward: { to: a }"), (ONE_QUEUE, "forward: { to: a }")],
        [(TWO_QUEUES, "forward: { to: a }"), (TWO_QUEUES_SWAPPED, "forward: { to: a }")],
        [(TWO_QUEUES, "forward: { to: a }"), (TWO_QUEUES, "forward: { to: b }")],
    ];

    for [before, after] in changes {
        let (old_queues, old_edge) = before;
        let (new_queues, new_edge) = after;
        let dir = tempfile::tempdir().unwrap();
        fill_spool(edge_spool_config(dir.path(), old_queues, old_edge));

        let spool = Spool::open(edge_spool_config(dir.path(), new_queues, new_edge), WallTime(0)).unwrap();
        let actual_orphans: Vec<_> = describe_backlogs(&spool)
            .into_iter()
            .filter(|backlog| backlog.contains(", move --from "))
            .map(|backlog| backlog.split(' ').next().unwrap().to_owned())
            .collect();

        let old_mesh = parse_mesh(dir.path(), old_queues, old_edge);
        let new_mesh = parse_mesh(dir.path(), new_queues, new_edge);
        let planned_orphans: Vec<_> = plan_changes(&old_mesh, &new_mesh)
            .iter()
            .filter(|change| change.effect == TopologyChangeEffect::Orphan && change.node == "edge")
            .map(|change| change.description.split('`').nth(1).unwrap().to_owned())
            .collect();

        assert_eq!(planned_orphans, actual_orphans, "{before:?} {after:?}");
    }
}
