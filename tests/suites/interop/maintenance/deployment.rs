//! The reference deployment runs on loopback here, with TLS and one broker user per node. The sites receive metrics
//! before every command and during every wait.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use forwarder::Clock;
use serde_json::{Value, json};
use tests::clients::load::send_lines;
use tests::faults::proxy::FaultProxy;
use tests::mocks::graphite::MockGraphite;
use tests::packetboat::{PacketboatProcess, binary_path};
use tests::points::now_seconds;
use tests::ports::TestPort;
use tests::scratch::ScratchDir;
use tests::servers::broker::{BrokerServer, LOGIN, PASSCODE};
use tests::wait::{ok_if, poll_with_interval};

use super::host::{CONFIG_DIR, EmulatedHost, is_consumer, run_shell_script};
use super::{AGENTS, APPLY_HEADING, CONSUMERS, INSTALL_HEADING, WAIT_TIMEOUT, maintenance_recipe};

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
    /// A broker's address is in the topology before the broker starts, because its bundle depends on it.
    pub(super) broker_addresses: BTreeMap<&'static str, String>,
    certificate_days: u32,
    graphite: MockGraphite,
    /// Each point that has a receipt is listed with its name and timestamp.
    sent_points: Vec<(String, i64)>,
    /// The workstation also serves as the host `mq`.
    workstation: ScratchDir,
}

/// Returns a list from a status, which omits some empty lists.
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
                .map(|&name| (name, EmulatedHost::new(name, "mq")))
                .collect(),
            brokers: BTreeMap::new(),
            broker_addresses: BTreeMap::new(),
            certificate_days: days,
            graphite: MockGraphite::standalone(),
            sent_points: Vec::new(),
            workstation: ScratchDir::new("maintenance"),
        };

        deployment.add_broker("mq");
        deployment.run_on_hosts(&names, &maintenance_recipe(INSTALL_HEADING, 1));
        deployment
    }

    /// Adds a broker to the topology, and starts it with the TLS files and users from its bundle.
    pub(super) fn add_broker(&mut self, name: &'static str) {
        let port = TestPort::reserve();
        let proxy = FaultProxy::new(port.address());
        self.broker_addresses
            .insert(name, format!("localhost:{}", proxy.address().port()));

        self.create_bundles();
        self.set_certificate_lifetimes();
        self.create_bundles();
        let dir = self.unpack_broker_bundle(name);

        // The test itself connects without TLS, as a user with all permissions.
        let mut definitions: Value =
            serde_json::from_slice(&fs::read(dir.join("definitions.json")).unwrap()).unwrap();
        let user = json!({ "name": LOGIN, "password": PASSCODE, "tags": "" });
        let permission = json!({ "user": LOGIN, "vhost": "/", "configure": ".", "write": ".", "read": "." });
        definitions["users"].as_array_mut().unwrap().push(user);
        definitions["permissions"].as_array_mut().unwrap().push(permission);
        let users = self.workstation.write("users.json", &definitions.to_string());

        let mut settings =
            format!("stomp.listeners.ssl.1 = {}\nload_definitions = {}\n", port.address(), users.display());
        for line in fs::read_to_string(dir.join("rabbitmq.conf"))
            .unwrap()
            .split_inclusive('\n')
        {
            if line.contains(".pem") {
                settings += &line.replace("/etc/rabbitmq/packetboat", dir.to_str().unwrap());
            }
        }

        settings += "ssl_options.verify = verify_none\n";
        let server = BrokerServer::start_rabbitmq_with_settings(&settings);
        self.brokers
            .insert(name, ProxiedTlsBroker { server, proxy, _port: port });
    }

    pub(super) fn create_bundles(&self) {
        self.workstation.write("topology.yaml", &self.topology_yaml());
        // The emulated hosts have no SSH.
        self.run_on_workstation("mq", &maintenance_recipe(APPLY_HEADING, 0).replace("bundles/rollout", ""));
    }

    /// Signs each certificate again. Its first line is kept, because that marks it as generated.
    fn set_certificate_lifetimes(&self) {
        let days = self.certificate_days;
        let script = format!(
            "cd bundles/secrets
            for file in certificates/*.pem; do
                head -n 1 $file >signed
                openssl x509 -x509toreq -in $file -key ${{file%.pem}}.key -copy_extensions copy |
                    openssl x509 -req -copy_extensions copy -CA ca.pem -CAkey ca.key -days {days} >>signed
                mv signed $file
            done"
        );
        self.run_on_workstation("mq", &script);
    }

    /// Returns the directory with the bundle's files.
    fn unpack_broker_bundle(&self, name: &str) -> PathBuf {
        self.run_on_workstation(name, "mkdir -p $node; tar -xmf bundles/$node.tar -C $node");
        self.workstation.path().join(name)
    }

    /// Updates the users and TLS files of a running broker, as the bundle's script does for the system's RabbitMQ.
    pub(super) fn install_broker_bundle(&mut self, name: &str) {
        let definitions = self.unpack_broker_bundle(name).join("definitions.json");
        let server = &mut self.brokers.get_mut(name).unwrap().server;
        server.rabbitmqctl(&["eval", "ssl:clear_pem_cache()."]);
        server.rabbitmqctl(&["import_definitions", definitions.to_str().unwrap()]);
    }

    fn topology_yaml(&self) -> String {
        let mut brokers = String::new();
        for (name, address) in &self.broker_addresses {
            brokers += &format!(
                "  {name}: {{ urls: ['stomp+tls://{address}'], tls: {{ ca: {CONFIG_DIR}/ca.pem }}, acks: end-to-end, verify_senders: true }}\n"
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
             x-trust: &trust {{ ca: {CONFIG_DIR}/ca.pem, client_ca: {CONFIG_DIR}/ca.pem }}\n\
             brokers:\n{brokers}agents:\n{agents}consumers:\n{consumers}"
        )
    }

    pub(super) fn run_on_workstation(&self, node: &str, script: &str) -> String {
        run_shell_script(self.workstation.path(), &binary_path(), node, script).unwrap()
    }

    /// Copies the current files from the workstation to each host in turn, and runs `script` there.
    pub(super) fn run_on_hosts(&mut self, names: &[&str], script: &str) {
        for name in names {
            let home = &self.hosts[name].scratch;
            home.write("topology.yaml", &self.topology_yaml());
            let bundle = format!("{name}.tar");
            fs::copy(self.workstation.path().join("bundles").join(&bundle), home.path().join(&bundle))
                .unwrap();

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

    #[track_caller]
    pub(super) fn wait_for_delivery_without_warnings(&mut self) {
        self.wait_for_delivery_with_warnings(&[]);
    }

    /// Waits until Graphite has all points so far, and the nodes show exactly the `expected` warnings, each given as a
    /// node and a kind. No node may list a loss.
    #[track_caller]
    pub(super) fn wait_for_delivery_with_warnings(&mut self, expected: &[(&str, &str)]) {
        let sent_count = self.sent_points.len();
        self.wait_under_load("all points", |deployment| deployment.check_first_points_delivered(sent_count));

        self.wait_under_load("only the expected warnings", |deployment| {
            for &name in deployment.hosts.keys() {
                let status = deployment.node(name).status();
                for key in ["losses", "unverified"] {
                    assert!(status_list(&status, key).is_empty(), "{key} of {name}: {}", status[key]);
                }

                let shown_kinds = status_list(&status, "problems")
                    .iter()
                    .filter(|problem| problem["severity"] != "info")
                    .map(|problem| problem["kind"].as_str().unwrap_or_default());
                let expected_kinds = expected
                    .iter()
                    .filter(|(node, _)| *node == name)
                    .map(|(_, kind)| *kind);
                if !shown_kinds.eq(expected_kinds) {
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

        let check = maintenance_recipe(APPLY_HEADING, 1);
        self.wait_under_load("the manual's check", |deployment| {
            deployment.hosts["consumer-1"].run_script(&check).map(drop)
        });
    }
}
