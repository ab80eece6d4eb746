//! Queries and changes the systemd units of this host's nodes.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use ::topology::model::NodeSettingsRef;
use anyhow::{Context, Result, bail, ensure};
use forwarder::{Clock, WallTime};
use status::NodeStatus;
use tokio::time::{Instant, sleep};

use super::output::report;
use crate::cli::control::query_agent;
use crate::cli::local_node::node_dir;
use crate::cli::query::block_on;
use crate::node::control::ControlRequest;

/// This directory exists only while systemd is the init system.
const SYSTEMD_RUNTIME_DIR: &str = "/run/systemd/system";
const ENABLED_UNITS_DIR: &str = "/etc/systemd/system/multi-user.target.wants";
const UNIT_PREFIXES: [&str; 2] = ["packetboat@", "packetboat-consumer@"];
/// How long a node may take to report the new topology. A reload waits for outstanding receipts.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A node's unit, and its state before the installation.
#[derive(Debug, Clone, Default)]
pub(super) struct Unit {
    /// The name without `.service`.
    pub(super) name: String,
    pub(super) is_enabled: bool,
    /// Whether it is running, or systemd is trying to start it.
    pub(super) is_active: bool,
    /// The main process, if there is one.
    pub(super) pid: Option<String>,
}

/// The action that an installation applies to a systemd unit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub(super) enum Action {
    #[strum(serialize = "stop and disable")]
    Retire,
    Start,
    Restart,
    /// Reload, and restart only if the node reports that it must.
    Reload,
}

/// One step of an installation.
pub(super) struct UnitChange<'m> {
    pub(super) unit: Unit,
    pub(super) action: Action,
    pub(super) should_enable: bool,
    /// The node that the unit runs afterwards. `None` for a retired unit.
    pub(super) node: Option<NodeSettingsRef<'m>>,
}

impl UnitChange<'_> {
    /// Changes the unit, and waits until its node runs the topology with this fingerprint.
    pub(super) fn apply(&self, fingerprint: &str) -> Result<()> {
        let name = &self.unit.name;
        let Some(node) = self.node else {
            systemctl(&["disable", "--now", name])?;
            // This fails if systemd has already unloaded the unit.
            drop(systemctl(&["reset-failed", name]));
            report(format_args!("stopped and disabled {name}, the package's example agent"));
            return Ok(());
        };

        if self.should_enable {
            systemctl(&["enable", name])?;
        }

        let dir = node_dir(node);
        let started_at = Clock::system().now();
        if self.action == Action::Reload {
            systemctl(&["reload", name])?;
            let status = block_on(wait_for_topology(name, &dir, fingerprint, started_at))??;
            if status.stale_topology.is_none() {
                report(format_args!("reloaded {name}; it is running"));
                return Ok(());
            }
        }

        systemctl(&["restart", name])?;
        block_on(wait_for_topology(name, &dir, fingerprint, started_at))??;
        let verb = if self.action == Action::Start {
            "started"
        } else {
            "restarted"
        };
        report(format_args!("{verb} {name}; it is running"));
        Ok(())
    }
}

impl Unit {
    /// Returns the unit to this state.
    pub(super) fn restore(&self) -> Result<()> {
        systemctl(&[if self.is_enabled { "enable" } else { "disable" }, &self.name])?;

        let command = if !self.is_active {
            "stop"
        } else if self.pid == Some(read_property(&self.name, "MainPID")?) {
            "reload"
        } else {
            "restart"
        };
        systemctl(&[command, &self.name])?;

        // This fails if systemd has already unloaded the unit.
        drop(systemctl(&["reset-failed", &self.name]));
        Ok(())
    }
}

/// Returns the status of the node that runs in `dir`, if it responds.
pub(super) fn query_status(dir: &Path) -> Option<NodeStatus> {
    query_agent(dir, &ControlRequest::Status).ok().flatten()
}

/// Whether a node runs the same build as this command.
pub(super) fn runs_this_release(status: &NodeStatus) -> bool {
    status.version == env!("CARGO_PKG_VERSION") && status.revision.as_deref() == Some(metrics::REVISION)
}

/// Whether a node has applied all of the topology with this fingerprint.
pub(super) fn runs_topology(status: &NodeStatus, fingerprint: &str) -> bool {
    status.stale_topology.is_none()
        && status
            .topology
            .as_ref()
            .is_some_and(|topology| topology.fingerprint == fingerprint)
}

/// Waits until the node has applied the topology, or reports that it needs a restart. Fails if the node rejects it.
async fn wait_for_topology(unit: &str, dir: &Path, fingerprint: &str, since: WallTime) -> Result<NodeStatus> {
    let deadline = Instant::now() + CONFIRMATION_TIMEOUT;
    while Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
        let Some(status) = query_status(dir) else { continue };
        if runs_topology(&status, fingerprint) {
            return Ok(status);
        }

        if let Some(reload) = &status.stale_topology
            && reload.since_ms >= since
        {
            if let Some(error) = &reload.error {
                bail!("{unit} rejected the new topology: {error}");
            }
            return Ok(status);
        }
    }
    bail!("{unit} did not confirm the new topology; check whether `systemctl cat {unit}` overrides its paths")
}

/// Lists the units of all nodes that are enabled or active.
pub(super) fn list_units() -> Result<Vec<Unit>> {
    ensure!(
        Path::new(SYSTEMD_RUNTIME_DIR).is_dir(),
        "systemd is not running on this host; add --no-start to install only the files"
    );

    // `list-units` omits the units that are enabled but not loaded.
    let mut file_names = BTreeSet::new();
    for line in
        systemctl(&["list-units", "--all", "--plain", "--no-legend", "--full", "packetboat*"])?.lines()
    {
        file_names.extend(line.split_whitespace().next().map(str::to_owned));
    }
    if let Ok(entries) = fs::read_dir(ENABLED_UNITS_DIR) {
        for entry in entries {
            file_names.insert(entry?.file_name().to_string_lossy().into_owned());
        }
    }

    let mut units = Vec::new();
    for file_name in &file_names {
        let Some(name) = file_name.strip_suffix(".service") else {
            continue;
        };
        if !UNIT_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) {
            continue;
        }

        let unit = Unit {
            name: name.to_owned(),
            is_enabled: Path::new(ENABLED_UNITS_DIR).join(file_name).is_symlink(),
            is_active: !matches!(read_property(name, "ActiveState")?.as_str(), "inactive" | "failed"),
            pid: Some(read_property(name, "MainPID")?).filter(|pid| pid != "0"),
        };
        if unit.is_enabled || unit.is_active {
            units.push(unit);
        }
    }
    Ok(units)
}

/// Fails unless systemd can start `unit`.
pub(super) fn require_unit_file(unit: &str) -> Result<()> {
    match read_property(unit, "LoadState")?.as_str() {
        "loaded" => Ok(()),
        "masked" => bail!("{unit} is masked; run: systemctl unmask {unit}"),
        state => {
            bail!("systemd cannot load {unit} ({state}); install the Packetboat package, or add --no-start")
        }
    }
}

/// Prints the end of the unit's log, which explains a failed start.
pub(super) fn report_journal(unit: &str) {
    let arguments = ["--no-pager", "--quiet", "--output=cat", "--lines=10", "--unit", unit];
    let Ok(output) = Command::new("journalctl").args(arguments).output() else {
        return;
    };
    for line in String::from_utf8_lossy(&output.stdout).lines() {
        report(format_args!("journal: {line}"));
    }
}

fn read_property(unit: &str, property: &str) -> Result<String> {
    systemctl(&["show", "--value", "--property", property, unit])
}

fn systemctl(arguments: &[&str]) -> Result<String> {
    let output = Command::new("systemctl")
        .args(arguments)
        .output()
        .context("cannot run systemctl")?;
    let errors = String::from_utf8_lossy(&output.stderr);
    let reason = errors.lines().next().unwrap_or_default().trim_end_matches('.');
    ensure!(output.status.success(), "`systemctl {}` failed: {reason}", arguments.join(" "));
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
