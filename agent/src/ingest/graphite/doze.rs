//! Decides when a connection may doze. Pure: the caller passes the time.
//!
//! collectd writes a report in a dozen pieces, and a wake-up costs more than the lines of a piece. These lines would wait for
//! the end of their round anyway. So they wait in the kernel, which wakes the session only for many bytes or the end of the stream.

use std::time::Duration;

use tokio::time::Instant;

/// So many bytes wake a session that dozes.
pub(super) const WAKING_BYTES: usize = 16 * 1024;
/// A read of this size is a sender's full buffer, and more will follow.
const PIECE_BYTES: usize = 1024;
/// A doze ends this long before its round, so that its lines share that commit also on a busy machine.
const BEFORE_THE_END: Duration = Duration::from_millis(20);

/// Knows how a connection sends.
#[derive(Debug, Default)]
pub(super) struct Doze {
    /// The end of the round in which it was read last.
    round: Option<Instant>,
    /// Whether it has sent a line without a time. Such a line gets the time at which it is read, so it must not wait.
    pub(super) has_timeless: bool,
}

impl Doze {
    /// Notes a read of so many `bytes`. Returns until when the connection may doze, if more is likely to come in this round.
    pub(super) fn after(&mut self, bytes: usize, now: Instant, flush_deadline: Instant) -> Option<Instant> {
        let goes_on = self.round.replace(flush_deadline) == Some(flush_deadline) || bytes >= PIECE_BYTES;
        (goes_on && !self.has_timeless && bytes < WAKING_BYTES && now + BEFORE_THE_END < flush_deadline)
            .then(|| flush_deadline - BEFORE_THE_END)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_report_in_small_pieces_dozes() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut doze = Doze::default();
        assert_eq!(doze.after(80, at(0), at(250)), None, "a lone line");
        assert_eq!(doze.after(80, at(1), at(250)), Some(at(230)), "a further one");
        assert_eq!(doze.after(80, at(231), at(250)), None, "the end of the doze");
        assert_eq!(doze.after(1428, at(1000), at(1250)), Some(at(1230)), "a piece of collectd");
        assert_eq!(doze.after(60_000, at(2000), at(2250)), None, "full speed");
    }
}
