//! The problems of a node as a whole, and of its neighbours.

use std::time::Duration;

use forwarder::{LinkState, Offset, Rounded};

use super::{Problem, Severity, Subject, Tense, age, foreign, metrics, some_of};
use crate::clients::clocks::ClockShown;
use crate::figures::ShellWord;
use crate::metrics::CertificateShown;
use crate::status::Status;

const DAY_SECONDS: i64 = 24 * 3600;
/// Clocks that differ by less than this agree.
const AGREE: Duration = Duration::from_secs(60);
const SET_CLOCK: &str = "run `timedatectl`, and turn on NTP with `timedatectl set-ntp true`";

/// Agents that send nothing. If this node collects from such an agent and cannot reach it, the link tells.
pub(super) fn silent_neighbours(status: &Status) -> Vec<Problem> {
    let is_unreached = |name: &str| {
        let mut links = status.links.iter().filter(|link| link.state != LinkState::Up);
        links.any(|link| link.next_hops.iter().any(|next_hop| next_hop.name == name))
    };
    let mut problems = Vec::new();
    for node in &status.neighbours {
        let Some(since) = node.silent_since_ms.filter(|_| !is_unreached(&node.name)) else { continue };
        let waited = node.backlog_metrics.map(|lines| format!("; {} waited there", metrics(lines)));
        let subject = Subject::Node(node.name.clone());
        let text = format!("has sent nothing for {}{}", age(status, since), waited.unwrap_or_default());
        let remedy =
            format!("on its host, run `systemctl status packetboat@{}` and `packetboat status`", node.name);
        problems.push(Problem::new(Severity::Critical, subject, text, remedy).since(since));
    }
    problems
}

pub(super) fn expiring(certificate: &CertificateShown, status: &Status) -> Option<Problem> {
    let has_expired = certificate.expiry_seconds.is_some_and(|left| left < 0);
    let tense = if has_expired { Tense::Present } else { Tense::Future };
    let problem = |severity, text, remedy| {
        let subject = Subject::Other(format!("certificate {}", certificate.file));
        Some(Problem { severity, subject, text, since_ms: None, remedy, tense })
    };
    if certificate.is_stale {
        let remedy = format!("`journalctl -u {} -g certificate` tells what is wrong with it", status.unit);
        return problem(Severity::Warning, "has changed, and cannot be used".to_owned(), remedy);
    }
    let left = certificate.expiry_seconds?;
    let severity = match () {
        () if left < 2 * DAY_SECONDS => Severity::Critical,
        () if left < 14 * DAY_SECONDS => Severity::Warning,
        () => return None,
    };
    let text = match u64::try_from(left) {
        Ok(left) => format!("expires in {}", Rounded(Duration::from_secs(left))),
        Err(_) => format!("expired {} ago", Rounded(Duration::from_secs(left.unsigned_abs()))),
    };
    problem(severity, text, "put a new certificate in its place; no restart is needed".to_owned())
}

/// A topology file that the last reload did not apply as a whole.
pub(super) fn stale_topology(status: &Status) -> Option<Problem> {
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
    let subject = Subject::Other("topology".to_owned());
    Some(Problem::new(Severity::Warning, subject, text, remedy).since(stale.since_ms))
}

/// Clocks that differ from this node's. If all others agree with each other, this one is wrong.
pub(super) fn wrong_clocks(status: &Status) -> Vec<Problem> {
    let (differing, agreeing): (Vec<_>, Vec<_>) = status.clocks.iter().partition(|clock| clock.differs());
    if let ([first, _, ..], []) = (&*differing, &*agreeing)
        && differing.iter().all(|clock| (clock.ahead_ms - first.ahead_ms).abs() < AGREE)
    {
        let others = some_of(differing.iter().map(|clock| &*clock.node));
        return vec![wrong_clock(Offset::default() - first.ahead_ms, &foreign(&others))];
    }
    let place = if agreeing.is_empty() { "One of the two is wrong: on both hosts" } else { "On its host" };
    let of_node = |clock: &ClockShown| {
        let text = format!("its clock is {} this host's", ahead(clock.ahead_ms));
        of_clock(Subject::Node(foreign(&clock.node)), text, place)
    };
    differing.into_iter().map(of_node).collect()
}

/// The clock of this host is so far ahead of those of `others`.
pub(crate) fn wrong_clock(offset: Offset, others: &str) -> Problem {
    of_clock(Subject::Clock, format!("this host is {} {others}", ahead(offset)), "Here")
}

fn of_clock(subject: Subject, text: String, place: &str) -> Problem {
    let remedy = format!("metrics from a host with a wrong clock get wrong times. {place}, {SET_CLOCK}");
    Problem::new(Severity::Warning, subject, text, remedy)
}

/// A difference between two clocks, in words.
pub(super) fn ahead(offset: Offset) -> String {
    // The delay of a frame must not make 1h 59m of two hours.
    let seconds = (offset.abs().as_secs() + 5) / 10 * 10;
    format!("{} {}", Rounded(Duration::from_secs(seconds)), if offset.0 > 0 { "ahead of" } else { "behind" })
}
