//! Real munin-nodes with unusual settings.

use std::fs;
use std::time::Duration;

use tests::deployment::all_inputs::OpenAgent;
use tests::scratch::Scratch;
use tests::servers::munin::MuninNode;
use tests::wait::{until, when};

const LIMIT: Duration = Duration::from_secs(60);

#[test]
fn a_plugin_with_an_update_rate_does_not_run_at_each_poll() {
    let scratch = Scratch::new("update-rate");
    let runs = scratch.path().join("runs");
    let daily = format!(
        "echo $1 >>{}; [ \"$1\" = config ] && echo update_rate 86400 || echo a.value 1",
        runs.display()
    );
    let plugins = [("daily".to_owned(), daily), ("usual".to_owned(), "echo a.value 1".to_owned())];

    let node = MuninNode::start("web1", &plugins);
    let agent = OpenAgent::start(scratch, &[&format!("poll: {{ munin: '{}', every: 10s }}", node.address())]);

    until(LIMIT, "three polls", || when(agent.stored().matches(".usual.").count() >= 3, agent.stored()));
    assert_eq!(agent.stored().matches(".daily.").count(), 1);
    assert_eq!(
        fs::read_to_string(runs).unwrap(),
        "config\nconfig\n\n",
        "munin-node itself asks once, at its start"
    );
}

#[test]
fn a_node_that_wants_tls_is_named_so() {
    let node = MuninNode::start_with("web1", &[], "tls enabled\n");
    let agent =
        OpenAgent::start(Scratch::new("munin-tls"), &[&format!("poll: {{ munin: '{}' }}", node.address())]);
    until(LIMIT, "the cause", || when(agent.problems().contains("it requires TLS"), agent.problems()));
}
