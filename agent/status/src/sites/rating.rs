//! Rates a site by the facts about its watermark. [`rate_site`] is the only place that decides a site's state. The
//! status, the gauges, the alerts and the mesh view all print its result.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use delivery::LATE_THRESHOLD;
use forwarder::pace::CatchUpLimit;
use forwarder::{LATE_AGE, WallTime};
use serde::{Deserialize, Serialize};

/// A late watermark triggers a warning at this age, by which its cause has been reported.
pub(crate) const BEHIND_THRESHOLD: Duration = LATE_AGE.saturating_mul(2);

/// The state of a site's watermark, worst first.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::IntoStaticStr,
)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum SiteWatermarkStatus {
    /// The watermark has stopped advancing.
    Stalled,
    /// The watermark is old, but has not stalled.
    Behind,
    /// Metrics are arriving, but there is no watermark.
    Unverified,
    /// The watermark is recent.
    Current,
    /// The first watermark is not due yet.
    #[default]
    #[serde(other)]
    Unknown,
}

/// The watermark of one origin in one database, in `/status.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct WatermarkView {
    /// The site that accepted the metrics.
    pub origin: String,
    /// The database that they are written to.
    pub database: String,
    /// The watermark for the metrics that this node writes, or `None` if it is unknown.
    pub until_ms: Option<WallTime>,
    /// The number of nodes that write the origin's metrics to the database. The database's watermark is the minimum
    /// across these nodes.
    pub writers: usize,
    /// Whether this node's watermark is valid for all writers, because they form one consumer group.
    #[serde(skip)]
    pub covers_all_writers: bool,
    /// The reason the watermark is late or unknown.
    pub waits_for: Option<String>,
    /// The nearest node that is blocking a late or unknown watermark.
    pub blocked_at: Option<String>,
    /// That node's link, if the cause is that no watermarks are arriving over it.
    pub blocked_link: Option<String>,
    /// The rating of the watermark.
    pub state: SiteWatermarkStatus,
    /// Whether the site is late only because of batches at `blocked_at` that are set aside, in retry backoff or orphaned.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_set_aside: bool,
    /// Whether the database only gets a best-effort copy. Its watermark then says nothing about the site.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_copy: bool,
    /// The estimated time until a site that is behind has caught up.
    pub eta_seconds: Option<u64>,
    /// Set if the site is late through no fault of its own.
    pub delayed_by: Option<WriterDelay>,
    /// The limit that protects Graphite while this site catches up.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub catch_up_limit: Option<CatchUpLimit>,
}

/// A delay that the reporting node has caused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WriterDelay {
    /// The node's outage has just ended, the node has just started, or its next update will end the delay.
    Recovery,
    /// The node cannot receive or write the site's metrics.
    #[serde(other)]
    WriterOutage,
}

/// What the watermarks show about one origin in one database.
#[derive(Debug, Clone, Default)]
pub(super) struct SiteFacts {
    pub(super) origin: String,
    pub(super) database: String,
    pub(super) watermark: Option<WallTime>,
    pub(super) writers: usize,
    pub(super) covers_all_writers: bool,

    /// The age of the watermark, not counting clock skew and set-aside batches. `None` if there is no watermark.
    pub(super) lag: Option<Duration>,
    /// The node that has set-aside batches of the site, and the time that they add to the lag.
    pub(super) set_aside: Option<(String, Duration)>,
    pub(super) has_slow_clock: bool,
    /// The late feed that holds the watermark back. `None` if all feeds are current.
    pub(super) late_feed: Option<WatermarkBlockage>,

    /// Whether the site has made no progress for [`super::STALL_TIMEOUT`].
    pub(super) has_stall_timer_expired: bool,
    pub(super) has_recent_batches: bool,
    /// Whether it has made progress in the last seconds.
    pub(super) is_advancing: bool,
    pub(super) is_queued_behind_backlog: bool,
    pub(super) eta: Option<Duration>,
    /// Whether its metrics pass a broker without the acknowledgements that report the writer's pace.
    pub(super) keeps_own_pace: bool,

    pub(super) is_hidden_by_writer_outage: bool,
    /// Whether the writer has only just become able to observe the site again.
    pub(super) is_writer_recovering: bool,
    /// Whether the feeds are current again, so that the next update will advance the watermark.
    pub(super) has_caught_up_since_update: bool,
}

/// The facts that a writer knows about its sites from sources other than watermarks.
#[derive(Debug, Default)]
pub(crate) struct WriterFacts {
    /// The name of the writer.
    pub(crate) node: String,
    /// The time until the backlog has drained, for each node that has recently reported a shrinking one. A watermark
    /// does not show that progress if the backlog was accepted all at once, as in a replay or an import.
    pub(crate) drain_seconds: HashMap<String, u64>,
    /// The origin and the database of each site whose new metrics are mostly rejected.
    pub(crate) rejected_sites: HashSet<(String, String)>,
    /// The agents that have yet to finish a replay, for which the writer holds back their watermarks.
    pub(crate) replaying_agents: HashSet<String>,
    /// The limit on a catch-up, by database.
    pub(crate) catch_up_limits: HashMap<String, CatchUpLimit>,
}

/// The node that holds a watermark back, and why.
#[derive(Debug, Clone)]
pub(super) struct WatermarkBlockage {
    pub(super) node: String,
    /// The node's link, if no watermarks are arriving over it.
    pub(super) link: Option<String>,
    pub(super) reason: String,
}

impl WatermarkBlockage {
    fn at(node: &str, reason: String) -> Self {
        Self { node: node.to_owned(), link: None, reason }
    }
}

/// Decides the state of a site, and explains any delay.
pub(super) fn rate_site(site: &SiteFacts, writer: &WriterFacts) -> WatermarkView {
    match site.lag {
        Some(lag) if lag < BEHIND_THRESHOLD => rate_recent_watermark(site, lag, writer),
        Some(_) => rate_late_watermark(site, writer),
        None if site.has_stall_timer_expired && site.has_recent_batches => {
            delayed_view(site, SiteWatermarkStatus::Unverified, find_blockage(site, writer))
        }
        None if site.has_stall_timer_expired || site.is_queued_behind_backlog => {
            rate_late_watermark(site, writer)
        }
        None => delayed_view(site, SiteWatermarkStatus::Unknown, find_blockage(site, writer)),
    }
}

/// Rates a site that is current, unless batches are set aside.
fn rate_recent_watermark(site: &SiteFacts, lag: Duration, writer: &WriterFacts) -> WatermarkView {
    if let Some((node, delay)) = &site.set_aside
        && lag + *delay >= BEHIND_THRESHOLD
    {
        let is_rejected = writer
            .rejected_sites
            .contains(&(site.origin.clone(), site.database.clone()));
        let (state, reason) = if is_rejected {
            (SiteWatermarkStatus::Stalled, "most of its new metrics are rejected".to_owned())
        } else {
            (SiteWatermarkStatus::Behind, format!("some metrics are set aside at {node}"))
        };
        return WatermarkView {
            is_set_aside: true,
            ..delayed_view(site, state, WatermarkBlockage::at(node, reason))
        };
    }

    if lag >= LATE_THRESHOLD {
        return delayed_view(site, SiteWatermarkStatus::Current, find_blockage(site, writer));
    }

    let mut view = plain_view(site, SiteWatermarkStatus::Current);
    if site.has_slow_clock {
        view.waits_for = Some(format!("its clock is behind the clock of {}", writer.node));
    }
    view
}

/// Rates a site that is behind or stalled.
fn rate_late_watermark(site: &SiteFacts, writer: &WriterFacts) -> WatermarkView {
    let is_progressing = !site.has_stall_timer_expired;
    let at_writer = |reason| WatermarkBlockage::at(&writer.node, reason);

    // An outage of the writer excuses only a site that had not stalled before.
    if site.is_hidden_by_writer_outage && is_progressing {
        let blockage = at_writer(format!("{} cannot receive or write its metrics", writer.node));
        return WatermarkView {
            delayed_by: Some(WriterDelay::WriterOutage),
            ..delayed_view(site, SiteWatermarkStatus::Behind, blockage)
        };
    }

    let is_recovering = (site.is_writer_recovering && is_progressing)
        || (site.has_caught_up_since_update && !site.is_hidden_by_writer_outage);
    let blockage = if is_recovering {
        at_writer(format!("{} has just resumed delivery", writer.node))
    } else if site.is_queued_behind_backlog && is_progressing {
        at_writer("the consumers are working through a backlog".to_owned())
    } else {
        find_blockage(site, writer)
    };

    // The owner of a backlog knows best when it will have drained.
    let eta_seconds = match (writer.drain_seconds.get(&blockage.node), site.eta) {
        (Some(&seconds), _) => Some(seconds),
        (None, Some(eta)) if is_progressing => Some(eta.as_secs()),
        (None, None) if is_progressing => writer.drain_seconds.get(&site.origin).copied(),
        (None, _) => None,
    };
    let state = if is_progressing || is_recovering || eta_seconds.is_some() {
        SiteWatermarkStatus::Behind
    } else {
        SiteWatermarkStatus::Stalled
    };

    // A report or a trend outlasts a new outage by a minute or two.
    let is_at_writer = blockage.node == writer.node;
    let eta_seconds = eta_seconds.filter(|_| site.is_advancing || is_at_writer);

    let catch_up_limit = match writer.catch_up_limits.get(&site.database) {
        Some(&limit) if limit == CatchUpLimit::CacheFull || is_at_writer || !site.keeps_own_pace => {
            Some(limit)
        }
        Some(_) => Some(CatchUpLimit::NoFeedback),
        None => None,
    };

    WatermarkView {
        eta_seconds,
        catch_up_limit,
        delayed_by: is_recovering.then_some(WriterDelay::Recovery),
        ..delayed_view(site, state, blockage)
    }
}

/// The nearest node that holds back the watermark of `site`.
fn find_blockage(site: &SiteFacts, writer: &WriterFacts) -> WatermarkBlockage {
    if let Some(blockage) = &site.late_feed {
        return blockage.clone();
    }

    if site.origin != writer.node && writer.replaying_agents.contains(&site.origin) {
        let reason = format!("{} has not finished the replay that {} requested", site.origin, writer.node);
        return WatermarkBlockage::at(&site.origin, reason);
    }
    WatermarkBlockage::at(&writer.node, format!("its metrics are queued or set aside at {}", writer.node))
}

fn plain_view(site: &SiteFacts, state: SiteWatermarkStatus) -> WatermarkView {
    WatermarkView {
        origin: site.origin.clone(),
        database: site.database.clone(),
        until_ms: site.watermark,
        writers: site.writers,
        covers_all_writers: site.covers_all_writers,
        state,
        ..WatermarkView::default()
    }
}

fn delayed_view(site: &SiteFacts, state: SiteWatermarkStatus, blockage: WatermarkBlockage) -> WatermarkView {
    WatermarkView {
        waits_for: Some(blockage.reason),
        blocked_at: Some(blockage.node),
        blocked_link: blockage.link,
        ..plain_view(site, state)
    }
}

#[cfg(test)]
mod tests {
    use SiteWatermarkStatus::{Behind, Stalled};

    use super::*;

    const TEN_MINUTES: Duration = Duration::from_secs(600);

    fn consumer() -> WriterFacts {
        WriterFacts { node: "c".to_owned(), ..WriterFacts::default() }
    }

    fn silent_site() -> SiteFacts {
        SiteFacts {
            origin: "sa".to_owned(),
            database: "g".to_owned(),
            lag: Some(TEN_MINUTES),
            has_stall_timer_expired: true,
            late_feed: Some(WatermarkBlockage::at("sa", "no watermark".to_owned())),
            ..SiteFacts::default()
        }
    }

    #[test]
    fn only_a_shrinking_backlog_at_the_blocking_node_ends_a_stall() {
        for (draining_node, expected) in [("sa", (Behind, Some(600))), ("us", (Stalled, None))] {
            let writer = WriterFacts {
                drain_seconds: [(draining_node.to_owned(), 600)].into(),
                ..consumer()
            };

            let view = rate_site(&SiteFacts { is_advancing: true, ..silent_site() }, &writer);
            assert_eq!((view.state, view.eta_seconds), expected);
        }
    }

    #[test]
    fn a_new_outage_ends_the_eta_of_a_catch_up() {
        let site = SiteFacts {
            has_stall_timer_expired: false,
            eta: Some(TEN_MINUTES),
            ..silent_site()
        };
        let writer = WriterFacts { drain_seconds: [("sa".to_owned(), 600)].into(), ..consumer() };

        for writer in [consumer(), writer] {
            let view = rate_site(&site, &writer);
            assert_eq!((view.state, view.eta_seconds), (Behind, None));
        }
    }

    #[test]
    fn the_pace_of_the_writer_does_not_explain_a_site_that_cannot_follow_it() {
        let writer = WriterFacts {
            catch_up_limits: [("g".to_owned(), CatchUpLimit::Cache)].into(),
            ..consumer()
        };

        let limits = [false, true].map(|keeps_own_pace| {
            rate_site(&SiteFacts { keeps_own_pace, ..silent_site() }, &writer).catch_up_limit
        });
        assert_eq!(limits, [Some(CatchUpLimit::Cache), Some(CatchUpLimit::NoFeedback)]);
    }

    #[test]
    fn an_outage_of_the_writer_excuses_only_a_site_that_had_not_stalled() {
        for (has_stall_timer_expired, state, node) in [(false, Behind, "c"), (true, Stalled, "sa")] {
            let site = SiteFacts {
                has_stall_timer_expired,
                is_hidden_by_writer_outage: true,
                ..silent_site()
            };

            let view = rate_site(&site, &consumer());
            assert_eq!((view.state, view.blocked_at.as_deref()), (state, Some(node)));
        }
    }

    #[test]
    fn set_aside_batches_stall_a_site_only_if_most_of_its_metrics_are_rejected() {
        let site = SiteFacts {
            lag: Some(Duration::ZERO),
            set_aside: Some(("c".to_owned(), TEN_MINUTES)),
            ..silent_site()
        };
        let rejecting_writer = WriterFacts {
            rejected_sites: [("sa".to_owned(), "g".to_owned())].into(),
            ..consumer()
        };

        assert_eq!(
            [consumer(), rejecting_writer].map(|writer| rate_site(&site, &writer).state),
            [Behind, Stalled]
        );
    }

    #[test]
    fn a_writer_that_waits_for_a_replay_is_not_blamed() {
        let site = SiteFacts { late_feed: None, ..silent_site() };
        let waiting_writer = WriterFacts { replaying_agents: ["sa".to_owned()].into(), ..consumer() };

        let blamed = [consumer(), waiting_writer].map(|writer| rate_site(&site, &writer).blocked_at.unwrap());
        assert_eq!(blamed, ["c", "sa"]);
    }
}
