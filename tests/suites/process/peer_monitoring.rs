//! A collecting agent tracks its peer's backlog, and both agents send self-metrics to Graphite.

use std::time::Duration;

use serde_json::Value;
use tests::clients::load::send_plaintext;
use tests::deployment::{Deployment, forward_to_graphite};
use tests::mocks::graphite::MockGraphite;
use tests::packetboat::{PacketboatProcess, run_packetboat};
use tests::points::TestPoints;
use tests::wait::{ok_if, poll_until};

/// An agent sends self-metrics once a minute.
const TEST_TIMEOUT: Duration = Duration::from_secs(200);
const BACKLOG_POINTS: usize = 20_000;

/// The status that `agent` reports for its only peer.
fn peer_status(agent: &PacketboatProcess) -> Value {
    agent.status()["neighbours"][0].clone()
}

/// Waits until the peer backlog reported by `agent` satisfies `is_expected`.
fn wait_for_peer_backlog(agent: &PacketboatProcess, description: &str, is_expected: impl Fn(i64) -> bool) {
    poll_until(TEST_TIMEOUT, description, || {
        let peer = peer_status(agent);
        ok_if(peer["backlog_metrics"].as_i64().is_some_and(&is_expected), peer)
    });
}

#[test]
#[ignore = "waits for real timeouts; tests/run includes it"]
fn the_backlog_of_a_silent_host_is_known_where_its_metrics_are_collected() {
    let deployment = Deployment::new("neighbours", &["dmz", "eu"]);
    let dmz = deployment.node("dmz");
    let sink = MockGraphite::standalone();
    let forward = forward_to_graphite("sink", sink.address());
    let topology = deployment
        .topology()
        .with_self_metrics()
        .agent("dmz", &[])
        .agent("eu", &["collect: [{ from: dmz, max_rate: 1000/s }]", &forward])
        .write();

    let mut dmz_agent = deployment.start_agent("dmz", &topology);
    let points = TestPoints::new("neighbours", 100, BACKLOG_POINTS);
    send_plaintext(dmz.graphite_address(), &points, points.all()).unwrap();

    let mut collector = deployment.start_agent("eu", &topology);
    wait_for_peer_backlog(&collector, "a backlog at the neighbour", |lines| lines > 0);
    let gauge = collector
        .metrics()
        .get("packetboat_node_backlog_metrics{node=\"dmz\"}");
    assert!(gauge.is_some_and(|lines| lines > 0.0), "{gauge:?}");

    for name in ["carbon.packetboat.dmz.accepted", "carbon.packetboat.eu.links.sink.delivered"] {
        poll_until(TEST_TIMEOUT, name, || ok_if(sink.ledger().has_metric(name), "nothing"));
    }

    // Only the periodic reports of an idle peer show that its backlog is empty.
    wait_for_peer_backlog(&collector, "no backlog at the neighbour", |lines| lines == 0);
    assert_eq!(sink.ledger().compare(&points, points.all()).missing, [0; 0]);

    dmz_agent.kill();
    poll_until(TEST_TIMEOUT, "a link that is down", || {
        let is_up = collector.metrics().get("packetboat_link_up{to=\"dmz\"}");
        ok_if(is_up == Some(0.0), format!("{is_up:?}"))
    });

    let mesh_status = run_packetboat(&["status", "-t", topology.to_str().unwrap()]);
    let mesh_status = String::from_utf8(mesh_status.stdout).unwrap();
    assert!(mesh_status.contains("1 of 2 nodes responding"), "{mesh_status}");
    assert!(mesh_status.contains("agent dmz is down: connection refused"), "{mesh_status}");

    let last_seen_ms = peer_status(&collector)["last_seen_ms"].as_i64().unwrap();
    let gauge = collector
        .metrics()
        .get("packetboat_node_last_seen_timestamp_seconds{node=\"dmz\"}");
    assert_eq!(gauge.map(|seconds| (seconds * 1000.0).round()), Some(last_seen_ms as f64));
    assert!(collector.terminate(TEST_TIMEOUT).success());
}
