//! Each node adds what waits in its own spool to the outlooks that its feeds report, and passes the sums on. The node
//! that writes to the database knows the whole backlog. A site knows it too if its consumers acknowledge end to end.

use std::collections::{BTreeMap, BTreeSet};

use delivery::{
    BacklogOutlook, FeedSnapshot, NodeEgressRoute, OriginOutlooks, OutletNextHop, WatermarkSnapshot,
};
use forwarder::WallTime;
use spool::{LinkMode, SpoolLinkReport, SpoolReport};

use super::{SiteBacklog, SiteBacklogView};
use crate::forecast::SpoolForecast;

/// The inputs from which a node computes site backlogs: its feeds, its spool and its rates.
pub(crate) struct BacklogInputs<'a> {
    pub(crate) watermarks: &'a WatermarkSnapshot,
    pub(crate) spool: &'a SpoolReport,
    pub(crate) forecast: &'a SpoolForecast,
    pub(crate) now: WallTime,
}

impl BacklogInputs<'_> {
    /// The backlogs that this node knows in full. `outlets` must omit the best-effort copies.
    pub(crate) fn site_backlogs(
        &self,
        outlets: &[&NodeEgressRoute],
        modes: &BTreeMap<String, LinkMode>,
    ) -> Vec<SiteBacklogView> {
        let mut views = Vec::new();
        if self.keeps_metrics_until_written(outlets, modes)
            && let Some(backlog) = self.spool_backlog(outlets)
        {
            let origin = self.watermarks.plan.node.clone();
            views.push(SiteBacklogView { origin, backlog, ..SiteBacklogView::default() });
        }

        let mut outlets_by_database = BTreeMap::<_, Vec<_>>::new();
        for &outlet in outlets {
            if let OutletNextHop::Database(database) = &outlet.destination {
                outlets_by_database.entry(database).or_default().push(outlet);
            }
        }

        for (database, outlets) in outlets_by_database {
            let mut links_by_origin = BTreeMap::<_, BTreeSet<_>>::new();
            for feed in self.feeds(&outlets) {
                for origin in &feed.config.origins {
                    links_by_origin
                        .entry(origin)
                        .or_default()
                        .insert(feed.config.backlog.as_str());
                }
            }

            for (origin, outlook) in self.outlooks(&outlets) {
                let links = links_by_origin.remove(&origin).unwrap_or_default();
                views.push(SiteBacklogView {
                    origin,
                    database: Some(database.clone()),
                    route: Vec::from_iter(links).join(", "),
                    backlog: SiteBacklog::from_outlook(outlook),
                });
            }
        }
        views
    }

    /// The waiting lines of `outlets`, including the unacknowledged ones. `None` if the node relays other sites.
    pub(crate) fn spool_backlog(&self, outlets: &[&NodeEgressRoute]) -> Option<SiteBacklog> {
        if !self.watermarks.plan.is_origin || !self.watermarks.feeds.is_empty() {
            return None;
        }

        let outlook = self.total_outlook(outlets, |link| BacklogOutlook {
            waiting_metrics: link.waiting_lines(),
            oldest_seconds: link.waiting_since_ms.map_or(0, |time| self.now.since(time).as_secs()),
            ..self.forecast.outlook(self.spool, link, self.now)
        });
        Some(SiteBacklog::from_outlook(outlook))
    }

    /// The metrics of each origin that have yet to pass `outlets`, which lead to the same place.
    pub(crate) fn outlooks(&self, outlets: &[&NodeEgressRoute]) -> OriginOutlooks {
        let plan = &self.watermarks.plan;
        let local = self.total_outlook(outlets, |link| self.forecast.outlook(self.spool, link, self.now));

        let mut outlooks = OriginOutlooks::new();
        for (origin, &outlook) in self.feeds(outlets).flat_map(|feed| &feed.outlooks) {
            let total = outlooks.entry(origin.clone()).or_default();
            *total = total.plus(outlook);
        }

        // The traffic that does not come from other sites is this node's own.
        outlooks.remove(&plan.node);
        if plan.is_origin && self.links(outlets).next().is_some() {
            let relayed_rate = outlooks
                .values()
                .map(|outlook| outlook.metrics_per_minute)
                .fold(0, u64::saturating_add);
            let own_outlook = BacklogOutlook {
                metrics_per_minute: local.metrics_per_minute.saturating_sub(relayed_rate),
                is_warming_up: local.is_warming_up,
                ..BacklogOutlook::default()
            };
            outlooks.insert(plan.node.clone(), own_outlook);
        }

        let shares = self.split_by_origin(local.waiting_metrics, outlets, &outlooks);
        for ((origin, outlook), queued_lines) in outlooks.iter_mut().zip(shares) {
            outlook.is_upstream = outlook.is_estimated || outlook.waiting_metrics > queued_lines;
            outlook.waiting_metrics = outlook.waiting_metrics.saturating_add(queued_lines);
            outlook.relay_metrics = if *origin == plan.node { 0 } else { queued_lines };
            if queued_lines > 0 {
                outlook.oldest_seconds = outlook.oldest_seconds.max(local.oldest_seconds);
            }

            // If this node is cut off, the site's metrics pile up here.
            if !outlook.is_estimated {
                outlook.full_seconds = local.full_seconds;
                outlook.is_minimum = local.is_minimum;
                outlook.limit = local.limit;
            }
        }
        outlooks
    }

    /// Splits the `lines` that are queued for `outlets` among the origins of `outlooks`, in their order.
    ///
    /// The spool counts a batch as this node's own once a rule or a ring has changed it. Such lines go to the origins
    /// that have fewer lines here than their rates suggest.
    fn split_by_origin(
        &self,
        lines: u64,
        outlets: &[&NodeEgressRoute],
        outlooks: &OriginOutlooks,
    ) -> Vec<u64> {
        // A site that is not heard adds nothing, but an idle one may have sent a burst.
        let weight = |outlook: &BacklogOutlook| {
            if outlook.is_estimated {
                1.0
            } else {
                outlook.metrics_per_minute.max(1) as f64
            }
        };
        let total_weight: f64 = outlooks.values().map(weight).sum();

        let mut unknown_lines = lines;
        let mut shares = Vec::new();
        let mut shortfalls = Vec::new();
        for (origin, outlook) in outlooks {
            let counts = self
                .links(outlets)
                .filter_map(|link| link.queued_lines_by_origin.get(origin));
            let known_lines = if *origin == self.watermarks.plan.node {
                0
            } else {
                unknown_lines.min(counts.map(|lines| lines.max(&0).unsigned_abs()).sum())
            };

            unknown_lines -= known_lines;
            shares.push(known_lines);
            shortfalls.push((lines as f64 * weight(outlook) / total_weight - known_lines as f64).max(0.0));
        }

        let total_shortfall: f64 = shortfalls.iter().sum();
        if total_shortfall > 0.0 {
            for (share, shortfall) in shares.iter_mut().zip(shortfalls) {
                *share += round_to_count(unknown_lines as f64 * shortfall / total_shortfall);
            }
        }
        shares
    }

    /// Adds up the outlooks of the links of `outlets`. They may split the node's metrics, or each get a copy.
    fn total_outlook(
        &self,
        outlets: &[&NodeEgressRoute],
        outlook_of: impl Fn(&SpoolLinkReport) -> BacklogOutlook,
    ) -> BacklogOutlook {
        let mut total = BacklogOutlook::default();
        let mut backlogs = Vec::new();
        let mut rates = Vec::new();
        for link in &self.spool.links {
            if let Some(&outlet) = outlets.iter().find(|outlet| outlet.name == link.name) {
                let outlook = outlook_of(link);
                total = total.plus(outlook);
                backlogs.push((outlet, outlook.waiting_metrics));
                rates.push((outlet, outlook.metrics_per_minute));
            }
        }

        BacklogOutlook {
            waiting_metrics: NodeEgressRoute::count_each_metric_once(&backlogs),
            metrics_per_minute: NodeEgressRoute::count_each_metric_once(&rates),
            ..total
        }
    }

    /// Whether a broker is on the way, but no metric leaves the spool before it is in a database.
    fn keeps_metrics_until_written(
        &self,
        outlets: &[&NodeEgressRoute],
        modes: &BTreeMap<String, LinkMode>,
    ) -> bool {
        let has_acks = |outlet: &&NodeEgressRoute| modes.get(&outlet.name) == Some(&LinkMode::EndToEnd);
        let is_direct = |outlet: &&NodeEgressRoute| matches!(outlet.destination, OutletNextHop::Database(_));
        self.watermarks.plan.has_stateless_readers
            && outlets.iter().any(has_acks)
            && outlets.iter().all(|outlet| has_acks(outlet) || is_direct(outlet))
    }

    /// The feeds whose metrics leave through `outlets`.
    fn feeds(&self, outlets: &[&NodeEgressRoute]) -> impl Iterator<Item = &FeedSnapshot> {
        let feeds = self.watermarks.feeds.iter().map(AsRef::as_ref);
        feeds.filter(|feed: &&FeedSnapshot| outlets.iter().any(|outlet| outlet.queue == feed.config.queue))
    }

    fn links(&self, outlets: &[&NodeEgressRoute]) -> impl Iterator<Item = &SpoolLinkReport> {
        self.spool
            .links
            .iter()
            .filter(|link| outlets.iter().any(|outlet| outlet.name == link.name))
    }
}

#[expect(clippy::cast_possible_truncation, reason = "the cast saturates")]
fn round_to_count(value: f64) -> u64 {
    value.round() as u64
}
