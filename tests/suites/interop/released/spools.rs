//! Spools written by each released version open without data loss. `tests/fixtures/released/scene.py` defines their contents.

use std::process::Command;

use serde_json::Value;
use tests::deployment::node::wait_for_empty_backlog;
use tests::packetboat::run_packetboat;
use tests::wait::{ok_if, poll_until};

use super::mesh::{LIMIT, MixedVersionMesh};
use super::versions::{Version, at_once, commits, spools};

/// Metrics per prefix.
const LINES: usize = 100;
const TIMESTAMP: i64 = 1_700_000_000;

#[test]
fn a_released_spool_opens_whole_and_delivers_everything_once() {
    at_once(commits().into_iter().map(|commit| (commit.clone(), commit)), |commit| {
        let mesh = unpack(&commit);
        let before: Value = serde_json::from_str(&said(&mesh, "status.json")).unwrap();
        let topology = topology(&mesh);
        let hub = mesh.start("hub", &Version::today(), &topology);
        let edge = mesh.start("edge", &Version::today(), &topology);
        assert!(!edge.log().contains("corrupt"), "{}", edge.log());
        // `far` resends its batch, whose sequence number `edge` has already recorded.
        let far = mesh.start("far", &Version::today(), &topology);
        wait_for_empty_backlog(&far, "edge");
        assert_eq!(far.link_status("edge")["delivered"]["lines"], LINES);
        remembers(&before, &edge.status());
        let letter = |json: String| serde_json::from_str::<Value>(&json).unwrap();
        contains(
            &letter(mesh.spool("edge", "dead-letters --json")),
            &letter(said(&mesh, "dead-letters.json")),
        );

        let mut prefixes = vec!["far", "waiting", "aside"];
        mesh.spool("edge", "retry");
        if list(&before["spool"]["links"]).any(|link| link["held"]["lines"] == LINES) {
            mesh.spool("edge", "replay --link held --from 3650d --allow-loss");
            prefixes.push("held");
        }
        for (agent, link) in [(&edge, "down"), (&edge, "held"), (&edge, "aside"), (&hub, "graphite")] {
            wait_for_empty_backlog(agent, link);
        }
        arrive_once(&mesh, &prefixes);
        mesh.spool("edge", "verify");
        let audit = run_packetboat(&["audit", "-t", &mesh.dir("edge.yaml")]);
        assert!(audit.status.success(), "{audit:?}");
    });
}

/// The agent was killed while its link `down` was paused, and just after `held` had written to Graphite.
#[test]
fn the_state_files_of_a_release_keep_their_meaning() {
    at_once(["893710c4", "e9839893"].map(|commit| (commit.to_owned(), commit)), check_state_files);
}

fn check_state_files(commit: &str) {
    let mesh = unpack(commit);
    for file in mesh.deployment.path("state").read_dir().unwrap() {
        let file = file.unwrap();
        std::fs::rename(file.path(), mesh.deployment.path("edge").join(file.file_name())).unwrap();
    }

    let edge = mesh.start("edge", &Version::today(), &topology(&mesh));

    poll_until(LIMIT, "the pause and the crash in the status", || {
        let status = edge.status();
        let is_paused =
            list(&status["links"]).any(|link| link["name"] == "down" && link["state"] == "paused");
        let knows_crash = list(&status["database_restarts"]).any(|restart| restart["link"] == "held");
        ok_if(is_paused && knows_crash, status)
    });
    assert!(!edge.log().contains(".json"), "{}", edge.log());
}

#[test]
#[cfg_attr(without = "released", ignore)]
fn the_previous_release_delivers_the_backlog_after_a_rollback() {
    let mesh = unpack("e9839893");
    let topology = topology(&mesh);
    let mut edge = mesh.start(
        "edge",
        &Version::today(),
        &topology.replace(&mesh.sink.address().to_string(), "127.0.0.1:1"),
    );
    assert!(edge.terminate(LIMIT).success());

    let _edge = mesh.start("edge", &Version::previous(), &topology);

    arrive_once(&mesh, &["far", "waiting"]);
}

#[test]
fn commands_read_a_released_spool_before_an_agent_has_opened_it() {
    for commit in commits() {
        let mesh = unpack(&commit);
        assert_eq!(mesh.spool("edge", "export").lines().count(), 3 * LINES, "{commit}");
        assert!(mesh.spool("edge", "dead-letters").contains("dead.letter"), "{commit}");
        mesh.spool("edge", "status");
        mesh.spool("edge", "verify");
    }
}

/// The sender is restored from a copy of its spool, and compacts batches that the receiver already has (I23).
#[test]
#[cfg_attr(without = "released", ignore)]
fn a_batch_that_was_packed_meanwhile_is_a_duplicate_for_each_version() {
    const COUNT: usize = 20_000;
    let receivers = [Version::previous(), Version::today()];
    at_once(receivers.map(|version| (version.name.clone(), version)), |receiver| {
        let mesh = MixedVersionMesh::new(&["edge", "hub"]);
        let nodes = mesh.topology(&[("edge", &["forward: { to: hub }"]), ("hub", &[&mesh.to_graphite()])]);
        let topology = nodes + "self_metrics: off\n";
        let (file, copy) = (mesh.dir("edge/spool.db"), mesh.dir("copy.db"));
        let mut edge = mesh.start("edge", &Version::today(), &topology);
        let points = mesh.send("edge", "twice", COUNT);
        assert!(edge.terminate(LIMIT).success());
        std::fs::copy(&file, &copy).unwrap();
        let mut hub = mesh.start("hub", &receiver, &topology);
        edge.restart();
        mesh.arrive(&[points]);
        assert!(edge.terminate(LIMIT).success() && hub.terminate(LIMIT).success());

        std::fs::copy(&copy, &file).unwrap();
        let edge = mesh.start("edge", &Version::today(), &topology);
        poll_until(LIMIT, "a packed backlog", || {
            let bytes = edge.link_status("hub")["backlog"]["bytes"].as_i64();
            ok_if(
                bytes
                    < edge.status()["spool"]["accepted"]["bytes"]
                        .as_i64()
                        .map(|all| all / 2),
                format!("{bytes:?}"),
            )
        });
        let hub = mesh.start("hub", &receiver, &topology);
        wait_for_empty_backlog(&edge, "hub");
        assert_eq!(hub.status()["spool"]["accepted"]["lines"], COUNT);
    });
}

fn unpack(commit: &str) -> MixedVersionMesh {
    let mesh = MixedVersionMesh::new(&["far", "edge", "hub"]);
    let mut tar = Command::new("tar");
    tar.args(["--extract", "--no-same-owner", "--file"])
        .arg(spools(commit))
        .current_dir(mesh.deployment.scratch().path());
    assert!(tar.status().unwrap().success());
    mesh
}

/// Reads saved output of the released version.
fn said(mesh: &MixedVersionMesh, file: &str) -> String {
    std::fs::read_to_string(mesh.deployment.path(file)).unwrap()
}

/// The links have the same names as before, and all of them work now.
fn topology(mesh: &MixedVersionMesh) -> String {
    let to = format!("to: 'graphite://{}'", mesh.sink.address());
    let held = format!("{{ name: held, match: held.**, {to}, hold: {{ for: 3650d }} }}");
    let links =
        format!("forward: [{held}, {{ name: aside, match: aside.**, to: hub }}, {{ name: down, {to} }}]");
    mesh.topology(&[
        ("far", &["forward: { to: edge }"]),
        ("edge", &[&links]),
        ("hub", &[&mesh.to_graphite()]),
    ]) + "self_metrics: off\n"
}

/// Compares the counters, losses and outages in two `/status.json` responses.
fn remembers(before: &Value, now: &Value) {
    contains(&now["spool"]["accepted"], &before["spool"]["accepted"]);
    assert_eq!(list(&now["losses"]).count(), list(&before["losses"]).count(), "{now}");
    list(&now["losses"])
        .zip(list(&before["losses"]))
        .for_each(|(now, before)| contains(now, before));
    for outage in list(&before["outages"]) {
        let is_same = |other: &Value| ["link", "began_ms"].iter().all(|key| other[key] == outage[key]);
        assert!(list(&now["outages"]).any(is_same), "{outage} is not in {now}");
    }
}

/// Checks that an object still has the values that it had. It may have more keys now.
fn contains(now: &Value, before: &Value) {
    for (key, value) in before.as_object().unwrap() {
        assert_eq!(&now[key], value, "{key} of {before}");
    }
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn arrive_once(mesh: &MixedVersionMesh, prefixes: &[&str]) {
    let ledger = mesh.sink.ledger();
    poll_until(LIMIT, "all metrics in Graphite", || {
        ok_if(ledger.distinct_count() == prefixes.len() * LINES, ledger.distinct_count())
    });
    for name in prefixes
        .iter()
        .flat_map(|prefix| (0..LINES).map(move |number| format!("{prefix}.{number}")))
    {
        assert_eq!(ledger.arrival_count(&name, TIMESTAMP), 1, "{name}");
    }
}
