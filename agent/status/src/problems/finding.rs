//! A problem with the context that is needed to find its cause.

use std::collections::BTreeMap;
use std::time::Duration;

use forwarder::WallTime;

use super::{Component, ProblemSubject, StatusProblem, sites};
use crate::sites::WatermarkView;

/// A problem, and where it was observed.
#[derive(Debug, Clone)]
pub(crate) struct Finding {
    /// The node that reports the problem, or the component in which a survey found it.
    pub(crate) observer: Component,
    pub(crate) problem: StatusProblem,
    /// How long the problem has lasted. Unlike start times, ages are comparable between hosts with different clocks.
    pub(super) age: Option<Duration>,
    /// The watermarks of late sites. A finding has at most one until [`group_late_sites`] combines them.
    pub(crate) sites: Vec<WatermarkView>,
}

impl Finding {
    /// Creates a finding. `now` is the time on the clock that dated `problem`.
    pub(crate) fn new(observer: Component, problem: StatusProblem, now: WallTime) -> Self {
        let age = problem.since_ms.map(|since| now.since(since));
        Self { observer, problem, age, sites: Vec::new() }
    }

    /// Creates the finding for a `watermark` that the node `writer` reports, if it is late.
    pub(crate) fn from_watermark(writer: &str, watermark: &WatermarkView, now: WallTime) -> Option<Self> {
        // The copy's link reports its own problem.
        if watermark.is_copy {
            return None;
        }

        let problem = sites::site_group_problem(&[watermark], now)?;
        Some(Self {
            sites: vec![watermark.clone()],
            ..Self::new(Component::node(writer), problem, now)
        })
    }

    /// The observer's link on which the problem appears.
    pub(crate) fn link(&self) -> Option<&str> {
        match &self.problem.subject {
            ProblemSubject::Link(name) => Some(name),
            _ => None,
        }
    }
}

/// Combines the findings about sites that are late for the same reason. They follow the other findings.
pub(crate) fn group_late_sites(mut findings: Vec<Finding>, now: WallTime) -> Vec<Finding> {
    let mut sites_by_cause = BTreeMap::<_, Vec<_>>::new();
    for finding in findings.extract_if(.., |finding| !finding.sites.is_empty()) {
        sites_by_cause
            .entry(finding.problem.caused_by)
            .or_default()
            .extend(finding.sites);
    }

    for (cause, watermarks) in sites_by_cause {
        for group in sites::group_sites_by_delay_cause(watermarks.iter().collect()) {
            let Some(mut problem) = sites::site_group_problem(&group, now) else {
                continue;
            };
            problem.caused_by.clone_from(&cause);

            let sites = group.into_iter().cloned().collect();
            findings.push(Finding { sites, ..Finding::new(Component::mesh(), problem, now) });
        }
    }
    findings
}
