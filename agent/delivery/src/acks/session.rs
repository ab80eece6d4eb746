//! Reconnects the sessions that carry replies, and reports a broker that keeps rejecting them. Connection failures are
//! only logged, because the link to the same broker already reports them.

use std::time::Duration;

use forwarder::endpoints::EndpointHealth;
use forwarder::link_error::ClassifyLinkError as _;
use forwarder::stomp::UpstreamSessionError;
use forwarder::{Connect, ReconnectBackoff};
use tokio::time::Instant;

use super::{AckTracker, ReplyQueueDirection};
use crate::timeouts::MAX_RECONNECT_DELAY;

/// How long closing a session may take.
pub(super) const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
const FIRST_RECONNECT_DELAY: Duration = Duration::from_millis(500);
/// The delay after a rejection, which the broker logs each time.
const REJECTION_DELAY: Duration = Duration::from_secs(15);
/// A rejection may be permanent, so the delay doubles up to this limit.
const MAX_REJECTION_DELAY: Duration = Duration::from_secs(300);

/// The delays between the attempts to use a queue that the broker refuses.
#[derive(Debug, Default)]
pub struct RefusalBackoff {
    delay: Duration,
}

impl RefusalBackoff {
    /// The delay before the next attempt.
    pub fn next_delay(&mut self) -> Duration {
        self.delay = (2 * self.delay).clamp(REJECTION_DELAY, MAX_REJECTION_DELAY);
        self.delay
    }
}

/// The successive sessions with one broker.
pub(super) struct AckSessionConnector<'a, C> {
    connector: C,
    /// Shared with the link to the same broker.
    health: &'a EndpointHealth,
    acks: &'a AckTracker,
    broker: &'a str,
    direction: ReplyQueueDirection,
    backoff: ReconnectBackoff,
    /// The delay before the next connection attempt.
    delay: Duration,
    refusals: RefusalBackoff,
    /// Whether the last session ended with an ERROR. A broker that shuts down may send one too.
    had_error: bool,
    /// Whether a session has failed, and none has been accepted since.
    has_failed: bool,
}

impl<'a, C: Connect> AckSessionConnector<'a, C> {
    pub(super) fn new(
        connector: C,
        health: &'a EndpointHealth,
        acks: &'a AckTracker,
        broker: &'a str,
        direction: ReplyQueueDirection,
    ) -> Self {
        Self {
            connector,
            health,
            acks,
            broker,
            direction,
            backoff: ReconnectBackoff::new(FIRST_RECONNECT_DELAY, MAX_RECONNECT_DELAY),
            delay: Duration::ZERO,
            refusals: RefusalBackoff::default(),
            had_error: false,
            has_failed: false,
        }
    }

    /// Retries until the broker accepts a login. Cancel-safe.
    pub(super) async fn open_session(&mut self) -> C::Session {
        loop {
            let delay = std::mem::take(&mut self.delay);
            self.health.wait_before_retry(delay).await;

            let started_at = Instant::now();
            let error = match self.connector.connect().await {
                Ok(session) => return session,
                Err(error) => error,
            };
            tracing::debug!(broker = self.broker, %error, "cannot connect for acknowledgements");
            self.clear_blocking();

            self.delay = self
                .backoff
                .delay_after_attempt(&error.classify(), started_at.elapsed());
            self.had_error = false;
        }
    }

    /// Completes when the link to the same broker fails back or follows a DNS change. The session must then move too.
    pub(super) async fn wait_for_preferred_endpoint(&mut self) {
        self.connector.wait_for_preferred_endpoint().await;
    }

    /// Returns a connector for a trial session beside the current one.
    pub(super) fn trial_connector(&self) -> C
    where
        C: Clone,
    {
        self.connector.clone()
    }

    /// Records that nothing prevents the use of the reply queues.
    pub(super) fn reset_failures(&mut self) {
        self.had_error = false;
        self.has_failed = false;
        self.refusals = RefusalBackoff::default();

        self.connector.on_delivery();
        self.backoff.on_delivery();
        self.acks.set_reply_queue_rejection(self.broker, self.direction, None);
    }

    /// Records why a session closed. After a timeout or a repeated failure, the next session uses the next endpoint.
    pub(super) fn on_session_failed(&mut self, cause: UpstreamSessionError) {
        tracing::debug!(broker = self.broker, end = %cause, "the session for acknowledgements ended");
        self.delay = self.backoff.next_delay();

        let has_timed_out =
            matches!(cause, UpstreamSessionError::Timeout(_) | UpstreamSessionError::Network(_));
        if self.has_failed || has_timed_out {
            tracing::debug!(broker = self.broker, "trying the next endpoint for acknowledgements");
            self.connector.on_stopped_confirming();
        }
        self.has_failed = true;

        // A single ERROR may only mean that the broker is shutting down.
        if let UpstreamSessionError::ErrorFrame(error) = cause {
            if self.had_error {
                tracing::debug!(broker = self.broker, "the broker rejects the reply queue; backing off");
                self.acks
                    .set_reply_queue_rejection(self.broker, self.direction, Some(error));
                // With `acks: end-to-end`, the watermarks stall until the permission is granted.
                self.delay += if self.acks.is_negotiating(self.broker) {
                    self.refusals.next_delay()
                } else {
                    REJECTION_DELAY
                };
            }
            self.had_error = true;
        }
    }
}

impl<C> AckSessionConnector<'_, C> {
    /// Records that the broker confirms replies again, or has another fault.
    pub(super) fn clear_blocking(&self) {
        if self.direction == ReplyQueueDirection::Send {
            self.acks.clear_blocking(self.broker);
        }
    }
}

impl<C> Drop for AckSessionConnector<'_, C> {
    fn drop(&mut self) {
        self.clear_blocking();
        self.acks.set_reply_queue_rejection(self.broker, self.direction, None);
    }
}
