//! Credit-based flow control: limits how far a broker may push ahead of the next hop. Does no I/O.
//!
//! A broker pushes as many messages as allowed, regardless of size, but a slow next hop needs only a few. While too
//! many are buffered here, one new message is still allowed for every two that the next hop accepts, so that fresh
//! messages are not stuck at the broker.

use std::time::Duration;

use tokio::time::Instant;

/// The interval over which the throughput of the next hop is measured.
const THROUGHPUT_INTERVAL: Duration = Duration::from_millis(500);
/// While too many messages are buffered, the next hop must accept this many to earn one credit.
const ACCEPTED_MESSAGES_PER_CREDIT: u64 = 2;

/// Measures the rate at which the next hop accepts messages.
#[derive(Debug)]
pub(super) struct PrefetchCreditController {
    /// The prefetch of the first SUBSCRIBE.
    initial_prefetch: usize,
    /// Total messages accepted by the next hop.
    total_accepted: u64,
    interval_started_at: Instant,
    /// The total at the start of the current interval.
    total_at_interval_start: u64,
    /// Messages accepted in the last complete interval.
    accepted_in_last_interval: u64,
}

impl PrefetchCreditController {
    pub(super) fn new(initial_prefetch: usize, now: Instant) -> Self {
        Self {
            initial_prefetch,
            total_accepted: 0,
            interval_started_at: now,
            total_at_interval_start: 0,
            accepted_in_last_interval: 0,
        }
    }

    /// How many messages may be buffered or in transit: enough for half a second.
    pub(super) fn max_pending_messages(&self) -> usize {
        let accepted_in_interval = self.total_accepted - self.total_at_interval_start;
        let throughput = self.accepted_in_last_interval.max(accepted_in_interval);
        usize::try_from(throughput)
            .unwrap_or(usize::MAX)
            .max(self.initial_prefetch)
    }

    /// Returns how many more messages to allow while `pending_messages` are buffered or in transit. `total_accepted` is
    /// the total that the next hop has accepted.
    pub(super) fn grant_credit(
        &mut self,
        pending_messages: usize,
        total_accepted: u64,
        now: Instant,
    ) -> usize {
        let elapsed_intervals =
            (now - self.interval_started_at).as_millis() / THROUGHPUT_INTERVAL.as_millis();
        if elapsed_intervals > 0 {
            let accepted_messages = total_accepted - self.total_at_interval_start;
            self.accepted_in_last_interval =
                accepted_messages / u64::try_from(elapsed_intervals).unwrap_or(u64::MAX);
            self.interval_started_at = now;
            self.total_at_interval_start = total_accepted;
        }

        // Divide the totals, not their difference. With one accepted message per call, 1 / 2 would never earn credit.
        let earned_credit = total_accepted / ACCEPTED_MESSAGES_PER_CREDIT
            - self.total_accepted / ACCEPTED_MESSAGES_PER_CREDIT;
        self.total_accepted = total_accepted;

        let free_capacity = self.max_pending_messages().saturating_sub(pending_messages);
        free_capacity.max(usize::try_from(earned_credit).unwrap_or(usize::MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_credit_covers_half_a_second_of_throughput() {
        let start = Instant::now();
        let mut credit = PrefetchCreditController::new(8, start);
        let mut grant_at = |ms, total| credit.grant_credit(0, total, start + Duration::from_millis(ms));

        assert_eq!(grant_at(0, 0), 8);
        assert_eq!(grant_at(100, 20), 20, "the next hop is fast");
        assert_eq!(grant_at(500, 100), 100);
        assert_eq!(grant_at(600, 110), 100);
        assert_eq!(grant_at(2500, 300), 95);
        assert_eq!(grant_at(2600, 300), 50, "200 in four intervals");
        assert_eq!(grant_at(60_000, 300), 8);
    }

    #[test]
    fn while_too_many_are_buffered_two_accepted_messages_earn_one_credit() {
        let start = Instant::now();
        let mut credit = PrefetchCreditController::new(8, start);

        assert_eq!(credit.grant_credit(8, 0, start), 0);
        assert_eq!([1, 2, 2, 6].map(|total| credit.grant_credit(100, total, start)), [0, 1, 0, 2]);
    }
}
