//! Real munin-nodes with unusual settings.

use std::fs;
use std::time::Duration;

use tests::deployment::all_inputs::AllInputsAgent;
use tests::scratch::ScratchDir;
use tests::servers::munin::MuninNodeServer;
use tests::wait::{ok_if, poll_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn a_plugin_with_an_update_rate_does_not_run_at_each_poll() {
    let scratch = ScratchDir::new("update-rate");
    let runs = scratch.path().join("runs");
    let daily = format!(
        "echo $1 >>{}; [ \"$1\" = config ] && echo update_rate 86400 || echo a.value 1",
        runs.display()
    );
    let plugins = [("daily".to_owned(), daily), ("usual".to_owned(), "echo a.value 1".to_owned())];

    let node = MuninNodeServer::start("web1", &plugins);
    let agent =
        AllInputsAgent::start(scratch, &[&format!("poll: {{ munin: '{}', every: 10s }}", node.address())]);

    poll_until(WAIT_TIMEOUT, "three polls", || {
        ok_if(agent.stored_lines().matches(".usual.").count() >= 3, agent.stored_lines())
    });
    assert_eq!(agent.stored_lines().matches(".daily.").count(), 1);
    assert_eq!(
        fs::read_to_string(runs).unwrap(),
        "config\nconfig\n\n",
        "munin-node itself asks once, at its start"
    );
}

#[test]
fn a_node_that_wants_tls_is_named_so() {
    let node = MuninNodeServer::start_with("web1", &[], "tls enabled\n");
    let agent = AllInputsAgent::start(
        ScratchDir::new("munin-tls"),
        &[&format!("poll: {{ munin: '{}' }}", node.address())],
    );
    poll_until(WAIT_TIMEOUT, "the cause", || {
        ok_if(agent.problems_text().contains("it requires TLS"), agent.problems_text())
    });
}

/// The first plugin has delivered its values when the last one blocks.
#[test]
fn an_interrupted_poll_leaves_nothing() {
    let scratch = ScratchDir::new("interrupted");
    let [hold, reached] = ["hold", "reached"].map(|name| scratch.path().join(name));
    let many_values = "seq 6000 | sed 's/.*/a_field_with_a_rather_long_name_&.value 1/'".to_owned();
    let blocking = format!(
        "[ \"$1\" = config ] && exec echo a.label a; touch {reached}; while [ -e {hold} ]; do sleep 0.1; done; echo a.value 1",
        hold = hold.display(),
        reached = reached.display()
    );
    let plugins = [("a_many".to_owned(), many_values), ("z_last".to_owned(), blocking)];
    let node = MuninNodeServer::start_with("web1", &plugins, "timeout 600\n");

    fs::write(&hold, "").unwrap();
    let mut agent =
        AllInputsAgent::start(scratch, &[&format!("poll: {{ munin: '{}', every: 1h }}", node.address())]);
    for is_killed in [false, true] {
        poll_until(WAIT_TIMEOUT, "the last plugin", || fs::remove_file(&reached));
        if is_killed {
            agent.process.kill();
        } else {
            assert!(agent.process.terminate(WAIT_TIMEOUT).success());
        }
        assert!(!agent.stored_lines().contains("servers."));

        agent.process.restart();
        agent.process.wait_until_ready();
    }

    fs::remove_file(&hold).unwrap();
    poll_until(WAIT_TIMEOUT, "a poll", || ok_if(agent.stored_lines().contains("servers."), "no lines"));
    assert_eq!(agent.stored_lines().matches("servers.").count() % 6001, 0);
}
