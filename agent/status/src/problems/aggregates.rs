//! Points that are missing from the results of aggregates.

use pipeline::ingest::{AggregationView, REPORT_DURATION, SkipReason, SkippedPointsView};
use topology::humanize::{ShellWord, format_count};
use topology::text::format_size;

use super::{ProblemKind, ProblemSubject, Severity, StatusProblem, replace_backticks};
use crate::NodeStatus;

pub(super) fn diagnose_skipped_points(status: &NodeStatus) -> Vec<StatusProblem> {
    let Some(aggregation) = &status.aggregation else {
        return Vec::new();
    };

    let mut problems = Vec::new();
    for points in &aggregation.skipped {
        let age = status.now_ms.offset_from(points.last_ms).abs();
        if points.count > 0 && age < REPORT_DURATION {
            problems.push(skipped_points_problem(status, aggregation, points));
        }
    }
    problems
}

fn skipped_points_problem(
    status: &NodeStatus,
    aggregation: &AggregationView,
    points: &SkippedPointsView,
) -> StatusProblem {
    let memory_cause = format!("over the memory limit of {}", format_size(aggregation.memory_limit_bytes));
    let (cause, advice) = match points.reason {
        SkipReason::Late => (
            "too late for the bucket",
            "raise the aggregate's `wait`, or check the sender's clock and flush interval",
        ),
        SkipReason::Future => {
            ("more than five minutes in the future", "compare the clocks of the sender and this host")
        }
        SkipReason::MemoryLimit => (
            memory_cause.as_str(),
            "raise the agent's `aggregate_memory`, or use fewer captures in `outputs`",
        ),
        SkipReason::InvalidName => ("output name empty or too long", "correct the aggregate's `outputs`"),
        SkipReason::Unsupported => (
            "Prometheus counters, histograms, tenants and infinite values are not supported",
            "they were forwarded unchanged. Exclude them with `unless`, and use a recording rule",
        ),
    };

    let count = format_count(points.count, "point", "points");
    let example = replace_backticks(&format!("{} from {}", points.example, points.client));
    let text = format!("skipped {count}: {cause}; latest: {example}");

    let mut remedy = advice.to_owned();
    if points.reason != SkipReason::Unsupported {
        let dir = ShellWord::from_path(&status.spool_dir);
        remedy += &format!(
            ". The points were forwarded unchanged. Those with the name of an output are in `packetboat spool dead-letters --dir {dir}` instead"
        );
    }

    let (kind, severity) = match points.reason {
        SkipReason::MemoryLimit => (ProblemKind::AggregateMemoryFull, Severity::Critical),
        _ => (ProblemKind::AggregatePointsSkipped, Severity::Warning),
    };
    let subject = ProblemSubject::Other(format!("aggregates ({})", points.reason));
    StatusProblem::new(kind, severity, subject, text, remedy).with_start_time(points.first_ms)
}
