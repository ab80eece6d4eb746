//! With `verify_senders`, a site's login cannot pass as another site or use its names, and a wrong login loses nothing (I35).
//!
//! The site `us` logs in as the harness's user, and `dmz` as `guest`. An intruder is an agent with its own topology.

use std::path::PathBuf;
use std::time::Duration;

use serde_json::{Value, json};
use tests::clients::load::{send_lines, send_plaintext};
use tests::deployment::{Deployment, graphite_output};
use tests::mocks::graphite::MockGraphite;
use tests::packetboat::{PacketboatProcess, lossy_text, run_packetboat};
use tests::points::TestPoints;
use tests::servers::broker::{BrokerKind, BrokerServer, unique_queue};
use tests::wait::{ok_if, poll_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(240);
const VERIFIED: &[&str] = &["acks: end-to-end", "verify_senders: true"];
const UNVERIFIED: &[&str] = &["acks: end-to-end"];
const OWN_LOGIN: &str = "forward: { to: mq, encoding: columnar }";

struct VerifiedMesh {
    broker: BrokerServer,
    graphite: MockGraphite,
    queue: String,
    /// A link with the login of `dmz`.
    dmz_login: String,
    deployment: Deployment,
}

impl VerifiedMesh {
    fn new(kind: BrokerKind) -> Self {
        let deployment = Deployment::new("verified", &["us", "dmz", "eu"]);
        let passcode_file = deployment.scratch().write("guest.passcode", "guest");
        Self {
            broker: BrokerServer::shared(kind),
            graphite: MockGraphite::standalone(),
            queue: unique_queue("verified"),
            dmz_login: format!(
                "forward: {{ to: mq, encoding: columnar, login: guest, passcode_file: {} }}",
                passcode_file.display()
            ),
            deployment,
        }
    }

    fn write_topology(&self, file: &str, broker: &[&str], us_link: &str, dmz: &[&str]) -> PathBuf {
        // The reply queues are named after the mesh, and the broker is shared.
        self.deployment
            .topology()
            .mesh(&self.queue[1..].replace(['/', '.'], "-"))
            .queue(&self.queue)
            .broker("mq", self.broker.address(), broker)
            .agent("us", &[us_link])
            .agent("dmz", &[&[self.dmz_login.as_str()], dmz].concat())
            .consumer("eu", "mq", &[&graphite_output(self.graphite.address())])
            .write_as(file)
    }

    /// The lines in the dead letters of `node` whose sender starts with `sender`.
    fn dead_letter_lines(&self, node: &str, sender: &str) -> Vec<String> {
        let dir = self.deployment.path(node).display().to_string();
        let output = run_packetboat(&["spool", "dead-letters", "--json", "--dir", &dir]);

        let mut lines = Vec::new();
        for json in lossy_text(&output.stdout).lines() {
            let letter: Value = serde_json::from_str(json).unwrap();
            if letter["sender"].as_str().unwrap().starts_with(sender) {
                lines.extend(letter["line"].as_str().unwrap().lines().map(str::to_owned));
            }
        }
        lines
    }

    fn wait_for_metric(&self, name: &str) {
        poll_until(WAIT_TIMEOUT, name, || ok_if(self.graphite.ledger().has_metric(name), "it is missing"));
    }
}

fn wait_for_violation(consumer: &PacketboatProcess, subject: &str, text: &str) {
    poll_until(WAIT_TIMEOUT, text, || {
        let problems = consumer.status()["problems"].clone();
        let is_reported = problems.as_array().unwrap().iter().any(|problem| {
            problem["kind"] == "sender_rejected"
                && [subject, text]
                    .iter()
                    .all(|words| problem.to_string().contains(words))
        });
        ok_if(is_reported, problems)
    });
}

fn has_watermark(consumer: &PacketboatProcess, origin: &str) -> bool {
    let status = consumer.status();
    let watermarks = status["complete"].as_array().unwrap();
    watermarks
        .iter()
        .any(|watermark| watermark["origin"] == origin && watermark["until_ms"].is_i64())
}

fn assert_a_wrong_login_is_rejected_and_loses_nothing(kind: BrokerKind) {
    let mesh = VerifiedMesh::new(kind);
    let topology = mesh.write_topology("topology.yaml", VERIFIED, OWN_LOGIN, &[]);
    let consumer = mesh.deployment.start_consumer("eu", &topology);
    let points = TestPoints::new("us", 100, 2000);
    let address = mesh.deployment.node("us").graphite_address();

    let own_topology = mesh.write_topology("us.yaml", VERIFIED, &mesh.dmz_login, &[]);
    let mut agent = mesh.deployment.start_agent("us", &own_topology);
    send_plaintext(address, &points, 0..1000).unwrap();
    wait_for_violation(&consumer, "login guest at mq", "claims to be us");
    poll_until(WAIT_TIMEOUT, "the rejected lines", || {
        ok_if(!mesh.dead_letter_lines("eu", "login guest").is_empty(), "none")
    });

    mesh.write_topology("us.yaml", UNVERIFIED, &mesh.dmz_login, &[]);
    agent.reload(WAIT_TIMEOUT);
    send_plaintext(address, &points, 1000..2000).unwrap();
    wait_for_violation(&consumer, "without a login", "claims to be us");

    let _dmz = mesh.deployment.start_agent("dmz", &topology);
    poll_until(WAIT_TIMEOUT, "the honest site's watermark", || {
        ok_if(has_watermark(&consumer, "dmz"), "none")
    });
    assert!(!has_watermark(&consumer, "us"));
    assert_eq!(mesh.graphite.ledger().line_count(), 0);

    mesh.write_topology("us.yaml", VERIFIED, OWN_LOGIN, &[]);
    agent.reload(WAIT_TIMEOUT);
    poll_until(WAIT_TIMEOUT, "the watermark", || ok_if(has_watermark(&consumer, "us"), "none"));
    poll_until(WAIT_TIMEOUT, "the resent metrics", || {
        let missing = mesh.graphite.ledger().compare(&points, points.all()).missing.len();
        ok_if(missing == 0, missing)
    });
}

#[test]
fn a_wrong_login_is_rejected_and_loses_nothing_on_rabbitmq_3() {
    assert_a_wrong_login_is_rejected_and_loses_nothing(BrokerKind::RabbitMq);
}

#[test]
#[cfg_attr(without = "debian13", ignore)]
fn a_wrong_login_is_rejected_and_loses_nothing_on_rabbitmq_4() {
    assert_a_wrong_login_is_rejected_and_loses_nothing(BrokerKind::RabbitMq4);
}

#[test]
fn the_agent_and_the_consumer_enforce_the_same_prefixes() {
    let mesh = VerifiedMesh::new(BrokerKind::RabbitMq);
    let topology = mesh.write_topology("topology.yaml", VERIFIED, OWN_LOGIN, &["prefixes: dmz."]);
    let consumer = mesh.deployment.start_consumer("eu", &topology);
    let address = mesh.deployment.node("dmz").graphite_address();

    let own_topology = mesh.write_topology("dmz.yaml", VERIFIED, OWN_LOGIN, &["prefixes: dmz."]);
    let mut agent = mesh.deployment.start_agent("dmz", &own_topology);
    send_lines(address, "us.first 1 1700000000\ndmz.first 1 1700000000\n");
    mesh.wait_for_metric("dmz.first");
    assert_eq!(mesh.dead_letter_lines("dmz", ""), ["us.first 1 1700000000"]);

    // These are more lines than the rate limit for invalid lines would keep.
    let forbidden_lines: Vec<_> = (0..3000).map(|number| format!("us.m{number} 1 1700000000")).collect();
    mesh.write_topology("dmz.yaml", VERIFIED, OWN_LOGIN, &[]);
    agent.reload(WAIT_TIMEOUT);
    send_lines(address, &format!("{}\ndmz.second 1 1700000000\n", forbidden_lines.join("\n")));
    mesh.wait_for_metric("dmz.second");
    wait_for_violation(&consumer, "login guest at mq", "outside its prefixes");

    mesh.broker
        .connect()
        .send(&mesh.queue, b"us.anonymous 1 1700000000")
        .unwrap();
    wait_for_violation(&consumer, "without a login", "no user-id header");

    poll_until(WAIT_TIMEOUT, "the dead letters", || {
        let [mut named, anonymous] =
            ["login guest", "no login"].map(|sender| mesh.dead_letter_lines("eu", sender));
        named.retain(|line| forbidden_lines.contains(line));
        ok_if(named.len() == forbidden_lines.len() && anonymous == ["us.anonymous 1 1700000000"], named.len())
    });
    assert_eq!(mesh.graphite.ledger().distinct_count(), 2);

    let blamed_components = || {
        let mut problems = consumer.status()["problems"].as_array().unwrap().clone();
        problems.retain(|problem| problem["kind"] == "sender_rejected");
        Value::from_iter(problems.iter().map(|problem| problem["component"].clone()))
    };
    let expected = json!([
        { "kind": "client", "name": "a publisher without a login at mq" },
        { "kind": "node", "name": "dmz" },
    ]);
    assert_eq!(blamed_components(), expected);

    let dir = mesh.deployment.path("eu").display().to_string();
    let review = run_packetboat(&["spool", "dead-letters", "--dir", &dir, "--mark-reviewed"]);
    assert!(review.status.success(), "{review:?}");
    poll_until(WAIT_TIMEOUT, "the end of the warnings", || {
        ok_if(blamed_components() == json!([]), blamed_components())
    });
    assert!(!mesh.dead_letter_lines("eu", "no login").is_empty());
}

#[test]
fn a_replay_whose_lines_the_consumer_rejects_is_partial() {
    let mesh = VerifiedMesh::new(BrokerKind::RabbitMq);
    let topology = mesh.write_topology("topology.yaml", VERIFIED, OWN_LOGIN, &[]);
    let mut consumer = mesh.deployment.start_consumer("eu", &topology);
    let own_topology = mesh.write_topology("dmz.yaml", VERIFIED, OWN_LOGIN, &[]);
    let _agent = mesh.deployment.start_agent("dmz", &own_topology);

    let lines: String = (0..1000)
        .map(|number| format!("web.m{number} 1 1700000000\n"))
        .collect();
    send_lines(mesh.deployment.node("dmz").graphite_address(), &lines);
    mesh.wait_for_metric("web.m999");
    poll_until(WAIT_TIMEOUT, "the watermark", || ok_if(has_watermark(&consumer, "dmz"), "none"));

    mesh.write_topology("topology.yaml", VERIFIED, OWN_LOGIN, &["prefixes: dmz."]);
    consumer.reload(WAIT_TIMEOUT);
    let dir = mesh.deployment.path("eu").display().to_string();
    let replay = run_packetboat(&["replay", "--dir", &dir, "--site", "dmz", "--from", "10m"]);

    assert_eq!(replay.status.code(), Some(1), "{replay:?}");
    assert!(lossy_text(&replay.stdout).contains("1,000 of 1,000 metrics were rejected"), "{replay:?}");
    assert!(lossy_text(&replay.stderr).contains("partial"), "{replay:?}");
}

#[test]
fn the_status_says_that_other_brokers_cannot_verify_senders() {
    let mesh = VerifiedMesh::new(BrokerKind::ActiveMq);
    let topology = mesh.write_topology("topology.yaml", VERIFIED, OWN_LOGIN, &[]);

    for node in
        [mesh.deployment.start_agent("us", &topology), mesh.deployment.start_consumer("eu", &topology)]
    {
        poll_until(WAIT_TIMEOUT, "the warning", || {
            let problems = node.status()["problems"].to_string();
            ok_if(problems.contains("'verify_senders' has no effect"), problems)
        });
    }
}

#[test]
fn the_check_says_that_other_brokers_cannot_verify_senders() {
    for (kind, expected) in [
        (BrokerKind::RabbitMq, "validates the login in each message"),
        (BrokerKind::ActiveMq, "`verify_senders` is unavailable"),
    ] {
        let mesh = VerifiedMesh::new(kind);
        let topology = mesh.write_topology("topology.yaml", VERIFIED, OWN_LOGIN, &[]);
        let check = run_packetboat(&["topology", "check", topology.to_str().unwrap(), "--node", "us"]);
        assert!(lossy_text(&check.stdout).contains(expected), "{check:?}");
    }
}
