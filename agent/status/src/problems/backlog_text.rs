//! Describes the backlog of a link in the text of a problem.

use spool::SpoolLinkReport;

use super::{format_age, format_metric_count};
use crate::NodeStatus;

/// The backlog of a link as all views count it. A replay is named separately.
pub(super) fn format_backlog(report: &SpoolLinkReport) -> String {
    describe_backlog(report, "")
}

pub(super) fn format_backlog_with_age(status: &NodeStatus, report: &SpoolLinkReport) -> String {
    match report.waiting_since_ms {
        Some(since) => describe_backlog(report, &format!(", oldest {}", format_age(status, since))),
        None => format_backlog(report),
    }
}

fn describe_backlog(report: &SpoolLinkReport, age: &str) -> String {
    let format_lines = |lines: u64| format_metric_count(lines.cast_signed());
    match (report.waiting_lines(), report.undelivered_replay_lines()) {
        (waiting, 0) => format!("{} waiting{age}", format_lines(waiting)),
        (0, replay) => format!("a replay of {}", format_lines(replay)),
        (waiting, replay) => {
            format!("{} waiting{age}, and a replay of {}", format_lines(waiting), format_lines(replay))
        }
    }
}
