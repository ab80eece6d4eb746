//! Reports the watermark of each origin in each database, with its state and the reason for any delay.

use std::collections::{BTreeMap, HashMap};

use forwarder::Wall;
use forwarder::humanize::path_of;
use serde::{Deserialize, Serialize};

use super::feed::FeedState;
use super::{FarEnd, LATE_AFTER, Outlet, SiteState, State, Times, WatermarkTracker};

/// The watermark of one origin in one database, in `/status.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct CompleteShown {
    pub(crate) origin: String,
    pub(crate) database: String,
    /// The watermark for the metrics that this node writes, or `None` if it is unknown.
    pub(crate) until_ms: Option<Wall>,
    /// The number of nodes that write the origin's metrics to the database. The database's watermark is the minimum
    /// across these nodes.
    pub(crate) writers: usize,
    /// Whether this node's watermark is valid for all writers, because they form one consumer group.
    #[serde(skip)]
    pub(crate) is_sufficient: bool,
    /// The reason the watermark is late or unknown.
    pub(crate) waits_for: Option<String>,
    /// The nearest node that is blocking a late or unknown watermark.
    pub(crate) blocked_at: Option<String>,
    /// That node's link, if the cause is that no watermarks are arriving over it.
    pub(crate) blocked_link: Option<String>,
    pub(crate) state: SiteState,
    /// The estimated time until a site that is behind has caught up.
    pub(crate) eta_seconds: Option<u64>,
}

impl WatermarkTracker {
    /// Returns the watermark of each origin in each of this node's databases.
    pub(crate) fn shown(&self, now: Wall) -> Vec<CompleteShown> {
        let state = self.0.lock();
        let mut feeds = HashMap::<_, Vec<_>>::new();
        for feed in state.feeds.values() {
            feed.origins().for_each(|origin| feeds.entry(origin).or_default().push(feed));
        }
        let shown = |((database, origin), &writers): (&(String, String), _)| {
            let feeds = feeds.get(origin).map(Vec::as_slice).unwrap_or_default();
            let until_ms = state.complete_until(database, origin, feeds).map(|until| until.min(now));
            let is_late = until_ms.is_none_or(|until| now.since(until) >= LATE_AFTER);
            let (mut waits_for, mut blocked_at) =
                is_late.then(|| state.waits_for(origin, feeds, now)).unzip();
            let key = (origin.clone(), database.clone());
            let site_state = state.progress.state(&key, until_ms, now);
            let is_behind = site_state == SiteState::Behind;
            if is_behind && state.progress.is_queued(&key, now) {
                waits_for = Some("the consumers are working through a backlog".to_owned());
                blocked_at = Some(state.plan.node.clone());
            }
            let blocking = feeds.iter().filter(|it| Some(&it.feed.sender) == blocked_at.as_ref());
            let blocked_link =
                blocking.filter(|it| !it.is_heard(now)).find_map(|it| it.feed.link()).map(str::to_owned);
            let eta_seconds =
                is_behind.then(|| state.progress.eta(&key, now)).flatten().map(|eta| eta.as_secs());
            let is_sufficient = state.plan.written_by_one_group.contains(&(database.clone(), origin.clone()));
            let (origin, database) = key;
            CompleteShown {
                is_sufficient,
                origin,
                database,
                until_ms,
                writers,
                waits_for,
                blocked_at,
                blocked_link,
                state: site_state,
                eta_seconds,
            }
        };
        state.writers().iter().map(shown).collect()
    }

    /// Returns the watermarks as Graphite self-metrics, each with its name suffix. An unknown watermark is 0, so that
    /// `minSeries` does not skip it.
    pub(crate) fn figures(&self, now: Wall) -> Vec<(String, i64)> {
        let figure = |CompleteShown { origin, database, until_ms, .. }| {
            (
                format!("complete_until.{}.{}", path_of(&database), path_of(&origin)),
                until_ms.map_or(0, Wall::seconds),
            )
        };
        let shown = if self.plan().has_figures { self.shown(now) } else { Vec::new() };
        shown.into_iter().map(figure).collect()
    }
}

impl State {
    /// Returns the plan's writer counts, plus former origins that still have metrics in transit.
    fn writers(&self) -> BTreeMap<(String, String), usize> {
        let mut writers = self.plan.writers.clone();
        for outlet in &self.plan.outlets {
            let FarEnd::Database(database) = &outlet.leads_to else { continue };
            for origin in self.passed.get(&outlet.backlog).into_iter().flat_map(Times::keys) {
                writers.entry((database.clone(), origin.clone())).or_insert(1);
            }
        }
        writers.retain(|(_, origin), _| self.plan.sites.contains(origin));
        writers
    }

    /// Returns the minimum watermark across all outlets that deliver metrics from `origin` to `database`. The metrics
    /// arrive on `feeds`.
    fn complete_until(&self, database: &str, origin: &str, feeds: &[&FeedState]) -> Option<Wall> {
        let time = |outlet: &Outlet| self.passed.get(&outlet.backlog)?.get(origin).copied();
        let brings = |outlet: &&Outlet| {
            matches!(&outlet.leads_to, FarEnd::Database(name) if name == database)
                && (origin == self.plan.node
                    || time(outlet).is_some()
                    || feeds.iter().any(|it| it.feed.queue == outlet.queue))
        };
        self.plan.outlets.iter().filter(brings).map(time).min().flatten()
    }

    /// Returns the reason the watermark of `origin` is late or unknown, and the node that is blocking it.
    fn waits_for(&self, origin: &str, feeds: &[&FeedState], now: Wall) -> (String, String) {
        let slowest = feeds.iter().min_by_key(|feed| feed.time_of(origin));
        match slowest.filter(|feed| feed.time_of(origin).is_none_or(|time| now.since(time) >= LATE_AFTER / 2))
        {
            Some(feed) => {
                (feed.waits_for(origin, &self.unasked, now), feed.blocked_at(&self.unasked, now).clone())
            }
            None => {
                (format!("its metrics are queued or set aside at {}", self.plan.node), self.plan.node.clone())
            }
        }
    }
}
