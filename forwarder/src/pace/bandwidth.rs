//! Enforces a link's `max_bandwidth`. Both lanes are charged, but only the backlog ever waits.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::limiter::{RateLimit, RateLimiter};
use crate::batch::Lane;

/// The bits on the wire per byte of payload, including TLS, TCP and IP headers.
const WIRE_BITS_PER_BYTE: f64 = 8.5;
/// Unused time is credited up to this much, so that timers and disk reads do not reduce the rate.
const DEPTH_SECONDS: f64 = 0.1;
/// Traffic that did not have to wait for the budget delays the backlog by at most this much.
const OVERDRAFT_SECONDS: f64 = 5.0;

/// The bandwidth budget that all queues of a link share. Clones share state.
#[derive(Debug, Clone)]
pub struct BandwidthBudget(Arc<Mutex<RateLimiter>>);

impl BandwidthBudget {
    /// Creates an unused budget.
    pub fn new(bits_per_second: u64) -> Self {
        let rate = bits_per_second.max(1) as f64;
        let limit = RateLimit {
            rate,
            depth: DEPTH_SECONDS * rate,
            overdraft: OVERDRAFT_SECONDS * rate,
        };
        Self(Arc::new(Mutex::new(RateLimiter::new(limit, Instant::now()))))
    }

    /// Charges `bytes` that are being sent in `lane`.
    pub(crate) fn charge(&self, lane: Lane, bytes: usize) {
        let bits = bytes as f64 * WIRE_BITS_PER_BYTE;
        let mut limiter = self.0.lock();
        match lane {
            Lane::Fresh => limiter.charge_fresh(bits, Instant::now()),
            Lane::Backlog => limiter.charge_backlog(bits, Instant::now()),
        };
    }

    pub(super) fn backlog_delay(&self, now: Instant) -> Duration {
        self.0.lock().backlog_delay(now)
    }
}
