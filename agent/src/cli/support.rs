//! `packetboat support`: writes one text file for a bug report. A part that cannot be read says why, because the node may
//! be broken.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use clap::Args;
use forwarder::Clock;
use topology::{Topology, redact};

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
/// These fields of the log quote a refused line, or the answer of a database. Both may have values of metrics.
const QUOTING_FIELDS: [&str; 2] = [" line=", " answer="];

#[derive(Debug, Args)]
pub(super) struct SupportArguments {
    /// The file to write [default: packetboat-support-TIME.txt]
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// The topology file
    #[arg(short, long, value_name = "FILE", default_value = TOPOLOGY)]
    topology: PathBuf,
    /// The address where the node serves HTTP
    #[arg(long, default_value = DEFAULT_URL)]
    url: String,
    #[command(flatten)]
    tls: TlsArguments,
}

pub(super) fn run(SupportArguments { output, topology, url, tls }: &SupportArguments) -> Result<(), Failure> {
    let now = Clock::system().now();
    let json = fetch(url, tls, "status.json");
    let status = json.as_ref().ok().and_then(|json| serde_json::from_str::<Status>(json).ok());
    let page = status.as_ref().map(|status| node_page(status, &Screen::default()));
    let outages = status.map_or_else(History::of_stopped, |status| Ok(History::of(status)));
    let parts = [
        ("version", Ok(format!("packetboat {RELEASE} on {}, at {} UTC\n", system(), minute(now)))),
        ("status", page.with_context(|| format!("{url} gives no status"))),
        ("outages", outages.map(|history| history.page(&Screen::default()))),
        ("topology", redacted(topology)),
        ("log", log()),
        ("status.json", json),
        ("gauges", fetch(url, tls, "metrics")),
    ];
    let (mut text, mut out) = (String::new(), io::stdout().lock());
    for (name, part) in parts {
        let part = part.map_err(|error| format!("cannot be read: {}", OneLine(format_args!("{error:#}"))));
        part.as_ref().err().map(|why| writeln!(out, "{name} {why}")).transpose()?;
        text += &format!("===== {name}\n{}\n\n", part.unwrap_or_else(|why| why).trim_end());
    }
    let path = output.clone().unwrap_or_else(|| format!("packetboat-support-{}.txt", now.seconds()).into());
    let file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&path);
    file.and_then(|mut file| file.write_all(redact::urls(&text).as_bytes()))
        .with_context(|| format!("cannot write {}; name another file with -o", path.display()))?;
    Ok(writeln!(
        out,
        "wrote {}. It names hosts, users and some metrics: read it before you attach it",
        path.display()
    )?)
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

fn redacted(file: &Path) -> Result<String> {
    redact::topology(&Topology::read(file)?)
        .context("it is no valid YAML; `packetboat topology check` tells why")
}

/// The last lines of all nodes of this host.
fn log() -> Result<String> {
    let arguments =
        ["--unit=packetboat*", "--lines", LOG_LINES, "--output=short-iso", "--utc", "--no-pager", "--quiet"];
    let journal =
        Command::new("journalctl").args(arguments).stdin(Stdio::null()).output().context("journalctl")?;
    ensure!(!journal.stdout.is_empty(), "the journal shows no line of Packetboat to this user; try sudo");
    Ok(String::from_utf8_lossy(&journal.stdout).lines().map(without_quote).collect())
}

fn without_quote(line: &str) -> String {
    match QUOTING_FIELDS.iter().filter_map(|field| Some(line.find(field)? + field.len())).min() {
        Some(end) => format!("{}{}\n", &line[..end], redact::HIDDEN),
        None => format!("{line}\n"),
    }
}
