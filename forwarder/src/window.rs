//! Flow control: limits the unconfirmed bytes in flight to a next hop. Does no I/O.
//!
//! As in TCP slow start, a window starts small and at least doubles with each round trip. It converges on the amount
//! that the next hop accepts within a target latency, which keeps the next hop busy and its queue short. A sink keeps
//! each receiver's window for the lifetime of the link.

use std::time::Duration;

use crate::batch::MAX_BATCH_RAW_BYTES;

/// The default initial window size. A Graphite window starts smaller.
pub const INITIAL_WINDOW_BYTES: usize = MAX_BATCH_RAW_BYTES;
/// A window shrinks below [`INITIAL_WINDOW_BYTES`] only if the next hop needs longer than this to accept that much.
const MAX_INITIAL_WINDOW_LATENCY: Duration = Duration::from_secs(8);
/// The same limit for a next hop that accepts partial batches.
const MAX_PARTIAL_BATCH_LATENCY: Duration = Duration::from_millis(1250);
/// The maximum window size.
pub const MAX_WINDOW_BYTES: usize = 16 * 1024 * 1024;
/// The maximum weight of the unconfirmed batches for Graphite. Lines leave the window 250 ms before they are confirmed,
/// so this limits the throughput to 256 MiB per second.
pub(crate) const MAX_UNCONFIRMED_BYTES: usize = 4 * MAX_WINDOW_BYTES;
/// The minimum window size.
const MIN_WINDOW_BYTES: usize = 4096;

/// The limit on unconfirmed bytes for one receiver.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct FlowControlWindow(usize);

/// Measurements from one response of the next hop.
#[derive(Debug, Clone, Copy)]
pub struct AckLatencySample {
    /// The number of bytes confirmed.
    pub bytes: usize,
    /// The total bytes in flight just after the confirmed bytes were sent.
    pub in_flight: usize,
    /// The time from send to response.
    pub latency: Duration,
}

impl AckLatencySample {
    /// The number of bytes that the next hop accepts in `time`, at the measured rate.
    fn bytes_accepted_in(self, time: Duration) -> usize {
        let bytes = self.in_flight as u128 * time.as_nanos() / self.latency.as_nanos().max(1);
        usize::try_from(bytes).unwrap_or(usize::MAX)
    }
}

impl Default for FlowControlWindow {
    fn default() -> Self {
        Self(INITIAL_WINDOW_BYTES)
    }
}

impl FlowControlWindow {
    /// The initial window for a next hop that accepts partial batches. Even a very slow next hop confirms this much
    /// within seconds.
    pub(crate) const SMALL: Self = Self(INITIAL_WINDOW_BYTES / 4);

    /// The window size in bytes.
    pub fn bytes(self) -> usize {
        self.0
    }

    /// Adjusts the window towards the amount that the next hop accepts within `target_latency`.
    pub fn on_ack(&mut self, sample: AckLatencySample, target_latency: Duration) {
        let min_target_bytes = sample
            .bytes_accepted_in(MAX_INITIAL_WINDOW_LATENCY)
            .min(INITIAL_WINDOW_BYTES);
        self.adjust(sample, target_latency, min_target_bytes);
    }

    /// Like [`Self::on_ack`], for a next hop that accepts partial batches. Its window need not hold a whole batch, behind
    /// which fresh lines would wait for seconds.
    pub(crate) fn on_partial_batch_ack(&mut self, sample: AckLatencySample, target_latency: Duration) {
        let min_target_bytes = sample
            .bytes_accepted_in(MAX_PARTIAL_BATCH_LATENCY)
            .min(INITIAL_WINDOW_BYTES);
        self.adjust(sample, target_latency, min_target_bytes);
    }

    fn adjust(&mut self, sample: AckLatencySample, target_latency: Duration, min_target_bytes: usize) {
        let target_bytes = sample.bytes_accepted_in(target_latency).max(min_target_bytes);

        // Fast responses under light load do not reveal the next hop's capacity.
        let mut growth_limit = (self.0 + sample.bytes).min(2 * sample.in_flight);
        // A window that is smaller than a batch grows twice as fast.
        if growth_limit < INITIAL_WINDOW_BYTES {
            growth_limit = INITIAL_WINDOW_BYTES.min(2 * growth_limit);
        }
        let mut new_bytes = self.0.max(target_bytes.min(growth_limit));

        // Only a slow response shrinks the window.
        if sample.latency > target_latency {
            new_bytes = new_bytes.min(target_bytes);
        }
        self.0 = new_bytes.clamp(MIN_WINDOW_BYTES, MAX_WINDOW_BYTES);
    }

    /// Shrinks the window to half of `bytes`, because the response for those bytes came too late to count.
    pub(crate) fn shrink_after_overdue_ack(&mut self, bytes: usize) {
        self.0 = self.0.min(bytes / 2).max(MIN_WINDOW_BYTES);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Sends a full window to a next hop that accepts `rate` bytes per second. Returns the new window size in KiB.
    fn simulate_round_trip(window: &mut FlowControlWindow, rate: usize) -> usize {
        let bytes = window.bytes();
        let latency = Duration::from_secs_f64(bytes as f64 / rate as f64);
        window.on_ack(AckLatencySample { bytes, in_flight: bytes, latency }, SECOND);
        window.bytes() / 1024
    }

    #[test]
    fn a_window_doubles_until_it_holds_the_allowed_time() {
        let mut window = FlowControlWindow::default();
        assert_eq!(
            [(); 6].map(|()| simulate_round_trip(&mut window, 1000 * 1024)),
            [128, 256, 512, 1000, 1000, 1000]
        );
        assert_eq!(simulate_round_trip(&mut window, 100 * 1024), 100, "one slow response is enough");
        assert_eq!(simulate_round_trip(&mut window, 20 * 1024), 64);
        assert_eq!(simulate_round_trip(&mut window, 2 * 1024), 16);
        assert_eq!([(); 4].map(|()| simulate_round_trip(&mut window, 20 * 1024)), [64; 4]);
    }

    #[test]
    fn a_small_window_reaches_a_whole_batch_in_one_round_trip_unless_the_next_hop_is_slow() {
        let after_one_round = |rate| simulate_round_trip(&mut { FlowControlWindow::SMALL }, rate);
        assert_eq!([1024 * 1024, 4 * 1024, 1024].map(after_one_round), [64, 32, 8]);
    }

    #[test]
    fn a_trickle_does_not_open_the_window() {
        let mut window = FlowControlWindow::default();
        for _ in 0..1000 {
            window.on_ack(AckLatencySample { bytes: 900, in_flight: 900, latency: SECOND / 99 }, SECOND);
        }

        assert_eq!(window, FlowControlWindow::default());
    }

    #[test]
    fn each_overdue_response_halves_the_window() {
        let mut window = FlowControlWindow::default();
        let sizes_kib = [(); 5].map(|()| {
            window.shrink_after_overdue_ack(window.bytes());
            window.bytes() / 1024
        });

        assert_eq!(sizes_kib, [32, 16, 8, 4, 4]);
        assert_eq!(simulate_round_trip(&mut window, 512), 4);
        assert_eq!(simulate_round_trip(&mut window, 1024 * 1024), 16);
    }
}
