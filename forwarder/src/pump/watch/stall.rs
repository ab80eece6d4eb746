//! Detects when a stalled link has recovered, and when a link falls further behind with each session. Does no I/O.
//!
//! One receipt does not prove recovery: during a memory or disk alarm, RabbitMQ accepts a batch or two on each new
//! connection and then blocks it. A link therefore stays stalled until its throughput matches the ingest rate.

use std::time::Duration;

use tokio::time::Instant;

use crate::batch::Lane;
use crate::clock::SteadyTime;

/// A link has recovered once the next hop has responded on one connection in this many ticks, and the backlog has not
/// grown.
const MIN_RESPONSIVE_TICKS: u32 = 3;
/// A session that keeps getting responses for this long is slow, not stalled.
const STEADY_RESPONSE_DURATION: Duration = Duration::from_secs(120);
/// A link is stalled once the backlog has grown in this many consecutive sessions.
const MAX_LAGGING_SESSIONS: u32 = 2;

/// Tracks a link's progress across sessions.
#[derive(Debug, Default)]
pub(super) struct LinkStallDetector {
    /// The late lines at the last tick: the size of the backlog, or 0 if none of it has been waiting long. A tick is
    /// one call to `poll_recovered`.
    late_lines: u64,
    /// The late lines at the end of the last session. 0 if the link has caught up since.
    late_lines_at_session_end: u64,
    /// Number of consecutive sessions in which the backlog grew.
    lagging_sessions: u32,
    stall: Option<OngoingStall>,
}

#[derive(Debug)]
struct OngoingStall {
    since: SteadyTime,
    /// Whether the next hop has responded during the stall.
    is_trickling: bool,
    /// Whether the next hop has responded since the last tick, by lane.
    has_responded: [bool; Lane::ALL.len()],
    probation: Option<StallRecoveryProbation>,
}

/// The probation period that starts when the next hop responds again.
#[derive(Debug)]
struct StallRecoveryProbation {
    started_at: Instant,
    late_lines: u64,
    /// By lane.
    responsive_ticks: [u32; Lane::ALL.len()],
}

impl LinkStallDetector {
    /// When the current stall began.
    pub(super) fn stalled_since(&self) -> Option<SteadyTime> {
        self.stall.as_ref().map(|stall| stall.since)
    }

    /// Whether some batches are getting through although the link is stalled.
    pub(super) fn is_trickling_while_stalled(&self) -> bool {
        self.stall.as_ref().is_some_and(|stall| stall.is_trickling)
    }

    /// Records that the next hop has been unresponsive since `since`. An existing stall keeps its start time.
    pub(super) fn on_unresponsive(&mut self, since: SteadyTime) {
        let stall = self.stall.get_or_insert(OngoingStall::new(since));
        stall.has_responded.fill(false);
        stall.probation = None;
    }

    /// Records that the next hop responded on the connection of `lane`.
    pub(super) fn on_response(&mut self, lane: Lane) {
        if let Some(stall) = &mut self.stall {
            stall.is_trickling = true;
            stall.has_responded[lane as usize] = true;
        }
    }

    /// Records that a session failed at `now`.
    pub(super) fn on_session_failed(&mut self, now: SteadyTime) {
        let has_backlog_grown =
            self.late_lines_at_session_end > 0 && self.late_lines > self.late_lines_at_session_end;
        if has_backlog_grown {
            self.lagging_sessions += 1;
        } else {
            self.lagging_sessions = 0;
        }
        self.late_lines_at_session_end = self.late_lines;

        if self.stall.is_some() {
            self.on_unresponsive(now);
        } else if self.lagging_sessions >= MAX_LAGGING_SESSIONS {
            self.stall = Some(OngoingStall { is_trickling: true, ..OngoingStall::new(now) });
        }
    }

    /// Samples the backlog. Call this about once per second. `is_idle` means that the link has a session but no batch
    /// in flight. Returns whether a stall has just ended.
    pub(super) fn poll_recovered(&mut self, late_lines: u64, is_idle: bool, now: Instant) -> bool {
        self.late_lines = late_lines;
        if late_lines == 0 {
            self.late_lines_at_session_end = 0;
            self.lagging_sessions = 0;
        }

        let Some(stall) = &mut self.stall else { return false };
        let has_recovered = stall.poll_probation_passed(late_lines, is_idle, now);
        if has_recovered {
            self.stall = None;
        }
        has_recovered
    }
}

impl OngoingStall {
    fn new(since: SteadyTime) -> Self {
        Self {
            since,
            is_trickling: false,
            has_responded: Default::default(),
            probation: None,
        }
    }

    /// Starts or advances the probation if the next hop has responded. Returns whether the stall is over.
    fn poll_probation_passed(&mut self, late_lines: u64, is_idle: bool, now: Instant) -> bool {
        let was_on_probation = self.probation.is_some();
        for lane in Lane::ALL {
            if std::mem::take(&mut self.has_responded[lane as usize]) {
                let probation = self.probation.get_or_insert(StallRecoveryProbation {
                    started_at: now,
                    late_lines,
                    responsive_ticks: Default::default(),
                });
                probation.responsive_ticks[lane as usize] += 1;
            }
        }
        let Some(probation) = &self.probation else { return false };

        // A connected link with nothing in flight is not waiting for its next hop. Any remaining late lines are in
        // retry backoff or throttled by `max_rate`, so they do not indicate a stall.
        let has_sent_all = is_idle && (late_lines == 0 || was_on_probation);
        if has_sent_all {
            return true;
        }

        let is_responsive = probation
            .responsive_ticks
            .iter()
            .any(|&ticks| ticks >= MIN_RESPONSIVE_TICKS);
        let keeps_up = late_lines <= probation.late_lines;
        let is_steady = now - probation.started_at >= STEADY_RESPONSE_DURATION;
        is_responsive && (keeps_up || is_steady)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A link that has been unresponsive since time 7.
    fn stalled_detector() -> LinkStallDetector {
        let mut detector = LinkStallDetector::default();
        detector.on_unresponsive(SteadyTime(7));
        detector
    }

    /// Runs a session with one tick per second. Returns the second in which the stall ends.
    fn simulate_session(
        detector: &mut LinkStallDetector,
        seconds: u64,
        responds: impl Fn(u64) -> bool,
        late_lines: impl Fn(u64) -> u64,
    ) -> Option<u64> {
        let start = Instant::now();
        for second in 0..seconds {
            if responds(second) {
                detector.on_response(Lane::Fresh);
            }

            let has_recovered =
                detector.poll_recovered(late_lines(second), false, start + Duration::from_secs(second));
            if has_recovered {
                return Some(second);
            }
        }
        None
    }

    #[test]
    fn a_few_batches_on_each_connection_do_not_end_a_stall() {
        let backlogs: [fn(u64) -> u64; 2] = [|second| 1000 + 50 * second, |second| 9000 - second / 20];
        for backlog in backlogs {
            let mut detector = stalled_detector();
            for minute in 0..15 {
                // Each lane has a connection of its own.
                let responds = |second| second == 0 || second == 20;
                assert_eq!(
                    simulate_session(&mut detector, 60, responds, |second| backlog(60 * minute + second)),
                    None
                );
                detector.on_session_failed(SteadyTime(99));
            }

            assert_eq!(detector.stalled_since(), Some(SteadyTime(7)));
            assert!(detector.is_trickling_while_stalled());
        }
    }

    #[test]
    fn a_stall_ends_once_the_backlog_shrinks() {
        assert_eq!(simulate_session(&mut stalled_detector(), 60, |_| true, |second| 9000 - second), Some(2));
    }

    #[test]
    fn a_slow_but_steady_session_is_not_stalled() {
        assert_eq!(
            simulate_session(&mut stalled_detector(), 600, |second| second % 15 == 0, |second| 9000 + second),
            Some(120)
        );
    }

    #[test]
    fn a_stall_ends_at_once_if_the_link_has_sent_everything() {
        let mut detector = stalled_detector();
        assert!(!detector.poll_recovered(0, true, Instant::now()), "the next hop has not responded");

        detector.on_response(Lane::Fresh);
        assert!(detector.poll_recovered(0, true, Instant::now()));
    }

    #[test]
    fn a_backlog_that_grows_with_each_session_is_a_stall() {
        let stalled_after = |backlogs: &[u64]| {
            let mut detector = LinkStallDetector::default();
            for (now_ms, &late_lines) in (0..).zip(backlogs) {
                detector.poll_recovered(late_lines, false, Instant::now());
                detector.on_session_failed(SteadyTime(now_ms));
            }
            detector.stalled_since()
        };

        assert_eq!(stalled_after(&[10, 20, 30, 40]), Some(SteadyTime(2)));
        assert_eq!(stalled_after(&[40, 30, 20, 10]), None);
        assert_eq!(stalled_after(&[10, 20, 0, 30, 40]), None);
    }
}
