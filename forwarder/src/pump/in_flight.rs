//! Tracks a link's in-flight batches and how long the next hop has been unresponsive (its silence).
//!
//! Silence is counted only while a batch or a probe is in flight. It accumulates across lost batches and reconnects until the next
//! hop responds.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::batch::LeaseKey;

/// The in-flight batches of one link, across all its sessions. Clones share state: the pumps update it, and the link's
/// watch reports it.
#[derive(Debug, Clone, Default)]
pub(crate) struct InFlightBatchTracker {
    state: Arc<Mutex<InFlightBatchTrackerState>>,
    role: PumpRole,
}

/// What a pump of a link sends. Each role has one session at a time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum PumpRole {
    /// The fresh lane, whose session is the link's state.
    #[default]
    Fresh,
    /// A reader's subscription to a private queue. The link is up only while this session is too.
    PrivateQueue,
    Backlog,
    /// The replays of a consumer's own copies.
    OwnCopies,
}

impl PumpRole {
    /// Whether a failure of this role's session takes the link down.
    pub(crate) fn is_essential(self) -> bool {
        matches!(self, Self::Fresh | Self::PrivateQueue)
    }
}

const ROLE_COUNT: usize = PumpRole::OwnCopies as usize + 1;

#[derive(Debug, Default)]
struct InFlightBatchTrackerState {
    /// Send times, kept per role because two subscriptions use the same lease keys.
    sent_at: [HashMap<LeaseKey, Instant>; ROLE_COUNT],
    /// Whether a probe is waiting for its receipt, by role.
    has_probe: [bool; ROLE_COUNT],
    /// When the current silence began. `None` while nothing is in flight.
    silent_since: Option<Instant>,
    /// Silence accumulated by earlier batches since the last response.
    earlier_silence: Duration,
    /// Indexed by role.
    sinks: [SinkBackpressure; ROLE_COUNT],
}

/// The state that one role's sink last reported.
#[derive(Debug, Default)]
struct SinkBackpressure {
    is_full: bool,
    /// The length of recent pauses from which the next hop recovered.
    recovered_stall_duration: Duration,
}

impl InFlightBatchTracker {
    /// Returns a handle to the same state for the sessions of one role.
    pub(crate) fn for_role(&self, role: PumpRole) -> Self {
        Self { state: Arc::clone(&self.state), role }
    }

    /// Records that the batch is sent now.
    pub(crate) fn insert(&self, key: LeaseKey) {
        let now = Instant::now();
        let mut state = self.state.lock();
        state.sent_at[self.role as usize].insert(key, now);
        state.silent_since.get_or_insert(now);
    }

    /// Records that a probe is sent now.
    pub(super) fn insert_probe(&self) {
        let mut state = self.state.lock();
        state.has_probe[self.role as usize] = true;
        state.silent_since.get_or_insert_with(Instant::now);
    }

    /// Stops waiting for this role's probes.
    pub(super) fn remove_probes(&self) {
        let mut state = self.state.lock();
        state.has_probe[self.role as usize] = false;
        state.pause_silence_if_empty();
    }

    /// Removes a batch that is no longer in flight. Returns when it was sent.
    pub(crate) fn remove(&self, key: &LeaseKey) -> Option<Instant> {
        let mut state = self.state.lock();
        let sent_at = state.sent_at[self.role as usize].remove(key);
        state.pause_silence_if_empty();
        sent_at
    }

    /// Clears this role's batches and sink state at the end of a session.
    pub(super) fn end_session(&self) {
        self.record_sink_state(false, Duration::ZERO);

        let mut state = self.state.lock();
        state.sent_at[self.role as usize].clear();
        state.has_probe[self.role as usize] = false;
        state.pause_silence_if_empty();
    }

    /// Records the state of this role's sink.
    pub(super) fn record_sink_state(&self, is_full: bool, usual_pause: Duration) {
        self.state.lock().sinks[self.role as usize] =
            SinkBackpressure { is_full, recovered_stall_duration: usual_pause };
    }

    /// Number of batches in flight in this role's session.
    pub(super) fn len_in_session(&self) -> usize {
        self.state.lock().sent_at[self.role as usize].len()
    }

    /// Resets the silence, because the next hop responded to a batch or is still receiving one over a slow path.
    pub(crate) fn reset_silence(&self) {
        let mut state = self.state.lock();
        state.earlier_silence = Duration::ZERO;
        if state.silent_since.is_some() {
            state.silent_since = Some(Instant::now());
        }
    }

    /// Number of batches in flight.
    pub(crate) fn len(&self) -> usize {
        self.state.lock().sent_at.iter().map(HashMap::len).sum()
    }

    /// Whether neither a batch nor a probe is in flight.
    pub(crate) fn is_empty(&self) -> bool {
        self.state.lock().is_empty()
    }

    /// Whether the sink of any role is full.
    pub(crate) fn is_any_sink_full(&self) -> bool {
        self.state.lock().sinks.iter().any(|sink| sink.is_full)
    }

    /// The length of recent pauses from which the next hop recovered.
    pub(crate) fn recovered_stall_duration(&self) -> Duration {
        self.state
            .lock()
            .sinks
            .iter()
            .map(|sink| sink.recovered_stall_duration)
            .max()
            .unwrap_or_default()
    }

    /// How long the oldest batch has been in flight.
    pub(crate) fn oldest_age(&self) -> Option<Duration> {
        let state = self.state.lock();
        let oldest_sent_at = state.sent_at.iter().flat_map(HashMap::values).min()?;
        Some(oldest_sent_at.elapsed())
    }

    /// How long the next hop has been silent while a batch was in flight.
    pub(crate) fn silence_duration(&self) -> Duration {
        let state = self.state.lock();
        let current_silence = state.silent_since.map_or(Duration::ZERO, |since| since.elapsed());
        state.earlier_silence + current_silence
    }
}

impl InFlightBatchTrackerState {
    fn is_empty(&self) -> bool {
        self.sent_at.iter().all(HashMap::is_empty) && !self.has_probe.contains(&true)
    }

    /// Stops counting silence if nothing is in flight.
    fn pause_silence_if_empty(&mut self) {
        if !self.is_empty() {
            return;
        }

        if let Some(since) = self.silent_since.take() {
            self.earlier_silence += since.elapsed();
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
        let flight = InFlightBatchTracker::default();
        flight.insert(LeaseKey(1));
        advance(10 * SECOND).await;
        flight.insert(LeaseKey(2));
        assert_eq!(flight.len(), 2);
        assert_eq!(flight.oldest_age(), Some(10 * SECOND));
        assert_eq!(flight.silence_duration(), 10 * SECOND);

        flight.remove(&LeaseKey(1));
        flight.remove(&LeaseKey(2));
        advance(3600 * SECOND).await;
        assert!(flight.is_empty());
        assert_eq!(flight.oldest_age(), None);
        assert_eq!(flight.silence_duration(), 10 * SECOND);

        flight.insert(LeaseKey(1));
        advance(5 * SECOND).await;
        assert!(flight.remove(&LeaseKey(1)).is_some());
        flight.insert(LeaseKey(1));
        advance(5 * SECOND).await;
        assert_eq!(flight.silence_duration(), 20 * SECOND);

        flight.insert(LeaseKey(2));
        flight.remove(&LeaseKey(1));
        flight.reset_silence();
        assert_eq!(flight.silence_duration(), Duration::ZERO);

        advance(SECOND).await;
        assert_eq!(flight.silence_duration(), SECOND);
    }

    #[tokio::test(start_paused = true)]
    async fn the_lanes_of_a_link_may_use_the_same_keys() {
        let flight = InFlightBatchTracker::default();
        let backlog = flight.for_role(PumpRole::Backlog);
        let fresh = flight.for_role(PumpRole::Fresh);

        backlog.insert(LeaseKey(0));
        advance(SECOND).await;
        fresh.insert(LeaseKey(0));
        assert_eq!(flight.len(), 2);

        fresh.remove(&LeaseKey(0));
        assert_eq!(flight.len(), 1);
        assert_eq!(flight.oldest_age(), Some(SECOND));
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_link_is_not_silent() {
        let flight = InFlightBatchTracker::default();
        flight.insert(LeaseKey(1));
        flight.remove(&LeaseKey(1));
        flight.reset_silence();

        advance(3600 * SECOND).await;
        assert_eq!(flight.silence_duration(), Duration::ZERO);

        flight.insert(LeaseKey(2));
        assert_eq!(flight.silence_duration(), Duration::ZERO);
    }
}
