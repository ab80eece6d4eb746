//! Warns about metrics that belong to another mesh.

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::log_throttle::LogThrottle;

/// Logs that metrics from other meshes were accepted: for the first batch of each mesh, then once per minute.
#[derive(Debug, Default)]
pub struct ForeignMeshLogger(Mutex<LogThrottle>);

impl ForeignMeshLogger {
    /// Records that a batch of `mesh` came from `sender`.
    pub fn on_batch_received(&self, mesh: &str, sender: &str) {
        let mut throttle = self.0.lock();
        if throttle.record_failure(Instant::now(), mesh).is_some() {
            tracing::warn!(
                ?mesh,
                ?sender,
                "accepted metrics from another mesh; if they do not belong here, correct the topology of that mesh"
            );
        }
    }
}
