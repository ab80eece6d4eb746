//! Accepts connections up to the connection limit, and runs their sessions.

use std::fmt::Display;
use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use access::clients::accept_loop::ConnectionAcceptor;
use access::clients::network::ClientAddress;
use access::clients::session_errors::SessionErrorLog;
use access::clients::sessions::ListenerSessions;
use access::clients::{ClientLimiter, ConnectionPermit};
use line::InputKind;
use pipeline::ingest::DEFAULT_QUEUE;

use crate::graphite::handover::{SessionProgress, SuspendedConnection, SuspendedTransport};
use crate::graphite::session::GraphiteListenerState;

/// Listeners that can also continue the connections of the previous process.
pub(super) trait ConnectionResumer: ConnectionAcceptor {
    /// Whether a connection belongs to these listeners.
    fn can_resume(transport: &SuspendedTransport) -> bool;

    fn resume(&self, socket: OwnedFd, transport: SuspendedTransport) -> io::Result<Self::Connection>;
}

/// A connection that was just accepted or resumed.
pub(super) trait AcceptedGraphiteConnection: Sized {
    /// The client, as the log shows it.
    type Peer: Into<ClientAddress> + Display + Copy + Send + 'static;

    fn peer(&self) -> Self::Peer;

    /// Closes the connection in a way that the client cannot mistake for a receipt.
    fn reject(self, reason: &str);

    /// Adds its session to `sessions`.
    fn spawn_session(
        self,
        progress: SessionProgress,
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
    L: ConnectionResumer,
    L::Connection: AcceptedGraphiteConnection,
{
    let mut resumed_connections = Vec::new();
    for SuspendedConnection { socket, state } in shared.handover.take_connections(L::can_resume) {
        match listeners.resume(socket, state.transport) {
            Ok(connection) => resumed_connections.push((connection, state.progress)),
            Err(error) => tracing::warn!(%error, "cannot continue a connection from before the restart"),
        }
    }

    let errors = SessionErrorLog::new(input.as_str()).with_tracker(shared.intake.client_errors());
    let mut sessions = ListenerSessions::new(listeners, errors);
    let admit = |connection: L::Connection, progress, sessions: &mut ListenerSessions<L, _>| {
        let peer = connection.peer();
        match sessions.admit_connection(&clients, peer, input) {
            Ok(permit) => connection.spawn_session(progress, permit, shared.clone(), sessions),
            Err(limit) => {
                connection.reject(&limit.to_string());
                sessions.log_rejection(peer, &limit);
            }
        }
    };

    for (connection, progress) in resumed_connections {
        admit(connection, progress, &mut sessions);
    }

    while let Some(connection) = sessions.accept(&shared.stop).await {
        // While the spool is full, no connection is read, so all of them look idle.
        if !shared.intake.full_queues().is_queue_full(DEFAULT_QUEUE) {
            sessions.evict_silent_if_full(&clients, input).await;
        }
        admit(connection, SessionProgress::default(), &mut sessions);
    }

    // Each session enforces its own shutdown timeout.
    sessions.shut_down(Duration::MAX).await;
}
