//! Loads the topology of a node again after a SIGHUP, and reports how the reload has ended.

use std::future::pending;
use std::io;
use std::path::{Path, PathBuf};

use forwarder::Wall;
use tokio::signal::unix::{Signal, SignalKind, signal};
use topology::{Mesh, Topology};

use crate::status::StaleTopology;
use crate::status::monitor::Monitor;

/// Tells a node when to load its topology again, and loads it.
#[derive(Debug)]
pub(crate) struct Reloads {
    on_hangup: Option<(PathBuf, Signal)>,
    /// The fingerprint of the last topology that was loaded without a fault.
    fingerprint: String,
}

impl Reloads {
    /// The node keeps its topology.
    #[cfg(any(test, feature = "demo"))]
    pub(crate) fn never() -> Self {
        Self { on_hangup: None, fingerprint: String::new() }
    }

    /// The node loads `topology` after each SIGHUP. Several signals during a reload count as one. It begins with the one that has this
    /// `fingerprint`.
    pub(crate) fn on_hangup(topology: &Path, fingerprint: String) -> io::Result<Self> {
        Ok(Self { on_hangup: Some((topology.to_owned(), signal(SignalKind::hangup())?)), fingerprint })
    }

    /// Lets `monitor` show that the node runs the last topology that was loaded.
    pub(super) fn show_in(&self, monitor: &Monitor) {
        self.on_hangup.iter().for_each(|(file, _)| monitor.loaded(file.clone(), self.fingerprint.clone()));
    }

    /// Waits for the next signal. Returns the file, and its mesh or its faults. Cancel-safe.
    pub(super) async fn next(&mut self) -> (PathBuf, Result<Mesh, String>) {
        let Some((topology, hangup)) = &mut self.on_hangup else { return pending().await };
        hangup.recv().await;
        let loaded = Topology::load_with_fingerprint(topology).map(|(mesh, fingerprint)| {
            self.fingerprint = fingerprint;
            mesh
        });
        (topology.clone(), loaded.map_err(|faults| faults.to_string()))
    }
}

/// How a reload ended: with the changed keys that need a restart, or with the faults for which it was refused.
pub(super) type Outcome = Result<Vec<&'static str>, String>;

/// Logs and returns why the node does not use all of `file`.
pub(super) fn report(outcome: Outcome, file: PathBuf, since_ms: Wall) -> Option<StaleTopology> {
    let stale = StaleTopology { file, since_ms, ..StaleTopology::default() };
    match outcome {
        Ok(keys) if keys.is_empty() => None,
        Ok(keys) => {
            tracing::warn!(
                keys = keys.join(", "),
                "some changes need a restart; until then the old settings stay in use"
            );
            Some(StaleTopology { after_restart: keys.into_iter().map(str::to_owned).collect(), ..stale })
        }
        Err(faults) => {
            faults.lines().for_each(|fault| tracing::error!("{fault}"));
            tracing::error!("the changed topology is refused, and the old one stays in use");
            Some(StaleTopology { fault: Some(faults.lines().next().unwrap_or_default().to_owned()), ..stale })
        }
    }
}
