//! An agent is stopped under load, signalled twice, or killed during shutdown. Every acknowledged metric is delivered,
//! either immediately or after the next start.

use std::collections::HashSet;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use rustix::process::Signal;
use tests::clients::load::{Receipted, StompLoad, plaintext};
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
    let (over_stomp, over_plaintext) = (0..POINTS / 2, POINTS / 2..POINTS);
    let load = StompLoad { destination: QUEUE.to_owned(), lines_per_send: 2, window: 100 };
    let progress = AtomicUsize::new(0);
    let (receipted, fins) = std::thread::scope(|scope| {
        let stomp =
            scope.spawn(|| load.run(Stomp::connect(fixture.stomp(), &[]), &points, over_stomp, &progress));
        let plaintext = scope.spawn(|| send_until_refused(&fixture, &points, over_plaintext));
        until(LIMIT, "a load", || {
            let taken = progress.load(Ordering::SeqCst);
            when(taken > 5_000, taken)
        });
        assert_eq!(agent.terminate(LIMIT).code(), Some(0));
        (stomp.join().unwrap(), plaintext.join().unwrap())
    });
    let said = receipted.broken.as_ref().map(ToString::to_string).unwrap_or_default();
    assert!(said.contains("ERROR") && said.contains("stopping"), "{said}");
    let taken = taken(&receipted, fins);
    assert!(taken.len() < POINTS, "the agent ended after the load, not under it");

    agent.restart();
    agent.ready();
    check(&fixture, &mut agent, &points, &taken);
}

/// Sends with one client after another, until one gets no confirmation. Returns the confirmed points.
fn send_until_refused(
    fixture: &AgentFixture,
    points: &Points,
    numbers: std::ops::Range<usize>,
) -> Vec<usize> {
    let parts = numbers.clone().step_by(200).map(|start| start..start + 200);
    parts.take_while(|part| plaintext(fixture.graphite(), points, part.clone()).is_ok()).flatten().collect()
}

/// An agent must not exit because its log pipe is closed or its log disk is full.
#[test]
fn an_agent_runs_and_stops_normally_if_its_log_cannot_be_written() {
    let fixture = AgentFixture::new("unlogged");
    let unlogged = ["sh", "-c", "exec \"$0\" \"$@\" 2>/dev/full"];
    let mut agent = Packetboat::start(
        &["agent", "edge"],
        &topology(&fixture),
        fixture.http(),
        fixture.scratch(),
        &unlogged,
    );
    agent.ready();
    let mut talker = TcpStream::connect(fixture.stomp()).unwrap();
    talker.write_all(b"NONSENSE\n\n\0").unwrap();
    talker.read_to_end(&mut Vec::new()).unwrap();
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
    let mut parts = points.all().step_by(5_000).map(|start| start..start + 5_000);
    // One attempt may be slow on a busy machine, but an agent that waits the full 5 s is slow every time.
    let is_soon = parts.any(|part| {
        plaintext(fixture.graphite(), &points, part.clone()).unwrap();
        until(LIMIT, "every line in flight", || {
            let lines = fixture.sink.ledger().distinct();
            when(lines == part.end, lines)
        });
        let told = Instant::now();
        assert_eq!(agent.terminate(LIMIT).code(), Some(0));
        let lasted = told.elapsed();
        assert_eq!(fixture.sink.ledger().confirmed_count(), part.end);
        agent.restart();
        agent.ready();
        assert_eq!(agent.backlog(LINK), 0);
        lasted < Duration::from_secs(4)
    });
    assert!(is_soon, "the agent waits until its connection is old enough");
    let taken: HashSet<usize> = (0..fixture.sink.ledger().confirmed_count()).collect();
    check(&fixture, &mut agent, &points, &taken);
}

/// Otherwise systemd would kill the agent, and the agent would send the last confirmed batches again.
#[test]
fn an_unfinished_http_request_does_not_delay_a_stop() {
    let fixture = AgentFixture::new("stop-http");
    let mut agent = fixture.agent(&topology(&fixture));
    let mut half = TcpStream::connect(fixture.http()).unwrap();
    half.write_all(b"GET /metrics HTTP/1.1\r\nhost: h\r\n").unwrap();
    let mut idle = TcpStream::connect(fixture.http()).unwrap();
    idle.write_all(b"GET /healthz HTTP/1.1\r\nhost: h\r\n\r\n").unwrap();
    assert_ne!(idle.read(&mut [0; 100]).unwrap(), 0);
    assert_eq!(agent.terminate(Duration::from_secs(20)).code(), Some(0));
    drop(half);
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

fn taken(receipted: &Receipted, fins: Vec<usize>) -> HashSet<usize> {
    receipted.numbers().chain(fins).collect()
}

fn check(fixture: &AgentFixture, agent: &mut Packetboat, points: &Points, taken: &HashSet<usize>) {
    fixture.drained(agent);
    let comparison = fixture.sink.ledger().compare(points, points.all());
    let lost = comparison.missing.iter().filter(|number| taken.contains(number)).count();
    assert_eq!(lost, 0, "taken for good and lost");
    assert_eq!((comparison.altered.len(), comparison.strangers), (0, 0));
    assert_eq!(agent.terminate(LIMIT).code(), Some(0));
}
