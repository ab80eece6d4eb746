//! Measures an idle agent whose link is up.

use std::thread;
use std::time::{Duration, Instant};

use ::tests::ports::Port;
use anyhow::Result;

use crate::report::{Mark, Report};
use crate::settings::Bench;
use crate::spool::Spool as _;
use crate::subject::Subject;
use crate::upstream::Upstream;
use crate::usage::{cpu_seconds_at_rest, fine_cpu_seconds, own_mib, rss_mib};

const TIME: Duration = Duration::from_secs(10);
const IDLE: &str = "idle";

pub(super) fn measure(bench: &Bench, report: &mut Report) -> Result<()> {
    let upstream = Port::free();
    let _stub = Upstream::start(&upstream);
    let agent = Subject::before(upstream.address());
    agent.linked();
    let process = agent.process();
    cpu_seconds_at_rest(process)?;

    let start = Instant::now();
    let cpu_before = fine_cpu_seconds(process)?;
    thread::sleep(bench.time(TIME));
    let cpu_seconds = fine_cpu_seconds(process)? - cpu_before;
    let percent = 100.0 * cpu_seconds / start.elapsed().as_secs_f64();
    report.add_marked(IDLE, "% of a core", percent, Mark::AtMost(0.1));

    // Most of the RSS is the mapped executable, and the kernel decides how much of that is resident.
    report.add(IDLE, "RSS MiB", rss_mib(process)?);
    report.add_marked(IDLE, "own MiB", own_mib(process)?, Mark::AtMost(4.0));
    Ok(())
}
