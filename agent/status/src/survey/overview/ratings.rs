//! Turns the attribution into a rating for each component: at fault, affected by another component, or neither.

use std::collections::{BTreeSet, HashMap};

use forwarder::WallTime;
use serde::Serialize;
use topology::model::MeshRoster;

use super::{HealthLevel, MeshNodeState, MeshNodeView};
use crate::problems::{
    Component, ComponentKind, DeliveryGraph, Edge, Finding, ProblemKind, ProblemSubject, Severity,
    StatusProblem, sites,
};

/// The state of a component.
#[derive(Debug, Serialize)]
pub struct Rating {
    pub level: HealthLevel,
    #[serde(rename = "what")]
    pub(crate) description: String,
    #[serde(flatten)]
    pub impact: Impact,
}

/// How the fault of another component affects this one.
#[derive(Debug, Default, Serialize)]
pub struct Impact {
    /// Whether the component has no fault of its own, and only suffers from `cause`.
    #[serde(rename = "affected")]
    pub is_affected: bool,
    /// The component whose fault affects this one.
    pub cause: Option<Component>,
    /// The display name of `cause`.
    cause_text: Option<String>,
}

impl Rating {
    pub(super) fn new(level: HealthLevel, description: &str) -> Self {
        Self {
            level,
            description: description.to_owned(),
            impact: Impact::default(),
        }
    }
}

/// The faults of a mesh and their effects, by component.
#[derive(Default)]
pub(super) struct Ratings {
    /// The display name of each node, broker and database of the topology.
    labels: HashMap<Component, String>,
    /// The severity and description of each component's own problems, worst first.
    faults: HashMap<Component, Vec<(Severity, String)>>,
    /// The component at fault for each affected component.
    causes: HashMap<Component, Component>,
    /// The component at fault for each link outage, by node and link.
    link_causes: HashMap<(Component, String), Component>,
    /// The components through which nothing passes.
    failed: BTreeSet<Component>,
    /// The faults that other nodes have noticed. Each counts once, however many nodes report it.
    noticed_faults: BTreeSet<(Component, ProblemKind)>,
}

impl Ratings {
    /// Indexes attributed `findings`, which are sorted worst first, and the `blocked` components.
    pub(super) fn new(
        roster: &MeshRoster,
        findings: &[Finding],
        blocked: HashMap<Component, Component>,
        graph: &DeliveryGraph<'_>,
        now: WallTime,
    ) -> Self {
        let mut ratings = Self {
            labels: component_labels(roster),
            causes: blocked,
            ..Self::default()
        };
        for finding in findings {
            if finding.sites.is_empty() {
                ratings.add_finding(finding, graph);
            } else if finding.problem.severity != Severity::Info {
                ratings.add_late_sites(finding, now);
            }
        }

        ratings.causes.retain(|component, cause| component != cause);
        ratings
    }

    fn add_finding(&mut self, finding: &Finding, graph: &DeliveryGraph<'_>) {
        let Finding { observer, problem, .. } = finding;
        let StatusProblem { kind, component, caused_by, severity, subject, text, .. } = problem;
        let cause = caused_by.as_ref().unwrap_or(component);

        if kind.is_link_outage()
            && let Some(link) = finding.link()
        {
            self.link_causes
                .insert((observer.clone(), link.to_owned()), cause.clone());
        }

        // A node that only notices the problem of a peer or client is not affected by it.
        let affects_observer = match subject {
            ProblemSubject::Link(link) => {
                *kind != ProblemKind::CopyDown && !collects_from_agent(observer, link, graph)
            }
            ProblemSubject::Node(_) | ProblemSubject::Client(_) => false,
            _ => caused_by.is_some(),
        };
        if affects_observer && *severity != Severity::Info {
            self.causes.entry(observer.clone()).or_insert(cause.clone());
        }
        if caused_by.is_some() || *kind == ProblemKind::Recovering {
            return;
        }
        if *kind == ProblemKind::NodeDown || (kind.is_link_outage() && component != observer) {
            self.failed.insert(component.clone());
        }

        // A client is not part of the overview, so its node shows the problem. The same goes for a mere remark.
        let is_shown = self.labels.contains_key(component) || component.kind == ComponentKind::Path;
        let owner = if is_shown && *severity != Severity::Info {
            component
        } else {
            observer
        };
        if owner != observer && !self.noticed_faults.insert((owner.clone(), *kind)) {
            return;
        }

        let description = if kind.is_found_by_survey() {
            text.clone()
        } else if owner == observer {
            format!("{subject}: {text}")
        } else if matches!(subject, ProblemSubject::Node(_)) {
            format!("{text} (reported by {})", observer.name)
        } else {
            format!("{}, {subject}: {text}", observer.name)
        };
        self.faults
            .entry(owner.clone())
            .or_default()
            .push((*severity, description));
    }

    fn add_late_sites(&mut self, finding: &Finding, now: WallTime) {
        for site in &finding.sites {
            let Some(problem) = sites::site_group_problem(&[site], now) else {
                continue;
            };
            let origin = Component::node(&site.origin);
            if let Some(cause) = &finding.problem.caused_by {
                self.causes.entry(origin).or_insert(cause.clone());
                continue;
            }

            if problem.kind == ProblemKind::SiteStalled {
                self.failed.insert(problem.component.clone());
            }

            let mut description = problem.text;
            if problem.component != origin {
                description = format!("{}: {description}", problem.subject);
                self.causes.entry(origin).or_insert(problem.component.clone());
            }
            self.faults
                .entry(problem.component)
                .or_default()
                .push((problem.severity, description));
        }
    }

    /// The display name of `component`.
    pub(super) fn label(&self, component: &Component) -> String {
        match self.labels.get(component) {
            Some(label) => label.clone(),
            None => component.describe_as_cause(),
        }
    }

    /// The names of the affected components, by the component at fault.
    pub(super) fn affected_names_by_cause(&self) -> HashMap<&Component, BTreeSet<&str>> {
        let mut names = HashMap::<_, BTreeSet<_>>::new();
        for (component, cause) in &self.causes {
            names.entry(cause).or_default().insert(component.name.as_str());
        }
        names
    }

    /// The rating of `component`. `None` if no problem concerns it.
    pub(super) fn rate(&self, component: &Component) -> Option<Rating> {
        let cause = self.causes.get(component);
        let faults = self.faults.get(component).map(Vec::as_slice).unwrap_or_default();
        let worst_fault = faults
            .first()
            .filter(|(severity, _)| *severity != Severity::Info || cause.is_none());
        let Some((severity, description)) = worst_fault else {
            return Some(self.affected_by(cause?));
        };

        let mut rating = Rating::new(HealthLevel::from(*severity), description);
        // The faults of a broker or database are mostly one fault, as seen by each of its clients.
        if faults.len() > 1 && component.kind == ComponentKind::Node {
            rating.description = format!("(1 of {}) {description}", faults.len());
        }
        rating.impact.cause = cause.cloned();
        rating.impact.cause_text = cause.map(|cause| self.label(cause));
        Some(rating)
    }

    /// The rating of `edge`. `None` if no problem concerns it.
    pub(super) fn rate_edge(&self, edge: &Edge) -> Option<Rating> {
        if let Some(rating) = self.rate(&Component::path(&edge.node.name, &edge.remote.name)) {
            return Some(rating);
        }

        let cause = match &edge.link {
            Some(link) => self.link_causes.get(&(edge.node.clone(), link.clone())),
            None => self.failed.get(&edge.node).or_else(|| self.failed.get(&edge.remote)),
        };
        Some(self.affected_by(cause?))
    }

    /// Updates a `node` that so far shows only whether it could be observed.
    pub(super) fn apply_to_node(&self, node: &mut MeshNodeView) {
        let Some(Rating { level, description, impact }) = self.rate(&node.component()) else {
            return;
        };
        node.impact = impact;
        node.description = description;
        if level == HealthLevel::Ok {
            return;
        }

        // A state such as `Dead` says more than the level does.
        if matches!(node.level, HealthLevel::Ok | HealthLevel::Unknown) {
            node.state = MeshNodeState::Rated(level);
        }
        node.level = level;
    }

    fn affected_by(&self, cause: &Component) -> Rating {
        let label = self.label(cause);
        Rating {
            level: HealthLevel::Warning,
            description: format!("affected by {label}"),
            impact: Impact {
                is_affected: true,
                cause: Some(cause.clone()),
                cause_text: Some(label),
            },
        }
    }
}

/// Whether `link` only collects from another agent, so that `node` works without it.
fn collects_from_agent(node: &Component, link: &str, graph: &DeliveryGraph<'_>) -> bool {
    let mut edges = graph.opened_by(node);
    edges.retain(|edge| edge.link.as_deref() == Some(link));
    matches!(edges[..], [edge] if edge.fetches && edge.remote.kind == ComponentKind::Node)
}

fn component_labels(roster: &MeshRoster) -> HashMap<Component, String> {
    let mut labels = HashMap::new();
    for member in &roster.members {
        let kind = if member.is_consumer { "consumer" } else { "agent" };
        labels.insert(Component::node(&member.name), format!("{kind} {}", member.name));
        for database in &member.databases {
            labels
                .insert(Component::database(&database.name), format!("{} {}", database.kind, database.name));
        }
    }
    for broker in &roster.brokers {
        labels.insert(Component::broker(&broker.name), format!("broker {}", broker.name));
    }
    labels
}
