//! `packetboat demo`: runs a whole mesh in one process and simulates a link outage.

mod live;

use std::io::{self, IsTerminal, Write};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::{Args, value_parser};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use crate::cli::{EXIT_FAILURE, agent_runtime_builder, log, print_error, run_until_stop_signal};
use crate::demo::log_tail::LogTail;
use crate::demo::outcome::DemoOutcome;
use crate::demo::plain;

#[derive(Debug, Args)]
pub(super) struct DemoArguments {
    /// Run non-interactively: simulate a link outage and print one line per event. This is the default if standard
    /// input or output is not a terminal
    #[arg(long)]
    plain: bool,
    /// Duration of the non-interactive run; the interactive demo runs until you quit
    #[arg(long, value_name = "SECONDS", default_value_t = 20, value_parser = value_parser!(u32).range(1..=3600))]
    seconds: u32,
    /// Metrics to generate per second, from 100 to 500000
    #[arg(long, value_name = "METRICS", default_value_t = 20_000, value_parser = value_parser!(u32).range(100..=500_000))]
    rate: u32,
}

/// Runs the demo. The exit code is 0 if every accepted metric has arrived, else 1.
pub(super) fn run(arguments: &DemoArguments) -> ExitCode {
    let is_plain = arguments.plain || !io::stdout().is_terminal() || !io::stdin().is_terminal();
    let result = if is_plain {
        log::init_stderr_logging("error");
        let duration = Duration::from_secs(arguments.seconds.into());
        run_until_hangup(async |quit| {
            plain::run_scripted_demo(arguments.rate, duration, &quit, &mut io::stdout()).await
        })
    } else {
        let tail = LogTail::default();
        let writer = tail.clone();
        log::init_logging("info", move || writer.clone(), log::LogStyle::Compact);

        let result = run_until_hangup(async |quit| live::run(arguments.rate, &quit, &tail).await);
        if !result.as_ref().is_ok_and(DemoOutcome::is_success) {
            print_log_tail(&tail);
        }
        result
    };

    match result {
        Ok(outcome) => ExitCode::from(demo_exit_code(&outcome)),
        Err(error) => print_error(&format!("packetboat: demo: {error:#}"), EXIT_FAILURE),
    }
}

fn demo_exit_code(outcome: &DemoOutcome) -> u8 {
    if outcome.is_success() { 0 } else { EXIT_FAILURE }
}

/// Runs the demo. On SIGHUP, which is sent when the terminal window closes, it exits and removes its spools.
fn run_until_hangup(demo: impl AsyncFnOnce(CancellationToken) -> Result<DemoOutcome>) -> Result<DemoOutcome> {
    run_until_stop_signal(agent_runtime_builder(), async |quit| {
        let mut hangup = signal(SignalKind::hangup())?;
        tokio::select! {
            result = demo(quit) => result,
            _ = hangup.recv() => bail!("the terminal was closed"),
        }
    })
}

/// Prints the last log lines on standard error, because the screen that showed them is gone.
fn print_log_tail(log: &LogTail) {
    for line in log.lines() {
        // If the terminal is closed as well, nobody can read the line.
        drop(writeln!(io::stderr(), "{line}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_exit_code_reflects_the_outcome() {
        let outcome = |missing| DemoOutcome { accepted: 10, arrived: 10 - missing, missing, duplicates: 3 };
        assert_eq!([outcome(0), outcome(1), outcome(10)].map(|outcome| demo_exit_code(&outcome)), [0, 1, 1]);
    }
}
