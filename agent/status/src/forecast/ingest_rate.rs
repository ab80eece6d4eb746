//! Measures how fast a counter grows: on average over the last day, and in each of the last few minutes.

use std::collections::VecDeque;

/// Decay per day of the exponential moving average.
const DECAY_PER_DAY: f64 = 0.37;
const SECONDS_PER_MINUTE: f64 = 60.0;
const SECONDS_PER_DAY: f64 = 86_400.0;
/// This many minutes cover the longest common sending interval.
const RECENT_MINUTES: usize = 6;

/// The rates of one counter, per second.
#[derive(Debug, Clone, Default)]
pub(super) struct IngestRate {
    total: Option<f64>,
    /// The last day, with exponentially decaying weights.
    day: Period,
    current_minute: Period,
    /// The rates in the last whole minutes, oldest first.
    recent_rates: VecDeque<f64>,
}

#[derive(Debug, Clone, Copy, Default)]
struct Period {
    increase: f64,
    seconds: f64,
}

impl Period {
    fn per_second(self) -> f64 {
        if self.seconds > 0.0 {
            self.increase / self.seconds
        } else {
            0.0
        }
    }
}

impl IngestRate {
    /// Sets the counter's `total`, `elapsed_seconds` after the previous update.
    pub(super) fn update(&mut self, total: f64, elapsed_seconds: f64) {
        let Some(previous_total) = self.total.replace(total) else {
            return;
        };
        // The total resets when a corrupt spool file is replaced.
        let increase = (total - previous_total).max(0.0);

        let decay = DECAY_PER_DAY.powf(elapsed_seconds / SECONDS_PER_DAY);
        self.day.increase = self.day.increase * decay + increase;
        self.day.seconds = self.day.seconds * decay + elapsed_seconds;

        self.current_minute.increase += increase;
        self.current_minute.seconds += elapsed_seconds;
        if self.current_minute.seconds >= SECONDS_PER_MINUTE {
            let minute = std::mem::take(&mut self.current_minute);
            self.recent_rates.push_back(minute.per_second());
            if self.recent_rates.len() > RECENT_MINUTES {
                self.recent_rates.pop_front();
            }
        }
    }

    /// The average over the last day, or since startup if that is more recent.
    pub(super) fn daily_average(&self) -> f64 {
        self.day.per_second()
    }

    /// The rate that has lasted until now. Unlike the daily average after a fresh start, it forgets a burst.
    pub(super) fn sustained(&self) -> f64 {
        let recent_average = self.recent_rates.iter().sum::<f64>() / self.recent_rates.len().max(1) as f64;
        self.daily_average().min(recent_average)
    }

    /// The rate to expect during an outage: the daily average, or a higher rate that has lasted for most of the recent
    /// minutes.
    pub(super) fn expected(&self) -> f64 {
        let mut rates = Vec::from(self.recent_rates.clone());
        rates.sort_by(f64::total_cmp);

        let median = rates.get(rates.len() / 2).copied().unwrap_or(0.0);
        self.daily_average().max(median)
    }

    /// Whether the counter has been observed for less than a minute, in which one burst can look like a high rate.
    pub(super) fn is_warming_up(&self) -> bool {
        self.recent_rates.is_empty()
    }
}
