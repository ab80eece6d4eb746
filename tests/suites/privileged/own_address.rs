//! A link to a name that resolves to the agent's own listener is a loop, although the topology does not show it.

use std::process::Command;
use std::time::Duration;

use tests::deployment::Deployment;
use tests::packetboat::{binary_path, lossy_text};
use tests::wait::{ok_if, poll_until};

#[test]
fn the_check_fails_and_the_running_agent_reports_the_loop() {
    let deployment = Deployment::new("own-address", &["edge"]);
    let port = deployment.node("edge").graphite_address().port();
    let link = format!("forward: {{ name: out, to: 'graphite://graphite.example.net:{port}' }}");
    let topology = deployment.topology().agent("edge", &[&link]).write();

    let hosts = deployment
        .scratch()
        .write("hosts", "127.0.0.1 graphite.example.net\n");
    let script = r#"mount --bind "$0" /etc/hosts && exec "$@""#;
    let wrapper = ["unshare", "--mount", "sh", "-c", script, hosts.to_str().unwrap()];

    let mut command = Command::new(wrapper[0]);
    command.args(&wrapper[1..]).arg(binary_path());
    let check = command
        .args(["topology", "check", "--node", "edge"])
        .arg(&topology)
        .output()
        .unwrap();
    assert!(!check.status.success() && lossy_text(&check.stdout).contains("own listener"), "{check:?}");

    let mut agent = deployment.spawn_agent("edge", &topology, &wrapper);
    agent.wait_until_ready();
    poll_until(Duration::from_secs(60), "the report of the loop", || {
        let problem = agent.status()["problems"][0].clone();
        ok_if(problem["kind"] == "forwarding_loop" && problem["severity"] == "critical", problem)
    });
}
