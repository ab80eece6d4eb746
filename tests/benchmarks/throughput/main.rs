//! Benchmarks the agent's throughput and resource usage. `tests/bench` runs this program.
//!
//! Each scenario in [`rows`] adds its results to a [`report::BenchReport`], which compares the results of all runs with
//! their targets and prints a table or JSON lines.
//!
//! The baseline ("yardstick" in the output) is [`simplest_spool`], running as a separate process. It receives the same
//! lines from the same producer just before the agent does, and ratios are computed per pair of runs. CPU seconds are
//! user plus system time until the process is idle. Peak memory is `VmHWM`.

#![expect(
    clippy::disallowed_methods,
    reason = "an instrument measures real time with the real clock, and waits in it"
)]

mod agent_under_test;
mod bare_consumer;
mod bare_reader;
mod graphite;
mod latency_probes;
mod lines;
mod machine;
mod paced;
mod process_under_test;
mod producer;
mod report;
mod rivals;
mod rows;
mod settings;
mod simplest_spool;
mod upstream;
mod usage;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Instant;

use anyhow::{Result, anyhow, bail, ensure};
use clap::{Parser, Subcommand};

use crate::machine::MachineInfo;
use crate::report::BenchReport;
use crate::rows::BenchScenario;
use crate::settings::{BenchContext, BenchOptions};

/// Measures the agent on loopback.
#[derive(Debug, Parser)]
#[command(name = "tests/bench", args_conflicts_with_subcommands = true)]
struct BenchArgs {
    #[command(subcommand)]
    command: Option<BenchCommand>,
    #[command(flatten)]
    settings: BenchOptions,
}

#[derive(Debug, Subcommand)]
enum BenchCommand {
    Rivals(rivals::RivalOptions),
    /// Runs the baseline spool.
    #[command(hide = true)]
    SimplestSpool(simplest_spool::BaselineOptions),
}

fn main() -> Result<()> {
    let arguments = BenchArgs::parse();
    match &arguments.command {
        None => run_benchmarks(arguments.settings),
        Some(BenchCommand::Rivals(settings)) => rivals::measure_all(settings),
        Some(BenchCommand::SimplestSpool(options)) => simplest_spool::run(options),
    }
}

fn run_benchmarks(settings: BenchOptions) -> Result<()> {
    let start = Instant::now();
    let machine = MachineInfo::detect(&settings);
    let bench = BenchContext::new(settings);
    let rows: Vec<&BenchScenario> = rows::SCENARIOS
        .iter()
        .filter(|row| bench.settings.is_selected(row))
        .collect();
    ensure!(
        !rows.is_empty(),
        "no row's name contains that; there are: {}",
        rows::scenario_names().join(", ")
    );

    let mut report = BenchReport::default();
    let mut failures = 0;
    for run in 1..=bench.settings.runs.get() {
        for row in rows.iter().filter(|row| run <= row.max_runs) {
            eprint!("run {run} of {}: {} ... ", bench.settings.runs, row.name);
            let start = Instant::now();
            match measure_row(row, &bench, &mut report) {
                Ok(()) => eprintln!("{:.1} s", start.elapsed().as_secs_f64()),
                Err(error) => {
                    eprintln!("{error:#}");
                    failures += 1;
                }
            }
        }
    }

    if bench.settings.json {
        println!("{}\n{}", machine.with_duration(start.elapsed()).json_line(), report.json_lines());
    } else {
        println!("{}", report.format_table());
        println!(
            "Links and consumers have a `max_rate`, usually `unlimited`, which lifts the default pace of a backlog."
        );
    }

    if failures > 0 {
        bail!("{failures} measurements failed");
    }
    Ok(())
}

/// Measures one row. A panic becomes an error, so that the other rows still run.
fn measure_row(row: &BenchScenario, bench: &BenchContext, report: &mut BenchReport) -> Result<()> {
    let outcome = catch_unwind(AssertUnwindSafe(|| (row.measure)(bench, report)));
    outcome.unwrap_or_else(|_| Err(anyhow!("it panicked")))
}
