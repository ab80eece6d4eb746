//! Compares the results of a converted topology with those of a real carbon-c-relay and carbon-aggregator.

use std::collections::BTreeMap;
use std::time::Duration;

use tests::mocks::graphite::MockGraphite;
use tests::points::now_seconds;
use tests::ports::TestPort;
use tests::scratch::ScratchDir;
use tests::servers::carbon::relay::{CarbonRelayProcess, MockShards, send_and_wait_for_close};
use tests::wait::{ok_if, poll_until};

use super::{run_convert, run_packetboat, start_converted_agent, stderr_text};

const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// Maps a shard, a name and a timestamp to the last value, which is the one that Graphite keeps.
type StoredPoints = BTreeMap<(usize, String, String), f64>;

fn stored_points(shards: &MockShards) -> StoredPoints {
    let mut points = StoredPoints::new();
    for (line, shard) in shards.lines() {
        let [name, value, timestamp] = line.split_whitespace().collect::<Vec<_>>()[..] else {
            panic!("malformed line: {line}")
        };
        points.insert((shard, name.to_owned(), timestamp.to_owned()), value.parse().unwrap());
    }
    points
}

/// Returns one line per name for each of four seconds. They fill two buckets of two seconds.
fn lines_for_two_buckets(names: &[&str]) -> String {
    let start = now_seconds() / 2 * 2 - 2;
    let mut random = fastrand::Rng::with_seed(1);

    let mut lines = String::new();
    for timestamp in start..start + 4 {
        for name in names {
            let value = f64::from(random.i32(-5000..50_000)) / 100.0;
            lines += &format!("{name} {value} {timestamp}\n");
        }
    }
    lines
}

/// Sends the same points through `relay` and through an agent with its converted `file`. Both must store the same
/// `point_count` points on two shards. Returns the summary of `--verify`, which must succeed too.
fn assert_agent_aggregates_like_relay(
    relay: &CarbonRelayProcess,
    file: &str,
    relay_shards: &MockShards,
    names: &[&str],
    point_count: usize,
) -> String {
    let scratch = ScratchDir::new("aggregator");
    let http = TestPort::reserve();
    let port = TestPort::reserve();
    let agent_shards = MockShards::start(&[1, 2]);

    let output = run_convert(&relay.file(file), &[]);
    assert!(output.status.success(), "{}", stderr_text(&output));
    let mut topology = String::from_utf8(output.stdout)
        .unwrap()
        .replace(&relay.address().to_string(), &port.address().to_string());
    for (old, new) in relay_shards.addresses().iter().zip(agent_shards.addresses()) {
        topology = topology.replace(&old.to_string(), &new.to_string());
    }
    let _agent = start_converted_agent(&topology, &http, &scratch);

    let lines = lines_for_two_buckets(names);
    send_and_wait_for_close(relay.address(), &lines);
    send_and_wait_for_close(port.address(), &lines);

    let names_file = scratch.write("names", &lines);
    let output = run_convert(&relay.file(file), &["--verify", names_file.to_str().unwrap()]);
    let summary = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{summary}{}", stderr_text(&output));

    poll_until(WAIT_TIMEOUT, "equal points", || {
        let expected = stored_points(relay_shards);
        let actual = stored_points(&agent_shards);

        // carbon-c-relay prints six decimal places.
        let are_equal = expected.keys().eq(actual.keys())
            && expected
                .values()
                .zip(actual.values())
                .all(|(one, other)| (one - other).abs() < 1e-6);
        ok_if(
            are_equal && expected.len() == point_count,
            format!("relay: {expected:?}\nagent: {actual:?}\n{topology}"),
        )
    });
    assert_eq!(agent_shards.lines().len(), point_count);
    summary
}

#[test]
fn an_agent_aggregates_like_carbon_c_relay() {
    let shards = MockShards::start(&[1, 2]);
    let &[a, b] = shards.addresses() else { panic!() };
    let timing = "every 2 seconds expire after 15 seconds";
    let computes = ["sum", "count", "min", "max", "average", "variance", "stddev"]
        .map(|function| format!(r"compute {function} write to all.{function}.\1"))
        .join(" ");
    let config = format!(
        r"cluster one forward {a}; cluster ring carbon_ch {a} {b};
rewrite ^old\. into web.;
match ^web\.test\. send to one stop;
aggregate ^web\.[^.]+\.(hits|load) {timing} {computes} send to ring stop;
aggregate db[2-9]\.(rows)$ db1\.(rows)$ {timing} timestamp at start of bucket compute sum write to dbs.\^1;
aggregate ^app\.[^.]+ {timing} timestamp at middle of bucket compute max write to apps%.peak send to one;
rewrite ^eu\. into europe.;
match * send to ring;
"
    );
    let names = [
        "web.a.hits",
        "old.b.hits",
        "web.c.hits;dc=eu",
        "web.test.hits",
        "web.a.load.short",
        "eu.db1.rows",
        "eu.db2.rows",
        "app.a.x",
        "app.b",
    ];

    // Five inputs are forwarded. Each bucket has seven results for two series, and two other results.
    let point_count = 5 * 4 + (7 * 2 + 2) * 2;
    let relay = CarbonRelayProcess::start_carbon_c_relay(&config, "");
    let summary = assert_agent_aggregates_like_relay(&relay, "relay.conf", &shards, &names, point_count);
    assert!(summary.ends_with("as with `carbon-c-relay -t`\n"), "{summary}");
}

fn assert_agent_aggregates_like_carbon(forwards_all: bool) {
    let shards = MockShards::start(&[1, 2]);
    let &[a, b] = shards.addresses() else { panic!() };
    let settings =
        format!("DESTINATIONS = {a}:a, {b}:b\nFORWARD_ALL = {forwards_all}\nMAX_AGGREGATION_INTERVALS = 6");

    let mut rules = "all.sum.hits (2) = sum db*.rows\n".to_owned();
    for function in ["sum", "count", "min", "max", "avg"] {
        rules += &format!("all.{function}.<rest> (2) = {function} web.*.<<rest>>\n");
    }
    let rewrites = "[pre]\n^old(\\.) = web\\1\n[post]\nhits$ = requests\n";
    let names = ["web.a.hits", "old.b.hits", "web.c.hits;dc=eu", "web.a.load.short", "db1.rows", "other"];

    // Each bucket has five results for three series.
    let forwarded_count = if forwards_all { names.len() * 4 } else { 0 };
    let relay = CarbonRelayProcess::start_carbon_aggregator(&settings, &rules, rewrites);
    assert_agent_aggregates_like_relay(&relay, "carbon.conf", &shards, &names, forwarded_count + 5 * 3 * 2);
}

#[test]
fn an_agent_aggregates_like_carbon_aggregator() {
    assert_agent_aggregates_like_carbon(true);
}

#[test]
fn an_agent_forwards_only_results_without_forward_all() {
    assert_agent_aggregates_like_carbon(false);
}

#[test]
fn sums_outlast_an_outage_of_graphite_and_a_crash_of_the_agent() {
    let scratch = ScratchDir::new("aggregator");
    let http = TestPort::reserve();
    let port = TestPort::reserve();
    let sink = MockGraphite::standalone();

    let config = format!(
        r"listen type linemode {} proto tcp; cluster store forward {};
aggregate ^web\.[^.]+\.(hits)$ every 1 seconds expire after 10 seconds timestamp at start of bucket
    compute sum write to all.\1 send to store;
match ^web\. send to store stop;",
        port.address(),
        sink.address()
    );
    let output = run_convert(&scratch.write("relay.conf", &config), &[]);
    assert!(output.status.success(), "{}", stderr_text(&output));

    sink.proxy().go_offline();
    let mut agent = start_converted_agent(&String::from_utf8(output.stdout).unwrap(), &http, &scratch);

    let now = now_seconds();
    let hits: String = (1..=100)
        .map(|host| format!("web.h{host}.hits {host} {now}\n"))
        .collect();
    send_and_wait_for_close(port.address(), &hits);

    let spool = scratch.path().join("edge");
    poll_until(WAIT_TIMEOUT, "the sum in the spool", || {
        let export = run_packetboat(&["spool", "export", "--dir", spool.to_str().unwrap()]);
        let lines = String::from_utf8_lossy(&export.stdout);
        ok_if(lines.contains("all.hits 5050"), format!("{lines}{}", stderr_text(&export)))
    });

    agent.kill();
    sink.proxy().restore();
    agent.restart();

    poll_until(WAIT_TIMEOUT, "all points", || {
        ok_if(sink.ledger().confirmed_count() == 101, sink.ledger().line_count())
    });
    assert!(sink.ledger().has_metric("all.hits"));
    assert_eq!(sink.ledger().line_count(), 101);
}
