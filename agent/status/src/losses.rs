//! Formats losses for log warnings, `packetboat status` and `packetboat outages`.

use std::collections::HashMap;
use std::path::Path;
use std::time::Duration;

use delivery::UnverifiedRange;
use forwarder::{SteadyTime, WallTime};
use jiff::Timestamp;
use spool::{DropReason, LossEntry};
use topology::humanize::{ShellWord, format_thousands};

/// The minimum interval between warnings about the same loss.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// [`LossWarningLimiter::take_losses_to_log`] must be given all losses that ended within this time, or it may miss some.
pub(crate) const WARNING_LOOKBACK: Duration = WARNING_INTERVAL.saturating_mul(2);
/// Placeholder for a count or timestamp that could not be recovered from a corrupt file.
const UNKNOWN: &str = "unknown";

/// Rate-limits loss warnings to one per minute for each link, reason and site.
#[derive(Debug, Default)]
pub(crate) struct LossWarningLimiter(HashMap<(String, String, Option<String>), LastLossWarning>);

/// The last warning about a loss.
#[derive(Debug, Clone, Copy)]
struct LastLossWarning {
    logged_at: SteadyTime,
    lines: i64,
}

impl LossWarningLimiter {
    /// Returns the losses to log at `now`: new losses, and losses that have grown since a warning at least a minute
    /// ago. `is_last` bypasses the rate limit. `losses` contains all losses that ended within [`WARNING_LOOKBACK`].
    pub(crate) fn take_losses_to_log<'a>(
        &mut self,
        losses: &'a [LossEntry],
        now: SteadyTime,
        is_last: bool,
    ) -> Vec<&'a LossEntry> {
        let mut previous_warnings = std::mem::take(&mut self.0);
        let mut due_losses = Vec::new();

        for loss in losses {
            let key = (loss.link.clone(), loss.reason.clone(), loss.site.clone());
            if let Some(warning) = previous_warnings.remove(&key) {
                let is_rate_limited =
                    !is_last && (warning.logged_at..warning.logged_at + WARNING_INTERVAL).contains(&now);
                let has_grown = loss.lines > warning.lines;
                if is_rate_limited || !has_grown {
                    self.0.insert(key, warning);
                    continue;
                }
            }

            self.0
                .insert(key, LastLossWarning { logged_at: now, lines: loss.lines });
            due_losses.push(loss);
        }
        due_losses
    }
}

/// Logs a warning about a loss, with the number of metrics lost so far.
pub(crate) fn log_loss(loss: &LossEntry, spool_dir: &Path) {
    let cause = loss_cause(loss);
    let remedy = loss_remedy(loss, spool_dir);
    tracing::warn!(
        link = loss.link,
        reason = loss.reason,
        lost_so_far = format_lost_count(loss),
        accepted = format!("{} UTC", format_accepted_range(loss, "")),
        "metrics were lost ({cause}): {remedy}"
    );
}

/// The number of lost metrics, with thousands separators.
pub fn format_lost_count(loss: &LossEntry) -> String {
    if loss.lines == 0 {
        UNKNOWN.to_owned()
    } else {
        format_thousands(loss.lines.unsigned_abs())
    }
}

/// When the lost metrics were accepted, in UTC, without the date if that is `today`.
pub fn format_accepted_range(loss: &LossEntry, today: &str) -> String {
    if loss.accepted_last_ms == WallTime::EPOCH {
        return UNKNOWN.to_owned();
    }
    format_time_range(loss.accepted_first_ms, loss.accepted_last_ms, today)
}

/// Formats a time range in UTC, omitting the date if it is `today`.
pub fn format_time_range(first: WallTime, last: WallTime, today: &str) -> String {
    let format_after = |time: WallTime, known_date: &str| {
        let format = if format_date(time) == known_date { "%R" } else { "%F %R" };
        to_timestamp(time).strftime(format).to_string()
    };

    let start = format_after(first, today);
    if format_date_time(first) == format_date_time(last) {
        return start;
    }

    let end = format_after(last, &format_date(first));
    format!("{start} to {end}")
}

/// Formats an unverified range, whose beginning may be unknown.
pub fn format_unverified_range(range: &UnverifiedRange, today: &str) -> String {
    match range.first_ms {
        WallTime::EPOCH => format!("before {}", format_time_range(range.last_ms, range.last_ms, today)),
        first => format_time_range(first, range.last_ms, today),
    }
}

/// Formats the UTC date of a timestamp.
pub fn format_date(time: WallTime) -> String {
    to_timestamp(time).strftime("%F").to_string()
}

/// Formats a timestamp in UTC, to the minute: `2026-12-17 07:02`.
pub fn format_date_time(time: WallTime) -> String {
    to_timestamp(time).strftime("%F %R").to_string()
}

/// Formats a timestamp in UTC to the second, omitting the date if it is `today`.
pub fn format_second(time: WallTime, today: &str) -> String {
    if time == WallTime::EPOCH {
        return UNKNOWN.to_owned();
    }
    let format = if format_date(time) == today { "%T" } else { "%F %T" };
    to_timestamp(time).strftime(format).to_string()
}

/// A corrupt file may have any time, so it is clamped to those that can be formatted.
fn to_timestamp(time: WallTime) -> Timestamp {
    Timestamp::from_millisecond(time.0.max(0)).unwrap_or(Timestamp::MAX)
}

/// Returns why metrics were dropped.
pub fn loss_cause(loss: &LossEntry) -> String {
    let (cause, _) = cause_and_remedy(loss);
    match &loss.site {
        Some(site) => format!("sent by {site}, {cause}"),
        None => cause.to_owned(),
    }
}

/// Returns the remedy for a loss in the spool at `dir`.
pub(crate) fn loss_remedy(loss: &LossEntry, dir: &Path) -> String {
    let (_, template) = cause_and_remedy(loss);
    template.replace("DIR", &ShellWord::from_path(dir).to_string())
}

/// The reason for a loss. `None` if this release does not recognize it.
pub fn drop_reason(loss: &LossEntry) -> Option<DropReason> {
    DropReason::LINK_REASONS
        .into_iter()
        .chain(DropReason::NODE_REASONS)
        .find(|reason| reason.as_str() == loss.reason)
}

/// The texts for a [`LossEntry::reason`]. `DIR` is a placeholder for the spool directory.
fn cause_and_remedy(loss: &LossEntry) -> (&str, &'static str) {
    match drop_reason(loss) {
        Some(DropReason::SpoolLimit) => {
            ("spool full, drop_oldest", "raise the spool's `max_size`, and fix the link that is behind")
        }
        Some(DropReason::LinkLimit) => (
            "link at its own limit, drop_oldest",
            "raise the `max_size` of the link or queue, and fix the link",
        ),
        Some(DropReason::SetAsideLimit) => (
            "too many set-aside batches",
            "fix the cause of the next hop's rejections, then run `packetboat spool retry --dir DIR`",
        ),
        Some(DropReason::Expired) => {
            ("older than the link's max_age", "restore the link sooner, or raise its `max_age`")
        }
        Some(DropReason::Discarded) => ("discarded by command", "`packetboat spool discard` was run"),
        Some(DropReason::Corrupt) => ("spool file corrupt", "check the spool's disk"),
        Some(DropReason::UdpBuffer) => (
            "UDP receive buffer overflow; each datagram counts as one",
            "run `sysctl -w net.core.rmem_max=4194304` and restart, or send over TCP",
        ),
        Some(DropReason::Refused) => (
            "rejected, too many to keep as dead letters",
            "see `packetboat spool dead-letters --dir DIR` for examples; for reason not_allowed, add the metric \
             names to the `prefixes` of the node's user; for name or too_long, check the `rename` rules; for \
             aggregate_late, raise `wait` or give the output another name",
        ),
        Some(DropReason::SpoolFull) => (
            "spool full and the sender did not wait, as with UDP",
            "the log shows why the spool was full: a backlog, a full disk, or a process that was reading it. Senders \
             that use STOMP and wait for the receipt lose nothing",
        ),
        Some(DropReason::Drained) => (
            "sent without a receipt during a drain",
            "point the producers at another agent, or run `packetboat drain --cancel --dir DIR`",
        ),
        Some(DropReason::AtBroker) => (
            "confirmed by the broker but never consumed by a node; the count is an estimate",
            "check the broker for a purge, a queue limit, or a subscriber that is not in the topology; if the \
             link has `hold`, resend the metrics with `packetboat spool replay`. A link in end-to-end mode resends \
             them by itself, unless the spool overflows",
        ),
        Some(DropReason::SentAsText) => (
            "native histograms or very long labels, which text cannot carry",
            "add the readers of the queue to the topology, and remove `encoding` from the link; `packetboat status` \
             shows whether it sends text",
        ),
        Some(DropReason::Unmerged) => (
            "left in a spool file that appeared after the start",
            "mount the spool's disk before the agent starts; the log names the file, which still has these metrics",
        ),
        None => (&loss.reason, "`packetboat outages` lists every loss"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND_MS: i64 = 1000;

    fn loss(link: &str, lines: i64) -> LossEntry {
        LossEntry {
            site: None,
            link: link.to_owned(),
            reason: "spool_limit".to_owned(),
            began_ms: WallTime(0),
            ended_ms: WallTime(0),
            batches: 1,
            lines,
            accepted_first_ms: WallTime(0),
            accepted_last_ms: WallTime(0),
        }
    }

    #[test]
    fn a_continuing_loss_is_logged_once_a_minute() {
        let mut warnings = LossWarningLimiter::default();
        let mut log = Vec::new();
        for second in 0..150 {
            let losses = [loss("eu", 10 + second), loss("archive", 5)];
            for loss in warnings.take_losses_to_log(&losses, SteadyTime(second * SECOND_MS), false) {
                log.push((second, loss.link.clone(), loss.lines));
            }
        }

        let eu = |second| (second, "eu".to_owned(), 10 + second);
        assert_eq!(log, [eu(0), (0, "archive".to_owned(), 5), eu(60), eu(120)]);
    }

    #[test]
    fn the_last_check_reports_every_loss() {
        let mut warnings = LossWarningLimiter::default();
        assert_eq!(
            warnings
                .take_losses_to_log(&[loss("eu", 1)], SteadyTime(0), false)
                .len(),
            1
        );
        assert_eq!(
            warnings
                .take_losses_to_log(&[loss("eu", 2)], SteadyTime(SECOND_MS), false)
                .len(),
            0
        );
        assert_eq!(
            warnings
                .take_losses_to_log(&[loss("eu", 2)], SteadyTime(SECOND_MS), true)
                .len(),
            1
        );
        assert_eq!(
            warnings
                .take_losses_to_log(&[loss("eu", 2)], SteadyTime(SECOND_MS), true)
                .len(),
            0
        );
    }

    #[test]
    fn a_clock_set_back_silences_no_warning() {
        let mut warnings = LossWarningLimiter::default();
        assert_eq!(
            warnings
                .take_losses_to_log(&[loss("eu", 1)], SteadyTime(3_600_000), false)
                .len(),
            1
        );
        assert_eq!(
            warnings
                .take_losses_to_log(&[loss("eu", 2)], SteadyTime(0), false)
                .len(),
            1
        );
    }

    #[test]
    fn a_time_range_is_shown_as_short_as_possible() {
        let range = |first_ms, last_ms| {
            let loss = LossEntry {
                accepted_first_ms: WallTime(first_ms),
                accepted_last_ms: WallTime(last_ms),
                ..loss("eu", 1)
            };
            format_accepted_range(&loss, "2026-12-17")
        };
        let seven = 1_797_490_920_000;
        let day = 24 * 3600 * SECOND_MS;

        assert_eq!(range(seven, seven + 7 * 60 * SECOND_MS), "07:02 to 07:09");
        assert_eq!(range(seven, seven + SECOND_MS), "07:02");
        assert_eq!(range(seven - day, seven - day + 60 * SECOND_MS), "2026-12-16 07:02 to 07:03");
        assert_eq!(range(seven - day, seven), "2026-12-16 07:02 to 2026-12-17 07:02");
        assert_eq!(range(seven - day, seven - day), "2026-12-16 07:02");
        assert_eq!(range(i64::MIN, i64::MAX), "1970-01-01 00:00 to 9999-12-30 22:00");
    }

    #[test]
    fn the_loss_of_each_site_is_logged_once() {
        let losses = ["a", "b"].map(|site| LossEntry { site: Some(site.to_owned()), ..loss("eu", 1) });
        let mut warnings = LossWarningLimiter::default();

        assert_eq!(warnings.take_losses_to_log(&losses, SteadyTime(0), false).len(), 2);
        assert!(
            warnings
                .take_losses_to_log(&losses, SteadyTime(SECOND_MS), false)
                .is_empty()
        );
    }
}
