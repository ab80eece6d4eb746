//! Connects the spool to the node's metrics, so that neither crate depends on the other.

use std::sync::Arc;

use line::InputKind;
use metrics::NodeMetrics;
use spool::CommitObserver;

struct CommitMetrics(Arc<NodeMetrics>);

/// An observer that counts the commits of a spool in `metrics`.
pub fn count_commits_in(metrics: &Arc<NodeMetrics>) -> Arc<impl CommitObserver + use<>> {
    Arc::new(CommitMetrics(Arc::clone(metrics)))
}

impl CommitObserver for CommitMetrics {
    fn on_commit(&self, seconds: f64) {
        self.0.on_commit(seconds);
    }

    fn on_batch_accepted(&self, lines_by_input: &[u32; InputKind::ALL.len()]) {
        self.0.on_batch_accepted(lines_by_input);
    }

    fn on_duplicate(&self, origin: &str) {
        self.0.on_duplicate(origin);
    }
}
