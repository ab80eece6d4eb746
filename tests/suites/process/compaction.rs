//! A backlog is compacted during an outage, and is delivered intact.

use std::time::Duration;

use tests::clients::load::plaintext;
use tests::deployment::single_agent::{AgentFixture, LINK};
use tests::packetboat::command;
use tests::points::Points;
use tests::wait::{until, when};

const LIMIT: Duration = Duration::from_secs(120);

#[test]
fn the_backlog_of_an_outage_shrinks_survives_a_kill_and_arrives_whole() {
    let fixture = AgentFixture::new("packing");
    let dir = fixture.spool().display().to_string();
    let topology = fixture.topology(&format!("dir: {dir}"));
    fixture.sink.proxy().leave();
    let mut agent = fixture.agent(&topology);

    let points = Points::new("packing", 2000, 100_000);
    plaintext(fixture.graphite(), &points, points.all()).unwrap();
    until(LIMIT, "a backlog of a quarter of its size", || {
        let spool = &agent.status()["spool"];
        let accepted_bytes = spool["accepted"]["bytes"].as_i64();
        let backlog_bytes = spool["links"][0]["backlog"]["bytes"].as_i64();
        let is_compacted = match (backlog_bytes, accepted_bytes) {
            (Some(backlog), Some(accepted)) => backlog < accepted / 4,
            _ => false,
        };
        when(is_compacted, spool.clone())
    });

    let run_spool_command =
        |action| String::from_utf8(command(&["spool", action, "--dir", &dir]).stdout).unwrap();
    assert!(run_spool_command("export") == points.lines(points.all()));
    assert!(run_spool_command("verify").contains("no errors"));

    agent.kill();
    agent.restart();
    agent.ready();
    assert_eq!(agent.backlog(LINK), 100_000);

    fixture.sink.proxy().restore();
    fixture.drained(&agent);
    let ledger = fixture.sink.ledger();
    until(LIMIT, "all metrics in Graphite", || when(ledger.distinct() == points.count(), ledger.distinct()));

    let comparison = ledger.compare(&points, points.all());
    assert_eq!((comparison.missing, comparison.altered, comparison.strangers), (Vec::new(), Vec::new(), 0));
    assert_eq!(agent.link_status(LINK)["delivered"]["lines"], 100_000);

    assert!(agent.terminate(LIMIT).success());
    assert!(run_spool_command("verify").contains("no errors"));
}
