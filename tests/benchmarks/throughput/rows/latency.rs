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
    let yardstick = Yardstick::start(upstream.address())?;
    let theirs = pass(&yardstick, &upstream, bench, || (), |lines| lines.send(yardstick.graphite()))?;
    drop(yardstick);
    let subject = Subject::before(upstream.address());
    let ours = pass(
        &subject,
        &upstream,
        bench,
        || subject.linked(),
        |lines| lines.send_for_receipts(subject.stomp()),
    )?;
    // Under steady load, commits are 3 ms apart and timers fire up to 1 ms late. Committing and forwarding add to that.
    report.add_pair(LATENCY, "p50 ms", ours.p50_ms, theirs.p50_ms, &[Mark::AtMost(5.0)]);
    report.add_pair(LATENCY, "p99 ms", ours.p99_ms, theirs.p99_ms, &[Mark::AtMost(10.0)]);
    // CPU use is dominated by 1,000 wake-ups per second, whose cost depends on the machine.
    let marks = [Mark::OfYardstick(1.0)];
    report.add_pair(LATENCY, "% of a core", ours.cpu_percent, theirs.cpu_percent, &marks);
    Ok(())
}

fn pass(
    spool: &impl Spool,
    upstream: &Port,
    bench: &Bench,
    linked: impl FnOnce(),
    send: impl FnOnce(&TimedLines) -> Result<Vec<Instant>>,
) -> Result<Latency> {
    let lines = TimedLines::lasting(bench.time(TIME))?;
    let watch = lines.clone();
    let stub = Upstream::watched(upstream, move |body| watch.arrived(body));
    linked();
    let mut departures = Vec::new();
    let sent = spool.measured(|| {
        let (start, count) = (Instant::now(), lines.count() as u64);
        departures = send(&lines)?;
        let elapsed = start.elapsed();
        stub.wait_for_lines(count);
        Ok(Sent { lines: count, elapsed, cpu_seconds: 0.0 })
    })?;
    let delays = lines.delays(&departures)?;
    let cpu_percent = 100.0 * sent.cpu_seconds / sent.elapsed.as_secs_f64();
    Ok(Latency { p50_ms: percentile_ms(&delays, 50), p99_ms: percentile_ms(&delays, 99), cpu_percent })
}
