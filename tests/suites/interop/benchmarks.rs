//! Runs the benchmarks with a tiny workload, and checks that every result is reported.

use std::collections::BTreeMap;
use std::process::Command;

use serde_json::Value;

/// The directory that contains the scripts.
const TESTS_DIR: &str = env!("CARGO_MANIFEST_DIR");

#[test]
fn the_benchmark_reports_every_result() {
    let arguments = ["--runs", "1", "--scale", "0.002", "--json"];
    let output = Command::new(tests::packetboat::helper_path("bench"))
        .args(arguments)
        .output()
        .unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");

    let mut units_by_group: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let text = String::from_utf8(output.stdout).unwrap();
    let mut lines = text.lines().filter(|line| !line.is_empty());
    let machine: Value = serde_json::from_str(lines.next().unwrap()).unwrap();
    assert!(machine["machine"]["cores"].as_u64().unwrap() > 0, "{machine}");

    for line in lines {
        let result: Value = serde_json::from_str(line).unwrap();
        // Such a small workload may use less than one CPU tick. The cost is then zero, and cost ratios are undefined.
        assert!(
            result["median"].as_f64().is_some_and(|median| median >= 0.0) || line.contains("times"),
            "{line}"
        );

        let group = result["group"].as_str().unwrap().to_owned();
        units_by_group
            .entry(group)
            .or_default()
            .push(result["unit"].as_str().unwrap().to_owned());
    }

    let assert_reports = |group: &str, units: &[&str]| {
        let Some(reported_units) = units_by_group.get(group) else {
            panic!("{group} in {units_by_group:?}");
        };
        for unit in units {
            assert!(
                reported_units.iter().any(|reported_unit| reported_unit == unit),
                "{group}: {reported_units:?}"
            );
        }
    };

    let cost = ["CPU s/M lines", "lines/s", "peak RSS MiB"];
    assert_reports("a reader that only counts", &["lines/s"]);
    for group in [
        "plaintext in, link down",
        "STOMP in, 500 lines a message",
        "STOMP in, 1 line a message",
        "drain to an answering stub",
        "live, in to out",
    ] {
        assert_reports(group, &cost);
    }

    assert_reports("latency at 10,000 lines/s", &["p50 ms", "p99 ms", "% of a core"]);
    assert_reports("disk", &["B/line", "share of raw, tagged"]);
    for lines in [1, 2, 20] {
        let units = [
            "CPU s/M lines taken in",
            "CPU s/M lines drained",
            "s from start to first line",
            "lines/s drained",
            "peak RSS MiB, filling",
            "peak RSS MiB, draining",
        ];
        assert_reports(&format!("with a backlog of {lines} M lines"), &units);
    }

    for lines in [2, 20] {
        let units = ["CPU to take in a line", "CPU to drain a line", "drain rate"];
        let units = units.map(|unit| format!("{unit}, of the backlog before"));
        assert_reports(&format!("with a backlog of {lines} M lines"), &units.each_ref().map(String::as_str));
    }

    assert_reports("idle", &["% of a core", "RSS MiB"]);
    for connections in ["1 connection", "1000 connections"] {
        let group = format!("100,000 lines/s over {connections}");
        assert_reports(&group, &["CPU s/M lines", "rows/s", "rows/s, link down", "B/line on disk"]);
    }
    assert_reports("10,000 producers that come and go", &["% of a core"]);
    assert_reports("10,000 STOMP sessions that stay", &["RSS MiB"]);

    assert_reports(
        "drain agent to agent, zstd",
        &["lines/s", "peak RSS MiB, sender", "peak RSS MiB, receiver"],
    );
    assert_reports("drain to rabbitmq", &["lines/s", "CPU s/M lines"]);
    for lines in ["500 lines", "1 line"] {
        assert_reports(&format!("consumer of rabbitmq, {lines} a message"), &cost);
    }

    assert_reports("10,000 fresh lines/s beside a backlog of 6 M", &["p99 ms"]);
    assert_reports("fresh lines to rabbitmq after 20 s", &["p99 ms", "share of the link"]);
    assert_reports(
        "a receiver slows to a tenth and recovers",
        &["longest ms", "least drain rate, of the mean"],
    );
    for queue in ["queue with priorities", "plain queue"] {
        assert_reports(&format!("fresh lines to carbon, {queue}"), &["p99 ms"]);
    }
    assert_reports("WAN, 90 ms, 100 Mbit/s, a reset a minute", &["share of the line", "B/line on the wire"]);
}

/// Requires the current vmagent, like the `remote_write` tests.
#[test]
#[cfg_attr(without = "testing", ignore)]
fn ordinary_traffic_is_measured_beside_vmagent() {
    let mut bench = Command::new(format!("{TESTS_DIR}/bench"));
    bench.args(["everyday", "--only", "collectd:200", "--seconds", "10"]);
    let output = bench
        .env("PACKETBOAT_BINARY", tests::packetboat::binary_path())
        .output()
        .unwrap();

    let page = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(
        output.status.success() && page.contains("| bytes on the link, × vmagent | collectd, 200 |"),
        "{page}"
    );
}
