//! Limits the unacknowledged deliveries of one subscription.
//!
//! Spool limits and admin commands cannot recall a batch that a subscriber already has. A node with a byte-based
//! prefetch therefore gets only as much as it acknowledges in a few seconds, even if it requested more.

use std::time::Duration;

use forwarder::Batch;
use forwarder::window::{Answer, FIRST_BYTES, Window};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

/// Target time for a node to acknowledge its whole window. A consumer collects lines for 5 s before it requests
/// Graphite's acknowledgement.
const ALLOWED: Duration = Duration::from_secs(6);
/// Deliveries that fill the window for this long stop counting against it. They may be in retry backoff at the node,
/// and must not block other batches.
const STUCK_AFTER: Duration = Duration::from_secs(30);

/// The limit that a subscription requested. It is at least 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Prefetch {
    /// A number of deliveries.
    Count(usize),
    /// The total [`Batch::weight`] of the deliveries. The last delivery may exceed the limit, because a batch's weight
    /// is known only after it is leased, when no other subscriber can get it.
    Bytes(usize),
}

/// Tracks one subscription's usage of its limit. Clones share the state.
#[derive(Debug, Clone)]
pub struct PrefetchWindow {
    limit: Prefetch,
    state: watch::Sender<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Usage, in the unit of the limit.
    used: usize,
    /// Unacknowledged bytes.
    bytes: usize,
    /// The part of the unacknowledged bytes that does not count against the window.
    stuck: usize,
    window: Window,
}

/// The part of a window that one delivery occupies until it is dropped.
#[derive(Debug)]
pub struct Prefetched {
    /// Usage, in the unit of the limit.
    amount: usize,
    bytes: usize,
    /// Unacknowledged bytes, including this delivery.
    in_flight: usize,
    at: Instant,
    state: watch::Sender<State>,
}

impl PrefetchWindow {
    /// An empty window.
    pub fn new(limit: Prefetch) -> Self {
        Self { limit, state: watch::Sender::default() }
    }

    /// Waits until another delivery may be sent. Cancel-safe.
    pub async fn room(&self) {
        let mut changes = self.state.subscribe();
        while !self.has_room(&changes.borrow_and_update()) {
            if timeout(STUCK_AFTER, changes.changed()).await.is_err() {
                self.state.send_modify(|state| state.stuck = state.bytes);
            }
        }
    }

    fn has_room(&self, state: &State) -> bool {
        match self.limit {
            Prefetch::Count(limit) => state.used < limit,
            Prefetch::Bytes(limit) => {
                // The node needs the next full batch while it waits for the receipt of the last one.
                let max_bytes = state.stuck + state.window.bytes() + FIRST_BYTES;
                state.used < limit && state.bytes < max_bytes
            }
        }
    }

    /// Counts the delivery of `batch`.
    pub fn take(&self, batch: &Batch) -> Prefetched {
        let amount = match self.limit {
            Prefetch::Count(_) => 1,
            Prefetch::Bytes(_) => batch.weight(),
        };
        let bytes = batch.raw_bytes();

        self.state.send_modify(|state| {
            state.used += amount;
            state.bytes += bytes;
        });

        let in_flight = self.state.borrow().bytes;
        Prefetched { amount, bytes, in_flight, at: Instant::now(), state: self.state.clone() }
    }
}

impl Drop for Prefetched {
    fn drop(&mut self) {
        let sample = Answer { bytes: self.bytes, in_flight: self.in_flight, took: self.at.elapsed() };

        self.state.send_modify(|state| {
            state.used -= self.amount;
            state.bytes -= self.bytes;
            if sample.took >= STUCK_AFTER {
                state.stuck = state.stuck.saturating_sub(self.bytes);
            }
            state.window.answered(sample, ALLOWED);
        });
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use bytes::Bytes;
    use forwarder::{Encoding, Part};
    use futures_util::FutureExt;
    use tokio::time::advance;

    use super::*;

    const ASKED: Prefetch = Prefetch::Bytes(8 << 20);

    /// Fills the window with unacknowledged deliveries of `raw_bytes` each.
    fn fill(window: &PrefetchWindow, raw_bytes: u32) -> VecDeque<Prefetched> {
        let parts = vec![Part { seq: 1, lines: 1, raw_bytes, body: Bytes::new(), plain: None }];
        let batch = Batch { label: None, encoding: Encoding::Plain, parts, accepted_ms: 0..=0 };

        let mut permits = VecDeque::new();
        while window.room().now_or_never().is_some() {
            permits.push_back(window.take(&batch));
        }
        permits
    }

    #[tokio::test(start_paused = true)]
    async fn quick_responses_widen_a_window_up_to_the_number_or_weight_that_was_requested() {
        for (limit, raw_bytes, initial_count, final_count) in [
            (Prefetch::Count(16), 60_000, 16, 16),
            (Prefetch::Bytes(600_000), 88, 1000, 1000),
            (Prefetch::Bytes(600_000), 59_488, 3, 10),
            (Prefetch::Bytes(1), 60_000, 1, 1),
        ] {
            let window = PrefetchWindow::new(limit);
            let counts = [(); 5].map(|()| fill(&window, raw_bytes).len());
            assert_eq!((counts[0], counts[4]), (initial_count, final_count), "{limit:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_node_has_the_batches_of_a_few_seconds() {
        let window = PrefetchWindow::new(ASKED);
        let mut permits = VecDeque::new();

        for _ in 0..100 {
            permits.extend(fill(&window, 59_488));
            assert!(permits.len() <= 16, "{}", permits.len());
            advance(Duration::from_millis(500)).await;
            permits.pop_front();
        }

        assert!(permits.len() >= 10, "{}", permits.len());
    }

    #[tokio::test(start_paused = true)]
    async fn batches_in_backoff_at_the_node_do_not_stop_the_others() {
        let window = PrefetchWindow::new(ASKED);
        let _stuck_permits = fill(&window, 59_488);

        window.room().await;
        assert_eq!(fill(&window, 59_488).len(), 3);
    }
}
