//! Compares the agent with other programs (rivals), each configured to match the agent's behaviour as closely as
//! possible. `tests/bench rivals` installs and benchmarks them.
//!
//! Each rival is measured in three phases, each starting with an empty data directory:
//! - **live**: the output is up, and lines are sent at maximum rate over one connection. Timing runs from the first
//!   write until the last line reaches the sink. A fixed-rate stream then measures per-line **latency** from write to
//!   arrival. That stream sends ten lines per write, or 100 lines per message if the rival uses multi-line messages.
//! - **way out down**: the output has no listener or consumer. Ingestion is timed until the rival has acknowledged
//!   everything. Depending on the protocol, that is the last receipt or the FIN after a half-close; the FIN only proves
//!   that all input was read. The output then comes up and the backlog **drains**, timed from the first line at the
//!   sink to the last.
//! - **start with a backlog**: lines are sent while the output is down. The rival is shut down gracefully, its disk
//!   usage is measured, and it is restarted with the output up. Timing runs from the restart until the first line
//!   reaches the sink.
//!
//! Lines are numbered to detect losses (**missing**) and duplicates (**twice**). A loss fails the measurement, unless
//! the program keeps its queue only in memory. Rates at the sink count only lines that arrived. CPU seconds are the user
//! plus system time of all the rival's processes until they are idle. Memory is the sum of their `VmHWM`, taking the
//! maximum over the three phases. Disk usage is the growth of the data directory.

mod arrivals;
mod carbon_c_relay;
mod measure;
mod ours;
mod process_tree;
mod rabbitmq;
mod results;
mod rival;
mod sender;
mod sink;
mod vmagent;
mod wait;

use std::num::NonZeroUsize;
use std::panic::{AssertUnwindSafe, catch_unwind};

use anyhow::{Context as _, Result, anyhow, ensure};
use clap::Args;

use results::RivalResults;
use rival::RivalConfig;
use sender::PayloadCache;

/// Measures the rivals, side by side with the agent.
#[derive(Debug, Args)]
pub(crate) struct RivalOptions {
    /// Only the rivals whose name contains this, ignoring case; may be repeated.
    #[arg(long, value_name = "NAME")]
    only: Vec<String>,
    /// Number of runs; the tables show the median.
    #[arg(long, default_value = "1")]
    runs: NonZeroUsize,
    /// JSON lines instead of the tables.
    #[arg(long)]
    json: bool,
}

/// Measures all chosen rivals and prints the tables or the JSON lines.
pub(crate) fn measure_all(settings: &RivalOptions) -> Result<()> {
    let rivals: Vec<RivalConfig> = all_rivals()
        .into_iter()
        .filter(|rival| settings.is_selected(rival))
        .collect();
    ensure!(!rivals.is_empty(), "no rival is called {}", settings.only.join(" or "));

    let mut payloads = PayloadCache::default();
    let mut results = RivalResults::default();
    let mut failures = 0;
    for run in 1..=settings.runs.get() {
        for rival in &rivals {
            eprintln!("run {run} of {}: {}", settings.runs, rival.name);
            if let Err(error) = measure_if_installed(rival, &mut payloads, &mut results) {
                eprintln!("  not measured: {error:#}");
                results.record_error(rival, format!("{error:#}"));
                failures += 1;
            }
        }
    }

    print!(
        "{}",
        if settings.json {
            results.json_lines()
        } else {
            results.format_tables()
        }
    );
    ensure!(failures == 0, "{failures} measurements failed");
    Ok(())
}

fn all_rivals() -> Vec<RivalConfig> {
    let mut all = ours::RIVALS.to_vec();
    all.extend(rabbitmq::RIVALS);
    all.extend([vmagent::RIVAL, carbon_c_relay::RIVAL]);
    all
}

impl RivalOptions {
    fn is_selected(&self, rival: &RivalConfig) -> bool {
        let name = rival.name.to_lowercase();
        self.only.is_empty() || self.only.iter().any(|only| name.contains(&only.to_lowercase()))
    }
}

fn measure_if_installed(
    rival: &RivalConfig,
    payloads: &mut PayloadCache,
    results: &mut RivalResults,
) -> Result<()> {
    let version = rival.version();
    results.add_rival(rival, version.as_deref().unwrap_or("not installed").to_owned());
    version.context("it is skipped")?;

    // The harness panics if a rival fails to start. Catch the panic so that the other rivals are still measured.
    catch_unwind(AssertUnwindSafe(|| measure::measure_rival(rival, payloads, results)))
        .unwrap_or_else(|_| Err(anyhow!("the harness gave up, see above")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_rival_has_a_unique_name_and_a_durability() {
        let all = all_rivals();
        for rival in &all {
            assert!(!rival.durability.is_empty(), "{}", rival.name);
            assert_eq!(all.iter().filter(|other| other.name == rival.name).count(), 1, "{}", rival.name);
            assert_eq!(rival.lines % rival.input.lines_per_message(), 0, "{}", rival.name);
        }
    }

    #[test]
    fn rivals_are_selected_by_a_part_of_their_name() {
        let settings = RivalOptions {
            only: vec!["rabbit".to_owned()],
            runs: NonZeroUsize::MIN,
            json: false,
        };
        let chosen = all_rivals()
            .into_iter()
            .filter(|rival| settings.is_selected(rival))
            .count();
        assert_eq!(chosen, rabbitmq::RIVALS.len());
    }
}
