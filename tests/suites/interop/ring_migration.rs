//! A ring replaces a link that has a backlog. The command that the status suggests routes each metric to its shards.

use std::fmt::Write as _;
use std::time::Duration;

use rustix::process::Signal;
use tests::deployment::Deployment;
use tests::packetboat::run_packetboat;
use tests::points::now_seconds;
use tests::ports::TestPort;
use tests::servers::carbon::relay::{MockShards, send_and_wait_for_close};
use tests::wait::{ok_if, poll_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
const NAMES: usize = 1000;
const REPLICAS: usize = 2;
/// The values are random, so that this many fill the spool.
const ROUNDS: usize = 400;

/// Runs a command that must succeed, and returns its output.
fn run_successfully(words: &[&str]) -> String {
    let output = run_packetboat(words);
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(output.status.success(), "{words:?}: {text}");
    text
}

/// One value of each name.
fn random_lines(random: &mut fastrand::Rng) -> String {
    let mut lines = String::new();
    let now = now_seconds();
    for name in 0..NAMES {
        let value: String = (0..70).map(|_| random.digit(10)).collect();
        writeln!(lines, "servers.web{name}.load 0.{value} {now}").unwrap();
    }
    lines
}

/// The old link and the ring have the same name, and the backlog exceeds the new limit of the spool.
#[test]
fn the_advised_command_moves_a_full_spool_into_a_ring() {
    let deployment = Deployment::new("ring-move", &["edge"]);
    let edge = deployment.node("edge");
    let closed_port = TestPort::reserve();
    let topology = |size: &str, link: String| {
        let entry = deployment
            .agent_entry("edge")
            .spool_limits(&format!("max_size: {size}"));
        deployment
            .topology()
            .mesh("m")
            .custom_agent(&entry, &[&format!("forward: {{ {link} }}")])
            .write()
    };

    let file = topology("64MiB", format!("name: graphite, to: 'graphite://{}'", closed_port.address()));
    let mut agent = deployment.start_agent("edge", &file);
    let mut random = fastrand::Rng::with_seed(1);
    send_and_wait_for_close(
        edge.graphite_address(),
        &(0..ROUNDS).map(|_| random_lines(&mut random)).collect::<String>(),
    );

    let shards = MockShards::start(&[1, 2, 3, 4]);
    let ring = shards
        .addresses()
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(", ");
    // A correction would repeat the last line of each name at some point.
    topology("16MiB", format!("graphite: {{ ring: [{ring}], replicas: {REPLICAS} }}, replay_window: off"));
    agent.signal(Signal::HUP);

    let advice = poll_until(WAIT_TIMEOUT, "the advice", || {
        let problems = agent.status()["problems"].to_string();
        let advice = problems
            .split('`')
            .find_map(|text| text.strip_prefix("packetboat spool move "));
        advice
            .map(|flags| format!("spool move {flags}"))
            .ok_or(problems.clone())
    });

    let text = run_successfully(&advice.split(' ').collect::<Vec<_>>());
    assert!(
        text.contains("is low on space; the rest will move as the shards drain")
            && text.ends_with("done: 400,000 metrics\n"),
        "{text}"
    );
    let actual = shards.wait_for_placement(ROUNDS * NAMES * REPLICAS);

    send_and_wait_for_close(edge.graphite_address(), &random_lines(&mut random));
    let mut expected = shards.wait_for_placement(NAMES * REPLICAS);
    for shard_indices in expected.values_mut() {
        *shard_indices = shard_indices.iter().flat_map(|&shard| [shard; ROUNDS]).collect();
    }
    assert!(actual == expected, "each shard gets each of its metrics once");
    assert_eq!(
        agent.status()["spool"]["accepted"]["lines"],
        (ROUNDS + 1) * NAMES,
        "a replica does not count"
    );

    poll_until(WAIT_TIMEOUT, "the end of the problem", || {
        let problems = agent.status()["problems"].to_string();
        ok_if(!problems.contains("spool move"), problems)
    });
    run_successfully(&["spool", "verify", "--dir", deployment.path("edge").to_str().unwrap()]);
    run_successfully(&["audit", "-t", file.to_str().unwrap()]);
}
