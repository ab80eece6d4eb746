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
mod reconnect_storm;
mod recovery;
mod stomp;
mod wan;

use std::time::Duration;

use anyhow::Result;

use crate::report::{BenchReport, BenchTarget};
use crate::settings::BenchContext;

/// The default target for peak memory, in MiB.
const PEAK_RSS_TARGET: BenchTarget = BenchTarget::AtMost(32.0);
/// The timeout for a single wait.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// A benchmark scenario.
pub(crate) struct BenchScenario {
    pub(crate) name: &'static str,
    /// The maximum number of runs of this row. Rows that take long and vary little have fewer runs.
    pub(crate) max_runs: usize,
    pub(crate) measure: fn(&BenchContext, &mut BenchReport) -> Result<()>,
}

impl BenchScenario {
    const fn new(name: &'static str, measure: fn(&BenchContext, &mut BenchReport) -> Result<()>) -> Self {
        Self { name, max_runs: usize::MAX, measure }
    }

    const fn with_max_runs(self, max_runs: usize) -> Self {
        Self { max_runs, ..self }
    }
}

/// All rows, in the order of measurement.
pub(crate) const SCENARIOS: [BenchScenario; 19] = [
    BenchScenario::new("plaintext in, drain", outage::measure),
    BenchScenario::new("STOMP in, 500 lines", |bench, report| stomp::measure(500, bench, report)),
    BenchScenario::new("STOMP in, 1 line", |bench, report| stomp::measure(1, bench, report)),
    BenchScenario::new("live", live::measure),
    BenchScenario::new("latency", latency::measure),
    BenchScenario::new("disk", disk::measure),
    BenchScenario::new("backlog, start, growth", backlog::measure).with_max_runs(3),
    BenchScenario::new("idle", idle::measure),
    BenchScenario::new("connections", connections::measure),
    BenchScenario::new("producers", producers::measure),
    BenchScenario::new("returning producers", reconnect_storm::measure),
    BenchScenario::new("agent to agent", agents::measure),
    BenchScenario::new("after an outage, fresh beside a backlog", recovery::measure).with_max_runs(1),
    BenchScenario::new("after an outage, slow receiver", recovery::measure_slowdown).with_max_runs(1),
    BenchScenario::new("after an outage, carbon", broker_recovery::measure).with_max_runs(1),
    BenchScenario::new("short and long outages", outage_lengths::measure).with_max_runs(1),
    BenchScenario::new("brokers", brokers::measure),
    BenchScenario::new("consumer", consumer::measure).with_max_runs(3),
    BenchScenario::new("WAN", wan::measure).with_max_runs(1),
];

/// The names of all rows.
pub(crate) fn scenario_names() -> Vec<&'static str> {
    SCENARIOS.iter().map(|row| row.name).collect()
}
