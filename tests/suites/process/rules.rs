//! Rules at each node of a chain: an agent, the agent that it forwards to, and a consumer.

use std::path::PathBuf;
use std::time::Duration;

use tests::clients::load::send_lines;
use tests::clients::stomp::StompConnection;
use tests::deployment::{Deployment, graphite_output};
use tests::mocks::graphite::MockGraphite;
use tests::packetboat::{PacketboatProcess, lossy_text, run_packetboat};
use tests::points::now_seconds;
use tests::wait::{ok_if, poll_until};

const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// An agent, the agent that it forwards to, a consumer, and its Graphite.
struct NodeChainWithRules {
    nodes: [PacketboatProcess; 3],
    producer: StompConnection,
    sink: MockGraphite,
    topology: PathBuf,
    _deployment: Deployment,
}

impl NodeChainWithRules {
    /// Starts the nodes, each with its list of rules.
    fn start([edge_rules, hub_rules, consumer_rules]: [&str; 3]) -> Self {
        let deployment = Deployment::new("rules", &["edge", "hub", "drain"]);
        let edge = deployment.node("edge");
        let sink = MockGraphite::standalone();
        let output = graphite_output(sink.address());
        let topology = deployment
            .topology()
            .agent("edge", &["forward: { to: hub }", &format!("rules: {edge_rules}")])
            .agent("hub", &["serve: true", &format!("rules: {hub_rules}")])
            .consumer("drain", "hub", &[&output, &format!("rules: {consumer_rules}")])
            .write();

        let hub_agent = deployment.start_agent("hub", &topology);
        let edge_agent = deployment.start_agent("edge", &topology);
        let consumer = deployment.start_consumer("drain", &topology);

        let nodes = [edge_agent, hub_agent, consumer];
        let producer = StompConnection::connect(edge.stomp_address(), &[]).unwrap();
        Self { nodes, producer, sink, topology, _deployment: deployment }
    }
}

#[test]
fn each_node_applies_its_rules_and_counts_no_loss() {
    let mut chain = NodeChainWithRules::start([
        "[{ keep: debug.alive }, { drop: debug.** }, { rename: 'old.*.**', to: 'new.$2.$1' }]",
        "[{ drop: new.secret.* }, { rename: 'new.**', to: 'eu.$1' }]",
        "[{ drop: '**.last' }, { rename: plain, to: simple }]",
    ]);
    let NodeChainWithRules { nodes, producer, sink, topology, .. } = &mut chain;

    // Each node drops one whole batch, and one metric of a mixed one.
    let now = now_seconds();
    let dropped_names = ["debug.x", "old.a.secret", "a.last"];
    let mixed_names = [&dropped_names[..], &["debug.alive", "old.web1.cpu.idle;dc=us", "plain"]].concat();
    for (names, batch_count) in dropped_names.chunks(1).chain([&mixed_names[..]]).zip(1..) {
        let lines: String = names.iter().map(|name| format!("{name} 1 {now}\n")).collect();
        producer.send("/queue/graphite", lines.as_bytes()).unwrap();
        let total_dropped = || nodes.iter().map(dropped_by_rules).sum::<f64>();
        poll_until(TEST_TIMEOUT, "the drop", || {
            ok_if(total_dropped() >= f64::from(batch_count), total_dropped())
        });
    }

    let ledger = sink.ledger();
    poll_until(TEST_TIMEOUT, "the kept metrics", || {
        ok_if(ledger.distinct_count() >= 3, ledger.distinct_count())
    });
    let arrival_counts =
        ["debug.alive", "eu.cpu.idle.web1;dc=us", "simple"].map(|name| ledger.arrival_count(name, now));
    assert_eq!(arrival_counts, [1; 3]);
    assert_eq!(ledger.line_count(), 3);

    for node in nodes {
        assert_eq!(dropped_by_rules(node), 2.0);
        assert_eq!(node.metrics().sum("packetboat_dropped_metrics_total").unwrap_or(0.0), 0.0);
    }

    poll_until(TEST_TIMEOUT, "an audit without a gap", || {
        let audit = run_packetboat(&["audit", "-t", topology.to_str().unwrap()]);
        ok_if(audit.status.success(), format!("{audit:?}"))
    });
}

#[test]
fn a_line_that_a_rename_breaks_is_a_dead_letter_or_else_a_loss() {
    let names = ["edge", "hub", "drain"];
    let rules = names.map(|name| format!("[{{ rename: '{name}*', to: $1 }}]"));
    let mut chain = NodeChainWithRules::start(rules.each_ref().map(String::as_str));

    for (name, node) in names.iter().zip(&chain.nodes) {
        let lines = format!("{name} 1 {}\n", now_seconds()).repeat(130);
        chain.producer.send("/queue/graphite", lines.as_bytes()).unwrap();
        poll_until(TEST_TIMEOUT, "100 dead letters and 30 losses", || {
            let counts = ["rejected", "dropped"]
                .map(|outcome| node.metrics().sum(&format!("packetboat_{outcome}_metrics_total")));
            ok_if(counts == [Some(130.0), Some(30.0)], format!("{name}: {counts:?}"))
        });
    }
}

fn dropped_by_rules(node: &PacketboatProcess) -> f64 {
    let rules = node.status()["rules"].as_array().cloned().unwrap_or_default();
    rules
        .iter()
        .filter(|rule| rule["action"] == "drop")
        .filter_map(|rule| rule["metrics"].as_f64())
        .sum()
}

/// `keep: app.` matches no metric, so the agent would acknowledge all of them and deliver none.
#[test]
fn a_topology_that_the_check_rejects_neither_starts_nor_is_reloaded() {
    let deployment = Deployment::new("rejected", &["edge"]);
    let sink = MockGraphite::standalone();
    let forward = format!("forward: {{ name: g, to: 'graphite://{}' }}", sink.address());
    let write_topology = |pattern: &str| {
        let rules = format!("rules: [{{ keep: '{pattern}' }}, {{ drop: '**' }}]");
        deployment.topology().agent("edge", &[&rules, &forward]).write()
    };
    let mut agent = deployment.start_agent("edge", &write_topology("app.**"));
    let file = write_topology("app.").display().to_string();

    for command in ["topology check", "agent edge --check -t", "agent edge -t"] {
        let arguments: Vec<&str> = command.split(' ').chain([file.as_str()]).collect();
        let output = run_packetboat(&arguments);
        assert_eq!(output.status.code(), Some(78), "{command}");
        assert!(lossy_text(&output.stderr).contains("app.**"), "{output:?}");
    }

    agent.signal(rustix::process::Signal::HUP);
    poll_until(TEST_TIMEOUT, "the rejected reload", || {
        let problem = agent.status()["problems"][0].clone();
        ok_if(problem["kind"] == "topology_not_applied", problem)
    });
    send_lines(deployment.node("edge").graphite_address(), "app.load 1 1700000000\n");
    poll_until(TEST_TIMEOUT, "the metric", || {
        ok_if(sink.ledger().arrival_count("app.load", 1_700_000_000) == 1, "missing")
    });
}
