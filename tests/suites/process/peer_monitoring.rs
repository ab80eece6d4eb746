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
fn knows(agent: &Packetboat, what: &str, is_expected: impl Fn(i64) -> bool) {
    until(LIMIT, what, || {
        let seen = neighbour(agent);
        when(seen["backlog_metrics"].as_i64().is_some_and(&is_expected), seen)
    });
}

#[test]
#[ignore = "waits for real timeouts; tests/run includes it"]
fn the_backlog_of_a_silent_host_is_known_where_its_metrics_are_collected() {
    let (scratch, sink) = (Scratch::new("neighbours"), Sink::alone());
    let [dmz, eu] = ["dmz", "eu"].map(NodeFixture::new);
    let forward = format!("forward: {{ name: sink, to: \"graphite://{}\" }}", sink.address());
    let entries = [
        dmz.entry(&scratch, &[]),
        eu.entry(&scratch, &["collect: [{ from: dmz, max_rate: 1000/s }]", &forward]),
    ];
    let topology = scratch.write("topology.yaml", &format!("mesh: test\nagents:\n{}", entries.concat()));
    let mut collected = dmz.start(&topology, &scratch);
    let points = Points::new("neighbours", 100, BACKLOG);
    plaintext(dmz.graphite(), &points, points.all()).unwrap();

    let mut collecting = eu.start(&topology, &scratch);
    knows(&collecting, "a backlog at the neighbour", |lines| lines > 0);
    let gauge = collecting.metrics().get("packetboat_node_backlog_metrics{node=\"dmz\"}");
    assert!(gauge.is_some_and(|lines| lines > 0.0), "{gauge:?}");

    for name in ["carbon.packetboat.dmz.accepted", "carbon.packetboat.eu.links.sink.delivered"] {
        until(LIMIT, name, || when(sink.ledger().has_metric(name), "nothing"));
    }
    // Only the periodic reports of an idle peer show that its backlog is empty.
    knows(&collecting, "no backlog at the neighbour", |lines| lines == 0);
    assert_eq!(sink.ledger().compare(&points, points.all()).missing, [0; 0]);

    collected.kill();
    until(LIMIT, "a link that is down", || {
        let is_up = collecting.metrics().get("packetboat_link_up{to=\"dmz\"}");
        when(is_up == Some(0.0), format!("{is_up:?}"))
    });
    let mesh = command(&["status", "-t", topology.to_str().unwrap()]);
    let mesh = String::from_utf8(mesh.stdout).unwrap();
    assert!(mesh.contains("1 of 2 nodes responding"), "{mesh}");
    assert!(mesh.contains("agent dmz is dead: connection refused"), "{mesh}");
    let last_seen_ms = neighbour(&collecting)["last_seen_ms"].as_i64().unwrap();
    let gauge = collecting.metrics().get("packetboat_node_last_seen_timestamp_seconds{node=\"dmz\"}");
    assert_eq!(gauge.map(|seconds| (seconds * 1000.0).round()), Some(last_seen_ms as f64));
    assert!(collecting.terminate(LIMIT).success());
}
