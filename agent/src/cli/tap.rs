//! `packetboat tap`: streams the metrics passing through a running agent.

use std::io::{self, BufRead, BufWriter, Read as _, Write};

use anyhow::{Result, anyhow};
use clap::Args;
use forwarder::remote_write::{
    RemoteWriteItem, RemoteWriteParser, RemoteWriteSenderInfo, RemoteWriteVersion, is_remote_write_chunk,
};
use pipeline::ingest::TapRecordHeader;
use topology::exporter_label::sample::ShortestFloat;
use topology::exporter_label::write_graphite_name;
use topology::humanize::format_count;
use topology::model::NamePattern;

use crate::cli::CliError;
use crate::cli::admin::AgentSelectorArguments;
use crate::cli::control::unpack_control_response;
use crate::cli::escape::EscapedLine;
use crate::cli::pattern_argument::parse_pattern_argument;
use crate::node::control::{self, ControlRequest};

#[derive(Debug, Args)]
pub(super) struct TapArguments {
    /// Show metrics whose names match this pattern after rules are applied, such as '{web,db}.*.load'; `**` also
    /// matches dots
    #[arg(value_parser = parse_pattern_argument)]
    pattern: NamePattern,
    /// Show only metrics from this sender, as named in the first output column
    #[arg(long, value_name = "SENDER")]
    from: Option<String>,
    #[command(flatten)]
    agent: AgentSelectorArguments,
}

pub(super) fn run(arguments: &TapArguments) -> Result<(), CliError> {
    let dir = arguments.agent.find_spool_dir()?;
    let response =
        unpack_control_response(&dir, control::send_streaming_request::<()>(&dir, &ControlRequest::Tap))?;
    let Some(((), mut stream)) = response else {
        return Err(anyhow!("no agent is running with spool {}", dir.display()).into());
    };
    writeln!(io::stderr(), "waiting for metrics that match {}; press Ctrl-C to stop", arguments.pattern)?;

    let mut out = BufWriter::new(io::stdout().lock());
    while let Some((header, content)) = read_tap_chunk(&mut stream) {
        if header.missed_metrics > 0 {
            let missed_metrics = format_count(header.missed_metrics, "metric", "metrics");
            writeln!(io::stderr(), "output is too slow: skipped {missed_metrics}; delivery is not affected")?;
        }
        arguments.print_matching_lines(&header, content, &mut out)?;
        out.flush()?;
    }

    Err(anyhow!("the agent has stopped").into())
}

/// Reads the next chunk of tapped metrics. Returns `None` at the end of the stream.
fn read_tap_chunk(stream: &mut impl BufRead) -> Option<(TapRecordHeader, Vec<u8>)> {
    let mut line = String::new();
    stream.read_line(&mut line).ok()?;
    let header: TapRecordHeader = serde_json::from_str(&line).ok()?;

    let mut content = Vec::new();
    let length = stream.take(header.bytes).read_to_end(&mut content).ok()?;
    if length as u64 != header.bytes {
        return None;
    }
    Some((header, content))
}

/// Formats part of a remote write request as one line per sample.
fn format_chunk_for_display(chunk: &[u8]) -> Result<Vec<u8>> {
    let (_, body) = RemoteWriteSenderInfo::split_from_chunk(chunk)?;
    let mut message = RemoteWriteParser::new(body, RemoteWriteVersion::V1)?;

    let mut lines = Vec::new();
    while let Some(item) = message.next_item()? {
        let RemoteWriteItem::Series(series) = item else {
            continue;
        };
        for point in &series.points {
            lines.extend_from_slice(series.tagged_name().unwrap_or_default().as_bytes());
            let value = match point.float_bits {
                Some(bits) => ShortestFloat(f64::from_bits(bits)).to_string(),
                None => "histogram".to_owned(),
            };
            writeln!(lines, " {value} {}.{:03}", point.time_ms / 1000, point.time_ms % 1000)?;
        }
    }
    Ok(lines)
}

impl TapArguments {
    fn print_matching_lines(
        &self,
        TapRecordHeader { sender, input, .. }: &TapRecordHeader,
        content: Vec<u8>,
        out: &mut impl Write,
    ) -> Result<()> {
        if self.from.as_ref().is_some_and(|from| from != sender) {
            return Ok(());
        }

        let lines = if is_remote_write_chunk(&content) {
            format_chunk_for_display(&content)?
        } else {
            content
        };
        for line in String::from_utf8_lossy(&lines).lines() {
            let (name, rest) = line.split_at(line.find(' ').unwrap_or(line.len()));
            if self.pattern.matches(name) {
                let mut graphite_name = Vec::new();
                write_graphite_name(name, &mut graphite_name);
                let line = String::from_utf8_lossy(&graphite_name) + rest;
                writeln!(out, "{}\t{}\t{}", EscapedLine(sender), EscapedLine(input), EscapedLine(&line))?;
            }
        }
        Ok(())
    }
}
