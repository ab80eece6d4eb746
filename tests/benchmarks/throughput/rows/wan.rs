//! Sends from agent to agent over a slow connection: 90 ms round trip and 100 Mbit/s. All connections are
//! reset once during the measured minute.

use std::thread;
use std::time::{Duration, Instant};

use ::tests::faults::proxy::Proxy;
use ::tests::wait::{until, when};
use anyhow::Result;

use super::LIMIT;
use crate::producer;
use crate::report::{Mark, Report};
use crate::settings::Bench;
use crate::spool::Spool as _;
use crate::subject::Subject;

const ONE_WAY: Duration = Duration::from_millis(45);
const BYTES_PER_SECOND: usize = 100_000_000 / 8;
const TIME: Duration = Duration::from_secs(60);
/// The shortest measurement that leaves time to connect again.
const TIME_MIN: Duration = Duration::from_secs(3);
/// More lines than the connection can carry in that time.
const LINES: usize = 100_000_000;
const WAN: &str = "WAN, 90 ms, 100 Mbit/s, a reset a minute";

pub(super) fn measure(bench: &Bench, report: &mut Report) -> Result<()> {
    let bandwidth = bench.count(BYTES_PER_SECOND) as u64;
    let hub = Subject::hub();
    let proxy = Proxy::before(hub.stomp());
    proxy.delay(ONE_WAY);
    proxy.throttle(bandwidth);

    proxy.cut();
    let edge = Subject::before_hub(proxy.address());
    producer::plaintext(edge.graphite(), bench.plaintext(), bench.count(LINES))?;
    proxy.restore();
    until(LIMIT, "the first bytes", || when(proxy.bytes_up() > bandwidth / 20, proxy.bytes_up()));

    let time = bench.time(TIME).max(TIME_MIN);
    let start = Instant::now();
    let bytes_before = proxy.bytes_up();
    let lines_before = hub.accepted();

    thread::sleep(time / 2);
    proxy.reset_all();
    thread::sleep(time.saturating_sub(start.elapsed()));

    let bytes = (proxy.bytes_up() - bytes_before) as f64;
    let lines = hub.accepted() - lines_before;
    let throughput = bytes / start.elapsed().as_secs_f64();
    report.add_marked(WAN, "share of the line", throughput / bandwidth as f64, Mark::AtLeast(0.95));
    report.add_marked(WAN, "B/line on the wire", bytes / lines, Mark::AtMost(9.0));
    report.add(WAN, "lines/s", lines / start.elapsed().as_secs_f64());
    Ok(())
}
