//! Computes the one backlog figure of each site: the metrics that it has accepted and that are not yet in the database,
//! without replays. No I/O.
//!
//! `inputs` has what one node can tell. This module combines the figures of several nodes.

mod inputs;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use delivery::BacklogOutlook;
use serde::{Deserialize, Serialize};

pub(crate) use self::inputs::BacklogInputs;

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
    /// The links on which the site's metrics reach the node, by their senders' names for them. Nodes with the same
    /// route share the same metrics.
    pub route: String,
    /// The figures.
    #[serde(flatten)]
    pub backlog: SiteBacklog,
}

impl SiteBacklog {
    /// Combines the `views` that several nodes have of one site. The dashboards apply the same rule.
    pub fn combine<'a>(views: impl IntoIterator<Item = &'a SiteBacklogView>) -> Option<Self> {
        // A consumer that is cut off estimates a backlog which the competing consumers have written.
        let rank = |backlog: &Self| (!backlog.is_estimated(), backlog.metrics);

        let mut databases = BTreeMap::<_, BTreeMap<_, _>>::new();
        for view in views {
            let Some(database) = &view.database else {
                return Some(view.backlog);
            };
            let routes = databases.entry(database).or_default();
            let best = routes.entry(&view.route).or_insert(view.backlog);
            *best = std::cmp::max_by_key(*best, view.backlog, rank);
        }

        let totals = databases
            .into_values()
            .filter_map(|routes| routes.into_values().reduce(Self::plus));
        totals.max_by_key(|backlog| backlog.metrics)
    }

    /// Prefers the backlog in the site's own `spool` if that is larger, or has all the metrics of an estimate.
    pub(crate) fn or_counted_at_site(self, spool: Self) -> Self {
        let age_error_seconds = MAX_AGE_ERROR_SECONDS.min(self.oldest_seconds / 2);
        let has_oldest_metric = spool.oldest_seconds >= self.oldest_seconds - age_error_seconds;

        if spool.metrics > self.metrics || (self.is_estimated() && has_oldest_metric) {
            spool
        } else {
            self
        }
    }

    /// Whether the figures are extrapolated.
    pub fn is_estimated(&self) -> bool {
        self.source == BacklogSource::Estimated
    }

    fn plus(self, other: Self) -> Self {
        Self {
            metrics: self.metrics.saturating_add(other.metrics),
            oldest_seconds: self.oldest_seconds.max(other.oldest_seconds),
            metrics_per_second: self.metrics_per_second + other.metrics_per_second,
            source: if self.is_estimated() { self.source } else { other.source },
        }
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
