//! An agent ingests OTLP from the real SDKs, and translates it into the same series as Prometheus 3.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};
use tests::certificates::CertificateAuthority;
use tests::deployment::node::wait_for_empty_backlog;
use tests::deployment::{Deployment, forward_to_graphite};
use tests::packetboat::{PacketboatProcess, hash_passcode, run_packetboat};
use tests::ports::TestPort;
use tests::process::ChildProcess;
use tests::python::python_path;
use tests::scratch::ScratchDir;
use tests::servers::carbon::CarbonCache;
use tests::servers::remote_write::{DatabaseProduct, DatabaseServer};
use tests::wait::{ok_if, poll_until};
use tests::{node_js, programs, short_or_full};

const WAIT_TIMEOUT: Duration = Duration::from_secs(240);
const FIXTURE_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/fixtures/clients/otlp");

/// An agent with two OTLP ports, and a hub that is not running yet.
struct OtlpSite {
    edge: PacketboatProcess,
    ports: [TestPort; 2],
    topology: PathBuf,
    deployment: Deployment,
}

impl OtlpSite {
    /// `edge` and `hub` contain extra topology keys for the agents.
    fn start(listener: &str, edge: &[&str], hub: &[&str]) -> Self {
        let deployment = Deployment::new("otlp", &["edge", "hub"]);
        let ports = [TestPort::reserve(), TestPort::reserve()];

        let listen = format!("{listener}: ['{}', '{}']", ports[0].address(), ports[1].address());
        let edge_entry = deployment.agent_entry("edge").listen_setting(&listen);
        let topology = deployment
            .topology()
            .setting("queues: { /queue/small: { max_size: 16MiB } }")
            .custom_agent(&edge_entry, &[edge, &["forward: hub"]].concat())
            .agent("hub", hub)
            .write();

        Self {
            edge: deployment.start_agent("edge", &topology),
            ports,
            topology,
            deployment,
        }
    }

    fn start_hub(&self) -> PacketboatProcess {
        self.deployment.start_agent("hub", &self.topology)
    }

    /// Starts a program that is configured with only the endpoint and its `name`. It exits after `seconds`.
    fn spawn_program(&self, name: &str, program: &mut Command, scheme: &str, seconds: usize) -> ChildProcess {
        let port = if name == "grpc" {
            self.ports[0].number()
        } else {
            self.ports[1].number()
        };
        program
            .current_dir(FIXTURE_DIR)
            .arg(seconds.to_string())
            .env("OTEL_SERVICE_NAME", name);
        program.env("OTEL_EXPORTER_OTLP_ENDPOINT", format!("{scheme}://localhost:{port}"));
        ChildProcess::spawn(name, program, &self.deployment.path(&format!("{name}.log")))
    }

    /// Returns the response's status, `Retry-After` header and body.
    fn post(&self, path: &str, headers: &[(&str, &str)], body: impl AsRef<[u8]>) -> (u16, String, Value) {
        let mut request = ureq::post(format!("http://{}{path}", self.ports[1].address()))
            .header("content-type", "application/json");
        for &(name, value) in headers {
            request = request.header(name, value);
        }
        let mut response = request
            .config()
            .http_status_as_error(false)
            .build()
            .send(body.as_ref())
            .unwrap();

        let retry_after = response
            .headers()
            .get("retry-after")
            .map_or("", |value| value.to_str().unwrap())
            .to_owned();
        let json = serde_json::from_reader(response.body_mut().as_reader()).unwrap();
        (response.status().as_u16(), retry_after, json)
    }

    fn run_command(&self, words: &[&str]) -> String {
        let dir = self.deployment.path("edge").display().to_string();
        String::from_utf8(run_packetboat(&[words, &["--dir", &dir]].concat()).stdout).unwrap()
    }
}

fn python_sdk_command() -> Command {
    let mut program = ChildProcess::command(python_path().with_file_name("opentelemetry-instrument"));
    // These would override the CA of a test.
    program.env_remove("REQUESTS_CA_BUNDLE").env_remove("CURL_CA_BUNDLE");
    program.arg(python_path()).arg("program.py");
    program
}

/// Waits for the program to exit successfully, and returns its output.
fn wait_for_success(mut program: ChildProcess) -> String {
    assert!(program.wait_for_exit(WAIT_TIMEOUT).success(), "{}", program.log());
    program.log()
}

fn database_link(database: &DatabaseServer) -> String {
    format!("{{ name: db, to: 'prometheus+http://{}' }}", database.address())
}

/// Returns the samples and the exemplars of every series.
fn query_all_series(database: &DatabaseServer) -> BTreeSet<String> {
    let mut content = BTreeSet::new();
    for (path, pointer) in [("query", "/data/result"), ("query_exemplars", "/data")] {
        let request = ureq::get(format!("http://{}/api/v1/{path}", database.address()));
        let mut response = request.query("query", "{__name__!=''}[1h]").call().unwrap();
        let json: Value = serde_json::from_reader(response.body_mut().as_reader()).unwrap();

        let series = json.pointer(pointer).unwrap().as_array().unwrap();
        content.extend(series.iter().map(Value::to_string));
    }
    content
}

#[test]
#[cfg_attr(without = "upstream", ignore)]
fn prometheus_makes_the_same_series_of_the_same_requests() {
    let promote = "promote_resource_attributes: [http.route, service.name, 1st, name, le, job, zoné]";
    for (names, config) in
        [("prometheus", ""), ("prometheus", promote), ("unchanged", "translation_strategy: NoTranslation")]
    {
        let [oracle, database] =
            [&format!("otlp: {{ {config} }}"), "global: {}"].map(DatabaseServer::start_upstream_prometheus);
        let promoted = if config == promote {
            format!("otlp_{promote}")
        } else {
            String::new()
        };
        let site = OtlpSite::start(
            "otlp",
            &[&format!("otlp_names: {names}"), "otlp_deltas: pass", &promoted],
            &[&format!("forward: {}", database_link(&database))],
        );
        let hub = site.start_hub();

        let addresses = [site.ports[0].address(), oracle.address()].map(|address| address.to_string());
        let output = ChildProcess::command(python_path())
            .arg(format!("{FIXTURE_DIR}/generated.py"))
            .args(addresses)
            .output()
            .unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        wait_for_empty_backlog(&site.edge, "hub");
        wait_for_empty_backlog(&hub, "db");

        let [expected, actual] = [&oracle, &database].map(query_all_series);
        assert!(expected.len() > 1000);
        for part in ["\"histograms\"", "trace_id", "target_info"] {
            assert!(expected.iter().any(|series| series.contains(part)));
        }

        let format_difference = |set: &BTreeSet<String>, other| {
            set.difference(other).take(4).cloned().collect::<Vec<_>>().join("\n")
        };
        assert!(
            expected == actual,
            "{names} lacks:\n{}\nand has:\n{}",
            format_difference(&expected, &actual),
            format_difference(&actual, &expected)
        );
    }
}

#[test]
#[cfg_attr(any(without = "javaagent", without = "testing"), ignore)]
fn the_sdks_reach_prometheus_and_carbon_through_an_outage() {
    let database = DatabaseServer::start(DatabaseProduct::Prometheus3);
    let carbon = CarbonCache::start();
    let forward = format!(
        "forward: [{}, {{ name: g, to: 'graphite://{}' }}]",
        database_link(&database),
        carbon.address()
    );
    let mut site = OtlpSite::start("otlp", &[], &[&forward]);

    // Each SDK exports once a minute and at exit.
    let seconds = short_or_full(0, 130);
    let run = |name, program: &mut Command| site.spawn_program(name, program, "http", seconds);
    let programs = [
        run("grpc", &mut python_sdk_command()),
        run("http", python_sdk_command().env("OTEL_EXPORTER_OTLP_PROTOCOL", "http/protobuf")),
        run(
            "node",
            ChildProcess::command("/usr/bin/node")
                .env("NODE_PATH", node_js::modules_dir())
                .arg("program.js"),
        ),
    ];
    let mut expected = Vec::from(["grpc", "http", "node"].map(|job| ("shop_orders_total;country=de", job)));

    let agent = programs::java_agent_path();
    let mut compiler = ChildProcess::command("javac");
    compiler
        .arg("-d")
        .arg(site.deployment.scratch().path())
        .arg(format!("{FIXTURE_DIR}/Program.java"));
    assert!(compiler.status().unwrap().success());

    let mut java = ChildProcess::command("java");
    java.arg(format!("-javaagent:{}", agent.display()))
        .arg("-cp")
        .arg(site.deployment.scratch().path())
        .arg("Program");
    // The Java agent stops measuring the JVM before its last export.
    java.envs(short_or_full(Some(("OTEL_METRIC_EXPORT_INTERVAL", "1000")), None));
    let java = site.spawn_program("java", &mut java, "http", 600);
    poll_until(WAIT_TIMEOUT, "the exports of Java", || {
        ok_if(
            site.run_command(&["spool", "export"])
                .matches("jvm_cpu_count")
                .count()
                > seconds / 60,
            java.log(),
        )
    });

    // A running JVM would add series while the test compares the databases.
    drop(java);
    expected.push(("jvm_cpu_count", "java"));
    let logs: String = programs.into_iter().map(wait_for_success).collect();
    assert_eq!(site.edge.status()["troubled_clients"], json!([]));

    site.edge.kill();
    let hub = site.start_hub();
    site.edge.restart();
    site.edge.wait_until_ready();
    wait_for_empty_backlog(&site.edge, "hub");
    wait_for_empty_backlog(&hub, "db");

    let samples = database.samples();
    for (name, job) in expected {
        let series = samples
            .iter()
            .find(|(key, _)| key.starts_with(name) && key.ends_with(&format!(";job={job}")));
        let (_, values) = series.unwrap_or_else(|| panic!("no {name} of {job}: {logs}"));
        assert!(
            values.len() > seconds / 60 && values.values().all(|&value| value == 7.0 || job == "java"),
            "{job}: {values:?}"
        );
    }

    poll_until(WAIT_TIMEOUT, "each series in carbon", || {
        let files = carbon
            .whisper()
            .read_all()
            .into_iter()
            .filter(|(file, _)| file.iter().any(|component| component == "_tagged"));
        let files_with_values = files.filter(|(_, values)| !values.is_empty()).count();
        ok_if(files_with_values == samples.len(), format!("{files_with_values} of {}", samples.len()))
    });
}

#[test]
fn a_user_sends_over_tls_and_graphite_gets_paths() {
    let scratch = ScratchDir::new("otlp-tls");
    let carbon = CarbonCache::start();
    let authority = CertificateAuthority::new(scratch.path(), "ca");
    let certificate = authority.issue("edge", &["DNS:localhost"], 30);

    let hash = hash_passcode("correct horse");
    let edge: [&str; 4] = [
        &format!("tls: {{ cert: {}, key: {} }}", certificate.cert.display(), certificate.key.display()),
        &format!(
            "users: {{ web: {{ passcode_hash: '{hash}', send: /queue/graphite, prefixes: [grpc., http.] }} }}"
        ),
        "otlp_names: '{service.name}.{host.name}.{name}'",
        "rules: [{ rename: 'http.**', to: 'web.$1' }]",
    ];
    let site = OtlpSite::start("otlp+tls", &edge, &[&forward_to_graphite("g", carbon.address())]);
    let _hub = site.start_hub();

    let run = |name, protocol, headers| {
        let mut program = python_sdk_command();
        program
            .env("OTEL_EXPORTER_OTLP_CERTIFICATE", authority.cert_path())
            .env("OTEL_EXPORTER_OTLP_PROTOCOL", protocol);
        wait_for_success(site.spawn_program(
            name,
            program.env("OTEL_EXPORTER_OTLP_HEADERS", headers),
            "https",
            0,
        ))
    };

    run("nobody", "grpc", "");
    assert!(
        site.edge.status()["troubled_clients"]
            .to_string()
            .contains("OTEL_EXPORTER_OTLP_HEADERS")
    );

    let login = "authorization=Basic%20d2ViOmNvcnJlY3QgaG9yc2U=";
    let logs = [("other", "grpc"), ("grpc", "grpc"), ("http", "http/protobuf")]
        .map(|(name, protocol)| run(name, protocol, login));

    let host = rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .replace(|character: char| !character.is_alphanumeric() && character != '-', "_");
    for (path, value) in
        [(&format!("grpc.{host}.shop.orders.country.de"), 7.0), (&format!("web.{host}.shop.wait.sum"), 0.25)]
    {
        assert_eq!(
            poll_until(WAIT_TIMEOUT, path, || carbon.whisper().first_point(path).ok_or(logs.concat())).1,
            value
        );
    }

    assert!(
        site.edge
            .metrics()
            .get("packetboat_rejected_metrics_total{input=\"otlp\",reason=\"not_allowed\"}")
            > Some(0.0)
    );
}

fn sum_request(metrics: impl IntoIterator<Item = (u8, String)>) -> String {
    let metric = |(temporality, label)| {
        let point = json!({ "timeUnixNano": "1700000000000000000", "asInt": 1, "attributes": [{ "key": "b", "value": { "stringValue": label } }] });
        json!({ "name": "a", "sum": { "aggregationTemporality": temporality, "dataPoints": [point] } })
    };
    json!({ "resourceMetrics": [{ "scopeMetrics": [{ "metrics": metrics.into_iter().map(metric).collect::<Vec<_>>() }] }] }).to_string()
}

#[test]
fn the_responses_follow_the_specification() {
    let site = OtlpSite::start("otlp", &[], &[]);
    let post = |headers: &[_], body: &str| site.post("/v1/metrics", headers, body);
    assert_eq!(post(&[], "{}"), (200, String::new(), json!({})));

    for _repeat in 0..2 {
        let (status, _, response) = post(
            &[],
            &sum_request([(1, 1), (2, 1), (2, 20_000)].map(|(kind, bytes)| (kind, "c".repeat(bytes)))),
        );
        assert_eq!((status, &response["partialSuccess"]["rejectedDataPoints"]), (200, &json!("2")));
        assert!(response.to_string().contains("TEMPORALITY_PREFERENCE=cumulative"), "{response}");
        assert_eq!(site.run_command(&["spool", "export"]), "a;b=c 1 1700000000.000\n");
    }

    let statuses = [
        post(&[], "{\"resourceMetrics\": 1}"),
        post(&[("content-encoding", "gzip")], "no body of gzip"),
        site.post("/v1/traces", &[], "{}"),
        post(&[], &" ".repeat((16 << 20) + 1)),
        post(&[("content-encoding", "br")], "{}"),
    ];
    assert_eq!(statuses.map(|(status, ..)| status), [400, 400, 404, 413, 415]);

    let mut random = tests::seeded_rng();
    let mut bulky = || {
        sum_request((0..200).map(|_| (2, (0..120).map(|_| format!("{:032x}", random.u128(..))).collect())))
    };
    let (status, retry_after, response) = (0..1000)
        .map(|_| post(&[("packetboat-queue", "/queue/small")], &bulky()))
        .find(|(status, ..)| *status != 200)
        .unwrap();
    assert_eq!((status, &*retry_after, &response["code"]), (503, "2", &json!(14)));

    site.run_command(&["drain", "--timeout", "1ms"]);
    poll_until(WAIT_TIMEOUT, "a refusal", || ok_if(post(&[], "{}").0 == 503, "taken"));

    let program = site.spawn_program("grpc", &mut python_sdk_command(), "http", 0);
    poll_until(WAIT_TIMEOUT, "a retry", || {
        ok_if(
            program.log().contains("UNAVAILABLE") && program.log().contains("retrying in 2.00s"),
            program.log(),
        )
    });
}

#[test]
fn a_body_that_decompresses_beyond_the_memory_is_rejected() {
    let site = OtlpSite::start("otlp", &[], &[]);
    let cap = ["--pid", &site.edge.pid().to_string(), &format!("--data={}", 256 << 20)];
    assert!(Command::new("prlimit").args(cap).status().unwrap().success());

    let body = Command::new("sh")
        .args(["-c", "head -c 512M /dev/zero | gzip -1"])
        .output()
        .unwrap()
        .stdout;
    assert_eq!(site.post("/v1/metrics", &[("content-encoding", "gzip")], body).0, 413);
    assert_eq!(site.post("/v1/metrics", &[], sum_request([(2, "c".to_owned())])).0, 200);
}

#[test]
#[cfg_attr(without = "upstream", ignore)]
fn a_late_point_leaves_no_target_info_aside() {
    let database = DatabaseServer::start_upstream_prometheus("global: {}");
    let site = OtlpSite::start("otlp", &[], &[&format!("forward: {}", database_link(&database))]);
    let hub = site.start_hub();

    let attributes = ["service.name", "os"].map(|key| json!({ "key": key, "value": { "stringValue": "a" } }));
    for (name, age_ms) in [("prompt", 0), ("late", 600_000)] {
        let point =
            json!({ "asInt": 1, "timeUnixNano": (forwarder::Clock::system().now_ms() - age_ms) * 1_000_000 });
        let scope = json!({ "metrics": [{ "name": name, "gauge": { "dataPoints": [point] } }] });
        let resource = json!({ "resource": { "attributes": attributes }, "scopeMetrics": [scope] });
        site.post("/v1/metrics", &[], json!({ "resourceMetrics": [resource] }).to_string());
        wait_for_empty_backlog(&site.edge, "hub");
        wait_for_empty_backlog(&hub, "db");
    }

    assert_eq!(database.samples().len(), 3);
    assert_eq!(hub.metrics().sum("packetboat_rejected_metrics_total"), Some(0.0));
}

/// A request from 30 resources that differ only in `attribute`. Each has one point for each name and time in `points`.
fn multi_resource_request(attribute: &str, points: &[(&str, i64)]) -> String {
    let metrics: Vec<_> = points.iter().map(|(name, time_ms)| {
        json!({ "name": name, "gauge": { "dataPoints": [{ "asInt": 1, "timeUnixNano": time_ms * 1_000_000 }] } })
    }).collect();
    let resource = |number: u32| {
        let attributes = [("service.name", 0), ("os", 0), (attribute, number)];
        let attributes = attributes
            .map(|(key, value)| json!({ "key": key, "value": { "stringValue": value.to_string() } }));
        json!({ "resource": { "attributes": attributes }, "scopeMetrics": [{ "metrics": metrics }] })
    };
    json!({ "resourceMetrics": (0..30).map(resource).collect::<Vec<_>>() }).to_string()
}

#[test]
#[cfg_attr(without = "upstream", ignore)]
fn points_that_lag_behind_others_cause_no_rejected_request() {
    let database = DatabaseServer::start_upstream_prometheus("global: {}");
    let site = OtlpSite::start("otlp", &[], &[&format!("forward: {}", database_link(&database))]);
    let hub = site.start_hub();
    let first_ms = forwarder::Clock::system().now_ms() - 60_000;

    let mut rejection_counters: Vec<String> = Vec::new();
    for time_ms in (first_ms..).step_by(5000).take(6) {
        let request =
            multi_resource_request("service.instance.id", &[("up", time_ms), ("late", time_ms - 15_000)]);
        site.post("/v1/metrics", &[], request);
        wait_for_empty_backlog(&site.edge, "hub");
        wait_for_empty_backlog(&hub, "db");

        let mut response = ureq::get(format!("http://{}/metrics", database.address()))
            .call()
            .unwrap();
        let metrics = response.body_mut().read_to_string().unwrap();
        rejection_counters.push(metrics.lines().filter(|line| line.contains("code=\"400\"")).collect());
    }

    assert_eq!(rejection_counters[0], rejection_counters[5], "only the probes at the start are rejected");
    assert_eq!(
        database
            .samples()
            .values()
            .map(|samples| samples.len())
            .sum::<usize>(),
        30 * (6 + 6 + 7)
    );
}

#[test]
fn a_collision_names_the_attribute_to_promote() {
    let site = OtlpSite::start("otlp", &["otlp_promote_resource_attributes: host.name"], &["serve: true"]);
    let post = |attribute| {
        site.post("/v1/metrics", &[], multi_resource_request(attribute, &[("up", 1_700_000_000_000)]))
            .2
    };

    assert_eq!(post("host.name"), json!({}));
    assert!(post("container.name").to_string().contains("add container.name"));
    let status = site.edge.status()["problems"].to_string();
    assert!(status.contains("add container.name to `otlp_promote_resource_attributes`"), "{status}");
}

#[test]
fn target_info_does_not_count_against_the_cardinality_limit() {
    let site = OtlpSite::start("otlp", &["limits: { series_per_client: 2 }"], &["serve: true"]);
    let request = multi_resource_request("service.instance.id", &[("up", 1_700_000_000_000)]);

    let response = site.post("/v1/metrics", &[], request).2;
    assert_eq!(response["partialSuccess"]["rejectedDataPoints"], "28", "{response}");
}

#[test]
fn an_export_fails_if_it_omits_a_sample_with_a_long_label() {
    let site = OtlpSite::start("otlp", &[], &[]);
    let request = sum_request([(2, "c".to_owned()), (2, "c".repeat(5000))]);
    assert_eq!(site.post("/v1/metrics", &[], request), (200, String::new(), json!({})));

    let dir = site.deployment.path("edge").display().to_string();
    let export = run_packetboat(&["spool", "export", "--dir", &dir]);

    let stderr = String::from_utf8_lossy(&export.stderr);
    assert_eq!(export.status.code(), Some(1), "{stderr}");
    assert!(stderr.contains("lacks 1 sample with very long labels"), "{stderr}");
    assert_eq!(export.stdout, b"a;b=c 1 1700000000.000\n");
}
