//! The time range of `packetboat replay` and `packetboat spool replay`.

use std::io::{self, IsTerminal as _, Write as _};
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use forwarder::{RoundedDuration, TimeRange, WallTime};
use tokio::time::sleep;

use crate::cli::pipe::PipeTolerantWriter;
use crate::cli::query::block_on;
use crate::cli::time_argument::{TimeArgument, describe_time_range, parse_time_argument, time_range};

/// A replay that goes back further may reach beyond whisper's finest archive.
const OLD_REPLAY_AGE: Duration = Duration::from_secs(4 * 3600);
/// How long an operator at a terminal has to cancel an old replay.
const OLD_REPLAY_START_DELAY: Duration = Duration::from_secs(10);

#[derive(Debug, Args)]
pub(super) struct ReplayRangeArguments {
    /// Replay metrics that were delivered since this time (UTC): 09:10 (the most recent 09:10), "2026-12-18 09:10", or 2h
    /// for two hours ago
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = parse_time_argument)]
    from: TimeArgument,
    /// Replay metrics that were delivered up to and including this minute or second; defaults to now
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = parse_time_argument)]
    to: Option<TimeArgument>,
}

impl ReplayRangeArguments {
    pub(super) fn to_time_range(&self, now: WallTime) -> Result<TimeRange> {
        let range = time_range(self.from, self.to, now)?;
        Ok(TimeRange { last: range.last.min(now), ..range })
    }
}

/// Says which metrics a replay selects. `spool export` has the same options, but selects by timestamp.
pub(super) fn describe_replay_range(range: TimeRange) -> String {
    format!("selecting by delivery time, not by timestamp: {}", describe_time_range(range))
}

/// Warns if a replay could damage rollups.
pub(super) fn warn_and_wait_if_old(from: WallTime, now: WallTime, is_dry_run: bool) -> Result<()> {
    if now.since(from) <= OLD_REPLAY_AGE {
        return Ok(());
    }

    let mut out = PipeTolerantWriter(io::stderr());
    writeln!(
        out,
        "warning: this replay goes back {}. In Graphite, points that are older than the finest archive overwrite correct \
         rollups; check the first retention in storage-schemas.conf",
        RoundedDuration(now.since(from))
    )?;

    if io::stderr().is_terminal() && !is_dry_run {
        writeln!(out, "starting in {}; press Ctrl-C to cancel", RoundedDuration(OLD_REPLAY_START_DELAY))?;
        block_on(async { sleep(OLD_REPLAY_START_DELAY).await })?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_cannot_start_in_the_future_and_ends_now_at_the_latest() {
        let now = WallTime(1_800_000_000_000);
        let range = |from| {
            ReplayRangeArguments {
                from: TimeArgument::parse(from, now).unwrap(),
                to: TimeArgument::parse("2999-01-02", now),
            }
            .to_time_range(now)
        };

        assert!(range("2999-01-01").unwrap_err().to_string().contains("in the future"));
        assert_eq!(range("1h").unwrap().last, now);
    }
}
