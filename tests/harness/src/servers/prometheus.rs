//! A real Prometheus, with its own files and port.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::Value;

use crate::ports::TestPort;
use crate::process::ChildProcess;
use crate::programs::ProgramBundle;
use crate::scratch::ScratchDir;
use crate::wait::poll_until;

const START_TIMEOUT: Duration = Duration::from_secs(60);
const HTTP_TIMEOUT: Duration = Duration::from_secs(30);

/// The versions of Prometheus that the product is tested with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PrometheusVersion {
    /// Prometheus 2.42 of Debian 12.
    Two,
    /// Prometheus 3.
    Three,
}

impl PrometheusVersion {
    /// Both versions.
    pub fn all() -> Vec<Self> {
        vec![Self::Two, Self::Three]
    }

    pub(crate) fn program(self) -> PathBuf {
        match self {
            Self::Two => "prometheus".into(),
            Self::Three => ProgramBundle::DebianTesting.path("usr/bin/prometheus"),
        }
    }
}

/// A Prometheus that scrapes nodes and evaluates rules once a second.
#[derive(Debug)]
pub struct PrometheusServer {
    _process: ChildProcess,
    port: TestPort,
    _scratch: ScratchDir,
}

impl PrometheusServer {
    /// Starts a Prometheus that scrapes `nodes` and loads the `rules` file, and waits until it responds.
    pub fn start(version: PrometheusVersion, nodes: &[SocketAddr], rules: &Path) -> Self {
        let scratch = ScratchDir::new("prometheus");
        let port = TestPort::reserve();

        let nodes: Vec<String> = nodes.iter().map(SocketAddr::to_string).collect();
        let config = format!(
            "global: {{ scrape_interval: 1s, evaluation_interval: 1s }}\nrule_files: [{}]\nscrape_configs:\n  \
             - job_name: packetboat\n    static_configs: [{{ targets: {nodes:?} }}]\n",
            rules.display()
        );

        let mut command = ChildProcess::command(version.program());
        command.arg(format!("--config.file={}", scratch.write("prometheus.yaml", &config).display()));
        command.arg(format!("--storage.tsdb.path={}", scratch.path().join("data").display()));
        command.arg(format!("--web.listen-address={}", port.address()));
        let process = ChildProcess::spawn("prometheus", &mut command, &scratch.path().join("prometheus.log"));

        let prometheus = Self { _process: process, port, _scratch: scratch };
        poll_until(START_TIMEOUT, "an answer of Prometheus", || {
            prometheus.api_get("query", &[("query", "1")])
        });
        prometheus
    }

    /// The series that a query returns now.
    ///
    /// # Panics
    /// If the query fails.
    pub fn query(&self, query: &str) -> Vec<Value> {
        let data = self
            .api_get("query", &[("query", query)])
            .unwrap_or_else(|error| panic!("{query}: {error}"));
        data["result"].as_array().expect("a query returns a list").clone()
    }

    /// The rules, with their pending and firing alerts.
    pub fn rules(&self) -> Vec<Value> {
        let data = self.api_get("rules", &[]).expect("Prometheus answers");
        let groups = data["groups"].as_array().expect("rules are in groups");
        groups
            .iter()
            .filter_map(|group| group["rules"].as_array())
            .flatten()
            .cloned()
            .collect()
    }

    fn api_get(&self, path: &str, parameters: &[(&str, &str)]) -> Result<Value, String> {
        let url = format!("http://{}/api/v1/{path}", self.port.address());
        let request = ureq::get(url).query_pairs(parameters.iter().copied()).config();
        let request = request
            .timeout_global(Some(HTTP_TIMEOUT))
            .http_status_as_error(false)
            .build();

        let mut response = request.call().map_err(|error| error.to_string())?;
        let text = response
            .body_mut()
            .read_to_string()
            .map_err(|error| error.to_string())?;
        let body: Value = serde_json::from_str(&text).map_err(|error| error.to_string())?;

        if body["status"] == "success" {
            Ok(body["data"].clone())
        } else {
            Err(body.to_string())
        }
    }
}
