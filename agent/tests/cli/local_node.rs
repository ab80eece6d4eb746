//! Tests of how commands find the spool of this host's node.

use std::fs;
use std::path::Path;
use std::process::Command;

use forwarder::Clock;
use spool::{Spool, SpoolConfig};

/// Creates a spool whose only link is named after `node`.
fn create_spool(dir: &Path, node: &str) {
    let config = SpoolConfig::with_one_link(dir, node, &format!("link-of-{node}"));
    drop(Spool::open(config, Clock::system().now()).unwrap());
}

#[test]
fn spool_commands_find_the_only_node_and_never_choose_between_two() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().display();
    let topology = dir.path().join("topology.yaml");
    let text = format!(
        "mesh: m
agents:
  sa: {{ host: sa, spool: {{ dir: {root}/site }} }}
  us: {{ host: us, spool: {{ dir: {root}/site }} }}
  dmz: {{ host: dmz, spool: {{ dir: {root}/dmz }} }}"
    );
    fs::write(&topology, text).unwrap();
    let check = |arguments: &str, code, expected: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_packetboat"));
        let output = command
            .arg("spool")
            .args(arguments.split(' '))
            .arg("-t")
            .arg(&topology)
            .output()
            .unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(output.status.code() == Some(code) && text.contains(expected), "{arguments}: {text}");
    };

    create_spool(&dir.path().join("edge"), "edge");
    check("discard --waiting", 1, "pass --dir");

    create_spool(&dir.path().join("site"), "us");
    check("status", 0, "link-of-us");
    check("discard --waiting", 0, "nothing to change");
    check("discard --waiting --node sa", 1, "belongs to us");

    create_spool(&dir.path().join("dmz"), "dmz");
    check("discard --waiting", 1, "one of dmz, us");
    check("status --node dmz", 0, "link-of-dmz");

    fs::write(&topology, format!("mesh: m\nagents: {{ sa: {{ spool: {{ dir: {root}/site }} }} }}")).unwrap();
    check("discard --waiting", 1, "belongs to us");

    fs::write(&topology, "mesh: [").unwrap();
    check("discard --waiting", 78, "pass --dir");
}
