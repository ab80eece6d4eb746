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
    let opened = answer_of(&dir, control::open::<()>(&dir, &Request::Tap))?;
    let ((), mut stream) =
        opened.ok_or_else(|| anyhow!("no agent is running with spool {}", dir.display()))?;
    writeln!(io::stderr(), "waiting for metrics that match {}; press Ctrl-C to stop", arguments.pattern)?;
    let mut out = BufWriter::new(io::stdout().lock());
    while let Some((head, content)) = next_copy(&mut stream) {
        if head.missed_metrics > 0 {
            let missed = grouped(head.missed_metrics);
            writeln!(io::stderr(), "output is too slow: skipped {missed} metrics; delivery is not affected")?;
        }
        arguments.print(&head, content, &mut out)?;
        out.flush()?;
    }
    Err(anyhow!("the agent has stopped").into())
}

/// Reads the next chunk of tapped metrics. Returns `None` at the end of the stream.
fn next_copy(stream: &mut impl BufRead) -> Option<(CopyHead, Vec<u8>)> {
    let (mut line, mut content) = (String::new(), Vec::new());
    stream.read_line(&mut line).ok()?;
    let head: CopyHead = serde_json::from_str(&line).ok()?;
    let bytes = stream.take(head.bytes).read_to_end(&mut content).ok()?;
    (bytes as u64 == head.bytes).then_some((head, content))
}

/// Formats part of a remote write request as one line per sample.
fn lines_of(piece: &[u8]) -> Result<Vec<u8>> {
    let (mut message, mut lines) = (Message::new(Sender::of(piece)?.1, Version::One)?, Vec::new());
    while let Some(item) = message.next_item()? {
        let Item::Series(series) = item else { continue };
        for point in &series.points {
            lines.extend_from_slice(series.name().unwrap_or_default().as_bytes());
            let value =
                point.float.map_or("histogram".to_owned(), |bits| Shortest(f64::from_bits(bits)).to_string());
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
                let mut shown = Vec::new();
                write_for_graphite(name, &mut shown);
                let line = String::from_utf8_lossy(&shown) + rest;
                writeln!(out, "{}\t{}\t{}", OneLine(sender), OneLine(input), OneLine(&line))?;
            }
        }
        Ok(())
    }
}
