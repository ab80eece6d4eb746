//! Runs real Prometheus remote write receivers and senders.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;

use crate::faults::small_disk::SmallDisk;
use crate::mocks::failing_http_server::FailingHttpServer;
use crate::ports::TestPort;
use crate::process::ChildProcess;
use crate::programs::{ProgramBundle, package_version};
use crate::scratch::ScratchDir;
use crate::servers::prometheus::PrometheusVersion;
use crate::wait::{ok_if, poll_until};

const START_TIMEOUT: Duration = Duration::from_secs(60);
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(180);
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
pub(crate) const HTTP_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of missing samples that a timeout message lists.
const MAX_REPORTED_SAMPLES: usize = 3;

/// The samples of each series, keyed by timestamp in milliseconds. Series names use Graphite's tag syntax.
pub type SamplesBySeries = BTreeMap<String, BTreeMap<i64, f64>>;

/// The database product and version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DatabaseProduct {
    /// Prometheus 2.42 of Debian 12.
    Prometheus,
    /// Prometheus 3.
    Prometheus3,
    /// VictoriaMetrics 1.79 of Debian 12.
    VictoriaMetrics,
    /// A current VictoriaMetrics.
    NewVictoriaMetrics,
}

impl DatabaseProduct {
    /// All kinds.
    pub fn all() -> Vec<Self> {
        vec![Self::Prometheus, Self::VictoriaMetrics, Self::Prometheus3, Self::NewVictoriaMetrics]
    }

    /// The package version. Debian's VictoriaMetrics build does not report its own version.
    pub fn version(self) -> String {
        let read_version_file = |package: &str| {
            std::fs::read_to_string(ProgramBundle::DebianTesting.path(package))
                .expect("tests/tools/programs writes the version")
        };
        match self {
            Self::Prometheus => package_version("prometheus"),
            Self::Prometheus3 => read_version_file("prometheus.version"),
            Self::VictoriaMetrics => package_version("victoria-metrics"),
            Self::NewVictoriaMetrics => read_version_file("victoria-metrics.version"),
        }
    }

    fn program(self) -> PathBuf {
        match self {
            Self::Prometheus => PrometheusVersion::Two.program(),
            Self::Prometheus3 => PrometheusVersion::Three.program(),
            Self::VictoriaMetrics => "victoria-metrics".into(),
            Self::NewVictoriaMetrics => ProgramBundle::DebianTesting.path("usr/bin/victoria-metrics"),
        }
    }
}

impl fmt::Display for DatabaseProduct {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Prometheus => "prometheus",
            Self::Prometheus3 => "prometheus3",
            Self::VictoriaMetrics => "victoria",
            Self::NewVictoriaMetrics => "new-victoria",
        })
    }
}

/// A database with its own files and port.
#[derive(Debug)]
pub struct DatabaseServer {
    kind: DatabaseProduct,
    process: ChildProcess,
    failing_stub: Option<FailingHttpServer>,
    port: TestPort,
    graphite_port: TestPort,
    scratch: ScratchDir,
}

impl DatabaseServer {
    /// Starts a database and waits until it responds.
    pub fn start(kind: DatabaseProduct) -> Self {
        Self::start_with(kind, "global: {}")
    }

    /// As [`DatabaseServer::start`], with this `config` for a Prometheus.
    pub fn start_with(kind: DatabaseProduct, config: &str) -> Self {
        Self::start_in_dir(ScratchDir::new("database"), kind, config)
    }

    /// Starts the current upstream Prometheus, which also accepts OTLP.
    pub fn start_upstream_prometheus(config: &str) -> Self {
        let mut command = ChildProcess::command(ProgramBundle::Upstream.path("prometheus"));
        command.args(["--web.enable-otlp-receiver", "--enable-feature=otlp-native-delta-ingestion"]);

        let kind = DatabaseProduct::Prometheus3;
        let scratch = ScratchDir::new("database");
        let port = TestPort::reserve();
        let graphite_port = TestPort::reserve();
        scratch.write("prometheus.yaml", config);

        let process = start_database_with_command(command, kind, &port, &graphite_port, &scratch);
        Self {
            kind,
            process,
            failing_stub: None,
            port,
            graphite_port,
            scratch,
        }
    }

    /// Reloads Prometheus with a new `config`, and waits until it is applied.
    pub fn reload(&mut self, config: &str) {
        self.scratch.write("prometheus.yaml", config);
        ureq::post(format!("http://{}/-/reload", self.address()))
            .send_empty()
            .expect("the config is valid");
    }

    /// As [`DatabaseServer::start`], with its data on `disk`.
    pub fn start_on_disk(kind: DatabaseProduct, disk: &SmallDisk) -> Self {
        let scratch = ScratchDir::new("database");
        let data = disk.path().join("data");
        std::fs::create_dir(&data).expect("a new disk has room");
        std::os::unix::fs::symlink(&data, scratch.path().join("data")).expect("the folder is new");
        Self::start_in_dir(scratch, kind, "global: {}")
    }

    fn start_in_dir(scratch: ScratchDir, kind: DatabaseProduct, config: &str) -> Self {
        let port = TestPort::reserve();
        let graphite_port = TestPort::reserve();
        scratch.write("prometheus.yaml", config);

        let process = start_database(kind, &port, &graphite_port, &scratch);
        Self {
            kind,
            process,
            failing_stub: None,
            port,
            graphite_port,
            scratch,
        }
    }

    /// Its program.
    pub fn kind(&self) -> DatabaseProduct {
        self.kind
    }

    /// Its address.
    pub fn address(&self) -> SocketAddr {
        self.port.address()
    }

    /// The address of the VictoriaMetrics Graphite listener.
    pub fn graphite_address(&self) -> SocketAddr {
        self.graphite_port.address()
    }

    /// Restarts the database gracefully.
    pub fn restart(&mut self) {
        self.stop();
        self.start_again();
    }

    /// Shuts the database down gracefully. The port stays closed until [`DatabaseServer::start_again`].
    pub fn stop(&mut self) {
        self.process.terminate(STOP_TIMEOUT);
    }

    /// Kills the database, and starts it again.
    pub fn crash(&mut self) {
        self.process.kill();
        self.start_again();
    }

    /// Starts the database after [`DatabaseServer::stop`] or [`DatabaseServer::replace_with_failing_stub`].
    pub fn start_again(&mut self) {
        self.failing_stub = None;
        self.process = start_database(self.kind, &self.port, &self.graphite_port, &self.scratch);
    }

    /// Replaces the database with a stub that returns HTTP 500, until [`DatabaseServer::start_again`].
    pub fn replace_with_failing_stub(&mut self) {
        self.process.terminate(STOP_TIMEOUT);
        self.failing_stub = Some(FailingHttpServer::start(self.port.listen()));
    }

    /// The number of requests since [`DatabaseServer::replace_with_failing_stub`].
    pub fn rejected_requests(&self) -> u64 {
        self.failing_stub.as_ref().map_or(0, FailingHttpServer::request_count)
    }

    /// All samples from the last day, excluding the database's self-metrics.
    pub fn samples(&self) -> SamplesBySeries {
        self.query_samples("{__name__!=\"\"}[1d]")
    }

    /// The samples that a range `selector` returns.
    pub fn query_samples(&self, selector: &str) -> SamplesBySeries {
        let url = format!("http://{}/api/v1/query", self.address());
        let query = [("query", selector)];
        let request = ureq::get(url)
            .query_pairs(query)
            .config()
            .timeout_global(Some(HTTP_TIMEOUT))
            .build();

        let mut response = request.call().expect("the database answers");
        let text = response
            .body_mut()
            .with_config()
            .limit(u64::MAX)
            .read_to_string()
            .expect("an answer is text");
        let body: Value = serde_json::from_str(&text).expect("an answer is JSON");

        let series = body["data"]["result"].as_array().expect("a query returns a list");
        series
            .iter()
            .filter(|series| series["histograms"].is_null())
            .map(|series| (series_name(&series["metric"]), parse_samples(&series["values"])))
            .collect()
    }
}

/// The name of a job, the exporter that it scrapes, and the seconds between two scrapes.
pub type ScrapeJob<'a> = (&'a str, SocketAddr, u32);

/// A program that scrapes an exporter, and sends the samples by remote write.
#[derive(Debug)]
pub struct RemoteWriteSender {
    _process: ChildProcess,
    port: TestPort,
    _scratch: ScratchDir,
}

impl RemoteWriteSender {
    /// Starts a Prometheus, which also keeps the samples. Prometheus 3 sends version 2 of the protocol.
    pub fn start_prometheus(version: PrometheusVersion, job: ScrapeJob<'_>, to: SocketAddr) -> Self {
        let scratch = ScratchDir::new("sender");
        let port = TestPort::reserve();

        let message = match version {
            PrometheusVersion::Two => "",
            PrometheusVersion::Three => "protobuf_message: io.prometheus.write.v2.Request,",
        };
        let config = format!(
            "{}remote_write: [{{ url: 'http://{to}/api/v1/write', {message} queue_config: {{ batch_send_deadline: 1s }} }}]",
            scrape_config(job)
        );

        let mut command = ChildProcess::command(version.program());
        command.arg(format!("--config.file={}", scratch.write("prometheus.yaml", &config).display()));
        command.arg(format!("--storage.tsdb.path={}", scratch.path().join("data").display()));
        command.arg(format!("--web.listen-address={}", port.address()));
        let process = ChildProcess::spawn("sender", &mut command, &scratch.path().join("sender.log"));
        Self { _process: process, port, _scratch: scratch }
    }

    /// Starts vmagent from the Debian release that ships this Prometheus `version`.
    pub fn start_vmagent_scraper(version: PrometheusVersion, job: ScrapeJob<'_>, to: &[SocketAddr]) -> Self {
        let scratch = ScratchDir::new("sender");
        let mut command = ChildProcess::command(version.program().with_file_name("vmagent"));
        command.arg(format!(
            "-promscrape.config={}",
            scratch.write("scrape.yaml", &scrape_config(job)).display()
        ));
        Self::spawn_vmagent(command, to, scratch)
    }

    /// Starts a current vmagent that forwards what it receives, with one more `flag`. Waits until it responds.
    pub fn start_vmagent_relay(flag: &str, to: SocketAddr) -> Self {
        let mut command = ChildProcess::command(PrometheusVersion::Three.program().with_file_name("vmagent"));
        command.args([flag, "-remoteWrite.forcePromProto"]);
        let relay = Self::spawn_vmagent(command, &[to], ScratchDir::new("sender"));

        poll_until(START_TIMEOUT, "an answer of vmagent", || {
            ureq::get(format!("http://{}/health", relay.address())).call()
        });
        relay
    }

    fn spawn_vmagent(mut command: Command, to: &[SocketAddr], scratch: ScratchDir) -> Self {
        let port = TestPort::reserve();
        command.args(
            to.iter()
                .map(|to| format!("-remoteWrite.url=http://{to}/api/v1/write")),
        );
        // Parallel queues would reorder samples.
        command.arg("-remoteWrite.queues=1");
        command.arg(format!("-remoteWrite.tmpDataPath={}", scratch.path().join("data").display()));
        command.arg(format!("-httpListenAddr={}", port.address()));

        let process = ChildProcess::spawn("sender", &mut command, &scratch.path().join("sender.log"));
        Self { _process: process, port, _scratch: scratch }
    }

    /// Its HTTP address.
    pub fn address(&self) -> SocketAddr {
        self.port.address()
    }
}

fn scrape_config((job, exporter, seconds): ScrapeJob<'_>) -> String {
    format!(
        "scrape_configs: [{{ job_name: {job}, scrape_interval: {seconds}s, static_configs: [{{ targets: ['{exporter}'] }}] }}]\n"
    )
}

fn start_database(
    kind: DatabaseProduct,
    port: &TestPort,
    graphite_port: &TestPort,
    scratch: &ScratchDir,
) -> ChildProcess {
    start_database_with_command(ChildProcess::command(kind.program()), kind, port, graphite_port, scratch)
}

fn start_database_with_command(
    mut command: Command,
    kind: DatabaseProduct,
    port: &TestPort,
    graphite_port: &TestPort,
    scratch: &ScratchDir,
) -> ChildProcess {
    let data = scratch.path().join("data");
    let address = port.address();

    match kind {
        DatabaseProduct::Prometheus | DatabaseProduct::Prometheus3 => {
            command.args(["--web.enable-remote-write-receiver", "--web.enable-lifecycle"]);
            if kind == DatabaseProduct::Prometheus3 {
                command.arg("--enable-feature=native-histograms,exemplar-storage");
            }
            command.arg(format!("--config.file={}", scratch.path().join("prometheus.yaml").display()));
            command.arg(format!("--storage.tsdb.path={}", data.display()));
            command.arg(format!("--web.listen-address={address}"));
        }
        DatabaseProduct::VictoriaMetrics | DatabaseProduct::NewVictoriaMetrics => {
            command.arg(format!("-storageDataPath={}", data.display()));
            command.arg(format!("-httpListenAddr={address}"));
            command.arg(format!("-graphiteListenAddr={}", graphite_port.address()));
        }
    }
    let process = ChildProcess::spawn("database", &mut command, &scratch.path().join("database.log"));

    // Prometheus starts listening before it has replayed its WAL.
    let query = format!("http://{address}/api/v1/query?query=1");
    poll_until(START_TIMEOUT, "an answer of a database", || ureq::get(&query).call());
    process
}

/// Formats a series as `name;label=value`.
fn series_name(labels: &Value) -> String {
    let labels = labels.as_object().expect("a series has labels");
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();

    let mut name = labels.get("__name__").map(text).unwrap_or_default();
    for (label, value) in labels.iter().filter(|(label, _)| *label != "__name__") {
        name += &format!(";{label}={}", text(value));
    }
    name
}

/// The samples in the `values` of a series that a query has returned.
pub fn parse_samples(values: &Value) -> BTreeMap<i64, f64> {
    let mut samples = BTreeMap::new();
    for sample in values.as_array().expect("a series has samples") {
        let seconds = sample[0].as_f64().expect("a time is a number");
        let value = sample[1]
            .as_str()
            .and_then(|value| value.parse().ok())
            .expect("a value is a number");
        #[expect(clippy::cast_possible_truncation, reason = "times have few digits")]
        let time_ms = (seconds * 1000.0).round() as i64;
        samples.insert(time_ms, value);
    }
    samples
}

/// Waits until `database` has every sample of `expected`.
pub fn wait_for_samples(database: &DatabaseServer, expected: &SamplesBySeries) {
    poll_until(ARRIVAL_TIMEOUT, "every sample in the database", || {
        let stored_samples = database.samples();

        let mut missing = Vec::new();
        'search: for (name, samples) in expected {
            let stored_series = stored_samples.get(name);
            for (time, value) in samples {
                let stored_value = stored_series.and_then(|series| series.get(time));
                if stored_value != Some(value) {
                    missing.push((name, (time, value)));
                }
                if missing.len() == MAX_REPORTED_SAMPLES {
                    break 'search;
                }
            }
        }

        ok_if(missing.is_empty(), format!("such as {missing:?}"))
    });
}
