//! Observes the agents and consumers: whether they respond, and what they report.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use delivery::{FEED_LAG_THRESHOLD, LATE_THRESHOLD, PEER_SILENCE_TIMEOUT};
use forwarder::{LATE_AGE, LinkState, WallTime};
use topology::humanize::format_thousands;
use topology::model::RosterMember;

use super::{
    HealthLevel, MAX_LISTED_NAMES, MeshNodeState, MeshNodeView, MeshProblem, NodeCondition, ProblemScope,
    format_name_list, reported, rounded_duration, sites,
};
use crate::NodeKind;
use crate::problems::{
    CRITICAL_OUTAGE_THRESHOLD, Component, DeliveryGraph, Finding, ProblemKind, ProblemSubject, Severity,
    StatusProblem, estimates, replace_backticks,
};
use crate::site_backlog::SiteBacklog;
use crate::survey::fetch::{NodeQueryError, NodeQueryErrorKind};
use crate::survey::node_summary::{MeshLinkSummary, SurveyedNodeSummary};
use crate::survey::results::{PeerContactReport, SurveyResults, SurveyedNode};

/// With this round trip, a query may time out although its node is healthy.
const SATURATED_ROUND_TRIP_MS: f64 = 1000.0;

/// A node's failure to return its status.
#[derive(Clone, Copy)]
struct Silence<'a> {
    error: &'a NodeQueryError,
    /// Whether a firewall is an unlikely explanation, because other sites respond and this site's metrics are late.
    should_respond: bool,
    vantage: Vantage,
}

/// Whether the place of the survey could explain why nodes do not respond.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Vantage {
    /// Several nodes respond, and at least one has a working path to its next hop.
    Connected,
    /// Only one node responds, and it may not have noticed a failure of its path yet.
    Alone,
    /// The paths of all responding nodes have failed or are saturated.
    CutOff,
}

/// Returns all members in roster order, and their findings.
pub(super) fn member_views_and_findings(
    results: &SurveyResults<'_>,
    graph: &DeliveryGraph<'_>,
    now: WallTime,
) -> (Vec<MeshNodeView>, Vec<Finding>) {
    let median_clock = reported::median_clock(results, now);
    let late_sites = sites::late_sites(results);
    let are_sites_queryable = are_sites_queryable(results);
    let vantage = assess_vantage(results);
    let mut nodes = Vec::new();
    let mut findings = Vec::new();

    for member in &results.roster.members {
        let kind = if member.is_consumer {
            NodeKind::Consumer
        } else {
            NodeKind::Agent
        };
        let mut view = MeshNodeView {
            region: member.region.clone(),
            sends_to: member.next_hops.to_vec(),
            fetches_from: member.subscriptions.iter().map(|(from, _)| from.clone()).collect(),
            writes_to: member.databases.to_vec(),
            ..MeshNodeView::unknown(&member.name, kind)
        };

        let node = &results.nodes[&*member.name];
        view.backlog = SiteBacklog::combine(&node.backlogs);
        match &node.response {
            Ok(summary) => {
                set_state_from_status(&mut view, summary);
                findings.extend(reported::findings_from_status(&member.name, summary, median_clock, graph));
            }
            Err(error) => {
                let should_respond = are_sites_queryable && late_sites.contains(&member.name);
                let silence = Silence { error, should_respond, vantage };
                findings.extend(assess_unresponsive_node(&mut view, member, node, silence, graph, now));
                findings.extend(apply_estimate(&mut view, node, now));
            }
        }
        nodes.push(view);
    }

    (nodes, findings)
}

/// Whether the survey has reached an agent that writes at most a copy to a database, and so is at another site.
fn are_sites_queryable(results: &SurveyResults<'_>) -> bool {
    results.roster.members.iter().any(|member| {
        let is_site = !member.is_consumer && member.databases.len() == member.copy_databases.len();
        is_site && results.nodes[&*member.name].response.is_ok()
    })
}

fn assess_vantage(results: &SurveyResults<'_>) -> Vantage {
    let has_failed_path = |summary: &SurveyedNodeSummary| {
        let is_saturated = summary
            .stats
            .round_trip_ms
            .is_some_and(|ms| ms >= SATURATED_ROUND_TRIP_MS);
        is_saturated
            || summary
                .problems
                .iter()
                .any(|problem| problem.component.to.is_some() && problem.kind != ProblemKind::LoginRejected)
    };

    let summaries: Vec<_> = results
        .nodes
        .values()
        .filter_map(|node| node.response.as_ref().ok())
        .collect();
    if !summaries.is_empty() && summaries.iter().all(|summary| has_failed_path(summary)) {
        Vantage::CutOff
    } else if summaries.len() == 1 {
        Vantage::Alone
    } else {
        Vantage::Connected
    }
}

/// Shows the estimates for an unresponsive node, unless its process is known to be down.
fn apply_estimate(view: &mut MeshNodeView, node: &SurveyedNode, now: WallTime) -> Option<Finding> {
    if NodeCondition::from_state(view.state) == NodeCondition::Down {
        view.backlog
            .take_if(|backlog| backlog.is_estimated() && backlog.metrics > 0);
        return None;
    }

    view.estimate.clone_from(&node.estimate);
    let problem = estimates::diagnose_estimate(node.estimate.as_ref()?)?;
    Some(Finding::new(view.component(), problem, now))
}

/// Sets the state that a responding node has unless a problem concerns it.
fn set_state_from_status(view: &mut MeshNodeView, summary: &SurveyedNodeSummary) {
    view.has_responded = true;
    view.stats = summary.stats.clone();
    if let (Some(backlog), Some(spool)) = (view.backlog, summary.spool_backlog) {
        view.backlog = Some(backlog.or_counted_at_site(spool));
    }
    view.set_level(HealthLevel::Ok, String::new());

    let links = &summary.stats.links;
    // A hub works without the sites that it collects from.
    let is_needed = |link: &&MeshLinkSummary| !link.fetches || link.database.is_some();
    if links.iter().filter(is_needed).any(|link| link.state.is_failing()) {
        view.level = HealthLevel::Unknown;
        view.state = MeshNodeState::Connecting;
        "a link is connecting".clone_into(&mut view.description);
    } else if summary.stats.draining_since_ms.is_some() {
        view.state = MeshNodeState::Draining;
    } else if links.iter().any(|link| link.state == LinkState::Paused) {
        view.state = MeshNodeState::Paused;
    }
}

/// Assesses a node that cannot be queried, using the health report that it sent to a peer.
fn assess_heard_node(
    view: &mut MeshNodeView,
    report: &PeerContactReport,
    graph: &DeliveryGraph<'_>,
) -> Vec<Finding> {
    let PeerContactReport { reporter, age_seconds, health, .. } = report;
    let description = format!("not queried; {reporter} heard from it {} ago", rounded_duration(*age_seconds));
    view.set_state(HealthLevel::Ok, MeshNodeState::Heard, description);

    let Some(health) = health else { return Vec::new() };
    let stats = &mut view.stats;
    stats.version = Some(health.version.clone());
    stats.full_seconds = health.full_seconds;
    stats.capacity_seconds = health.capacity_seconds;
    stats.round_trip_ms = health.round_trip_ms;
    stats.retransmission_ratio = health.retransmission_ratio;
    stats.topology.clone_from(&health.topology);
    stats.topology_age_seconds = health.now_ms.since(health.loaded_ms).as_secs();

    reported::findings_from_health_report(health, reporter, graph)
}

/// Rates a node that returned no status, by the error of its query and by what its peers report.
fn assess_unresponsive_node(
    view: &mut MeshNodeView,
    member: &RosterMember,
    node: &SurveyedNode,
    Silence { error, should_respond, vantage }: Silence<'_>,
    graph: &DeliveryGraph<'_>,
    now: WallTime,
) -> Vec<Finding> {
    let peer_report = node.peer_report.as_ref();
    let last_contact_at = peer_report.map(|report| now - Duration::from_secs(report.age_seconds));

    // The backlog of a node that is cut off grows, so an old report would understate it.
    let recent_report = peer_report.filter(|report| report.sent_age_seconds < LATE_THRESHOLD.as_secs());
    view.stats.waiting_metrics = recent_report.and_then(|report| report.backlog_metrics);
    let recent_health = recent_report.and_then(|report| report.health.as_ref());
    view.stats.unacknowledged_metrics = recent_health.and_then(|health| health.unacknowledged_metrics);
    view.stats.oldest_seconds = recent_report.and_then(|report| report.oldest_seconds);

    let lost_seconds = match (node.lost_since, error.kind) {
        (Some(since), _) => Some(now.since(since).as_secs()),
        (None, NodeQueryErrorKind::Unreachable | NodeQueryErrorKind::Unresponsive) => {
            node.reported_lost_seconds
        }
        (None, _) => None,
    };
    let is_missed =
        lost_seconds.is_some() || (should_respond && error.kind == NodeQueryErrorKind::Unreachable);
    let is_alive = peer_report.is_some_and(|report| is_proof_of_life(report, error, lost_seconds));
    let is_timeout_evidence = match vantage {
        Vantage::Connected => !is_alive,
        Vantage::Alone => !is_alive && lost_seconds.is_none_or(|seconds| seconds >= LATE_AGE.as_secs()),
        Vantage::CutOff => false,
    };
    let is_silent = peer_report.is_some_and(|report| report.is_silent);
    let severity_by_duration = match lost_seconds {
        Some(seconds) if seconds >= CRITICAL_OUTAGE_THRESHOLD.as_secs() => Severity::Critical,
        _ if is_silent => Severity::Critical,
        _ => Severity::Warning,
    };

    let check = systemctl_status_remedy(member);
    let error_text = replace_backticks(&error.text);
    let (severity, state, text, remedy) = match (error.kind, peer_report) {
        (NodeQueryErrorKind::ConnectionRefused, _) => (
            Severity::Critical,
            MeshNodeState::Dead,
            "connection refused".to_owned(),
            dead_node_remedy(member),
        ),
        (NodeQueryErrorKind::Unresponsive, _) if is_timeout_evidence => {
            let text = "it accepts connections but does not respond".to_owned();
            (severity_by_duration, MeshNodeState::Hangs, text, format!("{check} and `top` ({error_text})"))
        }
        (_, Some(PeerContactReport { reporter, age_seconds, is_silent: true, .. })) => {
            let text = format!("{reporter} has heard nothing from it for {}", rounded_duration(*age_seconds));
            (Severity::Critical, MeshNodeState::Silent, text, format!("{check} and `packetboat status`"))
        }
        (NodeQueryErrorKind::UnexpectedResponse, _) => {
            let text = "unexpected response from its address".to_owned();
            (Severity::Warning, MeshNodeState::NoStatus, text, error_text)
        }
        _ if is_missed && is_timeout_evidence => {
            let severity = if lost_seconds.is_some() {
                severity_by_duration
            } else {
                Severity::Critical
            };
            let remedy = format!("Check that its host is up and reachable. {check} ({error_text})");
            (severity, MeshNodeState::Lost, "it does not respond, and sends nothing".to_owned(), remedy)
        }
        (_, Some(report)) if has_arrived_recently(report) => return assess_heard_node(view, report, graph),
        _ => {
            view.description.clone_from(&error.text);
            return Vec::new();
        }
    };
    view.set_state(severity.into(), state, text.clone());

    let (kind, phrase) = if state == MeshNodeState::NoStatus {
        (ProblemKind::NodeStatusInvalid, "gives no status".to_owned())
    } else {
        (ProblemKind::NodeDown, format!("is {}", NodeCondition::from_state(state)))
    };
    let subject = format!("{} {} {phrase}", view.kind, member.name);
    let mut outage = StatusProblem::new(kind, severity, ProblemSubject::Other(subject), text, remedy)
        .with_component(view.component());
    outage.since_ms = match state {
        MeshNodeState::Dead => node.failed_at.or(last_contact_at),
        MeshNodeState::Silent => last_contact_at,
        _ => node.failed_at,
    };
    vec![Finding::new(view.component(), outage, now)]
}

fn has_arrived_recently(report: &PeerContactReport) -> bool {
    report.backlog_metrics.is_some() && report.age_seconds < PEER_SILENCE_TIMEOUT.as_secs()
}

/// Whether a peer's `report` shows that a node is alive, although its queries have failed for `lost_seconds`.
fn is_proof_of_life(report: &PeerContactReport, error: &NodeQueryError, lost_seconds: Option<u64>) -> bool {
    let max_age_seconds = match (lost_seconds, error.kind) {
        (Some(seconds), _) => seconds.clamp(FEED_LAG_THRESHOLD.as_secs(), PEER_SILENCE_TIMEOUT.as_secs()),
        (None, NodeQueryErrorKind::Unresponsive) => FEED_LAG_THRESHOLD.as_secs(),
        (None, _) => PEER_SILENCE_TIMEOUT.as_secs(),
    };

    // A broker may deliver a report from before the failure long afterwards, so the send time counts.
    report.backlog_metrics.is_some() && report.sent_age_seconds < max_age_seconds
}

/// Merges the problems of many nodes that failed in the same way, as when a site loses power. Preserves the order.
pub(super) fn merge_node_outages(problems: Vec<MeshProblem>, nodes: &[MeshNodeView]) -> Vec<MeshProblem> {
    let failures_by_node: HashMap<_, _> = nodes
        .iter()
        .filter(|node| !node.has_responded && node.kind != NodeKind::Broker)
        .map(|node| (node.name.as_str(), (node.level, node.state)))
        .collect();
    let node_failure = |problem: &MeshProblem| match problem.nodes.first() {
        Some(_) if problem.problem.kind == ProblemKind::SpoolEstimatedFull => None,
        Some(name) if problem.scope == ProblemScope::Node => failures_by_node.get(name.as_str()).copied(),
        _ => None,
    };

    let mut nodes_by_failure: BTreeMap<_, Vec<String>> = BTreeMap::new();
    for problem in &problems {
        if let Some(failure) = node_failure(problem) {
            nodes_by_failure
                .entry(failure)
                .or_default()
                .extend(problem.nodes.clone());
        }
    }
    nodes_by_failure.retain(|_, names| names.len() > MAX_LISTED_NAMES);

    let mut merged_problems = Vec::new();
    for mut problem in problems {
        if let Some((level, state)) = node_failure(&problem)
            && let Some(names) = nodes_by_failure.get_mut(&(level, state))
        {
            // The first problem of a group takes all names, and the others are dropped.
            if names.is_empty() {
                continue;
            }
            extend_outage_to_nodes(&mut problem, std::mem::take(names), state);
        }
        merged_problems.push(problem);
    }
    merged_problems
}

/// Rewrites the `outage` of the first node in `names` so that it covers all of them.
fn extend_outage_to_nodes(outage: &mut MeshProblem, names: Vec<String>, state: MeshNodeState) {
    let StatusProblem { subject, text, remedy, .. } = &mut outage.problem;
    *remedy = format!("For {}: {text}. {remedy}", names[0]);
    *subject = ProblemSubject::Other(format!(
        "{} nodes {}",
        format_thousands(names.len() as u64),
        plural_state_phrase(state)
    ));
    *text = format_name_list(&names);
    outage.components = names.iter().map(|name| Component::node(name)).collect();
    outage.nodes = names;
}

/// Completes a sentence about several nodes in this state.
fn plural_state_phrase(state: MeshNodeState) -> String {
    match state {
        MeshNodeState::NoStatus => "give no status".to_owned(),
        _ => format!("are {}", NodeCondition::from_state(state)),
    }
}

fn dead_node_remedy(member: &RosterMember) -> String {
    let unit = systemd_unit(member);
    format!(
        "On {}, run `systemctl start {unit}`; `journalctl -u {unit}` shows why it exited",
        host_label(member)
    )
}

fn systemctl_status_remedy(member: &RosterMember) -> String {
    format!("On {}, run `systemctl status {}`", host_label(member), systemd_unit(member))
}

/// The systemd unit of a node.
pub(super) fn systemd_unit(member: &RosterMember) -> String {
    let suffix = if member.is_consumer { "-consumer" } else { "" };
    format!("packetboat{suffix}@{}", member.name)
}

pub(super) fn host_label(member: &RosterMember) -> &str {
    member.host.as_deref().unwrap_or("its host")
}
