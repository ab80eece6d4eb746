//! Reads an agent's reply queue on one broker.

use std::pin::pin;

use forwarder::endpoints::EndpointHealth;
use forwarder::stomp::{ReceiptOrMessageFrame, StompClientConnection, UpstreamSessionError};
use forwarder::{Clock, Connect};
use spool::SpoolHandle;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::reply::{self, AckReply};
use super::session::{AckSessionConnector, CLOSE_TIMEOUT};
use super::{AckTracker, ReplyQueueDirection};
use crate::replay::ReplayManager;
use crate::timeouts::{BROKER_RESPONSE_TIMEOUT, RESUBSCRIBE_TIMEOUT};
use crate::watermark::WatermarkTracker;

/// Passes the replies from one broker to the spool and the links.
pub struct AckReplyHandler {
    /// Records the arrival of replies.
    pub acks: AckTracker,
    /// Deletes the acknowledged batches, and requeues the lost ones.
    pub spool: SpoolHandle,
    /// Records each reader's spool and clock.
    pub watermark_tracker: WatermarkTracker,
    /// Receives the replay requests in the replies.
    pub replays: ReplayManager,
    /// The node's clock.
    pub clock: Clock,
    /// The broker's name in the topology.
    pub broker: String,
    /// The record of the link to that broker.
    pub endpoint_health: EndpointHealth,
    /// This agent's reply queue.
    pub queue: String,
    /// The broker's extra SEND headers.
    pub send_headers: Vec<(String, String)>,
}

impl AckReplyHandler {
    /// Reads replies until `stop`.
    pub async fn run(&self, connect: impl Connect<Session = StompClientConnection>, stop: CancellationToken) {
        let mut sessions = AckSessionConnector::new(
            connect,
            &self.endpoint_health,
            &self.acks,
            &self.broker,
            ReplyQueueDirection::Receive,
        );
        while let Some(mut connection) = stop.run_until_cancelled(sessions.open_session()).await {
            match stop
                .run_until_cancelled(self.read_replies(&mut connection, &mut sessions))
                .await
            {
                Some(Ok(())) | None => drop(connection.close(CLOSE_TIMEOUT).await),
                Some(Err(error)) => sessions.on_session_failed(error),
            }
        }
    }

    /// Reads replies until the subscription should be renewed.
    async fn read_replies(
        &self,
        connection: &mut StompClientConnection,
        sessions: &mut AckSessionConnector<'_, impl Connect>,
    ) -> Result<(), UpstreamSessionError> {
        reply::subscribe_to_replies(connection, &self.queue, &self.send_headers);
        let mut incoming = connection.response(BROKER_RESPONSE_TIMEOUT).await?;
        sessions.reset_failures();

        let mut failback = pin!(sessions.wait_for_preferred_endpoint());
        loop {
            if let ReceiptOrMessageFrame::Message(message) = incoming {
                // A reply need not survive a crash, because its reader repeats whatever is still unacknowledged.
                connection.ack(&message.ack);
                if let Some(reply) = AckReply::decode(&message.body) {
                    self.apply_reply(&reply);
                }
            }

            incoming = tokio::select! {
                biased;
                () = &mut failback => return Ok(()),
                incoming = connection.next_frame() => incoming?,
                () = sleep(RESUBSCRIBE_TIMEOUT) => return Ok(()),
            };
        }
    }

    fn apply_reply(&self, reply: &AckReply) {
        self.acks.record_named_queue_acks(reply);

        // Other users of the broker may be able to publish here, but only the readers know the runs.
        if !reply.runs().any(|run| self.spool.is_own_run(run)) {
            tracing::debug!(broker = self.broker, "ignoring a reply that names no run of this agent");
            return;
        }
        tracing::trace!(?reply, "reply received");

        self.watermark_tracker
            .record_reply(&reply.reader, reply.spool, reply.sent_ms, self.clock.now());
        // The acknowledgements may complete a replay, which must know about the rejections by then.
        for (backlog, lines) in self.acks.count_new_rejections(reply) {
            self.replays.on_lines_rejected(&backlog, lines);
        }
        self.spool.submit_reader_ack_report(&reply.report());
        self.acks.on_reply(reply);
        for request in reply.replays.iter().chain(&reply.database_replays) {
            self.replays.on_request(request, self.clock.now());
        }
    }
}
