//! The recent past of a node, as its pages show it.

use super::history::History;
use crate::spool::stamps::Stamps;
use crate::status::StaleTopology;
use crate::status::forecast::Forecast;
use crate::status::inputs::Inputs;
use crate::status::losses::LossWarnings;
use crate::status::outages::OutageLog;
use crate::status::problem_log::ProblemLog;

#[derive(Debug, Default)]
pub(super) struct Recent {
    /// The steps of the clock that all times here have followed.
    stepped_ms: i64,
    pub(super) stamps: Stamps,
    pub(super) inputs: Inputs,
    pub(super) forecast: Forecast,
    pub(super) history: History,
    /// `None` until the spool's list of outages is read.
    pub(super) outages: Option<OutageLog>,
    pub(super) warnings: LossWarnings,
    pub(super) problem_log: ProblemLog,
    pub(super) stale_topology: Option<StaleTopology>,
}

impl Recent {
    /// Moves all times along with the clock, so that they keep their ages.
    pub(super) fn follow(&mut self, stepped_ms: i64) {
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
    }
}
