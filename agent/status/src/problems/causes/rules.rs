//! The rules that say which fault explains which kind of problem. Each returns the index of the explaining finding.

use std::time::Duration;

use topology::model::BacklogId;

use super::faults::FaultIndex;
use crate::problems::finding::Finding;
use crate::problems::graph::Edge;
use crate::problems::{Component, ComponentKind, ProblemImpactTiming, ProblemKind, ProblemSubject};
use crate::sites::{STALL_TIMEOUT, WatermarkView, WriterDelay};

/// Covers the delivery of a first batch, and one watermark update.
const MAX_RECONNECT_DETECTION_TIME: Duration = Duration::from_secs(25);

/// The direct cause of `finding`, which may have a cause of its own.
pub(super) fn find_cause(finding: &Finding, faults: &FaultIndex<'_>) -> Option<usize> {
    let Finding { observer, problem, .. } = finding;
    let component = &problem.component;

    // A current fault cannot explain what has already happened.
    if problem.phase == ProblemImpactTiming::Past {
        return None;
    }
    if let Some(site) = finding.sites.first() {
        return cause_of_late_site(finding, site, faults);
    }

    match problem.kind {
        ProblemKind::LinkDown => {
            fault_at_remote_end(finding, &[ProblemKind::NodeDown, ProblemKind::SpoolFull], faults)
        }
        ProblemKind::LinkStalled | ProblemKind::LinkRejected => {
            let kinds = [ProblemKind::NodeDown, ProblemKind::BrokerAlarm, ProblemKind::SpoolFull];
            fault_at_remote_end(finding, &kinds, faults)
        }
        ProblemKind::LinkTlsFailed => {
            fault_at_remote_end(finding, &[ProblemKind::CertificateExpired], faults)
        }
        ProblemKind::LinkCertificateExpired => faults.at(observer, &[ProblemKind::CertificateExpired]),
        ProblemKind::LinkBackpressure => faults.at(observer, &[ProblemKind::SpoolFull]),
        ProblemKind::LinkSlow => cause_of_slow_link(finding, faults),
        ProblemKind::EndpointDown | ProblemKind::CopyDown => faults.outage_of(component),
        ProblemKind::NextHopCertificateExpired => {
            faults.at(component, &[ProblemKind::CertificateExpired, ProblemKind::LinkTlsFailed])
        }

        ProblemKind::AcksOverdue => cause_of_waiting_metrics(finding, faults).or_else(|| {
            let broker = Component::broker(&component.name);
            faults.at(&broker, &[ProblemKind::AcksUnreadable, ProblemKind::AcksRejected])
        }),
        ProblemKind::ReadersSlow | ProblemKind::QueueUnconsumed => cause_of_waiting_metrics(finding, faults),
        ProblemKind::QueueQuiet => cause_of_quiet_queue(observer, faults),
        ProblemKind::DatabaseUnreached => cause_of_unreached_database(component, faults),
        ProblemKind::DatabaseRestarted | ProblemKind::DatabaseCountersMissing => {
            cause_of_database_symptom(observer, component, faults)
        }

        ProblemKind::PeerSilent => cause_of_silence(observer, component, faults),
        ProblemKind::PeerClockSkew => faults
            .at(component, &[ProblemKind::ClockSkew])
            .or_else(|| faults.at(observer, &[ProblemKind::ClockSkew])),
        ProblemKind::ClientTlsFailed => faults
            .at(observer, &[ProblemKind::CertificateExpired])
            .or_else(|| expired_certificate_next_to(observer, faults)),
        ProblemKind::ClientLoginRejected => edges_to(observer, faults)
            .find_map(|edge| faults.on_link(edge, |kind| kind == ProblemKind::LoginRejected)),
        _ => None,
    }
}

/// The edges of the link on which `finding` appears.
fn link_edges<'a>(finding: &Finding, faults: &FaultIndex<'a>) -> Vec<&'a Edge> {
    let mut edges = faults.graph.opened_by(&finding.observer);

    // The edges of a node that cannot be queried have no link names.
    if edges.iter().any(|edge| edge.link.is_some()) {
        edges.retain(|edge| edge.link.as_deref() == finding.link());
    }
    edges
}

/// The edges whose connections `remote` accepts.
fn edges_to<'a>(remote: &Component, faults: &FaultIndex<'a>) -> impl Iterator<Item = &'a Edge> {
    faults.graph.edges.iter().filter(move |edge| edge.remote == *remote)
}

/// A fault of these `kinds` at the agent or broker of a failing link. In a failover list, every member needs one.
fn fault_at_remote_end(outage: &Finding, kinds: &[ProblemKind], faults: &FaultIndex<'_>) -> Option<usize> {
    let suspect = &outage.problem.component;
    let suspected_remote = suspect.to.as_ref().unwrap_or(&suspect.name);

    let mut cause = None;
    for edge in link_edges(outage, faults) {
        if edge.remote.kind == ComponentKind::Database {
            // Nothing on a consumer's broker side explains a failure on its database side.
            if edge.remote.name == *suspected_remote {
                return None;
            }
            continue;
        }

        let fault = faults.at(&edge.remote, kinds)?;
        let blocks_only_senders =
            matches!(faults.findings[fault].problem.kind, ProblemKind::SpoolFull | ProblemKind::BrokerAlarm);
        // A reader is stalled at its broker if it cannot send its acknowledgements.
        let is_only_reading = edge.fetches && outage.problem.kind != ProblemKind::LinkStalled;
        if is_only_reading && blocks_only_senders {
            return None;
        }
        cause.get_or_insert(fault);
    }
    cause
}

/// An outage at either end of a slow link, or its recovery from one.
fn cause_of_slow_link(finding: &Finding, faults: &FaultIndex<'_>) -> Option<usize> {
    let Finding { observer, problem, .. } = finding;
    let edges = link_edges(finding, faults);

    let remote = faults.graph.remote_end(observer, &problem.component);
    let mut ends = vec![remote.unwrap_or(&problem.component)];
    ends.extend(edges.iter().filter(|edge| edge.fetches).map(|edge| &edge.remote));

    let outage = ends.into_iter().find_map(|end| faults.outage_of(end));
    outage.or_else(|| recovery_on(&edges, finding, faults))
}

/// Explains why the readers of a queue, or the consumers behind a link, do not take the metrics.
fn cause_of_waiting_metrics(finding: &Finding, faults: &FaultIndex<'_>) -> Option<usize> {
    let Finding { observer, problem, .. } = finding;
    let edges = match &problem.subject {
        ProblemSubject::Queue(queue) => {
            let mut edges = faults.graph.leaving(observer);
            edges.retain(|edge| edge.fetches && edge.queue.as_ref().is_none_or(|name| name == queue));
            edges
        }
        _ => link_edges(finding, faults),
    };

    // A reader with a spool takes metrics whatever happens downstream of it.
    if problem.kind == ProblemKind::QueueUnconsumed {
        let mut cause = None;
        for edge in edges {
            cause = Some(faults.interruption(edge).or_else(|| faults.outage_of(&edge.node))?);
        }
        return cause;
    }
    if let Some(blockage) = faults.blockage(edges.clone(), None) {
        return Some(blockage);
    }

    // One failed or slow reader is enough to delay the messages that it holds.
    let route = faults.graph.with_downstream_edges(edges);
    for edge in &route {
        let link_fault = faults.on_link(edge, |kind| kind.is_link_outage() || kind == ProblemKind::LinkSlow);
        if let Some(fault) = link_fault.or_else(|| faults.outage_of(edge.destination())) {
            return Some(fault);
        }
    }
    recovery_on(&route, finding, faults)
}

/// A link on `route` that has reconnected since `delay` began.
fn recovery_on(route: &[&Edge], delay: &Finding, faults: &FaultIndex<'_>) -> Option<usize> {
    let delay_age = delay.age?;
    route
        .iter()
        .filter_map(|edge| faults.on_link(edge, |kind| kind == ProblemKind::Recovering))
        .find(|&recovery| faults.findings[recovery].age.is_some_and(|age| age < delay_age))
}

fn expired_certificate_next_to(node: &Component, faults: &FaultIndex<'_>) -> Option<usize> {
    faults.findings.iter().position(|finding| {
        finding.problem.kind == ProblemKind::CertificateExpired
            && faults.graph.are_adjacent(node, &finding.observer)
    })
}

fn cause_of_quiet_queue(reader: &Component, faults: &FaultIndex<'_>) -> Option<usize> {
    let edges = faults.graph.opened_by(reader);
    let subscription = edges.iter().find(|edge| edge.fetches)?;
    faults
        .interruption(subscription)
        .or_else(|| faults.outage_of(&subscription.remote))
}

fn cause_of_unreached_database(database: &Component, faults: &FaultIndex<'_>) -> Option<usize> {
    if let Some(outage) = faults.outage_of(database) {
        return Some(outage);
    }
    edges_to(database, faults).find_map(|edge| {
        faults
            .on_link(edge, ProblemKind::is_link_outage)
            .or_else(|| faults.outage_of(&edge.node))
    })
}

/// The outage or the drops that explain why `database` needs a replay, or why its counters are missing.
fn cause_of_database_symptom(
    writer: &Component,
    database: &Component,
    faults: &FaultIndex<'_>,
) -> Option<usize> {
    let edges = faults.graph.opened_by(writer);
    edges
        .iter()
        .filter(|edge| edge.remote == *database)
        .find_map(|edge| faults.on_link(edge, |kind| kind.is_link_outage() || kind == ProblemKind::CopyDown))
        .or_else(|| ongoing_drops_at(database, faults))
}

fn ongoing_drops_at(database: &Component, faults: &FaultIndex<'_>) -> Option<usize> {
    faults.findings.iter().position(|Finding { problem, .. }| {
        problem.kind == ProblemKind::DatabaseDropping
            && problem.phase == ProblemImpactTiming::Losing
            && problem.component == *database
    })
}

/// Explains why `receiver` hears nothing from `peer`.
fn cause_of_silence(receiver: &Component, peer: &Component, faults: &FaultIndex<'_>) -> Option<usize> {
    if let Some(fault) = faults.at(peer, &[ProblemKind::NodeDown, ProblemKind::CertificateExpired]) {
        return Some(fault);
    }
    for edge in faults.graph.leaving(peer) {
        if edge.destination() == receiver
            && let Some(fault) = faults.interruption(edge)
        {
            return Some(fault);
        }
    }

    let expired_certificate = faults.at(receiver, &[ProblemKind::CertificateExpired])?;
    let is_rejected = faults
        .findings
        .iter()
        .any(|finding| finding.observer == *receiver && finding.problem.kind == ProblemKind::ClientTlsFailed);
    is_rejected.then_some(expired_certificate)
}

fn cause_of_late_site(finding: &Finding, site: &WatermarkView, faults: &FaultIndex<'_>) -> Option<usize> {
    let origin = Component::node(&site.origin);
    let blocking_node = Component::node(site.blocked_at.as_ref().unwrap_or(&site.origin));
    let writer = &finding.observer;

    if site.is_set_aside {
        return cause_of_set_aside_batches(&blocking_node, faults);
    }

    for node in [&origin, &blocking_node] {
        if let Some(fault) = faults.at(node, &[ProblemKind::NodeDown, ProblemKind::PeerSilent]) {
            return Some(fault);
        }
    }

    // A node does not know the routes upstream of it, so search from each known point of the site's route.
    let database = Component::database(&site.database);
    let mut blockages = Vec::new();
    for node in [&origin, &blocking_node, writer] {
        let mut edges = faults.graph.leaving(node);
        if *node == blocking_node {
            edges.retain(|edge| may_be_blocked_link(edge, site));
        }
        blockages.extend(faults.blockage(edges, Some(&database)));
    }
    for edge in faults.graph.opened_by(writer) {
        if edge.fetches && edge.remote.kind == ComponentKind::Broker {
            blockages.extend(faults.interruption(edge));
        }
    }

    for index in blockages {
        let blockage = &faults.findings[index];
        let is_at_site = blockage.observer == origin
            || blockage.observer == blocking_node
            || blockage.problem.component == blocking_node;
        if is_at_site || !was_stalled_before(finding, blockage) {
            return Some(index);
        }
    }

    if site.delayed_by == Some(WriterDelay::WriterOutage)
        && let Some(fault) = cause_of_writer_outage(writer, faults)
            .or_else(|| ongoing_drops_at(&database, faults))
            .or_else(|| faults.at(&database, &[ProblemKind::DatabaseRestarted]))
    {
        return Some(fault);
    }

    // The writer notices a site's reconnect only at its next watermark update.
    if finding.problem.kind == ProblemKind::SiteStalled
        && let Some(recovery) = recovery_on(&faults.graph.leaving(&origin), finding, faults)
        && faults.findings[recovery]
            .age
            .is_some_and(|age| age < MAX_RECONNECT_DETECTION_TIME)
    {
        return Some(recovery);
    }

    // The remaining faults delay a watermark, but do not stop it.
    if !matches!(finding.problem.kind, ProblemKind::SiteBehind | ProblemKind::SiteCatchingUp) {
        return None;
    }
    let clock_skew = faults
        .at(&origin, &[ProblemKind::ClockSkew, ProblemKind::PeerClockSkew])
        .or_else(|| faults.at(writer, &[ProblemKind::ClockSkew]));
    clock_skew.or_else(|| cause_of_slow_route(finding, &origin, &database, faults))
}

/// Explains why `node` has batches that it does not send.
fn cause_of_set_aside_batches(node: &Component, faults: &FaultIndex<'_>) -> Option<usize> {
    let kinds = [
        ProblemKind::SamplesRejected,
        ProblemKind::SamplesInFuture,
        ProblemKind::BatchesSetAside,
        ProblemKind::BatchesInBackoff,
        ProblemKind::BacklogOrphaned,
    ];
    let is_candidate = |finding: &Finding| finding.observer == *node && kinds.contains(&finding.problem.kind);
    let index = faults.findings.iter().position(is_candidate)?;

    // A guess could blame one site's stray sample for another site's outage.
    let component = &faults.findings[index].problem.component;
    for finding in faults.findings {
        if is_candidate(finding) && finding.problem.component != *component {
            return None;
        }
    }
    Some(index)
}

/// Explains why `writer` can neither receive nor write metrics.
fn cause_of_writer_outage(writer: &Component, faults: &FaultIndex<'_>) -> Option<usize> {
    if let Some(fault) = faults.at(writer, &[ProblemKind::SpoolFull, ProblemKind::Draining]) {
        return Some(fault);
    }

    let is_not_up = |kind: ProblemKind| kind.is_link_outage() || kind == ProblemKind::LinkConnecting;
    faults
        .graph
        .opened_by(writer)
        .iter()
        .find_map(|edge| faults.on_link(edge, is_not_up))
}

/// A slow or recovering link between `origin` and `database`.
fn cause_of_slow_route(
    delay: &Finding,
    origin: &Component,
    database: &Component,
    faults: &FaultIndex<'_>,
) -> Option<usize> {
    let mut route = faults.graph.with_downstream_edges(faults.graph.leaving(origin));
    route.retain(|edge| faults.graph.leads_to(edge, database));

    let slow_link = route
        .iter()
        .find_map(|edge| faults.on_link(edge, |kind| kind == ProblemKind::LinkSlow));
    if let Some(cause) = slow_link.or_else(|| recovery_on(&route, delay, faults)) {
        return Some(cause);
    }

    // A site that waits for the writer also queues behind the backlog of any other site that has reconnected.
    if delay.problem.component != delay.observer {
        return None;
    }
    let shared_routes: Vec<_> = faults
        .graph
        .edges
        .iter()
        .filter(|edge| faults.graph.leads_to(edge, database))
        .collect();
    recovery_on(&shared_routes, delay, faults)
}

/// Whether `edge` may be the link over which the watermarks of `site` no longer arrive.
fn may_be_blocked_link(edge: &Edge, site: &WatermarkView) -> bool {
    match (&edge.link, &site.blocked_link) {
        (Some(link), Some(blocked_link)) if !edge.fetches => {
            BacklogId::parse(link).declared_link() == Some(blocked_link)
        }
        _ => true,
    }
}

/// Whether a site had already stalled when `fault` began, which makes it a second fault.
fn was_stalled_before(site: &Finding, fault: &Finding) -> bool {
    if site.problem.kind != ProblemKind::SiteStalled {
        return false;
    }

    match (site.age, fault.age) {
        (Some(site_age), Some(fault_age)) => site_age >= fault_age + STALL_TIMEOUT,
        // The site has never delivered a watermark.
        (None, _) => true,
        (Some(_), None) => false,
    }
}
