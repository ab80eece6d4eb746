//! The rules for what an operator may see. Each check returns its violations, so that a failure can show the whole run.

use std::collections::BTreeSet;

use status::NodeKind;
use status::problems::{Component, ProblemKind, Severity, StatusProblem};
use status::sites::SiteWatermarkStatus;
use status::survey::overview::{HealthLevel, MeshOverview, NodeCondition};
use tokio::time::Instant;

use super::deployment::{Fault, Observation, SITES};

const MESH_PAGE: &str = "/mesh";

/// A warning or critical problem that blames one component.
struct Alarm<'a> {
    /// [`MESH_PAGE`], or the node whose status shows it.
    shown_by: &'static str,
    component: &'a Component,
    problem: &'a StatusProblem,
}

impl Alarm<'_> {
    fn summary(&self) -> String {
        let StatusProblem { severity, kind, .. } = self.problem;
        format!("{}: {severity} {kind} of {}", self.shown_by, self.component)
    }
}

fn alarms(seen: &Observation) -> Vec<Alarm<'_>> {
    let mut alarms = Vec::new();
    for entry in &seen.mesh.problems {
        for component in &entry.components {
            alarms.push(Alarm { shown_by: MESH_PAGE, component, problem: &entry.problem });
        }
    }
    for (name, status) in &seen.statuses {
        for problem in &status.problems {
            alarms.push(Alarm { shown_by: name, component: &problem.component, problem });
        }
    }

    alarms.retain(|alarm| alarm.problem.severity != Severity::Info);
    alarms
}

/// The components that the problems of an `overview` blame, sorted, once per problem.
fn blamed_components(overview: &MeshOverview) -> Vec<&Component> {
    let mut components: Vec<_> = overview.problems.iter().flat_map(|entry| &entry.components).collect();
    components.sort();
    components
}

/// The boxes and edges that `/mesh` draws as being at fault.
pub(super) fn drawn_at_fault(mesh: &MeshOverview) -> BTreeSet<Component> {
    let mut components = BTreeSet::new();
    for node in &mesh.nodes {
        if node.level <= HealthLevel::Warning && !node.impact.is_affected {
            components.insert(match node.kind {
                NodeKind::Broker => Component::broker(&node.name),
                _ => Component::node(&node.name),
            });
        }
    }
    for database in &mesh.databases {
        if database.rating.level <= HealthLevel::Warning && !database.rating.impact.is_affected {
            components.insert(Component::database(&database.database.name));
        }
    }
    for edge in &mesh.edges {
        if edge.rating.level <= HealthLevel::Warning && !edge.rating.impact.is_affected {
            components.insert(Component::path(&edge.node, &edge.remote.name));
        }
    }
    components
}

/// The sites that a consumer reports as stalled, which is what fires `PacketboatDataLate`.
fn stalled_sites(seen: &Observation) -> BTreeSet<&str> {
    seen.statuses
        .values()
        .flat_map(|status| &status.watermarks)
        .filter(|watermark| watermark.state == SiteWatermarkStatus::Stalled)
        .map(|watermark| watermark.origin.as_str())
        .collect()
}

/// Checks that nothing is raised anywhere, and that every node is known to be healthy.
fn check_healthy(seen: &Observation) -> Vec<String> {
    let mut violations: Vec<_> = alarms(seen).iter().map(Alarm::summary).collect();
    for node in &seen.mesh.nodes {
        if node.level != HealthLevel::Ok {
            violations.push(format!("{} is {}", node.name, node.level));
        }
    }
    violations
}

/// Checks that no survey blames anything but the `culprits`, which it may not have detected yet.
pub(super) fn check_blames_only(seen: &Observation, culprits: &BTreeSet<Component>) -> Vec<String> {
    let mut blamed = drawn_at_fault(&seen.mesh);
    for overview in [&seen.mesh, &seen.terminal, &seen.terminal_without_history] {
        blamed.extend(blamed_components(overview).into_iter().cloned());
    }
    blamed.extend(seen.mesh.nodes.iter().filter_map(|node| node.impact.cause.clone()));

    // A node may notice a dead network before the others do.
    blamed
        .difference(culprits)
        .filter(|component| !culprits.iter().any(|culprit| is_path_to(component, culprit)))
        .map(|component| format!("{component} is blamed"))
        .collect()
}

/// Whether `component` is a path that ends at `culprit`.
pub(super) fn is_path_to(component: &Component, culprit: &Component) -> bool {
    *component == Component::path(&component.name, &culprit.name)
}

/// Checks that `/mesh` has one problem and one box or edge at fault for each of the `culprits`, and no others.
pub(super) fn check_blames_exactly(seen: &Observation, culprits: &BTreeSet<Component>) -> Vec<String> {
    let blamed = blamed_components(&seen.mesh);

    let mut violations = check_blames_only(seen, culprits);
    for component in blamed.iter().filter(|component| !culprits.contains(component)) {
        violations.push(format!("{component} is still blamed"));
    }
    for culprit in culprits {
        let problem_count = blamed.iter().filter(|&&component| component == culprit).count();
        if problem_count != 1 {
            violations.push(format!("{culprit} has {problem_count} problems"));
        }
        violations.extend(check_is_drawn_at_fault(seen, culprit));
    }
    violations
}

pub(super) fn check_is_drawn_at_fault(seen: &Observation, culprit: &Component) -> Option<String> {
    if drawn_at_fault(&seen.mesh).contains(culprit) {
        None
    } else {
        Some(format!("{culprit} is not drawn at fault"))
    }
}

/// The titles of the problems, and the word, level and backlog of each node.
fn describe_overview(overview: &MeshOverview) -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    for entry in &overview.problems {
        lines.insert(format!("{} {}", entry.problem.severity, entry.problem.subject));
    }
    for node in &overview.nodes {
        let backlog = (node.backlog, &node.estimate);
        lines.insert(format!("{} is {} ({}), {backlog:?}", node.name, node.condition, node.level));
    }
    lines
}

/// Checks that `status -t`, `/mesh` and the consumers say the same. The alerts print the consumers' states.
pub(super) fn check_views_agree(seen: &Observation) -> Vec<String> {
    let mut violations = Vec::new();
    for line in describe_overview(&seen.mesh).difference(&describe_overview(&seen.terminal)) {
        violations.push(format!("only /mesh says: {line}"));
    }

    // A site has the same word even if no survey knows that it used to respond.
    let stalled_sites = stalled_sites(seen);
    for site in SITES {
        let [condition, other_condition] = [&seen.mesh, &seen.terminal_without_history].map(|overview| {
            overview
                .nodes
                .iter()
                .find(|node| node.name == site)
                .unwrap()
                .condition
        });
        if condition != other_condition {
            violations
                .push(format!("{site} is {condition} on /mesh, but {other_condition} without a history"));
        }

        let has_nearer_cause = matches!(condition, NodeCondition::Down | NodeCondition::Affected);
        if !has_nearer_cause && stalled_sites.contains(site) != (condition == NodeCondition::Stalled) {
            violations.push(format!("{site} is {condition} on /mesh, unlike at the consumers"));
        }
    }
    violations
}

/// Checks that each site that the `faults` cut off has a countdown, and that no responding or dead node has one.
pub(super) fn check_estimates(seen: &Observation, faults: &[Fault]) -> Vec<String> {
    let mut violations = Vec::new();
    for node in &seen.mesh.nodes {
        let is_cut_off = faults
            .iter()
            .any(|fault| matches!(fault, Fault::CutOff(name) if *name == node.name && SITES.contains(name)));
        let has_countdown = node
            .estimate
            .as_ref()
            .is_some_and(|estimate| estimate.full_seconds.is_some());

        if is_cut_off && !has_countdown {
            violations.push(format!("{} has no countdown", node.name));
        }
        if has_countdown && (node.has_responded || node.condition == NodeCondition::Down) {
            violations.push(format!("{} has a countdown", node.name));
        }
    }
    violations
}

/// Checks that nothing has appeared or become worse since the `previous` tick. A problem may turn into the warning that
/// the mesh is recovering, which blames no component.
pub(super) fn check_nothing_new(previous: &Observation, seen: &Observation) -> Vec<String> {
    let previous_alarms = alarms(previous);
    let mut violations = Vec::new();

    for alarm in alarms(seen) {
        let is_recovering = matches!(
            alarm.problem.kind,
            ProblemKind::Recovering | ProblemKind::SiteBehind | ProblemKind::SiteCatchingUp
        ) && alarm.problem.severity == Severity::Warning
            && *alarm.component == Component::mesh();
        let is_known = previous_alarms.iter().any(|earlier| {
            earlier.shown_by == alarm.shown_by
                && (is_recovering || earlier.component == alarm.component)
                && earlier.problem.severity <= alarm.problem.severity
        });
        // A node that was dead or hung showed nothing. Its problem was that it was down.
        let was_down = alarm.shown_by != MESH_PAGE && !previous.statuses.contains_key(alarm.shown_by);
        let is_back_from_downtime = was_down && is_recovering;
        if !is_known && !is_back_from_downtime {
            violations.push(format!("new on {}", alarm.summary()));
        }
    }

    for component in drawn_at_fault(&seen.mesh).difference(&drawn_at_fault(&previous.mesh)) {
        violations.push(format!("{component} is newly drawn at fault"));
    }
    for site in stalled_sites(seen).difference(&stalled_sites(previous)) {
        violations.push(format!("{site} is newly stalled"));
    }
    violations
}

/// The timeline lists when each alarm and each violation appeared and disappeared during a run.
#[derive(Default)]
pub(super) struct Timeline {
    lines: Vec<String>,
    active: BTreeSet<String>,
    has_violations: bool,
}

impl Timeline {
    /// Records one tick of the `phase` that began at `start`.
    pub(super) fn record(
        &mut self,
        phase: &str,
        start: Instant,
        seen: &Observation,
        violations: Vec<String>,
    ) {
        let time = format!("{phase} +{}s", start.elapsed().as_secs());
        self.has_violations |= !violations.is_empty();

        let previous = std::mem::take(&mut self.active);
        for alarm in alarms(seen) {
            let summary = alarm.summary();
            if !previous.contains(&summary) {
                self.lines.push(format!("{time} {summary}: {}", alarm.problem.text));
            }
            self.active.insert(summary);
        }
        for violation in violations {
            let summary = format!("VIOLATION: {violation}");
            if !previous.contains(&summary) {
                self.lines.push(format!("{time} {summary}"));
            }
            self.active.insert(summary);
        }

        for summary in previous.difference(&self.active) {
            self.lines.push(format!("{time} cleared {summary}"));
        }
    }

    /// Records that the deployment must be healthy at the end of `phase`.
    pub(super) fn record_healthy(&mut self, phase: &str, seen: &Observation) {
        self.record(phase, Instant::now(), seen, check_healthy(seen));
    }

    pub(super) fn assert_no_violations(&self) {
        assert!(!self.has_violations, "{}", self.lines.join("\n"));
    }
}
