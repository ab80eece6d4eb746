//! Third-party STOMP clients subscribe to an agent that queues its metrics. They acknowledge messages, reject them, or
//! disconnect without responding.

use tests::deployment::running_agent::{Edge, QUEUE};
use tests::mocks::graphite::Sink;
use tests::points::Points;
use tests::short_or_full;
use tests::wait::{until, when};

use super::LIMIT;
use super::client::{AckMode, Client};

const LINES: usize = 60;
/// More lines than one message holds, and few enough for one prefetch.
const LEFT: usize = 4;

#[test]
fn the_classic_ruby_consumer_is_served_unchanged() {
    classic_consumer(Client::Ruby);
}

#[test]
fn pythons_classic_consumer_is_served_unchanged() {
    classic_consumer(Client::Python);
}

#[test]
fn perls_classic_consumer_is_served_unchanged() {
    classic_consumer(Client::Perl);
}

#[test]
fn phps_classic_consumer_is_served_unchanged() {
    classic_consumer(Client::Php);
}

#[test]
fn the_tokio_stomp_consumer_is_served_unchanged() {
    classic_consumer(Client::Rust);
}

#[test]
fn nodes_consumer_is_served_unchanged() {
    classic_consumer(Client::Node);
}

#[test]
fn ruby_stomp_subscribes_in_every_version() {
    acknowledges(&Edge::keeping(), Client::Ruby, &["1.0", "1.1", "1.2"]);
    refuses(&Edge::keeping(), Client::Ruby, &["1.1", "1.2"]);
    lives_by_its_heart_beats(&Edge::keeping(), Client::Ruby, &["1.1", "1.2"]);
}

#[test]
fn pythons_client_subscribes_in_every_version() {
    acknowledges(&Edge::keeping(), Client::Python, &["1.0", "1.1", "1.2"]);
    refuses(&Edge::keeping(), Client::Python, &["1.1", "1.2"]);
    lives_by_its_heart_beats(&Edge::keeping(), Client::Python, &["1.1", "1.2"]);
}

#[test]
fn perls_client_subscribes_in_every_version() {
    acknowledges(&Edge::keeping(), Client::Perl, &["1.0", "1.1", "1.2"]);
    refuses(&Edge::keeping(), Client::Perl, &["1.1", "1.2"]);
}

#[test]
fn phps_client_subscribes() {
    acknowledges(&Edge::keeping(), Client::Php, &["1.0"]);
}

#[test]
fn the_tokio_stomp_client_subscribes() {
    acknowledges(&Edge::keeping(), Client::Rust, &["1.2"]);
    refuses(&Edge::keeping(), Client::Rust, &["1.2"]);
}

#[test]
fn nodes_client_subscribes_in_every_version() {
    acknowledges(&Edge::keeping(), Client::Node, &["1.0", "1.1", "1.2"]);
    refuses(&Edge::keeping(), Client::Node, &["1.1", "1.2"]);
    lives_by_its_heart_beats(&Edge::keeping(), Client::Node, &["1.1", "1.2"]);
}

/// The consumer writes the lines that were sent into the socket of Graphite, once each.
fn classic_consumer(client: Client) {
    let edge = Edge::keeping();
    let sink = Sink::alone();
    let mut consumer = client.consume("edge", edge.stomp(), QUEUE, sink.address(), edge.scratch());
    let points = Points::new(&format!("classic.{}", client.name()), 10, LINES);
    client.produce(&edge, &points.lines(points.all()));

    let ledger = sink.ledger();
    until(LIMIT, "all lines at the Graphite", || {
        if let Some(status) = consumer.ended() {
            panic!("the consumer ended with {status}: {}", consumer.log());
        }
        when(ledger.distinct() == LINES, ledger.distinct())
    });

    let comparison = ledger.compare(&points, points.all());
    assert_eq!((comparison.missing, comparison.altered), (Vec::new(), Vec::new()));
    assert_eq!((comparison.duplicates, comparison.strangers), (0, 0));
    edge.subscribers_had(LINES as i64, 0);
}

/// Messages that a session did not acknowledge are redelivered to the next one. Acknowledged messages are
/// gone.
pub(crate) fn acknowledges(edge: &Edge, client: Client, versions: &[&str]) {
    let mut delivered = 0;
    for &version in versions {
        for ack in ["client", "client-individual"] {
            let points = Points::new(&format!("{ack}.{}.v{version}", client.name()), 10, LINES);
            client.produce(edge, &points.lines(points.all()));
            edge.subscribers_had(delivered, LINES as i64);

            let mode = [version, ack];
            let unacked_lines = client.subscribe(edge, mode, AckMode::Leave, LEFT, "");
            assert!(unacked_lines.iter().all(|(redelivered, _)| !redelivered), "{unacked_lines:?}");
            edge.subscribers_had(delivered, LINES as i64);

            let mut acked_lines = client.subscribe(edge, mode, AckMode::Take, LINES, "");
            let is_redelivered = |line: &str| acked_lines.contains(&(true, line.to_owned()));
            assert!(
                unacked_lines.iter().all(|(_, line)| is_redelivered(line)),
                "{client:?} {mode:?}: {unacked_lines:?}, then {acked_lines:?}"
            );

            acked_lines.sort_by(|(_, one), (_, other)| one.cmp(other));
            assert_eq!(texts(&acked_lines), sorted(&points), "{client:?} {mode:?}");
            delivered += LINES as i64;
            edge.subscribers_had(delivered, 0);
        }

        let points = Points::new(&format!("auto.{}.v{version}", client.name()), 10, LINES);
        client.produce(edge, &points.lines(points.all()));
        let mut deliveries = client.subscribe(edge, [version, "auto"], AckMode::Take, LINES, "");
        deliveries.sort();
        assert_eq!(texts(&deliveries), sorted(&points), "{client:?} {version}");
        delivered += LINES as i64;
        edge.subscribers_had(delivered, 0);
    }
}

/// A message that the client rejects is redelivered, with the redelivered flag set.
pub(crate) fn refuses(edge: &Edge, client: Client, versions: &[&str]) {
    for (index, &version) in versions.iter().enumerate() {
        let points = Points::new(&format!("refused.{}.v{version}", client.name()), 10, LINES);
        client.produce(edge, &points.lines(points.all()));
        let deliveries = client.subscribe(edge, [version, "client-individual"], AckMode::Refuse, LINES, "");

        let (mut redelivered, mut new): (Vec<_>, Vec<_>) =
            deliveries.into_iter().partition(|(redelivered, _)| *redelivered);
        new.sort();
        redelivered.sort();
        assert_eq!(texts(&new), sorted(&points), "{client:?} {version}");
        assert_eq!(texts(&redelivered), sorted(&points), "{client:?} {version}");
        edge.subscribers_had(((index + 1) * LINES) as i64, 0);
    }
}

/// The full form outlasts the agent's 25 s timeout for client heartbeats.
pub(crate) fn lives_by_its_heart_beats(edge: &Edge, client: Client, versions: &[&str]) {
    for (index, &version) in versions.iter().enumerate() {
        let points = Points::new(&format!("beats.{}.v{version}", client.name()), 5, 10);
        let input = points.lines(points.all());
        let beats = AckMode::Beats(short_or_full(3, 40));
        let mut deliveries = client.subscribe(edge, [version, "client-individual"], beats, 10, &input);

        deliveries.sort();
        assert_eq!(texts(&deliveries), sorted(&points), "{client:?} {version}");
        edge.subscribers_had(((index + 1) * 10) as i64, 0);
    }
}

fn texts(deliveries: &[(bool, String)]) -> Vec<&str> {
    deliveries.iter().map(|(_, line)| line.as_str()).collect()
}

fn sorted(points: &Points) -> Vec<String> {
    let mut lines: Vec<String> = points.lines(points.all()).lines().map(str::to_owned).collect();
    lines.sort();
    lines
}
