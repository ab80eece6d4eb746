//! Runs real Prometheus remote write receivers and senders.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;

use crate::faults::small_disk::Disk;
use crate::mocks::server_error::ServerError;
use crate::ports::Port;
use crate::process::Process;
use crate::programs::{Part, package_version};
use crate::scratch::Scratch;
use crate::servers::prometheus::Version;
use crate::wait::{until, when};

const START_LIMIT: Duration = Duration::from_secs(60);
const ARRIVAL_LIMIT: Duration = Duration::from_secs(180);
const STOP_LIMIT: Duration = Duration::from_secs(60);
pub(crate) const HTTP_LIMIT: Duration = Duration::from_secs(30);
/// The number of missing samples that a timeout message lists.
const MAX_REPORTED_SAMPLES: usize = 3;

/// The samples of each series, keyed by timestamp in milliseconds. Series names use Graphite's tag syntax.
pub type Samples = BTreeMap<String, BTreeMap<i64, f64>>;

/// The database product and version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Prometheus 2.42 of Debian 12.
    Prometheus,
    /// Prometheus 3.
    Prometheus3,
    /// VictoriaMetrics 1.79 of Debian 12.
    VictoriaMetrics,
    /// A current VictoriaMetrics.
    NewVictoriaMetrics,
}

impl Kind {
    /// All kinds.
    pub fn all() -> Vec<Self> {
        vec![Self::Prometheus, Self::VictoriaMetrics, Self::Prometheus3, Self::NewVictoriaMetrics]
    }

    /// The package version. Debian's VictoriaMetrics build does not report its own version.
    pub fn version(self) -> String {
        let read_version_file = |package: &str| {
            std::fs::read_to_string(Part::Testing.path(package))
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
            Self::Prometheus => Version::Two.program(),
            Self::Prometheus3 => Version::Three.program(),
            Self::VictoriaMetrics => "victoria-metrics".into(),
            Self::NewVictoriaMetrics => Part::Testing.path("usr/bin/victoria-metrics"),
        }
    }
}

impl fmt::Display for Kind {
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
pub struct Database {
    kind: Kind,
    process: Process,
    errors: Option<ServerError>,
    port: Port,
    lines: Port,
    scratch: Scratch,
}

impl Database {
    /// Starts a database and waits until it responds.
    pub fn start(kind: Kind) -> Self {
        Self::start_with(kind, "global: {}")
    }

    /// As [`Database::start`], with this `config` for a Prometheus.
    pub fn start_with(kind: Kind, config: &str) -> Self {
        Self::start_in(Scratch::new("database"), kind, config)
    }

    /// Starts the current upstream Prometheus, which also accepts OTLP.
    pub fn start_upstream(config: &str) -> Self {
        let mut command = Process::command(Part::Upstream.path("prometheus"));
        command.args(["--web.enable-otlp-receiver", "--enable-feature=otlp-native-delta-ingestion"]);

        let kind = Kind::Prometheus3;
        let scratch = Scratch::new("database");
        let port = Port::free();
        let graphite_port = Port::free();
        scratch.write("prometheus.yaml", config);

        let process = begin_with(command, kind, &port, &graphite_port, &scratch);
        Self { kind, process, errors: None, port, lines: graphite_port, scratch }
    }

    /// Reloads Prometheus with a new `config`, and waits until it is applied.
    pub fn reload(&mut self, config: &str) {
        self.scratch.write("prometheus.yaml", config);
        ureq::post(format!("http://{}/-/reload", self.address())).send_empty().expect("the config is valid");
    }

    /// As [`Database::start`], with its data on `disk`.
    pub fn start_on(kind: Kind, disk: &Disk) -> Self {
        let scratch = Scratch::new("database");
        let data = disk.path().join("data");
        std::fs::create_dir(&data).expect("a new disk has room");
        std::os::unix::fs::symlink(&data, scratch.path().join("data")).expect("the folder is new");
        Self::start_in(scratch, kind, "global: {}")
    }

    fn start_in(scratch: Scratch, kind: Kind, config: &str) -> Self {
        let port = Port::free();
        let graphite_port = Port::free();
        scratch.write("prometheus.yaml", config);

        let process = begin(kind, &port, &graphite_port, &scratch);
        Self { kind, process, errors: None, port, lines: graphite_port, scratch }
    }

    /// Its program.
    pub fn kind(&self) -> Kind {
        self.kind
    }

    /// Its address.
    pub fn address(&self) -> SocketAddr {
        self.port.address()
    }

    /// The address of the VictoriaMetrics Graphite listener.
    pub fn graphite(&self) -> SocketAddr {
        self.lines.address()
    }

    /// Restarts the database gracefully.
    pub fn restart(&mut self) {
        self.stop();
        self.start_again();
    }

    /// Shuts the database down gracefully. The port stays closed until [`Database::start_again`].
    pub fn stop(&mut self) {
        self.process.terminate(STOP_LIMIT);
    }

    /// Starts the database after [`Database::stop`] or [`Database::fail`].
    pub fn start_again(&mut self) {
        self.errors = None;
        self.process = begin(self.kind, &self.port, &self.lines, &self.scratch);
    }

    /// Replaces the database with a stub that returns HTTP 500, until [`Database::start_again`].
    pub fn fail(&mut self) {
        self.process.terminate(STOP_LIMIT);
        self.errors = Some(ServerError::on(self.port.listen()));
    }

    /// The number of requests since [`Database::fail`].
    pub fn refused(&self) -> u64 {
        self.errors.as_ref().map_or(0, ServerError::requests)
    }

    /// All samples from the last day, excluding the database's self-metrics.
    pub fn samples(&self) -> Samples {
        let url = format!("http://{}/api/v1/query", self.address());
        let query = [("query", "{__name__!=\"\"}[1d]")];
        let request = ureq::get(url).query_pairs(query).config().timeout_global(Some(HTTP_LIMIT)).build();

        let mut response = request.call().expect("the database answers");
        let text =
            response.body_mut().with_config().limit(u64::MAX).read_to_string().expect("an answer is text");
        let body: Value = serde_json::from_str(&text).expect("an answer is JSON");

        let series = body["data"]["result"].as_array().expect("a query returns a list");
        series
            .iter()
            .filter(|series| series["histograms"].is_null())
            .map(|series| (name(&series["metric"]), samples(&series["values"])))
            .collect()
    }
}

/// The name of a job, the exporter that it scrapes, and the seconds between two scrapes.
pub type Job<'a> = (&'a str, SocketAddr, u32);

/// A program that scrapes an exporter, and sends the samples by remote write.
#[derive(Debug)]
pub struct Sender {
    _process: Process,
    port: Port,
    _scratch: Scratch,
}

impl Sender {
    /// Starts a Prometheus, which also keeps the samples. Prometheus 3 sends version 2 of the protocol.
    pub fn prometheus(version: Version, job: Job<'_>, to: SocketAddr) -> Self {
        let scratch = Scratch::new("sender");
        let port = Port::free();

        let message = match version {
            Version::Two => "",
            Version::Three => "protobuf_message: io.prometheus.write.v2.Request,",
        };
        let config = format!(
            "{}remote_write: [{{ url: 'http://{to}/api/v1/write', {message} queue_config: {{ batch_send_deadline: 1s }} }}]",
            scrape_config(job)
        );

        let mut command = Process::command(version.program());
        command.arg(format!("--config.file={}", scratch.write("prometheus.yaml", &config).display()));
        command.arg(format!("--storage.tsdb.path={}", scratch.path().join("data").display()));
        command.arg(format!("--web.listen-address={}", port.address()));
        let process = Process::spawn("sender", &mut command, &scratch.path().join("sender.log"));
        Self { _process: process, port, _scratch: scratch }
    }

    /// Starts vmagent from the Debian release that ships this Prometheus `version`.
    pub fn vmagent(version: Version, job: Job<'_>, to: &[SocketAddr]) -> Self {
        let scratch = Scratch::new("sender");
        let mut command = Process::command(version.program().with_file_name("vmagent"));
        command.arg(format!(
            "-promscrape.config={}",
            scratch.write("scrape.yaml", &scrape_config(job)).display()
        ));
        Self::start_vmagent(command, to, scratch)
    }

    /// Starts a current vmagent that forwards what it receives, with one more `flag`. Waits until it responds.
    pub fn vmagent_relay(flag: &str, to: SocketAddr) -> Self {
        let mut command = Process::command(Version::Three.program().with_file_name("vmagent"));
        command.args([flag, "-remoteWrite.forcePromProto"]);
        let relay = Self::start_vmagent(command, &[to], Scratch::new("sender"));

        until(START_LIMIT, "an answer of vmagent", || {
            ureq::get(format!("http://{}/health", relay.address())).call()
        });
        relay
    }

    fn start_vmagent(mut command: Command, to: &[SocketAddr], scratch: Scratch) -> Self {
        let port = Port::free();
        command.args(to.iter().map(|to| format!("-remoteWrite.url=http://{to}/api/v1/write")));
        // Parallel queues would reorder samples.
        command.arg("-remoteWrite.queues=1");
        command.arg(format!("-remoteWrite.tmpDataPath={}", scratch.path().join("data").display()));
        command.arg(format!("-httpListenAddr={}", port.address()));

        let process = Process::spawn("sender", &mut command, &scratch.path().join("sender.log"));
        Self { _process: process, port, _scratch: scratch }
    }

    /// Its HTTP address.
    pub fn address(&self) -> SocketAddr {
        self.port.address()
    }
}

fn scrape_config((job, exporter, seconds): Job<'_>) -> String {
    format!(
        "scrape_configs: [{{ job_name: {job}, scrape_interval: {seconds}s, static_configs: [{{ targets: ['{exporter}'] }}] }}]\n"
    )
}

fn begin(kind: Kind, port: &Port, graphite_port: &Port, scratch: &Scratch) -> Process {
    begin_with(Process::command(kind.program()), kind, port, graphite_port, scratch)
}

fn begin_with(
    mut command: Command,
    kind: Kind,
    port: &Port,
    graphite_port: &Port,
    scratch: &Scratch,
) -> Process {
    let data = scratch.path().join("data");
    let address = port.address();

    match kind {
        Kind::Prometheus | Kind::Prometheus3 => {
            command.args(["--web.enable-remote-write-receiver", "--web.enable-lifecycle"]);
            if kind == Kind::Prometheus3 {
                command.arg("--enable-feature=native-histograms,exemplar-storage");
            }
            command.arg(format!("--config.file={}", scratch.path().join("prometheus.yaml").display()));
            command.arg(format!("--storage.tsdb.path={}", data.display()));
            command.arg(format!("--web.listen-address={address}"));
        }
        Kind::VictoriaMetrics | Kind::NewVictoriaMetrics => {
            command.arg(format!("-storageDataPath={}", data.display()));
            command.arg(format!("-httpListenAddr={address}"));
            command.arg(format!("-graphiteListenAddr={}", graphite_port.address()));
        }
    }
    let process = Process::spawn("database", &mut command, &scratch.path().join("database.log"));

    // Prometheus starts listening before it has replayed its WAL.
    let query = format!("http://{address}/api/v1/query?query=1");
    until(START_LIMIT, "an answer of a database", || ureq::get(&query).call());
    process
}

/// Formats a series as `name;label=value`.
fn name(labels: &Value) -> String {
    let labels = labels.as_object().expect("a series has labels");
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();

    let mut name = labels.get("__name__").map(text).unwrap_or_default();
    for (label, value) in labels.iter().filter(|(label, _)| *label != "__name__") {
        name += &format!(";{label}={}", text(value));
    }
    name
}

/// The samples in the `values` of a series that a query has returned.
pub fn samples(values: &Value) -> BTreeMap<i64, f64> {
    let mut samples = BTreeMap::new();
    for sample in values.as_array().expect("a series has samples") {
        let seconds = sample[0].as_f64().expect("a time is a number");
        let value = sample[1].as_str().and_then(|value| value.parse().ok()).expect("a value is a number");
        #[expect(clippy::cast_possible_truncation, reason = "times have few digits")]
        let time_ms = (seconds * 1000.0).round() as i64;
        samples.insert(time_ms, value);
    }
    samples
}

/// Waits until `database` has every sample of `expected`.
pub fn arrived(database: &Database, expected: &Samples) {
    until(ARRIVAL_LIMIT, "every sample in the database", || {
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

        when(missing.is_empty(), format!("such as {missing:?}"))
    });
}
