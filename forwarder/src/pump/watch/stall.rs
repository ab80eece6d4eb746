//! Detects when a stalled link has recovered, and when a link falls further behind with each session. Does no I/O.
//!
//! One receipt does not prove recovery: during a memory or disk alarm, RabbitMQ accepts a batch or two on each new
//! connection and then blocks it. A link therefore stays stalled until its throughput matches the ingest rate.

use std::time::Duration;

use tokio::time::Instant;

use crate::clock::Steady;

/// A link has recovered once the next hop has responded in this many ticks and the backlog has not grown.
const ANSWERED_TICKS: u32 = 3;
/// A session that keeps getting responses for this long is slow, not stalled.
const STEADY: Duration = Duration::from_secs(120);
/// A link is stalled once the backlog has grown in this many consecutive sessions.
const SHORT_SESSIONS: u32 = 2;

/// Tracks a link's progress across sessions.
#[derive(Debug, Default)]
pub(super) struct StallDetector {
    /// The late lines at the last tick.
    late_lines: u64,
    /// The late lines at the end of the last session. 0 if the link has caught up since.
    left_lines: u64,
    /// Number of consecutive sessions in which the backlog grew.
    short_sessions: u32,
    stall: Option<Stall>,
}

#[derive(Debug)]
struct Stall {
    since: Steady,
    /// Whether the next hop has responded during the stall.
    trickles: bool,
    /// Whether the next hop has responded since the last tick.
    has_answered: bool,
    trial: Option<Trial>,
}

/// The probation period that starts when the next hop responds again.
#[derive(Debug)]
struct Trial {
    began: Instant,
    late_lines: u64,
    answered_ticks: u32,
}

impl StallDetector {
    /// When the current stall began.
    pub(super) fn stalled_since(&self) -> Option<Steady> {
        self.stall.as_ref().map(|stall| stall.since)
    }

    /// Whether some batches are getting through although the link is stalled.
    pub(super) fn trickles(&self) -> bool {
        self.stall.as_ref().is_some_and(|stall| stall.trickles)
    }

    /// Records that the next hop has been unresponsive since `since`. An existing stall keeps its start time.
    pub(super) fn fell_silent(&mut self, since: Steady) {
        let stall = self.stall.get_or_insert(Stall::new(since));
        stall.has_answered = false;
        stall.trial = None;
    }

    /// Records that the next hop responded to a batch.
    pub(super) fn answered(&mut self) {
        if let Some(stall) = &mut self.stall {
            stall.trickles = true;
            stall.has_answered = true;
        }
    }

    /// Records that a session failed at `now`.
    pub(super) fn session_failed(&mut self, now: Steady) {
        let has_backlog_grown = self.left_lines > 0 && self.late_lines > self.left_lines;
        if has_backlog_grown {
            self.short_sessions += 1;
        } else {
            self.short_sessions = 0;
        }
        self.left_lines = self.late_lines;

        if self.stall.is_some() {
            self.fell_silent(now);
        } else if self.short_sessions >= SHORT_SESSIONS {
            self.stall = Some(Stall { trickles: true, ..Stall::new(now) });
        }
    }

    /// Samples the backlog. Call this about once per second. `is_idle` means that the link has a session but no batch
    /// in flight. Returns whether a stall has just ended.
    pub(super) fn tick(&mut self, late_lines: u64, is_idle: bool, now: Instant) -> bool {
        self.late_lines = late_lines;
        if late_lines == 0 {
            self.left_lines = 0;
            self.short_sessions = 0;
        }

        let Some(stall) = &mut self.stall else { return false };
        let has_recovered = stall.is_over(late_lines, is_idle, now);
        if has_recovered {
            self.stall = None;
        }
        has_recovered
    }
}

impl Stall {
    fn new(since: Steady) -> Self {
        Self { since, trickles: false, has_answered: false, trial: None }
    }

    /// Starts or advances the probation if the next hop has responded. Returns whether the stall is over.
    fn is_over(&mut self, late_lines: u64, is_idle: bool, now: Instant) -> bool {
        let was_on_probation = self.trial.is_some();
        if self.has_answered {
            self.has_answered = false;
            let probation = self.trial.get_or_insert(Trial { began: now, late_lines, answered_ticks: 0 });
            probation.answered_ticks += 1;
        }
        let Some(probation) = &self.trial else { return false };

        // On an idle link, late lines are either in retry backoff or throttled by `max_rate`.
        let has_sent_all = is_idle && (late_lines == 0 || was_on_probation);
        if has_sent_all {
            return true;
        }

        let is_responsive = probation.answered_ticks >= ANSWERED_TICKS;
        let keeps_up = late_lines <= probation.late_lines;
        let is_steady = now - probation.began >= STEADY;
        is_responsive && (keeps_up || is_steady)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A link that has been unresponsive since time 7.
    fn stalled() -> StallDetector {
        let mut detector = StallDetector::default();
        detector.fell_silent(Steady(7));
        detector
    }

    /// Runs a session with one tick per second. Returns the second in which the stall ends.
    fn session(
        detector: &mut StallDetector,
        seconds: u64,
        responds: impl Fn(u64) -> bool,
        late_lines: impl Fn(u64) -> u64,
    ) -> Option<u64> {
        let start = Instant::now();
        for second in 0..seconds {
            if responds(second) {
                detector.answered();
            }

            let has_recovered = detector.tick(late_lines(second), false, start + Duration::from_secs(second));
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
            let mut detector = stalled();
            for minute in 0..15 {
                // Each lane has a connection of its own.
                let responds = |second| second == 0 || second == 20;
                assert_eq!(
                    session(&mut detector, 60, responds, |second| backlog(60 * minute + second)),
                    None
                );
                detector.session_failed(Steady(99));
            }

            assert_eq!(detector.stalled_since(), Some(Steady(7)));
            assert!(detector.trickles());
        }
    }

    #[test]
    fn a_stall_ends_once_the_backlog_shrinks() {
        assert_eq!(session(&mut stalled(), 60, |_| true, |second| 9000 - second), Some(2));
    }

    #[test]
    fn a_slow_but_steady_session_is_not_stalled() {
        assert_eq!(
            session(&mut stalled(), 600, |second| second % 15 == 0, |second| 9000 + second),
            Some(120)
        );
    }

    #[test]
    fn a_stall_ends_at_once_if_the_link_has_sent_everything() {
        let mut detector = stalled();
        assert!(!detector.tick(0, true, Instant::now()), "the next hop has not responded");

        detector.answered();
        assert!(detector.tick(0, true, Instant::now()));
    }

    #[test]
    fn a_backlog_that_grows_with_each_session_is_a_stall() {
        let stalled_after = |backlogs: &[u64]| {
            let mut detector = StallDetector::default();
            for (now_ms, &late_lines) in (0..).zip(backlogs) {
                detector.tick(late_lines, false, Instant::now());
                detector.session_failed(Steady(now_ms));
            }
            detector.stalled_since()
        };

        assert_eq!(stalled_after(&[10, 20, 30, 40]), Some(Steady(2)));
        assert_eq!(stalled_after(&[40, 30, 20, 10]), None);
        assert_eq!(stalled_after(&[10, 20, 0, 30, 40]), None);
    }
}
