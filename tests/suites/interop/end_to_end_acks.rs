//! With end-to-end acknowledgements, a broker can lose its messages without losing a metric (I31). Two sites are 100 ms
//! away from a real broker, and two consumers write to one Graphite.

mod carbon;
mod undelivered;

use std::path::{Path, PathBuf};
use std::time::Duration;

use forwarder::Clock;
use rustix::process::Signal;
use serde_json::{Value, json};
use tests::clients::load::plaintext;
use tests::deployment::node::{NodeFixture, drained};
use tests::deployment::{Deployment, graphite_output};
use tests::faults::proxy::Proxy;
use tests::mocks::graphite::Sink;
use tests::packetboat::{Packetboat, binary, command, text};
use tests::points::Points;
use tests::ports::Port;
use tests::programs;
use tests::scratch::Scratch;
use tests::servers::broker::{Broker, Kind, LOGIN, fresh_queue};
use tests::wait::{until, until_every, when};

const LIMIT: Duration = Duration::from_secs(240);
const ACKS: &str = "acks: end-to-end";
const SITES: [&str; 2] = ["us", "asia"];
const CONSUMERS: [&str; 2] = ["c1", "c2"];

fn now_ms() -> i64 {
    Clock::system().now_ms()
}

/// Two sites and two consumers that share a broker. Fields are dropped in order, so the processes exit first.
struct AckedMesh {
    sites: Vec<Packetboat>,
    consumers: Vec<Packetboat>,
    path: Proxy,
    graphite: Sink,
    /// The topology keys of each consumer. By default, they write to `graphite`.
    consumer_keys: [String; 2],
    queue: String,
    points: Points,
    /// The number of points that have a receipt.
    sent: usize,
    deployment: Deployment,
}

impl AckedMesh {
    /// Starts all nodes. `settings` are added to the broker's entry in the topology.
    fn start(broker: &Broker, settings: &[&str]) -> Self {
        Self::stopped(broker).launch(settings)
    }

    fn stopped(broker: &Broker) -> Self {
        let graphite = Sink::alone();
        Self {
            sites: Vec::new(),
            consumers: Vec::new(),
            path: Proxy::before(broker.address()),
            consumer_keys: CONSUMERS.map(|_| graphite_output(graphite.address())),
            graphite,
            queue: fresh_queue("acked"),
            points: Points::new("acked", 1000, 1_000_000),
            sent: 0,
            deployment: Deployment::new("end-to-end", &[SITES, CONSUMERS].concat()),
        }
    }

    fn launch(mut self, settings: &[&str]) -> Self {
        self.path.delay(Duration::from_millis(50));
        let topology = self.write_topology("topology.yaml", settings);
        self.consumers = (0..2).map(|number| self.start_consumer(number, &binary(), &topology)).collect();
        self.sites = SITES.iter().map(|name| self.deployment.start_agent(name, &topology)).collect();
        self
    }

    fn write_topology(&self, file: &str, settings: &[&str]) -> PathBuf {
        // The reply queues are named after the mesh, and the broker may be shared.
        let mesh_name = self.queue[1..].replace(['/', '.'], "-");
        let mut topology = self.deployment.topology().mesh(&mesh_name).queue(&self.queue).broker(
            "eu",
            self.path.address(),
            settings,
        );

        for name in SITES {
            topology = topology.agent(name, &["forward: { to: eu, encoding: zstd }"]);
        }
        for (name, settings) in CONSUMERS.iter().zip(&self.consumer_keys) {
            topology = topology.consumer(name, "eu", &[settings]);
        }

        topology.write_as(file)
    }

    fn file(&self, name: &str) -> String {
        self.deployment.path(name).display().to_string()
    }

    fn start_consumer(&self, number: usize, binary: &Path, topology: &Path) -> Packetboat {
        self.deployment.start_consumer_binary(binary, CONSUMERS[number], topology)
    }

    fn reload_sites(&mut self, settings: &[&str]) {
        self.write_topology("topology.yaml", settings);
        for site in &mut self.sites {
            reload(site);
        }
    }

    /// Sends `count` points to each site.
    fn send(&mut self, count: usize) {
        for name in SITES {
            let site = self.deployment.node(name);
            plaintext(site.graphite(), &self.points, self.sent..self.sent + count).unwrap();
            self.sent += count;
        }
    }

    /// Waits for a condition while the sites keep accepting points.
    #[track_caller]
    fn under_load(&mut self, description: &str, probe: impl Fn(&Self) -> Result<(), String>) {
        until_every(Duration::from_millis(500), LIMIT, description, || {
            self.send(50);
            probe(self)
        });
    }

    fn stop_consumers(&mut self) {
        for consumer in &mut self.consumers {
            assert!(consumer.terminate(LIMIT).success());
        }
    }

    fn restart_consumers(&mut self) {
        for consumer in &mut self.consumers {
            consumer.restart();
        }
        for consumer in &mut self.consumers {
            consumer.answers();
        }
    }

    /// Sends 20,000 points while there are no consumers. Returns how many of them are certainly in the queue.
    fn fill_queue(&mut self) -> f64 {
        self.send(10_000);

        for site in &self.sites {
            until(LIMIT, "a full window", || {
                let status = site.status();
                let is_drained = site.backlog("eu") == 0;
                let is_paced = status["acks"]["paced_links"] == json!(["eu"]);
                when(is_drained || is_paced, status["acks"].to_string())
            });
        }

        self.sites.iter().map(|site| site.metrics().sum("packetboat_unacknowledged_metrics").unwrap()).sum()
    }

    /// Waits until the consumers have acknowledged everything.
    fn settles(&self) {
        for site in &self.sites {
            until(LIMIT, "all acknowledgements", || {
                let link = site.link_status("eu");
                let undelivered =
                    [&link["backlog"]["lines"], &link["unacknowledged"]["lines"], &link["evicted_lines"]];
                when(undelivered.iter().all(|lines| lines.as_i64().unwrap_or(0) == 0), link.to_string())
            });
        }
    }

    /// Replaces `old` with `new` in the topology, and reloads the sites.
    fn edit_topology(&mut self, old: &str, new: &str) {
        let text = std::fs::read_to_string(self.file("topology.yaml")).unwrap();
        assert!(text.contains(old), "{text}");
        self.deployment.scratch().write("topology.yaml", &text.replace(old, new));

        for site in &mut self.sites {
            reload(site);
        }
    }

    /// Waits until every consumer's watermarks have passed the present, and checks that they are not early.
    #[track_caller]
    fn completes(&mut self) {
        let start_ms = now_ms();
        let sent_count = self.sent;

        self.under_load("complete watermarks", |mesh| {
            let mut watermarks = Vec::new();
            for consumer in &mesh.consumers {
                watermarks.extend_from_slice(consumer.status()["complete"].as_array().unwrap());
            }

            let have_passed = watermarks
                .iter()
                .all(|watermark| watermark["until_ms"].as_i64().is_some_and(|until_ms| until_ms > start_ms));
            when(watermarks.len() >= 2 && have_passed, json!(watermarks).to_string())
        });

        assert_eq!(self.graphite.ledger().compare(&self.points, 0..sent_count).missing.len(), 0);
    }

    /// Waits until Graphite has all points so far.
    #[track_caller]
    fn delivers(&mut self) {
        let sent = self.sent;
        self.under_load("all points", |mesh| {
            let missing = mesh.graphite.ledger().compare(&mesh.points, 0..sent).missing.len();
            when(missing == 0, format!("{missing} missing"))
        });
    }

    fn resent(&self) -> f64 {
        self.sites.iter().filter_map(|site| site.metrics().sum("packetboat_resent_metrics_total")).sum()
    }

    fn duplicates(&self) -> u64 {
        self.graphite.ledger().compare(&self.points, 0..self.sent).duplicates
    }

    #[track_caller]
    fn reports_no_loss(&self) {
        for status in self.sites.iter().chain(&self.consumers).map(Packetboat::status) {
            assert_eq!([&status["losses"], &status["unverified"]], [&json!([]); 2], "{}", status["name"]);
        }
    }
}

fn reload(node: &mut Packetboat) {
    let reloads = |node: &Packetboat| node.log().matches("topology reloaded").count();
    let previous_reloads = reloads(node);

    node.signal(Signal::HUP);
    until(LIMIT, "the reload", || when(reloads(node) > previous_reloads, node.log()));
}

fn has_problem(node: &Packetboat, expected_text: &str) -> Result<(), String> {
    let problems = node.status()["problems"].to_string();
    when(problems.contains(expected_text), problems)
}

fn survives_a_purge_an_expiry_and_an_empty_disk(kind: Kind) {
    let mut broker = Broker::start(kind);
    if kind == Kind::RabbitMq4 {
        broker.control(&["update_vhost_metadata", "/", "--default-queue-type", "quorum"]);
    }
    let mut mesh = AckedMesh::start(&broker, &[ACKS]);
    mesh.completes();
    assert_eq!((mesh.resent(), mesh.duplicates()), (0.0, 0));

    mesh.settles();
    mesh.stop_consumers();
    let purged_count = mesh.fill_queue();
    broker.purge(&mesh.queue);

    mesh.sites[0].kill();
    mesh.sites[0].restart();
    mesh.sites[0].ready();
    mesh.restart_consumers();
    mesh.delivers();
    let resent = mesh.resent();
    assert!(resent >= purged_count.max(1000.0), "{resent} of {purged_count}");

    // RabbitMQ takes a duration, and the other brokers a time.
    mesh.settles();
    mesh.stop_consumers();
    mesh.reload_sites(&[ACKS, "headers: { send: { expiration: 0, expires: 1 } }"]);
    let expired_count = mesh.fill_queue();

    mesh.reload_sites(&[ACKS]);
    mesh.restart_consumers();
    mesh.delivers();
    assert!(mesh.resent() >= resent + expired_count.max(1000.0), "{}", mesh.resent());

    // One consumer loses its disk too.
    mesh.stop_consumers();
    mesh.fill_queue();
    broker.kill();
    broker.wipe();
    std::fs::remove_dir_all(mesh.file("c2")).unwrap();

    mesh.restart_consumers();
    broker.restart();
    mesh.delivers();
    mesh.completes();
    mesh.reports_no_loss();

    let drain = command(&["drain", "--dir", &mesh.file("us")]);
    assert!(text(&drain.stdout).contains("safe to shut down"), "{drain:?}");
    assert_eq!(mesh.sites[0].metrics().sum("packetboat_unacknowledged_metrics"), Some(0.0));
}

#[test]
fn rabbitmq_loses_nothing() {
    survives_a_purge_an_expiry_and_an_empty_disk(Kind::RabbitMq);
}

#[test]
#[cfg_attr(without = "debian13", ignore)]
fn rabbitmq_4_loses_nothing() {
    survives_a_purge_an_expiry_and_an_empty_disk(Kind::RabbitMq4);
}

#[test]
fn activemq_loses_nothing() {
    survives_a_purge_an_expiry_and_an_empty_disk(Kind::ActiveMq);
}

#[test]
#[cfg_attr(without = "artemis", ignore)]
fn artemis_loses_nothing() {
    survives_a_purge_an_expiry_and_an_empty_disk(Kind::Artemis);
}

#[test]
fn a_missing_permission_is_named_with_its_fix_and_blocks_no_metric() {
    let mut broker = Broker::start(Kind::RabbitMq);
    broker.control(&["set_permissions", LOGIN, "^acked", r"^(acked|amq\.default)", "^acked"]);
    let mut mesh = AckedMesh::start(&broker, &[ACKS]);

    let topology = mesh.file("topology.yaml");
    let check = |node| text(&command(&["topology", "check", &topology, "--node", node]).stdout);
    assert!(
        check("us").contains("FAULT  reply queue") && check("us").contains("set_permissions"),
        "{}",
        check("us")
    );
    mesh.under_load("the warning", |mesh| has_problem(&mesh.sites[0], "cannot receive acknowledgements"));
    mesh.delivers();

    broker.control(&[
        "set_permissions",
        LOGIN,
        r"^(acked|packetboat\.acks\.)",
        r"^(acked|amq\.default)",
        r"^(acked|packetboat\.acks\.)",
    ]);
    mesh.completes();
    assert!(["us", "c1"].iter().all(|node| check(node).contains("ok     reply queue")), "{}", check("c1"));

    broker.control(&["set_permissions", LOGIN, "^acked", "^$", "^acked"]);
    assert!(check("c1").contains("FAULT  reply queue"), "{}", check("c1"));
}

#[test]
fn the_mode_changes_by_reload_and_a_consumer_can_retire_without_it() {
    let broker = Broker::shared(Kind::RabbitMq);
    let mut mesh = AckedMesh::start(&broker, &[]);
    mesh.completes();

    for settings in [&[ACKS][..], &[]] {
        mesh.reload_sites(settings);
        reload(&mut mesh.consumers[0]);
        mesh.completes();
        reload(&mut mesh.consumers[1]);
    }
    assert_eq!((mesh.resent(), mesh.duplicates()), (0.0, 0));

    mesh.delivers();
    assert!(mesh.consumers.remove(1).terminate(LIMIT).success());
    let retired_ms = now_ms();
    mesh.completes();
    mesh.reports_no_loss();

    let mesh_status: Value =
        serde_json::from_slice(&command(&["status", "-t", &mesh.file("topology.yaml"), "--json"]).stdout)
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
#[cfg_attr(without = "released", ignore)]
fn a_consumer_of_0_2_0_is_named_in_a_warning() {
    let broker = Broker::shared(Kind::RabbitMq);
    let mut mesh = AckedMesh::start(&broker, &[ACKS]);

    mesh.consumers[1].kill();
    assert!(command(&["spool", "downgrade", "--dir", &mesh.file("c2")]).status.success());
    mesh.consumers[1] =
        mesh.start_consumer(1, &programs::released("7ddb9be"), &mesh.write_topology("old.yaml", &[]));

    mesh.under_load("the warning", |mesh| {
        has_problem(&mesh.sites[0], "no acknowledgements are arriving from c2")
    });
    assert_eq!(mesh.consumers[1].status()["spool"]["rejects"], 0);

    assert!(mesh.consumers[1].terminate(LIMIT).success());
    mesh.consumers[1] = mesh.start_consumer(1, &binary(), &mesh.write_topology("topology.yaml", &[ACKS]));
    mesh.completes();
    mesh.reports_no_loss();
}

#[test]
fn spool_move_includes_the_unacknowledged_batches() {
    let broker = Broker::shared(Kind::RabbitMq);
    let mut mesh = AckedMesh::start(&broker, &[ACKS]);
    mesh.stop_consumers();
    let link = "{ to: eu, encoding: zstd }";
    let links = format!(
        "[{link}, {{ name: direct, to: 'graphite://{}', match: other.** }}]",
        mesh.graphite.address()
    );
    mesh.edit_topology(link, &links);

    mesh.send(100);
    for site in &mesh.sites {
        drained(site, "eu");
    }
    mesh.path.leave();
    assert!(mesh.sites[0].terminate(LIMIT).success());

    for dir in ["us", "asia"].map(|site| mesh.file(site)) {
        let spool = |words: &[&str]| command(&[&["spool"], words, &["--dir", &dir]].concat());
        assert!(!spool(&["move", "--from", "eu", "--to", "typo"]).status.success());
        let status = text(&spool(&["status"]).stdout);
        let row = status.lines().find(|row| row.starts_with("eu ")).unwrap();
        assert_eq!(row.split_whitespace().skip(5).collect::<Vec<_>>(), ["0", "0", "0", "100"], "{status}");

        assert!(spool(&["move", "--from", "eu", "--to", "direct"]).status.success());
        assert!(spool(&["verify"]).status.success());
    }

    mesh.sites[0].restart();
    mesh.sites[0].ready();
    mesh.delivers();
}
