//! A ring replaces a link that has a backlog. The command that the status suggests routes each metric to its shards.

use std::fmt::Write as _;
use std::time::Duration;

use rustix::process::Signal;
use tests::deployment::node::NodeFixture;
use tests::packetboat::command;
use tests::points::now_seconds;
use tests::ports::Port;
use tests::scratch::Scratch;
use tests::servers::carbon::relay::{Shards, send};
use tests::wait::{until, when};

const LIMIT: Duration = Duration::from_secs(120);
const NAMES: usize = 1000;
const REPLICAS: usize = 2;
/// The values are random, so that this many fill the spool.
const ROUNDS: usize = 400;

/// Runs a command that must succeed, and returns its output.
fn run(words: &[&str]) -> String {
    let output = command(words);
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(output.status.success(), "{words:?}: {text}");
    text
}

/// One value of each name.
fn round(random: &mut fastrand::Rng) -> String {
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
    let scratch = Scratch::new("ring-move");
    let edge = NodeFixture::new("edge");
    let closed_port = Port::free();
    let topology = |size: &str, link: String| {
        let entry = edge.entry(&scratch, &[&format!("forward: {{ {link} }}")]);
        let entry = entry.replace("spool: { ", &format!("spool: {{ max_size: {size}, "));
        scratch.write("topology.yaml", &format!("mesh: m\nself_metrics: off\nagents:\n{entry}"))
    };

    let file = topology("64MiB", format!("name: graphite, to: 'graphite://{}'", closed_port.address()));
    let mut agent = edge.start(&file, &scratch);
    let mut random = fastrand::Rng::with_seed(1);
    send(edge.graphite(), &(0..ROUNDS).map(|_| round(&mut random)).collect::<String>());

    let shards = Shards::on(&[1, 2, 3, 4]);
    let ring = shards.addresses().iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    topology("16MiB", format!("graphite: {{ ring: [{ring}], replicas: {REPLICAS} }}"));
    agent.signal(Signal::HUP);

    let advice = until(LIMIT, "the advice", || {
        let problems = agent.status()["problems"].to_string();
        let advice = problems.split('`').find_map(|text| text.strip_prefix("packetboat spool move "));
        advice.map(|flags| format!("spool move {flags}")).ok_or(problems.clone())
    });

    let text = run(&advice.split(' ').collect::<Vec<_>>());
    assert!(
        text.contains("is low on space; the rest will move as the shards drain")
            && text.ends_with("done: 400,000 metrics\n"),
        "{text}"
    );
    let actual = shards.take(ROUNDS * NAMES * REPLICAS);

    send(edge.graphite(), &round(&mut random));
    let mut expected = shards.take(NAMES * REPLICAS);
    for shard_indices in expected.values_mut() {
        *shard_indices = shard_indices.iter().flat_map(|&shard| [shard; ROUNDS]).collect();
    }
    assert!(actual == expected, "each shard gets each of its metrics once");
    assert_eq!(
        agent.status()["spool"]["accepted"]["lines"],
        (ROUNDS + 1) * NAMES,
        "a replica does not count"
    );

    until(LIMIT, "the end of the problem", || {
        let problems = agent.status()["problems"].to_string();
        when(!problems.contains("spool move"), problems)
    });
    run(&["spool", "verify", "--dir", scratch.path().join("edge").to_str().unwrap()]);
    run(&["audit", "-t", file.to_str().unwrap()]);
}
