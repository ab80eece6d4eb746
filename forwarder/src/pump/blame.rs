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
    together_max: usize,
    /// The batch that was sent while the in-flight limit was one.
    alone: Option<LeaseKey>,
    /// Number of batches explicitly rejected since the last confirmation.
    named: u32,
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
        self.alone = (self.together_max == 1).then_some(key);
    }

    pub(super) fn confirmed(&mut self, key: LeaseKey) {
        self.session.has_confirmed = true;
        (self.fruitless, self.named) = (0, 0);
        self.answered(key);
    }

    /// Records that the next hop explicitly rejected a batch. Returns `false` if the next hop is rejecting everything,
    /// in which case this batch is not the cause.
    pub(super) fn refused_by_name(&mut self, key: LeaseKey) -> bool {
        self.answered(key);
        self.named = self.named.saturating_add(1);
        self.session.has_lost |= self.named > NAMED_MAX;
        self.named <= NAMED_MAX
    }

    fn answered(&mut self, key: LeaseKey) {
        self.suspects.remove(&key);
        self.together_max =
            if self.suspects.is_empty() { usize::MAX } else { self.together_max.saturating_add(1) };
    }

    /// Records that these batches were lost together and that one of them may be the cause. Returns whether they must
    /// enter retry backoff.
    pub(super) fn lost(&mut self, keys: &[LeaseKey]) -> bool {
        self.session.has_lost |= !keys.is_empty();
        if keys.iter().any(|key| self.suspects.contains(key)) {
            self.together_max = 1;
        }
        if self.suspects.len() > SUSPECTS_MAX {
            self.suspects.clear();
        }
        self.suspects.extend(keys);
        self.alone.take().is_some_and(|alone| keys == [alone])
    }

    /// Records that the sink failed with `in_flight` batches outstanding, of which `keys` may be the cause. Returns
    /// whether those batches must enter retry backoff.
    pub(super) fn session_ended(&mut self, end: &SinkEnd, keys: &[LeaseKey], in_flight: usize) -> bool {
        let was_alone = self.lost(keys);
        let Session { has_confirmed, has_lost, .. } = self.session;
        let is_silent = matches!(end, SinkEnd::Silent(_));
        let is_cut = matches!(end, SinkEnd::Closed(_)) && has_confirmed;
        if !keys.is_empty() && !is_cut {
            self.together_max = 1;
        }
        self.session.took_no_more =
            (in_flight > 0 || self.named > NAMED_MAX) && (!has_confirmed || is_silent);
        self.fruitless = self.fruitless.saturating_add((has_lost && !has_confirmed && !is_silent).into());
        was_alone && !(self.is_in_order && is_silent)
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
    fn session(blame: &mut Blame, confirmed: Range<u64>, lost: Range<u64>, end: &SinkEnd) -> bool {
        blame.session_began();
        confirmed.for_each(|key| blame.confirmed(LeaseKey(key)));
        let lost: Vec<_> = lost.map(LeaseKey).collect();
        lost.iter().for_each(|&key| blame.sent(key));
        blame.session_ended(end, &lost, lost.len())
    }

    #[test]
    fn a_disconnect_slows_a_link_only_if_a_batch_is_lost_twice() {
        let mut blame = Blame::new(false);
        for (confirmed, lost) in [(0..1, 1..200), (1..300, 300..500)] {
            assert!(!session(&mut blame, confirmed, lost, &closed()));
            assert_eq!(blame.together_max(), usize::MAX);
        }
        assert!(!session(&mut blame, 300..499, 499..600, &closed()));
        assert_eq!(blame.together_max(), 1);
    }

    #[test]
    fn each_response_allows_one_more_batch_until_no_suspect_is_left() {
        for end in [error(), closed(), SILENT] {
            let mut blame = Blame::new(false);
            session(&mut blame, 0..0, 0..3, &end);
            let allowed = [0, 1, 2].map(|key| {
                blame.confirmed(LeaseKey(key));
                blame.together_max()
            });
            assert_eq!(allowed, [2, 3, usize::MAX]);
        }
    }

    #[test]
    fn only_a_batch_that_was_sent_alone_backs_off() {
        for (is_in_order, end, rests) in
            [(false, error(), true), (false, SILENT, true), (true, closed(), true), (true, SILENT, false)]
        {
            let mut blame = Blame::new(is_in_order);
            assert!(!session(&mut blame, 0..0, 0..1, &end), "the in-flight limit was above one");
            assert_eq!(session(&mut blame, 0..0, 0..1, &end), rests, "{end:?}");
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
            let mut blame = Blame::new(false);
            session(&mut blame, 0..confirmed, 5..5 + in_flight, &end);
            assert_eq!(blame.took_no_more(), expected, "{confirmed} {end} {in_flight}");
        }
    }

    #[test]
    fn if_every_batch_is_lost_the_link_is_refused_until_one_is_confirmed() {
        let mut blame = Blame::new(false);
        for number in 0..10 {
            assert_eq!(blame.is_refused(), number >= FRUITLESS_MAX);
            session(&mut blame, 0..0, 0..1, &closed());
        }
        blame.confirmed(LeaseKey(0));
        assert!(!blame.is_refused());
    }

    #[test]
    fn after_many_explicit_rejections_no_more_batches_are_set_aside() {
        let (mut blame, key) = (Blame::new(false), LeaseKey(0));
        assert!((0..NAMED_MAX).all(|_| blame.refused_by_name(key)));
        assert!(!blame.refused_by_name(key));
        blame.confirmed(key);
        assert!(blame.refused_by_name(key));
    }
}
