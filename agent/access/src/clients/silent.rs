//! Tracks non-TLS connections that have not yet sent a complete line or frame. When a listener is at its connection
//! limit, the oldest is evicted for the new connection, so silent clients cannot lock producers out.

use std::collections::VecDeque;
use std::sync::Weak;
use std::time::Duration;

use forwarder::LogThrottle;
use tokio::task::AbortHandle;
use tokio::time::Instant;

/// Grace period during which a new connection is never evicted.
const EVICTION_GRACE_PERIOD: Duration = Duration::from_millis(250);
/// A listener waits for a grace period to expire only if this many connections are silent, so that each wait frees many
/// slots.
const MIN_SILENT_CONNECTIONS_TO_WAIT: usize = 32;

/// The silent connections of a listener, the oldest first.
#[derive(Debug, Default)]
pub(crate) struct SilentConnections {
    connections: VecDeque<EvictableConnection>,
    log_throttle: LogThrottle,
}

#[derive(Debug)]
struct EvictableConnection {
    accepted_at: Instant,
    silence_token: Weak<()>,
    session: AbortHandle,
}

impl SilentConnections {
    /// Adds a new connection, which counts as silent while `silence_token` is alive.
    pub(crate) fn add(&mut self, silence_token: Weak<()>, session: AbortHandle) {
        // Prune only when the queue would have to grow, which amortizes the cost.
        if self.connections.len() == self.connections.capacity() {
            self.connections.retain(EvictableConnection::is_silent);
            self.connections.reserve(self.connections.len());
        }

        self.connections.push_back(EvictableConnection {
            accepted_at: Instant::now(),
            silence_token,
            session,
        });
    }

    /// Closes the oldest silent connection once its grace period has expired. Returns whether a connection was closed.
    pub(crate) async fn try_close_oldest(&mut self) -> bool {
        while let Some(oldest) = self.connections.front() {
            if !oldest.is_silent() {
                self.connections.pop_front();
                continue;
            }

            let grace_ends_at = oldest.accepted_at + EVICTION_GRACE_PERIOD;
            if Instant::now() < grace_ends_at {
                self.connections.retain(EvictableConnection::is_silent);
                if self.connections.len() < MIN_SILENT_CONNECTIONS_TO_WAIT {
                    return false;
                }
                tokio::time::sleep_until(grace_ends_at).await;
                continue;
            }

            oldest.session.abort();
            self.connections.pop_front();
            if let Some(evictions) = self.log_throttle.record_failure(Instant::now(), "") {
                tracing::warn!(
                    closed = evictions.attempts,
                    "connection limit reached; closing silent connections to accept new ones"
                );
            }
            return true;
        }
        false
    }
}

impl EvictableConnection {
    fn is_silent(&self) -> bool {
        self.silence_token.strong_count() > 0
    }
}
