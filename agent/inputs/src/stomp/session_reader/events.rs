//! Waits for a session's next event: data from the client, a batch for one of its subscriptions, or a timeout.

use std::future::pending;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use spool::DropReason;
use tokio::io::AsyncReadExt as _;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::{SessionReaderStopReason, StompSessionReader};
use crate::stomp::decode::ClientFrameDecodeOutcome;
use crate::stomp::dispatcher::{SessionDispatcherHandle, SubscriptionItem};
use crate::stomp::error::StompSessionRejection;
use crate::stomp::frame::StompClientCommand;
use crate::stomp::reader::ConnectionReadHalf;

/// During shutdown, a session keeps reading until no data arrives for this long.
const SHUTDOWN_IDLE_TIMEOUT: Duration = Duration::from_millis(50);
/// The total time limit for those final reads.
const SHUTDOWN_READ_TIMEOUT: Duration = Duration::from_millis(500);
/// A session that closes with unprocessed SENDs reads on to count their lines, until no data arrives for this long.
const LOSS_COUNT_IDLE_TIMEOUT: Duration = SHUTDOWN_IDLE_TIMEOUT;
/// The total time limit for counting those lines.
const LOSS_COUNT_TIMEOUT: Duration = SHUTDOWN_READ_TIMEOUT;
/// How long a session may be idle before it frees unused memory.
const MEMORY_RELEASE_DELAY: Duration = Duration::from_secs(1);

/// The next event for the reading side.
pub(super) enum SessionReaderEvent {
    /// Something was read, or a buffered SEND can proceed because its queue has free space again.
    DataAvailable,
    /// A batch for a subscription.
    Dispatched(Box<SubscriptionItem>),
    /// The topology was reloaded, and the session must switch to it.
    Reloaded,
    /// No data arrived for [`MEMORY_RELEASE_DELAY`].
    Idle,
}

/// The action to take when a read times out.
#[derive(Debug)]
enum ReadTimeoutAction {
    Close(StompSessionRejection),
    ReleaseMemory,
}

/// How a wait for data ended.
enum ReadWaitOutcome {
    Read(io::Result<usize>),
    Dispatched(Box<SubscriptionItem>),
    TimedOut(ReadTimeoutAction),
}

impl<R: ConnectionReadHalf> StompSessionReader<R> {
    /// Waits for data or for a batch, or returns why nothing can be read.
    pub(super) async fn wait_for_event(&mut self) -> Result<SessionReaderEvent, SessionReadError> {
        let must_end = self.must_close_for_stop_or_drain();
        if !must_end && !Arc::ptr_eq(&self.backend_updates.borrow(), &self.backend) {
            return Ok(SessionReaderEvent::Reloaded);
        }
        if let Some(queue) = self.queue_awaiting_capacity.take() {
            // Boxed to keep idle sessions small, since there may be thousands.
            return Box::pin(self.wait_for_capacity_or_close(queue)).await;
        }

        let started_at = Instant::now();
        if must_end {
            let stop_deadline = *self.stop_deadline.get_or_insert(started_at + SHUTDOWN_READ_TIMEOUT);
            if started_at >= stop_deadline {
                return Err(self.shutdown_error().into());
            }
        }
        let next_timeout = self.next_deadline(started_at);
        if let Some((deadline, ReadTimeoutAction::Close(error))) = &next_timeout
            && *deadline <= started_at
        {
            return Err(error.clone().into());
        }

        let mid_frame = self.decoder.is_mid_frame();
        let buffer = self.buffer.prepare_for_read()?;
        // Alternate the priority, so that a client that sends continuously still gets its messages. The random order of
        // `select!` would make the simulation nondeterministic.
        self.prefers_reading = !self.prefers_reading;
        let input =
            read_or_wait_for_item(&mut self.reader, buffer, &mut self.dispatcher, self.prefers_reading);
        let outcome = tokio::select! {
            biased;
            outcome = input => outcome,
            () = wait_for_shutdown_idle_timeout(must_end, &self.context.stop) => return Err(self.shutdown_error().into()),
            Ok(()) = self.backend_updates.changed(), if !must_end => return Ok(SessionReaderEvent::Reloaded),
            action = wait_for_timeout(next_timeout) => ReadWaitOutcome::TimedOut(action),
        };
        self.timeouts.record_wait(started_at.elapsed(), mid_frame);

        let bytes_read = match outcome {
            ReadWaitOutcome::Read(Ok(0)) => {
                return Err(SessionReadError::Ended(SessionReaderStopReason::ClientClosed { mid_frame }));
            }
            ReadWaitOutcome::Read(Ok(bytes_read)) => bytes_read,
            ReadWaitOutcome::Read(Err(error)) => {
                return Err(SessionReadError::Ended(SessionReaderStopReason::ConnectionLost(error)));
            }
            // Outgoing data does not prove that the client is alive, so the heartbeat timeout keeps running.
            ReadWaitOutcome::Dispatched(item) => return Ok(SessionReaderEvent::Dispatched(item)),
            ReadWaitOutcome::TimedOut(ReadTimeoutAction::ReleaseMemory) => {
                return Ok(SessionReaderEvent::Idle);
            }
            ReadWaitOutcome::TimedOut(ReadTimeoutAction::Close(error)) => return Err(error.into()),
        };

        self.timeouts.on_read(bytes_read);
        self.buffer.adapt_read_size(bytes_read);
        self.yield_budget.consume_and_maybe_yield(bytes_read).await;
        Ok(SessionReaderEvent::DataAvailable)
    }

    /// Whether the server is shutting down, or a drain has started and the client is not a subscriber.
    pub(super) fn must_close_for_stop_or_drain(&self) -> bool {
        let has_drain_started =
            self.backend_updates.borrow().settings.is_draining && !self.backend.settings.is_draining;
        self.context.stop.is_cancelled() || (has_drain_started && !self.dispatcher.has_ever_subscribed())
    }

    /// The error for a session closed by a shutdown or a drain.
    fn shutdown_error(&self) -> StompSessionRejection {
        if self.context.stop.is_cancelled() {
            StompSessionRejection::Stopping
        } else {
            StompSessionRejection::Drained
        }
    }

    /// Waits until a full queue has free space, or until a reload. Meanwhile the session does not read from the
    /// producer, and its timeouts are paused. A producer that has closed its side may be gone, so it is disconnected to
    /// free its connection slot. During a drain the wait fails, because no more metrics will be accepted.
    async fn wait_for_capacity_or_close(
        &mut self,
        queue: usize,
    ) -> Result<SessionReaderEvent, SessionReadError> {
        let must_end = self.must_close_for_stop_or_drain();
        let error = loop {
            if self.backend.settings.is_draining {
                self.record_unread_as_lost(DropReason::Drained).await;
                return Err(StompSessionRejection::Drained.into());
            }

            let destination = &self.backend.settings.destinations[queue];
            tokio::select! {
                biased;
                () = self.backend.intake.wait_for_capacity(destination) => return Ok(SessionReaderEvent::DataAvailable),
                () = wait_for_stop(must_end, &self.context.stop) => break self.shutdown_error(),
                Ok(()) = self.backend_updates.changed() => return Ok(SessionReaderEvent::Reloaded),
                // This batch was already dispatched when the last subscription closed. Dropping it releases the lease.
                orphaned_item = self.dispatcher.wait_for_item() => drop(orphaned_item),
                () = self.reader.wait_for_disconnect() => break StompSessionRejection::SpoolFull,
            }
        };

        self.record_unread_as_lost(DropReason::SpoolFull).await;
        Err(error.into())
    }

    /// Counts the lines in all unprocessed SENDs that requested no receipt as lost. The session is closing, and the
    /// producer will not resend them.
    pub(super) async fn record_unread_as_lost(&mut self, reason: DropReason) {
        let deadline = Instant::now() + LOSS_COUNT_TIMEOUT;
        let mut lost_lines = 0;
        loop {
            lost_lines += self.discard_and_count_lost_lines();

            let Ok(buffer) = self.buffer.prepare_for_read() else {
                break;
            };
            match timeout(LOSS_COUNT_IDLE_TIMEOUT, self.reader.read_buf(buffer)).await {
                Ok(Ok(bytes_read @ 1..)) if Instant::now() < deadline => {
                    self.buffer.adapt_read_size(bytes_read)
                }
                _ => break,
            }
        }

        if lost_lines > 0 {
            let lost_lines = u32::try_from(lost_lines).unwrap_or(u32::MAX);
            self.backend.intake.record_loss(reason, lost_lines);
        }
    }

    /// Discards the complete frames in the read buffer. Returns the number of lines in SENDs that requested no receipt.
    fn discard_and_count_lost_lines(&mut self) -> usize {
        let version = self.session.version();
        let mut lost_lines = 0;
        let mut consumed_bytes = 0;
        while let Ok(ClientFrameDecodeOutcome::Frame(frame, frame_bytes)) = self
            .decoder
            .decode(version, &self.buffer.unparsed_bytes()[consumed_bytes..])
        {
            if frame.command == StompClientCommand::Send && frame.header("receipt").is_none() {
                lost_lines += frame
                    .body
                    .split(|&byte| byte == b'\n')
                    .filter(|line| !line.is_empty())
                    .count();
            }
            consumed_bytes += frame_bytes;
        }

        self.buffer.consume(consumed_bytes);
        lost_lines
    }

    /// Returns the next deadline and its action: a timeout error, or freeing idle memory.
    fn next_deadline(&self, now: Instant) -> Option<(Instant, ReadTimeoutAction)> {
        let mut earliest = None;

        if !self.session.is_connected() {
            let error = StompSessionRejection::ConnectTimeout(self.context.limits.connect_timeout);
            keep_earliest(&mut earliest, self.connect_deadline, ReadTimeoutAction::Close(error));
        }
        if let Some((time_left, error)) = self.timeouts.next_timeout(self.decoder.is_mid_frame()) {
            keep_earliest(&mut earliest, now + time_left, ReadTimeoutAction::Close(error));
        }
        if let Some((deadline, error)) = self.session.next_transaction_deadline() {
            keep_earliest(&mut earliest, deadline, ReadTimeoutAction::Close(error));
        }
        if self.buffer.has_excess_capacity() || self.session.buffered_lines.has_excess_capacity() {
            let time_left = MEMORY_RELEASE_DELAY.saturating_sub(self.timeouts.idle_time());
            keep_earliest(&mut earliest, now + time_left, ReadTimeoutAction::ReleaseMemory);
        }

        earliest
    }
}

/// The reason a read returned no data.
#[derive(Debug)]
pub(super) enum SessionReadError {
    Ended(SessionReaderStopReason),
    Rejected(StompSessionRejection),
}

impl From<StompSessionRejection> for SessionReadError {
    fn from(error: StompSessionRejection) -> Self {
        Self::Rejected(error)
    }
}

/// Replaces `earliest` if it is unset or later than `deadline`.
fn keep_earliest(
    earliest: &mut Option<(Instant, ReadTimeoutAction)>,
    deadline: Instant,
    action: ReadTimeoutAction,
) {
    if earliest
        .as_ref()
        .is_none_or(|(earliest_deadline, _)| deadline < *earliest_deadline)
    {
        *earliest = Some((deadline, action));
    }
}

/// Waits for data from the client or for a dispatched item. `prefers_reading` decides if both are ready. Cancel-safe.
async fn read_or_wait_for_item(
    reader: &mut impl ConnectionReadHalf,
    buffer: &mut Vec<u8>,
    dispatcher: &mut SessionDispatcherHandle,
    prefers_reading: bool,
) -> ReadWaitOutcome {
    if prefers_reading {
        tokio::select! {
            biased;
            result = reader.read_buf(buffer) => ReadWaitOutcome::Read(result),
            item = dispatcher.wait_for_item() => ReadWaitOutcome::Dispatched(Box::new(item)),
        }
    } else {
        tokio::select! {
            biased;
            item = dispatcher.wait_for_item() => ReadWaitOutcome::Dispatched(Box::new(item)),
            result = reader.read_buf(buffer) => ReadWaitOutcome::Read(result),
        }
    }
}

/// Waits for `stop`, or returns immediately if `must_end` is set.
async fn wait_for_stop(must_end: bool, stop: &CancellationToken) {
    if !must_end {
        stop.cancelled().await;
    }
}

/// Waits for `stop` unless `must_end` is set, and then for the quiet period.
async fn wait_for_shutdown_idle_timeout(must_end: bool, stop: &CancellationToken) {
    wait_for_stop(must_end, stop).await;
    Box::pin(sleep(SHUTDOWN_IDLE_TIMEOUT)).await;
}

/// Waits for the deadline, forever if there is none.
async fn wait_for_timeout(next_timeout: Option<(Instant, ReadTimeoutAction)>) -> ReadTimeoutAction {
    match next_timeout {
        Some((deadline, action)) => {
            sleep_until(deadline).await;
            action
        }
        None => pending().await,
    }
}
