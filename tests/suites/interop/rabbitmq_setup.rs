//! Sets up RabbitMQ with the commands in the manual.

use std::time::Duration;

use tests::clients::load::plaintext;
use tests::deployment::node::NodeFixture;
use tests::mocks::graphite::Sink;
use tests::packetboat::{binary, command};
use tests::points::Points;
use tests::process::Process;
use tests::scratch::Scratch;
use tests::servers::broker::{self, Broker, Kind};
use tests::wait::{until, when};

use tests::manual::{Page, commands};

const LIMIT: Duration = Duration::from_secs(60);

#[test]
#[cfg_attr(without = "debian13", ignore)]
fn the_recipe_for_rabbitmq_works_on_debian_12_and_13() {
    let recipe = Page::of_manual("brokers.md").section("Set up RabbitMQ").blocks();
    // The second block is for RabbitMQ 4 only.
    for (kind, blocks) in [(Kind::RabbitMq, &recipe[..1]), (Kind::RabbitMq4, &recipe[..])] {
        let mut broker = Broker::start(kind);
        broker.control(&["delete_user", broker::LOGIN]);

        let command_lines =
            blocks.iter().flat_map(|block| commands(&block.text.replace("sea-mail", broker::PASSCODE)));
        for words in
            command_lines.filter(|words| words.first().is_some_and(|program| program == "rabbitmqctl"))
        {
            broker.control(&words[1..].iter().map(String::as_str).collect::<Vec<_>>());
        }

        carries_a_metric(&broker);
    }
}

fn carries_a_metric(broker: &Broker) {
    let scratch = Scratch::new("recipe");
    let edge = NodeFixture::new("edge");
    let sink = Sink::alone();

    let mq = broker::topology_entry("mq", broker.address(), &broker::passcode_file(&scratch));
    let agent = edge.entry(&scratch, &["forward: mq"]);
    let consumer = format!("consumers: {{ graphite: {{ from: mq, graphite: '{}' }} }}", sink.address());
    scratch.write(
        "topology.yaml",
        &format!("mesh: test\nbrokers:\n{mq}    acks: end-to-end\nagents:\n{agent}{consumer}\n"),
    );

    let _nodes = ["agent edge", "consumer graphite --dead-letters letters"].map(|node| {
        let mut command = Process::command(binary());
        command.args(node.split(' ')).args(["-t", "topology.yaml"]).current_dir(scratch.path());
        Process::spawn(node, &mut command, &scratch.path().join("nodes.log"))
    });

    let points = Points::new("recipe", 1, 1);
    until(LIMIT, "the agent", || plaintext(edge.graphite(), &points, points.all()));
    let missing = || sink.ledger().compare(&points, points.all()).missing.len();
    until(LIMIT, "the metric behind the broker", || when(missing() == 0, "it is missing"));

    // A drain succeeds only after the consumer's acknowledgement.
    let drain = command(&["drain", "--dir", &scratch.path().join("edge").display().to_string()]);
    assert!(drain.status.success(), "{drain:?}");
}
