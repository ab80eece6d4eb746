//! Links without any optional key move between the named and the private queue, and whisper ends with exact values.

use tests::deployment::forward_to_graphite;
use tests::process::ChildProcess;
use tests::servers::broker::PASSCODE;
use tests::servers::carbon::CarbonCache;
use topology::model::reply_queue_name;

use super::defaults::LIMITED_CACHE;
use super::*;

impl AckedMesh {
    /// Starts the original Ruby consumer. A binary message would kill it.
    fn start_ruby_consumer(&self, broker: &BrokerServer, carbon: &CarbonCache) -> ChildProcess {
        let mut command = ChildProcess::command("ruby");
        command
            .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/clients/stomp/consumer.rb"))
            .args(["127.0.0.1", &broker.address().port().to_string(), &self.queue, LOGIN, PASSCODE])
            .args(["127.0.0.1", &carbon.address().port().to_string()]);
        ChildProcess::spawn("the Ruby consumer", &mut command, &self.deployment.path("ruby.log"))
    }

    fn check_node(&self, node: &str) -> String {
        let topology = self.file_path("topology.yaml");
        lossy_text(&run_packetboat(&["topology", "check", &topology, "--node", node]).stdout)
    }
}

/// Takes `count` messages with metrics from `queue`, as a subscriber with automatic acknowledgements does.
fn steal_messages(mesh: &mut AckedMesh, broker: &BrokerServer, queue: &str, count: usize) {
    let mut stranger = broker.connect();
    stranger.subscribe(queue, 1000).unwrap();

    let mut stolen_count = 0;
    while stolen_count < count {
        mesh.send_to_each_site(10);
        let message = stranger.read_message().unwrap();
        stranger.ack(&message).unwrap();
        stolen_count += usize::from(message.header("packetboat-count").is_some());
    }
}

fn survives_strangers_purges_and_denials(kind: BrokerKind) {
    let mut broker = BrokerServer::start(kind);
    if kind == BrokerKind::RabbitMq4 {
        broker.rabbitmqctl(&["update_vhost_metadata", "/", "--default-queue-type", "quorum"]);
    }
    let carbon = CarbonCache::start_with(LIMITED_CACHE);
    let mut mesh = AckedMesh::with_defaults(&broker, &carbon).launch(&[]);
    mesh.wait_for_private_queue();
    for node in ["us", "c1"] {
        assert!(mesh.check_node(node).contains("this node can use it"), "{}", mesh.check_node(node));
    }

    let private_queue = mesh.private_queue();
    steal_messages(&mut mesh, &broker, &private_queue, 10);
    mesh.wait_for_all_acks();
    mesh.wait_for_whisper(&carbon);

    // A site that restarts while the consumers are away stays on the private queue.
    mesh.stop_consumers();
    mesh.sites[0].kill();
    mesh.sites[0].restart();
    mesh.sites[0].wait_until_ready();
    mesh.fill_queue();
    broker.purge_queue(&mesh.queue);
    broker.purge_queue(&private_queue);
    mesh.restart_consumers();
    mesh.wait_for_all_acks();
    mesh.wait_for_whisper(&carbon);
    mesh.assert_no_loss_reported();

    // These are the grants in a bundle of 0.7.0.
    let mut queues = vec![mesh.queue.clone()];
    queues.extend(SITES.map(|site| reply_queue_name(&mesh.name(), site)));
    mesh.stop_consumers();
    mesh.send_to_each_site(500);
    broker.allow_only_queues(&queues);
    mesh.restart_consumers();
    mesh.wait_for_mode("denied");
    mesh.wait_for_whisper(&carbon);
    let check = mesh.check_node("us");
    assert!(check.contains("FAULT  data queue"), "{check}");
    assert_eq!(check.contains("broker.xml"), kind == BrokerKind::Artemis, "{check}");
    poll_until(WAIT_TIMEOUT, "the refusal", || check_problem_reported(&mesh.consumers[0], "private queue"));

    broker.allow_only_queues(&queues[..1]);
    mesh.send_to_each_site(500);
    mesh.wait_for_whisper(&carbon);
    assert!(!mesh.check_node("us").contains("FAULT  data queue"), "{}", mesh.check_node("us"));
}

#[test]
fn on_rabbitmq() {
    survives_strangers_purges_and_denials(BrokerKind::RabbitMq);
}

#[test]
#[cfg_attr(without = "debian13", ignore)]
fn on_rabbitmq_4() {
    survives_strangers_purges_and_denials(BrokerKind::RabbitMq4);
}

#[test]
fn on_activemq() {
    survives_strangers_purges_and_denials(BrokerKind::ActiveMq);
}

#[test]
#[cfg_attr(without = "artemis", ignore)]
fn on_artemis() {
    survives_strangers_purges_and_denials(BrokerKind::Artemis);
}

#[test]
fn the_ruby_consumer_gets_only_text_before_and_beside_ours() {
    let broker = BrokerServer::shared(BrokerKind::RabbitMq);
    let carbon = CarbonCache::start_with(LIMITED_CACHE);
    let mut mesh = AckedMesh::with_defaults(&broker, &carbon);
    let mut ruby = mesh.start_ruby_consumer(&broker, &carbon);
    let topology = mesh.write_topology("topology.yaml", &[]);
    mesh.sites = SITES.map(|name| mesh.deployment.start_agent(name, &topology)).into();

    mesh.send_to_each_site(10_000);
    mesh.wait_for_whisper(&carbon);

    mesh.consumers = [0, 1]
        .map(|number| mesh.start_consumer(number, &binary_path(), &topology))
        .into();
    mesh.wait_under_load("the move", |mesh| mesh.check_modes("end-to-end"));

    mesh.sites[0].kill();
    mesh.sites[0].restart();
    mesh.sites[0].wait_until_ready();
    mesh.send_to_each_site(1000);
    mesh.publish(&broker, 300);
    mesh.wait_for_whisper(&carbon);
    mesh.wait_for_all_acks();

    assert!(ruby.exit_status().is_none());
    assert_eq!(mesh.resent_count(), 0.0);
    mesh.assert_nobody_is_paged();
}

#[test]
fn without_our_consumers_the_metrics_wait_until_the_topology_has_none() {
    let broker = BrokerServer::shared(BrokerKind::RabbitMq);
    let carbon = CarbonCache::start_with(LIMITED_CACHE);
    let mut mesh = AckedMesh::with_defaults(&broker, &carbon).launch(&[]);
    mesh.wait_for_private_queue();

    mesh.stop_consumers();
    let mut ruby = mesh.start_ruby_consumer(&broker, &carbon);
    mesh.send_to_each_site(2000);
    poll_until(WAIT_TIMEOUT, "both remedies", || {
        check_problem_reported(&mesh.sites[0], "start a consumer, or remove the consumers")
    });

    let topology = std::fs::read_to_string(mesh.file_path("topology.yaml")).unwrap();
    mesh.edit_topology(&topology[topology.find("consumers:").unwrap()..], "");
    mesh.wait_for_whisper(&carbon);
    assert!(ruby.exit_status().is_none());
}

#[test]
fn a_replay_repairs_a_purge_from_before_the_first_reply() {
    let mut broker = BrokerServer::start(BrokerKind::RabbitMq);
    let carbon = CarbonCache::start_with(LIMITED_CACHE);
    let mut mesh = AckedMesh::with_defaults(&broker, &carbon);
    let topology = mesh.write_topology("topology.yaml", &[]);
    mesh.sites = SITES.map(|name| mesh.deployment.start_agent(name, &topology)).into();

    mesh.send_to_each_site(1000);
    mesh.wait_for_all_acks();
    broker.purge_queue(&mesh.queue);

    mesh.consumers = [0, 1]
        .map(|number| mesh.start_consumer(number, &binary_path(), &topology))
        .into();
    poll_until(WAIT_TIMEOUT, "the report", || {
        let reports: Vec<_> = mesh
            .consumers
            .iter()
            .map(|node| node.status()["unverified"].clone())
            .collect();
        ok_if(reports.iter().any(|ranges| *ranges != json!([])), json!(reports))
    });

    let replay = mesh.run_on_c1("replay --from 1h");
    assert!(replay.status.success(), "{replay:?}");
    mesh.wait_for_whisper(&carbon);
}

#[test]
fn a_subscription_to_another_queue_does_not_move_a_link_back() {
    let broker = BrokerServer::shared(BrokerKind::RabbitMq);
    let graphite = MockGraphite::standalone();
    let (queue, other_queue) = (unique_queue("collected"), unique_queue("other"));
    let deployment = Deployment::new("two-queues", &["us", "hub"]);
    let collect = format!("collect: [{{ from: eu }}, {{ from: eu, name: other, queue: {other_queue} }}]");
    let topology = deployment
        .topology()
        .mesh(&queue[1..].replace(['/', '.'], "-"))
        .queue(&queue)
        .broker("eu", broker.address(), &[])
        .agent("us", &[&format!("forward: {{ to: eu, queue: {queue} }}"), "serve: true"])
        .agent("hub", &[&collect, &forward_to_graphite("graphite", graphite.address())])
        .to_yaml();
    let topology = deployment
        .scratch()
        .write("topology.yaml", &format!("{topology}queues: [{other_queue}]\n"));
    let [hub, us] = ["hub", "us"].map(|name| deployment.start_agent(name, &topology));

    // This spans several keepalives of the idle subscription.
    let until_ms = now_ms() + 35_000;
    poll_until(WAIT_TIMEOUT, "a later watermark", || {
        let watermarks = hub.status()["complete"].clone();
        let has_passed = |watermark: &Value| {
            watermark["origin"] == "us" && watermark["until_ms"].as_i64() > Some(until_ms)
        };
        ok_if(watermarks.as_array().unwrap().iter().any(has_passed), watermarks)
    });
    assert_eq!(us.log().matches("moving to the").count(), 1, "{}", us.log());
}

#[test]
fn the_check_stops_a_consumer_that_may_reply_but_not_read_the_private_queue() {
    let mut broker = BrokerServer::start(BrokerKind::RabbitMq);
    let mesh = AckedMesh::new_stopped(&broker);
    broker.rabbitmqctl(&["add_user", "reader", PASSCODE]);
    broker.rabbitmqctl(&["set_permissions", "reader", "^acked", r"^amq\.default$", "^acked"]);

    let file = mesh.write_topology("topology.yaml", &[]);
    let passcode_file = mesh.deployment.scratch().write("reader.passcode", PASSCODE);
    let login = format!("from: eu, login: reader, passcode_file: {}", passcode_file.display());
    let topology = std::fs::read_to_string(&file).unwrap();
    std::fs::write(&file, topology.replace("from: eu", &login)).unwrap();

    let output = mesh.check_node("c1");
    assert!(output.contains("FAULT  data queue") && output.contains("set_permissions"), "{output}");
}
