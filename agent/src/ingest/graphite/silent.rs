//! Remembers the connections that have never sent a line. At the limit, the oldest of them makes room for a new one. So a
//! crowd of silent clients keeps no producer out.

use std::collections::VecDeque;
use std::sync::Weak;
use std::time::Duration;

use tokio::task::AbortHandle;
use tokio::time::Instant;

/// A connection has this long for its first line in any case.
const GRACE: Duration = Duration::from_millis(250);

/// The silent connections of a listener, the oldest first.
#[derive(Debug, Default)]
pub(super) struct SilentConnections(VecDeque<Connection>);

#[derive(Debug)]
struct Connection {
    accepted: Instant,
    silence: Weak<()>,
    session: AbortHandle,
}

impl SilentConnections {
    /// Adds a new connection, which is silent while `silence` lives.
    pub(super) fn add(&mut self, silence: Weak<()>, session: AbortHandle) {
        if self.0.len() == self.0.capacity() {
            self.0.retain(Connection::is_silent);
            self.0.reserve(self.0.len());
        }
        self.0.push_back(Connection { accepted: Instant::now(), silence, session });
    }

    /// Ends the session of the oldest one once its grace is over. Returns `false` if no connection is silent.
    pub(super) async fn close_oldest(&mut self) -> bool {
        while let Some(oldest) = self.0.pop_front() {
            if oldest.is_silent() && oldest.accepted.elapsed() < GRACE {
                tokio::time::sleep_until(oldest.accepted + GRACE).await;
            }
            if oldest.is_silent() {
                oldest.session.abort();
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
