//! Sends 100,000 lines per second over one connection, then over 1,000. Measures CPU time and spool rows with the link
//! up, and disk usage and spool rows with the link down.

use std::time::Duration;

use ::tests::ports::TestPort;
use anyhow::Result;

use crate::agent_under_test::AgentUnderTest;
use crate::paced;
use crate::process_under_test::ProcessUnderTest as _;
use crate::producer::TransferStats;
use crate::report::{BenchReport, BenchTarget};
use crate::settings::BenchContext;
use crate::upstream::CountingUpstream;

const RATE: usize = 100_000;
const CONNECTIONS: [usize; 2] = [1, 1_000];
const MEASUREMENT_TIME: Duration = Duration::from_secs(4);
const ROW_RATE_TARGET: BenchTarget = BenchTarget::AtMost(2000.0);

pub(super) fn measure(bench: &BenchContext, report: &mut BenchReport) -> Result<()> {
    let mut costs = Vec::new();
    for connections in CONNECTIONS {
        let plural = if connections == 1 { "" } else { "s" };
        let group = format!("100,000 lines/s over {connections} connection{plural}");
        costs.push(measure_with_link_up(&group, bench.scaled_count(connections), bench, report)?);
        measure_with_link_down(&group, bench.scaled_count(connections), bench, report)?;
    }

    let cpu_ratio = costs[1] / costs[0];
    report.add_with_target(
        "1000 connections instead of 1",
        "times the CPU",
        cpu_ratio,
        BenchTarget::AtMost(1.5),
    );
    Ok(())
}

/// Returns CPU seconds per million lines.
fn measure_with_link_up(
    group: &str,
    connections: usize,
    bench: &BenchContext,
    report: &mut BenchReport,
) -> Result<f64> {
    let upstream = TestPort::reserve();
    let stub = CountingUpstream::start(&upstream);
    let agent = AgentUnderTest::with_upstream(upstream.address());
    agent.wait_for_link();

    let sent = agent.measure_cpu(|| {
        let sent = send(&agent, connections, bench)?;
        stub.wait_for_lines(sent.lines);
        Ok(sent)
    })?;

    let received = stub.totals();
    let seconds = sent.elapsed.as_secs_f64();
    report.add(group, "lines/s", sent.lines_per_second());
    report.add(group, "CPU s/M lines", sent.cpu_seconds_per_million());
    report.add_with_target(group, "rows/s", received.rows_f64() / seconds, ROW_RATE_TARGET);
    report.add(group, "SENDs/s", received.sends_f64() / seconds);
    Ok(sent.cpu_seconds_per_million())
}

fn measure_with_link_down(
    group: &str,
    connections: usize,
    bench: &BenchContext,
    report: &mut BenchReport,
) -> Result<()> {
    let upstream = TestPort::reserve();
    let mut agent = AgentUnderTest::with_upstream(upstream.address());

    let sent = send(&agent, connections, bench)?;
    let rows = agent.backlog_rows() / sent.elapsed.as_secs_f64();
    report.add_with_target(group, "rows/s, link down", rows, ROW_RATE_TARGET);

    agent.stop()?;
    let bytes = agent.database_bytes()? / sent.lines_f64();
    report.add_with_target(group, "B/line on disk", bytes, BenchTarget::AtMost(12.0));
    Ok(())
}

fn send(agent: &AgentUnderTest, connections: usize, bench: &BenchContext) -> Result<TransferStats> {
    paced::send_at_rate(
        agent.graphite_address(),
        bench.plaintext_payload(),
        RATE,
        connections,
        bench.scaled_duration(MEASUREMENT_TIME),
    )
}
