//! Diagnoses a node's problems and suggests remedies. `packetboat status`, the web page at `/` and the systemd status
//! line all show this list. It is a pure function of a [`NodeStatus`].
//!
//! A remedy is a sentence, often with a copyable command in backticks.

mod acks;
mod admin;
mod aggregates;
mod backlog;
mod backlog_text;
mod catch_up;
mod causes;
mod certificates;
mod clients;
mod databases;
pub(crate) mod estimates;
mod finding;
mod graph;
mod graphite;
pub(crate) mod headline;
mod link_advisor;
mod links;
mod network;
mod node;
mod producers;
mod rules;
mod senders;
pub(crate) mod sites;
mod spool;
mod suspects;
mod topologies;
mod untrusted;

use std::cmp::Reverse;
use std::collections::HashSet;

use forwarder::{RoundedDuration, WallTime};
use topology::humanize::format_thousands;
use topology::text::truncate;

use crate::NodeStatus;

pub(crate) use super::problem::{
    CRITICAL_OUTAGE_THRESHOLD, ComponentKind, ProblemImpactTiming, RECONNECT_GRACE_PERIOD,
};
pub use super::problem::{Component, ProblemKind, ProblemSubject, Severity, StatusProblem};
pub(crate) use causes::attribute;
pub(crate) use finding::{Finding, group_late_sites};
pub(crate) use graph::{DeliveryGraph, Edge};
pub(crate) use link_advisor::find_failed_endpoint;
pub(crate) use node::{diagnose_release, local_clock_problem};
pub(crate) use suspects::set_suspected_component;

/// Clients, users or nodes with the same error are grouped into one problem, which names at most this many.
const MAX_LISTED_NAMES: usize = 3;

impl StatusProblem {
    /// Creates an ongoing problem with an unknown start time.
    pub fn new(
        kind: ProblemKind,
        severity: Severity,
        subject: ProblemSubject,
        text: String,
        remedy: String,
    ) -> Self {
        Self {
            kind,
            component: Component::default(),
            caused_by: None,
            headline: None,
            severity,
            subject,
            text,
            count: None,
            since_ms: None,
            remedy,
            phase: ProblemImpactTiming::Present,
        }
    }

    /// Sets the component at fault. Otherwise, [`suspects`] derives it from the kind and the subject.
    pub(crate) fn with_component(self, component: Component) -> Self {
        Self { component, ..self }
    }

    /// Sets the start time.
    pub fn with_start_time(self, start: impl Into<Option<WallTime>>) -> Self {
        Self { since_ms: start.into(), ..self }
    }

    /// Sets the timing of the impact.
    fn with_phase(self, phase: ProblemImpactTiming) -> Self {
        Self { phase, ..self }
    }

    /// Returns a copy without the headline, and with each text truncated to `max_chars` characters.
    pub(crate) fn with_truncated_texts(&self, max_chars: usize) -> Self {
        let subject = truncate(&self.subject.to_string(), max_chars).as_str().into();
        Self {
            subject,
            component: self.component.with_truncated_names(max_chars),
            caused_by: self
                .caused_by
                .as_ref()
                .map(|cause| cause.with_truncated_names(max_chars)),
            headline: None,
            text: truncate(&self.text, max_chars),
            remedy: truncate(&self.remedy, max_chars),
            ..*self
        }
    }

    /// The sort key: causes first, then worst first, then newest first.
    pub(crate) fn sort_key(&self) -> impl Ord + use<> {
        (self.caused_by.is_some(), self.severity, self.phase, Reverse(self.since_ms))
    }
}

/// Returns all problems of a node: the causes and then their consequences, each worst first.
pub(crate) fn diagnose_node(status: &NodeStatus) -> Vec<StatusProblem> {
    let now = status.now_ms;
    let mut findings = Vec::new();
    for mut problem in observe_problems(status) {
        set_suspected_component(&mut problem, status);
        findings.push(Finding::new(Component::node(&status.name), problem, now));
    }
    for watermark in &status.watermarks {
        findings.extend(Finding::from_watermark(&status.name, watermark, now));
    }

    let edges: Vec<_> = status
        .links
        .iter()
        .flat_map(|link| Edge::from_link(link, status))
        .collect();
    let attribution = attribute(findings, &DeliveryGraph::new(&edges, HashSet::new()));

    // Problems of the same rank keep the order in which they were observed.
    let mut problems = Vec::new();
    for Finding { mut problem, sites, .. } in group_late_sites(attribution.findings, now) {
        let has_one_cause = sites.iter().all(|site| site.blocked_at == sites[0].blocked_at);
        if has_one_cause {
            estimates::append_estimate(&mut problem, &status.estimates);
        }
        problem.headline = headline::for_node(&problem, &sites, status);
        problems.push(problem);
    }
    problems.sort_by_key(StatusProblem::sort_key);
    problems
}

/// Returns everything that is wrong apart from late sites, whatever its cause.
fn observe_problems(status: &NodeStatus) -> Vec<StatusProblem> {
    let mut problems = spool::diagnose_losses(status);
    problems.extend(spool::diagnose_full_spool(status));
    problems.extend(status.estimates.iter().filter_map(estimates::diagnose_estimate));
    problems.extend(links::diagnose_links(status));
    problems.extend(acks::diagnose_acks(status));
    problems.extend(node::diagnose_silent_peers(status));
    problems.extend(
        status
            .peer_health
            .iter()
            .filter_map(|peer| diagnose_release(&peer.name, &peer.version)),
    );
    problems.extend(topologies::diagnose_topology_drift(status));
    problems.extend(node::diagnose_clock_skew(status));
    problems.extend(clients::diagnose_unusable_passcode_files(status));
    problems.extend(admin::diagnose_drain_and_pauses(status));
    problems.extend(spool::diagnose_filling_spool(status));
    problems.extend(spool::diagnose_volatile_spool(status));
    problems.extend(links::diagnose_stuck_backlogs(status));
    problems.extend(databases::diagnose_unwritten_samples(status));
    problems.extend(graphite::diagnose_graphite(status));
    problems.extend(clients::diagnose_client_errors(status));
    problems.extend(senders::diagnose_senders(status));
    problems.extend(rules::diagnose_rule_collision(status));
    problems.extend(clients::diagnose_quiet_inputs(status));
    problems.extend(producers::diagnose_producers(status));
    problems.extend(aggregates::diagnose_skipped_points(status));
    problems.extend(sites::diagnose_unverified_ranges(status));
    problems.extend(sites::diagnose_duplicate_agents(status));
    problems.extend(certificates::diagnose_certificates(status));
    problems
}

/// Removes backticks from untrusted text, so that only our own commands are shown as copyable.
pub(crate) fn replace_backticks(text: &str) -> String {
    text.replace('`', "'")
}

/// The time since `since`.
fn format_age(status: &NodeStatus, since: WallTime) -> RoundedDuration {
    RoundedDuration(status.now_ms.since(since))
}

/// Names the first few of `names`, and counts the others.
fn format_name_list<'a>(mut names: impl Iterator<Item = &'a str>) -> String {
    let first_names = names.by_ref().take(MAX_LISTED_NAMES).collect::<Vec<_>>().join(", ");
    match names.count() {
        0 => first_names,
        more => format!("{first_names} and {more} more"),
    }
}

/// Formats a metric count with its unit.
fn format_metric_count(lines: i64) -> String {
    match lines {
        1 => "1 metric".to_owned(),
        lines => format!("{} metrics", format_thousands(lines.max(0).unsigned_abs())),
    }
}

#[cfg(test)]
mod tests;
