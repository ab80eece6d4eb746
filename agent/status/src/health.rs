//! Health reports: a summary of a node's status, sent downstream over its existing links. This way, the problems of a
//! host that cannot be queried still appear in the mesh view and in alerts. No I/O.

use std::time::Duration;

use bytes::Bytes;
use delivery::LATE_THRESHOLD;
use forwarder::wire::MAX_HEALTH_REPORT_BYTES;
use forwarder::{SteadyTime, WallTime};
use serde::{Deserialize, Serialize};
use spool::SpoolReport;
use topology::text::truncate;

use crate::problem::{ProblemImpactTiming, ProblemKind, ProblemSubject, Severity, StatusProblem};
use crate::{LinkStatusView, NodeStatus, SpoolForecastView, network};

const MAX_REPORTED_PROBLEMS: usize = 5;
const MAX_NAME_CHARS: usize = 200;
const MAX_TEXT_CHARS: usize = 500;
/// The reporting interval while the set of problems is unchanged.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);
/// A backlog that takes longer to drain does not count as catching up.
const MAX_DRAIN_SECONDS: u64 = 24 * 3600;
/// A longer round trip in a report is invalid.
const MAX_ROUND_TRIP_MS: f64 = 3_600_000.0;

/// A node's health report, as sent on the wire and shown in the receiver's `/status.json`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct PeerHealthReport {
    pub name: String,
    pub(crate) version: String,
    /// The time on the reporting node's clock.
    pub(crate) now_ms: WallTime,
    pub(crate) topology: Option<String>,
    /// When the node loaded that topology.
    pub(crate) loaded_ms: WallTime,
    /// The time until its spool is full.
    pub(crate) full_seconds: Option<u64>,
    /// How long an outage its empty spool could buffer.
    #[serde(rename = "holds_seconds")]
    pub(crate) capacity_seconds: Option<u64>,
    /// The time until its longest backlog has drained.
    pub(crate) drain_seconds: Option<u64>,
    /// The metrics at a broker that no reader has acknowledged.
    pub(crate) unacknowledged_metrics: Option<i64>,
    #[serde(rename = "disk_room_bytes")]
    pub(crate) disk_available_bytes: Option<u64>,
    /// The time until the earliest certificate expiry.
    pub(crate) certificate_expiry_seconds: Option<i64>,
    /// The longest round trip among its links.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub round_trip_ms: Option<f64>,
    /// The highest retransmission ratio among its links.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retransmission_ratio: Option<f64>,
    /// The worst problems that require action.
    pub problems: Vec<HealthReportProblem>,
}

/// A problem in a health report.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthReportProblem {
    #[serde(flatten)]
    pub problem: StatusProblem,
    /// The next hops of the failing link. If the report reaches one of them, the problem is already resolved.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "ends_at")]
    pub(crate) next_hop_names: Vec<String>,
}

/// Decides when to send a health report.
#[derive(Debug, Default)]
pub(super) struct HealthReportScheduler {
    last_sent_at: Option<SteadyTime>,
    /// The problems in the last report.
    reported_problems: Vec<(Severity, ProblemSubject)>,
}

impl HealthReportProblem {
    fn new(problem: &StatusProblem, links: &[LinkStatusView]) -> Self {
        let mut next_hop_names = Vec::new();
        if let ProblemSubject::Link(name) = &problem.subject
            && problem.kind.is_link_outage()
            && let Some(link) = links
                .iter()
                .find(|link| link.name == *name && link.state.is_failing())
        {
            for next_hop in &link.next_hops {
                // A failover list has one name per node.
                next_hop_names.extend(next_hop.name.split(',').map(str::to_owned));
            }
        }

        Self {
            problem: StatusProblem { headline: None, ..problem.clone() },
            next_hop_names,
        }
    }
}

fn belongs_in_health_report(problem: &StatusProblem) -> bool {
    // The receivers know better whether they are consuming, and which topology they run.
    let is_known_to_receiver = matches!(
        (&problem.subject, problem.phase),
        (ProblemSubject::Queue(_), ProblemImpactTiming::Present) | (ProblemSubject::Mesh, _)
    );
    // An estimate is about another node, which a report may not blame.
    let is_estimate = problem.kind == ProblemKind::SpoolEstimatedFull;
    problem.severity != Severity::Info && !is_known_to_receiver && !is_estimate
}

impl PeerHealthReport {
    fn from_status(status: &NodeStatus) -> Self {
        let problems = status
            .problems
            .iter()
            .filter(|problem| belongs_in_health_report(problem))
            .map(|problem| HealthReportProblem::new(problem, &status.links))
            .collect();
        let certificate_expiry_seconds = status
            .certificates
            .iter()
            .filter_map(|certificate| certificate.expiry_seconds)
            .min();
        let topology = status.topology.as_ref();

        let health = Self {
            name: status.name.clone(),
            version: status.version.clone(),
            now_ms: status.now_ms,
            topology: topology.map(|topology| topology.fingerprint.clone()),
            loaded_ms: topology.map(|topology| topology.loaded_ms).unwrap_or_default(),
            full_seconds: status.forecast.full_seconds,
            capacity_seconds: status.forecast.capacity_seconds,
            drain_seconds: longest_drain_seconds(
                &status.spool,
                &status.forecast,
                &status.links,
                status.now_ms,
            ),
            unacknowledged_metrics: Some(status.spool.unacknowledged_new_lines()),
            disk_available_bytes: status.spool.disk_available_bytes,
            certificate_expiry_seconds,
            round_trip_ms: network::longest_round_trip_ms(&status.links),
            retransmission_ratio: network::highest_retransmission_ratio(&status.links),
            problems,
        };
        health.into_truncated()
    }

    /// Parses the report that the peer `sender` sent to the node `receiver`.
    pub(crate) fn parse(sender: String, json: &[u8], receiver: &str) -> Option<Self> {
        let mut health: Self = serde_json::from_slice(json).ok()?;
        health.name = sender;

        // The report has arrived, so the link to the receiver is no longer failing.
        health
            .problems
            .retain(|entry| !entry.next_hop_names.iter().any(|next_hop| next_hop == receiver));
        Some(health.into_sanitized())
    }

    /// Makes a report from another node safe to show.
    pub(crate) fn into_sanitized(self) -> Self {
        let mut health = self.into_truncated();
        health.round_trip_ms = health
            .round_trip_ms
            .filter(|ms| (0.0..MAX_ROUND_TRIP_MS).contains(ms));
        health.retransmission_ratio = health
            .retransmission_ratio
            .filter(|ratio| (0.0..=1.0).contains(ratio));
        for entry in &mut health.problems {
            entry.problem = entry.problem.sanitize_from_health_report(MAX_TEXT_CHARS);
        }
        health
    }

    /// Limits the number of problems and the length of each text.
    fn into_truncated(mut self) -> Self {
        self.version = truncate(&self.version, MAX_NAME_CHARS);
        self.topology = self
            .topology
            .map(|fingerprint| truncate(&fingerprint, MAX_NAME_CHARS));

        self.problems.truncate(MAX_REPORTED_PROBLEMS);
        for entry in &mut self.problems {
            entry.problem = entry.problem.with_truncated_texts(MAX_TEXT_CHARS);
        }
        self
    }

    /// Serializes the report, omitting the least severe problems until it fits in a header.
    fn into_size_limited_json(mut self) -> Option<Bytes> {
        loop {
            let json = serde_json::to_vec(&self).ok()?;
            if json.len() <= MAX_HEALTH_REPORT_BYTES {
                return Some(json.into());
            }
            self.problems.pop()?;
        }
    }
}

impl HealthReportScheduler {
    /// The health report for `status`, if the problems have changed or the periodic report is due.
    pub(super) fn take_report_json_if_due(&mut self, status: &NodeStatus, now: SteadyTime) -> Option<Bytes> {
        let health = PeerHealthReport::from_status(status);
        let problems: Vec<_> = health
            .problems
            .iter()
            .map(|entry| (entry.problem.severity, entry.problem.subject.clone()))
            .collect();

        let has_changed = problems != self.reported_problems;
        let is_due = self
            .last_sent_at
            .is_none_or(|sent_at| now.since(sent_at) >= REPORT_INTERVAL);
        if !has_changed && !is_due {
            return None;
        }

        self.last_sent_at = Some(now);
        self.reported_problems = problems;
        health.into_size_limited_json()
    }
}

/// The time until all old backlogs of a node have drained. `None` if there are none, or if one is not shrinking.
pub(super) fn longest_drain_seconds(
    spool: &SpoolReport,
    forecast: &SpoolForecastView,
    links: &[LinkStatusView],
    now: WallTime,
) -> Option<u64> {
    if links.iter().any(|link| link.state.is_failing() && !link.is_copy()) {
        return None;
    }

    let mut max_seconds = 0;
    for link in &spool.links {
        if links.iter().any(|view| view.name == link.name && view.is_copy()) {
            continue;
        }

        let is_old = link
            .oldest_ms
            .is_some_and(|oldest| now.since(oldest) >= LATE_THRESHOLD);
        if is_old {
            let seconds = *forecast.drain_seconds.get(&link.name)?;
            max_seconds = max_seconds.max(seconds);
        }
    }

    let is_catching_up = (1..MAX_DRAIN_SECONDS).contains(&max_seconds);
    if is_catching_up { Some(max_seconds) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::LinkStatusView;
    use crate::next_hop::NextHopDetails;

    fn status_with_problems(subjects: &[&str], text: &str) -> NodeStatus {
        let problem = |subject: &&str| {
            StatusProblem::new(
                ProblemKind::LinkDown,
                Severity::Warning,
                (*subject).into(),
                text.to_owned(),
                text.to_owned(),
            )
        };
        let next_hops = vec![NextHopDetails { name: "eu1,eu2".to_owned(), ..NextHopDetails::default() }];
        let links = vec![LinkStatusView {
            name: "eu".to_owned(),
            next_hops,
            ..LinkStatusView::default()
        }];
        NodeStatus {
            problems: subjects.iter().map(problem).collect(),
            links,
            ..NodeStatus::default()
        }
    }

    fn subjects_seen_by(node: &str, status: &NodeStatus) -> Vec<String> {
        let json = HealthReportScheduler::default()
            .take_report_json_if_due(status, SteadyTime(0))
            .unwrap();
        let health = PeerHealthReport::parse("dmz".to_owned(), &json, node).unwrap();
        health
            .problems
            .iter()
            .map(|entry| entry.problem.subject.to_string())
            .collect()
    }

    #[test]
    fn a_node_ignores_reports_that_the_link_to_it_is_down() {
        let status = status_with_problems(&["link eu", "queue /queue/graphite", "spool"], "bad");
        assert_eq!(subjects_seen_by("eu2", &status), ["spool"]);
        assert_eq!(subjects_seen_by("archive", &status), ["link eu", "spool"]);
    }

    #[test]
    fn the_worst_problem_arrives_however_long_the_texts_are() {
        assert_eq!(
            subjects_seen_by("eu1", &status_with_problems(&["spool", "a", "b", "c"], &"€".repeat(9000))),
            ["spool"]
        );
    }

    #[test]
    fn a_new_problem_is_reported_immediately_and_health_twice_per_minute() {
        let mut reporter = HealthReportScheduler::default();
        let mut is_reported = |subjects, second: i64| {
            reporter
                .take_report_json_if_due(&status_with_problems(subjects, "bad"), SteadyTime(second * 1000))
                .is_some()
        };

        assert!(is_reported(&[], 0));
        assert!(!is_reported(&[], 29));
        assert!(is_reported(&[], 30));

        assert!(is_reported(&["spool"], 31));
        assert!(!is_reported(&["spool"], 32));
        assert!(is_reported(&[], 33));
    }
}
