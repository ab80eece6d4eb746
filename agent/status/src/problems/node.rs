//! Node-level problems: silent peers and clock skew.

use std::time::Duration;

use forwarder::wire::{UPGRADE_REMEDY, is_unsupported_release};
use forwarder::{ClockOffset, RoundedDuration};

use super::Component;
use super::{
    ProblemKind, ProblemSubject, Severity, StatusProblem, format_age, format_metric_count, format_name_list,
    replace_backticks,
};
use crate::NodeStatus;

/// Clocks that differ by less than this count as synchronized.
const CLOCK_SKEW_TOLERANCE: Duration = Duration::from_secs(60);
const SET_CLOCK_ADVICE: &str = "run `timedatectl`, and turn on NTP with `timedatectl set-ntp true`";

/// Peers that have stopped sending.
pub(super) fn diagnose_silent_peers(status: &NodeStatus) -> Vec<StatusProblem> {
    let mut problems = Vec::new();
    for peer in &status.peers {
        let Some(since) = peer.silent_since_ms else { continue };

        let mut text = format!("has sent nothing for {}", format_age(status, since));
        if let Some(lines) = peer.backlog_metrics {
            text += &format!("; last reported backlog: {}", format_metric_count(lines));
        }

        let subject = ProblemSubject::Node(peer.name.clone());
        let remedy =
            format!("on its host, run `systemctl status packetboat@{}` and `packetboat status`", peer.name);
        problems.push(
            StatusProblem::new(ProblemKind::PeerSilent, Severity::Critical, subject, text, remedy)
                .with_start_time(since),
        );
    }
    problems
}

/// Clock skew between this node and its peers. If all peers agree with each other, the local clock is blamed.
pub(super) fn diagnose_clock_skew(status: &NodeStatus) -> Vec<StatusProblem> {
    let skewed_clocks: Vec<_> = status.clocks.iter().filter(|clock| clock.is_skewed()).collect();
    let are_all_skewed = skewed_clocks.len() == status.clocks.len();

    if are_all_skewed && skewed_clocks.len() > 1 {
        let peer_offset = skewed_clocks[0].ahead_ms;
        let peers_agree = skewed_clocks
            .iter()
            .all(|clock| (clock.ahead_ms - peer_offset).abs() < CLOCK_SKEW_TOLERANCE);
        if peers_agree {
            let local_offset = ClockOffset::default() - peer_offset;
            let peers = format_name_list(skewed_clocks.iter().map(|clock| clock.node.as_str()));
            return vec![local_clock_problem(local_offset, &replace_backticks(&peers))];
        }
    }

    let location = if are_all_skewed {
        "Either clock may be off: on both hosts"
    } else {
        "On its host"
    };
    let mut problems = Vec::new();
    for clock in skewed_clocks {
        let text = format!("its clock is {} this host's", format_clock_offset(clock.ahead_ms));
        problems.push(clock_skew_problem(
            ProblemKind::PeerClockSkew,
            ProblemSubject::Node(replace_backticks(&clock.node)),
            text,
            location,
        ));
    }
    problems
}

/// The problem of a host whose clock is `offset` ahead of `others`.
pub(crate) fn local_clock_problem(offset: ClockOffset, others: &str) -> StatusProblem {
    clock_skew_problem(
        ProblemKind::ClockSkew,
        ProblemSubject::Clock,
        format!("this host is {} {others}", format_clock_offset(offset)),
        "On this host",
    )
}

fn clock_skew_problem(
    kind: ProblemKind,
    subject: ProblemSubject,
    text: String,
    location: &str,
) -> StatusProblem {
    let remedy = format!("clock skew gives metrics incorrect timestamps. {location}, {SET_CLOCK_ADVICE}");
    StatusProblem::new(kind, Severity::Warning, subject, text, remedy)
}

/// Formats a clock offset.
pub(super) fn format_clock_offset(offset: ClockOffset) -> String {
    // Round to ten seconds, so that network latency does not turn 2h into 1h 59m.
    let seconds = (offset.abs().as_secs() + 5) / 10 * 10;
    let direction = if offset.0 > 0 { "ahead of" } else { "behind" };
    format!("{} {direction}", RoundedDuration(Duration::from_secs(seconds)))
}

/// The node `name` runs a `version` that is too old for this release.
pub(crate) fn diagnose_release(name: &str, version: &str) -> Option<StatusProblem> {
    if !is_unsupported_release(version) {
        return None;
    }

    let subject = ProblemSubject::Node(name.to_owned());
    let text = format!("runs Packetboat {version}, which this release does not support");
    let problem = StatusProblem::new(
        ProblemKind::NodeOutdated,
        Severity::Warning,
        subject,
        text,
        UPGRADE_REMEDY.to_owned(),
    );
    Some(problem.with_component(Component::node(name)))
}
