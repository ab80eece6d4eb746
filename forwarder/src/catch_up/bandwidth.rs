//! Enforces a link's `max_bandwidth` by virtual scheduling.
//!
//! Both lanes are charged, but only the backlog ever waits. It gets what fresh metrics leave of the budget, and at least
//! a tenth, so that a budget below the ingest rate cannot stop a catch-up.
//!
//! A burst of fresh metrics spills into the backlog lane within seconds. That is no catch-up, and does not wait.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::{AcceptedBatch, LIMIT_REPORT_DURATION};
use crate::batch::Lane;
use crate::clock::WallTime;

/// The bits on the wire per byte of payload, including TLS, TCP and IP headers.
const WIRE_BITS_PER_BYTE: f64 = 8.5;
/// The backlog gets at least this fraction of the budget.
const MIN_BACKLOG_SHARE_DIVISOR: u32 = 10;
/// Unused time is credited up to this much, so that timers and disk reads do not reduce the rate.
const MAX_CREDIT: Duration = Duration::from_millis(100);
/// Traffic that did not have to wait for the budget delays the backlog by at most this much.
const MAX_DEBT: Duration = Duration::from_secs(5);
/// Metrics count as fresh for this long, unless they have waited for a connection or are replayed.
const MAX_SPILLED_AGE: Duration = Duration::from_secs(60);

/// The bandwidth budget that all queues of a link share. Clones share state.
#[derive(Debug, Clone)]
pub struct BandwidthBudget(Arc<Mutex<BudgetUsage>>);

#[derive(Debug)]
struct BudgetUsage {
    bits_per_second: u64,
    /// When all bytes so far would have finished sending at the allowed rate.
    busy_until: Instant,
    /// The same for the backlog's bytes, at its minimum share.
    backlog_busy_until: Instant,
}

impl BandwidthBudget {
    /// Creates an unused budget.
    pub fn new(bits_per_second: u64) -> Self {
        let now = Instant::now();
        let usage = BudgetUsage { bits_per_second, busy_until: now, backlog_busy_until: now };
        Self(Arc::new(Mutex::new(usage)))
    }

    /// Charges `bytes` that are being sent in `lane`.
    pub(crate) fn charge(&self, lane: Lane, bytes: usize) {
        let mut usage = self.0.lock();
        let now = Instant::now();
        let cost =
            Duration::from_secs_f64(bytes as f64 * WIRE_BITS_PER_BYTE / usage.bits_per_second.max(1) as f64);
        let idle_since = now.checked_sub(MAX_CREDIT).unwrap_or(now);
        let busy_until = usage.busy_until.max(idle_since) + cost;

        match lane {
            Lane::Fresh => usage.busy_until = usage.busy_until.max(busy_until.min(now + MAX_DEBT)),
            Lane::Backlog => {
                usage.busy_until = busy_until.min(now + MAX_DEBT + cost);
                usage.backlog_busy_until = now + cost * MIN_BACKLOG_SHARE_DIVISOR;
            }
        }
    }

    /// When the backlog may send its next batch.
    fn backlog_resumes_at(&self) -> Instant {
        let usage = self.0.lock();
        usage.busy_until.min(usage.backlog_busy_until)
    }
}

/// Decides when the backlog lane of one queue must wait for its link's budget.
#[derive(Debug, Default)]
pub(super) struct BandwidthGate {
    pub(super) budget: Option<BandwidthBudget>,
    /// When the link last connected.
    pub(super) connected_at: WallTime,
    /// When a replay last added lines. Its copies count as accepted at that time.
    pub(super) replayed_at: Option<WallTime>,
    /// Whether the lane's latest batch was fresh, so that the next one probably is too.
    is_sending_fresh_metrics: bool,
    /// When the lane last had to wait.
    closed_at: Option<Instant>,
}

impl BandwidthGate {
    /// Records a `batch` that is being sent in the backlog lane.
    pub(super) fn on_backlog_batch(&mut self, batch: &AcceptedBatch, now: WallTime) {
        let accepted_at = batch.accepted_at.last;
        let is_replay = self.replayed_at.is_some_and(|time| now.since(time) < MAX_SPILLED_AGE);
        self.is_sending_fresh_metrics =
            accepted_at >= self.connected_at && now.since(accepted_at) < MAX_SPILLED_AGE && !is_replay;
    }

    /// When the lane may continue, if it cannot continue before `earliest` anyway.
    pub(super) fn poll_resume_time(&mut self, earliest: Instant, now: Instant) -> Instant {
        let Some(budget) = &self.budget else { return earliest };

        let resumes_at = budget.backlog_resumes_at();
        if self.is_sending_fresh_metrics || resumes_at <= earliest {
            return earliest;
        }
        self.closed_at = Some(now);
        resumes_at
    }

    /// Whether the budget has recently delayed the lane.
    pub(super) fn is_limiting(&self, now: Instant) -> bool {
        self.closed_at.is_some_and(|time| now - time < LIMIT_REPORT_DURATION)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BUDGET_BITS_PER_SECOND: u64 = 85_000;
    const BUDGET_BYTES_PER_SECOND: usize = 10_000;

    /// Returns the backlog's share of the budget in percent, while fresh metrics use `fresh_percent`.
    async fn backlog_percent(fresh_percent: usize) -> usize {
        let budget = BandwidthBudget::new(BUDGET_BITS_PER_SECOND);
        let mut backlog_bytes = 0;

        for tick in 0..10_000 {
            if tick % 100 == 0 {
                budget.charge(Lane::Fresh, BUDGET_BYTES_PER_SECOND * fresh_percent / 100);
            }
            if budget.backlog_resumes_at() <= Instant::now() {
                budget.charge(Lane::Backlog, 1000);
                backlog_bytes += 1000;
            }
            tokio::time::advance(Duration::from_millis(10)).await;
        }
        backlog_bytes / BUDGET_BYTES_PER_SECOND
    }

    #[tokio::test(start_paused = true)]
    async fn the_backlog_gets_the_rest_of_the_budget_and_at_least_a_tenth() {
        for (fresh_percent, expected) in [(0, 100), (40, 60), (100, 10), (500, 10)] {
            assert!(backlog_percent(fresh_percent).await.abs_diff(expected) <= 1, "{fresh_percent}");
        }
    }
}
