//! Schedules the two lanes of a link and enforces its `max_rate`.
//!
//! Fresh batches have priority. Backlog lines are not charged to the fresh lane, so a large backlog batch never delays
//! it. The backlog gets the remaining rate, and at least a tenth of the total. While the next hop is applying
//! backpressure to fresh batches, the backlog gets one batch in ten.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep_until};

use crate::batch::{FRESH_BATCHES_PER_BACKLOG_BATCH, Lane, Lease, Receipt};
use crate::pace::BandwidthBudget;
use crate::pace::limiter::{MIN_BACKLOG_SHARE, RateLimit, RateLimiter};
use crate::source::{ReleaseTrigger, SharedSource, Source, SourceError};

/// Burst allowance: how far fresh batches may run ahead of the rate limit.
const BURST_ALLOWANCE: Duration = Duration::from_millis(250);
/// The backlog lane counts as active if it tried to send within this time.
const BACKLOG_IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// The next hop is applying backpressure if a fresh batch waits this much longer than the minimum receipt latency.
const BACKPRESSURE_THRESHOLD: Duration = Duration::from_secs(1);
/// How often the backlog lane checks whether it may send.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The minimum receipt latency decays over about this many receipts, because the path latency may have increased.
const MIN_LATENCY_DECAY_RECEIPTS: u32 = 1024;

/// The rate limiter and lane scheduler for one queue of a link. Clones share state.
#[derive(Debug, Clone)]
pub struct LinkPacer {
    rate_limit: Option<Arc<Mutex<LinkRateLimit>>>,
    scheduler: Arc<Mutex<LaneScheduler>>,
}

/// A link's `max_rate` and its usage. All queues of the link share it.
#[derive(Debug)]
struct LinkRateLimit {
    limiter: RateLimiter,
    /// When the backlog lane last tried to send.
    backlog_polled_at: Option<Instant>,
}

/// Scheduling state for the two lanes of one queue.
#[derive(Debug, Default)]
struct LaneScheduler {
    /// When the oldest fresh batch started waiting for the next hop.
    fresh_waiting_since: Option<Instant>,
    /// The minimum receipt latency of fresh batches. It is the baseline, because the path may have a high latency.
    min_latency: Option<Duration>,
    /// Number of fresh batches sent since the last backlog batch.
    consecutive_fresh_batches: u32,
}

impl LinkPacer {
    /// Creates a limiter for a link that may send `max_rate` lines per second.
    pub fn new(max_rate: Option<u32>) -> Self {
        Self {
            rate_limit: max_rate.map(|rate| Arc::new(Mutex::new(LinkRateLimit::new(rate)))),
            scheduler: Arc::default(),
        }
    }

    /// Creates a limiter for another queue of the same link. Both share the rate limit.
    pub fn for_another_queue(&self) -> Self {
        Self {
            rate_limit: self.rate_limit.clone(),
            scheduler: Arc::default(),
        }
    }

    /// When `lane` may send its next batch, or `None` if it may send now.
    fn poll_send_time(&self, lane: Lane, now: Instant) -> Option<Instant> {
        let delay = match &self.rate_limit {
            Some(limit) => limit.lock().poll_delay(lane, now),
            None => Duration::ZERO,
        };

        match lane {
            Lane::Fresh if !delay.is_zero() => Some(now + delay),
            Lane::Backlog if !delay.is_zero() || self.lock_scheduler().must_backlog_yield(now) => {
                Some(now + POLL_INTERVAL)
            }
            _ => None,
        }
    }

    /// Charges a batch of `lines` to the lane scheduler and to the rate limit.
    fn on_sent(&self, lane: Lane, lines: u64, now: Instant) {
        self.lock_scheduler().on_sent(lane);
        if let Some(limit) = &self.rate_limit {
            limit.lock().charge(lane, lines as f64, now);
        }
    }

    fn lock_scheduler(&self) -> MutexGuard<'_, LaneScheduler> {
        self.scheduler.lock()
    }
}

impl LinkRateLimit {
    fn new(max_rate: u32) -> Self {
        let now = Instant::now();
        let rate = f64::from(max_rate.max(1));

        // A waiting backlog lane wakes only every 20 ms, so it may run that far ahead of the limit.
        let depth = rate * POLL_INTERVAL.as_secs_f64();
        let limiter = RateLimiter::new(RateLimit { rate, depth, overdraft: f64::INFINITY }, now);
        Self { limiter, backlog_polled_at: None }
    }

    fn poll_delay(&mut self, lane: Lane, now: Instant) -> Duration {
        match lane {
            Lane::Fresh => self.limiter.fresh_delay(0.0, now).saturating_sub(BURST_ALLOWANCE),
            Lane::Backlog => {
                self.backlog_polled_at = Some(now);
                self.limiter.backlog_delay(now)
            }
        }
    }

    fn charge(&mut self, lane: Lane, lines: f64, now: Instant) {
        if lane == Lane::Backlog {
            self.limiter.charge_backlog(lines, now);
            return;
        }

        // Fresh lines leave an active backlog its share of the rate.
        let is_backlog_active = self
            .backlog_polled_at
            .is_some_and(|time| now < time + BACKLOG_IDLE_TIMEOUT);
        let share = if is_backlog_active {
            1.0 - MIN_BACKLOG_SHARE
        } else {
            1.0
        };
        self.limiter.charge_limited_fresh(lines, share, now);
    }
}

impl LaneScheduler {
    fn on_sent(&mut self, lane: Lane) {
        match lane {
            Lane::Fresh => self.consecutive_fresh_batches += 1,
            Lane::Backlog => self.consecutive_fresh_batches = 0,
        }
    }

    /// Whether the backlog must yield to fresh batches.
    fn must_backlog_yield(&self, now: Instant) -> bool {
        let max_wait = self.min_latency.unwrap_or_default() + BACKPRESSURE_THRESHOLD;
        let has_backpressure = self.fresh_waiting_since.is_some_and(|since| now >= since + max_wait);
        has_backpressure && self.consecutive_fresh_batches < FRESH_BATCHES_PER_BACKLOG_BATCH
    }

    /// Records that the next hop confirmed a fresh batch, which is usually the oldest.
    fn record_fresh_latency(&mut self, now: Instant) {
        let Some(waiting_since) = self.fresh_waiting_since else {
            return;
        };
        let latency = now - waiting_since;

        // The baseline falls immediately, but rises slowly.
        self.min_latency = match self.min_latency {
            Some(baseline) if latency > baseline => {
                Some(baseline + (latency - baseline) / MIN_LATENCY_DECAY_RECEIPTS)
            }
            _ => Some(latency),
        };
    }
}

/// A source that is throttled by its link's [`LinkPacer`].
pub struct PacedSource<S> {
    source: S,
    lane: Lane,
    pacer: LinkPacer,
    plaintext_budget: Option<BandwidthBudget>,
}

impl<S> PacedSource<S> {
    /// Wraps `source`, which feeds `lane` of a link with this `pacer`.
    pub fn new(source: S, lane: Lane, pacer: LinkPacer) -> Self {
        Self { source, lane, pacer, plaintext_budget: None }
    }

    /// Charges the lines of each batch to `budget`, for a sink that sends them as they are.
    #[must_use]
    pub fn with_plaintext_budget(mut self, budget: Option<BandwidthBudget>) -> Self {
        self.plaintext_budget = budget;
        self
    }
}

impl<S: Source> Source for PacedSource<S> {
    async fn lease(&mut self) -> Result<Lease, SourceError> {
        while let Some(next_send_at) = self.pacer.poll_send_time(self.lane, Instant::now()) {
            sleep_until(next_send_at).await;
        }

        let lease = self.source.lease().await?;
        self.pacer
            .on_sent(self.lane, lease.batch().line_count(), Instant::now());
        if let Some(budget) = &self.plaintext_budget {
            budget.charge(lease.batch().lane(), lease.batch().raw_bytes());
        }
        Ok(lease)
    }

    async fn confirm(&mut self, lease: Lease, receipt: Receipt) -> Result<(), SourceError> {
        if self.lane == Lane::Fresh {
            self.pacer.lock_scheduler().record_fresh_latency(Instant::now());
        }
        self.source.confirm(lease, receipt).await
    }

    fn back_off(&mut self, lease: Lease) {
        self.source.back_off(lease);
    }

    async fn set_aside(&mut self, lease: Lease, reason: &str) -> Result<(), SourceError> {
        self.source.set_aside(lease, reason).await
    }

    async fn defer_remainder(&mut self, lease: Lease, reason: &str) -> Result<(), SourceError> {
        self.source.defer_remainder(lease, reason).await
    }

    fn has_partly_leased_message(&self) -> bool {
        self.source.has_partly_leased_message()
    }

    fn is_blocked_on_receipts(&self) -> bool {
        self.source.is_blocked_on_receipts()
    }

    fn set_waiting_since(&mut self, since: Option<Instant>) {
        if self.lane == Lane::Fresh {
            self.pacer.lock_scheduler().fresh_waiting_since = since;
        }
        self.source.set_waiting_since(since);
    }
}

impl<S: SharedSource> SharedSource for PacedSource<S> {
    fn release_trigger(&self) -> ReleaseTrigger {
        self.source.release_trigger()
    }
}

/// A subscription is dropped with its session, possibly in the middle of a pump step.
impl<S> Drop for PacedSource<S> {
    fn drop(&mut self) {
        if self.lane == Lane::Fresh {
            self.pacer.lock_scheduler().fresh_waiting_since = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::batch::LeaseKey;
    use crate::pump::mocks::{
        MockSource, MockUpstream, MockUpstreamAction, MockUpstreamScript, new_link_watch,
    };
    use crate::pump::{PoisonDetector, pump};

    const SECOND: Duration = Duration::from_secs(1);
    const LINES_PER_BATCH: u64 = 100;

    /// Does nothing.
    struct IdleUpstream;

    impl MockUpstreamScript for IdleUpstream {
        fn next_action(&mut self, _: &[LeaseKey]) -> Option<MockUpstreamAction> {
            None
        }
    }

    /// Sends on both lanes for `seconds`, as fast as allowed, with the fresh lane capped at `fresh_rate`. Returns the
    /// lines sent per lane and the longest delay of a fresh batch.
    fn simulate_both_lanes(pacer: &LinkPacer, seconds: u32, fresh_rate: u32) -> ([u64; 2], Duration) {
        let start = Instant::now();
        let mut sent_lines = [0; 2];
        let mut next_fresh_at = start;
        let mut max_delay = Duration::ZERO;
        for step in 0..seconds * 1000 {
            let now = start + Duration::from_millis(1) * step;
            if now >= next_fresh_at && pacer.poll_send_time(Lane::Fresh, now).is_none() {
                pacer.on_sent(Lane::Fresh, LINES_PER_BATCH, now);
                sent_lines[Lane::Fresh as usize] += LINES_PER_BATCH;
                max_delay = max_delay.max(now - next_fresh_at);
                next_fresh_at += SECOND * 100 / fresh_rate;
            }

            while pacer.poll_send_time(Lane::Backlog, now).is_none() && pacer.rate_limit.is_some() {
                pacer.on_sent(Lane::Backlog, LINES_PER_BATCH, now);
                sent_lines[Lane::Backlog as usize] += LINES_PER_BATCH;
            }
        }
        (sent_lines, max_delay)
    }

    #[tokio::test(start_paused = true)]
    async fn both_lanes_share_the_rate_and_fresh_batches_do_not_wait() {
        let (sent_lines, max_delay) = simulate_both_lanes(&LinkPacer::new(Some(20_000)), 10, 5_000);

        let total = sent_lines[0] + sent_lines[1];
        assert!((190_000..=210_000).contains(&total), "{sent_lines:?}");
        assert!((49_000..=51_000).contains(&sent_lines[0]), "{sent_lines:?}");
        assert!(max_delay < SECOND / 100, "{max_delay:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn more_fresh_lines_than_the_rate_allows_leave_the_backlog_a_tenth() {
        let (sent_lines, _) = simulate_both_lanes(&LinkPacer::new(Some(20_000)), 10, 40_000);

        let total = sent_lines[0] + sent_lines[1];
        assert!((190_000..=210_000).contains(&total), "{sent_lines:?}");
        assert!((15_000..=25_000).contains(&sent_lines[1]), "{sent_lines:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn the_queues_of_a_link_share_its_rate() {
        let pacer = LinkPacer::new(Some(100));
        let now = Instant::now();
        let other_queue = pacer.for_another_queue();

        for lane in Lane::ALL {
            pacer.on_sent(lane, 1000, now);
            assert!(other_queue.poll_send_time(lane, now).is_some(), "{lane:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn high_latency_does_not_throttle_the_backlog() {
        let pacer = LinkPacer::new(None);
        let now = Instant::now();
        let check = |wait, must_yield: bool| {
            pacer.lock_scheduler().fresh_waiting_since = Some(now);
            assert_eq!(pacer.poll_send_time(Lane::Backlog, now + wait).is_some(), must_yield, "{wait:?}");
        };

        check(SECOND, true);
        pacer.lock_scheduler().record_fresh_latency(now + SECOND * 3);
        check(SECOND * 3, false);
        check(SECOND * 4, true);
    }

    /// A hub has many small batches from different origins, which cannot be merged.
    #[tokio::test(start_paused = true)]
    async fn small_batches_use_the_whole_rate() {
        for lane in Lane::ALL {
            let pacer = LinkPacer::new(Some(100_000));
            let start = Instant::now();
            let mut now = start;
            let mut sent_lines = 0;
            while now < start + SECOND * 10 {
                if let Some(next_send_at) = pacer.poll_send_time(lane, now) {
                    now = next_send_at;
                } else {
                    pacer.on_sent(lane, LINES_PER_BATCH, now);
                    sent_lines += LINES_PER_BATCH;
                }
            }

            assert!((990_000..=1_030_000).contains(&sent_lines), "{lane:?}: {sent_lines}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn fresh_batches_do_not_wait_for_a_large_batch_of_the_backlog() {
        let pacer = LinkPacer::new(Some(100));
        let start = Instant::now();
        pacer.on_sent(Lane::Backlog, 3000, start);

        for second in 0..30 {
            let now = start + SECOND * second;
            assert!(pacer.poll_send_time(Lane::Backlog, now).is_some());
            assert_eq!(pacer.poll_send_time(Lane::Fresh, now), None);
            pacer.on_sent(Lane::Fresh, 50, now);
        }

        assert!(pacer.poll_send_time(Lane::Backlog, start + SECOND * 40).is_some(), "both share the rate");
        assert_eq!(pacer.poll_send_time(Lane::Backlog, start + SECOND * 45), None);
    }

    /// The pump reports waiting batches after each step, but a session without fresh batches never completes a step.
    #[tokio::test(start_paused = true)]
    async fn a_closed_fresh_session_does_not_throttle_the_backlog() {
        let pacer = LinkPacer::new(None);
        let model = MockSource::with_batches(0);
        let stop = CancellationToken::new();
        let mut fresh = PacedSource::new(model.clone(), Lane::Fresh, pacer.clone());
        let later = Instant::now() + SECOND * 2;

        fresh.set_waiting_since(Some(Instant::now()));
        assert!(pacer.poll_send_time(Lane::Backlog, later).is_some());

        stop.cancel();
        let mut session = MockUpstream::new(&model, 1, IdleUpstream).open_session();
        pump(&mut fresh, &mut session, &mut PoisonDetector::new(false), &new_link_watch(), &stop).await;
        assert_eq!(pacer.poll_send_time(Lane::Backlog, later), None);

        fresh.set_waiting_since(Some(Instant::now()));
        drop(fresh);
        assert_eq!(pacer.poll_send_time(Lane::Backlog, later), None);
    }

    #[tokio::test(start_paused = true)]
    async fn while_fresh_batches_wait_the_backlog_has_one_turn_in_ten() {
        let pacer = LinkPacer::new(None);
        let now = Instant::now() + SECOND;
        assert_eq!(pacer.poll_send_time(Lane::Backlog, now), None);

        pacer.lock_scheduler().fresh_waiting_since = Some(now - SECOND);
        for _ in 0..3 {
            for _ in 0..FRESH_BATCHES_PER_BACKLOG_BATCH {
                assert!(pacer.poll_send_time(Lane::Backlog, now).is_some());
                assert_eq!(pacer.poll_send_time(Lane::Fresh, now), None);
                pacer.on_sent(Lane::Fresh, 1, now);
            }
            assert_eq!(pacer.poll_send_time(Lane::Backlog, now), None);
            pacer.on_sent(Lane::Backlog, 1, now);
        }
    }
}
