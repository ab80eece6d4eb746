//! Limits the deliveries that one subscription has not answered yet.
//!
//! No limit and no operator reaches a batch that a subscriber has. So a node that counts bytes gets only as many as it answers
//! for in a few seconds, whatever it has asked for.

use std::time::Duration;

use forwarder::Batch;
use forwarder::window::{Answer, FIRST_BYTES, Window};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

/// The time in which a node should answer for its whole window. A consumer collects lines for 5 s before it asks Graphite.
const ALLOWED: Duration = Duration::from_secs(6);
/// Deliveries that fill the window for this long count no more. They may rest at the node, and must not stop the others.
const STUCK_AFTER: Duration = Duration::from_secs(30);

/// The limit that a subscription has asked for. It is at least 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Prefetch {
    /// A number of deliveries.
    Count(usize),
    /// The [`Batch::weight`] of the deliveries. The last one may exceed it: to learn the weight of a batch, the subscription
    /// has to lease it, and then no other subscriber can have it.
    Bytes(usize),
}

/// The use of one subscription's limit. Clones share it.
#[derive(Debug, Clone)]
pub struct PrefetchWindow {
    limit: Prefetch,
    state: watch::Sender<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The use of the limit.
    used: usize,
    /// The lines without an answer, and those of them that do not count against the window. Both are in bytes.
    bytes: usize,
    stuck: usize,
    window: Window,
}

/// The part of a window that one delivery takes, until it is dropped.
#[derive(Debug)]
pub struct Prefetched {
    amount: usize,
    bytes: usize,
    /// The bytes without an answer, including these.
    in_flight: usize,
    at: Instant,
    state: watch::Sender<State>,
}

impl PrefetchWindow {
    /// An empty window.
    pub fn new(limit: Prefetch) -> Self {
        Self { limit, state: watch::Sender::default() }
    }

    /// Waits until another delivery may go. Cancel-safe.
    pub async fn room(&self) {
        let mut changes = self.state.subscribe();
        while !self.has_room(&changes.borrow_and_update()) {
            if timeout(STUCK_AFTER, changes.changed()).await.is_err() {
                self.state.send_modify(|state| state.stuck = state.bytes);
            }
        }
    }

    fn has_room(&self, &State { used, bytes, stuck, window }: &State) -> bool {
        match self.limit {
            Prefetch::Count(limit) => used < limit,
            // The node needs the next full batch while it waits for the receipt of the last one.
            Prefetch::Bytes(limit) => used < limit && bytes < stuck + window.bytes() + FIRST_BYTES,
        }
    }

    /// Counts the delivery of `batch`.
    pub fn take(&self, batch: &Batch) -> Prefetched {
        let amount = match self.limit {
            Prefetch::Count(_) => 1,
            Prefetch::Bytes(_) => batch.weight(),
        };
        let bytes = batch.raw_bytes();
        self.state
            .send_modify(|state| (state.used, state.bytes) = (state.used + amount, state.bytes + bytes));
        let in_flight = self.state.borrow().bytes;
        Prefetched { amount, bytes, in_flight, at: Instant::now(), state: self.state.clone() }
    }
}

impl Drop for Prefetched {
    fn drop(&mut self) {
        let answer = Answer { bytes: self.bytes, in_flight: self.in_flight, took: self.at.elapsed() };
        self.state.send_modify(|state| {
            state.used -= self.amount;
            state.bytes -= self.bytes;
            if answer.took >= STUCK_AFTER {
                state.stuck = state.stuck.saturating_sub(self.bytes);
            }
            state.window.answered(answer, ALLOWED);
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

    /// Takes as many deliveries of `raw_bytes` each as go without an answer.
    fn fill(window: &PrefetchWindow, raw_bytes: u32) -> VecDeque<Prefetched> {
        let parts = vec![Part { seq: 1, lines: 1, raw_bytes, body: Bytes::new(), plain: None }];
        let batch = Batch { label: None, encoding: Encoding::Plain, parts, accepted_ms: 0..=0 };
        std::iter::from_fn(|| window.room().now_or_never().map(|()| window.take(&batch))).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn quick_answers_widen_a_window_up_to_the_number_or_weight_that_was_asked_for() {
        for (limit, raw_bytes, first, most) in [
            (Prefetch::Count(16), 60_000, 16, 16),
            (Prefetch::Bytes(600_000), 88, 1000, 1000),
            (Prefetch::Bytes(600_000), 59_488, 3, 10),
            (Prefetch::Bytes(1), 60_000, 1, 1),
        ] {
            let window = PrefetchWindow::new(limit);
            let rounds = [(); 5].map(|()| fill(&window, raw_bytes).len());
            assert_eq!((rounds[0], rounds[4]), (first, most), "{limit:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_node_has_the_batches_of_a_few_seconds() {
        let (window, mut taken) = (PrefetchWindow::new(ASKED), VecDeque::new());
        for _ in 0..100 {
            taken.extend(fill(&window, 59_488));
            assert!(taken.len() <= 16, "{}", taken.len());
            advance(Duration::from_millis(500)).await;
            taken.pop_front();
        }
        assert!(taken.len() >= 10, "{}", taken.len());
    }

    #[tokio::test(start_paused = true)]
    async fn batches_that_rest_at_the_node_do_not_stop_the_others() {
        let window = PrefetchWindow::new(ASKED);
        let _resting = fill(&window, 59_488);
        window.room().await;
        assert_eq!(fill(&window, 59_488).len(), 3);
    }
}
