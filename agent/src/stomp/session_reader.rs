//! Reads from the client, parses the frames, and hands the lines to the intake. Each stage waits for the next, so a
//! producer that outpaces the disk sees TCP backpressure instead of filling memory. The reader also enforces the
//! session timeouts.

mod waiting;

use std::future::pending;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use forwarder::Clock;
use forwarder::wire;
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
use crate::clients::budget::{Budget, Share};
use crate::clients::network::with_a_share;
use crate::clients::turn::Turn;
use crate::clients::{Clients, ConnectionPermit};
use crate::ingest::intake::PendingCommit;
use crate::users::{Admission, Credentials, TrustedPeer};

/// Buffered lines are flushed to the intake at this size, even if more frames are ready.
const GATHERED_BYTES: usize = 64 * 1024;
/// The capacity that a queue's line buffer may retain after a flush.
const MAX_LINE_BUFFER_CAPACITY: usize = 2 * GATHERED_BYTES;

/// The channel through which the reading side sends commands to the writing side.
type WriteCommandSender = mpsc::Sender<Box<QueuedCommand>>;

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
    /// Creates the reader for session `number`. On the first subscription, the dispatcher task is sent to
    /// `task_sender`, to be run alongside the session.
    pub(super) fn new(
        reader: R,
        context: Arc<Common>,
        client: ClientIdentity,
        number: u64,
        task_sender: oneshot::Sender<DispatcherTask>,
    ) -> Self {
        let mut backend_updates = context.backend.clone();
        let backend = Arc::clone(&backend_updates.borrow_and_update());

        let limits = context.limits;
        // The last byte is the NUL after the body.
        let max_frame_bytes = limits.header_bytes + limits.body_bytes + 1;
        let quota_network = with_a_share(client.address);
        let new_memory_share = || context.budget.share(quota_network);
        let subscriber_slot = context.subscriber_places.share(quota_network);

        Self {
            reader,
            from: Sender { input: Input::Stomp, peer: client.address.to_string().into() },
            session: Session::new(Arc::clone(&backend.settings), number, new_memory_share(), subscriber_slot),
            chain: None,
            dispatcher: Dispatcher::new(task_sender),
            decoder: Decoder::new(&limits),
            buffer: ReadBuffer::new(max_frame_bytes, new_memory_share()),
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
            next_backend: backend_updates,
            common: context,
        }
    }

    /// Reads until the session ends. The writing side ends once `commands` is dropped.
    pub(super) async fn run(&mut self, commands: WriteCommandSender) -> ReaderEnd {
        loop {
            let result = match self.next().await {
                // Boxed to keep idle sessions small, since there may be thousands.
                Ok(Event::Read) => Box::pin(self.digest(&commands)).await,
                Ok(Event::Dispatched(item)) => Box::pin(self.deliver(item, &commands)).await,
                Ok(Event::Reloaded) => Box::pin(self.reload(&commands)).await,
                Ok(Event::Idle) => {
                    self.buffer.release();
                    self.session.gathered.release();
                    Ok(())
                }
                Err(Unread::Ended(end)) => Err(end),
                Err(Unread::Refused(error)) => {
                    self.carry_out(self.session.refuse(error, None), &commands).await
                }
            };

            if let Err(end) = result {
                return end;
            }
        }
    }

    /// Switches to the new topology after a reload. Disconnects a client that is no longer allowed to log in.
    async fn reload(&mut self, commands: &WriteCommandSender) -> Result<(), ReaderEnd> {
        match self.replace_backend().await {
            Ok(()) => self.digest(commands).await,
            Err(error) => self.carry_out(self.session.refuse(error, None), commands).await,
        }
    }

    /// Switches the session to the current backend. A session that is about to close keeps the old backend, so that it
    /// still accepts the lines already received.
    async fn replace_backend(&mut self) -> Result<(), Refusal> {
        if self.must_end() {
            return Ok(());
        }

        let new_backend = Arc::clone(&self.next_backend.borrow_and_update());
        // A subscription refers to its queue by index, and cannot outlive that queue's leases.
        if self.dispatcher.has_started() && new_backend.subscribers != self.backend.subscribers {
            return Err(Refusal::Reloaded);
        }
        self.backend = new_backend;

        if let Some(old_admission) = &self.admission {
            let admission = self.backend.users.admit_again(old_admission, &self.client.names).await?;
            self.admission = Some(admission);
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
    async fn digest(&mut self, commands: &WriteCommandSender) -> Result<(), ReaderEnd> {
        let now_seconds = self.common.clock.now_seconds();
        let has_cardinality_limit = self.backend.intake.cardinality().is_limited();
        let mut consumed_bytes = 0;
        loop {
            // Read the clock again, because the previous frame may have been throttled.
            let now = Instant::now();
            // Check this for every frame, because its lines do not wait for free space at any later stage.
            let full_queues = self.backend.intake.full().among(&self.backend.settings.destinations);
            let context = FrameContext { now, now_seconds, full: &full_queues };

            let input = &self.buffer.unread()[consumed_bytes..];
            let version = self.session.version();
            let action = match self.decoder.decode(version, input) {
                Ok(Decoded::Frame(frame, length)) => {
                    self.awaited_queue = self.session.waits_for(&frame, &full_queues);
                    if self.awaited_queue.is_some() {
                        // Leave the frame in the buffer until its queue has free space.
                        self.decoder.put_back();
                        self.buffer.consume(consumed_bytes);
                        return self.flush(commands).await;
                    }

                    consumed_bytes += length;
                    self.timeouts.frame_done();
                    // The read counted only the encoded size of a dictionary-encoded frame.
                    let restored_bytes = frame.body.len().saturating_sub(length);
                    let action = self.session.frame(&frame, context);
                    self.turn.processed(restored_bytes).await;
                    action
                }
                Ok(Decoded::Partial(length)) => {
                    // The head of a SEND is enough to apply backpressure, before its body is read.
                    let head = self.decoder.head(version, input);
                    self.awaited_queue = head.and_then(|head| self.session.waits_for(&head, &full_queues));
                    self.buffer.consume(consumed_bytes + length);
                    return self.flush(commands).await;
                }
                Err(error) => {
                    let head = self.decoder.head(version, input);
                    let receipt_id = head.and_then(|head| head.header("receipt").map(|id| id.into_owned()));
                    self.session.refuse(error.into(), receipt_id.as_deref())
                }
            };

            self.carry_out(action, commands).await?;
            // The intake applies the cardinality limit, and a RECEIPT must count only the lines of its own frame.
            if has_cardinality_limit {
                self.flush(commands).await?;
            }
        }
    }

    /// Executes the action for a frame. The common case, which only buffers lines, does not allocate.
    async fn carry_out(&mut self, action: Action, commands: &WriteCommandSender) -> Result<(), ReaderEnd> {
        match action {
            Action::GoOn if self.session.gathered.lines_bytes() < GATHERED_BYTES => Ok(()),
            Action::GoOn => self.flush(commands).await,
            // Boxed to keep idle sessions small, since there may be thousands.
            action => Box::pin(self.carry_out_apart(action, commands)).await,
        }
    }

    /// Executes any action. Its future is large, so the caller boxes it.
    async fn carry_out_apart(
        &mut self,
        action: Action,
        commands: &WriteCommandSender,
    ) -> Result<(), ReaderEnd> {
        if let Some(permit) = &mut self.client.permit {
            permit.spoke();
        }

        match action {
            Action::GoOn => self.flush(commands).await,
            Action::Admit(credentials) => match self.admit(credentials).await {
                Action::Open(heartbeats) => self.open(heartbeats, commands).await,
                Action::Close { last: final_frames, why: error } => {
                    self.close(final_frames, error, commands).await
                }
                _ => Ok(()),
            },
            Action::Open(heartbeats) => self.open(heartbeats, commands).await,
            Action::Commit(transaction, memory_share) => {
                self.commit_transaction(transaction, memory_share, commands).await
            }
            Action::Pass { queue, peer, decoded, receipts } => {
                self.store_peer_batch(queue, &peer, &decoded, receipts, commands).await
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
                tracing::debug!(
                    peer = %self.from.peer,
                    batches = deliveries.len(),
                    "setting aside the batches that a subscriber rejected"
                );

                let reason = format!("the subscriber at {} reported: {reason}", self.from.peer);
                for delivery in deliveries {
                    delivery.answered().set_aside(&reason).map_err(|_| ReaderEnd::Unwritten)?;
                }
                Ok(())
            }
            Action::Close { last: final_frames, why: error } => {
                self.close(final_frames, error, commands).await
            }
        }
    }

    /// Commits the lines and acknowledgements of a transaction atomically. `memory_share` accounts for its lines.
    async fn commit_transaction(
        &mut self,
        transaction: CommittedTransaction,
        memory_share: Share,
        commands: &WriteCommandSender,
    ) -> Result<(), ReaderEnd> {
        let CommittedTransaction { mut lines, acked: acked_deliveries } = transaction;

        // The transaction must not overtake earlier SENDs.
        self.flush(commands).await?;

        let acks = acked_deliveries.into_iter().map(Delivery::answered).collect();
        let line_count = lines.checked.iter().map(Checked::line_count).sum();
        let Backend { settings, intake, .. } = &*self.backend;
        let commit = intake.accept_whole(&self.from, &settings.destinations, &mut lines.checked, acks).await;
        self.after_commit(commit, lines.receipts, commands).await?;

        // Return the memory before the client is throttled.
        drop(lines.checked);
        drop(memory_share);
        self.slow_down(line_count).await;
        Ok(())
    }

    /// Hands another node's batch to the intake, and queues its receipt.
    async fn store_peer_batch(
        &mut self,
        queue: usize,
        peer: &TrustedPeer,
        decoded: &wire::Decoded,
        receipts: Receipts,
        commands: &WriteCommandSender,
    ) -> Result<(), ReaderEnd> {
        self.flush(commands).await?;

        let Backend { settings, intake, .. } = &*self.backend;
        let now = self.common.clock.read();
        settings.neighbours.heard(peer.name(), decoded.news.clone(), now);
        if let Some(origin) = &decoded.batch.label {
            settings.delivery.watermarks.received(origin, now.wall);
        }

        let sender = Sender { input: Input::Node, ..self.from.clone() };
        let chain = self.chain.get_or_insert_default();
        let destination = &settings.destinations[queue];
        let accept_batch =
            intake.accept_peer_batch(chain, &sender, destination, peer, &decoded.batch, &decoded.lines);
        // Without the box, each idle session would hold the memory of this future.
        let commit = Box::pin(accept_batch).await;

        self.after_commit(commit, receipts, commands).await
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
            Err(error) => self.session.refuse(error.into(), None),
        }
    }

    /// Applies the negotiated options to both sides of the session, and sends CONNECTED.
    async fn open(&mut self, heartbeats: Beats, commands: &WriteCommandSender) -> Result<(), ReaderEnd> {
        let codec = if self.session.has_code() { Some(SharedCode::default()) } else { None };
        self.backend.intake.troubled_clients().session_began(self.client.address);
        self.decoder.open(codec.clone());
        if let Some(interval) = heartbeats.clients {
            self.timeouts.expect_beats(interval);
        }

        let command =
            WriteCommand::Open { version: self.session.version(), beat: heartbeats.ours, code: codec };
        self.enqueue(command, 0, commands).await?;
        self.flush(commands).await?;

        // Throttling carries over from the client's previous session, but CONNECTED is sent first.
        self.slow_down(0).await;
        Ok(())
    }

    /// Flushes the session and queues its last frames. Always returns the reason for which the reader stops.
    async fn close(
        &mut self,
        final_frames: Vec<u8>,
        error: Option<Refusal>,
        commands: &WriteCommandSender,
    ) -> Result<(), ReaderEnd> {
        if matches!(error, Some(Refusal::Denied(_))) {
            self.common.clients.refused_login();
        }

        self.flush(commands).await?;
        let bytes = final_frames.len();
        self.enqueue(WriteCommand::Last(final_frames), bytes, commands).await?;

        match error {
            Some(error) => Err(ReaderEnd::Refused(error)),
            None => Err(ReaderEnd::Disconnected),
        }
    }

    /// Passes a batch or watermarks for a subscriber to the writer.
    async fn deliver(&mut self, item: Dispatched, commands: &WriteCommandSender) -> Result<(), ReaderEnd> {
        let Dispatched { subscription, content } = item;
        let outgoing = match content {
            Content::Batch(delivery, batch) => self.session.deliver(subscription, delivery, batch),
            Content::Watermarks(watermarks) => {
                self.session.deliver_watermarks(subscription, &watermarks);
                return self.flush(commands).await;
            }
        };

        match outgoing {
            Outgoing::Message {
                frame,
                is_for_code: needs_encoded_frame,
                done: auto_ack,
                left_out: omitted_samples,
            } => {
                self.backend.intake.metrics().left_out(omitted_samples);
                let bytes = frame.len();
                let auto_ack = auto_ack.map(Delivery::answered);
                let command =
                    WriteCommand::Message { frame, is_for_code: needs_encoded_frame, done: auto_ack };
                self.enqueue(command, bytes, commands).await
            }
            Outgoing::Damaged(delivery, reason) => {
                tracing::debug!(peer = %self.from.peer, "setting aside a corrupt batch instead of sending it");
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
        commands: &WriteCommandSender,
    ) -> Result<(), ReaderEnd> {
        let deliveries = deliveries.into_iter().map(Delivery::answered);
        if receipts.frames.is_empty() {
            for delivery in deliveries {
                delivery.confirm().map_err(|_| ReaderEnd::Unwritten)?;
            }
            return Ok(());
        }

        let commit = self.backend.intake.end(deliveries.collect()).await;
        self.after_commit(commit, receipts, commands).await
    }

    /// Hands the buffered lines to the intake, and the replies to the writer.
    async fn flush(&mut self, commands: &WriteCommandSender) -> Result<(), ReaderEnd> {
        let replies = std::mem::take(&mut self.session.replies);
        if !replies.is_empty() {
            let bytes = replies.len();
            self.enqueue(WriteCommand::Now(replies), bytes, commands).await?;
        }
        if let Some(mesh) = self.session.other_mesh.take() {
            self.backend.settings.other_meshes.came(&mesh, &self.from.peer);
        }

        let Gathered { checked: lines_by_queue, receipts } = &mut self.session.gathered;
        let line_count = lines_by_queue.iter().map(Checked::line_count).sum();
        // Receipts for empty frames must still follow the receipts for earlier frames.
        if lines_by_queue.iter().all(Checked::is_empty) && receipts.frames.is_empty() {
            return Ok(());
        }

        let mut commit = PendingCommit::default();
        for (destination, lines) in self.backend.settings.destinations.iter().zip(lines_by_queue) {
            if lines.is_empty() {
                continue;
            }
            commit.add(self.backend.intake.take(&self.from, destination, lines).await);
            lines.shrink_to(MAX_LINE_BUFFER_CAPACITY);
        }

        let receipts = std::mem::take(receipts);
        self.after_commit(commit, receipts, commands).await?;
        self.slow_down(line_count).await;
        Ok(())
    }

    /// Pauses reading if the client has exceeded its rate limit. Peer nodes are exempt, because their in-flight batches
    /// are already limited.
    async fn slow_down(&mut self, line_count: u64) {
        if self.session.is_peer() {
            return;
        }
        let Some(permit) = &mut self.client.permit else { return };

        let started_at = Instant::now();
        let Some(resume_at) = permit.sent(line_count, started_at) else { return };

        // A drain or a shutdown ends the pause early.
        let drain_start = drain_begins(self.next_backend.clone());
        Box::pin(self.common.stop.run_until_cancelled(timeout_at(resume_at, drain_start))).await;
        self.session.was_slowed(started_at.elapsed());
    }

    /// Queues `receipts`, to be written once `commit` is on disk.
    async fn after_commit(
        &self,
        commit: PendingCommit,
        mut receipts: Receipts,
        commands: &WriteCommandSender,
    ) -> Result<(), ReaderEnd> {
        receipts.add_refused(self.session.version(), commit.over_limit);
        let bytes = receipts.frames.len();
        self.enqueue(WriteCommand::AfterCommit(commit, receipts), bytes, commands).await
    }

    /// Passes a command to the writing side. Waits while too many bytes are outstanding.
    async fn enqueue(
        &self,
        command: WriteCommand,
        bytes: usize,
        commands: &WriteCommandSender,
    ) -> Result<(), ReaderEnd> {
        // Cap the charge at the limit, or an oversized command would wait forever.
        let charged_bytes = (bytes + size_of::<QueuedCommand>()).min(self.common.limits.outstanding_bytes);
        let permits = u32::try_from(charged_bytes).unwrap_or(u32::MAX);
        let mut queued_command = Box::new(QueuedCommand { command, permit: None });

        // Fast path: the writing side has capacity, so there is nothing to wait for.
        if let Ok(permit) = Arc::clone(&self.outstanding).try_acquire_many_owned(permits) {
            queued_command.permit = Some(permit);
            match commands.try_send(queued_command) {
                Ok(()) => return Ok(()),
                Err(TrySendError::Closed(_)) => return Err(ReaderEnd::Unwritten),
                Err(TrySendError::Full(unsent_command)) => queued_command = unsent_command,
            }
        }

        Box::pin(self.enqueue_later(queued_command, permits, commands)).await
    }

    /// Waits for `permits` and a channel slot, then passes the command to the writing side.
    async fn enqueue_later(
        &self,
        mut queued_command: Box<QueuedCommand>,
        permits: u32,
        commands: &WriteCommandSender,
    ) -> Result<(), ReaderEnd> {
        let send_command = async {
            if queued_command.permit.is_none() {
                // The semaphore is never closed.
                queued_command.permit = Arc::clone(&self.outstanding).acquire_many_owned(permits).await.ok();
            }
            commands.send(queued_command).await
        };

        // This session may delay a drain by at most the shutdown grace period.
        let grace_period = self.common.limits.stop_time;
        let drain_start = drain_begins(self.next_backend.clone());
        let drain_timeout = async {
            drain_start.await;
            sleep(grace_period).await;
        };

        tokio::select! {
            result = send_command => result.map_err(|_| ReaderEnd::Unwritten),
            () = drain_timeout, if !self.backend.settings.is_draining => Err(ReaderEnd::Unwritten),
        }
    }
}

/// Waits until the agent is being drained.
async fn drain_begins(mut backend_updates: watch::Receiver<Arc<Backend>>) {
    if backend_updates.wait_for(|backend| backend.settings.is_draining).await.is_err() {
        pending().await
    }
}
