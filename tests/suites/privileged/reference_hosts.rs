//! Builds the reference deployment by following `docs/reference-deployment.md`, and exposes its status, alerts and
//! dashboard to the tests.

use std::collections::{BTreeMap, BTreeSet};
use std::net::TcpListener;
use std::path::Path;

use serde_json::Value;
use tests::checks::whisper::WhisperDir;
use tests::faults::network::{VirtualHost, VirtualNetwork};
use tests::manual::{ManualPage, REPOSITORY_ROOT};
use tests::process::ChildProcess;
use tests::scratch::ScratchDir;
use tests::servers::alertmanager::{AlertmanagerServer, bundled_alertmanager_config};
use tests::servers::carbon::recommended_carbon_settings;
use tests::wait::poll_until;

use crate::site::{ScriptedSite, WAIT_TIMEOUT, open_the_firewalls};

pub(crate) const AGENTS: [&str; 3] = ["us", "sa", "dmz"];
pub(crate) const NODES: [&str; 5] = ["us", "sa", "dmz", "consumer-1", "consumer-2"];
const HOSTS: [&str; 9] = ["us", "sa", "dmz", "consumer-1", "consumer-2", "mq", "graphite", "web", "monitor"];
/// Sends 25 metrics per second, as long as the agent runs.
const TRAFFIC_SCRIPT: &str =
    r#"bash -c 'while sleep 2; do printf "NAME.m%d 1\n" {1..50} >/dev/tcp/127.0.0.1/2003; done'"#;
/// The bundles' scripts get this `systemctl`, which waits until the test has restarted RabbitMQ.
const SYSTEMCTL_SCRIPT: &str = r#"#!/bin/sh
[ "$*" = "restart rabbitmq-server" ] || exit 0
touch /var/lib/restart-requested
exec timeout 180 sh -c 'until [ -e /var/lib/restarted ]; do sleep 0.1; done'
"#;

pub(crate) struct ReferenceHosts<'a> {
    /// The main program of each host.
    pub(crate) main_processes: BTreeMap<&'static str, ChildProcess>,
    helpers: Vec<ChildProcess>,
    sites: [ScriptedSite<'a>; HOSTS.len()],
    hosts: [VirtualHost; HOSTS.len()],
    network: VirtualNetwork,
    page: ManualPage,
    whisper: WhisperDir,
}

impl<'a> ReferenceHosts<'a> {
    /// Installs everything, and starts all programs except the Packetboat nodes.
    pub(crate) fn install(scratch: &'a ScratchDir) -> Self {
        Self::install_with_edit(scratch, "")
    }

    /// Like [`Self::install`], but applies a sed script to the generated topology.
    pub(crate) fn install_with_edit(scratch: &'a ScratchDir, topology_edit: &str) -> Self {
        let page = ManualPage::from_docs("reference-deployment.md");
        let (network, hosts) = VirtualNetwork::with_hosts(HOSTS);
        open_the_firewalls(&page.section("2. Open the firewalls"), &network, &HOSTS, &hosts);
        let sites = ScriptedSite::install_all(HOSTS, &hosts, scratch);

        scratch.write("systemctl", SYSTEMCTL_SCRIPT);
        for name in ["mq", "monitor"] {
            sites[host_index(name)].run("install systemctl /var/lib/bin/");
        }

        let whisper = WhisperDir::new(scratch.path().join("graphite/lib/graphite/whisper"));
        let mut deployment = Self {
            main_processes: BTreeMap::new(),
            helpers: Vec::new(),
            sites,
            hosts,
            network,
            page,
            whisper,
        };
        deployment.create_bundles(topology_edit);
        deployment.install_broker();
        deployment.install_graphite();
        deployment.install_prometheus();
        for name in NODES {
            // These hosts have no systemd.
            let script = deployment
                .script("6. Start the nodes", 0)
                .replace("bundle install", "bundle install --no-start");
            deployment.site(name).run(&format!("cd {name}\n{script}"));
        }

        let traffic = AGENTS.map(|name| {
            deployment
                .site(name)
                .start("traffic", &TRAFFIC_SCRIPT.replace("NAME", name))
        });
        deployment.helpers.extend(traffic);
        deployment
    }

    /// Runs the workstation's commands, and copies each bundle to the directory that is named after its host.
    fn create_bundles(&self, topology_edit: &str) {
        let scp = r#"scp() { local host=${*: -1}; host=${host#*@}; cp "${@: -2:1}" "${host%%.*}"; }"#;
        let workstation = self.site("web");
        workstation.run(&self.script("1. Write the topology", 0));
        workstation.run(&format!("sed -i '{topology_edit}' topology.yaml"));
        workstation.run(&format!("{scp}\n{}", self.script("3. Create the bundles", 0)));
    }

    fn install_broker(&mut self) {
        self.site("mq").run(
            "install -d -o rabbitmq /var/lib/rabbitmq; mount --bind /var/lib/rabbitmq /var/log/rabbitmq",
        );

        // RabbitMQ would start an epmd that outlives the test.
        self.helpers.push(self.site("mq").start("epmd", "epmd"));
        self.site("mq").wait_for_output("epmd -names", "up and running");

        self.start("mq");

        let script = format!("cd mq\n{}", self.script("4. Set up RabbitMQ", 0));
        let mut installer = self.site("mq").shell_command(&script).spawn().unwrap();
        self.site("mq").wait_for_output("ls /var/lib", "restart-requested");
        self.main_processes.remove("mq").unwrap().terminate(WAIT_TIMEOUT);
        self.start("mq");
        self.site("mq").run("touch /var/lib/restarted");
        assert!(installer.wait().unwrap().success(), "{script}");
    }

    fn install_graphite(&mut self) {
        let graphite = self.site("graphite");
        graphite.run(&self.script("5. Set up Graphite", 0));
        for setting in recommended_carbon_settings().lines() {
            graphite.run(&format!("grep -x '{setting}' /etc/carbon/carbon.conf"));
        }

        self.start("graphite");

        // Django's own server replaces Apache, which needs systemd.
        self.site("graphite").run("mount -t tmpfs tmpfs /var/log/graphite");
        let web = self
            .site("graphite")
            .start("graphite-web", "graphite-manage runserver --noreload 0.0.0.0:80");
        self.helpers.push(web);
    }

    fn install_prometheus(&mut self) {
        self.site("monitor")
            .run(&format!("cd monitor\n{}", self.script("7. Add the alerts", 0)));
        let prometheus = "prometheus --config.file=/etc/prometheus/prometheus.yml --storage.tsdb.path=data";
        self.helpers
            .push(self.site("monitor").start("prometheus", prometheus));
        self.site("monitor")
            .wait_for_output("promtool query instant http://127.0.0.1:9090 1", "1");
    }

    /// Starts an Alertmanager with the bundled configuration, at the address that Prometheus sends to.
    pub(crate) fn start_alertmanager(&self) -> AlertmanagerServer {
        let webhook =
            self.hosts[host_index("monitor")].run_inside(|| TcpListener::bind("127.0.0.1:0").unwrap());
        let command = self
            .site("monitor")
            .shell_command(r#"exec prometheus-alertmanager "$@""#);
        AlertmanagerServer::start(
            command,
            &bundled_alertmanager_config(),
            "127.0.0.1:9093".parse().unwrap(),
            webhook,
        )
    }

    /// A block of commands from the page.
    pub(crate) fn script(&self, heading: &str, number: usize) -> String {
        self.page.section(heading).code_blocks().swap_remove(number).text
    }

    pub(crate) fn site(&self, name: &str) -> &ScriptedSite<'a> {
        &self.sites[host_index(name)]
    }

    /// Replaces a node's binary. The change takes effect at the next start.
    pub(crate) fn downgrade(&self, name: &str, binary: &Path) {
        self.site(name)
            .run(&format!("mount --bind {} /var/lib/bin/packetboat", binary.display()));
    }

    /// Starts the main program of a host.
    pub(crate) fn start(&mut self, name: &'static str) {
        let site = self.site(name);
        let process = match name {
            "mq" => {
                let server = "env -C /var/lib/rabbitmq HOME=/var/lib/rabbitmq RUNNING_UNDER_SYSTEMD=true \
                              /usr/lib/rabbitmq/bin/rabbitmq-server";
                let broker = site.start_as("rabbitmq", server);
                site.wait_for_output("sleep 1; : </dev/tcp/127.0.0.1/5672 && rabbitmqctl await_startup", "");
                broker
            }
            "graphite" => self.start_carbon(name, 2003),
            _ if AGENTS.contains(&name) => site.start_agent(),
            _ => site.start_node("packetboat consumer"),
        };

        self.main_processes.insert(name, process);
    }

    /// Starts the carbon-cache of a host without its systemd unit, and waits until it listens on `port`.
    pub(crate) fn start_carbon(&self, name: &str, port: u16) -> ChildProcess {
        let site = self.site(name);
        site.run(
            "sed -i 's|^USER .*|USER =|; s|^LOG_DIR .*|LOG_DIR = /var/lib/graphite|' /etc/carbon/carbon.conf",
        );
        site.run("mkdir -p /var/lib/graphite/whisper; rm -f carbon.pid");

        let carbon = site.start("carbon", "/usr/bin/python3 /usr/bin/carbon-cache --config /etc/carbon/carbon.conf --pidfile $PWD/carbon.pid --nodaemon start");
        site.wait_for_output(&format!(": </dev/tcp/127.0.0.1/{port}"), "");
        carbon
    }

    /// Drops all packets between one host and some `others`.
    pub(crate) fn cut_links(&self, name: &str, others: &[&str]) {
        for other in others {
            self.network
                .blackhole(&self.hosts[host_index(name)], &self.hosts[host_index(other)]);
        }
    }

    pub(crate) fn restore_links(&self) {
        self.network.restore();
    }

    /// Sends a `metric` to an agent.
    pub(crate) fn send(&self, agent: &str, metric: &str) {
        self.site(agent)
            .run(&format!("echo {metric} 1 >/dev/tcp/127.0.0.1/2003"));
    }

    pub(crate) fn wait_for_metric(&self, metric: &str) {
        poll_until(WAIT_TIMEOUT, metric, || self.whisper.first_point(metric).ok_or("no value in whisper"));
    }

    /// The output of `status --check -t` on `consumer-1`.
    pub(crate) fn run_status_check(&self) -> String {
        let output = self
            .site("consumer-1")
            .shell_command("packetboat status --check -t")
            .output();
        String::from_utf8(output.unwrap().stdout).unwrap()
    }

    /// A node on the `/mesh` page of `consumer-1`.
    pub(crate) fn mesh_page_node(&self, name: &str) -> Value {
        let mesh = self.get_json("consumer-1", "9613/mesh.json", "");
        let nodes = mesh["nodes"].as_array().unwrap();
        nodes.iter().find(|node| node["name"] == name).unwrap().clone()
    }

    /// The firing alerts except the watchdog, each formatted as `NAME NODE` without the `Packetboat` prefix.
    pub(crate) fn alerts(&self) -> BTreeSet<String> {
        let mut alerts = BTreeSet::new();
        for alert in self.query_prometheus("ALERTS{alertstate='firing', alertname!='PacketboatWatchdog'}") {
            let labels = ["alertname", "node"].map(|label| alert["metric"][label].as_str().unwrap());
            alerts.insert(labels.join(" ").replace("Packetboat", ""));
        }
        alerts
    }

    /// The value in a panel at the top of the dashboard, if it shows one.
    pub(crate) fn panel_value(&self, title: &str) -> Option<f64> {
        let dashboard = std::fs::read(format!("{REPOSITORY_ROOT}/deploy/grafana/mesh.json")).unwrap();
        let dashboard: Value = serde_json::from_slice(&dashboard).unwrap();
        let panel = dashboard["panels"]
            .as_array()
            .unwrap()
            .iter()
            .find(|panel| panel["title"] == title)
            .unwrap();

        let query = panel["targets"][0]["expr"]
            .as_str()
            .unwrap()
            .replace("$__rate_interval", "1m")
            .replace("$__range", "1h")
            .replace("$job", ".+")
            .replace("$instance", ".+");
        let results = self.query_prometheus(&query);
        let series = results.first()?;
        Some(series["value"][1].as_str().unwrap().parse().unwrap())
    }

    pub(crate) fn query_prometheus(&self, query: &str) -> Vec<Value> {
        self.get_json("monitor", "9090/api/v1/query", query)["data"]["result"]
            .as_array()
            .unwrap()
            .clone()
    }

    fn get_json(&self, host: &str, port_and_path: &str, query: &str) -> Value {
        self.hosts[host_index(host)].run_inside(|| {
            let response = ureq::get(format!("http://127.0.0.1:{port_and_path}"))
                .query("query", query)
                .call();
            serde_json::from_reader(response.unwrap().body_mut().as_reader()).unwrap()
        })
    }
}

fn host_index(name: &str) -> usize {
    HOSTS.iter().position(|host| *host == name).unwrap()
}
