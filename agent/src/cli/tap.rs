//! `packetboat tap`: streams the metrics passing through a running agent.

use std::io::{self, BufRead, BufWriter, Read as _, Write};

use anyhow::{Result, anyhow};
use clap::Args;
use forwarder::humanize::grouped;
use forwarder::remote_write::{Item, Message, Sender, Version, is_request};
use topology::exporter_label::{sample::Shortest, write_for_graphite};
use topology::model::Pattern;

use crate::cli::Failure;
use crate::cli::admin::AgentArguments;
use crate::cli::one_line::OneLine;
use crate::cli::spool::answer_of;
use crate::ingest::taps::CopyHead;
use crate::node::control::{self, Request};

#[derive(Debug, Args)]
pub(super) struct TapArguments {
    /// Show metrics whose names match this pattern after rules are applied, such as 'web.*.load'; `**` also matches
    /// dots
    #[arg(value_parser = Pattern::parse)]
    pattern: Pattern,
    /// Show only metrics from this sender, as named in the first output column
    #[arg(long, value_name = "SENDER")]
    from: Option<String>,
    #[command(flatten)]
    agent: AgentArguments,
}

pub(super) fn run(arguments: &TapArguments) -> Result<(), Failure> {
    let dir = arguments.agent.dir()?;
    let response = answer_of(&dir, control::open::<()>(&dir, &Request::Tap))?;
    let Some(((), mut stream)) = response else {
        return Err(anyhow!("no agent is running with spool {}", dir.display()).into());
    };
    writeln!(io::stderr(), "waiting for metrics that match {}; press Ctrl-C to stop", arguments.pattern)?;

    let mut out = BufWriter::new(io::stdout().lock());
    while let Some((header, content)) = next_copy(&mut stream) {
        if header.missed_metrics > 0 {
            let missed_metrics = grouped(header.missed_metrics);
            writeln!(
                io::stderr(),
                "output is too slow: skipped {missed_metrics} metrics; delivery is not affected"
            )?;
        }
        arguments.print(&header, content, &mut out)?;
        out.flush()?;
    }

    Err(anyhow!("the agent has stopped").into())
}

/// Reads the next chunk of tapped metrics. Returns `None` at the end of the stream.
fn next_copy(stream: &mut impl BufRead) -> Option<(CopyHead, Vec<u8>)> {
    let mut line = String::new();
    stream.read_line(&mut line).ok()?;
    let header: CopyHead = serde_json::from_str(&line).ok()?;

    let mut content = Vec::new();
    let length = stream.take(header.bytes).read_to_end(&mut content).ok()?;
    if length as u64 != header.bytes {
        return None;
    }
    Some((header, content))
}

/// Formats part of a remote write request as one line per sample.
fn lines_of(chunk: &[u8]) -> Result<Vec<u8>> {
    let (_, body) = Sender::of(chunk)?;
    let mut message = Message::new(body, Version::One)?;

    let mut lines = Vec::new();
    while let Some(item) = message.next_item()? {
        let Item::Series(series) = item else { continue };
        for point in &series.points {
            lines.extend_from_slice(series.name().unwrap_or_default().as_bytes());
            let value = match point.float {
                Some(bits) => Shortest(f64::from_bits(bits)).to_string(),
                None => "histogram".to_owned(),
            };
            writeln!(lines, " {value} {}.{:03}", point.time_ms / 1000, point.time_ms % 1000)?;
        }
    }
    Ok(lines)
}

impl TapArguments {
    fn print(
        &self,
        CopyHead { sender, input, .. }: &CopyHead,
        content: Vec<u8>,
        out: &mut impl Write,
    ) -> Result<()> {
        if self.from.as_ref().is_some_and(|from| from != sender) {
            return Ok(());
        }

        let lines = if is_request(&content) { lines_of(&content)? } else { content };
        for line in String::from_utf8_lossy(&lines).lines() {
            let (name, rest) = line.split_at(line.find(' ').unwrap_or(line.len()));
            if self.pattern.matches(name) {
                let mut graphite_name = Vec::new();
                write_for_graphite(name, &mut graphite_name);
                let line = String::from_utf8_lossy(&graphite_name) + rest;
                writeln!(out, "{}\t{}\t{}", OneLine(sender), OneLine(input), OneLine(&line))?;
            }
        }
        Ok(())
    }
}
