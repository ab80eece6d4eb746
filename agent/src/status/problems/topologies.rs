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
    let (stale, unit) = (status.stale_topology.as_ref()?, &status.unit);
    let (text, remedy) = match &stale.fault {
        Some(fault) => (
            "reload rejected; the old topology is still in use, and the next start may fail".to_owned(),
            format!(
                "{}. Fix the file until `packetboat topology check {} --node {}` reports no errors in it, then \
                 run `systemctl reload {unit}`",
                foreign(fault),
                ShellWord::path(&stale.file),
                status.name
            ),
        ),
        None => (
            format!("changing {} requires a restart", stale.after_restart.join(", ")),
            format!("run `systemctl restart {unit}`; until then the old settings stay in use"),
        ),
    };
    Some(Problem::new(Severity::Warning, Subject::Topology, text, remedy).since(stale.since_ms))
}

fn changed_file(status: &Status) -> Option<Problem> {
    let topology = status.topology.as_ref()?;
    let (file, since) = (ShellWord::path(&topology.file), topology.changed_ms?);
    let text = format!("{} has changed but has not been reloaded", topology.file.display());
    let remedy = format!(
        "run `packetboat topology check {file} --node {}`, then `systemctl reload {}`",
        status.name, status.unit
    );
    Some(Problem::new(Severity::Warning, Subject::Topology, text, remedy).since(since))
}

fn differing_neighbours(status: &Status) -> Option<Problem> {
    let own = status.topology.as_ref().filter(|own| status.now_ms.since(own.loaded_ms) >= ROLLOUT)?;
    let differs = |it: &&Health| {
        it.topology.as_ref().is_some_and(|theirs| *theirs != own.fingerprint)
            && it.now_ms.since(it.loaded_ms) >= ROLLOUT
    };
    let names = some_of(status.neighbours_health.iter().filter(differs).map(|it| &*it.name));
    let text = format!("the topology on {names} differs from this node's");
    let remedy = "install the same file on all hosts, and reload the nodes whose file changed".to_owned();
    (!names.is_empty()).then(|| Problem::new(Severity::Warning, Subject::Mesh, text, remedy))
}
