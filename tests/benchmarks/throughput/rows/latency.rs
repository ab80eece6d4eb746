//! Measures the latency from writing a line to its arrival at the stub. The producer requests receipts from the agent,
//! because lines otherwise wait for the flush interval. The baseline always commits immediately.

use std::time::{Duration, Instant};

use ::tests::ports::TestPort;
use anyhow::Result;

use crate::agent_under_test::AgentUnderTest;
use crate::latency_probes::{LatencyProbes, percentile_ms};
use crate::process_under_test::{BaselineProcess, ProcessUnderTest};
use crate::producer::TransferStats;
use crate::report::{BenchReport, BenchTarget};
use crate::settings::BenchContext;
use crate::upstream::CountingUpstream;

const MEASUREMENT_TIME: Duration = Duration::from_secs(6);
const RESULT_GROUP: &str = "latency at 10,000 lines/s";

/// The latency of all lines in one run, and the CPU time that they took.
struct LatencyResults {
    p50_ms: f64,
    p99_ms: f64,
    cpu_percent: f64,
}

pub(super) fn measure(bench: &BenchContext, report: &mut BenchReport) -> Result<()> {
    let upstream = TestPort::reserve();
    let baseline = BaselineProcess::start(upstream.address())?;
    let baseline_latency =
        measure_latency(&baseline, &upstream, bench, || (), |lines| lines.send(baseline.graphite_address()))?;
    drop(baseline);

    let agent = AgentUnderTest::with_upstream(upstream.address());
    let latency = measure_latency(
        &agent,
        &upstream,
        bench,
        || agent.wait_for_link(),
        |lines| lines.send_with_receipts(agent.stomp_address()),
    )?;

    // Under steady load, commits are 3 ms apart and timers fire up to 1 ms late. Committing and forwarding add to that.
    report.add_with_baseline(
        RESULT_GROUP,
        "p50 ms",
        latency.p50_ms,
        baseline_latency.p50_ms,
        &[BenchTarget::AtMost(5.0)],
    );
    report.add_with_baseline(
        RESULT_GROUP,
        "p99 ms",
        latency.p99_ms,
        baseline_latency.p99_ms,
        &[BenchTarget::AtMost(10.0)],
    );

    // CPU use is dominated by 1,000 wake-ups per second, whose cost depends on the machine.
    let targets = [BenchTarget::MinBaselineRatio(1.0)];
    report.add_with_baseline(
        RESULT_GROUP,
        "% of a core",
        latency.cpu_percent,
        baseline_latency.cpu_percent,
        &targets,
    );
    Ok(())
}

fn measure_latency(
    spool: &impl ProcessUnderTest,
    upstream: &TestPort,
    bench: &BenchContext,
    wait_for_link: impl FnOnce(),
    send: impl FnOnce(&LatencyProbes) -> Result<Vec<Instant>>,
) -> Result<LatencyResults> {
    let lines = LatencyProbes::with_duration(bench.scaled_duration(MEASUREMENT_TIME))?;
    let recorder = lines.clone();
    let stub = CountingUpstream::start_with_callback(upstream, move |body| recorder.record_arrivals(body));
    wait_for_link();

    let mut send_times = Vec::new();
    let sent = spool.measure_cpu(|| {
        let start = Instant::now();
        let count = lines.count() as u64;
        send_times = send(&lines)?;
        let elapsed = start.elapsed();
        stub.wait_for_lines(count);
        Ok(TransferStats { lines: count, elapsed, cpu_seconds: 0.0 })
    })?;

    let delays = lines.wait_for_latencies(&send_times)?;
    let cpu_percent = 100.0 * sent.cpu_seconds / sent.elapsed.as_secs_f64();
    Ok(LatencyResults {
        p50_ms: percentile_ms(&delays, 50),
        p99_ms: percentile_ms(&delays, 99),
        cpu_percent,
    })
}
