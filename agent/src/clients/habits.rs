//! Detects producers that have stopped sending or whose timestamps are off by hours. No I/O.

use std::time::Duration;

use forwarder::{Reading, Steady, Wall};
use serde::{Deserialize, Serialize};

use super::rhythm::{GAP_MAX, Rhythm};

const MINUTE: Duration = Duration::from_secs(60);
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

/// The sending pattern of one producer.
#[derive(Debug)]
pub(super) struct Habits {
    arrived: Steady,
    /// The number of times it has resumed after a long gap.
    returns: u32,
    sends: Rhythm,
    /// The timestamp skew in seconds (positive if ahead), and when it was observed.
    off: Option<(i64, Rhythm)>,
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
        self.returns += u32::from(now.steady().since(self.sends.last) > GAP_MAX);
        self.sends.beat(now.steady());
        let Some((earliest, latest)) = timestamps else { return };
        let ahead = now.wall.seconds().max(earliest).min(latest).saturating_sub(now.wall.seconds());
        match &mut self.off {
            _ if ahead.unsigned_abs() < OFF_SECONDS_MIN => {}
            Some((known, rhythm)) if known.abs_diff(ahead) <= DRIFT_SECONDS_MAX => rhythm.beat(now.steady()),
            off => *off = Some((ahead, Rhythm::at(now.steady()))),
        }
    }

    pub(super) fn last_sent(&self) -> Steady {
        self.sends.last
    }

    /// Whether this history may still be needed to detect a problem.
    pub(super) fn are_worth_keeping(&self, now: Steady) -> bool {
        now.since(self.sends.last) < if self.sends.lasted() >= GAP_MAX { DAY } else { GAP_MAX }
    }

    /// Returns how long a producer must send to count as regular, given `all` producers and the time the agent
    /// `started`.
    pub(super) fn regular_after<'a>(
        all: impl Iterator<Item = &'a Self>,
        started: Steady,
        now: Steady,
    ) -> Duration {
        let has_arrived = |Self { arrived, sends, .. }: &&Self| {
            *arrived > started + GAP_MAX && now.since(*arrived) < DAY && sends.lasted() >= GAP_MAX
        };
        if all.filter(has_arrived).count() >= ARRIVALS_OF_A_CHANGING_FLEET { DAY } else { REGULAR_AFTER }
    }

    /// If the producer has stopped or is skewed, returns the start of the anomaly and [`OddProducer::ahead_seconds`].
    pub(super) fn oddity(&self, regular_after: Duration, now: Steady) -> Option<(Steady, Option<i64>)> {
        // A single gap may have been a network outage.
        let regular_after = if self.returns > 1 { DAY } else { regular_after };
        if self.sends.lasted() >= regular_after && self.sends.has_stopped(STOPPED_AFTER, now) {
            return Some((self.sends.last, None));
        }
        let (ahead, rhythm) = self.off?;
        (rhythm.lasted() >= MINUTE && !rhythm.has_stopped(MINUTE / 2, now))
            .then_some((rhythm.first, Some(ahead)))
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

    /// A producer that sends at each of `seconds`, with the timestamp computed by `stamp`.
    fn sending(seconds: impl Iterator<Item = i64>, stamp: impl Fn(i64) -> i64) -> Habits {
        let mut habits = None;
        for second in seconds {
            let timestamp = START + stamp(second);
            habits
                .get_or_insert(Habits::new(at(second).steady()))
                .sent(Some((timestamp, timestamp)), at(second));
        }
        habits.unwrap()
    }

    fn oddity(habits: &Habits, second: i64) -> Option<Option<i64>> {
        habits.oddity(REGULAR_AFTER, at(second).steady()).map(|(_, ahead)| ahead)
    }

    #[test]
    fn a_regular_producer_has_stopped_after_five_minutes_or_three_of_its_intervals() {
        for (interval, stopped_after) in [(10, 300), (300, 900)] {
            let habits = sending((0..=3600).step_by(interval), |second| second);
            assert_eq!([-1, 0].map(|late| oddity(&habits, 3600 + stopped_after + late)), [None, Some(None)]);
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
        let arriving = |first| sending((first..first + 3000).step_by(10), |second| second);
        let regular_after = |firsts: [i64; 3]| {
            Habits::regular_after(firsts.map(arriving).iter(), at(0).steady(), at(9000).steady())
        };
        assert_eq!([[0, 60, 5000], [1000, 3000, 5000]].map(regular_after), [REGULAR_AFTER, DAY]);
    }

    #[test]
    fn a_host_counts_as_short_lived_after_two_gaps() {
        let [once, twice] =
            [2, 3].map(|stays| sending((0..stays * 4000).step_by(10).filter(|it| it % 4000 < 3000), |it| it));
        assert_eq!(
            Habits::regular_after([&once; 3].into_iter(), at(0).steady(), at(9000).steady()),
            REGULAR_AFTER
        );
        assert_eq!([&once, &twice].map(|habits| oddity(habits, 20_000)), [Some(None), None]);
    }

    #[test]
    fn only_timestamps_that_stay_hours_off_are_reported_and_only_while_they_are() {
        let check = |stamp: fn(i64) -> i64, expected| {
            assert_eq!(oddity(&sending((0..=600).step_by(10), stamp), 600), expected);
        };
        check(|second| second + 7200, Some(Some(7200)));
        check(|second| second - 3600, Some(Some(-3600)));
        check(|second| second - 900, None);
        check(|_| -40_000, None);
        check(|second| 20 * second - 90_000, None);
        check(|second| if second < 560 { second + 7200 } else { second }, None);
    }
}
