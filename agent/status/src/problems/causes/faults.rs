//! Looks up faults by component and by link, and follows the routes to the fault that blocks them. Every lookup
//! returns the index of a finding.

use std::collections::{BTreeMap, HashMap};

use crate::problems::finding::Finding;
use crate::problems::graph::{DeliveryGraph, Edge};
use crate::problems::{Component, ProblemKind};

/// The problems that keep all metrics from passing through their component, most conclusive first.
const COMPONENT_OUTAGES: [ProblemKind; 6] = [
    ProblemKind::NodeDown,
    ProblemKind::BrokerAlarm,
    ProblemKind::LinkDown,
    ProblemKind::LinkStalled,
    ProblemKind::LinkRejected,
    ProblemKind::LoginRejected,
];

/// An index of findings.
pub(super) struct FaultIndex<'a> {
    pub(super) findings: &'a [Finding],
    pub(super) graph: &'a DeliveryGraph<'a>,
    by_component: HashMap<(&'a Component, ProblemKind), usize>,
    by_link: HashMap<(&'a Component, &'a str), Vec<usize>>,
}

impl<'a> FaultIndex<'a> {
    pub(super) fn new(findings: &'a [Finding], graph: &'a DeliveryGraph<'a>) -> Self {
        let mut by_component = HashMap::new();
        let mut by_link = HashMap::<_, Vec<_>>::new();

        for (index, finding) in findings.iter().enumerate() {
            by_component
                .entry((&finding.problem.component, finding.problem.kind))
                .or_insert(index);
            if let Some(link) = finding.link() {
                by_link.entry((&finding.observer, link)).or_default().push(index);
            }
        }
        Self { findings, graph, by_component, by_link }
    }

    /// A fault of `component` that has one of these `kinds`, in order of preference.
    pub(super) fn at(&self, component: &Component, kinds: &[ProblemKind]) -> Option<usize> {
        kinds
            .iter()
            .find_map(|&kind| self.by_component.get(&(component, kind)).copied())
    }

    /// The fault that keeps metrics from passing through `component`.
    pub(super) fn outage_of(&self, component: &Component) -> Option<usize> {
        self.at(component, &COMPONENT_OUTAGES)
    }

    /// A finding about the link of `edge` that has a matching kind.
    pub(super) fn on_link(&self, edge: &Edge, is_match: impl Fn(ProblemKind) -> bool) -> Option<usize> {
        let indexes = self.by_link.get(&(&edge.node, edge.link.as_deref()?))?;
        indexes
            .iter()
            .copied()
            .find(|&index| is_match(self.findings[index].problem.kind))
    }

    /// The outage or the pause of the link of `edge`.
    pub(super) fn interruption(&self, edge: &Edge) -> Option<usize> {
        self.on_link(edge, |kind| kind.is_link_outage() || kind == ProblemKind::LinkPaused)
    }

    /// The nearest fault that stops metrics which leave one component over `edges`. With a `target`, only the routes
    /// to that component count.
    pub(super) fn blockage(&self, edges: Vec<&'a Edge>, target: Option<&Component>) -> Option<usize> {
        self.search_blockage(edges, target, &mut HashMap::new())
    }

    fn search_blockage(
        &self,
        edges: Vec<&'a Edge>,
        target: Option<&Component>,
        visited: &mut HashMap<&'a Component, Option<usize>>,
    ) -> Option<usize> {
        // The readers of a queue can stand in for each other, and so can the members of a failover list.
        let mut alternatives = BTreeMap::<_, Vec<_>>::new();
        for edge in edges {
            if target.is_none_or(|target| self.graph.leads_to(edge, target)) {
                let group = if edge.fetches { &edge.queue } else { &edge.link };
                let blockage = self.search_edge(edge, target, visited);
                alternatives.entry((edge.fetches, group)).or_default().push(blockage);
            }
        }

        let mut blockages = Vec::new();
        for group in alternatives.into_values() {
            if group.iter().all(Option::is_some) {
                blockages.extend(group.into_iter().flatten());
            }
        }

        // A pause must not hide a fault.
        blockages
            .into_iter()
            .min_by_key(|&index| self.findings[index].problem.kind == ProblemKind::LinkPaused)
    }

    fn search_edge(
        &self,
        edge: &'a Edge,
        target: Option<&Component>,
        visited: &mut HashMap<&'a Component, Option<usize>>,
    ) -> Option<usize> {
        let destination = edge.destination();
        if let Some(fault) = self.interruption(edge).or_else(|| self.outage_of(destination)) {
            return Some(fault);
        }
        if let Some(&blockage) = visited.get(destination) {
            return blockage;
        }

        // The placeholder ends the search in a routing loop.
        visited.insert(destination, None);
        let blockage = self.search_blockage(self.graph.leaving(destination), target, visited);
        visited.insert(destination, blockage);
        blockage
    }
}
