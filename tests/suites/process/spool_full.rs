//! A spool reaches its size limit while its link is down. With `refuse`, clients that support backpressure are blocked
//! and their metrics eventually arrive; metrics from other clients are counted as lost. With `drop_oldest`, no client
//! is blocked, and the counters balance (I3, I6).

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, TcpStream, UdpSocket};
use std::time::Duration;

use rustix::process::Signal;
use tests::clients::load::send_plaintext;
use tests::clients::stomp::StompConnection;
use tests::deployment::running_agent::QUEUE;
use tests::deployment::single_agent::{AgentFixture, LINK};
use tests::mocks::graphite::MockGraphite;
use tests::packetboat::{PacketboatProcess, run_packetboat};
use tests::points::{TestPoints, now_seconds};
use tests::short_or_full;
use tests::wait::{ok_if, poll_until};

const TEST_TIMEOUT: Duration = Duration::from_secs(60);
/// The longest wait for a heartbeat.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_SIZE: &str = "16MiB";
const MAX_SIZE_BYTES: u64 = 16 << 20;
/// Number of lines that fill the spool. Each takes about 750 bytes, compressed.
const FULL_SPOOL_LINES: usize = 20_000;

fn spool_settings(fixture: &AgentFixture, when_full: &str) -> String {
    format!("dir: {}, max_size: {MAX_SIZE}, when_full: {when_full}", fixture.spool_dir().display())
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_full_spool_makes_tcp_clients_wait_and_counts_lost_datagrams() {
    let fixture = AgentFixture::new("refuse");
    let topology = fixture.write_topology(&spool_settings(&fixture, "refuse"));
    fixture.sink.proxy().disconnect();
    let mut agent = fixture.start_agent(&topology);
    let points = TestPoints::incompressible("refuse", 2 * FULL_SPOOL_LINES);

    let mut session = std::thread::scope(|scope| {
        let producer = scope.spawn(|| send_plaintext(fixture.graphite_address(), &points, points.all()));
        poll_until(TEST_TIMEOUT, "503 from /readyz", || {
            let (status, body) = agent.http_get("/readyz").unwrap();
            ok_if(status == 503, body)
        });
        assert!(agent.status()["spool"]["used_bytes"].as_u64().unwrap() <= MAX_SIZE_BYTES);

        // The client negotiates heartbeats in both directions, but sends none while the agent is not reading.
        let mut session =
            StompConnection::connect(fixture.stomp_address(), &[("heart-beat", "1000,1000")]).unwrap();
        assert_stomp_backpressure(&mut session);
        assert_udp_loss_is_counted(&fixture, &agent);
        assert!(!producer.is_finished(), "the connection of the producer stays open");

        fixture.sink.proxy().restore();
        producer.join().unwrap().unwrap();
        session
    });

    assert_eq!(session.read_receipt().unwrap(), "held");
    agent.wait_until_ready();
    fixture.wait_for_empty_backlog(&agent);
    let comparison = fixture.sink.ledger().compare(&points, points.all());
    assert_eq!(comparison.missing.len(), 0);
    assert_eq!(comparison.altered.len(), 0);
    assert_eq!(comparison.unexpected, 1, "the line over STOMP");
    check_counters_and_count_dropped(&agent);

    assert!(agent.terminate(TEST_TIMEOUT).success());
    let outages = run_for_stdout(&["outages", "--dir", &fixture.spool_dir().display().to_string()]);
    assert!(outages.contains("spool full and the sender did not wait, as with UDP"), "{outages}");
    assert!(
        agent
            .log()
            .contains("spool full and the sender did not wait, as with UDP")
    );
}

/// The agent does not read the SEND, but sends two heartbeats per second. A full run lasts longer than the timeout for
/// the client's heartbeats.
fn assert_stomp_backpressure(session: &mut StompConnection) {
    session
        .write_frame("SEND", &[("destination", QUEUE), ("receipt", "held")], b"held.stomp 1 1700000000")
        .unwrap();

    let mut socket = session.socket();
    socket.set_read_timeout(Some(HEARTBEAT_TIMEOUT)).unwrap();
    for _ in 0..short_or_full(4, 80) {
        let mut byte = [0];
        assert_eq!(socket.read(&mut byte).unwrap(), 1, "the session stands");
        assert_eq!(&byte, b"\n", "only heart-beats come");
    }
    socket.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
}

/// UDP has no backpressure, so the agent counts the metrics as lost.
fn assert_udp_loss_is_counted(fixture: &AgentFixture, agent: &PacketboatProcess) {
    let udp = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    udp.send_to(b"lost.udp 1 1700000000\nlost.udp 2 1700000001\n", fixture.graphite_address())
        .unwrap();

    let loss_counter = "packetboat_dropped_metrics_total{reason=\"spool_full\",to=\"\"}";
    poll_until(TEST_TIMEOUT, "two lines counted as lost", || {
        let dropped = agent.metrics().get(loss_counter);
        ok_if(dropped == Some(2.0), format!("{dropped:?}"))
    });
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn with_drop_oldest_all_producers_are_served_and_the_counters_balance() {
    let fixture = AgentFixture::new("drop-oldest");
    let topology = fixture.write_topology(&spool_settings(&fixture, "drop_oldest"));
    // The sink does not listen at all. If it only reset connections, the link would hold leases, and the spool does not
    // drop leased batches to make space for newer ones.
    fixture.sink.proxy().go_offline();
    let mut agent = fixture.start_agent(&topology);

    let points = TestPoints::incompressible("drop", 3 * FULL_SPOOL_LINES);
    for start in points.all().step_by(1000) {
        send_plaintext(fixture.graphite_address(), &points, start..start + 1000).unwrap();
        let spool = &agent.status()["spool"];
        assert!(spool["used_bytes"].as_u64().unwrap() <= MAX_SIZE_BYTES, "{spool}");
        assert_eq!(agent.http_get("/readyz").unwrap().0, 200);
    }

    let dropped_lines = check_counters_and_count_dropped(&agent);
    assert!(dropped_lines > FULL_SPOOL_LINES, "{dropped_lines} dropped");
    let counter = format!("packetboat_dropped_metrics_total{{reason=\"spool_limit\",to=\"{LINK}\"}}");
    assert_eq!(agent.metrics().get(&counter), Some(dropped_lines as f64));
    assert_status_shows_loss(&fixture, &agent, dropped_lines);

    fixture.sink.proxy().restore();
    fixture.wait_for_empty_backlog(&agent);
    assert_eq!(check_counters_and_count_dropped(&agent), dropped_lines, "no more lines are dropped");
    let comparison = fixture.sink.ledger().compare(&points, points.all());
    assert!(comparison.missing.iter().copied().eq(0..dropped_lines), "exactly the oldest lines are dropped");
    assert_eq!(comparison.duplicates, 0);
    assert_eq!(comparison.altered.len(), 0);

    poll_until(TEST_TIMEOUT, "the end of the outage", || {
        let outages = agent.status()["outages"].clone();
        ok_if(
            outages
                .as_array()
                .unwrap()
                .iter()
                .all(|outage| outage["drained_ms"].is_i64()),
            outages,
        )
    });

    let outages = run_for_stdout(&["outages", "--url", &fixture.http_address().to_string()]);
    assert!(agent.terminate(TEST_TIMEOUT).success());
    assert_eq!(run_for_stdout(&["outages", "--dir", &fixture.spool_dir().display().to_string()]), outages);

    let expected_text = format!("lost_so_far=\"{}\"", format_thousands(dropped_lines));
    let log = agent.log();
    assert!(
        log.lines()
            .any(|line| line.contains("metrics were lost") && line.contains(&expected_text)),
        "{log}"
    );
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn the_limit_that_status_names_for_a_dead_link_frees_the_healthy_one() {
    let fixture = AgentFixture::new("starved");
    let dead_sink = MockGraphite::standalone();
    dead_sink.proxy().go_offline();
    let write_topology = |limit: &str| {
        let links = format!(
            "[{{ name: {LINK}, to: 'graphite://{}' }}, {{ name: dead, to: 'graphite://{}', {limit} }}]",
            fixture.sink.address(),
            dead_sink.address()
        );
        let topology = fixture.write_topology_with_link(
            &spool_settings(&fixture, "refuse").replace(MAX_SIZE, "32MiB"),
            "LINKS",
        );
        let text = std::fs::read_to_string(topology)
            .unwrap()
            .replace("{ LINKS }", &links);
        fixture.scratch().write("topology.yaml", &text)
    };
    let points = TestPoints::incompressible("starved", 5 * FULL_SPOOL_LINES / 2);

    std::thread::scope(|scope| {
        let mut agent = fixture.start_agent(&write_topology(""));
        let producer = scope.spawn(|| send_plaintext(fixture.graphite_address(), &points, points.all()));
        poll_until(TEST_TIMEOUT, "the remedy", || {
            let problems = agent.status()["problems"].to_string();
            ok_if(problems.contains("fix dead, or give that link `max_size: 16MiB` and reload"), problems)
        });
        assert_eq!(agent.status()["losses"], serde_json::json!([]), "no default drops metrics");

        write_topology("max_size: 16MiB");
        agent.signal(Signal::HUP);
        agent.wait_until_ready();
        producer.join().unwrap().unwrap();

        fixture.wait_for_empty_backlog(&agent);
        assert_eq!(fixture.sink.ledger().compare(&points, points.all()).missing, [0; 0]);
        assert_ne!(agent.link_status("dead")["dropped_link_limit"]["lines"], 0);
    });
}

/// Standard output of a command that succeeds.
fn run_for_stdout(arguments: &[&str]) -> String {
    let output = run_packetboat(arguments);
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Writes a number with a comma between thousands. The numbers here are below one million.
fn format_thousands(lines: usize) -> String {
    format!("{},{:03}", lines / 1000, lines % 1000)
}

/// Checks that the loss is the first problem in the status, where it cannot be overlooked.
fn assert_status_shows_loss(fixture: &AgentFixture, agent: &PacketboatProcess, dropped_lines: usize) {
    let status = run_for_stdout(&["status", "--url", &fixture.http_address().to_string()]);
    let first_problem = status
        .lines()
        .find(|line| !line.is_empty() && !line.starts_with("agent edge"))
        .unwrap();
    let expected_text =
        format!("CRITICAL  link {LINK}: lost {} metrics from ", format_thousands(dropped_lines));
    assert!(first_problem.starts_with(&expected_text), "{status}");
    assert!(first_problem.contains("(spool full, drop_oldest)"), "{status}");

    poll_until(TEST_TIMEOUT, "a forecast that the spool is full", || {
        let seconds = agent.metrics().get("packetboat_spool_full_seconds");
        ok_if(seconds == Some(0.0), format!("{seconds:?}"))
    });
}

/// SQLite's write-ahead log grows while a process reads the file. Dropping batches does not shorten it.
#[test]
#[ignore = "slow; tests/run includes it"]
fn a_reader_of_the_spool_file_causes_rejections_and_no_drops() {
    let fixture = AgentFixture::new("reader");
    let topology = fixture.write_topology(&spool_settings(&fixture, "drop_oldest"));
    fixture.sink.proxy().go_offline();
    let mut agent = fixture.start_agent(&topology);
    let points = TestPoints::incompressible("reader", FULL_SPOOL_LINES / 4 * 3);

    let reader = rusqlite::Connection::open(fixture.spool_dir().join("spool.db")).unwrap();
    reader.execute_batch("BEGIN").unwrap();
    reader
        .query_row("SELECT count(*) FROM batch", [], |_| Ok(()))
        .unwrap();

    std::thread::scope(|scope| {
        let producer = scope.spawn(|| send_plaintext(fixture.graphite_address(), &points, points.all()));
        poll_until(TEST_TIMEOUT, "a log line about the reader", || {
            let log = agent.log();
            ok_if(log.contains("the write-ahead log cannot shrink") && log.contains("fuser"), log)
        });
        assert_eq!(agent.http_get("/readyz").unwrap().0, 503);
        assert_eq!(check_counters_and_count_dropped(&agent), 0, "no lines are dropped");

        drop(reader);
        producer.join().unwrap().unwrap();
    });

    agent.wait_until_ready();
    assert_eq!(check_counters_and_count_dropped(&agent), 0, "no lines are dropped");

    fixture.sink.proxy().restore();
    fixture.wait_for_empty_backlog(&agent);
    assert_eq!(fixture.sink.ledger().compare(&points, points.all()).missing, [0; 0]);
    assert!(agent.terminate(TEST_TIMEOUT).success());
}

/// Checks that accepted = delivered + backlog + dropped + set aside. Returns the number of dropped lines.
fn check_counters_and_count_dropped(agent: &PacketboatProcess) -> usize {
    let status = agent.status();
    let lines = |counters: &serde_json::Value| counters["lines"].as_u64().unwrap();
    let link = status["spool"]["links"]
        .as_array()
        .unwrap()
        .iter()
        .find(|link| link["name"] == LINK)
        .unwrap();
    let accepted = lines(&status["spool"]["accepted"]);
    let delivered = lines(&link["delivered"]);
    let dropped = lines(&link["dropped_spool_limit"]);
    let aside = lines(&link["aside"]);

    let backlog = accepted.checked_sub(delivered + dropped + aside);
    assert_eq!(backlog, Some(lines(&link["backlog"])), "{status}");
    usize::try_from(dropped).unwrap()
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn readings_without_a_timestamp_keep_their_arrival_time_while_the_spool_is_full() {
    let fixture = AgentFixture::new("arrival");
    let topology = fixture.write_topology(&spool_settings(&fixture, "refuse"));
    fixture.sink.proxy().disconnect();
    let agent = fixture.start_agent(&topology);
    let points = TestPoints::incompressible("arrival", 2 * FULL_SPOOL_LINES);
    let started_at = now_seconds();
    let mut sensor = TcpStream::connect(fixture.graphite_address()).unwrap();
    let mut session = StompConnection::connect(fixture.stomp_address(), &[]).unwrap();

    std::thread::scope(|scope| {
        scope.spawn(|| send_plaintext(fixture.graphite_address(), &points, points.all()).unwrap());
        poll_until(TEST_TIMEOUT, "a full spool", || ok_if(agent.http_get("/readyz").unwrap().0 == 503, ""));

        for value in 0..4 {
            writeln!(sensor, "room.temp {value} -1").unwrap();
            session
                .write_frame("SEND", &[("destination", QUEUE)], b"hall.temp 1")
                .unwrap();

            let next_reading_at = now_seconds() + 4;
            poll_until(TEST_TIMEOUT, "the next reading", || ok_if(now_seconds() >= next_reading_at, ""));
        }
        fixture.sink.proxy().restore();
    });

    poll_until(TEST_TIMEOUT, "a timestamp for each reading", || {
        let has_reading = |&second: &i64| fixture.sink.ledger().arrival_count("room.temp", second) > 0;
        let timestamps: Vec<_> = (started_at..=now_seconds()).filter(has_reading).collect();
        ok_if(timestamps.len() == 4, format!("{timestamps:?}"))
    });

    // The arrival time of a STOMP frame is unknown.
    poll_until(TEST_TIMEOUT, "the warning", || {
        let problems = agent.status()["problems"].to_string();
        ok_if(problems.contains("timestamps_repeated"), problems)
    });
}
