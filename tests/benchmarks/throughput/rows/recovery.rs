//! Measures the latency of fresh metrics after an outage, while the backlog drains over a slow link.

use std::thread::{scope, sleep};
use std::time::Duration;

use ::tests::faults::proxy::Proxy;
use ::tests::ports::Port;
use ::tests::wait::{until, when};
use anyhow::{Context as _, Result};

use super::LIMIT;
use crate::report::{Mark, Report};
use crate::settings::Bench;
use crate::spool::Spool as _;
use crate::subject::Subject;
use crate::timed_lines::{TimedLines, percentile_ms};
use crate::upstream::Upstream;

/// Ten minutes at 10,000 lines per second.
const BACKLOG: usize = 6_000_000;
/// Link bandwidth in bytes per second: about 20,000 lines per second at 3 bytes per line.
const SLOW: u64 = 60_000;
const TIME: Duration = Duration::from_secs(60);
/// Ten times as fast as [`SLOW`].
const USUAL: u64 = 10 * SLOW;
/// The time over which a drain rate is measured.
const STEP: Duration = Duration::from_secs(10);
/// Steps after the receiver is steady again.
const STEADY_STEPS: u32 = 3;

/// An agent that drains its backlog into a hub, which forwards to a stub.
struct Recovery {
    edge: Subject,
    hub: Subject,
    way: Proxy,
    backlog: u64,
    _stub: Upstream,
    _port: Port,
}

impl Recovery {
    /// Returns when the first lines of the backlog have reached the hub.
    fn begin(bench: &Bench, lines: &TimedLines, backlog: usize, bytes_per_second: u64) -> Result<Self> {
        let port = Port::free();
        let recorder = lines.clone();
        let stub = Upstream::watched(&port, move |body| recorder.arrived(body));
        let hub = Subject::hub_before(port.address());

        let proxy = Proxy::before(hub.stomp());
        proxy.cut();
        let mut edge = Subject::before_hub(proxy.address());
        let backlog = edge.fill(bench.plaintext(), bench.count(backlog))?;

        proxy.throttle(bytes_per_second);
        proxy.restore();
        until(LIMIT, "a part of the backlog", || when(hub.accepted() > 0.0, "none"));
        Ok(Self { edge, hub, way: proxy, backlog, _stub: stub, _port: port })
    }

    /// Lines of the backlog that have reached the hub.
    fn drained(&self, lines: &TimedLines) -> f64 {
        self.hub.accepted() - lines.arrived_count() as f64
    }
}

pub(super) fn measure(bench: &Bench, report: &mut Report) -> Result<()> {
    const GROUP: &str = "10,000 fresh lines/s beside a backlog of 6 M";
    let lines = TimedLines::lasting(bench.time(TIME))?;
    let recovery = Recovery::begin(bench, &lines, BACKLOG, SLOW)?;

    let send_times = lines.send(recovery.edge.graphite())?;
    let drained = recovery.drained(&lines);
    bench.lasted(recovery.backlog, drained)?;

    let delays = lines.delays(&send_times)?;
    report.add(GROUP, "p50 ms", percentile_ms(&delays, 50));
    report.add_marked(GROUP, "p99 ms", percentile_ms(&delays, 99), Mark::AtMost(2000.0));
    report.add(GROUP, "lines/s of the backlog", drained / bench.time(TIME).as_secs_f64());
    Ok(())
}

/// The receiver slows down to a tenth for two steps, and has one step to recover.
pub(super) fn measure_slowdown(bench: &Bench, report: &mut Report) -> Result<()> {
    const GROUP: &str = "a receiver slows to a tenth and recovers";
    let step = bench.time(STEP);
    let lines = TimedLines::lasting(step * (4 + STEADY_STEPS))?;
    let recovery = Recovery::begin(bench, &lines, 4 * BACKLOG, USUAL)?;

    let mut drained = Vec::new();
    let send_times = scope(|scope| {
        let producer = scope.spawn(|| lines.send(recovery.edge.graphite()));

        sleep(step);
        recovery.way.throttle(SLOW);
        sleep(2 * step);
        recovery.way.throttle(USUAL);
        sleep(step);

        drained.push(recovery.drained(&lines));
        for _ in 0..STEADY_STEPS {
            sleep(step);
            drained.push(recovery.drained(&lines));
        }
        producer.join().ok().context("the producer panicked")?
    })?;

    let total = recovery.backlog as f64 + lines.count() as f64;
    bench.lasted(recovery.backlog, recovery.drained(&lines))?;
    until(LIMIT, "all lines", || when(recovery.hub.accepted() >= total, recovery.hub.accepted()));
    let delays = lines.delays(&send_times)?;
    report.add_marked(GROUP, "longest ms", percentile_ms(&delays, 100), Mark::AtMost(5000.0));

    // The hub's metrics may lag behind the latest arrivals.
    let rates: Vec<f64> = drained.windows(2).map(|pair| (pair[1] - pair[0]).max(0.0)).collect();
    let mean = rates.iter().sum::<f64>().max(1.0) / rates.len() as f64;
    let min_rate = rates.iter().copied().fold(f64::MAX, f64::min);
    let max_rate = rates.iter().copied().fold(0.0, f64::max);
    report.add_marked(GROUP, "least drain rate, of the mean", min_rate / mean, Mark::AtLeast(0.5));
    report.add_marked(GROUP, "highest drain rate, of the mean", max_rate / mean, Mark::AtMost(2.0));
    Ok(())
}
