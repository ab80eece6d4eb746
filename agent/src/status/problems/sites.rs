//! Site problems, derived from watermarks. The node status and the mesh view share these texts.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use forwarder::{LinkState, Rounded, Wall};

use super::spool::LOSS_SHOWN;
use super::{NAMED_MAX, Problem, Severity, Subject, Tense, foreign, some_of};
use crate::delivery::watermark::{CompleteShown, SiteState, UnverifiedReason};
use crate::status::losses::{day, unverified_range};
use crate::status::{LinkShown, Status};

/// The late sites that neither a pause nor one of the node's `other` problems explains.
pub(super) fn late(status: &Status, other: &[Problem]) -> Vec<Problem> {
    let is_explained = |site: &CompleteShown| {
        let is_reported = |subject| {
            other.iter().any(|it| {
                it.subject == subject
                    && it.tense == Tense::Present
                    && Some(it.severity) <= severity(site.state)
            })
        };
        let carries_it = |link: &&LinkShown| {
            link.next_hops.iter().any(|it| {
                it.database.as_ref() == Some(&site.database) || Some(&it.name) == site.blocked_at.as_ref()
            })
        };
        let mut links = status.links.iter().filter(carries_it);
        links.any(|link| {
            link.state == LinkState::Paused
                || link.state.is_failing() && is_reported(Subject::Link(link.name.clone()))
        }) || site.blocked_at.clone().map(Subject::Node).is_some_and(is_reported)
    };
    let late = status.complete.iter().filter(|site| severity(site.state).is_some() && !is_explained(site));
    by_cause(late.collect()).iter().filter_map(|sites| problem(sites, status.now_ms)).collect()
}

/// `None` if the state needs no action.
pub(crate) fn severity(state: SiteState) -> Option<Severity> {
    match state {
        SiteState::Stalled => Some(Severity::Critical),
        SiteState::Behind | SiteState::Unverified => Some(Severity::Warning),
        SiteState::Current | SiteState::Unknown => None,
    }
}

/// Groups sites by state and blocking node. Each site appears once, with its worst watermark. If a state has many
/// groups, they are merged.
pub(crate) fn by_cause(mut watermarks: Vec<&CompleteShown>) -> Vec<Vec<&CompleteShown>> {
    // A site without an ETA must not share the advice to wait.
    let state = |it: &CompleteShown| (it.state, it.eta_seconds.is_none());
    watermarks.sort_by_key(|it| (state(it), it.until_ms));
    let mut origins = HashSet::new();
    watermarks.retain(|it| origins.insert(&it.origin));
    let mut groups = Vec::new();
    for of_state in watermarks.chunk_by(|one, other| state(one) == state(other)) {
        let mut by_node = BTreeMap::<_, Vec<_>>::new();
        of_state.iter().for_each(|it| {
            by_node.entry(it.blocked_at.as_ref().unwrap_or(&it.origin)).or_default().push(*it)
        });
        if by_node.len() > NAMED_MAX {
            groups.push(of_state.to_vec());
        } else {
            groups.extend(by_node.into_values());
        }
    }
    groups
}

/// The problem of a group of `sites`, with the details of the first one.
pub(crate) fn problem(sites: &[&CompleteShown], now: Wall) -> Option<Problem> {
    let CompleteShown { origin, database, until_ms, waits_for, blocked_at, state, eta_seconds, .. } =
        sites.first()?;
    let complete = match until_ms {
        Some(until) => format!("delivered to {database} only until {} ago", Rounded(now.since(*until))),
        None => format!("{database} has no watermark for it"),
    };
    let node = foreign(blocked_at.as_ref().unwrap_or(origin));
    let check = format!("Run `packetboat status` on the host of {node}");
    let (text, advice) = match (state, eta_seconds) {
        (SiteState::Stalled, _) => (
            format!("stalled; {complete}"),
            format!(
                "{check}. If that shows no problem, check the firewalls against `packetboat topology flows`, and \
                 that all 'urls' of a broker belong to one cluster"
            ),
        ),
        (SiteState::Unverified, _) => (
            format!("metrics are arriving, but {complete}"),
            format!(
                "Missing metrics would go unnoticed. {check}, and check the firewalls against `packetboat topology flows`"
            ),
        ),
        (_, Some(eta)) => (
            format!("catching up, ETA {}; {complete}", Rounded(Duration::from_secs(*eta.max(&1)))),
            "No action is needed while the ETA keeps falling".to_owned(),
        ),
        (_, None) => (format!("behind, no ETA; {complete}"), check),
    };
    let remedy = waits_for.as_ref().map(|cause| foreign(cause) + ". ").unwrap_or_default() + &advice;
    let mut names = Vec::from_iter(sites.iter().map(|it| &*it.origin));
    names.sort_unstable();
    Some(
        Problem::new(severity(*state)?, Subject::Site(some_of(names.into_iter())), text, remedy)
            .since(*until_ms),
    )
}

/// The unverified ranges that were detected within the last day.
pub(super) fn unverified(status: &Status) -> impl Iterator<Item = Problem> {
    let recent = status.unverified.iter().filter(|it| status.now_ms.since(it.detected_ms) < LOSS_SHOWN);
    recent.map(|gap| {
        let text = format!("{}; metrics accepted {} UTC are unverified", gap.describe(), unverified_range(gap, &day(status.now_ms)));
        let remedy = match gap.reason {
            UnverifiedReason::SpoolReplaced => "any backlog in the old spool has not been delivered. If you still have the old directory, `packetboat spool export` prints its metrics. Nothing is missing if the agent was drained first",
            UnverifiedReason::Unrecorded => "either the broker lost them, or a subscriber with unavailable records read them, such as a consumer that \
             crashed or was replaced. Check the graphs for that period. `acks: end-to-end` on the broker prevents this",
            UnverifiedReason::Unacknowledged => "the broker had confirmed them, but the spool was full or corrupt. The range is cleared when the consumers \
             acknowledge them. If it stays after they have caught up, check the graphs for that period",
            UnverifiedReason::ReaderReplaced => "it had acknowledged them from its own spool. If the link has `hold`, resend that period from this \
             agent with `packetboat spool replay`. Nothing is missing if the reader was drained first",
            UnverifiedReason::Rerouted => "keep a consumer on the old queue until it is empty. Nothing is missing after that",
        };
        let problem = Problem::new(Severity::Warning, Subject::Other(format!("agent {}", gap.node)), text, remedy.to_owned());
        Problem { tense: Tense::Past, ..problem.since(gap.detected_ms) }
    })
}

/// The names under which several agents are running.
pub(super) fn duplicate_agents(status: &Status) -> impl Iterator<Item = Problem> {
    status.duplicate_agents.iter().map(|name| {
        let text = "several hosts are running an agent with this name, so its watermark is unreliable";
        let remedy = "a host was probably cloned. Give each agent its own name in the topology, or drain and stop the \
                      clone. This warning ends 15 minutes later";
        Problem::new(Severity::Warning, Subject::Other(format!("agent {name}")), text.to_owned(), remedy.to_owned())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_site_without_an_eta_is_not_reported_as_catching_up() {
        let sites = [("sa", None), ("us", Some(60))].map(|(origin, eta_seconds)| CompleteShown {
            origin: origin.to_owned(),
            blocked_at: Some("gateway".to_owned()),
            state: SiteState::Behind,
            eta_seconds,
            ..CompleteShown::default()
        });
        assert_eq!(by_cause(sites.iter().collect()), [[&sites[1]], [&sites[0]]]);
    }
}
