//! Some brokers confirm metrics for a queue that does not exist, and drop them. An agent creates the queue, or waits
//! until someone else has created it.

use std::net::SocketAddr;
use std::time::Duration;

use tests::checks::ledger::PointLedger;
use tests::clients::load::send_plaintext;
use tests::clients::stomp::StompConnection;
use tests::deployment::Deployment;
use tests::deployment::node::wait_for_empty_backlog;
use tests::packetboat::PacketboatProcess;
use tests::points::TestPoints;
use tests::servers::broker::{BrokerKind, BrokerServer, LOGIN, PASSCODE, RabbitMqCluster, unique_queue};
use tests::wait::{ok_if, poll_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// Starts the agent `us`, which sends to a broker at these addresses.
fn start_agent(deployment: &Deployment, broker: &[SocketAddr], queue: &str) -> PacketboatProcess {
    let topology = deployment
        .topology()
        .queue(queue)
        .failover_broker("hub", broker, &[])
        .agent("us", &["forward: { to: hub }"])
        .write();
    deployment.start_agent("us", &topology)
}

/// Consumes messages from `queue` until all points have arrived.
fn consume_all_points(mut session: StompConnection, queue: &str, points: &TestPoints) {
    let ledger = PointLedger::default();
    session.subscribe(queue, 100).unwrap();
    while !ledger.compare(points, points.all()).missing.is_empty() {
        let message = session.read_message().unwrap();
        for line in message.body_text().lines() {
            ledger.record_line(line.as_bytes());
        }
        session.ack(&message).unwrap();
    }
}

#[test]
#[cfg_attr(any(without = "artemis", without = "debian13"), ignore)]
fn every_broker_keeps_metrics_until_a_consumer_comes() {
    for kind in BrokerKind::all() {
        let broker = BrokerServer::shared(kind);
        let queue = unique_queue("kept");
        let deployment = Deployment::new("kept", &["us"]);
        let us = deployment.node("us");
        let agent = start_agent(&deployment, &[broker.address()], &queue);

        let points = TestPoints::new("kept", 100, 1_000);
        send_plaintext(us.graphite_address(), &points, points.all()).unwrap();
        wait_for_empty_backlog(&agent, "hub");
        consume_all_points(broker.connect(), &queue, &points);
    }
}

#[test]
fn a_queue_that_somebody_deletes_is_made_again_while_the_link_stays_up() {
    let mut broker = BrokerServer::start(BrokerKind::RabbitMq);
    let deployment = Deployment::new("deleted", &["us"]);
    let us = deployment.node("us");
    let queue = unique_queue("deleted");
    let agent = start_agent(&deployment, &[broker.address()], &queue);

    let [before, after] = ["before", "after"].map(|name| TestPoints::new(name, 100, 1_000));
    send_plaintext(us.graphite_address(), &before, before.all()).unwrap();
    wait_for_empty_backlog(&agent, "hub");

    broker.delete_queue(&queue);
    send_plaintext(us.graphite_address(), &after, after.all()).unwrap();
    wait_for_empty_backlog(&agent, "hub");
    consume_all_points(broker.connect(), &queue, &after);
    assert_eq!(agent.metrics().sum("packetboat_link_reconnects_total"), Some(0.0), "{}", agent.log());
}

#[test]
#[cfg_attr(without = "debian13", ignore)]
fn metrics_wait_until_somebody_makes_a_queue_that_rabbitmq_never_makes() {
    for kind in BrokerKind::all()
        .into_iter()
        .filter(|kind| matches!(kind, BrokerKind::RabbitMq | BrokerKind::RabbitMq4))
    {
        let broker = BrokerServer::shared(kind);
        let queue = unique_queue("ready-made");
        let deployment = Deployment::new("ready-made", &["us"]);
        let us = deployment.node("us");
        let ready_made = format!("/amq{queue}");
        let agent = start_agent(&deployment, &[broker.address()], &ready_made);

        let points = TestPoints::new("waits", 100, 1_000);
        send_plaintext(us.graphite_address(), &points, points.all()).unwrap();
        poll_until(WAIT_TIMEOUT, "the missing queue in the status", || {
            let error = agent.status()["links"][0]["last_error"].to_string();
            ok_if(error.contains("has no queue"), error)
        });
        assert_eq!(agent.backlog("hub"), 1_000);

        // A SUBSCRIBE to `/queue/` creates the queue.
        broker.connect().subscribe(&queue, 1).unwrap();
        wait_for_empty_backlog(&agent, "hub");
        consume_all_points(broker.connect(), &ready_made, &points);
    }
}

/// The other node confirms metrics meanwhile, and drops them.
#[test]
fn metrics_wait_while_the_node_of_a_classic_queue_is_down() {
    let mut cluster = RabbitMqCluster::start(2);
    let [home, other] = cluster.addresses()[..] else {
        panic!("two nodes")
    };
    let connect =
        |address| StompConnection::connect(address, &[("login", LOGIN), ("passcode", PASSCODE)]).unwrap();
    let deployment = Deployment::new("classic", &["us"]);
    let us = deployment.node("us");
    let queue = unique_queue("classic");

    // The queue lives on the node that creates it.
    connect(home).send(&queue, b"").unwrap();
    let agent = start_agent(&deployment, &[other, home], &queue);

    let [before, after] = ["before", "after"].map(|name| TestPoints::new(name, 100, 1_000));
    send_plaintext(us.graphite_address(), &before, before.all()).unwrap();
    wait_for_empty_backlog(&agent, "hub");

    cluster.kill(0);
    poll_until(WAIT_TIMEOUT, "the node that is down in the status", || {
        send_plaintext(us.graphite_address(), &before, before.all()).unwrap();
        let error = agent.status()["links"][0]["last_error"].to_string();
        ok_if(error.contains("is down or inaccessible"), error)
    });

    send_plaintext(us.graphite_address(), &after, after.all()).unwrap();
    cluster.restart(0);
    wait_for_empty_backlog(&agent, "hub");
    consume_all_points(connect(home), &queue, &after);
}
