//! Detects producers that have stopped sending or whose timestamps are off by hours. No I/O.

use std::time::Duration;

use forwarder::{ClockReading, SteadyTime, WallTime};
use serde::{Deserialize, Serialize};

use super::recurring_event::{MAX_EVENT_GAP, RecurringEvent};

const DAY: Duration = Duration::from_secs(24 * 3600);
/// A producer counts as regular once it has been sending for this long.
const MIN_REGULAR_DURATION: Duration = Duration::from_secs(30 * 60);
/// This many new producers within a day indicate short-lived hosts. A producer must then send for a day to count as
/// regular.
const MIN_NEW_HOSTS_FOR_CHURN: usize = 3;
/// A shorter silence may be a reboot.
const MIN_SILENCE_TO_REPORT: Duration = Duration::from_secs(5 * 60);
/// Minimum timestamp skew to report. An incorrect time zone shifts timestamps by an hour, minus the delivery delay.
const MIN_SKEW_SECONDS: u64 = 50 * 60;
/// Clock skew stays constant within this tolerance, unlike the offset of a backfill or a fixed timestamp.
const MAX_SKEW_DRIFT_SECONDS: u64 = 45;
/// Skew is reported once it has lasted this long.
const MIN_SKEW_DURATION: Duration = Duration::from_secs(60);
/// Skew is still reported for at least this long after the last skewed timestamp.
const MIN_SKEW_CLEAR_DELAY: Duration = Duration::from_secs(30);

/// The sending pattern of one producer.
#[derive(Debug)]
pub(super) struct SendPattern {
    first_seen_at: SteadyTime,
    /// The number of times it has resumed after a long gap.
    resume_count: u32,
    sends: RecurringEvent,
    skew: Option<TimestampSkew>,
}

/// A constant offset between a producer's timestamps and the agent's clock.
#[derive(Debug, Clone, Copy)]
struct TimestampSkew {
    /// Negative if the timestamps are behind.
    ahead_seconds: i64,
    observations: RecurringEvent,
}

/// A producer has stopped, or its timestamps are skewed.
pub(super) struct SendAnomaly {
    pub(super) since: SteadyTime,
    /// See [`AnomalousProducer::ahead_seconds`].
    pub(super) ahead_seconds: Option<i64>,
}

/// A producer that has stopped or has skewed timestamps, in `/status.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct AnomalousProducer {
    pub(crate) client: String,
    pub(crate) input: String,
    /// The name of one of its metrics.
    pub(crate) example: String,
    pub(crate) since_ms: WallTime,
    /// How far its timestamps are ahead. `None` if it has stopped.
    pub(crate) ahead_seconds: Option<i64>,
}

impl SendPattern {
    pub(super) fn new(now: SteadyTime) -> Self {
        Self {
            first_seen_at: now,
            resume_count: 0,
            sends: RecurringEvent::new(now),
            skew: None,
        }
    }

    /// Records that lines were received. `timestamps` are their minimum and maximum timestamps.
    pub(super) fn record_send(&mut self, timestamps: Option<(i64, i64)>, now: ClockReading) {
        if now.steady().since(self.sends.last_at) > MAX_EVENT_GAP {
            self.resume_count += 1;
        }
        self.sends.record_occurrence(now.steady());

        // Measure the skew to the nearest time in the range, so that only lines that are all skewed count.
        let Some((earliest, latest)) = timestamps else { return };
        let now_seconds = now.wall.seconds();
        let nearest = now_seconds.max(earliest).min(latest);
        let ahead_seconds = nearest.saturating_sub(now_seconds);
        if ahead_seconds.unsigned_abs() < MIN_SKEW_SECONDS {
            return;
        }

        if let Some(skew) = &mut self.skew
            && skew.ahead_seconds.abs_diff(ahead_seconds) <= MAX_SKEW_DRIFT_SECONDS
        {
            skew.observations.record_occurrence(now.steady());
        } else {
            self.skew = Some(TimestampSkew {
                ahead_seconds,
                observations: RecurringEvent::new(now.steady()),
            });
        }
    }

    pub(super) fn last_sent_at(&self) -> SteadyTime {
        self.sends.last_at
    }

    /// Whether this history may still be needed to detect a problem.
    pub(super) fn is_worth_keeping(&self, now: SteadyTime) -> bool {
        let retention = if self.sends.duration() >= MAX_EVENT_GAP {
            DAY
        } else {
            MAX_EVENT_GAP
        };
        now.since(self.sends.last_at) < retention
    }

    /// Returns how long a producer must send to count as regular, given the `patterns` of all producers.
    pub(super) fn min_duration_to_be_regular<'a>(
        patterns: impl Iterator<Item = &'a Self>,
        agent_started_at: SteadyTime,
        now: SteadyTime,
    ) -> Duration {
        let new_hosts = patterns
            .filter(|pattern| pattern.is_new_host(agent_started_at, now))
            .count();
        if new_hosts >= MIN_NEW_HOSTS_FOR_CHURN {
            DAY
        } else {
            MIN_REGULAR_DURATION
        }
    }

    /// Whether the producer has appeared within the last day, and has kept sending for a while.
    fn is_new_host(&self, agent_started_at: SteadyTime, now: SteadyTime) -> bool {
        // Right after startup, every producer looks new.
        let arrived_after_startup = self.first_seen_at > agent_started_at + MAX_EVENT_GAP;
        arrived_after_startup && now.since(self.first_seen_at) < DAY && self.sends.duration() >= MAX_EVENT_GAP
    }

    /// Returns the anomaly if the producer has stopped or its timestamps are skewed.
    pub(super) fn detect_anomaly(&self, regular_after: Duration, now: SteadyTime) -> Option<SendAnomaly> {
        // A single gap may have been a network outage.
        let regular_after = if self.resume_count > 1 { DAY } else { regular_after };
        let is_regular = self.sends.duration() >= regular_after;
        if is_regular && self.sends.has_stopped(MIN_SILENCE_TO_REPORT, now) {
            return Some(SendAnomaly { since: self.sends.last_at, ahead_seconds: None });
        }

        let TimestampSkew { ahead_seconds, observations } = self.skew?;
        if observations.duration() < MIN_SKEW_DURATION || observations.has_stopped(MIN_SKEW_CLEAR_DELAY, now)
        {
            return None;
        }
        Some(SendAnomaly {
            since: observations.first_at,
            ahead_seconds: Some(ahead_seconds),
        })
    }
}

#[cfg(test)]
mod tests {
    use forwarder::ClockOffset;

    use super::*;

    const START: i64 = 1_800_000_000;

    fn reading_at(second: i64) -> ClockReading {
        ClockReading {
            wall: WallTime((START + second) * 1000),
            wall_offset: ClockOffset(0),
        }
    }

    /// A producer that sends at each of `seconds`, with the timestamp computed by `timestamp_at`.
    fn pattern_from_sends(
        seconds: impl Iterator<Item = i64>,
        timestamp_at: impl Fn(i64) -> i64,
    ) -> SendPattern {
        let mut pattern = None;
        for second in seconds {
            let timestamp = START + timestamp_at(second);
            pattern
                .get_or_insert(SendPattern::new(reading_at(second).steady()))
                .record_send(Some((timestamp, timestamp)), reading_at(second));
        }
        pattern.unwrap()
    }

    fn anomaly_at(pattern: &SendPattern, second: i64) -> Option<Option<i64>> {
        pattern
            .detect_anomaly(MIN_REGULAR_DURATION, reading_at(second).steady())
            .map(|anomaly| anomaly.ahead_seconds)
    }

    #[test]
    fn a_regular_producer_has_stopped_after_five_minutes_or_three_of_its_intervals() {
        for (interval, stopped_after) in [(10, 300), (300, 900)] {
            let pattern = pattern_from_sends((0..=3600).step_by(interval), |second| second);

            assert_eq!(anomaly_at(&pattern, 3600 + stopped_after - 1), None);
            assert_eq!(anomaly_at(&pattern, 3600 + stopped_after), Some(None));
        }
    }

    #[test]
    fn a_manual_test_a_short_life_and_an_hourly_job_are_not_reported_as_stopped() {
        for (end, interval) in [(60, 1), (1500, 10), (86_400, 3600)] {
            assert_eq!(
                anomaly_at(&pattern_from_sends((0..=end).step_by(interval), |second| second), end + 20_000),
                None
            );
        }
    }

    #[test]
    fn among_short_lived_hosts_a_producer_is_regular_after_a_day() {
        let host_starting_at = |start| pattern_from_sends((start..start + 3000).step_by(10), |second| second);
        let regular_after = |start_times: [i64; 3]| {
            SendPattern::min_duration_to_be_regular(
                start_times.map(host_starting_at).iter(),
                reading_at(0).steady(),
                reading_at(9000).steady(),
            )
        };

        assert_eq!(regular_after([0, 60, 5000]), MIN_REGULAR_DURATION);
        assert_eq!(regular_after([1000, 3000, 5000]), DAY);
    }

    #[test]
    fn a_host_counts_as_short_lived_after_two_gaps() {
        let with_active_periods = |periods: i64| {
            let seconds = (0..periods * 4000).step_by(10).filter(|second| second % 4000 < 3000);
            pattern_from_sends(seconds, |second| second)
        };
        let one_gap = with_active_periods(2);
        let two_gaps = with_active_periods(3);

        let regular_after = SendPattern::min_duration_to_be_regular(
            [&one_gap; 3].into_iter(),
            reading_at(0).steady(),
            reading_at(9000).steady(),
        );
        assert_eq!(regular_after, MIN_REGULAR_DURATION);
        assert_eq!(anomaly_at(&one_gap, 20_000), Some(None));
        assert_eq!(anomaly_at(&two_gaps, 20_000), None);
    }

    #[test]
    fn only_timestamps_that_stay_hours_off_are_reported_and_only_while_they_are() {
        let check = |timestamp_at: fn(i64) -> i64, expected| {
            assert_eq!(anomaly_at(&pattern_from_sends((0..=600).step_by(10), timestamp_at), 600), expected);
        };

        check(|second| second + 7200, Some(Some(7200)));
        check(|second| second - 3600, Some(Some(-3600)));
        check(|second| second - 900, None);
        check(|_| -40_000, None);
        check(|second| 20 * second - 90_000, None);
        check(|second| if second < 560 { second + 7200 } else { second }, None);
    }
}
