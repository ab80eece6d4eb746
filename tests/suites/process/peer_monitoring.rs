//! A collecting agent tracks its peer's backlog, and both agents send self-metrics to Graphite.

use std::time::Duration;

use serde_json::Value;
use tests::clients::load::plaintext;
use tests::deployment::node::NodeFixture;
use tests::mocks::graphite::Sink;
use tests::packetboat::{Packetboat, command};
use tests::points::Points;
use tests::scratch::Scratch;
use tests::wait::{until, when};

/// An agent sends self-metrics once a minute.
const LIMIT: Duration = Duration::from_secs(200);
const BACKLOG: usize = 20_000;

/// The status that `agent` reports for its only peer.
fn neighbour(agent: &Packetboat) -> Value {
    agent.status()["neighbours"][0].clone()
}

/// Waits until the peer backlog reported by `agent` satisfies `is_expected`.
fn knows(agent: &Packetboat, description: &str, is_expected: impl Fn(i64) -> bool) {
    until(LIMIT, description, || {
        let peer = neighbour(agent);
        when(peer["backlog_metrics"].as_i64().is_some_and(&is_expected), peer)
    });
}

#[test]
#[ignore = "waits for real timeouts; tests/run includes it"]
fn the_backlog_of_a_silent_host_is_known_where_its_metrics_are_collected() {
    let scratch = Scratch::new("neighbours");
    let sink = Sink::alone();
    let [dmz, eu] = ["dmz", "eu"].map(NodeFixture::new);
    let forward = format!("forward: {{ name: sink, to: \"graphite://{}\" }}", sink.address());
    let entries = [
        dmz.entry(&scratch, &[]),
        eu.entry(&scratch, &["collect: [{ from: dmz, max_rate: 1000/s }]", &forward]),
    ];
    let topology = scratch.write("topology.yaml", &format!("mesh: test\nagents:\n{}", entries.concat()));

    let mut dmz_agent = dmz.start(&topology, &scratch);
    let points = Points::new("neighbours", 100, BACKLOG);
    plaintext(dmz.graphite(), &points, points.all()).unwrap();

    let mut collector = eu.start(&topology, &scratch);
    knows(&collector, "a backlog at the neighbour", |lines| lines > 0);
    let gauge = collector.metrics().get("packetboat_node_backlog_metrics{node=\"dmz\"}");
    assert!(gauge.is_some_and(|lines| lines > 0.0), "{gauge:?}");

    for name in ["carbon.packetboat.dmz.accepted", "carbon.packetboat.eu.links.sink.delivered"] {
        until(LIMIT, name, || when(sink.ledger().has_metric(name), "nothing"));
    }

    // Only the periodic reports of an idle peer show that its backlog is empty.
    knows(&collector, "no backlog at the neighbour", |lines| lines == 0);
    assert_eq!(sink.ledger().compare(&points, points.all()).missing, [0; 0]);

    dmz_agent.kill();
    until(LIMIT, "a link that is down", || {
        let is_up = collector.metrics().get("packetboat_link_up{to=\"dmz\"}");
        when(is_up == Some(0.0), format!("{is_up:?}"))
    });

    let mesh_status = command(&["status", "-t", topology.to_str().unwrap()]);
    let mesh_status = String::from_utf8(mesh_status.stdout).unwrap();
    assert!(mesh_status.contains("1 of 2 nodes responding"), "{mesh_status}");
    assert!(mesh_status.contains("agent dmz is dead: connection refused"), "{mesh_status}");

    let last_seen_ms = neighbour(&collector)["last_seen_ms"].as_i64().unwrap();
    let gauge = collector.metrics().get("packetboat_node_last_seen_timestamp_seconds{node=\"dmz\"}");
    assert_eq!(gauge.map(|seconds| (seconds * 1000.0).round()), Some(last_seen_ms as f64));
    assert!(collector.terminate(LIMIT).success());
}
