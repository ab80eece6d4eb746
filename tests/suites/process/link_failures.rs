//! A link whose upstream hangs, rejects batches, disconnects or never confirms. The agent detects the failure and
//! reconnects with exponential backoff. Nothing is lost or set aside unnecessarily (I2, I7, I14).

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tests::clients::load::plaintext;
use tests::clients::stomp::{Frame, Stomp};
use tests::deployment::running_agent::{Edge, QUEUE};
use tests::deployment::single_agent::AgentFixture;
use tests::faults::proxy::Proxy;
use tests::mocks::upstream::{Answer, Upstream};
use tests::packetboat::Packetboat;
use tests::points::Points;
use tests::ports::Port;
use tests::scratch::Scratch;
use tests::wait::{until, when};

/// Longer than both the maximum reconnect backoff and three heartbeat intervals of 10 s.
const LIMIT: Duration = Duration::from_secs(100);
const LINK: &str = "eu";
/// Maximum number of log lines about failures. The agent logs each kind of failure once, then a summary every minute.
const FAILURES_SAID_MAX: usize = 4;

/// An agent whose link leads to these addresses, in failover order.
fn agent(fixture: &AgentFixture, addresses: &[SocketAddr], login: &str) -> Packetboat {
    let urls: Vec<String> = addresses.iter().map(|address| format!("\"stomp://{address}\"")).collect();
    let topology = fixture.topology_with(&format!("dir: {}", fixture.spool().display()), "to: eu");
    let text = std::fs::read_to_string(&topology).unwrap();
    let broker = format!("brokers:\n  {LINK}: {{ urls: [{}], vhost: /{login} }}\n", urls.join(", "));
    std::fs::write(&topology, text + &broker).unwrap();

    fixture.agent(&topology)
}

fn wait_for_lines(upstream: &Upstream, count: usize) {
    until(LIMIT, &format!("{count} lines at the upstream"), || {
        let distinct = upstream.ledger().distinct();
        when(distinct >= count, distinct)
    });
}

fn link(agent: &Packetboat) -> serde_json::Value {
    agent.status()["links"][0].clone()
}

fn wait_for_link(agent: &Packetboat, state: &str, reason: &str) {
    until(LIMIT, &format!("the link to be {state}, by {reason}"), || {
        let link = link(agent);
        let has_reason =
            reason.is_empty() || link["last_error"].as_str().is_some_and(|error| error.contains(reason));
        when(link["state"] == state && has_reason, link)
    });
}

fn wait_for_drained(agent: &Packetboat) {
    until(LIMIT, "an empty backlog", || {
        let backlog = agent.backlog(LINK);
        when(backlog == 0, backlog)
    });
}

/// Checks that the upstream has all points, and nothing else.
fn check(upstream: &Upstream, points: &Points) {
    check_received(upstream, points);
    assert_eq!(upstream.ledger().bad(), [""; 0]);
}

fn assert_log_is_short(agent: &Packetboat) {
    let log = agent.log();
    let failures = log.lines().filter(|line| line.contains("the link is down")).count();
    assert!((1..=FAILURES_SAID_MAX).contains(&failures), "{failures} times: {log}");
    assert!(log.lines().count() <= 3 * FAILURES_SAID_MAX, "{log}");
}

#[test]
#[ignore = "waits for real timeouts; tests/run includes it"]
fn a_stalled_link_is_dialled_again() {
    let fixture = AgentFixture::new("blackhole");
    let upstream = Upstream::willing();
    let proxy = Proxy::before(upstream.address());
    let mut agent = agent(&fixture, &[proxy.address()], "");

    let points = Points::new("blackhole", 100, 2_000);
    plaintext(fixture.graphite(), &points, 0..1_000).unwrap();
    wait_for_lines(&upstream, 1_000);
    wait_for_drained(&agent);

    // There is neither FIN nor RST. Only missing heartbeats reveal the failure.
    proxy.hold();
    plaintext(fixture.graphite(), &points, 1_000..2_000).unwrap();
    wait_for_link(&agent, "down", "");
    assert_eq!(agent.backlog(LINK), 1_000);

    proxy.restore();
    wait_for_drained(&agent);
    check(&upstream, &points);
    assert!(link(&agent)["reconnects"].as_u64().unwrap() >= 1);
    assert!(agent.terminate(LIMIT).success());
}

/// The upstream sends heartbeats but no receipts. The receipt timeout is one minute.
#[test]
#[ignore = "waits for real timeouts; tests/run includes it"]
fn a_session_without_receipts_is_closed_and_dialled_again() {
    let fixture = AgentFixture::new("no-receipts");
    let sessions = AtomicUsize::new(0);
    let upstream = Upstream::new(move |frame| match frame.command.as_str() {
        "CONNECT" => {
            sessions.fetch_add(1, Ordering::SeqCst);
            Answer::Yes
        }
        "SEND" if sessions.load(Ordering::SeqCst) == 1 => Answer::Silence,
        _ => Answer::Yes,
    });
    let mut agent = agent(&fixture, &[upstream.address()], "");

    let points = Points::new("silent", 100, 1_000);
    plaintext(fixture.graphite(), &points, points.all()).unwrap();
    wait_for_drained(&agent);

    check(&upstream, &points);
    // After a minute the batch becomes backlog, which gets its own connection if the reconnect comes later.
    assert!((2..=3).contains(&upstream.dials()), "{}", upstream.dials());
    assert!(agent.log().contains("the link is down"), "{}", agent.log());
    assert!(agent.terminate(LIMIT).success());
}

/// The broker then sees a clean disconnect and logs no error.
#[test]
fn a_stopping_link_sends_disconnect_after_its_last_receipt() {
    let commands = Arc::new(Mutex::new(Vec::new()));
    let upstream = Upstream::new({
        let commands = Arc::clone(&commands);
        move |frame| {
            commands.lock().unwrap().push(frame.command.clone());
            Answer::Yes
        }
    });
    let fixture = AgentFixture::new("goodbye");
    let mut agent = agent(&fixture, &[upstream.address()], "");

    let points = Points::new("goodbye", 100, 1_000);
    plaintext(fixture.graphite(), &points, points.all()).unwrap();
    wait_for_lines(&upstream, points.count());

    assert!(agent.terminate(LIMIT).success());
    check(&upstream, &points);

    until(LIMIT, "the DISCONNECT", || {
        let commands = commands.lock().unwrap();
        when(commands.last().is_some_and(|command| command == "DISCONNECT"), format!("{commands:?}"))
    });
    let commands = commands.lock().unwrap();
    assert_eq!(commands.iter().filter(|command| *command == "DISCONNECT").count(), 1, "{commands:?}");
}

#[test]
fn a_frame_that_is_cut_in_the_middle_is_sent_again_whole() {
    let fixture = AgentFixture::new("cut");
    let upstream = Upstream::willing();
    let proxy = Proxy::before(upstream.address());
    let mut agent = agent(&fixture, &[proxy.address()], "");
    let points = Points::new("cut", 100, 5_000);

    for (part, cut_after) in [700, 20_011, 60_001, 5, 33_333].into_iter().enumerate() {
        proxy.cut_after(cut_after);
        plaintext(fixture.graphite(), &points, part * 1_000..(part + 1) * 1_000).unwrap();
        until(LIMIT, "the cut", || when(proxy.is_cut() || agent.backlog(LINK) == 0, proxy.bytes_up()));
        proxy.restore();
        wait_for_drained(&agent);
    }

    check(&upstream, &points);
    assert!(agent.terminate(LIMIT).success());
}

fn is_poison(frame: &Frame) -> bool {
    frame.text().contains("poison")
}

/// The rejected batch stays in the backlog and is retried later.
#[test]
fn a_refused_batch_rests_and_the_others_are_delivered() {
    let fixture = AgentFixture::new("poison");
    let upstream =
        Upstream::new(
            |frame| {
                if is_poison(frame) { Answer::Error("I do not like this one") } else { Answer::Yes }
            },
        );
    let mut agent = agent(&fixture, &[upstream.address()], "");
    let mut session = Stomp::connect(fixture.stomp(), &[]).unwrap();

    let points = Points::new("neighbour", 100, 10_000);
    session.send(QUEUE, points.lines(0..1).as_bytes()).unwrap();
    wait_for_lines(&upstream, 1);
    session.send(QUEUE, b"poison 1 1700000000").unwrap();

    let gauge = format!("packetboat_resting_batches{{to=\"{LINK}\"}}");
    let mut sent_count = 1;
    until(LIMIT, "the poison to rest", || {
        session.send(QUEUE, points.lines(sent_count..sent_count + 1).as_bytes()).unwrap();
        sent_count += 1;
        let batches_in_backoff = agent.metrics().get(&gauge);
        when(batches_in_backoff == Some(1.0), format!("{batches_in_backoff:?} after {sent_count} neighbours"))
    });

    session.send(QUEUE, points.lines(sent_count..sent_count + 100).as_bytes()).unwrap();
    wait_for_lines(&upstream, sent_count + 100);
    until(LIMIT, "only the poison in the backlog", || {
        let counters = agent.link_status(LINK);
        when(counters["aside"]["lines"] == 0 && counters["backlog"]["lines"] == 1, counters)
    });

    assert!(agent.log().contains("I do not like this one"), "{}", agent.log());
    assert_log_is_short(&agent);
    assert!(agent.terminate(LIMIT).success());
}

/// The backoff uses full jitter, with a bound that starts at half a second and doubles. If this many connection
/// attempts take less than a second, there is no backoff. The chance of a false failure is 1 in 300,000.
const DIALS: usize = 7;
const TIME_OF_DIALS_MIN: Duration = Duration::from_secs(1);

fn check_growing_delays(upstream: &Upstream) {
    until(LIMIT, "some dials", || when(upstream.dials() >= DIALS, upstream.dials()));
    let time = upstream.time_of_dials(DIALS).unwrap();
    assert!(time > TIME_OF_DIALS_MIN, "{DIALS} dials in {time:?}");
}

#[test]
fn an_upstream_that_refuses_everything_is_shown_as_refused_and_nothing_is_set_aside() {
    let fixture = AgentFixture::new("refused");
    let upstream =
        Upstream::new(|frame| if frame.command == "SEND" { Answer::Error("no") } else { Answer::Yes });
    let mut agent = agent(&fixture, &[upstream.address()], "");

    let points = Points::new("refused", 100, 3_000);
    plaintext(fixture.graphite(), &points, points.all()).unwrap();

    check_growing_delays(&upstream);
    wait_for_link(&agent, "refused", "no");
    assert_eq!(agent.backlog(LINK), 3_000);
    assert_eq!(agent.link_status(LINK)["aside"]["lines"], 0);
    assert_eq!(agent.metrics().get("packetboat_link_up{to=\"eu\"}"), Some(0.0));
    assert_log_is_short(&agent);

    upstream.follow(|_| Answer::Yes);
    wait_for_drained(&agent);
    wait_for_link(&agent, "up", "");
    check(&upstream, &points);
    assert!(agent.terminate(LIMIT).success());
}

#[test]
#[ignore = "waits for real timeouts; tests/run includes it"]
fn an_upstream_that_always_closes_is_dialled_with_growing_delays() {
    // The upstream closes before CONNECTED, after it, or at each SEND.
    type Closing = fn(&Frame) -> Answer;
    let behaviours: [(&str, Closing); 3] = [
        ("closes-before", |_| Answer::Close),
        ("closes-after", |_| Answer::YesAndClose),
        ("closes-at-send", |frame| if frame.command == "SEND" { Answer::Close } else { Answer::Yes }),
    ];

    // All ports are chosen before the threads start. Otherwise a process that one thread starts could briefly
    // hold a port that another thread needs.
    let cases = behaviours.map(|(name, behaviour)| (name, AgentFixture::new(name), Upstream::new(behaviour)));
    std::thread::scope(|scope| {
        for (name, fixture, upstream) in cases {
            scope.spawn(move || {
                let mut agent = agent(&fixture, &[upstream.address()], "");
                let points = Points::new(name, 100, 1_000);
                plaintext(fixture.graphite(), &points, points.all()).unwrap();

                check_growing_delays(&upstream);
                assert_eq!(agent.link_status(LINK)["aside"]["lines"], 0, "{name}");
                assert_log_is_short(&agent);

                upstream.follow(|_| Answer::Yes);
                wait_for_drained(&agent);
                check_received(&upstream, &points);
                assert!(agent.terminate(LIMIT).success());
            });
        }
    });
}

/// Checks that all points have arrived. Duplicates are allowed, because the upstream may have accepted some points
/// before it closed the connection.
fn check_received(upstream: &Upstream, points: &Points) {
    let comparison = upstream.ledger().compare(points, points.all());
    assert_eq!(comparison.missing.len(), 0);
    assert_eq!(comparison.altered.len(), 0);
    assert_eq!(comparison.strangers, 0);
}

#[test]
fn a_wrong_passcode_file_is_named_and_read_again_at_each_dial() {
    let fixture = AgentFixture::new("passcode");
    let upstream = Upstream::new(|frame| match (frame.command.as_str(), frame.header("passcode")) {
        ("CONNECT", Some("right")) => Answer::Yes,
        ("CONNECT", _) => Answer::Error("Bad CONNECT"),
        _ => Answer::Yes,
    });

    let file: PathBuf = fixture.scratch().path().join("eu.passcode");
    let login = format!(", login: packetboat, passcode_file: {}", file.display());
    let mut agent = agent(&fixture, &[upstream.address()], &login);
    let points = Points::new("passcode", 100, 100);
    plaintext(fixture.graphite(), &points, points.all()).unwrap();

    wait_for_link(&agent, "down", &file.display().to_string());
    assert_eq!(upstream.dials(), 0, "without a passcode the link does not dial");
    assert!(agent.log().contains(&file.display().to_string()), "{}", agent.log());

    std::fs::write(&file, "wrong\n").unwrap();
    wait_for_link(&agent, "down", "Bad CONNECT");

    std::fs::write(&file, "right\n").unwrap();
    wait_for_drained(&agent);
    check(&upstream, &points);

    let log = agent.log();
    assert!(!log.contains("wrong") && !log.contains("right"), "the log does not show a passcode: {log}");
    assert!(agent.terminate(LIMIT).success());
}

#[test]
fn each_dial_tries_the_failover_list_in_order() {
    let fixture = AgentFixture::new("failover");
    let second = Upstream::willing();
    let third = Upstream::willing();
    let first_proxy = Proxy::before(second.address());
    let second_proxy = Proxy::before(second.address());
    first_proxy.leave();
    let endpoints = [first_proxy.address(), second_proxy.address(), third.address()];
    let mut agent = agent(&fixture, &endpoints, "");

    let points = Points::new("failover", 100, 3_000);
    plaintext(fixture.graphite(), &points, 0..1_000).unwrap();
    wait_for_lines(&second, 1_000);
    assert_eq!(third.dials(), 0, "the second endpoint works");

    second_proxy.leave();
    plaintext(fixture.graphite(), &points, 1_000..2_000).unwrap();
    wait_for_lines(&third, 1_000);

    // The first endpoint is back, but the agent keeps its open session. It returns to the first one only when
    // the third one fails.
    first_proxy.restore();
    plaintext(fixture.graphite(), &points, 2_000..2_500).unwrap();
    wait_for_lines(&third, 1_500);

    third.follow(|_| Answer::Close);
    plaintext(fixture.graphite(), &points, 2_500..3_000).unwrap();
    wait_for_lines(&second, 1_500);
    wait_for_drained(&agent);
    assert_eq!(first_proxy.accepted(), 1);
    assert!(agent.terminate(LIMIT).success());
}

/// Returns a killed agent whose spool holds one batch per line for `upstream`, interleaved with batches for a Graphite
/// server at `other`.
fn killed_with_backlog(upstream: &Upstream, other: &Port, lines: impl Iterator<Item = String>) -> Edge {
    let brokers = format!("  {LINK}: {{ urls: ['stomp://{}'], vhost: / }}\n", upstream.address());
    let forward = format!(
        "[{{ to: {LINK} }}, {{ name: other, to: 'graphite://{}', match: ['other.**'] }}]",
        other.address()
    );
    let mut edge = Edge::start(Scratch::new("between"), &brokers, &forward);

    let mut producer = Stomp::connect(edge.stomp(), &[]).unwrap();
    for line in lines {
        let body = line + "other.name 1 1700000000";
        producer.send(QUEUE, body.as_bytes()).unwrap();
    }

    edge.agent.kill();
    edge
}

/// Brokers have a per-message overhead, so a backlog of one-line messages would drain slowly.
#[test]
fn small_batches_between_those_of_another_link_share_messages() {
    let upstream = Upstream::new(|_| Answer::Close);
    let other = Port::free();
    let points = Points::new("between", 10, 500);
    let mut edge =
        killed_with_backlog(&upstream, &other, points.all().map(|number| points.lines(number..number + 1)));

    let messages = Arc::new(AtomicUsize::new(0));
    upstream.follow({
        let messages = Arc::clone(&messages);
        move |frame| {
            if frame.command == "SEND" {
                messages.fetch_add(1, Ordering::SeqCst);
            }
            Answer::Yes
        }
    });

    edge.agent.restart();
    wait_for_lines(&upstream, 500);
    check(&upstream, &points);
    assert!(messages.load(Ordering::SeqCst) <= 10, "{messages:?} messages");
}

/// Valid batches fail with the poison batch as long as they share its message.
#[test]
fn a_batch_that_a_broker_cannot_take_does_not_stop_those_that_shared_its_message() {
    let upstream = Upstream::new(|_| Answer::Close);
    let other = Port::free();
    let points = Points::new("beside", 10, 11);
    let lines = (0..11).map(|number| points.lines(number..number + 1));
    let mut edge =
        killed_with_backlog(&upstream, &other, ["poison 1 1700000000\n".to_owned()].into_iter().chain(lines));

    upstream.follow(|frame| if is_poison(frame) { Answer::Error("bad") } else { Answer::Yes });
    edge.agent.restart();
    wait_for_lines(&upstream, 11);
    check(&upstream, &points);
}
