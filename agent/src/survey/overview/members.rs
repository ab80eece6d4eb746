//! Rates the agents and consumers.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use forwarder::humanize::grouped;
use forwarder::{LinkState, Wall};
use topology::model::Member;

use super::blame::Blame;
use super::{Level, MeshProblem, NAMED_MAX, NodeShown, NodeState, Reach, named, rounded};
use crate::delivery::watermark::LATE_AFTER;
use crate::peers::SILENT_AFTER;
use crate::status::NodeKind;
use crate::status::problems::{Problem, Severity, Subject, foreign};
use crate::survey::digest::Digest;
use crate::survey::fetch::{Cause, NoAnswer};
use crate::survey::seen::{Heard, Seen, SeenNode};

/// A node that is unresponsive for this long is critical. Links use the same threshold.
const CRITICAL_AFTER_SECONDS: u64 = 120;

/// Returns all members in roster order, and their problems.
pub(super) fn judge(seen: &Seen<'_>, now: Wall) -> (Vec<NodeShown>, Vec<MeshProblem>) {
    let (mut nodes, mut problems, blame) = (Vec::new(), Vec::new(), Blame::of(seen, now));
    for member in &seen.roster.members {
        let mut shown = NodeShown {
            region: member.region.clone(),
            sends_to: member.sends_to.to_vec(),
            fetches_from: member.fetches.iter().map(|(from, _)| from.clone()).collect(),
            writes_to: member.writes_to.to_vec(),
            ..NodeShown::unknown(
                &member.name,
                if member.is_consumer { NodeKind::Consumer } else { NodeKind::Agent },
            )
        };
        let node = &seen.nodes[&*member.name];
        match &node.answer {
            Ok(digest) => problems.extend(answered(&mut shown, digest, &blame)),
            Err(why) => problems.extend(unanswered(&mut shown, member, node, why, now)),
        }
        nodes.push(shown);
    }
    (nodes, problems)
}

fn answered(shown: &mut NodeShown, digest: &Digest, blame: &Blame<'_>) -> Vec<MeshProblem> {
    let has_link =
        |is_meant: fn(LinkState) -> bool| digest.figures.links.iter().any(|link| is_meant(link.state));
    (shown.answers, shown.figures) = (true, digest.figures.clone());
    let mut problems = rate(shown, blame.problems(&shown.name, digest));
    match shown.level {
        Level::Ok if has_link(LinkState::is_failing) => {
            (shown.level, shown.state) = (Level::Unknown, NodeState::Connecting)
        }
        Level::Ok if digest.figures.draining_since_ms.is_some() => shown.state = NodeState::Draining,
        Level::Ok if has_link(|state| state == LinkState::Paused) => shown.state = NodeState::Paused,
        _ => {}
    }
    problems.retain(|it| {
        !blame.is_caused_by_certificate(&it.problem, digest) && !blame.leads_to_dead(&it.problem, digest)
    });
    problems
}

/// Rates a node by its `own` problems, which are sorted worst first. Returns the problems that require action.
fn rate(shown: &mut NodeShown, own: Vec<Problem>) -> Vec<MeshProblem> {
    let level = own.first().map_or(Level::Ok, |problem| problem.severity.into());
    let what = own.first().map(|Problem { subject, text, .. }| match own.len() {
        1 => format!("{subject}: {text}"),
        all => format!("(1 of {all}) {subject}: {text}"),
    });
    shown.is(level, NodeState::Rated(level), what.unwrap_or_default());
    let urgent = own.into_iter().filter(|problem| problem.severity != Severity::Info);
    urgent
        .map(|problem| MeshProblem { problem, nodes: vec![shown.name.clone()], reach: Reach::Part })
        .collect()
}

/// Rates a node that cannot be queried, using the health report that it sent to a peer.
fn overheard(shown: &mut NodeShown, Heard { by, ago_seconds, health, .. }: &Heard) -> Vec<MeshProblem> {
    let told = health.iter().flat_map(|health| &health.problems).map(|told| Problem {
        remedy: format!(
            "it reports: \"{}\". Run `packetboat status` on its host for details",
            told.problem.remedy
        ),
        ..told.problem.clone()
    });
    let problems = rate(shown, told.collect());
    if problems.is_empty() {
        let what = format!("unreachable from here; {by} heard from it {} ago", rounded(*ago_seconds));
        shown.is(Level::Ok, NodeState::Heard, what);
    }
    if let Some(health) = health {
        let figures = &mut shown.figures;
        figures.version = Some(health.version.clone());
        figures.full_seconds = health.full_seconds;
        figures.topology.clone_from(&health.topology);
        figures.topology_seconds = health.now_ms.since(health.loaded_ms).as_secs();
    }
    problems
}

fn unanswered(
    shown: &mut NodeShown,
    member: &Member,
    node: &SeenNode,
    why: &NoAnswer,
    now: Wall,
) -> Vec<MeshProblem> {
    let heard = node.heard.as_ref();
    // The backlog of a node that is cut off grows, so an old report would understate it.
    let recent = heard.filter(|heard| heard.ago_seconds < LATE_AFTER.as_secs());
    shown.figures.waiting_metrics = recent.and_then(|heard| heard.waiting_metrics);
    shown.figures.oldest_seconds = recent.and_then(|heard| heard.oldest_seconds);
    let lost_seconds = node.lost_since.map(|since| now.since(since).as_secs());
    let lasting = match lost_seconds {
        Some(CRITICAL_AFTER_SECONDS..) => Severity::Critical,
        _ => Severity::Warning,
    };
    // Contact from before the node stopped responding does not prove that it is alive.
    let is_alive = |heard: &Heard| {
        let limit = lost_seconds.unwrap_or(u64::MAX).min(SILENT_AFTER.as_secs());
        heard.waiting_metrics.is_some() && heard.ago_seconds < limit
    };
    let check = status_command(member);
    let error = foreign(&why.text);
    let last_heard = heard.map(|heard| now - Duration::from_secs(heard.ago_seconds));
    let mut since = node.failed_at;
    let (severity, state, text, remedy) = match (why.cause, heard) {
        (Cause::Refused, _) => {
            since = since.or(last_heard);
            (Severity::Critical, NodeState::Dead, "connection refused".to_owned(), when_dead(member))
        }
        (_, Some(Heard { by, ago_seconds, is_silent: true, .. })) => {
            since = last_heard;
            let text = format!("{by} has heard nothing from it for {}", rounded(*ago_seconds));
            (Severity::Critical, NodeState::Silent, text, format!("{check} and `packetboat status`"))
        }
        (Cause::Hangs, _) => (
            lasting,
            NodeState::Hangs,
            "it accepts connections but does not respond".to_owned(),
            format!("{check} and `top` ({error})"),
        ),
        (Cause::Wrong, _) => {
            (Severity::Warning, NodeState::NoStatus, "unexpected response from its address".to_owned(), error)
        }
        (_, Some(heard)) if is_alive(heard) => return overheard(shown, heard),
        _ if lost_seconds.is_some() => {
            let remedy = format!("Check that its host is up and reachable. {check} ({error})");
            (lasting, NodeState::Lost, "it has stopped responding".to_owned(), remedy)
        }
        _ => {
            shown.what.clone_from(&why.text);
            return Vec::new();
        }
    };
    shown.is(severity.into(), state, text.clone());
    let subject = format!("{} {} {}", shown.kind, member.name, verdict(state)[0]);
    let mut found = MeshProblem::new(Reach::Node, severity, &member.name, [subject, text, remedy]);
    found.problem.since_ms = since;
    vec![found]
}

/// Merges the problems of many nodes that failed in the same way, as when a site loses power. Preserves the order.
pub(super) fn joined(problems: Vec<MeshProblem>, nodes: &[NodeShown]) -> Vec<MeshProblem> {
    let gone = nodes.iter().filter(|node| !node.answers && node.kind != NodeKind::Broker);
    let states: HashMap<_, _> = gone.map(|node| (&*node.name, (node.level, node.state))).collect();
    let state =
        |it: &MeshProblem| states.get(&**it.nodes.first()?).copied().filter(|_| it.reach == Reach::Node);
    let mut alike: BTreeMap<_, Vec<String>> = BTreeMap::new();
    for problem in &problems {
        state(problem)
            .into_iter()
            .for_each(|state| alike.entry(state).or_default().extend(problem.nodes.clone()));
    }
    alike.retain(|_, names| names.len() > NAMED_MAX);
    let join = |mut first: MeshProblem| {
        let Some(((_, state), names)) = state(&first).and_then(|it| Some((it, alike.get_mut(&it)?))) else {
            return Some(first);
        };
        // The first problem collects all names.
        first.nodes = std::mem::take(names);
        let Problem { subject, text, remedy, .. } = &mut first.problem;
        *remedy = format!("For {}: {text}. {remedy}", first.nodes.first()?);
        *subject =
            Subject::Other(format!("{} nodes {}", grouped(first.nodes.len() as u64), verdict(state)[1]));
        *text = named(&first.nodes);
        Some(first)
    };
    problems.into_iter().filter_map(join).collect()
}

/// The singular and plural phrases for this state.
fn verdict(state: NodeState) -> [String; 2] {
    match state {
        NodeState::Hangs => ["hangs", "hang"].map(str::to_owned),
        NodeState::NoStatus => ["gives no status", "give no status"].map(str::to_owned),
        _ => ["is", "are"].map(|verb| format!("{verb} {state}")),
    }
}

fn when_dead(member: &Member) -> String {
    let unit = unit(member);
    format!("On {}, run `systemctl start {unit}`; `journalctl -u {unit}` shows why it exited", host(member))
}

fn status_command(member: &Member) -> String {
    format!("On {}, run `systemctl status {}`", host(member), unit(member))
}

/// The systemd unit of a node.
pub(super) fn unit(member: &Member) -> String {
    format!("packetboat{}@{}", if member.is_consumer { "-consumer" } else { "" }, member.name)
}

pub(super) fn host(member: &Member) -> &str {
    member.host.as_deref().unwrap_or("its host")
}
