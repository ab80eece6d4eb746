//! Reads from the client, cuts the bytes into frames, and hands the lines to the intake. Each step
//! waits for the next one. So TCP holds back a producer that is faster than the disk, and its
//! lines do not pile up in memory. Nothing waits longer than the timeouts allow.

use std::future::pending;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use forwarder::Clock;
use futures_util::FutureExt as _;
use tokio::io::AsyncReadExt;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::clients::budget::Budget;
use crate::clients::network::with_a_share;
use crate::clients::turn::Turn;
use crate::clients::{Clients, ConnectionPermit};
use crate::ingest::intake::PendingCommit;
use crate::line::{Checked, Input, Sender};
use crate::spool::{CommitChain, Delivery, DropReason};
use crate::users::{Admission, Credentials};

use super::decode::{Decoded, Decoder, SharedCode};
use super::dispatcher::{Content, Dispatched, Dispatcher, DispatcherTask};
use super::frame::Command;
use super::negotiate::Beats;
use super::read_buffer::ReadBuffer;
use super::read_timeouts::ReadTimeouts;
use super::reader::Reader;
use super::refusal::Refusal;
use super::session::{Action, CommittedTransaction, FrameContext, Gathered, Outgoing, Receipts, Session};
use super::session_writer::{QueuedCommand, WriteCommand};
use super::{Backend, SessionLimits};

/// Gathered lines of this size go to the intake, even if more frames are ready.
const GATHERED_BYTES: usize = 64 * 1024;
/// When the server stops, a session still reads data that has arrived, until nothing comes for this long.
const STOP_QUIET: Duration = Duration::from_millis(50);
/// The longest time for that last reading.
const STOP_READING: Duration = Duration::from_millis(500);
/// How long a session may be idle before it frees unused memory.
const ROOM_KEPT_FOR: Duration = Duration::from_secs(1);

/// How the reading side ended.
#[derive(Debug)]
pub(super) enum ReaderEnd {
    /// The client sent DISCONNECT.
    Disconnected,
    /// The client closed its side, in the middle of a frame or between two.
    Left { mid_frame: bool },
    /// The connection broke.
    Broken(io::Error),
    /// The client gets this ERROR.
    Refused(Refusal),
    /// The writing side ended first and says why.
    Unwritten,
}

/// The state that all sessions of a server share.
pub(super) struct Common {
    pub(super) limits: SessionLimits,
    pub(super) budget: Budget,
    /// Counts the sessions that have a subscription.
    pub(super) subscriber_places: Budget,
    pub(super) backend: watch::Receiver<Arc<Backend>>,
    pub(super) clients: Clients,
    pub(super) clock: Clock,
    pub(super) stop: CancellationToken,
}

/// The identity of the client, as far as the connection tells it.
#[derive(Debug)]
pub(super) struct ClientIdentity {
    pub(super) address: IpAddr,
    /// The names in its certificate, which was verified.
    pub(super) names: Vec<String>,
    /// `None` in tests only.
    pub(super) permit: Option<Box<ConnectionPermit>>,
}

/// The reading side of a session.
pub(super) struct SessionReader<R> {
    reader: R,
    common: Arc<Common>,
    /// The session keeps it until it has processed the frames that it has read.
    backend: Arc<Backend>,
    next_backend: watch::Receiver<Arc<Backend>>,
    from: Sender,
    client: ClientIdentity,
    /// `None` until the client has logged in.
    admission: Option<Admission>,
    session: Session,
    /// Keeps the batches of a node in order. Other sessions have none, because there may be many of them.
    chain: Option<CommitChain>,
    /// Brings batches to the subscriptions. It starts with the first one.
    dispatcher: Dispatcher,
    decoder: Decoder,
    buffer: ReadBuffer,
    timeouts: ReadTimeouts,
    turn: Turn,
    /// Whether the next wait prefers data from the client to a batch for it.
    reads_first: bool,
    /// When the CONNECT frame must be complete.
    connect_due: Instant,
    /// Limits the bytes of commands that the writing side has not written yet.
    outstanding: Arc<Semaphore>,
    /// When reading ends, once the server stops.
    stop_due: Option<Instant>,
    /// The queue of the first unread SEND, if that SEND waits for room.
    awaited_queue: Option<usize>,
}

impl<R: Reader> SessionReader<R> {
    /// Reads session `number` of `client`. With the first subscription, `task` gets the dispatcher's task
    /// to run beside the session.
    pub(super) fn new(
        reader: R,
        common: Arc<Common>,
        client: ClientIdentity,
        number: u64,
        task: oneshot::Sender<DispatcherTask>,
    ) -> Self {
        let mut next_backend = common.backend.clone();
        let backend = Arc::clone(&next_backend.borrow_and_update());
        let limits = common.limits;
        let limited_client = with_a_share(client.address);
        let share = || common.budget.share(limited_client);
        let subscriber_place = common.subscriber_places.share(limited_client);
        Self {
            reader,
            from: Sender { input: Input::Stomp, peer: client.address.to_string().into() },
            session: Session::new(Arc::clone(&backend.settings), number, share(), subscriber_place),
            chain: None,
            dispatcher: Dispatcher::new(task),
            decoder: Decoder::new(&limits),
            buffer: ReadBuffer::new(limits.header_bytes + limits.body_bytes + 1, share()),
            timeouts: ReadTimeouts::new(limits.frame_time),
            turn: Turn::default(),
            reads_first: false,
            connect_due: Instant::now() + limits.connect_time,
            outstanding: Arc::new(Semaphore::new(limits.outstanding_bytes)),
            stop_due: None,
            awaited_queue: None,
            admission: None,
            client,
            backend,
            next_backend,
            common,
        }
    }

    /// Reads until the session ends. The writing side ends once `commands` is dropped.
    pub(super) async fn run(&mut self, commands: mpsc::Sender<Box<QueuedCommand>>) -> ReaderEnd {
        loop {
            let step = match self.next().await {
                // Boxed, so that the thousands of sessions that wait for their next line stay small.
                Ok(Event::Read) => Box::pin(self.digest(&commands)).await,
                Ok(Event::Dispatched(dispatched)) => Box::pin(self.deliver(dispatched, &commands)).await,
                Ok(Event::Reloaded) => Box::pin(self.reload(&commands)).await,
                Ok(Event::Idle) => {
                    self.buffer.release();
                    self.session.gathered.release();
                    Ok(())
                }
                Err(Unread::Ended(end)) => Err(end),
                Err(Unread::Refused(refusal)) => {
                    self.carry_out(self.session.refuse(refusal, None), &commands).await
                }
            };
            if let Err(end) = step {
                return end;
            }
        }
    }

    /// Goes on with the new topology after a reload. A client that may no longer log in is refused.
    async fn reload(&mut self, commands: &mpsc::Sender<Box<QueuedCommand>>) -> Result<(), ReaderEnd> {
        match self.replace_backend().await {
            Ok(()) => self.digest(commands).await,
            Err(refusal) => self.carry_out(self.session.refuse(refusal, None), commands).await,
        }
    }

    /// Adapts the session to the present backend. One that must end keeps its backend, so that it still takes the lines that
    /// have arrived.
    async fn replace_backend(&mut self) -> Result<(), Refusal> {
        if self.must_end() {
            return Ok(());
        }
        let next = Arc::clone(&self.next_backend.borrow_and_update());
        // A subscription knows its queue by number, and ends with the leases of that queue.
        if self.dispatcher.has_started() && next.subscribers != self.backend.subscribers {
            return Err(Refusal::Reloaded);
        }
        self.backend = next;
        if let Some(before) = &self.admission {
            self.admission = Some(self.backend.users.admit_again(before, &self.client.names).await?);
        }
        // The queue of a frame that waits may have another number now.
        self.awaited_queue = None;
        let rights = self.admission.as_ref().map(|admission| admission.rights.clone());
        self.session.reloaded(Arc::clone(&self.backend.settings), rights)
    }

    /// Drops everything but the reader and the permit that counts the connection.
    pub(super) fn into_reader(self) -> (R, Option<Box<ConnectionPermit>>) {
        (self.reader, self.client.permit)
    }

    /// Processes the frames in the data that was read.
    async fn digest(&mut self, commands: &mpsc::Sender<Box<QueuedCommand>>) -> Result<(), ReaderEnd> {
        let now_seconds = self.common.clock.now_seconds();
        let mut used = 0;
        loop {
            // The frame before may have been slowed down.
            let now = Instant::now();
            // This must be current for each frame, because its lines do not wait for room later on.
            let full = self.backend.intake.full().among(&self.backend.settings.destinations);
            let context = FrameContext { now, now_seconds, full: &full };
            let unread = &self.buffer.unread()[used..];
            let version = self.session.version();
            let action = match self.decoder.decode(version, unread) {
                Ok(Decoded::Frame(frame, bytes)) => {
                    self.awaited_queue = self.session.waits_for(&frame, &full);
                    if self.awaited_queue.is_some() {
                        self.decoder.put_back();
                        self.buffer.consume(used);
                        return self.flush(commands).await;
                    }
                    used += bytes;
                    self.timeouts.frame_done();
                    // Reading has counted only the few bytes of a coded frame.
                    let restored_bytes = frame.body.len().saturating_sub(bytes);
                    let action = self.session.frame(&frame, context);
                    self.turn.processed(restored_bytes).await;
                    action
                }
                Ok(Decoded::Partial(bytes)) => {
                    let head = self.decoder.head(version, unread);
                    self.awaited_queue = head.and_then(|head| self.session.waits_for(&head, &full));
                    self.buffer.consume(used + bytes);
                    return self.flush(commands).await;
                }
                Err(fault) => {
                    let head = self.decoder.head(version, unread);
                    let receipt = head.and_then(|head| head.header("receipt").map(|id| id.into_owned()));
                    self.session.refuse(fault.into(), receipt.as_deref())
                }
            };
            self.carry_out(action, commands).await?;
        }
    }

    async fn carry_out(
        &mut self,
        action: Action,
        commands: &mpsc::Sender<Box<QueuedCommand>>,
    ) -> Result<(), ReaderEnd> {
        match action {
            Action::GoOn if self.session.gathered.lines_bytes() < GATHERED_BYTES => Ok(()),
            Action::GoOn => self.flush(commands).await,
            // Boxed, so that the thousands of sessions that wait for their next line stay small.
            action => Box::pin(self.carry_out_apart(action, commands)).await,
        }
    }

    async fn carry_out_apart(
        &mut self,
        action: Action,
        commands: &mpsc::Sender<Box<QueuedCommand>>,
    ) -> Result<(), ReaderEnd> {
        self.client.permit.iter_mut().for_each(|permit| permit.spoke());
        match action {
            Action::GoOn => self.flush(commands).await,
            Action::Admit(credentials) => match self.admit(credentials).await {
                Action::Open(beats) => self.open(beats, commands).await,
                Action::Close { last, why } => self.close(last, why, commands).await,
                _ => Ok(()),
            },
            Action::Open(beats) => self.open(beats, commands).await,
            Action::Commit(CommittedTransaction { mut lines, acked }, share) => {
                self.flush(commands).await?;
                let ends = acked.into_iter().map(Delivery::answered).collect();
                let count = lines.checked.iter().map(Checked::line_count).sum();
                let Backend { settings, intake, .. } = &*self.backend;
                let pending =
                    intake.accept_whole(&self.from, &settings.destinations, &mut lines.checked, ends).await;
                self.after_commit(pending, lines.receipts, commands).await?;
                drop((lines.checked, share));
                self.slow_down(count).await;
                Ok(())
            }
            Action::Pass { queue, peer, decoded, receipts } => {
                self.flush(commands).await?;
                let Backend { settings, intake, .. } = &*self.backend;
                settings.neighbours.heard(peer.name(), decoded.news.clone(), self.common.clock.read());
                let from = Sender { input: Input::Node, ..self.from.clone() };
                let chain = self.chain.get_or_insert_default();
                let accepted = intake.accept_peer_batch(
                    chain,
                    &from,
                    &settings.destinations[queue],
                    &peer,
                    &decoded.batch,
                    &decoded.lines,
                );
                // Without the box, each idle session would hold the memory of this future.
                let pending = Box::pin(accepted).await;
                self.after_commit(pending, receipts, commands).await
            }
            Action::Mark(peer, mark) => {
                let completeness = self.backend.settings.neighbours.completeness();
                completeness.heard(Some(peer.name()), &mark, self.common.clock.now());
                Ok(())
            }
            Action::Subscribe(subscription) => {
                self.flush(commands).await?;
                let marks = self.session.marks_for(&subscription);
                self.dispatcher
                    .open(&subscription, marks, self.session.node(), &self.backend.subscribers)
                    .await;
                Ok(())
            }
            Action::Unsubscribe(subscription) => {
                self.dispatcher.close(subscription);
                Ok(())
            }
            Action::Acked { deliveries, receipts } => self.acked(deliveries, receipts, commands).await,
            Action::SetAside { deliveries, reason } => {
                let reason = format!("the subscriber at {} says: {reason}", self.from.peer);
                for delivery in deliveries {
                    delivery.answered().set_aside(&reason).map_err(|_| ReaderEnd::Unwritten)?;
                }
                Ok(())
            }
            Action::Close { last, why } => self.close(last, why, commands).await,
        }
    }

    /// Checks the credentials of the client, and opens or refuses the session.
    async fn admit(&mut self, credentials: Credentials) -> Action {
        let claim = credentials.claim(&self.client.names, self.client.address);
        match self.backend.users.admit(claim).await {
            Ok(admission) => {
                let rights = admission.rights.clone();
                self.admission = Some(admission);
                self.session.admitted(rights)
            }
            Err(denied) => self.session.refuse(denied.into(), None),
        }
    }

    async fn open(
        &mut self,
        beats: Beats,
        commands: &mpsc::Sender<Box<QueuedCommand>>,
    ) -> Result<(), ReaderEnd> {
        let code = self.session.has_code().then(SharedCode::default);
        self.backend.intake.troubled_clients().session_began(self.client.address);
        self.decoder.open(code.clone());
        let Beats { ours, clients } = beats;
        if let Some(interval) = clients {
            self.timeouts.expect_beats(interval);
        }
        let open = WriteCommand::Open { version: self.session.version(), beat: ours, code };
        self.enqueue(open, 0, commands).await?;
        self.flush(commands).await?;
        // A client that was too fast in its last session still has to wait, but first
        // learns that it is connected.
        self.slow_down(0).await;
        Ok(())
    }

    async fn close(
        &mut self,
        last: Vec<u8>,
        why: Option<Refusal>,
        commands: &mpsc::Sender<Box<QueuedCommand>>,
    ) -> Result<(), ReaderEnd> {
        if matches!(why, Some(Refusal::Denied(_))) {
            self.common.clients.refused_login();
        }
        self.flush(commands).await?;
        let bytes = last.len();
        self.enqueue(WriteCommand::Last(last), bytes, commands).await?;
        Err(why.map_or(ReaderEnd::Disconnected, ReaderEnd::Refused))
    }

    /// Passes a batch or marks for a subscriber to the writing side.
    async fn deliver(
        &mut self,
        (subscription, content): Dispatched,
        commands: &mpsc::Sender<Box<QueuedCommand>>,
    ) -> Result<(), ReaderEnd> {
        let outgoing = match content {
            Content::Batch(delivery, batch) => self.session.deliver(subscription, delivery, batch),
            Content::Marks(marks) => {
                self.session.deliver_marks(subscription, &marks);
                return self.flush(commands).await;
            }
        };
        match outgoing {
            Outgoing::Message { frame, is_for_code, done, left_out } => {
                self.backend.intake.metrics().left_out(left_out);
                let bytes = frame.len();
                let done = done.map(Delivery::answered);
                self.enqueue(WriteCommand::Message { frame, is_for_code, done }, bytes, commands).await
            }
            Outgoing::Damaged(delivery, reason) => {
                delivery.answered().set_aside(&reason).map_err(|_| ReaderEnd::Unwritten)
            }
            Outgoing::Nobody => Ok(()),
        }
    }

    /// Ends the leases that a subscriber has acknowledged. Without a receipt, they end with the next commit.
    /// With one, they are committed at once.
    async fn acked(
        &mut self,
        deliveries: Vec<Delivery>,
        receipts: Receipts,
        commands: &mpsc::Sender<Box<QueuedCommand>>,
    ) -> Result<(), ReaderEnd> {
        let deliveries = deliveries.into_iter().map(Delivery::answered);
        if receipts.frames.is_empty() {
            for delivery in deliveries {
                delivery.confirm().map_err(|_| ReaderEnd::Unwritten)?;
            }
            return Ok(());
        }
        let pending = self.backend.intake.end(deliveries.collect()).await;
        self.after_commit(pending, receipts, commands).await
    }

    /// Hands the gathered lines to the intake, and the replies to the writing side.
    async fn flush(&mut self, commands: &mpsc::Sender<Box<QueuedCommand>>) -> Result<(), ReaderEnd> {
        let replies = std::mem::take(&mut self.session.replies);
        if !replies.is_empty() {
            let bytes = replies.len();
            self.enqueue(WriteCommand::Now(replies), bytes, commands).await?;
        }
        if let Some(mesh) = self.session.other_mesh.take() {
            self.backend.settings.other_meshes.came(&mesh, &self.from.peer);
        }
        let Gathered { checked, receipts } = &mut self.session.gathered;
        let lines = checked.iter().map(Checked::line_count).sum();
        // The receipts of frames without lines still come after those of earlier frames.
        if checked.iter().all(Checked::is_empty) && receipts.frames.is_empty() {
            return Ok(());
        }
        let mut pending = PendingCommit::default();
        let queues = self.backend.settings.destinations.iter().zip(checked);
        for (queue, checked) in queues.filter(|(_, checked)| !checked.is_empty()) {
            pending.add(self.backend.intake.take(&self.from, queue, checked).await);
            checked.shrink_to(2 * GATHERED_BYTES);
        }
        let receipts = std::mem::take(receipts);
        self.after_commit(pending, receipts, commands).await?;
        self.slow_down(lines).await;
        Ok(())
    }

    /// Stops reading a client for a while if it was too fast. Nodes are exempt, because their number of
    /// batches in flight is limited already.
    async fn slow_down(&mut self, lines: u64) {
        let begun = Instant::now();
        let permit = self.client.permit.as_mut().filter(|_| !self.session.is_peer());
        if let Some(due) = permit.and_then(|permit| permit.sent(lines, begun)) {
            let drained = drain_begins(self.next_backend.clone());
            Box::pin(self.common.stop.run_until_cancelled(timeout_at(due, drained))).await;
            self.session.was_slowed(begun.elapsed());
        }
    }

    async fn after_commit(
        &self,
        pending: PendingCommit,
        receipts: Receipts,
        commands: &mpsc::Sender<Box<QueuedCommand>>,
    ) -> Result<(), ReaderEnd> {
        let bytes = receipts.frames.len();
        self.enqueue(WriteCommand::AfterCommit(pending, receipts), bytes, commands).await
    }

    /// Passes a command to the writing side. Waits while too many bytes are outstanding.
    async fn enqueue(
        &self,
        command: WriteCommand,
        bytes: usize,
        commands: &mpsc::Sender<Box<QueuedCommand>>,
    ) -> Result<(), ReaderEnd> {
        let bytes = (bytes + size_of::<QueuedCommand>()).min(self.common.limits.outstanding_bytes);
        let permits = u32::try_from(bytes).unwrap_or(u32::MAX);
        let mut queued = Box::new(QueuedCommand { command, permit: None });
        if let Ok(permit) = Arc::clone(&self.outstanding).try_acquire_many_owned(permits) {
            queued.permit = Some(permit);
            match commands.try_send(queued) {
                Ok(()) => return Ok(()),
                Err(TrySendError::Closed(_)) => return Err(ReaderEnd::Unwritten),
                Err(TrySendError::Full(full)) => queued = full,
            }
        }
        Box::pin(self.enqueue_later(queued, permits, commands)).await
    }

    async fn enqueue_later(
        &self,
        mut queued: Box<QueuedCommand>,
        permits: u32,
        commands: &mpsc::Sender<Box<QueuedCommand>>,
    ) -> Result<(), ReaderEnd> {
        let sent = async {
            if queued.permit.is_none() {
                // The semaphore is never closed.
                queued.permit = Arc::clone(&self.outstanding).acquire_many_owned(permits).await.ok();
            }
            commands.send(queued).await
        };
        // A drain waits for this session, but no longer than a stop does.
        let stop_time = self.common.limits.stop_time;
        let too_late = drain_begins(self.next_backend.clone()).then(|()| sleep(stop_time));
        tokio::select! {
            sent = sent => sent.map_err(|_| ReaderEnd::Unwritten),
            () = too_late, if !self.backend.settings.is_draining => Err(ReaderEnd::Unwritten),
        }
    }
}

/// The next event for the reading side.
#[expect(clippy::large_enum_variant, reason = "each session holds one at a time, and a box would cost more")]
enum Event {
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

/// The wait for the next event: data from the client, or a batch for one of its subscriptions.
impl<R: Reader> SessionReader<R> {
    /// Waits for data or for a batch, or returns why nothing can be read.
    async fn next(&mut self) -> Result<Event, Unread> {
        let must_end = self.must_end();
        if !must_end && !Arc::ptr_eq(&self.next_backend.borrow(), &self.backend) {
            return Ok(Event::Reloaded);
        }
        if let Some(queue) = self.awaited_queue.take() {
            // Boxed, so that the thousands of sessions that wait for their next line stay small.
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
        // They take turns, so a client that sends without a pause still gets its messages. With the random order of
        // `select!`, a seed of the simulation would not repeat its run.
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

    /// Whether the server stops, or a drain has begun and the client is no subscriber.
    fn must_end(&self) -> bool {
        let drain_begins =
            self.next_backend.borrow().settings.is_draining && !self.backend.settings.is_draining;
        self.common.stop.is_cancelled() || drain_begins && !self.dispatcher.has_started()
    }

    /// The refusal for a session that must end.
    fn final_refusal(&self) -> Refusal {
        if self.common.stop.is_cancelled() { Refusal::Stopping } else { Refusal::Drained }
    }

    /// Waits until a full queue has room, or until a reload. Meanwhile the session does not read the producer, and the
    /// producer's timeouts stand still. A producer that has closed its side may be gone. It is refused, so
    /// that it does not take the place of another client. During a drain, there is no room for good.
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
enum Unread {
    Ended(ReaderEnd),
    Refused(Refusal),
}

impl From<Refusal> for Unread {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

/// Waits until the agent is being drained.
async fn drain_begins(mut backend: watch::Receiver<Arc<Backend>>) {
    if backend.wait_for(|next| next.settings.is_draining).await.is_err() {
        pending().await
    }
}

/// Waits for `stop`, unless the session must end already.
async fn ended(must_end: bool, stop: &CancellationToken) {
    if !must_end {
        stop.cancelled().await;
    }
}

/// Does the same, and then waits until nothing comes for a while.
async fn ended_and_quiet(must_end: bool, stop: &CancellationToken) {
    ended(must_end, stop).await;
    Box::pin(sleep(STOP_QUIET)).await;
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
