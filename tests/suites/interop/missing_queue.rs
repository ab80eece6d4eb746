//! Some brokers confirm metrics for a queue that does not exist, and drop them. An agent creates the queue, or waits
//! until someone else has created it.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use tests::checks::ledger::Ledger;
use tests::clients::load::plaintext;
use tests::clients::stomp::Stomp;
use tests::deployment::node::{NodeFixture, drained};
use tests::points::Points;
use tests::scratch::Scratch;
use tests::servers::broker::{
    Broker, Cluster, Kind, LOGIN, PASSCODE, failover_entry, fresh_queue, passcode_file,
};
use tests::wait::{until, when};

const LIMIT: Duration = Duration::from_secs(120);

/// A topology with a broker at these addresses, and the agent `us` that sends to it.
fn topology(broker: &[SocketAddr], queue: &str, us: &NodeFixture, scratch: &Scratch) -> PathBuf {
    let text = format!(
        "mesh: test\nself_metrics: off\nqueue: {queue}\nbrokers:\n{}agents:\n{}",
        failover_entry("hub", broker, &passcode_file(scratch)),
        us.entry(scratch, &["forward: { to: hub }"]),
    );
    scratch.write("topology.yaml", &text)
}

/// Consumes messages from `queue` until all points have arrived.
fn take_all(mut session: Stomp, queue: &str, points: &Points) {
    let ledger = Ledger::default();
    session.subscribe(queue, 100).unwrap();
    while !ledger.compare(points, points.all()).missing.is_empty() {
        let message = session.message().unwrap();
        for line in message.text().lines() {
            ledger.enter(line.as_bytes());
        }
        session.ack(&message).unwrap();
    }
}

#[test]
#[cfg_attr(any(without = "artemis", without = "debian13"), ignore)]
fn every_broker_keeps_metrics_until_a_consumer_comes() {
    for kind in Kind::all() {
        let broker = Broker::shared(kind);
        let queue = fresh_queue("kept");
        let us = NodeFixture::new("us");
        let scratch = Scratch::new("kept");
        let agent = us.start(&topology(&[broker.address()], &queue, &us, &scratch), &scratch);

        let points = Points::new("kept", 100, 1_000);
        plaintext(us.graphite(), &points, points.all()).unwrap();
        drained(&agent, "hub");
        take_all(broker.connect(), &queue, &points);
    }
}

#[test]
fn a_queue_that_somebody_deletes_is_made_again_while_the_link_stays_up() {
    let mut broker = Broker::start(Kind::RabbitMq);
    let us = NodeFixture::new("us");
    let scratch = Scratch::new("deleted");
    let queue = fresh_queue("deleted");
    let agent = us.start(&topology(&[broker.address()], &queue, &us, &scratch), &scratch);

    let [before, after] = ["before", "after"].map(|name| Points::new(name, 100, 1_000));
    plaintext(us.graphite(), &before, before.all()).unwrap();
    drained(&agent, "hub");

    broker.delete_queue(&queue);
    plaintext(us.graphite(), &after, after.all()).unwrap();
    drained(&agent, "hub");
    take_all(broker.connect(), &queue, &after);
    assert_eq!(agent.metrics().sum("packetboat_link_reconnects_total"), Some(0.0), "{}", agent.log());
}

#[test]
#[cfg_attr(without = "debian13", ignore)]
fn metrics_wait_until_somebody_makes_a_queue_that_rabbitmq_never_makes() {
    for kind in Kind::all().into_iter().filter(|kind| matches!(kind, Kind::RabbitMq | Kind::RabbitMq4)) {
        let broker = Broker::shared(kind);
        let queue = fresh_queue("ready-made");
        let us = NodeFixture::new("us");
        let scratch = Scratch::new("ready-made");
        let ready_made = format!("/amq{queue}");
        let agent = us.start(&topology(&[broker.address()], &ready_made, &us, &scratch), &scratch);

        let points = Points::new("waits", 100, 1_000);
        plaintext(us.graphite(), &points, points.all()).unwrap();
        until(LIMIT, "the missing queue in the status", || {
            let error = agent.status()["links"][0]["last_error"].to_string();
            when(error.contains("has no queue"), error)
        });
        assert_eq!(agent.backlog("hub"), 1_000);

        // A SUBSCRIBE to `/queue/` creates the queue.
        broker.connect().subscribe(&queue, 1).unwrap();
        drained(&agent, "hub");
        take_all(broker.connect(), &ready_made, &points);
    }
}

/// The other node confirms metrics meanwhile, and drops them.
#[test]
fn metrics_wait_while_the_node_of_a_classic_queue_is_down() {
    let mut cluster = Cluster::start(2);
    let [home, other] = cluster.addresses()[..] else { panic!("two nodes") };
    let connect = |address| Stomp::connect(address, &[("login", LOGIN), ("passcode", PASSCODE)]).unwrap();
    let us = NodeFixture::new("us");
    let scratch = Scratch::new("classic");
    let queue = fresh_queue("classic");

    // The queue lives on the node that creates it.
    connect(home).send(&queue, b"").unwrap();
    let agent = us.start(&topology(&[other, home], &queue, &us, &scratch), &scratch);

    let [before, after] = ["before", "after"].map(|name| Points::new(name, 100, 1_000));
    plaintext(us.graphite(), &before, before.all()).unwrap();
    drained(&agent, "hub");

    cluster.kill(0);
    until(LIMIT, "the node that is down in the status", || {
        plaintext(us.graphite(), &before, before.all()).unwrap();
        let error = agent.status()["links"][0]["last_error"].to_string();
        when(error.contains("is down or inaccessible"), error)
    });

    plaintext(us.graphite(), &after, after.all()).unwrap();
    cluster.restart(0);
    drained(&agent, "hub");
    take_all(connect(home), &queue, &after);
}
