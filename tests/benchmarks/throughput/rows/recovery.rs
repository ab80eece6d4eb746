//! Measures the latency of fresh metrics after an outage, while the backlog drains over a slow link.

use std::thread::{scope, sleep};
use std::time::Duration;

use ::tests::faults::proxy::FaultProxy;
use ::tests::ports::TestPort;
use ::tests::wait::{ok_if, poll_until};
use anyhow::{Context as _, Result};

use super::WAIT_TIMEOUT;
use crate::agent_under_test::AgentUnderTest;
use crate::latency_probes::{LatencyProbes, percentile_ms};
use crate::process_under_test::ProcessUnderTest as _;
use crate::report::{BenchReport, BenchTarget};
use crate::settings::BenchContext;
use crate::upstream::CountingUpstream;

/// Ten minutes at 10,000 lines per second.
const BACKLOG_LINES: usize = 6_000_000;
/// Link bandwidth in bytes per second: about 20,000 lines per second at 3 bytes per line.
const SLOW_BANDWIDTH: u64 = 60_000;
const MEASUREMENT_TIME: Duration = Duration::from_secs(60);
/// Ten times as fast as [`SLOW_BANDWIDTH`].
const NORMAL_BANDWIDTH: u64 = 10 * SLOW_BANDWIDTH;
/// The time over which a drain rate is measured.
const STEP: Duration = Duration::from_secs(10);
/// Steps after the receiver is steady again.
const STEADY_STEPS: u32 = 3;

/// An agent that drains its backlog into a hub, which forwards to a stub.
struct RecoveryFixture {
    edge: AgentUnderTest,
    hub: AgentUnderTest,
    proxy: FaultProxy,
    backlog: u64,
    _stub: CountingUpstream,
    _port: TestPort,
}

impl RecoveryFixture {
    /// Returns when the first lines of the backlog have reached the hub.
    fn start(
        bench: &BenchContext,
        lines: &LatencyProbes,
        backlog: usize,
        bytes_per_second: u64,
    ) -> Result<Self> {
        let port = TestPort::reserve();
        let recorder = lines.clone();
        let stub = CountingUpstream::start_with_callback(&port, move |body| recorder.record_arrivals(body));
        let hub = AgentUnderTest::start_hub_with_upstream(port.address());

        let proxy = FaultProxy::new(hub.stomp_address());
        proxy.disconnect();
        let mut edge = AgentUnderTest::start_edge(proxy.address());
        let backlog = edge.fill_backlog(bench.plaintext_payload(), bench.scaled_count(backlog))?;

        proxy.throttle(bytes_per_second);
        proxy.restore();
        poll_until(WAIT_TIMEOUT, "a part of the backlog", || ok_if(hub.accepted_lines() > 0.0, "none"));
        Ok(Self { edge, hub, proxy, backlog, _stub: stub, _port: port })
    }

    /// Lines of the backlog that have reached the hub.
    fn drained_lines(&self, lines: &LatencyProbes) -> f64 {
        self.hub.accepted_lines() - lines.arrived_count() as f64
    }
}

pub(super) fn measure(bench: &BenchContext, report: &mut BenchReport) -> Result<()> {
    const GROUP: &str = "10,000 fresh lines/s beside a backlog of 6 M";
    let lines = LatencyProbes::with_duration(bench.scaled_duration(MEASUREMENT_TIME))?;
    let recovery = RecoveryFixture::start(bench, &lines, BACKLOG_LINES, SLOW_BANDWIDTH)?;

    let send_times = lines.send(recovery.edge.graphite_address())?;
    let drained = recovery.drained_lines(&lines);
    bench.ensure_backlog_remains(recovery.backlog, drained)?;

    let delays = lines.wait_for_latencies(&send_times)?;
    report.add(GROUP, "p50 ms", percentile_ms(&delays, 50));
    report.add_with_target(GROUP, "p99 ms", percentile_ms(&delays, 99), BenchTarget::AtMost(2000.0));
    report.add(
        GROUP,
        "lines/s of the backlog",
        drained / bench.scaled_duration(MEASUREMENT_TIME).as_secs_f64(),
    );
    Ok(())
}

/// The receiver slows down to a tenth for two steps, and has one step to recover.
pub(super) fn measure_slowdown(bench: &BenchContext, report: &mut BenchReport) -> Result<()> {
    const GROUP: &str = "a receiver slows to a tenth and recovers";
    let step = bench.scaled_duration(STEP);
    let lines = LatencyProbes::with_duration(step * (4 + STEADY_STEPS))?;
    let recovery = RecoveryFixture::start(bench, &lines, 4 * BACKLOG_LINES, NORMAL_BANDWIDTH)?;

    let mut drained = Vec::new();
    let send_times = scope(|scope| {
        let producer = scope.spawn(|| lines.send(recovery.edge.graphite_address()));

        sleep(step);
        recovery.proxy.throttle(SLOW_BANDWIDTH);
        sleep(2 * step);
        recovery.proxy.throttle(NORMAL_BANDWIDTH);
        sleep(step);

        drained.push(recovery.drained_lines(&lines));
        for _ in 0..STEADY_STEPS {
            sleep(step);
            drained.push(recovery.drained_lines(&lines));
        }
        producer.join().ok().context("the producer panicked")?
    })?;

    let total = recovery.backlog as f64 + lines.count() as f64;
    bench.ensure_backlog_remains(recovery.backlog, recovery.drained_lines(&lines))?;
    poll_until(WAIT_TIMEOUT, "all lines", || {
        ok_if(recovery.hub.accepted_lines() >= total, recovery.hub.accepted_lines())
    });
    let delays = lines.wait_for_latencies(&send_times)?;
    report.add_with_target(GROUP, "longest ms", percentile_ms(&delays, 100), BenchTarget::AtMost(5000.0));

    // The hub's metrics may lag behind the latest arrivals.
    let rates: Vec<f64> = drained.windows(2).map(|pair| (pair[1] - pair[0]).max(0.0)).collect();
    let mean = rates.iter().sum::<f64>().max(1.0) / rates.len() as f64;
    let min_rate = rates.iter().copied().fold(f64::MAX, f64::min);
    let max_rate = rates.iter().copied().fold(0.0, f64::max);
    report.add_with_target(
        GROUP,
        "least drain rate, of the mean",
        min_rate / mean,
        BenchTarget::AtLeast(0.5),
    );
    report.add_with_target(
        GROUP,
        "highest drain rate, of the mean",
        max_rate / mean,
        BenchTarget::AtMost(2.0),
    );
    Ok(())
}
