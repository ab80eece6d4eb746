//! Rate-limits log messages for repeated failures, so that a link that is down for a week does not fill the disk. Pure:
//! the caller passes in the time.
//!
//! The first failure is logged, as is each new kind of failure (up to a limit). After that, one failure per minute
//! is logged. Recovery is logged too, but it ends the outage only if it lasts a minute. A flapping link therefore
//! counts as one outage, and is logged once per minute.

use std::time::Duration;

use tokio::time::Instant;

/// The minimum interval between repeated log messages. A failure this soon after a recovery continues the same outage.
const MIN_LOG_INTERVAL: Duration = Duration::from_secs(60);
/// The maximum number of failure kinds that are logged immediately per outage. Without a limit, an error message
/// containing a counter or a port would always count as new.
const MAX_FAILURE_KINDS: usize = 8;

/// Rate-limits the failure and recovery messages of one component.
#[derive(Debug, Default)]
pub struct LogThrottle {
    outage_started_at: Option<Instant>,
    recovered_at: Option<Instant>,
    attempts: u64,
    failure_kinds: Vec<String>,
    failure_logged_at: Option<Instant>,
    recovery_logged_at: Option<Instant>,
}

/// Outage statistics for a log message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OutageLogSummary {
    /// Time since the first failure.
    pub duration: Duration,
    /// Number of failures.
    pub attempts: u64,
}

impl LogThrottle {
    /// Records a failure. Returns `Some` if it should be logged.
    pub fn record_failure(&mut self, now: Instant, kind: &str) -> Option<OutageLogSummary> {
        let is_new_outage = self
            .recovered_at
            .is_some_and(|recovered_at| now >= recovered_at + MIN_LOG_INTERVAL);
        if is_new_outage {
            *self = Self::default();
        }

        self.recovered_at = None;
        self.attempts += 1;
        let started_at = *self.outage_started_at.get_or_insert(now);

        let is_new_kind = self.failure_kinds.len() < MAX_FAILURE_KINDS
            && !self.failure_kinds.iter().any(|known_kind| known_kind == kind);
        if is_new_kind {
            self.failure_kinds.push(kind.to_owned());
        }

        if !is_new_kind && !is_log_due(self.failure_logged_at, now) {
            return None;
        }
        self.failure_logged_at = Some(now);
        Some(self.summary(started_at, now))
    }

    /// Records a success. Returns `Some` if the recovery should be logged.
    pub fn record_recovery(&mut self, now: Instant) -> Option<OutageLogSummary> {
        let started_at = self.outage_started_at?;
        if self.recovered_at.is_some() {
            return None;
        }
        self.recovered_at = Some(now);

        if !is_log_due(self.recovery_logged_at, now) {
            return None;
        }
        self.recovery_logged_at = Some(now);
        Some(self.summary(started_at, now))
    }

    fn summary(&self, started_at: Instant, now: Instant) -> OutageLogSummary {
        OutageLogSummary {
            duration: now.duration_since(started_at),
            attempts: self.attempts,
        }
    }
}

fn is_log_due(logged_at: Option<Instant>, now: Instant) -> bool {
    logged_at.is_none_or(|logged_at| now >= logged_at + MIN_LOG_INTERVAL)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(count: u64) -> Duration {
        Duration::from_secs(count)
    }

    fn summary(duration: u64, attempts: u64) -> Option<OutageLogSummary> {
        let duration = seconds(duration);
        Some(OutageLogSummary { duration, attempts })
    }

    #[test]
    fn the_first_failure_is_logged_and_then_one_per_minute() {
        let mut throttle = LogThrottle::default();
        let start = Instant::now();

        let lines: Vec<_> = (0..=180)
            .filter_map(|second| throttle.record_failure(start + seconds(second), "connection refused"))
            .collect();

        let expected = [(0, 1), (60, 61), (120, 121), (180, 181)];
        assert_eq!(lines, expected.map(|(second, count)| summary(second, count).expect("some")));
        assert_eq!(throttle.record_recovery(start + seconds(181)), summary(181, 181));
        assert_eq!(throttle.record_recovery(start + seconds(182)), None);
    }

    #[test]
    fn only_a_new_kind_of_failure_is_logged_at_once() {
        let mut throttle = LogThrottle::default();
        let now = Instant::now();

        assert!(throttle.record_failure(now, "connection refused").is_some());
        assert!(throttle.record_failure(now, "login refused").is_some());
        assert!(throttle.record_failure(now, "connection refused").is_none());
        assert!(throttle.record_failure(now, "login refused").is_none());
    }

    #[test]
    fn ever_changing_error_texts_are_not_all_logged() {
        let mut throttle = LogThrottle::default();
        let start = Instant::now();

        let lines = (0..10_000_u32)
            .filter_map(|attempt| {
                let kind = format!("lost after {attempt} bytes");
                throttle.record_failure(start + Duration::from_millis(30) * attempt, &kind)
            })
            .count();

        assert_eq!(lines, MAX_FAILURE_KINDS + 4);
    }

    #[test]
    fn a_flapping_link_logs_two_lines_per_minute() {
        let mut throttle = LogThrottle::default();
        let start = Instant::now();
        let mut logged_failures = 0;
        let mut logged_recoveries = 0;

        for step in 0..(4 * 300) {
            let now = start + Duration::from_millis(250) * step;
            if throttle.record_failure(now, "closed").is_some() {
                logged_failures += 1;
            }
            if throttle.record_recovery(now).is_some() {
                logged_recoveries += 1;
            }
        }

        assert_eq!(logged_failures, 5);
        assert_eq!(logged_recoveries, 5);
    }

    #[test]
    fn a_failure_long_after_the_recovery_is_a_new_outage() {
        let mut throttle = LogThrottle::default();
        let start = Instant::now();

        assert_eq!(throttle.record_failure(start, "closed"), summary(0, 1));
        assert_eq!(throttle.record_recovery(start + seconds(10)), summary(10, 1));
        assert_eq!(throttle.record_failure(start + seconds(69), "closed"), summary(69, 2));
        assert_eq!(throttle.record_recovery(start + seconds(70)), summary(70, 2));
        assert_eq!(throttle.record_failure(start + seconds(130), "closed"), summary(0, 1));
    }

    #[test]
    fn without_a_failure_there_is_no_recovery() {
        assert_eq!(LogThrottle::default().record_recovery(Instant::now()), None);
    }
}
