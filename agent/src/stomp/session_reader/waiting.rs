//! Waits for the next event of a session: data from the client, or a batch for one of its subscriptions.
//! Nothing waits longer than the timeouts allow.

use std::future::pending;
use std::io;
use std::time::Duration;

use tokio::io::AsyncReadExt;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::super::decode::Decoded;
use super::super::dispatcher::Dispatched;
use super::super::frame::Command;
use super::super::reader::Reader;
use super::super::refusal::Refusal;
use super::{Backend, ReaderEnd, SessionReader};
use crate::exchange::InUse;
use crate::spool::DropReason;

/// When the server stops, a session still reads data that has arrived, until nothing comes for this long.
const STOP_QUIET: Duration = Duration::from_millis(50);
/// The longest time for that last reading.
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
    /// The agent reloads its topology, and the session goes on with the new one.
    Reloaded,
    /// Nothing came for [`ROOM_KEPT_FOR`].
    Idle,
}

/// The step that is due if nothing is read in time.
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
        let interrupted = self.backend.interrupted().is_cancelled();
        if interrupted && self.final_refusal().is_none() {
            return Ok(Event::Reloaded);
        }
        if let Some(queue) = self.held {
            self.wait_for_room(queue).await?;
            self.held = None;
            return Ok(Event::Read);
        }
        let began = Instant::now();
        if interrupted
            && began >= *self.stop_due.get_or_insert(began + STOP_READING)
            && let Some(refusal) = self.final_refusal()
        {
            return Err(refusal.into());
        }
        let due = self.next_due(began);
        if let Some((at, Due::Refuse(refusal))) = &due
            && *at <= began
        {
            return Err(refusal.clone().into());
        }
        let mid_frame = self.decoder.is_mid_frame();
        let ends_with_reload = self.dispatcher.has_started();
        let (buffer, reader, dispatcher) = (self.buffer.ready()?, &mut self.reader, &mut self.dispatcher);
        // `select!` tries them in random order, so a client that sends without a
        // pause still gets its messages.
        let either = async {
            tokio::select! {
                read = reader.read_buf(buffer) => Waited::Read(read),
                dispatched = dispatcher.next() => Waited::Dispatched(dispatched),
            }
        };
        let waited = tokio::select! {
            biased;
            either = either => either,
            () = interrupted_and_quiet(&self.backend, ends_with_reload) => {
                return self.final_refusal().map_or(Ok(Event::Reloaded), |refusal| Err(refusal.into()));
            }
            due = overdue(due) => Waited::Due(due),
        };
        self.timeouts.waited(began.elapsed(), mid_frame);
        let read = match waited {
            Waited::Read(read) => read,
            // Data for a client does not prove that the client is still there, so its silence goes on.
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

    /// The refusal that ends the session after an interruption. `None`: only a reload has interrupted it, and it
    /// goes on with the new topology. A subscriber has to connect again, because its batches go back to the
    /// spool, and it could not acknowledge them any more.
    fn final_refusal(&self) -> Option<Refusal> {
        if self.common.stop.is_cancelled() {
            Some(Refusal::Stopping)
        } else if self.backend.is_dismissed() && !self.dispatcher.has_started() {
            Some(Refusal::Drained)
        } else {
            self.dispatcher.has_started().then_some(Refusal::Reloaded)
        }
    }

    /// Waits until a full queue has room, or until a reload. Meanwhile the session does not read the producer, and the
    /// producer's timeouts stand still. A producer that has closed its side may be gone. It is refused, so
    /// that it does not take the place of another client. During a drain, there is no room for good.
    async fn wait_for_room(&mut self, queue: usize) -> Result<(), Unread> {
        let refusal = loop {
            if self.backend.settings.is_draining {
                self.lose_unread(DropReason::Drained).await;
                return Err(Refusal::Drained.into());
            }
            tokio::select! {
                biased;
                () = self.backend.intake.room(queue) => return Ok(()),
                () = self.backend.interrupted().cancelled() => match self.final_refusal() {
                    Some(refusal) => break refusal,
                    None => return Ok(()),
                },
                // This batch was on its way when the last subscription was closed. The drop releases it.
                nobodys = self.dispatcher.next() => drop(nobodys),
                () = self.reader.left() => break Refusal::SpoolFull,
            }
        };
        self.lose_unread(DropReason::SpoolFull).await;
        Err(refusal.into())
    }

    /// Counts the lines of all unread SENDs without a receipt as lost. Their session ends, and nobody will send
    /// them again.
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

    /// The next step that is due if nothing comes: a refusal after a timeout, or freeing idle memory.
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

/// Why a read gave nothing.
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

/// Waits until the session is interrupted. If that ends it, also waits until nothing comes for a while.
async fn interrupted_and_quiet(backend: &InUse<Backend>, ends_with_reload: bool) {
    backend.interrupted().cancelled().await;
    if ends_with_reload || backend.is_dismissed() || !backend.withdrawn().is_cancelled() {
        sleep(STOP_QUIET).await;
    }
}

/// Waits until something is due; for ever if nothing is.
async fn overdue(due: Option<(Instant, Due)>) -> Due {
    match due {
        Some((at, due)) => {
            sleep_until(at).await;
            due
        }
        None => pending().await,
    }
}
