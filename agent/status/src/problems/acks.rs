//! Problems with end-to-end acknowledgements.

use std::time::Duration;

use delivery::{ReplyQueueDirection, ReplyQueueRejection, private_queue_remedy, reply_queue_remedy};
use forwarder::pace::CatchUpLimit;
use forwarder::{LATE_AGE, LinkState, RoundedDuration};
use spool::{LinkMode, SpoolLinkReport};

use super::backlog_text::format_backlog;
use super::catch_up::append_pace;
use super::link_advisor::LinkRemedyAdvisor;
use super::{
    Component, ProblemImpactTiming, ProblemKind, ProblemSubject, Severity, StatusProblem, format_age,
    format_metric_count, format_name_list, replace_backticks,
};
use crate::problem::outage_severity;
use crate::{LinkStatusView, NodeStatus};

/// How long a resend is shown.
const RESEND_DISPLAY_DURATION: Duration = Duration::from_secs(3600);
/// Metrics keep going missing if a resend was lost within this time.
const RECURRING_LOSS_WINDOW: Duration = Duration::from_secs(5 * 60);

pub(super) fn diagnose_acks(status: &NodeStatus) -> Vec<StatusProblem> {
    let mut problems: Vec<_> = status
        .acks
        .refusals
        .iter()
        .map(|rejection| ack_rejection_problem(status, rejection))
        .collect();
    for link in &status.links {
        problems.extend(diagnose_blocked_acks(status, link));
    }
    for (queue, refusal) in &status.acks.private_queue_refusals {
        problems.push(private_queue_problem(queue, refusal));
    }
    for link in &status.spool.links {
        problems.extend(diagnose_named_queue(status, link));
        problems.extend(diagnose_overdue_acks(status, link));
        problems.extend(diagnose_resends(status, link));
    }
    problems
}

/// A `link` that stays on the named queue because of its readers.
fn diagnose_named_queue(status: &NodeStatus, link: &SpoolLinkReport) -> Option<StatusProblem> {
    let mode = *status.acks.modes.get(&link.name)?;
    let readers = status.acks.readers_without_private_queue.get(&link.name)?;
    let silent_readers = status.acks.silent_readers.get(&link.name)?;

    let (severity, text, remedy) = if !readers.is_empty() {
        let readers = format_name_list(readers.iter().map(String::as_str));
        let consequence = if mode == LinkMode::EndToEnd {
            "messages are not compressed"
        } else {
            "messages are not compressed, and not resent if the broker loses them"
        };
        (
            Severity::Warning,
            format!("the private queue is not read by {readers}; {consequence}"),
            "upgrade them to this release. If they run it, `packetboat status` there names the missing permission",
        )
    } else if mode == LinkMode::Negotiating
        && !silent_readers.is_empty()
        && has_been_up_for_long(status, link)
    {
        let readers = format_name_list(silent_readers.iter().map(String::as_str));
        (
            Severity::Info,
            format!("no replies from {readers} yet; until then, what the broker loses is not resent"),
            "start them, or run `packetboat status` there. To reply through RabbitMQ, their users need \
             '^amq\\.default$' in the write pattern",
        )
    } else {
        return None;
    };
    Some(StatusProblem::new(
        ProblemKind::LinkFallenBack,
        severity,
        link_subject(link),
        text,
        remedy.to_owned(),
    ))
}

fn has_been_up_for_long(status: &NodeStatus, report: &SpoolLinkReport) -> bool {
    let mut links = status.links.iter().filter(|link| link.name == report.name);
    links.any(|link| link.state == LinkState::Up && status.now_ms.since(link.since_ms) >= LATE_AGE)
}

/// A broker that refuses this node the private `queue`. A sender tries it only if its replies work, so its account was
/// meant to have acknowledgements. A reader cannot know that, and leaves the warning to the senders.
fn private_queue_problem(queue: &str, refusal: &ReplyQueueRejection) -> StatusProblem {
    let ReplyQueueRejection { broker, direction, error } = refusal;
    let (severity, text) = match direction {
        ReplyQueueDirection::Send => {
            (Severity::Warning, "cannot send to the private queue, so metrics go to the named queue")
        }
        ReplyQueueDirection::Receive => {
            (Severity::Info, "cannot read the private queue, so only the named queue is read")
        }
    };

    let subject = ProblemSubject::Other(format!("queue {queue} on {broker}"));
    let error_text = replace_backticks(error);
    let remedy = format!("{error_text}. {}", private_queue_remedy(error, queue));
    StatusProblem::new(ProblemKind::LinkFallenBack, severity, subject, text.to_owned(), remedy)
}

fn ack_rejection_problem(status: &NodeStatus, rejection: &ReplyQueueRejection) -> StatusProblem {
    let ReplyQueueRejection { broker, direction, error } = rejection;
    // A reader that may read the private queue stops the sites that send there.
    let mut private_refusals = status.acks.private_queue_refusals.iter();
    let is_on_named_queue = *direction == ReplyQueueDirection::Receive
        || private_refusals.any(|(_, refusal)| refusal.broker == *broker);
    let has_fallback = is_on_named_queue && status.acks.negotiating_brokers.contains(broker);
    let severity = if has_fallback {
        Severity::Info
    } else {
        Severity::Warning
    };
    let text = match direction {
        ReplyQueueDirection::Send if has_fallback => {
            "cannot send acknowledgements; sites do not resend what the broker loses"
        }
        ReplyQueueDirection::Send => {
            "cannot send acknowledgements; sites that have received some before stop sending"
        }
        ReplyQueueDirection::Receive => {
            "cannot receive acknowledgements; metrics are still sent, but not resent if lost"
        }
    };

    let kind = match direction {
        ReplyQueueDirection::Send => ProblemKind::AcksRejected,
        ReplyQueueDirection::Receive => ProblemKind::AcksUnreadable,
    };
    let remedy = format!("{}. {}", replace_backticks(error), reply_queue_remedy(error));
    StatusProblem::new(
        kind,
        severity,
        ProblemSubject::Other(format!("broker {broker}")),
        text.to_owned(),
        remedy,
    )
    .with_component(Component::broker(broker))
}

/// A broker that serves the subscription of `link`, but accepts none of its acknowledgements.
fn diagnose_blocked_acks(status: &NodeStatus, link: &LinkStatusView) -> Option<StatusProblem> {
    let is_reader = !status.spool.links.iter().any(|report| report.name == link.name);
    let broker = link.next_hops.last().filter(|_| is_reader)?;
    let &duration = status.acks.blocking_brokers.get(&broker.name)?;

    let text = format!("{} has accepted no acknowledgements for {}", broker.name, RoundedDuration(duration));
    let remedy = LinkRemedyAdvisor::for_next_hop(link, broker, &status.name).advice_when_stalled();
    let subject = ProblemSubject::Link(link.name.clone());
    Some(
        StatusProblem::new(ProblemKind::LinkStalled, outage_severity(duration), subject, text, remedy)
            .with_component(Component::broker(&broker.name))
            .with_start_time(status.now_ms - duration),
    )
}

/// Names the readers of `link` that send no replies, with the possible causes.
fn silent_readers_remedy(status: &NodeStatus, link: &SpoolLinkReport) -> Option<String> {
    let readers = status.acks.silent_readers.get(&link.name)?;
    if readers.is_empty() {
        return None;
    }

    let mut remedy = format!(
        "no acknowledgements are arriving from {}. Run `packetboat status` there",
        format_name_list(readers.iter().map(String::as_str))
    );

    let view = status.links.iter().find(|view| view.name == link.name);
    let is_negotiated = status.acks.private_links.contains(&link.name)
        && view.is_some_and(|view| {
            view.next_hops
                .iter()
                .any(|hop| status.acks.negotiating_brokers.contains(&hop.name))
        });
    if is_negotiated {
        remedy += ". The metrics wait until you start a consumer, or remove the consumers from the topology";
    }
    if readers
        .iter()
        .any(|reader| status.acks.unheard_readers.contains(reader))
    {
        remedy += ". A consumer needs this agent in its topology";
    }

    if view.is_some_and(|view| view.next_hops.iter().any(|broker| broker.addresses.len() > 1)) {
        remedy += ". All 'urls' of the broker must belong to one cluster";
    }
    Some(remedy)
}

pub(super) fn diagnose_overdue_acks(status: &NodeStatus, report: &SpoolLinkReport) -> Option<StatusProblem> {
    let link = status
        .links
        .iter()
        .find(|link| link.name == report.name && link.state == LinkState::Up)?;
    let since = report.unacknowledged_since_ms?;

    // Only the time since the link came up counts.
    let waiting_since = since.max(link.since_ms);
    if status.now_ms.since(waiting_since) < LATE_AGE {
        return None;
    }

    let text = format!(
        "messages at the broker unacknowledged for {}; {}",
        format_age(status, since),
        format_backlog(report)
    );

    let remedy = silent_readers_remedy(status, report).unwrap_or_else(|| {
        let advice =
            "the consumers are running, but have not written them yet. Run `packetboat status` there";
        append_pace(advice, link.catch_up_limit.filter(|&limit| limit == CatchUpLimit::CacheFull))
    });

    Some(
        StatusProblem::new(ProblemKind::AcksOverdue, Severity::Warning, link_subject(report), text, remedy)
            .with_start_time(since),
    )
}

fn diagnose_resends(status: &NodeStatus, link: &SpoolLinkReport) -> Option<StatusProblem> {
    let resent_at = link.resent.last_ms?;
    if status.now_ms.since(resent_at) >= RESEND_DISPLAY_DURATION {
        return None;
    }

    let count = format_metric_count(link.resent.lines);
    let is_recurring = link
        .resent
        .lost_again_ms
        .is_some_and(|lost_at| status.now_ms.since(lost_at) < RECURRING_LOSS_WINDOW);
    if is_recurring {
        let text = format!("messages keep leaving the broker unacknowledged; {count} resent");
        let remedy = silent_readers_remedy(status, link).unwrap_or_else(|| {
            "check the queue for a TTL, a length limit, or a subscriber that is not Packetboat".to_owned()
        });
        return Some(StatusProblem::new(
            ProblemKind::MetricsResent,
            Severity::Warning,
            link_subject(link),
            text,
            remedy,
        ));
    }

    let text = format!(
        "resent {count} that left the broker unacknowledged, last {} ago",
        format_age(status, resent_at)
    );
    let remedy =
        "no action is needed if the queue was purged, or if the broker or a consumer failed".to_owned();
    Some(
        StatusProblem::new(ProblemKind::MetricsResent, Severity::Info, link_subject(link), text, remedy)
            .with_phase(ProblemImpactTiming::Past),
    )
}

fn link_subject(link: &SpoolLinkReport) -> ProblemSubject {
    ProblemSubject::Link(link.name.clone())
}
