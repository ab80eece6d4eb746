//! Isolates poison batches, and detects a next hop that rejects every batch. Does no I/O.
//!
//! A sink only reports which batches were lost together. A single loss changes nothing, because the network is the
//! usual cause. If a batch is lost again, or the next hop responds with an error, the link falls back to one batch in
//! flight. Each response then raises the limit by one, as in slow start. A batch that is sent alone and lost enters
//! retry backoff.

use std::collections::HashSet;

use crate::batch::LeaseKey;
use crate::sink::SinkEnd;

/// Maximum number of lost batches to track. A batch that is delivered over another path never gets a response here.
const SUSPECTS_MAX: usize = 100_000;
/// Maximum number of consecutive batches to set aside. A next hop that rejects more probably rejects everything, so the
/// batches are not the cause.
const NAMED_MAX: u32 = 1024;
/// A link enters the `refused` state after this many consecutive sessions that lost batches and confirmed none.
const FRUITLESS_MAX: u32 = 3;

/// The failure history of one link, kept across sessions.
#[derive(Debug)]
pub struct Blame {
    is_in_order: bool,
    /// Lost batches that have had no response since.
    suspects: HashSet<LeaseKey>,
    /// Number of batches that may be in flight together.
    together_max: usize,
    /// The batch that was sent while the in-flight limit was one.
    alone: Option<LeaseKey>,
    /// Number of batches explicitly rejected since the last confirmation.
    named: u32,
    /// Number of sessions since the last confirmation that lost batches for a reason other than a timeout.
    fruitless: u32,
    session: Session,
}

/// The current or most recent session.
#[derive(Debug, Default)]
struct Session {
    has_confirmed: bool,
    has_lost: bool,
    took_no_more: bool,
}

impl Blame {
    /// With strict ordering, a timeout never puts a batch into retry backoff: later batches would overtake it, and a
    /// full next hop times out on every batch.
    pub fn new(is_in_order: bool) -> Self {
        Self {
            is_in_order,
            suspects: HashSet::new(),
            together_max: usize::MAX,
            alone: None,
            named: 0,
            fruitless: 0,
            session: Session::default(),
        }
    }

    pub(super) fn session_began(&mut self) {
        self.session = Session::default();
    }

    /// Number of batches that may be in flight together.
    pub(super) fn together_max(&self) -> usize {
        self.together_max
    }

    pub(super) fn sent(&mut self, key: LeaseKey) {
        self.alone = if self.together_max == 1 { Some(key) } else { None };
    }

    pub(super) fn confirmed(&mut self, key: LeaseKey) {
        self.session.has_confirmed = true;
        self.fruitless = 0;
        self.named = 0;
        self.answered(key);
    }

    /// Records that the next hop explicitly rejected a batch. Returns `false` if the next hop is rejecting everything,
    /// in which case this batch is not the cause.
    pub(super) fn refused_by_name(&mut self, key: LeaseKey) -> bool {
        self.answered(key);
        self.named = self.named.saturating_add(1);

        if self.named > NAMED_MAX {
            self.session.has_lost = true;
            return false;
        }
        true
    }

    fn answered(&mut self, key: LeaseKey) {
        self.suspects.remove(&key);

        if self.suspects.is_empty() {
            self.together_max = usize::MAX;
        } else {
            self.together_max = self.together_max.saturating_add(1);
        }
    }

    /// Records that these batches were lost together and that one of them may be the cause. Returns whether they must
    /// enter retry backoff.
    pub(super) fn lost(&mut self, keys: &[LeaseKey]) -> bool {
        if !keys.is_empty() {
            self.session.has_lost = true;
        }

        let is_repeated_loss = keys.iter().any(|key| self.suspects.contains(key));
        if is_repeated_loss {
            self.together_max = 1;
        }

        if self.suspects.len() > SUSPECTS_MAX {
            self.suspects.clear();
        }
        self.suspects.extend(keys);

        match self.alone.take() {
            Some(isolated_key) => keys == [isolated_key],
            None => false,
        }
    }

    /// Records that the sink failed with `in_flight` batches outstanding, of which `keys` may be the cause. Returns
    /// whether those batches must enter retry backoff.
    pub(super) fn session_ended(&mut self, end: &SinkEnd, keys: &[LeaseKey], in_flight: usize) -> bool {
        let was_isolated = self.lost(keys);
        let Session { has_confirmed, has_lost, .. } = self.session;
        let is_timeout = matches!(end, SinkEnd::Silent(_));

        // If a working session is merely disconnected, the network is the likely cause.
        let is_network_failure = matches!(end, SinkEnd::Closed(_)) && has_confirmed;
        if !keys.is_empty() && !is_network_failure {
            self.together_max = 1;
        }

        let has_undelivered_batches = in_flight > 0 || self.named > NAMED_MAX;
        self.session.took_no_more = has_undelivered_batches && (!has_confirmed || is_timeout);

        if has_lost && !has_confirmed && !is_timeout {
            self.fruitless = self.fruitless.saturating_add(1);
        }

        let must_keep_order = self.is_in_order && is_timeout;
        was_isolated && !must_keep_order
    }

    /// Whether the current or most recent session confirmed a batch.
    pub(super) fn has_confirmed(&self) -> bool {
        self.session.has_confirmed
    }

    /// Whether the upstream stopped accepting batches in the last session: it confirmed none, or timed out on the
    /// remaining ones.
    pub(super) fn took_no_more(&self) -> bool {
        self.session.took_no_more
    }

    /// Whether the upstream is rejecting every batch.
    pub(super) fn is_refused(&self) -> bool {
        self.fruitless >= FRUITLESS_MAX
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;
    use crate::fault::FaultKind;

    const SILENT: SinkEnd = SinkEnd::Silent(std::time::Duration::from_secs(60));

    fn error() -> SinkEnd {
        SinkEnd::Error("no".into(), FaultKind::Other)
    }

    fn closed() -> SinkEnd {
        SinkEnd::Closed("end of stream".into())
    }

    /// Simulates a session that confirms some batches and fails with others in flight. Returns whether the lost batches
    /// enter retry backoff.
    fn session(detector: &mut Blame, confirmed: Range<u64>, lost: Range<u64>, end: &SinkEnd) -> bool {
        detector.session_began();
        for key in confirmed {
            detector.confirmed(LeaseKey(key));
        }

        let lost_keys: Vec<_> = lost.map(LeaseKey).collect();
        for &key in &lost_keys {
            detector.sent(key);
        }
        detector.session_ended(end, &lost_keys, lost_keys.len())
    }

    #[test]
    fn a_disconnect_slows_a_link_only_if_a_batch_is_lost_twice() {
        let mut detector = Blame::new(false);
        for (confirmed, lost) in [(0..1, 1..200), (1..300, 300..500)] {
            assert!(!session(&mut detector, confirmed, lost, &closed()));
            assert_eq!(detector.together_max(), usize::MAX);
        }

        assert!(!session(&mut detector, 300..499, 499..600, &closed()));
        assert_eq!(detector.together_max(), 1);
    }

    #[test]
    fn each_response_allows_one_more_batch_until_no_suspect_is_left() {
        for end in [error(), closed(), SILENT] {
            let mut detector = Blame::new(false);
            session(&mut detector, 0..0, 0..3, &end);

            let limits = [0, 1, 2].map(|key| {
                detector.confirmed(LeaseKey(key));
                detector.together_max()
            });
            assert_eq!(limits, [2, 3, usize::MAX]);
        }
    }

    #[test]
    fn only_a_batch_that_was_sent_alone_backs_off() {
        for (is_in_order, end, backs_off) in
            [(false, error(), true), (false, SILENT, true), (true, closed(), true), (true, SILENT, false)]
        {
            let mut detector = Blame::new(is_in_order);
            assert!(!session(&mut detector, 0..0, 0..1, &end), "the in-flight limit was above one");
            assert_eq!(session(&mut detector, 0..0, 0..1, &end), backs_off, "{end:?}");
        }
    }

    #[test]
    fn a_timeout_counts_as_not_accepting_even_after_earlier_confirmations() {
        for (confirmed, end, in_flight, expected) in [
            (0, closed(), 1, true),
            (0, SILENT, 1, true),
            (1, SILENT, 1, true),
            (1, SILENT, 0, false),
            (1, closed(), 1, false),
            (0, closed(), 0, false),
        ] {
            let mut detector = Blame::new(false);
            session(&mut detector, 0..confirmed, 5..5 + in_flight, &end);
            assert_eq!(detector.took_no_more(), expected, "{confirmed} {end} {in_flight}");
        }
    }

    #[test]
    fn if_every_batch_is_lost_the_link_is_refused_until_one_is_confirmed() {
        let mut detector = Blame::new(false);
        for number in 0..10 {
            assert_eq!(detector.is_refused(), number >= FRUITLESS_MAX);
            session(&mut detector, 0..0, 0..1, &closed());
        }

        detector.confirmed(LeaseKey(0));
        assert!(!detector.is_refused());
    }

    #[test]
    fn after_many_explicit_rejections_no_more_batches_are_set_aside() {
        let mut detector = Blame::new(false);
        let key = LeaseKey(0);

        assert!((0..NAMED_MAX).all(|_| detector.refused_by_name(key)));
        assert!(!detector.refused_by_name(key));

        detector.confirmed(key);
        assert!(detector.refused_by_name(key));
    }
}
