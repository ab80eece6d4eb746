//! Problems with links and their backlogs.

use std::time::Duration;

use forwarder::fault::{FaultKind, LinkFault};
use forwarder::humanize::ShellWord;
use forwarder::{LinkState, Rounded};
use spool::{BacklogName, LinkReport};

use super::far_end::FarEnd;
use super::{Problem, Severity, Subject, Tense, age, foreign, metrics};
use crate::status::{LinkShown, NodeKind, Status};

/// A shorter failure may be a simple reconnect, and needs no action yet.
const BLIP: Duration = Duration::from_secs(10);
/// A link that delivers nothing for this long is critical. After it recovers, its backlog gets the same grace period to
/// start shrinking.
const CRITICAL_AFTER: Duration = Duration::from_secs(120);
/// A link is behind once its oldest metric is this old.
const BEHIND_AFTER: Duration = Duration::from_secs(60);
/// A batch that is in flight for longer than this shows that the next hop is slow.
const SLOW_AFTER: Duration = Duration::from_secs(10);

/// Shown instead of an error if the link has not had one yet.
const NOT_CONNECTED_YET: &str = "no response to the first connection attempt yet";

/// Links that are failing or too slow.
pub(super) fn links(status: &Status) -> Vec<Problem> {
    status
        .links
        .iter()
        .flat_map(|link| [link_problem(status, link), failed_endpoints(status, link)])
        .flatten()
        .collect()
}

/// A link that is up although some of its Graphite endpoints are down.
fn failed_endpoints(status: &Status, link: &LinkShown) -> Option<Problem> {
    let failed = link.failed_endpoints.iter().filter(|it| status.now_ms.since(it.since_ms) >= BLIP);
    let since = failed.clone().map(|it| it.since_ms).min().filter(|_| link.state == LinkState::Up)?;
    let addresses = Vec::from_iter(failed.map(|it| &*it.address));
    let all = link.next_hops.first()?.addresses.len();
    let text = format!("{} of {all} Graphite endpoints down: {}", addresses.len(), addresses.join(", "));
    let remedy = format!(
        "the other endpoints receive all metrics for now. Check the network to {}, and run `systemctl status carbon-cache` there",
        addresses.join(", ")
    );
    Some(Problem::new(Severity::Warning, Subject::Link(link.name.clone()), text, remedy).since(since))
}

fn link_problem(status: &Status, link: &LinkShown) -> Option<Problem> {
    if link.state == LinkState::Up {
        return behind(status, link);
    }
    let lasted = status.now_ms.since(link.since_ms);
    if link.state == LinkState::Paused {
        return None;
    }
    if lasted < BLIP {
        let remedy = "no action needed yet; it retries automatically".to_owned();
        return Some(Problem::new(
            Severity::Info,
            Subject::Link(link.name.clone()),
            "is connecting".to_owned(),
            remedy,
        ));
    }
    let is_critical = lasted >= CRITICAL_AFTER;
    let lasted = Rounded(lasted);
    let error = &foreign(link.last_error.as_deref().unwrap_or(NOT_CONNECTED_YET));
    let far_end = FarEnd::of(link, &link.fault, &status.name);
    let (text, remedy) = match link.state {
        LinkState::Stalled if link.trickles => (
            format!("stalled and falling behind for {lasted}"),
            far_end.when_trickling(link.last_error.as_ref().map(|_| &**error)),
        ),
        LinkState::Stalled => (format!("stalled for {lasted}"), far_end.when_stalled()),
        LinkState::Refused => {
            (format!("all batches rejected for {lasted}"), format!("{error}. {}", far_end.when_refused()))
        }
        _ => (format!("down for {lasted}"), format!("{error}. {}", far_end.when_down())),
    };
    let severity = if is_critical { Severity::Critical } else { Severity::Warning };
    let subject = Subject::Link(link.name.clone());
    let text = text + &waits(status, link);
    let is_tls_failure = link.state == LinkState::Down && link.fault.kind == FaultKind::Credentials;
    Some(Problem { is_tls_failure, ..Problem::new(severity, subject, text, remedy).since(link.since_ms) })
}

/// A suffix for a problem's text that gives the backlog of `link`.
pub(super) fn waits(status: &Status, link: &LinkShown) -> String {
    match waiting(status, link) {
        0 => String::new(),
        1 => "; 1 metric waiting".to_owned(),
        lines => format!("; {} waiting", metrics(lines)),
    }
}

/// A link's backlog, either in the local spool or at the agent that it collects from.
pub(super) fn waiting(status: &Status, link: &LinkShown) -> i64 {
    let is_far_end = |name: &str| link.next_hops.iter().any(|next_hop| next_hop.name == name);
    let there = status.neighbours.iter().find(|node| is_far_end(&node.name));
    match report(status, &link.name) {
        Some(report) => report.backlog.lines,
        None => there.and_then(|node| node.backlog_metrics).unwrap_or(0),
    }
}

fn report<'a>(status: &'a Status, link: &str) -> Option<&'a LinkReport> {
    status.spool.links.iter().find(|report| report.name == link)
}

/// A link that is up but has a backlog.
fn behind(status: &Status, link: &LinkShown) -> Option<Problem> {
    let far_end = FarEnd::of(link, &LinkFault::default(), &status.name);
    let slow = link.slow_metrics_per_second.map(|rate| match rate {
        0 => "slow".to_owned(),
        rate => format!("slow, {} per second", metrics(rate.cast_signed())),
    });
    let problem = |severity, text: String, since, remedy| {
        let subject = Subject::Link(link.name.clone());
        let text = slow.iter().cloned().chain([text]).collect::<Vec<_>>().join("; ");
        Some(Problem::new(severity, subject, text, remedy).since(since))
    };
    let Some(report) = report(status, &link.name) else {
        // A sender's clock that is behind makes metrics look late. Clock skew is reported separately.
        let is_clock = status.clocks.iter().any(|clock| clock.ahead_ms.is_behind() && clock.differs());
        if let Some(seconds) = link.late_seconds.filter(|_| !is_clock) {
            let text = format!("behind: metrics are arriving {} late", rounded_seconds(seconds));
            let since = status.now_ms - Duration::from_secs(seconds);
            return problem(Severity::Warning, text, since, far_end.when_slow());
        }
        let sent_at = link.oldest_in_flight_ms?;
        if status.now_ms.since(sent_at) < SLOW_AFTER {
            let text = format!("delivering as fast as possible{}", waits(status, link));
            return problem(Severity::Info, text, sent_at, far_end.when_slow()).filter(|_| slow.is_some());
        }
        let rate = link.slow_metrics_per_second.filter(|&rate| rate > 0);
        let rate = rate
            .map(|rate| format!("; sending {} per second", metrics(rate.cast_signed())))
            .unwrap_or_default();
        let text = format!("slow: a batch has waited {} for its receipt{rate}", age(status, sent_at));
        let warning = problem(Severity::Warning, String::new(), sent_at, far_end.when_slow())?;
        return Some(Problem { text, ..warning });
    };
    let behind_after = if slow.is_some() { Duration::ZERO } else { BEHIND_AFTER };
    let oldest = report.oldest_ms.filter(|&oldest| status.now_ms.since(oldest) >= behind_after)?;
    let waits = metrics(report.backlog.lines);
    let resting = u64::try_from(report.backlog.batches).unwrap_or(0) <= report.resting_batches as u64;
    if resting {
        let text = format!("{waits} in retry backoff: the next hop closed the connection on receiving them");
        let remedy = "they are retried automatically; check the next hop's log for the cause";
        return problem(Severity::Warning, text, oldest, remedy.to_owned());
    }
    let drained = status.forecast.drain_seconds.get(&link.name);
    let is_paced = status.acks.paced_links.contains(&link.name);
    if is_paced && super::acks::overdue(status, report).is_some() {
        return None;
    }
    let is_old = status.now_ms.since(oldest) >= BEHIND_AFTER;
    if drained.is_none() && is_old && status.now_ms.since(link.since_ms) >= CRITICAL_AFTER {
        let text = format!("not keeping up: {waits} waiting, oldest {}", age(status, oldest));
        let remedy = if is_paced {
            "the consumers or their database are too slow. Run `packetboat status` there".to_owned()
        } else {
            far_end.when_slow()
        };
        return problem(Severity::Warning, text, oldest, remedy);
    }
    let done = drained.map(|&seconds| format!(", ETA {}", rounded_seconds(seconds)));
    let text = format!("catching up: {waits} waiting{}", done.unwrap_or_default());
    let order = match report.keeps_order {
        true => format!("the link preserves order, so metrics arrive up to {} late", age(status, oldest)),
        false => "new metrics are sent first".to_owned(),
    };
    problem(Severity::Info, text, oldest, format!("no action needed; {order}"))
}

fn rounded_seconds(seconds: u64) -> Rounded {
    Rounded(Duration::from_secs(seconds))
}

/// Backlogs that no link is draining, and batches that the next hop rejected.
pub(super) fn backlogs(status: &Status) -> Vec<Problem> {
    let reports = &status.spool.links;
    reports
        .iter()
        .flat_map(|report| [of_subscribers(status, report), orphaned(report), aside(status, report)])
        .flatten()
        .collect()
}

/// Checks a backlog that other nodes or clients are expected to consume.
fn of_subscribers(status: &Status, report: &LinkReport) -> Option<Problem> {
    if !report.is_configured
        || status.kind == NodeKind::Consumer
        || status.links.iter().any(|link| link.name == report.name)
    {
        return None;
    }
    unfetched(status, report).or_else(|| fetched_slowly(status, report))
}

/// An old backlog that is not shrinking although subscribers are consuming it.
fn fetched_slowly(status: &Status, report: &LinkReport) -> Option<Problem> {
    let oldest = report.oldest_ms.filter(|&oldest| status.now_ms.since(oldest) >= CRITICAL_AFTER)?;
    let waits = metrics(report.backlog.lines);
    (!status.forecast.drain_seconds.contains_key(&report.name)).then(|| Problem {
        severity: Severity::Warning,
        subject: served_queue(report),
        text: format!("subscribers are not keeping up: {waits} waiting, oldest {}", age(status, oldest)),
        since_ms: Some(oldest),
        remedy: "run `packetboat status` on the collecting node, and check its `max_rate`".to_owned(),
        tense: Tense::Present,
        is_tls_failure: false,
    })
}

/// A backlog that no subscriber is consuming.
fn unfetched(status: &Status, report: &LinkReport) -> Option<Problem> {
    let since = report.confirmed_ms.max(report.oldest_ms)?;
    let oldest = report.oldest_ms.filter(|_| status.now_ms.since(since) >= CRITICAL_AFTER)?;
    let waits = metrics(report.backlog.lines);
    let severity = if report.confirmed_ms.is_some() { Severity::Critical } else { Severity::Warning };
    let text = format!("not being consumed: {waits} waiting, oldest {}", age(status, oldest));
    let remedy = "start the collecting node, or add a `forward` link to this agent".to_owned();
    Some(Problem::new(severity, served_queue(report), text, remedy).since(since))
}

/// The queue that serves the backlog of `report` to subscribers.
fn served_queue(report: &LinkReport) -> Subject {
    let (BacklogName::Subscribers(name) | BacklogName::Link(name)) = BacklogName::of(&report.name);
    Subject::Queue(name.to_owned())
}

fn orphaned(report: &LinkReport) -> Option<Problem> {
    let subject = Subject::Link(report.name.clone());
    let text =
        format!("{} waiting, but the link is no longer in the topology", metrics(report.orphaned_lines()));
    let command = report.remedy.as_ref()?;
    let choice = match &report.move_targets[..] {
        [] => String::new(),
        targets => format!("replace LINK with {} and ", targets.join(" or ")),
    };
    let remedy = format!("to send them over another link, {choice}run `{command}`");
    Some(Problem::new(Severity::Warning, subject, text, remedy).since(report.oldest_ms))
}

fn aside(status: &Status, report: &LinkReport) -> Option<Problem> {
    // Database rejections are reported separately.
    let lines = report.aside.lines - report.refused.iter().map(|it| it.lines).sum::<i64>();
    (report.is_configured && lines > 0).then(|| Problem {
        severity: Severity::Warning,
        subject: Subject::Link(report.name.clone()),
        text: format!("{} set aside: the next hop rejected all or part of their batches", metrics(lines)),
        since_ms: None,
        remedy: format!(
            "check the log for the cause, fix it, then run `packetboat spool retry --dir {} --link {}`",
            ShellWord::path(&status.spool_dir),
            ShellWord::of(&report.name)
        ),
        tense: Tense::Present,
        is_tls_failure: false,
    })
}
