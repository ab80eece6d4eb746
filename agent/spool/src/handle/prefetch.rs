//! Limits the unacknowledged deliveries of one subscription.
//!
//! Spool limits and admin commands cannot recall a batch that a subscriber already has. A node with a byte-based
//! prefetch therefore gets only as much as it acknowledges in a few seconds, even if it requested more.

use std::time::Duration;

use forwarder::Batch;
use forwarder::window::{AckLatencySample, FlowControlWindow, INITIAL_WINDOW_BYTES};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

/// Target time for a node to acknowledge its whole window. A consumer collects lines for 5 s before it requests
/// Graphite's acknowledgement.
const TARGET_ACK_DELAY: Duration = Duration::from_secs(6);
/// Deliveries that fill the window for this long stop counting against it. They may be in retry backoff at the node,
/// and must not block other batches.
const STUCK_DELIVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// The limit that a subscription requested. It is at least 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PrefetchLimit {
    /// A number of deliveries.
    Count(usize),
    /// The total [`Batch::weight`] of the deliveries. The last delivery may exceed the limit, because a batch's weight
    /// is known only after it is leased, when no other subscriber can get it.
    Bytes(usize),
}

/// Tracks one subscription's usage of its limit. Clones share the state.
#[derive(Debug, Clone)]
pub struct PrefetchWindow {
    limit: PrefetchLimit,
    state: watch::Sender<PrefetchState>,
}

#[derive(Debug, Default)]
struct PrefetchState {
    /// Usage, in the unit of the limit.
    usage: usize,
    /// Unacknowledged bytes.
    unacked_bytes: usize,
    /// The part of the unacknowledged bytes that does not count against the window.
    stuck_bytes: usize,
    window: FlowControlWindow,
}

/// The part of a window that one delivery occupies until it is dropped.
#[derive(Debug)]
pub struct PrefetchPermit {
    /// Usage, in the unit of the limit.
    usage: usize,
    bytes: usize,
    /// Unacknowledged bytes, including this delivery.
    in_flight_bytes: usize,
    sent_at: Instant,
    state: watch::Sender<PrefetchState>,
}

impl PrefetchWindow {
    /// An empty window.
    pub fn new(limit: PrefetchLimit) -> Self {
        Self { limit, state: watch::Sender::default() }
    }

    /// Waits until another delivery may be sent. Cancel-safe.
    pub async fn wait_for_capacity(&self) {
        let mut changes = self.state.subscribe();
        while !self.has_capacity(&changes.borrow_and_update()) {
            if timeout(STUCK_DELIVERY_TIMEOUT, changes.changed()).await.is_err() {
                self.state
                    .send_modify(|state| state.stuck_bytes = state.unacked_bytes);
            }
        }
    }

    fn has_capacity(&self, state: &PrefetchState) -> bool {
        match self.limit {
            PrefetchLimit::Count(limit) => state.usage < limit,
            PrefetchLimit::Bytes(limit) => {
                // The node needs the next full batch while it waits for the receipt of the last one.
                let max_bytes = state.stuck_bytes + state.window.bytes() + INITIAL_WINDOW_BYTES;
                state.usage < limit && state.unacked_bytes < max_bytes
            }
        }
    }

    /// Counts the delivery of `batch`.
    pub fn charge_delivery(&self, batch: &Batch) -> PrefetchPermit {
        let usage = match self.limit {
            PrefetchLimit::Count(_) => 1,
            PrefetchLimit::Bytes(_) => batch.weight(),
        };
        let bytes = batch.raw_bytes();

        self.state.send_modify(|state| {
            state.usage += usage;
            state.unacked_bytes += bytes;
        });

        let in_flight_bytes = self.state.borrow().unacked_bytes;
        PrefetchPermit {
            usage,
            bytes,
            in_flight_bytes,
            sent_at: Instant::now(),
            state: self.state.clone(),
        }
    }
}

impl Drop for PrefetchPermit {
    fn drop(&mut self) {
        let sample = AckLatencySample {
            bytes: self.bytes,
            in_flight: self.in_flight_bytes,
            latency: self.sent_at.elapsed(),
        };

        self.state.send_modify(|state| {
            state.usage -= self.usage;
            state.unacked_bytes -= self.bytes;
            if sample.latency >= STUCK_DELIVERY_TIMEOUT {
                state.stuck_bytes = state.stuck_bytes.saturating_sub(self.bytes);
            }
            state.window.on_ack(sample, TARGET_ACK_DELAY);
        });
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use bytes::Bytes;
    use forwarder::{BatchEncoding, BatchPart};
    use futures_util::FutureExt;
    use tokio::time::advance;

    use super::*;

    const REQUESTED_LIMIT: PrefetchLimit = PrefetchLimit::Bytes(8 << 20);

    /// Fills the window with unacknowledged deliveries of `raw_bytes` each.
    fn fill_window(window: &PrefetchWindow, raw_bytes: u32) -> VecDeque<PrefetchPermit> {
        let parts = vec![BatchPart { seq: 1, lines: 1, raw_bytes, body: Bytes::new(), plain: None }];
        let batch = Batch {
            origin: None,
            encoding: BatchEncoding::Plain,
            parts,
            accepted_ms: 0..=0,
        };

        let mut permits = VecDeque::new();
        while window.wait_for_capacity().now_or_never().is_some() {
            permits.push_back(window.charge_delivery(&batch));
        }
        permits
    }

    #[tokio::test(start_paused = true)]
    async fn quick_responses_widen_a_window_up_to_the_number_or_weight_that_was_requested() {
        for (limit, raw_bytes, initial_count, final_count) in [
            (PrefetchLimit::Count(16), 60_000, 16, 16),
            (PrefetchLimit::Bytes(600_000), 88, 1000, 1000),
            (PrefetchLimit::Bytes(600_000), 59_488, 3, 10),
            (PrefetchLimit::Bytes(1), 60_000, 1, 1),
        ] {
            let window = PrefetchWindow::new(limit);
            let counts = [(); 5].map(|()| fill_window(&window, raw_bytes).len());
            assert_eq!((counts[0], counts[4]), (initial_count, final_count), "{limit:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_node_has_the_batches_of_a_few_seconds() {
        let window = PrefetchWindow::new(REQUESTED_LIMIT);
        let mut permits = VecDeque::new();

        for _ in 0..100 {
            permits.extend(fill_window(&window, 59_488));
            assert!(permits.len() <= 16, "{}", permits.len());
            advance(Duration::from_millis(500)).await;
            permits.pop_front();
        }

        assert!(permits.len() >= 10, "{}", permits.len());
    }

    #[tokio::test(start_paused = true)]
    async fn batches_in_backoff_at_the_node_do_not_stop_the_others() {
        let window = PrefetchWindow::new(REQUESTED_LIMIT);
        let _stuck_permits = fill_window(&window, 59_488);

        window.wait_for_capacity().await;
        assert_eq!(fill_window(&window, 59_488).len(), 3);
    }
}
