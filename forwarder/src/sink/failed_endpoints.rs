//! Reports which endpoints of a sink have failed while it continues to deliver to the others.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use topology::model::Endpoint;

/// The failed endpoints of a sink, each with the time of its failure. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct FailedEndpoints(Arc<Mutex<HashMap<Endpoint, Instant>>>);

impl FailedEndpoints {
    pub(super) fn record_failure(&self, endpoint: &Endpoint, now: Instant) {
        self.0.lock().entry(endpoint.clone()).or_insert(now);
    }

    pub(super) fn record_recovery(&self, endpoint: &Endpoint) {
        self.0.lock().remove(endpoint);
    }

    /// Each address with the time since its failure, sorted.
    pub(crate) fn list(&self) -> Vec<(String, Duration)> {
        let mut failures = Vec::new();
        for (endpoint, failed_at) in self.0.lock().iter() {
            failures.push((endpoint.to_string(), failed_at.elapsed()));
        }

        failures.sort_unstable();
        failures
    }
}
