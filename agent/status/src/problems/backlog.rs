//! Diagnoses the backlog of a link that is up. It first finds the trend and the bottleneck, and then words them.

use std::time::Duration;

use forwarder::pace::CatchUpLimit;
use forwarder::{LATE_AGE, RoundedDuration, WallTime};
use spool::SpoolLinkReport;
use topology::humanize::format_thousands;

use super::acks::diagnose_overdue_acks;
use super::backlog_text::{format_backlog, format_backlog_with_age};
use super::catch_up::append_pace;
use super::link_advisor::LinkRemedyAdvisor;
use super::network::{
    explain_saturation, explain_slow_path, is_next_hop_silent, is_path_blocked, may_be_cut_behind_tunnel,
};
use super::sites::CHECK_AGAIN_ADVICE;
use super::{ProblemKind, ProblemSubject, Severity, StatusProblem, format_age, format_metric_count};
use crate::problem::{CRITICAL_OUTAGE_THRESHOLD, RECONNECT_GRACE_PERIOD};
use crate::{LinkStatusView, MAX_IN_FLIGHT_AGE, NodeStatus, floor_seconds};

/// A replay has at most about this many batches in the backlog at a time.
const MAX_REPLAY_STEP_BATCHES: i64 = 32;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Trend {
    /// All of its batches are in retry backoff.
    InBackoff,
    /// It is old, and is not shrinking.
    FallingBehind,
    /// It is not shrinking, but may start to.
    Undecided,
    /// It is measurably shrinking.
    CatchingUp,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Bottleneck {
    /// The network drops packets, or is saturated.
    Path,
    /// The link waits for end-to-end acknowledgements.
    Readers,
    /// The next hop, or the link's own pace.
    Link,
}

/// The backlog of one link.
struct Backlog<'a> {
    status: &'a NodeStatus,
    link: &'a LinkStatusView,
    report: &'a SpoolLinkReport,
    oldest: WallTime,
}

/// A backlog in the local spool that is old, or whose next hop is slow.
pub(super) fn diagnose_backlog(
    status: &NodeStatus,
    link: &LinkStatusView,
    report: &SpoolLinkReport,
) -> Option<StatusProblem> {
    let backlog = Backlog { status, link, report, oldest: report.oldest_ms? };
    if !backlog.is_notable() {
        return None;
    }

    let bottleneck = backlog.find_bottleneck();
    match backlog.find_trend(bottleneck) {
        Trend::InBackoff => Some(backlog.in_backoff()),
        // The problem about overdue acknowledgements already includes the backlog.
        _ if bottleneck == Bottleneck::Readers && diagnose_overdue_acks(status, report).is_some() => None,
        Trend::FallingBehind => Some(backlog.not_keeping_up(bottleneck)),
        Trend::Undecided => Some(backlog.not_shrinking_yet(bottleneck)),
        Trend::CatchingUp => Some(backlog.catching_up()),
    }
}

impl Backlog<'_> {
    fn age(&self) -> Duration {
        self.status.now_ms.since(self.oldest)
    }

    fn drain_seconds(&self) -> Option<u64> {
        self.status.forecast.drain_seconds.get(&self.link.name).copied()
    }

    fn is_notable(&self) -> bool {
        // The pace also holds back the few seconds of backlog that a reconnect leaves.
        let min_age = if self.link.is_paced {
            RECONNECT_GRACE_PERIOD
        } else {
            LATE_AGE
        };
        self.age() >= min_age || self.link.slow_metrics_per_second.is_some()
    }

    fn find_bottleneck(&self) -> Bottleneck {
        if is_path_blocked(self.link) {
            Bottleneck::Path
        } else if self.status.acks.paced_links.contains(&self.link.name) {
            Bottleneck::Readers
        } else {
            Bottleneck::Link
        }
    }

    fn find_trend(&self, bottleneck: Bottleneck) -> Trend {
        let batches = u64::try_from(self.report.backlog.batches).unwrap_or(0);
        if (1..=self.report.batches_in_backoff as u64).contains(&batches) {
            Trend::InBackoff
        } else if self.age() >= LATE_AGE && (bottleneck == Bottleneck::Path || self.is_falling_behind()) {
            Trend::FallingBehind
        } else if self.drain_seconds().is_some() && bottleneck != Bottleneck::Path {
            Trend::CatchingUp
        } else {
            Trend::Undecided
        }
    }

    fn is_falling_behind(&self) -> bool {
        // A replay is slow on purpose. Its writer reports it if it is overdue.
        if self.report.replay_lines.is_some() && self.report.backlog.batches <= MAX_REPLAY_STEP_BATCHES {
            return false;
        }
        if self.is_relaying_catch_up() {
            return false;
        }
        if self.link.growth_per_second > 0.0 {
            return true;
        }

        let is_grace_period_over = self.status.now_ms.since(self.link.since_ms) >= CRITICAL_OUTAGE_THRESHOLD;
        self.drain_seconds().is_none()
            && is_grace_period_over
            && !self.link.is_paced
            && !self.link.is_backlog_new
    }

    /// While a site catches up, its relay gets old metrics, and more than usual. That says nothing about the next hop.
    fn is_relaying_catch_up(&self) -> bool {
        let Self { status, link, report, .. } = *self;
        let lines_in_flight = link.confirmed_per_second * MAX_IN_FLIGHT_AGE.as_secs_f64();
        let is_passing_through = (report.queued_lines() as f64) < lines_in_flight;
        !status.peers.is_empty()
            && (is_passing_through || link.is_at_default_pace || is_any_peer_catching_up(status))
    }

    fn in_backoff(&self) -> StatusProblem {
        let count = format_metric_count(self.report.queued_lines().cast_signed());
        let text = format!("{count} in retry backoff: the next hop closed the connection on receiving them");
        let remedy = "they are retried automatically; check the next hop's log for the cause".to_owned();
        self.problem(ProblemKind::BatchesInBackoff, Severity::Warning, text, remedy)
    }

    fn not_keeping_up(&self, bottleneck: Bottleneck) -> StatusProblem {
        let Self { status, link, report, .. } = *self;
        let mut text = format!("not keeping up: {}", format_backlog_with_age(status, report));
        if link.growth_per_second > 0.0 {
            let format_rate = |rate: f64| format_thousands(floor_seconds(rate.round()).unwrap_or(0));
            text += &format!(
                "; accepting {} per second, but delivering {}",
                format_rate(link.confirmed_per_second + link.growth_per_second),
                format_rate(link.confirmed_per_second)
            );
        }

        if bottleneck != Bottleneck::Readers {
            return self.problem(
                ProblemKind::LinkSlow,
                Severity::Warning,
                text,
                slow_link_remedy(status, link),
            );
        }
        let advice = "the consumers or their database are too slow, or busy with other sites. Run `packetboat status` there";
        let remedy =
            append_pace(advice, link.catch_up_limit.filter(|&limit| limit == CatchUpLimit::Consumers));
        self.problem(ProblemKind::ReadersSlow, Severity::Warning, text, remedy)
    }

    fn not_shrinking_yet(&self, bottleneck: Bottleneck) -> StatusProblem {
        let Self { status, link, report, .. } = *self;
        let text = format!("backlog not shrinking yet: {}", format_backlog_with_age(status, report));

        let remedy = if bottleneck == Bottleneck::Path {
            slow_link_remedy(status, link)
        } else if is_next_hop_silent(link, status.now_ms) {
            LinkRemedyAdvisor::for_failure(link, &status.name).advice_when_stalled()
        } else if link.slow_metrics_per_second.is_some() {
            slow_link_remedy(status, link)
        } else {
            append_pace(CHECK_AGAIN_ADVICE, self.limit())
        };
        self.problem(ProblemKind::LinkBacklogged, Severity::Info, text, remedy)
    }

    fn catching_up(&self) -> StatusProblem {
        let mut text = format!("catching up: {}", format_backlog(self.report));
        if let Some(seconds) = self.drain_seconds() {
            text += &format!(", ETA {}", rounded_seconds(seconds));
        }
        self.problem(ProblemKind::LinkCatchingUp, Severity::Info, text, self.explain_catch_up())
    }

    fn explain_catch_up(&self) -> String {
        let Self { status, link, report, oldest } = *self;
        let order = if report.keeps_order {
            format!("the link preserves order, so metrics arrive up to {} late", format_age(status, oldest))
        } else {
            "new metrics are sent first".to_owned()
        };

        // A slow path does not matter while the link sends less than it could.
        let is_at_full_speed = link.slow_metrics_per_second.is_some() || !link.is_paced;
        if is_at_full_speed && let Some(explanation) = explain_slow_path(link) {
            return format!("{order}, but {explanation}");
        }

        append_pace(&format!("no action needed; {order}"), self.limit())
    }

    /// The limit that is holding the backlog back.
    fn limit(&self) -> Option<CatchUpLimit> {
        self.link.catch_up_limit.filter(|&limit| {
            self.link.is_paced || self.link.is_at_default_pace || limit == CatchUpLimit::Consumers
        })
    }

    fn problem(&self, kind: ProblemKind, severity: Severity, text: String, remedy: String) -> StatusProblem {
        let subject = ProblemSubject::Link(self.link.name.clone());
        StatusProblem::new(kind, severity, subject, text, remedy).with_start_time(self.oldest)
    }
}

/// Whether an agent that sends to this node is working through an old backlog.
pub(super) fn is_any_peer_catching_up(status: &NodeStatus) -> bool {
    status.peers.iter().any(|peer| {
        status.now_ms.since(peer.last_seen_ms) < MAX_IN_FLIGHT_AGE
            && peer
                .backlog_oldest_ms
                .is_some_and(|oldest| status.now_ms.since(oldest) >= MAX_IN_FLIGHT_AGE)
    })
}

pub(super) fn slow_link_remedy(status: &NodeStatus, link: &LinkStatusView) -> String {
    let destination = link.next_hops.first().cloned().unwrap_or_default();
    let advisor = LinkRemedyAdvisor::for_next_hop(link, &destination, &status.name);
    if is_path_blocked(link) {
        return explain_saturation(link).unwrap_or_else(|| advisor.advice_when_packets_are_dropped());
    }
    if let Some(explanation) = explain_slow_path(link) {
        return explanation;
    }

    if may_be_cut_behind_tunnel(link, status.now_ms) {
        return advisor.advice_when_slow_or_cut();
    }
    advisor.advice_when_slow()
}

pub(super) fn rounded_seconds(seconds: u64) -> RoundedDuration {
    RoundedDuration(Duration::from_secs(seconds))
}
