//! The reference deployment runs on loopback here, with TLS and one broker user per node. The sites receive metrics
//! before every command and during every wait.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use forwarder::Clock;
use serde_json::{Value, json};
use tests::clients::load::send_lines;
use tests::faults::proxy::FaultProxy;
use tests::manual::ManualPage;
use tests::mocks::graphite::MockGraphite;
use tests::packetboat::{PacketboatProcess, binary_path};
use tests::points::now_seconds;
use tests::ports::TestPort;
use tests::scratch::ScratchDir;
use tests::servers::broker::{BrokerServer, LOGIN, PASSCODE};
use tests::wait::{ok_if, poll_with_interval};

use super::host::{CONFIG_DIR, EmulatedHost, is_consumer, run_shell_script};
use super::{AGENTS, CONSUMERS, WAIT_TIMEOUT, maintenance_recipe};

/// The brokers also have users for these nodes, which tests can add.
const ADDED_NODES: [&str; 2] = ["asia", "consumer-3"];
const SERIES_COUNT: usize = 5000;
const POINTS_PER_SEND: usize = 10;

pub(super) struct ProxiedTlsBroker {
    pub(super) server: BrokerServer,
    /// All nodes reach the TLS listener through this proxy.
    pub(super) proxy: FaultProxy,
    _port: TestPort,
}

pub(super) struct MaintenanceHosts {
    pub(super) hosts: BTreeMap<&'static str, EmulatedHost>,
    pub(super) brokers: BTreeMap<&'static str, ProxiedTlsBroker>,
    pub(super) has_acks: bool,
    graphite: MockGraphite,
    /// Each point that has a receipt is listed with its name and timestamp.
    sent_points: Vec<(String, i64)>,
    /// The workstation also serves as the host `mq`.
    workstation: ScratchDir,
}

fn reference_deployment_block(heading: &str, number: usize) -> String {
    ManualPage::from_docs("reference-deployment.md")
        .section(heading)
        .code_blocks()
        .swap_remove(number)
        .text
}

/// Returns a list from a status. Older releases lack some lists.
fn status_list<'a>(status: &'a Value, key: &str) -> &'a [Value] {
    status[key].as_array().map_or(&[], Vec::as_slice)
}

/// Whether a consumer's status shows a watermark for `origin` that is later than `time_ms`.
fn has_watermark_after(status: &Value, origin: &str, time_ms: i64) -> bool {
    status_list(status, "complete")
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
            hosts: names
                .iter()
                .map(|&name| (name, EmulatedHost::new(name, "eu")))
                .collect(),
            brokers: BTreeMap::new(),
            has_acks: true,
            graphite: MockGraphite::standalone(),
            sent_points: Vec::new(),
            workstation: ScratchDir::new("maintenance"),
        };

        let create = reference_deployment_block("3. Create certificates and passcodes", 0);
        deployment.run_on_workstation("mq", &create.replace("-days 365 ", &format!("-days {days} ")));
        deployment.run_on_workstation("mq", "mkdir etc; cp ca.pem mq.pem mq.key etc");
        for name in ADDED_NODES {
            deployment.run_on_workstation(name, "openssl rand -hex 16 >$node.passcode");
        }

        deployment.add_broker("eu");
        deployment.install_config(&names);
        deployment.run_on_hosts(&names, "systemctl start $unit");
        deployment
    }

    pub(super) fn add_broker(&mut self, name: &'static str) {
        let port = TestPort::reserve();
        let etc = self.workstation.path().join("etc");
        let setup = reference_deployment_block("4. Set up RabbitMQ", 0);
        let tls: String = setup
            .split_inclusive('\n')
            .filter(|line| line.contains("ssl"))
            .collect();
        let tls = tls
            .replace("61614", &port.address().to_string())
            .replace("/etc/rabbitmq", etc.to_str().unwrap());

        let users = self.workstation.write("users.json", &self.broker_definitions());
        let server = BrokerServer::start_rabbitmq_with_settings(&format!(
            "{tls}load_definitions = {}\n",
            users.display()
        ));
        self.brokers
            .insert(name, ProxiedTlsBroker { server, proxy: FaultProxy::new(port.address()), _port: port });
    }

    /// Returns users with the manual's permissions. The broker loads them at startup, because each run of `rabbitmqctl`
    /// takes seconds of CPU time.
    fn broker_definitions(&self) -> String {
        let names = [&AGENTS[..], &CONSUMERS, &ADDED_NODES].concat();
        let (consumers, agents): (Vec<&str>, Vec<&str>) = names.iter().partition(|name| is_consumer(name));
        let script = reference_deployment_block("4. Set up RabbitMQ", 1)
            .replace(&AGENTS.join(" "), &agents.join(" "))
            .replace(&CONSUMERS.join(" "), &consumers.join(" "));
        let script = format!(
            "{script}rabbitmqctl add_user {LOGIN} {PASSCODE}; rabbitmqctl set_permissions {LOGIN} . . ."
        );

        let mut users = Vec::new();
        let mut permissions = Vec::new();
        for line in self.run_on_workstation("mq", &script).lines() {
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
    pub(super) fn install_config(&mut self, names: &[&str]) {
        let script = reference_deployment_block("5. Start the nodes", 0);
        let script: String = script
            .split_inclusive('\n')
            .filter(|line| line.starts_with("install "))
            .collect();
        self.run_on_hosts(names, &script);
    }

    pub(super) fn broker_address(&self, name: &str) -> String {
        format!("localhost:{}", self.brokers[name].proxy.address().port())
    }

    fn topology_yaml(&self) -> String {
        let acks = if self.has_acks { ", acks: end-to-end" } else { "" };
        let mut brokers = String::new();
        for name in self.brokers.keys() {
            let address = self.broker_address(name);
            brokers += &format!(
                "  {name}: {{ urls: ['stomp+tls://{address}'], tls: {{ ca: {CONFIG_DIR}/ca.pem }}{acks} }}\n"
            );
        }

        let mut agents = String::new();
        let mut consumers = String::new();
        for host in self.hosts.values() {
            let entry = host.topology_entry(&self.graphite.address().to_string());
            if is_consumer(host.name) {
                consumers += &entry;
            } else {
                agents += &entry;
            }
        }

        format!(
            "mesh: acme\n\
             x-tls: &tls {{ cert: {CONFIG_DIR}/node.pem, key: {CONFIG_DIR}/node.key, ca: {CONFIG_DIR}/ca.pem, client_ca: {CONFIG_DIR}/ca.pem }}\n\
             brokers:\n{brokers}agents:\n{agents}consumers:\n{consumers}"
        )
    }

    pub(super) fn run_on_workstation(&self, node: &str, script: &str) -> String {
        run_shell_script(self.workstation.path(), &binary_path(), node, script).unwrap()
    }

    /// Runs a script on the host of the broker `eu`.
    pub(super) fn run_on_broker_host(&mut self, node: &str, script: &str) {
        for line in self.run_on_workstation(node, script).lines() {
            self.brokers
                .get_mut("eu")
                .unwrap()
                .server
                .rabbitmqctl(&line.split('\t').collect::<Vec<_>>());
        }
    }

    /// Copies the current files from the workstation to each host in turn, and runs `script` there.
    pub(super) fn run_on_hosts(&mut self, names: &[&str], script: &str) {
        for name in names {
            let home = &self.hosts[name].scratch;
            home.write("topology.yaml", &self.topology_yaml());
            for template in ["ca.pem", "NODE.pem", "NODE.key", "NODE.passcode"] {
                let file = template.replace("NODE", name);
                fs::copy(self.workstation.path().join(&file), home.path().join(&file)).unwrap();
            }

            for line in script.lines() {
                self.send_points();
                self.host_mut(name).run_command(line);
            }
        }
    }

    pub(super) fn host_mut(&mut self, name: &str) -> &mut EmulatedHost {
        self.hosts.get_mut(name).unwrap()
    }

    pub(super) fn node(&self, name: &str) -> &PacketboatProcess {
        self.hosts[name].node.as_ref().unwrap()
    }

    fn send_points(&mut self) {
        for host in self
            .hosts
            .values()
            .filter(|host| host.has_producers && host.node.is_some())
        {
            let point = |number| (format!("{}.m{}", host.name, number % SERIES_COUNT), now_seconds());
            let points: Vec<_> = (self.sent_points.len()..).take(POINTS_PER_SEND).map(point).collect();
            let lines: Vec<_> = points
                .iter()
                .map(|(name, time)| format!("{name} 1 {time}\n"))
                .collect();
            send_lines(host.graphite.address(), &lines.concat());
            self.sent_points.extend(points);
        }
    }

    /// Waits for a condition under traffic.
    #[track_caller]
    pub(super) fn wait_under_load(&mut self, description: &str, probe: impl Fn(&Self) -> Result<(), String>) {
        poll_with_interval(Duration::from_secs(1), WAIT_TIMEOUT, description, || {
            self.send_points();
            probe(self)
        });
    }

    fn check_first_points_delivered(&self, count: usize) -> Result<(), String> {
        let is_missing =
            |(name, time): &&(String, i64)| self.graphite.ledger().arrival_count(name, *time) == 0;
        let missing: Vec<_> = self.sent_points[..count].iter().filter(is_missing).collect();
        ok_if(
            missing.is_empty(),
            format!("{} points are missing, first {:?}", missing.len(), missing.first()),
        )
    }

    /// Waits until Graphite has all points so far and no node shows a warning. No node may list a loss.
    #[track_caller]
    pub(super) fn wait_for_delivery_without_warnings(&mut self) {
        let sent_count = self.sent_points.len();
        self.wait_under_load("all points", |deployment| deployment.check_first_points_delivered(sent_count));

        self.wait_under_load("no warning", |deployment| {
            for name in deployment.hosts.keys() {
                let status = deployment.node(name).status();
                for key in ["losses", "unverified"] {
                    assert!(status_list(&status, key).is_empty(), "{key} of {name}: {}", status[key]);
                }

                let has_warning = status_list(&status, "problems")
                    .iter()
                    .any(|problem| problem["severity"] != "info");
                if has_warning {
                    return Err(format!("{name}: {}", status["problems"]));
                }
            }
            Ok(())
        });
    }

    /// Waits until each site's watermark has passed the present at all its consumers, and checks that it is not early.
    #[track_caller]
    pub(super) fn wait_for_watermarks(&mut self) {
        let start_ms = Clock::system().now_ms();
        let sent_count = self.sent_points.len();

        self.wait_under_load("the watermarks", |deployment| {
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

        self.check_first_points_delivered(sent_count).unwrap();
    }

    /// Checks the outcome that every recipe promises.
    #[track_caller]
    pub(super) fn wait_until_healthy(&mut self) {
        self.wait_for_watermarks();
        self.wait_for_delivery_without_warnings();

        let check = maintenance_recipe("Apply a topology", 1);
        self.wait_under_load("the manual's check", |deployment| {
            deployment.hosts["consumer-1"].run_script(&check).map(drop)
        });
    }
}
