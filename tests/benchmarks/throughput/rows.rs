//! The benchmark scenarios, called rows. Each row adds its results to the report.

mod agents;
mod backlog;
mod broker_recovery;
mod brokers;
mod connections;
mod consumer;
mod disk;
mod idle;
mod latency;
mod live;
mod outage;
mod outage_lengths;
mod producers;
mod recovery;
mod returning;
mod stomp;
mod wan;

use std::time::Duration;

use anyhow::Result;

use crate::report::{Mark, Report};
use crate::settings::Bench;

/// The default target for peak memory, in MiB.
const PEAK_RSS: Mark = Mark::AtMost(32.0);
/// The timeout for a single wait.
const LIMIT: Duration = Duration::from_secs(120);

/// A benchmark scenario.
pub(crate) struct Row {
    pub(crate) name: &'static str,
    /// The maximum number of runs of this row. Rows that take long and vary little have fewer runs.
    pub(crate) runs_max: usize,
    pub(crate) measure: fn(&Bench, &mut Report) -> Result<()>,
}

impl Row {
    const fn new(name: &'static str, measure: fn(&Bench, &mut Report) -> Result<()>) -> Self {
        Self { name, runs_max: usize::MAX, measure }
    }

    const fn at_most(self, runs_max: usize) -> Self {
        Self { runs_max, ..self }
    }
}

/// All rows, in the order of measurement.
pub(crate) const ALL: [Row; 19] = [
    Row::new("plaintext in, drain", outage::measure),
    Row::new("STOMP in, 500 lines", |bench, report| stomp::measure(500, bench, report)),
    Row::new("STOMP in, 1 line", |bench, report| stomp::measure(1, bench, report)),
    Row::new("live", live::measure),
    Row::new("latency", latency::measure),
    Row::new("disk", disk::measure),
    Row::new("backlog, start, growth", backlog::measure).at_most(3),
    Row::new("idle", idle::measure),
    Row::new("connections", connections::measure),
    Row::new("producers", producers::measure),
    Row::new("returning producers", returning::measure),
    Row::new("agent to agent", agents::measure),
    Row::new("after an outage, fresh beside a backlog", recovery::measure).at_most(1),
    Row::new("after an outage, slow receiver", recovery::measure_slowdown).at_most(1),
    Row::new("after an outage, carbon", broker_recovery::measure).at_most(1),
    Row::new("short and long outages", outage_lengths::measure).at_most(1),
    Row::new("brokers", brokers::measure),
    Row::new("consumer", consumer::measure).at_most(3),
    Row::new("WAN", wan::measure).at_most(1),
];

/// The names of all rows.
pub(crate) fn names() -> Vec<&'static str> {
    ALL.iter().map(|row| row.name).collect()
}
