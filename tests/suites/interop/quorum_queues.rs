//! A regional cluster: a quorum queue on three nodes of RabbitMQ. One agent sends to it and another one
//! collects from it, both over a failover list. The test kills the node that serves them, and nothing is
//! lost.

use std::time::Duration;

use tests::clients::load::plaintext_across;
use tests::deployment::node::{NodeFixture, drained};
use tests::mocks::graphite::Sink;
use tests::packetboat::Packetboat;
use tests::points::Points;
use tests::scratch::Scratch;
use tests::servers::broker::{Cluster, failover_entry, fresh_queue, passcode_file};
use tests::short_or_full;
use tests::wait::{until, when};

const LIMIT: Duration = Duration::from_secs(180);
const NODES: usize = 3;
const POINTS: usize = 20_000;
/// Maximum number of lines in flight: 4 MiB of bodies, with bulky lines of about 1 kB.
const WINDOW_LINES_MAX: u64 = 4_500;

#[test]
fn a_link_over_a_quorum_queue_survives_the_loss_of_any_broker_node() {
    let mut cluster = Cluster::start(NODES);
    let scratch = Scratch::new("quorum");
    let sink = Sink::alone();
    let us_fixture = NodeFixture::new("us");
    let eu_fixture = NodeFixture::new("eu");
    let queue = fresh_queue("quorum");

    let text = format!(
        "mesh: test\nself_metrics: off\nqueue: {queue}\nbrokers:\n{}    headers: {{ send: {{ x-queue-type: quorum }}, subscribe: {{ x-queue-type: \
         quorum }} }}\nagents:\n{}{}",
        failover_entry("hub", &cluster.addresses(), &passcode_file(&scratch)),
        us_fixture.entry(&scratch, &["forward: { to: hub }"]),
        eu_fixture.entry(
            &scratch,
            &["collect: [hub]", &format!("forward: {{ name: sink, to: \"graphite://{}\" }}", sink.address())]
        ),
    );
    let topology = scratch.write("topology.yaml", &text);

    let mut us = us_fixture.start(&topology, &scratch);
    let mut eu = eu_fixture.start(&topology, &scratch);

    // Each round kills the node that serves, so the agents move down the list. The full form goes through it
    // twice.
    for round in 0..short_or_full(1, 2 * NODES) {
        let points = Points::bulky(&format!("quorum.r{round}"), 200, POINTS);
        let failed_node = round % NODES;
        let accepted_before = accepted(&eu);
        plaintext_across(us_fixture.graphite(), &points, || {
            until(LIMIT, "some lines on the other side", || {
                let new_lines = accepted(&eu) - accepted_before;
                when(new_lines >= f64::from(2_000), new_lines)
            });
            cluster.kill(failed_node);
        })
        .unwrap();

        drained(&us, "hub");
        until(LIMIT, "all points at the sink", || {
            let missing = sink.ledger().compare(&points, points.all()).missing.len();
            when(missing == 0, missing)
        });

        let queues = cluster.control((failed_node + 1) % NODES, &["list_queues", "name", "type", "--quiet"]);
        let name = queue.trim_start_matches("/queue/");
        assert!(queues.lines().any(|line| line.starts_with(name) && line.ends_with("quorum")), "{queues}");

        drained(&eu, "sink");
        let comparison = sink.ledger().compare(&points, points.all());
        assert_eq!(comparison.altered, [0; 0]);
        assert!(comparison.duplicates <= WINDOW_LINES_MAX, "{}", comparison.duplicates);

        cluster.restart(failed_node);
    }

    for agent in [&us, &eu] {
        let reconnects = agent.metrics().sum("packetboat_link_reconnects_total");
        assert!(reconnects >= Some(1.0), "{reconnects:?}");
    }
    assert!(us.terminate(LIMIT).success());
    assert!(eu.terminate(LIMIT).success());
}

fn accepted(agent: &Packetboat) -> f64 {
    agent.metrics().sum("packetboat_accepted_metrics_total").unwrap_or_default()
}
