//! Connects to a broker or another agent for sending. On RabbitMQ, also ensures that the queue exists.

use std::future::pending;
use std::time::Duration;

use forwarder::fault::{Fault, FaultKind, LinkFault};
use forwarder::sink::stomp::queue::{self, Found};
use forwarder::sink::stomp::{StompSink, StompSinkSettings};
use forwarder::stomp::{ConnectError, StompEnd};
use forwarder::{Connect, Transport};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::links::failover::Failover;

/// If a session cannot declare the queue itself, a separate session declares it this long after a SEND. Each attempt
/// costs RabbitMQ a one-second connection and two log lines.
const DECLARE_AFTER: Duration = Duration::from_secs(10);
/// RabbitMQ never creates the queue for a destination with this prefix.
const READY_MADE: &str = "/amq/queue/";

/// A link to a broker, or to another agent.
pub(crate) struct StompUplink {
    upstream: Failover,
    sink: StompSinkSettings,
    /// Whether the last session was with RabbitMQ.
    is_rabbitmq: bool,
    /// See [`StompSink::declares_until`].
    declares_until: Option<CancellationToken>,
}

/// Why no usable session could be opened.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UplinkError {
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error("the queue lookup failed: {0}")]
    Find(#[from] StompEnd),
    #[error("RabbitMQ has no queue `{0}`, and would lose metrics for {READY_MADE}{0}")]
    NoQueue(String),
}

impl Fault for UplinkError {
    fn fault(&self) -> LinkFault {
        match self {
            Self::Connect(error) => error.fault(),
            Self::Find(error) => error.fault(),
            Self::NoQueue(_) => FaultKind::NoQueue.into(),
        }
    }
}

impl StompUplink {
    /// Creates an uplink to the endpoints of `upstream` that sends batches with `sink_settings`.
    pub(crate) fn new(upstream: Failover, sink_settings: StompSinkSettings) -> Self {
        Self { upstream, sink: sink_settings, is_rabbitmq: false, declares_until: None }
    }

    /// Returns an error if the queue does not exist, because RabbitMQ would then drop all metrics.
    async fn check_queue(&self) -> Result<(), UplinkError> {
        if !self.is_rabbitmq {
            return Ok(());
        }
        let Some(name) = self.sink.queue.strip_prefix(READY_MADE) else {
            return Ok(());
        };

        let connection = self.upstream.connect_beside().await?;
        match queue::find(connection, &self.sink.queue).await? {
            Found::Yes => Ok(()),
            Found::No => Err(UplinkError::NoQueue(name.to_owned())),
            Found::Forbidden => {
                let queue = &self.sink.queue;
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
    async fn keep_queue(&self) {
        if let Some(declarations_exhausted) = &self.declares_until {
            return declarations_exhausted.cancelled().await;
        }
        if !self.is_rabbitmq || self.sink.queue.starts_with(READY_MADE) {
            return pending().await;
        }

        loop {
            self.sink.sends.notified().await;
            sleep(DECLARE_AFTER).await;

            let Ok(connection) = self.upstream.connect_beside().await else { continue };
            let result = queue::declare(connection, &self.sink.queue, &self.sink.send_headers).await;
            if let Err(StompEnd::Error(_)) = result {
                return;
            }
        }
    }
}

impl Connect for StompUplink {
    type Session = StompSink<Transport>;
    type Error = UplinkError;

    async fn connect(&mut self) -> Result<Self::Session, UplinkError> {
        let connection = self.upstream.connect().await?;
        self.is_rabbitmq = connection.connected().is_rabbitmq();

        if let Err(error) = self.check_queue().await {
            // Another endpoint may have the queue.
            self.upstream.move_on();
            return Err(error);
        }

        let sink = StompSink::new(connection, self.sink.clone());
        self.declares_until = sink.declares_until();
        Ok(sink)
    }

    fn stopped_confirming(&mut self) {
        self.upstream.move_on();
    }

    fn worked(&mut self) {
        self.upstream.worked();
    }

    async fn better(&mut self) {
        tokio::select! {
            () = self.upstream.better() => {}
            () = self.keep_queue() => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use forwarder::sink::stomp::{LaneWindow, RECEIPT_DEADLINE, WINDOW_BYTES};
    use forwarder::wire::{NewsFeed, WatermarkFeed};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;
    use topology::model::Encoding;

    use super::*;
    use crate::links::failover::tests::{accept, failover, listener};

    /// A mock RabbitMQ that responds to each queue lookup with `error`.
    async fn serve(listener: &TcpListener, error: &str) -> std::convert::Infallible {
        loop {
            let _link = accept(listener).await;
            let mut lookup = accept(listener).await;
            assert!(lookup.read(&mut [0; 1024]).await.unwrap() > 0);
            lookup.write_all(format!("ERROR\nmessage:{error}\n\n\0\n").as_bytes()).await.unwrap();
        }
    }

    #[tokio::test]
    async fn an_endpoint_without_the_queue_is_skipped() {
        let (first, first_port) = listener().await;
        let (second, second_port) = listener().await;
        let sink = StompSinkSettings {
            queue: "/amq/queue/graphite".to_owned(),
            mesh: "test".into(),
            node: "us".into(),
            encoding: Encoding::Plain,
            is_agent: false,
            send_headers: Vec::new(),
            window: LaneWindow::new(forwarder::Lane::Fresh),
            window_bytes: WINDOW_BYTES,
            receipt_deadline: RECEIPT_DEADLINE,
            news: NewsFeed::none(),
            watermarks: WatermarkFeed::default(),
            send_seqs: None,
            acks: None,
            sends: Arc::default(),
        };
        let mut uplink = StompUplink::new(failover(&[first_port, second_port], false), sink);

        let connect_twice = async {
            assert!(matches!(uplink.connect().await, Err(UplinkError::NoQueue(_))));
            uplink.connect().await.unwrap();
        };
        tokio::select! {
            () = connect_twice => {}
            never = serve(&first, "NOT_FOUND") => match never {},
            never = serve(&second, "PRECONDITION_FAILED") => match never {},
        }
    }
}
