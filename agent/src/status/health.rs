//! Health reports: a summary of a node's status, sent downstream over its existing links. This way, the problems of a
//! host that cannot be queried still appear in the mesh view and in alerts. No I/O.

use std::time::Duration;

use bytes::Bytes;
use forwarder::wire::HEALTH_BYTES_MAX;
use forwarder::{Steady, Wall};
use serde::{Deserialize, Serialize};
use spool::Report;

use crate::delivery::watermark::LATE_AFTER;
use crate::status::problem::{Problem, Severity, Subject, Tense};
use crate::status::{ForecastShown, LinkShown, Status, cut};

const PROBLEMS_MAX: usize = 5;
const NAME_CHARS_MAX: usize = 200;
const TEXT_CHARS_MAX: usize = 500;
/// The reporting interval while the set of problems is unchanged.
const TOLD_EVERY: Duration = Duration::from_secs(30);
/// A backlog that takes longer to drain does not count as catching up.
const DRAIN_SECONDS_MAX: u64 = 24 * 3600;

/// A node's health report, as sent on the wire and shown in the receiver's `/status.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Health {
    pub(crate) name: String,
    pub(crate) version: String,
    /// The time on the reporting node's clock.
    pub(crate) now_ms: Wall,
    pub(crate) topology: Option<String>,
    /// When the node loaded that topology.
    pub(crate) loaded_ms: Wall,
    /// The time until its spool is full.
    pub(crate) full_seconds: Option<u64>,
    /// The time until its longest backlog has drained.
    pub(crate) drain_seconds: Option<u64>,
    pub(crate) disk_room_bytes: Option<u64>,
    /// The time until the earliest certificate expiry.
    pub(crate) certificate_expiry_seconds: Option<i64>,
    /// The worst problems that require action.
    pub(crate) problems: Vec<ToldProblem>,
}

/// A problem in a health report.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ToldProblem {
    #[serde(flatten)]
    pub(crate) problem: Problem,
    /// The next hops of the failing link. If the report reaches one of them, the problem is already resolved.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    ends_at: Vec<String>,
}

/// Decides when to send a health report.
#[derive(Debug, Default)]
pub(super) struct HealthTeller {
    told_at: Option<Steady>,
    /// The problems in the last report.
    told: Vec<(Severity, Subject)>,
}

impl ToldProblem {
    fn new(problem: &Problem, links: &[LinkShown]) -> Self {
        let mut next_hop_names = Vec::new();
        if let Subject::Link(name) = &problem.subject
            && problem.tense == Tense::Present
            && let Some(link) = links.iter().find(|link| link.name == *name && link.state.is_failing())
        {
            for next_hop in &link.next_hops {
                // A failover list has one name per node.
                next_hop_names.extend(next_hop.name.split(',').map(str::to_owned));
            }
        }

        Self { problem: problem.clone(), ends_at: next_hop_names }
    }
}

fn belongs_in_health_report(problem: &Problem) -> bool {
    // The receivers know better whether they are consuming, and which topology they run.
    let is_known_to_receiver =
        matches!((&problem.subject, problem.tense), (Subject::Queue(_), Tense::Present) | (Subject::Mesh, _));
    problem.severity != Severity::Info && !is_known_to_receiver
}

impl Health {
    fn of(status: &Status) -> Self {
        let problems = status
            .problems
            .iter()
            .filter(|problem| belongs_in_health_report(problem))
            .map(|problem| ToldProblem::new(problem, &status.links))
            .collect();
        let certificate_expiry_seconds =
            status.certificates.iter().filter_map(|certificate| certificate.expiry_seconds).min();
        let topology = status.topology.as_ref();

        let health = Self {
            name: status.name.clone(),
            version: status.version.clone(),
            now_ms: status.now_ms,
            topology: topology.map(|topology| topology.fingerprint.clone()),
            loaded_ms: topology.map(|topology| topology.loaded_ms).unwrap_or_default(),
            full_seconds: status.forecast.full_seconds,
            drain_seconds: drain_seconds(&status.spool, &status.forecast, &status.links, status.now_ms),
            disk_room_bytes: status.spool.disk_room_bytes,
            certificate_expiry_seconds,
            problems,
        };
        health.bounded()
    }

    /// Parses the report that the peer `sender` sent to the node `receiver`.
    pub(super) fn read(sender: String, json: &[u8], receiver: &str) -> Option<Self> {
        let mut health: Self = serde_json::from_slice(json).ok()?;
        health.name = sender;

        // The report has arrived, so the link to the receiver is no longer failing.
        health.problems.retain(|entry| !entry.ends_at.iter().any(|next_hop| next_hop == receiver));
        Some(health.validated())
    }

    /// Makes a report from another node safe to show.
    pub(crate) fn validated(self) -> Self {
        let mut health = self.bounded();
        for entry in &mut health.problems {
            entry.problem = entry.problem.of_health_report(TEXT_CHARS_MAX);
        }
        health
    }

    /// Limits the number of problems and the length of each text.
    fn bounded(mut self) -> Self {
        self.version = cut(&self.version, NAME_CHARS_MAX);
        self.topology = self.topology.map(|fingerprint| cut(&fingerprint, NAME_CHARS_MAX));

        self.problems.truncate(PROBLEMS_MAX);
        for entry in &mut self.problems {
            entry.problem = entry.problem.cut(TEXT_CHARS_MAX);
        }
        self
    }

    /// Serializes the report, omitting the least severe problems until it fits in a header.
    fn into_json(mut self) -> Option<Bytes> {
        loop {
            let json = serde_json::to_vec(&self).ok()?;
            if json.len() <= HEALTH_BYTES_MAX {
                return Some(json.into());
            }
            self.problems.pop()?;
        }
    }
}

impl HealthTeller {
    /// The health report for `status`, if the problems have changed or the periodic report is due.
    pub(super) fn news(&mut self, status: &Status, now: Steady) -> Option<Bytes> {
        let health = Health::of(status);
        let problems: Vec<_> = health
            .problems
            .iter()
            .map(|entry| (entry.problem.severity, entry.problem.subject.clone()))
            .collect();

        let has_changed = problems != self.told;
        let is_due = self.told_at.is_none_or(|sent_at| now.since(sent_at) >= TOLD_EVERY);
        if !has_changed && !is_due {
            return None;
        }

        self.told_at = Some(now);
        self.told = problems;
        health.into_json()
    }
}

/// The time until all old backlogs of a node have drained. `None` if there are none, or if one is not shrinking.
pub(super) fn drain_seconds(
    spool: &Report,
    forecast: &ForecastShown,
    links: &[LinkShown],
    now: Wall,
) -> Option<u64> {
    if links.iter().any(|link| link.state.is_failing()) {
        return None;
    }

    let mut max_seconds = 0;
    for link in &spool.links {
        let is_old = link.oldest_ms.is_some_and(|oldest| now.since(oldest) >= LATE_AFTER);
        if is_old {
            let seconds = *forecast.drain_seconds.get(&link.name)?;
            max_seconds = max_seconds.max(seconds);
        }
    }

    let is_catching_up = (1..DRAIN_SECONDS_MAX).contains(&max_seconds);
    if is_catching_up { Some(max_seconds) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::LinkShown;
    use crate::status::next_hop::NextHop;

    fn having(subjects: &[&str], text: &str) -> Status {
        let problem = |subject: &&str| {
            Problem::new(Severity::Warning, (*subject).into(), text.to_owned(), text.to_owned())
        };
        let next_hops = vec![NextHop { name: "eu1,eu2".to_owned(), ..NextHop::default() }];
        let links = vec![LinkShown { name: "eu".to_owned(), next_hops, ..LinkShown::default() }];
        Status { problems: subjects.iter().map(problem).collect(), links, ..Status::default() }
    }

    fn subjects_at(node: &str, status: &Status) -> Vec<String> {
        let json = HealthTeller::default().news(status, Steady(0)).unwrap();
        let health = Health::read("dmz".to_owned(), &json, node).unwrap();
        health.problems.iter().map(|entry| entry.problem.subject.to_string()).collect()
    }

    #[test]
    fn a_node_ignores_reports_that_the_link_to_it_is_down() {
        let status = having(&["link eu", "queue /queue/graphite", "spool"], "bad");
        assert_eq!(subjects_at("eu2", &status), ["spool"]);
        assert_eq!(subjects_at("archive", &status), ["link eu", "spool"]);
    }

    #[test]
    fn the_worst_problem_arrives_however_long_the_texts_are() {
        assert_eq!(subjects_at("eu1", &having(&["spool", "a", "b", "c"], &"€".repeat(9000))), ["spool"]);
    }

    #[test]
    fn a_new_problem_is_reported_immediately_and_health_twice_per_minute() {
        let mut reporter = HealthTeller::default();
        let mut is_reported =
            |subjects, second: i64| reporter.news(&having(subjects, "bad"), Steady(second * 1000)).is_some();

        assert!(is_reported(&[], 0));
        assert!(!is_reported(&[], 29));
        assert!(is_reported(&[], 30));

        assert!(is_reported(&["spool"], 31));
        assert!(!is_reported(&["spool"], 32));
        assert!(is_reported(&[], 33));
    }
}
