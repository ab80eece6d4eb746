//! Computes the one backlog figure of each site: the metrics that it has accepted and that are not yet in the database,
//! without replays. No I/O.
//!
//! Each node adds what waits in its own spool to the outlooks that its feeds report, and passes the sums on. The node
//! that writes to the database has the whole figure. So does a site whose links have end-to-end acknowledgements.

use std::collections::BTreeMap;

use forwarder::WallTime;
use pipeline::delivery::{BacklogOutlook, NodeEgressRoute, OriginOutlooks, OutletNextHop, WatermarkSnapshot};
use serde::{Deserialize, Serialize};
use spool::{LinkMode, SpoolLinkReport, SpoolReport};

use crate::NodeStatus;
use crate::forecast::SpoolForecast;

/// An estimate starts at the last sign of life, which can be this long before the first metric that is missing.
const MAX_AGE_ERROR_SECONDS: u64 = 60;

/// The metrics that a site has accepted and that are not yet in the database.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SiteBacklog {
    /// Their number.
    pub metrics: u64,
    /// The age of the oldest.
    pub oldest_seconds: u64,
    /// The rate at which the site accepts metrics.
    pub metrics_per_second: f64,
    /// How the figures were obtained.
    pub source: BacklogSource,
}

/// How a backlog figure was obtained.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum BacklogSource {
    /// The site is heard, and has counted its backlog.
    Measured,
    /// The figures are extrapolated from the site's last report.
    #[default]
    #[serde(other)]
    Estimated,
}

/// The backlog of one site, in `/status.json`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SiteBacklogView {
    /// The site.
    pub origin: String,
    /// The database that the node writes to. `None` for the node's own figure, which covers all databases.
    pub database: Option<String>,
    /// The figures.
    #[serde(flatten)]
    pub backlog: SiteBacklog,
}

/// The waiting lines of a site's link with the largest backlog. More metrics may be waiting beyond its next hop.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SpoolBacklog {
    metrics: u64,
    oldest_seconds: u64,
}

impl SpoolBacklog {
    /// `None` unless the node's spool has only its own metrics.
    pub(crate) fn from_status(status: &NodeStatus) -> Option<Self> {
        if !status.peers.is_empty() {
            return None;
        }

        let is_copy = |name: &str| status.links.iter().any(|link| link.name == name && link.is_copy());
        let links = status
            .spool
            .links
            .iter()
            .filter(|link| link.is_configured && !is_copy(&link.name));
        let link = links.max_by_key(|link| link.waiting_lines())?;
        Some(Self {
            metrics: link.waiting_lines(),
            oldest_seconds: status.now_ms.since(link.waiting_since_ms?).as_secs(),
        })
    }
}

/// What a node knows about the metrics that are on their way through it.
pub(crate) struct BacklogEvidence<'a> {
    pub(crate) watermarks: &'a WatermarkSnapshot,
    pub(crate) spool: &'a SpoolReport,
    pub(crate) forecast: &'a SpoolForecast,
    pub(crate) now: WallTime,
}

impl SiteBacklog {
    /// Chooses the figure for a site from the `views` of several nodes. The dashboards apply the same rule.
    pub fn combine<'a>(views: impl IntoIterator<Item = &'a SiteBacklogView>) -> Option<Self> {
        // A consumer that is cut off estimates a backlog which the competing consumers have written.
        let rank = |backlog: &Self| (!backlog.is_estimated(), backlog.metrics);

        let mut by_database = BTreeMap::new();
        for view in views {
            let Some(database) = &view.database else {
                return Some(view.backlog);
            };
            let best = by_database.entry(database).or_insert(view.backlog);
            *best = std::cmp::max_by_key(*best, view.backlog, rank);
        }
        by_database.into_values().max_by_key(|backlog| backlog.metrics)
    }

    /// Replaces an estimate with the site's own count, if the oldest missing metric has not left its `spool`.
    pub(crate) fn or_counted_at_site(self, spool: SpoolBacklog) -> Self {
        let has_all_metrics = spool.oldest_seconds
            >= self
                .oldest_seconds
                .saturating_sub(MAX_AGE_ERROR_SECONDS)
                .max(self.oldest_seconds / 2);
        if !self.is_estimated() || !has_all_metrics || spool.metrics == 0 {
            return self;
        }

        let SpoolBacklog { metrics, oldest_seconds } = spool;
        Self {
            metrics,
            oldest_seconds,
            source: BacklogSource::Measured,
            ..self
        }
    }

    /// Whether the figures are extrapolated.
    pub fn is_estimated(&self) -> bool {
        self.source == BacklogSource::Estimated
    }

    fn from_outlook(outlook: BacklogOutlook) -> Self {
        Self {
            metrics: outlook.waiting_metrics,
            oldest_seconds: outlook.oldest_seconds,
            metrics_per_second: outlook.metrics_per_minute as f64 / 60.0,
            source: if outlook.is_estimated {
                BacklogSource::Estimated
            } else {
                BacklogSource::Measured
            },
        }
    }
}

impl BacklogEvidence<'_> {
    /// The backlogs for which this node has the whole figure. `outlets` must omit the best-effort copies.
    pub(crate) fn site_backlogs(
        &self,
        outlets: &[&NodeEgressRoute],
        modes: &BTreeMap<String, LinkMode>,
    ) -> Vec<SiteBacklogView> {
        let mut outlets_by_database = BTreeMap::<_, Vec<_>>::new();
        for &outlet in outlets {
            if let OutletNextHop::Database(database) = &outlet.destination {
                outlets_by_database.entry(database).or_default().push(outlet);
            }
        }

        let mut views = Vec::from_iter(self.own_backlog(outlets, modes));
        for (database, outlets) in outlets_by_database {
            for (origin, outlook) in self.outlooks(&outlets) {
                let backlog = SiteBacklog::from_outlook(outlook);
                views.push(SiteBacklogView { origin, database: Some(database.clone()), backlog });
            }
        }
        views
    }

    /// The metrics of each origin that have yet to pass `outlets`, which lead to the same place.
    pub(crate) fn outlooks(&self, outlets: &[&NodeEgressRoute]) -> OriginOutlooks {
        let links: Vec<_> = outlets.iter().filter_map(|outlet| self.link(outlet)).collect();
        let mut outlooks = self.inbound_outlooks(outlets);

        // What is left of the local backlog after the shares of the other origins belongs to this node.
        let mut own_outlook = self.local_outlook(&links);
        for (origin, outlook) in &mut outlooks {
            let counts = links
                .iter()
                .filter_map(|link| link.queued_lines_by_origin.get(origin));
            let queued_lines = counts.map(|lines| lines.max(&0).unsigned_abs()).sum();
            outlook.is_upstream = outlook.is_estimated || outlook.waiting_metrics > queued_lines;
            outlook.waiting_metrics = outlook.waiting_metrics.saturating_add(queued_lines);
            if queued_lines > 0 {
                outlook.oldest_seconds = outlook.oldest_seconds.max(own_outlook.oldest_seconds);
            }

            own_outlook.waiting_metrics = own_outlook.waiting_metrics.saturating_sub(queued_lines);
            own_outlook.metrics_per_minute = own_outlook
                .metrics_per_minute
                .saturating_sub(outlook.metrics_per_minute);

            // If this node is cut off, the site's metrics pile up here.
            if !outlook.is_estimated {
                outlook.full_seconds = own_outlook.full_seconds;
                outlook.limit = own_outlook.limit;
            }
        }

        if own_outlook.waiting_metrics == 0 {
            own_outlook.oldest_seconds = 0;
        }
        if self.watermarks.plan.is_origin && !links.is_empty() {
            outlooks.insert(self.watermarks.plan.node.clone(), own_outlook);
        }
        outlooks
    }

    /// The metrics of each origin that have yet to reach this node.
    fn inbound_outlooks(&self, outlets: &[&NodeEgressRoute]) -> OriginOutlooks {
        let mut outlooks = OriginOutlooks::new();
        for feed in &self.watermarks.feeds {
            if !outlets.iter().any(|outlet| outlet.queue == feed.config.queue) {
                continue;
            }

            // Each hub in a failover list reports the same backlog of a site, so a sum would count it twice.
            for (origin, &outlook) in &feed.outlooks {
                // The estimate for a failed hub is void if the site's metrics arrive through another hub.
                let is_heard = self.watermarks.heard_agents.contains(origin);
                let rank =
                    |outlook: &BacklogOutlook| (is_heard && !outlook.is_estimated, outlook.waiting_metrics);

                let best = outlooks.entry(origin.clone()).or_insert(outlook);
                *best = std::cmp::max_by_key(*best, outlook, rank);
            }
        }

        outlooks.remove(&self.watermarks.plan.node);
        outlooks
    }

    /// The joint outlook of `links`, such as the shards of a ring.
    fn local_outlook(&self, links: &[&SpoolLinkReport]) -> BacklogOutlook {
        let mut total = BacklogOutlook::default();
        for link in links {
            let outlook = self.forecast.outlook(self.spool, link, self.now);
            let earliest = std::cmp::min_by_key(total, outlook, |it| it.full_seconds.unwrap_or(u64::MAX));
            total = BacklogOutlook {
                full_seconds: earliest.full_seconds,
                limit: earliest.limit,
                waiting_metrics: total.waiting_metrics + outlook.waiting_metrics,
                oldest_seconds: total.oldest_seconds.max(outlook.oldest_seconds),
                metrics_per_minute: total.metrics_per_minute + outlook.metrics_per_minute,
                ..outlook
            };
        }
        total
    }

    /// The figure of a site that relays nothing, and keeps each metric until it is in a database.
    fn own_backlog(
        &self,
        outlets: &[&NodeEgressRoute],
        modes: &BTreeMap<String, LinkMode>,
    ) -> Option<SiteBacklogView> {
        let has_acks = |outlet: &&NodeEgressRoute| modes.get(&outlet.name) == Some(&LinkMode::EndToEnd);
        let is_direct = |outlet: &&NodeEgressRoute| matches!(outlet.destination, OutletNextHop::Database(_));
        let knows_whole_backlog = self.watermarks.feeds.is_empty()
            && outlets.iter().any(has_acks)
            && outlets.iter().all(|outlet| has_acks(outlet) || is_direct(outlet));
        if !knows_whole_backlog {
            return None;
        }

        let links = outlets.iter().filter_map(|outlet| self.link(outlet));
        let link = links.max_by_key(|link| link.waiting_lines())?;
        let outlook = BacklogOutlook {
            waiting_metrics: link.waiting_lines(),
            oldest_seconds: link.waiting_since_ms.map_or(0, |time| self.now.since(time).as_secs()),
            ..self.forecast.outlook(self.spool, link, self.now)
        };

        Some(SiteBacklogView {
            origin: self.watermarks.plan.node.clone(),
            database: None,
            backlog: SiteBacklog::from_outlook(outlook),
        })
    }

    fn link(&self, outlet: &NodeEgressRoute) -> Option<&SpoolLinkReport> {
        self.spool.links.iter().find(|link| link.name == outlet.name)
    }
}

#[cfg(test)]
mod tests {
    use forwarder::{BatchOrigin, ClockOffset, TimeRange};
    use pipeline::delivery::{HUB_TOPOLOGY, WatermarkTestNode};
    use spool::BatchTotals;

    use super::*;

    fn at(second: i64) -> WallTime {
        WallTime(1_800_000_000_000 + 1000 * second)
    }

    /// The site `us`, which accepts 100 metrics per second, its two hubs, and the writer `eu`.
    struct HubMesh {
        us: WatermarkTestNode,
        hubs: [WatermarkTestNode; 2],
        eu: WatermarkTestNode,
    }

    impl HubMesh {
        /// At second 0, `us` has reported 7 waiting metrics through both hubs. The first hub has 30 more of them.
        fn start() -> Self {
            let [mut us, h1, h2, eu] =
                ["us", "h1", "h2", "eu"].map(|name| WatermarkTestNode::new(HUB_TOPOLOGY, name));
            let outlook = BacklogOutlook {
                waiting_metrics: 7,
                metrics_per_minute: 6000,
                ..BacklogOutlook::default()
            };
            us.outlooks.insert("us".to_owned(), outlook);

            let mut mesh = Self { us, hubs: [h1, h2], eu };
            for (hub, queued_lines) in [(0, 30), (1, 0)] {
                mesh.us.send_watermarks(&mesh.hubs[hub], at(0));
                mesh.relay(hub, queued_lines, 0);
            }
            mesh
        }

        /// Sends the watermark of a hub that has `queued_lines` of `us`.
        fn relay(&mut self, hub: usize, queued_lines: i64, second: i64) {
            let hub = &mut self.hubs[hub];
            hub.outlooks = outlooks(hub, queued_lines, second);
            hub.send_watermarks(&self.eu, at(second));
        }

        fn backlog_of_us(&self, second: i64) -> (u64, bool) {
            let outlook = outlooks(&self.eu, 0, second)["us"];
            (outlook.waiting_metrics, outlook.is_estimated)
        }
    }

    fn outlooks(node: &WatermarkTestNode, queued_lines: i64, second: i64) -> OriginOutlooks {
        let watermarks = &node.snapshot(at(second));
        let outlet = &watermarks.plan.outlets[0];
        let link = SpoolLinkReport {
            name: outlet.name.clone(),
            backlog: BatchTotals { lines: queued_lines, ..BatchTotals::default() },
            queued_lines_by_origin: [("us".to_owned(), queued_lines)].into(),
            ..SpoolLinkReport::default()
        };

        let spool = &SpoolReport { links: vec![link], ..SpoolReport::default() };
        BacklogEvidence {
            watermarks,
            spool,
            forecast: &SpoolForecast::default(),
            now: at(second),
        }
        .outlooks(&[outlet])
    }

    #[test]
    fn what_waits_at_a_hub_belongs_to_its_site() {
        let mesh = HubMesh::start();
        assert_eq!(mesh.backlog_of_us(1), (37, false));
        assert_eq!(outlooks(&mesh.eu, 0, 1)["h1"].waiting_metrics, 0);
        assert_eq!(outlooks(&mesh.eu, 500, 1)["us"].waiting_metrics, 537);
    }

    #[test]
    fn the_hubs_pass_on_their_estimate_for_a_silent_site() {
        let mut mesh = HubMesh::start();
        mesh.relay(0, 0, 300);
        mesh.relay(1, 0, 300);
        assert_eq!(mesh.backlog_of_us(302), (30_207, true));
    }

    #[test]
    fn a_silent_hub_has_a_growing_backlog_unless_the_site_has_failed_over() {
        let mut mesh = HubMesh::start();
        mesh.us.send_watermarks(&mesh.hubs[1], at(300));
        mesh.relay(1, 0, 300);
        assert_eq!(mesh.backlog_of_us(300), (30_037, true));

        let origin = BatchOrigin {
            hops: ["us", "h2"].map(Into::into).into(),
            ..crate::sites::tests::batch_origin("us")
        };
        let accepted_at = TimeRange::from_instant(at(300));
        mesh.eu
            .watermark_tracker
            .on_batch_processed(&origin, accepted_at, ClockOffset(0), at(300));
        assert_eq!(mesh.backlog_of_us(300), (7, false));
    }

    #[test]
    fn a_site_that_still_has_all_missing_metrics_is_asked_instead_of_estimated() {
        let estimate = SiteBacklog {
            metrics: 30_000,
            oldest_seconds: 300,
            ..SiteBacklog::default()
        };
        let shown = |metrics, oldest_seconds| {
            let backlog = estimate.or_counted_at_site(SpoolBacklog { metrics, oldest_seconds });
            (backlog.metrics, backlog.is_estimated())
        };

        assert_eq!(shown(700, 295), (700, false));
        assert_eq!(shown(10_000, 100), (30_000, true), "the rest waits at the broker");
    }

    #[test]
    fn a_measured_figure_beats_an_estimate_only_for_the_same_database() {
        let view = |database: Option<&str>, metrics, source| SiteBacklogView {
            origin: "us".to_owned(),
            database: database.map(str::to_owned),
            backlog: SiteBacklog { metrics, source, ..SiteBacklog::default() },
        };
        let views = [
            view(Some("graphite"), 900, BacklogSource::Estimated),
            view(Some("graphite"), 5, BacklogSource::Measured),
            view(Some("prometheus"), 70, BacklogSource::Estimated),
            view(None, 60, BacklogSource::Measured),
        ];

        let metrics =
            [0, 1, 2, 3, 4].map(|count| SiteBacklog::combine(&views[..count]).map(|backlog| backlog.metrics));
        assert_eq!(metrics, [None, Some(900), Some(5), Some(70), Some(60)]);
    }
}
