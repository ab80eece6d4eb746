//! Tests of the harness itself: its sink, proxy, processes and ports. Each tool must detect the failures it is designed
//! for.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::time::Duration;

use tests::checks::ledger::LedgerComparison;
use tests::clients::load::send_plaintext;
use tests::faults::proxy::FaultProxy;
use tests::mocks::graphite::MockGraphite;
use tests::packetboat::ScrapedMetrics;
use tests::points::TestPoints;
use tests::ports::TestPort;
use tests::process::ChildProcess;
use tests::scratch::ScratchDir;
use tests::wait::{ok_if, poll_until};

const TEST_TIMEOUT: Duration = Duration::from_secs(30);

// The sink.

#[test]
fn a_sink_finds_missing_duplicate_altered_unexpected_and_bad_lines() {
    let sink = MockGraphite::standalone();
    let points = TestPoints::new("instruments.sink", 7, 100);

    send_plaintext(sink.address(), &points, 0..90).unwrap();
    send_plaintext(sink.address(), &points, 80..90).unwrap();

    let mut client = TcpStream::connect(sink.address()).unwrap();
    let altered = points.lines(95..96).replace(" 95 ", " 96 ");
    client
        .write_all(format!("{altered}stranger 1 1700000000\nbad\nbegun 1 17").as_bytes())
        .unwrap();
    client.shutdown(Shutdown::Write).unwrap();
    assert_eq!(client.read(&mut [0; 1]).unwrap(), 0, "a sink answers a half-close by FIN");

    let comparison = sink.ledger().compare(&points, points.all());
    assert_eq!(comparison.missing, [90, 91, 92, 93, 94, 96, 97, 98, 99]);
    assert_eq!(comparison.duplicates, 10);
    assert_eq!(comparison.altered, [95]);
    assert_eq!(comparison.unexpected, 1);
    assert_eq!(sink.ledger().malformed_lines(), ["bad"]);
    poll_until(TEST_TIMEOUT, "the partial line", || {
        ok_if(sink.ledger().partial_lines() == ["begun 1 17"], format!("{:?}", sink.ledger().partial_lines()))
    });
    assert_eq!(sink.ledger().confirmed_points(&points, points.all()).len(), 91);
    assert_eq!(sink.ledger().line_count(), 103);
}

#[test]
fn a_stalled_sink_gives_no_receipt_and_a_reset_one_confirms_nothing() {
    let sink = MockGraphite::standalone();
    let points = TestPoints::new("instruments.stall", 1, 100);

    sink.proxy().stall();
    let mut client = TcpStream::connect(sink.address()).unwrap();
    let open_connections = || sink.proxy().open_connections();
    poll_until(TEST_TIMEOUT, "the connection", || ok_if(open_connections() == 1, open_connections()));

    client.write_all(points.lines(points.all()).as_bytes()).unwrap();
    client.shutdown(Shutdown::Write).unwrap();
    client.set_read_timeout(Some(Duration::from_millis(300))).unwrap();
    assert_eq!(client.read(&mut [0; 1]).unwrap_err().kind(), ErrorKind::WouldBlock);
    assert_eq!(sink.ledger().line_count(), 0);

    sink.proxy().reset_all();
    client.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    assert_eq!(client.read(&mut [0; 1]).unwrap_err().kind(), ErrorKind::ConnectionReset);
    assert!(sink.ledger().confirmed_points(&points, points.all()).is_empty());
}

#[test]
fn a_sink_whose_graphite_dies_with_unread_lines_confirms_nothing() {
    let graphite = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let sink = MockGraphite::in_front_of(graphite.local_addr().unwrap());
    let points = TestPoints::new("instruments.unread", 1, 100);

    let mut client = TcpStream::connect(sink.address()).unwrap();
    client.write_all(points.lines(points.all()).as_bytes()).unwrap();
    client.shutdown(std::net::Shutdown::Write).unwrap();
    let (connection, _) = graphite.accept().unwrap();
    poll_until(TEST_TIMEOUT, "all lines in flight", || {
        ok_if(sink.ledger().line_count() == 100, sink.ledger().line_count())
    });

    drop(connection);
    assert_eq!(client.read(&mut [0; 1]).unwrap_err().kind(), ErrorKind::ConnectionReset);
    assert!(sink.ledger().confirmed_points(&points, points.all()).is_empty());
}

#[test]
fn a_sink_whose_graphite_closes_early_gives_no_receipt() {
    let graphite = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let sink = MockGraphite::in_front_of(graphite.local_addr().unwrap());

    let mut client = TcpStream::connect(sink.address()).unwrap();
    drop(graphite.accept().unwrap());
    assert_eq!(client.read(&mut [0; 1]).unwrap_err().kind(), ErrorKind::ConnectionReset);
}

// The link.

/// A reset may come before `connect` has returned.
fn connect_and_read(link: &FaultProxy) -> std::io::Result<usize> {
    TcpStream::connect(link.address())?.read(&mut [0; 1])
}

#[test]
fn a_proxy_can_be_cut_in_the_middle_of_a_line_and_restored() {
    let sink = MockGraphite::standalone();
    let link = FaultProxy::new(sink.address());
    let points = TestPoints::new("instruments.cut", 1, 1_000);
    let bytes_before_cut = points.lines(0..500).len() as u64 + 3;

    link.disconnect_after(bytes_before_cut);
    send_plaintext(link.address(), &points, points.all()).unwrap_err();
    assert!(link.is_disconnected());
    assert_eq!(link.bytes_up(), bytes_before_cut);

    poll_until(TEST_TIMEOUT, "the lines before the cut", || {
        ok_if(
            sink.ledger().line_count() == 500 && sink.ledger().partial_lines().len() == 1,
            format!("{:?}", sink.ledger()),
        )
    });

    assert_ne!(connect_and_read(&link).ok(), Some(1), "a cut link passes no bytes");

    link.restore();
    send_plaintext(link.address(), &points, points.all()).unwrap();
    assert_eq!(sink.ledger().compare(&points, points.all()).duplicates, 500);
    assert_eq!(link.accepted_connections(), 2);
}

#[test]
fn a_held_proxy_keeps_its_connections() {
    let sink = MockGraphite::standalone();
    let link = FaultProxy::new(sink.address());
    let mut client = TcpStream::connect(link.address()).unwrap();
    client.write_all(b"a 1 1700000000\n").unwrap();
    poll_until(TEST_TIMEOUT, "the first line", || {
        ok_if(sink.ledger().line_count() == 1, sink.ledger().line_count())
    });

    link.stall();
    client.write_all(b"b 2 1700000000\n").unwrap();
    client.set_read_timeout(Some(Duration::from_millis(300))).unwrap();
    assert_eq!(client.read(&mut [0; 1]).unwrap_err().kind(), ErrorKind::WouldBlock);
    assert_eq!(sink.ledger().line_count(), 1);
    assert_eq!(link.open_connections(), 1);

    link.restore();
    poll_until(TEST_TIMEOUT, "the second line", || {
        ok_if(sink.ledger().line_count() == 2, sink.ledger().line_count())
    });
}

#[test]
fn a_proxy_can_hold_a_connection_with_bytes_in_flight() {
    let sink = MockGraphite::standalone();
    let link = FaultProxy::new(sink.address());
    let points = TestPoints::new("instruments.hold", 1, 1_000);
    let bytes_before_hold = points.lines(0..300).len() as u64;
    link.stall_after(bytes_before_hold);

    std::thread::scope(|scope| {
        let receipt = scope.spawn(|| send_plaintext(link.address(), &points, points.all()));
        poll_until(TEST_TIMEOUT, "the hold", || ok_if(link.is_stalled(), link.bytes_up()));
        assert_eq!(link.bytes_up(), bytes_before_hold);
        assert!(!receipt.is_finished());
        link.restore();
        receipt.join().unwrap().unwrap();
    });

    assert_eq!(sink.ledger().compare(&points, points.all()), LedgerComparison::default());
}

#[test]
fn a_refusing_proxy_keeps_open_connections_until_close_all_sends_a_fin() {
    let sink = MockGraphite::standalone();
    let link = FaultProxy::new(sink.address());
    let mut connection = TcpStream::connect(link.address()).unwrap();
    poll_until(TEST_TIMEOUT, "the connection", || {
        ok_if(link.open_connections() == 1, link.open_connections())
    });

    link.reject_new_connections();
    assert_eq!(connect_and_read(&link).unwrap_err().kind(), ErrorKind::ConnectionReset);
    connection.write_all(b"a 1 1700000000\n").unwrap();
    poll_until(TEST_TIMEOUT, "a line", || ok_if(sink.ledger().line_count() == 1, sink.ledger().line_count()));

    link.close_all();
    assert_eq!(connection.read(&mut [0; 1]).unwrap(), 0);
}

#[test]
fn a_proxy_that_stopped_listening_refuses_connections_until_it_is_restored() {
    let sink = MockGraphite::standalone();
    let link = FaultProxy::new(sink.address());
    let mut connection = TcpStream::connect(link.address()).unwrap();
    poll_until(TEST_TIMEOUT, "the connection", || {
        ok_if(link.open_connections() == 1, link.open_connections())
    });

    link.go_offline();
    assert_eq!(connection.read(&mut [0; 1]).unwrap_err().kind(), ErrorKind::ConnectionReset);
    assert_eq!(TcpStream::connect(link.address()).unwrap_err().kind(), ErrorKind::ConnectionRefused);

    link.restore();
    send_plaintext(link.address(), &TestPoints::new("instruments.left", 1, 1), 0..1).unwrap();
}

#[test]
fn a_slow_proxy_delays_each_way() {
    let sink = MockGraphite::standalone();
    let link = FaultProxy::new(sink.address());
    let one_way = Duration::from_millis(150);
    link.set_delay(one_way);
    let points = TestPoints::new("instruments.delay", 1, 10);

    let started_at = std::fs::metadata(ScratchDir::new("delay").path())
        .unwrap()
        .modified()
        .unwrap();
    send_plaintext(link.address(), &points, points.all()).unwrap();

    assert!(started_at.elapsed().unwrap() >= one_way, "the delay had no effect");
    assert_eq!(sink.ledger().distinct_count(), 10);
}

#[test]
fn a_throttled_proxy_keeps_to_its_rate() {
    const BYTES: usize = 12_500_000;
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let link = FaultProxy::new(listener.local_addr().unwrap());
    link.set_delay(Duration::from_millis(45));
    link.throttle(BYTES as u64);

    let mut sender = TcpStream::connect(link.address()).unwrap();
    let mut receiver = listener.accept().unwrap().0;
    let reader = std::thread::spawn(move || receiver.read_to_end(&mut Vec::new()).unwrap());

    let started_at = std::fs::metadata(ScratchDir::new("narrow").path())
        .unwrap()
        .modified()
        .unwrap();
    sender.write_all(&vec![0; BYTES]).unwrap();
    sender.shutdown(Shutdown::Write).unwrap();
    assert_eq!(reader.join().unwrap(), BYTES);

    let elapsed = started_at.elapsed().unwrap();
    // A busy machine may take longer.
    assert!((Duration::from_secs(1)..Duration::from_secs(20)).contains(&elapsed), "{elapsed:?}");
}

// Processes and ports.

#[test]
fn a_child_process_ends_with_its_parent_and_when_dropped() {
    let scratch = ScratchDir::new("process");
    let log = scratch.path().join("log");
    let mut parent = ChildProcess::command("bash");
    parent.args(["-c", "setpriv --pdeathsig KILL -- sleep 600 & echo $!; wait"]);
    let mut parent = ChildProcess::spawn("parent", &mut parent, &log);

    let child = poll_until(TEST_TIMEOUT, "the child's id", || parent.log().trim().parse::<u32>());
    let is_alive = |process: u32| std::path::Path::new(&format!("/proc/{process}/exe")).exists();
    poll_until(TEST_TIMEOUT, "setpriv to become sleep", || {
        let name = std::fs::read_to_string(format!("/proc/{child}/comm")).unwrap();
        ok_if(name.trim() == "sleep", name)
    });

    parent.kill();
    poll_until(TEST_TIMEOUT, "the child's end", || ok_if(!is_alive(child), "alive"));

    let sleeper = ChildProcess::spawn("dropped", ChildProcess::command("sleep").arg("600"), &log);
    let child = sleeper.pid();
    assert!(is_alive(child));
    drop(sleeper);
    assert!(!is_alive(child));
}

#[test]
fn test_ports_are_unique_and_outside_the_range_of_outgoing_connections() {
    let ports: Vec<TestPort> = (0..50).map(|_| TestPort::reserve()).collect();
    let mut numbers: Vec<u16> = ports.iter().map(TestPort::number).collect();
    numbers.sort_unstable();
    numbers.dedup();

    assert_eq!(numbers.len(), 50);
    assert!(numbers.iter().all(|number| (10_000..32_768).contains(number)), "{numbers:?}");
}

#[test]
#[should_panic(expected = "in vain for the moon; last seen: clouds")]
fn a_timeout_says_what_was_awaited_and_what_was_seen() {
    poll_until(Duration::from_millis(50), "the moon", || ok_if(false, "clouds"));
}

#[test]
fn a_scrape_is_read_by_series_and_by_name() {
    let text = "# HELP a help\n# TYPE a counter\na{to=\"x y\"} 1\na{to=\"z\"} 2.5\nab 7\n";
    let metrics = ScrapedMetrics::parse(text);

    assert_eq!(metrics.get("a{to=\"x y\"}"), Some(1.0));
    assert_eq!(metrics.sum("a"), Some(3.5));
    assert_eq!(metrics.get("ab"), Some(7.0));
    assert_eq!(metrics.sum("b"), None);
}
