//! The time range of `packetboat replay` and `packetboat spool replay`.

use std::time::Duration;

use anyhow::{Result, ensure};
use clap::Args;
use forwarder::{RoundedDuration, TimeRange, WallTime};
use status::NodeStatus;
use status::next_hop::NextHopDetails;
use topology::model::is_same_or_parent_link;

use crate::cli::time_argument::{TimeArgument, describe_time_range, parse_time_argument, time_range};

/// A replay that goes back further may come close to the end of whisper's finest archive.
const OLD_REPLAY_AGE: Duration = Duration::from_secs(4 * 3600);

#[derive(Debug, Args)]
pub(super) struct ReplayRangeArguments {
    /// Replay metrics that were delivered since this time (UTC): 09:10 (the most recent 09:10), "2026-12-18 09:10", or 2h
    /// for two hours ago
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = parse_time_argument)]
    from: TimeArgument,
    /// Replay metrics that were delivered up to and including this minute or second; defaults to now
    #[arg(long, value_name = "TIME", allow_hyphen_values = true, value_parser = parse_time_argument)]
    to: Option<TimeArgument>,
    /// Go back more than four hours, even if that may overwrite correct rollups in Graphite
    #[arg(long)]
    allow_loss: bool,
}

impl ReplayRangeArguments {
    pub(super) fn to_time_range(&self, now: WallTime) -> Result<TimeRange> {
        let range = time_range(self.from, self.to, now)?;
        Ok(TimeRange { last: range.last.min(now), ..range })
    }

    /// Fails if a replay on `link`, or else on all links, could damage rollups. `status` is `None` if the node is stopped.
    pub(super) fn ensure_rollups_are_safe(
        &self,
        status: Option<&NodeStatus>,
        link: Option<&str>,
        now: WallTime,
    ) -> Result<()> {
        let age = now.since(self.to_time_range(now)?.first);
        ensure!(
            self.allow_loss
                || age <= OLD_REPLAY_AGE
                || status.is_some_and(|status| !may_reach_graphite(status, link)),
            "this replay goes back {}. In Graphite, points that are near or beyond the end of the finest archive overwrite \
             correct rollups. Choose a later --from, or add --allow-loss if the first retention in storage-schemas.conf is \
             well above that",
            RoundedDuration(age)
        );
        Ok(())
    }
}

/// Says which metrics a replay selects. `spool export` has the same options, but selects by timestamp.
pub(super) fn describe_replay_range(range: TimeRange) -> String {
    format!("selecting by delivery time, not by timestamp: {}", describe_time_range(range))
}

/// The copies that a consumer holds have no link of their own, so a name that matches no link stands for all.
fn may_reach_graphite(status: &NodeStatus, selected_link: Option<&str>) -> bool {
    let mut links = Vec::from_iter(&status.links);
    let is_selected =
        |name: &str| selected_link.is_some_and(|selected| is_same_or_parent_link(selected, name));
    if links.iter().any(|link| is_selected(&link.name)) {
        links.retain(|link| is_selected(&link.name));
    }
    links
        .iter()
        .flat_map(|link| &link.next_hops)
        .any(NextHopDetails::may_lead_to_graphite)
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
                allow_loss: false,
            }
            .to_time_range(now)
        };

        assert!(range("2999-01-01").unwrap_err().to_string().contains("in the future"));
        assert_eq!(range("1h").unwrap().last, now);
    }
}
