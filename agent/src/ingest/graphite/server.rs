//! Accepts the connections of a listener up to a limit, and runs their sessions.

use std::fmt::Display;
use std::sync::Arc;

use forwarder::Clock;
use tokio::task::{AbortHandle, JoinError, JoinSet};
use tokio_util::sync::CancellationToken;
use topology::model::Listen;

use crate::clients::accept_loop::{Accept, AcceptLoop};
use crate::clients::network::Peer;
use crate::clients::session_errors::SessionErrors;
use crate::clients::silent::SilentConnections;
use crate::clients::{Clients, ConnectionPermit};
use crate::exchange::Current;
use crate::ingest::graphite::pickle::Refusal;
use crate::ingest::graphite::scratch::Scratches;
use crate::ingest::graphite::session::{Reset, Session};
use crate::ingest::graphite::wire::Wire;
use crate::ingest::intake::{DEFAULT_QUEUE, Intake};
use crate::line::Input;

/// A connection that was just accepted.
pub(super) trait Arrival {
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
        sessions: &mut JoinSet<Ended<Self::Peer>>,
    ) -> AbortHandle;
}

/// The state that all sessions of a listener share.
#[derive(Clone)]
pub(crate) struct SharedState {
    intake: Current<Intake>,
    clock: Clock,
    scratches: Arc<Scratches>,
    /// The ports for clients of other protocols.
    listen: Arc<Listen>,
    pub(super) stop: CancellationToken,
}

impl SharedState {
    /// The state of a listener that runs until `stop`.
    pub(crate) fn new(
        intake: impl Into<Current<Intake>>,
        clock: Clock,
        listen: &Listen,
        stop: CancellationToken,
    ) -> Self {
        let (scratches, listen) = (Arc::new(Scratches::new()), Arc::new(listen.clone()));
        Self { intake: intake.into(), clock, scratches, listen, stop }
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

/// The end of a session. `Some` tells which client was not served at all, and why.
pub(super) type Ended<P> = Option<(P, String)>;

/// Takes metrics from the connections of `listeners` until `stop`. Then it accepts no new connections, and
/// returns once every session has ended. It turns a connection away that `clients` does not allow.
pub(super) async fn serve<L>(listeners: L, input: Input, clients: Clients, shared: SharedState)
where
    L: Accept,
    L::Accepted: Arrival,
{
    let mut accept_loop = AcceptLoop::new(listeners, input.as_str());
    let troubled_clients = shared.intake.get().await.troubled_clients();
    let mut errors = SessionErrors::of(input.as_str()).noted_in(troubled_clients);
    let (mut sessions, mut silent) = (JoinSet::new(), SilentConnections::default());
    loop {
        tokio::select! {
            arrival = accept_loop.accept() => {
                let peer = arrival.peer();
                // While the spool is full, no connection is read, and all look silent.
                if sessions.len() >= clients.connections_max(input)
                    && !shared.intake.get().await.full()[DEFAULT_QUEUE]
                    && silent.close_oldest().await
                    && let Some(ended) = sessions.join_next().await
                {
                    report(ended, &mut errors);
                }
                match admit(&clients, sessions.len(), peer, input) {
                    Ok(mut permit) => silent.add(permit.silence(), arrival.begin(permit, shared.clone(), &mut sessions)),
                    Err(why) => {
                        arrival.turn_away(&why);
                        errors.log(peer, &why);
                    }
                }
            }
            Some(ended) = sessions.join_next() => report(ended, &mut errors),
            () = shared.stop.cancelled() => break,
        }
    }
    drop(accept_loop);
    while let Some(ended) = sessions.join_next().await {
        report(ended, &mut errors);
    }
}

/// Admits one more connection beside `open` ones. The error names the limit that is reached.
fn admit(
    clients: &Clients,
    open: usize,
    peer: impl Into<Peer>,
    input: Input,
) -> Result<ConnectionPermit, String> {
    let most = clients.connections_max(input);
    if open >= most {
        return Err(format!("the limit of {most} connections is reached"));
    }
    let permit = clients.enter(peer, input);
    permit.map_err(|most| format!("the limit of {most} connections of one client is reached"))
}

fn report<P: Into<Peer> + Display + Copy>(ended: Result<Ended<P>, JoinError>, errors: &mut SessionErrors) {
    match ended {
        Ok(None) => {}
        Ok(Some((peer, why))) => errors.log(peer, &why),
        // The listener has closed this silent connection to make room for a new one.
        Err(error) if error.is_cancelled() => {}
        Err(error) => tracing::error!(%error, "a graphite session failed; its client got no receipt"),
    }
}
