//! Tracks a link's in-flight batches and how long the next hop has been unresponsive (its silence).
//!
//! Silence is counted only while a batch is in flight. It accumulates across lost batches and reconnects until the next
//! hop responds.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::batch::{Lane, LeaseKey};

/// The in-flight batches of one link, across all its sessions. Clones share state: the pumps update it, and the link's
/// watch reports it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Flight {
    shared: Arc<Mutex<InFlight>>,
    /// A lane has one session at a time.
    lane: Lane,
}

#[derive(Debug, Default)]
struct InFlight {
    /// Send times, kept per lane because two subscriptions use the same lease keys.
    sent: [HashMap<LeaseKey, Instant>; Lane::ALL.len()],
    /// When the current silence began. `None` while no batch is in flight.
    silent_since: Option<Instant>,
    /// Silence accumulated by earlier batches since the last response.
    silent_before: Duration,
    /// Per lane: whether the sink is full, and the next hop's typical pause.
    sinks: [(bool, Duration); Lane::ALL.len()],
}

impl Flight {
    /// Returns a handle to the same state for the sessions of one lane.
    pub(crate) fn in_lane(&self, lane: Lane) -> Self {
        Self { shared: Arc::clone(&self.shared), lane }
    }

    /// Records that the batch is sent now.
    pub(crate) fn insert(&self, key: LeaseKey) {
        let now = Instant::now();
        let mut flight = self.shared.lock();
        flight.sent[self.lane as usize].insert(key, now);
        flight.silent_since.get_or_insert(now);
    }

    /// Removes a batch that is no longer in flight. Returns when it was sent.
    pub(crate) fn remove(&self, key: &LeaseKey) -> Option<Instant> {
        let mut flight = self.shared.lock();
        let sent = flight.sent[self.lane as usize].remove(key);
        flight.pause_if_empty();
        sent
    }

    /// Clears this lane's batches and sink state at the end of a session.
    pub(super) fn end_session(&self) {
        self.note_sink(false, Duration::ZERO);
        let mut flight = self.shared.lock();
        flight.sent[self.lane as usize].clear();
        flight.pause_if_empty();
    }

    /// Records the state of this lane's sink.
    pub(super) fn note_sink(&self, is_full: bool, usual_pause: Duration) {
        self.shared.lock().sinks[self.lane as usize] = (is_full, usual_pause);
    }

    /// Number of batches in flight in this lane.
    pub(super) fn len_of_lane(&self) -> usize {
        self.shared.lock().sent[self.lane as usize].len()
    }

    /// Resets the silence, because the next hop responded to a batch or is still receiving one over a slow path.
    pub(crate) fn answered(&self) {
        let mut flight = self.shared.lock();
        flight.silent_before = Duration::ZERO;
        flight.silent_since = flight.silent_since.map(|_| Instant::now());
    }

    /// Number of batches in flight.
    pub(crate) fn len(&self) -> usize {
        self.shared.lock().sent.iter().map(HashMap::len).sum()
    }

    /// Whether no batch is in flight.
    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Whether the sink of any lane is full.
    pub(crate) fn is_full(&self) -> bool {
        self.shared.lock().sinks.iter().any(|&(is_full, _)| is_full)
    }

    /// The length of recent pauses from which the next hop recovered.
    pub(crate) fn usual_pause(&self) -> Duration {
        self.shared.lock().sinks.iter().map(|&(_, pause)| pause).max().unwrap_or_default()
    }

    /// How long the oldest batch has been in flight.
    pub(crate) fn oldest(&self) -> Option<Duration> {
        self.shared.lock().sent.iter().flat_map(HashMap::values).min().map(Instant::elapsed)
    }

    /// How long the next hop has been silent while a batch was in flight.
    pub(crate) fn silence(&self) -> Duration {
        let flight = self.shared.lock();
        flight.silent_before + flight.silent_since.map_or(Duration::ZERO, |since| since.elapsed())
    }
}

impl InFlight {
    fn pause_if_empty(&mut self) {
        if self.sent.iter().all(HashMap::is_empty)
            && let Some(since) = self.silent_since.take()
        {
            self.silent_before += since.elapsed();
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn silence_accumulates_across_lost_batches_and_sessions_until_a_response() {
        let flight = Flight::default();
        flight.insert(LeaseKey(1));
        advance(10 * SECOND).await;
        flight.insert(LeaseKey(2));
        assert_eq!((flight.len(), flight.oldest(), flight.silence()), (2, Some(10 * SECOND), 10 * SECOND));
        flight.remove(&LeaseKey(1));
        flight.remove(&LeaseKey(2));
        advance(3600 * SECOND).await;
        assert_eq!((flight.is_empty(), flight.oldest(), flight.silence()), (true, None, 10 * SECOND));
        flight.insert(LeaseKey(1));
        advance(5 * SECOND).await;
        assert!(flight.remove(&LeaseKey(1)).is_some());
        flight.insert(LeaseKey(1));
        advance(5 * SECOND).await;
        assert_eq!(flight.silence(), 20 * SECOND);
        flight.insert(LeaseKey(2));
        flight.remove(&LeaseKey(1));
        flight.answered();
        assert_eq!(flight.silence(), Duration::ZERO);
        advance(SECOND).await;
        assert_eq!(flight.silence(), SECOND);
    }

    #[tokio::test(start_paused = true)]
    async fn the_lanes_of_a_link_may_use_the_same_keys() {
        let flight = Flight::default();
        let backlog = flight.in_lane(Lane::Backlog);
        let fresh = flight.in_lane(Lane::Fresh);
        backlog.insert(LeaseKey(0));
        advance(SECOND).await;
        fresh.insert(LeaseKey(0));
        assert_eq!(flight.len(), 2);
        fresh.remove(&LeaseKey(0));
        assert_eq!((flight.len(), flight.oldest()), (1, Some(SECOND)));
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_link_is_not_silent() {
        let flight = Flight::default();
        flight.insert(LeaseKey(1));
        flight.remove(&LeaseKey(1));
        flight.answered();
        advance(3600 * SECOND).await;
        assert_eq!(flight.silence(), Duration::ZERO);
        flight.insert(LeaseKey(2));
        assert_eq!(flight.silence(), Duration::ZERO);
    }
}
