//! Aggregates in a running agent, which forwards to a hub with the same aggregate.

use std::time::Duration;

use tests::clients::stomp::StompConnection;
use tests::deployment::Deployment;
use tests::packetboat::{PacketboatProcess, lossy_text, run_packetboat};
use tests::points::now_seconds;
use tests::wait::{ok_if, poll_until};

const TEST_TIMEOUT: Duration = Duration::from_secs(60);
const QUEUE: &str = "/queue/graphite";
/// The bucket stays open until the test removes the aggregate and drains the agent. The result matches the pattern, but must not loop.
const AGGREGATES: &str =
    "aggregates: [{ match: 'web.*', every: 1h, wait: 1h, outputs: { sum: web.all }, keep_inputs: false }]";

#[test]
fn a_bucket_survives_a_kill_a_reload_and_a_cancelled_drain() {
    let deployment = Deployment::new("aggregation", &["edge", "hub"]);
    let write_topology = |aggregates: &str| {
        deployment
            .topology()
            .agent("edge", &["forward: hub", aggregates])
            .agent("hub", &["serve: true", AGGREGATES])
            .write()
    };
    let topology = write_topology(AGGREGATES);
    let hub = deployment.start_agent("hub", &topology);
    let mut edge = deployment.start_agent("edge", &topology);

    let now = now_seconds();
    let connect = |node| StompConnection::connect(deployment.node(node).stomp_address(), &[]).unwrap();
    let send = |value: u32, timestamp: i64| {
        connect("edge")
            .send(QUEUE, format!("web.a {value} {timestamp}\n").as_bytes())
            .unwrap();
    };
    let drain = |flag| run_packetboat(&["drain", "--node", "edge", "-t", topology.to_str().unwrap(), flag]);

    send(1, now);
    edge.kill();
    let spool_status =
        run_packetboat(&["spool", "status", "--dir", deployment.path("edge").to_str().unwrap()]);
    assert!(lossy_text(&spool_status.stderr).contains("1 point in open aggregation buckets"));
    edge.restart();
    edge.wait_until_ready();
    send(2, now);

    write_topology(&AGGREGATES.replace("wait: 1h", "wait: 2h"));
    edge.reload(TEST_TIMEOUT);
    send(4, now);

    let error = lossy_text(&drain("--timeout=1ms").stderr);
    assert!(error.contains("timed out with 3 points waiting"), "{error}");
    let cancellation = drain("--cancel");
    assert!(cancellation.status.success());
    assert!(lossy_text(&cancellation.stderr).contains("drain it again before you replace its spool"));
    send(8, now);

    send(16, now - 24 * 3600);
    let status = edge.status();
    assert_eq!(status["spool"]["rejects"], 0);
    assert!(status["problems"].to_string().contains("skipped 1 point: too late"), "{status}");
    assert_eq!(edge.metrics().sum("packetboat_aggregate_skipped_points_total"), Some(1.0));

    for aggregates in ["aggregates: []", AGGREGATES] {
        write_topology(aggregates);
        edge.reload(TEST_TIMEOUT);
    }
    send(32, now);

    write_topology("aggregates: []");
    edge.reload(TEST_TIMEOUT);
    assert!(drain("--timeout=1m").status.success());
    assert_eq!(hub.status()["spool"]["accepted"]["lines"], 2);

    let mut subscriber = connect("hub");
    subscriber.subscribe(QUEUE, 2).unwrap();
    let mut lines = Vec::new();
    while lines.len() < 2 {
        lines.extend(
            subscriber
                .read_message()
                .unwrap()
                .body_text()
                .lines()
                .map(str::to_owned),
        );
    }
    assert_eq!(lines, [format!("web.a 16 {}", now - 24 * 3600), format!("web.all 47 {}", now - now % 3600)]);
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_polled_target_counts_once_per_interval_through_restarts() {
    let deployment = Deployment::new("aggregated_polls", &["edge", "exporter"]);
    // The exporter is never started, so each poll yields only `up`.
    let poll =
        format!("poll: {{ prometheus: '{}', every: 10s }}", deployment.node("exporter").stomp_address());
    let aggregates = "aggregates: [{ match: up, every: 10s, wait: 10m, outputs: { count: polls } }]";
    let write_topology = |aggregates: &str| {
        deployment
            .topology()
            .agent("edge", &["serve: true", &poll, aggregates])
            .write()
    };
    let mut edge = deployment.start_agent("edge", &write_topology(aggregates));
    let open_points =
        |edge: &PacketboatProcess| edge.status()["spool"]["open_bucket_points"].as_i64().unwrap();

    for poll_count in 1..=3 {
        poll_until(TEST_TIMEOUT, "the next poll", || {
            ok_if(open_points(&edge) >= poll_count, "too few points")
        });
        edge.kill();
        edge.restart();
        edge.wait_until_ready();
    }

    let dir = deployment.path("edge");
    write_topology("aggregates: []");
    edge.reload(TEST_TIMEOUT);
    run_packetboat(&["drain", "--dir", dir.to_str().unwrap(), "--timeout=1ms"]);
    poll_until(TEST_TIMEOUT, "the results", || ok_if(open_points(&edge) == 0, "open buckets"));

    let lines = lossy_text(&run_packetboat(&["spool", "export", "--dir", dir.to_str().unwrap()]).stdout);
    let results = Vec::from_iter(lines.lines().filter(|line| line.starts_with("polls ")));
    assert!(results.len() >= 3 && results.iter().all(|line| line.starts_with("polls 1 ")), "{lines}");
}
