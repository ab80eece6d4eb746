//! Delay-based flow control for a STOMP link. It keeps the path saturated while limiting queueing delay for newer
//! batches. Does no I/O.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::batch::Lane;
use crate::window::{Answer, FIRST_BYTES, Window};

/// The round-trip time is an exponential moving average over about this many receipts.
const MEAN_OF: u32 = 4;
/// With a large window, fast receipts lower the estimate more slowly, because a single fsync may be much faster than
/// the rest.
const SLOW_MEAN_OF: u32 = 1024;
/// A longer round-trip time indicates a low-bandwidth path, which one batch saturates.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(2);

/// The window of one lane. Clones share it, so it outlives a session.
#[derive(Debug, Clone)]
pub struct LaneWindow(Arc<Mutex<Measured>>);

#[derive(Debug)]
struct Measured {
    window: Window,
    /// The receipt latency of a batch that is not queued behind our other batches.
    round_trip: Option<Duration>,
    /// The queueing delay allowed on top of the round-trip time.
    queued_max: Duration,
}

impl LaneWindow {
    /// Creates the window for `lane`. A link with strict ordering uses the fresh lane's window.
    pub fn new(lane: Lane) -> Self {
        // The backlog yields first under congestion.
        let queued_max = Duration::from_millis(if lane == Lane::Fresh { 800 } else { 200 });
        Self(Arc::new(Mutex::new(Measured { window: Window::default(), round_trip: None, queued_max })))
    }

    /// The window size. It always fits a full batch, because a message cannot be split.
    pub(super) fn bytes(&self) -> usize {
        self.0.lock().window.bytes().max(FIRST_BYTES)
    }

    pub(super) fn answered(&self, answer: Answer) {
        let mut measured = self.0.lock();
        let took = answer.took.min(ROUND_TRIP_MAX);
        let before = measured.round_trip.unwrap_or(took);
        let round_trip = if answer.in_flight <= 2 * FIRST_BYTES {
            (before * (MEAN_OF - 1) + took) / MEAN_OF
        } else {
            // With a large window, slow receipts reflect our own queueing. Counting that as path latency would let the
            // window grow without bound.
            before - before.saturating_sub(took) / SLOW_MEAN_OF
        };
        measured.round_trip = Some(round_trip);
        let allowed = round_trip + measured.queued_max;
        measured.window.answered(answer, allowed);
    }

    /// Resets the window to its initial size after the next hop has timed out.
    pub(super) fn restart(&self) {
        self.0.lock().window = Window::default();
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const BATCH: usize = 60_000;

    /// Sends batches of `bytes` over a path with transmission time `each` and latency `trip`. Returns the number
    /// delivered in a minute and the latency of the last batch.
    fn carry(bytes: usize, each: Duration, trip: Duration) -> (u32, Duration) {
        let window = LaneWindow::new(Lane::Backlog);
        let (mut now, mut free_at, mut arrived) = (Duration::ZERO, Duration::ZERO, 0);
        let mut in_flight = VecDeque::new();
        loop {
            while in_flight.len() * bytes < window.bytes() {
                free_at = free_at.max(now) + each;
                in_flight.push_back((now, free_at + trip, (in_flight.len() + 1) * bytes));
            }
            let (sent, receipt, in_flight) = in_flight.pop_front().unwrap();
            (now, arrived) = (receipt, arrived + 1);
            window.answered(Answer { bytes, in_flight, took: now - sent });
            if now >= Duration::from_secs(60) {
                return (arrived, now - sent);
            }
        }
    }

    #[test]
    fn any_path_is_saturated_without_a_long_queue() {
        for (bytes, each_us, trip_ms) in
            [(BATCH, 50_000, 100), (BATCH, 1000, 90), (600, 100, 300), (600, 5000, 1)]
        {
            let (each, trip) = (Duration::from_micros(each_us), Duration::from_millis(trip_ms));
            let (arrived, took) = carry(bytes, each, trip);
            assert!(each * arrived > Duration::from_secs(57), "{arrived} of {bytes} bytes");
            assert!(took < trip + Duration::from_millis(1500), "{took:?} for {bytes} bytes");
        }
    }

    /// One fsync covers all batches that arrived before it. One in ten is quick.
    #[test]
    fn uneven_fsync_latency_is_not_mistaken_for_queueing() {
        let (window, mut arrived) = (LaneWindow::new(Lane::Backlog), 0);
        for fsync in 0..600 {
            let took = Duration::from_millis(if fsync % 10 == 0 { 5 } else { 400 });
            for batch in 1..=window.bytes().div_ceil(BATCH) {
                window.answered(Answer { bytes: BATCH, in_flight: batch * BATCH, took });
                arrived += usize::from(fsync >= 300);
            }
        }
        assert!(arrived > 300 * 10, "{arrived}");
    }
}
