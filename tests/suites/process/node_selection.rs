//! `--node` selects one of several nodes for the commands that read a status.

use std::fs;
use std::time::Duration;

use serde_json::Value;
use tests::deployment::Deployment;
use tests::packetboat::{lossy_text, run_packetboat};

const TEST_TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn status_outages_and_support_read_the_named_node_and_no_other() {
    let deployment = Deployment::new("node-selection", &["a", "b"]);
    let topology = deployment.topology().agent("a", &[]).agent("b", &[]).write();
    let a = deployment.start_agent("a", &topology);
    let mut b = deployment.start_agent("b", &topology);

    let file = topology.to_str().unwrap();
    let run = |words: &[&str], node| run_packetboat(&[words, &["-t", file, "--node", node]].concat());

    for name in ["a", "b"] {
        let status: Value = serde_json::from_slice(&run(&["status", "--json"], name).stdout).unwrap();
        assert_eq!(status["name"], name);
    }

    let bundle = deployment.path("support.txt");
    assert!(
        run(&["support", "-o", bundle.to_str().unwrap()], "b")
            .status
            .success()
    );
    assert!(fs::read_to_string(bundle).unwrap().contains(r#""name": "b""#));

    let unknown = run(&["outages"], "nobody");
    assert!(!unknown.status.success() && lossy_text(&unknown.stderr).contains("nobody"), "{unknown:?}");

    assert!(b.terminate(TEST_TIMEOUT).success());
    assert_eq!(run(&["status", "--check"], "b").status.code(), Some(2));
    assert!(run(&["outages"], "b").status.success(), "the history is on disk");

    let address = deployment.node("a").http_address();
    let write_topology = |mesh: &str, name: &str, keys: &str| {
        let agent = format!("{name}: {{ {keys} listen: {{ stomp: 127.0.0.1:1, http: '{address}' }} }}");
        fs::write(&topology, format!("mesh: {mesh}\nagents: {{ {agent} }}")).unwrap();
    };
    let mesh = a.status()["mesh"].as_str().unwrap().to_owned();

    // The spool is out of reach, and the host has an alias.
    write_topology(&mesh, "a", "host: alias.invalid,");
    assert!(run(&["status"], "a").status.success());

    for (mesh, name) in [(&*mesh, "b"), ("another", "a")] {
        write_topology(mesh, name, "");
        let mistaken = run(&["status", "--check"], name);
        assert!(lossy_text(&mistaken.stdout).contains("UNKNOWN - another program"), "{mistaken:?}");
    }

    write_topology(&mesh, "b", "host: b.invalid,");
    let remote = run(&["status"], "b");
    assert!(lossy_text(&remote.stderr).contains("run the command as root on its host"), "{remote:?}");
}
