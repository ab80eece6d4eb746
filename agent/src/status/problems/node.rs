//! Node-level problems: silent peers and clock skew.

use std::time::Duration;

use forwarder::{LinkState, Offset, Rounded};

use super::{Problem, Severity, Subject, age, foreign, metrics, some_of};
use crate::status::Status;

/// Clocks that differ by less than this count as synchronized.
const AGREE: Duration = Duration::from_secs(60);
const SET_CLOCK: &str = "run `timedatectl`, and turn on NTP with `timedatectl set-ntp true`";

/// Peers that have stopped sending. If this node collects from the peer and cannot reach it, the link reports that
/// instead.
pub(super) fn silent_neighbours(status: &Status) -> Vec<Problem> {
    let mut problems = Vec::new();
    for peer in &status.neighbours {
        let Some(since) = peer.silent_since_ms else { continue };
        if has_inactive_link_to(status, &peer.name) {
            continue;
        }

        let mut text = format!("has sent nothing for {}", age(status, since));
        if let Some(lines) = peer.backlog_metrics {
            text += &format!("; last reported backlog: {}", metrics(lines));
        }

        let subject = Subject::Node(peer.name.clone());
        let remedy =
            format!("on its host, run `systemctl status packetboat@{}` and `packetboat status`", peer.name);
        problems.push(Problem::new(Severity::Critical, subject, text, remedy).since(since));
    }
    problems
}

/// Whether a link to `peer` is not up.
fn has_inactive_link_to(status: &Status, peer: &str) -> bool {
    status
        .links
        .iter()
        .filter(|link| link.state != LinkState::Up)
        .flat_map(|link| &link.next_hops)
        .any(|next_hop| next_hop.name == peer)
}

/// Clock skew between this node and its peers. If all peers agree with each other, the local clock is blamed.
pub(super) fn wrong_clocks(status: &Status) -> Vec<Problem> {
    let skewed_clocks: Vec<_> = status.clocks.iter().filter(|clock| clock.differs()).collect();
    let are_all_skewed = skewed_clocks.len() == status.clocks.len();

    if are_all_skewed && skewed_clocks.len() > 1 {
        let peer_offset = skewed_clocks[0].ahead_ms;
        let peers_agree = skewed_clocks.iter().all(|clock| (clock.ahead_ms - peer_offset).abs() < AGREE);
        if peers_agree {
            let local_offset = Offset::default() - peer_offset;
            let peers = some_of(skewed_clocks.iter().map(|clock| clock.node.as_str()));
            return vec![wrong_clock(local_offset, &foreign(&peers))];
        }
    }

    let location = if are_all_skewed { "Either clock may be off: on both hosts" } else { "On its host" };
    let mut problems = Vec::new();
    for clock in skewed_clocks {
        let text = format!("its clock is {} this host's", ahead(clock.ahead_ms));
        problems.push(of_clock(Subject::Node(foreign(&clock.node)), text, location));
    }
    problems
}

/// The problem of a host whose clock is `offset` ahead of `others`.
pub(crate) fn wrong_clock(offset: Offset, others: &str) -> Problem {
    of_clock(Subject::Clock, format!("this host is {} {others}", ahead(offset)), "On this host")
}

fn of_clock(subject: Subject, text: String, location: &str) -> Problem {
    let remedy = format!("clock skew gives metrics incorrect timestamps. {location}, {SET_CLOCK}");
    Problem::new(Severity::Warning, subject, text, remedy)
}

/// Formats a clock offset.
pub(super) fn ahead(offset: Offset) -> String {
    // Round to ten seconds, so that network latency does not turn 2h into 1h 59m.
    let seconds = (offset.abs().as_secs() + 5) / 10 * 10;
    let direction = if offset.0 > 0 { "ahead of" } else { "behind" };
    format!("{} {direction}", Rounded(Duration::from_secs(seconds)))
}
