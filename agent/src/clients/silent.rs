//! Tracks non-TLS connections that have not yet sent a complete line or frame. When a listener is at its connection
//! limit, the oldest is evicted for the new connection, so silent clients cannot lock producers out.

use std::collections::VecDeque;
use std::sync::Weak;
use std::time::Duration;

use forwarder::LogThrottle;
use tokio::task::AbortHandle;
use tokio::time::Instant;

/// Grace period during which a new connection is never evicted.
const GRACE: Duration = Duration::from_millis(250);
/// A listener waits for a grace period to expire only if this many connections are silent, so that each wait frees many
/// slots.
const CROWD: usize = 32;

/// The silent connections of a listener, the oldest first.
#[derive(Debug, Default)]
pub(crate) struct SilentConnections {
    connections: VecDeque<Connection>,
    log: LogThrottle,
}

#[derive(Debug)]
struct Connection {
    accepted: Instant,
    silence: Weak<()>,
    session: AbortHandle,
}

impl SilentConnections {
    /// Adds a new connection, which counts as silent while `silence` is alive.
    pub(crate) fn add(&mut self, silence: Weak<()>, session: AbortHandle) {
        // Prune only when the queue would have to grow, which amortizes the cost.
        if self.connections.len() == self.connections.capacity() {
            self.connections.retain(Connection::is_silent);
            self.connections.reserve(self.connections.len());
        }

        self.connections.push_back(Connection { accepted: Instant::now(), silence, session });
    }

    /// Closes the oldest silent connection once its grace period has expired. Returns whether a connection was closed.
    pub(crate) async fn close_oldest(&mut self) -> bool {
        while let Some(oldest) = self.connections.front() {
            if !oldest.is_silent() {
                self.connections.pop_front();
                continue;
            }

            let grace_ends_at = oldest.accepted + GRACE;
            if Instant::now() < grace_ends_at {
                self.connections.retain(Connection::is_silent);
                if self.connections.len() < CROWD {
                    return false;
                }
                tokio::time::sleep_until(grace_ends_at).await;
                continue;
            }

            oldest.session.abort();
            self.connections.pop_front();
            if let Some(evictions) = self.log.failed(Instant::now(), "") {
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

impl Connection {
    fn is_silent(&self) -> bool {
        self.silence.strong_count() > 0
    }
}
