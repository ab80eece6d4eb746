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
use crate::status::topology_file::TopologyShown;
use crate::status::{ForecastShown, LinkShown, Status, cut};

const PROBLEMS_MAX: usize = 5;
const NAME_CHARS_MAX: usize = 200;
const TEXT_CHARS_MAX: usize = 500;
/// The reporting interval while the set of problems is unchanged.
const TOLD_EVERY: Duration = Duration::from_secs(30);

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
    told: Vec<(Severity, Subject)>,
}

impl Health {
    fn of(status: &Status) -> Self {
        let told = |problem: &Problem| {
            let fails = |name: &String| {
                status.links.iter().find(|link| link.name == *name && link.state.is_failing())
            };
            let link = if let (Subject::Link(name), Tense::Present) = (&problem.subject, problem.tense) {
                fails(name)
            } else {
                None
            };
            let ends = link
                .into_iter()
                .flat_map(|link| &link.next_hops)
                .flat_map(|next_hop| next_hop.name.split(','));
            ToldProblem { problem: problem.clone(), ends_at: ends.map(str::to_owned).collect() }
        };
        // The receivers know better whether they are consuming, and which topology they run.
        let is_news = |it: &&Problem| {
            !matches!((&it.subject, it.tense), (Subject::Queue(_), Tense::Present) | (Subject::Mesh, _))
        };
        let problems = status.problems.iter().filter(|it| it.severity != Severity::Info).filter(is_news);
        let TopologyShown { fingerprint, loaded_ms, .. } = status.topology.clone().unwrap_or_default();
        let health = Self {
            name: status.name.clone(),
            version: status.version.clone(),
            now_ms: status.now_ms,
            topology: status.topology.is_some().then_some(fingerprint),
            loaded_ms,
            full_seconds: status.forecast.full_seconds,
            drain_seconds: drain_seconds(&status.spool, &status.forecast, &status.links, status.now_ms),
            disk_room_bytes: status.spool.disk_room_bytes,
            certificate_expiry_seconds: status.certificates.iter().filter_map(|it| it.expiry_seconds).min(),
            problems: problems.map(told).collect(),
        };
        health.bounded()
    }

    /// Parses the report `told`, which the peer `name` sent to the node `own`.
    pub(super) fn read(name: String, told: &[u8], own: &str) -> Option<Self> {
        let mut health = Self { name, ..serde_json::from_slice(told).ok()? };
        health.problems.retain(|it| !it.ends_at.iter().any(|end| end == own));
        Some(health.validated())
    }

    /// Makes a report from another node safe to show.
    pub(crate) fn validated(self) -> Self {
        let mut health = self.bounded();
        health.problems.iter_mut().for_each(|it| it.problem = it.problem.of_health_report(TEXT_CHARS_MAX));
        health
    }

    /// Limits the number of problems and the length of each text.
    fn bounded(self) -> Self {
        let problem = |it: ToldProblem| ToldProblem { problem: it.problem.cut(TEXT_CHARS_MAX), ..it };
        Self {
            version: cut(&self.version, NAME_CHARS_MAX),
            topology: self.topology.map(|it| cut(&it, NAME_CHARS_MAX)),
            problems: self.problems.into_iter().take(PROBLEMS_MAX).map(problem).collect(),
            ..self
        }
    }

    /// Serializes the report, omitting the least severe problems until it fits in a header.
    fn into_json(mut self) -> Option<Bytes> {
        loop {
            match serde_json::to_vec(&self).ok()? {
                json if json.len() <= HEALTH_BYTES_MAX => return Some(json.into()),
                _ => self.problems.pop()?,
            };
        }
    }
}

impl HealthTeller {
    /// The health report for `status`, if the problems have changed or the periodic report is due.
    pub(super) fn news(&mut self, status: &Status, now: Steady) -> Option<Bytes> {
        let health = Health::of(status);
        let problems = Vec::from_iter(
            health.problems.iter().map(|it| (it.problem.severity, it.problem.subject.clone())),
        );
        if problems == self.told && self.told_at.is_some_and(|at| now.since(at) < TOLD_EVERY) {
            return None;
        }
        (self.told_at, self.told) = (Some(now), problems);
        health.into_json()
    }
}

/// A backlog that takes longer to drain does not count as catching up.
const DRAIN_SECONDS_MAX: u64 = 24 * 3600;

/// The time until all old backlogs of a node have drained. `None` if there are none, or if one is not shrinking.
pub(super) fn drain_seconds(
    spool: &Report,
    forecast: &ForecastShown,
    links: &[LinkShown],
    now: Wall,
) -> Option<u64> {
    let is_failing = links.iter().any(|link| link.state.is_failing());
    let mut old = spool.links.iter().filter(|it| it.oldest_ms.is_some_and(|at| now.since(at) >= LATE_AFTER));
    let longest =
        old.try_fold(0, |longest, link| Some(longest.max(*forecast.drain_seconds.get(&link.name)?)));
    longest.filter(|seconds| !is_failing && (1..DRAIN_SECONDS_MAX).contains(seconds))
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
        let told = HealthTeller::default().news(status, Steady(0)).unwrap();
        let health = Health::read("dmz".to_owned(), &told, node).unwrap();
        health.problems.iter().map(|it| it.problem.subject.to_string()).collect()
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
        let mut teller = HealthTeller::default();
        let mut is_told =
            |subjects, second: i64| teller.news(&having(subjects, "bad"), Steady(second * 1000)).is_some();
        assert!(is_told(&[], 0) && !is_told(&[], 29) && is_told(&[], 30));
        assert!(is_told(&["spool"], 31) && !is_told(&["spool"], 32) && is_told(&[], 33));
    }
}
