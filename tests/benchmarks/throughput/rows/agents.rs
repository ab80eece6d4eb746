//! Drains a backlog from one agent to another, each with a durable spool. The batches travel compressed, as
//! they are stored. The measurement ends when the receiver has committed all of them.

use anyhow::Result;

use super::PEAK_RSS_TARGET;
use crate::agent_under_test::AgentUnderTest;
use crate::process_under_test::ProcessUnderTest as _;
use crate::producer;
use crate::report::{BenchReport, BenchTarget};
use crate::settings::BenchContext;
use crate::usage::{cpu_seconds, cpu_seconds_when_idle, reset_peak_rss};

const LINES: usize = 20_000_000;
/// The receiver decodes and validates every line in one task per connection. Throughput is therefore limited to one
/// core, at about 0.2 CPU seconds per million lines.
const RATE_TARGET: BenchTarget = BenchTarget::AtLeast(4.5e6);
/// The sender holds a series dictionary in addition to its read-ahead batches. The mapped executable accounts for 18
/// MiB.
const SENDER_RSS_TARGET: BenchTarget = BenchTarget::AtMost(36.0);
const RESULT_GROUP: &str = "drain agent to agent, zstd";

pub(super) fn measure(bench: &BenchContext, report: &mut BenchReport) -> Result<()> {
    let mut hub = AgentUnderTest::start_hub();
    hub.stop()?;
    let edge = AgentUnderTest::start_edge(hub.stomp_address());
    let sent = producer::send_plaintext(
        edge.graphite_address(),
        bench.plaintext_payload(),
        bench.scaled_count(LINES),
    )?;
    cpu_seconds_when_idle(edge.process_id())?;
    reset_peak_rss(edge.process_id())?;

    hub.restart();
    hub.wait_until_ready();
    let receiver_cpu_before = cpu_seconds(hub.process_id())?;
    let drained = edge.measure_cpu(|| edge.wait_for_drain(sent.lines))?;
    let receiver_cpu = cpu_seconds_when_idle(hub.process_id())? - receiver_cpu_before;

    report.add_with_target(RESULT_GROUP, "lines/s", drained.lines_per_second(), RATE_TARGET);
    report.add(RESULT_GROUP, "CPU s/M lines, sender", drained.cpu_seconds * 1e6 / sent.lines_f64());
    report.add(RESULT_GROUP, "CPU s/M lines, receiver", receiver_cpu * 1e6 / sent.lines_f64());
    report.add_with_target(RESULT_GROUP, "peak RSS MiB, sender", edge.peak_rss_mib()?, SENDER_RSS_TARGET);
    report.add_with_target(RESULT_GROUP, "peak RSS MiB, receiver", hub.peak_rss_mib()?, PEAK_RSS_TARGET);
    Ok(())
}
