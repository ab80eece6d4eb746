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
/// Markers that precede text which may contain a metric value or a secret: a rejected line, a database response, or a
/// topology error. Each is paired with the number of following characters that are safe to keep.
const QUOTES: [(&str, usize); 6] =
    [(" line=", 0), (" answer=", 0), ("the database answers ", 4), (".yaml:", 0), (".yml:", 0), ("\\\"", 0)];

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
    let json = fetch(url, tls, "status.json").and_then(|json| {
        let mut json = serde_json::from_str(&json)?;
        clean(&mut json, topology);
        Ok(serde_json::to_string_pretty(&json)?)
    });
    let status = json.as_ref().ok().and_then(|json| serde_json::from_str::<Status>(json).ok());
    let page = status.as_ref().map(|status| node_page(status, &Screen::default(), None));
    let outages = status.map_or_else(History::of_stopped, |status| Ok(History::of(status)));
    let parts = [
        ("version", Ok(format!("packetboat {RELEASE} on {}, at {} UTC\n", system(), minute(now)))),
        ("status", page.with_context(|| format!("no status from {url}"))),
        (
            "outages",
            outages.map(|history| {
                history.page(&Screen::default()).lines().map(|line| unquoted(line, topology) + "\n").collect()
            }),
        ),
        ("topology", redacted(topology)),
        ("log", log(topology)),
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
        .with_context(|| format!("cannot write {}; choose another file with -o", path.display()))?;
    Ok(writeln!(
        out,
        "wrote {}. It contains host names, user names and some metric names; review it before sharing",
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
        .context("invalid YAML; run `packetboat topology check` for details")
}

/// Returns the most recent journal lines of all nodes on this host.
fn log(topology: &Path) -> Result<String> {
    let arguments =
        ["--unit=packetboat*", "--lines", LOG_LINES, "--output=short-iso", "--utc", "--no-pager", "--quiet"];
    let journal =
        Command::new("journalctl").args(arguments).stdin(Stdio::null()).output().context("journalctl")?;
    ensure!(!journal.stdout.is_empty(), "no Packetboat journal entries are visible to this user; try sudo");
    Ok(String::from_utf8_lossy(&journal.stdout).lines().map(|line| unquoted(line, topology) + "\n").collect())
}

/// Redacts every string in `json` from its first quotation onwards.
fn clean(json: &mut Value, topology: &Path) {
    match json {
        Value::String(text) => {
            let own =
                text.split_once('"').map_or(text.clone(), |(own, _)| format!("{own}{}", redact::HIDDEN));
            *text = unquoted(&own, topology);
        }
        Value::Array(items) => items.iter_mut().for_each(|item| clean(item, topology)),
        Value::Object(entries) => entries.values_mut().for_each(|value| clean(value, topology)),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

/// Redacts `text` after the first of the [`QUOTES`], or after the `topology` path, which starts each topology error.
fn unquoted(text: &str, topology: &Path) -> String {
    let faults = format!("{}:", topology.display());
    let signs = QUOTES.into_iter().chain([(&*faults, 0)]);
    match signs
        .filter_map(|(sign, safe)| text.get(..text.find(sign)? + sign.len() + safe))
        .min_by_key(|own| own.len())
    {
        Some(own) => format!("{own}{}", redact::HIDDEN),
        None => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoted_lines_responses_and_errors_are_redacted() {
        let topology = Path::new("/etc/mesh");
        let log = [
            (r#"WARN refused node="a" line="x 4711 1" batches=1"#, r#"WARN refused node="a" line=(hidden)"#),
            (
                r#"WARN ended reason="\"x 4711 1\" is not a STOMP command""#,
                r#"WARN ended reason="\"(hidden)"#,
            ),
            ("ERROR /etc/mesh:7: headers: is the text `4711`", "ERROR /etc/mesh:(hidden)"),
            ("INFO ready", "INFO ready"),
        ];
        log.into_iter().for_each(|(line, expected)| assert_eq!(unquoted(line, topology), expected));
        let mut json =
            serde_json::json!({ "a": [r#""x 4711 1" is no command"#, "the database answers 400 Bad: 4711"] });
        clean(&mut json, topology);
        assert_eq!(json, serde_json::json!({ "a": ["(hidden)", "the database answers 400 (hidden)"] }));
    }
}
