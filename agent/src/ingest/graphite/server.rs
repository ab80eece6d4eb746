//! Accepts the connections of a listener up to a limit, and runs their sessions.

use std::fmt::Display;
use std::time::Duration;

use crate::clients::accept_loop::Accept;
use crate::clients::network::Peer;
use crate::clients::session_errors::SessionErrors;
use crate::clients::sessions::Sessions;
use crate::clients::{Clients, ConnectionPermit};
use crate::ingest::graphite::session::SharedState;
use crate::ingest::intake::DEFAULT_QUEUE;
use crate::line::Input;

/// A connection that was just accepted.
pub(super) trait Arrival: Sized {
    /// The client, as the log shows it.
    type Peer: Into<Peer> + Display + Copy + Send + 'static;

    fn peer(&self) -> Self::Peer;

    /// Closes the connection in a way that its client does not take for a receipt.
    fn turn_away(self, why: &str);

    /// Adds its session to `sessions`.
    fn begin(
        self,
        permit: ConnectionPermit,
        shared: SharedState,
        sessions: &mut Sessions<impl Accept, Self::Peer>,
    );
}

/// Takes metrics from the connections of `listeners` until `stop`. Then it accepts no new connections, and
/// returns once every session has ended. It turns a connection away that `clients` does not allow.
pub(super) async fn serve<L>(listeners: L, input: Input, clients: Clients, shared: SharedState)
where
    L: Accept,
    L::Accepted: Arrival,
{
    let errors = SessionErrors::of(input.as_str()).noted_in(shared.intake.troubled_clients());
    let mut sessions = Sessions::new(listeners, errors);
    while let Some(arrival) = sessions.accept(&shared.stop).await {
        let peer = arrival.peer();
        // While the spool is full, no connection is read, and all look silent.
        if !shared.intake.full().has(DEFAULT_QUEUE) {
            sessions.make_room(&clients, input).await;
        }
        match sessions.enter(&clients, peer, input) {
            Ok(permit) => arrival.begin(permit, shared.clone(), &mut sessions),
            Err(limit) => {
                arrival.turn_away(&limit.to_string());
                sessions.refused(peer, &limit);
            }
        }
    }
    // Each session has a time limit of its own.
    sessions.finish(Duration::MAX).await;
}
