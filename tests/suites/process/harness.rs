//! Tests of the harness itself: its sink, proxy, processes and ports. Each tool must detect the failures it is designed
//! for.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::time::Duration;

use tests::checks::ledger::Comparison;
use tests::clients::load::plaintext;
use tests::faults::proxy::Proxy;
use tests::mocks::graphite::Sink;
use tests::packetboat::Metrics;
use tests::points::Points;
use tests::ports::Port;
use tests::process::Process;
use tests::scratch::Scratch;
use tests::wait::{until, when};

const LIMIT: Duration = Duration::from_secs(30);

// The sink.

#[test]
fn a_sink_finds_missing_duplicate_altered_strange_and_bad_lines() {
    let sink = Sink::alone();
    let points = Points::new("instruments.sink", 7, 100);

    plaintext(sink.address(), &points, 0..90).unwrap();
    plaintext(sink.address(), &points, 80..90).unwrap();

    let mut client = TcpStream::connect(sink.address()).unwrap();
    let altered = points.lines(95..96).replace(" 95 ", " 96 ");
    client.write_all(format!("{altered}stranger 1 1700000000\nbad\nbegun 1 17").as_bytes()).unwrap();
    client.shutdown(Shutdown::Write).unwrap();
    assert_eq!(client.read(&mut [0; 1]).unwrap(), 0, "a sink answers a half-close by FIN");

    let comparison = sink.ledger().compare(&points, points.all());
    assert_eq!(comparison.missing, [90, 91, 92, 93, 94, 96, 97, 98, 99]);
    assert_eq!(comparison.duplicates, 10);
    assert_eq!(comparison.altered, [95]);
    assert_eq!(comparison.strangers, 1);
    assert_eq!(sink.ledger().bad(), ["bad"]);
    until(LIMIT, "the partial line", || {
        when(sink.ledger().partial() == ["begun 1 17"], format!("{:?}", sink.ledger().partial()))
    });
    assert_eq!(sink.ledger().confirmed(&points, points.all()).len(), 91);
    assert_eq!(sink.ledger().lines(), 103);
}

#[test]
fn a_stalled_sink_gives_no_receipt_and_a_reset_one_confirms_nothing() {
    let sink = Sink::alone();
    let points = Points::new("instruments.stall", 1, 100);

    sink.proxy().hold();
    let mut client = TcpStream::connect(sink.address()).unwrap();
    let open_connections = || sink.proxy().standing();
    until(LIMIT, "the connection", || when(open_connections() == 1, open_connections()));

    client.write_all(points.lines(points.all()).as_bytes()).unwrap();
    client.shutdown(Shutdown::Write).unwrap();
    client.set_read_timeout(Some(Duration::from_millis(300))).unwrap();
    assert_eq!(client.read(&mut [0; 1]).unwrap_err().kind(), ErrorKind::WouldBlock);
    assert_eq!(sink.ledger().lines(), 0);

    sink.proxy().reset_all();
    client.set_read_timeout(Some(LIMIT)).unwrap();
    assert_eq!(client.read(&mut [0; 1]).unwrap_err().kind(), ErrorKind::ConnectionReset);
    assert!(sink.ledger().confirmed(&points, points.all()).is_empty());
}

#[test]
fn a_sink_whose_graphite_dies_with_unread_lines_confirms_nothing() {
    let graphite = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let sink = Sink::before(graphite.local_addr().unwrap());
    let points = Points::new("instruments.unread", 1, 100);

    let mut client = TcpStream::connect(sink.address()).unwrap();
    client.write_all(points.lines(points.all()).as_bytes()).unwrap();
    client.shutdown(std::net::Shutdown::Write).unwrap();
    let (connection, _) = graphite.accept().unwrap();
    until(LIMIT, "all lines in flight", || when(sink.ledger().lines() == 100, sink.ledger().lines()));

    drop(connection);
    assert_eq!(client.read(&mut [0; 1]).unwrap_err().kind(), ErrorKind::ConnectionReset);
    assert!(sink.ledger().confirmed(&points, points.all()).is_empty());
}

#[test]
fn a_sink_whose_graphite_closes_early_gives_no_receipt() {
    let graphite = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let sink = Sink::before(graphite.local_addr().unwrap());

    let mut client = TcpStream::connect(sink.address()).unwrap();
    drop(graphite.accept().unwrap());
    assert_eq!(client.read(&mut [0; 1]).unwrap_err().kind(), ErrorKind::ConnectionReset);
}

// The link.

/// A reset may come before `connect` has returned.
fn dial_and_read(link: &Proxy) -> std::io::Result<usize> {
    TcpStream::connect(link.address())?.read(&mut [0; 1])
}

#[test]
fn a_proxy_can_be_cut_in_the_middle_of_a_line_and_mended() {
    let sink = Sink::alone();
    let link = Proxy::before(sink.address());
    let points = Points::new("instruments.cut", 1, 1_000);
    let bytes_before_cut = points.lines(0..500).len() as u64 + 3;

    link.cut_after(bytes_before_cut);
    plaintext(link.address(), &points, points.all()).unwrap_err();
    assert!(link.is_cut());
    assert_eq!(link.bytes_up(), bytes_before_cut);

    until(LIMIT, "the lines before the cut", || {
        when(
            sink.ledger().lines() == 500 && sink.ledger().partial().len() == 1,
            format!("{:?}", sink.ledger()),
        )
    });

    assert_ne!(dial_and_read(&link).ok(), Some(1), "a cut link passes no bytes");

    link.restore();
    plaintext(link.address(), &points, points.all()).unwrap();
    assert_eq!(sink.ledger().compare(&points, points.all()).duplicates, 500);
    assert_eq!(link.accepted(), 2);
}

#[test]
fn a_held_proxy_keeps_its_connections() {
    let sink = Sink::alone();
    let link = Proxy::before(sink.address());
    let mut client = TcpStream::connect(link.address()).unwrap();
    client.write_all(b"a 1 1700000000\n").unwrap();
    until(LIMIT, "the first line", || when(sink.ledger().lines() == 1, sink.ledger().lines()));

    link.hold();
    client.write_all(b"b 2 1700000000\n").unwrap();
    client.set_read_timeout(Some(Duration::from_millis(300))).unwrap();
    assert_eq!(client.read(&mut [0; 1]).unwrap_err().kind(), ErrorKind::WouldBlock);
    assert_eq!(sink.ledger().lines(), 1);
    assert_eq!(link.standing(), 1);

    link.restore();
    until(LIMIT, "the second line", || when(sink.ledger().lines() == 2, sink.ledger().lines()));
}

#[test]
fn a_proxy_can_hold_a_connection_with_bytes_in_flight() {
    let sink = Sink::alone();
    let link = Proxy::before(sink.address());
    let points = Points::new("instruments.hold", 1, 1_000);
    let bytes_before_hold = points.lines(0..300).len() as u64;
    link.hold_after(bytes_before_hold);

    std::thread::scope(|scope| {
        let receipt = scope.spawn(|| plaintext(link.address(), &points, points.all()));
        until(LIMIT, "the hold", || when(link.is_held(), link.bytes_up()));
        assert_eq!(link.bytes_up(), bytes_before_hold);
        assert!(!receipt.is_finished());
        link.restore();
        receipt.join().unwrap().unwrap();
    });

    assert_eq!(sink.ledger().compare(&points, points.all()), Comparison::default());
}

#[test]
fn a_refusing_proxy_keeps_open_connections_until_close_all_sends_a_fin() {
    let sink = Sink::alone();
    let link = Proxy::before(sink.address());
    let mut connection = TcpStream::connect(link.address()).unwrap();
    until(LIMIT, "the connection", || when(link.standing() == 1, link.standing()));

    link.refuse();
    assert_eq!(dial_and_read(&link).unwrap_err().kind(), ErrorKind::ConnectionReset);
    connection.write_all(b"a 1 1700000000\n").unwrap();
    until(LIMIT, "a line", || when(sink.ledger().lines() == 1, sink.ledger().lines()));

    link.close_all();
    assert_eq!(connection.read(&mut [0; 1]).unwrap(), 0);
}

#[test]
fn a_proxy_that_left_refuses_connections_until_it_is_mended() {
    let sink = Sink::alone();
    let link = Proxy::before(sink.address());
    let mut connection = TcpStream::connect(link.address()).unwrap();
    until(LIMIT, "the connection", || when(link.standing() == 1, link.standing()));

    link.leave();
    assert_eq!(connection.read(&mut [0; 1]).unwrap_err().kind(), ErrorKind::ConnectionReset);
    assert_eq!(TcpStream::connect(link.address()).unwrap_err().kind(), ErrorKind::ConnectionRefused);

    link.restore();
    plaintext(link.address(), &Points::new("instruments.left", 1, 1), 0..1).unwrap();
}

#[test]
fn a_slow_proxy_delays_each_way() {
    let sink = Sink::alone();
    let link = Proxy::before(sink.address());
    let one_way = Duration::from_millis(150);
    link.delay(one_way);
    let points = Points::new("instruments.delay", 1, 10);

    let started_at = std::fs::metadata(Scratch::new("delay").path()).unwrap().modified().unwrap();
    plaintext(link.address(), &points, points.all()).unwrap();

    assert!(started_at.elapsed().unwrap() >= one_way, "the delay had no effect");
    assert_eq!(sink.ledger().distinct(), 10);
}

#[test]
fn a_throttled_proxy_keeps_to_its_rate() {
    const BYTES: usize = 12_500_000;
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let link = Proxy::before(listener.local_addr().unwrap());
    link.delay(Duration::from_millis(45));
    link.throttle(BYTES as u64);

    let mut sender = TcpStream::connect(link.address()).unwrap();
    let mut receiver = listener.accept().unwrap().0;
    let reader = std::thread::spawn(move || receiver.read_to_end(&mut Vec::new()).unwrap());

    let started_at = std::fs::metadata(Scratch::new("narrow").path()).unwrap().modified().unwrap();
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
    let scratch = Scratch::new("process");
    let log = scratch.path().join("log");
    let mut parent = Process::command("bash");
    parent.args(["-c", "setpriv --pdeathsig KILL -- sleep 600 & echo $!; wait"]);
    let mut parent = Process::spawn("parent", &mut parent, &log);

    let child = until(LIMIT, "the child's id", || parent.log().trim().parse::<u32>());
    let is_alive = |process: u32| std::path::Path::new(&format!("/proc/{process}/exe")).exists();
    until(LIMIT, "setpriv to become sleep", || {
        let name = std::fs::read_to_string(format!("/proc/{child}/comm")).unwrap();
        when(name.trim() == "sleep", name)
    });

    parent.kill();
    until(LIMIT, "the child's end", || when(!is_alive(child), "alive"));

    let sleeper = Process::spawn("dropped", Process::command("sleep").arg("600"), &log);
    let child = sleeper.id();
    assert!(is_alive(child));
    drop(sleeper);
    assert!(!is_alive(child));
}

#[test]
fn test_ports_are_unique_and_outside_the_range_of_outgoing_connections() {
    let ports: Vec<Port> = (0..50).map(|_| Port::free()).collect();
    let mut numbers: Vec<u16> = ports.iter().map(Port::number).collect();
    numbers.sort_unstable();
    numbers.dedup();

    assert_eq!(numbers.len(), 50);
    assert!(numbers.iter().all(|number| (10_000..32_768).contains(number)), "{numbers:?}");
}

#[test]
#[should_panic(expected = "in vain for the moon; last seen: clouds")]
fn a_timeout_says_what_was_awaited_and_what_was_seen() {
    until(Duration::from_millis(50), "the moon", || when(false, "clouds"));
}

#[test]
fn a_scrape_is_read_by_series_and_by_name() {
    let text = "# HELP a help\n# TYPE a counter\na{to=\"x y\"} 1\na{to=\"z\"} 2.5\nab 7\n";
    let metrics = Metrics::parse(text);

    assert_eq!(metrics.get("a{to=\"x y\"}"), Some(1.0));
    assert_eq!(metrics.sum("a"), Some(3.5));
    assert_eq!(metrics.get("ab"), Some(7.0));
    assert_eq!(metrics.sum("b"), None);
}
