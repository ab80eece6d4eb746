//! Drains and pauses. An operator requested them, so they only become warnings once they appear to be forgotten.

use std::time::Duration;

use forwarder::humanize::ShellWord;
use forwarder::{LinkState, Wall};

use super::{Problem, Severity, Subject, age, links, metrics};
use crate::status::{LinkShown, Status};

const FORGOTTEN_AFTER: Duration = Duration::from_secs(4 * 3600);

pub(super) fn all(status: &Status) -> Vec<Problem> {
    let mut problems = Vec::new();
    if let Some(since) = status.draining_since_ms {
        problems.push(drain(status, since));
    }

    for link in &status.links {
        if link.state == LinkState::Paused {
            problems.push(pause(status, link));
        }
    }
    problems
}

fn drain(status: &Status, since: Wall) -> Problem {
    let progress = match (status.spool.unsent_lines(), status.spool.unacknowledged_lines()) {
        (0, 0) => "backlog empty, safe to shut down".to_owned(),
        (0, lines) => format!("{} at the broker still unacknowledged", metrics(lines)),
        (lines, _) => format!("{} still to send", metrics(lines)),
    };
    let text = format!("not accepting metrics for {}; {progress}", age(status, since));

    let dir = ShellWord::path(&status.spool_dir);
    let remedy = format!("to accept metrics again, run `packetboat drain --cancel --dir {dir}`");
    problem(status, Subject::Other("drain".to_owned()), text, since, remedy)
}

fn pause(status: &Status, link: &LinkShown) -> Problem {
    let text = format!("paused for {}{}", age(status, link.since_ms), links::waits(status, link));

    // Pausing a whole link also pauses its sub-link for each additional queue.
    let parent_link = status
        .links
        .iter()
        .filter(|other| other.state == LinkState::Paused && other.since_ms == link.since_ms)
        .find(|other| link.name.starts_with(&format!("{}:", other.name)));
    let link_to_resume = parent_link.unwrap_or(link);

    let name = ShellWord::of(&link_to_resume.name);
    let dir = ShellWord::path(&status.spool_dir);
    let remedy = format!("to continue, run `packetboat resume {name} --dir {dir}`");
    let mut problem = problem(status, Subject::Link(link.name.clone()), text, link.since_ms, remedy);

    // The pause prevents the drain from finishing.
    if status.draining_since_ms.is_some() && links::waiting(status, link) > 0 {
        problem.severity = Severity::Warning;
    }
    problem
}

fn problem(status: &Status, subject: Subject, text: String, since: Wall, remedy: String) -> Problem {
    let seems_forgotten = status.now_ms.since(since) >= FORGOTTEN_AFTER;
    let severity = if seems_forgotten { Severity::Warning } else { Severity::Info };
    Problem::new(severity, subject, text, remedy).since(since)
}
