//! Logs each problem with its remedy when it first appears, and again when its severity increases.

use std::collections::HashMap;
use std::time::Duration;

use forwarder::SteadyTime;

use crate::status::problems::{ProblemImpactTiming, ProblemSubject, Severity, StatusProblem};

/// A problem that recurs within this time is not logged again.
const DEDUP_WINDOW: Duration = Duration::from_secs(10 * 60);

/// The problems already logged, by deduplication key.
#[derive(Debug, Default)]
pub(super) struct NewProblemLogger(HashMap<String, LoggedProblem>);

#[derive(Debug)]
struct LoggedProblem {
    worst_severity: Severity,
    last_seen_at: SteadyTime,
}

impl NewProblemLogger {
    /// Logs the `problems` that are new or have become more severe.
    pub(super) fn log_new_or_worse(&mut self, problems: &[StatusProblem], now: SteadyTime) {
        for StatusProblem { subject, text, remedy, .. } in self.take_new_or_worse_problems(problems, now) {
            tracing::warn!(remedy, "{subject}: {text}");
        }
    }

    fn take_new_or_worse_problems<'a>(
        &mut self,
        problems: &'a [StatusProblem],
        now: SteadyTime,
    ) -> Vec<&'a StatusProblem> {
        self.0.retain(|_, entry| now.since(entry.last_seen_at) < DEDUP_WINDOW);

        let mut due_problems = Vec::new();
        for problem in problems {
            if problem.severity == Severity::Info || problem.phase == ProblemImpactTiming::Past {
                continue;
            }

            let entry = self
                .0
                .entry(dedup_key(problem))
                .or_insert(LoggedProblem { worst_severity: Severity::Info, last_seen_at: now });
            entry.last_seen_at = now;

            // Severities are ordered worst first.
            if problem.severity < entry.worst_severity {
                entry.worst_severity = problem.severity;
                due_problems.push(problem);
            }
        }
        due_problems
    }
}

/// The deduplication key of a problem: its subject, and the first words of its text without any numbers.
fn dedup_key(problem: &StatusProblem) -> String {
    let mut parts = problem.text.split(|char: char| char.is_ascii_digit());
    let words = parts.find(|part| part.contains(' ')).unwrap_or(&problem.text);

    match &problem.subject {
        // The list of affected clients changes often.
        ProblemSubject::Client(_) => format!("client: {words}"),
        subject => format!("{subject}: {words}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::problems::ProblemKind;

    #[test]
    fn a_problem_is_logged_when_it_appears_and_when_it_gets_worse() {
        let mut log = NewProblemLogger::default();
        let mut is_due = |severity, text: &str, minute: i64| {
            let problem = StatusProblem::new(
                ProblemKind::LinkDown,
                severity,
                "link eu".into(),
                text.to_owned(),
                String::new(),
            );
            !log.take_new_or_worse_problems(&[problem], SteadyTime(minute * 60_000))
                .is_empty()
        };

        assert!(is_due(Severity::Warning, "down for 10s", 0));
        assert!(!is_due(Severity::Warning, "down for 1m", 1));
        assert!(is_due(Severity::Critical, "down for 2m", 2));
        assert!(!is_due(Severity::Info, "catching up", 3));

        assert!(!is_due(Severity::Warning, "down for 10s", 9), "it comes back");
        assert!(is_due(Severity::Warning, "stalled for 30s", 9));
        assert!(is_due(Severity::Warning, "down for 10s", 19));

        assert!(is_due(Severity::Warning, "1,200 metrics set aside", 19));
        assert!(!is_due(Severity::Warning, "35 metrics set aside", 19));
        assert!(is_due(Severity::Warning, "1,200 metrics orphaned", 19));
    }
}
