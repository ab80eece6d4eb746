//! Drains a backlog from one agent to another, each with a durable spool. The batches travel compressed, as
//! they are stored. The measurement ends when the receiver has committed all of them.

use anyhow::Result;

use super::PEAK_RSS;
use crate::producer;
use crate::report::{Mark, Report};
use crate::settings::Bench;
use crate::spool::Spool as _;
use crate::subject::Subject;
use crate::usage::{cpu_seconds, cpu_seconds_at_rest, forget_peak_rss};

const LINES: usize = 20_000_000;
/// The receiver decodes and validates every line in one task per connection. Throughput is therefore limited to one
/// core, at about 0.2 CPU seconds per million lines.
const RATE: Mark = Mark::AtLeast(4.5e6);
/// The sender holds a series dictionary in addition to its read-ahead batches. The mapped executable accounts for 18
/// MiB.
const SENDER_RSS: Mark = Mark::AtMost(36.0);
const AGENTS: &str = "drain agent to agent, zstd";

pub(super) fn measure(bench: &Bench, report: &mut Report) -> Result<()> {
    let mut hub = Subject::hub();
    hub.stop()?;
    let edge = Subject::before_hub(hub.stomp());
    let sent = producer::plaintext(edge.graphite(), bench.plaintext(), bench.count(LINES))?;
    cpu_seconds_at_rest(edge.process())?;
    forget_peak_rss(edge.process())?;

    hub.restart();
    hub.ready();
    let receiver_cpu_before = cpu_seconds(hub.process())?;
    let drained = edge.measured(|| edge.watch_drain(sent.lines))?;
    let receiver_cpu = cpu_seconds_at_rest(hub.process())? - receiver_cpu_before;

    report.add_marked(AGENTS, "lines/s", drained.per_second(), RATE);
    report.add(AGENTS, "CPU s/M lines, sender", drained.cpu_seconds * 1e6 / sent.lines_f64());
    report.add(AGENTS, "CPU s/M lines, receiver", receiver_cpu * 1e6 / sent.lines_f64());
    report.add_marked(AGENTS, "peak RSS MiB, sender", edge.peak_rss_mib()?, SENDER_RSS);
    report.add_marked(AGENTS, "peak RSS MiB, receiver", hub.peak_rss_mib()?, PEAK_RSS);
    Ok(())
}
