//! Sends plaintext over one connection while the link is down. A line counts once it is on disk, which the agent
//! signals with a FIN after the half-close. The backlog then drains to a stub that sends receipts, timed from the first
//! SEND at the stub to the last.

use ::tests::ports::TestPort;
use anyhow::Result;

use super::PEAK_RSS_TARGET;
use crate::agent_under_test::AgentUnderTest;
use crate::bare_reader;
use crate::process_under_test::{BaselineProcess, ProcessUnderTest};
use crate::producer::{self, TransferStats};
use crate::report::{BenchReport, BenchTarget};
use crate::settings::BenchContext;
use crate::upstream::CountingUpstream;
use crate::usage::{peak_rss_mib, reset_peak_rss};

const LINES: usize = 10_000_000;
const INGEST_GROUP: &str = "plaintext in, link down";
const DRAIN_GROUP: &str = "drain to an answering stub";

pub(super) fn measure(bench: &BenchContext, report: &mut BenchReport) -> Result<()> {
    let lines = bench.scaled_count(LINES);
    let bare = bare_reader::measure_loopback(bench.plaintext_payload(), lines / 2)?;
    report.add("a reader that only counts", "lines/s", bare.lines_per_second());
    let upstream = TestPort::reserve();

    let baseline = BaselineProcess::start(upstream.address())?;
    let baseline_ingest = measure_ingest(&baseline, bench, lines)?;
    let (baseline_drain, _) = measure_drain(&baseline, &upstream, baseline_ingest.lines)?;
    report.add("the yardstick", "peak RSS MiB", peak_rss_mib(baseline.process_id())?);
    drop(baseline);

    let agent = AgentUnderTest::with_upstream(upstream.address());
    let agent_ingest = measure_ingest(&agent, bench, lines)?;
    let cpu_targets = [BenchTarget::MinBaselineRatio(1.0), BenchTarget::AtMost(0.28)];
    report.add_transfer(
        INGEST_GROUP,
        &agent_ingest,
        &baseline_ingest,
        &cpu_targets,
        &[BenchTarget::MinBaselineRatio(1.0)],
    );
    report.add(INGEST_GROUP, "lines/row", agent_ingest.lines_f64() / agent.backlog_rows());
    report.add(INGEST_GROUP, "lines/commit", agent_ingest.lines_f64() / agent.commits());
    report.add_with_target(INGEST_GROUP, "peak RSS MiB", agent.peak_rss_mib()?, PEAK_RSS_TARGET);

    reset_peak_rss(agent.process_id())?;
    let (agent_drain, lines_per_send) = measure_drain(&agent, &upstream, agent_ingest.lines)?;
    // The agent also computes three checksums, and writes the headers of each batch.
    let cpu_targets = [BenchTarget::MinBaselineRatio(0.8), BenchTarget::AtMost(0.09)];
    report.add_transfer(
        DRAIN_GROUP,
        &agent_drain,
        &baseline_drain,
        &cpu_targets,
        &[BenchTarget::MinBaselineRatio(0.8)],
    );
    report.add(DRAIN_GROUP, "lines/SEND", lines_per_send);
    report.add_with_target(DRAIN_GROUP, "peak RSS MiB", agent.peak_rss_mib()?, PEAK_RSS_TARGET);
    Ok(())
}

fn measure_ingest(
    spool: &impl ProcessUnderTest,
    bench: &BenchContext,
    lines: usize,
) -> Result<TransferStats> {
    spool.measure_cpu(|| producer::send_plaintext(spool.graphite_address(), bench.plaintext_payload(), lines))
}

/// Drains all lines. Also returns how many lines a SEND had on average.
fn measure_drain(
    spool: &impl ProcessUnderTest,
    upstream: &TestPort,
    lines: u64,
) -> Result<(TransferStats, f64)> {
    let mut lines_per_send = 0.0;
    let drained = spool.measure_cpu(|| {
        let stub = CountingUpstream::start(upstream);
        stub.wait_for_lines(lines);
        let received = stub.totals();
        lines_per_send = received.lines as f64 / received.sends_f64();
        Ok(TransferStats {
            lines: received.lines,
            elapsed: received.elapsed,
            cpu_seconds: 0.0,
        })
    })?;
    Ok((drained, lines_per_send))
}
