//! Accepts the SENDs that cross the final ERROR of a shutdown on the wire. A producer that requests no receipts would
//! never learn that they were discarded.

use std::time::Duration;

use spool::DropReason;
use tokio::io::AsyncReadExt as _;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};

use super::{SessionReaderStopReason, SessionWriteCommandSender, StompSessionReader};
use crate::stomp::error::StompSessionRejection;
use crate::stomp::reader::ConnectionReadHalf;

impl<R: ConnectionReadHalf> StompSessionReader<R> {
    /// Whether a shutdown has closed the session of a producer. Nodes send again what has no receipt.
    pub(in crate::stomp) fn may_receive_late_sends(&self, reason: &SessionReaderStopReason) -> bool {
        let is_producer = !self.session.is_peer() && !self.dispatcher.has_ever_subscribed();
        is_producer && matches!(reason, SessionReaderStopReason::Rejected(StompSessionRejection::Stopping))
    }

    /// Ingests frames without responding, until the client closes the connection or `time_limit` has passed.
    pub(in crate::stomp) async fn accept_late_sends(&mut self, time_limit: Duration) {
        self.is_closed = true;
        let deadline = Instant::now() + time_limit;

        let (commands, mut responses) = mpsc::channel(1);
        tokio::select! {
            biased;
            () = self.read_late_frames(deadline, &commands) => {}
            () = async { while responses.recv().await.is_some() {} } => {}
        }
    }

    async fn read_late_frames(&mut self, deadline: Instant, commands: &SessionWriteCommandSender) {
        let mut is_accepting = true;
        while Instant::now() < deadline
            && let Ok(buffer) = self.buffer.prepare_for_read()
            && let Ok(Ok(bytes_read @ 1..)) = timeout_at(deadline, self.reader.read_buf(buffer)).await
        {
            self.buffer.adapt_read_size(bytes_read);
            self.yield_budget.consume_and_maybe_yield(bytes_read).await;
            is_accepting = is_accepting && self.process_frames(commands).await.is_ok();

            if !is_accepting {
                // Closing with unread data would reset the connection, and the client might never see the ERROR.
                self.buffer.consume(self.buffer.unparsed_bytes().len());
            } else if self.queue_awaiting_capacity.take().is_some() {
                self.record_unread_as_lost(DropReason::SpoolFull).await;
            }
        }
    }
}
