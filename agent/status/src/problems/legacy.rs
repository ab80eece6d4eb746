//! Infers the kind and component of a problem from a release before 0.4.0, which reports neither.
//!
//! Only this module may derive a kind from a problem's severity or text, because the output of those releases cannot
//! change. It infers the kinds that attribution needs. The other problems remain unknown, and are therefore causes.

use forwarder::LinkState;

use super::suspects::set_suspected_component;
use super::{ComponentKind, ProblemImpactTiming, ProblemKind, ProblemSubject, Severity, StatusProblem};
use crate::{LinkStatusView, NodeStatus};

/// The phrases that identify the problems of a link that is not failing.
const LINK_PHRASES: [(&str, ProblemKind); 9] = [
    ("is connecting", ProblemKind::LinkConnecting),
    ("paused for", ProblemKind::LinkPaused),
    ("at the broker unacknowledged", ProblemKind::AcksOverdue),
    ("endpoints down", ProblemKind::EndpointDown),
    ("not keeping up", ProblemKind::LinkSlow),
    ("metrics are arriving", ProblemKind::LinkSlow),
    ("a batch has waited", ProblemKind::LinkSlow),
    ("set aside", ProblemKind::BatchesSetAside),
    ("cannot store", ProblemKind::SamplesRejected),
];

/// Completes a `problem` of the node that reported `status`, if its release is too old to classify it.
pub(crate) fn infer_kind_and_component(problem: &mut StatusProblem, status: &NodeStatus) {
    // A later release may report an unknown kind, but always has a component.
    if problem.kind != ProblemKind::Unknown || problem.component.kind != ComponentKind::Unknown {
        return;
    }

    let link = status
        .links
        .iter()
        .find(|link| matches!(&problem.subject, ProblemSubject::Link(name) if *name == link.name));
    problem.kind = infer_kind(problem, link);

    // Only the remedy shows which side of a consumer has failed.
    if problem.kind == ProblemKind::LinkDown
        && let Some(link) = link
    {
        for next_hop in link.next_hops.iter().filter(|next_hop| !next_hop.name.is_empty()) {
            for address in &next_hop.addresses {
                let probe = address.replace(':', " ");
                if problem.remedy.contains(address) || problem.remedy.contains(&probe) {
                    problem.component = next_hop.component_at(address);
                    return;
                }
            }
        }
    }
    set_suspected_component(problem, status);
}

fn infer_kind(problem: &StatusProblem, link: Option<&LinkStatusView>) -> ProblemKind {
    let is_present = problem.phase == ProblemImpactTiming::Present;

    match &problem.subject {
        ProblemSubject::Link(_) if is_present => infer_link_kind(problem, link),
        ProblemSubject::Link(_) if problem.severity != Severity::Info => ProblemKind::DataLost,
        ProblemSubject::Queue(_) if problem.text.contains("not keeping up") => ProblemKind::ReadersSlow,
        ProblemSubject::Queue(_) if is_present => ProblemKind::QueueUnconsumed,
        ProblemSubject::Queue(_) => ProblemKind::SpoolFull,
        ProblemSubject::Node(_) if problem.severity == Severity::Critical => ProblemKind::PeerSilent,
        ProblemSubject::Node(_) => ProblemKind::PeerClockSkew,
        ProblemSubject::Client(_) if problem.is_tls_failure => ProblemKind::ClientTlsFailed,
        ProblemSubject::Client(_) if problem.text.starts_with("cannot log in") => {
            ProblemKind::ClientLoginRejected
        }
        ProblemSubject::Clock => ProblemKind::ClockSkew,
        ProblemSubject::Topology => ProblemKind::TopologyNotApplied,
        ProblemSubject::Mesh => ProblemKind::TopologyMismatch,
        ProblemSubject::Other(subject) if subject == "input queue" => ProblemKind::QueueQuiet,
        ProblemSubject::Other(subject) if subject == "spool" && problem.text.starts_with("full:") => {
            ProblemKind::SpoolFull
        }
        ProblemSubject::Other(subject) if subject.starts_with("certificate ") && is_present => {
            ProblemKind::CertificateExpired
        }
        _ => ProblemKind::Unknown,
    }
}

fn infer_link_kind(problem: &StatusProblem, link: Option<&LinkStatusView>) -> ProblemKind {
    for (phrase, kind) in LINK_PHRASES {
        if problem.text.contains(phrase) {
            return kind;
        }
    }

    // An outage or a pause always has a start time.
    let Some(link) = link.filter(|_| problem.since_ms.is_some()) else {
        return ProblemKind::Unknown;
    };
    match link.state {
        LinkState::Down if problem.is_tls_failure => ProblemKind::LinkTlsFailed,
        LinkState::Down if problem.remedy.contains("passcode") => ProblemKind::LoginRejected,
        LinkState::Down => ProblemKind::LinkDown,
        LinkState::Stalled => ProblemKind::LinkStalled,
        LinkState::Refused => ProblemKind::LinkRejected,
        LinkState::Paused => ProblemKind::LinkPaused,
        LinkState::Up | LinkState::Unknown => ProblemKind::Unknown,
    }
}
