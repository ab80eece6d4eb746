//! Sends from agent to agent over a slow connection: 90 ms round trip and 100 Mbit/s. All connections are
//! reset once during the measured minute.

use std::thread;
use std::time::{Duration, Instant};

use ::tests::faults::proxy::FaultProxy;
use ::tests::wait::{ok_if, poll_until};
use anyhow::Result;

use super::WAIT_TIMEOUT;
use crate::agent_under_test::AgentUnderTest;
use crate::process_under_test::ProcessUnderTest as _;
use crate::producer;
use crate::report::{BenchReport, BenchTarget};
use crate::settings::BenchContext;

const ONE_WAY_DELAY: Duration = Duration::from_millis(45);
const BYTES_PER_SECOND: usize = 100_000_000 / 8;
const MEASUREMENT_TIME: Duration = Duration::from_secs(60);
/// The shortest measurement that leaves time to connect again.
const MIN_MEASUREMENT_TIME: Duration = Duration::from_secs(3);
/// More lines than the connection can carry in that time.
const LINES: usize = 100_000_000;
const RESULT_GROUP: &str = "WAN, 90 ms, 100 Mbit/s, a reset a minute";

pub(super) fn measure(bench: &BenchContext, report: &mut BenchReport) -> Result<()> {
    let bandwidth = bench.scaled_count(BYTES_PER_SECOND) as u64;
    let hub = AgentUnderTest::start_hub();
    let proxy = FaultProxy::new(hub.stomp_address());
    proxy.set_delay(ONE_WAY_DELAY);
    proxy.throttle(bandwidth);

    proxy.disconnect();
    let edge = AgentUnderTest::start_edge(proxy.address());
    producer::send_plaintext(edge.graphite_address(), bench.plaintext_payload(), bench.scaled_count(LINES))?;
    proxy.restore();
    poll_until(WAIT_TIMEOUT, "the first bytes", || {
        ok_if(proxy.bytes_up() > bandwidth / 20, proxy.bytes_up())
    });

    let time = bench.scaled_duration(MEASUREMENT_TIME).max(MIN_MEASUREMENT_TIME);
    let start = Instant::now();
    let bytes_before = proxy.bytes_up();
    let lines_before = hub.accepted_lines();

    thread::sleep(time / 2);
    proxy.reset_all();
    thread::sleep(time.saturating_sub(start.elapsed()));

    let bytes = (proxy.bytes_up() - bytes_before) as f64;
    let lines = hub.accepted_lines() - lines_before;
    let throughput = bytes / start.elapsed().as_secs_f64();
    report.add_with_target(
        RESULT_GROUP,
        "share of the line",
        throughput / bandwidth as f64,
        BenchTarget::AtLeast(0.95),
    );
    report.add_with_target(RESULT_GROUP, "B/line on the wire", bytes / lines, BenchTarget::AtMost(9.0));
    report.add(RESULT_GROUP, "lines/s", lines / start.elapsed().as_secs_f64());
    Ok(())
}
