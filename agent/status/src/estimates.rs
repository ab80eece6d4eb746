//! Decides which silent agents must be buffering, and sums up their outlooks for the countdown of their spools. No I/O.

use std::collections::HashSet;
use std::time::Duration;

use delivery::{BacklogLimit, LATE_THRESHOLD, OriginOutlooks, WatermarkSnapshot};
use forwarder::WallTime;
use serde::{Deserialize, Serialize};

use crate::peers::PeerView;
use crate::sites::{SiteWatermarkStatus, WatermarkView, WriterDelay};

/// The last outlook of a feed whose watermarks have stopped arriving.
#[derive(Debug)]
pub(crate) struct SilentFeed {
    sender: String,
    /// The sites whose metrics the feed carries.
    origins: Vec<String>,
    /// Whether the sender keeps its metrics until a reader acknowledges them.
    has_end_to_end_acks: bool,
    /// The outlook of each of those sites, extrapolated to the present.
    outlooks: OriginOutlooks,
    /// The time since the last outlook was sent.
    silence: Duration,
}

/// The presumed state of a silent agent's spool, provided that the agent is running and its traffic is unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SpoolEstimate {
    pub(crate) node: String,
    /// The age of the report on which the estimate is based.
    pub(crate) report_age_seconds: u64,
    pub waiting_metrics: u64,
    /// The time until the agent blocks its producers or drops metrics. 0 once that time has passed, and `None` if it
    /// received no metrics.
    pub full_seconds: Option<u64>,
    /// Whether compaction will extend that time.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_minimum: bool,
    /// The limit that the agent reaches then.
    #[serde(skip_serializing_if = "BacklogLimit::is_spool")]
    pub(crate) limit: BacklogLimit,
}

impl SpoolEstimate {
    /// Adds up the outlooks of all silent `feeds` of one agent.
    fn from_feeds(feeds: &[SilentFeed]) -> Self {
        let mut estimate = Self::default();
        for SilentFeed { sender, outlooks, silence, .. } in feeds {
            estimate.node.clone_from(sender);
            estimate.report_age_seconds = estimate.report_age_seconds.max(silence.as_secs());

            for outlook in outlooks.values() {
                estimate.waiting_metrics = estimate.waiting_metrics.saturating_add(outlook.waiting_metrics);
            }

            if let Some(outlook) = outlooks.get(sender)
                && outlook.full_seconds.unwrap_or(u64::MAX) < estimate.full_seconds.unwrap_or(u64::MAX)
            {
                estimate.full_seconds = outlook.full_seconds;
                estimate.is_minimum = outlook.is_minimum;
                estimate.limit = outlook.limit;
            }
        }
        estimate
    }

    pub(crate) fn has_run_out(&self) -> bool {
        self.full_seconds == Some(0)
    }
}

/// The feeds whose last outlook is overdue, sorted by sender.
pub(crate) fn find_silent_feeds(snapshot: &WatermarkSnapshot, now: WallTime) -> Vec<SilentFeed> {
    let mut silent_feeds = Vec::new();
    for feed in &snapshot.feeds {
        if let Some(sent_at) = feed.outlook_sent_at
            && now.since(sent_at) >= LATE_THRESHOLD
        {
            silent_feeds.push(SilentFeed {
                sender: feed.config.sender.clone(),
                origins: feed.config.origins.clone(),
                has_end_to_end_acks: feed.config.has_end_to_end_acks,
                outlooks: feed.outlooks.clone(),
                silence: now.since(sent_at),
            });
        }
    }
    silent_feeds
}

/// Returns an estimate for each sender of the `silent_feeds` that must be buffering. `silent_feeds` is sorted by sender.
///
/// Silence alone is not enough, because the sender's reports may be queued at a broker, or this node may have been down.
pub(crate) fn estimate_spools(
    mut silent_feeds: Vec<SilentFeed>,
    sites: &[WatermarkView],
    peers: &[PeerView],
) -> Vec<SpoolEstimate> {
    let mut stalled_nodes = HashSet::new();
    let mut unwritten_sites = HashSet::new();
    for site in sites {
        if site.state == SiteWatermarkStatus::Stalled {
            stalled_nodes.extend(&site.blocked_at);
        } else if site.delayed_by == Some(WriterDelay::WriterOutage) {
            unwritten_sites.insert(&site.origin);
        }
    }
    for peer in peers.iter().filter(|peer| peer.silent_since_ms.is_some()) {
        stalled_nodes.insert(&peer.name);
    }

    silent_feeds.retain(|feed| {
        // With end-to-end acknowledgements, an agent also keeps what waits at the broker for this node.
        let awaits_this_node =
            feed.has_end_to_end_acks && feed.origins.iter().any(|origin| unwritten_sites.contains(origin));
        let has_metrics = feed.outlooks.values().any(|outlook| outlook.waiting_metrics > 0);
        has_metrics && (stalled_nodes.contains(&feed.sender) || awaits_this_node)
    });

    silent_feeds
        .chunk_by(|first, second| first.sender == second.sender)
        .map(SpoolEstimate::from_feeds)
        .collect()
}

#[cfg(test)]
mod tests {
    use delivery::BacklogOutlook;

    use super::*;

    fn silent_feed(waiting_metrics: u64, full_seconds: u64) -> SilentFeed {
        let outlook = BacklogOutlook {
            full_seconds: Some(full_seconds),
            waiting_metrics,
            ..BacklogOutlook::default()
        };
        SilentFeed {
            sender: "sa".to_owned(),
            origins: vec!["sa".to_owned()],
            has_end_to_end_acks: true,
            outlooks: [("sa".to_owned(), outlook)].into(),
            silence: LATE_THRESHOLD,
        }
    }

    fn site(state: SiteWatermarkStatus, delayed_by: Option<WriterDelay>) -> WatermarkView {
        WatermarkView {
            origin: "sa".to_owned(),
            blocked_at: Some("sa".to_owned()),
            state,
            delayed_by,
            ..WatermarkView::default()
        }
    }

    #[test]
    fn the_estimate_counts_down_to_the_earliest_limit() {
        let estimate = |feeds| {
            let estimates = estimate_spools(feeds, &[site(SiteWatermarkStatus::Stalled, None)], &[]);
            assert_eq!(estimates.len(), 1);
            (estimates[0].waiting_metrics, estimates[0].full_seconds)
        };

        assert_eq!(estimate(vec![silent_feed(300, 3900)]), (300, Some(3900)));
        assert_eq!(estimate(vec![silent_feed(300, 3900), silent_feed(20, 600)]), (320, Some(600)));
    }

    #[test]
    fn a_sender_that_may_be_delivering_has_no_estimate() {
        let cases = [
            (None, true, 0),
            (Some(WriterDelay::Recovery), true, 0),
            (Some(WriterDelay::WriterOutage), false, 0),
            (Some(WriterDelay::WriterOutage), true, 1),
        ];

        for (delayed_by, has_end_to_end_acks, count) in cases {
            let feed = SilentFeed { has_end_to_end_acks, ..silent_feed(900, 600) };
            let sites = [site(SiteWatermarkStatus::Behind, delayed_by)];
            assert_eq!(estimate_spools(vec![feed], &sites, &[]).len(), count, "{delayed_by:?}");
        }
    }
}
