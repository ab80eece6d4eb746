//! Site problems, derived from watermarks. The node status and the mesh view share these texts.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use delivery::UnverifiedDeliveryReason;
use forwarder::pace::CatchUpLimit;
use forwarder::{RoundedDuration, WallTime};

use super::catch_up::{append_pace, explain_pace};
use super::spool::LOSS_DISPLAY_DURATION;
use super::{
    Component, MAX_LISTED_NAMES, ProblemImpactTiming, ProblemKind, ProblemSubject, Severity, StatusProblem,
    format_name_list, replace_backticks,
};
use crate::losses::{format_date, format_unverified_range};
use crate::sites::{SiteWatermarkStatus, WatermarkView, WriterDelay};
use crate::{NodeKind, NodeStatus};

/// The advice for a delay whose trend is not known yet.
pub(crate) const CHECK_AGAIN_ADVICE: &str = "Check again in a minute; an ETA needs steady progress";

/// `None` if the state needs no action.
fn severity_for_state(state: SiteWatermarkStatus) -> Option<Severity> {
    match state {
        SiteWatermarkStatus::Stalled => Some(Severity::Critical),
        SiteWatermarkStatus::Behind | SiteWatermarkStatus::Unverified => Some(Severity::Warning),
        SiteWatermarkStatus::Current | SiteWatermarkStatus::Unknown => None,
    }
}

/// Groups sites by state and blocking node. Each site appears once, with its worst watermark. If a state has many
/// groups, they are merged.
pub(crate) fn group_sites_by_delay_cause(mut watermarks: Vec<&WatermarkView>) -> Vec<Vec<&WatermarkView>> {
    // A site without an ETA must not share the advice to wait.
    let state_key = |site: &WatermarkView| (site.state, site.is_set_aside, site.eta_seconds.is_none());

    // Sort the worst first, where a missing watermark counts as the oldest. Then keep the first of each site.
    watermarks.sort_by_key(|site| (state_key(site), site.until_ms));
    let mut seen_origins = HashSet::new();
    watermarks.retain(|site| seen_origins.insert(&site.origin));

    let mut groups = Vec::new();
    for sites in watermarks.chunk_by(|a, b| state_key(a) == state_key(b)) {
        let mut by_node = BTreeMap::<_, Vec<_>>::new();
        for &site in sites {
            let blocking_node = site.blocked_at.as_ref().unwrap_or(&site.origin);
            by_node.entry(blocking_node).or_default().push(site);
        }

        if by_node.len() > MAX_LISTED_NAMES {
            groups.push(sites.to_vec());
        } else {
            groups.extend(by_node.into_values());
        }
    }
    groups
}

/// The problem of a group of `sites`, with the details of the first one.
pub(crate) fn site_group_problem(sites: &[&WatermarkView], now: WallTime) -> Option<StatusProblem> {
    let WatermarkView {
        origin,
        database,
        until_ms,
        waits_for,
        blocked_at,
        state,
        eta_seconds,
        is_set_aside,
        delayed_by,
        catch_up_limit,
        ..
    } = sites.first()?;
    let severity = severity_for_state(*state)?;

    let progress = match until_ms {
        Some(until) => {
            format!("delivered to {database} only until {} ago", RoundedDuration(now.since(*until)))
        }
        None => format!("{database} has no watermark for it"),
    };
    let node = replace_backticks(blocked_at.as_ref().unwrap_or(origin));
    let status_advice = format!("Run `packetboat status` on the host of {node}");

    // Once the writer has recovered, no component is at fault.
    let is_recovering = *delayed_by == Some(WriterDelay::Recovery) && !is_set_aside;
    let component = if is_recovering {
        Component::mesh()
    } else {
        Component::node(&node)
    };

    let kind = match (state, eta_seconds) {
        _ if *is_set_aside => ProblemKind::SiteSetAside,
        (SiteWatermarkStatus::Stalled, _) => ProblemKind::SiteStalled,
        (SiteWatermarkStatus::Unverified, _) => ProblemKind::SiteUnverified,
        (_, Some(_)) => ProblemKind::SiteCatchingUp,
        (_, None) => ProblemKind::SiteBehind,
    };
    let (text, advice) = match (state, eta_seconds) {
        _ if *is_set_aside => (format!("incomplete because of set-aside metrics; {progress}"), status_advice),
        // A site that has delivered before knows more about its own outage.
        (SiteWatermarkStatus::Stalled, _) if until_ms.is_some() => {
            (format!("stalled; {progress}"), status_advice)
        }
        (SiteWatermarkStatus::Stalled, _) => (
            format!("stalled; {progress}"),
            format!("{status_advice}, and check the firewalls against `packetboat topology flows`"),
        ),
        (SiteWatermarkStatus::Unverified, _) => (
            format!("metrics are arriving, but {progress}"),
            format!(
                "Missing metrics would go unnoticed. {status_advice}, and check the firewalls against `packetboat topology flows`"
            ),
        ),
        (_, Some(eta)) => (
            format!("catching up, ETA {}; {progress}", RoundedDuration(Duration::from_secs(*eta.max(&1)))),
            append_pace("No action is needed while the ETA keeps falling", *catch_up_limit),
        ),
        (_, None) if is_recovering => {
            (format!("behind after an outage, no ETA yet; {progress}"), CHECK_AGAIN_ADVICE.to_owned())
        }
        (_, None) if *catch_up_limit == Some(CatchUpLimit::CacheFull) => {
            (format!("behind, no ETA; {progress}"), explain_pace(CatchUpLimit::CacheFull).to_owned())
        }
        (_, None) => (
            format!("behind, no ETA; {progress}"),
            format!("{status_advice}. If the delay stays constant, compare the clocks with `timedatectl`"),
        ),
    };
    let remedy = match waits_for {
        Some(cause) => format!("{}. {advice}", replace_backticks(cause)),
        None => advice,
    };

    let mut names: Vec<_> = sites.iter().map(|site| site.origin.as_str()).collect();
    names.sort_unstable();
    let subject = ProblemSubject::Site(format_name_list(names.into_iter()));

    Some(
        StatusProblem::new(kind, severity, subject, text, remedy)
            .with_component(component)
            .with_start_time(*until_ms),
    )
}

/// The unverified ranges that were detected within the last day.
pub(super) fn diagnose_unverified_ranges(status: &NodeStatus) -> Vec<StatusProblem> {
    let mut problems = Vec::new();
    for range in &status.unverified {
        if status.now_ms.since(range.detected_ms) >= LOSS_DISPLAY_DURATION {
            continue;
        }

        let kind = if range.node == status.name {
            status.kind
        } else {
            NodeKind::Agent
        };
        let subject = ProblemSubject::Other(format!("{kind} {}", range.node));
        let period = format_unverified_range(range, &format_date(status.now_ms));
        let text = format!("{}; metrics accepted {period} UTC are unverified", range.describe());
        let remedy = unverified_remedy(range.reason).to_owned();

        let problem =
            StatusProblem::new(ProblemKind::RangeUnverified, Severity::Warning, subject, text, remedy);
        problems.push(
            problem
                .with_component(Component::node(&range.node))
                .with_start_time(range.detected_ms)
                .with_phase(ProblemImpactTiming::Past),
        );
    }
    problems
}

fn unverified_remedy(reason: UnverifiedDeliveryReason) -> &'static str {
    match reason {
        UnverifiedDeliveryReason::SpoolReplaced => {
            "any backlog in the old spool has not been delivered. If you still have the old directory, \
             `packetboat spool export` prints its metrics. A drain before the replacement prevents this"
        }
        UnverifiedDeliveryReason::Unrecorded => {
            "either the broker lost them, or a subscriber with unavailable records read them, such as a \
             consumer that crashed or was replaced. Check the graphs for that period. A link in end-to-end \
             mode prevents this"
        }
        UnverifiedDeliveryReason::Unacknowledged => {
            "the broker had confirmed them, or `packetboat spool replay` had yet to send them, but the spool was \
             full or corrupt. The range is cleared if the consumers acknowledge them. If it stays after they \
             have caught up, check the graphs for that period. If the link has left the private queue, they may \
             still be there, so let a consumer read it"
        }
        UnverifiedDeliveryReason::ReaderReplaced => {
            "it had acknowledged them from its own spool. If the link has `hold`, resend that period from \
             this agent with `packetboat spool replay`. Nothing is missing if the reader was drained first"
        }
        UnverifiedDeliveryReason::StateUnreadable => {
            "no metric is lost by that, but any earlier warning is. Check the graphs for that period, and the disk of \
             the spool. The file is kept there as marks.json.corrupt"
        }
        UnverifiedDeliveryReason::Rerouted => {
            "keep a consumer on the old queue until it is empty. Nothing is missing after that"
        }
    }
}

/// The names under which several agents are running.
pub(super) fn diagnose_duplicate_agents(status: &NodeStatus) -> impl Iterator<Item = StatusProblem> {
    let text = "several hosts are running an agent with this name, so its watermark is unreliable";
    let remedy = "a host was probably cloned. Give each agent its own name in the topology, or drain and \
                  stop the clone. This warning ends 15 minutes later";

    status.duplicate_agents.iter().map(move |name| {
        let subject = ProblemSubject::Other(format!("agent {name}"));
        StatusProblem::new(
            ProblemKind::DuplicateAgent,
            Severity::Warning,
            subject,
            text.to_owned(),
            remedy.to_owned(),
        )
        .with_component(Component::node(name))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_site_without_an_eta_is_not_reported_as_catching_up() {
        let sites = [("sa", None), ("us", Some(60))].map(|(origin, eta_seconds)| WatermarkView {
            origin: origin.to_owned(),
            blocked_at: Some("gateway".to_owned()),
            state: SiteWatermarkStatus::Behind,
            eta_seconds,
            ..WatermarkView::default()
        });

        assert_eq!(group_sites_by_delay_cause(sites.iter().collect()), [[&sites[1]], [&sites[0]]]);
    }
}
