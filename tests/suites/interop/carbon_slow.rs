//! Tests against a carbon that is slow, paused, or expecting pickles. The agent does not count a line as delivered
//! until carbon has read it.

use std::io::Write as _;
use std::net::TcpStream;
use std::time::Duration;

use tests::clients::load::plaintext;
use tests::deployment::running_agent::Edge;
use tests::mocks::graphite::Sink;
use tests::points::{Points, now_seconds};
use tests::scratch::Scratch;
use tests::servers::carbon::Carbon;
use tests::wait::{until, when};

/// Twice the time that the paused carbon needs.
const LIMIT: Duration = Duration::from_secs(180);

/// Carbon pauses its clients when its cache is full. Its idle timeout then closes connections with unread lines, and
/// the FIN looks like a receipt.
#[test]
fn the_idle_timeout_of_a_paused_carbon_confirms_nothing() {
    const CACHE: usize = 1000;

    let carbon = Carbon::start_with_small_cache(CACHE, 20);
    let edge = Edge::before_graphite(carbon.address());

    let filler = Points::new("filler", CACHE + 1, CACHE + 1);
    // Carbon resumes once it has written a twentieth of its cache, which takes 50 seconds.
    let mut client = TcpStream::connect(carbon.address()).expect("carbon listens");
    client.write_all(filler.lines(filler.all()).as_bytes()).expect("carbon reads");
    until(LIMIT, "a full cache", || {
        let log = carbon.log();
        when(log.contains("MetricCache is full"), log)
    });

    // All points have one name, so carbon writes it before the others.
    let points = Points::new("late", 1, 20);
    plaintext(edge.graphite(), &points, points.all()).expect("a slow carbon does not affect the producer");

    until(LIMIT, "an empty backlog", || {
        let backlog = edge.agent.metrics().sum("packetboat_backlog_metrics");
        when(backlog == Some(0.0), format!("{backlog:?}"))
    });
    until(LIMIT, "every value in whisper", || {
        let missing = carbon.whisper().missing(&points, points.all());
        when(missing.is_empty(), format!("{} missing", missing.len()))
    });
}

/// The kernel still accepts lines, so the connection stays open, but carbon does not read them. A restart of
/// the agent does not change that.
#[test]
fn a_frozen_carbon_is_shown_as_stalled() {
    let mut carbon = Carbon::start();
    let mut edge = Edge::before_graphite(carbon.address());
    let points = Points::new("frozen", 10, 100);
    plaintext(edge.graphite(), &points, 0..50).expect("the agent takes lines");
    edge.drained();

    let link = |edge: &Edge| edge.agent.status()["links"][0].clone();
    let drained_ms = edge.agent.status()["now_ms"].as_i64();

    carbon.freeze();
    plaintext(edge.graphite(), &points, 50..100).expect("a frozen carbon does not affect the producer");
    let assert_stalled = |edge: &Edge| {
        until(LIMIT, "a stalled link", || when(link(edge)["state"] == "stalled", link(edge)));
        assert!(link(edge)["since_ms"].as_i64() <= drained_ms, "nothing was confirmed since {drained_ms:?}");

        let metrics = edge.agent.metrics();
        let link_metric = |name: &str| metrics.get(&format!("packetboat_{name}{{to=\"graphite\"}}"));
        assert_eq!((link_metric("link_stalled"), link_metric("link_up")), (Some(1.0), Some(0.0)));
        assert!(
            link_metric("in_flight_batches") >= Some(1.0)
                && link_metric("oldest_in_flight_seconds") > Some(0.0)
        );
    };

    assert_stalled(&edge);
    let warning_count = edge.agent.log().matches("is not acknowledging batches").count();
    assert_eq!(warning_count, 1, "{}", edge.agent.log());

    edge.agent.kill();
    edge.agent.restart();
    edge.agent.ready();
    assert_stalled(&edge);

    carbon.thaw();
    edge.drained();
    until(LIMIT, "the link to be up", || when(link(&edge)["state"] == "up", link(&edge)));
    until(LIMIT, "every value in whisper", || {
        let missing = carbon.whisper().missing(&points, points.all());
        when(missing.is_empty(), format!("{} missing", missing.len()))
    });
}

/// Carbon pauses for 12 s each time its cache is full: it then writes a twentieth of it, one point at a time.
#[test]
fn a_carbon_with_a_full_cache_gets_each_line_about_once_and_is_shown_as_slow() {
    let carbon = Carbon::start_with(
        "MAX_CACHE_SIZE = 2400\nMAX_UPDATES_PER_SECOND = 10\nCARBON_METRIC_INTERVAL = 0\n",
    );
    let sink = Sink::before(carbon.address());
    let edge = Edge::before_graphite(sink.address());

    let points = Points::new("paused", 9000, 9000);
    plaintext(edge.graphite(), &points, points.all()).expect("the agent takes lines");

    until(LIMIT, "a slow link with its rate", || {
        let status = edge.agent.status();
        let text = status["problems"][0]["text"].as_str().unwrap_or_default().to_owned();
        when(text.starts_with("slow, ") && text.contains(" per second; "), status["problems"].clone())
    });

    until(LIMIT, "an empty backlog", || {
        when(edge.agent.backlog("graphite") == 0, edge.agent.backlog("graphite"))
    });
    let comparison = sink.ledger().compare(&points, points.all());
    assert_eq!((comparison.missing.len(), comparison.duplicates), (0, 0), "{}", edge.agent.log());
}

/// The pickle port closes a connection as soon as it reads a line. After a half-close, that looks like a receipt.
#[test]
fn the_port_for_pickles_confirms_nothing_and_is_named() {
    let carbon = Carbon::start();
    let port = carbon.pickle_address();
    let forward = format!("{{ graphite: {{ ring: ['{port}'] }} }}");
    let edge = Edge::start(Scratch::new("pickle-port"), "", &forward);

    let points = Points::new("pickled", 100, 6000);
    for first in points.all().step_by(10) {
        plaintext(edge.graphite(), &points, first..first + 10).expect("the agent takes lines");
    }

    until(LIMIT, "a problem that names the port", || {
        let problems = edge.agent.status()["problems"].to_string();
        when(
            problems.contains(&format!("{port} closes the connection when it receives plaintext lines")),
            problems,
        )
    });
    assert_eq!(edge.agent.metrics().sum("packetboat_backlog_metrics"), Some(6000.0));
}

/// Carbon reads its connections round-robin, so the agent must not write to the next connection until carbon has read
/// the previous one.
#[test]
fn in_strict_order_carbon_keeps_the_last_value_for_a_time() {
    let mut carbon = Carbon::start();
    let forward = format!("{{ name: graphite, to: 'graphite://{}', fresh_first: false }}", carbon.address());
    let edge = Edge::start(Scratch::new("last-value"), "", &forward);
    let filler = Points::new("filler", 10, 1000);
    let time = now_seconds() - 60;

    carbon.stop();
    let mut client = TcpStream::connect(edge.graphite()).expect("the agent listens");
    for value in 1..=500 {
        writeln!(client, "{}same {value} {time}", filler.lines(filler.all())).expect("the agent reads");
    }
    until(LIMIT, "the whole backlog", || {
        when(edge.agent.backlog("graphite") == 500_500, edge.agent.backlog("graphite"))
    });

    carbon.restart();
    edge.drained();
    until(LIMIT, "the last value in whisper", || {
        let value = carbon.whisper().value("same", time);
        when(value == Some(500.0), format!("{value:?}"))
    });
}
