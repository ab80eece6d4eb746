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
use crate::stomp::dispatcher::Dispatched;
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
        let began = Instant::now();
        if must_end && began >= *self.stop_due.get_or_insert(began + STOP_READING) {
            return Err(self.final_refusal().into());
        }
        let due = self.next_due(began);
        if let Some((at, Due::Refuse(refusal))) = &due
            && *at <= began
        {
            return Err(refusal.clone().into());
        }
        let mid_frame = self.decoder.is_mid_frame();
        let (buffer, reader, dispatcher) = (self.buffer.ready()?, &mut self.reader, &mut self.dispatcher);
        // Alternate the priority, so that a client that sends continuously still gets its messages. The random order of
        // `select!` would make the simulation nondeterministic.
        self.reads_first = !self.reads_first;
        let reads_first = self.reads_first;
        let either = async move {
            if reads_first {
                tokio::select! {
                    biased;
                    read = reader.read_buf(buffer) => Waited::Read(read),
                    dispatched = dispatcher.next() => Waited::Dispatched(dispatched),
                }
            } else {
                tokio::select! {
                    biased;
                    dispatched = dispatcher.next() => Waited::Dispatched(dispatched),
                    read = reader.read_buf(buffer) => Waited::Read(read),
                }
            }
        };
        let waited = tokio::select! {
            biased;
            either = either => either,
            () = ended_and_quiet(must_end, &self.common.stop) => return Err(self.final_refusal().into()),
            Ok(()) = self.next_backend.changed(), if !must_end => return Ok(Event::Reloaded),
            due = overdue(due) => Waited::Due(due),
        };
        self.timeouts.waited(began.elapsed(), mid_frame);
        let read = match waited {
            Waited::Read(read) => read,
            // Outgoing data does not prove that the client is alive, so the heartbeat timeout keeps running.
            Waited::Dispatched(dispatched) => return Ok(Event::Dispatched(dispatched)),
            Waited::Due(Due::GiveRoomBack) => return Ok(Event::Idle),
            Waited::Due(Due::Refuse(refusal)) => return Err(refusal.into()),
        };
        match read.map_err(|error| Unread::Ended(ReaderEnd::Broken(error)))? {
            0 => return Err(Unread::Ended(ReaderEnd::Left { mid_frame })),
            read => {
                self.timeouts.heard(read);
                self.buffer.filled(read);
                self.turn.processed(read).await;
            }
        }
        Ok(Event::Read)
    }

    /// Whether the server is shutting down, or a drain has started and the client is not a subscriber.
    pub(super) fn must_end(&self) -> bool {
        let drain_begins =
            self.next_backend.borrow().settings.is_draining && !self.backend.settings.is_draining;
        self.common.stop.is_cancelled() || drain_begins && !self.dispatcher.has_started()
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
        let refusal = loop {
            if self.backend.settings.is_draining {
                self.lose_unread(DropReason::Drained).await;
                return Err(Refusal::Drained.into());
            }
            tokio::select! {
                biased;
                () = self.backend.intake.room(&self.backend.settings.destinations[queue]) => return Ok(Event::Read),
                () = ended(must_end, &self.common.stop) => break self.final_refusal(),
                Ok(()) = self.next_backend.changed() => return Ok(Event::Reloaded),
                // This batch was already dispatched when the last subscription closed. Dropping it releases the lease.
                nobodys = self.dispatcher.next() => drop(nobodys),
                () = self.reader.left() => break Refusal::SpoolFull,
            }
        };
        self.lose_unread(DropReason::SpoolFull).await;
        Err(refusal.into())
    }

    /// Counts the lines in all unprocessed SENDs that requested no receipt as lost. The session is closing, and the
    /// producer will not resend them.
    async fn lose_unread(&mut self, reason: DropReason) {
        let until = Instant::now() + STOP_READING;
        let (version, mut lines) = (self.session.version(), 0);
        loop {
            let mut used = 0;
            while let Ok(Decoded::Frame(frame, bytes)) =
                self.decoder.decode(version, &self.buffer.unread()[used..])
            {
                if frame.command == Command::Send && frame.header("receipt").is_none() {
                    lines += frame.body.split(|&byte| byte == b'\n').filter(|line| !line.is_empty()).count();
                }
                used += bytes;
            }
            self.buffer.consume(used);
            let Ok(buffer) = self.buffer.ready() else { break };
            match timeout(STOP_QUIET, self.reader.read_buf(buffer)).await {
                Ok(Ok(read @ 1..)) if Instant::now() < until => self.buffer.filled(read),
                _ => break,
            }
        }
        if lines > 0 {
            let lines = u32::try_from(lines).unwrap_or(u32::MAX);
            self.backend.intake.lose(reason, lines);
        }
    }

    /// Returns the next deadline and its action: a timeout error, or freeing idle memory.
    fn next_due(&self, now: Instant) -> Option<(Instant, Due)> {
        let connect_time = self.common.limits.connect_time;
        let connect =
            (!self.session.is_connected()).then_some((self.connect_due, Refusal::ConnectTime(connect_time)));
        let silent =
            self.timeouts.left(self.decoder.is_mid_frame()).map(|(left, refusal)| (now + left, refusal));
        let refusals = [connect, silent, self.session.next_due()].into_iter().flatten();
        let is_roomy = self.buffer.is_roomy() || self.session.gathered.is_roomy();
        let idle =
            is_roomy.then(|| (now + ROOM_KEPT_FOR.saturating_sub(self.timeouts.silent()), Due::GiveRoomBack));
        refusals.map(|(at, refusal)| (at, Due::Refuse(refusal))).chain(idle).min_by_key(|(at, _)| *at)
    }
}

/// The reason a read returned no data.
#[derive(Debug)]
pub(super) enum Unread {
    Ended(ReaderEnd),
    Refused(Refusal),
}

impl From<Refusal> for Unread {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

/// Waits for `stop`, or returns immediately if `must_end` is set.
async fn ended(must_end: bool, stop: &CancellationToken) {
    if !must_end {
        stop.cancelled().await;
    }
}

/// Like `ended`, then waits for the quiet period.
async fn ended_and_quiet(must_end: bool, stop: &CancellationToken) {
    ended(must_end, stop).await;
    Box::pin(sleep(STOP_QUIET)).await;
}

/// Waits for the deadline, forever if there is none.
async fn overdue(due: Option<(Instant, Due)>) -> Due {
    match due {
        Some((at, due)) => {
            sleep_until(at).await;
            due
        }
        None => pending().await,
    }
}
