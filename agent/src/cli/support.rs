//! `packetboat support`: writes a support bundle, a single text file for a bug report. The node may be broken, so a
//! section that cannot be collected contains the error instead.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, anyhow, ensure};
use clap::Args;
use forwarder::Clock;
use forwarder::WallTime;
use metrics::RELEASE;
use serde_json::Value;
use status::NodeStatus;
use status::incidents::IncidentHistory;
use status::losses::format_date_time;
use topology::Topology;
use topology::redact::{self, Redactor};

use crate::cli::escape::EscapedLine;
use crate::cli::outages::{read_local_spools, render_history};
use crate::cli::status::node_page::render_node_status;
use crate::cli::status::screen::TerminalCapabilities;
use crate::cli::status::source::NodeStatusSource;
use crate::cli::tls::TlsArguments;
use crate::cli::{CliError, DEFAULT_TOPOLOGY_FILE};

const MAX_JOURNAL_LINES: &str = "1000";

#[derive(Debug, Args)]
pub(super) struct SupportBundleArguments {
    /// The output file [default: packetboat-support-TIME.txt]
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// The topology file
    #[arg(short, long, value_name = "FILE", default_value = DEFAULT_TOPOLOGY_FILE)]
    topology: PathBuf,
    /// The node name, if this host has several nodes
    #[arg(long, value_name = "NAME", conflicts_with = "url")]
    node: Option<String>,
    /// The node's HTTP address [default: 127.0.0.1:9613]; if nothing listens there, the only node on this host
    #[arg(long)]
    url: Option<String>,
    #[command(flatten)]
    tls: TlsArguments,
}

pub(super) fn run(arguments: &SupportBundleArguments) -> Result<(), CliError> {
    let SupportBundleArguments { output, topology, node, url, tls } = arguments;
    let now = Clock::system().now();

    let topology_text = Topology::read_text(topology).map_err(anyhow::Error::from);
    let source = NodeStatusSource::select(url.as_deref(), node.as_deref(), topology, tls)?;
    // The log and the topology would be those of the wrong host.
    if let Some(name) = node
        && source.named_dir.is_none()
    {
        return Err(anyhow!("{name} was not found on this host; run the command as root on its host").into());
    }
    let url = &source.url;
    let raw_status = fetch_status_json(&source);
    let metrics = source.fetch_metrics();

    // A secret from one section can appear in another, so collect them all first.
    let mut redactor = Redactor::new(topology, url);
    if let Ok(text) = &topology_text {
        redactor.collect_topology_secrets(text);
    }
    if let Ok(json) = &raw_status {
        redactor.collect_status_secrets(json);
    }
    if let Ok(text) = &metrics {
        redactor.collect_metrics_secrets(text);
    }

    // The status page is rendered from the redacted JSON, so it needs no redaction of its own.
    let status_json =
        raw_status.and_then(|json| Ok(serde_json::to_string_pretty(&redactor.redact_status(json))?));
    let status = match &status_json {
        Ok(json) => serde_json::from_str::<NodeStatus>(json).ok(),
        Err(_) => None,
    };
    let status_page = status
        .as_ref()
        .map(|status| render_node_status(status, &TerminalCapabilities::default(), None));

    let sections = [
        (
            "version",
            Ok(format!("packetboat {RELEASE} on {}, at {} UTC\n", describe_system(), format_date_time(now))),
        ),
        ("status", status_page.with_context(|| format!("no status from {url}"))),
        ("outages", render_outages(status, &source, topology, &redactor)),
        ("topology", render_redacted_topology(topology_text)),
        ("log", read_redacted_journal(&redactor)),
        ("status.json", status_json),
        ("gauges", metrics.map(|text| redactor.redact_metrics(&text))),
    ];

    let mut stdout = io::stdout().lock();
    let mut bundle = String::new();
    for (name, section) in sections {
        let content = match section {
            Ok(content) => content,
            Err(error) => {
                let message = format!("cannot be read: {}", EscapedLine(format_args!("{error:#}")));
                writeln!(stdout, "{name} {message}")?;
                redactor.redact_message(&message)
            }
        };
        bundle += &format!("===== {name}\n{}\n\n", content.trim_end());
    }

    let path = output
        .clone()
        .unwrap_or_else(|| format!("packetboat-support-{}.txt", now.seconds()).into());
    write_private_file(&path, &bundle)
        .with_context(|| format!("cannot write {}; choose another file with -o", path.display()))?;

    writeln!(
        stdout,
        "wrote {}. It contains host names, user names, file paths, rules and some metric names; review it before sharing",
        path.display()
    )?;
    Ok(())
}

fn fetch_status_json(source: &NodeStatusSource) -> Result<Value> {
    let response = source.fetch_status_json()?;
    Ok(serde_json::from_str(&response)?)
}

/// Renders the outage history from the status, or from the local spools if there is no status.
fn render_outages(
    status: Option<NodeStatus>,
    source: &NodeStatusSource,
    topology: &Path,
    redactor: &Redactor,
) -> Result<String> {
    let statuses = match status {
        Some(status) => vec![status],
        None => read_local_spools(source, topology)?,
    };

    let history = IncidentHistory::for_nodes(&statuses);
    let page = render_history(&history, WallTime::MIN, &TerminalCapabilities::default());
    Ok(page
        .lines()
        .map(|line| redactor.redact_message(line) + "\n")
        .collect())
}

fn write_private_file(path: &Path, content: &str) -> io::Result<()> {
    let mut file = File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(path)?;
    file.write_all(content.as_bytes())
}

fn describe_system() -> String {
    let kernel = rustix::system::uname();
    let release = fs::read_to_string("/etc/os-release").unwrap_or_default();
    let name = release
        .lines()
        .find_map(|line| line.strip_prefix("PRETTY_NAME="))
        .unwrap_or("Linux");
    format!(
        "{}, kernel {}, {}",
        name.trim_matches('"'),
        kernel.release().to_string_lossy(),
        std::env::consts::ARCH
    )
}

fn render_redacted_topology(source: Result<String>) -> Result<String> {
    redact::redact_topology(&source?).context("invalid YAML; run `packetboat topology check` for details")
}

/// Returns the most recent journal lines of all nodes on this host.
fn read_redacted_journal(redactor: &Redactor) -> Result<String> {
    let arguments = [
        "--unit=packetboat*",
        "--lines",
        MAX_JOURNAL_LINES,
        "--output=short-iso",
        "--utc",
        "--no-pager",
        "--quiet",
    ];
    let journal = Command::new("journalctl")
        .args(arguments)
        .stdin(Stdio::null())
        .output()
        .context("journalctl")?;
    ensure!(!journal.stdout.is_empty(), "no Packetboat journal entries are visible to this user; try sudo");

    let text = String::from_utf8_lossy(&journal.stdout);
    Ok(text
        .lines()
        .map(|line| redactor.redact_log_line(line) + "\n")
        .collect())
}

#[cfg(test)]
mod tests;
