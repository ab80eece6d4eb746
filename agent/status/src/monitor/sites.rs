//! Adds what the rest of the node knows to the snapshots of the watermarks, and rates each site.

use std::collections::{HashMap, HashSet};

use delivery::{Arrivals, LATE_THRESHOLD, NodeEgressRoute, OriginOutlooks, OutletNextHop, WatermarkSnapshot};
use forwarder::pace::CatchUpLimit;
use forwarder::{ClockReading, LinkState, WallTime};
use spool::SpoolReport;

use super::NodeMonitor;
use crate::next_hop::NextHopKind;
use crate::peers::PeerMonitor;
use crate::silence::LocalOutages;
use crate::site_backlog::{BacklogInputs, SiteBacklog, SiteBacklogView};
use crate::sites::{ReplayActivity, SavedSiteHistory, SiteMonitor, WatermarkView, WriterFacts};
use crate::{NodeKind, SpoolForecastView, health};

impl NodeMonitor {
    /// Continues from the `history` that the previous process has saved.
    pub fn restore_site_history(&self, history: SavedSiteHistory) {
        let mut state = self.lock_state();
        state.peers = PeerMonitor::from_saved(history.peers.clone());
        state.sites = SiteMonitor::from_saved(history);
    }

    /// The gaps, stall timers and silences to keep across a restart.
    pub fn site_history(&self) -> SavedSiteHistory {
        let now = self.0.clock.read();
        let origin_clocks = self.watermark_snapshot(now).origin_clocks;

        let state = self.lock_state();
        let mut history = state.sites.to_saved();
        history.origin_clocks = origin_clocks;
        history.kind = Some(self.components().node.kind);
        history.peers = state.peers.to_saved(now);
        history
    }

    /// Records the result of a watermark update.
    pub fn on_watermarks_updated(&self, arrivals: &Arrivals, is_drain_announced: bool) {
        let now = self.0.clock.read();
        let snapshot = self.watermark_snapshot(now);
        let outages = self.local_outages();
        let replays = ReplayActivity {
            is_advancing: self.0.delivery.is_replay_advancing(),
            is_cache_full: self.0.delivery.is_any_cache_full(),
        };

        let mut state = self.lock_state();
        state.sites.update(&snapshot, arrivals, &outages, replays, now);
        state.is_drain_announced = is_drain_announced;
    }

    /// The metrics of each origin that have yet to pass `outlet`, for its next watermark.
    pub fn outlooks(&self, outlet: &NodeEgressRoute) -> OriginOutlooks {
        let now = self.0.clock.read();
        let watermarks = &self.watermark_snapshot(now);

        let state = self.lock_state();
        let Some(spool) = &state.latest_report else {
            return OriginOutlooks::new();
        };
        BacklogInputs { watermarks, spool, forecast: &state.forecast, now: now.wall }.outlooks(&[outlet])
    }

    /// The backlog of each site for which this node has the whole figure, and the node's own backlog in its spool.
    pub(super) fn site_backlogs(
        &self,
        watermarks: &WatermarkSnapshot,
        spool: &SpoolReport,
        now: WallTime,
    ) -> (Vec<SiteBacklogView>, Option<SiteBacklog>) {
        let modes = self.0.delivery.acks().modes;
        let mut outlets: Vec<_> = watermarks.plan.outlets.iter().collect();
        outlets.retain(|outlet| match &outlet.destination {
            OutletNextHop::Database(database) => !self.is_copy(database),
            OutletNextHop::Node | OutletNextHop::Broker { .. } => true,
        });

        let forecast = &self.lock_state().forecast;
        let inputs = BacklogInputs { watermarks, spool, forecast, now };
        (inputs.site_backlogs(&outlets, &modes), inputs.spool_backlog(&outlets))
    }

    pub(super) fn watermark_snapshot(&self, now: ClockReading) -> WatermarkSnapshot {
        self.0
            .delivery
            .watermarks(&self.0.peers.clocks().offsets(now), now.wall)
    }

    /// The parts of the mesh that this node cannot observe.
    pub(super) fn local_outages(&self) -> LocalOutages {
        let components = self.components();

        // A consumer's metrics bypass its spool.
        let is_rejecting = self.is_rejecting_producers() && components.node.kind == NodeKind::Agent;
        let mut outages = LocalOutages { is_rejecting, ..LocalOutages::default() };
        let restarts = self.0.delivery.replays().restarts;
        for link in &components.links {
            let name = link.watch.name();
            let is_losing = restarts
                .iter()
                .any(|restart| restart.is_ongoing && restart.is_on(name));
            if is_losing || self.0.delivery.is_carbon_silent(name) {
                let databases = link.next_hops.iter().filter_map(|next_hop| next_hop.database.clone());
                outages.databases.extend(databases);
            }

            let state = link.watch.status().state;
            if state == LinkState::Up {
                continue;
            }

            // An unreachable agent is not a local outage, because it may be the site that has failed.
            for next_hop in &link.next_hops {
                if let Some(database) = &next_hop.database {
                    outages.databases.insert(database.clone());
                } else if next_hop.kind == NextHopKind::Broker || state == LinkState::Paused {
                    outages.sources.insert(next_hop.name.clone());
                }
            }
        }
        outages
    }

    /// The watermark and the state of each site whose metrics this node writes.
    pub(super) fn rate_sites(
        &self,
        snapshot: &WatermarkSnapshot,
        spool: &SpoolReport,
        now: ClockReading,
    ) -> Vec<WatermarkView> {
        let mut writer = WriterFacts {
            node: self.components().node.name.clone(),
            drain_seconds: self.drain_seconds_by_node(spool, now),
            rejected_sites: HashSet::new(),
            replaying_agents: self.replaying_agents(),
            catch_up_limits: self.catch_up_limits(),
        };
        for site in &snapshot.sites {
            if self.is_site_rejected(&site.origin, &site.database) {
                writer
                    .rejected_sites
                    .insert((site.origin.clone(), site.database.clone()));
            }
        }

        let outages = self.local_outages();
        let mut views = self.lock_state().sites.rate(snapshot, &outages, &writer, now);
        for view in &mut views {
            view.is_copy = self.is_copy(&view.database);
        }
        views
    }

    /// Whether this node writes only a best-effort copy to `database`.
    fn is_copy(&self, database: &str) -> bool {
        let components = self.components();
        let next_hops = components.links.iter().flat_map(|link| &link.next_hops);
        let mut writers = next_hops
            .filter(|next_hop| next_hop.database.as_deref() == Some(database))
            .peekable();
        writers.peek().is_some() && writers.all(|next_hop| next_hop.is_copy)
    }

    /// The time until the backlog has drained, for this node and for the peers with a recent health report.
    fn drain_seconds_by_node(&self, spool: &SpoolReport, now: ClockReading) -> HashMap<String, u64> {
        let mut drain_seconds = HashMap::new();
        let reports = self.lock_state().peers.health_reports(now.steady());
        for report in reports {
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
        for replay in self.0.delivery.replays().replays {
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
