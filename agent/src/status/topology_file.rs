//! Tracks the topology that a node has loaded, and whether the file on disk still matches it. No I/O.

use std::path::PathBuf;
use std::time::Duration;

use forwarder::{Reading, Steady, Wall};
use serde::{Deserialize, Serialize};

/// Topologies may differ for this long, because a rollout takes a while.
pub(crate) const ROLLOUT: Duration = Duration::from_secs(120);
/// The grace period between a change to the file and the reload.
const RELOAD_DUE: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(crate) struct TopologyFile {
    pub(super) file: PathBuf,
    /// See [`topology::fingerprint`].
    pub(super) fingerprint: String,
    loaded: Steady,
    /// When the file started to differ from the loaded topology.
    changed: Option<Steady>,
}

/// The topology in `/status.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct TopologyShown {
    pub(crate) file: PathBuf,
    pub(crate) fingerprint: String,
    pub(crate) loaded_ms: Wall,
    /// When the file started to differ from the loaded topology. Only set once the reload is overdue.
    pub(crate) changed_ms: Option<Wall>,
}

impl TopologyFile {
    pub(crate) fn new(file: PathBuf, fingerprint: String, loaded_at: Steady) -> Self {
        Self { file, fingerprint, loaded: loaded_at, changed: None }
    }

    /// Records the file's current `fingerprint`, if known. Returns whether a change to the file was reverted.
    pub(super) fn has_now(&mut self, fingerprint: Option<&str>, now: Steady) -> bool {
        let Some(fingerprint) = fingerprint else {
            self.changed = None;
            return false;
        };

        if fingerprint != self.fingerprint {
            self.changed.get_or_insert(now);
            return false;
        }

        let is_reverted = self.changed.is_some();
        self.changed = None;
        is_reverted
    }

    pub(super) fn shown(&self, now: Reading) -> TopologyShown {
        let overdue_change = self.changed.filter(|&since| now.steady().since(since) >= RELOAD_DUE);
        TopologyShown {
            file: self.file.clone(),
            fingerprint: self.fingerprint.clone(),
            loaded_ms: now.to_wall(self.loaded),
            changed_ms: overdue_change.map(|since| now.to_wall(since)),
        }
    }
}
