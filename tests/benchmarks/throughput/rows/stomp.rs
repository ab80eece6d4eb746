//! Sends pipelined STOMP messages over one session while the link is down. Each message requests a receipt. The
//! baseline receives plaintext.

use ::tests::ports::Port;
use anyhow::Result;

use super::PEAK_RSS;
use crate::producer;
use crate::report::{Mark, Report};
use crate::settings::Bench;
use crate::spool::{Spool as _, Yardstick};
use crate::subject::Subject;

const LINES: usize = 10_000_000;
const SINGLE_LINES: usize = 1_000_000;

pub(super) fn measure(lines_per_message: usize, bench: &Bench, report: &mut Report) -> Result<()> {
    let (group, lines) = match lines_per_message {
        1 => ("STOMP in, 1 line a message", SINGLE_LINES),
        _ => ("STOMP in, 500 lines a message", LINES),
    };
    let payload = bench.stomp(lines_per_message);
    let upstream = Port::free();
    let agent = Subject::before(upstream.address());
    let send = || producer::stomp(agent.stomp(), &payload, bench.count(lines));

    if lines_per_message == 1 {
        let sent = agent.measured(send)?;
        report.add(group, "CPU s/M lines", sent.cpu_seconds_per_million());
        report.add_marked(group, "lines/s", sent.per_second(), Mark::AtLeast(5e5));
    } else {
        let baseline = Yardstick::start(upstream.address())?;
        let plaintext = || producer::plaintext(baseline.graphite(), bench.plaintext(), bench.count(LINES));
        let baseline_transfer = baseline.measured(plaintext)?;
        drop(baseline);

        let sent = agent.measured(send)?;
        let rate_targets = [Mark::OfYardstick(1.0), Mark::AtLeast(4e6)];
        report.add_carried(group, &sent, &baseline_transfer, &[Mark::OfYardstick(1.0)], &rate_targets);
    }

    report.add_marked(group, "peak RSS MiB", agent.peak_rss_mib()?, PEAK_RSS);
    Ok(())
}
