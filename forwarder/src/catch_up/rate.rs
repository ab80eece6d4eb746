//! Measures the rates of a link's normal and extra traffic. Pure.

use std::time::Duration;

use tokio::time::Instant;

/// The average covers about this long, so that it includes two reports of a sender that reports once a minute.
const WINDOW_SECONDS: f64 = 120.0;
/// The first batches go together, so a shorter measurement is too high.
const MIN_SECONDS: f64 = 3.0;
/// A catch-up has ended after this long without a batch.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The time constant of [`NormalRate`].
const DECAY_SECONDS: f64 = 60.0;

/// An exponential moving average. It starts from zero, so that one large report does not count as a high rate.
#[derive(Debug, Default)]
pub(super) struct NormalRate {
    lines_per_second: f64,
    updated_at: Option<Instant>,
}

impl NormalRate {
    pub(super) fn record(&mut self, lines: u64, now: Instant) {
        self.lines_per_second = self.lines_per_second(now) + lines as f64 / DECAY_SECONDS;
        self.updated_at = Some(now);
    }

    pub(super) fn lines_per_second(&self, now: Instant) -> f64 {
        let seconds = self.updated_at.map_or(0.0, |time| (now - time).as_secs_f64());
        self.lines_per_second * (-seconds / DECAY_SECONDS).exp()
    }
}

/// The rate of the current catch-up, for its ETA. The trend of a backlog's size would show growth for another minute
/// after an outage, whereas this average starts anew with each catch-up.
#[derive(Debug, Default)]
pub(super) struct CatchUpRate {
    lines: f64,
    seconds: f64,
    updated_at: Option<Instant>,
}

impl CatchUpRate {
    pub(super) fn record(&mut self, lines: f64, now: Instant) {
        match self.updated_at {
            Some(time) if now - time < IDLE_TIMEOUT => self.seconds += (now - time).as_secs_f64(),
            _ => *self = Self::default(),
        }
        self.updated_at = Some(now);
        self.lines += lines;

        if self.seconds > WINDOW_SECONDS {
            self.lines *= WINDOW_SECONDS / self.seconds;
            self.seconds = WINDOW_SECONDS;
        }
    }

    /// `None` until there is a useful measurement.
    pub(super) fn lines_per_second(&self, now: Instant) -> Option<u64> {
        let silence = now - self.updated_at?;
        let seconds = self.seconds + silence.as_secs_f64();
        let rate = self.lines / seconds;
        if silence >= IDLE_TIMEOUT || seconds < MIN_SECONDS || rate < 1.0 {
            return None;
        }

        #[expect(clippy::cast_possible_truncation, reason = "an estimate")]
        Some(rate as u64)
    }
}
