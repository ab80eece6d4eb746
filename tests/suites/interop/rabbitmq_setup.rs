//! Sets up RabbitMQ with the commands in the manual.

use std::time::Duration;

use tests::clients::load::send_plaintext;
use tests::deployment::Deployment;
use tests::manual::{ManualPage, parse_shell_script};
use tests::mocks::graphite::MockGraphite;
use tests::packetboat::{binary_path, run_packetboat};
use tests::points::TestPoints;
use tests::process::ChildProcess;
use tests::servers::broker::{self, BrokerKind, BrokerServer};
use tests::wait::{ok_if, poll_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

#[test]
#[cfg_attr(without = "debian13", ignore)]
fn the_recipe_for_rabbitmq_works_on_debian_12_and_13() {
    let recipe = ManualPage::from_docs("reference/brokers.md")
        .section("Set up RabbitMQ")
        .code_blocks();
    // The second block is for RabbitMQ 4 only.
    for (kind, blocks) in [(BrokerKind::RabbitMq, &recipe[..1]), (BrokerKind::RabbitMq4, &recipe[..])] {
        let mut broker = BrokerServer::start(kind);
        broker.rabbitmqctl(&["delete_user", broker::LOGIN]);

        let command_lines = blocks
            .iter()
            .flat_map(|block| parse_shell_script(&block.text.replace("sea-mail", broker::PASSCODE)));
        for words in
            command_lines.filter(|words| words.first().is_some_and(|program| program == "rabbitmqctl"))
        {
            broker.rabbitmqctl(&words[1..].iter().map(String::as_str).collect::<Vec<_>>());
        }

        assert_delivers_a_metric(&broker);
    }
}

fn assert_delivers_a_metric(broker: &BrokerServer) {
    let deployment = Deployment::new("recipe", &["edge"]);
    let edge = deployment.node("edge");
    let sink = MockGraphite::standalone();

    // Unlike the builder's consumers, this one has no `listen` setting.
    let consumer = format!("consumers: {{ graphite: {{ from: mq, graphite: '{}' }} }}", sink.address());
    deployment
        .topology()
        .with_self_metrics()
        .broker("mq", broker.address(), &["acks: end-to-end"])
        .agent("edge", &["forward: mq"])
        .setting(&consumer)
        .write();

    let _nodes = ["agent edge", "consumer graphite --dead-letters letters"].map(|node| {
        let mut command = ChildProcess::command(binary_path());
        command
            .args(node.split(' '))
            .args(["-t", "topology.yaml"])
            .current_dir(deployment.scratch().path());
        ChildProcess::spawn(node, &mut command, &deployment.path("nodes.log"))
    });

    let points = TestPoints::new("recipe", 1, 1);
    poll_until(WAIT_TIMEOUT, "the agent", || send_plaintext(edge.graphite_address(), &points, points.all()));
    let missing = || sink.ledger().compare(&points, points.all()).missing.len();
    poll_until(WAIT_TIMEOUT, "the metric behind the broker", || ok_if(missing() == 0, "it is missing"));

    // A drain succeeds only after the consumer's acknowledgement.
    let drain = run_packetboat(&["drain", "--dir", &deployment.path("edge").display().to_string()]);
    assert!(drain.status.success(), "{drain:?}");
}
