//! Sends plaintext at maximum rate while the link is up to a stub that sends receipts. Timing runs from the first SEND
//! at the stub to the last.

use ::tests::ports::Port;
use anyhow::Result;

use super::PEAK_RSS;
use crate::producer::{self, Sent};
use crate::report::{Mark, Report};
use crate::settings::Bench;
use crate::spool::{Spool, Yardstick};
use crate::subject::Subject;
use crate::upstream::Upstream;

const LINES: usize = 10_000_000;
const LIVE: &str = "live, in to out";

pub(super) fn measure(bench: &Bench, report: &mut Report) -> Result<()> {
    let upstream = Port::free();
    let baseline = Yardstick::start(upstream.address())?;
    let baseline_transfer = pass(&baseline, &upstream, bench, || ())?;
    drop(baseline);

    let agent = Subject::before(upstream.address());
    let transfer = pass(&agent, &upstream, bench, || agent.linked())?;

    let cpu_targets = [Mark::OfYardstick(1.0), Mark::AtMost(0.36)];
    report.add_carried(LIVE, &transfer, &baseline_transfer, &cpu_targets, &[Mark::OfYardstick(1.0)]);
    report.add_marked(LIVE, "peak RSS MiB", agent.peak_rss_mib()?, PEAK_RSS);
    Ok(())
}

fn pass(spool: &impl Spool, upstream: &Port, bench: &Bench, wait_for_link: impl FnOnce()) -> Result<Sent> {
    let stub = Upstream::start(upstream);
    wait_for_link();

    spool.measured(|| {
        let sent = producer::plaintext(spool.graphite(), bench.plaintext(), bench.count(LINES))?;
        stub.wait_for_lines(sent.lines);
        Ok(Sent { elapsed: stub.received().elapsed, ..sent })
    })
}
