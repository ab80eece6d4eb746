//! A topology without `acks`, `encoding` or `hold` loses nothing, on real RabbitMQ and a carbon with a limited cache.

use std::ops::Range;

use tests::deployment::forward_to_graphite;
use tests::servers::carbon::CarbonCache;

use super::carbon::{count_unwritten_points, wait_for_restart_state, wait_until_written};
use super::*;

pub(super) const LIMITED_CACHE: &str = "MAX_CACHE_SIZE = 100000\nCARBON_METRIC_INTERVAL = 0\n";

/// Starts a carbon that keeps nearly everything in its cache, until its first restart.
fn carbon_with_slow_writes() -> CarbonCache {
    let carbon = CarbonCache::start_with(&format!("MAX_UPDATES_PER_SECOND = 1\n{LIMITED_CACHE}"));
    carbon.change_setting("MAX_UPDATES_PER_SECOND = 500");
    carbon
}

impl AckedMesh {
    pub(super) fn with_defaults(broker: &BrokerServer, carbon: &CarbonCache) -> Self {
        Self {
            link_keys: "",
            consumer_settings: CONSUMERS.map(|_| graphite_output(carbon.address())),
            points: TestPoints::new("acked", 100, 1_000_000),
            ..Self::new_stopped(broker)
        }
    }

    pub(super) fn check_modes(&self, expected: &str) -> Result<(), String> {
        let modes: Vec<_> = self
            .sites
            .iter()
            .map(|site| site.status()["acks"]["modes"]["eu"].clone())
            .collect();
        ok_if(modes.iter().all(|mode| mode == expected), json!(modes).to_string())
    }

    pub(super) fn wait_for_mode(&self, expected: &str) {
        poll_until(WAIT_TIMEOUT, expected, || self.check_modes(expected));
    }

    /// Publishes `count` points straight to the broker, one per message.
    pub(super) fn publish(&mut self, broker: &BrokerServer, count: usize) {
        let mut producer = broker.connect();
        for number in self.sent_count..self.sent_count + count {
            let line = self.points.lines(number..number + 1);
            producer.send(&self.queue, line.trim_end().as_bytes()).unwrap();
        }
        producer.disconnect().unwrap();
        self.sent_count += count;
    }

    fn consumer_total(&self, metric: &str) -> f64 {
        self.consumers
            .iter()
            .filter_map(|consumer| consumer.metrics().sum(metric))
            .sum()
    }

    fn wait_for_own_copies(&self, count: usize) {
        poll_until(WAIT_TIMEOUT, "the consumers' copies", || {
            let held = self.consumer_total("packetboat_held_metrics");
            ok_if(held == count as f64, held)
        });
    }

    /// Waits until the consumers have passed `count` points to carbon.
    fn wait_for_consumers_to_write(&self, count: usize) {
        poll_until(WAIT_TIMEOUT, "the delivery to carbon", || {
            let confirmed =
                |consumer: &PacketboatProcess| consumer.status()["links"][0]["confirmed_lines"].as_u64();
            let total: u64 = self.consumers.iter().filter_map(confirmed).sum();
            ok_if(total >= count as u64, total)
        });
    }

    pub(super) fn wait_for_whisper(&self, carbon: &CarbonCache) {
        wait_until_written(&[carbon], &self.points, 0..self.sent_count);
    }

    #[track_caller]
    pub(super) fn assert_nobody_is_paged(&self) {
        for node in self.sites.iter().chain(&self.consumers) {
            let problems = node.status()["problems"].clone();
            let is_critical = |problem: &Value| problem["severity"] == "critical";
            assert!(!problems.as_array().unwrap().iter().any(is_critical), "{problems}");
        }
    }
}

#[test]
fn a_crash_of_carbon_is_repaired_for_the_sites_and_for_a_script() {
    let broker = BrokerServer::shared(BrokerKind::RabbitMq);
    let mut carbon = carbon_with_slow_writes();
    let mut mesh = AckedMesh::with_defaults(&broker, &carbon).launch(&[]);
    mesh.wait_for_mode("end-to-end");

    mesh.send_and_wait_for_acks(5000);
    mesh.publish(&broker, 300);
    mesh.wait_for_own_copies(300);
    mesh.wait_for_consumers_to_write(mesh.sent_count);

    carbon.kill();
    mesh.restart_carbon_and_wait_for_replay(&mut carbon);
    assert!(lossy_text(&mesh.run_on_c1("outages").stdout).contains("replayed"));
    mesh.assert_no_loss_reported();
}

#[test]
#[cfg_attr(without = "debian13", ignore)]
fn messages_beyond_the_delivery_limit_of_a_quorum_queue_are_resent() {
    const DELIVERY_LIMIT: usize = 20;

    let mut broker = BrokerServer::start(BrokerKind::RabbitMq4);
    broker.rabbitmqctl(&["update_vhost_metadata", "/", "--default-queue-type", "quorum"]);
    let carbon = CarbonCache::start_with(LIMITED_CACHE);
    let mut mesh = AckedMesh::with_defaults(&broker, &carbon).launch(&[]);
    mesh.wait_for_mode("end-to-end");

    mesh.stop_consumers();
    mesh.send_to_each_site(1000);
    for site in &mesh.sites {
        wait_for_empty_backlog(site, "eu");
    }

    // A subscriber that crashes returns its messages. The sites' heartbeats keep the queue from running empty.
    for _ in 0..DELIVERY_LIMIT + 2 {
        let mut subscriber = broker.connect();
        subscriber.subscribe(&mesh.private_queue(), 1000).unwrap();
        subscriber.read_message().unwrap();
    }

    mesh.restart_consumers();
    mesh.wait_for_whisper(&carbon);
    assert!(mesh.resent_count() > 0.0);
}

#[test]
fn an_account_that_may_only_use_the_queue_survives_a_crash_of_carbon() {
    let mut broker = BrokerServer::start(BrokerKind::RabbitMq);
    broker.rabbitmqctl(&["set_permissions", LOGIN, "^acked", r"^(acked|amq\.default)", "^acked"]);
    let mut carbon = carbon_with_slow_writes();
    let mut mesh = AckedMesh::with_defaults(&broker, &carbon).launch(&[]);
    mesh.wait_for_mode("denied");
    check_problem_reported(&mesh.sites[0], "set_permissions").unwrap();

    mesh.send_and_wait_for_acks(3000);
    mesh.wait_for_own_copies(mesh.sent_count);
    mesh.wait_for_consumers_to_write(mesh.sent_count);

    carbon.kill();
    mesh.restart_carbon_and_wait_for_replay(&mut carbon);
    mesh.assert_nobody_is_paged();
    mesh.assert_no_loss_reported();

    let drain = run_packetboat(&["drain", "--dir", &mesh.file_path("us")]);
    assert!(drain.status.success(), "{drain:?}");
}

fn crash_carbon_and_wait_for_replay(
    writer: &PacketboatProcess,
    carbon: &mut CarbonCache,
    points: &TestPoints,
    numbers: Range<usize>,
) {
    poll_until(WAIT_TIMEOUT, "the delivery to carbon", || {
        let confirmed = writer.status()["links"][0]["confirmed_lines"].clone();
        ok_if(confirmed == numbers.len(), confirmed)
    });

    carbon.kill();
    assert!(count_unwritten_points(&[carbon], points, numbers.clone()) > 0, "carbon has lost nothing");
    carbon.restart();
    wait_until_written(&[carbon], points, numbers);
    wait_for_restart_state(writer, "replayed");
}

#[test]
fn a_crash_of_carbon_is_repaired_behind_a_direct_link() {
    let mut carbon = carbon_with_slow_writes();
    let deployment = Deployment::new("direct", &["edge"]);
    let edge = deployment.start_sole_agent("edge", &[&forward_to_graphite("graphite", carbon.address())]);

    let points = TestPoints::new("direct", 100, 2000);
    send_plaintext(deployment.node("edge").graphite_address(), &points, points.all()).unwrap();
    crash_carbon_and_wait_for_replay(&edge, &mut carbon, &points, points.all());
}

#[test]
fn a_crash_of_carbon_is_repaired_behind_a_consumer_of_an_agent() {
    let mut carbon = carbon_with_slow_writes();
    let deployment = Deployment::new("served", &["edge", "c1"]);
    let topology = deployment
        .topology()
        .agent("edge", &["serve: true"])
        .consumer("c1", "edge", &[&graphite_output(carbon.address())])
        .write();
    let _edge = deployment.start_agent("edge", &topology);
    let consumer = deployment.start_consumer("c1", &topology);

    let points = TestPoints::new("served", 100, 2000);
    send_plaintext(deployment.node("edge").graphite_address(), &points, points.all()).unwrap();
    crash_carbon_and_wait_for_replay(&consumer, &mut carbon, &points, points.all());
}

fn upgrade_a_running_mesh(upgrades_sites_first: bool) {
    let broker = BrokerServer::shared(BrokerKind::RabbitMq);
    let carbon = CarbonCache::start_with(LIMITED_CACHE);
    let mut mesh = AckedMesh::with_defaults(&broker, &carbon);
    let topology = mesh.write_topology("topology.yaml", &[]);

    let old_binary = programs::previous_release();
    mesh.consumers = [0, 1]
        .map(|number| mesh.start_consumer(number, &old_binary, &topology))
        .into();
    mesh.sites = SITES
        .map(|name| mesh.deployment.start_agent_binary(&old_binary, name, &topology))
        .into();

    for upgrades_sites in [upgrades_sites_first, !upgrades_sites_first] {
        for (number, site) in SITES.into_iter().enumerate() {
            mesh.send_to_each_site(500);
            if upgrades_sites {
                assert!(mesh.sites[number].terminate(WAIT_TIMEOUT).success());
                mesh.sites[number] = mesh.deployment.start_agent(site, &topology);
            } else {
                assert!(mesh.consumers[number].terminate(WAIT_TIMEOUT).success());
                mesh.consumers[number] = mesh.start_consumer(number, &binary_path(), &topology);
            }
        }
        mesh.send_to_each_site(500);
        mesh.wait_for_whisper(&carbon);

        if upgrades_sites && upgrades_sites_first {
            poll_until(WAIT_TIMEOUT, "the warning", || {
                check_problem_reported(&mesh.sites[0], "upgrade them")
            });
        }
    }

    mesh.wait_for_private_queue();
    let upgraded_ms = now_ms();
    for consumer in &mesh.consumers {
        poll_until(WAIT_TIMEOUT, "current watermarks", || {
            let watermarks = consumer.status()["complete"].clone();
            let has_passed = |watermark: &Value| watermark["until_ms"].as_i64() > Some(upgraded_ms);
            ok_if(watermarks.as_array().unwrap().iter().all(has_passed), watermarks)
        });
    }
    mesh.assert_no_loss_reported();

    // The manual rolls back the sites first. They resend what is left in the private queue.
    mesh.stop_consumers();
    mesh.fill_queue();
    for (number, site) in SITES.into_iter().enumerate() {
        assert!(mesh.sites[number].terminate(WAIT_TIMEOUT).success());
        mesh.sites[number] = mesh.deployment.start_agent_binary(&old_binary, site, &topology);
    }
    mesh.consumers = [0, 1]
        .map(|number| mesh.start_consumer(number, &old_binary, &topology))
        .into();
    mesh.wait_for_whisper(&carbon);
}

#[test]
#[cfg_attr(without = "released", ignore)]
fn a_mesh_of_the_previous_release_is_upgraded_with_the_sites_first() {
    upgrade_a_running_mesh(true);
}

#[test]
#[cfg_attr(without = "released", ignore)]
fn a_mesh_of_the_previous_release_is_upgraded_with_the_consumers_first() {
    upgrade_a_running_mesh(false);
}
