//! The time range of `packetboat replay` and `packetboat spool replay`.

use std::io::{self, IsTerminal as _, Write as _};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Result, ensure};
use clap::Args;
use forwarder::{Clock, RoundedDuration, TimeRange, WallTime};
use tokio::time::sleep;

use crate::cli::pipe::PipeTolerantWriter;
use crate::cli::query::block_on;
use crate::delivery::replay::MAX_REPLAY_AGE;
use crate::status::losses::{format_date, format_date_time};

const DAY: Duration = Duration::from_secs(24 * 3600);
/// How long an operator at a terminal has to cancel an old replay.
const OLD_REPLAY_START_DELAY: Duration = Duration::from_secs(10);

#[derive(Debug, Args)]
pub(super) struct ReplayRangeArguments {
    /// Replay metrics that were delivered since this time (UTC): 09:10 (the most recent 09:10), "2026-12-18 09:10", or 2h
    /// for two hours ago
    #[arg(long, value_name = "TIME", value_parser = parse_time_argument)]
    from: WallTime,
    /// Replay metrics that were delivered up to this time; defaults to now
    #[arg(long, value_name = "TIME", value_parser = parse_time_argument)]
    to: Option<WallTime>,
}

impl ReplayRangeArguments {
    pub(super) fn to_time_range(&self, now: WallTime) -> Result<TimeRange> {
        let to = self.to.unwrap_or(now);
        ensure!(
            self.from <= to,
            "`--from` ({} UTC) is after `--to` ({}); include the date",
            format_date_time(self.from),
            format_date_time(to)
        );
        Ok(TimeRange { first: self.from, last: to })
    }
}

/// Warns if a replay starts earlier than an automatic one would.
pub(super) fn warn_and_wait_if_old(from: WallTime, now: WallTime, is_dry_run: bool) -> Result<()> {
    if now.since(from) <= MAX_REPLAY_AGE {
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

/// Parses the value of `--from` or `--to`.
fn parse_time_argument(text: &str) -> Result<WallTime, &'static str> {
    parse_time(text, Clock::system().now())
        .ok_or("expected a UTC time such as 09:10 or \"2026-12-18 09:10\", or a duration such as 2h for two hours ago")
}

fn parse_time(text: &str, now: WallTime) -> Option<WallTime> {
    if let Ok(age) = humantime::parse_duration(text) {
        return Some(now - age);
    }

    let is_time_of_day = text.find(':').is_some_and(|colon| colon <= 2);
    let date_time = if is_time_of_day {
        format!("{} {text}", format_date(now))
    } else {
        text.to_owned()
    };
    let system_time = match humantime::parse_rfc3339_weak(&date_time) {
        Ok(time) => time,
        // The seconds are optional.
        Err(_) => humantime::parse_rfc3339_weak(&format!("{date_time}:00")).ok()?,
    };
    let time = WallTime::EPOCH + system_time.duration_since(UNIX_EPOCH).ok()?;

    // A time of day later than now refers to yesterday.
    if is_time_of_day && time > now {
        return Some(time - DAY);
    }
    Some(time)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_of_today_or_yesterday_or_has_a_date() {
        let now_ms = parse_time("2026-12-18T09:30:00Z", WallTime(0)).unwrap();
        let check = |text, expected| {
            assert_eq!(parse_time(text, now_ms), Some(parse_time(expected, WallTime(0)).unwrap()), "{text}");
        };

        check("09:10", "2026-12-18 09:10:00");
        check("09:10:30", "2026-12-18 09:10:30");
        check("09:40", "2026-12-17 09:40:00");
        check("2026-12-01 23:59", "2026-12-01 23:59:00");
        check("2h", "2026-12-18 07:30:00");

        for invalid in ["", "9", "25:00", "soon", "2026-12-18", "09.10"] {
            assert_eq!(parse_time(invalid, now_ms), None, "{invalid}");
        }
    }
}
