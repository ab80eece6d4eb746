//! Node-level problems: silent peers and clock skew.

use std::time::Duration;

use forwarder::{LinkState, Offset, Rounded};

use super::{Problem, Severity, Subject, age, foreign, metrics, some_of};
use crate::peers::clocks::ClockShown;
use crate::status::Status;

/// Clocks that differ by less than this count as synchronized.
const AGREE: Duration = Duration::from_secs(60);
const SET_CLOCK: &str = "run `timedatectl`, and turn on NTP with `timedatectl set-ntp true`";

/// Peers that have stopped sending. If this node collects from the peer and cannot reach it, the link reports that
/// instead.
pub(super) fn silent_neighbours(status: &Status) -> Vec<Problem> {
    let is_unreached = |name: &str| {
        let mut links = status.links.iter().filter(|link| link.state != LinkState::Up);
        links.any(|link| link.next_hops.iter().any(|next_hop| next_hop.name == name))
    };
    let mut problems = Vec::new();
    for node in &status.neighbours {
        let Some(since) = node.silent_since_ms.filter(|_| !is_unreached(&node.name)) else { continue };
        let waited = node.backlog_metrics.map(|lines| format!("; last reported backlog: {}", metrics(lines)));
        let subject = Subject::Node(node.name.clone());
        let text = format!("has sent nothing for {}{}", age(status, since), waited.unwrap_or_default());
        let remedy =
            format!("on its host, run `systemctl status packetboat@{}` and `packetboat status`", node.name);
        problems.push(Problem::new(Severity::Critical, subject, text, remedy).since(since));
    }
    problems
}

/// Clock skew between this node and its peers. If all peers agree with each other, the local clock is blamed.
pub(super) fn wrong_clocks(status: &Status) -> Vec<Problem> {
    let (differing, agreeing): (Vec<_>, Vec<_>) = status.clocks.iter().partition(|clock| clock.differs());
    if let ([first, _, ..], []) = (&*differing, &*agreeing)
        && differing.iter().all(|clock| (clock.ahead_ms - first.ahead_ms).abs() < AGREE)
    {
        let others = some_of(differing.iter().map(|clock| &*clock.node));
        return vec![wrong_clock(Offset::default() - first.ahead_ms, &foreign(&others))];
    }
    let place = if agreeing.is_empty() { "Either clock may be off: on both hosts" } else { "On its host" };
    let of_node = |clock: &ClockShown| {
        let text = format!("its clock is {} this host's", ahead(clock.ahead_ms));
        of_clock(Subject::Node(foreign(&clock.node)), text, place)
    };
    differing.into_iter().map(of_node).collect()
}

/// The problem of a host whose clock is `offset` ahead of `others`.
pub(crate) fn wrong_clock(offset: Offset, others: &str) -> Problem {
    of_clock(Subject::Clock, format!("this host is {} {others}", ahead(offset)), "On this host")
}

fn of_clock(subject: Subject, text: String, place: &str) -> Problem {
    let remedy = format!("clock skew gives metrics incorrect timestamps. {place}, {SET_CLOCK}");
    Problem::new(Severity::Warning, subject, text, remedy)
}

/// Formats a clock offset.
pub(super) fn ahead(offset: Offset) -> String {
    // Round, so that network latency does not turn 2h into 1h 59m.
    let seconds = (offset.abs().as_secs() + 5) / 10 * 10;
    format!("{} {}", Rounded(Duration::from_secs(seconds)), if offset.0 > 0 { "ahead of" } else { "behind" })
}
