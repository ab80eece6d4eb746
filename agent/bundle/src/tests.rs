//! Tests of whole runs of `create` in a temporary directory.

use std::fs;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};

use access::users::is_hash_of_passcode;
use tempfile::TempDir;
use topology::Topology;

use super::archive::Bundle;
use super::create::{CreateRequest, create};
use super::report::{Change, Report};
use super::x509::{Chain, DAY_SECONDS};

const BROKERED: &str = "mesh: acme
x-site: &site
  tls: { cert: /p/node.pem, key: /p/node.key, ca: /p/ca.pem, client_ca: /p/ca.pem }
  listen: { stomp: 127.0.0.1:61613, https: 0.0.0.0:9614 }
brokers:
  mq: { urls: [stomp+tls://mq1, stomp+tls://192.0.2.1], tls: { ca: /p/ca.pem }, headers: { send: { x-queue-type: quorum } } }
consumers:
  eu: { host: eu, from: mq, login: eu, passcode_file: /p/mq.passcode, graphite: [graphite] }
agents:
  us: { <<: *site, host: us.example, forward: { to: mq, login: us, passcode_file: /p/mq.passcode } }
  sa: { <<: *site, host: sa.example, forward: { to: mq, login: sa, passcode_file: /p/mq.passcode } }
";

struct Workstation {
    dir: TempDir,
    renew: bool,
    now_seconds: i64,
}

impl Workstation {
    fn new() -> Self {
        Self {
            dir: TempDir::new().unwrap(),
            renew: false,
            now_seconds: 1_800_000_000,
        }
    }

    fn after_first_run(text: &str) -> Self {
        let workstation = Self::new();
        workstation.run(text).unwrap();
        workstation
    }

    fn run(&self, text: &str) -> anyhow::Result<Report> {
        let request = CreateRequest {
            mesh: &Topology::parse(text).unwrap(),
            topology_text: text,
            topology_file: std::path::Path::new("absent.yaml"),
            output: &self.path(""),
            renew: self.renew,
            now_seconds: self.now_seconds,
        };
        let mut report = Report::default();
        tokio::runtime::Builder::new_current_thread()
            .build()?
            .block_on(create(request, &mut report))?;
        Ok(report)
    }

    #[track_caller]
    fn assert_fails(&self, text: &str, expected: &str) {
        let error = self.run(text).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }

    #[track_caller]
    fn assert_warns(&self, text: &str, expected: &str) {
        let warnings = self.run(text).unwrap().warnings.join("\n");
        assert!(warnings.contains(expected), "{warnings}");
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join("bundles").join(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    fn write(&self, name: &str, content: &str) {
        fs::create_dir_all(self.path(name).parent().unwrap()).unwrap();
        fs::write(self.path(name), content).unwrap();
    }

    fn bundled(&self, node: &str, file: &str) -> String {
        let bundle = Bundle::read(&self.path(&format!("{node}.tar"))).unwrap();
        str::from_utf8(bundle.get(file).unwrap()).unwrap().trim().to_owned()
    }

    fn archives_with(&self, secret: &str) -> Vec<&'static str> {
        let mut names = vec!["mq", "us", "sa", "eu", "prometheus"];
        names.retain(|name| self.read(&format!("{name}.tar")).contains(secret.trim()));
        names
    }
}

fn changed_files(report: &Report, archive: &str) -> String {
    let bundle = report
        .bundles
        .iter()
        .find(|bundle| bundle.archive == archive)
        .unwrap();
    match &bundle.change {
        Change::Files(names) => names.join(" "),
        other => format!("{other:?}"),
    }
}

fn assert_private(path: &Path) {
    assert_eq!(fs::metadata(path).unwrap().mode() & 0o077, 0, "{}", path.display());
    for entry in fs::read_dir(path).into_iter().flatten() {
        assert_private(&entry.unwrap().path());
    }
}

#[test]
fn a_secret_is_private_and_only_in_its_own_bundle() {
    let host = Workstation::after_first_run(BROKERED);
    assert_private(&host.path(""));
    assert_eq!(host.archives_with(&host.read("secrets/certificates/us.key")), ["us"]);
    assert_eq!(host.archives_with(&host.read("secrets/certificates/mq.key")), ["mq"]);
    assert_eq!(host.archives_with(&host.read("secrets/passcodes/mq/sa.passcode")), ["sa"]);

    // Some CAs keep their key and certificate in one file.
    let ca_key = host.read("secrets/ca.key");
    host.write("secrets/ca.pem", &(host.read("secrets/ca.pem") + &ca_key));
    host.run(BROKERED).unwrap();
    assert!(host.archives_with(&ca_key).is_empty());
}

#[test]
fn later_runs_change_only_what_the_topology_changes() {
    let host = Workstation::after_first_run(BROKERED);
    let report = host.run(BROKERED).unwrap();
    assert!(report.bundles.iter().all(|bundle| bundle.change == Change::Unchanged), "{report:?}");
    assert!(report.warnings.is_empty(), "{report:?}");
    host.assert_warns(&BROKERED.replace("[graphite]", "['graphite:2004']"), "carbon's pickle port");
    host.run(BROKERED).unwrap();

    let text = BROKERED.replace("sa.example", "192.0.2.7")
        + "  ap: { <<: *site, host: ap, forward: { to: mq, login: ap, passcode_file: /p/mq.passcode } }";
    let report = host.run(&text).unwrap();
    assert_eq!(report.reissued, ["sa: its names changed"]);
    assert_eq!(changed_files(&report, "us.tar"), "topology.yaml");
    assert_eq!(changed_files(&report, "sa.tar"), "node.pem topology.yaml");
    assert_eq!(changed_files(&report, "ap.tar"), "New");

    host.assert_fails(&BROKERED.replace("acme", "staging"), "belongs to the mesh `acme`");
}

#[test]
fn a_removed_node_never_gets_its_credentials_back() {
    let host = Workstation::after_first_run(BROKERED);
    let old_credentials = ["mq.passcode", "node.key"].map(|file| host.bundled("sa", file));
    let first_created: i64 = host.bundled("mq", "created").parse().unwrap();

    let (without_sa, _) = BROKERED.split_once("  sa:").unwrap();
    let report = host.run(without_sa).unwrap();
    assert_eq!(
        report.removed_files,
        [
            "secrets/certificates/sa.key",
            "secrets/certificates/sa.pem",
            "secrets/passcodes/mq/sa.passcode",
            "sa.tar"
        ]
    );
    assert!(report.removed_dir.join("sa.tar").exists() && report.warnings.is_empty(), "{report:?}");
    assert!(host.bundled("mq", "created").parse::<i64>().unwrap() > first_created);

    host.run(BROKERED).unwrap();
    assert!(
        old_credentials
            .iter()
            .all(|secret| host.archives_with(secret).is_empty())
    );
}

#[test]
fn a_supplied_file_is_used_or_reported() {
    let text = BROKERED.replace("login: us", "login: svc.metrics");
    let host = Workstation::new();
    host.write("secrets/passcodes/mq/svc.metrics.passcode", "correct horse\n");
    assert!(host.run(&text).unwrap().warnings.is_empty());
    assert_eq!(host.bundled("us", "mq.passcode"), "correct horse");

    for file in
        ["passcodes/mq/us.passcode", "passcodes/sa.passcode", "certificates/us.crt", "supplied/us/token"]
    {
        host.write(&format!("secrets/{file}"), "x");
        host.assert_warns(&text, &format!("{file} is not used"));
    }

    host.write("secrets/passcodes/mq/svc%2Emetrics.passcode", "another\n");
    host.assert_fails(&text, "svc.metrics.passcode differ");
}

#[test]
fn no_certificate_outlives_its_ca() {
    let mut host = Workstation::after_first_run(BROKERED);
    host.now_seconds += 3600 * DAY_SECONDS;
    host.assert_warns(BROKERED, "ca.pem expires in 50 days");

    let expiry = |file| {
        Chain::parse(host.bundled("us", file).as_bytes())
            .unwrap()
            .info
            .not_after_seconds
    };
    assert_eq!(expiry("node.pem"), expiry("ca.pem"));
}

#[test]
fn renewal_changes_only_certificates() {
    let mut host = Workstation::after_first_run(BROKERED);
    host.now_seconds += 350 * DAY_SECONDS;
    host.assert_warns(BROKERED, "us.pem expires in 15 days; run this command with --renew");

    host.renew = true;
    let report = host.run(BROKERED).unwrap();
    assert_eq!(changed_files(&report, "us.tar"), "node.pem");
    assert_eq!(changed_files(&report, "eu.tar"), "Unchanged");

    host.renew = false;
    assert!(host.run(BROKERED).unwrap().warnings.is_empty());
    host.now_seconds += 400 * DAY_SECONDS;
    assert_eq!(host.run(BROKERED).unwrap().reissued.len(), 4, "expired certificates are never bundled");
}

#[test]
fn a_lost_ca_is_never_replaced() {
    let mut host = Workstation::after_first_run(BROKERED);
    fs::remove_file(host.path("secrets/ca.key")).unwrap();
    assert_eq!(changed_files(&host.run(BROKERED).unwrap(), "us.tar"), "Unchanged");

    host.renew = true;
    host.assert_fails(BROKERED, "ca.key is missing");
    fs::remove_file(host.path("secrets/ca.pem")).unwrap();
    host.assert_fails(BROKERED, "ca.pem is missing");
    fs::remove_dir_all(host.path("secrets")).unwrap();
    host.assert_fails(BROKERED, "secrets is missing");
}

#[test]
fn own_certificates_are_validated_and_kept() {
    let other = Workstation::after_first_run(BROKERED);
    let certificate = other.bundled("us", "node.pem");
    let mut host = Workstation::after_first_run(BROKERED);
    host.renew = true;

    host.write("secrets/certificates/us.pem", &certificate);
    host.assert_fails(BROKERED, "does not match the certificate");
    host.write("secrets/certificates/us.key", &other.bundled("us", "node.key"));
    host.assert_fails(BROKERED, "is not signed by a CA in ca.pem");

    host.write("secrets/ca.pem", &(host.read("secrets/ca.pem") + &other.read("secrets/ca.pem")));
    host.run(BROKERED).unwrap();
    assert_eq!(host.bundled("us", "node.pem"), certificate);

    host.assert_fails(&BROKERED.replace("us.example", "new"), "lacks the subject alternative name new");
    host.now_seconds += 400 * DAY_SECONDS;
    host.assert_fails(BROKERED, "us.pem has expired");
    assert_eq!(host.read("secrets/certificates/us.pem"), certificate);
}

#[test]
fn a_replaced_ca_signs_all_generated_certificates_again() {
    let other = Workstation::after_first_run(&BROKERED.replace("acme", "corporate"));
    let host = Workstation::after_first_run(BROKERED);

    host.write("secrets/ca.pem", &other.read("secrets/ca.pem"));
    host.assert_fails(BROKERED, "ca.key does not match");
    host.write("secrets/ca.key", &other.read("secrets/ca.key"));
    assert_eq!(changed_files(&host.run(BROKERED).unwrap(), "us.tar"), "ca.pem node.pem");
}

#[test]
fn agents_get_the_hashes_and_names_that_their_users_need() {
    let text = include_str!("../../../topology/examples/mesh.yaml")
        .replace("certificate: graphite.eu.example.net", "certificate: EU Graphite");
    let host = Workstation::after_first_run(&text);

    let passcode = host.bundled("eu-hub", "dmz-web.passcode");
    assert!(is_hash_of_passcode(&host.bundled("dmz-web", "eu-hub.hash"), &passcode));
    assert!(!host.read("dmz-web.tar").contains(&passcode));

    let chain = Chain::parse(host.bundled("graphite-eu", "graphite-eu.pem").as_bytes()).unwrap();
    assert_eq!(chain.info.subject_names(), ["graphite.eu.example.net", "EU Graphite"]);

    let report = host.run(&text).unwrap();
    assert_eq!(changed_files(&report, "dmz-web.tar"), "Unchanged");
    assert!(report.notes.concat().contains("passcodes/dmz-web/web.passcode"), "{report:?}");
    assert!(
        report
            .warnings
            .concat()
            .contains("agents.us-east.users has a `passcode_hash`"),
        "{report:?}"
    );
}

#[test]
fn a_failover_list_has_one_passcode_that_matches_any_inline_hash() {
    let hash = access::users::hash_passcode(b"correct horse").unwrap();
    let text = format!(
        "mesh: m
x-hub: &hub {{ listen: {{ stomp: 0.0.0.0:61613 }} }}
agents:
  us: {{ host: us, forward: {{ to: [a, b], login: us, passcode_file: /p/hub }} }}
  a: {{ <<: *hub, host: a, users: {{ us: {{ passcode_hash: '{hash}', send: /queue/graphite, role: node }} }} }}
  b: {{ <<: *hub, host: b, users: {{ us: {{ passcode_hash_file: /p/us, send: /queue/graphite, role: node }} }} }}"
    );
    let host = Workstation::new();
    host.assert_fails(&text, "secrets/passcodes/a/us.passcode");

    host.write("secrets/passcodes/a/us.passcode", "correct horse\r\n");
    host.run(&text).unwrap();
    assert_eq!(host.bundled("us", "hub"), "correct horse");
    assert!(is_hash_of_passcode(&host.bundled("b", "us"), "correct horse"));
    assert!(!host.path("secrets/ca.pem").exists());
}

#[test]
fn a_path_on_a_host_has_one_content() {
    let shared_host = BROKERED.replace("host: eu,", "host: us.example,");
    let host = Workstation::new();
    host.assert_warns(&shared_host, "`eu` and `us` share one passcode");
    assert_eq!(host.archives_with(&host.bundled("us", "mq.passcode")), ["us", "eu"]);
    host.assert_warns(BROKERED, "contain the same passcode");

    let host = Workstation::after_first_run(BROKERED);
    host.assert_fails(&shared_host, "us.passcode differ");
    host.assert_fails(&BROKERED.replace("host: eu,", "").replace("host: us.example,", ""), "set `host`");
    host.assert_fails(&BROKERED.replace("/p/mq.passcode", "/p/ca.pem"), "different kinds of credential");

    host.run(&BROKERED.replace("node.key", "node.pem")).unwrap();
    assert!(
        host.bundled("us", "node.pem")
            .contains("END CERTIFICATE-----\n-----BEGIN PRIVATE KEY")
    );
}

#[test]
fn credentials_that_cannot_be_generated_are_requested() {
    let text = "mesh: m\nagents: { a: { forward: { name: db, to: 'prometheus+https://db/write', passcode_file: /p/token } } }";
    let host = Workstation::new();
    host.assert_warns(text, "secrets/supplied/a/token");
    host.write("secrets/supplied/a/token", "bearer");
    assert!(host.run(text).unwrap().warnings.is_empty());
    assert_eq!(host.bundled("a", "token"), "bearer");

    let text = BROKERED.replace("{ ca: /p/ca.pem }", "{ ca: /etc/ssl/all.crt }");
    let host = Workstation::new();
    host.assert_warns(&text, "us.tar lacks /etc/ssl/all.crt");
    host.assert_warns(&text, "will reject the generated certificate");
}

#[test]
fn names_neither_collide_nor_leave_the_directory() {
    let text = BROKERED
        .replace("  us:", "  ca:")
        .replace("  sa:", "  prometheus:")
        .replace("login: us", "login: ../../../../x")
        .replace("mq.passcode", "bundle.json");
    let host = Workstation::after_first_run(&text);

    assert_eq!(fs::read_dir(host.dir.path()).unwrap().count(), 1);
    assert!(!host.read("ca.tar").contains(&host.read("secrets/ca.key")));
    assert!(
        !host
            .read("prometheus.scraper.tar")
            .contains(&host.bundled("prometheus", "node.key"))
    );
    assert_eq!(host.bundled("eu", "2-bundle.json"), host.read("secrets/passcodes/mq/eu.passcode").trim());
}

#[test]
fn nothing_is_written_through_a_symbolic_link() {
    let outside = TempDir::new().unwrap();
    let host = Workstation::new();
    fs::create_dir_all(host.path("secrets")).unwrap();
    symlink(outside.path().join("file"), host.path("us.tar")).unwrap();
    symlink(outside.path(), host.path("secrets/passcodes")).unwrap();

    host.assert_fails(BROKERED, "passcodes is a symbolic link");
    fs::remove_file(host.path("secrets/passcodes")).unwrap();
    host.run(BROKERED).unwrap();
    assert_eq!(fs::read_dir(outside.path()).unwrap().count(), 0);
}

#[test]
fn every_example_topology_has_bundles() {
    for entry in fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../topology/examples")).unwrap() {
        let path = entry.unwrap().path();
        let result = Workstation::new().run(&fs::read_to_string(&path).unwrap());
        assert!(result.is_ok(), "{}: {result:?}", path.display());
    }
}

#[test]
fn an_external_broker_gets_a_request_instead_of_a_bundle_and_invented_credentials() {
    let text = "mesh: acme
brokers: { mq: { urls: [stomp+tls://mq], external: true, vhost: ops, login: pb, passcode_file: /p/mq.passcode } }
agents: { us: { host: us, forward: { to: mq } } }
";
    let workstation = Workstation::new();
    let report = workstation.run(text).unwrap();

    assert_eq!((report.new_passcodes, report.new_certificates, report.has_new_ca), (0, 0, false));
    assert!(!workstation.path("mq.tar").exists());
    assert!(
        report.broker_requests[0].contains("rabbitmqctl set_permissions -p ops pb '^(graphite|"),
        "{report:?}"
    );
    assert!(report.warnings.concat().contains("secrets/supplied/us/mq.passcode"), "{report:?}");

    fs::create_dir_all(workstation.path("secrets/supplied")).unwrap();
    fs::write(workstation.path("secrets/supplied/mq.passcode"), "theirs\n").unwrap();
    assert_eq!(workstation.run(text).unwrap().warnings, [""; 0]);
    assert_eq!(
        Bundle::read(&workstation.path("us.tar"))
            .unwrap()
            .get("mq.passcode")
            .unwrap(),
        b"theirs\n"
    );
}
