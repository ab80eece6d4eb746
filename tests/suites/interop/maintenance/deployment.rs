//! The reference deployment runs on loopback here, with TLS and one broker user per node. The sites receive metrics
//! before every command and during every wait.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use forwarder::Clock;
use serde_json::{Value, json};
use tests::clients::load::send;
use tests::faults::proxy::Proxy;
use tests::manual::Page;
use tests::mocks::graphite::Sink;
use tests::packetboat::{Packetboat, binary};
use tests::points::now_seconds;
use tests::ports::Port;
use tests::scratch::Scratch;
use tests::servers::broker::{Broker, LOGIN, PASSCODE};
use tests::wait::{until_every, when};

use super::host::{ETC, Host, is_consumer, shell};
use super::{AGENTS, CONSUMERS, LIMIT, recipe};

/// The brokers also have users for these nodes, which tests can add.
const ADDED_NODES: [&str; 2] = ["asia", "consumer-3"];
const SERIES: usize = 5000;
const POINTS_PER_SEND: usize = 10;

pub(super) struct Mq {
    pub(super) server: Broker,
    /// All nodes reach the TLS listener through this proxy.
    pub(super) path: Proxy,
    _port: Port,
}

pub(super) struct MaintenanceHosts {
    pub(super) hosts: BTreeMap<&'static str, Host>,
    pub(super) brokers: BTreeMap<&'static str, Mq>,
    pub(super) has_acks: bool,
    graphite: Sink,
    /// Each point that has a receipt is listed with its name and timestamp.
    sent: Vec<(String, i64)>,
    /// The workstation also serves as the host `mq`.
    workstation: Scratch,
}

fn reference(heading: &str, number: usize) -> String {
    Page::of_manual("reference-deployment.md").section(heading).blocks().swap_remove(number).text
}

/// Returns a list from a status. Older releases lack some lists.
fn list<'a>(status: &'a Value, key: &str) -> &'a [Value] {
    status[key].as_array().map_or(&[], Vec::as_slice)
}

/// Whether a consumer's status shows a watermark for `origin` that is later than `time_ms`.
fn has_watermark_after(status: &Value, origin: &str, time_ms: i64) -> bool {
    list(status, "complete")
        .iter()
        .filter(|watermark| watermark["origin"] == origin)
        .filter_map(|watermark| watermark["until_ms"].as_i64())
        .any(|until_ms| until_ms > time_ms)
}

impl MaintenanceHosts {
    /// Starts all nodes, with certificates that are valid for this many `days`.
    pub(super) fn start(days: u32) -> Self {
        let names = [&CONSUMERS[..], &AGENTS].concat();
        let mut deployment = Self {
            hosts: names.iter().map(|&name| (name, Host::new(name, "eu"))).collect(),
            brokers: BTreeMap::new(),
            has_acks: true,
            graphite: Sink::alone(),
            sent: Vec::new(),
            workstation: Scratch::new("maintenance"),
        };

        let create = reference("3. Create certificates and passcodes", 0);
        deployment.on_workstation("mq", &create.replace("-days 365 ", &format!("-days {days} ")));
        deployment.on_workstation("mq", "mkdir etc; cp ca.pem mq.pem mq.key etc");
        for name in ADDED_NODES {
            deployment.on_workstation(name, "openssl rand -hex 16 >$node.passcode");
        }

        deployment.add_broker("eu");
        deployment.install(&names);
        deployment.run(&names, "systemctl start $unit");
        deployment
    }

    pub(super) fn add_broker(&mut self, name: &'static str) {
        let port = Port::free();
        let etc = self.workstation.path().join("etc");
        let setup = reference("4. Set up RabbitMQ", 0);
        let tls: String = setup.split_inclusive('\n').filter(|line| line.contains("ssl")).collect();
        let tls =
            tls.replace("61614", &port.address().to_string()).replace("/etc/rabbitmq", etc.to_str().unwrap());

        let users = self.workstation.write("users.json", &self.broker_definitions());
        let server = Broker::start_configured(&format!("{tls}load_definitions = {}\n", users.display()));
        self.brokers.insert(name, Mq { server, path: Proxy::before(port.address()), _port: port });
    }

    /// Returns users with the manual's permissions. The broker loads them at startup, because each run of `rabbitmqctl`
    /// takes seconds of CPU time.
    fn broker_definitions(&self) -> String {
        let names = [&AGENTS[..], &CONSUMERS, &ADDED_NODES].concat();
        let (consumers, agents): (Vec<&str>, Vec<&str>) = names.iter().partition(|name| is_consumer(name));
        let script = reference("4. Set up RabbitMQ", 1)
            .replace(&AGENTS.join(" "), &agents.join(" "))
            .replace(&CONSUMERS.join(" "), &consumers.join(" "));
        let script = format!(
            "{script}rabbitmqctl add_user {LOGIN} {PASSCODE}; rabbitmqctl set_permissions {LOGIN} . . ."
        );

        let mut users = Vec::new();
        let mut permissions = Vec::new();
        for line in self.on_workstation("mq", &script).lines() {
            match line.split('\t').collect::<Vec<_>>()[..] {
                ["add_user", name, password] => users.push(json!({ "name": name, "password": password, "tags": "" })),
                ["set_permissions", user, configure, write, read] => permissions.push(
                    json!({ "user": user, "vhost": "/", "configure": configure, "write": write, "read": read }),
                ),
                _ => {}
            }
        }

        json!({ "vhosts": [{ "name": "/" }], "users": users, "permissions": permissions }).to_string()
    }

    /// Installs the topology and the secrets on new hosts.
    pub(super) fn install(&mut self, names: &[&str]) {
        let script = reference("5. Start the nodes", 0);
        let script: String =
            script.split_inclusive('\n').filter(|line| line.starts_with("install ")).collect();
        self.run(names, &script);
    }

    pub(super) fn broker_address(&self, name: &str) -> String {
        format!("localhost:{}", self.brokers[name].path.address().port())
    }

    fn topology(&self) -> String {
        let acks = if self.has_acks { ", acks: end-to-end" } else { "" };
        let mut brokers = String::new();
        for name in self.brokers.keys() {
            let address = self.broker_address(name);
            brokers += &format!(
                "  {name}: {{ urls: ['stomp+tls://{address}'], tls: {{ ca: {ETC}/ca.pem }}{acks} }}\n"
            );
        }

        let mut agents = String::new();
        let mut consumers = String::new();
        for host in self.hosts.values() {
            let entry = host.entry(&self.graphite.address().to_string());
            if is_consumer(host.name) {
                consumers += &entry;
            } else {
                agents += &entry;
            }
        }

        format!(
            "mesh: acme\n\
             x-tls: &tls {{ cert: {ETC}/node.pem, key: {ETC}/node.key, ca: {ETC}/ca.pem, client_ca: {ETC}/ca.pem }}\n\
             brokers:\n{brokers}agents:\n{agents}consumers:\n{consumers}"
        )
    }

    pub(super) fn on_workstation(&self, node: &str, script: &str) -> String {
        shell(self.workstation.path(), &binary(), node, script).unwrap()
    }

    /// Runs a script on the host of the broker `eu`.
    pub(super) fn on_mq(&mut self, node: &str, script: &str) {
        for line in self.on_workstation(node, script).lines() {
            self.brokers.get_mut("eu").unwrap().server.control(&line.split('\t').collect::<Vec<_>>());
        }
    }

    /// Copies the current files from the workstation to each host in turn, and runs `script` there.
    pub(super) fn run(&mut self, names: &[&str], script: &str) {
        for name in names {
            let home = &self.hosts[name].scratch;
            home.write("topology.yaml", &self.topology());
            for template in ["ca.pem", "NODE.pem", "NODE.key", "NODE.passcode"] {
                let file = template.replace("NODE", name);
                fs::copy(self.workstation.path().join(&file), home.path().join(&file)).unwrap();
            }

            for line in script.lines() {
                self.produce();
                self.host(name).run(line);
            }
        }
    }

    pub(super) fn host(&mut self, name: &str) -> &mut Host {
        self.hosts.get_mut(name).unwrap()
    }

    pub(super) fn node(&self, name: &str) -> &Packetboat {
        self.hosts[name].node.as_ref().unwrap()
    }

    fn produce(&mut self) {
        for host in self.hosts.values().filter(|host| host.has_producers && host.node.is_some()) {
            let point = |number| (format!("{}.m{}", host.name, number % SERIES), now_seconds());
            let points: Vec<_> = (self.sent.len()..).take(POINTS_PER_SEND).map(point).collect();
            let lines: Vec<_> = points.iter().map(|(name, time)| format!("{name} 1 {time}\n")).collect();
            send(host.graphite.address(), &lines.concat());
            self.sent.extend(points);
        }
    }

    /// Waits for a condition under traffic.
    #[track_caller]
    pub(super) fn wait(&mut self, description: &str, probe: impl Fn(&Self) -> Result<(), String>) {
        until_every(Duration::from_secs(1), LIMIT, description, || {
            self.produce();
            probe(self)
        });
    }

    fn has_first(&self, count: usize) -> Result<(), String> {
        let is_missing = |(name, time): &&(String, i64)| self.graphite.ledger().times(name, *time) == 0;
        let missing: Vec<_> = self.sent[..count].iter().filter(is_missing).collect();
        when(missing.is_empty(), format!("{} points are missing, first {:?}", missing.len(), missing.first()))
    }

    /// Waits until Graphite has all points so far and no node shows a warning. No node may list a loss.
    #[track_caller]
    pub(super) fn delivers_without_alarm(&mut self) {
        let sent_count = self.sent.len();
        self.wait("all points", |deployment| deployment.has_first(sent_count));

        self.wait("no warning", |deployment| {
            for name in deployment.hosts.keys() {
                let status = deployment.node(name).status();
                for key in ["losses", "unverified"] {
                    assert!(list(&status, key).is_empty(), "{key} of {name}: {}", status[key]);
                }

                let has_warning =
                    list(&status, "problems").iter().any(|problem| problem["severity"] != "info");
                if has_warning {
                    return Err(format!("{name}: {}", status["problems"]));
                }
            }
            Ok(())
        });
    }

    /// Waits until each site's watermark has passed the present at all its consumers, and checks that it is not early.
    #[track_caller]
    pub(super) fn completes(&mut self) {
        let start_ms = Clock::system().now_ms();
        let sent_count = self.sent.len();

        self.wait("the watermarks", |deployment| {
            let (consumers, sites): (Vec<_>, Vec<_>) =
                deployment.hosts.values().partition(|host| is_consumer(host.name));
            for consumer in consumers {
                let status = deployment.node(consumer.name).status();
                for site in &sites {
                    if site.broker == consumer.broker && !has_watermark_after(&status, site.name, start_ms) {
                        return Err(format!("{}: {}", consumer.name, status["complete"]));
                    }
                }
            }
            Ok(())
        });

        self.has_first(sent_count).unwrap();
    }

    /// Checks the outcome that every recipe promises.
    #[track_caller]
    pub(super) fn is_healthy(&mut self) {
        self.completes();
        self.delivers_without_alarm();

        let check = recipe("Apply a topology", 1);
        self.wait("the manual's check", |deployment| deployment.hosts["consumer-1"].shell(&check).map(drop));
    }
}
