//! Sends plaintext at maximum rate while the link is up to a stub that sends receipts. Timing runs from the first SEND
//! at the stub to the last.

use ::tests::ports::TestPort;
use anyhow::Result;

use super::PEAK_RSS_TARGET;
use crate::agent_under_test::AgentUnderTest;
use crate::process_under_test::{BaselineProcess, ProcessUnderTest};
use crate::producer::{self, TransferStats};
use crate::report::{BenchReport, BenchTarget};
use crate::settings::BenchContext;
use crate::upstream::CountingUpstream;

const LINES: usize = 10_000_000;
const RESULT_GROUP: &str = "live, in to out";

pub(super) fn measure(bench: &BenchContext, report: &mut BenchReport) -> Result<()> {
    let upstream = TestPort::reserve();
    let baseline = BaselineProcess::start(upstream.address())?;
    let baseline_transfer = measure_forwarding(&baseline, &upstream, bench, || ())?;
    drop(baseline);

    let agent = AgentUnderTest::with_upstream(upstream.address());
    let transfer = measure_forwarding(&agent, &upstream, bench, || agent.wait_for_link())?;

    let cpu_targets = [BenchTarget::MinBaselineRatio(1.0), BenchTarget::AtMost(0.36)];
    report.add_transfer(
        RESULT_GROUP,
        &transfer,
        &baseline_transfer,
        &cpu_targets,
        &[BenchTarget::MinBaselineRatio(1.0)],
    );
    report.add_with_target(RESULT_GROUP, "peak RSS MiB", agent.peak_rss_mib()?, PEAK_RSS_TARGET);
    Ok(())
}

fn measure_forwarding(
    spool: &impl ProcessUnderTest,
    upstream: &TestPort,
    bench: &BenchContext,
    wait_for_link: impl FnOnce(),
) -> Result<TransferStats> {
    let stub = CountingUpstream::start(upstream);
    wait_for_link();

    spool.measure_cpu(|| {
        let sent = producer::send_plaintext(
            spool.graphite_address(),
            bench.plaintext_payload(),
            bench.scaled_count(LINES),
        )?;
        stub.wait_for_lines(sent.lines);
        Ok(TransferStats { elapsed: stub.totals().elapsed, ..sent })
    })
}
