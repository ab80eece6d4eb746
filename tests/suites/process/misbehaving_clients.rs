//! Invalid input, idle connections and connection floods. The agent keeps serving well-behaved clients and does not
//! flood its log (I4, I5).

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use rustix::process::{Resource, getrlimit, setrlimit};
use tests::clients::load::send_plaintext;
use tests::clients::stomp::StompConnection;
use tests::deployment::running_agent::QUEUE;
use tests::deployment::single_agent::AgentFixture;
use tests::packetboat::PacketboatProcess;
use tests::points::TestPoints;
use tests::wait::{ok_if, poll_until};

const TEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum length of the log. The agent aggregates repeated warnings, so it needs only a few lines per listener.
const MAX_LOG_LINES: usize = 40;

fn fixture_with_topology(name: &str) -> (AgentFixture, std::path::PathBuf) {
    let fixture = AgentFixture::new(name);
    let topology = fixture.write_topology(&format!("dir: {}", fixture.spool_dir().display()));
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
    let (fixture, topology) = fixture_with_topology("garbage");
    let mut agent = fixture.start_agent(&topology);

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
        for port in [fixture.stomp_address(), fixture.graphite_address(), fixture.http_address()] {
            send_garbage(port, prefix, &random_bytes(seed, 1 << (seed % 18)));
        }
    }

    let udp = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    for seed in 0..500_u64 {
        let datagram = random_bytes(seed, (seed * 131 % 60_000) as usize);
        // A datagram that the kernel rejects counts as lost in transit.
        udp.send_to(&datagram, fixture.graphite_address()).ok();
    }

    assert_serves_valid_clients(&fixture, &mut agent);
    assert!(agent.metrics().sum("packetboat_rejected_metrics_total").unwrap() > 100.0, "it is counted");
    assert_log_is_short(&agent);
}

/// Sends `bytes` after `prefix` over a new connection. The agent may close the connection or wait for more.
fn send_garbage(port: SocketAddr, prefix: &[u8], bytes: &[u8]) {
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
    let (fixture, topology) = fixture_with_topology("half-open");
    let mut agent = fixture.start_agent(&topology);
    let partial_requests: [(SocketAddr, &[u8]); 6] = [
        (fixture.stomp_address(), b""),
        (fixture.stomp_address(), b"CONNECT\naccept-ver"),
        (
            fixture.stomp_address(),
            b"CONNECT\naccept-version:1.2\nhost:/\n\n\0SEND\ndestination:/queue/graphite\n\na 1",
        ),
        (fixture.graphite_address(), b""),
        (fixture.graphite_address(), b"half.a.line 1"),
        (fixture.http_address(), b"GET /metr"),
    ];

    let connections: Vec<TcpStream> = partial_requests
        .iter()
        .cycle()
        .take(600)
        .map(|(port, partial_request)| connect_and_write(*port, partial_request))
        .collect();
    assert_serves_valid_clients(&fixture, &mut agent);

    drop(connections);
    assert_serves_valid_clients(&fixture, &mut agent);
    assert_log_is_short(&agent);
    assert!(!fixture.sink.ledger().has_metric("a"), "half a line does not count as a line");
    assert!(agent.terminate(TEST_TIMEOUT).success());
}

/// An orchestrator would kill a healthy agent that does not respond to its liveness probe.
#[test]
fn silent_connections_do_not_block_health_probes() {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    setrlimit(Resource::Nofile, limit).unwrap();

    let (fixture, topology) = fixture_with_topology("silent");
    let agent = fixture.start_agent(&topology);
    let _silent: Vec<TcpStream> = (0..1100)
        .map(|_| connect_and_write(fixture.http_address(), b""))
        .collect();

    assert_eq!(agent.http_get("/healthz").unwrap(), (200, "alive\n".to_owned()));
    assert!(agent.metrics().sum("packetboat_backlog_metrics").is_some());
}

fn connect_and_write(port: SocketAddr, partial_request: &[u8]) -> TcpStream {
    let mut stream = TcpStream::connect(port).unwrap();
    stream.write_all(partial_request).unwrap();
    stream
}

#[test]
fn without_free_file_descriptors_an_agent_waits_and_recovers() {
    let (fixture, topology) = fixture_with_topology("descriptors");
    let mut agent = fixture.spawn_agent(&topology, &["prlimit", "--nofile=64:64"]);
    agent.wait_until_ready();

    let connections: Vec<TcpStream> = [fixture.stomp_address(), fixture.graphite_address()]
        .iter()
        .cycle()
        .take(200)
        .map(|&port| connect_and_write(port, b""))
        .collect();
    poll_until(TEST_TIMEOUT, "the agent to run out of file descriptors", || {
        let count = std::fs::read_dir(format!("/proc/{}/fd", agent.pid()))
            .unwrap()
            .count();
        ok_if(count >= 64, count)
    });
    poll_until(TEST_TIMEOUT, "the first failure in the log", || {
        let log = agent.log();
        ok_if(log.contains("accept failed, retrying"), log)
    });
    sleep_in_real_time(Duration::from_secs(3));

    assert!(agent.is_running());
    let log = agent.log();
    let failure_count = log
        .lines()
        .filter(|line| line.contains("accept failed, retrying"))
        .count();
    assert!(
        (1..=2).contains(&failure_count),
        "each listener logs the failure once, not at each attempt: {log}"
    );

    drop(connections);
    agent.wait_until_ready();
    wait_for_no_connections(&fixture, &agent);
    assert_serves_valid_clients(&fixture, &mut agent);

    assert!(agent.log().contains("accepting connections again"), "{}", agent.log());
    assert_log_is_short(&agent);
    assert!(agent.terminate(TEST_TIMEOUT).success());
}

/// Closed connections remain in the listen queue. Once a new connection gets a response, all earlier ones have been
/// accepted.
fn wait_for_no_connections(fixture: &AgentFixture, agent: &PacketboatProcess) {
    drop(send_plaintext(fixture.graphite_address(), &TestPoints::new("none", 1, 1), 0..0));
    drop(StompConnection::connect(fixture.stomp_address(), &[]));

    poll_until(TEST_TIMEOUT, "the end of all connections", || {
        let metrics = agent.metrics();
        let open = ["graphite", "stomp"]
            .map(|input| metrics.get(&format!("packetboat_connections{{input=\"{input}\"}}")));
        ok_if(open == [Some(0.0); 2], format!("{open:?}"))
    });
}

/// Sleeps, because the file descriptor shortage must last a fixed time and there is no event to wait for.
fn sleep_in_real_time(duration: Duration) {
    #[expect(clippy::disallowed_methods, reason = "descriptors are to be short for so long in real time")]
    std::thread::sleep(duration);
}

/// Checks that well-behaved clients get their receipts, and that their metrics arrive.
fn assert_serves_valid_clients(fixture: &AgentFixture, agent: &mut PacketboatProcess) {
    let delivered_lines = fixture.sink.ledger().line_count();
    let points = TestPoints::new(&format!("good.{delivered_lines}"), 10, 100);
    send_plaintext(fixture.graphite_address(), &points, 0..50).unwrap();
    let mut session = StompConnection::connect(fixture.stomp_address(), &[]).unwrap();
    session.send(QUEUE, points.lines(50..100).as_bytes()).unwrap();
    session.disconnect().unwrap();

    fixture.wait_for_empty_backlog(agent);
    assert_eq!(fixture.sink.ledger().compare(&points, points.all()).missing, [0; 0]);
    assert_eq!(fixture.sink.ledger().malformed_lines(), [""; 0], "no bad line reaches the sink");
    assert_eq!(agent.http_get("/readyz").unwrap().0, 200);
}

fn assert_log_is_short(agent: &PacketboatProcess) {
    let log = agent.log();
    assert!(log.lines().count() <= MAX_LOG_LINES, "{log}");
    assert!(!log.contains("panicked"), "{log}");
}
