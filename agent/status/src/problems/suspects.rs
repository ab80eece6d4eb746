//! Names the component that a node suspects of a problem, judging only by its own status.

use forwarder::link_error::LinkErrorKind;

use super::link_advisor::find_failed_endpoint;
use super::network::{explain_slow_path, is_path_blocked, may_be_cut_behind_tunnel};
use super::{Component, ComponentKind, ProblemKind, ProblemSubject, StatusProblem};
use crate::next_hop::{NextHopDetails, NextHopKind};
use crate::{LinkStatusView, NodeStatus};

/// Sets the component of `problem`, unless it already has one. The default is the node itself.
pub(crate) fn set_suspected_component(problem: &mut StatusProblem, status: &NodeStatus) {
    if problem.component.kind == ComponentKind::Unknown {
        problem.component =
            find_other_suspect(problem, status).unwrap_or_else(|| Component::node(&status.name));
    }
}

fn find_other_suspect(problem: &StatusProblem, status: &NodeStatus) -> Option<Component> {
    match (&problem.subject, problem.kind) {
        (ProblemSubject::Link(name), kind) => {
            let link = status.links.iter().find(|link| link.name == *name)?;
            suspected_link_end(kind, link, status)
        }
        (ProblemSubject::Node(name), _) => Some(Component::node(name)),
        (ProblemSubject::Client(names), _) => Some(Component::client(names)),
        (ProblemSubject::Mesh, _) => Some(Component::mesh()),
        (_, ProblemKind::DatabaseDropping | ProblemKind::DatabaseCountersMissing) => only_graphite(status),
        _ => None,
    }
}

/// The remote end of `link` that has a problem of this `kind`. `None` if the problem is at the local end.
fn suspected_link_end(kind: ProblemKind, link: &LinkStatusView, status: &NodeStatus) -> Option<Component> {
    let path_to = |remote: Component| Component::path(&status.name, &remote.name);

    match kind {
        ProblemKind::LinkConnecting | ProblemKind::LinkDown if !has_remote_answered(link) => {
            failed_end(link).map(path_to)
        }
        ProblemKind::LinkConnecting | ProblemKind::LinkDown | ProblemKind::CopyDown => failed_end(link),
        // Either this node has the wrong passcode, or the broker has lost its users.
        ProblemKind::LoginRejected => failed_end(link)
            .filter(|remote| remote.kind == ComponentKind::Broker)
            .map(path_to),
        ProblemKind::LinkSlow if is_path_blocked(link) || explain_slow_path(link).is_some() => {
            let remote =
                component_at(status, &link.network.as_ref()?.address).or_else(|| receiving_end(link))?;
            Some(path_to(remote))
        }
        ProblemKind::LinkStalled | ProblemKind::LinkSlow if may_be_cut_behind_tunnel(link, status.now_ms) => {
            receiving_end(link).map(path_to)
        }
        ProblemKind::AcksOverdue | ProblemKind::ReadersSlow => {
            Some(Component::path_beyond(&receiving_end(link)?.name))
        }
        ProblemKind::LinkTlsFailed => {
            let (next_hop, address) = find_failed_endpoint(link)?;
            let has_expired = status
                .next_hop_certificates
                .iter()
                .any(|certificate| certificate.address == address && certificate.expiry_seconds < 0);
            has_expired.then(|| next_hop.component_at(address))
        }
        // These concern the end that receives the batches, which a consumer lists first.
        ProblemKind::LinkStalled
        | ProblemKind::LinkRejected
        | ProblemKind::LinkSlow
        | ProblemKind::SamplesRejected
        | ProblemKind::MetricsResent => receiving_end(link),
        ProblemKind::EndpointDown => component_at(status, &link.failed_endpoints.first()?.address),
        _ => None,
    }
}

/// The component at which `link` fails.
fn failed_end(link: &LinkStatusView) -> Option<Component> {
    match find_failed_endpoint(link) {
        Some((next_hop, address)) => Some(next_hop.component_at(address)),
        None => receiving_end(link),
    }
}

/// Whether the remote host has taken part in the failure of `link`, if only by refusing the connection.
fn has_remote_answered(link: &LinkStatusView) -> bool {
    let Some(cause) = link.failure_cause() else {
        return false;
    };
    let endpoint = find_failed_endpoint(link);

    let is_unanswered = match cause.kind {
        // Closing at once is what a tunnel or a load balancer does if it cannot reach its target.
        LinkErrorKind::NameResolution | LinkErrorKind::Proxy | LinkErrorKind::ClosedWithoutResponse => true,
        LinkErrorKind::Unresponsive => {
            endpoint.is_some_and(|(next_hop, address)| next_hop.may_be_tunnelled(address))
        }
        LinkErrorKind::Other => endpoint.is_some_and(|(next_hop, _)| next_hop.is_behind_proxy),
        kind => kind.is_network_failure(),
    };
    !is_unanswered && !is_path_blocked(link)
}

/// The component to which `link` sends its batches.
pub(super) fn receiving_end(link: &LinkStatusView) -> Option<Component> {
    link.next_hops.first()?.components().into_iter().next()
}

/// The next hop that listens on `address`.
pub(super) fn component_at(status: &NodeStatus, address: &str) -> Option<Component> {
    let next_hop =
        next_hops(status).find(|next_hop| next_hop.addresses.iter().any(|other| other == address))?;
    Some(next_hop.component_at(address))
}

/// The Graphite that the node writes to. `None` if it has several.
fn only_graphite(status: &NodeStatus) -> Option<Component> {
    let mut databases = next_hops(status)
        .filter(|next_hop| next_hop.kind == NextHopKind::Graphite)
        .flat_map(NextHopDetails::components);
    let first = databases.next()?;
    databases.all(|other| other == first).then_some(first)
}

fn next_hops(status: &NodeStatus) -> impl Iterator<Item = &NextHopDetails> {
    status.links.iter().flat_map(|link| &link.next_hops)
}
