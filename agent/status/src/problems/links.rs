//! Problems with links and their backlogs.

use std::time::Duration;

use forwarder::link_error::{BrokerErrorKind, LinkErrorKind};
use forwarder::{LATE_AGE, LinkState, RoundedDuration};
use spool::SpoolLinkReport;
use topology::humanize::ShellWord;
use topology::model::BacklogId;

use super::backlog::{diagnose_backlog, is_any_peer_catching_up, rounded_seconds, slow_link_remedy};
use super::backlog_text::{format_backlog, format_backlog_with_age};
use super::catch_up::explain_pace;
use super::certificates::presents_certificate;
use super::link_advisor::LinkRemedyAdvisor;
use super::network::is_path_blocked;
use super::{
    ProblemKind, ProblemSubject, Severity, StatusProblem, format_age, format_metric_count, replace_backticks,
};
use crate::problem::{CRITICAL_OUTAGE_THRESHOLD, RECONNECT_GRACE_PERIOD, outage_severity};
use crate::{LinkStatusView, MAX_IN_FLIGHT_AGE, NodeKind, NodeStatus};

/// Shown instead of an error if the link has not had one yet.
const NOT_CONNECTED_YET: &str = "no response to the first connection attempt yet";

/// Links that are failing or too slow.
pub(super) fn diagnose_links(status: &NodeStatus) -> Vec<StatusProblem> {
    let mut problems = Vec::new();
    for link in &status.links {
        match link.state {
            LinkState::Up => {
                problems.extend(diagnose_lagging_link(status, link));
                problems.extend(diagnose_failed_endpoints(status, link));
            }
            // `admin` reports pauses.
            LinkState::Paused => {}
            _ => problems.push(failing_link_problem(status, link)),
        }
    }
    problems
}

/// A link that is up although some of its Graphite endpoints are down.
fn diagnose_failed_endpoints(status: &NodeStatus, link: &LinkStatusView) -> Option<StatusProblem> {
    let endpoints: Vec<_> = link
        .failed_endpoints
        .iter()
        .filter(|endpoint| status.now_ms.since(endpoint.since_ms) >= RECONNECT_GRACE_PERIOD)
        .collect();
    let since = endpoints.iter().map(|endpoint| endpoint.since_ms).min()?;
    let total = link.next_hops.first()?.addresses.len();

    let addresses: Vec<_> = endpoints.iter().map(|endpoint| endpoint.address.as_str()).collect();
    let addresses = addresses.join(", ");

    let text = format!("{} of {total} Graphite endpoints down: {addresses}", endpoints.len());
    let remedy = format!(
        "the other endpoints receive all metrics for now. Check the network to {addresses}, and run \
         `systemctl status carbon-cache` there"
    );
    Some(
        StatusProblem::new(
            ProblemKind::EndpointDown,
            Severity::Warning,
            ProblemSubject::Link(link.name.clone()),
            text,
            remedy,
        )
        .with_start_time(since),
    )
}

/// A link that is neither up nor paused.
fn failing_link_problem(status: &NodeStatus, link: &LinkStatusView) -> StatusProblem {
    let subject = ProblemSubject::Link(link.name.clone());
    let duration = status.now_ms.since(link.since_ms);
    if duration < RECONNECT_GRACE_PERIOD {
        let remedy = "it retries automatically".to_owned();
        return StatusProblem::new(
            ProblemKind::LinkConnecting,
            Severity::Info,
            subject,
            "is connecting".to_owned(),
            remedy,
        );
    }

    let severity = outage_severity(duration);
    let duration = RoundedDuration(duration);
    let mut text = match link.state {
        LinkState::Stalled if link.trickles => format!("stalled and falling behind for {duration}"),
        LinkState::Stalled => format!("stalled for {duration}"),
        LinkState::Refused => format!("all batches rejected for {duration}"),
        _ => format!("down for {duration}"),
    };
    text += &format_backlog_suffix(status, link);

    let last_error = link.last_error.as_deref().map(replace_backticks);
    let error = last_error.as_deref().unwrap_or(NOT_CONNECTED_YET);
    let current_error = last_error.as_deref().filter(|_| link.failure_cause().is_some());
    let advisor = LinkRemedyAdvisor::for_failure(link, &status.name);
    let remedy = match link.state {
        _ if is_blocked_by_network(link) => slow_link_remedy(status, link),
        LinkState::Stalled if link.trickles => advisor.advice_when_trickling(current_error),
        LinkState::Stalled => advisor.advice_when_stalled(),
        LinkState::Refused => format!("{error}. {}", advisor.advice_when_rejected()),
        _ => format!("{error}. {}", advisor.advice_when_down()),
    };

    if link.is_copy() {
        text += "; only this copy is affected";
        return StatusProblem::new(ProblemKind::CopyDown, Severity::Warning, subject, text, remedy)
            .with_start_time(link.since_ms);
    }

    let kind = link_outage_kind(status, link);
    StatusProblem::new(kind, severity, subject, text, remedy).with_start_time(link.since_ms)
}

/// Whether `link` has been up too briefly to have delivered anything but the backlog of its outage.
pub(super) fn has_just_reconnected(status: &NodeStatus, link: &LinkStatusView) -> bool {
    link.state == LinkState::Up && status.now_ms.since(link.since_ms) < LATE_AGE
}

fn failure_kind(link: &LinkStatusView) -> LinkErrorKind {
    link.failure_cause().map(|cause| cause.kind).unwrap_or_default()
}

/// Whether the kernel shows that the network, and not the next hop, keeps a stalled `link` from delivering.
fn is_blocked_by_network(link: &LinkStatusView) -> bool {
    link.state == LinkState::Stalled && is_path_blocked(link)
}

/// Classifies the outage of a failing `link`.
fn link_outage_kind(status: &NodeStatus, link: &LinkStatusView) -> ProblemKind {
    let has_expired_certificate = status
        .certificates
        .iter()
        .any(|certificate| certificate.has_expired() && presents_certificate(link, &certificate.file));

    match failure_kind(link) {
        _ if is_blocked_by_network(link) => ProblemKind::LinkDown,
        _ if link.state == LinkState::Stalled => ProblemKind::LinkStalled,
        _ if link.state == LinkState::Down && has_expired_certificate => ProblemKind::LinkCertificateExpired,
        LinkErrorKind::LoginRejected
        | LinkErrorKind::Database(401 | 403)
        | LinkErrorKind::Broker(BrokerErrorKind::NoPermission | BrokerErrorKind::AccessRefused) => {
            ProblemKind::LoginRejected
        }
        LinkErrorKind::WrongPath
        | LinkErrorKind::WrongPort
        | LinkErrorKind::QueueNotFound
        | LinkErrorKind::Broker(
            BrokerErrorKind::QueueArgumentsMismatch | BrokerErrorKind::VhostUnavailable,
        ) => ProblemKind::LinkMisconfigured,
        LinkErrorKind::Credentials => ProblemKind::LinkTlsFailed,
        LinkErrorKind::SpoolFull => ProblemKind::LinkBackpressure,
        _ if link.state == LinkState::Refused => ProblemKind::LinkRejected,
        _ => ProblemKind::LinkDown,
    }
}

/// A suffix for a problem's text that gives the backlog of `link`.
pub(super) fn format_backlog_suffix(status: &NodeStatus, link: &LinkStatusView) -> String {
    match find_link_report(status, &link.name) {
        _ if backlog_lines(status, link) == 0 => String::new(),
        Some(report) => format!("; {}", format_backlog(report)),
        None => format!("; {} waiting", format_metric_count(backlog_lines(status, link))),
    }
}

/// The backlog of a link, in the local spool or at the agent that it collects from.
pub(super) fn backlog_lines(status: &NodeStatus, link: &LinkStatusView) -> i64 {
    if let Some(report) = find_link_report(status, &link.name) {
        return (report.waiting_lines() + report.undelivered_replay_lines()).cast_signed();
    }

    let source = status
        .peers
        .iter()
        .find(|peer| link.next_hops.iter().any(|next_hop| next_hop.name == peer.name));
    let Some(reported_lines) = source.and_then(|peer| peer.backlog_metrics) else {
        return 0;
    };

    // The reports arrive with the batches, so they stop when the database does. The backlogs of the sites keep growing.
    let database = link.next_hops.iter().find_map(|next_hop| next_hop.database.as_ref());
    let backlogs = status
        .site_backlogs
        .iter()
        .filter(|view| database.is_some() && view.database.as_ref() == database);
    backlogs
        .map(|view| view.backlog.metrics.cast_signed())
        .reduce(i64::saturating_add)
        .unwrap_or(reported_lines)
}

fn find_link_report<'a>(status: &'a NodeStatus, link: &str) -> Option<&'a SpoolLinkReport> {
    status.spool.links.iter().find(|report| report.name == link)
}

/// A link that is up but has a backlog.
fn diagnose_lagging_link(status: &NodeStatus, link: &LinkStatusView) -> Option<StatusProblem> {
    let Some(report) = find_link_report(status, &link.name) else {
        return diagnose_slow_inbound_link(status, link);
    };

    let mut problem = diagnose_backlog(status, link, report)?;
    problem.text = prepend_slow_rate(link, problem.text);
    Some(problem)
}

/// A link that reads from another node, and therefore has no backlog in the local spool.
fn diagnose_slow_inbound_link(status: &NodeStatus, link: &LinkStatusView) -> Option<StatusProblem> {
    let subject = ProblemSubject::Link(link.name.clone());
    let mut remedy = slow_link_remedy(status, link);

    // A sender's clock that is behind makes metrics look late. Clock skew is reported separately.
    let has_clock_skew = status
        .clocks
        .iter()
        .any(|clock| clock.ahead_ms.is_behind() && clock.is_skewed());
    if !has_clock_skew
        && !has_just_reconnected(status, link)
        && let Some(seconds) = link.late_seconds
    {
        let mut text = format!("behind: metrics are arriving {} late", rounded_seconds(seconds));
        if link.is_paced
            && let Some(limit) = link.catch_up_limit
        {
            text += ", because new ones are queued behind a backlog at the broker";
            remedy = format!(
                "{}. In end-to-end mode, this ends within a minute, because a backlog waits at the sites",
                explain_pace(limit)
            );
        }

        let text = prepend_slow_rate(link, text);
        let since = status.now_ms - Duration::from_secs(seconds);
        return Some(
            StatusProblem::new(ProblemKind::LinkSlow, Severity::Warning, subject, text, remedy)
                .with_start_time(since),
        );
    }

    let sent_at = link.oldest_in_flight_ms?;
    if status.now_ms.since(sent_at) >= MAX_IN_FLIGHT_AGE {
        let mut text = format!("slow: a batch has waited {} for its receipt", format_age(status, sent_at));
        if let Some(rate) = link.slow_metrics_per_second
            && rate > 0
        {
            text += &format!("; sending {} per second", format_metric_count(rate.cast_signed()));
        }
        return Some(
            StatusProblem::new(ProblemKind::LinkSlow, Severity::Warning, subject, text, remedy)
                .with_start_time(sent_at),
        );
    }

    if link.slow_metrics_per_second.is_some() {
        let text = format!("delivering as fast as possible{}", format_backlog_suffix(status, link));
        let text = prepend_slow_rate(link, text);
        return Some(
            StatusProblem::new(ProblemKind::LinkBacklogged, Severity::Info, subject, text, remedy)
                .with_start_time(sent_at),
        );
    }
    None
}

/// Prefixes `text` with the next hop's throughput, if the next hop is slow.
fn prepend_slow_rate(link: &LinkStatusView, text: String) -> String {
    match link.slow_metrics_per_second {
        None => text,
        Some(0) => format!("slow; {text}"),
        Some(rate) => format!("slow, {} per second; {text}", format_metric_count(rate.cast_signed())),
    }
}

/// Backlogs that no link is draining, and batches that the next hop rejected.
pub(super) fn diagnose_stuck_backlogs(status: &NodeStatus) -> Vec<StatusProblem> {
    let mut problems = Vec::new();
    for report in &status.spool.links {
        problems.extend(diagnose_subscriber_backlog(status, report));
        problems.extend(diagnose_orphaned_backlog(report));
        problems.extend(diagnose_set_aside_batches(status, report));
    }
    problems
}

/// Checks a backlog that other nodes or clients are expected to consume.
fn diagnose_subscriber_backlog(status: &NodeStatus, report: &SpoolLinkReport) -> Option<StatusProblem> {
    let has_link = status.links.iter().any(|link| link.name == report.name);
    let is_for_subscribers = report.is_configured && status.kind != NodeKind::Consumer && !has_link;
    if !is_for_subscribers {
        return None;
    }

    diagnose_unconsumed_backlog(status, report).or_else(|| diagnose_slow_subscribers(status, report))
}

/// An old backlog that is not shrinking although subscribers are consuming it.
fn diagnose_slow_subscribers(status: &NodeStatus, report: &SpoolLinkReport) -> Option<StatusProblem> {
    let oldest = report.oldest_ms?;
    let is_old = status.now_ms.since(oldest) >= CRITICAL_OUTAGE_THRESHOLD;
    let is_shrinking = status.forecast.drain_seconds.contains_key(&report.name);
    if !is_old || is_shrinking || is_any_peer_catching_up(status) {
        return None;
    }

    let text = format!("subscribers are not keeping up: {}", format_backlog_with_age(status, report));
    let remedy = "run `packetboat status` on the collecting node, and check its `max_rate`".to_owned();
    Some(
        StatusProblem::new(ProblemKind::ReadersSlow, Severity::Warning, queue_subject(report), text, remedy)
            .with_start_time(oldest),
    )
}

/// A backlog that no subscriber is consuming.
fn diagnose_unconsumed_backlog(status: &NodeStatus, report: &SpoolLinkReport) -> Option<StatusProblem> {
    let oldest = report.oldest_ms?;
    let idle_since = match report.confirmed_ms {
        Some(confirmed_at) => confirmed_at.max(oldest),
        None => oldest,
    };
    if status.now_ms.since(idle_since) < CRITICAL_OUTAGE_THRESHOLD {
        return None;
    }

    let severity = if report.confirmed_ms.is_some() {
        Severity::Critical
    } else {
        Severity::Warning
    };
    let text = format!("not being consumed: {}", format_backlog_with_age(status, report));
    let remedy = "start the collecting node, or add a `forward` link to this agent".to_owned();
    Some(
        StatusProblem::new(ProblemKind::QueueUnconsumed, severity, queue_subject(report), text, remedy)
            .with_start_time(idle_since),
    )
}

/// The queue that serves the backlog of `report` to subscribers.
fn queue_subject(report: &SpoolLinkReport) -> ProblemSubject {
    match BacklogId::parse(&report.name) {
        BacklogId::Subscribers(queue) => ProblemSubject::Queue(queue.to_owned()),
        BacklogId::Link { .. } => ProblemSubject::Queue(report.name.clone()),
    }
}

fn diagnose_orphaned_backlog(report: &SpoolLinkReport) -> Option<StatusProblem> {
    let command = report.remedy.as_ref()?;

    let subject = ProblemSubject::Link(report.name.clone());
    let text = format!(
        "{} waiting, but the link is no longer in the topology",
        format_metric_count(report.orphaned_lines())
    );

    let choice = match &report.move_targets[..] {
        [] => String::new(),
        targets => format!("replace LINK with {} and ", targets.join(" or ")),
    };
    let remedy = format!("to send them over another link, {choice}run `{command}`");
    Some(
        StatusProblem::new(ProblemKind::BacklogOrphaned, Severity::Warning, subject, text, remedy)
            .with_start_time(report.oldest_ms),
    )
}

fn diagnose_set_aside_batches(status: &NodeStatus, report: &SpoolLinkReport) -> Option<StatusProblem> {
    // Database rejections are reported separately.
    let rejected_by_database: i64 = report.rejections.iter().map(|rejection| rejection.lines).sum();
    let lines = report.set_aside.lines - rejected_by_database;
    if !report.is_configured || lines <= 0 {
        return None;
    }

    let text = format!(
        "{} set aside: the next hop rejected all or part of their batches",
        format_metric_count(lines)
    );
    let remedy = format!(
        "check the log for the cause, fix it, then run `packetboat spool retry --dir {} --link {}`",
        ShellWord::from_path(&status.spool_dir),
        ShellWord::new(&report.name)
    );
    Some(StatusProblem::new(
        ProblemKind::BatchesSetAside,
        Severity::Warning,
        ProblemSubject::Link(report.name.clone()),
        text,
        remedy,
    ))
}
