//! Measures how cost scales with backlog size. Startup time, CPU time per line, drain rate and memory should stay
//! constant.

use std::time::Instant;

use ::tests::ports::Port;
use anyhow::{Context as _, Result};

use super::PEAK_RSS;
use crate::producer::{self, Sent};
use crate::report::{Mark, Report};
use crate::settings::Bench;
use crate::spool::Spool as _;
use crate::subject::Subject;
use crate::upstream::Upstream;
use crate::usage::cpu_seconds;

/// The sizes of the backlogs in millions of lines.
const MILLIONS: [usize; 3] = [1, 2, 20];
const LARGE: [usize; 2] = [200, 500];
/// The resolution of CPU time in the kernel, in seconds.
const TICK: f64 = 0.01;
/// The cost per line must not exceed the cost with the next smaller backlog, allowing for measurement noise.
const AS_MUCH: Mark = Mark::AtMost(1.0 / 0.9);

pub(super) fn measure(bench: &Bench, report: &mut Report) -> Result<()> {
    let mut sizes = MILLIONS.to_vec();
    if bench.settings.large {
        sizes.extend(LARGE);
    }

    let mut previous_costs: Option<Costs> = None;
    for millions in sizes {
        let group = format!("with a backlog of {millions} M lines");
        let costs = fill_and_drain(&group, millions, bench, report)?;

        if let Some(previous) = previous_costs {
            let fill_ratio = costs.filled / previous.filled;
            let drain_ratio = costs.drained / previous.drained;
            let rate_ratio = costs.drain_rate / previous.drain_rate;
            report.add_marked(&group, "CPU to take in a line, of the backlog before", fill_ratio, AS_MUCH);
            report.add_marked(&group, "CPU to drain a line, of the backlog before", drain_ratio, AS_MUCH);
            report.add_marked(&group, "drain rate, of the backlog before", rate_ratio, Mark::AtLeast(0.9));
        }
        previous_costs = Some(costs);
    }
    Ok(())
}

/// CPU seconds per million lines, and the drain rate in lines per second.
#[derive(Clone, Copy)]
struct Costs {
    filled: f64,
    drained: f64,
    drain_rate: f64,
}

fn fill_and_drain(group: &str, millions: usize, bench: &Bench, report: &mut Report) -> Result<Costs> {
    let upstream = Port::free();
    let mut agent = Subject::before(upstream.address());

    let lines = bench.count(millions * 1_000_000);
    let sent = producer::plaintext(agent.graphite(), bench.plaintext(), lines)?;
    let filled = Sent { cpu_seconds: cpu_seconds(agent.process())?, ..sent };
    report.add(group, "CPU s/M lines taken in", filled.cpu_seconds_per_million());
    report.add_marked(group, "peak RSS MiB, filling", agent.peak_rss_mib()?, PEAK_RSS);
    let bytes_per_line = agent.folder_bytes()? / sent.lines_f64();
    report.add(group, "B/line of all its files", bytes_per_line);

    agent.stop()?;
    let stub = Upstream::start(&upstream);
    let start = Instant::now();
    agent.restart();
    agent.ready();
    stub.wait_for_lines(sent.lines);

    let first_send_at = stub.first().context("lines without a first one")?;
    let max_seconds = if LARGE.contains(&millions) { 0.2 } else { 0.1 };
    let seconds = (first_send_at - start).as_secs_f64();
    report.add_marked(group, "s from start to first line", seconds, Mark::AtMost(max_seconds));

    let received = stub.received();
    let cpu_seconds = cpu_seconds(agent.process())?;
    let drained = Sent { lines: received.lines, elapsed: received.elapsed, cpu_seconds };
    report.add(group, "lines/s drained", drained.per_second());
    report.add(group, "CPU s/M lines drained", drained.cpu_seconds_per_million());
    report.add_marked(group, "peak RSS MiB, draining", agent.peak_rss_mib()?, PEAK_RSS);

    let at_least_a_tick = |sent: Sent| Sent { cpu_seconds: sent.cpu_seconds.max(TICK), ..sent };
    Ok(Costs {
        filled: at_least_a_tick(filled).cpu_seconds_per_million(),
        drained: at_least_a_tick(drained).cpu_seconds_per_million(),
        drain_rate: drained.per_second(),
    })
}
