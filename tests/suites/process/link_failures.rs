//! A link whose upstream hangs, rejects batches, disconnects or never confirms. The agent detects the failure and
//! reconnects with exponential backoff. Nothing is lost or set aside unnecessarily (I2, I7, I14).

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tests::clients::load::send_plaintext;
use tests::clients::stomp::{RawStompFrame, StompConnection};
use tests::deployment::running_agent::{QUEUE, RunningAgent};
use tests::deployment::single_agent::AgentFixture;
use tests::faults::proxy::FaultProxy;
use tests::mocks::upstream::{MockStompResponse, MockStompUpstream};
use tests::packetboat::PacketboatProcess;
use tests::points::TestPoints;
use tests::ports::TestPort;
use tests::scratch::ScratchDir;
use tests::wait::{ok_if, poll_until};

/// Longer than both the maximum reconnect backoff and three heartbeat intervals of 10 s.
const TEST_TIMEOUT: Duration = Duration::from_secs(100);
const LINK: &str = "eu";
/// The maximum length of a log with the startup messages and one outage.
const MAX_LOG_LINES: usize = 16;

/// An agent whose link leads to these addresses, in failover order.
fn start_agent(fixture: &AgentFixture, addresses: &[SocketAddr], login: &str) -> PacketboatProcess {
    let urls: Vec<String> = addresses
        .iter()
        .map(|address| format!("\"stomp://{address}\""))
        .collect();
    let topology =
        fixture.write_topology_with_link(&format!("dir: {}", fixture.spool_dir().display()), "to: eu");
    let text = std::fs::read_to_string(&topology).unwrap();
    let broker = format!("brokers:\n  {LINK}: {{ urls: [{}], vhost: /{login} }}\n", urls.join(", "));
    std::fs::write(&topology, text + &broker).unwrap();

    fixture.start_agent(&topology)
}

fn wait_for_lines(upstream: &MockStompUpstream, count: usize) {
    poll_until(TEST_TIMEOUT, &format!("{count} lines at the upstream"), || {
        let distinct = upstream.ledger().distinct_count();
        ok_if(distinct >= count, distinct)
    });
}

fn link_status(agent: &PacketboatProcess) -> serde_json::Value {
    agent.status()["links"][0].clone()
}

fn wait_for_link_state(agent: &PacketboatProcess, state: &str, reason: &str) {
    poll_until(TEST_TIMEOUT, &format!("the link to be {state}, by {reason}"), || {
        let link = link_status(agent);
        let has_reason = reason.is_empty()
            || link["last_error"]
                .as_str()
                .is_some_and(|error| error.contains(reason));
        ok_if(link["state"] == state && has_reason, link)
    });
}

fn wait_for_empty_backlog(agent: &PacketboatProcess) {
    poll_until(TEST_TIMEOUT, "an empty backlog", || {
        let backlog = agent.backlog(LINK);
        ok_if(backlog == 0, backlog)
    });
}

/// Checks that the upstream has all points, and nothing else.
fn assert_received_without_invalid_lines(upstream: &MockStompUpstream, points: &TestPoints) {
    assert_all_received(upstream, points);
    assert_eq!(upstream.ledger().malformed_lines(), [""; 0]);
}

fn assert_log_is_short(agent: &PacketboatProcess) {
    let log = agent.log();
    assert!(log.matches(" WARN ").count() <= 1, "{log}");
    assert!(log.lines().count() <= MAX_LOG_LINES, "{log}");
}

#[test]
#[ignore = "waits for real timeouts; tests/run includes it"]
fn a_stalled_link_is_reconnected() {
    let fixture = AgentFixture::new("blackhole");
    let upstream = MockStompUpstream::accepting_all();
    let proxy = FaultProxy::new(upstream.address());
    let mut agent = start_agent(&fixture, &[proxy.address()], "");

    let points = TestPoints::new("blackhole", 100, 2_000);
    send_plaintext(fixture.graphite_address(), &points, 0..1_000).unwrap();
    wait_for_lines(&upstream, 1_000);
    wait_for_empty_backlog(&agent);

    // There is neither FIN nor RST. Only missing heartbeats reveal the failure.
    proxy.stall();
    send_plaintext(fixture.graphite_address(), &points, 1_000..2_000).unwrap();
    wait_for_link_state(&agent, "down", "");
    assert_eq!(agent.backlog(LINK), 1_000);

    proxy.restore();
    wait_for_empty_backlog(&agent);
    assert_received_without_invalid_lines(&upstream, &points);
    assert!(link_status(&agent)["reconnects"].as_u64().unwrap() >= 1);
    assert!(agent.terminate(TEST_TIMEOUT).success());
}

#[test]
#[ignore = "waits for real timeouts; tests/run includes it"]
fn the_log_has_the_startup_the_disconnect_and_each_end_of_an_outage() {
    let fixture = AgentFixture::new("outage-log");
    let upstream = MockStompUpstream::accepting_all();
    let proxy = FaultProxy::new(upstream.address());
    let agent = start_agent(&fixture, &[proxy.address()], "");
    let wait_for_log =
        |text: &str| poll_until(TEST_TIMEOUT, text, || ok_if(agent.log().contains(text), agent.log()));

    wait_for_log(&format!("spool: opened dir={}", fixture.spool_dir().display()));
    wait_for_log(&format!("listener graphite: listening on {}", fixture.graphite_address()));
    wait_for_log(&format!("link {LINK}: connected"));
    wait_for_log("INFO ready");
    let startup_lines = agent.log().lines().count();

    proxy.disconnect();
    wait_for_log(&format!("INFO link {LINK}: the connection failed; reconnecting times=1 error="));
    wait_for_log(&format!("WARN link {LINK}: down for"));
    proxy.restore();
    wait_for_log(&format!("INFO link {LINK}: problem ended after"));
    assert_eq!(agent.log().lines().count(), startup_lines + 3, "{}", agent.log());
}

/// The upstream sends heartbeats but no receipts. The receipt timeout is one minute.
#[test]
#[ignore = "waits for real timeouts; tests/run includes it"]
fn a_session_without_receipts_is_closed_and_reconnected() {
    let fixture = AgentFixture::new("no-receipts");
    let sessions = AtomicUsize::new(0);
    let upstream = MockStompUpstream::new(move |frame| match frame.command.as_str() {
        "CONNECT" => {
            sessions.fetch_add(1, Ordering::SeqCst);
            MockStompResponse::Accept
        }
        "SEND" if sessions.load(Ordering::SeqCst) == 1 => MockStompResponse::Ignore,
        _ => MockStompResponse::Accept,
    });
    let mut agent = start_agent(&fixture, &[upstream.address()], "");

    let points = TestPoints::new("silent", 100, 1_000);
    send_plaintext(fixture.graphite_address(), &points, points.all()).unwrap();
    wait_for_empty_backlog(&agent);

    assert_received_without_invalid_lines(&upstream, &points);
    // After a minute the batch becomes backlog, which gets its own connection if the reconnect comes later.
    assert!((2..=3).contains(&upstream.connection_count()), "{}", upstream.connection_count());
    assert_eq!(agent.log().matches("kind=link_stalled remedy=").count(), 1, "{}", agent.log());
    assert!(agent.terminate(TEST_TIMEOUT).success());
}

/// The broker then sees a clean disconnect and logs no error.
#[test]
fn a_stopping_link_sends_disconnect_after_its_last_receipt() {
    let commands = Arc::new(Mutex::new(Vec::new()));
    let upstream = MockStompUpstream::new({
        let commands = Arc::clone(&commands);
        move |frame| {
            commands.lock().unwrap().push(frame.command.clone());
            MockStompResponse::Accept
        }
    });
    let fixture = AgentFixture::new("goodbye");
    let mut agent = start_agent(&fixture, &[upstream.address()], "");

    let points = TestPoints::new("goodbye", 100, 1_000);
    send_plaintext(fixture.graphite_address(), &points, points.all()).unwrap();
    wait_for_lines(&upstream, points.count());

    assert!(agent.terminate(TEST_TIMEOUT).success());
    assert_received_without_invalid_lines(&upstream, &points);

    poll_until(TEST_TIMEOUT, "the DISCONNECT", || {
        let commands = commands.lock().unwrap();
        ok_if(commands.last().is_some_and(|command| command == "DISCONNECT"), format!("{commands:?}"))
    });
    let commands = commands.lock().unwrap();
    assert_eq!(commands.iter().filter(|command| *command == "DISCONNECT").count(), 1, "{commands:?}");
}

#[test]
fn a_frame_that_is_cut_in_the_middle_is_sent_again_whole() {
    let fixture = AgentFixture::new("cut");
    let upstream = MockStompUpstream::accepting_all();
    let proxy = FaultProxy::new(upstream.address());
    let mut agent = start_agent(&fixture, &[proxy.address()], "");
    let points = TestPoints::new("cut", 100, 5_000);

    for (part, cut_after) in [700, 20_011, 60_001, 5, 33_333].into_iter().enumerate() {
        proxy.disconnect_after(cut_after);
        send_plaintext(fixture.graphite_address(), &points, part * 1_000..(part + 1) * 1_000).unwrap();
        poll_until(TEST_TIMEOUT, "the cut", || {
            ok_if(proxy.is_disconnected() || agent.backlog(LINK) == 0, proxy.bytes_up())
        });
        proxy.restore();
        wait_for_empty_backlog(&agent);
    }

    assert_received_without_invalid_lines(&upstream, &points);
    assert!(agent.terminate(TEST_TIMEOUT).success());
}

fn is_poison(frame: &RawStompFrame) -> bool {
    frame.body_text().contains("poison")
}

/// The rejected batch stays in the backlog and is retried later.
#[test]
fn a_rejected_batch_backs_off_and_the_others_are_delivered() {
    let fixture = AgentFixture::new("poison");
    let upstream = MockStompUpstream::new(|frame| {
        if is_poison(frame) {
            MockStompResponse::Error("I do not like this one")
        } else {
            MockStompResponse::Accept
        }
    });
    let mut agent = start_agent(&fixture, &[upstream.address()], "");
    let mut session = StompConnection::connect(fixture.stomp_address(), &[]).unwrap();

    let points = TestPoints::new("neighbour", 100, 10_000);
    session.send(QUEUE, points.lines(0..1).as_bytes()).unwrap();
    wait_for_lines(&upstream, 1);
    session.send(QUEUE, b"poison 1 1700000000").unwrap();

    let gauge = format!("packetboat_resting_batches{{to=\"{LINK}\"}}");
    let mut sent_count = 1;
    poll_until(TEST_TIMEOUT, "the poison to rest", || {
        session
            .send(QUEUE, points.lines(sent_count..sent_count + 1).as_bytes())
            .unwrap();
        sent_count += 1;
        let batches_in_backoff = agent.metrics().get(&gauge);
        ok_if(
            batches_in_backoff == Some(1.0),
            format!("{batches_in_backoff:?} after {sent_count} neighbours"),
        )
    });

    session
        .send(QUEUE, points.lines(sent_count..sent_count + 100).as_bytes())
        .unwrap();
    wait_for_lines(&upstream, sent_count + 100);
    poll_until(TEST_TIMEOUT, "only the poison in the backlog", || {
        let counters = agent.link_status(LINK);
        ok_if(counters["aside"]["lines"] == 0 && counters["backlog"]["lines"] == 1, counters)
    });

    assert!(agent.log().contains("I do not like this one"), "{}", agent.log());
    assert_log_is_short(&agent);
    assert!(agent.terminate(TEST_TIMEOUT).success());
}

/// The backoff uses full jitter, with a bound that starts at half a second and doubles. If this many connection
/// attempts take less than a second, there is no backoff. The chance of a false failure is 1 in 300,000.
const CONNECT_ATTEMPTS: usize = 7;
const MIN_TOTAL_BACKOFF: Duration = Duration::from_secs(1);

fn assert_reconnects_back_off(upstream: &MockStompUpstream) {
    poll_until(TEST_TIMEOUT, "some dials", || {
        ok_if(upstream.connection_count() >= CONNECT_ATTEMPTS, upstream.connection_count())
    });
    let time = upstream.time_to_nth_connection(CONNECT_ATTEMPTS).unwrap();
    assert!(time > MIN_TOTAL_BACKOFF, "{CONNECT_ATTEMPTS} dials in {time:?}");
}

#[test]
fn an_upstream_that_rejects_everything_is_shown_as_refused_and_nothing_is_set_aside() {
    let fixture = AgentFixture::new("refused");
    let upstream = MockStompUpstream::new(|frame| {
        if frame.command == "SEND" {
            MockStompResponse::Error("no")
        } else {
            MockStompResponse::Accept
        }
    });
    let mut agent = start_agent(&fixture, &[upstream.address()], "");

    let points = TestPoints::new("refused", 100, 3_000);
    send_plaintext(fixture.graphite_address(), &points, points.all()).unwrap();

    assert_reconnects_back_off(&upstream);
    wait_for_link_state(&agent, "refused", "no");
    assert_eq!(agent.backlog(LINK), 3_000);
    assert_eq!(agent.link_status(LINK)["aside"]["lines"], 0);
    assert_eq!(agent.metrics().get("packetboat_link_up{to=\"eu\"}"), Some(0.0));
    assert_log_is_short(&agent);

    upstream.set_script(|_| MockStompResponse::Accept);
    wait_for_empty_backlog(&agent);
    wait_for_link_state(&agent, "up", "");
    assert_received_without_invalid_lines(&upstream, &points);
    assert!(agent.terminate(TEST_TIMEOUT).success());
}

#[test]
#[ignore = "waits for real timeouts; tests/run includes it"]
fn an_upstream_that_always_closes_is_reconnected_with_growing_delays() {
    // The upstream closes before CONNECTED, after it, or at each SEND.
    type Closing = fn(&RawStompFrame) -> MockStompResponse;
    let behaviours: [(&str, Closing); 3] = [
        ("closes-before", |_| MockStompResponse::Close),
        ("closes-after", |_| MockStompResponse::AcceptAndClose),
        ("closes-at-send", |frame| {
            if frame.command == "SEND" {
                MockStompResponse::Close
            } else {
                MockStompResponse::Accept
            }
        }),
    ];

    // All ports are chosen before the threads start. Otherwise a process that one thread starts could briefly
    // hold a port that another thread needs.
    let cases = behaviours
        .map(|(name, behaviour)| (name, AgentFixture::new(name), MockStompUpstream::new(behaviour)));
    std::thread::scope(|scope| {
        for (name, fixture, upstream) in cases {
            scope.spawn(move || {
                let mut agent = start_agent(&fixture, &[upstream.address()], "");
                let points = TestPoints::new(name, 100, 1_000);
                send_plaintext(fixture.graphite_address(), &points, points.all()).unwrap();

                assert_reconnects_back_off(&upstream);
                assert_eq!(agent.link_status(LINK)["aside"]["lines"], 0, "{name}");
                assert_log_is_short(&agent);

                upstream.set_script(|_| MockStompResponse::Accept);
                wait_for_empty_backlog(&agent);
                assert_all_received(&upstream, &points);
                assert!(agent.terminate(TEST_TIMEOUT).success());
            });
        }
    });
}

/// Checks that all points have arrived. Duplicates are allowed, because the upstream may have accepted some points
/// before it closed the connection.
fn assert_all_received(upstream: &MockStompUpstream, points: &TestPoints) {
    let comparison = upstream.ledger().compare(points, points.all());
    assert_eq!(comparison.missing.len(), 0);
    assert_eq!(comparison.altered.len(), 0);
    assert_eq!(comparison.unexpected, 0);
}

#[test]
fn a_wrong_passcode_file_is_named_and_read_again_at_each_connect() {
    let fixture = AgentFixture::new("passcode");
    let upstream = MockStompUpstream::new(|frame| match (frame.command.as_str(), frame.header("passcode")) {
        ("CONNECT", Some("right")) => MockStompResponse::Accept,
        ("CONNECT", _) => MockStompResponse::Error("Bad CONNECT"),
        _ => MockStompResponse::Accept,
    });

    let file: PathBuf = fixture.scratch().path().join("eu.passcode");
    let login = format!(", login: packetboat, passcode_file: {}", file.display());
    let mut agent = start_agent(&fixture, &[upstream.address()], &login);
    let points = TestPoints::new("passcode", 100, 100);
    send_plaintext(fixture.graphite_address(), &points, points.all()).unwrap();

    wait_for_link_state(&agent, "down", &file.display().to_string());
    assert_eq!(upstream.connection_count(), 0, "without a passcode the link does not dial");
    assert!(agent.log().contains(&file.display().to_string()), "{}", agent.log());

    std::fs::write(&file, "wrong\n").unwrap();
    wait_for_link_state(&agent, "down", "Bad CONNECT");

    std::fs::write(&file, "right\n").unwrap();
    wait_for_empty_backlog(&agent);
    assert_received_without_invalid_lines(&upstream, &points);

    let log = agent.log();
    assert!(!log.contains("wrong") && !log.contains("right"), "the log does not show a passcode: {log}");
    assert!(agent.terminate(TEST_TIMEOUT).success());
}

#[test]
fn each_connect_tries_the_failover_list_in_order() {
    let fixture = AgentFixture::new("failover");
    let second = MockStompUpstream::accepting_all();
    let third = MockStompUpstream::accepting_all();
    let first_proxy = FaultProxy::new(second.address());
    let second_proxy = FaultProxy::new(second.address());
    first_proxy.go_offline();
    let endpoints = [first_proxy.address(), second_proxy.address(), third.address()];
    let mut agent = start_agent(&fixture, &endpoints, "");

    let points = TestPoints::new("failover", 100, 3_000);
    send_plaintext(fixture.graphite_address(), &points, 0..1_000).unwrap();
    wait_for_lines(&second, 1_000);
    assert_eq!(third.connection_count(), 0, "the second endpoint works");

    second_proxy.go_offline();
    send_plaintext(fixture.graphite_address(), &points, 1_000..2_000).unwrap();
    wait_for_lines(&third, 1_000);

    // The first endpoint is back, but the agent keeps its open session. It returns to the first one only when
    // the third one fails.
    first_proxy.restore();
    send_plaintext(fixture.graphite_address(), &points, 2_000..2_500).unwrap();
    wait_for_lines(&third, 1_500);

    third.set_script(|_| MockStompResponse::Close);
    send_plaintext(fixture.graphite_address(), &points, 2_500..3_000).unwrap();
    wait_for_lines(&second, 1_500);
    wait_for_empty_backlog(&agent);
    assert_eq!(first_proxy.accepted_connections(), 1);
    assert!(agent.terminate(TEST_TIMEOUT).success());
}

/// Returns a killed agent whose spool holds one batch per line for `upstream`, interleaved with batches for a Graphite
/// server at `other`.
fn create_killed_agent_with_backlog(
    upstream: &MockStompUpstream,
    other: &TestPort,
    lines: impl Iterator<Item = String>,
) -> RunningAgent {
    let brokers = format!("  {LINK}: {{ urls: ['stomp://{}'], vhost: / }}\n", upstream.address());
    let forward = format!(
        "[{{ to: {LINK} }}, {{ name: other, to: 'graphite://{}', match: ['other.**'] }}]",
        other.address()
    );
    let mut edge = RunningAgent::start(ScratchDir::new("between"), &brokers, &forward);

    let mut producer = StompConnection::connect(edge.stomp_address(), &[]).unwrap();
    for line in lines {
        let body = line + "other.name 1 1700000000";
        producer.send(QUEUE, body.as_bytes()).unwrap();
    }

    edge.agent.kill();
    edge
}

/// Brokers have a per-message overhead, so a backlog of one-line messages would drain slowly.
#[test]
#[ignore = "slow; tests/run includes it"]
fn small_batches_between_those_of_another_link_share_messages() {
    let upstream = MockStompUpstream::new(|_| MockStompResponse::Close);
    let other = TestPort::reserve();
    let points = TestPoints::new("between", 10, 500);
    let mut edge = create_killed_agent_with_backlog(
        &upstream,
        &other,
        points.all().map(|number| points.lines(number..number + 1)),
    );

    let messages = Arc::new(AtomicUsize::new(0));
    upstream.set_script({
        let messages = Arc::clone(&messages);
        move |frame| {
            if frame.command == "SEND" {
                messages.fetch_add(1, Ordering::SeqCst);
            }
            MockStompResponse::Accept
        }
    });

    edge.agent.restart();
    wait_for_lines(&upstream, 500);
    assert_received_without_invalid_lines(&upstream, &points);
    assert!(messages.load(Ordering::SeqCst) <= 10, "{messages:?} messages");
}

/// Valid batches fail with the poison batch as long as they share its message.
#[test]
fn a_batch_that_a_broker_rejects_does_not_stop_those_that_shared_its_message() {
    let upstream = MockStompUpstream::new(|_| MockStompResponse::Close);
    let other = TestPort::reserve();
    let points = TestPoints::new("beside", 10, 11);
    let lines = (0..11).map(|number| points.lines(number..number + 1));
    let mut edge = create_killed_agent_with_backlog(
        &upstream,
        &other,
        ["poison 1 1700000000\n".to_owned()].into_iter().chain(lines),
    );

    upstream.set_script(|frame| {
        if is_poison(frame) {
            MockStompResponse::Error("bad")
        } else {
            MockStompResponse::Accept
        }
    });
    edge.agent.restart();
    wait_for_lines(&upstream, 11);
    assert_received_without_invalid_lines(&upstream, &points);
}
