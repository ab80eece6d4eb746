//! Measures how cost scales with backlog size. Startup time, CPU time per line, drain rate and memory should stay
//! constant.

use std::time::Instant;

use ::tests::ports::TestPort;
use anyhow::{Context as _, Result};

use super::PEAK_RSS_TARGET;
use crate::agent_under_test::AgentUnderTest;
use crate::process_under_test::ProcessUnderTest as _;
use crate::producer::{self, TransferStats};
use crate::report::{BenchReport, BenchTarget};
use crate::settings::BenchContext;
use crate::upstream::CountingUpstream;
use crate::usage::cpu_seconds;

/// The sizes of the backlogs in millions of lines.
const BACKLOG_MILLIONS: [usize; 3] = [1, 2, 20];
const LARGE_BACKLOG_MILLIONS: [usize; 2] = [200, 500];
/// The resolution of CPU time in the kernel, in seconds.
const CPU_TICK_SECONDS: f64 = 0.01;
/// The cost per line must not exceed the cost with the next smaller backlog, allowing for measurement noise.
const COST_RATIO_TARGET: BenchTarget = BenchTarget::AtMost(1.0 / 0.9);

pub(super) fn measure(bench: &BenchContext, report: &mut BenchReport) -> Result<()> {
    let mut sizes = BACKLOG_MILLIONS.to_vec();
    if bench.settings.large {
        sizes.extend(LARGE_BACKLOG_MILLIONS);
    }

    let mut previous_costs: Option<BacklogCosts> = None;
    for millions in sizes {
        let group = format!("with a backlog of {millions} M lines");
        let costs = fill_and_drain(&group, millions, bench, report)?;

        if let Some(previous) = previous_costs {
            let fill_ratio = costs.fill_cpu / previous.fill_cpu;
            let drain_ratio = costs.drain_cpu / previous.drain_cpu;
            let rate_ratio = costs.drain_rate / previous.drain_rate;
            report.add_with_target(
                &group,
                "CPU to take in a line, of the backlog before",
                fill_ratio,
                COST_RATIO_TARGET,
            );
            report.add_with_target(
                &group,
                "CPU to drain a line, of the backlog before",
                drain_ratio,
                COST_RATIO_TARGET,
            );
            report.add_with_target(
                &group,
                "drain rate, of the backlog before",
                rate_ratio,
                BenchTarget::AtLeast(0.9),
            );
        }
        previous_costs = Some(costs);
    }
    Ok(())
}

/// CPU seconds per million lines, and the drain rate in lines per second.
#[derive(Clone, Copy)]
struct BacklogCosts {
    fill_cpu: f64,
    drain_cpu: f64,
    drain_rate: f64,
}

fn fill_and_drain(
    group: &str,
    millions: usize,
    bench: &BenchContext,
    report: &mut BenchReport,
) -> Result<BacklogCosts> {
    let upstream = TestPort::reserve();
    let mut agent = AgentUnderTest::with_upstream(upstream.address());

    let lines = bench.scaled_count(millions * 1_000_000);
    let sent = producer::send_plaintext(agent.graphite_address(), bench.plaintext_payload(), lines)?;
    let filled = TransferStats { cpu_seconds: cpu_seconds(agent.process_id())?, ..sent };
    report.add(group, "CPU s/M lines taken in", filled.cpu_seconds_per_million());
    report.add_with_target(group, "peak RSS MiB, filling", agent.peak_rss_mib()?, PEAK_RSS_TARGET);
    let bytes_per_line = agent.spool_dir_bytes()? / sent.lines_f64();
    report.add(group, "B/line of all its files", bytes_per_line);

    agent.stop()?;
    let stub = CountingUpstream::start(&upstream);
    let start = Instant::now();
    agent.restart();
    agent.wait_until_ready();
    stub.wait_for_lines(sent.lines);

    let first_send_at = stub.first_send_at().context("lines without a first one")?;
    let max_seconds = if LARGE_BACKLOG_MILLIONS.contains(&millions) {
        0.2
    } else {
        0.1
    };
    let seconds = (first_send_at - start).as_secs_f64();
    report.add_with_target(group, "s from start to first line", seconds, BenchTarget::AtMost(max_seconds));

    let received = stub.totals();
    let cpu_seconds = cpu_seconds(agent.process_id())?;
    let drained = TransferStats {
        lines: received.lines,
        elapsed: received.elapsed,
        cpu_seconds,
    };
    report.add(group, "lines/s drained", drained.lines_per_second());
    report.add(group, "CPU s/M lines drained", drained.cpu_seconds_per_million());
    report.add_with_target(group, "peak RSS MiB, draining", agent.peak_rss_mib()?, PEAK_RSS_TARGET);

    let at_least_a_tick =
        |sent: TransferStats| TransferStats { cpu_seconds: sent.cpu_seconds.max(CPU_TICK_SECONDS), ..sent };
    Ok(BacklogCosts {
        fill_cpu: at_least_a_tick(filled).cpu_seconds_per_million(),
        drain_cpu: at_least_a_tick(drained).cpu_seconds_per_million(),
        drain_rate: drained.lines_per_second(),
    })
}
