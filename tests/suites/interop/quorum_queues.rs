//! A regional cluster: a quorum queue on three nodes of RabbitMQ. One agent sends to it and another one
//! collects from it, both over a failover list. The test kills the node that serves them, and nothing is
//! lost.

use std::time::Duration;

use tests::clients::load::send_plaintext_across_fault;
use tests::deployment::node::wait_for_empty_backlog;
use tests::deployment::{Deployment, forward_to_graphite};
use tests::mocks::graphite::MockGraphite;
use tests::packetboat::PacketboatProcess;
use tests::points::TestPoints;
use tests::servers::broker::{RabbitMqCluster, unique_queue};
use tests::short_or_full;
use tests::wait::{ok_if, poll_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(180);
const NODES: usize = 3;
const POINTS: usize = 20_000;
/// Maximum number of lines in flight: 4 MiB of bodies, with bulky lines of about 1 kB.
const MAX_WINDOW_LINES: u64 = 4_500;

#[test]
fn a_link_over_a_quorum_queue_survives_the_loss_of_any_broker_node() {
    let mut cluster = RabbitMqCluster::start(NODES);
    let deployment = Deployment::new("quorum", &["us", "eu"]);
    let sink = MockGraphite::standalone();
    let queue = unique_queue("quorum");

    let headers = "headers: { send: { x-queue-type: quorum }, subscribe: { x-queue-type: quorum } }";
    let topology = deployment
        .topology()
        .queue(&queue)
        .failover_broker("hub", &cluster.addresses(), &[headers])
        .agent("us", &["forward: { to: hub }"])
        .agent("eu", &["collect: [hub]", &forward_to_graphite("sink", sink.address())])
        .write();

    let mut us = deployment.start_agent("us", &topology);
    let mut eu = deployment.start_agent("eu", &topology);

    // Each round kills the node that serves, so the agents move down the list. The full form goes through it
    // twice.
    for round in 0..short_or_full(1, 2 * NODES) {
        let points = TestPoints::bulky(&format!("quorum.r{round}"), 200, POINTS);
        let failed_node = round % NODES;
        let accepted_before = accepted_metrics(&eu);
        send_plaintext_across_fault(deployment.node("us").graphite_address(), &points, || {
            poll_until(WAIT_TIMEOUT, "some lines on the other side", || {
                let new_lines = accepted_metrics(&eu) - accepted_before;
                ok_if(new_lines >= f64::from(2_000), new_lines)
            });
            cluster.kill(failed_node);
        })
        .unwrap();

        wait_for_empty_backlog(&us, "hub");
        poll_until(WAIT_TIMEOUT, "all points at the sink", || {
            let missing = sink.ledger().compare(&points, points.all()).missing.len();
            ok_if(missing == 0, missing)
        });

        let queues =
            cluster.rabbitmqctl((failed_node + 1) % NODES, &["list_queues", "name", "type", "--quiet"]);
        let name = queue.trim_start_matches("/queue/");
        assert!(
            queues
                .lines()
                .any(|line| line.starts_with(name) && line.ends_with("quorum")),
            "{queues}"
        );

        wait_for_empty_backlog(&eu, "sink");
        let comparison = sink.ledger().compare(&points, points.all());
        assert_eq!(comparison.altered, [0; 0]);
        assert!(comparison.duplicates <= MAX_WINDOW_LINES, "{}", comparison.duplicates);

        cluster.restart(failed_node);
    }

    for agent in [&us, &eu] {
        let reconnects = agent.metrics().sum("packetboat_link_reconnects_total");
        assert!(reconnects >= Some(1.0), "{reconnects:?}");
    }
    assert!(us.terminate(WAIT_TIMEOUT).success());
    assert!(eu.terminate(WAIT_TIMEOUT).success());
}

fn accepted_metrics(agent: &PacketboatProcess) -> f64 {
    agent
        .metrics()
        .sum("packetboat_accepted_metrics_total")
        .unwrap_or_default()
}
