//! Builds the reference deployment by following `docs/reference-deployment.md`, and exposes its status, alerts and
//! dashboard to the tests.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde_json::Value;
use tests::checks::whisper::Whisper;
use tests::faults::network::{Host, Network};
use tests::manual::{Page, ROOT};
use tests::process::Process;
use tests::scratch::Scratch;
use tests::servers::carbon::settings_of_manual;
use tests::wait::until;

use crate::site::{LIMIT, Site, open_the_firewalls, start_prometheus};

pub(crate) const AGENTS: [&str; 3] = ["us", "sa", "dmz"];
pub(crate) const NODES: [&str; 5] = ["us", "sa", "dmz", "consumer-1", "consumer-2"];
const HOSTS: [&str; 7] = ["us", "sa", "dmz", "consumer-1", "consumer-2", "mq", "graphite"];
/// Sends 25 metrics per second, as long as the agent runs.
const TRAFFIC: &str =
    r#"bash -c 'while sleep 2; do printf "NAME.m%d 1\n" {1..50} >/dev/tcp/127.0.0.1/2003; done'"#;

pub(crate) struct ReferenceHosts<'a> {
    /// The main program of each host.
    pub(crate) running: BTreeMap<&'static str, Process>,
    helpers: Vec<Process>,
    sites: [Site<'a>; HOSTS.len()],
    hosts: [Host; HOSTS.len()],
    network: Network,
    page: Page,
    whisper: Whisper,
}

impl<'a> ReferenceHosts<'a> {
    /// Installs everything, and starts all programs except the Packetboat nodes.
    pub(crate) fn install(scratch: &'a Scratch) -> Self {
        let page = Page::of_manual("reference-deployment.md");
        let (network, hosts) = Network::of(HOSTS);
        open_the_firewalls(&page.section("2. Open the firewalls"), &network, &HOSTS, &hosts);
        let sites = Site::install_all(HOSTS, &hosts, scratch);

        scratch.write("topology.yaml", &page.block("yaml"));
        let console = page.block("console");
        let (command_line, documented_output) = console.strip_prefix("$ ").unwrap().split_once('\n').unwrap();
        assert_eq!(sites[0].run(&format!("{command_line} 2>&1")), documented_output);

        let whisper = Whisper::at(scratch.path().join("graphite/lib/graphite/whisper"));
        let mut deployment =
            Self { running: BTreeMap::new(), helpers: Vec::new(), sites, hosts, network, page, whisper };
        deployment.on("us").run(&deployment.script("3. Create certificates and passcodes", 0));
        deployment.install_broker();
        deployment.install_graphite();
        for name in NODES {
            deployment
                .on(name)
                .run(&deployment.script("5. Start the nodes", 0).replace("node=us", &format!("node={name}")));
        }

        let traffic = AGENTS.map(|name| deployment.on(name).start("traffic", &TRAFFIC.replace("NAME", name)));
        deployment.helpers.extend(traffic);
        deployment
    }

    fn install_broker(&mut self) {
        self.on("mq").run(
            "install -d -o rabbitmq /var/lib/rabbitmq; mount --bind /var/lib/rabbitmq /var/log/rabbitmq",
        );

        // RabbitMQ would start an epmd that outlives the test.
        self.helpers.push(self.on("mq").start("epmd", "epmd"));
        self.on("mq").shows("epmd -names", "up and running");

        self.on("mq").run(&self.script("4. Set up RabbitMQ", 0));
        self.start("mq");
        self.on("mq").run(&self.script("4. Set up RabbitMQ", 1));
    }

    fn install_graphite(&mut self) {
        let settings =
            settings_of_manual() + "USER =\nLOG_DIR = /var/lib/graphite\nLINE_RECEIVER_INTERFACE = 0.0.0.0";
        for setting in settings.lines() {
            let key = setting.split(' ').next().unwrap();
            self.on("graphite").run(&format!("sed -i 's|^{key} .*|{setting}|' /etc/carbon/carbon.conf"));
        }

        self.on("graphite").run("mkdir -p /var/lib/graphite/whisper");
        self.start("graphite");

        self.on("graphite").run(&self.script("6. Add the alerts", 0));
        // Debian's configuration has this interval.
        self.helpers.push(start_prometheus(
            self.on("graphite"),
            &self.page.block("yaml prometheus.yml"),
            "15s",
        ));
        self.on("graphite").shows("promtool query instant http://127.0.0.1:9090 1", "1");
    }

    /// A block of commands from the page.
    pub(crate) fn script(&self, heading: &str, number: usize) -> String {
        self.page.section(heading).blocks().swap_remove(number).text
    }

    pub(crate) fn on(&self, name: &str) -> &Site<'a> {
        &self.sites[place(name)]
    }

    /// Replaces a node's binary. The change takes effect at the next start.
    pub(crate) fn downgrade(&self, name: &str, binary: &Path) {
        self.on(name).run(&format!("mount --bind {} /var/lib/bin/packetboat", binary.display()));
    }

    /// Starts the main program of a host.
    pub(crate) fn start(&mut self, name: &'static str) {
        let site = self.on(name);
        let process = match name {
            "mq" => {
                let server = "env -C /var/lib/rabbitmq HOME=/var/lib/rabbitmq RUNNING_UNDER_SYSTEMD=true \
                              /usr/lib/rabbitmq/bin/rabbitmq-server";
                let broker = site.start_as("rabbitmq", server);
                site.shows("sleep 1; : </dev/tcp/127.0.0.1/61614 && rabbitmqctl await_startup", "");
                broker
            }
            "graphite" => {
                site.run("rm -f carbon.pid");
                let carbon = site.start("carbon", "/usr/bin/python3 /usr/bin/carbon-cache --config /etc/carbon/carbon.conf --pidfile $PWD/carbon.pid --nodaemon start");
                site.shows(": </dev/tcp/127.0.0.1/2003", "");
                carbon
            }
            _ if AGENTS.contains(&name) => site.start_agent(),
            _ => site.start_node("packetboat consumer"),
        };

        self.running.insert(name, process);
    }

    /// Drops all packets between one host and some `others`.
    pub(crate) fn cut(&self, name: &str, others: &[&str]) {
        for other in others {
            self.network.blackhole(&self.hosts[place(name)], &self.hosts[place(other)]);
        }
    }

    pub(crate) fn restore_links(&self) {
        self.network.restore();
    }

    /// Sends a `metric` to an agent.
    pub(crate) fn send(&self, agent: &str, metric: &str) {
        self.on(agent).run(&format!("echo {metric} 1 >/dev/tcp/127.0.0.1/2003"));
    }

    pub(crate) fn wait_for_metric(&self, metric: &str) {
        until(LIMIT, metric, || self.whisper.first(metric).ok_or("no value in whisper"));
    }

    /// The output of `status --check -t` on `consumer-1`.
    pub(crate) fn check(&self) -> String {
        let output = self.on("consumer-1").shell(&self.script("7. Rehearse an outage", 0)).output();
        String::from_utf8(output.unwrap().stdout).unwrap()
    }

    /// The severity level of a node on the `/mesh` page of `consumer-1`.
    pub(crate) fn level_on_page(&self, name: &str) -> Value {
        let mesh = self.get("consumer-1", "9613/mesh.json", "");
        let nodes = mesh["nodes"].as_array().unwrap();
        let node = nodes.iter().find(|node| node["name"] == name).unwrap();
        node["level"].clone()
    }

    /// The firing alerts, each formatted as `NAME NODE` without the `Packetboat` prefix.
    pub(crate) fn alerts(&self) -> BTreeSet<String> {
        let mut alerts = BTreeSet::new();
        for alert in self.query("ALERTS{alertstate='firing'}") {
            let labels = ["alertname", "node"].map(|label| alert["metric"][label].as_str().unwrap());
            alerts.insert(labels.join(" ").replace("Packetboat", ""));
        }
        alerts
    }

    /// The total in a panel of the dashboard's first row, if it shows one.
    pub(crate) fn panel(&self, title: &str) -> Option<f64> {
        let dashboard = std::fs::read(format!("{ROOT}/deploy/grafana/mesh.json")).unwrap();
        let dashboard: Value = serde_json::from_slice(&dashboard).unwrap();
        let panel =
            dashboard["panels"].as_array().unwrap().iter().find(|panel| panel["title"] == title).unwrap();

        let query =
            panel["targets"][0]["expr"].as_str().unwrap().replace("$job", ".+").replace("$instance", ".+");
        let results = self.query(&query);
        let series = results.first()?;
        Some(series["value"][1].as_str().unwrap().parse().unwrap())
    }

    pub(crate) fn query(&self, query: &str) -> Vec<Value> {
        self.get("graphite", "9090/api/v1/query", query)["data"]["result"].as_array().unwrap().clone()
    }

    fn get(&self, host: &str, port_and_path: &str, query: &str) -> Value {
        self.hosts[place(host)].inside(|| {
            let response =
                ureq::get(format!("http://127.0.0.1:{port_and_path}")).query("query", query).call();
            serde_json::from_reader(response.unwrap().body_mut().as_reader()).unwrap()
        })
    }
}

fn place(name: &str) -> usize {
    HOSTS.iter().position(|host| *host == name).unwrap()
}
