//! Sends pipelined STOMP messages over one session while the link is down. Each message requests a receipt. The
//! baseline receives plaintext.

use ::tests::ports::TestPort;
use anyhow::Result;

use super::PEAK_RSS_TARGET;
use crate::agent_under_test::AgentUnderTest;
use crate::process_under_test::{BaselineProcess, ProcessUnderTest as _};
use crate::producer;
use crate::report::{BenchReport, BenchTarget};
use crate::settings::BenchContext;

const LINES: usize = 10_000_000;
const SINGLE_LINES: usize = 1_000_000;

pub(super) fn measure(
    lines_per_message: usize,
    bench: &BenchContext,
    report: &mut BenchReport,
) -> Result<()> {
    let (group, lines) = match lines_per_message {
        1 => ("STOMP in, 1 line a message", SINGLE_LINES),
        _ => ("STOMP in, 500 lines a message", LINES),
    };
    let payload = bench.stomp_payload(lines_per_message);
    let upstream = TestPort::reserve();
    let agent = AgentUnderTest::with_upstream(upstream.address());
    let send = || producer::send_stomp(agent.stomp_address(), &payload, bench.scaled_count(lines));

    if lines_per_message == 1 {
        let sent = agent.measure_cpu(send)?;
        report.add(group, "CPU s/M lines", sent.cpu_seconds_per_million());
        report.add_with_target(group, "lines/s", sent.lines_per_second(), BenchTarget::AtLeast(5e5));
    } else {
        let baseline = BaselineProcess::start(upstream.address())?;
        let plaintext = || {
            producer::send_plaintext(
                baseline.graphite_address(),
                bench.plaintext_payload(),
                bench.scaled_count(LINES),
            )
        };
        let baseline_transfer = baseline.measure_cpu(plaintext)?;
        drop(baseline);

        let sent = agent.measure_cpu(send)?;
        let rate_targets = [BenchTarget::MinBaselineRatio(1.0), BenchTarget::AtLeast(4e6)];
        report.add_transfer(
            group,
            &sent,
            &baseline_transfer,
            &[BenchTarget::MinBaselineRatio(1.0)],
            &rate_targets,
        );
    }

    report.add_with_target(group, "peak RSS MiB", agent.peak_rss_mib()?, PEAK_RSS_TARGET);
    Ok(())
}
