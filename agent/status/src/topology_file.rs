//! Tracks the topology that a node has loaded, and whether the file on disk still matches it. No I/O.

use std::path::PathBuf;
use std::time::Duration;

use forwarder::{ClockReading, SteadyTime, WallTime};
use serde::{Deserialize, Serialize};

/// Topologies may differ for this long, because a rollout takes a while.
pub(crate) const ROLLOUT_GRACE_PERIOD: Duration = Duration::from_secs(120);
/// The grace period between a change to the file and the reload.
const RELOAD_GRACE_PERIOD: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(crate) struct TopologyFileTracker {
    pub(super) file: PathBuf,
    /// See [`topology::fingerprint`].
    pub(super) fingerprint: String,
    loaded_at: SteadyTime,
    /// When the file started to differ from the loaded topology.
    changed_at: Option<SteadyTime>,
}

/// The topology in `/status.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LoadedTopologyView {
    pub(crate) file: PathBuf,
    /// Identifies the loaded topology, so that nodes can detect drift.
    pub fingerprint: String,
    pub(crate) loaded_ms: WallTime,
    /// When the file started to differ from the loaded topology. Only set once the reload is overdue.
    pub(crate) changed_ms: Option<WallTime>,
}

impl TopologyFileTracker {
    pub(crate) fn new(file: PathBuf, fingerprint: String, loaded_at: SteadyTime) -> Self {
        Self { file, fingerprint, loaded_at, changed_at: None }
    }

    /// Records the file's current `fingerprint`, if known. Returns whether a change to the file was reverted.
    pub(super) fn record_and_check_reverted(&mut self, fingerprint: Option<&str>, now: SteadyTime) -> bool {
        let Some(fingerprint) = fingerprint else {
            self.changed_at = None;
            return false;
        };

        if fingerprint != self.fingerprint {
            self.changed_at.get_or_insert(now);
            return false;
        }

        let is_reverted = self.changed_at.is_some();
        self.changed_at = None;
        is_reverted
    }

    pub(super) fn view(&self, now: ClockReading) -> LoadedTopologyView {
        let overdue_change = self
            .changed_at
            .filter(|&since| now.steady().since(since) >= RELOAD_GRACE_PERIOD);
        LoadedTopologyView {
            file: self.file.clone(),
            fingerprint: self.fingerprint.clone(),
            loaded_ms: now.to_wall(self.loaded_at),
            changed_ms: overdue_change.map(|since| now.to_wall(since)),
        }
    }
}
