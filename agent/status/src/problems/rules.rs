//! Problems that a node's rules cause.

use super::{ProblemImpactTiming, ProblemKind, ProblemSubject, Severity, StatusProblem, replace_backticks};
use crate::NodeStatus;

/// Series that overwrite each other because rules give them the same name.
pub(super) fn diagnose_rule_collision(status: &NodeStatus) -> Option<StatusProblem> {
    let collision = status.rule_collision.as_ref()?;
    let text = format!(
        "several series are merged into {} and overwrite each other",
        replace_backticks(&collision.example)
    );

    let mut remedy =
        "rules do not add up values, so keep the tag or segment that distinguishes the series, or set \
                      `merge: true` on the rule if this is intended"
            .to_owned();
    if !collision.rule.is_empty() {
        remedy += &format!(". Rules applied: {}", replace_backticks(&collision.rule));
    }

    let subject = ProblemSubject::Other("rules".to_owned());
    let problem = StatusProblem::new(ProblemKind::SeriesCollision, Severity::Warning, subject, text, remedy);
    Some(problem.with_phase(ProblemImpactTiming::Losing))
}
