//! Measures an idle agent whose link is up.

use std::thread;
use std::time::{Duration, Instant};

use ::tests::ports::TestPort;
use anyhow::Result;

use crate::agent_under_test::AgentUnderTest;
use crate::process_under_test::ProcessUnderTest as _;
use crate::report::{BenchReport, BenchTarget};
use crate::settings::BenchContext;
use crate::upstream::CountingUpstream;
use crate::usage::{anonymous_rss_mib, cpu_seconds_when_idle, precise_cpu_seconds, rss_mib};

const MEASUREMENT_TIME: Duration = Duration::from_secs(10);
const RESULT_GROUP: &str = "idle";

pub(super) fn measure(bench: &BenchContext, report: &mut BenchReport) -> Result<()> {
    let upstream = TestPort::reserve();
    let _stub = CountingUpstream::start(&upstream);
    let agent = AgentUnderTest::with_upstream(upstream.address());
    agent.wait_for_link();
    let process = agent.process_id();
    cpu_seconds_when_idle(process)?;

    let start = Instant::now();
    let cpu_before = precise_cpu_seconds(process)?;
    thread::sleep(bench.scaled_duration(MEASUREMENT_TIME));
    let cpu_seconds = precise_cpu_seconds(process)? - cpu_before;
    let percent = 100.0 * cpu_seconds / start.elapsed().as_secs_f64();
    report.add_with_target(RESULT_GROUP, "% of a core", percent, BenchTarget::AtMost(0.1));

    // Most of the RSS is the mapped executable, and the kernel decides how much of that is resident.
    report.add(RESULT_GROUP, "RSS MiB", rss_mib(process)?);
    report.add_with_target(RESULT_GROUP, "own MiB", anonymous_rss_mib(process)?, BenchTarget::AtMost(4.0));
    Ok(())
}
