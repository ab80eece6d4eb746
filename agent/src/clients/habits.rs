//! Detects producers that have stopped sending or whose timestamps are off by hours. No I/O.

use std::time::Duration;

use forwarder::{Reading, Steady, Wall};
use serde::{Deserialize, Serialize};

use super::rhythm::{GAP_MAX, Rhythm};

const DAY: Duration = Duration::from_secs(24 * 3600);
/// A producer counts as regular once it has been sending for this long.
const REGULAR_AFTER: Duration = Duration::from_secs(30 * 60);
/// This many new producers within a day indicate short-lived hosts. A producer must then send for a day to count as
/// regular.
const ARRIVALS_OF_A_CHANGING_FLEET: usize = 3;
/// A shorter silence may be a reboot.
const STOPPED_AFTER: Duration = Duration::from_secs(5 * 60);
/// Minimum timestamp skew to report. An incorrect time zone shifts timestamps by an hour, minus the delivery delay.
const OFF_SECONDS_MIN: u64 = 50 * 60;
/// Clock skew stays constant within this tolerance, unlike the offset of a backfill or a fixed timestamp.
const DRIFT_SECONDS_MAX: u64 = 45;
/// Skew is reported once it has lasted this long.
const MIN_SKEW_DURATION: Duration = Duration::from_secs(60);
/// Skew is still reported for at least this long after the last skewed timestamp.
const MIN_SKEW_CLEAR_DELAY: Duration = Duration::from_secs(30);

/// The sending pattern of one producer.
#[derive(Debug)]
pub(super) struct Habits {
    arrived: Steady,
    /// The number of times it has resumed after a long gap.
    returns: u32,
    sends: Rhythm,
    off: Option<TimestampSkew>,
}

/// A constant offset between a producer's timestamps and the agent's clock.
#[derive(Debug, Clone, Copy)]
struct TimestampSkew {
    /// Negative if the timestamps are behind.
    ahead_seconds: i64,
    observations: Rhythm,
}

/// A producer has stopped, or its timestamps are skewed.
pub(super) struct SendAnomaly {
    pub(super) since: Steady,
    /// See [`OddProducer::ahead_seconds`].
    pub(super) ahead_seconds: Option<i64>,
}

/// A producer that has stopped or has skewed timestamps, in `/status.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct OddProducer {
    pub(crate) client: String,
    pub(crate) input: String,
    /// The name of one of its metrics.
    pub(crate) example: String,
    pub(crate) since_ms: Wall,
    /// How far its timestamps are ahead. `None` if it has stopped.
    pub(crate) ahead_seconds: Option<i64>,
}

impl Habits {
    pub(super) fn new(now: Steady) -> Self {
        Self { arrived: now, returns: 0, sends: Rhythm::at(now), off: None }
    }

    /// Records that lines were received. `timestamps` are their minimum and maximum timestamps.
    pub(super) fn sent(&mut self, timestamps: Option<(i64, i64)>, now: Reading) {
        if now.steady().since(self.sends.last) > GAP_MAX {
            self.returns += 1;
        }
        self.sends.beat(now.steady());

        // Measure the skew to the nearest time in the range, so that only lines that are all skewed count.
        let Some((earliest, latest)) = timestamps else { return };
        let now_seconds = now.wall.seconds();
        let nearest = now_seconds.max(earliest).min(latest);
        let ahead_seconds = nearest.saturating_sub(now_seconds);
        if ahead_seconds.unsigned_abs() < OFF_SECONDS_MIN {
            return;
        }

        if let Some(skew) = &mut self.off
            && skew.ahead_seconds.abs_diff(ahead_seconds) <= DRIFT_SECONDS_MAX
        {
            skew.observations.beat(now.steady());
        } else {
            self.off = Some(TimestampSkew { ahead_seconds, observations: Rhythm::at(now.steady()) });
        }
    }

    pub(super) fn last_sent(&self) -> Steady {
        self.sends.last
    }

    /// Whether this history may still be needed to detect a problem.
    pub(super) fn are_worth_keeping(&self, now: Steady) -> bool {
        let retention = if self.sends.lasted() >= GAP_MAX { DAY } else { GAP_MAX };
        now.since(self.sends.last) < retention
    }

    /// Returns how long a producer must send to count as regular, given the `patterns` of all producers.
    pub(super) fn regular_after<'a>(
        patterns: impl Iterator<Item = &'a Self>,
        agent_started_at: Steady,
        now: Steady,
    ) -> Duration {
        let new_hosts = patterns.filter(|pattern| pattern.is_new_host(agent_started_at, now)).count();
        if new_hosts >= ARRIVALS_OF_A_CHANGING_FLEET { DAY } else { REGULAR_AFTER }
    }

    /// Whether the producer has appeared within the last day, and has kept sending for a while.
    fn is_new_host(&self, agent_started_at: Steady, now: Steady) -> bool {
        // Right after startup, every producer looks new.
        let arrived_after_startup = self.arrived > agent_started_at + GAP_MAX;
        arrived_after_startup && now.since(self.arrived) < DAY && self.sends.lasted() >= GAP_MAX
    }

    /// Returns the anomaly if the producer has stopped or its timestamps are skewed.
    pub(super) fn oddity(&self, regular_after: Duration, now: Steady) -> Option<SendAnomaly> {
        // A single gap may have been a network outage.
        let regular_after = if self.returns > 1 { DAY } else { regular_after };
        let is_regular = self.sends.lasted() >= regular_after;
        if is_regular && self.sends.has_stopped(STOPPED_AFTER, now) {
            return Some(SendAnomaly { since: self.sends.last, ahead_seconds: None });
        }

        let TimestampSkew { ahead_seconds, observations } = self.off?;
        if observations.lasted() < MIN_SKEW_DURATION || observations.has_stopped(MIN_SKEW_CLEAR_DELAY, now) {
            return None;
        }
        Some(SendAnomaly { since: observations.first, ahead_seconds: Some(ahead_seconds) })
    }
}

#[cfg(test)]
mod tests {
    use forwarder::Offset;

    use super::*;

    const START: i64 = 1_800_000_000;

    fn at(second: i64) -> Reading {
        Reading { wall: Wall((START + second) * 1000), stepped: Offset(0) }
    }

    /// A producer that sends at each of `seconds`, with the timestamp computed by `timestamp_at`.
    fn sending(seconds: impl Iterator<Item = i64>, timestamp_at: impl Fn(i64) -> i64) -> Habits {
        let mut pattern = None;
        for second in seconds {
            let timestamp = START + timestamp_at(second);
            pattern
                .get_or_insert(Habits::new(at(second).steady()))
                .sent(Some((timestamp, timestamp)), at(second));
        }
        pattern.unwrap()
    }

    fn oddity(pattern: &Habits, second: i64) -> Option<Option<i64>> {
        pattern.oddity(REGULAR_AFTER, at(second).steady()).map(|anomaly| anomaly.ahead_seconds)
    }

    #[test]
    fn a_regular_producer_has_stopped_after_five_minutes_or_three_of_its_intervals() {
        for (interval, stopped_after) in [(10, 300), (300, 900)] {
            let pattern = sending((0..=3600).step_by(interval), |second| second);

            assert_eq!(oddity(&pattern, 3600 + stopped_after - 1), None);
            assert_eq!(oddity(&pattern, 3600 + stopped_after), Some(None));
        }
    }

    #[test]
    fn a_manual_test_a_short_life_and_an_hourly_job_are_not_reported_as_stopped() {
        for (end, interval) in [(60, 1), (1500, 10), (86_400, 3600)] {
            assert_eq!(oddity(&sending((0..=end).step_by(interval), |second| second), end + 20_000), None);
        }
    }

    #[test]
    fn among_short_lived_hosts_a_producer_is_regular_after_a_day() {
        let host_starting_at = |start| sending((start..start + 3000).step_by(10), |second| second);
        let regular_after = |start_times: [i64; 3]| {
            Habits::regular_after(start_times.map(host_starting_at).iter(), at(0).steady(), at(9000).steady())
        };

        assert_eq!(regular_after([0, 60, 5000]), REGULAR_AFTER);
        assert_eq!(regular_after([1000, 3000, 5000]), DAY);
    }

    #[test]
    fn a_host_counts_as_short_lived_after_two_gaps() {
        let with_active_periods = |periods: i64| {
            let seconds = (0..periods * 4000).step_by(10).filter(|second| second % 4000 < 3000);
            sending(seconds, |second| second)
        };
        let one_gap = with_active_periods(2);
        let two_gaps = with_active_periods(3);

        let regular_after =
            Habits::regular_after([&one_gap; 3].into_iter(), at(0).steady(), at(9000).steady());
        assert_eq!(regular_after, REGULAR_AFTER);
        assert_eq!(oddity(&one_gap, 20_000), Some(None));
        assert_eq!(oddity(&two_gaps, 20_000), None);
    }

    #[test]
    fn only_timestamps_that_stay_hours_off_are_reported_and_only_while_they_are() {
        let check = |timestamp_at: fn(i64) -> i64, expected| {
            assert_eq!(oddity(&sending((0..=600).step_by(10), timestamp_at), 600), expected);
        };

        check(|second| second + 7200, Some(Some(7200)));
        check(|second| second - 3600, Some(Some(-3600)));
        check(|second| second - 900, None);
        check(|_| -40_000, None);
        check(|second| 20 * second - 90_000, None);
        check(|second| if second < 560 { second + 7200 } else { second }, None);
    }
}
