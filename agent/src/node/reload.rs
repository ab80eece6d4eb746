//! Reloads the topology on SIGHUP, and reports the outcome.

use std::future::pending;
use std::io;
use std::path::{Path, PathBuf};

use forwarder::WallTime;
use status::IncompleteTopologyReload;
use status::monitor::NodeMonitor;
use tokio::signal::unix::{Signal, SignalKind, signal};
use topology::{Mesh, Topology};

/// Waits for reload signals and loads the topology.
#[derive(Debug)]
pub(crate) struct TopologyReloader {
    file_and_signal: Option<(PathBuf, Signal)>,
    /// The fingerprint of the last topology that loaded without errors.
    fingerprint: String,
}

impl TopologyReloader {
    /// Disables reloading.
    #[cfg(any(test, feature = "demo"))]
    pub(crate) fn disabled() -> Self {
        Self { file_and_signal: None, fingerprint: String::new() }
    }

    /// Reloads `topology` on each SIGHUP. Signals that arrive during a reload are coalesced. `fingerprint` identifies
    /// the initial topology.
    pub(crate) fn listen_for_sighup(topology: &Path, fingerprint: String) -> io::Result<Self> {
        let hangup = signal(SignalKind::hangup())?;
        Ok(Self {
            file_and_signal: Some((topology.to_owned(), hangup)),
            fingerprint,
        })
    }

    /// Reports to `monitor` that the node is running the most recently loaded topology.
    pub(super) fn report_active_topology(&self, monitor: &NodeMonitor) {
        if let Some((file, _)) = &self.file_and_signal {
            monitor.on_topology_loaded(file.clone(), self.fingerprint.clone());
        }
    }

    /// Waits for the next signal. Returns the file path, and the mesh or the validation errors. Cancel-safe.
    pub(super) async fn wait_for_reload(&mut self) -> (PathBuf, Result<Mesh, String>) {
        let Some((file, hangup)) = &mut self.file_and_signal else {
            return pending().await;
        };
        hangup.recv().await;

        let result = match Topology::load_with_fingerprint(file) {
            Ok((mesh, fingerprint)) => {
                self.fingerprint = fingerprint;
                Ok(mesh)
            }
            Err(errors) => Err(errors.to_string()),
        };
        (file.clone(), result)
    }
}

/// The result of a reload: the changed keys that require a restart, or the errors that caused it to be rejected.
pub(super) type ReloadOutcome = Result<Vec<&'static str>, String>;

/// Logs and returns the reason if `file` was not fully applied.
pub(super) fn report_stale_topology(
    outcome: ReloadOutcome,
    file: PathBuf,
    since_ms: WallTime,
) -> Option<IncompleteTopologyReload> {
    let stale = IncompleteTopologyReload { file, since_ms, ..IncompleteTopologyReload::default() };

    match outcome {
        Ok(keys) if keys.is_empty() => None,
        Ok(keys) => {
            tracing::warn!(
                keys = keys.join(", "),
                "some changes need a restart; until then the old settings stay in use"
            );
            Some(IncompleteTopologyReload {
                keys_needing_restart: keys.into_iter().map(str::to_owned).collect(),
                ..stale
            })
        }
        Err(errors) => {
            for error in errors.lines() {
                tracing::error!("{error}");
            }
            tracing::error!("the new topology was rejected; the old one stays in use");

            let first_error = errors.lines().next().unwrap_or_default();
            Some(IncompleteTopologyReload { error: Some(first_error.to_owned()), ..stale })
        }
    }
}
