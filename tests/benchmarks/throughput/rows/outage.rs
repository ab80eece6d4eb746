//! Sends plaintext over one connection while the link is down. A line counts once it is on disk, which the agent
//! signals with a FIN after the half-close. The backlog then drains to a stub that sends receipts, timed from the first
//! SEND at the stub to the last.

use ::tests::ports::Port;
use anyhow::Result;

use super::PEAK_RSS;
use crate::bare_reader;
use crate::producer::{self, Sent};
use crate::report::{Mark, Report};
use crate::settings::Bench;
use crate::spool::{Spool, Yardstick};
use crate::subject::Subject;
use crate::upstream::Upstream;
use crate::usage::{forget_peak_rss, peak_rss_mib};

const LINES: usize = 10_000_000;
const IN: &str = "plaintext in, link down";
const DRAIN: &str = "drain to an answering stub";

pub(super) fn measure(bench: &Bench, report: &mut Report) -> Result<()> {
    let lines = bench.count(LINES);
    let bare = bare_reader::measure(bench.plaintext(), lines / 2)?;
    report.add("a reader that only counts", "lines/s", bare.per_second());
    let upstream = Port::free();

    let baseline = Yardstick::start(upstream.address())?;
    let baseline_ingest = take(&baseline, bench, lines)?;
    let (baseline_drain, _) = drain(&baseline, &upstream, baseline_ingest.lines)?;
    report.add("the yardstick", "peak RSS MiB", peak_rss_mib(baseline.process())?);
    drop(baseline);

    let agent = Subject::before(upstream.address());
    let agent_ingest = take(&agent, bench, lines)?;
    let cpu_targets = [Mark::OfYardstick(1.0), Mark::AtMost(0.28)];
    report.add_carried(IN, &agent_ingest, &baseline_ingest, &cpu_targets, &[Mark::OfYardstick(1.0)]);
    report.add(IN, "lines/row", agent_ingest.lines_f64() / agent.backlog_rows());
    report.add(IN, "lines/commit", agent_ingest.lines_f64() / agent.commits());
    report.add_marked(IN, "peak RSS MiB", agent.peak_rss_mib()?, PEAK_RSS);

    forget_peak_rss(agent.process())?;
    let (agent_drain, lines_per_send) = drain(&agent, &upstream, agent_ingest.lines)?;
    // The agent also computes three checksums, and writes the headers of each batch.
    let cpu_targets = [Mark::OfYardstick(0.8), Mark::AtMost(0.09)];
    report.add_carried(DRAIN, &agent_drain, &baseline_drain, &cpu_targets, &[Mark::OfYardstick(0.8)]);
    report.add(DRAIN, "lines/SEND", lines_per_send);
    report.add_marked(DRAIN, "peak RSS MiB", agent.peak_rss_mib()?, PEAK_RSS);
    Ok(())
}

fn take(spool: &impl Spool, bench: &Bench, lines: usize) -> Result<Sent> {
    spool.measured(|| producer::plaintext(spool.graphite(), bench.plaintext(), lines))
}

/// Drains all lines. Also returns how many lines a SEND had on average.
fn drain(spool: &impl Spool, upstream: &Port, lines: u64) -> Result<(Sent, f64)> {
    let mut lines_per_send = 0.0;
    let drained = spool.measured(|| {
        let stub = Upstream::start(upstream);
        stub.wait_for_lines(lines);
        let received = stub.received();
        lines_per_send = received.lines as f64 / received.sends_f64();
        Ok(Sent { lines: received.lines, elapsed: received.elapsed, cpu_seconds: 0.0 })
    })?;
    Ok((drained, lines_per_send))
}
