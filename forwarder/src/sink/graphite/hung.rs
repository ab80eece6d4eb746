//! Records which Graphite endpoints of a link have stopped reading.
//!
//! Detecting a hang takes a timeout per endpoint, during which a fresh batch can age into the backlog lane. The record
//! is therefore shared by both lanes and outlives their sessions, so that a batch waits for each timeout only once.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::Instant;
use topology::model::Endpoint;

/// The hung endpoints of a link, each with the time of its last timeout. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct HungEndpoints(Arc<Mutex<HashMap<Endpoint, Instant>>>);

impl HungEndpoints {
    pub(super) fn timed_out(&self, endpoint: &Endpoint, now: Instant) {
        self.0.lock().insert(endpoint.clone(), now);
    }

    pub(super) fn responded(&self, endpoint: &Endpoint) {
        self.0.lock().remove(endpoint);
    }

    /// When `endpoint` last timed out, unless it has responded since.
    pub(super) fn timed_out_at(&self, endpoint: &Endpoint) -> Option<Instant> {
        self.0.lock().get(endpoint).copied()
    }
}
