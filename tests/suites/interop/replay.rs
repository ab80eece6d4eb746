//! A next hop loses metrics that it had confirmed, and a replay restores them (I10).

use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use tests::clients::load::send_plaintext;
use tests::deployment::Deployment;
use tests::deployment::node::wait_for_empty_backlog;
use tests::deployment::running_agent::{RunningAgent, SUBSCRIBER_LINK};
use tests::mocks::graphite::MockGraphite;
use tests::packetboat::{PacketboatProcess, run_packetboat};
use tests::points::TestPoints;
use tests::scratch::ScratchDir;
use tests::servers::carbon::CarbonCache;
use tests::wait::{ok_if, poll_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const POINTS: usize = 20_000;
const DAY_SECONDS: i64 = 24 * 3600;

/// Runs `packetboat spool` for the spool in `dir`. Returns whether it succeeded, and its output.
fn run_spool_command(dir: &Path, words: &[&str]) -> (bool, String) {
    let output = run_packetboat(&[&["spool"], words, &["--dir", &dir.display().to_string()]].concat());
    let text = if output.status.success() {
        output.stdout
    } else {
        output.stderr
    };
    (output.status.success(), String::from_utf8(text).unwrap())
}

/// Sends these points, and waits until carbon has written them and the agent holds `held` points.
fn deliver_points(
    edge: &RunningAgent,
    carbon: &CarbonCache,
    points: &TestPoints,
    numbers: Range<usize>,
    held: i64,
) {
    send_plaintext(edge.graphite_address(), points, numbers.clone()).unwrap();
    carbon.whisper().wait_for_points(points, numbers, WAIT_TIMEOUT);
    wait_for_link_counter(&edge.agent, "graphite", "held", held);
}

/// Waits until the link's `account` counter, such as `held`, equals `lines`.
fn wait_for_link_counter(agent: &PacketboatProcess, link: &str, account: &str, lines: i64) {
    poll_until(WAIT_TIMEOUT, &format!("{lines} lines in {account} of {link}"), || {
        let actual = agent.link_status(link)[account]["lines"].as_i64().unwrap();
        ok_if(actual == lines, actual)
    });
}

/// Waits until a whole second without a confirmation has ended, well after the last one. Returns its time of day in UTC.
///
/// `--to` includes the second that it names, so the current second would also select the deliveries of a quick replay.
fn wait_for_quiet_time(edge: &RunningAgent) -> String {
    let second = poll_until(WAIT_TIMEOUT, "three seconds without a confirmation", || {
        let now_ms = edge.agent.status()["now_ms"].as_i64().unwrap();
        let quiet_ms = now_ms - edge.agent.link_status("graphite")["confirmed_ms"].as_i64().unwrap();
        if quiet_ms > 3000 {
            Ok((now_ms / 1000 - 1) % DAY_SECONDS)
        } else {
            Err(quiet_ms)
        }
    });
    format!("{:02}:{:02}:{:02}", second / 3600, second / 60 % 60, second % 60)
}

/// Carbon's files are restored from a copy that lacks the second half of the points.
#[test]
fn a_replay_fills_the_gap_after_graphite_was_restored_from_a_copy() {
    let mut carbon = CarbonCache::start();
    let copy = ScratchDir::new("whisper");
    let forward = format!(
        "{{ name: graphite, to: \"graphite://{}\", hold: {{ for: 1h }}, replay_window: off }}",
        carbon.address()
    );
    let mut edge = RunningAgent::start(ScratchDir::new("replay"), "", &forward);

    let points = TestPoints::new("replay", 100, POINTS);
    let first_half = 0..POINTS / 2;
    let second_half = POINTS / 2..POINTS;
    deliver_points(&edge, &carbon, &points, first_half, 10_000);
    carbon.whisper().copy_to(copy.path());
    let from = wait_for_quiet_time(&edge);
    deliver_points(&edge, &carbon, &points, second_half.clone(), 20_000);
    let to = wait_for_quiet_time(&edge);

    carbon.stop();
    carbon.whisper().restore(copy.path());
    carbon.restart();
    assert_eq!(carbon.whisper().missing_points(&points, points.all()).len(), second_half.len());

    let replay = ["replay", "--from", &from, "--to", &to];
    let (_, plan) = run_spool_command(&edge.spool_dir(), &[&replay[..], &["--dry-run"]].concat());
    assert!(plan.starts_with("10,000 metrics in ") && plan.ends_with(" to be replayed\n"), "{plan}");
    assert_eq!(edge.agent.link_status("graphite")["held"]["lines"], 20_000, "a dry run sends nothing");

    assert_eq!(
        run_spool_command(&edge.spool_dir(), &replay),
        (true, format!("{plan}done: 10,000 metrics\n"))
    );

    // A queued replay survives a crash.
    edge.agent.kill();
    edge.agent.restart();
    edge.agent.wait_until_ready();
    carbon.whisper().wait_for_points(&points, points.all(), WAIT_TIMEOUT);
    edge.wait_for_empty_backlog();

    let (is_done, output) = run_spool_command(&edge.spool_dir(), &replay);
    assert!(is_done && output.starts_with("skipped 10,000 metrics"), "{output}");
    let (is_valid, errors) = run_spool_command(&edge.spool_dir(), &["verify"]);
    assert!(is_valid, "{errors}");
}

#[test]
fn without_hold_a_replay_says_how_to_turn_it_on() {
    let edge = RunningAgent::for_subscribers();
    let (is_done, error) = run_spool_command(&edge.spool_dir(), &["replay", "--from", "1h"]);
    assert!(!is_done && error.contains("`hold: { for: 24h }`"), "{error}");
}

#[test]
fn a_replay_that_ends_in_the_future_sends_nothing_twice() {
    let (edge, _sink) = start_with_100_held_metrics();
    let replay =
        || run_spool_command(&edge.spool_dir(), &["replay", "--from", "1h", "--to", "2999-01-01 00:00"]).1;
    assert!(replay().ends_with("done: 100 metrics\n"));
    wait_for_link_counter(&edge.agent, "graphite", "delivered", 200);

    let second_output = replay();
    assert!(second_output.starts_with("skipped 100 metrics"), "{second_output}");
}

#[test]
fn a_second_replay_reports_that_the_first_one_is_still_queued() {
    let (edge, sink) = start_with_100_held_metrics();
    sink.proxy().go_offline();
    let replay = || run_spool_command(&edge.spool_dir(), &["replay", "--from", "1h"]).1;
    assert!(replay().ends_with("done: 100 metrics\n"));

    let second_output = replay();
    assert!(second_output.starts_with("skipped 100 metrics"), "{second_output}");
}

/// An agent whose link holds 100 metrics.
fn start_with_100_held_metrics() -> (RunningAgent, MockGraphite) {
    let sink = MockGraphite::standalone();
    let forward = format!(
        "{{ name: graphite, to: 'graphite://{}', hold: {{ for: 1h }}, replay_window: off }}",
        sink.address()
    );
    let edge = RunningAgent::start(ScratchDir::new("replay"), "", &forward);
    send_plaintext(edge.graphite_address(), &TestPoints::new("held", 10, 100), 0..100).unwrap();
    wait_for_link_counter(&edge.agent, "graphite", "held", 100);
    (edge, sink)
}

/// The next agent remembers the sequence numbers of the batches that it accepted.
#[test]
fn an_agent_accepts_replayed_batches_again_and_no_other_misses_any() {
    let names = ["us", "hub", "archive"];
    let deployment = Deployment::new("replay-mesh", &names);
    let forward = "forward: [{ to: hub, hold: { for: 1h } }, { to: archive }]";
    let topology = deployment
        .topology()
        .with_self_metrics()
        .agent("us", &[forward])
        .agent("hub", &[])
        .agent("archive", &[])
        .write();
    let [us, hub, archive] = names.map(|name| deployment.start_agent(name, &topology));

    // Each series has one line, so no correction follows the replays.
    let points = TestPoints::new("again", 5_000, 5_000);
    send_plaintext(deployment.node("us").graphite_address(), &points, points.all()).unwrap();
    wait_for_link_counter(&us, "hub", "held", 5_000);
    wait_for_link_counter(&us, "archive", "delivered", 5_000);

    let dir = deployment.path("us");
    let replay =
        |extra_args: &[&str]| run_spool_command(&dir, &[&["replay", "--from", "1h"], extra_args].concat());
    assert!(replay(&[]).0);
    wait_for_link_counter(&hub, SUBSCRIBER_LINK, "backlog", 10_000);
    wait_for_link_counter(&us, "hub", "held", 5_000);

    let (is_done, second_output) = replay(&[]);
    assert!(
        is_done && second_output.starts_with("skipped 5,000 metrics") && second_output.contains("--again"),
        "{second_output}"
    );
    let (_, again) = replay(&["--again", "--dry-run"]);
    assert!(again.starts_with("5,000 metrics in "), "{again}");

    let filter_args =
        ["--link", "hub", "--match", "again.{host000*,host001*,host002*,host003*,host004*}.*", "--again"];
    let (_, output) = replay(&filter_args);
    assert!(output.ends_with("done: 50 metrics\n"), "{output}");
    wait_for_link_counter(&hub, SUBSCRIBER_LINK, "backlog", 10_050);
    wait_for_link_counter(&us, "hub", "held", 5_000);
    let (_, second_output) = replay(&filter_args[..4]);
    assert!(second_output.starts_with("skipped 50 metrics"), "{second_output}");

    for (agent, accepted) in [(&hub, 10_050), (&archive, 5_000)] {
        assert_eq!(agent.metrics().get("packetboat_missing_batches{origin=\"us\"}"), Some(0.0));
        assert_eq!(agent.status()["spool"]["accepted"]["lines"], accepted);
    }
}

/// The spool has space for the held metrics, but not for their copies as well.
#[test]
fn a_replay_over_two_links_waits_for_space_and_sends_everything() {
    let deployment = Deployment::new("replay-space", &["edge"]);
    let edge = deployment.node("edge");
    let sinks = [MockGraphite::standalone(), MockGraphite::standalone()];

    let link = |name, sink: &MockGraphite| {
        format!("{{ name: {name}, to: 'graphite://{}', hold: {{ for: 1h }} }}", sink.address())
    };
    let forward = format!("forward: [{}, {}]", link("a", &sinks[0]), link("b", &sinks[1]));
    let entry = deployment.agent_entry("edge").spool_limits("max_size: 16MiB");
    let topology = deployment.topology().custom_agent(&entry, &[&forward]).write();
    let agent = deployment.start_agent("edge", &topology);

    let points = TestPoints::bulky("replay", 1000, 2_000_000);
    let mut count = 0;
    while agent.status()["spool"]["used_bytes"].as_u64() < Some(8 << 20) {
        send_plaintext(edge.graphite_address(), &points, count..count + 5000).unwrap();
        count += 5000;
    }
    for link in ["a", "b"] {
        wait_for_empty_backlog(&agent, link);
    }

    for sink in &sinks {
        sink.ledger().clear_points();
    }
    sinks[0].proxy().throttle(4 << 20);
    let (is_done, output) = run_spool_command(&deployment.path("edge"), &["replay", "--from", "1h"]);
    assert!(is_done, "{output}");

    for link in ["a", "b"] {
        wait_for_empty_backlog(&agent, link);
    }
    assert_eq!(sinks.each_ref().map(|sink| sink.ledger().distinct_count()), [count; 2]);
}

#[test]
fn a_drain_waits_for_the_replay_that_a_restart_has_just_requested() {
    let sink = MockGraphite::standalone();
    let forward = format!("{{ name: g, to: 'graphite://{}', hold: {{ for: 1h }} }}", sink.address());
    let mut edge = RunningAgent::start(ScratchDir::new("replay"), "", &forward);
    send_plaintext(edge.graphite_address(), &TestPoints::new("held", 10, 100), 0..100).unwrap();
    wait_for_link_counter(&edge.agent, "g", "held", 100);

    edge.agent.terminate(WAIT_TIMEOUT);
    sink.ledger().clear_points();
    edge.agent.restart();
    edge.agent.wait_until_ready();

    let drain = run_packetboat(&["drain", "--dir", &edge.spool_dir().display().to_string()]);
    assert!(drain.status.success(), "{drain:?}");
    assert_eq!(sink.ledger().distinct_count(), 100);
}
