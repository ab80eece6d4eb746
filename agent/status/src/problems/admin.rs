//! Drains and pauses. An operator requested them, so they only become warnings once they appear to be forgotten.

use std::time::Duration;

use forwarder::{LinkState, WallTime};
use topology::humanize::ShellWord;

use super::{ProblemKind, ProblemSubject, Severity, StatusProblem, format_age, format_metric_count, links};
use crate::{LinkStatusView, NodeStatus};

const WARNING_DELAY: Duration = Duration::from_secs(4 * 3600);

pub(super) fn diagnose_drain_and_pauses(status: &NodeStatus) -> Vec<StatusProblem> {
    let mut problems = Vec::new();
    if let Some(since) = status.draining_since_ms {
        problems.push(drain_problem(status, since));
    }

    for link in &status.links {
        if link.state == LinkState::Paused {
            problems.push(pause_problem(status, link));
        }
    }
    problems
}

fn drain_problem(status: &NodeStatus, since: WallTime) -> StatusProblem {
    let progress = match (status.spool.unsent_lines(), status.spool.unacknowledged_lines()) {
        (0, 0) if status.spool.open_bucket_points > 0 => {
            "waiting for the results of open aggregation buckets".to_owned()
        }
        (0, 0) => "backlog empty, safe to shut down".to_owned(),
        (0, lines) => format!("{} at the broker still unacknowledged", format_metric_count(lines)),
        (lines, _) => format!("{} still to send", format_metric_count(lines)),
    };
    let text = format!("not accepting metrics for {}; {progress}", format_age(status, since));

    let dir = ShellWord::from_path(&status.spool_dir);
    let remedy = format!("to accept metrics again, run `packetboat drain --cancel --dir {dir}`");
    admin_command_problem(
        status,
        ProblemKind::Draining,
        ProblemSubject::Other("drain".to_owned()),
        text,
        since,
        remedy,
    )
}

fn pause_problem(status: &NodeStatus, link: &LinkStatusView) -> StatusProblem {
    let text = format!(
        "paused for {}{}",
        format_age(status, link.since_ms),
        links::format_backlog_suffix(status, link)
    );

    // Pausing a whole link also pauses its sub-link for each additional queue.
    let parent_link = status
        .links
        .iter()
        .filter(|other| other.state == LinkState::Paused && other.since_ms == link.since_ms)
        .find(|other| link.name.starts_with(&format!("{}:", other.name)));
    let link_to_resume = parent_link.unwrap_or(link);

    let name = ShellWord::new(&link_to_resume.name);
    let dir = ShellWord::from_path(&status.spool_dir);
    let remedy = format!("to continue, run `packetboat resume {name} --dir {dir}`");
    let mut problem = admin_command_problem(
        status,
        ProblemKind::LinkPaused,
        ProblemSubject::Link(link.name.clone()),
        text,
        link.since_ms,
        remedy,
    );

    // The pause prevents the drain from finishing.
    if status.draining_since_ms.is_some() && links::backlog_lines(status, link) > 0 {
        problem.severity = Severity::Warning;
    }
    problem
}

fn admin_command_problem(
    status: &NodeStatus,
    kind: ProblemKind,
    subject: ProblemSubject,
    text: String,
    since: WallTime,
    remedy: String,
) -> StatusProblem {
    let seems_forgotten = status.now_ms.since(since) >= WARNING_DELAY;
    let severity = if seems_forgotten {
        Severity::Warning
    } else {
        Severity::Info
    };
    StatusProblem::new(kind, severity, subject, text, remedy).with_start_time(since)
}
