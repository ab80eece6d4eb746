//! Accepts connections up to the connection limit, and runs their sessions.

use std::fmt::Display;
use std::time::Duration;

use line::InputKind;

use crate::clients::accept_loop::ConnectionAcceptor;
use crate::clients::network::ClientAddress;
use crate::clients::session_errors::SessionErrorLog;
use crate::clients::sessions::ListenerSessions;
use crate::clients::{ClientLimiter, ConnectionPermit};
use crate::ingest::intake::DEFAULT_QUEUE;
use crate::inputs::graphite::session::GraphiteListenerState;

/// A connection that was just accepted.
pub(super) trait AcceptedGraphiteConnection: Sized {
    /// The client, as the log shows it.
    type Peer: Into<ClientAddress> + Display + Copy + Send + 'static;

    fn peer(&self) -> Self::Peer;

    /// Closes the connection in a way that the client cannot mistake for a receipt.
    fn reject(self, reason: &str);

    /// Adds its session to `sessions`.
    fn spawn_session(
        self,
        permit: ConnectionPermit,
        shared: GraphiteListenerState,
        sessions: &mut ListenerSessions<impl ConnectionAcceptor, Self::Peer>,
    );
}

/// Ingests metrics from the connections on `listeners` until `stop`, then stops accepting and returns once every
/// session has closed. Rejects connections that exceed the limits in `clients`.
pub(super) async fn serve_connections<L>(
    listeners: L,
    input: InputKind,
    clients: ClientLimiter,
    shared: GraphiteListenerState,
) where
    L: ConnectionAcceptor,
    L::Connection: AcceptedGraphiteConnection,
{
    let errors = SessionErrorLog::new(input.as_str()).with_tracker(shared.intake.client_errors());
    let mut sessions = ListenerSessions::new(listeners, errors);

    while let Some(connection) = sessions.accept(&shared.stop).await {
        let peer = connection.peer();

        // While the spool is full, no connection is read, so all of them look idle.
        if !shared.intake.full_queues().is_queue_full(DEFAULT_QUEUE) {
            sessions.evict_silent_if_full(&clients, input).await;
        }

        match sessions.admit_connection(&clients, peer, input) {
            Ok(permit) => connection.spawn_session(permit, shared.clone(), &mut sessions),
            Err(limit) => {
                connection.reject(&limit.to_string());
                sessions.log_rejection(peer, &limit);
            }
        }
    }

    // Each session enforces its own shutdown timeout.
    sessions.shut_down(Duration::MAX).await;
}
