//! `packetboat support`: writes a support bundle, a single text file for a bug report. The node may be broken, so a
//! section that cannot be collected contains the error instead.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use clap::Args;
use forwarder::Clock;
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

pub(super) fn run(SupportArguments { output, topology, url, tls }: &SupportArguments) -> Result<(), Failure> {
    let now = Clock::system().now();
    let source = Topology::read(topology).map_err(anyhow::Error::from);
    let json =
        fetch(url, tls, "status.json").and_then(|json| Ok(serde_json::from_str::<serde_json::Value>(&json)?));
    let gauges = fetch(url, tls, "metrics");
    let mut redactor = Redactor::new(topology, url);
    source.iter().for_each(|text| redactor.learn_topology(text));
    json.iter().for_each(|json| redactor.learn_status(json));
    gauges.iter().for_each(|text| redactor.learn_metrics(text));
    let json = json.and_then(|json| Ok(serde_json::to_string_pretty(&redactor.status(json))?));
    let status = json.as_ref().ok().and_then(|json| serde_json::from_str::<Status>(json).ok());
    let page = status.as_ref().map(|status| node_page(status, &Screen::default(), None));
    let outages = status.map_or_else(History::of_stopped, |status| Ok(History::of(status)));
    let parts = [
        ("version", Ok(format!("packetboat {RELEASE} on {}, at {} UTC\n", system(), minute(now)))),
        ("status", page.with_context(|| format!("no status from {url}"))),
        (
            "outages",
            outages.map(|history| {
                history.page(&Screen::default()).lines().map(|line| redactor.message(line) + "\n").collect()
            }),
        ),
        ("topology", redacted(source)),
        ("log", log(&redactor)),
        ("status.json", json),
        ("gauges", gauges.map(|text| redactor.metrics(&text))),
    ];
    let (mut text, mut out) = (String::new(), io::stdout().lock());
    for (name, part) in parts {
        let part = part.map_err(|error| format!("cannot be read: {}", OneLine(format_args!("{error:#}"))));
        part.as_ref().err().map(|why| writeln!(out, "{name} {why}")).transpose()?;
        text +=
            &format!("===== {name}\n{}\n\n", part.unwrap_or_else(|why| redactor.message(&why)).trim_end());
    }
    let path = output.clone().unwrap_or_else(|| format!("packetboat-support-{}.txt", now.seconds()).into());
    let file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&path);
    file.and_then(|mut file| file.write_all(text.as_bytes()))
        .with_context(|| format!("cannot write {}; choose another file with -o", path.display()))?;
    Ok(writeln!(
        out,
        "wrote {}. It contains host names, user names, file paths, rules and some metric names; review it before sharing",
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
    Ok(String::from_utf8_lossy(&journal.stdout).lines().map(|line| redactor.log_line(line) + "\n").collect())
}
