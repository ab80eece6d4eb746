//! Rates the brokers, and finds queues that are not being consumed.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use forwarder::{LinkState, WallTime};
use topology::humanize::format_thousands;
use topology::model::{BrokerToSurvey, PRIVATE_QUEUE_PREFIX, RosterMember};
use topology::text::truncate;

use super::members::{host_label, systemd_unit};
use super::{
    HealthLevel, MAX_LISTED_NAMES, MeshNodeState, MeshNodeView, MeshProblem, ProblemScope, format_name_list,
};
use crate::NodeKind;
use crate::problems::{
    Component, Finding, ProblemKind, ProblemSubject, Severity, StatusProblem, replace_backticks,
};
use crate::survey::fetch::NodeQueryErrorKind;
use crate::survey::rabbitmq::{BrokerQueueStats, RabbitMqClusterState};
use crate::survey::results::SurveyResults;

const MAX_HOST_CHARS: usize = 128;
/// The RabbitMQ alarms that block publishers: the first word of the resource, and the remedy.
const ALARM_REMEDIES: [(&str, &str); 2] =
    [("disk", "Free up disk space there"), ("memory", "Drain its queues, or give it more memory")];

/// The survey results for one queue of a broker or an agent.
#[derive(Default)]
struct SurveyedQueue<'a> {
    /// The nodes that should drain the queue, according to the topology.
    readers: Vec<(&'a RosterMember, &'a MeshNodeView)>,
    /// The statistics from the management API.
    stats: Option<&'a BrokerQueueStats>,
}

/// Appends the brokers to `nodes`, which contains the members in roster order.
/// Returns what their management APIs report.
pub(super) fn add_brokers(
    results: &SurveyResults<'_>,
    nodes: &mut Vec<MeshNodeView>,
    now: WallTime,
) -> Vec<Finding> {
    let mut states_by_remote = HashMap::<_, Vec<_>>::new();
    for link in nodes.iter().flat_map(|node| &node.stats.links) {
        states_by_remote
            .entry(link.node.clone())
            .or_default()
            .push(link.state);
    }

    let mut findings = Vec::new();
    for broker in &results.roster.brokers {
        let links = states_by_remote.remove(&broker.name).unwrap_or_default();
        let mut view = broker_view_from_links(broker, &links);
        for problem in apply_management_api_state(&mut view, broker, results) {
            findings.push(Finding::new(view.component(), problem, now));
        }
        nodes.push(view);
    }
    findings
}

/// Adds a problem for each queue that nothing consumes. If its consumers are down, it replaces their problems.
pub(super) fn report_unconsumed_queues(
    results: &SurveyResults<'_>,
    nodes: &mut [MeshNodeView],
    problems: &mut Vec<MeshProblem>,
) {
    for outage in find_unconsumed_queues(results, nodes) {
        let StatusProblem { kind, component, severity, text, .. } = &outage.problem;
        let level = HealthLevel::from(*severity);

        if *kind == ProblemKind::NodeDown {
            problems.retain(|entry| {
                entry.problem.kind != *kind || !outage.components.contains(&entry.problem.component)
            });
        } else if let Some(broker) = nodes.iter_mut().find(|node| node.component() == *component)
            && level <= broker.level
        {
            broker.set_level(level, text.clone());
        }
        problems.push(outage);
    }
}

/// The view that a broker has unless a problem concerns it. `links` are the states of the links to it.
fn broker_view_from_links(broker: &BrokerToSurvey, links: &[LinkState]) -> MeshNodeView {
    let up_count = links.iter().filter(|&&state| state == LinkState::Up).count();

    let mut view = MeshNodeView::unknown(&broker.name, NodeKind::Broker);
    if up_count > 0 {
        view.set_state(
            HealthLevel::Ok,
            MeshNodeState::Heard,
            format!("links up: {up_count} of {}", links.len()),
        );
    } else {
        view.description = "no responding node has a working link to it".to_owned();
    }
    view
}

/// Adds the data from the management API.
fn apply_management_api_state(
    view: &mut MeshNodeView,
    broker: &BrokerToSurvey,
    results: &SurveyResults<'_>,
) -> Vec<StatusProblem> {
    let Some(management) = &broker.management else {
        return Vec::new();
    };

    let failure_reason = match results.brokers.get(broker.name.as_str()) {
        Some(Ok(state)) => {
            view.has_responded = true;
            view.queues = state.queues.clone();
            view.set_level(HealthLevel::Ok, String::new());
            return cluster_problems(broker, state);
        }
        Some(Err(error)) if error.kind == NodeQueryErrorKind::UnexpectedResponse => {
            let text = "its queues cannot be read".to_owned();
            let remedy = error.text.replace("LOGIN", &format!("'{}'", management.login));
            return vec![broker_problem(
                broker,
                ProblemKind::NodeStatusInvalid,
                Severity::Warning,
                text,
                remedy,
            )];
        }
        Some(Err(error)) => error.text.as_str(),
        None => "timed out",
    };

    view.description += &format!("; queue state unknown: {failure_reason}");
    Vec::new()
}

/// The problems for the alarms and the stopped hosts of a cluster.
fn cluster_problems(broker: &BrokerToSurvey, state: &RabbitMqClusterState) -> Vec<StatusProblem> {
    let mut problems = Vec::new();

    for (resource, remedy) in ALARM_REMEDIES {
        let alarms = state
            .alarms
            .iter()
            .filter(|alarm| alarm.resource.starts_with(resource));
        let Some(hosts) = format_hosts(alarms.map(|alarm| alarm.node.as_str())) else {
            continue;
        };

        let text = format!("{resource} alarm on {hosts}: not accepting metrics");
        let remedy = format!(
            "{remedy}; `rabbitmq-diagnostics status` shows the limit. The agents spool their metrics in the meantime"
        );
        problems.push(broker_problem(broker, ProblemKind::BrokerAlarm, Severity::Critical, text, remedy));
    }

    let stopped_hosts = state.hosts.iter().filter(|host| host.running == Some(false));
    if let Some(hosts) = format_hosts(stopped_hosts.map(|host| host.name.as_str())) {
        let text = format!("the cluster is running without {hosts}");
        let remedy = "Run `systemctl start rabbitmq-server` there".to_owned();
        problems.push(broker_problem(broker, ProblemKind::BrokerDegraded, Severity::Warning, text, remedy));
    }

    problems
}

fn broker_problem(
    broker: &BrokerToSurvey,
    kind: ProblemKind,
    severity: Severity,
    text: String,
    remedy: String,
) -> StatusProblem {
    let subject = format!("broker {}", broker.name);
    StatusProblem::new(kind, severity, ProblemSubject::Other(subject), text, remedy)
        .with_component(Component::broker(&broker.name))
}

/// Formats untrusted host names as a list. `None` if there are none.
fn format_hosts<'a>(names: impl Iterator<Item = &'a str>) -> Option<String> {
    let names: Vec<_> = names
        .map(|name| replace_backticks(&truncate(name, MAX_HOST_CHARS)))
        .collect();
    if names.is_empty() {
        None
    } else {
        Some(format_name_list(&names))
    }
}

/// The broker and agent queues that are not being consumed.
fn find_unconsumed_queues(results: &SurveyResults<'_>, nodes: &[MeshNodeView]) -> Vec<MeshProblem> {
    // Keyed by the node that owns the queue, and by the queue name.
    let mut queues: BTreeMap<(&str, &str), SurveyedQueue<'_>> = BTreeMap::new();
    for (member, view) in results.roster.members.iter().zip(nodes) {
        for (owner, queue_name) in &member.subscriptions {
            queues
                .entry((owner, queue_name))
                .or_default()
                .readers
                .push((member, view));
        }
    }
    for (broker, response) in &results.brokers {
        let Ok(state) = response else { continue };
        // A private queue has the same readers as its named queue, which stands for both.
        for stats in state
            .queues
            .iter()
            .filter(|stats| !stats.name.starts_with(PRIVATE_QUEUE_PREFIX))
        {
            queues.entry((broker, &stats.name)).or_default().stats = Some(stats);
        }
    }

    let mut problems = Vec::new();
    for ((owner, queue_name), queue) in queues {
        let Some(mut outage) = unconsumed_queue_problem(owner, queue_name, &queue) else {
            continue;
        };

        // The outage began when the last reader was lost. A reader without such a time sorts first.
        let readers = outage
            .nodes
            .iter()
            .filter_map(|name| results.nodes.get(name.as_str()));
        let last_reader = readers.max_by_key(|node| node.lost_since);
        outage.problem.since_ms = last_reader.and_then(|node| node.failed_at);
        problems.push(outage);
    }
    problems
}

/// The problem of one queue at the node `owner`, if nothing is consuming it.
fn unconsumed_queue_problem(owner: &str, queue_name: &str, queue: &SurveyedQueue<'_>) -> Option<MeshProblem> {
    let readers = &queue.readers;
    let messages = queue.stats.and_then(|stats| stats.messages).unwrap_or(0);
    let consumers = queue.stats.and_then(|stats| stats.consumers);
    let is_abandoned = consumers == Some(0) && messages > 0;

    let mut kind = ProblemKind::QueueUnconsumed;
    let mut components = BTreeSet::from([Component::broker(owner)]);

    let no_consumer = format!("{owner} has no consumer");
    let (severity, subject, remedy) = if readers.is_empty() {
        if !is_abandoned {
            return None;
        }
        let remedy = "Start the program that reads it, or add a consumer to the topology".to_owned();
        (Severity::Warning, no_consumer, remedy)
    } else if readers
        .iter()
        .all(|(member, node)| member.is_consumer && node.is_down())
    {
        kind = ProblemKind::NodeDown;
        components = readers.iter().map(|(_, node)| node.component()).collect();

        let prefix = match readers.len() {
            1 => format!("the only consumer of {owner} is"),
            2 => format!("both consumers of {owner} are"),
            count => format!("all {count} consumers of {owner} are"),
        };
        if readers.iter().all(|(_, node)| node.state == MeshNodeState::Dead) {
            (Severity::Critical, format!("{prefix} down"), systemctl_remedy(readers, "start"))
        } else {
            (Severity::Critical, format!("{prefix} unreachable"), systemctl_remedy(readers, "status"))
        }
    } else if is_abandoned && readers.iter().all(|(_, node)| !node.has_responded) {
        // A responding node reports its own reason for not consuming.
        (Severity::Critical, no_consumer, systemctl_remedy(readers, "status"))
    } else {
        return None;
    };

    let backlog = match messages {
        0 => String::new(),
        1 => "; 1 message waiting".to_owned(),
        _ => format!("; {} messages waiting", format_thousands(messages)),
    };
    let text = format!("nothing is consuming {queue_name}{backlog}");

    let mut nodes: Vec<_> = readers.iter().map(|(member, _)| member.name.clone()).collect();
    nodes.push(owner.to_owned());
    Some(
        MeshProblem::new(kind, ProblemScope::Queue, severity, nodes, subject, text, remedy)
            .with_components(components),
    )
}

/// The instructions to run `systemctl` with this `verb` for the first few `readers`.
fn systemctl_remedy(readers: &[(&RosterMember, &MeshNodeView)], verb: &str) -> String {
    let instructions: Vec<_> = readers
        .iter()
        .take(MAX_LISTED_NAMES)
        .map(|(member, _)| {
            format!("On {}, run `systemctl {verb} {}`", host_label(member), systemd_unit(member))
        })
        .collect();
    instructions.join(". ")
}
