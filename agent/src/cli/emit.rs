//! `packetboat emit`: a command-line producer. Sends one metric from its arguments, or lines from standard input, over
//! STOMP with receipts. Metrics reported as accepted are on the agent's disk.

mod producer;
mod stream;

use std::io::{self, Read as _, Write};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use clap::Args;
use forwarder::{Clock, RoundedDuration};
use line::{RejectionReason, ValidatedLines};
use rustix::fs::{FileType, fstat};
use tokio::time::timeout;
use topology::BrokerUrl;
use topology::model::{Endpoint, StompUpstream};

use crate::cli::emit::producer::EmitStompSession;
use crate::cli::emit::stream::stream_lines;
use crate::cli::escape::EscapedLine;
use crate::cli::pipe::decode_stream;
use crate::cli::query::block_on;
use crate::cli::tls::TlsArguments;
use crate::cli::{EXIT_FAILURE, EXIT_USAGE, print_error};

/// The default ports of STOMP and of STOMP over TLS.
const STOMP_PORT: u16 = 61613;
const STOMP_TLS_PORT: u16 = 61614;

/// Arguments of `packetboat emit`.
#[derive(Debug, Args)]
pub(super) struct EmitArguments {
    /// The metric name, which is prefixed with the host name. Use `-` to read `name value [timestamp]` lines from
    /// standard input, without the host name prefix
    name: String,
    /// The metric value, as a decimal number
    #[arg(allow_hyphen_values = true)]
    value: Option<String>,
    /// The agent or broker to send to: HOST:PORT, stomp://HOST:PORT or stomp+tls://HOST:PORT. The port defaults to
    /// 61613, or 61614 over TLS
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1", value_parser = parse_address)]
    to: EmitTargetAddress,
    /// Connect over TLS; implied by `--ca` and `--cert`
    #[arg(long)]
    tls: bool,
    #[command(flatten)]
    tls_files: TlsArguments,
    /// The queue to send to
    #[arg(long, value_name = "QUEUE", default_value = "/queue/graphite")]
    destination: String,
    /// Prefix every metric name with NAME and a dot, instead of the host name
    #[arg(long, value_name = "NAME", value_parser = parse_prefix)]
    prefix: Option<String>,
    /// Do not prefix the metric name with the host name
    #[arg(long, conflicts_with = "prefix")]
    no_host: bool,
    /// The broker's virtual host
    #[arg(long, value_name = "NAME", default_value = "/")]
    vhost: String,
    /// The user to log in as
    #[arg(long, value_name = "USER", requires = "passcode_file")]
    login: Option<String>,
    /// Read the user's passcode from the first line of this file
    #[arg(long, value_name = "FILE", requires = "login")]
    passcode_file: Option<PathBuf>,
    /// Timeout for the whole command; with `-`, the timeout for connecting and for each receipt
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = topology::mistyped::parse_duration)]
    timeout: Duration,
}

/// Why `packetboat emit` failed.
#[derive(Debug, thiserror::Error)]
enum EmitError {
    #[error("{0}")]
    Usage(&'static str),
    #[error("the value `{0}` is not a decimal number")]
    InvalidValue(String),
    #[error(
        "the name `{0}` is empty or too long, contains whitespace or invisible characters, or starts with a comment \
         or quote character"
    )]
    InvalidName(String),
    #[error("the system clock is set to before the year 2000; correct it")]
    InvalidClock,
    /// The connection failed, or a line was rejected.
    #[error(transparent)]
    Sending(#[from] anyhow::Error),
}

/// Sends the metric or lines given by `args`. The exit code is 0 if all were accepted, 2 for a usage error, and 1
/// otherwise. A failure prints one line to standard error.
pub(super) fn run(args: &EmitArguments) -> ExitCode {
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();

    let is_file = fstat(io::stdin()).is_ok_and(|status| FileType::from_raw_mode(status.st_mode).is_file());
    // In a regular file, EOF terminates the last line. In a pipe it does not: the writer may have died mid-line.
    let input = decode_stream(io::stdin()).chain(if is_file { &b"\n"[..] } else { b"" });

    let result = match block_on(emit(args, &host, &Clock::system(), input)) {
        Ok(result) => result,
        Err(error) => return print_error(&format!("packetboat: cannot start: {error}"), EXIT_FAILURE),
    };

    match result {
        Ok(None) => ExitCode::SUCCESS,
        Ok(Some(summary)) => {
            // A closed standard output does not make the command fail.
            drop(writeln!(io::stdout(), "{summary}"));
            ExitCode::SUCCESS
        }
        Err(error) => {
            let code = if matches!(error, EmitError::Usage(_)) {
                EXIT_USAGE
            } else {
                EXIT_FAILURE
            };
            print_error(&format!("packetboat: {}", EscapedLine(error)), code)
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
    if args.has_tls_options() && !args.is_tls() {
        return Err(EmitError::Usage(
            "stomp:// does not use TLS; use stomp+tls://, or remove the TLS options",
        ));
    }

    match (args.name.as_str(), args.value.as_deref()) {
        ("-", None) => {
            let producer = args.connect().await?;
            let counts = stream_lines(producer, args.prefix.as_deref(), clock, input).await?;
            Ok(Some(counts.to_string()))
        }
        ("-", Some(_)) => {
            Err(EmitError::Usage("with `-`, values are read from standard input; remove the value argument"))
        }
        (_, None) => Err(EmitError::Usage("a value is missing; see `packetboat emit --help`")),
        ("", _) => Err(EmitError::InvalidName(String::new())),
        (name, Some(value)) => {
            // `$(cat FILE)` keeps the byte-order mark and the CR of a file that was saved on Windows.
            let [name, value] = [name, value].map(|argument| argument.trim_matches(['\u{feff}', '\r']));
            let full_name = args.prefixed_metric_name(name, host);
            let line = build_metric_line(&full_name, value, clock.now_seconds())?;

            timeout(args.timeout, send_single_metric(args, &line))
                .await
                .map_err(|_| {
                    let limit = RoundedDuration(args.timeout);
                    anyhow!(
                        "no receipt from {} within {limit}; the metric may still have been accepted",
                        args.endpoint()
                    )
                })??;
            Ok(None)
        }
    }
}

async fn send_single_metric(args: &EmitArguments, line: &[u8]) -> Result<()> {
    let mut producer = args.connect().await?;
    producer.queue_lines(line);
    producer.wait_for_all_receipts().await?;
    let rejected_lines = producer.rejected_lines;
    producer.close().await;

    let endpoint = args.endpoint();
    ensure!(
        rejected_lines == 0,
        "{endpoint} rejected the metric; run `packetboat spool dead-letters` on that host to see why"
    );
    Ok(())
}

/// Builds and validates the line for one metric, with the timestamp `now_seconds`.
fn build_metric_line(name: &str, value: &str, now_seconds: i64) -> Result<Vec<u8>, EmitError> {
    // Whitespace in the name or value would split it into two fields.
    let is_field = |text: &str| !text.is_empty() && !text.contains(char::is_whitespace);
    if !is_field(value) {
        return Err(EmitError::InvalidValue(value.to_owned()));
    }
    if !is_field(name) {
        return Err(EmitError::InvalidName(name.to_owned()));
    }

    let mut validated = ValidatedLines::default();
    line::validate_lines(format!("{name} {value} {now_seconds}").as_bytes(), now_seconds, &mut validated);
    match validated.rejected.first().map(|rejection| rejection.reason) {
        None if validated.valid_count() == 1 => Ok(validated.text),
        None | Some(RejectionReason::Value) => Err(EmitError::InvalidValue(value.to_owned())),
        Some(RejectionReason::Timestamp) => Err(EmitError::InvalidClock),
        Some(_) => Err(EmitError::InvalidName(name.to_owned())),
    }
}

impl EmitArguments {
    /// Prepends the prefix or the host name to `name`. Dots in the host name become `_`, because each dot would add a
    /// level to the Graphite hierarchy.
    fn prefixed_metric_name(&self, name: &str, host: &str) -> String {
        match &self.prefix {
            Some(prefix) => format!("{prefix}.{name}"),
            None if self.no_host => name.to_owned(),
            None => format!("{}.{name}", host.replace('.', "_")),
        }
    }

    fn is_tls(&self) -> bool {
        self.to.is_tls.unwrap_or(self.has_tls_options())
    }

    fn has_tls_options(&self) -> bool {
        self.tls || self.tls_files.has_files()
    }

    fn endpoint(&self) -> Endpoint {
        let default_port = if self.is_tls() { STOMP_TLS_PORT } else { STOMP_PORT };
        Endpoint {
            host: self.to.host.clone(),
            port: self.to.port.unwrap_or(default_port),
        }
    }

    async fn connect(&self) -> Result<EmitStompSession> {
        let upstream = StompUpstream {
            endpoints: vec![self.endpoint()],
            vhost: self.vhost.clone(),
            login: self.login.clone(),
            passcode_file: self.passcode_file.clone(),
            is_agent: true,
            tls: if self.is_tls() {
                Some(self.tls_files.client_config())
            } else {
                None
            },
            ..StompUpstream::default()
        };
        EmitStompSession::connect(&upstream, &self.destination, self.timeout).await
    }
}

/// The address in `--to`, as the user typed it.
#[derive(Debug, Clone, PartialEq, Eq)]
struct EmitTargetAddress {
    host: String,
    port: Option<u16>,
    /// `None` without a scheme.
    is_tls: Option<bool>,
}

/// Parses a broker URL, or a host with an optional port.
fn parse_address(text: &str) -> Result<EmitTargetAddress, String> {
    if text.contains("://") {
        let BrokerUrl { endpoint, is_tls } = topology::parse_broker_url(text)?;
        return Ok(EmitTargetAddress {
            host: endpoint.host,
            port: Some(endpoint.port),
            is_tls: Some(is_tls),
        });
    }

    let (host, port) = topology::parse_host_and_port(text)?;
    Ok(EmitTargetAddress { host, port, is_tls: None })
}

fn parse_prefix(text: &str) -> Result<String, String> {
    topology::mistyped::check_name(text).map_err(|mistake| mistake.to_string())?;
    match build_metric_line(text, "0", line::MIN_TIMESTAMP) {
        Ok(_) => Ok(text.to_owned()),
        Err(_) => Err("expected a name without whitespace or control characters".to_owned()),
    }
}

#[cfg(test)]
mod tests;
