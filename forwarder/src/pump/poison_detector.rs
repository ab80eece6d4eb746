//! Isolates poison batches, and detects a next hop that rejects every batch. Does no I/O.
//!
//! A sink only reports which batches were lost together. A single loss changes nothing, because the network is the
//! usual cause. If a batch is lost again, or the next hop responds with an error, the link falls back to one batch in
//! flight. Each response then raises the limit by one, as in slow start. A batch that is sent alone and lost enters
//! retry backoff.

use std::collections::HashSet;

use crate::batch::LeaseKey;
use crate::link_error::ClassifyLinkError as _;
use crate::sink::SinkError;

/// Maximum number of lost batches to track. A batch that is delivered over another path never gets a response here.
const MAX_POISON_SUSPECTS: usize = 100_000;
/// Maximum number of consecutive batches to set aside. A next hop that rejects more probably rejects everything, so the
/// batches are not the cause.
const MAX_CONSECUTIVE_REJECTIONS: u32 = 1024;
/// A link enters the `refused` state after this many consecutive sessions that lost batches and confirmed none.
const MAX_FAILED_SESSIONS: u32 = 3;

/// The failure history of one link, kept across sessions.
#[derive(Debug)]
pub struct PoisonDetector {
    is_ordered: bool,
    /// Lost batches that have had no response since.
    suspects: HashSet<LeaseKey>,
    /// Number of batches that may be in flight together.
    max_in_flight: usize,
    /// The batch that was sent while the in-flight limit was one.
    isolated_batch: Option<LeaseKey>,
    /// Number of batches explicitly rejected since the last confirmation.
    consecutive_rejections: u32,
    /// Number of sessions since the last confirmation that lost batches for a reason other than a timeout.
    failed_sessions: u32,
    session: SessionDeliveryFlags,
}

/// The current or most recent session.
#[derive(Debug, Default)]
struct SessionDeliveryFlags {
    has_confirmed: bool,
    has_lost: bool,
    has_stopped_accepting: bool,
}

impl PoisonDetector {
    /// With strict ordering, a timeout never puts a batch into retry backoff: later batches would overtake it, and a
    /// full next hop times out on every batch.
    pub fn new(is_ordered: bool) -> Self {
        Self {
            is_ordered,
            suspects: HashSet::new(),
            max_in_flight: usize::MAX,
            isolated_batch: None,
            consecutive_rejections: 0,
            failed_sessions: 0,
            session: SessionDeliveryFlags::default(),
        }
    }

    pub(super) fn on_session_started(&mut self) {
        self.session = SessionDeliveryFlags::default();
    }

    /// Number of batches that may be in flight together.
    pub(super) fn max_in_flight(&self) -> usize {
        self.max_in_flight
    }

    pub(super) fn on_sent(&mut self, key: LeaseKey) {
        self.isolated_batch = if self.max_in_flight == 1 { Some(key) } else { None };
    }

    pub(super) fn on_confirmed(&mut self, key: LeaseKey) {
        self.session.has_confirmed = true;
        self.failed_sessions = 0;
        self.consecutive_rejections = 0;
        self.clear_suspect_and_raise_limit(key);
    }

    /// Records that the next hop explicitly rejected a batch. Returns `false` if the next hop is rejecting everything,
    /// in which case this batch is not the cause.
    pub(super) fn try_blame_rejected_batch(&mut self, key: LeaseKey) -> bool {
        self.clear_suspect_and_raise_limit(key);
        self.consecutive_rejections = self.consecutive_rejections.saturating_add(1);

        if self.consecutive_rejections > MAX_CONSECUTIVE_REJECTIONS {
            self.session.has_lost = true;
            return false;
        }
        true
    }

    fn clear_suspect_and_raise_limit(&mut self, key: LeaseKey) {
        self.suspects.remove(&key);

        if self.suspects.is_empty() {
            self.max_in_flight = usize::MAX;
        } else {
            self.max_in_flight = self.max_in_flight.saturating_add(1);
        }
    }

    /// Records that these batches were lost together and that one of them may be the cause. Returns whether they must
    /// enter retry backoff.
    pub(super) fn record_loss_and_check_backoff(&mut self, keys: &[LeaseKey]) -> bool {
        if !keys.is_empty() {
            self.session.has_lost = true;
        }

        let is_repeated_loss = keys.iter().any(|key| self.suspects.contains(key));
        if is_repeated_loss {
            self.max_in_flight = 1;
        }

        if self.suspects.len() > MAX_POISON_SUSPECTS {
            self.suspects.clear();
        }
        self.suspects.extend(keys);

        match self.isolated_batch.take() {
            Some(isolated_key) => keys == [isolated_key],
            None => false,
        }
    }

    /// Records that the sink failed with `in_flight` batches outstanding, of which `keys` may be the cause. Returns
    /// whether those batches must enter retry backoff.
    pub(super) fn record_failure_and_check_backoff(
        &mut self,
        end: &SinkError,
        keys: &[LeaseKey],
        in_flight: usize,
    ) -> bool {
        // The next hop has not seen these batches, so they are no suspects. Another endpoint may have a working path.
        if end.classify().kind.is_network_failure() {
            self.session.has_stopped_accepting = in_flight > 0;
            return false;
        }

        let was_isolated = self.record_loss_and_check_backoff(keys);
        let SessionDeliveryFlags { has_confirmed, has_lost, .. } = self.session;
        let is_timeout = matches!(end, SinkError::Timeout(_));

        // If a working session is merely disconnected, the network is the likely cause.
        let is_mere_disconnect = matches!(end, SinkError::Closed(_)) && has_confirmed;
        if !keys.is_empty() && !is_mere_disconnect {
            self.max_in_flight = 1;
        }

        let has_undelivered_batches =
            in_flight > 0 || self.consecutive_rejections > MAX_CONSECUTIVE_REJECTIONS;
        self.session.has_stopped_accepting = is_timeout || (has_undelivered_batches && !has_confirmed);

        if has_lost && !has_confirmed && !is_timeout {
            self.failed_sessions = self.failed_sessions.saturating_add(1);
        }

        let must_keep_order = self.is_ordered && is_timeout;
        was_isolated && !must_keep_order
    }

    /// Whether the current or most recent session confirmed a batch.
    pub(super) fn has_confirmed_in_session(&self) -> bool {
        self.session.has_confirmed
    }

    /// Whether the upstream stopped accepting batches in the last session: it confirmed none, or timed out.
    pub(super) fn has_upstream_stopped_accepting(&self) -> bool {
        self.session.has_stopped_accepting
    }

    /// Whether the upstream is rejecting every batch.
    pub(super) fn is_every_batch_rejected(&self) -> bool {
        self.failed_sessions >= MAX_FAILED_SESSIONS
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;
    use crate::link_error::LinkErrorKind;

    const TIMEOUT_ERROR: SinkError = SinkError::Timeout(std::time::Duration::from_secs(60));

    fn upstream_error() -> SinkError {
        SinkError::Upstream("no".into(), LinkErrorKind::Other)
    }

    fn connection_closed() -> SinkError {
        SinkError::Closed("end of stream".into())
    }

    #[test]
    fn network_failures_blame_neither_a_batch_nor_the_next_hop() {
        let mut detector = PoisonDetector::new(false);
        let failure = SinkError::Network(crate::link_error::NetworkFailure::Unacknowledged);

        for _ in 0..2 * MAX_FAILED_SESSIONS {
            assert!(!simulate_session(&mut detector, 0..0, 0..1, &failure));
        }
        assert!(!detector.is_every_batch_rejected());
        assert_eq!(detector.max_in_flight(), usize::MAX);
    }

    /// Simulates a session that confirms some batches and fails with others in flight. Returns whether the lost batches
    /// enter retry backoff.
    fn simulate_session(
        detector: &mut PoisonDetector,
        confirmed: Range<u64>,
        lost: Range<u64>,
        end: &SinkError,
    ) -> bool {
        detector.on_session_started();
        for key in confirmed {
            detector.on_confirmed(LeaseKey(key));
        }

        let lost_keys: Vec<_> = lost.map(LeaseKey).collect();
        for &key in &lost_keys {
            detector.on_sent(key);
        }
        detector.record_failure_and_check_backoff(end, &lost_keys, lost_keys.len())
    }

    #[test]
    fn a_disconnect_slows_a_link_only_if_a_batch_is_lost_twice() {
        let mut detector = PoisonDetector::new(false);
        for (confirmed, lost) in [(0..1, 1..200), (1..300, 300..500)] {
            assert!(!simulate_session(&mut detector, confirmed, lost, &connection_closed()));
            assert_eq!(detector.max_in_flight(), usize::MAX);
        }

        assert!(!simulate_session(&mut detector, 300..499, 499..600, &connection_closed()));
        assert_eq!(detector.max_in_flight(), 1);
    }

    #[test]
    fn each_response_allows_one_more_batch_until_no_suspect_is_left() {
        for end in [upstream_error(), connection_closed(), TIMEOUT_ERROR] {
            let mut detector = PoisonDetector::new(false);
            simulate_session(&mut detector, 0..0, 0..3, &end);

            let limits = [0, 1, 2].map(|key| {
                detector.on_confirmed(LeaseKey(key));
                detector.max_in_flight()
            });
            assert_eq!(limits, [2, 3, usize::MAX]);
        }
    }

    #[test]
    fn only_a_batch_that_was_sent_alone_backs_off() {
        for (is_ordered, end, backs_off) in [
            (false, upstream_error(), true),
            (false, TIMEOUT_ERROR, true),
            (true, connection_closed(), true),
            (true, TIMEOUT_ERROR, false),
        ] {
            let mut detector = PoisonDetector::new(is_ordered);
            assert!(!simulate_session(&mut detector, 0..0, 0..1, &end), "the in-flight limit was above one");
            assert_eq!(simulate_session(&mut detector, 0..0, 0..1, &end), backs_off, "{end:?}");
        }
    }

    #[test]
    fn a_timeout_counts_as_not_accepting_even_after_earlier_confirmations() {
        for (confirmed, end, in_flight, expected) in [
            (0, connection_closed(), 1, true),
            (0, TIMEOUT_ERROR, 1, true),
            (1, TIMEOUT_ERROR, 1, true),
            // A link with a closed window has only a heartbeat in flight.
            (1, TIMEOUT_ERROR, 0, true),
            (1, connection_closed(), 1, false),
            (0, connection_closed(), 0, false),
        ] {
            let mut detector = PoisonDetector::new(false);
            simulate_session(&mut detector, 0..confirmed, 5..5 + in_flight, &end);
            assert_eq!(detector.has_upstream_stopped_accepting(), expected, "{confirmed} {end} {in_flight}");
        }
    }

    #[test]
    fn if_every_batch_is_lost_the_link_is_refused_until_one_is_confirmed() {
        let mut detector = PoisonDetector::new(false);
        for number in 0..10 {
            assert_eq!(detector.is_every_batch_rejected(), number >= MAX_FAILED_SESSIONS);
            simulate_session(&mut detector, 0..0, 0..1, &connection_closed());
        }

        detector.on_confirmed(LeaseKey(0));
        assert!(!detector.is_every_batch_rejected());
    }

    #[test]
    fn after_many_explicit_rejections_no_more_batches_are_set_aside() {
        let mut detector = PoisonDetector::new(false);
        let key = LeaseKey(0);

        assert!((0..MAX_CONSECUTIVE_REJECTIONS).all(|_| detector.try_blame_rejected_batch(key)));
        assert!(!detector.try_blame_rejected_batch(key));

        detector.on_confirmed(key);
        assert!(detector.try_blame_rejected_batch(key));
    }
}
