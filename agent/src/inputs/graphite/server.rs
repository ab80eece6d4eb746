//! Accepts connections up to the connection limit, and runs their sessions.

use std::fmt::Display;
use std::time::Duration;

use line::Input;

use crate::clients::accept_loop::Accept;
use crate::clients::network::Peer;
use crate::clients::session_errors::SessionErrors;
use crate::clients::sessions::Sessions;
use crate::clients::{Clients, ConnectionPermit};
use crate::ingest::intake::DEFAULT_QUEUE;
use crate::inputs::graphite::session::SharedState;

/// A connection that was just accepted.
pub(super) trait Arrival: Sized {
    /// The client, as the log shows it.
    type Peer: Into<Peer> + Display + Copy + Send + 'static;

    fn peer(&self) -> Self::Peer;

    /// Closes the connection in a way that the client cannot mistake for a receipt.
    fn turn_away(self, reason: &str);

    /// Adds its session to `sessions`.
    fn begin(
        self,
        permit: ConnectionPermit,
        shared: SharedState,
        sessions: &mut Sessions<impl Accept, Self::Peer>,
    );
}

/// Ingests metrics from the connections on `listeners` until `stop`, then stops accepting and returns once every
/// session has closed. Rejects connections that exceed the limits in `clients`.
pub(super) async fn serve<L>(listeners: L, input: Input, clients: Clients, shared: SharedState)
where
    L: Accept,
    L::Accepted: Arrival,
{
    let errors = SessionErrors::of(input.as_str()).noted_in(shared.intake.troubled_clients());
    let mut sessions = Sessions::new(listeners, errors);

    while let Some(connection) = sessions.accept(&shared.stop).await {
        let peer = connection.peer();

        // While the spool is full, no connection is read, so all of them look idle.
        if !shared.intake.full().has(DEFAULT_QUEUE) {
            sessions.make_room(&clients, input).await;
        }

        match sessions.enter(&clients, peer, input) {
            Ok(permit) => connection.begin(permit, shared.clone(), &mut sessions),
            Err(limit) => {
                connection.turn_away(&limit.to_string());
                sessions.refused(peer, &limit);
            }
        }
    }

    // Each session enforces its own shutdown timeout.
    sessions.finish(Duration::MAX).await;
}
