//! Correcting a clock that was ahead does not hide any problem. libfaketime sets only the agent's wall clock.

use std::time::Duration;

use tests::clients::load::plaintext;
use tests::packetboat::Packetboat;
use tests::points::Points;
use tests::ports::Port;
use tests::scratch::Scratch;
use tests::wait::{until, when};

const LIMIT: Duration = Duration::from_secs(60);
const TIMES: [&str; 5] = [
    "/links/0/since_ms",
    "/problems/0/since_ms",
    "/outages/0/began_ms",
    "/spool/links/0/oldest_ms",
    "/inputs/0/last_ms",
];

/// The age of the timestamp at a JSON `pointer` in the status.
fn age_seconds(status: &serde_json::Value, pointer: &str) -> Option<i64> {
    let now_ms = status["now_ms"].as_i64()?;
    let timestamp_ms = status.pointer(pointer)?.as_i64()?;
    Some((now_ms - timestamp_ms) / 1000)
}

/// Waits until the status shows one outage, and each timestamp in `pointers` is at least `min_seconds` old.
fn wait_for_ages(agent: &Packetboat, pointers: &[&str], min_seconds: i64) {
    until(LIMIT, &format!("the ages of {pointers:?}"), || {
        let status = agent.status();
        let ages: Vec<_> = pointers.iter().map(|pointer| age_seconds(&status, pointer)).collect();
        let are_plausible = ages.iter().all(|age| age.is_some_and(|age| (min_seconds..600).contains(&age)));
        when(are_plausible && status["outages"].as_array().unwrap().len() == 1, format!("{ages:?}"))
    });
}

#[test]
fn ages_go_on_when_the_clock_is_stepped() {
    let scratch = Scratch::new("stepped-clock");
    let ports: [Port; 3] = std::array::from_fn(|_| Port::free());
    let [graphite, http, dead_upstream] = ports.each_ref().map(Port::address);
    let text = format!(
        "mesh: test
self_metrics: off
agents:
  edge:
    listen: {{ graphite: '{graphite}', http: '{http}' }}
    spool: {{ dir: {}/edge }}
    forward: {{ name: graphite, to: 'graphite://{dead_upstream}' }}
",
        scratch.path().display()
    );

    let clock = scratch.path().join("clock");
    let set_clock = |offset| std::fs::rename(scratch.write("next", offset), &clock).unwrap();
    let wrapper = [
        "env",
        "LD_PRELOAD=/usr/$LIB/faketime/libfaketimeMT.so.1",
        "FAKETIME_DONT_FAKE_MONOTONIC=1",
        "FAKETIME_NO_CACHE=1",
        &format!("FAKETIME_TIMESTAMP_FILE={}", clock.display()),
    ];

    set_clock("+2h");
    let topology = scratch.write("topology.yaml", &text);
    let mut agent = Packetboat::start(&["agent", "edge"], &topology, http, &scratch, &wrapper);
    agent.ready();
    plaintext(graphite, &Points::new("a", 1, 1), 0..1).unwrap();
    wait_for_ages(&agent, &TIMES, 5);

    for (offset, hours) in [("+0", 0), ("+5h", 5)] {
        set_clock(offset);
        until(LIMIT, "the step", || {
            let seconds_ahead =
                agent.status()["now_ms"].as_i64().unwrap() / 1000 - tests::points::now_seconds();
            when((seconds_ahead - hours * 3600).abs() < 600, seconds_ahead)
        });
        wait_for_ages(&agent, &TIMES, 5);
    }

    assert!(agent.terminate(LIMIT).success());
    set_clock("+0");
    agent.restart();
    agent.ready();
    wait_for_ages(&agent, &[TIMES[0], TIMES[2], TIMES[3]], 1);
}
