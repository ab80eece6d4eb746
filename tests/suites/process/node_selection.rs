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
    let _a = deployment.start_agent("a", &topology);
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

    // In this file, `b` has the address at which `a` is running.
    let address = deployment.node("a").http_address();
    fs::write(
        &topology,
        format!("mesh: m\nagents: {{ b: {{ listen: {{ stomp: 127.0.0.1:1, http: '{address}' }} }} }}"),
    )
    .unwrap();
    let mistaken = run(&["status"], "b");
    assert!(lossy_text(&mistaken.stderr).contains("another program than b"), "{mistaken:?}");

    fs::write(
        &topology,
        format!("mesh: m\nagents: {{ b: {{ host: b.invalid, listen: {{ stomp: 127.0.0.1:1, http: '{address}' }} }} }}"),
    )
    .unwrap();
    let remote = run(&["status"], "b");
    assert!(lossy_text(&remote.stderr).contains("run the command on its host"), "{remote:?}");
}
