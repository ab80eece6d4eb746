//! Records the hardware and software versions used for a benchmark run.

use std::fs;
use std::process::Command;
use std::thread::available_parallelism;
use std::time::Duration;

use ::tests::packetboat::binary_path;
use serde::Serialize;
use serde_json::json;

use crate::settings::BenchOptions;

/// A value that cannot be determined is empty.
#[derive(Debug, Serialize)]
pub(crate) struct MachineInfo {
    pub(crate) date: String,
    pub(crate) cpu: String,
    pub(crate) cores: usize,
    pub(crate) memory: String,
    pub(crate) kernel: String,
    /// File system and device of the spools.
    pub(crate) disk: String,
    pub(crate) commit: String,
    pub(crate) rustc: String,
    pub(crate) packetboat: String,
    pub(crate) rabbitmq: String,
    pub(crate) runs: usize,
    pub(crate) scale: f64,
    pub(crate) minutes: f64,
}

impl MachineInfo {
    /// Describes this machine as it is now.
    pub(crate) fn detect(settings: &BenchOptions) -> Self {
        let temp_dir = std::env::temp_dir().display().to_string();
        let df_output = command_output("df", &["--output=fstype,source", &temp_dir]);
        let df_row = df_output.lines().nth(1).unwrap_or_default();

        Self {
            date: command_output("date", &["-u", "+%Y-%m-%d %H:%M UTC"]),
            cpu: read_proc_field("/proc/cpuinfo", "model name"),
            cores: available_parallelism().map_or(0, Into::into),
            memory: total_memory(),
            kernel: command_output("uname", &["-sr"]),
            disk: df_row.split_whitespace().collect::<Vec<_>>().join(" on "),
            commit: command_output("git", &["describe", "--always", "--dirty", "--tags"]),
            rustc: command_output("rustc", &["--version"]),
            packetboat: command_output(&binary_path().display().to_string(), &["--version"]),
            rabbitmq: package_version("rabbitmq-server"),
            runs: settings.runs.get(),
            scale: settings.scale,
            minutes: 0.0,
        }
    }

    /// Adds how long the whole measurement took.
    pub(crate) fn with_duration(self, time: Duration) -> Self {
        Self { minutes: time.as_secs_f64() / 60.0, ..self }
    }

    pub(crate) fn json_line(&self) -> String {
        json!({ "machine": self }).to_string()
    }
}

/// Returns the value of the first `key: value` line in a file.
fn read_proc_field(path: &str, key: &str) -> String {
    let text = fs::read_to_string(path).unwrap_or_default();
    let value = text
        .lines()
        .find_map(|line| line.strip_prefix(key)?.trim_start().strip_prefix(':'));
    value.unwrap_or_default().trim().to_owned()
}

fn total_memory() -> String {
    let total = read_proc_field("/proc/meminfo", "MemTotal");
    let kib = total.strip_suffix(" kB").and_then(|kib| kib.parse::<f64>().ok());
    kib.map_or_else(String::new, |kib| format!("{:.0} GiB", kib / 1024.0 / 1024.0))
}

fn package_version(name: &str) -> String {
    command_output("dpkg-query", &["-W", "-f=${Version}", name])
}

fn command_output(program: &str, arguments: &[&str]) -> String {
    match Command::new(program).args(arguments).output() {
        Ok(output) if output.status.success() => String::from_utf8_lossy(&output.stdout).trim().to_owned(),
        _ => String::new(),
    }
}
