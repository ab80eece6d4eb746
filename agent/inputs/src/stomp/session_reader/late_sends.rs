//! Reads the SENDs that cross the final ERROR on the wire. A producer that requests no receipts would never learn that they
//! were discarded. They are accepted during a shutdown, and become dead letters after a rejected frame.

use std::time::Duration;

use line::ValidatedLines;
use spool::DropReason;
use tokio::io::AsyncReadExt as _;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};

use super::{SessionReaderStopReason, SessionWriteCommandSender, StompSessionReader};
use crate::stomp::error::StompSessionRejection;
use crate::stomp::reader::ConnectionReadHalf;

impl<R: ConnectionReadHalf> StompSessionReader<R> {
    /// Whether a shutdown or a rejected frame has closed the session of a producer. Nodes send again what has no receipt.
    pub(in crate::stomp) fn may_receive_late_sends(&self, reason: &SessionReaderStopReason) -> bool {
        let SessionReaderStopReason::Rejected(error) = reason else {
            return false;
        };
        let is_producer = !self.session.is_peer() && !self.dispatcher.has_ever_subscribed();
        is_producer && (*error == StompSessionRejection::Stopping || self.session.loses_lines_after(error))
    }

    /// Ingests frames without responding, until the client closes the connection or `time_limit` has passed.
    pub(in crate::stomp) async fn accept_late_sends(
        &mut self,
        reason: &SessionReaderStopReason,
        time_limit: Duration,
    ) {
        self.is_closed = true;
        let deadline = Instant::now() + time_limit;

        let (commands, mut responses) = mpsc::channel(1);
        let read = async {
            if matches!(reason, SessionReaderStopReason::Rejected(StompSessionRejection::Stopping)) {
                self.read_late_frames(deadline, &commands).await;
            } else {
                self.reject_late_lines(deadline, &commands).await;
            }
        };
        tokio::select! {
            biased;
            () = read => {}
            () = async { while responses.recv().await.is_some() {} } => {}
        }
    }

    async fn read_late_frames(&mut self, deadline: Instant, commands: &SessionWriteCommandSender) {
        let mut is_accepting = true;
        while self.read_before(deadline).await {
            is_accepting = is_accepting && self.process_frames(commands).await.is_ok();

            if !is_accepting {
                // Closing with unread data would reset the connection, and the client might never see the ERROR.
                self.buffer.consume(self.buffer.unparsed_bytes().len());
            } else if self.queue_awaiting_capacity.take().is_some() {
                self.record_unread_as_lost(DropReason::SpoolFull).await;
            }
        }
    }

    /// The frames may be malformed, so this rejects whatever looks like a metric in the remaining bytes.
    async fn reject_late_lines(&mut self, deadline: Instant, commands: &SessionWriteCommandSender) {
        loop {
            let input = self.buffer.unparsed_bytes();
            let complete_bytes = memchr::memrchr2(b'\n', 0, input).map_or(0, |end| end + 1);
            let mut metrics = ValidatedLines::default();
            for text in input[..complete_bytes].split(|&byte| byte == 0) {
                line::validate_lines(text, self.context.clock.now_seconds(), &mut metrics);
            }
            self.buffer.consume(complete_bytes);

            self.session.reject_lines(&metrics.text);
            if self.flush_lines_and_replies(commands).await.is_err() || !self.read_before(deadline).await {
                return;
            }
        }
    }

    /// Returns whether more data has arrived in time.
    async fn read_before(&mut self, deadline: Instant) -> bool {
        if Instant::now() < deadline
            && let Ok(buffer) = self.buffer.prepare_for_read()
            && let Ok(Ok(bytes_read @ 1..)) = timeout_at(deadline, self.reader.read_buf(buffer)).await
        {
            self.buffer.adapt_read_size(bytes_read);
            self.yield_budget.consume_and_maybe_yield(bytes_read).await;
            return true;
        }
        false
    }
}
