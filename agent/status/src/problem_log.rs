//! Logs each outage or other problem twice: a warning with its remedy when it starts, and a notice when it ends.
//!
//! Only causes are logged. A link itself logs why it lost a connection, and its failed attempts at debug level.

use std::collections::BTreeMap;
use std::time::Duration;

use forwarder::{LinkState, RoundedDuration, SteadyTime};

use crate::NodeStatus;
use crate::problems::{ProblemImpactTiming, ProblemKind, ProblemSubject, Severity, StatusProblem};

/// A consequence may outlast its cause by this long before it is logged as a problem of its own.
const CONSEQUENCE_GRACE_PERIOD: Duration = Duration::from_secs(60);
/// A problem is flapping once it has started more often than this, with gaps shorter than [`FLAP_WINDOW`].
const MAX_STARTS: u32 = 3;
/// A flapping problem ends only after it has been absent for this long.
const FLAP_WINDOW: Duration = Duration::from_secs(10 * 60);

/// The logger of a node's problems.
#[derive(Debug, Default)]
pub(super) struct ProblemLogger {
    problems: BTreeMap<ProblemKey, TrackedProblem>,
}

/// The identity of a problem, which stays the same while its text and severity change.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ProblemKey {
    kind: ProblemKind,
    name: String,
}

#[derive(Debug, Default)]
struct TrackedProblem {
    /// The start that was logged, until the end is logged too.
    start: Option<LoggedStart>,
    start_count: u32,
    last_seen_at: SteadyTime,
    last_consequence_at: Option<SteadyTime>,
}

#[derive(Debug)]
struct LoggedStart {
    subject: ProblemSubject,
    /// The kinds that were logged, in order.
    kinds: Vec<ProblemKind>,
    began_at: SteadyTime,
}

impl ProblemLogger {
    /// Logs what has started or ended since the last call.
    pub(super) fn log_changes(&mut self, status: &NodeStatus, now: SteadyTime) {
        for consequence in &status.consequences {
            self.mark_seen(consequence, now).last_consequence_at = Some(now);
        }

        let mut causes = Vec::new();
        for problem in &status.problems {
            if should_log(problem) && !is_first_attempt_pending(problem, status) {
                self.mark_seen(problem, now);
                causes.push(problem);
            } else if problem.kind == ProblemKind::LinkConnecting {
                // A link that changes from stalled to down is briefly reported as connecting.
                self.mark_seen(problem, now);
            }
        }

        for problem in causes {
            if problem.kind.is_link_outage() {
                self.merge_slowness_into_outage(&problem.subject, now);
            }
            if !self.is_backlog_of_recovered_site(problem, now) {
                let age = problem
                    .since_ms
                    .map_or(Duration::ZERO, |since| status.now_ms.since(since));
                self.mark_seen(problem, now).log_start_if_new(problem, age, now);
            }
        }

        for problem in self.problems.values_mut() {
            problem.log_end_if_over(now);
        }
        self.problems
            .retain(|_, problem| now.since(problem.last_seen_at) < FLAP_WINDOW);
    }

    fn mark_seen(&mut self, problem: &StatusProblem, now: SteadyTime) -> &mut TrackedProblem {
        let tracked = self.problems.entry(ProblemKey::new(problem)).or_default();
        tracked.last_seen_at = now;
        tracked
    }

    /// Treats the slowness of a failing `link` as a consequence. A hung next hop first looks slow, and the end of that
    /// problem is no recovery.
    fn merge_slowness_into_outage(&mut self, link: &ProblemSubject, now: SteadyTime) {
        let key = ProblemKey { kind: ProblemKind::LinkSlow, name: link.to_string() };
        let slowness = TrackedProblem {
            last_seen_at: now,
            last_consequence_at: Some(now),
            ..TrackedProblem::default()
        };
        self.problems.insert(key, slowness);
    }

    /// Whether `problem` is a lag that directly follows a site's outage.
    fn is_backlog_of_recovered_site(&self, problem: &StatusProblem, now: SteadyTime) -> bool {
        if !matches!(problem.kind, ProblemKind::SiteBehind | ProblemKind::SiteCatchingUp) {
            return false;
        }

        self.problems.iter().any(|(key, tracked)| {
            let absence = now.since(tracked.last_seen_at);
            key.kind == ProblemKind::SiteStalled && !absence.is_zero() && absence < CONSEQUENCE_GRACE_PERIOD
        })
    }
}

impl ProblemKey {
    fn new(problem: &StatusProblem) -> Self {
        // A problem that gets worse changes its kind, but has not ended.
        let kind = match problem.kind {
            kind if kind.is_link_outage() => ProblemKind::LinkDown,
            ProblemKind::LinkConnecting | ProblemKind::CopyDown => ProblemKind::LinkDown,
            ProblemKind::SiteBehind => ProblemKind::SiteStalled,
            ProblemKind::SpoolTooSmall | ProblemKind::SpoolFilling => ProblemKind::SpoolFull,
            ProblemKind::CertificateExpiring => ProblemKind::CertificateExpired,
            ProblemKind::NextHopCertificateExpiring => ProblemKind::NextHopCertificateExpired,
            kind => kind,
        };

        // The lists of clients and sites in a subject change often.
        let name = match &problem.subject {
            ProblemSubject::Client(_) => String::new(),
            ProblemSubject::Site(_) => problem.component.to_string(),
            subject => subject.to_string(),
        };
        Self { kind, name }
    }
}

impl TrackedProblem {
    fn log_start_if_new(&mut self, problem: &StatusProblem, age: Duration, now: SteadyTime) {
        if self
            .last_consequence_at
            .is_some_and(|time| now.since(time) < CONSEQUENCE_GRACE_PERIOD)
        {
            return;
        }

        let StatusProblem { kind, subject, text, remedy, .. } = problem;
        if let Some(start) = &mut self.start {
            // These kinds are stages of one outage. Any other, such as a rejected login, has its own remedy.
            let is_same_outage = matches!(
                kind,
                ProblemKind::LinkDown
                    | ProblemKind::LinkStalled
                    | ProblemKind::SiteBehind
                    | ProblemKind::SiteStalled
            );
            if is_same_outage || start.kinds.contains(kind) {
                return;
            }
            start.kinds.push(*kind);
        } else {
            self.start = Some(LoggedStart {
                subject: subject.clone(),
                kinds: vec![*kind],
                began_at: now - age,
            });
            self.start_count += 1;
        }
        tracing::warn!(%kind, remedy, "{subject}: {text}");
    }

    fn log_end_if_over(&mut self, now: SteadyTime) {
        let absence = now.since(self.last_seen_at);
        let is_flapping = self.start_count > MAX_STARTS;
        if absence.is_zero() || (is_flapping && absence < FLAP_WINDOW) {
            return;
        }

        if let Some(LoggedStart { subject, kinds, began_at }) = self.start.take() {
            let duration = RoundedDuration(self.last_seen_at.since(began_at));
            let kind = kinds.first().copied().unwrap_or_default();
            tracing::info!(%kind, "{subject}: problem ended after {duration}");
        }
    }
}

fn should_log(problem: &StatusProblem) -> bool {
    // These events are logged when they happen, with details that the status lacks.
    let is_logged_at_source = matches!(
        problem.kind,
        ProblemKind::DataLost
            | ProblemKind::BatchesSetAside
            | ProblemKind::BacklogOrphaned
            | ProblemKind::MetricsResent
    );
    let is_over = problem.phase == ProblemImpactTiming::Past || problem.kind == ProblemKind::Recovering;
    problem.severity != Severity::Info && !is_over && !is_logged_at_source
}

/// Whether `problem` is about a link that has not failed yet. After a restart, such a link counts as down since its last
/// delivery.
fn is_first_attempt_pending(problem: &StatusProblem, status: &NodeStatus) -> bool {
    let ProblemSubject::Link(name) = &problem.subject else {
        return false;
    };
    problem.kind.is_link_outage()
        && status
            .links
            .iter()
            .any(|link| link.name == *name && link.state == LinkState::Down && link.last_error.is_none())
}

#[cfg(test)]
mod tests {
    use super::ProblemKind::*;
    use super::*;
    use crate::LinkStatusView;

    fn status(causes: &[ProblemKind], consequences: &[ProblemKind]) -> NodeStatus {
        let problem = |&kind: &ProblemKind| {
            let severity = if kind == LinkConnecting {
                Severity::Info
            } else {
                Severity::Warning
            };
            StatusProblem::new(kind, severity, "link eu".into(), "broken".to_owned(), "fix it".to_owned())
        };
        NodeStatus {
            problems: causes.iter().map(problem).collect(),
            consequences: consequences.iter().map(problem).collect(),
            links: vec![LinkStatusView {
                name: "eu".to_owned(),
                state: LinkState::Up,
                ..LinkStatusView::default()
            }],
            ..NodeStatus::default()
        }
    }

    /// The log of a node that has each of `statuses` for 10 s.
    fn log_of(statuses: impl IntoIterator<Item = NodeStatus>) -> Vec<String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        let subscriber = tracing_subscriber::fmt()
            .with_writer(file.reopen().unwrap())
            .with_ansi(false)
            .with_target(false)
            .without_time()
            .finish();

        tracing::subscriber::with_default(subscriber, || {
            let mut logger = ProblemLogger::default();
            for (step, status) in (0..).zip(statuses) {
                logger.log_changes(&status, SteadyTime(step * 10_000));
            }
        });

        let log = std::fs::read_to_string(file).unwrap();
        log.lines().map(str::to_owned).collect()
    }

    #[test]
    fn an_outage_is_logged_at_its_start_and_end_without_its_consequences() {
        let log = log_of([
            status(&[LinkStalled], &[]),
            status(&[LinkConnecting], &[]),
            status(&[LinkDown], &[AcksOverdue]),
            status(&[AcksOverdue], &[]),
            status(&[], &[]),
        ]);
        assert_eq!(
            log,
            [
                " WARN link eu: broken kind=link_stalled remedy=\"fix it\"",
                " INFO link eu: problem ended after 20s kind=link_stalled"
            ]
        );
    }

    #[test]
    fn a_consequence_that_outlasts_its_cause_is_logged() {
        let later = (0..6).map(|_| status(&[AcksOverdue], &[]));
        let log = log_of([status(&[LinkDown], &[AcksOverdue])].into_iter().chain(later));
        assert!(log.len() == 3 && log[2].contains("kind=acks_overdue"), "{log:?}");
    }

    #[test]
    fn a_second_fault_during_an_outage_is_logged_once() {
        let log = log_of([LinkDown, LoginRejected, LinkDown, LoginRejected].map(|kind| status(&[kind], &[])));
        assert!(log.len() == 2 && log[1].contains("kind=login_rejected"), "{log:?}");
    }

    #[test]
    fn a_problem_that_gets_worse_has_not_ended() {
        let log = log_of([SiteBehind, SiteStalled].map(|kind| status(&[kind], &[])));
        assert_eq!(log.len(), 1, "{log:?}");

        let log = log_of([SpoolFilling, SpoolFull].map(|kind| status(&[kind], &[])));
        assert!(log.len() == 2 && log[1].contains("kind=spool_full"), "{log:?}");
    }

    #[test]
    fn a_slow_link_that_stalls_has_not_recovered() {
        let log = log_of([LinkSlow, LinkStalled, LinkStalled, LinkSlow].map(|kind| status(&[kind], &[])));
        assert_eq!(log[2..], [" INFO link eu: problem ended after 10s kind=link_stalled"]);
    }

    #[test]
    fn the_backlog_of_a_recovered_site_is_logged_only_if_it_lasts() {
        for (updates, expected_warnings) in [(5, 1), (6, 2)] {
            let recovery = (0..updates).map(|_| status(&[SiteCatchingUp], &[]));
            let log = log_of([status(&[SiteStalled], &[])].into_iter().chain(recovery));
            assert_eq!(log.concat().matches("WARN").count(), expected_warnings, "{log:?}");
        }
    }

    #[test]
    fn a_restart_is_no_outage() {
        let mut restarted = status(&[LinkDown], &[]);
        restarted.links[0].state = LinkState::Down;
        assert_eq!(log_of([restarted, status(&[], &[])]), [""; 0]);
    }

    #[test]
    fn a_flapping_problem_becomes_one_outage() {
        let flapping = (0..40).flat_map(|_| [status(&[LinkDown], &[]), status(&[], &[])]);
        let log = log_of(flapping.chain((0..60).map(|_| status(&[], &[]))));
        assert!(log.len() == 8 && log[7].contains("ended after 12m"), "{log:?}");
    }
}
