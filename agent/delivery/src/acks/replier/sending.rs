//! Runs the broker sessions over which a reader sends its replies, including the failback to a preferred endpoint.

use std::pin::pin;
use std::time::Duration;

use forwarder::endpoints::EndpointHealth;
use forwarder::sink::stomp::PROBE_MESSAGES;
use forwarder::stomp::{StompClientConnection, UpstreamSessionError};
use forwarder::{Clock, Connect};
use spool::SpoolHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tokio_util::sync::CancellationToken;

use super::{AckReplier, AckReplyRecipients};
use crate::acks::session::{AckSessionConnector, CLOSE_TIMEOUT};
use crate::acks::{AckTracker, ReplyQueueDirection};
use crate::timeouts::{
    BROKER_RESPONSE_TIMEOUT, LOOKUP_TIMEOUT, MIN_RECOVERY_TIME, RECEIPT_INTERVAL, RECEIPT_TIMEOUT,
};

impl AckReplier {
    /// Sends replies while `subscription` runs, and the last ones once it has finished.
    pub(crate) async fn run_with_subscription(
        &self,
        subscription: impl Future<Output = ()>,
        connect: impl Connect<Session = StompClientConnection> + Clone,
        health: &EndpointHealth,
        acks: &AckTracker,
        spool: &SpoolHandle,
        clock: &Clock,
    ) {
        let stop = CancellationToken::new();
        let subscription = async {
            subscription.await;
            stop.cancel();

            // This bounds the time for the last replies.
            sleep(LOOKUP_TIMEOUT + CLOSE_TIMEOUT).await;
        };

        let replies = async {
            let mut sessions =
                AckSessionConnector::new(connect, health, acks, &self.broker, ReplyQueueDirection::Send);
            while let Some(connection) = stop
                .run_until_cancelled(self.connect_when_needed(&mut sessions))
                .await
            {
                if let Err(error) = self
                    .run_session(connection, &mut sessions, acks, spool, clock, &stop)
                    .await
                {
                    sessions.on_session_failed(error);
                }
            }
        };

        tokio::select! {
            biased;
            () = replies => {}
            () = subscription => {}
        }
    }

    /// Opens a session once an agent wants replies.
    async fn connect_when_needed<C: Connect>(&self, sessions: &mut AckSessionConnector<'_, C>) -> C::Session {
        while self.prune_and_find_next_reply_time().is_none() {
            // An earlier rejection no longer matters.
            sessions.reset_failures();
            sessions.clear_blocking();
            self.schedule_changed.notified().await;
        }
        sessions.open_session().await
    }

    /// Sends replies over one session until `stop`, a failback, or until no agent wants any.
    async fn run_session(
        &self,
        mut connection: StompClientConnection,
        sessions: &mut AckSessionConnector<'_, impl Connect<Session = StompClientConnection> + Clone>,
        acks: &AckTracker,
        spool: &SpoolHandle,
        clock: &Clock,
        stop: &CancellationToken,
    ) -> Result<(), UpstreamSessionError> {
        if let Some(result) = stop
            .run_until_cancelled(self.send_initial_replies(&mut connection, acks, spool, clock))
            .await
        {
            result?;
            sessions.reset_failures();
        }

        let started_at = Instant::now();
        let mut failback = pin!(self.wait_for_failback(sessions, spool, clock));
        while self.prune_and_find_next_reply_time().is_some() {
            let waiting_since = Instant::now();
            let result = tokio::select! {
                biased;
                () = stop.cancelled() => break,
                () = &mut failback => break,
                result = self.send_due_replies_until_receipt(&mut connection, RECEIPT_TIMEOUT, spool, clock) => result,
            };

            // Without heartbeats from the broker, the session fails earlier. If this process was suspended, it fails later.
            let has_timed_out =
                (RECEIPT_TIMEOUT..RECEIPT_TIMEOUT + RECEIPT_INTERVAL).contains(&waiting_since.elapsed());
            if result.is_err() && has_timed_out {
                acks.mark_blocking(&self.broker, waiting_since);
            }
            result?;

            if started_at.elapsed() >= MIN_RECOVERY_TIME {
                acks.clear_blocking(&self.broker);
            }
        }

        let expected_receipts = self.queue_replies_to_all_agents(&mut connection, spool, clock).await;
        let receipt_timeout = CLOSE_TIMEOUT / 2;
        let deadline = Instant::now() + receipt_timeout;
        for _ in 0..expected_receipts {
            let Ok(receipt) = timeout_at(deadline, connection.next_frame()).await else {
                break;
            };
            receipt?;
        }
        connection.close(CLOSE_TIMEOUT).await
    }

    /// Completes once a preferred endpoint has confirmed replies on a trial session. A login proves too little: the
    /// agents would stop sending while their acknowledgements wait at a blocked broker.
    async fn wait_for_failback(
        &self,
        sessions: &mut AckSessionConnector<'_, impl Connect<Session = StompClientConnection> + Clone>,
        spool: &SpoolHandle,
        clock: &Clock,
    ) {
        loop {
            sessions.wait_for_preferred_endpoint().await;

            let mut connector = sessions.trial_connector();
            let Ok(connection) = connector.connect().await else {
                continue;
            };
            if self.send_trial_replies(connection, spool, clock).await.is_ok() {
                return;
            }
            connector.on_stopped_confirming();
        }
    }

    /// Checks that the broker keeps confirming replies. The current session repeats any that are lost.
    async fn send_trial_replies(
        &self,
        mut connection: StompClientConnection,
        spool: &SpoolHandle,
        clock: &Clock,
    ) -> Result<(), UpstreamSessionError> {
        for _ in 0..PROBE_MESSAGES {
            self.queue_replies_to_all_agents(&mut connection, spool, clock).await;
            connection.response(BROKER_RESPONSE_TIMEOUT).await?;
        }

        drop(connection.close(CLOSE_TIMEOUT).await);
        Ok(())
    }

    /// Sends a reply to every agent, and returns once the broker has sent that many receipts. RabbitMQ 4.4 sends none
    /// for a queue that does not exist, so other replies continue in the meantime, and their receipts count too.
    async fn send_initial_replies(
        &self,
        connection: &mut StompClientConnection,
        acks: &AckTracker,
        spool: &SpoolHandle,
        clock: &Clock,
    ) -> Result<(), UpstreamSessionError> {
        let expected_receipts = self.queue_replies_to_all_agents(connection, spool, clock).await;
        for _ in 0..expected_receipts {
            self.send_due_replies_until_receipt(connection, BROKER_RESPONSE_TIMEOUT, spool, clock)
                .await?;
            acks.set_reply_queue_rejection(&self.broker, ReplyQueueDirection::Send, None);
        }
        Ok(())
    }

    /// Sends the replies as they become due, until a receipt arrives or no agent wants any. Fails after `timeout`.
    async fn send_due_replies_until_receipt(
        &self,
        connection: &mut StompClientConnection,
        timeout: Duration,
        spool: &SpoolHandle,
        clock: &Clock,
    ) -> Result<(), UpstreamSessionError> {
        let started_at = Instant::now();
        while let Some(reply_at) = self.prune_and_find_next_reply_time() {
            let receipt = tokio::select! {
                biased;
                () = sleep_until(reply_at) => {
                    let wants_receipt = started_at.elapsed() >= RECEIPT_INTERVAL;
                    for (queue, reply) in self.take_replies(AckReplyRecipients::Due, spool, clock).await {
                        reply.send(connection, &queue, wants_receipt, clock.now());
                    }
                    connection.wait_for_flush_or_frame(0).await?
                }
                () = self.schedule_changed.notified() => None,
                incoming = connection.next_frame() => Some(incoming?),
                () = sleep_until(started_at + timeout) => return Err(UpstreamSessionError::Timeout(timeout)),
            };

            if receipt.is_some() {
                break;
            }
        }
        Ok(())
    }

    /// Queues a reply to every agent, each with a request for a receipt. Returns their number.
    async fn queue_replies_to_all_agents(
        &self,
        connection: &mut StompClientConnection,
        spool: &SpoolHandle,
        clock: &Clock,
    ) -> usize {
        let replies = self.take_replies(AckReplyRecipients::All, spool, clock).await;
        let wants_receipt = true;
        for (queue, reply) in &replies {
            reply.send(connection, queue, wants_receipt, clock.now());
        }
        replies.len()
    }
}
