//! Failover lists with two members: two agents for a producer, and two agents or two brokers for an agent.
//! The loss of one member loses no metric, and duplicates at most one window.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc;
use std::time::Duration;

use tests::clients::load::{StompLoad, plaintext, plaintext_across};
use tests::deployment::Deployment;
use tests::deployment::node::{NodeFixture, drained};
use tests::deployment::single_agent::AgentFixture;
use tests::mocks::graphite::Sink;
use tests::mocks::upstream::{Answer, Upstream};
use tests::packetboat::Packetboat;
use tests::points::Points;
use tests::ports::Port;
use tests::scratch::Scratch;
use tests::servers::broker::{Broker, Kind, failover_entry, fresh_queue, passcode_file};
use tests::short_or_full;
use tests::wait::{until, when};

const LIMIT: Duration = Duration::from_secs(180);
const NAMES: usize = 200;
/// Maximum number of bulky lines in a batch. Such a line has about 1 kB, and a batch has at most 64 KiB.
const LINES_PER_BATCH_MAX: u64 = 68;
/// Maximum number of bulky lines in a window. A window ends with the batch that crosses 4 MiB of bodies. A
/// bulky line takes 700 bytes or more.
const WINDOW_LINES_MAX: u64 = 4 * 1024 * 1024 / 700 + LINES_PER_BATCH_MAX;
/// Maximum number of lines that a collector may have received without an ACK: 128 messages.
const PREFETCH_LINES_MAX: u64 = 128 * LINES_PER_BATCH_MAX;

fn accepted(agent: &Packetboat) -> f64 {
    agent.metrics().sum("packetboat_accepted_metrics_total").unwrap_or_default()
}

/// Checks that all points are at the sink, with at most `max_duplicates` duplicates.
fn check(sink: &Sink, points: &Points, max_duplicates: u64) {
    let comparison = sink.ledger().compare(points, points.all());
    assert_eq!((comparison.missing.len(), comparison.altered.len()), (0, 0));
    assert!(comparison.duplicates <= max_duplicates, "{} copies of {max_duplicates}", comparison.duplicates);
    assert_eq!(sink.ledger().bad(), [""; 0]);
}

fn forward_to(sink: &Sink) -> String {
    format!("forward: {{ name: sink, to: \"graphite://{}\" }}", sink.address())
}

/// Agents `a` and `b` in front of one sink. The sink is down at first so that only the failover causes duplicates: a
/// killed agent would also resend the lines that Graphite has not confirmed.
struct Pair {
    a: Packetboat,
    b: Packetboat,
    topology: PathBuf,
    stations: [NodeFixture; 2],
    sink: Sink,
    scratch: Scratch,
}

impl Pair {
    /// `extra_agents` contains additional agents for the topology.
    fn new(scratch: Scratch, extra_agents: &str) -> Self {
        let sink = Sink::alone();
        let fixtures = ["a", "b"].map(NodeFixture::new);
        sink.proxy().leave();

        let entries: String =
            fixtures.iter().map(|fixture| fixture.entry(&scratch, &[&forward_to(&sink)])).collect();
        let topology = scratch.write(
            "topology.yaml",
            &format!("mesh: test\nself_metrics: off\nagents:\n{entries}{extra_agents}"),
        );

        let [a, b] = fixtures.each_ref().map(|fixture| fixture.start(&topology, &scratch));
        Self { a, b, topology, stations: fixtures, sink, scratch }
    }

    /// Brings the sink back, and waits until both agents are drained.
    fn deliver(&self) {
        self.sink.proxy().restore();
        drained(&self.a, "sink");
        drained(&self.b, "sink");
    }
}

fn restart(agent: &mut Packetboat) {
    agent.restart();
    agent.ready();
}

#[test]
fn producers_with_a_failover_list_survive_the_loss_of_either_agent() {
    const PRODUCERS: usize = 3;

    let load = StompLoad { destination: "/queue/graphite".to_owned(), lines_per_send: 20, window: 50 };
    let mut pair = Pair::new(Scratch::new("producers"), "");
    let count = short_or_full(40_000, 400_000);
    let points: Vec<Points> =
        (0..PRODUCERS).map(|number| Points::new(&format!("pair.p{number}"), NAMES, count)).collect();
    let [a, b] = pair.stations.each_ref().map(NodeFixture::stomp);

    let mut failovers = [0; PRODUCERS];
    for (victim, addresses, first) in [(&mut pair.a, [a, b], 0), (&mut pair.b, [b, a], count / 2)] {
        let progress = AtomicUsize::new(0);
        let is_killed = AtomicBool::new(false);
        let produce = |points: &Points, failovers: &mut usize| {
            let last_part = first + count / 8 * 3;
            let end = first + count / 2;
            *failovers += load.run_over(&addresses, points, first..last_part, &progress);

            until(LIMIT, "the kill", || when(is_killed.load(Ordering::SeqCst), "not yet"));
            let failed_connects = load.run_over(&addresses, points, last_part..end, &progress);
            assert_eq!(failed_connects, 1, "the other agent takes the rest");
        };

        std::thread::scope(|scope| {
            for (points, failovers) in points.iter().zip(&mut failovers) {
                scope.spawn(move || produce(points, failovers));
            }

            until(LIMIT, "a load", || {
                let confirmed_count = progress.load(Ordering::SeqCst);
                when(confirmed_count >= PRODUCERS * count / 10, confirmed_count)
            });
            victim.kill();
            is_killed.store(true, Ordering::SeqCst);
        });
        restart(victim);
    }

    pair.deliver();
    for (points, failovers) in points.iter().zip(failovers) {
        check(&pair.sink, points, (failovers * load.lines_per_send * load.window) as u64);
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
    const LATER: usize = 1_000;

    let scratch = Scratch::new("upstreams");
    let fixture = NodeFixture::new("us");
    let entry = fixture
        .entry(&scratch, &[&format!("forward: {{ name: pair, to: [a, b], prefer_first: {prefer_first} }}")]);
    let mut pair = Pair::new(scratch, &entry);
    let mut us = fixture.start(&pair.topology, &pair.scratch);

    let points = Points::bulky("upstreams", NAMES, short_or_full(20_000, 100_000));
    plaintext_across(fixture.graphite(), &points, || {
        wait_for_accepted(&pair.a, points.count() / 5);
        pair.a.kill();
    })
    .unwrap();
    drained(&us, "pair");
    assert!(accepted(&pair.b) > 0.0);

    restart(&mut pair.a);
    if prefer_first {
        until(LIMIT, "the return to the first", || {
            when(us.log().contains("the first endpoint has recovered; failing back to it"), us.log())
        });
    }

    let later_points = Points::new("later", NAMES, LATER);
    plaintext(fixture.graphite(), &later_points, later_points.all()).unwrap();
    drained(&us, "pair");
    assert_eq!(accepted(&pair.a), if prefer_first { LATER as f64 } else { 0.0 });

    pair.deliver();
    check(&pair.sink, &points, WINDOW_LINES_MAX);
    check(&pair.sink, &later_points, 0);
    assert!(us.terminate(LIMIT).success());
}

fn wait_for_accepted(agent: &Packetboat, count: usize) {
    until(LIMIT, &format!("{count} metrics accepted"), || {
        let accepted = accepted(agent);
        when(accepted >= count as f64, accepted)
    });
}

#[test]
fn an_agent_survives_the_loss_of_rabbitmq_and_uses_activemq() {
    one_of_two_brokers_is_lost([Kind::RabbitMq, Kind::ActiveMq]);
}

#[test]
fn an_agent_survives_the_loss_of_one_of_two_activemq_brokers() {
    one_of_two_brokers_is_lost([Kind::ActiveMq, Kind::ActiveMq]);
}

/// `us` sends to both brokers over one failover list, and `eu` collects from each of them. The test kills the first
/// broker under load, and restarts it once the second has accepted the rest.
fn one_of_two_brokers_is_lost(kinds: [Kind; 2]) {
    let mut brokers = kinds.map(Broker::launch);
    for broker in &mut brokers {
        broker.ready();
    }

    let deployment = Deployment::new("brokers", &["us", "eu"]);
    let sink = Sink::alone();
    let [first, second] = brokers.each_ref().map(Broker::address);
    let topology = deployment
        .topology()
        .queue(&fresh_queue("pair"))
        .broker("first", first, &[])
        .broker("second", second, &[])
        .custom_brokers(&failover_entry("pair", &[first, second], &passcode_file(deployment.scratch())))
        .agent("us", &["forward: { to: pair }"])
        .agent("eu", &["collect: [first, second]", &forward_to(&sink)])
        .write();

    let mut eu = deployment.start_agent("eu", &topology);
    // RabbitMQ may be unresponsive for a few seconds after startup. `us` would then start with the second broker.
    until(LIMIT, "a subscription to the first broker", || {
        let status = eu.status();
        let Some(links) = status["links"].as_array() else {
            return Err(status.to_string());
        };
        let is_subscribed = links.iter().any(|link| link["name"] == "first" && link["state"] == "up");
        when(is_subscribed, status.to_string())
    });
    let mut us = deployment.start_agent("us", &topology);

    let points = Points::bulky("brokers", NAMES, short_or_full(20_000, 100_000));
    plaintext_across(deployment.node("us").graphite(), &points, || {
        wait_for_accepted(&eu, points.count() / 5);
        brokers[0].kill();
    })
    .unwrap();
    drained(&us, "pair");
    assert!(
        us.metrics().sum("packetboat_link_reconnects_total") >= Some(1.0),
        "the second upstream took the rest"
    );

    brokers[0].restart();
    until(LIMIT, "all points at the sink", || {
        let distinct = sink.ledger().distinct();
        when(distinct == points.count(), distinct)
    });
    drained(&eu, "sink");

    check(&sink, &points, WINDOW_LINES_MAX + PREFETCH_LINES_MAX);
    assert!(us.terminate(LIMIT).success());
    assert!(eu.terminate(LIMIT).success());
}

/// A broker may accept a session but no messages, for example because its queue is full. The agent then moves
/// on to the next one in the list.
#[test]
fn an_upstream_that_takes_no_messages_is_skipped() {
    let fixture = AgentFixture::new("refusing-first");
    let first = Upstream::new(|frame| if frame.command == "SEND" { Answer::Close } else { Answer::Yes });
    let second = Upstream::willing();

    let topology = fixture.topology_with(&format!("dir: {}", fixture.spool().display()), "to: eu");
    let text = std::fs::read_to_string(&topology).unwrap();
    let urls = format!("\"stomp://{}\", \"stomp://{}\"", first.address(), second.address());
    std::fs::write(&topology, format!("{text}brokers:\n  eu: {{ urls: [{urls}] }}\n")).unwrap();
    let _agent = fixture.agent(&topology);

    let points = Points::new("refused", NAMES, 1_000);
    plaintext(fixture.graphite(), &points, points.all()).unwrap();

    until(LIMIT, "all lines at the second endpoint", || {
        let distinct = second.ledger().distinct();
        when(distinct == points.count(), distinct)
    });
}

#[test]
fn acknowledgements_fail_over_from_a_broker_that_stops_confirming() {
    acknowledgements_fail_over_after(Answer::Silence);
}

#[test]
fn acknowledgements_fail_over_from_a_broker_that_keeps_closing_the_session() {
    acknowledgements_fail_over_after(Answer::Close);
}

/// The first broker confirms one reply from a consumer, and responds to all later replies with `failure`.
fn acknowledgements_fail_over_after(failure: Answer) {
    let has_confirmed = AtomicBool::new(false);
    let first = Upstream::new(move |frame| {
        if frame.command != "SEND" {
            return Answer::Yes;
        }
        let had_confirmed = has_confirmed.swap(true, Ordering::SeqCst);
        if had_confirmed { failure.clone() } else { Answer::Yes }
    });

    let (destination_sender, destinations) = mpsc::sync_channel(1);
    let second = Upstream::new(move |frame| {
        if frame.command == "SEND" {
            destination_sender.try_send(frame.header("destination").unwrap().to_owned()).ok();
        }
        Answer::Yes
    });

    let scratch = Scratch::new("reply-failover");
    let sink = Sink::alone();
    let http = Port::free();
    let text = format!(
        "mesh: test\nbrokers:\n  eu: {{ urls: ['stomp://{}', 'stomp://{}'], acks: end-to-end }}\nagents:\n{}\
         consumers:\n  c: {{ from: eu, graphite: ['{}'], listen: {{ http: '{}' }} }}\n",
        first.address(),
        second.address(),
        NodeFixture::new("us").entry(&scratch, &["forward: { to: eu }"]),
        sink.address(),
        http.address(),
    );
    let _consumer =
        Packetboat::consumer("c", &scratch.write("topology.yaml", &text), http.address(), &scratch);

    assert_eq!(destinations.recv_timeout(LIMIT).unwrap(), "/queue/packetboat.acks.test.us");
}
