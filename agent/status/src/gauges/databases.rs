//! Gauges for what has reached the databases: watermarks, site backlogs, unverified ranges and carbon's drop counters.

use delivery::{CarbonDropStatus, ContactBreakCause, RestartRecoveryState};
use metrics::{MetricRegistry, MetricsError};

use super::{NodeGauges, unix_seconds};
use crate::site_backlog::SiteBacklogView;
use crate::sites::SiteWatermarkStatus;

impl NodeGauges<'_> {
    pub(super) fn register_watermark_metrics(&self, registry: &MetricRegistry) -> Result<(), MetricsError> {
        let labels = ["mesh", "origin", "database"];

        let help = "Watermark: every metric that the origin accepted before this time, and that this node \
                    must write, is in the database or recorded as lost; 0 if unknown.";
        let watermarks =
            registry.register_gauge_vec("packetboat_complete_until_timestamp_seconds", help, &labels)?;

        let help = "Number of nodes that write the origin's metrics to the database. Their earliest \
                    watermark applies.";
        let writers = registry.register_gauge_vec("packetboat_complete_writers", help, &labels)?;

        let help = "Number of those nodes whose watermark is needed: 1 if they all read one broker queue \
                    and store nothing.";
        let needed_writers =
            registry.register_gauge_vec("packetboat_complete_writers_needed", help, &labels)?;

        let help = "Always 1. `state` rates the origin's watermark: current, behind, stalled, unverified or \
                    unknown. `blocked_at` is the nearest node that blocks it, and `blocked_link` is that \
                    node's silent link.";
        let states = registry.register_gauge_vec(
            "packetboat_site_state",
            help,
            &[&labels[..], &["state", "blocked_at", "blocked_link"]].concat(),
        )?;

        let help =
            "Estimated time until the origin has caught up; 0 if it is current, +Inf without an estimate.";
        let etas = registry.register_gauge_vec("packetboat_site_catch_up_seconds", help, &labels)?;

        for site in &self.status.watermarks {
            let values = [&*self.status.mesh, &site.origin, &site.database];
            watermarks
                .with_label_values(&values)
                .set(site.until_ms.map_or(0.0, unix_seconds));

            let needed_count = if site.covers_all_writers { 1 } else { site.writers };
            writers.with_label_values(&values).set(site.writers as f64);
            needed_writers.with_label_values(&values).set(needed_count as f64);

            let state_values = [
                site.state.into(),
                site.blocked_at.as_deref().unwrap_or_default(),
                site.blocked_link.as_deref().unwrap_or_default(),
            ];
            states.with_label_values(&[values, state_values].concat()).set(1.0);

            let eta_seconds = match site.eta_seconds {
                Some(seconds) => seconds as f64,
                None if site.state == SiteWatermarkStatus::Current => 0.0,
                None => f64::INFINITY,
            };
            etas.with_label_values(&values).set(eta_seconds);
        }
        Ok(())
    }

    pub(super) fn register_site_backlog_metrics(
        &self,
        registry: &MetricRegistry,
    ) -> Result<(), MetricsError> {
        let labels = ["mesh", "origin", "database", "route", "source"];

        let help = "Metrics that the origin has accepted and that are not yet in the database, without replays. \
                    `source` is measured or estimated. `database` is empty in the origin's own figure.";
        let counts = registry.register_gauge_vec("packetboat_site_backlog_metrics", help, &labels)?;

        let help = "Time since the origin accepted the oldest of those metrics; 0 if there is none.";
        let ages = registry.register_gauge_vec("packetboat_site_backlog_age_seconds", help, &labels)?;

        for SiteBacklogView { origin, database, route, backlog } in &self.status.site_backlogs {
            let database = database.as_deref().unwrap_or_default();
            let values = [&*self.status.mesh, origin, database, route, backlog.source.into()];
            counts.with_label_values(&values).set(backlog.metrics as f64);
            ages.with_label_values(&values).set(backlog.oldest_seconds as f64);
        }
        Ok(())
    }

    pub(super) fn register_unverified_metrics(&self, registry: &MetricRegistry) -> Result<(), MetricsError> {
        let help =
            "When this node last detected a time range in which metrics from the origin may be missing.";
        let detection_times = registry.register_gauge_vec(
            "packetboat_unverified_timestamp_seconds",
            help,
            &["mesh", "origin", "reason"],
        )?;

        // Go from oldest to newest, so that each series ends up with its latest time.
        for range in self.status.unverified.iter().rev() {
            let values = [&*self.status.mesh, &range.node, range.reason.into()];
            detection_times
                .with_label_values(&values)
                .set(unix_seconds(range.detected_ms));
        }
        for restart in self.status.database_restarts.iter().rev() {
            if restart.state == RestartRecoveryState::Unverified && restart.expects_replay {
                let values = [&*self.status.mesh, &self.status.name, "database_restart"];
                let detected_at = restart.ended_ms.unwrap_or(restart.last_ms);
                detection_times
                    .with_label_values(&values)
                    .set(unix_seconds(detected_at));
            }
        }

        let help = "1 if several agents are sending under the name of the origin.";
        let duplicates =
            registry.register_gauge_vec("packetboat_duplicate_agent", help, &["mesh", "origin"])?;
        for name in &self.status.duplicate_agents {
            duplicates.with_label_values(&[&*self.status.mesh, name]).set(1.0);
        }
        Ok(())
    }

    pub(super) fn register_carbon_metrics(&self, registry: &MetricRegistry) -> Result<(), MetricsError> {
        let help = "The time from which to replay, if this counter shows that carbon has dropped metrics in \
                    the last hour.";
        let labels = ["mesh", "address", "counter", "remedy"];
        let dropped_since = registry.register_gauge_vec(
            "packetboat_carbon_dropped_since_timestamp_seconds",
            help,
            &labels,
        )?;
        let help = "1 if carbon's counters are not arriving through this graphite-web.";
        let counters_missing =
            registry.register_gauge_vec("packetboat_carbon_counters_missing", help, &["mesh", "address"])?;

        let help = "1 if a carbon of this database has stopped reporting, while a relay or proxy keeps accepting metrics.";
        let silent_databases =
            registry.register_gauge_vec("packetboat_carbon_silent", help, &["mesh", "database"])?;
        for restart in &self.status.database_restarts {
            if !restart.is_ongoing || restart.cause != ContactBreakCause::ReportsStopped {
                continue;
            }

            let links = self.status.links.iter().filter(|link| restart.is_on(&link.name));
            for database in links
                .flat_map(|link| &link.next_hops)
                .filter_map(|next_hop| next_hop.database.as_deref())
            {
                silent_databases
                    .with_label_values(&[&*self.status.mesh, database])
                    .set(1.0);
            }
        }

        for CarbonDropStatus { address, drops, error, .. } in &self.status.carbon {
            counters_missing
                .with_label_values(&[&*self.status.mesh, address])
                .set(error.is_some().into());

            for entry in drops.iter().filter(|entry| !entry.may_be_duplicates) {
                let values = [&*self.status.mesh, address, &entry.counter, &entry.remedy];
                dropped_since
                    .with_label_values(&values)
                    .set(unix_seconds(entry.first_ms));
            }
        }
        Ok(())
    }
}
