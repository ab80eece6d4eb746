//! A node diagnoses its own problems, suggests remedies, and keeps a history of link outages.

use std::fs::File;
use std::io::Write as _;
use std::net::TcpStream;
use std::time::Duration;

use serde_json::Value;
use tests::clients::load::send_plaintext;
use tests::deployment::single_agent::{AgentFixture, LINK};
use tests::packetboat::{PacketboatProcess, run_packetboat};
use tests::points::TestPoints;
use tests::wait::{ok_if, poll_until};

/// Longer than both the stall detection time and the maximum reconnect backoff.
const TEST_TIMEOUT: Duration = Duration::from_secs(120);

/// Waits for a problem whose subject and text start with these prefixes.
fn wait_for_problem(agent: &PacketboatProcess, subject: &str, text: &str) -> Value {
    poll_until(TEST_TIMEOUT, &format!("{subject}: {text}"), || {
        let status = agent.status();
        let starts_with =
            |value: &Value, prefix: &str| value.as_str().is_some_and(|value| value.starts_with(prefix));

        let problems = status["problems"].as_array().cloned().unwrap_or_default();
        for problem in problems {
            if starts_with(&problem["subject"], subject) && starts_with(&problem["text"], text) {
                return Ok(problem);
            }
        }
        Err(status["problems"].clone())
    })
}

/// Waits until the latest outage is in `state` and its timestamp field `field` is set.
fn wait_for_outage(agent: &PacketboatProcess, state: &str, field: &str) -> Value {
    poll_until(TEST_TIMEOUT, &format!("an outage, {state}, with {field}"), || {
        let latest = agent.status()["outages"][0].clone();
        if latest["state"] == state && latest[field].is_i64() {
            Ok(latest)
        } else {
            Err(latest)
        }
    })
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_cut_link_is_named_with_a_remedy_and_its_outage_survives_a_restart() {
    let fixture = AgentFixture::new("cut");
    let topology = fixture.write_topology(&format!("dir: {}", fixture.spool_dir().display()));
    let mut agent = fixture.start_agent(&topology);
    let points = TestPoints::new("cut", 10, 1000);
    send_plaintext(fixture.graphite_address(), &points, 0..100).unwrap();
    fixture.wait_for_empty_backlog(&agent);

    fixture.sink.proxy().go_offline();
    send_plaintext(fixture.graphite_address(), &points, 100..1000).unwrap();

    // The first 100 metrics are waiting for their replay.
    let subject = format!("link {LINK}");
    let link_problem = wait_for_problem(&agent, &subject, "down for ");
    assert!(
        link_problem["text"]
            .as_str()
            .unwrap()
            .ends_with("; 900 metrics waiting, and a replay of 100 metrics"),
        "{link_problem}"
    );
    let remedy = link_problem["remedy"].as_str().unwrap();
    assert!(remedy.contains("Connection refused") && remedy.contains("systemctl status"), "{link_problem}");

    let open_outage = wait_for_outage(&agent, "down", "began_ms");
    assert_eq!(open_outage["link"], LINK);
    assert_eq!(open_outage["waited_lines"], 900);

    agent.kill();
    agent.restart();
    agent.wait_until_ready();
    let problem_after_restart = wait_for_problem(&agent, &subject, "down for ");
    assert_eq!(
        problem_after_restart["since_ms"], open_outage["began_ms"],
        "the restart does not begin a new outage"
    );

    fixture.sink.proxy().restore();
    fixture.wait_for_empty_backlog(&agent);
    let closed_outage = wait_for_outage(&agent, "down", "drained_ms");
    assert_eq!(closed_outage["began_ms"], open_outage["began_ms"]);

    assert!(agent.terminate(TEST_TIMEOUT).success());
    let output = run_packetboat(&["outages", "--dir", &fixture.spool_dir().display().to_string()]);
    let output = String::from_utf8(output.stdout).unwrap();
    let row = output
        .lines()
        .find(|line| line.contains(&format!("link {LINK} of ")))
        .unwrap_or_else(|| panic!("{output}"));
    assert!(row.contains(" 900 metrics") && row.contains("was down"), "{output}");
    assert!(output.contains("Packetboat dropped no metrics"), "{output}");
}

#[test]
#[ignore = "waits for real timeouts; tests/run includes it"]
fn a_link_that_swallows_everything_is_named_with_a_remedy() {
    let fixture = AgentFixture::new("swallowed");
    let topology = fixture.write_topology(&format!("dir: {}", fixture.spool_dir().display()));
    let mut agent = fixture.start_agent(&topology);
    let points = TestPoints::new("swallowed", 10, 1000);
    send_plaintext(fixture.graphite_address(), &points, 0..100).unwrap();
    fixture.wait_for_empty_backlog(&agent);

    fixture.sink.proxy().stall();
    send_plaintext(fixture.graphite_address(), &points, 100..1000).unwrap();

    let stall_problem = wait_for_problem(&agent, &format!("link {LINK}"), "stalled for ");
    assert!(
        stall_problem["remedy"]
            .as_str()
            .unwrap()
            .contains("Carbon may be hung"),
        "{stall_problem}"
    );
    wait_for_outage(&agent, "stalled", "began_ms");

    fixture.sink.proxy().restore();
    fixture.wait_for_empty_backlog(&agent);
    wait_for_outage(&agent, "stalled", "drained_ms");
    assert!(agent.terminate(TEST_TIMEOUT).success());
}

#[test]
fn clients_that_send_garbage_are_named() {
    let fixture = AgentFixture::new("named");
    let topology = fixture.write_topology(&format!("dir: {}", fixture.spool_dir().display()));
    let mut agent = fixture.start_agent(&topology);

    TcpStream::connect(fixture.graphite_address())
        .unwrap()
        .write_all(b"this is not a metric\n")
        .unwrap();
    let client_problem = wait_for_problem(&agent, "client 127.0.0.1", "sending invalid lines: 1 rejected");
    assert!(
        client_problem["remedy"]
            .as_str()
            .unwrap()
            .contains("packetboat spool dead-letters --dir "),
        "{client_problem}"
    );

    TcpStream::connect(fixture.stomp_address())
        .unwrap()
        .write_all(b"GET / HTTP/1.1\r\n\r\n\0")
        .unwrap();
    wait_for_problem(&agent, "client 127.0.0.1", "sessions failing: 1 rejected");
    assert!(agent.terminate(TEST_TIMEOUT).success());
}

#[test]
fn the_downtime_of_a_killed_agent_is_recorded() {
    let fixture = AgentFixture::new("downtime");
    let topology = fixture.write_topology(&format!("dir: {}", fixture.spool_dir().display()));
    let mut agent = fixture.start_agent(&topology);
    let heartbeat =
        poll_until(TEST_TIMEOUT, "a heartbeat", || File::open(fixture.spool_dir().join("heartbeat")));
    assert_eq!(agent.status()["downtimes"], serde_json::json!([]));

    agent.kill();
    let killed_at = heartbeat.metadata().unwrap().modified().unwrap();
    heartbeat
        .set_modified(killed_at - Duration::from_secs(6 * 3600))
        .unwrap();
    agent.restart();
    agent.wait_until_ready();
    assert!(agent.terminate(TEST_TIMEOUT).success());

    let output = run_packetboat(&["outages", "--dir", &fixture.spool_dir().display().to_string()]);
    let output = String::from_utf8(output.stdout).unwrap();
    assert!(output.contains("was not running"), "{output}");
    assert_eq!(incident_durations(&fixture), [6 * 60], "{output}");
}

/// The duration of each incident in the spool, rounded to minutes.
fn incident_durations(fixture: &AgentFixture) -> Vec<i64> {
    let output = run_packetboat(&["outages", "--json", "--dir", fixture.spool_dir().to_str().unwrap()]);
    let lines = serde_json::Deserializer::from_slice(&output.stdout).into_iter::<serde_json::Value>();
    let duration =
        |incident: &serde_json::Value| Some(incident["last_ms"].as_i64()? - incident["first_ms"].as_i64()?);
    lines
        .filter_map(|line| duration(&line.unwrap()["incident"]))
        .map(|ms| (ms + 30_000) / 60_000)
        .collect()
}

#[test]
fn unreadable_state_files_are_kept_and_what_they_covered_is_unverified() {
    let fixture = AgentFixture::new("unreadable");
    let topology = fixture.write_topology(&format!("dir: {}", fixture.spool_dir().display()));
    let mut agent = fixture.start_agent(&topology);
    let points = TestPoints::new("unreadable", 100, 100);
    send_plaintext(fixture.graphite_address(), &points, points.all()).unwrap();
    fixture.wait_for_empty_backlog(&agent);
    assert!(agent.terminate(TEST_TIMEOUT).success());

    let file_names = ["restarts.json", "marks.json"];
    for name in file_names {
        std::fs::write(fixture.spool_dir().join(name), "{ damaged").unwrap();
    }

    let output = run_packetboat(&["outages", "--dir", fixture.spool_dir().to_str().unwrap()]);
    let warnings = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && file_names.iter().all(|name| warnings.contains(name)), "{output:?}");

    // The second start reads the files that the first one has written.
    for _ in 0..2 {
        let mut agent = fixture.start_agent(&topology);
        wait_for_problem(&agent, "database ", "may have lost metrics");
        poll_until(TEST_TIMEOUT, "the unverified range and the replay", || {
            let ranges = agent.status()["unverified"].clone();
            let replayed = fixture.sink.ledger().compare(&points, points.all()).duplicates;
            ok_if(
                ranges[0]["reason"] == "state_unreadable" && replayed >= points.count() as u64,
                format!("{ranges}, {replayed} replayed"),
            )
        });
        assert!(agent.status()["spool_created_ms"].is_i64());
        assert!(agent.terminate(TEST_TIMEOUT).success());
    }

    for name in file_names {
        let kept_file = fixture.spool_dir().join(format!("{name}.corrupt"));
        assert_eq!(std::fs::read_to_string(kept_file).unwrap(), "{ damaged");
    }
}
