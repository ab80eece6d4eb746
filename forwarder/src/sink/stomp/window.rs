//! Delay-based flow control for a STOMP link. It keeps the path saturated while limiting queueing delay for newer
//! batches. Does no I/O.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::batch::Lane;
use crate::window::{AckLatencySample, FlowControlWindow, INITIAL_WINDOW_BYTES};

/// The round-trip time is an exponential moving average over about this many receipts.
const ROUND_TRIP_SAMPLES: u32 = 4;
/// With a large window, fast receipts lower the estimate more slowly, because a single fsync may be much faster than
/// the rest.
const LARGE_WINDOW_ROUND_TRIP_SAMPLES: u32 = 1024;
/// A longer round-trip time indicates a low-bandwidth path, which one batch saturates.
const MAX_ROUND_TRIP: Duration = Duration::from_secs(2);
/// With at most this many bytes in flight, a receipt measures the path rather than our own queue.
const MAX_UNQUEUED_BYTES: usize = 2 * INITIAL_WINDOW_BYTES;
/// The queueing delay allowed per lane. The backlog yields first under congestion.
const MAX_FRESH_QUEUE_DELAY: Duration = Duration::from_millis(800);
const MAX_BACKLOG_QUEUE_DELAY: Duration = Duration::from_millis(200);

/// The window of one lane. Clones share it, so it outlives a session.
#[derive(Debug, Clone)]
pub struct StompSendWindow(Arc<Mutex<StompSendWindowState>>);

#[derive(Debug)]
struct StompSendWindowState {
    window: FlowControlWindow,
    /// The receipt latency of a batch that is not queued behind our other batches.
    round_trip: Option<Duration>,
    /// The queueing delay allowed on top of the round-trip time.
    max_queue_delay: Duration,
}

impl StompSendWindow {
    /// Creates the window for `lane`. A link with strict ordering uses the fresh lane's window.
    pub fn new(lane: Lane) -> Self {
        let max_queue_delay = match lane {
            Lane::Fresh => MAX_FRESH_QUEUE_DELAY,
            Lane::Backlog => MAX_BACKLOG_QUEUE_DELAY,
        };

        let state = StompSendWindowState {
            window: FlowControlWindow::default(),
            round_trip: None,
            max_queue_delay,
        };
        Self(Arc::new(Mutex::new(state)))
    }

    /// The window size. It always fits a full batch, because a message cannot be split.
    pub(super) fn limit_bytes(&self) -> usize {
        self.0.lock().window.bytes().max(INITIAL_WINDOW_BYTES)
    }

    pub(super) fn on_ack(&self, sample: AckLatencySample) {
        let mut state = self.0.lock();
        let latency = sample.latency.min(MAX_ROUND_TRIP);
        let estimate = state.round_trip.unwrap_or(latency);

        let round_trip = if sample.in_flight <= MAX_UNQUEUED_BYTES {
            (estimate * (ROUND_TRIP_SAMPLES - 1) + latency) / ROUND_TRIP_SAMPLES
        } else {
            // With a large window, slow receipts reflect our own queueing. Counting that as path latency would let the
            // window grow without bound.
            estimate - estimate.saturating_sub(latency) / LARGE_WINDOW_ROUND_TRIP_SAMPLES
        };
        state.round_trip = Some(round_trip);

        let target_latency = round_trip + state.max_queue_delay;
        state.window.on_ack(sample, target_latency);
    }

    /// Resets the window to its initial size after the next hop has timed out.
    pub(super) fn reset(&self) {
        self.0.lock().window = FlowControlWindow::default();
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const BATCH_BYTES: usize = 60_000;

    /// Sends batches of `bytes` over a path that needs `send_time` to transmit each. Returns the number delivered in a
    /// minute and the latency of the last batch.
    fn simulate_path(bytes: usize, send_time: Duration, round_trip: Duration) -> (u32, Duration) {
        let window = StompSendWindow::new(Lane::Backlog);
        let mut now = Duration::ZERO;
        let mut path_free_at = Duration::ZERO;
        let mut deliveries = 0;
        let mut in_flight = VecDeque::new();

        loop {
            while in_flight.len() * bytes < window.limit_bytes() {
                path_free_at = path_free_at.max(now) + send_time;
                in_flight.push_back((now, path_free_at + round_trip, (in_flight.len() + 1) * bytes));
            }

            let (sent_at, receipt_at, bytes_in_flight) = in_flight.pop_front().unwrap();
            now = receipt_at;
            deliveries += 1;

            let latency = now - sent_at;
            window.on_ack(AckLatencySample { bytes, in_flight: bytes_in_flight, latency });
            if now >= Duration::from_secs(60) {
                return (deliveries, latency);
            }
        }
    }

    #[test]
    fn any_path_is_saturated_without_a_long_queue() {
        for (bytes, send_time_us, round_trip_ms) in
            [(BATCH_BYTES, 50_000, 100), (BATCH_BYTES, 1000, 90), (600, 100, 300), (600, 5000, 1)]
        {
            let send_time = Duration::from_micros(send_time_us);
            let round_trip = Duration::from_millis(round_trip_ms);

            let (deliveries, latency) = simulate_path(bytes, send_time, round_trip);

            assert!(send_time * deliveries > Duration::from_secs(57), "{deliveries} of {bytes} bytes");
            assert!(latency < round_trip + Duration::from_millis(1500), "{latency:?} for {bytes} bytes");
        }
    }

    /// One fsync covers all batches that arrived before it. One in ten is quick.
    #[test]
    fn uneven_fsync_latency_is_not_mistaken_for_queueing() {
        let window = StompSendWindow::new(Lane::Backlog);
        let mut deliveries = 0;

        for fsync in 0..600 {
            let latency = Duration::from_millis(if fsync % 10 == 0 { 5 } else { 400 });
            for batch in 1..=window.limit_bytes().div_ceil(BATCH_BYTES) {
                window.on_ack(AckLatencySample {
                    bytes: BATCH_BYTES,
                    in_flight: batch * BATCH_BYTES,
                    latency,
                });
                if fsync >= 300 {
                    deliveries += 1;
                }
            }
        }

        assert!(deliveries > 300 * 10, "{deliveries}");
    }
}
