//! Authentication between two agents, with valid and invalid certificates and passcodes.

use std::path::Path;
use std::time::Duration;

use tests::certificates::CertificateAuthority;
use tests::clients::load::send_plaintext;
use tests::clients::stomp::StompConnection;
use tests::deployment::{Deployment, forward_to_graphite};
use tests::mocks::graphite::MockGraphite;
use tests::packetboat::{PacketboatProcess, hash_passcode, run_packetboat};
use tests::points::TestPoints;
use tests::wait::{ok_if, poll_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const SUBJECT_ALT_NAMES: [&str; 2] = ["DNS:node.test", "IP:127.0.0.1"];

/// `us` forwards to `eu`, which admits only its `users`.
struct AuthenticatedAgentPair {
    deployment: Deployment,
    sink: MockGraphite,
}

impl AuthenticatedAgentPair {
    fn new(name: &str) -> Self {
        let sink = MockGraphite::standalone();
        Self { deployment: Deployment::new(name, &["us", "eu"]), sink }
    }

    fn dir(&self) -> &Path {
        self.deployment.scratch().path()
    }

    fn us_graphite_address(&self) -> std::net::SocketAddr {
        self.deployment.node("us").graphite_address()
    }

    fn eu_stomp_address(&self) -> std::net::SocketAddr {
        self.deployment.node("eu").stomp_address()
    }

    /// Starts both agents. `eu` has one `user`, and one listener for `protocol`.
    fn start(
        &self,
        us_settings: &[&str],
        protocol: &str,
        user: &str,
    ) -> (PacketboatProcess, PacketboatProcess) {
        let deployment = &self.deployment;
        let us_entry = deployment
            .http_only_entry("us")
            .listen("graphite", self.us_graphite_address());
        let eu_entry = deployment
            .http_only_entry("eu")
            .listen(protocol, self.eu_stomp_address());

        let dir = self.dir().display();
        let tls = if protocol == "stomp+tls" {
            format!("tls: {{ cert: {dir}/eu.pem, key: {dir}/eu.key, client_ca: {dir}/ours.pem }}")
        } else {
            String::new()
        };
        let users = format!("users: {{ {user} }}");
        let forward = forward_to_graphite("sink", self.sink.address());
        let topology = deployment
            .topology()
            .custom_agent(&us_entry, us_settings)
            .custom_agent(&eu_entry, &[&tls, &users, &forward])
            .write();

        let eu = deployment.start_agent("eu", &topology);
        let us = deployment.start_agent("us", &topology);
        (us, eu)
    }

    fn send_and_wait_for_delivery(&self, points: &TestPoints) {
        send_plaintext(self.us_graphite_address(), points, points.all()).unwrap();
        self.wait_for_delivery(points);
    }

    fn wait_for_delivery(&self, points: &TestPoints) {
        poll_until(WAIT_TIMEOUT, "all lines at the sink", || {
            let comparison = self.sink.ledger().compare(points, points.all());
            assert_eq!(comparison.duplicates, 0);
            ok_if(comparison.missing.is_empty(), comparison.missing.len())
        });
    }
}

/// The last error of the link of `us`.
fn last_link_error(us: &PacketboatProcess) -> String {
    us.status()["links"][0]["last_error"]
        .as_str()
        .unwrap_or_default()
        .to_owned()
}

const CERTIFICATE_USER_ENTRY: &str =
    "node: { certificate: node.test, role: node, node: us, send: /queue/graphite }";

#[test]
fn certificates_identify_nodes_and_can_be_replaced_while_a_link_is_up() {
    let pair = AuthenticatedAgentPair::new("doors");
    let dir = pair.dir().display().to_string();
    let our_ca = CertificateAuthority::new(pair.dir(), "ours");
    our_ca.issue("us", &SUBJECT_ALT_NAMES, 10);
    our_ca.issue("eu", &SUBJECT_ALT_NAMES, 10);
    let tls = format!("tls: {{ ca: {dir}/ours.pem, cert: {dir}/us.pem, key: {dir}/us.key }}");
    let forward = format!("forward: {{ to: eu, {tls} }}");

    pair.sink.proxy().go_offline();
    let (us, eu) = pair.start(&[&tls, &forward], "stomp+tls", CERTIFICATE_USER_ENTRY);
    let points = TestPoints::new("doors.a", 5_000, 5_000);
    send_plaintext(pair.us_graphite_address(), &points, points.all()).unwrap();
    poll_until(WAIT_TIMEOUT, "all lines at `eu`", || {
        let backlog = us.backlog("eu");
        ok_if(backlog == 0, format!("{backlog} wait: {}", last_link_error(&us)))
    });

    let export = run_packetboat(&["spool", "export", "--numbers", "--dir", &format!("{dir}/eu")]);
    let export = String::from_utf8(export.stdout).unwrap();
    assert!(export.lines().count() == 5_000 && export.lines().all(|line| line.starts_with("us:")));

    // `eu` loads a new certificate only once the matching key is present. The link stays up throughout.
    let expiry_days = || {
        let metrics = eu.metrics();
        metrics.sum("packetboat_certificate_expiry_seconds").unwrap() / 86_400.0
    };
    let old_expiry_days = expiry_days();
    let renewal = our_ca.issue("eu-new", &SUBJECT_ALT_NAMES, 20);
    std::fs::rename(&renewal.cert, format!("{dir}/eu.pem")).unwrap();
    poll_until(WAIT_TIMEOUT, "a stale certificate", || {
        let stale = eu.metrics().sum("packetboat_certificate_stale");
        ok_if(stale == Some(1.0), format!("{stale:?}"))
    });
    assert!((expiry_days() - old_expiry_days).abs() < 1.0, "the metric shows the old certificate");

    std::fs::rename(&renewal.key, format!("{dir}/eu.key")).unwrap();
    poll_until(WAIT_TIMEOUT, "the new certificate", || {
        let stale = eu.metrics().sum("packetboat_certificate_stale");
        ok_if(
            stale == Some(0.0) && expiry_days() > old_expiry_days + 5.0,
            format!("{stale:?}, {} days", expiry_days()),
        )
    });

    pair.sink.proxy().restore();
    pair.wait_for_delivery(&points);
    pair.send_and_wait_for_delivery(&TestPoints::new("doors.b", 1_000, 1_000));
    assert_eq!(us.metrics().get("packetboat_link_reconnects_total{to=\"eu\"}"), Some(0.0));
}

#[test]
fn a_wrong_ca_file_is_named_and_can_be_replaced_while_the_agent_runs() {
    let pair = AuthenticatedAgentPair::new("doors-ca");
    let dir = pair.dir().display().to_string();
    let our_ca = CertificateAuthority::new(pair.dir(), "ours");
    let other_ca = CertificateAuthority::new(pair.dir(), "others");
    our_ca.issue("us", &SUBJECT_ALT_NAMES, 10);
    our_ca.issue("eu", &SUBJECT_ALT_NAMES, 10);
    std::fs::copy(other_ca.cert_path(), format!("{dir}/believed.pem")).unwrap();

    let tls = format!("tls: {{ ca: {dir}/believed.pem, cert: {dir}/us.pem, key: {dir}/us.key }}");
    let forward = format!("forward: {{ to: eu, {tls} }}");
    let (us, _eu) = pair.start(&[&forward], "stomp+tls", CERTIFICATE_USER_ENTRY);

    let points = TestPoints::new("doors.c", 100, 100);
    send_plaintext(pair.us_graphite_address(), &points, points.all()).unwrap();
    poll_until(WAIT_TIMEOUT, "an error that names the file", || {
        let error = last_link_error(&us);
        ok_if(error.contains("believed.pem"), error)
    });
    assert_eq!(us.metrics().get("packetboat_link_up{to=\"eu\"}"), Some(0.0));

    std::fs::copy(our_ca.cert_path(), format!("{dir}/believed.pem")).unwrap();
    pair.wait_for_delivery(&points);
}

#[test]
fn a_wrong_passcode_is_reported_and_can_be_replaced_while_the_agent_runs() {
    let pair = AuthenticatedAgentPair::new("doors-passcode");
    let dir = pair.dir().display().to_string();
    let hash = hash_passcode("correct horse\n");
    let forward = format!("forward: {{ to: eu, login: us, passcode_file: {dir}/passcode }}");
    std::fs::write(format!("{dir}/passcode"), "battery staple\n").unwrap();
    let user =
        format!("us: {{ passcode_hash: \"{hash}\", role: node, send: /queue/graphite, prefixes: doors. }}");
    let (us, eu) = pair.start(&[&forward], "stomp", &user);

    let points = TestPoints::new("doors.d", 100, 100);
    send_plaintext(pair.us_graphite_address(), &points, points.all()).unwrap();
    poll_until(WAIT_TIMEOUT, "a refused login", || {
        let error = last_link_error(&us);
        ok_if(error.contains("wrong login or passcode"), error)
    });

    std::fs::write(format!("{dir}/passcode"), "correct horse\n").unwrap();
    pair.wait_for_delivery(&points);

    // A batch with names that `us` may not send is set aside, and does not delay the others.
    send_plaintext(pair.us_graphite_address(), &TestPoints::new("odd", 1, 1), 0..1).unwrap();
    poll_until(WAIT_TIMEOUT, "a batch that is set aside", || {
        let log = us.log();
        ok_if(log.contains("the `prefixes` of user `us` allow none of its metrics"), log)
    });
    pair.send_and_wait_for_delivery(&TestPoints::new("doors.e", 100, 100));

    // An incorrect passcode is rejected, and no secret appears in a log or a status.
    let Err(rejection) =
        StompConnection::connect(pair.eu_stomp_address(), &[("login", "us"), ("passcode", "battery staple")])
    else {
        panic!("a wrong passcode is accepted");
    };
    assert!(rejection.to_string().contains("wrong login or passcode"), "{rejection}");
    for log in [us.log(), eu.log(), us.status().to_string(), eu.status().to_string()] {
        assert!(
            !log.contains("battery staple") && !log.contains("correct horse") && !log.contains(&hash),
            "{log}"
        );
    }
}
