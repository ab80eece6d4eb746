//! Detects producers that have stopped sending or whose timestamps are off by hours. No I/O.
//!
//! Only a *regular* producer can count as stopped, so that a manual test or an hourly job is not reported when it ends.
//! A producer becomes regular by sending for half an hour without a gap longer than `MAX_EVENT_GAP`. With *churn*, it
//! takes a day instead. Churn means that several new hosts have appeared recently, or that this producer has itself
//! disappeared and returned more than once.

use std::time::Duration;

use forwarder::{ClockReading, SteadyTime, WallTime};
use serde::{Deserialize, Serialize};

use super::recurring_event::{MAX_EVENT_GAP, RecurrenceTracker};

const DAY: Duration = Duration::from_secs(24 * 3600);
/// A producer counts as regular once it has been sending for this long.
const MIN_REGULAR_DURATION: Duration = Duration::from_secs(30 * 60);
/// Replaces [`MIN_REGULAR_DURATION`] where hosts come and go.
const MIN_REGULAR_DURATION_WITH_CHURN: Duration = DAY;
/// This many new hosts indicate churn.
const MIN_NEW_HOSTS_FOR_CHURN: usize = 3;
/// A host counts as new for this long after it was first seen.
const MAX_NEW_HOST_AGE: Duration = DAY;
/// Right after the agent starts, every producer looks new. Those first seen within this period do not count as new.
const STARTUP_DISCOVERY_PERIOD: Duration = MAX_EVENT_GAP;

/// A producer that has sent for this long is established, as opposed to a one-off job.
const MIN_ESTABLISHED_DURATION: Duration = MAX_EVENT_GAP;
/// How long an established producer is remembered after its last send.
const ESTABLISHED_RETENTION: Duration = DAY;
/// Any other producer is remembered only while another send could still continue its sequence.
const ONE_OFF_RETENTION: Duration = MAX_EVENT_GAP;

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
pub(super) struct ProducerSendPattern {
    first_seen_at: SteadyTime,
    /// The number of times it has resumed after a long gap.
    resume_count: u32,
    sends: RecurrenceTracker,
    skew: Option<TimestampSkew>,
}

/// A constant offset between a producer's timestamps and the agent's clock.
#[derive(Debug, Clone, Copy)]
struct TimestampSkew {
    /// Negative if the timestamps are behind.
    ahead_seconds: i64,
    observations: RecurrenceTracker,
}

/// A producer has stopped, or its timestamps are skewed.
pub(super) struct ProducerAnomaly {
    pub(super) since: SteadyTime,
    pub(super) kind: ProducerAnomalyKind,
}

/// The kind of anomaly that a producer shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ProducerAnomalyKind {
    Stopped,
    /// `ahead_seconds` is negative if the timestamps are behind.
    Skewed {
        ahead_seconds: i64,
    },
}

/// A producer that has stopped or has skewed timestamps, in `/status.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AnomalousProducer {
    /// The producer's address or login.
    pub client: String,
    /// The input that it sends to.
    pub input: String,
    /// The name of one of its metrics.
    pub example: String,
    /// When the anomaly began.
    pub since_ms: WallTime,
    /// How far its timestamps are ahead; negative if they are behind. `None` if it [has stopped](Self::has_stopped).
    pub ahead_seconds: Option<i64>,
}

impl AnomalousProducer {
    /// Whether it has stopped sending. Otherwise its timestamps are skewed.
    pub fn has_stopped(&self) -> bool {
        self.ahead_seconds.is_none()
    }
}

impl ProducerSendPattern {
    pub(super) fn new(now: SteadyTime) -> Self {
        Self {
            first_seen_at: now,
            resume_count: 0,
            sends: RecurrenceTracker::new(now),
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
                observations: RecurrenceTracker::new(now.steady()),
            });
        }
    }

    pub(super) fn last_sent_at(&self) -> SteadyTime {
        self.sends.last_at
    }

    fn is_established(&self) -> bool {
        self.sends.duration() >= MIN_ESTABLISHED_DURATION
    }

    /// Whether this history may still be needed to detect a problem.
    pub(super) fn is_worth_keeping(&self, now: SteadyTime) -> bool {
        let retention = if self.is_established() {
            ESTABLISHED_RETENTION
        } else {
            ONE_OFF_RETENTION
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
            MIN_REGULAR_DURATION_WITH_CHURN
        } else {
            MIN_REGULAR_DURATION
        }
    }

    /// Whether the producer has appeared within the last day, and has kept sending for a while.
    fn is_new_host(&self, agent_started_at: SteadyTime, now: SteadyTime) -> bool {
        let arrived_after_startup = self.first_seen_at > agent_started_at + STARTUP_DISCOVERY_PERIOD;
        arrived_after_startup && now.since(self.first_seen_at) < MAX_NEW_HOST_AGE && self.is_established()
    }

    /// Returns the anomaly if the producer has stopped or its timestamps are skewed.
    pub(super) fn detect_anomaly(&self, regular_after: Duration, now: SteadyTime) -> Option<ProducerAnomaly> {
        // A single gap may have been a network outage.
        let regular_after = if self.resume_count > 1 {
            MIN_REGULAR_DURATION_WITH_CHURN
        } else {
            regular_after
        };
        let is_regular = self.sends.duration() >= regular_after;
        if is_regular && self.sends.has_stopped(MIN_SILENCE_TO_REPORT, now) {
            return Some(ProducerAnomaly {
                since: self.sends.last_at,
                kind: ProducerAnomalyKind::Stopped,
            });
        }

        let TimestampSkew { ahead_seconds, observations } = self.skew?;
        if observations.duration() < MIN_SKEW_DURATION || observations.has_stopped(MIN_SKEW_CLEAR_DELAY, now)
        {
            return None;
        }
        Some(ProducerAnomaly {
            since: observations.first_at,
            kind: ProducerAnomalyKind::Skewed { ahead_seconds },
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
    ) -> ProducerSendPattern {
        let mut pattern = None;
        for second in seconds {
            let timestamp = START + timestamp_at(second);
            pattern
                .get_or_insert(ProducerSendPattern::new(reading_at(second).steady()))
                .record_send(Some((timestamp, timestamp)), reading_at(second));
        }
        pattern.unwrap()
    }

    fn anomaly_at(pattern: &ProducerSendPattern, second: i64) -> Option<ProducerAnomalyKind> {
        pattern
            .detect_anomaly(MIN_REGULAR_DURATION, reading_at(second).steady())
            .map(|anomaly| anomaly.kind)
    }

    #[test]
    fn a_regular_producer_has_stopped_after_five_minutes_or_three_of_its_intervals() {
        for (interval, stopped_after) in [(10, 300), (300, 900)] {
            let pattern = pattern_from_sends((0..=3600).step_by(interval), |second| second);

            assert_eq!(anomaly_at(&pattern, 3600 + stopped_after - 1), None);
            assert_eq!(anomaly_at(&pattern, 3600 + stopped_after), Some(ProducerAnomalyKind::Stopped));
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
            ProducerSendPattern::min_duration_to_be_regular(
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

        let regular_after = ProducerSendPattern::min_duration_to_be_regular(
            [&one_gap; 3].into_iter(),
            reading_at(0).steady(),
            reading_at(9000).steady(),
        );
        assert_eq!(regular_after, MIN_REGULAR_DURATION);
        assert_eq!(anomaly_at(&one_gap, 20_000), Some(ProducerAnomalyKind::Stopped));
        assert_eq!(anomaly_at(&two_gaps, 20_000), None);
    }

    #[test]
    fn only_timestamps_that_stay_hours_off_are_reported_and_only_while_they_are() {
        let check = |timestamp_at: fn(i64) -> i64, expected| {
            assert_eq!(anomaly_at(&pattern_from_sends((0..=600).step_by(10), timestamp_at), 600), expected);
        };

        check(|second| second + 7200, Some(ProducerAnomalyKind::Skewed { ahead_seconds: 7200 }));
        check(|second| second - 3600, Some(ProducerAnomalyKind::Skewed { ahead_seconds: -3600 }));
        check(|second| second - 900, None);
        check(|_| -40_000, None);
        check(|second| 20 * second - 90_000, None);
        check(|second| if second < 560 { second + 7200 } else { second }, None);
    }
}
