//! Measures disk bytes per line from the size of the spool database after a graceful shutdown, when the write-ahead log
//! (WAL) is empty. The fixed-size reserve file is excluded.

use ::tests::ports::TestPort;
use anyhow::Result;

use crate::agent_under_test::AgentUnderTest;
use crate::lines::BenchPayload;
use crate::process_under_test::ProcessUnderTest as _;
use crate::producer;
use crate::report::{BenchReport, BenchTarget};
use crate::settings::BenchContext;

const LINES: usize = 2_000_000;
/// The number of distinct tagged lines. They are generated in memory.
const DISTINCT_LINES: usize = 200_000;
const RESULT_GROUP: &str = "disk";

pub(super) fn measure(bench: &BenchContext, report: &mut BenchReport) -> Result<()> {
    let lines = bench.scaled_count(LINES);
    let untagged_bytes = bytes_per_line(bench.plaintext_payload(), lines)?;
    report.add_with_target(RESULT_GROUP, "B/line", untagged_bytes, BenchTarget::AtMost(9.0));

    let tagged = BenchPayload::tagged(bench.scaled_count(DISTINCT_LINES));
    let share = bytes_per_line(&tagged, lines / 4)? / tagged.bytes_per_line();
    report.add_with_target(RESULT_GROUP, "share of raw, tagged", share, BenchTarget::AtMost(0.2));
    Ok(())
}

fn bytes_per_line(payload: &BenchPayload, lines: usize) -> Result<f64> {
    let upstream = TestPort::reserve();
    let mut agent = AgentUnderTest::with_upstream(upstream.address());
    let sent = producer::send_plaintext(agent.graphite_address(), payload, lines)?;
    agent.stop()?;
    Ok(agent.database_bytes()? / sent.lines_f64())
}
