//! An agent is stopped under load, signalled twice, or killed during shutdown. Every acknowledged metric is delivered,
//! either immediately or after the next start.

use std::collections::HashSet;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use rustix::process::Signal;
use tests::clients::load::{StompLoadGenerator, send_plaintext};
use tests::clients::stomp::StompConnection;
use tests::deployment::running_agent::QUEUE;
use tests::deployment::single_agent::{AgentFixture, LINK};
use tests::packetboat::PacketboatProcess;
use tests::points::TestPoints;
use tests::wait::{ok_if, poll_until};

const TEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Less than the 10 s that a shutdown waits for in-flight batches.
const QUICK_EXIT_TIMEOUT: Duration = Duration::from_secs(9);
/// More points than the agent can ingest before it exits. It keeps reading for half a second after the signal.
const POINT_COUNT: usize = 400_000;

fn write_topology(fixture: &AgentFixture) -> std::path::PathBuf {
    fixture.write_topology(&format!("dir: {}", fixture.spool_dir().display()))
}

#[test]
fn an_agent_that_stops_under_load_keeps_every_acknowledged_line() {
    let fixture = AgentFixture::new("stop");
    let mut agent = fixture.start_agent(&write_topology(&fixture));
    let points = TestPoints::new("stop", 500, POINT_COUNT);
    let stomp_points = 0..POINT_COUNT / 2;
    let plaintext_points = POINT_COUNT / 2..POINT_COUNT;
    let load = StompLoadGenerator {
        destination: QUEUE.to_owned(),
        lines_per_send: 2,
        window: 100,
    };
    let progress = AtomicUsize::new(0);

    let (stomp_receipts, plaintext_confirmations) = std::thread::scope(|scope| {
        let stomp = scope.spawn(|| {
            load.run(StompConnection::connect(fixture.stomp_address(), &[]), &points, stomp_points, &progress)
        });
        let plaintext = scope.spawn(|| send_until_rejected(&fixture, &points, plaintext_points));
        poll_until(TEST_TIMEOUT, "a load", || {
            let acknowledged_count = progress.load(Ordering::SeqCst);
            ok_if(acknowledged_count > 5_000, acknowledged_count)
        });
        assert_eq!(agent.terminate(TEST_TIMEOUT).code(), Some(0));
        (stomp.join().unwrap(), plaintext.join().unwrap())
    });

    let error = stomp_receipts
        .error
        .as_ref()
        .map(ToString::to_string)
        .unwrap_or_default();
    assert!(error.contains("ERROR") && error.contains("stopping"), "{error}");
    let acknowledged_points: HashSet<usize> =
        stomp_receipts.numbers().chain(plaintext_confirmations).collect();
    assert!(acknowledged_points.len() < POINT_COUNT, "the agent ended after the load, not under it");

    agent.restart();
    agent.wait_until_ready();
    assert_delivered_and_stop(&fixture, &mut agent, &points, &acknowledged_points);
}

/// Sends with one client after another, until one gets no confirmation. Returns the confirmed points.
fn send_until_rejected(
    fixture: &AgentFixture,
    points: &TestPoints,
    numbers: std::ops::Range<usize>,
) -> Vec<usize> {
    const POINTS_PER_CLIENT: usize = 200;

    let mut confirmed_points = Vec::new();
    for start in numbers.step_by(POINTS_PER_CLIENT) {
        let chunk = start..start + POINTS_PER_CLIENT;
        if send_plaintext(fixture.graphite_address(), points, chunk.clone()).is_err() {
            break;
        }
        confirmed_points.extend(chunk);
    }
    confirmed_points
}

/// An agent must not exit because its log pipe is closed or its log disk is full.
#[test]
fn an_agent_runs_and_stops_normally_if_its_log_cannot_be_written() {
    let fixture = AgentFixture::new("unlogged");
    let wrapper = ["sh", "-c", "exec \"$0\" \"$@\" 2>/dev/full"];
    let mut agent = PacketboatProcess::spawn(
        &["agent", "edge"],
        &write_topology(&fixture),
        fixture.http_address(),
        fixture.scratch(),
        &wrapper,
    );
    agent.wait_until_ready();

    let mut client = TcpStream::connect(fixture.stomp_address()).unwrap();
    client.write_all(b"NONSENSE\n\n\0").unwrap();
    client.read_to_end(&mut Vec::new()).unwrap();

    agent.wait_until_ready();
    assert_eq!(agent.terminate(TEST_TIMEOUT).code(), Some(0));
}

/// The agent half-closes a Graphite connection after 5 s to get its receipt. On shutdown, it does so immediately.
#[test]
#[expect(clippy::disallowed_methods, reason = "how long a stop takes is real time")]
fn a_stopping_agent_requests_its_receipts_at_once() {
    let fixture = AgentFixture::new("stop-soon");
    let mut agent = fixture.start_agent(&write_topology(&fixture));
    let points = TestPoints::new("soon", 500, 3 * 5_000);

    // One attempt may be slow on a busy machine, but an agent that waits the full 5 s is slow every time.
    let mut has_stopped_quickly = false;
    for start in points.all().step_by(5_000) {
        let chunk = start..start + 5_000;
        send_plaintext(fixture.graphite_address(), &points, chunk.clone()).unwrap();
        poll_until(TEST_TIMEOUT, "every line in flight", || {
            let lines = fixture.sink.ledger().distinct_count();
            ok_if(lines == chunk.end, lines)
        });

        let signalled_at = Instant::now();
        assert_eq!(agent.terminate(TEST_TIMEOUT).code(), Some(0));
        let shutdown_time = signalled_at.elapsed();

        // A stopping agent gives up on a receipt after 3 s. That counts as a slow attempt.
        let is_confirmed = fixture.sink.ledger().confirmed_count() == chunk.end;
        agent.restart();
        agent.wait_until_ready();
        let has_all_receipts = is_confirmed && agent.backlog(LINK) == 0;

        if has_all_receipts && shutdown_time < Duration::from_secs(4) {
            has_stopped_quickly = true;
            break;
        }
        fixture.wait_for_empty_backlog(&agent);
    }
    assert!(has_stopped_quickly, "the agent waits until its connection is old enough, or gets no receipts");

    let acknowledged_points: HashSet<usize> = (0..fixture.sink.ledger().confirmed_count()).collect();
    assert_delivered_and_stop(&fixture, &mut agent, &points, &acknowledged_points);
}

/// Otherwise systemd would kill the agent, and the agent would send the last confirmed batches again.
#[test]
fn an_unfinished_http_request_does_not_delay_a_stop() {
    let fixture = AgentFixture::new("stop-http");
    let mut agent = fixture.start_agent(&write_topology(&fixture));

    let mut unfinished_client = TcpStream::connect(fixture.http_address()).unwrap();
    unfinished_client
        .write_all(b"GET /metrics HTTP/1.1\r\nhost: h\r\n")
        .unwrap();
    let mut idle_client = TcpStream::connect(fixture.http_address()).unwrap();
    idle_client
        .write_all(b"GET /healthz HTTP/1.1\r\nhost: h\r\n\r\n")
        .unwrap();
    assert_ne!(idle_client.read(&mut [0; 100]).unwrap(), 0);

    assert_eq!(agent.terminate(Duration::from_secs(20)).code(), Some(0));
    drop(unfinished_client);
}

#[test]
fn a_second_signal_ends_an_agent_at_once_without_losses() {
    let fixture = AgentFixture::new("stop-twice");
    let mut agent = fixture.start_agent(&write_topology(&fixture));
    let points = TestPoints::new("twice", 500, 5_000);

    // Lines are in flight without a receipt. A graceful shutdown would wait for it.
    fixture.sink.proxy().stall_after(1_000);
    send_plaintext(fixture.graphite_address(), &points, points.all()).unwrap();
    poll_until(TEST_TIMEOUT, "lines in flight", || ok_if(fixture.sink.proxy().is_stalled(), "not yet"));

    // It would wait only 3 s, so the agent is suspended until both signals are pending.
    for signal in [Signal::STOP, Signal::TERM, Signal::INT, Signal::CONT] {
        agent.signal(signal);
    }
    assert_eq!(agent.wait_for_exit(TEST_TIMEOUT).code(), Some(1));
    assert!(agent.log().contains("received a second signal; stopped immediately"), "{}", agent.log());

    fixture.sink.proxy().restore();
    agent.restart();
    agent.wait_until_ready();
    assert_delivered_and_stop(&fixture, &mut agent, &points, &points.all().collect());
}

#[test]
fn an_agent_that_is_killed_while_it_stops_loses_no_lines() {
    let fixture = AgentFixture::new("stop-kill");
    let mut agent = fixture.start_agent(&write_topology(&fixture));
    let points = TestPoints::new("kill", 500, 5_000);
    fixture.sink.proxy().stall_after(1_000);
    send_plaintext(fixture.graphite_address(), &points, points.all()).unwrap();
    poll_until(TEST_TIMEOUT, "lines in flight", || ok_if(fixture.sink.proxy().is_stalled(), "not yet"));

    agent.signal(Signal::TERM);
    poll_until(TEST_TIMEOUT, "the agent to be stopping", || {
        ok_if(agent.log().contains("stopping"), "it is not")
    });
    agent.kill();

    fixture.sink.proxy().restore();
    agent.restart();
    agent.wait_until_ready();
    assert_delivered_and_stop(&fixture, &mut agent, &points, &points.all().collect());
}

/// A link that is down does not delay a stop, because there is nothing to wait for.
#[test]
fn an_agent_with_its_link_down_stops_at_once() {
    let fixture = AgentFixture::new("stop-down");
    fixture.sink.proxy().go_offline();
    let mut agent = fixture.start_agent(&write_topology(&fixture));
    let points = TestPoints::new("down", 500, 5_000);
    send_plaintext(fixture.graphite_address(), &points, points.all()).unwrap();

    assert_eq!(agent.terminate(QUICK_EXIT_TIMEOUT).code(), Some(0));
}

fn assert_delivered_and_stop(
    fixture: &AgentFixture,
    agent: &mut PacketboatProcess,
    points: &TestPoints,
    acknowledged_points: &HashSet<usize>,
) {
    fixture.wait_for_empty_backlog(agent);

    let comparison = fixture.sink.ledger().compare(points, points.all());
    let lost_count = comparison
        .missing
        .iter()
        .filter(|number| acknowledged_points.contains(number))
        .count();
    assert_eq!(lost_count, 0, "acknowledged points were lost");
    assert_eq!(comparison.altered.len(), 0);
    assert_eq!(comparison.unexpected, 0);
    assert_eq!(agent.terminate(TEST_TIMEOUT).code(), Some(0));
}
