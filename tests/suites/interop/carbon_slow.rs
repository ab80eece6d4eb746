//! Tests against a carbon that is slow, paused, or expecting pickles. The agent does not count a line as delivered
//! until carbon has read it.

use std::io::Write as _;
use std::net::TcpStream;
use std::time::Duration;

use tests::clients::load::send_plaintext;
use tests::deployment::running_agent::RunningAgent;
use tests::mocks::graphite::MockGraphite;
use tests::points::{TestPoints, now_seconds};
use tests::scratch::ScratchDir;
use tests::servers::carbon::CarbonCache;
use tests::wait::{ok_if, poll_until};

/// Twice the time that the paused carbon needs.
const WAIT_TIMEOUT: Duration = Duration::from_secs(180);

/// Carbon pauses its clients when its cache is full. Its idle timeout then closes connections with unread lines, and
/// the FIN looks like a receipt.
#[test]
fn the_idle_timeout_of_a_paused_carbon_confirms_nothing() {
    const CACHE_SIZE: usize = 1000;

    let carbon = CarbonCache::start_with_small_cache(CACHE_SIZE, 20);
    let edge = RunningAgent::forwarding_to_graphite(carbon.address());

    let filler = TestPoints::new("filler", CACHE_SIZE + 1, CACHE_SIZE + 1);
    // Carbon resumes once it has written a twentieth of its cache, which takes 50 seconds.
    let mut client = TcpStream::connect(carbon.address()).expect("carbon listens");
    client
        .write_all(filler.lines(filler.all()).as_bytes())
        .expect("carbon reads");
    poll_until(WAIT_TIMEOUT, "a full cache", || {
        let log = carbon.log();
        ok_if(log.contains("MetricCache is full"), log)
    });

    // All points have one name, so carbon writes it before the others.
    let points = TestPoints::new("late", 1, 20);
    send_plaintext(edge.graphite_address(), &points, points.all())
        .expect("a slow carbon does not affect the producer");

    poll_until(WAIT_TIMEOUT, "an empty backlog", || {
        let backlog = edge.agent.metrics().sum("packetboat_backlog_metrics");
        ok_if(backlog == Some(0.0), format!("{backlog:?}"))
    });
    carbon.whisper().wait_for_points(&points, points.all(), WAIT_TIMEOUT);
}

/// The kernel still accepts lines, so the connection stays open, but carbon does not read them. A restart of
/// the agent does not change that.
#[test]
fn a_frozen_carbon_is_shown_as_stalled() {
    let mut carbon = CarbonCache::start();
    let mut edge = RunningAgent::forwarding_to_graphite(carbon.address());
    let points = TestPoints::new("frozen", 10, 100);
    send_plaintext(edge.graphite_address(), &points, 0..50).expect("the agent takes lines");
    edge.wait_for_empty_backlog();

    let link = |edge: &RunningAgent| edge.agent.status()["links"][0].clone();
    let drained_ms = edge.agent.status()["now_ms"].as_i64();

    carbon.freeze();
    send_plaintext(edge.graphite_address(), &points, 50..100)
        .expect("a frozen carbon does not affect the producer");
    let assert_stalled = |edge: &RunningAgent| {
        poll_until(WAIT_TIMEOUT, "a stalled link", || ok_if(link(edge)["state"] == "stalled", link(edge)));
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
    poll_until(WAIT_TIMEOUT, "one warning", || {
        let log = edge.agent.log();
        ok_if(log.matches("kind=link_stalled remedy=").count() == 1, log)
    });

    edge.agent.kill();
    edge.agent.restart();
    edge.agent.wait_until_ready();
    assert_stalled(&edge);

    carbon.thaw();
    edge.wait_for_empty_backlog();
    poll_until(WAIT_TIMEOUT, "the link to be up", || ok_if(link(&edge)["state"] == "up", link(&edge)));
    carbon.whisper().wait_for_points(&points, points.all(), WAIT_TIMEOUT);
}

/// Carbon pauses for 12 s each time its cache is full: it then writes a twentieth of it, one point at a time.
#[test]
fn a_carbon_with_a_full_cache_gets_each_line_about_once_and_is_shown_as_slow() {
    let carbon = CarbonCache::start_with(
        "MAX_CACHE_SIZE = 2400\nMAX_UPDATES_PER_SECOND = 10\nCARBON_METRIC_INTERVAL = 0\n",
    );
    let sink = MockGraphite::in_front_of(carbon.address());
    let edge = RunningAgent::forwarding_to_graphite(sink.address());

    let points = TestPoints::new("paused", 9000, 9000);
    send_plaintext(edge.graphite_address(), &points, points.all()).expect("the agent takes lines");

    poll_until(WAIT_TIMEOUT, "a slow link with its rate", || {
        let status = edge.agent.status();
        let text = status["problems"][0]["text"].as_str().unwrap_or_default().to_owned();
        ok_if(text.starts_with("slow, ") && text.contains(" per second; "), status["problems"].clone())
    });

    poll_until(WAIT_TIMEOUT, "an empty backlog", || {
        ok_if(edge.agent.backlog("graphite") == 0, edge.agent.backlog("graphite"))
    });
    let comparison = sink.ledger().compare(&points, points.all());
    assert_eq!((comparison.missing.len(), comparison.duplicates), (0, 0), "{}", edge.agent.log());
}

/// The pickle port closes a connection as soon as it reads a line. After a half-close, that looks like a receipt.
#[test]
fn the_port_for_pickles_confirms_nothing_and_is_named() {
    let carbon = CarbonCache::start();
    let port = carbon.pickle_address();
    let forward = format!("{{ graphite: {{ ring: ['{port}'] }} }}");
    let edge = RunningAgent::start(ScratchDir::new("pickle-port"), "", &forward);

    let points = TestPoints::new("pickled", 100, 6000);
    for first in points.all().step_by(10) {
        send_plaintext(edge.graphite_address(), &points, first..first + 10).expect("the agent takes lines");
    }

    poll_until(WAIT_TIMEOUT, "a problem that names the port", || {
        let problems = edge.agent.status()["problems"].to_string();
        ok_if(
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
    let mut carbon = CarbonCache::start();
    let forward = format!("{{ name: graphite, to: 'graphite://{}', fresh_first: false }}", carbon.address());
    let edge = RunningAgent::start(ScratchDir::new("last-value"), "", &forward);
    let filler = TestPoints::new("filler", 10, 1000);
    let time = now_seconds() - 60;

    carbon.stop();
    let mut client = TcpStream::connect(edge.graphite_address()).expect("the agent listens");
    for value in 1..=500 {
        writeln!(client, "{}same {value} {time}", filler.lines(filler.all())).expect("the agent reads");
    }
    poll_until(WAIT_TIMEOUT, "the whole backlog", || {
        ok_if(edge.agent.backlog("graphite") == 500_500, edge.agent.backlog("graphite"))
    });

    carbon.restart();
    edge.wait_for_empty_backlog();
    poll_until(WAIT_TIMEOUT, "the last value in whisper", || {
        let value = carbon.whisper().value("same", time);
        ok_if(value == Some(500.0), format!("{value:?}"))
    });
}
