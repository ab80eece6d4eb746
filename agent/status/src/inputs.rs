//! Tracks when each input last received metrics, and detects inputs that have gone quiet. No I/O: the caller passes in
//! the counters about once per second.

use std::time::Duration;

use forwarder::{ClockReading, SteadyTime, WallTime};
use line::InputKind;
use serde::{Deserialize, Serialize};

/// An input without metrics for this long is quiet.
const MIN_QUIET_DURATION: Duration = Duration::from_secs(10 * 60);
/// After this time, the silence is assumed to be intentional.
const MAX_QUIET_DURATION: Duration = Duration::from_secs(24 * 3600);
/// An input only counts as quiet if it was active in at least this many minutes of the hour before the silence.
/// Otherwise it may serve an hourly job.
const MIN_BUSY_MINUTES: u32 = 5;

/// The inputs of a node, in the order of [`InputKind::ALL`].
#[derive(Debug, Default)]
pub(crate) struct InputActivityTracker([InputActivity; InputKind::ALL.len()]);

#[derive(Debug, Default)]
struct InputActivity {
    accepted_metrics: u64,
    last_received_at: Option<SteadyTime>,
    /// A bitmap of the minutes in which metrics arrived. The lowest bit is the minute of `last_received_at`.
    active_minutes: u64,
}

/// An input in `/status.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InputActivityView {
    /// The input name, as in metric labels.
    pub name: String,
    /// When the input last received metrics.
    pub last_ms: WallTime,
    /// Whether the input received metrics steadily, and then none for ten minutes.
    pub is_quiet: bool,
}

impl InputActivityTracker {
    /// Records the counters of all inputs at `now`.
    pub(crate) fn record_counters(&mut self, counters: [u64; InputKind::ALL.len()], now: SteadyTime) {
        for (activity, counter) in self.0.iter_mut().zip(counters) {
            // A reload resets the counters, so only an increase shows activity.
            if counter > activity.accepted_metrics {
                activity.record_arrival(now);
            }
            activity.accepted_metrics = counter;
        }
    }

    /// Each input that has received metrics, with the time of the last.
    pub(crate) fn last_arrival_times(&self) -> impl Iterator<Item = (InputKind, SteadyTime)> {
        InputKind::ALL
            .into_iter()
            .zip(&self.0)
            .filter_map(|(input, activity)| Some((input, activity.last_received_at?)))
    }

    /// The inputs that have received metrics since startup.
    pub(crate) fn views(&self, now: ClockReading) -> Vec<InputActivityView> {
        let mut views = Vec::new();
        for (input, activity) in InputKind::ALL.iter().zip(&self.0) {
            let Some(last_received_at) = activity.last_received_at else {
                continue;
            };

            let silence = now.steady().since(last_received_at);
            let was_busy = activity.active_minutes.count_ones() >= MIN_BUSY_MINUTES;
            // Results stop only because another input has.
            let is_derived = *input == InputKind::Aggregate;
            views.push(InputActivityView {
                name: input.as_str().to_owned(),
                last_ms: now.to_wall(last_received_at),
                is_quiet: was_busy
                    && !is_derived
                    && (MIN_QUIET_DURATION..MAX_QUIET_DURATION).contains(&silence),
            });
        }
        views
    }
}

impl InputActivity {
    fn record_arrival(&mut self, now: SteadyTime) {
        if let Some(last_received_at) = self.last_received_at {
            let elapsed_minutes = u32::try_from(now.minute() - last_received_at.minute()).unwrap_or(0);
            self.active_minutes = self.active_minutes.checked_shl(elapsed_minutes).unwrap_or(0);
        }

        self.active_minutes |= 1;
        self.last_received_at = Some(now);
    }
}

#[cfg(test)]
mod tests {
    use forwarder::ClockOffset;

    use super::*;

    const MINUTE_MS: i64 = 60_000;

    /// Whether an input that received metrics in `minutes` is quiet at `now_minute`.
    fn is_quiet(minutes: impl Iterator<Item = i64>, now_minute: i64) -> bool {
        let mut inputs = InputActivityTracker::default();
        for (metrics, minute) in (1..).zip(minutes) {
            let mut counters = [0; InputKind::ALL.len()];
            counters[InputKind::Graphite as usize] = metrics;
            inputs.record_counters(counters, SteadyTime(minute * MINUTE_MS));
        }

        let views = inputs.views(ClockReading {
            wall: WallTime(now_minute * MINUTE_MS),
            wall_offset: ClockOffset(0),
        });
        assert_eq!((views.len(), &*views[0].name), (1, "graphite"));
        views[0].is_quiet
    }

    #[test]
    fn an_input_is_quiet_after_ten_minutes_without_metrics() {
        assert!(!is_quiet(0..60, 68));
        assert!(is_quiet(0..60, 69));
        assert!(is_quiet(0..60, 600));
        assert!(!is_quiet(0..60, 59 + 24 * 60), "after a day the silence is intended");
    }

    #[test]
    fn an_hourly_job_does_not_make_its_input_quiet() {
        assert!(!is_quiet((0..24).map(|hour| hour * 60), 24 * 60 - 5));
    }
}
