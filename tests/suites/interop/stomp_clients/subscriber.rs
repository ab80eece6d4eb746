//! Third-party STOMP clients subscribe to an agent that queues its metrics. They acknowledge messages, reject them, or
//! disconnect without responding.

use tests::deployment::running_agent::{QUEUE, RunningAgent};
use tests::mocks::graphite::MockGraphite;
use tests::points::TestPoints;
use tests::short_or_full;
use tests::wait::{ok_if, poll_until};

use super::WAIT_TIMEOUT;
use super::client::{SubscriberBehaviour, ThirdPartyClient};

const LINES: usize = 60;
/// More lines than one message holds, and few enough for one prefetch.
const UNACKED_LINES: usize = 4;

#[test]
fn the_classic_ruby_consumer_is_served_unchanged() {
    check_classic_consumer(ThirdPartyClient::Ruby);
}

#[test]
fn pythons_classic_consumer_is_served_unchanged() {
    check_classic_consumer(ThirdPartyClient::Python);
}

#[test]
fn perls_classic_consumer_is_served_unchanged() {
    check_classic_consumer(ThirdPartyClient::Perl);
}

#[test]
fn phps_classic_consumer_is_served_unchanged() {
    check_classic_consumer(ThirdPartyClient::Php);
}

#[test]
fn the_tokio_stomp_consumer_is_served_unchanged() {
    check_classic_consumer(ThirdPartyClient::Rust);
}

#[test]
fn nodes_consumer_is_served_unchanged() {
    check_classic_consumer(ThirdPartyClient::Node);
}

#[test]
fn ruby_stomp_subscribes_in_every_version() {
    check_ack_modes(&RunningAgent::for_subscribers(), ThirdPartyClient::Ruby, &["1.0", "1.1", "1.2"]);
    check_nack_redelivery(&RunningAgent::for_subscribers(), ThirdPartyClient::Ruby, &["1.1", "1.2"]);
    check_heartbeats(&RunningAgent::for_subscribers(), ThirdPartyClient::Ruby, &["1.1", "1.2"]);
}

#[test]
fn pythons_client_subscribes_in_every_version() {
    check_ack_modes(&RunningAgent::for_subscribers(), ThirdPartyClient::Python, &["1.0", "1.1", "1.2"]);
    check_nack_redelivery(&RunningAgent::for_subscribers(), ThirdPartyClient::Python, &["1.1", "1.2"]);
    check_heartbeats(&RunningAgent::for_subscribers(), ThirdPartyClient::Python, &["1.1", "1.2"]);
}

#[test]
fn perls_client_subscribes_in_every_version() {
    check_ack_modes(&RunningAgent::for_subscribers(), ThirdPartyClient::Perl, &["1.0", "1.1", "1.2"]);
    check_nack_redelivery(&RunningAgent::for_subscribers(), ThirdPartyClient::Perl, &["1.1", "1.2"]);
}

#[test]
fn phps_client_subscribes() {
    check_ack_modes(&RunningAgent::for_subscribers(), ThirdPartyClient::Php, &["1.0"]);
}

#[test]
fn the_tokio_stomp_client_subscribes() {
    check_ack_modes(&RunningAgent::for_subscribers(), ThirdPartyClient::Rust, &["1.2"]);
    check_nack_redelivery(&RunningAgent::for_subscribers(), ThirdPartyClient::Rust, &["1.2"]);
}

#[test]
fn nodes_client_subscribes_in_every_version() {
    check_ack_modes(&RunningAgent::for_subscribers(), ThirdPartyClient::Node, &["1.0", "1.1", "1.2"]);
    check_nack_redelivery(&RunningAgent::for_subscribers(), ThirdPartyClient::Node, &["1.1", "1.2"]);
    check_heartbeats(&RunningAgent::for_subscribers(), ThirdPartyClient::Node, &["1.1", "1.2"]);
}

/// The consumer writes the lines that were sent into the socket of Graphite, once each.
fn check_classic_consumer(client: ThirdPartyClient) {
    let edge = RunningAgent::for_subscribers();
    let sink = MockGraphite::standalone();
    let mut consumer = client.consume("edge", edge.stomp_address(), QUEUE, sink.address(), edge.scratch());
    let points = TestPoints::new(&format!("classic.{}", client.name()), 10, LINES);
    client.produce(&edge, &points.lines(points.all()));

    let ledger = sink.ledger();
    poll_until(WAIT_TIMEOUT, "all lines at the Graphite", || {
        if let Some(status) = consumer.exit_status() {
            panic!("the consumer ended with {status}: {}", consumer.log());
        }
        ok_if(ledger.distinct_count() == LINES, ledger.distinct_count())
    });

    let comparison = ledger.compare(&points, points.all());
    assert_eq!((comparison.missing, comparison.altered), (Vec::new(), Vec::new()));
    assert_eq!((comparison.duplicates, comparison.unexpected), (0, 0));
    edge.wait_for_subscriber_counts(LINES as i64, 0);
}

/// Messages that a session did not acknowledge are redelivered to the next one. Acknowledged messages are
/// gone.
pub(crate) fn check_ack_modes(edge: &RunningAgent, client: ThirdPartyClient, versions: &[&str]) {
    let mut delivered = 0;
    for &version in versions {
        for ack in ["client", "client-individual"] {
            let points = TestPoints::new(&format!("{ack}.{}.v{version}", client.name()), 10, LINES);
            client.produce(edge, &points.lines(points.all()));
            edge.wait_for_subscriber_counts(delivered, LINES as i64);

            let mode = [version, ack];
            let unacked_lines =
                client.subscribe(edge, mode, SubscriberBehaviour::Disconnect, UNACKED_LINES, "");
            assert!(unacked_lines.iter().all(|(redelivered, _)| !redelivered), "{unacked_lines:?}");
            edge.wait_for_subscriber_counts(delivered, LINES as i64);

            let mut acked_lines = client.subscribe(edge, mode, SubscriberBehaviour::Acknowledge, LINES, "");
            let is_redelivered = |line: &str| acked_lines.contains(&(true, line.to_owned()));
            assert!(
                unacked_lines.iter().all(|(_, line)| is_redelivered(line)),
                "{client:?} {mode:?}: {unacked_lines:?}, then {acked_lines:?}"
            );

            acked_lines.sort_by(|(_, one), (_, other)| one.cmp(other));
            assert_eq!(delivered_lines(&acked_lines), sorted_lines(&points), "{client:?} {mode:?}");
            delivered += LINES as i64;
            edge.wait_for_subscriber_counts(delivered, 0);
        }

        let points = TestPoints::new(&format!("auto.{}.v{version}", client.name()), 10, LINES);
        client.produce(edge, &points.lines(points.all()));
        let mut deliveries =
            client.subscribe(edge, [version, "auto"], SubscriberBehaviour::Acknowledge, LINES, "");
        deliveries.sort();
        assert_eq!(delivered_lines(&deliveries), sorted_lines(&points), "{client:?} {version}");
        delivered += LINES as i64;
        edge.wait_for_subscriber_counts(delivered, 0);
    }
}

/// A message that the client rejects is redelivered, with the redelivered flag set.
pub(crate) fn check_nack_redelivery(edge: &RunningAgent, client: ThirdPartyClient, versions: &[&str]) {
    for (index, &version) in versions.iter().enumerate() {
        let points = TestPoints::new(&format!("refused.{}.v{version}", client.name()), 10, LINES);
        client.produce(edge, &points.lines(points.all()));
        let deliveries = client.subscribe(
            edge,
            [version, "client-individual"],
            SubscriberBehaviour::RejectOnce,
            LINES,
            "",
        );

        let (mut redelivered, mut new): (Vec<_>, Vec<_>) =
            deliveries.into_iter().partition(|(redelivered, _)| *redelivered);
        new.sort();
        redelivered.sort();
        assert_eq!(delivered_lines(&new), sorted_lines(&points), "{client:?} {version}");
        assert_eq!(delivered_lines(&redelivered), sorted_lines(&points), "{client:?} {version}");
        edge.wait_for_subscriber_counts(((index + 1) * LINES) as i64, 0);
    }
}

/// The full form outlasts the agent's 25 s timeout for client heartbeats.
pub(crate) fn check_heartbeats(edge: &RunningAgent, client: ThirdPartyClient, versions: &[&str]) {
    for (index, &version) in versions.iter().enumerate() {
        let points = TestPoints::new(&format!("beats.{}.v{version}", client.name()), 5, 10);
        let input = points.lines(points.all());
        let beats = SubscriberBehaviour::Heartbeats(short_or_full(3, 40));
        let mut deliveries = client.subscribe(edge, [version, "client-individual"], beats, 10, &input);

        deliveries.sort();
        assert_eq!(delivered_lines(&deliveries), sorted_lines(&points), "{client:?} {version}");
        edge.wait_for_subscriber_counts(((index + 1) * 10) as i64, 0);
    }
}

fn delivered_lines(deliveries: &[(bool, String)]) -> Vec<&str> {
    deliveries.iter().map(|(_, line)| line.as_str()).collect()
}

fn sorted_lines(points: &TestPoints) -> Vec<String> {
    let mut lines: Vec<String> = points.lines(points.all()).lines().map(str::to_owned).collect();
    lines.sort();
    lines
}
