//! Manages the sessions of one listener: accepts connections, enforces the connection limits, and logs why sessions
//! close. Every server is a loop around [`Sessions::accept`].

use std::fmt::Display;
use std::sync::Weak;
use std::time::Duration;

use line::Input;
use tokio::task::{JoinError, JoinSet};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::clients::accept_loop::{Accept, AcceptLoop};
use crate::clients::network::Peer;
use crate::clients::session_errors::SessionErrors;
use crate::clients::silent::SilentConnections;
use crate::clients::{Clients, ConnectionPermit};

/// The result of a session. `Some` contains the client and the error to log.
pub(crate) type Ended<P> = Option<(P, String)>;

/// The limit that a connection would exceed.
#[derive(Debug, Clone, Copy, thiserror::Error)]
pub(crate) enum Limit {
    #[error("the connection limit of {0} has been reached")]
    All(usize),
    #[error("the per-client connection limit of {0} has been reached")]
    OfClient(usize),
}

/// The sessions of the listeners `L`. The log shows their clients as `P`.
pub(crate) struct Sessions<L, P> {
    listeners: L,
    accept_loop: AcceptLoop,
    tasks: JoinSet<Ended<P>>,
    silent: SilentConnections,
    errors: SessionErrors,
}

impl<L: Accept, P: Into<Peer> + Display + Copy + Send + 'static> Sessions<L, P> {
    pub(crate) fn new(listeners: L, errors: SessionErrors) -> Self {
        let accept_loop = AcceptLoop::new(errors.protocol);
        Self { listeners, accept_loop, tasks: JoinSet::new(), silent: SilentConnections::default(), errors }
    }

    /// Waits for the next connection. `None` after `stop`.
    pub(crate) async fn accept(&mut self, stop: &CancellationToken) -> Option<L::Accepted> {
        loop {
            tokio::select! {
                () = stop.cancelled() => return None,
                Some(result) = self.tasks.join_next() => report(result, &mut self.errors),
                connection = self.accept_loop.accept(&self.listeners) => return Some(connection),
            }
        }
    }

    /// Closes the oldest silent connection if `input` is at its connection limit.
    pub(crate) async fn make_room(&mut self, clients: &Clients, input: Input) {
        if self.tasks.len() < clients.connections_max(input) {
            return;
        }

        let has_closed_one = self.silent.close_oldest().await;
        if has_closed_one {
            self.wait_for_one().await;
        }
    }

    /// Admits a new connection from `peer`.
    pub(crate) fn enter(&self, clients: &Clients, peer: P, input: Input) -> Result<ConnectionPermit, Limit> {
        let max_connections = clients.connections_max(input);
        if self.tasks.len() >= max_connections {
            return Err(Limit::All(max_connections));
        }
        clients.enter(peer, input).map_err(Limit::OfClient)
    }

    /// Spawns `session`. It may be evicted for a new connection while `silence` is alive.
    pub(crate) fn spawn(
        &mut self,
        silence: Weak<()>,
        session: impl Future<Output = Ended<P>> + Send + 'static,
    ) {
        let abort_handle = self.tasks.spawn(session);
        self.silent.add(silence, abort_handle);
    }

    /// Returns the number of running sessions.
    pub(crate) fn count(&self) -> usize {
        self.tasks.len()
    }

    /// Waits until one session has ended.
    pub(crate) async fn wait_for_one(&mut self) {
        if let Some(result) = self.tasks.join_next().await {
            report(result, &mut self.errors);
        }
    }

    /// Logs why `peer` was rejected.
    pub(crate) fn refused(&mut self, peer: P, reason: &dyn Display) {
        self.errors.log(peer, reason);
    }

    /// Stops listening, and waits for the sessions. Returns how many it had to close after `grace_period`.
    pub(crate) async fn finish(self, grace_period: Duration) -> usize {
        let Self { listeners, mut tasks, mut errors, .. } = self;
        drop(listeners);

        let wait_for_all = async {
            while let Some(result) = tasks.join_next().await {
                report(result, &mut errors);
            }
        };
        timeout(grace_period, wait_for_all).await.unwrap_or_default();

        let unfinished_count = tasks.len();
        tasks.shutdown().await;
        unfinished_count
    }
}

fn report<P: Into<Peer> + Display + Copy>(result: Result<Ended<P>, JoinError>, errors: &mut SessionErrors) {
    match result {
        Ok(None) => {}
        Ok(Some((peer, reason))) => errors.log(peer, &reason),
        // The listener evicted this silent connection for a new one.
        Err(error) if error.is_cancelled() => {}
        Err(error) => {
            tracing::error!(%error, "a {} session failed; its client got no receipt", errors.protocol)
        }
    }
}
