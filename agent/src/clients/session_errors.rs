//! Logs the errors that close client sessions, and records them for the status output. Logging is throttled, so that
//! one broken client cannot flood the log.

use std::fmt::Display;
use std::sync::Arc;

use forwarder::LogThrottle;
use tokio::time::Instant;

use crate::clients::network::Peer;
use crate::clients::troubled_clients::TroubledClients;

/// The session error log for one protocol.
#[derive(Debug)]
pub(crate) struct SessionErrors {
    /// The protocol of the clients, such as `stomp`.
    pub(super) protocol: &'static str,
    throttle: LogThrottle,
    noted_in: Option<Arc<TroubledClients>>,
}

impl SessionErrors {
    /// Creates the log of `protocol`.
    pub(crate) fn of(protocol: &'static str) -> Self {
        Self { protocol, throttle: LogThrottle::default(), noted_in: None }
    }

    /// Also records each error in `clients`.
    pub(crate) fn noted_in(self, clients: Arc<TroubledClients>) -> Self {
        Self { noted_in: Some(clients), ..self }
    }

    /// Logs that the session of `peer` closed because of `error`. A new error or client is logged immediately, and
    /// repeats once per minute.
    pub(crate) fn log(&mut self, peer: impl Into<Peer> + Display + Copy, error: &dyn Display) {
        let now = Instant::now();
        let error = error.to_string();
        let client = peer.into();

        if let Some(clients) = &self.noted_in {
            clients.session_refused(client, &error);
        }

        let summary = self.throttle.failed(now, &format!("{client} {error}"));
        // Sessions are independent, so after a quiet minute any error is treated as new.
        self.throttle.recovered(now);

        match summary {
            Some(summary) => {
                let failures = summary.attempts;
                tracing::warn!(%peer, reason = error, failures, "{} session ended", self.protocol);
            }
            None => tracing::debug!(%peer, reason = error, "{} session ended", self.protocol),
        }
    }
}
