//! An agent is stopped under load, signalled twice, or killed during shutdown. Every acknowledged metric is delivered,
//! either immediately or after the next start.

use std::collections::HashSet;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use rustix::process::Signal;
use tests::clients::load::{StompLoad, plaintext};
use tests::clients::stomp::Stomp;
use tests::deployment::running_agent::QUEUE;
use tests::deployment::single_agent::{AgentFixture, LINK};
use tests::packetboat::Packetboat;
use tests::points::Points;
use tests::wait::{until, when};

const LIMIT: Duration = Duration::from_secs(60);
/// Less than the 10 s that a shutdown waits for in-flight batches.
const SOON: Duration = Duration::from_secs(9);
/// More points than the agent can ingest before it exits. It keeps reading for half a second after the signal.
const POINTS: usize = 400_000;

fn topology(fixture: &AgentFixture) -> std::path::PathBuf {
    fixture.topology(&format!("dir: {}", fixture.spool().display()))
}

#[test]
fn an_agent_that_stops_under_load_keeps_every_receipted_line() {
    let fixture = AgentFixture::new("stop");
    let mut agent = fixture.agent(&topology(&fixture));
    let points = Points::new("stop", 500, POINTS);
    let stomp_points = 0..POINTS / 2;
    let plaintext_points = POINTS / 2..POINTS;
    let load = StompLoad { destination: QUEUE.to_owned(), lines_per_send: 2, window: 100 };
    let progress = AtomicUsize::new(0);

    let (stomp_receipts, plaintext_confirmations) = std::thread::scope(|scope| {
        let stomp =
            scope.spawn(|| load.run(Stomp::connect(fixture.stomp(), &[]), &points, stomp_points, &progress));
        let plaintext = scope.spawn(|| send_until_refused(&fixture, &points, plaintext_points));
        until(LIMIT, "a load", || {
            let acknowledged_count = progress.load(Ordering::SeqCst);
            when(acknowledged_count > 5_000, acknowledged_count)
        });
        assert_eq!(agent.terminate(LIMIT).code(), Some(0));
        (stomp.join().unwrap(), plaintext.join().unwrap())
    });

    let error = stomp_receipts.broken.as_ref().map(ToString::to_string).unwrap_or_default();
    assert!(error.contains("ERROR") && error.contains("stopping"), "{error}");
    let acknowledged_points: HashSet<usize> =
        stomp_receipts.numbers().chain(plaintext_confirmations).collect();
    assert!(acknowledged_points.len() < POINTS, "the agent ended after the load, not under it");

    agent.restart();
    agent.ready();
    check(&fixture, &mut agent, &points, &acknowledged_points);
}

/// Sends with one client after another, until one gets no confirmation. Returns the confirmed points.
fn send_until_refused(
    fixture: &AgentFixture,
    points: &Points,
    numbers: std::ops::Range<usize>,
) -> Vec<usize> {
    const POINTS_PER_CLIENT: usize = 200;

    let mut confirmed_points = Vec::new();
    for start in numbers.step_by(POINTS_PER_CLIENT) {
        let chunk = start..start + POINTS_PER_CLIENT;
        if plaintext(fixture.graphite(), points, chunk.clone()).is_err() {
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
    let mut agent = Packetboat::start(
        &["agent", "edge"],
        &topology(&fixture),
        fixture.http(),
        fixture.scratch(),
        &wrapper,
    );
    agent.ready();

    let mut client = TcpStream::connect(fixture.stomp()).unwrap();
    client.write_all(b"NONSENSE\n\n\0").unwrap();
    client.read_to_end(&mut Vec::new()).unwrap();

    agent.ready();
    assert_eq!(agent.terminate(LIMIT).code(), Some(0));
}

/// The agent half-closes a Graphite connection after 5 s to get its receipt. On shutdown, it does so immediately.
#[test]
#[expect(clippy::disallowed_methods, reason = "how long a stop takes is real time")]
fn a_stopping_agent_requests_its_receipts_at_once() {
    let fixture = AgentFixture::new("stop-soon");
    let mut agent = fixture.agent(&topology(&fixture));
    let points = Points::new("soon", 500, 3 * 5_000);

    // One attempt may be slow on a busy machine, but an agent that waits the full 5 s is slow every time.
    let mut has_stopped_quickly = false;
    for start in points.all().step_by(5_000) {
        let chunk = start..start + 5_000;
        plaintext(fixture.graphite(), &points, chunk.clone()).unwrap();
        until(LIMIT, "every line in flight", || {
            let lines = fixture.sink.ledger().distinct();
            when(lines == chunk.end, lines)
        });

        let signalled_at = Instant::now();
        assert_eq!(agent.terminate(LIMIT).code(), Some(0));
        let shutdown_time = signalled_at.elapsed();
        assert_eq!(fixture.sink.ledger().confirmed_count(), chunk.end);

        agent.restart();
        agent.ready();
        assert_eq!(agent.backlog(LINK), 0);

        if shutdown_time < Duration::from_secs(4) {
            has_stopped_quickly = true;
            break;
        }
    }
    assert!(has_stopped_quickly, "the agent waits until its connection is old enough");

    let acknowledged_points: HashSet<usize> = (0..fixture.sink.ledger().confirmed_count()).collect();
    check(&fixture, &mut agent, &points, &acknowledged_points);
}

/// Otherwise systemd would kill the agent, and the agent would send the last confirmed batches again.
#[test]
fn an_unfinished_http_request_does_not_delay_a_stop() {
    let fixture = AgentFixture::new("stop-http");
    let mut agent = fixture.agent(&topology(&fixture));

    let mut unfinished_client = TcpStream::connect(fixture.http()).unwrap();
    unfinished_client.write_all(b"GET /metrics HTTP/1.1\r\nhost: h\r\n").unwrap();
    let mut idle_client = TcpStream::connect(fixture.http()).unwrap();
    idle_client.write_all(b"GET /healthz HTTP/1.1\r\nhost: h\r\n\r\n").unwrap();
    assert_ne!(idle_client.read(&mut [0; 100]).unwrap(), 0);

    assert_eq!(agent.terminate(Duration::from_secs(20)).code(), Some(0));
    drop(unfinished_client);
}

#[test]
fn a_second_signal_ends_an_agent_at_once_without_losses() {
    let fixture = AgentFixture::new("stop-twice");
    let mut agent = fixture.agent(&topology(&fixture));
    let points = Points::new("twice", 500, 5_000);

    // Lines are in flight without a receipt. A graceful shutdown would wait for it.
    fixture.sink.proxy().hold_after(1_000);
    plaintext(fixture.graphite(), &points, points.all()).unwrap();
    until(LIMIT, "lines in flight", || when(fixture.sink.proxy().is_held(), "not yet"));

    agent.signal(Signal::TERM);
    until(LIMIT, "the agent to be stopping", || when(agent.log().contains("stopping"), "it is not"));
    agent.signal(Signal::INT);
    assert_eq!(agent.wait(SOON).code(), Some(1));
    assert!(agent.log().contains("received a second signal; stopped immediately"), "{}", agent.log());

    fixture.sink.proxy().restore();
    agent.restart();
    agent.ready();
    check(&fixture, &mut agent, &points, &points.all().collect());
}

#[test]
fn an_agent_that_is_killed_while_it_stops_loses_no_lines() {
    let fixture = AgentFixture::new("stop-kill");
    let mut agent = fixture.agent(&topology(&fixture));
    let points = Points::new("kill", 500, 5_000);
    fixture.sink.proxy().hold_after(1_000);
    plaintext(fixture.graphite(), &points, points.all()).unwrap();
    until(LIMIT, "lines in flight", || when(fixture.sink.proxy().is_held(), "not yet"));

    agent.signal(Signal::TERM);
    until(LIMIT, "the agent to be stopping", || when(agent.log().contains("stopping"), "it is not"));
    agent.kill();

    fixture.sink.proxy().restore();
    agent.restart();
    agent.ready();
    check(&fixture, &mut agent, &points, &points.all().collect());
}

/// A link that is down does not delay a stop, because there is nothing to wait for.
#[test]
fn an_agent_with_its_link_down_stops_at_once() {
    let fixture = AgentFixture::new("stop-down");
    fixture.sink.proxy().leave();
    let mut agent = fixture.agent(&topology(&fixture));
    let points = Points::new("down", 500, 5_000);
    plaintext(fixture.graphite(), &points, points.all()).unwrap();

    assert_eq!(agent.terminate(SOON).code(), Some(0));
}

fn check(
    fixture: &AgentFixture,
    agent: &mut Packetboat,
    points: &Points,
    acknowledged_points: &HashSet<usize>,
) {
    fixture.drained(agent);

    let comparison = fixture.sink.ledger().compare(points, points.all());
    let lost_count = comparison.missing.iter().filter(|number| acknowledged_points.contains(number)).count();
    assert_eq!(lost_count, 0, "acknowledged points were lost");
    assert_eq!(comparison.altered.len(), 0);
    assert_eq!(comparison.strangers, 0);
    assert_eq!(agent.terminate(LIMIT).code(), Some(0));
}
