//! Manages the sessions of one listener: accepts connections, enforces the connection limits, and logs why sessions
//! close. Every server is a loop around [`ListenerSessions::accept`].

use std::collections::HashMap;
use std::fmt::Display;
use std::sync::Weak;
use std::time::Duration;

use line::InputKind;
use tokio::task::{self, JoinError, JoinSet};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::clients::accept_loop::{AcceptLoop, ConnectionAcceptor};
use crate::clients::network::ClientAddress;
use crate::clients::session_errors::SessionErrorLog;
use crate::clients::silent::SilentConnections;
use crate::clients::{ClientLimiter, ConnectionPermit};

/// A shutdown lets a connection reach this age. A client that connects to send a single message may still be in its
/// handshake, and would not try again.
const NEW_SESSION_PERIOD: Duration = Duration::from_secs(2);
/// Only new sessions need their start time, and there may be thousands of idle ones.
const MAX_START_TIMES: usize = 800;

/// The result of a session. `Some` contains the client and the error to log.
pub type ClientSessionOutcome<P> = Option<(P, String)>;

/// The limit that a connection would exceed.
#[derive(Debug, Clone, Copy, thiserror::Error)]
pub enum ConnectionLimitError {
    /// The limit of the listener.
    #[error("the connection limit of {0} has been reached")]
    Total(usize),
    /// The limit per client.
    #[error("the per-client connection limit of {0} has been reached")]
    PerClient(usize),
}

/// The sessions of the listeners `L`. The log shows their clients as `P`.
pub struct ListenerSessions<L, P> {
    listeners: L,
    accept_loop: AcceptLoop,
    tasks: JoinSet<ClientSessionOutcome<P>>,
    start_times: HashMap<task::Id, Instant>,
    closing: CancellationToken,
    silent_connections: SilentConnections,
    errors: SessionErrorLog,
}

impl<L: ConnectionAcceptor, P: Into<ClientAddress> + Display + Copy + Send + 'static> ListenerSessions<L, P> {
    /// Accepts sessions from `listeners`, and reports their failures to `errors`.
    pub fn new(listeners: L, errors: SessionErrorLog) -> Self {
        let accept_loop = AcceptLoop::new(errors.protocol);
        Self {
            listeners,
            accept_loop,
            tasks: JoinSet::new(),
            start_times: HashMap::new(),
            closing: CancellationToken::new(),
            silent_connections: SilentConnections::default(),
            errors,
        }
    }

    /// Signals the sessions to close, once the listener has stopped and its newest sessions have had time to finish.
    pub fn closing_token(&self) -> CancellationToken {
        self.closing.clone()
    }

    /// Waits for the next connection. `None` after `stop`.
    pub async fn accept(&mut self, stop: &CancellationToken) -> Option<L::Connection> {
        loop {
            tokio::select! {
                () = stop.cancelled() => return None,
                Some(result) = self.tasks.join_next_with_id() => {
                    self.start_times.remove(&log_session_outcome(result, &mut self.errors));
                }
                connection = self.accept_loop.accept(&self.listeners) => return Some(connection),
            }
        }
    }

    /// Closes the oldest silent connection if `input` is at its connection limit.
    pub async fn evict_silent_if_full(&mut self, clients: &ClientLimiter, input: InputKind) {
        if self.tasks.len() < clients.max_connections(input) {
            return;
        }

        let has_closed_one = self.silent_connections.try_close_oldest().await;
        if has_closed_one {
            self.wait_for_session_end().await;
        }
    }

    /// Admits a new connection from `peer`.
    pub fn admit_connection(
        &self,
        clients: &ClientLimiter,
        peer: P,
        input: InputKind,
    ) -> Result<ConnectionPermit, ConnectionLimitError> {
        let max_connections = clients.max_connections(input);
        if self.tasks.len() >= max_connections {
            return Err(ConnectionLimitError::Total(max_connections));
        }
        clients
            .admit_connection(peer, input)
            .map_err(ConnectionLimitError::PerClient)
    }

    /// Spawns `session`. It may be evicted for a new connection while `silence` is alive.
    pub fn spawn(
        &mut self,
        silence: Weak<()>,
        session: impl Future<Output = ClientSessionOutcome<P>> + Send + 'static,
    ) {
        let abort_handle = self.tasks.spawn(session);
        self.record_start(abort_handle.id());
        self.silent_connections.add(silence, abort_handle);
    }

    fn record_start(&mut self, session: task::Id) {
        if self.start_times.len() >= MAX_START_TIMES {
            self.start_times
                .retain(|_, started_at| started_at.elapsed() < NEW_SESSION_PERIOD);

            // In such a burst, the sessions that follow keep the listener waiting.
            if self.start_times.len() > MAX_START_TIMES / 2 {
                self.start_times.clear();
            }
        }
        self.start_times.insert(session, Instant::now());
    }

    /// Returns the number of running sessions.
    pub fn count(&self) -> usize {
        self.tasks.len()
    }

    /// Waits until one session has ended.
    pub async fn wait_for_session_end(&mut self) {
        if let Some(result) = self.tasks.join_next_with_id().await {
            self.start_times
                .remove(&log_session_outcome(result, &mut self.errors));
        }
    }

    /// Logs why `peer` was rejected.
    pub fn log_rejection(&mut self, peer: P, reason: &dyn Display) {
        self.errors.log_and_track(peer, reason);
    }

    /// Stops listening, closes the sessions, and waits for them. Returns how many it had to abort after `grace_period`.
    pub async fn shut_down(self, grace_period: Duration) -> usize {
        let Self { listeners, mut tasks, start_times, closing, mut errors, .. } = self;
        drop(listeners);

        let mut new_sessions = start_times;
        new_sessions.retain(|_, started_at| started_at.elapsed() < NEW_SESSION_PERIOD);
        if let Some(&newest) = new_sessions.values().max() {
            while !new_sessions.is_empty()
                && let Ok(Some(result)) =
                    timeout_at(newest + NEW_SESSION_PERIOD, tasks.join_next_with_id()).await
            {
                new_sessions.remove(&log_session_outcome(result, &mut errors));
            }
        }
        closing.cancel();

        let wait_for_all = async {
            while let Some(result) = tasks.join_next_with_id().await {
                log_session_outcome(result, &mut errors);
            }
        };
        timeout(grace_period, wait_for_all).await.unwrap_or_default();

        let unfinished_count = tasks.len();
        tasks.shutdown().await;
        unfinished_count
    }
}

/// Logs why a session has ended, and returns its task ID.
fn log_session_outcome<P: Into<ClientAddress> + Display + Copy>(
    result: Result<(task::Id, ClientSessionOutcome<P>), JoinError>,
    errors: &mut SessionErrorLog,
) -> task::Id {
    match result {
        Ok((id, None)) => id,
        Ok((id, Some((peer, reason)))) => {
            errors.log_and_track(peer, &reason);
            id
        }
        // The listener evicted this silent connection for a new one.
        Err(error) if error.is_cancelled() => error.id(),
        Err(error) => {
            tracing::error!(%error, "a {} session failed; its client got no receipt", errors.protocol);
            error.id()
        }
    }
}
