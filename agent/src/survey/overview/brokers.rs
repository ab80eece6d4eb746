//! Rates the brokers, and finds queues that are not being consumed.

use std::collections::{BTreeMap, HashMap, HashSet};

use forwarder::LinkState;
use forwarder::humanize::grouped;
use topology::model::{ListedBroker, Member};

use super::members::{host, unit};
use super::{Level, MeshProblem, NAMED_MAX, NodeShown, NodeState, Reach, named};
use crate::status::problems::{Severity, foreign};
use crate::status::{NodeKind, cut};
use crate::survey::digest::LinkFigures;
use crate::survey::fetch::Cause;
use crate::survey::rabbitmq::QueueState;
use crate::survey::seen::Seen;

const HOST_CHARS_MAX: usize = 128;
/// The RabbitMQ alarms that block publishers: the first word of the resource, and the remedy.
const ALARMS: [(&str, &str); 2] =
    [("disk", "Free up disk space there"), ("memory", "Drain its queues, or give it more memory")];

/// The links that lead to a broker, each with its node.
type Links<'a> = Vec<(&'a NodeShown, &'a LinkFigures)>;

/// Appends the brokers to `nodes`, which contains the members in roster order.
pub(super) fn judge(seen: &Seen<'_>, nodes: &mut Vec<NodeShown>, problems: &mut Vec<MeshProblem>) {
    let mut found = undrained(seen, nodes);
    // The queue's problem already covers the nodes that are down.
    let named: HashSet<_> = found.iter().flat_map(|it| &it.nodes).collect();
    problems.retain(|it| {
        !(it.reach == Reach::Node
            && it.problem.severity == Severity::Critical
            && named.contains(&it.nodes[0]))
    });
    let mut links: HashMap<&str, Links<'_>> = HashMap::new();
    for (node, link) in nodes.iter().flat_map(|node| node.figures.links.iter().map(move |link| (node, link)))
    {
        links.entry(&link.node).or_default().push((node, link));
    }
    let mut brokers = Vec::new();
    for broker in &seen.roster.brokers {
        let mut shown = by_its_links(broker, links.remove(&*broker.name).unwrap_or_default());
        found.extend(by_its_management(&mut shown, broker, seen));
        let own =
            found.iter().filter(|it| it.nodes.contains(&broker.name)).min_by_key(|it| it.problem.severity);
        if let Some(own) = own.filter(|own| Level::from(own.problem.severity) <= shown.level) {
            let level = Level::from(own.problem.severity);
            shown.is(level, NodeState::Rated(level), own.problem.text.clone());
        }
        brokers.push(shown);
    }
    nodes.extend(brokers);
    problems.extend(found);
}

/// Rates a broker by the links that connect to it.
fn by_its_links(broker: &ListedBroker, links: Links<'_>) -> NodeShown {
    let mut shown = NodeShown::unknown(&broker.name, NodeKind::Broker);
    let up = links.iter().filter(|(_, link)| link.state == LinkState::Up).count();
    // A consumer's link also fails when its database does.
    let is_broken = |(node, link): &&(&NodeShown, &LinkFigures)| {
        node.kind == NodeKind::Agent && node.level < Level::Unknown && link.state.is_failing()
    };
    let broken: Vec<_> = links.iter().filter(is_broken).collect();
    let is_up_for_agents =
        links.iter().any(|(node, link)| node.kind == NodeKind::Agent && link.state == LinkState::Up);
    match broken.iter().min_by_key(|(node, _)| node.level) {
        Some((node, link)) if up == 0 || (link.state != LinkState::Down && !is_up_for_agents) => {
            let what =
                format!("no agent can deliver to it: link {} of {} is {}", link.name, node.name, link.state);
            shown.is(node.level, NodeState::Rated(node.level), what);
        }
        _ if up > 0 => {
            shown.is(Level::Ok, NodeState::Heard, format!("{up} of {} links to it are up", links.len()))
        }
        _ => shown.what = "no responding node has a working link to it".to_owned(),
    }
    shown
}

/// Adds the data from the management API.
fn by_its_management(shown: &mut NodeShown, broker: &ListedBroker, seen: &Seen<'_>) -> Vec<MeshProblem> {
    let problem = |reach, severity, text: String, remedy: String| {
        MeshProblem::new(reach, severity, &broker.name, [format!("broker {}", broker.name), text, remedy])
    };
    let Some(management) = &broker.management else { return Vec::new() };
    let state = match seen.brokers.get(&*broker.name) {
        Some(Ok(state)) => state,
        Some(Err(why)) if why.cause == Cause::Wrong => {
            let remedy = why.text.replace("LOGIN", &format!("'{}'", management.login));
            return vec![problem(
                Reach::Node,
                Severity::Warning,
                "its queues cannot be read".to_owned(),
                remedy,
            )];
        }
        failure => {
            let why = failure.and_then(|it| it.as_ref().err()).map_or("timed out", |why| &why.text);
            shown.what += &format!("; queue state unknown: {why}");
            return Vec::new();
        }
    };
    (shown.answers, shown.queues) = (true, state.queues.clone());
    if shown.level >= Level::Unknown {
        shown.is(Level::Ok, NodeState::Rated(Level::Ok), String::new());
    }
    let hosts = |names: Vec<&str>| {
        let names: Vec<_> = names.into_iter().map(|name| foreign(&cut(name, HOST_CHARS_MAX))).collect();
        (!names.is_empty()).then(|| named(&names))
    };
    let alarm = |(resource, remedy): (&str, &str)| {
        let alarms = state.alarms.iter().filter(|alarm| alarm.resource.starts_with(resource));
        let hosts = hosts(alarms.map(|alarm| &*alarm.node).collect())?;
        let remedy = format!(
            "{remedy}; `rabbitmq-diagnostics status` shows the limit. The agents spool their metrics in the meantime"
        );
        let text = format!("{resource} alarm on {hosts}: not accepting metrics");
        Some(problem(Reach::Queue, Severity::Critical, text, remedy))
    };
    let stopped = state.hosts.iter().filter(|host| host.running == Some(false));
    let stopped = hosts(stopped.map(|host| &*host.name).collect()).map(|hosts| {
        let remedy = "Run `systemctl start rabbitmq-server` there".to_owned();
        problem(Reach::Node, Severity::Warning, format!("the cluster is running without {hosts}"), remedy)
    });
    ALARMS.into_iter().filter_map(alarm).chain(stopped).collect()
}

/// The broker and agent queues that are not being consumed.
fn undrained(seen: &Seen<'_>, nodes: &[NodeShown]) -> Vec<MeshProblem> {
    let mut queues: BTreeMap<(&str, &str), (Vec<_>, Option<&QueueState>)> = BTreeMap::new();
    for (member, shown) in seen.roster.members.iter().zip(nodes) {
        for (from, queue) in &member.fetches {
            queues.entry((from, queue)).or_default().0.push((member, shown));
        }
    }
    for (broker, state) in &seen.brokers {
        for queue in state.iter().flat_map(|state| &state.queues) {
            queues.entry((broker, &queue.name)).or_default().1 = Some(queue);
        }
    }
    let judge = |((from, queue), (fetchers, state)): ((&str, &str), (Vec<_>, _))| {
        of_queue(from, queue, &fetchers, state)
    };
    let mut found: Vec<_> = queues.into_iter().filter_map(judge).collect();
    for MeshProblem { problem, nodes, .. } in &mut found {
        let readers = nodes.iter().filter_map(|name| seen.nodes.get(&**name));
        problem.since_ms = readers.max_by_key(|node| node.lost_since).and_then(|last| last.failed_at);
    }
    found
}

/// The problem of one queue at the node `from`, which `fetchers` should drain.
fn of_queue(
    from: &str,
    queue: &str,
    fetchers: &[(&Member, &NodeShown)],
    state: Option<&QueueState>,
) -> Option<MeshProblem> {
    let (messages, consumers) = state.map_or((None, None), |state| (state.messages, state.consumers));
    let waiting = match messages {
        None | Some(0) => String::new(),
        Some(1) => "; 1 message waiting".to_owned(),
        Some(messages) => format!("; {} messages waiting", grouped(messages)),
    };
    let is_left = consumers == Some(0) && !waiting.is_empty();
    let commands = |verb: &str| {
        let command = |(member, _): &(&Member, _)| {
            format!("On {}, run `systemctl {verb} {}`", host(member), unit(member))
        };
        fetchers.iter().take(NAMED_MAX).map(command).collect::<Vec<_>>().join(". ")
    };
    let no_consumer = format!("{from} has no consumer");
    let (severity, subject, remedy) = if fetchers.is_empty() {
        let remedy = "Start the program that reads it, or add a consumer to the topology".to_owned();
        is_left.then_some((Severity::Warning, no_consumer, remedy))?
    } else if fetchers.iter().all(|(member, node)| member.is_consumer && node.is_gone()) {
        let is_dead = fetchers.iter().all(|(_, node)| node.state == NodeState::Dead);
        let who = match fetchers.len() {
            1 => format!("the only consumer of {from} is"),
            2 => format!("both consumers of {from} are"),
            all => format!("all {all} consumers of {from} are"),
        };
        let (state, verb) = if is_dead { ("dead", "start") } else { ("gone", "status") };
        (Severity::Critical, format!("{who} {state}"), commands(verb))
    } else if is_left && fetchers.iter().all(|(_, node)| !node.answers) {
        // A responding node reports its own reason for not consuming.
        (Severity::Critical, no_consumer, commands("status"))
    } else {
        return None;
    };
    let mut found = MeshProblem::new(
        Reach::Queue,
        severity,
        from,
        [subject, format!("nothing is consuming {queue}{waiting}"), remedy],
    );
    found.nodes.splice(0..0, fetchers.iter().map(|(member, _)| member.name.clone()));
    Some(found)
}
