//! The problems of a node that runs another topology than its file has, or than its neighbours run.

use super::{Problem, Severity, Subject, foreign, some_of};
use crate::humanize::ShellWord;
use crate::status::Status;
use crate::status::health::Health;
use crate::status::topology_file::ROLLOUT;

/// The first of these causes the others.
pub(super) fn all(status: &Status) -> Option<Problem> {
    stale_topology(status).or_else(|| changed_file(status)).or_else(|| differing_neighbours(status))
}

/// A topology file that the last reload did not apply as a whole.
fn stale_topology(status: &Status) -> Option<Problem> {
    let (stale, unit) = (status.stale_topology.as_ref()?, &status.unit);
    let (text, remedy) = match &stale.fault {
        Some(fault) => (
            "the reload was refused; the old topology is in use, and the next start may fail".to_owned(),
            format!(
                "{}. Correct it until `packetboat topology check {} --node {}` finds no fault in the file, then run `systemctl reload {unit}`",
                foreign(fault),
                ShellWord::path(&stale.file),
                status.name
            ),
        ),
        None => (
            format!("the change of {} needs a restart", stale.after_restart.join(", ")),
            format!("run `systemctl restart {unit}`; until then the old settings stay in use"),
        ),
    };
    Some(Problem::new(Severity::Warning, Subject::Topology, text, remedy).since(stale.since_ms))
}

fn changed_file(status: &Status) -> Option<Problem> {
    let topology = status.topology.as_ref()?;
    let (file, since) = (ShellWord::path(&topology.file), topology.changed_ms?);
    let text = format!("{} has changed, and this node still runs the old one", topology.file.display());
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
    let text = format!("the topology of {names} differs from that of this node");
    let remedy = "install the same file on all hosts, and reload the nodes that get a new one".to_owned();
    (!names.is_empty()).then(|| Problem::new(Severity::Warning, Subject::Mesh, text, remedy))
}
