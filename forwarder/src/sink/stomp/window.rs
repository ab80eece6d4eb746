//! Delay-based flow control for a STOMP link. It keeps the path saturated while limiting queueing delay for newer
//! batches. Does no I/O.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::batch::Lane;
use crate::connect::TcpState;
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
/// The backlog keeps the network's queue this short, because other users of the link wait in it too.
const MAX_NETWORK_QUEUE_DELAY: Duration = Duration::from_millis(100);
/// On a thin link, one backlog message and one fresh message can cause this much queueing.
const MAX_SELF_INFLICTED_DELAY: Duration = Duration::from_millis(500);
/// The base round-trip time rises over about this many receipts.
const BASE_ROUND_TRIP_SAMPLES: u32 = 16;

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
    lane: Lane,
    /// The kernel's round-trip time without the queueing that this lane can avoid.
    base_round_trip: Duration,
}

impl StompSendWindowState {
    fn update_base_round_trip(&mut self, path: &TcpState) -> Duration {
        // A long delay that persists at the smallest window is due to other traffic or a new route. Yielding to it would
        // only starve the backlog.
        if path.round_trip <= path.min_round_trip + MAX_SELF_INFLICTED_DELAY {
            self.base_round_trip = path.min_round_trip;
        } else if self.window.bytes() <= INITIAL_WINDOW_BYTES {
            self.base_round_trip +=
                path.round_trip.saturating_sub(self.base_round_trip) / BASE_ROUND_TRIP_SAMPLES;
        }

        self.base_round_trip = self.base_round_trip.max(path.min_round_trip).min(path.round_trip);
        self.base_round_trip
    }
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
            lane,
            base_round_trip: Duration::ZERO,
        };
        Self(Arc::new(Mutex::new(state)))
    }

    /// The window size. It always fits a full batch, because a message cannot be split.
    pub(super) fn limit_bytes(&self) -> usize {
        self.0.lock().window.bytes().max(INITIAL_WINDOW_BYTES)
    }

    /// Adapts the window to a receipt. `path` is the kernel's state of the connection, if it has one.
    pub(super) fn on_ack(&self, sample: AckLatencySample, path: Option<TcpState>) {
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

        let mut target_latency = round_trip + state.max_queue_delay;
        if state.lane == Lane::Backlog
            && let Some(path) = path
            && !path.round_trip.is_zero()
        {
            // Receipts cannot tell the other lane's queueing from a long path, but the kernel can.
            let allowed_round_trip = state.update_base_round_trip(&path) + MAX_NETWORK_QUEUE_DELAY;
            let headroom = allowed_round_trip.div_duration_f64(path.round_trip);
            target_latency = target_latency.min(sample.latency.mul_f64(headroom));
        }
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
            window.on_ack(AckLatencySample { bytes, in_flight: bytes_in_flight, latency }, None);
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

    /// The window after `receipts` that each take a second, of which the kernel knows `min_round_trip` as the path's own.
    fn limit_after_slow_receipts(lane: Lane, min_round_trip: Duration, receipts: u32) -> usize {
        let window = StompSendWindow::new(lane);
        let latency = Duration::from_secs(1);
        let path = TcpState { round_trip: latency, min_round_trip, ..TcpState::default() };
        for _ in 0..receipts {
            let bytes = window.limit_bytes();
            window.on_ack(AckLatencySample { bytes, in_flight: bytes, latency }, Some(path));
        }
        window.limit_bytes()
    }

    #[test]
    fn only_the_backlog_yields_to_a_queue_in_the_network_and_not_forever() {
        let long_path = Duration::from_secs(1);
        let short_path = Duration::from_millis(100);

        assert!(limit_after_slow_receipts(Lane::Backlog, long_path, 10) > 2 * INITIAL_WINDOW_BYTES);
        assert!(limit_after_slow_receipts(Lane::Fresh, short_path, 10) > 2 * INITIAL_WINDOW_BYTES);
        assert_eq!(limit_after_slow_receipts(Lane::Backlog, short_path, 10), INITIAL_WINDOW_BYTES);
        assert!(limit_after_slow_receipts(Lane::Backlog, short_path, 200) > INITIAL_WINDOW_BYTES);
    }

    #[test]
    fn a_long_delay_is_forgotten_once_it_has_passed() {
        let window = StompSendWindow::new(Lane::Backlog);
        let min_round_trip = Duration::from_millis(100);

        for latency in [Duration::from_secs(1), Duration::from_millis(400)] {
            let path = TcpState { round_trip: latency, min_round_trip, ..TcpState::default() };
            for _ in 0..200 {
                let bytes = window.limit_bytes();
                window.on_ack(AckLatencySample { bytes, in_flight: bytes, latency }, Some(path));
            }
        }
        assert_eq!(window.limit_bytes(), INITIAL_WINDOW_BYTES);
    }

    /// One fsync covers all batches that arrived before it. One in ten is quick.
    #[test]
    fn uneven_fsync_latency_is_not_mistaken_for_queueing() {
        let window = StompSendWindow::new(Lane::Backlog);
        let mut deliveries = 0;

        for fsync in 0..600 {
            let latency = Duration::from_millis(if fsync % 10 == 0 { 5 } else { 400 });
            for batch in 1..=window.limit_bytes().div_ceil(BATCH_BYTES) {
                window.on_ack(
                    AckLatencySample { bytes: BATCH_BYTES, in_flight: batch * BATCH_BYTES, latency },
                    None,
                );
                if fsync >= 300 {
                    deliveries += 1;
                }
            }
        }

        assert!(deliveries > 300 * 10, "{deliveries}");
    }
}
