//! Rates each site by the watermarks that its writers report. The site itself need not be reachable.

use std::collections::{HashMap, HashSet};

use forwarder::{LinkState, Wall};

use super::{Level, MeshProblem, NodeShown, NodeState, Reach};
use crate::delivery::watermark::{CompleteShown, SiteState};
use crate::status::problems::{Subject, Tense, sites};
use crate::survey::seen::Seen;

/// Rates the sites among `nodes`, and adds a problem for each late site that `problems` does not already explain.
pub(super) fn judge(seen: &Seen<'_>, nodes: &mut [NodeShown], problems: &mut Vec<MeshProblem>, now: Wall) {
    let paused = HashSet::<_>::from_iter(nodes.iter().flat_map(held_up_by_pause));
    let (mut worst, mut unexplained) = (HashMap::<&str, &CompleteShown>::new(), Vec::new());
    for writer in &seen.roster.members {
        for watermark in seen.nodes[&*writer.name].complete.values() {
            let blocked_at = watermark.blocked_at.as_ref().unwrap_or(&watermark.origin);
            if paused.contains(&(blocked_at, watermark.blocked_link.as_deref())) {
                continue;
            }
            let known = worst.entry(&watermark.origin).or_insert(watermark);
            *known = std::cmp::min_by_key(*known, watermark, |it| (it.state, it.eta_seconds.is_none()));
            let Some(severity) = sites::severity(watermark.state) else { continue };
            let explains = |it: &MeshProblem| match (it.reach, &it.problem.subject) {
                _ if it.problem.severity > severity || watermark.eta_seconds.is_some() => false,
                (Reach::Database, _) => it.nodes.contains(&writer.name),
                (Reach::Node, _) => it.nodes.contains(blocked_at) || it.nodes.contains(&watermark.origin),
                (_, Subject::Link(_)) => {
                    it.problem.tense == Tense::Present && it.nodes.contains(&watermark.origin)
                }
                _ => false,
            };
            unexplained.extend((!problems.iter().any(explains)).then_some(watermark));
        }
    }
    for node in nodes {
        if let Some(watermark) = worst.get(&*node.name) {
            rate(node, watermark, now);
        }
    }
    for group in sites::by_cause(unexplained) {
        let nodes = group.iter().map(|it| it.origin.clone()).collect();
        problems.extend(sites::problem(&group, now).map(|problem| MeshProblem {
            problem,
            nodes,
            reach: Reach::Site,
        }));
    }
}

/// The `blocked_at` and `blocked_link` values that a paused link of `node` explains. A pause never hides a failing
/// link.
fn held_up_by_pause(node: &NodeShown) -> impl Iterator<Item = (&String, Option<&str>)> {
    let is_healthy = !node.figures.links.iter().any(|link| link.state.is_failing());
    let paused = node.figures.links.iter().filter(move |link| is_healthy && link.state == LinkState::Paused);
    paused.flat_map(|link| {
        [(&node.name, None), (&node.name, link.name.split(':').next())]
            .into_iter()
            .chain(link.fetches.then_some((&link.node, None)))
    })
}

fn rate(site: &mut NodeShown, watermark: &CompleteShown, now: Wall) {
    if let Some(problem) = sites::problem(&[watermark], now) {
        let level = Level::from(problem.severity);
        if level < site.level {
            site.is(level, NodeState::Rated(level), problem.text);
        }
    } else if watermark.state == SiteState::Current && site.is_unseen() {
        site.is(Level::Ok, NodeState::Heard, "unreachable from here; its watermark is current".to_owned());
    }
}
