//! Reads from the client, parses the frames, and hands the lines to the intake. Each stage waits for the next, so a
//! producer that outpaces the disk sees TCP backpressure instead of filling memory. The reader also enforces the
//! session timeouts.

mod waiting;

use std::future::pending;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use forwarder::Clock;
use futures_util::FutureExt as _;
use line::{Checked, Input, Sender};
use spool::{CommitChain, Delivery};
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;

use self::waiting::{Event, Unread};
use super::decode::{Decoded, Decoder, SharedCode};
use super::dispatcher::{Content, Dispatched, Dispatcher, DispatcherTask};
use super::negotiate::Beats;
use super::read_buffer::ReadBuffer;
use super::read_timeouts::ReadTimeouts;
use super::reader::Reader;
use super::refusal::Refusal;
use super::session::{Action, CommittedTransaction, FrameContext, Gathered, Outgoing, Receipts, Session};
use super::session_writer::{QueuedCommand, WriteCommand};
use super::{Backend, SessionLimits};
use crate::clients::budget::Budget;
use crate::clients::network::with_a_share;
use crate::clients::turn::Turn;
use crate::clients::{Clients, ConnectionPermit};
use crate::ingest::intake::PendingCommit;
use crate::users::{Admission, Credentials};

/// Buffered lines are flushed to the intake at this size, even if more frames are ready.
const GATHERED_BYTES: usize = 64 * 1024;

/// The reason the reader stopped.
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
    /// The writer stopped first, and its result contains the reason.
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

/// The client's identity at the transport level.
#[derive(Debug)]
pub(super) struct ClientIdentity {
    pub(super) address: IpAddr,
    /// The names in the verified client certificate.
    pub(super) names: Vec<String>,
    /// `None` in tests only.
    pub(super) permit: Option<Box<ConnectionPermit>>,
}

/// The reading side of a session.
pub(super) struct SessionReader<R> {
    reader: R,
    common: Arc<Common>,
    /// Retained until the frames already read have been processed.
    backend: Arc<Backend>,
    next_backend: watch::Receiver<Arc<Backend>>,
    from: Sender,
    client: ClientIdentity,
    /// `None` until the client has logged in.
    admission: Option<Admission>,
    session: Session,
    /// Keeps a node's batches in order. `None` for other sessions, which may be numerous.
    chain: Option<CommitChain>,
    /// Dispatches batches to the subscriptions. Starts with the first subscription.
    dispatcher: Dispatcher,
    decoder: Decoder,
    buffer: ReadBuffer,
    timeouts: ReadTimeouts,
    turn: Turn,
    /// Whether the next wait prioritizes incoming data over outgoing batches.
    reads_first: bool,
    /// The deadline for a complete CONNECT frame.
    connect_due: Instant,
    /// Limits the total size of the commands queued for the writer.
    outstanding: Arc<Semaphore>,
    /// The deadline for the final reads during shutdown.
    stop_due: Option<Instant>,
    /// The queue of the first unprocessed SEND, if that SEND is waiting for free space.
    awaited_queue: Option<usize>,
}

impl<R: Reader> SessionReader<R> {
    /// Creates the reader for session `number`. On the first subscription, `task` receives the dispatcher task to run
    /// alongside the session.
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
                // Boxed to keep idle sessions small, since there may be thousands.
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

    /// Switches to the new topology after a reload. Disconnects a client that is no longer allowed to log in.
    async fn reload(&mut self, commands: &mpsc::Sender<Box<QueuedCommand>>) -> Result<(), ReaderEnd> {
        match self.replace_backend().await {
            Ok(()) => self.digest(commands).await,
            Err(refusal) => self.carry_out(self.session.refuse(refusal, None), commands).await,
        }
    }

    /// Switches the session to the current backend. A session that is about to close keeps the old backend, so that it
    /// still accepts the lines already received.
    async fn replace_backend(&mut self) -> Result<(), Refusal> {
        if self.must_end() {
            return Ok(());
        }
        let next = Arc::clone(&self.next_backend.borrow_and_update());
        // A subscription refers to its queue by index, and cannot outlive that queue's leases.
        if self.dispatcher.has_started() && next.subscribers != self.backend.subscribers {
            return Err(Refusal::Reloaded);
        }
        self.backend = next;
        if let Some(before) = &self.admission {
            self.admission = Some(self.backend.users.admit_again(before, &self.client.names).await?);
        }
        // The queue of a waiting frame may have a different index now.
        self.awaited_queue = None;
        let permissions = self.admission.as_ref().map(|admission| admission.permissions.clone());
        self.session.reloaded(Arc::clone(&self.backend.settings), permissions)
    }

    /// Drops everything but the reader and the permit that counts the connection.
    pub(super) fn into_reader(self) -> (R, Option<Box<ConnectionPermit>>) {
        (self.reader, self.client.permit)
    }

    /// Processes the frames in the data that was read.
    async fn digest(&mut self, commands: &mpsc::Sender<Box<QueuedCommand>>) -> Result<(), ReaderEnd> {
        let now_seconds = self.common.clock.now_seconds();
        let is_limited = self.backend.intake.cardinality().is_limited();
        let mut used = 0;
        loop {
            // Read the clock again, because the previous frame may have been throttled.
            let now = Instant::now();
            // Check this for every frame, because its lines do not wait for free space at any later stage.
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
                    // The read counted only the encoded size of a dictionary-encoded frame.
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
            // The intake applies the cardinality limit, and a RECEIPT must count only the lines of its own frame.
            if is_limited {
                self.flush(commands).await?;
            }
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
            // Boxed to keep idle sessions small, since there may be thousands.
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
                let now = self.common.clock.read();
                settings.neighbours.heard(peer.name(), decoded.news.clone(), now);
                if let Some(label) = &decoded.batch.label {
                    settings.delivery.watermarks.received(label, now.wall);
                }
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
            Action::Watermark(peer, watermark) => {
                let watermark_tracker = &self.backend.settings.delivery.watermarks;
                watermark_tracker.heard(Some(peer.name()), &watermark, self.common.clock.now());
                Ok(())
            }
            Action::Subscribe(subscription) => {
                self.flush(commands).await?;
                let watermarks = self.session.watermarks_for(&subscription);
                self.dispatcher
                    .open(&subscription, watermarks, self.session.node(), &self.backend.subscribers)
                    .await;
                Ok(())
            }
            Action::Unsubscribe(subscription) => {
                self.dispatcher.close(subscription);
                Ok(())
            }
            Action::Acked { deliveries, receipts } => self.acked(deliveries, receipts, commands).await,
            Action::SetAside { deliveries, reason } => {
                let reason = format!("the subscriber at {} reported: {reason}", self.from.peer);
                for delivery in deliveries {
                    delivery.answered().set_aside(&reason).map_err(|_| ReaderEnd::Unwritten)?;
                }
                Ok(())
            }
            Action::Close { last, why } => self.close(last, why, commands).await,
        }
    }

    /// Checks the client's credentials, and opens or rejects the session.
    async fn admit(&mut self, credentials: Credentials) -> Action {
        let claim = credentials.claim(&self.client.names, self.client.address);
        match self.backend.users.admit(claim).await {
            Ok(admission) => {
                let permissions = admission.permissions.clone();
                self.admission = Some(admission);
                self.session.admitted(permissions)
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
        // Throttling carries over from the client's previous session, but CONNECTED is sent first.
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

    /// Passes a batch or watermarks for a subscriber to the writer.
    async fn deliver(
        &mut self,
        (subscription, content): Dispatched,
        commands: &mpsc::Sender<Box<QueuedCommand>>,
    ) -> Result<(), ReaderEnd> {
        let outgoing = match content {
            Content::Batch(delivery, batch) => self.session.deliver(subscription, delivery, batch),
            Content::Watermarks(watermarks) => {
                self.session.deliver_watermarks(subscription, &watermarks);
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

    /// Confirms the leases that a subscriber has acknowledged. They are committed immediately if a receipt was
    /// requested, and with the next commit otherwise.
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

    /// Hands the buffered lines to the intake, and the replies to the writer.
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
        // Receipts for empty frames must still follow the receipts for earlier frames.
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

    /// Pauses reading if the client has exceeded its rate limit. Peer nodes are exempt, because their in-flight batches
    /// are already limited.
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
        mut receipts: Receipts,
        commands: &mpsc::Sender<Box<QueuedCommand>>,
    ) -> Result<(), ReaderEnd> {
        receipts.add_refused(self.session.version(), pending.over_limit);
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
        // This session may delay a drain by at most the shutdown grace period.
        let stop_time = self.common.limits.stop_time;
        let too_late = drain_begins(self.next_backend.clone()).then(|()| sleep(stop_time));
        tokio::select! {
            sent = sent => sent.map_err(|_| ReaderEnd::Unwritten),
            () = too_late, if !self.backend.settings.is_draining => Err(ReaderEnd::Unwritten),
        }
    }
}

/// Waits until the agent is being drained.
async fn drain_begins(mut backend: watch::Receiver<Arc<Backend>>) {
    if backend.wait_for(|next| next.settings.is_draining).await.is_err() {
        pending().await
    }
}
