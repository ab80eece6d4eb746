//! With end-to-end acknowledgements, a broker can lose its messages without losing a metric (I31). Two sites are 100 ms
//! away from a real broker, and two consumers write to one Graphite.

mod carbon;
mod catch_up;
mod corrections;
mod defaults;
mod queues;
mod recipes;
mod undelivered;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use forwarder::Clock;
use serde_json::{Value, json};
use tests::clients::load::send_plaintext;
use tests::deployment::node::{NodeFixture, wait_for_empty_backlog};
use tests::deployment::{Deployment, graphite_output};
use tests::faults::proxy::FaultProxy;
use tests::manual::ManualPage;
use tests::mocks::graphite::MockGraphite;
use tests::packetboat::{PacketboatProcess, binary_path, lossy_text, run_packetboat};
use tests::points::TestPoints;
use tests::ports::TestPort;
use tests::programs;
use tests::scratch::ScratchDir;
use tests::servers::broker::{BrokerKind, BrokerServer, LOGIN, unique_queue};
use tests::wait::{ok_if, poll_until, poll_with_interval};
use topology::model::private_queue_name;

const WAIT_TIMEOUT: Duration = Duration::from_secs(240);
const END_TO_END_ACKS_SETTING: &str = "acks: end-to-end";
const SITES: [&str; 2] = ["us", "asia"];
const CONSUMERS: [&str; 2] = ["c1", "c2"];

fn now_ms() -> i64 {
    Clock::system().now_ms()
}

/// Two sites and two consumers that share a broker. Fields are dropped in order, so the processes exit first.
struct AckedMesh {
    sites: Vec<PacketboatProcess>,
    consumers: Vec<PacketboatProcess>,
    broker_proxy: FaultProxy,
    graphite: MockGraphite,
    /// The topology keys of each consumer. By default, they write to `graphite`.
    consumer_settings: [String; 2],
    /// Further keys of the sites' links.
    link_keys: &'static str,
    queue: String,
    points: TestPoints,
    /// The number of points that have a receipt.
    sent_count: usize,
    deployment: Deployment,
}

impl AckedMesh {
    /// Starts all nodes. `settings` are added to the broker's entry in the topology.
    fn start(broker: &BrokerServer, settings: &[&str]) -> Self {
        Self::new_stopped(broker).launch(settings)
    }

    fn new_stopped(broker: &BrokerServer) -> Self {
        let graphite = MockGraphite::standalone();
        Self {
            sites: Vec::new(),
            consumers: Vec::new(),
            broker_proxy: FaultProxy::new(broker.address()),
            consumer_settings: CONSUMERS.map(|_| graphite_output(graphite.address())),
            graphite,
            link_keys: "encoding: columnar",
            queue: unique_queue("acked"),
            points: TestPoints::new("acked", 1000, 1_000_000),
            sent_count: 0,
            deployment: Deployment::new("end-to-end", &[SITES, CONSUMERS].concat()),
        }
    }

    fn launch(mut self, settings: &[&str]) -> Self {
        self.broker_proxy.set_delay(Duration::from_millis(50));
        let topology = self.write_topology("topology.yaml", settings);
        self.consumers = (0..2)
            .map(|number| self.start_consumer(number, &binary_path(), &topology))
            .collect();
        self.sites = SITES
            .iter()
            .map(|name| self.deployment.start_agent(name, &topology))
            .collect();
        self
    }

    /// The reply queues are named after the mesh, and the broker may be shared.
    fn name(&self) -> String {
        self.queue[1..].replace(['/', '.'], "-")
    }

    fn private_queue(&self) -> String {
        private_queue_name(&self.name(), &self.queue)
    }

    fn wait_for_private_queue(&self) {
        for site in &self.sites {
            poll_until(WAIT_TIMEOUT, "the move to the private queue", || {
                let acks = site.status()["acks"].clone();
                ok_if(acks["private_links"] == json!(["eu"]), acks)
            });
        }
    }

    fn write_topology(&self, file: &str, settings: &[&str]) -> PathBuf {
        let mut topology = self
            .deployment
            .topology()
            .mesh(&self.name())
            .queue(&self.queue)
            .broker("eu", self.broker_proxy.address(), settings);

        for name in SITES {
            topology = topology.agent(name, &[&format!("forward: {{ to: eu, {} }}", self.link_keys)]);
        }
        for (name, settings) in CONSUMERS.iter().zip(&self.consumer_settings) {
            topology = topology.consumer(name, "eu", &[settings]);
        }

        topology.write_as(file)
    }

    fn file_path(&self, name: &str) -> String {
        self.deployment.path(name).display().to_string()
    }

    fn start_consumer(&self, number: usize, binary: &Path, topology: &Path) -> PacketboatProcess {
        self.deployment
            .start_consumer_binary(binary, CONSUMERS[number], topology)
    }

    fn reload_sites(&mut self, settings: &[&str]) {
        self.write_topology("topology.yaml", settings);
        for site in &mut self.sites {
            site.reload(WAIT_TIMEOUT);
        }
    }

    /// Sends `count` points to each site.
    fn send_to_each_site(&mut self, count: usize) {
        for name in SITES {
            let site = self.deployment.node(name);
            send_plaintext(site.graphite_address(), &self.points, self.sent_count..self.sent_count + count)
                .unwrap();
            self.sent_count += count;
        }
    }

    /// Waits for a condition while the sites keep accepting points.
    #[track_caller]
    fn wait_under_load(&mut self, description: &str, probe: impl Fn(&Self) -> Result<(), String>) {
        poll_with_interval(Duration::from_millis(500), WAIT_TIMEOUT, description, || {
            self.send_to_each_site(50);
            probe(self)
        });
    }

    fn stop_consumers(&mut self) {
        for consumer in &mut self.consumers {
            assert!(consumer.terminate(WAIT_TIMEOUT).success());
        }
    }

    fn restart_consumers(&mut self) {
        for consumer in &mut self.consumers {
            consumer.restart();
        }
        for consumer in &mut self.consumers {
            consumer.wait_until_healthy();
        }
    }

    /// Sends 20,000 points while there are no consumers. Returns how many of them are certainly in the queue.
    fn fill_queue(&mut self) -> f64 {
        self.send_to_each_site(10_000);

        for site in &self.sites {
            poll_until(WAIT_TIMEOUT, "a full window", || {
                let status = site.status();
                let is_drained = site.backlog("eu") == 0;
                let is_paced = status["acks"]["paced_links"] == json!(["eu"]);
                ok_if(is_drained || is_paced, status["acks"].to_string())
            });
        }

        self.sites
            .iter()
            .map(|site| site.metrics().sum("packetboat_unacknowledged_metrics").unwrap())
            .sum()
    }

    /// Waits until the consumers have acknowledged everything.
    fn wait_for_all_acks(&self) {
        for site in &self.sites {
            poll_until(WAIT_TIMEOUT, "all acknowledgements", || {
                let link = site.link_status("eu");
                let undelivered =
                    [&link["backlog"]["lines"], &link["unacknowledged"]["lines"], &link["evicted_lines"]];
                ok_if(undelivered.iter().all(|lines| lines.as_i64().unwrap_or(0) == 0), link.to_string())
            });
        }
    }

    /// Replaces `old` with `new` in the topology, and reloads the sites.
    fn edit_topology(&mut self, old: &str, new: &str) {
        let text = std::fs::read_to_string(self.file_path("topology.yaml")).unwrap();
        assert!(text.contains(old), "{text}");
        self.deployment
            .scratch()
            .write("topology.yaml", &text.replace(old, new));

        for site in &mut self.sites {
            site.reload(WAIT_TIMEOUT);
        }
    }

    /// Waits until every consumer's watermarks have passed the present, and checks that they are not early.
    #[track_caller]
    fn wait_for_watermarks(&mut self) {
        let start_ms = now_ms();
        let sent_count = self.sent_count;

        self.wait_under_load("complete watermarks", |mesh| {
            let mut watermarks = Vec::new();
            for consumer in &mesh.consumers {
                watermarks.extend_from_slice(consumer.status()["complete"].as_array().unwrap());
            }

            let have_passed = watermarks.iter().all(|watermark| {
                watermark["until_ms"]
                    .as_i64()
                    .is_some_and(|until_ms| until_ms > start_ms)
            });
            ok_if(watermarks.len() >= 2 && have_passed, json!(watermarks).to_string())
        });

        assert_eq!(
            self.graphite
                .ledger()
                .compare(&self.points, 0..sent_count)
                .missing
                .len(),
            0
        );
    }

    /// Waits until Graphite has all points so far.
    #[track_caller]
    fn wait_for_delivery(&mut self) {
        let sent = self.sent_count;
        self.wait_under_load("all points", |mesh| {
            let missing = mesh.graphite.ledger().compare(&mesh.points, 0..sent).missing.len();
            ok_if(missing == 0, format!("{missing} missing"))
        });
    }

    fn resent_count(&self) -> f64 {
        self.sites
            .iter()
            .filter_map(|site| site.metrics().sum("packetboat_resent_metrics_total"))
            .sum()
    }

    fn duplicate_count(&self) -> u64 {
        self.graphite
            .ledger()
            .compare(&self.points, 0..self.sent_count)
            .duplicates
    }

    #[track_caller]
    fn assert_no_loss_reported(&self) {
        for status in self
            .sites
            .iter()
            .chain(&self.consumers)
            .map(PacketboatProcess::status)
        {
            assert_eq!([&status["losses"], &status["unverified"]], [&json!([]); 2], "{}", status["name"]);
        }
    }
}

fn check_problem_reported(node: &PacketboatProcess, expected_text: &str) -> Result<(), String> {
    let problems = node.status()["problems"].to_string();
    ok_if(problems.contains(expected_text), problems)
}

fn survives_a_purge_an_expiry_and_an_empty_disk(kind: BrokerKind) {
    let mut broker = BrokerServer::start(kind);
    if kind == BrokerKind::RabbitMq4 {
        broker.rabbitmqctl(&["update_vhost_metadata", "/", "--default-queue-type", "quorum"]);
    }

    // The replays after each stop of the consumers would be slow, and could hide a missing resend.
    let mut mesh = AckedMesh::new_stopped(&broker);
    for settings in &mut mesh.consumer_settings {
        *settings += ", replay_window: off";
    }
    let mut mesh = mesh.launch(&[END_TO_END_ACKS_SETTING]);
    mesh.wait_for_watermarks();
    assert_eq!((mesh.resent_count(), mesh.duplicate_count()), (0.0, 0));

    mesh.wait_for_all_acks();
    mesh.stop_consumers();
    let purged_count = mesh.fill_queue();
    broker.purge_queue(&mesh.private_queue());

    mesh.sites[0].kill();
    mesh.sites[0].restart();
    mesh.sites[0].wait_until_ready();
    mesh.restart_consumers();
    mesh.wait_for_delivery();
    let resent = mesh.resent_count();
    assert!(resent >= purged_count.max(1000.0), "{resent} of {purged_count}");

    // RabbitMQ takes a duration, and the other brokers a time.
    mesh.wait_for_all_acks();
    mesh.stop_consumers();
    mesh.reload_sites(&[END_TO_END_ACKS_SETTING, "headers: { send: { expiration: 0, expires: 1 } }"]);
    let expired_count = mesh.fill_queue();

    mesh.reload_sites(&[END_TO_END_ACKS_SETTING]);
    mesh.restart_consumers();
    mesh.wait_for_delivery();
    assert!(mesh.resent_count() >= resent + expired_count.max(1000.0), "{}", mesh.resent_count());

    // One consumer loses its disk too.
    mesh.stop_consumers();
    mesh.fill_queue();
    broker.kill();
    broker.wipe_data();
    std::fs::remove_dir_all(mesh.file_path("c2")).unwrap();

    mesh.restart_consumers();
    broker.restart();
    mesh.wait_for_delivery();
    mesh.wait_for_watermarks();
    mesh.assert_no_loss_reported();

    let drain = run_packetboat(&["drain", "--dir", &mesh.file_path("us")]);
    assert!(lossy_text(&drain.stdout).contains("safe to shut down"), "{drain:?}");
    assert_eq!(mesh.sites[0].metrics().sum("packetboat_unacknowledged_metrics"), Some(0.0));
}

#[test]
fn rabbitmq_loses_nothing() {
    survives_a_purge_an_expiry_and_an_empty_disk(BrokerKind::RabbitMq);
}

#[test]
#[cfg_attr(without = "debian13", ignore)]
fn rabbitmq_4_loses_nothing() {
    survives_a_purge_an_expiry_and_an_empty_disk(BrokerKind::RabbitMq4);
}

#[test]
fn activemq_loses_nothing() {
    survives_a_purge_an_expiry_and_an_empty_disk(BrokerKind::ActiveMq);
}

#[test]
#[cfg_attr(without = "artemis", ignore)]
fn artemis_loses_nothing() {
    survives_a_purge_an_expiry_and_an_empty_disk(BrokerKind::Artemis);
}

#[test]
fn a_missing_permission_is_named_with_its_fix_and_blocks_no_metric() {
    let mut broker = BrokerServer::start(BrokerKind::RabbitMq);
    broker.rabbitmqctl(&["set_permissions", LOGIN, "^acked", r"^(acked|amq\.default)", "^acked"]);
    let mut mesh = AckedMesh::start(&broker, &[END_TO_END_ACKS_SETTING]);

    let topology = mesh.file_path("topology.yaml");
    let check = |node| lossy_text(&run_packetboat(&["topology", "check", &topology, "--node", node]).stdout);
    assert!(
        check("us").contains("FAULT  reply queue") && check("us").contains("set_permissions"),
        "{}",
        check("us")
    );
    mesh.wait_under_load("the warning", |mesh| {
        check_problem_reported(&mesh.sites[0], "cannot receive acknowledgements")
    });
    mesh.wait_for_delivery();

    broker.rabbitmqctl(&[
        "set_permissions",
        LOGIN,
        r"^(acked|packetboat\.acks\.)",
        r"^(acked|amq\.default)",
        r"^(acked|packetboat\.acks\.)",
    ]);
    mesh.wait_for_watermarks();
    assert!(
        ["us", "c1"]
            .iter()
            .all(|node| check(node).contains("ok     reply queue")),
        "{}",
        check("c1")
    );

    broker.rabbitmqctl(&["set_permissions", LOGIN, "^acked", "^$", "^acked"]);
    assert!(check("c1").contains("FAULT  reply queue"), "{}", check("c1"));
}

#[test]
fn the_mode_changes_by_reload_and_a_consumer_can_retire_without_it() {
    let broker = BrokerServer::shared(BrokerKind::RabbitMq);
    let mut mesh = AckedMesh::start(&broker, &["acks: broker"]);
    mesh.wait_for_watermarks();

    for settings in [&[END_TO_END_ACKS_SETTING][..], &[], &["acks: broker"]] {
        mesh.reload_sites(settings);
        mesh.consumers[0].reload(WAIT_TIMEOUT);
        mesh.wait_for_watermarks();
        mesh.consumers[1].reload(WAIT_TIMEOUT);
    }
    assert_eq!((mesh.resent_count(), mesh.duplicate_count()), (0.0, 0));

    mesh.wait_for_delivery();
    assert!(mesh.consumers.remove(1).terminate(WAIT_TIMEOUT).success());
    let retired_ms = now_ms();
    mesh.wait_for_watermarks();
    mesh.assert_no_loss_reported();

    let mesh_status: Value = serde_json::from_slice(
        &run_packetboat(&["status", "-t", &mesh.file_path("topology.yaml"), "--json"]).stdout,
    )
    .unwrap();
    let site = mesh_status["overview"]["nodes"]
        .as_array()
        .unwrap()
        .iter()
        .find(|node| node["name"] == "us")
        .unwrap();
    assert!(site["complete"][0]["until_ms"].as_i64() > Some(retired_ms), "{site}");
}

#[test]
fn spool_move_includes_the_unacknowledged_batches() {
    let broker = BrokerServer::shared(BrokerKind::RabbitMq);
    let mut mesh = AckedMesh::start(&broker, &[END_TO_END_ACKS_SETTING]);
    mesh.stop_consumers();
    let link = "{ to: eu, encoding: columnar }";
    let links = format!(
        "[{link}, {{ name: direct, to: 'graphite://{}', match: other.** }}]",
        mesh.graphite.address()
    );
    mesh.edit_topology(link, &links);

    mesh.send_to_each_site(100);
    for site in &mesh.sites {
        wait_for_empty_backlog(site, "eu");
    }
    mesh.broker_proxy.go_offline();
    assert!(mesh.sites[0].terminate(WAIT_TIMEOUT).success());

    for dir in ["us", "asia"].map(|site| mesh.file_path(site)) {
        let spool = |words: &[&str]| run_packetboat(&[&["spool"], words, &["--dir", &dir]].concat());
        assert!(!spool(&["move", "--from", "eu", "--to", "typo"]).status.success());
        let status = lossy_text(&spool(&["status"]).stdout);
        let row = status.lines().find(|row| row.starts_with("eu ")).unwrap();
        assert_eq!(
            row.split_whitespace().skip(4).collect::<Vec<_>>(),
            ["100", "0", "0", "0", "0"],
            "{status}"
        );

        assert!(spool(&["move", "--from", "eu", "--to", "direct"]).status.success());
        assert!(spool(&["verify"]).status.success());
    }

    mesh.sites[0].restart();
    mesh.sites[0].wait_until_ready();
    mesh.wait_for_delivery();
}

#[test]
#[cfg_attr(without = "debian13", ignore)]
fn the_manuals_upgrade_to_rabbitmq_4_loses_no_queued_metric() {
    let mut broker = BrokerServer::start(BrokerKind::RabbitMq);
    let mut mesh = AckedMesh::start(&broker, &[END_TO_END_ACKS_SETTING]);
    mesh.wait_for_watermarks();
    mesh.stop_consumers();
    assert!(mesh.fill_queue() > 0.0);

    broker.stop();
    let recipe = ManualPage::from_docs("reference/upgrade.md").section("Upgrade RabbitMQ 3 to 4");
    let script = recipe
        .first_code_block("sh")
        .replace("/var/lib/rabbitmq", broker.dir().to_str().unwrap());
    let status = Command::new("sh")
        .args(["-ec", &format!("systemctl() {{ :; }}\n{script}")])
        .status();
    assert!(status.unwrap().success());
    broker.upgrade_to_rabbitmq_4();
    broker.restart();

    mesh.restart_consumers();
    mesh.wait_for_delivery();
}
