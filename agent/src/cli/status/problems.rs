//! Renders problems and their remedies for a terminal.

use forwarder::WallTime;
use status::losses::{format_date, format_time_range};
use status::problems::{Severity, StatusProblem};

use super::screen::{TerminalCapabilities, TerminalTextStyle};
use crate::cli::escape::EscapedLine;

/// Formats `problems`, which are sorted worst first. To fit `max_rows`, it omits remedies and then whole problems from
/// the end, but never the worst problem.
pub(super) fn format_problem_list(
    problems: &[&StatusProblem],
    now: WallTime,
    screen: &TerminalCapabilities,
    max_rows: usize,
) -> String {
    let mut paragraphs: Vec<_> = problems
        .iter()
        .map(|problem| format_problem_with_remedy(problem, now, screen))
        .collect();
    let mut rows: usize = paragraphs.iter().map(|text| screen.text_height(text)).sum();

    // Omit consequences first. They come last.
    while rows > max_rows && problems[paragraphs.len() - 1].caused_by.is_some() {
        let last = paragraphs.pop().unwrap_or_default();
        rows -= screen.text_height(&last);
    }

    // Omit remedies, starting with the least severe problem.
    for (text, problem) in paragraphs.iter_mut().zip(problems).rev() {
        if rows > max_rows {
            rows -= screen.text_height(text);
            *text = format_problem_summary(problem, now, screen);
            rows += screen.text_height(text);
        }
    }

    // Omit whole problems, and leave one row for their count.
    if rows > max_rows && paragraphs.len() > 1 {
        while rows >= max_rows && paragraphs.len() > 1 {
            let last = paragraphs.pop().unwrap_or_default();
            rows -= screen.text_height(&last);
        }
        paragraphs.push(screen.format_omitted_count(problems.len() - paragraphs.len()));
    }

    paragraphs.concat()
}

/// Formats a problem with its remedy below it. A consequence needs no remedy of its own.
pub(in crate::cli) fn format_problem_with_remedy(
    problem: &StatusProblem,
    now: WallTime,
    screen: &TerminalCapabilities,
) -> String {
    if problem.caused_by.is_some() {
        return format_problem_summary(problem, now, screen);
    }

    format_problem_summary(problem, now, screen)
        + &screen.format_paragraph(TerminalTextStyle::Plain, "", &EscapedLine(&problem.remedy).to_string())
}

fn format_problem_summary(problem: &StatusProblem, now: WallTime, screen: &TerminalCapabilities) -> String {
    let StatusProblem { subject, text, caused_by, .. } = problem;
    if let Some(cause) = caused_by {
        let text = format!("{subject}: {text} (caused by {})", cause.describe_as_cause());
        return screen.format_paragraph(TerminalTextStyle::Faint, "affected", &EscapedLine(text).to_string());
    }

    let (tone, label) = match problem.severity {
        Severity::Critical => (TerminalTextStyle::Bad, "CRITICAL"),
        Severity::Warning => (TerminalTextStyle::Warning, "WARNING"),
        Severity::Info => (TerminalTextStyle::Faint, "INFO"),
    };

    let since = problem
        .since_ms
        .map(|since| format!(" (since {})", format_time_range(since, since, &format_date(now))));
    let details = EscapedLine(format!("{subject}: {text}{}", since.unwrap_or_default())).to_string();
    match &problem.headline {
        Some(headline) => {
            screen.format_paragraph(tone, label, &EscapedLine(headline).to_string())
                + &screen.format_paragraph(TerminalTextStyle::Plain, "", &details)
        }
        None => screen.format_paragraph(tone, label, &details),
    }
}
