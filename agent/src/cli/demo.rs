//! `packetboat demo`: runs a whole mesh in one process and simulates a link outage.

mod live;

use std::io::{self, IsTerminal, Write};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::{Args, value_parser};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use crate::cli::{log, print_error, runtime_beside_a_spool, until_told_to_stop};
use crate::demo::log_tail::LogTail;
use crate::demo::plain;
use crate::demo::verdict::DemoVerdict;

#[derive(Debug, Args)]
pub(super) struct DemoArguments {
    /// Run non-interactively: simulate a link outage and print one line per event. This is the default if standard
    /// input or output is not a terminal
    #[arg(long)]
    plain: bool,
    /// Duration of the non-interactive run; the interactive demo runs until you quit
    #[arg(long, value_name = "SECONDS", default_value_t = 20, value_parser = value_parser!(u32).range(1..=3600))]
    seconds: u32,
    /// Metrics to generate per second
    #[arg(long, value_name = "METRICS", default_value_t = 20_000, value_parser = value_parser!(u32).range(100..=500_000))]
    rate: u32,
}

/// Runs the demo. The exit code is 0 if every accepted metric has arrived, else 1.
pub(super) fn run(arguments: &DemoArguments) -> ExitCode {
    let done = if arguments.plain || !io::stdout().is_terminal() || !io::stdin().is_terminal() {
        log::to_stderr("error");
        let length = Duration::from_secs(arguments.seconds.into());
        until_hangup(async |quit| plain::run(arguments.rate, length, &quit, &mut io::stdout()).await)
    } else {
        let tail = LogTail::default();
        let writer = tail.clone();
        log::start("info", move || writer.clone(), log::Style::default());
        let done = until_hangup(async |quit| live::run(arguments.rate, &quit, &tail).await);
        if !done.as_ref().is_ok_and(DemoVerdict::is_good) {
            repeat(&tail);
        }
        done
    };
    match done {
        Ok(verdict) => ExitCode::from(exit_code(&verdict)),
        Err(error) => print_error(&format!("packetboat: demo: {error:#}"), 1),
    }
}

fn exit_code(verdict: &DemoVerdict) -> u8 {
    if verdict.is_good() { 0 } else { 1 }
}

/// Runs the demo. On SIGHUP, which is sent when the terminal window closes, it exits and removes its spools.
fn until_hangup(demo: impl AsyncFnOnce(CancellationToken) -> Result<DemoVerdict>) -> Result<DemoVerdict> {
    until_told_to_stop(runtime_beside_a_spool(), async |quit| {
        let mut hangup = signal(SignalKind::hangup())?;
        tokio::select! {
            done = demo(quit) => done,
            _ = hangup.recv() => bail!("the terminal was closed"),
        }
    })
}

/// Prints the last log lines on standard error, because the screen that showed them is gone.
fn repeat(log: &LogTail) {
    // If the terminal is closed as well, nobody can read them.
    log.lines().iter().for_each(|line| drop(writeln!(io::stderr(), "{line}")));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_exit_code_is_the_verdict() {
        let verdict = |missing| DemoVerdict { accepted: 10, arrived: 10 - missing, missing, twice: 3 };
        assert_eq!([verdict(0), verdict(1), verdict(10)].map(|verdict| exit_code(&verdict)), [0, 1, 1]);
    }
}
