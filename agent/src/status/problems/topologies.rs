//! Topology drift: the running topology differs from the file on disk, or from the peers' topologies.

use forwarder::humanize::ShellWord;

use super::{Problem, Severity, Subject, foreign, some_of};
use crate::status::Status;
use crate::status::health::Health;
use crate::status::topology_file::ROLLOUT;

/// Returns only the first problem found, because it causes the later ones.
pub(super) fn all(status: &Status) -> Option<Problem> {
    stale_topology(status).or_else(|| changed_file(status)).or_else(|| differing_neighbours(status))
}

/// A topology file that the last reload did not fully apply.
fn stale_topology(status: &Status) -> Option<Problem> {
    let reload = status.stale_topology.as_ref()?;
    let unit = &status.unit;

    let (text, remedy) = match &reload.fault {
        Some(error) => (
            "reload rejected; the old topology is still in use, and the next start may fail".to_owned(),
            format!(
                "{}. Fix the file until `packetboat topology check {} --node {}` reports no errors in it, then \
                 run `systemctl reload {unit}`",
                foreign(error),
                ShellWord::path(&reload.file),
                status.name
            ),
        ),
        None => (
            format!("changing {} requires a restart", reload.after_restart.join(", ")),
            format!("run `systemctl restart {unit}`; until then the old settings stay in use"),
        ),
    };

    Some(Problem::new(Severity::Warning, Subject::Topology, text, remedy).since(reload.since_ms))
}

fn changed_file(status: &Status) -> Option<Problem> {
    let topology = status.topology.as_ref()?;
    let since = topology.changed_ms?;

    let file = ShellWord::path(&topology.file);
    let text = format!("{} has changed but has not been reloaded", topology.file.display());
    let remedy = format!(
        "run `packetboat topology check {file} --node {}`, then `systemctl reload {}`",
        status.name, status.unit
    );
    Some(Problem::new(Severity::Warning, Subject::Topology, text, remedy).since(since))
}

fn differing_neighbours(status: &Status) -> Option<Problem> {
    let topology = status.topology.as_ref()?;
    if status.now_ms.since(topology.loaded_ms) < ROLLOUT {
        return None;
    }

    let has_drifted = |peer: &&Health| {
        let differs = peer.topology.as_ref().is_some_and(|fingerprint| *fingerprint != topology.fingerprint);
        let is_rollout_over = peer.now_ms.since(peer.loaded_ms) >= ROLLOUT;
        differs && is_rollout_over
    };
    let names = some_of(status.neighbours_health.iter().filter(has_drifted).map(|peer| peer.name.as_str()));
    if names.is_empty() {
        return None;
    }

    let text = format!("the topology on {names} differs from this node's");
    let remedy = "install the same file on all hosts, and reload the nodes whose file changed".to_owned();
    Some(Problem::new(Severity::Warning, Subject::Mesh, text, remedy))
}
