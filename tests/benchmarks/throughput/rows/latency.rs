//! Measures the latency from writing a line to its arrival at the stub. The producer requests receipts from the agent,
//! because lines otherwise wait for the flush interval. The baseline always commits immediately.

use std::time::{Duration, Instant};

use ::tests::ports::Port;
use anyhow::Result;

use crate::producer::Sent;
use crate::report::{Mark, Report};
use crate::settings::Bench;
use crate::spool::{Spool, Yardstick};
use crate::subject::Subject;
use crate::timed_lines::{TimedLines, percentile_ms};
use crate::upstream::Upstream;

const TIME: Duration = Duration::from_secs(6);
const LATENCY: &str = "latency at 10,000 lines/s";

/// The latency of all lines in one run, and the CPU time that they took.
struct Latency {
    p50_ms: f64,
    p99_ms: f64,
    cpu_percent: f64,
}

pub(super) fn measure(bench: &Bench, report: &mut Report) -> Result<()> {
    let upstream = Port::free();
    let baseline = Yardstick::start(upstream.address())?;
    let baseline_latency = pass(&baseline, &upstream, bench, || (), |lines| lines.send(baseline.graphite()))?;
    drop(baseline);

    let agent = Subject::before(upstream.address());
    let latency =
        pass(&agent, &upstream, bench, || agent.linked(), |lines| lines.send_for_receipts(agent.stomp()))?;

    // Under steady load, commits are 3 ms apart and timers fire up to 1 ms late. Committing and forwarding add to that.
    report.add_pair(LATENCY, "p50 ms", latency.p50_ms, baseline_latency.p50_ms, &[Mark::AtMost(5.0)]);
    report.add_pair(LATENCY, "p99 ms", latency.p99_ms, baseline_latency.p99_ms, &[Mark::AtMost(10.0)]);

    // CPU use is dominated by 1,000 wake-ups per second, whose cost depends on the machine.
    let targets = [Mark::OfYardstick(1.0)];
    report.add_pair(LATENCY, "% of a core", latency.cpu_percent, baseline_latency.cpu_percent, &targets);
    Ok(())
}

fn pass(
    spool: &impl Spool,
    upstream: &Port,
    bench: &Bench,
    wait_for_link: impl FnOnce(),
    send: impl FnOnce(&TimedLines) -> Result<Vec<Instant>>,
) -> Result<Latency> {
    let lines = TimedLines::lasting(bench.time(TIME))?;
    let recorder = lines.clone();
    let stub = Upstream::watched(upstream, move |body| recorder.arrived(body));
    wait_for_link();

    let mut send_times = Vec::new();
    let sent = spool.measured(|| {
        let start = Instant::now();
        let count = lines.count() as u64;
        send_times = send(&lines)?;
        let elapsed = start.elapsed();
        stub.wait_for_lines(count);
        Ok(Sent { lines: count, elapsed, cpu_seconds: 0.0 })
    })?;

    let delays = lines.delays(&send_times)?;
    let cpu_percent = 100.0 * sent.cpu_seconds / sent.elapsed.as_secs_f64();
    Ok(Latency { p50_ms: percentile_ms(&delays, 50), p99_ms: percentile_ms(&delays, 99), cpu_percent })
}
