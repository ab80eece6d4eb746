//! Connects to a broker or another agent for sending. On RabbitMQ, also ensures that the queue exists.

use std::future::pending;
use std::time::Duration;

use forwarder::Connect;
use forwarder::link_error::{ClassifyLinkError, LinkErrorCause, LinkErrorKind};
use forwarder::sink::stomp::queue::{self, QueueExistence};
use forwarder::sink::stomp::{StompSink, StompSinkSettings};
use forwarder::stomp::{StompConnectError, UpstreamSessionError};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::links::failover::FailoverConnector;

/// If a session cannot declare the queue itself, a separate session declares it this long after a SEND. Each attempt
/// costs RabbitMQ a one-second connection and two log lines.
const QUEUE_DECLARE_DELAY: Duration = Duration::from_secs(10);
/// RabbitMQ never creates the queue for a destination with this prefix.
const EXISTING_QUEUE_PREFIX: &str = "/amq/queue/";

/// A link to a broker, or to another agent.
pub(crate) struct StompUplink {
    upstream: FailoverConnector,
    sink_settings: StompSinkSettings,
    /// The settings of the fresh lane, which has the watermarks that probes need.
    probe_settings: StompSinkSettings,
    /// Whether the last session was with RabbitMQ.
    is_rabbitmq: bool,
    /// See [`StompSink::session_renewal_token`].
    declarations_exhausted: Option<CancellationToken>,
}

/// Why no usable session could be opened.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StompUplinkError {
    #[error(transparent)]
    Connect(#[from] StompConnectError),
    #[error("the queue lookup failed: {0}")]
    QueueLookup(#[from] UpstreamSessionError),
    #[error("RabbitMQ has no queue `{0}`, and would lose metrics for {EXISTING_QUEUE_PREFIX}{0}")]
    NoQueue(String),
}

impl ClassifyLinkError for StompUplinkError {
    fn classify(&self) -> LinkErrorCause {
        match self {
            Self::Connect(error) => error.classify(),
            Self::QueueLookup(error) => error.classify(),
            Self::NoQueue(_) => LinkErrorKind::QueueNotFound.into(),
        }
    }
}

impl StompUplink {
    /// Creates an uplink to the endpoints of `upstream` that sends batches with `sink_settings`.
    pub(crate) fn new(
        upstream: FailoverConnector,
        sink_settings: StompSinkSettings,
        probe_settings: StompSinkSettings,
    ) -> Self {
        Self {
            upstream,
            sink_settings,
            probe_settings,
            is_rabbitmq: false,
            declarations_exhausted: None,
        }
    }

    /// Returns an error if the queue does not exist, because RabbitMQ would then drop all metrics.
    async fn check_queue_exists(&self) -> Result<(), StompUplinkError> {
        if !self.is_rabbitmq {
            return Ok(());
        }
        let Some(name) = self.sink_settings.queue.strip_prefix(EXISTING_QUEUE_PREFIX) else {
            return Ok(());
        };

        let connection = self.upstream.open_extra_session().await?;
        match queue::check_queue_exists(connection, &self.sink_settings.queue).await? {
            QueueExistence::Exists => Ok(()),
            QueueExistence::Missing => Err(StompUplinkError::NoQueue(name.to_owned())),
            QueueExistence::Forbidden => {
                let queue = &self.sink_settings.queue;
                tracing::warn!(
                    queue,
                    "cannot check that the queue exists; grant the user read permission on it"
                );
                Ok(())
            }
        }
    }

    /// Recreates the queue if it is deleted while the link is sending. Completes when the link needs a new session: the
    /// current session has used up its declarations, or RabbitMQ rejects the link's headers because the queue was
    /// created with different arguments.
    async fn keep_queue_declared(&self) {
        if let Some(declarations_exhausted) = &self.declarations_exhausted {
            return declarations_exhausted.cancelled().await;
        }
        if !self.is_rabbitmq || self.sink_settings.queue.starts_with(EXISTING_QUEUE_PREFIX) {
            return pending().await;
        }

        loop {
            self.sink_settings.batch_sent.notified().await;
            sleep(QUEUE_DECLARE_DELAY).await;

            let Ok(connection) = self.upstream.open_extra_session().await else {
                continue;
            };
            let result =
                queue::declare_queue(connection, &self.sink_settings.queue, &self.sink_settings.send_headers)
                    .await;
            if let Err(UpstreamSessionError::ErrorFrame(_)) = result {
                return;
            }
        }
    }
}

impl Connect for StompUplink {
    type Session = StompSink;
    type Error = StompUplinkError;

    async fn connect(&mut self) -> Result<Self::Session, StompUplinkError> {
        let connection = self.upstream.connect().await?;
        self.is_rabbitmq = connection.connected_frame().may_be_rabbitmq();

        if let Err(error) = self.check_queue_exists().await {
            // Another endpoint may have the queue.
            self.upstream.on_stopped_confirming();
            return Err(error);
        }

        let sink = StompSink::new(connection, self.sink_settings.clone());
        self.declarations_exhausted = sink.session_renewal_token();
        Ok(sink)
    }

    fn on_stopped_confirming(&mut self) {
        self.upstream.on_stopped_confirming();
    }

    fn on_delivery(&mut self) {
        self.upstream.on_delivery();
    }

    async fn wait_for_preferred_endpoint(&mut self) {
        tokio::select! {
            biased;
            () = self.upstream.wait_until_should_reconnect(Some(&self.probe_settings)) => {}
            () = self.keep_queue_declared() => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use forwarder::sink::stomp::{DEFAULT_RECEIPT_TIMEOUT, DEFAULT_WINDOW_BYTES, StompSendWindow};
    use forwarder::wire::{OutgoingWatermarkFeed, OwnStatusFeed};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;
    use topology::model::LinkEncoding;

    use super::*;
    use crate::links::failover::tests::{accept_session, bind_listener, new_failover};

    /// A mock RabbitMQ that responds to each queue lookup with `error`.
    async fn serve_queue_lookups(listener: &TcpListener, error: &str) -> std::convert::Infallible {
        loop {
            let _link = accept_session(listener).await;
            let mut lookup = accept_session(listener).await;
            assert!(lookup.read(&mut [0; 1024]).await.unwrap() > 0);
            lookup
                .write_all(format!("ERROR\nmessage:{error}\n\n\0\n").as_bytes())
                .await
                .unwrap();
        }
    }

    #[tokio::test]
    async fn an_endpoint_without_the_queue_is_skipped() {
        let (first, first_port) = bind_listener().await;
        let (second, second_port) = bind_listener().await;
        let sink = StompSinkSettings {
            queue: "/amq/queue/graphite".to_owned(),
            mesh: "test".into(),
            node: "us".into(),
            encoding: LinkEncoding::Plain,
            is_agent: false,
            avoids_empty_messages: false,
            send_headers: Vec::new(),
            window: StompSendWindow::new(forwarder::Lane::Fresh),
            window_bytes: DEFAULT_WINDOW_BYTES,
            receipt_timeout: DEFAULT_RECEIPT_TIMEOUT,
            sender_status: OwnStatusFeed::empty(),
            watermarks: OutgoingWatermarkFeed::default(),
            send_seqs: None,
            acks: None,
            bandwidth: None,
            batch_sent: Arc::default(),
        };
        let mut uplink =
            StompUplink::new(new_failover(&[first_port, second_port], false), sink.clone(), sink);

        let connect_twice = async {
            assert!(matches!(uplink.connect().await, Err(StompUplinkError::NoQueue(_))));
            uplink.connect().await.unwrap();
        };
        tokio::select! {
            () = connect_twice => {}
            never = serve_queue_lookups(&first, "NOT_FOUND") => match never {},
            never = serve_queue_lookups(&second, "PRECONDITION_FAILED") => match never {},
        }
    }
}
