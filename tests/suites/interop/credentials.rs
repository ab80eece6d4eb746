//! Authentication between two agents, with valid and invalid certificates and passcodes.

use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use tests::certificates::Authority;
use tests::clients::load::plaintext;
use tests::clients::stomp::Stomp;
use tests::mocks::graphite::Sink;
use tests::packetboat::{Packetboat, command};
use tests::points::Points;
use tests::ports::Port;
use tests::scratch::Scratch;
use tests::wait::{until, when};

const LIMIT: Duration = Duration::from_secs(60);
const NAMES: [&str; 2] = ["DNS:node.test", "IP:127.0.0.1"];

/// `us` forwards to `eu`, which admits only its `users`.
struct Pair {
    scratch: Scratch,
    ports: [Port; 4],
    sink: Sink,
}

impl Pair {
    fn new(name: &str) -> Self {
        let sink = Sink::alone();
        Self { scratch: Scratch::new(name), ports: std::array::from_fn(|_| Port::free()), sink }
    }

    fn dir(&self) -> &Path {
        self.scratch.path()
    }

    fn graphite(&self) -> std::net::SocketAddr {
        self.ports[0].address()
    }

    fn stomp(&self) -> std::net::SocketAddr {
        self.ports[2].address()
    }

    /// Starts both agents. `eu` has these `users`, and one listener of type `listen`.
    fn start(&self, us_settings: &str, listen: &str, users: &str) -> (Packetboat, Packetboat) {
        let over_tls = listen == "stomp+tls";
        let [graphite, us_http, stomp, eu_http] = self.ports.each_ref().map(Port::address);
        let dir = self.dir().display();
        let tls = if over_tls {
            format!("tls: {{ cert: {dir}/eu.pem, key: {dir}/eu.key, client_ca: {dir}/ours.pem }}\n    ")
        } else {
            String::new()
        };

        let text = format!(
            "mesh: test\nself_metrics: off\nagents:\n  us:\n    listen: {{ graphite: \"{graphite}\", http: \"{us_http}\" }}\n    \
             spool: {{ dir: {dir}/us }}\n{us_settings}  eu:\n    listen: {{ {listen}: \"{stomp}\", http: \"{eu_http}\" }}\n    \
             {tls}users:\n{users}    \
             spool: {{ dir: {dir}/eu }}\n    forward: {{ name: sink, to: \"graphite://{}\" }}\n",
            self.sink.address()
        );
        let topology = self.scratch.write("topology.yaml", &text);

        let eu = Packetboat::agent("eu", &topology, eu_http, &self.scratch);
        let us = Packetboat::agent("us", &topology, us_http, &self.scratch);
        (us, eu)
    }

    fn arrives(&self, points: &Points) {
        plaintext(self.graphite(), points, points.all()).unwrap();
        self.has_arrived(points);
    }

    fn has_arrived(&self, points: &Points) {
        until(LIMIT, "all lines at the sink", || {
            let comparison = self.sink.ledger().compare(points, points.all());
            assert_eq!(comparison.duplicates, 0);
            when(comparison.missing.is_empty(), comparison.missing.len())
        });
    }
}

/// The last error of the link of `us`.
fn last_error(us: &Packetboat) -> String {
    us.status()["links"][0]["last_error"].as_str().unwrap_or_default().to_owned()
}

const NODE: &str = "      node: { certificate: node.test, role: node, node: us, send: /queue/graphite }\n";

#[test]
fn certificates_identify_nodes_and_can_be_replaced_while_a_link_is_up() {
    let pair = Pair::new("doors");
    let dir = pair.dir().display().to_string();
    let our_ca = Authority::new(pair.dir(), "ours");
    our_ca.sign("us", &NAMES, 10);
    our_ca.sign("eu", &NAMES, 10);
    let us_settings = format!(
        "    tls: {{ ca: {dir}/ours.pem, cert: {dir}/us.pem, key: {dir}/us.key }}\n    forward: {{ to: eu, tls: {{ ca: {dir}/ours.pem, cert: {dir}/us.pem, key: {dir}/us.key }} }}\n"
    );

    pair.sink.proxy().leave();
    let (us, eu) = pair.start(&us_settings, "stomp+tls", NODE);
    let points = Points::new("doors.a", 100, 5_000);
    plaintext(pair.graphite(), &points, points.all()).unwrap();
    until(LIMIT, "all lines at `eu`", || {
        let backlog = us.backlog("eu");
        when(backlog == 0, format!("{backlog} wait: {}", last_error(&us)))
    });

    let export = command(&["spool", "export", "--numbers", "--dir", &format!("{dir}/eu")]);
    let export = String::from_utf8(export.stdout).unwrap();
    assert!(export.lines().count() == 5_000 && export.lines().all(|line| line.starts_with("us:")));

    // `eu` loads a new certificate only once the matching key is present. The link stays up throughout.
    let expiry_days = || {
        let metrics = eu.metrics();
        metrics.sum("packetboat_certificate_expiry_seconds").unwrap() / 86_400.0
    };
    let old_expiry_days = expiry_days();
    let renewal = our_ca.sign("eu-new", &NAMES, 20);
    std::fs::rename(&renewal.cert, format!("{dir}/eu.pem")).unwrap();
    until(LIMIT, "a stale certificate", || {
        let stale = eu.metrics().sum("packetboat_certificate_stale");
        when(stale == Some(1.0), format!("{stale:?}"))
    });
    assert!((expiry_days() - old_expiry_days).abs() < 1.0, "the metric shows the old certificate");

    std::fs::rename(&renewal.key, format!("{dir}/eu.key")).unwrap();
    until(LIMIT, "the new certificate", || {
        let stale = eu.metrics().sum("packetboat_certificate_stale");
        when(
            stale == Some(0.0) && expiry_days() > old_expiry_days + 5.0,
            format!("{stale:?}, {} days", expiry_days()),
        )
    });

    pair.sink.proxy().restore();
    pair.has_arrived(&points);
    pair.arrives(&Points::new("doors.b", 100, 1_000));
    assert_eq!(us.metrics().get("packetboat_link_reconnects_total{to=\"eu\"}"), Some(0.0));
}

#[test]
fn a_wrong_ca_file_is_named_and_can_be_replaced_while_the_agent_runs() {
    let pair = Pair::new("doors-ca");
    let dir = pair.dir().display().to_string();
    let our_ca = Authority::new(pair.dir(), "ours");
    let other_ca = Authority::new(pair.dir(), "others");
    our_ca.sign("us", &NAMES, 10);
    our_ca.sign("eu", &NAMES, 10);
    std::fs::copy(other_ca.pem(), format!("{dir}/believed.pem")).unwrap();

    let us_settings = format!(
        "    forward: {{ to: eu, tls: {{ ca: {dir}/believed.pem, cert: {dir}/us.pem, key: {dir}/us.key }} }}\n"
    );
    let (us, _eu) = pair.start(&us_settings, "stomp+tls", NODE);

    let points = Points::new("doors.c", 10, 100);
    plaintext(pair.graphite(), &points, points.all()).unwrap();
    until(LIMIT, "an error that names the file", || {
        let error = last_error(&us);
        when(error.contains("believed.pem"), error)
    });
    assert_eq!(us.metrics().get("packetboat_link_up{to=\"eu\"}"), Some(0.0));

    std::fs::copy(our_ca.pem(), format!("{dir}/believed.pem")).unwrap();
    pair.has_arrived(&points);
}

#[test]
fn a_wrong_passcode_is_reported_and_can_be_replaced_while_the_agent_runs() {
    let pair = Pair::new("doors-passcode");
    let dir = pair.dir().display().to_string();
    let hash = hash_of("correct horse");
    let us_settings = format!("    forward: {{ to: eu, login: us, passcode_file: {dir}/passcode }}\n");
    std::fs::write(format!("{dir}/passcode"), "battery staple\n").unwrap();
    let users = format!(
        "      us: {{ passcode_hash: \"{hash}\", role: node, send: /queue/graphite, prefixes: doors. }}\n"
    );
    let (us, eu) = pair.start(&us_settings, "stomp", &users);

    let points = Points::new("doors.d", 10, 100);
    plaintext(pair.graphite(), &points, points.all()).unwrap();
    until(LIMIT, "a refused login", || {
        let error = last_error(&us);
        when(error.contains("wrong login or passcode"), error)
    });

    std::fs::write(format!("{dir}/passcode"), "correct horse\n").unwrap();
    pair.has_arrived(&points);

    // A batch with names that `us` may not send is set aside, and does not delay the others.
    plaintext(pair.graphite(), &Points::new("odd", 1, 1), 0..1).unwrap();
    until(LIMIT, "a batch that is set aside", || {
        let log = us.log();
        when(log.contains("the `prefixes` of user `us` allow none of its metrics"), log)
    });
    pair.arrives(&Points::new("doors.e", 10, 100));

    // An incorrect passcode is rejected, and no secret appears in a log or a status.
    let Err(rejection) = Stomp::connect(pair.stomp(), &[("login", "us"), ("passcode", "battery staple")])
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

fn hash_of(passcode: &str) -> String {
    let mut child = Command::new(tests::packetboat::binary())
        .arg("passcode")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();

    child.stdin.take().unwrap().write_all(format!("{passcode}\n").as_bytes()).unwrap();
    String::from_utf8(child.wait_with_output().unwrap().stdout).unwrap().trim().to_owned()
}
