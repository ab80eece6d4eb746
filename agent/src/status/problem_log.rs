//! Logs each problem with its remedy when it first appears, and again when its severity increases.

use std::collections::HashMap;
use std::time::Duration;

use forwarder::Steady;

use crate::status::problems::{Problem, Severity, Subject, Tense};

/// A problem that recurs within this time is not logged again.
const REMEMBERED: Duration = Duration::from_secs(10 * 60);

/// The problems already logged, each with its worst severity and the time when it was last seen.
#[derive(Debug, Default)]
pub(super) struct ProblemLog(HashMap<String, (Severity, Steady)>);

impl ProblemLog {
    /// Logs the `problems` that are new or have become more severe.
    pub(super) fn log(&mut self, problems: &[Problem], now: Steady) {
        for Problem { subject, text, remedy, .. } in self.due(problems, now) {
            tracing::warn!(remedy, "{subject}: {text}");
        }
    }

    fn due<'a>(&mut self, problems: &'a [Problem], now: Steady) -> Vec<&'a Problem> {
        self.0.retain(|_, (_, seen_at)| now.since(*seen_at) < REMEMBERED);
        let mut due = Vec::new();
        for problem in problems.iter().filter(|it| it.severity != Severity::Info && it.tense != Tense::Past) {
            let (worst, seen_at) = self.0.entry(identity(problem)).or_insert((Severity::Info, now));
            due.extend((problem.severity < *worst).then_some(problem));
            (*worst, *seen_at) = (problem.severity.min(*worst), now);
        }
        due
    }
}

/// The deduplication key of a problem: its subject, and the first words of its text without any numbers.
fn identity(problem: &Problem) -> String {
    let mut parts = problem.text.split(|char: char| char.is_ascii_digit());
    let words = parts.find(|part| part.contains(' ')).unwrap_or(&problem.text);
    // The list of affected clients changes often.
    match &problem.subject {
        Subject::Client(_) => format!("client: {words}"),
        subject => format!("{subject}: {words}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_problem_is_logged_when_it_appears_and_when_it_gets_worse() {
        let mut log = ProblemLog::default();
        let mut is_due = |severity, text: &str, minute: i64| {
            let (subject, text, remedy) = ("link eu".into(), text.to_owned(), String::new());
            let problem = Problem::new(severity, subject, text, remedy);
            !log.due(&[problem], Steady(minute * 60_000)).is_empty()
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
