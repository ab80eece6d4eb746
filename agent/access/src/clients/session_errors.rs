//! Logs the errors that close client sessions, and records them for the status output. Logging is throttled, so that
//! one broken client cannot flood the log.

use std::fmt::Display;
use std::sync::Arc;

use forwarder::LogThrottle;
use tokio::time::Instant;

use crate::clients::client_errors::ClientErrorTracker;
use crate::clients::network::ClientAddress;

/// The session error log for one protocol.
#[derive(Debug)]
pub struct SessionErrorLog {
    /// The protocol of the clients, such as `stomp`.
    pub(super) protocol: &'static str,
    throttle: LogThrottle,
    tracker: Option<Arc<ClientErrorTracker>>,
}

impl SessionErrorLog {
    /// Creates the log of `protocol`.
    pub fn new(protocol: &'static str) -> Self {
        Self { protocol, throttle: LogThrottle::default(), tracker: None }
    }

    /// Also records each error in `tracker`.
    pub fn with_tracker(self, tracker: Arc<ClientErrorTracker>) -> Self {
        Self { tracker: Some(tracker), ..self }
    }

    /// Logs that the session of `peer` closed because of `error`. A new error or client is logged immediately, and
    /// repeats once per minute.
    pub(crate) fn log_and_track(
        &mut self,
        peer: impl Into<ClientAddress> + Display + Copy,
        error: &dyn Display,
    ) {
        let now = Instant::now();
        let error = error.to_string();
        let client = peer.into();

        if let Some(tracker) = &self.tracker {
            tracker.on_session_error(client, &error);
        }

        let summary = self.throttle.record_failure(now, &format!("{client} {error}"));
        // Sessions are independent, so after a quiet minute any error is treated as new.
        self.throttle.record_recovery(now);

        match summary {
            Some(summary) => {
                let failures = summary.attempts;
                tracing::warn!(%peer, reason = error, failures, "{} session ended", self.protocol);
            }
            None => tracing::debug!(%peer, reason = error, "{} session ended", self.protocol),
        }
    }
}
