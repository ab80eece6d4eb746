//! Reads an agent's reply queue on one broker.

use std::pin::pin;
use std::time::Duration;

use forwarder::stomp::{Connection, Incoming, StompEnd};
use forwarder::{Clock, Connect};
use spool::SpoolHandle;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::reply::{self, Reply};
use super::session::{CLOSE_TIMEOUT, Sessions};
use super::{Acks, Direction};
use crate::delivery::replay::Replays;
use crate::delivery::watermark::WatermarkTracker;

/// A subscription is renewed after this long without a reply. Its queue may have been deleted without notice.
const RENEW_AFTER: Duration = Duration::from_secs(70);

/// Passes the replies from one broker to the spool and the links.
pub(crate) struct Receiver {
    pub(crate) acks: Acks,
    pub(crate) spool: SpoolHandle,
    pub(crate) watermark_tracker: WatermarkTracker,
    pub(crate) replays: Replays,
    pub(crate) clock: Clock,
    pub(crate) broker: String,
    pub(crate) queue: String,
    /// The broker's extra SEND headers.
    pub(crate) send_headers: Vec<(String, String)>,
}

impl Receiver {
    /// Reads replies until `stop`.
    pub(crate) async fn run<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        connect: impl Connect<Session = Connection<S>>,
        stop: CancellationToken,
    ) {
        let mut sessions = Sessions::new(connect, &self.acks, &self.broker, Direction::Receive);
        while let Some(mut connection) = stop.run_until_cancelled(sessions.open()).await {
            match stop.run_until_cancelled(self.read(&mut connection, &mut sessions)).await {
                Some(Ok(())) | None => drop(connection.close(CLOSE_TIMEOUT).await),
                Some(Err(error)) => sessions.failed(error),
            }
        }
    }

    /// Reads replies until the subscription should be renewed.
    async fn read<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        connection: &mut Connection<S>,
        sessions: &mut Sessions<'_, impl Connect>,
    ) -> Result<(), StompEnd> {
        reply::subscribe(connection, &self.queue, &self.send_headers);
        let mut incoming = reply::response(connection).await?;
        sessions.accepted();

        let mut failback = pin!(sessions.better());
        loop {
            if let Incoming::Message(message) = incoming {
                connection.ack(&message.ack);
                if let Some(reply) = Reply::read(&message.body) {
                    self.apply(&reply);
                }
            }

            incoming = tokio::select! {
                biased;
                () = &mut failback => return Ok(()),
                incoming = connection.next() => incoming?,
                () = sleep(RENEW_AFTER) => return Ok(()),
            };
        }
    }

    fn apply(&self, reply: &Reply) {
        // Other users of the broker may be able to publish here, but only the readers know the runs.
        if !reply.runs().any(|run| self.spool.is_own_run(run)) {
            tracing::debug!(broker = self.broker, "ignoring a reply that names no run of this agent");
            return;
        }
        tracing::trace!(?reply, "reply received");

        self.watermark_tracker.record_reader_spool(&reply.reader, reply.spool, self.clock.now());
        self.spool.acknowledge(&reply.messages);
        self.acks.received(reply);
        for request in &reply.replays {
            self.replays.on_request(request, self.clock.now());
        }
    }
}
