//! Decides how many batches a link may have in flight, and whether a batch was alone when its session ended.
//! Pure: no clock and no I/O. The caller reports sessions and answers.
//!
//! After silence the window starts at one batch and doubles with each round of receipts. After an ERROR, or a
//! close with outstanding receipts, batches go one at a time until as many are confirmed as had been in
//! flight. If such a session ends too, one batch was alone on it, and that batch rests.
//!
//! If a session that worked well is closed, the cause is usually the network. So the first close changes
//! nothing. A second close counts if it comes before as many batches are confirmed as had been in flight.

mod gentle;

use std::time::Duration;

use crate::batch::Lane;
use crate::sink::SinkEnd;
use gentle::GentleWindow;
pub(super) use gentle::Quickest;

/// Maximum number of batches that go one at a time before the window grows again. Without this limit, a wide
/// window would cost as many round trips after every error.
const ALONE_MAX: usize = 64;
/// Maximum number of batches in a row that are set aside. A next hop that refuses more than this probably
/// refuses everything, so the batches are not at fault.
const NAMED_MAX: u32 = 1024;
/// A link counts as refused after this many sessions in a row that the upstream ended without a receipt.
const FRUITLESS_MAX: u32 = 3;

/// The window of one link. It outlives the link's sessions.
#[derive(Debug)]
pub struct SendWindow {
    /// The sink finds out by itself which batch may be at fault, as the Graphite pool does.
    is_sinks_own: bool,
    /// Whether a batch rests after the next hop has fallen silent about it.
    blames_silence: bool,
    /// Keeps the way free for fresh batches.
    gentle: Option<GentleWindow>,
    width: usize,
    /// Number of batches that still go one at a time.
    alone: usize,
    /// Number of batches to confirm before another close is blamed on the network.
    doubted: usize,
    confirmed: u64,
    /// Batches that were refused by name since the last confirmation.
    named: u32,
    fruitless: u32,
    took_no_more: bool,
}

impl Default for SendWindow {
    fn default() -> Self {
        Self::new()
    }
}

impl SendWindow {
    /// The window for a STOMP upstream. Until something goes wrong, only the
    /// sink limits the batches in flight.
    pub fn new() -> Self {
        Self {
            is_sinks_own: false,
            blames_silence: true,
            gentle: None,
            width: usize::MAX,
            alone: 0,
            doubted: 0,
            confirmed: 0,
            named: 0,
            fruitless: 0,
            took_no_more: false,
        }
    }

    /// The window for a link in strict order. The others would overtake a batch that rests. A full next hop is silent about every
    /// batch, so silence lets none rest.
    pub fn in_order() -> Self {
        Self { blames_silence: false, ..Self::new() }
    }

    /// The window for a lane of a link that sends fresh batches first.
    pub fn of_lane(lane: Lane) -> Self {
        Self { gentle: Some(GentleWindow::new(lane)), ..Self::new() }
    }

    /// The window for a sink with several connections, such as the Graphite pool. Only the
    /// sink limits the batches in flight.
    pub fn unlimited() -> Self {
        Self { is_sinks_own: true, ..Self::new() }
    }

    /// Records that a session begins.
    pub fn session_began(&mut self) {
        self.confirmed = 0;
    }

    /// Number of batches that may be in flight together.
    pub fn size(&self) -> usize {
        let width = if self.alone > 0 { 1 } else { self.width };
        self.gentle.as_ref().map_or(width, |gentle| width.min(gentle.width()))
    }

    /// Records that a batch was sent, so that this many are in flight.
    pub fn sent(&mut self, in_flight: usize) {
        self.gentle.iter_mut().for_each(|gentle| gentle.sent(in_flight));
    }

    /// Records that the next hop confirmed a batch, this long after it was sent.
    pub fn confirmed(&mut self, since_sent: Duration) {
        self.gentle.iter_mut().for_each(|gentle| gentle.confirmed(since_sent));
        self.confirmed += 1;
        (self.fruitless, self.named) = (0, 0);
        self.answered();
    }

    /// Records that the next hop refused a batch by name. Returns `false` if the next hop refuses everything,
    /// so that this batch is not at fault.
    pub fn refused_by_name(&mut self) -> bool {
        self.answered();
        self.named = self.named.saturating_add(1);
        self.named <= NAMED_MAX
    }

    fn answered(&mut self) {
        self.doubted = self.doubted.saturating_sub(1);
        if self.alone > 0 {
            self.alone -= 1;
        } else {
            // One more for each receipt doubles the window with each round trip.
            self.width = self.width.saturating_add(1);
        }
    }

    /// Records that the sink ended with this many batches in flight. Returns whether
    /// the only one of them must rest.
    pub fn session_ended(&mut self, end: &SinkEnd, in_flight: usize) -> bool {
        let is_silent = matches!(end, SinkEnd::Silent(_));
        let was_tried = in_flight > 0 || self.named > NAMED_MAX;
        self.took_no_more = was_tried && (self.confirmed == 0 || is_silent);
        if self.is_sinks_own || !was_tried {
            return false;
        }
        let was_alone = in_flight == 1 && self.size() == 1;
        if !is_silent && self.confirmed == 0 {
            self.fruitless = self.fruitless.saturating_add(1);
        }
        match end {
            SinkEnd::Closed(_) if self.has_carried(in_flight) => self.doubted = in_flight,
            SinkEnd::Silent(_) => self.width = 1,
            SinkEnd::Error(_) | SinkEnd::Closed(_) => {
                self.doubted = 0;
                self.width = 1;
                self.alone = self.alone.max(in_flight).min(ALONE_MAX);
            }
        }
        was_alone && (self.blames_silence || !is_silent)
    }

    /// Batches confirmed in this session, or in the last one if it has ended.
    pub fn confirmed_in_session(&self) -> u64 {
        self.confirmed
    }

    /// Whether the upstream took nothing more in the last session: it confirmed none of the batches that were
    /// sent, or it fell silent about the rest.
    pub fn took_no_more(&self) -> bool {
        self.took_no_more
    }

    /// Whether the upstream refuses every batch.
    pub fn is_refused(&self) -> bool {
        self.fruitless >= FRUITLESS_MAX
    }

    /// Whether the session confirmed more batches than it left open, and no
    /// earlier close or error is in doubt.
    fn has_carried(&self, in_flight: usize) -> bool {
        self.confirmed > in_flight as u64 && self.doubted == 0 && self.alone == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SILENT: SinkEnd = SinkEnd::Silent(std::time::Duration::from_secs(60));

    fn error() -> SinkEnd {
        SinkEnd::Error("no".into())
    }

    fn closed() -> SinkEnd {
        SinkEnd::Closed("end of stream".into())
    }

    fn answer(window: &mut SendWindow, count: usize) {
        (0..count).for_each(|_| window.confirmed(Duration::ZERO));
    }

    /// A link in a new session, after an ERROR with `count` batches in flight.
    fn after_error(count: usize) -> SendWindow {
        let mut window = SendWindow::new();
        assert!(!window.session_ended(&error(), count), "the window was wide");
        window.session_began();
        window
    }

    #[test]
    fn without_failures_the_window_of_the_sink_counts() {
        let mut window = SendWindow::new();
        assert_eq!(window.size(), usize::MAX);
        assert!(!window.session_ended(&closed(), 0));
        assert_eq!(window.size(), usize::MAX);
    }

    #[test]
    fn in_strict_order_only_an_error_or_a_close_lets_a_batch_rest() {
        let mut window = SendWindow::in_order();
        for (end, rests) in [(SILENT, false), (SILENT, false), (error(), true), (closed(), true)] {
            window.session_began();
            assert_eq!(window.session_ended(&end, 1), rests, "{end:?}");
        }
    }

    #[test]
    fn after_silence_the_window_starts_at_one_and_doubles_each_round() {
        let mut window = SendWindow::new();
        window.session_ended(&SILENT, 50);
        window.session_began();
        for expected in [1, 2, 4, 8, 16] {
            assert_eq!(window.size(), expected);
            answer(&mut window, expected);
        }
    }

    #[test]
    fn after_an_error_or_a_close_batches_are_sent_alone_until_as_many_are_confirmed() {
        for end in [error(), closed()] {
            let mut window = SendWindow::new();
            window.session_ended(&end, 3);
            window.session_began();
            for _ in 0..4 {
                assert_eq!(window.size(), 1);
                window.confirmed(Duration::ZERO);
            }
            assert_eq!(window.size(), 2);
        }
    }

    /// Ends a session that works well with `count` batches in flight, and begins another one.
    fn after_cut(window: &mut SendWindow, count: usize) {
        answer(window, count + 1);
        assert!(!window.session_ended(&closed(), count));
        window.session_began();
    }

    #[test]
    fn one_close_does_not_slow_a_link_that_delivers() {
        let mut window = SendWindow::new();
        for _ in 0..3 {
            window.session_began();
            after_cut(&mut window, 200);
            assert_eq!(window.size(), usize::MAX);
        }
    }

    #[test]
    fn a_second_close_over_the_same_batches_or_an_error_slows_the_link() {
        for end in [closed(), error()] {
            let mut window = SendWindow::new();
            after_cut(&mut window, 200);
            answer(&mut window, 199);
            window.session_ended(&end, 2);
            assert_eq!(window.size(), 1);
        }
    }

    #[test]
    fn a_wide_window_does_not_make_the_link_slow_for_long() {
        let mut window = after_error(100_000);
        answer(&mut window, 200);
        assert!(window.size() > 100);
    }

    #[test]
    fn only_a_batch_that_was_sent_alone_rests() {
        assert!(!SendWindow::new().session_ended(&error(), 1), "the window allowed other batches in flight");
        assert!(!after_error(5).session_ended(&error(), 2));
        for end in [error(), closed(), SILENT] {
            assert!(after_error(5).session_ended(&end, 1));
        }
        let mut window = SendWindow::new();
        window.session_ended(&SILENT, 1);
        assert!(window.session_ended(&SILENT, 1));
    }

    #[test]
    fn a_silent_upstream_takes_no_more_even_if_it_confirmed_batches_before() {
        let check = |confirmed: usize, end: SinkEnd, in_flight: usize, expected: bool| {
            let mut window = SendWindow::new();
            window.session_began();
            answer(&mut window, confirmed);
            window.session_ended(&end, in_flight);
            assert_eq!(window.took_no_more(), expected, "{confirmed} {end} {in_flight}");
        };
        check(0, closed(), 1, true);
        check(0, SILENT, 1, true);
        check(1, SILENT, 1, true);
        check(1, SILENT, 0, false);
        check(1, closed(), 1, false);
        check(0, closed(), 0, false);
    }

    #[test]
    fn if_every_batch_is_refused_the_link_is_refused_until_one_is_confirmed() {
        let mut window = SendWindow::new();
        for number in 0..10 {
            assert_eq!(window.is_refused(), number >= FRUITLESS_MAX);
            window.session_began();
            window.session_ended(&closed(), 1);
        }
        window.session_began();
        assert!(window.is_refused());
        window.confirmed(Duration::ZERO);
        assert!(!window.is_refused());
    }

    #[test]
    fn after_many_refusals_by_name_no_more_batches_are_set_aside() {
        let mut window = SendWindow::new();
        assert!((0..NAMED_MAX).all(|_| window.refused_by_name()));
        assert!(!window.refused_by_name());
        window.confirmed(Duration::ZERO);
        assert!(window.refused_by_name());
    }

    #[test]
    fn a_sink_that_finds_poison_batches_itself_keeps_its_window() {
        let mut window = SendWindow::unlimited();
        for end in [error(), closed(), SILENT] {
            (0..9).for_each(|_| assert!(!window.session_ended(&end, 1)));
        }
        assert_eq!(window.size(), usize::MAX);
        assert!(!window.is_refused());
    }
}
