//! Renders problems and their remedies for a terminal.

use forwarder::Wall;

use super::screen::{Screen, Tone};
use crate::cli::one_line::OneLine;
use crate::status::losses::{day, range};
use crate::status::problems::{Problem, Severity};

/// Formats `problems`, which are sorted worst first. To fit `rows_max`, it omits remedies and then whole problems from
/// the end, but never the worst problem.
pub(super) fn problem_list(problems: &[&Problem], now: Wall, screen: &Screen, rows_max: usize) -> String {
    let mut shown = Vec::from_iter(problems.iter().map(|it| problem_paragraphs(it, now, screen)));
    let mut rows: usize = shown.iter().map(|text| screen.height(text)).sum();
    for (text, problem) in shown.iter_mut().zip(problems).rev() {
        if rows > rows_max {
            rows -= screen.height(text);
            *text = problem_summary(problem, now, screen);
            rows += screen.height(text);
        }
    }
    if rows > rows_max && shown.len() > 1 {
        while rows >= rows_max && shown.len() > 1 {
            rows -= screen.height(&shown.pop().unwrap_or_default());
        }
        shown.push(screen.omitted(problems.len() - shown.len()));
    }
    shown.concat()
}

/// Formats a problem with its remedy below it.
pub(in crate::cli) fn problem_paragraphs(problem: &Problem, now: Wall, screen: &Screen) -> String {
    problem_summary(problem, now, screen)
        + &screen.paragraph((Tone::Plain, ""), &OneLine(&problem.remedy).to_string())
}

fn problem_summary(problem: &Problem, now: Wall, screen: &Screen) -> String {
    let label = match problem.severity {
        Severity::Critical => (Tone::Bad, "CRITICAL"),
        Severity::Warning => (Tone::Doubtful, "WARNING"),
        Severity::Info => (Tone::Faint, "INFO"),
    };
    let since = problem.since_ms.map(|since| format!(" (since {})", range(since, since, &day(now))));
    let Problem { subject, text, .. } = problem;
    let text = format!("{subject}: {text}{}", since.unwrap_or_default());
    screen.paragraph(label, &OneLine(text).to_string())
}
