//! `packetboat support`: writes a support bundle, a single text file for a bug report. The node may be broken, so a
//! section that cannot be collected contains the error instead.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use clap::Args;
use forwarder::Clock;
use serde_json::Value;
use topology::Topology;
use topology::redact::{self, Redactor};

use crate::cli::one_line::OneLine;
use crate::cli::outages::History;
use crate::cli::status::node_page::node_page;
use crate::cli::status::screen::Screen;
use crate::cli::status::{DEFAULT_URL, fetch};
use crate::cli::tls::TlsArguments;
use crate::cli::{Failure, TOPOLOGY};
use crate::status::losses::minute;
use crate::status::{RELEASE, Status};

const LOG_LINES: &str = "1000";

#[derive(Debug, Args)]
pub(super) struct SupportArguments {
    /// The output file [default: packetboat-support-TIME.txt]
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// The topology file
    #[arg(short, long, value_name = "FILE", default_value = TOPOLOGY)]
    topology: PathBuf,
    /// The node's HTTP address
    #[arg(long, default_value = DEFAULT_URL)]
    url: String,
    #[command(flatten)]
    tls: TlsArguments,
}

pub(super) fn run(arguments: &SupportArguments) -> Result<(), Failure> {
    let SupportArguments { output, topology, url, tls } = arguments;
    let now = Clock::system().now();

    let topology_text = Topology::read(topology).map_err(anyhow::Error::from);
    let raw_status = fetch_status_json(url, tls);
    let metrics = fetch(url, tls, "metrics");

    // A secret from one section can appear in another, so collect them all first.
    let mut redactor = Redactor::new(topology, url);
    if let Ok(text) = &topology_text {
        redactor.learn_topology(text);
    }
    if let Ok(json) = &raw_status {
        redactor.learn_status(json);
    }
    if let Ok(text) = &metrics {
        redactor.learn_metrics(text);
    }

    // The status page is rendered from the redacted JSON, so it needs no redaction of its own.
    let status_json = raw_status.and_then(|json| Ok(serde_json::to_string_pretty(&redactor.status(json))?));
    let status = match &status_json {
        Ok(json) => serde_json::from_str::<Status>(json).ok(),
        Err(_) => None,
    };
    let status_page = status.as_ref().map(|status| node_page(status, &Screen::default(), None));

    let sections = [
        ("version", Ok(format!("packetboat {RELEASE} on {}, at {} UTC\n", system(), minute(now)))),
        ("status", status_page.with_context(|| format!("no status from {url}"))),
        ("outages", render_outages(status, &redactor)),
        ("topology", redacted(topology_text)),
        ("log", log(&redactor)),
        ("status.json", status_json),
        ("gauges", metrics.map(|text| redactor.metrics(&text))),
    ];

    let mut stdout = io::stdout().lock();
    let mut bundle = String::new();
    for (name, section) in sections {
        let content = match section {
            Ok(content) => content,
            Err(error) => {
                let message = format!("cannot be read: {}", OneLine(format_args!("{error:#}")));
                writeln!(stdout, "{name} {message}")?;
                redactor.message(&message)
            }
        };
        bundle += &format!("===== {name}\n{}\n\n", content.trim_end());
    }

    let path = output.clone().unwrap_or_else(|| format!("packetboat-support-{}.txt", now.seconds()).into());
    write_private_file(&path, &bundle)
        .with_context(|| format!("cannot write {}; choose another file with -o", path.display()))?;

    writeln!(
        stdout,
        "wrote {}. It contains host names, user names, file paths, rules and some metric names; review it before sharing",
        path.display()
    )?;
    Ok(())
}

fn fetch_status_json(url: &str, tls: &TlsArguments) -> Result<Value> {
    let response = fetch(url, tls, "status.json")?;
    Ok(serde_json::from_str(&response)?)
}

/// Renders the outage history from the status, or from the local spools if there is no status.
fn render_outages(status: Option<Status>, redactor: &Redactor) -> Result<String> {
    let history = match status {
        Some(status) => History::of(status),
        None => History::of_stopped()?,
    };

    let page = history.page(&Screen::default());
    Ok(page.lines().map(|line| redactor.message(line) + "\n").collect())
}

fn write_private_file(path: &Path, content: &str) -> io::Result<()> {
    let mut file = File::options().write(true).create(true).truncate(true).mode(0o600).open(path)?;
    file.write_all(content.as_bytes())
}

fn system() -> String {
    let kernel = rustix::system::uname();
    let release = fs::read_to_string("/etc/os-release").unwrap_or_default();
    let name = release.lines().find_map(|line| line.strip_prefix("PRETTY_NAME=")).unwrap_or("Linux");
    format!(
        "{}, kernel {}, {}",
        name.trim_matches('"'),
        kernel.release().to_string_lossy(),
        std::env::consts::ARCH
    )
}

fn redacted(source: Result<String>) -> Result<String> {
    redact::topology(&source?).context("invalid YAML; run `packetboat topology check` for details")
}

/// Returns the most recent journal lines of all nodes on this host.
fn log(redactor: &Redactor) -> Result<String> {
    let arguments =
        ["--unit=packetboat*", "--lines", LOG_LINES, "--output=short-iso", "--utc", "--no-pager", "--quiet"];
    let journal =
        Command::new("journalctl").args(arguments).stdin(Stdio::null()).output().context("journalctl")?;
    ensure!(!journal.stdout.is_empty(), "no Packetboat journal entries are visible to this user; try sudo");

    let text = String::from_utf8_lossy(&journal.stdout);
    Ok(text.lines().map(|line| redactor.log_line(line) + "\n").collect())
}

#[cfg(test)]
mod tests;
