//! Whether a proxy may be answering for a Graphite that is gone. Pure.
//!
//! Such a proxy accepts a connection, reads a few kilobytes, tries in vain to reach Graphite, and closes the
//! connection some seconds after it was opened. If we had half-closed it before, that looks like Graphite's
//! receipt. A connection proves more once it is old, because the proxy would have closed it, or once it has
//! carried more bytes than a proxy reads ahead, because their loss causes a reset.
//!
//! So there is doubt for a while after a connection ended young or answered slowly. As long as there is
//! doubt, the pool half-closes only connections that prove something.

use std::time::Duration;

use tokio::time::Instant;

use super::connection::Connection;
use super::limits::PoolLimits;

/// A proxy reads at most this much before it has reached Graphite.
const READ_AHEAD_BYTES: u64 = 64 * 1024;
/// The doubt lasts this many times [`PoolLimits::ripe_after`].
const LASTS: u32 = 12;
/// A connection that ends before this many such times ended young. Later ends are those of idle timeouts.
const YOUNG: u32 = 6;

/// Remembers whether connections ended as those of such a proxy do.
#[derive(Debug)]
pub(super) struct ProxyDoubt {
    ripe_after: Duration,
    until: Option<Instant>,
}

impl ProxyDoubt {
    pub(super) fn new(limits: &PoolLimits) -> Self {
        Self { ripe_after: limits.ripe_after, until: None }
    }

    /// Records that the peer ended a connection on its own, or gave a doubtful answer.
    pub(super) fn ended(&mut self, opened_at: Instant, now: Instant) {
        if now < opened_at + self.ripe_after * YOUNG {
            self.until = Some(now + self.ripe_after * LASTS);
        }
    }

    fn is_open(&self, now: Instant) -> bool {
        self.until.is_some_and(|until| now < until)
    }

    /// Whether an answer to a half-close at `at` would prove anything about the connection.
    fn is_proof(&self, connection: &Connection, at: Instant) -> bool {
        connection.written_bytes() >= READ_AHEAD_BYTES || at >= connection.opened_at() + self.ripe_after
    }

    /// Whether the connection may be half-closed now.
    pub(super) fn allows_half_close(&self, connection: &Connection, now: Instant) -> bool {
        !self.is_open(now) || self.is_proof(connection, now)
    }

    /// Whether the answer of a connection, which came at `answered_at`, counts as a receipt. If a
    /// connection proves nothing and answers slowly, the doubt begins again.
    pub(super) fn accepts(&mut self, connection: &Connection, answered_at: Instant, now: Instant) -> bool {
        let asked_at = connection.asked_at().unwrap_or(answered_at);
        if self.is_proof(connection, asked_at) {
            return true;
        }
        if answered_at >= asked_at + self.ripe_after / 5 {
            self.ended(connection.opened_at(), now);
        }
        !self.is_open(now)
    }

    /// When the connection may be half-closed, if it may not yet.
    pub(super) fn wake_time(&self, connection: &Connection) -> Option<Instant> {
        self.until.map(|_| connection.opened_at() + self.ripe_after)
    }
}
