//! Failover lists with two members: two agents for a producer, and two agents or two brokers for an agent.
//! The loss of one member loses no metric, and duplicates at most one window.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc;
use std::time::Duration;

use tests::clients::load::{StompLoadGenerator, send_plaintext, send_plaintext_across_fault};
use tests::deployment::node::wait_for_empty_backlog;
use tests::deployment::single_agent::AgentFixture;
use tests::deployment::{Deployment, forward_to_graphite, graphite_output};
use tests::mocks::graphite::MockGraphite;
use tests::mocks::upstream::{MockStompResponse, MockStompUpstream};
use tests::packetboat::PacketboatProcess;
use tests::points::TestPoints;
use tests::servers::broker::{BrokerKind, BrokerServer, unique_queue};
use tests::short_or_full;
use tests::wait::{ok_if, poll_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(180);
const SERIES_COUNT: usize = 200;
/// Maximum number of bulky lines in a batch. Such a line has about 1 kB, and a batch has at most 64 KiB.
const MAX_LINES_PER_BATCH: u64 = 68;
/// Maximum number of bulky lines in a window. A window ends with the batch that crosses 4 MiB of bodies. A
/// bulky line takes 700 bytes or more.
const MAX_WINDOW_LINES: u64 = 4 * 1024 * 1024 / 700 + MAX_LINES_PER_BATCH;
/// Maximum number of lines that a collector may have received without an ACK: 128 messages.
const MAX_PREFETCH_LINES: u64 = 128 * MAX_LINES_PER_BATCH;

fn accepted_count(agent: &PacketboatProcess) -> f64 {
    agent
        .metrics()
        .sum("packetboat_accepted_metrics_total")
        .unwrap_or_default()
}

/// Checks that all points are at the sink, with at most `max_duplicates` duplicates.
fn assert_all_delivered(sink: &MockGraphite, points: &TestPoints, max_duplicates: u64) {
    let comparison = sink.ledger().compare(points, points.all());
    assert_eq!((comparison.missing.len(), comparison.altered.len()), (0, 0));
    assert!(comparison.duplicates <= max_duplicates, "{} copies of {max_duplicates}", comparison.duplicates);
    assert_eq!(sink.ledger().malformed_lines(), [""; 0]);
}

/// Agents `a` and `b` in front of one sink. The sink is down at first so that only the failover causes duplicates: a
/// killed agent would also resend the lines that Graphite has not confirmed.
struct FailoverAgentPair {
    a: PacketboatProcess,
    b: PacketboatProcess,
    topology: PathBuf,
    sink: MockGraphite,
    deployment: Deployment,
}

impl FailoverAgentPair {
    /// With `us_link`, the topology also has an agent `us` with this `forward` setting. That agent is not started.
    fn start(test_name: &str, us_link: Option<&str>) -> Self {
        let deployment = Deployment::new(test_name, &["a", "b", "us"]);
        let sink = MockGraphite::standalone();
        sink.proxy().go_offline();

        let forward = forward_to_graphite("sink", sink.address());
        let mut builder = deployment.topology().agent("a", &[&forward]).agent("b", &[&forward]);
        if let Some(link) = us_link {
            builder = builder.agent("us", &[link]);
        }
        let topology = builder.write();

        let [a, b] = ["a", "b"].map(|name| deployment.start_agent(name, &topology));
        Self { a, b, topology, sink, deployment }
    }

    /// Brings the sink back, and waits until both agents are drained.
    fn restore_sink_and_drain(&self) {
        self.sink.proxy().restore();
        wait_for_empty_backlog(&self.a, "sink");
        wait_for_empty_backlog(&self.b, "sink");
    }
}

fn restart_agent(agent: &mut PacketboatProcess) {
    agent.restart();
    agent.wait_until_ready();
}

#[test]
fn producers_with_a_failover_list_survive_the_loss_of_either_agent() {
    const PRODUCERS: usize = 3;

    let load = StompLoadGenerator {
        destination: "/queue/graphite".to_owned(),
        lines_per_send: 20,
        window: 50,
    };
    let mut pair = FailoverAgentPair::start("producers", None);
    let count = short_or_full(40_000, 400_000);
    let points: Vec<TestPoints> = (0..PRODUCERS)
        .map(|number| TestPoints::new(&format!("pair.p{number}"), SERIES_COUNT, count))
        .collect();
    let [a, b] = ["a", "b"].map(|name| pair.deployment.node(name).stomp_address());

    let mut failovers = [0; PRODUCERS];
    for (victim, addresses, first) in [(&mut pair.a, [a, b], 0), (&mut pair.b, [b, a], count / 2)] {
        let progress = AtomicUsize::new(0);
        let is_killed = AtomicBool::new(false);
        let produce = |points: &TestPoints, failovers: &mut usize| {
            let last_part = first + count / 8 * 3;
            let end = first + count / 2;
            *failovers += load.run_with_failover(&addresses, points, first..last_part, &progress);

            poll_until(WAIT_TIMEOUT, "the kill", || ok_if(is_killed.load(Ordering::SeqCst), "not yet"));
            let failed_connects = load.run_with_failover(&addresses, points, last_part..end, &progress);
            assert_eq!(failed_connects, 1, "the other agent takes the rest");
        };

        std::thread::scope(|scope| {
            for (points, failovers) in points.iter().zip(&mut failovers) {
                scope.spawn(move || produce(points, failovers));
            }

            poll_until(WAIT_TIMEOUT, "a load", || {
                let confirmed_count = progress.load(Ordering::SeqCst);
                ok_if(confirmed_count >= PRODUCERS * count / 10, confirmed_count)
            });
            victim.kill();
            is_killed.store(true, Ordering::SeqCst);
        });
        restart_agent(victim);
    }

    pair.restore_sink_and_drain();
    for (points, failovers) in points.iter().zip(failovers) {
        assert_all_delivered(&pair.sink, points, (failovers * load.lines_per_send * load.window) as u64);
    }
}

#[test]
fn an_agent_that_has_lost_one_of_two_upstream_agents_stays_with_the_other() {
    one_of_two_upstreams_is_lost(false);
}

/// The agent tries the first upstream again every 30 s.
#[test]
fn an_agent_returns_to_the_first_of_two_upstream_agents_where_that_is_preferred() {
    one_of_two_upstreams_is_lost(true);
}

/// `us` has a failover link to `a` and `b`. The test kills `a` while `us` is sending, and restarts it once `b` has
/// accepted the rest.
fn one_of_two_upstreams_is_lost(prefer_first: bool) {
    const LATER_POINT_COUNT: usize = 1_000;

    let link = format!("forward: {{ name: pair, to: [a, b], prefer_first: {prefer_first} }}");
    let mut pair = FailoverAgentPair::start("upstreams", Some(&link));
    let mut us = pair.deployment.start_agent("us", &pair.topology);
    let us_input = pair.deployment.node("us").graphite_address();

    let points = TestPoints::bulky("upstreams", SERIES_COUNT, short_or_full(20_000, 100_000));
    send_plaintext_across_fault(us_input, &points, || {
        wait_for_accepted(&pair.a, points.count() / 5);
        pair.a.kill();
    })
    .unwrap();
    wait_for_empty_backlog(&us, "pair");
    assert!(accepted_count(&pair.b) > 0.0);

    restart_agent(&mut pair.a);
    if prefer_first {
        poll_until(WAIT_TIMEOUT, "the return to the first", || {
            ok_if(
                us.log()
                    .contains("the first endpoint has recovered; failing back to it"),
                us.log(),
            )
        });
    }

    let later_points = TestPoints::new("later", LATER_POINT_COUNT, LATER_POINT_COUNT);
    send_plaintext(us_input, &later_points, later_points.all()).unwrap();
    wait_for_empty_backlog(&us, "pair");
    assert_eq!(accepted_count(&pair.a), if prefer_first { LATER_POINT_COUNT as f64 } else { 0.0 });

    pair.restore_sink_and_drain();
    assert_all_delivered(&pair.sink, &points, MAX_WINDOW_LINES);
    assert_all_delivered(&pair.sink, &later_points, 0);
    assert!(us.terminate(WAIT_TIMEOUT).success());
}

fn wait_for_accepted(agent: &PacketboatProcess, count: usize) {
    poll_until(WAIT_TIMEOUT, &format!("{count} metrics accepted"), || {
        let accepted = accepted_count(agent);
        ok_if(accepted >= count as f64, accepted)
    });
}

#[test]
fn an_agent_survives_the_loss_of_rabbitmq_and_uses_activemq() {
    one_of_two_brokers_is_lost([BrokerKind::RabbitMq, BrokerKind::ActiveMq]);
}

#[test]
fn an_agent_survives_the_loss_of_one_of_two_activemq_brokers() {
    one_of_two_brokers_is_lost([BrokerKind::ActiveMq, BrokerKind::ActiveMq]);
}

/// `us` sends to both brokers over one failover list, and `eu` collects from each of them. The test kills the first
/// broker under load, and restarts it once the second has accepted the rest.
fn one_of_two_brokers_is_lost(kinds: [BrokerKind; 2]) {
    let mut brokers = kinds.map(BrokerServer::launch);
    for broker in &mut brokers {
        broker.wait_until_ready();
    }

    let deployment = Deployment::new("brokers", &["us", "eu"]);
    let sink = MockGraphite::standalone();
    let [first, second] = brokers.each_ref().map(BrokerServer::address);
    let topology = deployment
        .topology()
        .queue(&unique_queue("pair"))
        .broker("first", first, &[])
        .broker("second", second, &[])
        .failover_broker("pair", &[first, second], &[])
        .agent("us", &["forward: { to: pair }"])
        .agent("eu", &["collect: [first, second]", &forward_to_graphite("sink", sink.address())])
        .write();

    let mut eu = deployment.start_agent("eu", &topology);
    // RabbitMQ may be unresponsive for a few seconds after startup. `us` would then start with the second broker.
    poll_until(WAIT_TIMEOUT, "a subscription to the first broker", || {
        let status = eu.status();
        let Some(links) = status["links"].as_array() else {
            return Err(status.to_string());
        };
        let is_subscribed = links
            .iter()
            .any(|link| link["name"] == "first" && link["state"] == "up");
        ok_if(is_subscribed, status.to_string())
    });
    let mut us = deployment.start_agent("us", &topology);

    let points = TestPoints::bulky("brokers", SERIES_COUNT, short_or_full(20_000, 100_000));
    send_plaintext_across_fault(deployment.node("us").graphite_address(), &points, || {
        wait_for_accepted(&eu, points.count() / 5);
        brokers[0].kill();
    })
    .unwrap();
    wait_for_empty_backlog(&us, "pair");
    assert!(
        us.metrics().sum("packetboat_link_reconnects_total") >= Some(1.0),
        "the second upstream took the rest"
    );

    brokers[0].restart();
    poll_until(WAIT_TIMEOUT, "all points at the sink", || {
        let distinct = sink.ledger().distinct_count();
        ok_if(distinct == points.count(), distinct)
    });
    wait_for_empty_backlog(&eu, "sink");

    assert_all_delivered(&sink, &points, MAX_WINDOW_LINES + MAX_PREFETCH_LINES);
    assert!(us.terminate(WAIT_TIMEOUT).success());
    assert!(eu.terminate(WAIT_TIMEOUT).success());
}

/// A broker may accept a session but no messages, for example because its queue is full. The agent then moves
/// on to the next one in the list.
#[test]
fn an_upstream_that_accepts_no_messages_is_skipped() {
    let fixture = AgentFixture::new("refusing-first");
    let first = MockStompUpstream::new(|frame| {
        if frame.command == "SEND" {
            MockStompResponse::Close
        } else {
            MockStompResponse::Accept
        }
    });
    let second = MockStompUpstream::accepting_all();

    let topology =
        fixture.write_topology_with_link(&format!("dir: {}", fixture.spool_dir().display()), "to: eu");
    let text = std::fs::read_to_string(&topology).unwrap();
    let urls = format!("\"stomp://{}\", \"stomp://{}\"", first.address(), second.address());
    std::fs::write(&topology, format!("{text}brokers:\n  eu: {{ urls: [{urls}] }}\n")).unwrap();
    let _agent = fixture.start_agent(&topology);

    let points = TestPoints::new("refused", SERIES_COUNT, 1_000);
    send_plaintext(fixture.graphite_address(), &points, points.all()).unwrap();

    poll_until(WAIT_TIMEOUT, "all lines at the second endpoint", || {
        let distinct = second.ledger().distinct_count();
        ok_if(distinct == points.count(), distinct)
    });
}

#[test]
fn acknowledgements_fail_over_from_a_broker_that_stops_confirming() {
    acknowledgements_fail_over_after(MockStompResponse::Ignore);
}

#[test]
fn acknowledgements_fail_over_from_a_broker_that_keeps_closing_the_session() {
    acknowledgements_fail_over_after(MockStompResponse::Close);
}

/// The first broker confirms one reply from a consumer, and responds to all later replies with `failure`.
fn acknowledgements_fail_over_after(failure: MockStompResponse) {
    let has_confirmed = AtomicBool::new(false);
    let first = MockStompUpstream::new(move |frame| {
        if frame.command != "SEND" {
            return MockStompResponse::Accept;
        }
        let had_confirmed = has_confirmed.swap(true, Ordering::SeqCst);
        if had_confirmed {
            failure.clone()
        } else {
            MockStompResponse::Accept
        }
    });

    let (destination_sender, destinations) = mpsc::sync_channel(1);
    let second = MockStompUpstream::new(move |frame| {
        if frame.command == "SEND" {
            destination_sender
                .try_send(frame.header("destination").unwrap().to_owned())
                .ok();
        }
        MockStompResponse::Accept
    });

    let deployment = Deployment::new("reply-failover", &["us", "c"]);
    let sink = MockGraphite::standalone();
    let urls = format!("['stomp://{}', 'stomp://{}']", first.address(), second.address());
    let topology = deployment
        .topology()
        .with_self_metrics()
        .custom_brokers(&format!("  eu: {{ urls: {urls}, acks: end-to-end }}\n"))
        .agent("us", &["forward: { to: eu }"])
        .consumer("c", "eu", &[&graphite_output(sink.address())])
        .write();
    let _consumer = deployment.start_consumer("c", &topology);

    assert_eq!(destinations.recv_timeout(WAIT_TIMEOUT).unwrap(), "/queue/packetboat.acks.test.us");
}
