//! The window of a STOMP link. It keeps the way busy, and lets few batches queue in front of newer ones. Pure.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::batch::Lane;
use crate::window::{Answer, FIRST_BYTES, Window};

/// The round trip is a mean over about so many receipts.
const MEAN_OF: u32 = 4;
/// Quicker receipts of a wider window lower the round trip more slowly. One fsync of a disk may be much quicker than the others.
const SLOW_MEAN_OF: u32 = 1024;
/// A longer round trip is that of a narrow path, which one batch keeps busy.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(2);

/// The window of one lane. Clones share it, so it outlives a session.
#[derive(Debug, Clone)]
pub struct LaneWindow(Arc<Mutex<Measured>>);

#[derive(Debug)]
struct Measured {
    window: Window,
    /// How long a receipt takes if its batch waits behind none of ours.
    round_trip: Option<Duration>,
    /// Receipts may take this much longer.
    queued_max: Duration,
}

impl LaneWindow {
    /// The window for the batches of `lane`. A link in strict order takes that of the fresh lane.
    pub fn new(lane: Lane) -> Self {
        // The backlog gives way first.
        let queued_max = Duration::from_millis(if lane == Lane::Fresh { 800 } else { 200 });
        Self(Arc::new(Mutex::new(Measured { window: Window::default(), round_trip: None, queued_max })))
    }

    /// It always holds a full batch, because a message cannot be cut.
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
            // Slow receipts of a wide window tell of our own queue. Taken for a longer way, they would let it grow for ever.
            before - before.saturating_sub(took) / SLOW_MEAN_OF
        };
        measured.round_trip = Some(round_trip);
        let allowed = round_trip + measured.queued_max;
        measured.window.answered(answer, allowed);
    }

    /// Starts small again, because the next hop has fallen silent.
    pub(super) fn restart(&self) {
        self.0.lock().window = Window::default();
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const BATCH: usize = 60_000;

    /// Sends batches of `bytes` over a way that carries one in `each`, after `trip`. Returns how many arrive in a minute, and
    /// how long the last one took.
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
    fn any_way_is_kept_busy_without_a_long_queue() {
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
    fn a_disk_with_uneven_fsyncs_is_not_taken_for_a_queue() {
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
