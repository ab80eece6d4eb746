//! Correcting a clock that was ahead does not hide any problem or delivery. libfaketime sets only the agent's wall clock.

use std::time::Duration;

use tests::clients::load::send_plaintext;
use tests::deployment::{Deployment, forward_to_graphite};
use tests::mocks::graphite::MockGraphite;
use tests::packetboat::PacketboatProcess;
use tests::points::TestPoints;
use tests::ports::TestPort;
use tests::wait::{ok_if, poll_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const TIMESTAMP_POINTERS: [&str; 5] = [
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
fn wait_for_ages(agent: &PacketboatProcess, pointers: &[&str], min_seconds: i64) {
    poll_until(WAIT_TIMEOUT, &format!("the ages of {pointers:?}"), || {
        let status = agent.status();
        let ages: Vec<_> = pointers.iter().map(|pointer| age_seconds(&status, pointer)).collect();
        let are_plausible = ages
            .iter()
            .all(|age| age.is_some_and(|age| (min_seconds..600).contains(&age)));
        ok_if(are_plausible && status["outages"].as_array().unwrap().len() == 1, format!("{ages:?}"))
    });
}

#[test]
fn ages_go_on_when_the_clock_is_stepped() {
    let deployment = Deployment::new("stepped-clock", &["edge"]);
    let scratch = deployment.scratch();
    let graphite = deployment.node("edge").graphite_address();
    let dead_upstream = TestPort::reserve();
    let entry = deployment.http_only_entry("edge").listen("graphite", graphite);
    let forward = forward_to_graphite("graphite", dead_upstream.address());
    let topology = deployment.topology().custom_agent(&entry, &[&forward]).write();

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
    let mut agent = deployment.spawn_agent("edge", &topology, &wrapper);
    agent.wait_until_ready();
    send_plaintext(graphite, &TestPoints::new("a", 1, 1), 0..1).unwrap();
    wait_for_ages(&agent, &TIMESTAMP_POINTERS, 5);

    for (offset, hours) in [("+0", 0), ("+5h", 5)] {
        set_clock(offset);
        poll_until(WAIT_TIMEOUT, "the step", || {
            let seconds_ahead =
                agent.status()["now_ms"].as_i64().unwrap() / 1000 - tests::points::now_seconds();
            ok_if((seconds_ahead - hours * 3600).abs() < 600, seconds_ahead)
        });
        wait_for_ages(&agent, &TIMESTAMP_POINTERS, 5);
    }

    assert!(agent.terminate(WAIT_TIMEOUT).success());
    set_clock("+0");
    agent.restart();
    agent.wait_until_ready();
    wait_for_ages(&agent, &[TIMESTAMP_POINTERS[0], TIMESTAMP_POINTERS[2], TIMESTAMP_POINTERS[3]], 1);
}

#[test]
fn a_replay_finds_its_deliveries_after_a_boot_with_a_slow_clock() {
    let deployment = Deployment::new("slow-boot", &["edge"]);
    let sink = MockGraphite::standalone();
    let forward = format!("forward: {{ name: g, to: 'graphite://{}', hold: on }}", sink.address());
    let topology = deployment.topology().agent("edge", &[&forward]).write();

    let mut agent = deployment.start_agent("edge", &topology);
    let points = TestPoints::new("held", 10, 100);
    send_plaintext(deployment.node("edge").graphite_address(), &points, points.all()).unwrap();
    poll_until(WAIT_TIMEOUT, "the delivery", || {
        let held = agent.link_status("g")["held"].clone();
        ok_if(held["lines"] == 100, held)
    });
    agent.terminate(WAIT_TIMEOUT);
    sink.ledger().clear_points();

    let wrapper = [
        "env",
        "LD_PRELOAD=/usr/$LIB/faketime/libfaketimeMT.so.1",
        "FAKETIME_DONT_FAKE_MONOTONIC=1",
        "FAKETIME=-1h",
    ];
    let _agent = deployment.spawn_agent("edge", &topology, &wrapper);
    poll_until(WAIT_TIMEOUT, "the replay", || {
        let count = sink.ledger().distinct_count();
        ok_if(count == 100, count)
    });
}
