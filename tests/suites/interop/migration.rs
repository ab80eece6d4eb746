//! Follows "Migrate an existing installation" on RabbitMQ with a restricted account, the Ruby scripts and carbon-c-relay.
//! Then carbon is down behind the relay. Whisper ends complete, and only that fault is critical.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use tests::deployment::Deployment;
use tests::manual::{ManualPage, parse_shell_script, run_command_line};
use tests::packetboat::PacketboatProcess;
use tests::points::TestPoints;
use tests::process::ChildProcess;
use tests::servers::broker::{BrokerKind, BrokerServer, LOGIN, PASSCODE};
use tests::servers::carbon::CarbonCache;
use tests::servers::carbon::relay::CarbonRelayProcess;
use tests::servers::carbon::web::GraphiteWebServer;
use tests::wait::{ok_if, poll_until, poll_with_interval};

const WAIT_TIMEOUT: Duration = Duration::from_secs(400);
const QUEUE: &str = "/queue/graphite";
const POINTS_PER_RUN: usize = 100;

struct Installation {
    nodes: Vec<PacketboatProcess>,
    /// The kinds of the critical problems that any node has reported.
    critical_kinds: BTreeSet<String>,
    points: TestPoints,
    sent_count: usize,
    relay: CarbonRelayProcess,
    web: GraphiteWebServer,
    carbon: CarbonCache,
    broker: BrokerServer,
    deployment: Deployment,
}

fn ruby_script(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("fixtures/clients/stomp")
        .join(name)
}

impl Installation {
    fn start() -> Self {
        let carbon = CarbonCache::start_with(
            "MAX_CACHE_SIZE = 100000\nMAX_UPDATES_PER_SECOND = 500\nCARBON_METRIC_INTERVAL = 5\n",
        );
        Self {
            nodes: Vec::new(),
            critical_kinds: BTreeSet::new(),
            points: TestPoints::new("script", POINTS_PER_RUN, 300_000),
            sent_count: 0,
            relay: CarbonRelayProcess::start_in_front_of(carbon.address()),
            web: GraphiteWebServer::start(&carbon),
            carbon,
            broker: BrokerServer::start(BrokerKind::RabbitMq),
            deployment: Deployment::new("migration", &["us", "c1", "c2"]),
        }
    }

    /// Writes the YAML blocks of the page, with the addresses and paths of this test.
    fn write_topology(&self) -> PathBuf {
        let blocks = ManualPage::from_docs("migration.md").code_blocks();
        let yaml = blocks.iter().filter(|block| block.kind == "yaml");
        let mut text: String = yaml.map(|block| block.text.as_str()).collect();

        let http = |name| format!("listen: {{ http: '{}' }}", self.deployment.node(name).http_address());
        let us = self.deployment.node("us");
        let agent = format!(
            "spool: {{ dir: {} }}, listen: {{ stomp: '{}', http: '{}' }}",
            self.deployment.path("us").display(),
            us.stomp_address(),
            us.http_address()
        );
        for (documented, actual) in [
            ("stomp+tls://mq.example.net", format!("'stomp://{}'", self.broker.address())),
            ("vhost: metrics", "vhost: /".to_owned()),
            ("login: packetboat", "login: restricted".to_owned()),
            (
                "/etc/packetboat/eu.passcode",
                self.deployment
                    .scratch()
                    .write("eu.passcode", "theirs")
                    .display()
                    .to_string(),
            ),
            ("host: us.example.net", agent),
            ("host: c1.example.net", http("c1")),
            ("host: c2.example.net", http("c2")),
            ("relay.example.net:2003", format!("'{}'", self.relay.address())),
            ("http://graphite.example.net", self.web.url()),
        ] {
            text = text.replace(documented, &actual);
        }
        self.deployment.scratch().write("topology.yaml", &text)
    }

    /// Acts as the owner of the broker.
    fn grant_request(&mut self) {
        self.write_topology();
        let script = ManualPage::from_docs("migration.md").first_code_block("sh");
        let (is_success, output) =
            run_command_line(&parse_shell_script(&script)[0], self.deployment.scratch().path());
        assert!(is_success && !self.deployment.path("bundles/eu.tar").exists(), "{output}");

        for command in output
            .lines()
            .filter_map(|line| line.trim().strip_prefix("rabbitmqctl "))
        {
            let mut words: Vec<_> = command.split(' ').map(|word| word.trim_matches('\'')).collect();
            if words[0] == "add_user" {
                words.push("theirs");
            }
            self.broker.rabbitmqctl(&words);
        }
    }

    fn start_old_consumer(&self) -> ChildProcess {
        let mut command = ChildProcess::command("ruby");
        command
            .arg(ruby_script("consumer.rb"))
            .args(["127.0.0.1", &self.broker.address().port().to_string(), QUEUE, LOGIN, PASSCODE])
            .args(["127.0.0.1", &self.relay.address().port().to_string()]);
        ChildProcess::spawn("the old consumer", &mut command, &self.deployment.path("ruby.log"))
    }

    /// Runs the producer script about once per second, until `check` succeeds.
    fn run_script_until(&mut self, description: &str, check: impl Fn(&Self) -> Result<(), String>) {
        poll_with_interval(Duration::from_secs(1), WAIT_TIMEOUT, description, || {
            self.run_script(POINTS_PER_RUN);
            for node in &self.nodes {
                let problems = node.status()["problems"].as_array().unwrap().clone();
                let critical_problems = problems.iter().filter(|problem| problem["severity"] == "critical");
                self.critical_kinds
                    .extend(critical_problems.map(|problem| problem["kind"].as_str().unwrap().to_owned()));
            }
            check(self)
        });
    }

    fn run_script(&mut self, count: usize) {
        let port = self.deployment.node("us").stomp_address().port().to_string();
        let mut command = ChildProcess::command("ruby");
        command
            .arg(ruby_script("producer.rb"))
            .args(["127.0.0.1", &port])
            .stdin(Stdio::piped());

        let mut script = command.spawn().unwrap();
        let lines = self.points.lines(self.sent_count..self.sent_count + count);
        script.stdin.take().unwrap().write_all(lines.as_bytes()).unwrap();
        assert!(script.wait().unwrap().success());
        self.sent_count += count;
    }

    fn check_mode(&self, expected: &str) -> Result<(), String> {
        let mode = self.nodes[0].status()["acks"]["modes"]["eu"].clone();
        ok_if(mode == expected, mode.to_string())
    }

    fn wait_for_whisper(&self) {
        self.carbon
            .whisper()
            .wait_for_points(&self.points, 0..self.sent_count, WAIT_TIMEOUT);
    }
}

#[test]
fn the_migration_loses_nothing_and_a_dead_carbon_behind_the_relay_is_replayed() {
    let mut installation = Installation::start();
    let old_consumer = installation.start_old_consumer();
    installation.grant_request();

    let topology = installation.write_topology();
    installation
        .nodes
        .push(installation.deployment.start_agent("us", &topology));
    installation.run_script(1000);
    installation.wait_for_whisper();

    for name in ["c1", "c2"] {
        installation
            .nodes
            .push(installation.deployment.start_consumer(name, &topology));
    }
    installation.run_script_until("the move", |installation| installation.check_mode("end-to-end"));
    installation.wait_for_whisper();

    drop(old_consumer);
    installation.run_script(1000);
    installation.wait_for_whisper();
    assert_eq!(installation.critical_kinds, BTreeSet::new());

    installation.carbon.kill();
    installation.run_script(10_000);
    installation.run_script_until("the alert", |installation| {
        ok_if(!installation.critical_kinds.is_empty(), String::new())
    });
    installation.carbon.restart();

    installation.wait_for_whisper();
    assert_eq!(Vec::from_iter(&installation.critical_kinds), ["database_dropping"]);
    for node in &installation.nodes {
        poll_until(WAIT_TIMEOUT, "the recovery", || {
            let status = node.status();
            assert_eq!(status["losses"], serde_json::json!([]));
            ok_if(!status["problems"].to_string().contains("critical"), status["problems"].clone())
        });
    }
}
