//! A backlog is compacted during an outage, and is delivered intact.

use std::time::Duration;

use tests::clients::load::send_plaintext;
use tests::deployment::single_agent::{AgentFixture, LINK};
use tests::packetboat::run_packetboat;
use tests::points::TestPoints;
use tests::wait::{ok_if, poll_until};

const TEST_TIMEOUT: Duration = Duration::from_secs(120);

#[test]
#[ignore = "slow; tests/run includes it"]
fn the_backlog_of_an_outage_shrinks_survives_a_kill_and_arrives_whole() {
    let fixture = AgentFixture::new("packing");
    let dir = fixture.spool_dir().display().to_string();
    let topology = fixture.write_topology(&format!("dir: {dir}"));
    fixture.sink.proxy().go_offline();
    let mut agent = fixture.start_agent(&topology);

    let points = TestPoints::new("packing", 2000, 100_000);
    send_plaintext(fixture.graphite_address(), &points, points.all()).unwrap();
    poll_until(TEST_TIMEOUT, "a backlog of a quarter of its size", || {
        let spool = &agent.status()["spool"];
        let accepted_bytes = spool["accepted"]["bytes"].as_i64();
        let backlog_bytes = spool["links"][0]["backlog"]["bytes"].as_i64();
        let is_compacted = match (backlog_bytes, accepted_bytes) {
            (Some(backlog), Some(accepted)) => backlog < accepted / 4,
            _ => false,
        };
        ok_if(is_compacted, spool.clone())
    });

    let run_spool_command =
        |action| String::from_utf8(run_packetboat(&["spool", action, "--dir", &dir]).stdout).unwrap();
    assert!(run_spool_command("export") == points.lines(points.all()));
    assert!(run_spool_command("verify").contains("no errors"));

    agent.kill();
    agent.restart();
    agent.wait_until_ready();
    assert_eq!(agent.backlog(LINK), 100_000);

    fixture.sink.proxy().restore();
    fixture.wait_for_empty_backlog(&agent);
    let ledger = fixture.sink.ledger();
    poll_until(TEST_TIMEOUT, "all metrics in Graphite", || {
        ok_if(ledger.distinct_count() == points.count(), ledger.distinct_count())
    });

    let comparison = ledger.compare(&points, points.all());
    assert_eq!((comparison.missing, comparison.altered, comparison.unexpected), (Vec::new(), Vec::new(), 0));
    assert_eq!(agent.link_status(LINK)["delivered"]["lines"], 100_000);

    assert!(agent.terminate(TEST_TIMEOUT).success());
    assert!(run_spool_command("verify").contains("no errors"));
}
