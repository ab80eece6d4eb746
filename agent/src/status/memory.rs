//! Everything that the pages show and that a reload must not forget.

use std::collections::HashMap;
use std::sync::Arc;

use forwarder::{Clock, LinkWatch};
use parking_lot::{Mutex, MutexGuard};
use topology::model::Limits;

use super::history::History;
use crate::clients::Clients;
use crate::clients::neighbours::Neighbours;
use crate::clients::troubled_clients::TroubledClients;
use crate::ingest::self_metrics::Totals;
use crate::spool::stamps::Stamps;
use crate::status::StaleTopology;
use crate::status::forecast::Forecast;
use crate::status::inputs::Inputs;
use crate::status::losses::LossWarnings;
use crate::status::outages::OutageLog;
use crate::status::problem_log::ProblemLog;

/// The clients of a node and its recent past. They outlive a reload of the topology.
#[derive(Debug)]
pub(crate) struct Memory {
    pub(crate) clients: Clients,
    pub(crate) troubled_clients: Arc<TroubledClients>,
    recent: Mutex<Recent>,
    clock: Clock,
}

#[derive(Debug, Default)]
pub(super) struct Recent {
    /// The steps of the clock that all times here have followed.
    stepped_ms: i64,
    pub(super) stamps: Stamps,
    /// The neighbours in the present topology.
    neighbours: Option<Neighbours>,
    pub(super) inputs: Inputs,
    pub(super) forecast: Forecast,
    pub(super) history: History,
    /// `None` until the spool's list of outages is read.
    pub(super) outages: Option<OutageLog>,
    pub(super) warnings: LossWarnings,
    pub(super) problem_log: ProblemLog,
    pub(super) stale_topology: Option<StaleTopology>,
    /// The totals in the last report of the agent's own metrics.
    reported: Option<Totals>,
    /// When the links stopped for a reload, or since when they were down. In ms since the Unix epoch.
    pub(super) down_since_ms: HashMap<String, i64>,
    /// Since when the stalled ones among them are stalled.
    pub(super) stalled_since_ms: HashMap<String, i64>,
}

impl Memory {
    pub(crate) fn new(limits: Limits, clock: Clock) -> Arc<Self> {
        Arc::new(Self {
            clients: Clients::new(limits),
            troubled_clients: TroubledClients::new(clock.clone()),
            clock,
            recent: Mutex::default(),
        })
    }

    /// Lets `neighbours` go on from what the node knew of them before its topology changed.
    pub(crate) fn go_on_hearing(&self, neighbours: &Neighbours) {
        let before = self.recent().neighbours.replace(neighbours.clone());
        if let Some(before) = before {
            neighbours.go_on_from(&before);
        }
    }

    /// Lets the new watch of a link go on after a reload: the link is down since it stopped or failed, and a stall
    /// goes on.
    pub(crate) fn go_on_watching(&self, watch: LinkWatch) -> LinkWatch {
        let recent = self.recent();
        match [&recent.stalled_since_ms, &recent.down_since_ms].map(|times| times.get(watch.name())) {
            [Some(&since_ms), _] => watch.stalled_since(since_ms),
            [None, Some(&since_ms)] => watch.down_since(since_ms),
            [None, None] => watch,
        }
    }

    /// Notes how a reload has ended. `None`: the node uses the whole file.
    pub(crate) fn reloaded(&self, stale: Option<StaleTopology>) {
        self.recent().stale_topology = stale;
    }

    /// Keeps the totals of the last report, so that the next one covers the time of the reload.
    pub(crate) fn keep_reported(&self, totals: Totals) {
        self.recent().reported = Some(totals.after_reload());
    }

    pub(crate) fn reported(&self) -> Option<Totals> {
        self.recent().reported.clone()
    }

    /// The recent past, with times of the wall clock as it is set now.
    pub(super) fn recent(&self) -> MutexGuard<'_, Recent> {
        let mut recent = self.recent.lock();
        recent.follow(self.clock.read().stepped_ms);
        recent
    }
}

impl Recent {
    /// Moves all times along with the clock, so that they keep their ages.
    fn follow(&mut self, stepped_ms: i64) {
        let step_ms = stepped_ms - std::mem::replace(&mut self.stepped_ms, stepped_ms);
        if step_ms == 0 {
            return;
        }
        tracing::info!(seconds = step_ms / 1000, "the clock of this host was stepped");
        self.inputs.shift(step_ms);
        self.forecast.shift(step_ms);
        self.history.shift(step_ms);
        self.outages.iter_mut().for_each(|outages| outages.shift(step_ms));
        self.stale_topology.iter_mut().for_each(|stale| stale.since_ms += step_ms);
        self.down_since_ms
            .values_mut()
            .chain(self.stalled_since_ms.values_mut())
            .for_each(|ms| *ms += step_ms);
    }
}
