//! Diagnoses a node's problems and suggests remedies. `packetboat status`, the web page at `/` and the systemd status
//! line all show this list. It is a pure function of a [`Status`].
//!
//! A remedy is a sentence, often with a copyable command in backticks.

mod acks;
mod admin;
mod certificates;
mod clients;
mod databases;
mod far_end;
mod graphite;
mod links;
mod node;
mod producers;
pub(crate) mod sites;
mod spool;
mod topologies;
mod untrusted;

use std::cmp::Reverse;

use forwarder::humanize::grouped;
use forwarder::{Rounded, Wall};

use crate::status::{Status, cut};

pub(crate) use super::problem::{Problem, Severity, Subject, Tense};
pub(crate) use node::wrong_clock;

/// Clients, users or nodes with the same error are grouped into one problem, which names at most this many.
const NAMED_MAX: usize = 3;

impl Problem {
    /// Creates an ongoing problem with an unknown start time.
    pub(crate) fn new(severity: Severity, subject: Subject, text: String, remedy: String) -> Self {
        Self { severity, subject, text, since_ms: None, remedy, tense: Tense::Present, is_tls_failure: false }
    }

    /// Sets the start time.
    pub(crate) fn since(self, start: impl Into<Option<Wall>>) -> Self {
        Self { since_ms: start.into(), ..self }
    }

    /// Sets the timing of the impact.
    fn with_phase(self, phase: Tense) -> Self {
        Self { tense: phase, ..self }
    }

    /// Returns a copy with each text truncated to `max_chars` characters.
    pub(crate) fn cut(&self, max_chars: usize) -> Self {
        let subject = cut(&self.subject.to_string(), max_chars).as_str().into();
        Self { subject, text: cut(&self.text, max_chars), remedy: cut(&self.remedy, max_chars), ..*self }
    }

    /// The sort key: worst first, then newest first.
    pub(crate) fn rank(&self) -> impl Ord + use<> {
        (self.severity, self.tense, Reverse(self.since_ms))
    }
}

/// Returns all problems of a node, worst first.
pub(crate) fn find(status: &Status) -> Vec<Problem> {
    let mut problems = spool::losses(status);
    problems.extend(spool::full(status));
    problems.extend(links::links(status));
    problems.extend(acks::all(status));
    problems.extend(node::silent_neighbours(status));
    problems.extend(topologies::all(status));
    problems.extend(node::wrong_clocks(status));
    problems.extend(clients::locked_out_users(status));
    problems.extend(admin::all(status));
    problems.extend(spool::filling(status));
    problems.extend(links::backlogs(status));
    problems.extend(databases::databases(status));
    problems.extend(graphite::all(status));
    problems.extend(clients::troubled_clients(status));
    problems.extend(clients::quiet_inputs(status));
    problems.extend(producers::all(status));
    problems.extend(sites::unverified(status));
    problems.extend(sites::duplicate_agents(status));

    // These two come last, because they depend on the problems above.
    let late_sites = sites::late(status, &problems);
    problems.extend(late_sites);
    certificates::add(status, &mut problems);

    // Problems of the same rank keep the order above.
    problems.sort_by_key(Problem::rank);
    problems
}

/// Removes backticks from untrusted text, so that only our own commands are shown as copyable.
pub(crate) fn foreign(text: &str) -> String {
    text.replace('`', "'")
}

/// The time since `since`.
fn age(status: &Status, since: Wall) -> Rounded {
    Rounded(status.now_ms.since(since))
}

/// Names the first few of `names`, and counts the others.
fn some_of<'a>(mut names: impl Iterator<Item = &'a str>) -> String {
    let first_names = names.by_ref().take(NAMED_MAX).collect::<Vec<_>>().join(", ");
    match names.count() {
        0 => first_names,
        more => format!("{first_names} and {more} more"),
    }
}

/// Formats a metric count with its unit.
fn metrics(lines: i64) -> String {
    match lines {
        1 => "1 metric".to_owned(),
        lines => format!("{} metrics", grouped(lines.max(0).unsigned_abs())),
    }
}

#[cfg(test)]
mod tests;
