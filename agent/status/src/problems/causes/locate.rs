//! Decides whether a link fails because of its node, its remote end, or the path between them.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use crate::problem::RECONNECT_GRACE_PERIOD;
use crate::problems::finding::Finding;
use crate::problems::graph::{DeliveryGraph, Edge};
use crate::problems::{Component, ComponentKind, ProblemKind};

/// All links have reconnected this long after their remote end has returned. The longest backoff is 30 s.
const RECONNECT_WINDOW: Duration = Duration::from_secs(60);

/// Corrects the component of each link problem by comparing the links of different nodes.
pub(super) fn locate_link_faults(findings: &mut [Finding], graph: &DeliveryGraph<'_>) {
    locate_shared_tls_failures(findings, graph);

    let suspects: Vec<_> = findings
        .iter()
        .map(|finding| suspected_remote(finding, graph))
        .collect();
    let working_edges = working_edges_by_remote(findings, &suspects, graph);

    let mut outages_by_remote = HashMap::<_, Vec<_>>::new();
    for (finding, remote) in findings.iter().zip(&suspects) {
        let kind = finding.problem.kind;
        if kind.is_link_outage() || kind == ProblemKind::LinkConnecting {
            outages_by_remote
                .entry(remote)
                .or_default()
                .push((finding.observer.clone(), kind));
        }
    }

    let mut shared_faults = HashMap::new();
    for (finding, remote) in findings.iter_mut().zip(&suspects) {
        if *remote == finding.observer {
            continue;
        }

        let kind = finding.problem.kind;
        let edges = working_edges.get(remote).map(Vec::as_slice).unwrap_or_default();
        if is_remote_cleared(finding, remote, edges, graph) {
            finding.problem.component = match kind {
                ProblemKind::LoginRejected => finding.observer.clone(),
                _ => returning_end_or_path(&finding.observer, remote, graph),
            };
            continue;
        }

        let is_undecided = finding.problem.component.kind == ComponentKind::Path && kind.is_link_outage();
        if is_undecided {
            let is_shared = shared_faults
                .entry((remote, kind))
                .or_insert_with(|| is_shared_fault(remote, kind, &outages_by_remote[remote], edges, graph));
            if *is_shared {
                finding.problem.component = remote.clone();
            }
        }
    }
}

/// The component that `finding` blames. If that is the path to a remote, the remote.
fn suspected_remote(finding: &Finding, graph: &DeliveryGraph<'_>) -> Component {
    let component = &finding.problem.component;
    match graph.remote_end(&finding.observer, component) {
        Some(remote) if component.to.is_some() => remote.clone(),
        _ => component.clone(),
    }
}

/// Whether enough nodes have a problem of this `kind` with `remote` to show that it is at fault. `outages` are the
/// problems of all links to it, and `reconnected_edges` have only just recovered from theirs.
fn is_shared_fault(
    remote: &Component,
    kind: ProblemKind,
    outages: &[(Component, ProblemKind)],
    reconnected_edges: &[&Edge],
    graph: &DeliveryGraph<'_>,
) -> bool {
    let mut nodes: HashSet<_> = reconnected_edges.iter().map(|edge| &edge.node).collect();
    for (node, other_kind) in outages {
        if kind != ProblemKind::LoginRejected
            || matches!(other_kind, ProblemKind::LoginRejected | ProblemKind::LinkConnecting)
        {
            nodes.insert(node);
        }
    }
    if nodes.len() < 2 {
        return false;
    }

    // Senders that get no answer may all be at a site that is cut off, whereas the readers are next to their broker.
    match remote.kind {
        ComponentKind::Broker if kind != ProblemKind::LoginRejected => {
            graph.leaving(remote).iter().any(|edge| nodes.contains(&edge.node))
        }
        ComponentKind::Node => false,
        _ => true,
    }
}

/// The path from `node` to `remote`, unless one of them has returned so recently that the link may still be in backoff.
fn returning_end_or_path(node: &Component, remote: &Component, graph: &DeliveryGraph<'_>) -> Component {
    for end in [node, remote] {
        if graph
            .time_since_return
            .get(end)
            .is_some_and(|&time| time < RECONNECT_WINDOW)
        {
            return end.clone();
        }
    }
    Component::path(&node.name, &remote.name)
}

/// Blames a broker or an agent if TLS fails on all links to it, and these belong to several nodes.
fn locate_shared_tls_failures(findings: &mut [Finding], graph: &DeliveryGraph<'_>) {
    let mut failures = HashMap::new();
    for (index, finding) in findings.iter().enumerate() {
        if finding.problem.kind == ProblemKind::LinkTlsFailed {
            failures.insert((&finding.observer, finding.link()), index);
        }
    }

    let mut edges_by_remote = HashMap::<_, Vec<_>>::new();
    for edge in graph.edges {
        if edge.link.is_some() && edge.remote.kind != ComponentKind::Database {
            edges_by_remote.entry(&edge.remote).or_default().push(edge);
        }
    }

    let mut corrections = Vec::new();
    for (remote, edges) in edges_by_remote {
        let indexes: Vec<_> = edges
            .iter()
            .filter_map(|edge| failures.get(&(&edge.node, edge.link.as_deref())))
            .collect();
        let has_several_nodes = edges.iter().any(|edge| edge.node != edges[0].node);
        // The failure of a consumer may be on its database side.
        let has_sender = edges.iter().any(|edge| !edge.fetches);

        if indexes.len() == edges.len() && has_several_nodes && has_sender {
            corrections.extend(indexes.into_iter().map(|&index| (index, remote)));
        }
    }

    // Sorting makes the choice among the members of a failover list repeatable.
    corrections.sort();
    for (index, remote) in corrections {
        findings[index].problem.component = remote.clone();
    }
}

/// The edges of the nodes that have no trouble with a remote. A working link to one shard does not clear a whole ring.
fn working_edges_by_remote<'e>(
    findings: &[Finding],
    suspects: &[Component],
    graph: &DeliveryGraph<'e>,
) -> HashMap<&'e Component, Vec<&'e Edge>> {
    let mut troubled_pairs = HashSet::new();
    for edge in graph.edges.iter().filter(|edge| edge.working_for.is_none()) {
        troubled_pairs.insert((&edge.node, &edge.remote));
    }
    for (finding, remote) in findings.iter().zip(suspects) {
        if finding.problem.kind == ProblemKind::LinkSlow {
            troubled_pairs.insert((&finding.observer, remote));
        }
    }

    let mut working_edges = HashMap::<_, Vec<_>>::new();
    for edge in graph.edges {
        if !troubled_pairs.contains(&(&edge.node, &edge.remote)) {
            working_edges.entry(&edge.remote).or_default().push(edge);
        }
    }
    working_edges
}

/// Whether the `remote` that `finding` suspects is known to work. `working_edges` lead to that remote.
fn is_remote_cleared(
    finding: &Finding,
    remote: &Component,
    working_edges: &[&Edge],
    graph: &DeliveryGraph<'_>,
) -> bool {
    let is_responding = graph.responding_nodes.contains(remote);
    let mut witnesses = working_edges
        .iter()
        .filter(|edge| !is_first_to_reconnect(edge, finding));

    match finding.problem.kind {
        ProblemKind::LinkDown => is_responding || witnesses.next().is_some(),
        // A slow database delays only the writers that have something to write.
        ProblemKind::LinkSlow => {
            remote.kind != ComponentKind::Database && (is_responding || witnesses.next().is_some())
        }
        ProblemKind::LoginRejected => witnesses.next().is_some(),
        // A broker that blocks its senders still serves its subscribers.
        ProblemKind::LinkStalled => is_responding || witnesses.any(|edge| !edge.fetches),
        ProblemKind::LinkRejected => witnesses.any(|edge| !edge.fetches),
        _ => false,
    }
}

/// Whether `edge` came up during the `outage`, and so recently that the failing link may still be in backoff.
fn is_first_to_reconnect(edge: &Edge, outage: &Finding) -> bool {
    let (Some(uptime), Some(outage_age)) = (edge.working_for, outage.age) else {
        return false;
    };
    uptime < RECONNECT_WINDOW && uptime + RECONNECT_GRACE_PERIOD / 2 < outage_age
}
