//! Remembers the connections without TLS that have sent no whole line or frame. At the limit of their listener, the oldest of
//! them makes room for a new one. So a crowd of silent clients does not keep producers out.

use std::collections::VecDeque;
use std::sync::Weak;
use std::time::Duration;

use forwarder::LogThrottle;
use tokio::task::AbortHandle;
use tokio::time::Instant;

/// A connection has this long to speak in any case.
const GRACE: Duration = Duration::from_millis(250);
/// A listener waits for the end of a grace only if so many connections are silent. Each wait then frees many places.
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
    /// Adds a new connection, which is silent while `silence` lives.
    pub(crate) fn add(&mut self, silence: Weak<()>, session: AbortHandle) {
        if self.connections.len() == self.connections.capacity() {
            self.connections.retain(Connection::is_silent);
            self.connections.reserve(self.connections.len());
        }
        self.connections.push_back(Connection { accepted: Instant::now(), silence, session });
    }

    /// Ends the session of the oldest one once its grace is over. Returns whether it did.
    pub(crate) async fn close_oldest(&mut self) -> bool {
        while let Some(oldest) = self.connections.front() {
            let due = oldest.accepted + GRACE;
            if oldest.is_silent() && Instant::now() < due {
                self.connections.retain(Connection::is_silent);
                if self.connections.len() < CROWD {
                    return false;
                }
                tokio::time::sleep_until(due).await;
            } else if let Some(oldest) = self.connections.pop_front().filter(Connection::is_silent) {
                oldest.session.abort();
                if let Some(since) = self.log.failed(Instant::now(), "") {
                    tracing::warn!(
                        closed = since.attempts,
                        "at the limit of connections, silent ones are closed for new ones"
                    );
                }
                return true;
            }
        }
        false
    }
}

impl Connection {
    fn is_silent(&self) -> bool {
        self.silence.strong_count() > 0
    }
}
