//! Spaces out the batches of one kind of traffic, with two leaky buckets. Pure.
//!
//! One bucket enforces the pace, and the other a minimum rate. The next batch may go when either is empty. For example,
//! a sender that reports 600,000 lines once a minute leaves a gap of 60 s. The first batch after the gap pays for it, and
//! the following batches trickle at the minimum rate until that debt is paid.

use std::time::Duration;

use tokio::time::Instant;

/// A pause is extended by this much, so that several batches go together. Larger messages compress better.
const BATCHING_DELAY: Duration = Duration::from_millis(500);
/// Unused time is credited up to this much. It covers the batching delay, and a spool that runs once per second.
const MAX_CREDIT_SECONDS: f64 = 2.0;
/// Traffic that has not used its turn for this long has ended.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The time that one batch takes at the pace, and at the minimum rate.
#[derive(Debug, Clone, Copy)]
pub(super) struct BatchCost {
    pub(super) seconds: f64,
    pub(super) seconds_at_min_rate: f64,
    /// The limit for the accumulated debt.
    pub(super) max_debt_seconds: f64,
}

/// The debts of both buckets. A negative debt is credit.
#[derive(Debug, Default)]
pub(super) struct SendSchedule {
    debt_seconds: f64,
    min_rate_debt_seconds: f64,
    updated_at: Option<Instant>,
    /// The end of the latest pause.
    resume_at: Option<Instant>,
}

impl SendSchedule {
    pub(super) fn paused_until(&self, now: Instant) -> Option<Instant> {
        self.resume_at.filter(|&time| time > now)
    }

    /// Whether the schedule has delayed a batch within `duration`.
    pub(super) fn has_paused_within(&self, duration: Duration, now: Instant) -> bool {
        self.resume_at.is_some_and(|time| now < time + duration)
    }

    /// Whether the traffic has ended, so that the next batch starts a new catch-up.
    pub(super) fn is_idle(&self, now: Instant) -> bool {
        let has_recent_batch = self.updated_at.is_some_and(|time| now < time + IDLE_TIMEOUT);
        !has_recent_batch && !self.has_paused_within(IDLE_TIMEOUT, now)
    }

    /// Charges a batch that is sent at `now`.
    pub(super) fn charge(&mut self, cost: BatchCost, now: Instant) {
        self.add_debt(cost.seconds, now);
        self.debt_seconds = self.debt_seconds.min(cost.max_debt_seconds);

        // The minimum rate applies to each batch by itself, however fast the pace has sent earlier ones.
        self.min_rate_debt_seconds = self.min_rate_debt_seconds.min(0.0) + cost.seconds_at_min_rate;

        let wait_seconds = self.debt_seconds.min(self.min_rate_debt_seconds);
        if wait_seconds > 0.0
            && let Ok(wait) = Duration::try_from_secs_f64(wait_seconds)
        {
            self.resume_at = Some(now + wait + BATCHING_DELAY);
        }
    }

    /// Adds `seconds` to the debt of the pace, without a pause. A negative amount is a refund.
    pub(super) fn add_debt(&mut self, seconds: f64, now: Instant) {
        let elapsed_seconds = self.updated_at.map_or(0.0, |time| (now - time).as_secs_f64());
        self.updated_at = Some(now);

        // A gap that has already passed in real time is not paid for again, however long it was.
        self.debt_seconds = (self.debt_seconds - elapsed_seconds + seconds).max(-MAX_CREDIT_SECONDS);
        self.min_rate_debt_seconds = (self.min_rate_debt_seconds - elapsed_seconds).max(-MAX_CREDIT_SECONDS);
    }

    /// Cancels the debt of the pace. A pause that has begun still runs its course.
    pub(super) fn forgive_debt(&mut self) {
        self.debt_seconds = self.debt_seconds.min(0.0);
    }
}
