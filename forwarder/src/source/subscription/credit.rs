//! Credit-based flow control: limits how far a broker may push ahead of the next hop. Does no I/O.
//!
//! A broker pushes as many messages as allowed, regardless of size, but a slow next hop needs only a few. While too
//! many are buffered here, one new message is still allowed for every two that the next hop accepts, so that fresh
//! messages are not stuck at the broker.

use std::time::Duration;

use tokio::time::Instant;

const STEP: Duration = Duration::from_millis(500);

/// Measures the rate at which the next hop accepts messages.
#[derive(Debug)]
pub(super) struct Credit {
    /// The prefetch of the first SUBSCRIBE.
    first: usize,
    /// Total messages accepted by the next hop.
    taken: u64,
    /// When the current step began, and the total at that time.
    step: (Instant, u64),
    /// Messages accepted in the last complete step.
    last_step: u64,
}

impl Credit {
    pub(super) fn new(first: usize, now: Instant) -> Self {
        Self { first, taken: 0, step: (now, 0), last_step: 0 }
    }

    /// How many messages may be buffered or in transit: enough for half a second.
    pub(super) fn messages_max(&self) -> usize {
        let lately = self.last_step.max(self.taken - self.step.1);
        usize::try_from(lately).unwrap_or(usize::MAX).max(self.first)
    }

    /// How many more messages to allow while `coming` are buffered or in transit. `taken` is the total that the next
    /// hop has accepted.
    pub(super) fn more(&mut self, coming: usize, taken: u64, now: Instant) -> usize {
        let (began, before) = self.step;
        let steps = (now - began).as_millis() / STEP.as_millis();
        if steps > 0 {
            self.last_step = (taken - before) / u64::try_from(steps).unwrap_or(u64::MAX);
            self.step = (now, taken);
        }
        let earned = usize::try_from(taken / 2 - self.taken / 2).unwrap_or(usize::MAX);
        self.taken = taken;
        self.messages_max().saturating_sub(coming).max(earned)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_credit_covers_half_a_second_of_throughput() {
        let begin = Instant::now();
        let mut credit = Credit::new(8, begin);
        let mut more = |ms, taken| credit.more(0, taken, begin + Duration::from_millis(ms));
        assert_eq!(more(0, 0), 8);
        assert_eq!(more(100, 20), 20, "the next hop is fast");
        assert_eq!(more(500, 100), 100);
        assert_eq!(more(600, 110), 100);
        assert_eq!(more(2500, 300), 95);
        assert_eq!(more(2600, 300), 50, "200 in four steps");
        assert_eq!(more(60_000, 300), 8);
    }

    #[test]
    fn while_too_many_are_buffered_two_accepted_messages_earn_one_credit() {
        let begin = Instant::now();
        let mut credit = Credit::new(8, begin);
        assert_eq!(credit.more(8, 0, begin), 0);
        assert_eq!([1, 2, 2, 6].map(|taken| credit.more(100, taken, begin)), [0, 1, 0, 2]);
    }
}
