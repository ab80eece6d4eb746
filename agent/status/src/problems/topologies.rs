//! The running topology differs from the file on disk, or from the peers' topologies.

use topology::humanize::ShellWord;

use super::{ProblemKind, ProblemSubject, Severity, StatusProblem, format_name_list, replace_backticks};
use crate::NodeStatus;
use crate::health::PeerHealthReport;
use crate::topology_file::ROLLOUT_GRACE_PERIOD;

/// Returns only the first problem found, because it causes the later ones.
pub(super) fn diagnose_topology_drift(status: &NodeStatus) -> Option<StatusProblem> {
    diagnose_incomplete_reload(status)
        .or_else(|| diagnose_overdue_reload(status))
        .or_else(|| diagnose_peer_topologies(status))
}

/// A topology file that the last reload did not fully apply.
fn diagnose_incomplete_reload(status: &NodeStatus) -> Option<StatusProblem> {
    let reload = status.stale_topology.as_ref()?;
    let unit = &status.systemd_unit;

    let (text, remedy) = match &reload.error {
        Some(error) => (
            "reload rejected; the old topology is still in use, and the next start may fail".to_owned(),
            format!(
                "{}. Fix the file until `packetboat topology check {} --node {}` reports no errors in it, then \
                 run `systemctl reload {unit}`",
                replace_backticks(error),
                ShellWord::from_path(&reload.file),
                status.name
            ),
        ),
        None => (
            format!("changing {} requires a restart", reload.keys_needing_restart.join(", ")),
            format!("run `systemctl restart {unit}`; until then the old settings stay in use"),
        ),
    };

    Some(
        StatusProblem::new(
            ProblemKind::TopologyNotApplied,
            Severity::Warning,
            ProblemSubject::Topology,
            text,
            remedy,
        )
        .with_start_time(reload.since_ms),
    )
}

fn diagnose_overdue_reload(status: &NodeStatus) -> Option<StatusProblem> {
    let topology = status.topology.as_ref()?;
    let since = topology.changed_ms?;

    let file = ShellWord::from_path(&topology.file);
    let text = format!("{} has changed but has not been reloaded", topology.file.display());
    let remedy = format!(
        "run `packetboat topology check {file} --node {}`, then `systemctl reload {}`",
        status.name, status.systemd_unit
    );
    Some(
        StatusProblem::new(
            ProblemKind::TopologyNotApplied,
            Severity::Warning,
            ProblemSubject::Topology,
            text,
            remedy,
        )
        .with_start_time(since),
    )
}

fn diagnose_peer_topologies(status: &NodeStatus) -> Option<StatusProblem> {
    let topology = status.topology.as_ref()?;
    if status.now_ms.since(topology.loaded_ms) < ROLLOUT_GRACE_PERIOD {
        return None;
    }

    let has_drifted = |peer: &&PeerHealthReport| {
        let differs = peer
            .topology
            .as_ref()
            .is_some_and(|fingerprint| *fingerprint != topology.fingerprint);
        let is_rollout_over = peer.now_ms.since(peer.loaded_ms) >= ROLLOUT_GRACE_PERIOD;
        differs && is_rollout_over
    };
    let names = format_name_list(
        status
            .peer_health
            .iter()
            .filter(has_drifted)
            .map(|peer| peer.name.as_str()),
    );
    if names.is_empty() {
        return None;
    }

    let text = format!("the topology on {names} differs from this node's");
    let remedy = "install the same file on all hosts, and reload the nodes whose file changed".to_owned();
    Some(StatusProblem::new(
        ProblemKind::TopologyMismatch,
        Severity::Warning,
        ProblemSubject::Mesh,
        text,
        remedy,
    ))
}
