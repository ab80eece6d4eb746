//! Condenses the lists of `packetboat outages` into one short list of sentences for the web pages. No I/O.

use std::cmp::Reverse;

use delivery::{AgentDowntime, GraphiteRestartRecord, RestartRecoveryState, UnverifiedRange};
use forwarder::WallTime;
use serde::Serialize;
use spool::{LossEntry, Outage, RejectedSamplesSummary};
use topology::humanize::format_count;
use topology::text::truncate;

use crate::NodeStatus;
use crate::health::PeerHealthReport;
use crate::losses::loss_cause;
use crate::problems::ProblemKind;
use crate::sites::DeliveryGap;

/// The limit applies to losses and to delays separately, so that many delays cannot hide a loss.
const MAX_EVENTS_PER_KIND: usize = 10;
const MAX_TEXT_CHARS: usize = 400;

/// A period in which metrics were delayed or lost.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct OutageEvent {
    /// The start of the period. [`WallTime::EPOCH`] if it is unknown.
    first_ms: WallTime,
    /// The end of the period. `None` while it lasts.
    last_ms: Option<WallTime>,
    /// Whether the database lacks metrics of this period, or may lack them.
    is_loss: bool,
    text: String,
}

/// The latest events in a node's `status`, newest first.
pub(crate) fn from_status(status: &NodeStatus) -> Vec<OutageEvent> {
    let node = &status.name;

    let mut events = Vec::new();
    events.extend(status.outages.iter().map(|view| outage_event(node, &view.outage)));
    events.extend(status.losses.iter().map(|loss| loss_event(node, loss)));
    events.extend(status.gaps.iter().map(gap_event));
    events.extend(status.downtimes.iter().map(downtime_event));
    events.extend(status.unverified.iter().map(unverified_event));
    events.extend(status.database_restarts.iter().map(restart_event));
    events.extend(status.peer_health.iter().flat_map(peer_loss_events));
    for link in &status.spool.links {
        events.extend(
            link.rejections
                .iter()
                .map(|samples| rejection_event(node, &link.name, samples)),
        );
    }
    keep_latest(events)
}

/// The latest of the `events` of several nodes, newest first. An event that several nodes have seen appears once.
pub(crate) fn merge(events: impl IntoIterator<Item = OutageEvent>) -> Vec<OutageEvent> {
    let mut events = Vec::from_iter(events);
    events.sort_by(|a, b| (&a.text, a.first_ms).cmp(&(&b.text, b.first_ms)));
    events.dedup_by(|later, earlier| {
        let is_same = later.text == earlier.text && earlier.last_ms.is_none_or(|end| later.first_ms <= end);
        if is_same {
            earlier.last_ms = match (earlier.last_ms, later.last_ms) {
                (Some(end), Some(other_end)) => Some(end.max(other_end)),
                _ => None,
            };
        }
        is_same
    });
    keep_latest(events)
}

/// Ongoing events count as the newest.
fn keep_latest(mut events: Vec<OutageEvent>) -> Vec<OutageEvent> {
    events.sort_by_key(|event| (event.last_ms.is_some(), Reverse((event.last_ms, event.first_ms))));

    let mut losses = 0;
    let mut delays = 0;
    events.retain(|event| {
        let count = if event.is_loss { &mut losses } else { &mut delays };
        *count += 1;
        *count <= MAX_EVENTS_PER_KIND
    });
    events.shrink_to_fit();
    events
}

impl OutageEvent {
    fn delay(first_ms: WallTime, last_ms: Option<WallTime>, text: &str) -> Self {
        Self {
            first_ms,
            last_ms,
            is_loss: false,
            text: truncate(text, MAX_TEXT_CHARS),
        }
    }

    fn loss(first_ms: WallTime, last_ms: WallTime, text: &str) -> Self {
        Self { is_loss: true, ..Self::delay(first_ms, Some(last_ms), text) }
    }
}

fn outage_event(node: &str, outage: &Outage) -> OutageEvent {
    let Outage { link, state, .. } = outage;
    let verb = if outage.ended_ms.is_some() { "was" } else { "is" };
    let mut text = if link.is_empty() {
        format!("{node} {verb} {state} and rejecting producers")
    } else {
        format!("link {link} of {node} {verb} {state}")
    };

    // Until the backlog has drained, the stored peak may be lower than the current backlog.
    if outage.drained_ms.is_some() && outage.waited_lines > 0 {
        text += &format!("; peak backlog {}", format_metrics(outage.waited_lines));
    }
    OutageEvent::delay(outage.began_ms, outage.ended_ms, &text)
}

fn loss_event(node: &str, loss: &LossEntry) -> OutageEvent {
    let owner = if loss.link.is_empty() {
        node.to_owned()
    } else {
        format!("link {} of {node}", loss.link)
    };
    let amount = if loss.lines > 0 {
        format_metrics(loss.lines)
    } else {
        "an unknown number of metrics".to_owned()
    };
    let text = format!("{owner} lost {amount}: {}", loss_cause(loss));

    if loss.accepted_last_ms == WallTime::EPOCH {
        return OutageEvent::loss(WallTime::EPOCH, loss.ended_ms, &text);
    }
    OutageEvent::loss(loss.accepted_first_ms, loss.accepted_last_ms, &text)
}

/// The losses in a peer's health report. The peer's own list may be out of reach, as in a DMZ.
fn peer_loss_events(report: &PeerHealthReport) -> impl Iterator<Item = OutageEvent> {
    let problems = report.problems.iter().map(|entry| &entry.problem);
    problems
        .filter(|problem| problem.kind == ProblemKind::DataLost)
        .map(|problem| {
            let text = format!("{} reports for {}: {}", report.name, problem.subject, problem.text);
            let time = problem.since_ms.unwrap_or(report.now_ms);
            OutageEvent::loss(time, time, &text)
        })
}

fn gap_event(gap: &DeliveryGap) -> OutageEvent {
    let DeliveryGap { origin, database, first_ms, last_ms, .. } = gap;
    if gap.resumed_ms.is_some() {
        let text = format!("{database} has a permanent gap for {origin}: {}", gap.describe_permanent_cause());
        OutageEvent::loss(*first_ms, *last_ms, &text)
    } else if gap.filled_ms.is_some() {
        OutageEvent::delay(
            *first_ms,
            Some(*last_ms),
            &format!("metrics from {origin} were late in {database}"),
        )
    } else {
        OutageEvent::delay(*first_ms, None, &format!("metrics from {origin} are late in {database}"))
    }
}

fn downtime_event(AgentDowntime { node, first_ms, last_ms }: &AgentDowntime) -> OutageEvent {
    OutageEvent::loss(*first_ms, *last_ms, &format!("agent {node} was not running"))
}

fn unverified_event(range: &UnverifiedRange) -> OutageEvent {
    let text = format!("metrics from {} are unverified: {}", range.node, range.describe());
    OutageEvent::loss(range.first_ms, range.last_ms, &text)
}

fn restart_event(restart: &GraphiteRestartRecord) -> OutageEvent {
    let GraphiteRestartRecord { server, cause, state, .. } = restart;
    let recovery = match state {
        RestartRecoveryState::Waiting => "not replayed yet",
        RestartRecoveryState::Replaying => "being replayed",
        RestartRecoveryState::Replayed => "replayed",
        RestartRecoveryState::Unverified => "unverified",
    };
    let mut text = format!(
        "{} {server} {} ({}); these deliveries are {recovery}",
        cause.database(),
        cause.describe_effect(),
        cause.describe()
    );
    if let Some(reason) = &restart.reason {
        text += &format!(": {reason}");
    }

    OutageEvent {
        is_loss: *state != RestartRecoveryState::Replayed,
        ..OutageEvent::delay(restart.first_ms, Some(restart.last_ms), &text)
    }
}

fn rejection_event(node: &str, link: &str, samples: &RejectedSamplesSummary) -> OutageEvent {
    let RejectedSamplesSummary { site, reason, .. } = samples;
    let amount = format_metrics(samples.lines);
    let text = format!(
        "link {link} of {node} has set aside {amount} from {site}, which the database rejected as {reason}"
    );
    OutageEvent::loss(samples.first_ms, samples.last_ms, &text)
}

fn format_metrics(count: i64) -> String {
    format_count(count.unsigned_abs(), "metric", "metrics")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn consumer_status(lists: serde_json::Value) -> NodeStatus {
        NodeStatus {
            name: "writer".to_owned(),
            ..serde_json::from_value(lists).unwrap()
        }
    }

    fn late_gap(origin: &str, first_ms: i64, last_ms: i64) -> serde_json::Value {
        json!({ "origin": origin, "database": "g:2003", "first_ms": first_ms, "last_ms": last_ms, "filled_ms": last_ms })
    }

    #[test]
    fn a_loss_that_a_peer_reports_is_listed() {
        let problem = json!({ "kind": "data_lost", "severity": "critical", "subject": "link eu", "text": "lost 5 metrics", "remedy": "" });
        let status =
            consumer_status(json!({ "neighbours_health": [{ "name": "dmz", "problems": [problem] }] }));

        let events = from_status(&status);
        assert_eq!((events[0].is_loss, &*events[0].text), (true, "dmz reports for link eu: lost 5 metrics"));
    }

    #[test]
    fn every_list_of_the_outage_history_appears() {
        let mut status = consumer_status(json!({
            "outages": [{ "link": "mq", "state": "down", "began_ms": 1, "waited_lines": 5 }],
            "holes": [
                late_gap("us", 70, 80),
                { "origin": "sa", "database": "g:2003", "first_ms": 60, "last_ms": 70, "resumed_ms": 70, "downtime_seconds": 360 },
            ],
            "downtimes": [{ "node": "sa", "first_ms": 50, "last_ms": 60 }],
            "unverified": [{ "node": "dmz", "reason": "spool_replaced", "first_ms": 0, "last_ms": 50, "detected_ms": 90 }],
            "database_restarts": [{
                "link": "mq", "server": "g:2003", "cause": "connection_lost", "detected_ms": 40, "first_ms": 30,
                "last_ms": 40, "state": "replayed", "expects_replay": true,
            }],
            "losses": [{
                "link": "mq", "reason": "expired", "began_ms": 90, "ended_ms": 90, "batches": 1, "lines": 1200,
                "accepted_first_ms": 20, "accepted_last_ms": 30,
            }],
        }));
        let samples = json!({ "site": "us", "reason": "too_old", "lines": 1, "first_ms": 10, "last_ms": 20 });
        status.spool.links.push(spool::SpoolLinkReport {
            name: "mq".to_owned(),
            rejections: vec![serde_json::from_value(samples).unwrap()],
            ..Default::default()
        });

        let events = from_status(&status);

        let listed: Vec<_> = events.iter().map(|event| (event.is_loss, &*event.text)).collect();
        assert_eq!(
            listed,
            [
                (false, "link mq of writer is down"),
                (false, "metrics from us were late in g:2003"),
                (true, "g:2003 has a permanent gap for sa: the agent was down for 6m"),
                (true, "agent sa was not running"),
                (true, "metrics from dmz are unverified: its spool was replaced"),
                (
                    false,
                    "Graphite g:2003 may have lost its cache (a connection failed); these deliveries are replayed"
                ),
                (true, "link mq of writer lost 1,200 metrics: older than the link's max_age"),
                (
                    true,
                    "link mq of writer has set aside 1 metric from us, which the database rejected as too_old"
                ),
            ]
        );
    }

    #[test]
    fn many_delays_do_not_hide_an_older_loss() {
        let gaps: Vec<_> = (0..40).map(|site| late_gap(&site.to_string(), 100, 200)).collect();
        let downtime = json!({ "node": "sa", "first_ms": 1, "last_ms": 2 });

        let events = from_status(&consumer_status(json!({ "holes": gaps, "downtimes": [downtime] })));

        assert_eq!(events.len(), MAX_EVENTS_PER_KIND + 1);
        assert_eq!(events[MAX_EVENTS_PER_KIND].text, "agent sa was not running");
    }

    #[test]
    fn a_gap_that_two_consumers_have_seen_appears_once() {
        let one = consumer_status(json!({ "holes": [late_gap("us", 10, 20), late_gap("us", 50, 60)] }));
        let two = consumer_status(json!({ "holes": [late_gap("us", 12, 23)] }));

        let events = merge([one, two].iter().flat_map(from_status));

        let periods: Vec<_> = events
            .iter()
            .map(|event| (event.first_ms.0, event.last_ms.unwrap().0))
            .collect();
        assert_eq!(periods, [(50, 60), (10, 23)]);
    }
}
