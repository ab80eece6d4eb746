//! Accepts the connections of a listener up to a limit, and runs their sessions.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use forwarder::Clock;
use tokio_util::sync::CancellationToken;
use topology::model::Listen;

use crate::clients::accept_loop::Accept;
use crate::clients::network::Peer;
use crate::clients::session_errors::SessionErrors;
use crate::clients::sessions::{Ended, Sessions};
use crate::clients::{Clients, ConnectionPermit};
use crate::ingest::graphite::pickle::Refusal;
use crate::ingest::graphite::scratch::Scratches;
use crate::ingest::graphite::session::{Reset, Session};
use crate::ingest::graphite::wire::Wire;
use crate::ingest::intake::{DEFAULT_QUEUE, Intake};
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

/// The state that all sessions of a listener share.
#[derive(Clone)]
pub(crate) struct SharedState {
    intake: Intake,
    clock: Clock,
    scratches: Arc<Scratches>,
    /// The ports for clients of other protocols.
    listen: Arc<Listen>,
    pub(super) stop: CancellationToken,
}

impl SharedState {
    /// The state of a listener that runs until `stop`.
    pub(crate) fn new(intake: Intake, clock: Clock, listen: &Listen, stop: CancellationToken) -> Self {
        let (scratches, listen) = (Arc::new(Scratches::new()), Arc::new(listen.clone()));
        Self { intake, clock, scratches, listen, stop }
    }

    /// Runs the session of one connection.
    pub(super) async fn run<P>(self, wire: impl Wire, peer: P, permit: ConnectionPermit) -> Ended<P>
    where
        P: Into<Peer> + Display + Copy,
    {
        let Self { intake, clock, scratches, listen, stop } = self;
        match Session::new(wire, (peer, permit), intake, clock, scratches, listen).run(stop).await {
            Ok(()) => None,
            Err(Reset::WrongPort(_, advice)) => Some((peer, advice)),
            Err(Reset::Broken(error)) if error.get_ref().is_some_and(|why| why.is::<Refusal>()) => {
                Some((peer, error.to_string()))
            }
            Err(reset) => {
                tracing::debug!(%peer, %reset, "graphite client got no receipt");
                None
            }
        }
    }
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
