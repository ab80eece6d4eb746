//! `packetboat emit`: the producer. It sends one metric from the command line, or lines from standard input,
//! over STOMP with receipts. Metrics that it reports as taken are on the agent's disk.

mod producer;
mod stream;

use std::io::{self, Read as _, Write};
use std::num::NonZero;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use clap::Args;
use forwarder::{Clock, Rounded};
use rustix::fs::{FileType, fstat};
use tokio::time::timeout;
use topology::model::{Endpoint, StompUpstream};
use topology::text::BYTE_ORDER_MARK;

use crate::cli::emit::producer::Producer;
use crate::cli::emit::stream::stream;
use crate::cli::one_line::OneLine;
use crate::cli::print_error;
use crate::cli::reach::block_on;
use crate::cli::tls::TlsArguments;
use crate::line;
use crate::line::{Checked, Reason};

/// The default ports of STOMP and of STOMP over TLS.
const STOMP_PORT: u16 = 61613;
const STOMP_TLS_PORT: u16 = 61614;

/// Arguments of `packetboat emit`.
#[derive(Debug, Args)]
pub(super) struct EmitArguments {
    /// The metric's name, without the host name, which is added in front. With `-`, standard input has lines
    /// of the form `name value [timestamp]`, and no host name is added
    name: String,
    /// The metric's value, a decimal number
    #[arg(allow_hyphen_values = true)]
    value: Option<String>,
    /// The agent or broker to send to; the default port is 61613, or 61614 over TLS
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1", value_parser = address)]
    to: Address,
    /// Send over TLS; `--ca` and `--cert` imply it
    #[arg(long)]
    tls: bool,
    #[command(flatten)]
    tls_files: TlsArguments,
    /// The queue to send to
    #[arg(long, value_name = "QUEUE", default_value = "/queue/graphite")]
    destination: String,
    /// Put this and a dot in front of every name, instead of the host name
    #[arg(long, value_name = "NAME", value_parser = name_part)]
    prefix: Option<String>,
    /// Send the name as it is, without the host name
    #[arg(long, conflicts_with = "prefix")]
    no_host: bool,
    /// The user to log in as
    #[arg(long, value_name = "USER", requires = "passcode_file")]
    login: Option<String>,
    /// The file whose first line is the user's passcode
    #[arg(long, value_name = "FILE", requires = "login")]
    passcode_file: Option<PathBuf>,
    /// The time limit for the whole command; with `-`, the limit for the connection and for each next receipt
    #[arg(long, value_name = "TIME", default_value = "2s", value_parser = humantime::parse_duration)]
    timeout: Duration,
}

/// Why `packetboat emit` failed.
#[derive(Debug, thiserror::Error)]
enum EmitError {
    #[error("{0}")]
    Usage(&'static str),
    #[error("the value `{0}` is not a decimal number")]
    Value(String),
    #[error(
        "the name `{0}` is empty or too long, has blanks or invisible characters, or begins like a comment or a quote"
    )]
    Name(String),
    #[error("the clock of this host is before 2000; set it")]
    Clock,
    /// The connection failed, or a line was not taken.
    #[error(transparent)]
    Sending(#[from] anyhow::Error),
}

/// Sends the metric or the lines that `args` describe. The exit code is 0 if all were taken, 2 after wrong
/// usage, else 1. A failure prints one line on standard error.
pub(super) fn run(args: &EmitArguments) -> ExitCode {
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let is_file = fstat(io::stdin()).is_ok_and(|status| FileType::from_raw_mode(status.st_mode).is_file());
    // The end of a file ends its last line. The writer of a pipe may die inside a line.
    let input = io::stdin().chain(if is_file { &b"\n"[..] } else { b"" });
    let done = match block_on(emit(args, &host, &Clock::system(), input)) {
        Ok(done) => done,
        Err(error) => return print_error(&format!("packetboat: cannot start: {error}"), 1),
    };
    match done {
        Ok(None) => ExitCode::SUCCESS,
        Ok(Some(taken)) => {
            // A closed standard output does not make the command fail.
            drop(writeln!(io::stdout(), "{taken}"));
            ExitCode::SUCCESS
        }
        Err(error) => {
            let code = if matches!(error, EmitError::Usage(_)) { 2 } else { 1 };
            print_error(&format!("packetboat: {}", OneLine(error)), code)
        }
    }
}

/// Returns the text to print after a success, if there is any.
async fn emit(
    args: &EmitArguments,
    host: &str,
    clock: &Clock,
    input: impl io::Read + Send + 'static,
) -> Result<Option<String>, EmitError> {
    match (args.name.as_str(), args.value.as_deref()) {
        ("-", None) => {
            let taken = stream(args.connect().await?, args.prefix.as_deref(), clock, input).await?;
            Ok(Some(taken.to_string()))
        }
        ("-", Some(_)) => {
            Err(EmitError::Usage("with `-` the values come from standard input; give no value"))
        }
        (_, None) => Err(EmitError::Usage("a value is missing; see `packetboat emit --help`")),
        ("", _) => Err(EmitError::Name(String::new())),
        (name, Some(value)) => {
            // `$(cat FILE)` passes on what Windows puts around a line.
            let [name, value] =
                [name, value].map(|it| it.trim_start_matches(BYTE_ORDER_MARK).trim_end_matches('\r'));
            let line = metric_line(&args.full_name(name, host), value, clock.now_seconds())?;
            timeout(args.timeout, send_one(args, &line)).await.map_err(|_| {
                let limit = Rounded(args.timeout);
                anyhow!(
                    "no receipt from {} within {limit}; the metric may still have been accepted",
                    args.endpoint()
                )
            })??;
            Ok(None)
        }
    }
}

async fn send_one(args: &EmitArguments, line: &[u8]) -> Result<()> {
    let mut producer = args.connect().await?;
    producer.send(line);
    producer.all_answered().await?;
    let refused = producer.refused;
    producer.leave().await;
    let to = args.endpoint();
    ensure!(refused == 0, "{to} refused the metric; `packetboat spool dead-letters` on that host shows why");
    Ok(())
}

/// Returns the line of one metric with the timestamp `now_seconds`, once it has passed the line rule.
fn metric_line(name: &str, value: &str, now_seconds: i64) -> Result<Vec<u8>, EmitError> {
    // A blank in the name or in the value would split it into two fields.
    let is_field = |text: &str| !text.is_empty() && !text.contains(char::is_whitespace);
    if !is_field(value) {
        return Err(EmitError::Value(value.to_owned()));
    }
    if !is_field(name) {
        return Err(EmitError::Name(name.to_owned()));
    }
    let mut checked = Checked::default();
    line::check(format!("{name} {value} {now_seconds}").as_bytes(), now_seconds, &mut checked);
    match checked.refused.first().map(|refused| refused.reason) {
        None if checked.count() == 1 => Ok(checked.lines),
        None | Some(Reason::Value) => Err(EmitError::Value(value.to_owned())),
        Some(Reason::Timestamp) => Err(EmitError::Clock),
        Some(_) => Err(EmitError::Name(name.to_owned())),
    }
}

impl EmitArguments {
    /// Puts the prefix or the host name in front of `name`. Dots in the host name become `_`, because each
    /// dot would open a folder in Graphite's tree.
    fn full_name(&self, name: &str, host: &str) -> String {
        match &self.prefix {
            Some(prefix) => format!("{prefix}.{name}"),
            None if self.no_host => name.to_owned(),
            None => format!("{}.{name}", host.replace('.', "_")),
        }
    }

    fn is_tls(&self) -> bool {
        self.tls || self.tls_files.is_used()
    }

    fn endpoint(&self) -> Endpoint {
        let usual = if self.is_tls() { STOMP_TLS_PORT } else { STOMP_PORT };
        Endpoint { host: self.to.host.clone(), port: self.to.port.map_or(usual, NonZero::get) }
    }

    async fn connect(&self) -> Result<Producer> {
        let upstream = StompUpstream {
            endpoints: vec![self.endpoint()],
            vhost: "/".to_owned(),
            login: self.login.clone(),
            passcode_file: self.passcode_file.clone(),
            is_agent: true,
            tls: self.is_tls().then(|| self.tls_files.client()),
            ..StompUpstream::default()
        };
        Producer::connect(&upstream, &self.destination, self.timeout).await
    }
}

/// The address in `--to`, as the user typed it.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Address {
    host: String,
    port: Option<NonZero<u16>>,
}

/// Parses `HOST`, `HOST:PORT`, `[IPV6]` and `[IPV6]:PORT`.
fn address(text: &str) -> Result<Address, String> {
    let wrong = || "expected HOST:PORT, such as packetboat-1.us.example.net:61613 or [::1]:61613".to_owned();
    let (host, rest) = match text.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some(parts) => parts,
        None => text.split_at(text.find(':').unwrap_or(text.len())),
    };
    if host.is_empty() {
        return Err(wrong());
    }
    let port = match rest {
        "" => None,
        _ => Some(rest.strip_prefix(':').and_then(|port| port.parse().ok()).ok_or_else(wrong)?),
    };
    Ok(Address { host: host.to_owned(), port })
}

fn name_part(text: &str) -> Result<String, String> {
    match metric_line(text, "0", line::TIMESTAMP_MIN) {
        Ok(_) => Ok(text.to_owned()),
        Err(_) => Err("expected a name without blanks and control characters".to_owned()),
    }
}

#[cfg(test)]
mod tests;
