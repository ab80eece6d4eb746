//! Invalid input, idle connections and connection floods. The agent keeps serving well-behaved clients and does not
//! flood its log (I4, I5).

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use rustix::process::{Resource, getrlimit, setrlimit};
use tests::clients::load::plaintext;
use tests::clients::stomp::Stomp;
use tests::deployment::running_agent::QUEUE;
use tests::deployment::single_agent::AgentFixture;
use tests::packetboat::Packetboat;
use tests::points::Points;
use tests::wait::{until, when};

const LIMIT: Duration = Duration::from_secs(60);
/// Maximum length of the log. The agent aggregates repeated warnings, so it needs only a few lines per listener.
const LOG_LINES_MAX: usize = 40;

fn fixture(name: &str) -> (AgentFixture, std::path::PathBuf) {
    let fixture = AgentFixture::new(name);
    let topology = fixture.topology(&format!("dir: {}", fixture.spool().display()));
    (fixture, topology)
}

/// Random bytes that are the same in each run.
fn random_bytes(seed: u64, count: usize) -> Vec<u8> {
    let mut bytes = vec![0; count];
    fastrand::Rng::with_seed(seed).fill(&mut bytes);
    bytes
}

#[test]
fn random_bytes_on_every_port_do_not_disturb_an_agent() {
    let (fixture, topology) = fixture("garbage");
    let mut agent = fixture.agent(&topology);

    let prefixes: [&[u8]; 6] = [
        b"",
        b"CONNECT\naccept-version:1.2\nhost:/\n\n\0",
        b"SEND\ncontent-length:18446744073709551615\n\n",
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03",
        b"GET / HTTP/1.1\r\nhost: x\r\n",
        b"a 1 1700000000",
    ];
    for seed in 0..60_u64 {
        let index = usize::try_from(seed).unwrap_or_default();
        let prefix = prefixes[index % prefixes.len()];
        for port in [fixture.stomp(), fixture.graphite(), fixture.http()] {
            throw(port, prefix, &random_bytes(seed, 1 << (seed % 18)));
        }
    }

    let udp = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    for seed in 0..500_u64 {
        let datagram = random_bytes(seed, (seed * 131 % 60_000) as usize);
        // A datagram that the kernel rejects counts as lost in transit.
        udp.send_to(&datagram, fixture.graphite()).ok();
    }

    serves(&fixture, &mut agent);
    assert!(agent.metrics().sum("packetboat_rejected_metrics_total").unwrap() > 100.0, "it is counted");
    assert_log_is_short(&agent);
}

/// Sends `bytes` after `prefix` over a new connection. The agent may close the connection or wait for more.
fn throw(port: SocketAddr, prefix: &[u8], bytes: &[u8]) {
    let mut stream = TcpStream::connect(port).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(10))).unwrap();

    // The agent may close the connection at any point.
    if stream.write_all(prefix).is_err() {
        return;
    }
    if stream.write_all(bytes).is_err() {
        return;
    }
    if stream.shutdown(Shutdown::Write).is_ok() {
        stream.read_to_end(&mut Vec::new()).ok();
    }
}

#[test]
fn silent_and_half_finished_connections_do_not_block_others() {
    let (fixture, topology) = fixture("half-open");
    let mut agent = fixture.agent(&topology);
    let partial_requests: [(SocketAddr, &[u8]); 6] = [
        (fixture.stomp(), b""),
        (fixture.stomp(), b"CONNECT\naccept-ver"),
        (
            fixture.stomp(),
            b"CONNECT\naccept-version:1.2\nhost:/\n\n\0SEND\ndestination:/queue/graphite\n\na 1",
        ),
        (fixture.graphite(), b""),
        (fixture.graphite(), b"half.a.line 1"),
        (fixture.http(), b"GET /metr"),
    ];

    let connections: Vec<TcpStream> = partial_requests
        .iter()
        .cycle()
        .take(600)
        .map(|(port, partial_request)| open(*port, partial_request))
        .collect();
    serves(&fixture, &mut agent);

    drop(connections);
    serves(&fixture, &mut agent);
    assert_log_is_short(&agent);
    assert!(!fixture.sink.ledger().has_metric("a"), "half a line does not count as a line");
    assert!(agent.terminate(LIMIT).success());
}

/// An orchestrator would kill a healthy agent that does not respond to its liveness probe.
#[test]
fn silent_connections_do_not_block_health_probes() {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    setrlimit(Resource::Nofile, limit).unwrap();

    let (fixture, topology) = fixture("silent");
    let agent = fixture.agent(&topology);
    let _silent: Vec<TcpStream> = (0..1100).map(|_| open(fixture.http(), b"")).collect();

    assert_eq!(agent.get("/healthz").unwrap(), (200, "alive\n".to_owned()));
    assert!(agent.metrics().sum("packetboat_backlog_metrics").is_some());
}

fn open(port: SocketAddr, partial_request: &[u8]) -> TcpStream {
    let mut stream = TcpStream::connect(port).unwrap();
    stream.write_all(partial_request).unwrap();
    stream
}

#[test]
fn without_free_file_descriptors_an_agent_waits_and_recovers() {
    let (fixture, topology) = fixture("descriptors");
    let mut agent = fixture.start(&topology, &["prlimit", "--nofile=64:64"]);
    agent.ready();

    let connections: Vec<TcpStream> =
        [fixture.stomp(), fixture.graphite()].iter().cycle().take(200).map(|&port| open(port, b"")).collect();
    until(LIMIT, "the agent to run out of file descriptors", || {
        let count = std::fs::read_dir(format!("/proc/{}/fd", agent.id())).unwrap().count();
        when(count >= 64, count)
    });
    shortage(Duration::from_secs(3));

    assert!(agent.is_running());
    let log = agent.log();
    let failure_count = log.lines().filter(|line| line.contains("accept failed, retrying")).count();
    assert!(
        (1..=2).contains(&failure_count),
        "each listener logs the failure once, not at each attempt: {log}"
    );

    drop(connections);
    agent.ready();
    wait_until_the_crowd_is_gone(&fixture, &agent);
    serves(&fixture, &mut agent);

    assert!(agent.log().contains("accepting connections again"), "{}", agent.log());
    assert_log_is_short(&agent);
    assert!(agent.terminate(LIMIT).success());
}

/// Closed connections remain in the listen queue. Once a new connection gets a response, all earlier ones have been
/// accepted.
fn wait_until_the_crowd_is_gone(fixture: &AgentFixture, agent: &Packetboat) {
    drop(plaintext(fixture.graphite(), &Points::new("none", 1, 1), 0..0));
    drop(Stomp::connect(fixture.stomp(), &[]));

    until(LIMIT, "the end of all connections", || {
        let metrics = agent.metrics();
        let open = ["graphite", "stomp"]
            .map(|input| metrics.get(&format!("packetboat_connections{{input=\"{input}\"}}")));
        when(open == [Some(0.0); 2], format!("{open:?}"))
    });
}

/// Sleeps, because the file descriptor shortage must last a fixed time and there is no event to wait for.
fn shortage(duration: Duration) {
    #[expect(clippy::disallowed_methods, reason = "descriptors are to be short for so long in real time")]
    std::thread::sleep(duration);
}

/// Checks that well-behaved clients get their receipts, and that their metrics arrive.
fn serves(fixture: &AgentFixture, agent: &mut Packetboat) {
    let delivered_lines = fixture.sink.ledger().lines();
    let points = Points::new(&format!("good.{delivered_lines}"), 10, 100);
    plaintext(fixture.graphite(), &points, 0..50).unwrap();
    let mut session = Stomp::connect(fixture.stomp(), &[]).unwrap();
    session.send(QUEUE, points.lines(50..100).as_bytes()).unwrap();
    session.disconnect().unwrap();

    fixture.drained(agent);
    assert_eq!(fixture.sink.ledger().compare(&points, points.all()).missing, [0; 0]);
    assert_eq!(fixture.sink.ledger().bad(), [""; 0], "no bad line reaches the sink");
    assert_eq!(agent.get("/readyz").unwrap().0, 200);
}

fn assert_log_is_short(agent: &Packetboat) {
    let log = agent.log();
    assert!(log.lines().count() <= LOG_LINES_MAX, "{log}");
    assert!(!log.contains("panicked"), "{log}");
}
