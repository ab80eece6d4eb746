//! Limits the batches that a lane has in flight, so that newer ones on the same way do not queue behind them. Pure.
//!
//! The next hop confirms a batch sooner if fewer others wait there or on the way. So the window grows while
//! receipts come about as soon as the quickest ones, and shrinks once they come later. A batch that is in flight alone
//! waits for none of ours. So the time of its receipt is never taken for a queue, as that of a disk whose fsyncs take
//! very different times.

use std::time::Duration;

use crate::batch::Lane;

/// The quickest receipt is forgotten slowly, because the way may have become longer.
const MEMORY: u32 = 1024;
/// The usual time of a batch alone is a mean over about so many receipts.
const ALONE_MEAN: u32 = 4;

/// The time of the quickest receipt.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Quickest(Option<Duration>);

impl Quickest {
    /// Records a receipt that took this long. Returns the time of the quickest.
    pub(crate) fn confirmed(&mut self, took: Duration) -> Duration {
        let before = self.0.unwrap_or(took);
        let quickest = before.min(took) + took.saturating_sub(before) / MEMORY;
        self.0 = Some(quickest);
        quickest
    }

    /// Zero before the first receipt.
    pub(crate) fn time(&self) -> Duration {
        self.0.unwrap_or_default()
    }
}

/// The window for the batches of one lane.
#[derive(Debug, Clone)]
pub(super) struct GentleWindow {
    width: usize,
    width_first: usize,
    /// The batches in flight when the last one was sent. The window grows to twice as many at most, because quick
    /// receipts for a trickle do not tell how much the way carries.
    in_flight: usize,
    /// Receipts may come later than the quickest one by this much. That keeps the way busy.
    queued_max: Duration,
    quickest: Quickest,
    /// How long receipts usually took while batches went alone. It falls to the quickest as slowly as that one rises.
    alone: Duration,
    /// Whether the window has shrunk before. Until then it doubles with each round.
    has_shrunk: bool,
    /// Receipts since the width changed last.
    receipts: usize,
}

impl GentleWindow {
    pub(super) fn new(lane: Lane) -> Self {
        // The backlog gives way first.
        let (width, queued_max) = match lane {
            Lane::Fresh => (32, Duration::from_millis(800)),
            Lane::Backlog => (4, Duration::from_millis(200)),
        };
        Self {
            width,
            width_first: width,
            in_flight: 0,
            queued_max,
            quickest: Quickest::default(),
            alone: Duration::ZERO,
            has_shrunk: false,
            receipts: 0,
        }
    }

    /// Records that a batch was sent, so that this many are in flight.
    pub(super) fn sent(&mut self, in_flight: usize) {
        self.in_flight = in_flight;
    }

    pub(super) fn width(&self) -> usize {
        self.width
    }

    /// Records a receipt that came this long after its batch was sent.
    pub(super) fn confirmed(&mut self, since_sent: Duration) {
        // Slow receipts of a wide window tell of our own queue. Taken for a longer way, they would let it grow for ever.
        if self.width <= self.width_first || since_sent < self.quickest.time() {
            self.quickest.confirmed(since_sent);
        }
        let quickest = self.quickest.time();
        self.alone = if self.width == 1 {
            (self.alone * (ALONE_MEAN - 1) + since_sent) / ALONE_MEAN
        } else {
            self.alone - self.alone.saturating_sub(quickest) / MEMORY
        };
        self.receipts += 1;
        if since_sent > quickest.max(self.alone) + self.queued_max {
            // The receipts of one round tell of the same queue.
            if self.receipts >= self.width {
                self.has_shrunk = true;
                self.set_width(self.width / 4 * 3);
            }
        } else if self.width < 2 * self.in_flight && (!self.has_shrunk || self.receipts >= self.width) {
            self.set_width(self.width + 1);
        }
    }

    fn set_width(&mut self, width: usize) {
        (self.width, self.receipts) = (width.max(1), 0);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    /// Sends over a way that carries one batch in `each`, after `trip`. Returns the widths after each second, and
    /// the number of batches that arrived.
    fn carry(window: &mut GentleWindow, each: Duration, trip: Duration, seconds: u32) -> usize {
        let (mut now, mut free_at, mut arrived) = (Duration::ZERO, Duration::ZERO, 0);
        let mut in_flight = VecDeque::new();
        while now < Duration::from_secs(1) * seconds {
            while in_flight.len() < window.width() {
                free_at = free_at.max(now) + each;
                in_flight.push_back((now, free_at + trip));
                window.sent(in_flight.len());
            }
            let Some((sent, receipt)) = in_flight.pop_front() else { break };
            now = receipt;
            arrived += 1;
            window.confirmed(now - sent);
        }
        arrived
    }

    #[test]
    fn a_slow_way_is_kept_busy_without_a_long_queue() {
        let (each, trip) = (Duration::from_millis(50), Duration::from_millis(100));
        let mut window = GentleWindow::new(Lane::Backlog);
        let arrived = carry(&mut window, each, trip, 60);
        assert!(arrived >= 60 * 20 * 95 / 100, "{arrived}");
        assert!(each * u32::try_from(window.width()).unwrap() < Duration::from_millis(600), "{window:?}");
    }

    /// One fsync covers all batches that arrived before it. One in ten is quick.
    #[test]
    fn a_disk_with_uneven_fsyncs_is_not_taken_for_a_queue() {
        let (mut window, mut arrived, mut in_flight) = (GentleWindow::new(Lane::Backlog), 0, 0);
        for fsync in 0..600 {
            let took = Duration::from_millis(if fsync % 10 == 0 { 5 } else { 400 });
            window.sent(window.width());
            (0..std::mem::replace(&mut in_flight, window.width())).for_each(|_| {
                window.confirmed(took);
                arrived += usize::from(fsync >= 300);
            });
        }
        assert!(arrived > 300 * 10, "{arrived}");
    }

    #[test]
    fn a_trickle_does_not_open_the_window_for_a_burst() {
        let mut window = GentleWindow::new(Lane::Fresh);
        for _ in 0..1000 {
            window.confirmed(Duration::from_millis(100));
            window.sent(1);
        }
        assert_eq!(window.width(), 32);
        let each = Duration::from_millis(20);
        assert!(carry(&mut window, each, Duration::from_millis(100), 20) > 950);
        assert!(each * u32::try_from(window.width()).unwrap() < Duration::from_secs(1), "{window:?}");
    }

    #[test]
    fn a_quick_way_gets_a_wide_window() {
        let mut window = GentleWindow::new(Lane::Backlog);
        carry(&mut window, Duration::from_micros(100), Duration::from_millis(90), 3);
        assert!(window.width() > 1000, "{window:?}");
    }
}
