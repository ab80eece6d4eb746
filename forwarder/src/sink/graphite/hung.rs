//! Records which Graphite endpoints of a link have stopped reading.
//!
//! Detecting a hang takes a timeout per endpoint, during which a fresh batch can age into the backlog lane. The record
//! is therefore shared by both lanes and outlives their sessions, so that a batch waits for each timeout only once.
//!
//! The record applies only to `confirm: half-close`, where a probe detects the recovery.

use std::collections::HashSet;
use std::sync::Arc;

use parking_lot::Mutex;
use topology::model::Endpoint;

/// The endpoints of a link that have timed out and not responded since. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct HungEndpoints(Arc<Mutex<HashSet<Endpoint>>>);

impl HungEndpoints {
    pub(super) fn on_timeout(&self, endpoint: &Endpoint) {
        self.0.lock().insert(endpoint.clone());
    }

    pub(super) fn on_response(&self, endpoint: &Endpoint) {
        self.0.lock().remove(endpoint);
    }

    pub(super) fn contains(&self, endpoint: &Endpoint) -> bool {
        self.0.lock().contains(endpoint)
    }
}
