//! Adds what the rest of the node knows to the evidence from the watermarks, and rates each site.

use std::collections::{HashMap, HashSet};

use forwarder::ClockReading;
use forwarder::catch_up::CatchUpLimit;
use pipeline::delivery::watermark::{LATE_THRESHOLD, WatermarkView, WriterEvidence, rate_site};
use spool::SpoolReport;

use super::NodeMonitor;
use crate::{SpoolForecastView, health};

impl NodeMonitor {
    /// The watermark and the state of each site whose metrics this node writes.
    pub(super) fn rate_sites(&self, spool: &SpoolReport, now: ClockReading) -> Vec<WatermarkView> {
        self.0.delivery.watermarks.adjust_for_clock_steps(now);
        let sites = self.0.delivery.watermarks.site_evidence(now.wall);

        let mut writer = WriterEvidence {
            node: self.components().node.name.clone(),
            drain_seconds: self.drain_seconds_by_node(spool, now),
            rejected_sites: HashSet::new(),
            replaying_agents: self.replaying_agents(),
            catch_up_limits: self.catch_up_limits(),
        };
        for site in &sites {
            if self.is_site_rejected(&site.origin, &site.database) {
                writer
                    .rejected_sites
                    .insert((site.origin.clone(), site.database.clone()));
            }
        }

        sites.iter().map(|site| rate_site(site, &writer)).collect()
    }

    /// The time until the backlog has drained, for this node and for the peers with a recent health report.
    fn drain_seconds_by_node(&self, spool: &SpoolReport, now: ClockReading) -> HashMap<String, u64> {
        let mut drain_seconds = HashMap::new();
        for report in self.peer_health_reports(now) {
            let is_recent = now.wall.since(report.now_ms) < LATE_THRESHOLD;
            if is_recent && let Some(seconds) = report.drain_seconds {
                drain_seconds.insert(report.name, seconds);
            }
        }

        let forecast = SpoolForecastView::new(&self.lock_state().forecast, spool, now);
        let links = self.link_views(now.wall);
        if let Some(seconds) = health::longest_drain_seconds(spool, &forecast, &links, now.wall) {
            drain_seconds.insert(self.components().node.name.clone(), seconds);
        }
        drain_seconds
    }

    /// The limit on a catch-up, for each database that this node protects.
    fn catch_up_limits(&self) -> HashMap<String, CatchUpLimit> {
        let mut limits = HashMap::new();
        for link in &self.components().links {
            if let Some(database) = link.next_hops.iter().find_map(|next_hop| next_hop.database.clone())
                && let Some(limit) = link.watch.catch_up_pacer().status().limit
            {
                limits.insert(database, limit);
            }
        }
        limits
    }

    /// The agents that have yet to finish an automatic replay.
    fn replaying_agents(&self) -> HashSet<String> {
        let mut agents = HashSet::new();
        for replay in self.0.delivery.replays.state().replays {
            for source in replay.sources {
                if replay.link.is_some() && source.state.is_pending() {
                    agents.insert(source.agent);
                }
            }
        }
        agents
    }

    /// Whether `database` rejects most of the new metrics from `origin`.
    fn is_site_rejected(&self, origin: &str, database: &str) -> bool {
        self.components().links.iter().any(|link| {
            let writes_to_database = link
                .next_hops
                .iter()
                .any(|next_hop| next_hop.database.as_deref() == Some(database));
            writes_to_database && link.watch.is_site_rejected(origin)
        })
    }
}
