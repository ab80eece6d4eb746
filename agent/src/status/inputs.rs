//! Tracks when each input last received metrics, and detects inputs that have gone quiet. No I/O: the caller passes in
//! the counters about once per second.

use std::time::Duration;

use forwarder::{Reading, Steady, Wall};
use line::Input;
use serde::{Deserialize, Serialize};

/// An input without metrics for this long is quiet.
const QUIET_AFTER: Duration = Duration::from_secs(10 * 60);
/// After this time, the silence is assumed to be intentional.
const QUIET_UNTIL: Duration = Duration::from_secs(24 * 3600);
/// An input only counts as quiet if it was active in at least this many minutes of the hour before the silence.
/// Otherwise it may serve an hourly job.
const BUSY_MINUTES_MIN: u32 = 5;

/// The inputs of a node, in the order of [`Input::ALL`].
#[derive(Debug, Default)]
pub(crate) struct Inputs([Activity; Input::ALL.len()]);

#[derive(Debug, Default)]
struct Activity {
    metrics: u64,
    last: Option<Steady>,
    /// A bitmap of the minutes in which metrics arrived. The lowest bit is the minute of `last`.
    minutes: u64,
}

/// An input in `/status.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct InputShown {
    /// The input name, as in metric labels.
    pub(crate) name: String,
    /// When the input last received metrics.
    pub(crate) last_ms: Wall,
    /// Whether the input received metrics steadily, and then none for ten minutes.
    pub(crate) is_quiet: bool,
}

impl Inputs {
    /// Records the counters of all inputs at `now`.
    pub(crate) fn take(&mut self, counters: [u64; Input::ALL.len()], now: Steady) {
        for (activity, counter) in self.0.iter_mut().zip(counters) {
            // A reload resets the counters, so only an increase shows activity.
            if counter > activity.metrics {
                activity.note(now);
            }
            activity.metrics = counter;
        }
    }

    /// Each input that has received metrics, with the time of the last.
    pub(crate) fn last_metrics(&self) -> impl Iterator<Item = (Input, Steady)> {
        Input::ALL.into_iter().zip(&self.0).filter_map(|(input, activity)| Some((input, activity.last?)))
    }

    /// The inputs that have received metrics since startup.
    pub(crate) fn shown(&self, now: Reading) -> Vec<InputShown> {
        let mut views = Vec::new();
        for (input, activity) in Input::ALL.iter().zip(&self.0) {
            let Some(last_received_at) = activity.last else { continue };

            let silence = now.steady().since(last_received_at);
            let was_busy = activity.minutes.count_ones() >= BUSY_MINUTES_MIN;
            views.push(InputShown {
                name: input.as_str().to_owned(),
                last_ms: now.to_wall(last_received_at),
                is_quiet: was_busy && (QUIET_AFTER..QUIET_UNTIL).contains(&silence),
            });
        }
        views
    }
}

impl Activity {
    fn note(&mut self, now: Steady) {
        if let Some(last_received_at) = self.last {
            let elapsed_minutes = u32::try_from(now.minute() - last_received_at.minute()).unwrap_or(0);
            self.minutes = self.minutes.checked_shl(elapsed_minutes).unwrap_or(0);
        }

        self.minutes |= 1;
        self.last = Some(now);
    }
}

#[cfg(test)]
mod tests {
    use forwarder::Offset;

    use super::*;

    const MINUTE_MS: i64 = 60_000;

    /// Whether an input that received metrics in `minutes` is quiet at `now_minute`.
    fn is_quiet(minutes: impl Iterator<Item = i64>, now_minute: i64) -> bool {
        let mut inputs = Inputs::default();
        for (metrics, minute) in (1..).zip(minutes) {
            let mut counters = [0; Input::ALL.len()];
            counters[Input::Graphite as usize] = metrics;
            inputs.take(counters, Steady(minute * MINUTE_MS));
        }

        let views = inputs.shown(Reading { wall: Wall(now_minute * MINUTE_MS), stepped: Offset(0) });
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
