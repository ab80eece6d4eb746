//! The rate limiter behind the pace, `max_rate` and `max_bandwidth`. Pure: the caller passes the time.

use std::time::Duration;

use tokio::time::Instant;

/// A backlog always gets this share of the rate, so that no amount of fresh traffic can stop it.
pub(crate) const MIN_BACKLOG_SHARE: f64 = 0.1;

/// A token bucket. It counts the tokens that are missing, so that a deeper bucket has more of them at once.
#[derive(Debug, Default)]
struct TokenBucket {
    rate: f64,
    missing: f64,
    refilled_at: Option<Instant>,
}

impl TokenBucket {
    /// Refills the bucket with `rate` tokens per second from `now` on.
    fn set_rate(&mut self, rate: f64, now: Instant) {
        self.refill(now);
        self.rate = rate;
    }

    fn take(&mut self, tokens: f64, now: Instant) {
        self.refill(now);
        self.missing += tokens;
    }

    /// The time until a bucket of this `depth` is no longer overdrawn.
    fn delay(&self, depth: f64, now: Instant) -> Duration {
        let debt = self.missing_at(now) - depth;
        Duration::try_from_secs_f64(debt / self.rate).unwrap_or_default()
    }

    /// Forgives the debt of a bucket of this `depth`.
    fn forgive_debt(&mut self, depth: f64, now: Instant) {
        self.refill(now);
        self.missing = self.missing.min(depth);
    }

    fn refill(&mut self, now: Instant) {
        self.missing = self.missing_at(now);
        self.refilled_at = Some(now);
    }

    fn missing_at(&self, now: Instant) -> f64 {
        let elapsed = self.refilled_at.map_or(Duration::ZERO, |time| now - time);
        (self.missing - self.rate * elapsed.as_secs_f64()).max(0.0)
    }
}

/// The parameters of a [`RateLimiter`], in lines or in bits.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct RateLimit {
    /// Per second.
    pub(crate) rate: f64,
    /// How much may be sent at once.
    pub(crate) depth: f64,
    /// The largest debt that fresh traffic can leave for the backlog to pay.
    pub(crate) overdraft: f64,
}

impl RateLimit {
    fn depth_with_overdraft(self) -> f64 {
        self.depth + self.overdraft
    }
}

/// One token bucket for both lanes of a link. Fresh traffic overdraws it, and the backlog waits for what is left.
#[derive(Debug, Default)]
pub(crate) struct RateLimiter {
    limit: RateLimit,
    bucket: TokenBucket,
    backlog_share: TokenBucket,
    /// Fresh traffic that is limited too waits only for itself, never for the backlog.
    fresh_only: TokenBucket,
}

impl RateLimiter {
    pub(crate) fn new(limit: RateLimit, now: Instant) -> Self {
        let mut limiter = Self::default();
        limiter.set_limit(limit, now);
        limiter
    }

    pub(crate) fn limit(&self) -> RateLimit {
        self.limit
    }

    pub(crate) fn set_limit(&mut self, limit: RateLimit, now: Instant) {
        // Traffic that was within the previous limit must not cause a long pause.
        if limit.depth < self.limit.depth / 2.0 {
            self.bucket.forgive_debt(limit.depth_with_overdraft(), now);
            self.fresh_only.forgive_debt(limit.depth_with_overdraft(), now);
        }

        self.limit = limit;
        self.bucket.set_rate(limit.rate, now);
        self.fresh_only.set_rate(limit.rate, now);
        self.backlog_share.set_rate(MIN_BACKLOG_SHARE * limit.rate, now);
    }

    /// The time until the backlog may send its next batch.
    pub(crate) fn backlog_delay(&self, now: Instant) -> Duration {
        let until_tokens_are_left = self.bucket.delay(self.limit.depth, now);
        let until_share_is_due = self.backlog_share.delay(self.share_depth(), now);
        until_tokens_are_left.min(until_share_is_due)
    }

    /// The time until the debt is within the overdraft.
    pub(crate) fn overdraft_delay(&self, now: Instant) -> Duration {
        self.bucket.delay(self.limit.depth_with_overdraft(), now)
    }

    /// The time until fresh traffic is at most `burst` ahead of the rate.
    pub(crate) fn fresh_delay(&self, burst: f64, now: Instant) -> Duration {
        self.fresh_only.delay(burst, now)
    }

    /// Charges fresh traffic that has waited for [`Self::fresh_delay`], and that may use this `share` of the rate.
    pub(crate) fn charge_limited_fresh(&mut self, cost: f64, share: f64, now: Instant) {
        self.fresh_only.take(cost / share, now);
        self.bucket.take(cost, now);
    }

    /// Charges traffic that has not waited. Returns the part of `cost` that fits into the overdraft. The rest is free.
    pub(crate) fn charge_fresh(&mut self, cost: f64, now: Instant) -> f64 {
        let available = self.limit.depth_with_overdraft() - self.bucket.missing_at(now);
        let charged = cost.min(available).max(0.0);
        self.bucket.take(charged, now);
        charged
    }

    /// Charges traffic that has waited for its turn. Its debt is at most the overdraft and one batch. Returns
    /// by how much the debt has grown.
    pub(crate) fn charge_backlog(&mut self, cost: f64, now: Instant) -> f64 {
        let missing_before = self.bucket.missing_at(now);
        self.bucket.forgive_debt(self.limit.depth_with_overdraft(), now);
        self.bucket.take(cost, now);

        self.backlog_share.forgive_debt(self.share_depth(), now);
        self.backlog_share.take(cost, now);
        (self.bucket.missing - missing_before).max(0.0)
    }

    /// One second of the backlog's share, but no more than the same share of the bucket.
    fn share_depth(&self) -> f64 {
        MIN_BACKLOG_SHARE * self.limit.rate.min(self.limit.depth)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_backlog_gets_the_rest_of_the_rate_and_at_least_a_tenth() {
        for (fresh_rate, expected_rate) in [(0, 1000), (400, 600), (1000, 100), (5000, 100)] {
            let start = Instant::now();
            let limit = RateLimit { rate: 1000.0, depth: 100.0, overdraft: 5000.0 };
            let mut limiter = RateLimiter::new(limit, start);

            let mut backlog_tokens = 0_u32;
            for tick in 0..10_000 {
                let now = start + Duration::from_millis(10) * tick;
                if tick % 100 == 0 {
                    limiter.charge_fresh(f64::from(fresh_rate), now);
                }
                while limiter.backlog_delay(now).is_zero() {
                    limiter.charge_backlog(10.0, now);
                    backlog_tokens += 10;
                }
            }
            assert!((backlog_tokens / 100).abs_diff(expected_rate) <= 10, "{fresh_rate}: {backlog_tokens}");
        }
    }
}
