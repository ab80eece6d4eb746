//! Renders problems and their remedies for a terminal.

use forwarder::Wall;

use super::screen::{Screen, Tone};
use crate::cli::one_line::OneLine;
use crate::status::losses::{day, range};
use crate::status::problems::{Problem, Severity};

/// Formats `problems`, which are sorted worst first. To fit `max_rows`, it omits remedies and then whole problems from
/// the end, but never the worst problem.
pub(super) fn problem_list(problems: &[&Problem], now: Wall, screen: &Screen, max_rows: usize) -> String {
    let mut paragraphs: Vec<_> =
        problems.iter().map(|problem| problem_paragraphs(problem, now, screen)).collect();
    let mut rows: usize = paragraphs.iter().map(|text| screen.height(text)).sum();

    // Omit remedies, starting with the least severe problem.
    for (text, problem) in paragraphs.iter_mut().zip(problems).rev() {
        if rows > max_rows {
            rows -= screen.height(text);
            *text = problem_summary(problem, now, screen);
            rows += screen.height(text);
        }
    }

    // Omit whole problems, and leave one row for their count.
    if rows > max_rows && paragraphs.len() > 1 {
        while rows >= max_rows && paragraphs.len() > 1 {
            let last = paragraphs.pop().unwrap_or_default();
            rows -= screen.height(&last);
        }
        paragraphs.push(screen.omitted(problems.len() - paragraphs.len()));
    }

    paragraphs.concat()
}

/// Formats a problem with its remedy below it.
pub(in crate::cli) fn problem_paragraphs(problem: &Problem, now: Wall, screen: &Screen) -> String {
    problem_summary(problem, now, screen)
        + &screen.paragraph(Tone::Plain, "", &OneLine(&problem.remedy).to_string())
}

fn problem_summary(problem: &Problem, now: Wall, screen: &Screen) -> String {
    let (tone, label) = match problem.severity {
        Severity::Critical => (Tone::Bad, "CRITICAL"),
        Severity::Warning => (Tone::Doubtful, "WARNING"),
        Severity::Info => (Tone::Faint, "INFO"),
    };

    let since = problem.since_ms.map(|since| format!(" (since {})", range(since, since, &day(now))));
    let Problem { subject, text, .. } = problem;
    let text = format!("{subject}: {text}{}", since.unwrap_or_default());
    screen.paragraph(tone, label, &OneLine(text).to_string())
}
