//! Waits for a session's next event: data from the client, a batch for one of its subscriptions, or a timeout.

use std::future::pending;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use spool::DropReason;
use tokio::io::AsyncReadExt as _;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::{ReaderEnd, SessionReader};
use crate::stomp::decode::Decoded;
use crate::stomp::dispatcher::{Dispatched, Dispatcher};
use crate::stomp::frame::Command;
use crate::stomp::reader::Reader;
use crate::stomp::refusal::Refusal;

/// During shutdown, a session keeps reading until no data arrives for this long.
const STOP_QUIET: Duration = Duration::from_millis(50);
/// The total time limit for those final reads.
const STOP_READING: Duration = Duration::from_millis(500);
/// How long a session may be idle before it frees unused memory.
const ROOM_KEPT_FOR: Duration = Duration::from_secs(1);

/// The next event for the reading side.
#[expect(clippy::large_enum_variant, reason = "each session holds one at a time, and a box would cost more")]
pub(super) enum Event {
    /// Something was read.
    Read,
    /// A batch for a subscription.
    Dispatched(Dispatched),
    /// The topology was reloaded, and the session must switch to it.
    Reloaded,
    /// No data arrived for [`ROOM_KEPT_FOR`].
    Idle,
}

/// The action to take when a read times out.
#[derive(Debug)]
enum Due {
    Refuse(Refusal),
    GiveRoomBack,
}

/// How a wait for data ended.
enum Waited {
    Read(io::Result<usize>),
    Dispatched(Dispatched),
    Due(Due),
}

impl<R: Reader> SessionReader<R> {
    /// Waits for data or for a batch, or returns why nothing can be read.
    pub(super) async fn next(&mut self) -> Result<Event, Unread> {
        let must_end = self.must_end();
        if !must_end && !Arc::ptr_eq(&self.next_backend.borrow(), &self.backend) {
            return Ok(Event::Reloaded);
        }
        if let Some(queue) = self.awaited_queue.take() {
            // Boxed to keep idle sessions small, since there may be thousands.
            return Box::pin(self.wait_for_room(queue)).await;
        }

        let started_at = Instant::now();
        if must_end {
            let stop_deadline = *self.stop_due.get_or_insert(started_at + STOP_READING);
            if started_at >= stop_deadline {
                return Err(self.final_refusal().into());
            }
        }
        let next_timeout = self.next_due(started_at);
        if let Some((deadline, Due::Refuse(error))) = &next_timeout
            && *deadline <= started_at
        {
            return Err(error.clone().into());
        }

        let mid_frame = self.decoder.is_mid_frame();
        let buffer = self.buffer.ready()?;
        // Alternate the priority, so that a client that sends continuously still gets its messages. The random order of
        // `select!` would make the simulation nondeterministic.
        self.reads_first = !self.reads_first;
        let input = wait_for_input(&mut self.reader, buffer, &mut self.dispatcher, self.reads_first);
        let outcome = tokio::select! {
            biased;
            outcome = input => outcome,
            () = ended_and_quiet(must_end, &self.common.stop) => return Err(self.final_refusal().into()),
            Ok(()) = self.next_backend.changed(), if !must_end => return Ok(Event::Reloaded),
            action = overdue(next_timeout) => Waited::Due(action),
        };
        self.timeouts.waited(started_at.elapsed(), mid_frame);

        let bytes_read = match outcome {
            Waited::Read(Ok(0)) => return Err(Unread::Ended(ReaderEnd::Left { mid_frame })),
            Waited::Read(Ok(bytes_read)) => bytes_read,
            Waited::Read(Err(error)) => return Err(Unread::Ended(ReaderEnd::Broken(error))),
            // Outgoing data does not prove that the client is alive, so the heartbeat timeout keeps running.
            Waited::Dispatched(item) => return Ok(Event::Dispatched(item)),
            Waited::Due(Due::GiveRoomBack) => return Ok(Event::Idle),
            Waited::Due(Due::Refuse(error)) => return Err(error.into()),
        };

        self.timeouts.heard(bytes_read);
        self.buffer.filled(bytes_read);
        self.turn.processed(bytes_read).await;
        Ok(Event::Read)
    }

    /// Whether the server is shutting down, or a drain has started and the client is not a subscriber.
    pub(super) fn must_end(&self) -> bool {
        let has_drain_started =
            self.next_backend.borrow().settings.is_draining && !self.backend.settings.is_draining;
        self.common.stop.is_cancelled() || (has_drain_started && !self.dispatcher.has_started())
    }

    /// The error for a session closed by a shutdown or a drain.
    fn final_refusal(&self) -> Refusal {
        if self.common.stop.is_cancelled() { Refusal::Stopping } else { Refusal::Drained }
    }

    /// Waits until a full queue has free space, or until a reload. Meanwhile the session does not read from the
    /// producer, and its timeouts are paused. A producer that has closed its side may be gone, so it is disconnected to
    /// free its connection slot. During a drain the wait fails, because no more metrics will be accepted.
    async fn wait_for_room(&mut self, queue: usize) -> Result<Event, Unread> {
        let must_end = self.must_end();
        let error = loop {
            if self.backend.settings.is_draining {
                self.lose_unread(DropReason::Drained).await;
                return Err(Refusal::Drained.into());
            }

            let destination = &self.backend.settings.destinations[queue];
            tokio::select! {
                biased;
                () = self.backend.intake.room(destination) => return Ok(Event::Read),
                () = ended(must_end, &self.common.stop) => break self.final_refusal(),
                Ok(()) = self.next_backend.changed() => return Ok(Event::Reloaded),
                // This batch was already dispatched when the last subscription closed. Dropping it releases the lease.
                orphaned_item = self.dispatcher.next() => drop(orphaned_item),
                () = self.reader.left() => break Refusal::SpoolFull,
            }
        };

        self.lose_unread(DropReason::SpoolFull).await;
        Err(error.into())
    }

    /// Counts the lines in all unprocessed SENDs that requested no receipt as lost. The session is closing, and the
    /// producer will not resend them.
    async fn lose_unread(&mut self, reason: DropReason) {
        let deadline = Instant::now() + STOP_READING;
        let mut lost_lines = 0;
        loop {
            lost_lines += self.discard_buffered_frames();

            let Ok(buffer) = self.buffer.ready() else { break };
            match timeout(STOP_QUIET, self.reader.read_buf(buffer)).await {
                Ok(Ok(bytes_read @ 1..)) if Instant::now() < deadline => self.buffer.filled(bytes_read),
                _ => break,
            }
        }

        if lost_lines > 0 {
            let lost_lines = u32::try_from(lost_lines).unwrap_or(u32::MAX);
            self.backend.intake.lose(reason, lost_lines);
        }
    }

    /// Discards the complete frames in the read buffer. Returns the number of lines in SENDs that requested no receipt.
    fn discard_buffered_frames(&mut self) -> usize {
        let version = self.session.version();
        let mut lost_lines = 0;
        let mut consumed_bytes = 0;
        while let Ok(Decoded::Frame(frame, frame_bytes)) =
            self.decoder.decode(version, &self.buffer.unread()[consumed_bytes..])
        {
            if frame.command == Command::Send && frame.header("receipt").is_none() {
                lost_lines += frame.body.split(|&byte| byte == b'\n').filter(|line| !line.is_empty()).count();
            }
            consumed_bytes += frame_bytes;
        }

        self.buffer.consume(consumed_bytes);
        lost_lines
    }

    /// Returns the next deadline and its action: a timeout error, or freeing idle memory.
    fn next_due(&self, now: Instant) -> Option<(Instant, Due)> {
        let mut earliest = None;

        if !self.session.is_connected() {
            let error = Refusal::ConnectTime(self.common.limits.connect_time);
            keep_earliest(&mut earliest, self.connect_due, Due::Refuse(error));
        }
        if let Some((time_left, error)) = self.timeouts.left(self.decoder.is_mid_frame()) {
            keep_earliest(&mut earliest, now + time_left, Due::Refuse(error));
        }
        if let Some((deadline, error)) = self.session.next_due() {
            keep_earliest(&mut earliest, deadline, Due::Refuse(error));
        }
        if self.buffer.is_roomy() || self.session.gathered.is_roomy() {
            let time_left = ROOM_KEPT_FOR.saturating_sub(self.timeouts.silent());
            keep_earliest(&mut earliest, now + time_left, Due::GiveRoomBack);
        }

        earliest
    }
}

/// The reason a read returned no data.
#[derive(Debug)]
pub(super) enum Unread {
    Ended(ReaderEnd),
    Refused(Refusal),
}

impl From<Refusal> for Unread {
    fn from(error: Refusal) -> Self {
        Self::Refused(error)
    }
}

/// Replaces `earliest` if it is unset or later than `deadline`.
fn keep_earliest(earliest: &mut Option<(Instant, Due)>, deadline: Instant, action: Due) {
    if earliest.as_ref().is_none_or(|(earliest_deadline, _)| deadline < *earliest_deadline) {
        *earliest = Some((deadline, action));
    }
}

/// Waits for data from the client or for a dispatched item. `prefers_reading` decides if both are ready. Cancel-safe.
async fn wait_for_input(
    reader: &mut impl Reader,
    buffer: &mut Vec<u8>,
    dispatcher: &mut Dispatcher,
    prefers_reading: bool,
) -> Waited {
    if prefers_reading {
        tokio::select! {
            biased;
            result = reader.read_buf(buffer) => Waited::Read(result),
            item = dispatcher.next() => Waited::Dispatched(item),
        }
    } else {
        tokio::select! {
            biased;
            item = dispatcher.next() => Waited::Dispatched(item),
            result = reader.read_buf(buffer) => Waited::Read(result),
        }
    }
}

/// Waits for `stop`, or returns immediately if `must_end` is set.
async fn ended(must_end: bool, stop: &CancellationToken) {
    if !must_end {
        stop.cancelled().await;
    }
}

/// Waits for `stop` unless `must_end` is set, and then for the quiet period.
async fn ended_and_quiet(must_end: bool, stop: &CancellationToken) {
    ended(must_end, stop).await;
    Box::pin(sleep(STOP_QUIET)).await;
}

/// Waits for the deadline, forever if there is none.
async fn overdue(next_timeout: Option<(Instant, Due)>) -> Due {
    match next_timeout {
        Some((deadline, action)) => {
            sleep_until(deadline).await;
            action
        }
        None => pending().await,
    }
}
