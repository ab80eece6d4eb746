//! Reads from the client, parses the frames, and hands the lines to the intake. Each stage waits for the next, so a
//! producer that outpaces the disk sees TCP backpressure instead of filling memory. The reader also enforces the
//! session timeouts.

mod events;

use std::future::pending;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use forwarder::Clock;
use forwarder::wire;
use line::{InputKind, SenderIdentity, ValidatedLines};
use spool::{CommitChain, SubscriberDelivery};
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;

use self::events::{SessionReadError, SessionReaderEvent};
use super::decode::{ClientFrameDecoder, DecodeOutcome, SharedFrameCodec};
use super::dispatcher::{DispatchedContent, DispatchedItem, DispatcherTask, SubscriptionDispatcher};
use super::error::StompServerError;
use super::negotiate::NegotiatedHeartbeats;
use super::read_buffer::ReadBuffer;
use super::read_timeouts::ReadTimeouts;
use super::reader::ConnectionReader;
use super::session::{
    BufferedLines, CommittedTransaction, DeliveryAction, FrameContext, ReceiptFrames, ServerSession,
    SessionAction,
};
use super::session_writer::{QueuedCommand, WriteCommand};
use super::{SessionLimits, StompBackend};
use crate::clients::budget::{BudgetShare, ResourceBudget};
use crate::clients::network::quota_network;
use crate::clients::yield_budget::YieldBudget;
use crate::clients::{ClientLimiter, ConnectionPermit};
use crate::ingest::intake::PendingCommit;
use crate::users::{AuthenticatedUser, Credentials, TrustedPeer};

/// Buffered lines are flushed to the intake at this size, even if more frames are ready.
const FLUSH_THRESHOLD_BYTES: usize = 64 * 1024;
/// The capacity that a queue's line buffer may retain after a flush.
const MAX_LINE_BUFFER_CAPACITY: usize = 2 * FLUSH_THRESHOLD_BYTES;

/// The channel through which the reading side sends commands to the writing side.
type WriteCommandSender = mpsc::Sender<Box<QueuedCommand>>;

/// The reason the reader stopped.
#[derive(Debug)]
pub(super) enum ReaderStopReason {
    /// The client sent DISCONNECT.
    Disconnected,
    /// The client closed its side, in the middle of a frame or between two.
    ClientClosed { mid_frame: bool },
    /// The connection broke.
    ConnectionLost(io::Error),
    /// The client gets this ERROR.
    Rejected(StompServerError),
    /// The writer stopped first, and its result contains the reason.
    WriterStopped,
}

/// The state that all sessions of a server share.
pub(super) struct StompServerContext {
    pub(super) limits: SessionLimits,
    pub(super) memory_budget: ResourceBudget,
    /// Counts the sessions that have a subscription.
    pub(super) subscriber_slots: ResourceBudget,
    pub(super) backend: watch::Receiver<Arc<StompBackend>>,
    pub(super) clients: ClientLimiter,
    pub(super) clock: Clock,
    pub(super) stop: CancellationToken,
}

/// The client's identity at the transport level.
#[derive(Debug)]
pub(super) struct ClientIdentity {
    pub(super) address: IpAddr,
    /// The names in the verified client certificate.
    pub(super) certificate_names: Vec<String>,
    /// `None` in tests only.
    pub(super) permit: Option<Box<ConnectionPermit>>,
}

/// The reading side of a session.
pub(super) struct SessionReader<R> {
    reader: R,
    context: Arc<StompServerContext>,
    /// Retained until the frames already read have been processed.
    backend: Arc<StompBackend>,
    backend_updates: watch::Receiver<Arc<StompBackend>>,
    sender: SenderIdentity,
    client: ClientIdentity,
    /// `None` until the client has logged in.
    admission: Option<AuthenticatedUser>,
    session: ServerSession,
    /// Keeps a node's batches in order. `None` for other sessions, which may be numerous.
    commit_chain: Option<CommitChain>,
    /// Dispatches batches to the subscriptions. Starts with the first subscription.
    dispatcher: SubscriptionDispatcher,
    decoder: ClientFrameDecoder,
    buffer: ReadBuffer,
    timeouts: ReadTimeouts,
    yield_budget: YieldBudget,
    /// Whether the next wait prioritizes incoming data over outgoing batches.
    prefers_reading: bool,
    /// The deadline for a complete CONNECT frame.
    connect_deadline: Instant,
    /// Limits the total size of the commands queued for the writer.
    outstanding_bytes: Arc<Semaphore>,
    /// The deadline for the final reads during shutdown.
    stop_deadline: Option<Instant>,
    /// The queue of the first unprocessed SEND, if that SEND is waiting for free space.
    blocking_queue: Option<usize>,
}

impl<R: ConnectionReader> SessionReader<R> {
    /// Creates the reader for session `number`. On the first subscription, the dispatcher task is sent to
    /// `task_sender`, to be run alongside the session.
    pub(super) fn new(
        reader: R,
        context: Arc<StompServerContext>,
        client: ClientIdentity,
        number: u64,
        task_sender: oneshot::Sender<DispatcherTask>,
    ) -> Self {
        let mut backend_updates = context.backend.clone();
        let backend = Arc::clone(&backend_updates.borrow_and_update());

        let limits = context.limits;
        // The last byte is the NUL after the body.
        let max_frame_bytes = limits.max_header_bytes + limits.max_body_bytes + 1;
        let quota_network = quota_network(client.address);
        let new_memory_share = || context.memory_budget.empty_share(quota_network);
        let subscriber_slot = context.subscriber_slots.empty_share(quota_network);

        Self {
            reader,
            sender: SenderIdentity {
                input: InputKind::Stomp,
                peer: client.address.to_string().into(),
            },
            session: ServerSession::new(
                Arc::clone(&backend.settings),
                number,
                new_memory_share(),
                subscriber_slot,
            ),
            commit_chain: None,
            dispatcher: SubscriptionDispatcher::new(task_sender),
            decoder: ClientFrameDecoder::new(&limits),
            buffer: ReadBuffer::new(max_frame_bytes, new_memory_share()),
            timeouts: ReadTimeouts::new(limits.frame_timeout),
            yield_budget: YieldBudget::default(),
            prefers_reading: false,
            connect_deadline: Instant::now() + limits.connect_timeout,
            outstanding_bytes: Arc::new(Semaphore::new(limits.max_outstanding_bytes)),
            stop_deadline: None,
            blocking_queue: None,
            admission: None,
            client,
            backend,
            backend_updates,
            context,
        }
    }

    /// Reads until the session ends. The writing side ends once `commands` is dropped.
    pub(super) async fn run(&mut self, commands: WriteCommandSender) -> ReaderStopReason {
        loop {
            let result = match self.wait_for_event().await {
                // Boxed to keep idle sessions small, since there may be thousands.
                Ok(SessionReaderEvent::DataAvailable) => Box::pin(self.process_frames(&commands)).await,
                Ok(SessionReaderEvent::Dispatched(item)) => {
                    Box::pin(self.deliver_item(item, &commands)).await
                }
                Ok(SessionReaderEvent::Reloaded) => Box::pin(self.on_reload(&commands)).await,
                Ok(SessionReaderEvent::Idle) => {
                    self.buffer.release_memory();
                    self.session.buffered_lines.release_memory();
                    Ok(())
                }
                Err(SessionReadError::Ended(reason)) => Err(reason),
                Err(SessionReadError::Rejected(error)) => {
                    self.execute_action(self.session.close_with_error(error, None), &commands)
                        .await
                }
            };

            if let Err(reason) = result {
                return reason;
            }
        }
    }

    /// Switches to the new topology after a reload. Disconnects a client that is no longer allowed to log in.
    async fn on_reload(&mut self, commands: &WriteCommandSender) -> Result<(), ReaderStopReason> {
        match self.replace_backend().await {
            Ok(()) => self.process_frames(commands).await,
            Err(error) => {
                self.execute_action(self.session.close_with_error(error, None), commands)
                    .await
            }
        }
    }

    /// Switches the session to the current backend. A session that is about to close keeps the old backend, so that it
    /// still accepts the lines already received.
    async fn replace_backend(&mut self) -> Result<(), StompServerError> {
        if self.must_end() {
            return Ok(());
        }

        let new_backend = Arc::clone(&self.backend_updates.borrow_and_update());
        // A subscription refers to its queue by index, and cannot outlive that queue's leases.
        if self.dispatcher.has_started() && new_backend.subscribers != self.backend.subscribers {
            return Err(StompServerError::Reloaded);
        }
        self.backend = new_backend;

        if let Some(old_user) = &self.admission {
            let user = self
                .backend
                .users
                .reauthenticate(old_user, &self.client.certificate_names)
                .await?;
            self.admission = Some(user);
        }

        // The queue of a waiting frame may have a different index now.
        self.blocking_queue = None;
        let permissions = self.admission.as_ref().map(|user| user.permissions.clone());
        self.session
            .on_reload(Arc::clone(&self.backend.settings), permissions)
    }

    /// Drops everything but the reader and the permit that counts the connection.
    pub(super) fn into_reader(self) -> (R, Option<Box<ConnectionPermit>>) {
        (self.reader, self.client.permit)
    }

    /// Processes the frames in the data that was read.
    async fn process_frames(&mut self, commands: &WriteCommandSender) -> Result<(), ReaderStopReason> {
        let now_seconds = self.context.clock.now_seconds();
        let has_cardinality_limit = self.backend.intake.cardinality().is_limited();
        let mut consumed_bytes = 0;
        loop {
            // Read the clock again, because the previous frame may have been throttled.
            let now = Instant::now();
            // Check this for every frame, because its lines do not wait for free space at any later stage.
            let full_queues = self
                .backend
                .intake
                .full_queues()
                .full_flags_for(&self.backend.settings.destinations);
            let context = FrameContext { now, now_seconds, full_queues: &full_queues };

            let input = &self.buffer.unparsed_bytes()[consumed_bytes..];
            let version = self.session.version();
            let action = match self.decoder.decode(version, input) {
                Ok(DecodeOutcome::Frame(frame, length)) => {
                    self.blocking_queue = self.session.blocking_queue(&frame, &full_queues);
                    if self.blocking_queue.is_some() {
                        // Leave the frame in the buffer until its queue has free space.
                        self.decoder.put_back_frame();
                        self.buffer.consume(consumed_bytes);
                        return self.flush(commands).await;
                    }

                    consumed_bytes += length;
                    self.timeouts.reset_frame_timeout();
                    // The read counted only the encoded size of a dictionary-encoded frame.
                    let restored_bytes = frame.body.len().saturating_sub(length);
                    let action = self.session.on_frame(&frame, context);
                    self.yield_budget.consume(restored_bytes).await;
                    action
                }
                Ok(DecodeOutcome::Incomplete(length)) => {
                    // The head of a SEND is enough to apply backpressure, before its body is read.
                    let head = self.decoder.partial_head(version, input);
                    self.blocking_queue =
                        head.and_then(|head| self.session.blocking_queue(&head, &full_queues));
                    self.buffer.consume(consumed_bytes + length);
                    return self.flush(commands).await;
                }
                Err(error) => {
                    let head = self.decoder.partial_head(version, input);
                    let receipt_id = head.and_then(|head| head.header("receipt").map(|id| id.into_owned()));
                    self.session.close_with_error(error.into(), receipt_id.as_deref())
                }
            };

            self.execute_action(action, commands).await?;
            // The intake applies the cardinality limit, and a RECEIPT must count only the lines of its own frame.
            if has_cardinality_limit {
                self.flush(commands).await?;
            }
        }
    }

    /// Executes the action for a frame. The common case, which only buffers lines, does not allocate.
    async fn execute_action(
        &mut self,
        action: SessionAction,
        commands: &WriteCommandSender,
    ) -> Result<(), ReaderStopReason> {
        match action {
            SessionAction::Continue if self.session.buffered_lines.total_bytes() < FLUSH_THRESHOLD_BYTES => {
                Ok(())
            }
            SessionAction::Continue => self.flush(commands).await,
            // Boxed to keep idle sessions small, since there may be thousands.
            action => Box::pin(self.execute_action_slow(action, commands)).await,
        }
    }

    /// Executes any action. Its future is large, so the caller boxes it.
    async fn execute_action_slow(
        &mut self,
        action: SessionAction,
        commands: &WriteCommandSender,
    ) -> Result<(), ReaderStopReason> {
        if let Some(permit) = &mut self.client.permit {
            permit.mark_active();
        }

        match action {
            SessionAction::Continue => self.flush(commands).await,
            SessionAction::Authenticate(credentials) => match self.authenticate(credentials).await {
                SessionAction::Open(heartbeats) => self.open_session(heartbeats, commands).await,
                SessionAction::Close { final_frames, error } => {
                    self.close_session(final_frames, error, commands).await
                }
                _ => Ok(()),
            },
            SessionAction::Open(heartbeats) => self.open_session(heartbeats, commands).await,
            SessionAction::Commit(transaction, memory_share) => {
                self.commit_transaction(transaction, memory_share, commands).await
            }
            SessionAction::StorePeerBatch { queue, peer, decoded, receipts } => {
                self.store_peer_batch(queue, &peer, &decoded, receipts, commands)
                    .await
            }
            SessionAction::ApplyWatermark(peer, watermark) => {
                let watermark_tracker = &self.backend.settings.delivery.watermarks;
                watermark_tracker.process_watermark(Some(peer.name()), &watermark, self.context.clock.now());
                Ok(())
            }
            SessionAction::Subscribe(subscription) => {
                self.flush(commands).await?;
                let watermarks = self.session.watermark_feed(&subscription);
                self.dispatcher
                    .add_subscription(
                        &subscription,
                        watermarks,
                        self.session.claimed_node(),
                        &self.backend.subscribers,
                    )
                    .await;
                Ok(())
            }
            SessionAction::Unsubscribe(subscription) => {
                self.dispatcher.remove_subscription(subscription);
                Ok(())
            }
            SessionAction::Confirm { deliveries, receipts } => {
                self.confirm_deliveries(deliveries, receipts, commands).await
            }
            SessionAction::SetAside { deliveries, reason } => {
                tracing::debug!(
                    peer = %self.sender.peer,
                    batches = deliveries.len(),
                    "setting aside the batches that a subscriber rejected"
                );

                let reason = format!("the subscriber at {} reported: {reason}", self.sender.peer);
                for delivery in deliveries {
                    delivery
                        .release_prefetch_permit()
                        .set_aside(&reason)
                        .map_err(|_| ReaderStopReason::WriterStopped)?;
                }
                Ok(())
            }
            SessionAction::Close { final_frames, error } => {
                self.close_session(final_frames, error, commands).await
            }
        }
    }

    /// Commits the lines and acknowledgements of a transaction atomically. `memory_share` accounts for its lines.
    async fn commit_transaction(
        &mut self,
        transaction: CommittedTransaction,
        memory_share: BudgetShare,
        commands: &WriteCommandSender,
    ) -> Result<(), ReaderStopReason> {
        let CommittedTransaction { mut lines, acked_deliveries } = transaction;

        // The transaction must not overtake earlier SENDs.
        self.flush(commands).await?;

        let acks = acked_deliveries
            .into_iter()
            .map(SubscriberDelivery::release_prefetch_permit)
            .collect();
        let line_count = lines.lines_by_queue.iter().map(ValidatedLines::line_count).sum();
        let StompBackend { settings, intake, .. } = &*self.backend;
        let commit = intake
            .accept_transaction(&self.sender, &settings.destinations, &mut lines.lines_by_queue, acks)
            .await;
        self.enqueue_receipts(commit, lines.receipts, commands).await?;

        // Return the memory before the client is throttled.
        drop(lines.lines_by_queue);
        drop(memory_share);
        self.apply_rate_limit(line_count).await;
        Ok(())
    }

    /// Hands another node's batch to the intake, and queues its receipt.
    async fn store_peer_batch(
        &mut self,
        queue: usize,
        peer: &TrustedPeer,
        decoded: &wire::DecodedBatch,
        receipts: ReceiptFrames,
        commands: &WriteCommandSender,
    ) -> Result<(), ReaderStopReason> {
        self.flush(commands).await?;

        let StompBackend { settings, intake, .. } = &*self.backend;
        let now = self.context.clock.read();
        settings
            .peer_tracker
            .on_direct_batch(peer.name(), decoded.sender_status.clone(), now);
        if let Some(origin) = &decoded.batch.origin {
            settings.delivery.watermarks.on_batch_received(origin, now.wall);
        }

        let sender = SenderIdentity { input: InputKind::Node, ..self.sender.clone() };
        let chain = self.commit_chain.get_or_insert_default();
        let destination = &settings.destinations[queue];
        let accept_batch =
            intake.accept_peer_batch(chain, &sender, destination, peer, &decoded.batch, &decoded.content);
        // Without the box, each idle session would hold the memory of this future.
        let commit = Box::pin(accept_batch).await;

        self.enqueue_receipts(commit, receipts, commands).await
    }

    /// Checks the client's credentials, and opens or rejects the session.
    async fn authenticate(&mut self, credentials: Credentials) -> SessionAction {
        let attempt = credentials.as_login_attempt(&self.client.certificate_names, self.client.address);
        match self.backend.users.authenticate(attempt).await {
            Ok(user) => {
                let permissions = user.permissions.clone();
                self.admission = Some(user);
                self.session.on_authenticated(permissions)
            }
            Err(error) => self.session.close_with_error(error.into(), None),
        }
    }

    /// Applies the negotiated options to both sides of the session, and sends CONNECTED.
    async fn open_session(
        &mut self,
        heartbeats: NegotiatedHeartbeats,
        commands: &WriteCommandSender,
    ) -> Result<(), ReaderStopReason> {
        let codec = if self.session.has_dictionary_encoding() {
            Some(SharedFrameCodec::default())
        } else {
            None
        };
        self.backend
            .intake
            .client_errors()
            .on_session_started(self.client.address);
        self.decoder.on_session_open(codec.clone());
        if let Some(interval) = heartbeats.client_interval {
            self.timeouts.expect_heartbeats(interval);
        }

        let command = WriteCommand::Open {
            version: self.session.version(),
            heartbeat_interval: heartbeats.server_interval,
            codec,
        };
        self.enqueue_command(command, 0, commands).await?;
        self.flush(commands).await?;

        // Throttling carries over from the client's previous session, but CONNECTED is sent first.
        self.apply_rate_limit(0).await;
        Ok(())
    }

    /// Flushes the session and queues its last frames. Always returns the reason for which the reader stops.
    async fn close_session(
        &mut self,
        final_frames: Vec<u8>,
        error: Option<StompServerError>,
        commands: &WriteCommandSender,
    ) -> Result<(), ReaderStopReason> {
        if matches!(error, Some(StompServerError::LoginDenied(_))) {
            self.context.clients.record_rejected_login();
        }

        self.flush(commands).await?;
        let bytes = final_frames.len();
        self.enqueue_command(WriteCommand::Close(final_frames), bytes, commands)
            .await?;

        match error {
            Some(error) => Err(ReaderStopReason::Rejected(error)),
            None => Err(ReaderStopReason::Disconnected),
        }
    }

    /// Passes a batch or watermarks for a subscriber to the writer.
    async fn deliver_item(
        &mut self,
        item: DispatchedItem,
        commands: &WriteCommandSender,
    ) -> Result<(), ReaderStopReason> {
        let DispatchedItem { subscription, content } = item;
        let action = match content {
            DispatchedContent::Batch(delivery, batch) => {
                self.session.deliver_batch(subscription, delivery, batch)
            }
            DispatchedContent::Watermarks(watermarks) => {
                self.session.deliver_watermarks(subscription, &watermarks);
                return self.flush(commands).await;
            }
        };

        match action {
            DeliveryAction::Message { frame, needs_encoded_frame, auto_ack, omitted_samples } => {
                self.backend.intake.metrics().record_omitted(omitted_samples);
                let bytes = frame.len();
                let auto_ack = auto_ack.map(SubscriberDelivery::release_prefetch_permit);
                let command = WriteCommand::Message { frame, needs_encoded_frame, auto_ack };
                self.enqueue_command(command, bytes, commands).await
            }
            DeliveryAction::Corrupt(delivery, reason) => {
                tracing::debug!(peer = %self.sender.peer, "setting aside a corrupt batch instead of sending it");
                delivery
                    .release_prefetch_permit()
                    .set_aside(&reason)
                    .map_err(|_| ReaderStopReason::WriterStopped)
            }
            DeliveryAction::SubscriptionClosed => Ok(()),
        }
    }

    /// Confirms the leases that a subscriber has acknowledged. They are committed immediately if a receipt was
    /// requested, and with the next commit otherwise.
    async fn confirm_deliveries(
        &mut self,
        deliveries: Vec<SubscriberDelivery>,
        receipts: ReceiptFrames,
        commands: &WriteCommandSender,
    ) -> Result<(), ReaderStopReason> {
        let deliveries = deliveries
            .into_iter()
            .map(SubscriberDelivery::release_prefetch_permit);
        if receipts.frames.is_empty() {
            for delivery in deliveries {
                delivery.confirm().map_err(|_| ReaderStopReason::WriterStopped)?;
            }
            return Ok(());
        }

        let commit = self.backend.intake.commit_acks(deliveries.collect()).await;
        self.enqueue_receipts(commit, receipts, commands).await
    }

    /// Hands the buffered lines to the intake, and the replies to the writer.
    async fn flush(&mut self, commands: &WriteCommandSender) -> Result<(), ReaderStopReason> {
        let replies = std::mem::take(&mut self.session.replies);
        if !replies.is_empty() {
            let bytes = replies.len();
            self.enqueue_command(WriteCommand::Immediate(replies), bytes, commands)
                .await?;
        }
        if let Some(mesh) = self.session.other_mesh.take() {
            self.backend
                .settings
                .other_meshes
                .on_batch_received(&mesh, &self.sender.peer);
        }

        let BufferedLines { lines_by_queue, receipts } = &mut self.session.buffered_lines;
        let line_count = lines_by_queue.iter().map(ValidatedLines::line_count).sum();
        // Receipts for empty frames must still follow the receipts for earlier frames.
        if lines_by_queue.iter().all(ValidatedLines::is_empty) && receipts.frames.is_empty() {
            return Ok(());
        }

        let mut commit = PendingCommit::default();
        for (destination, lines) in self.backend.settings.destinations.iter().zip(lines_by_queue) {
            if lines.is_empty() {
                continue;
            }
            commit.merge(
                self.backend
                    .intake
                    .accept_without_backpressure(&self.sender, destination, lines)
                    .await,
            );
            lines.shrink_to(MAX_LINE_BUFFER_CAPACITY);
        }

        let receipts = std::mem::take(receipts);
        self.enqueue_receipts(commit, receipts, commands).await?;
        self.apply_rate_limit(line_count).await;
        Ok(())
    }

    /// Pauses reading if the client has exceeded its rate limit. Peer nodes are exempt, because their in-flight batches
    /// are already limited.
    async fn apply_rate_limit(&mut self, line_count: u64) {
        if self.session.is_peer() {
            return;
        }
        let Some(permit) = &mut self.client.permit else { return };

        let started_at = Instant::now();
        let Some(resume_at) = permit.charge_rate_limit(line_count, started_at) else {
            return;
        };

        // A drain or a shutdown ends the pause early.
        let drain_start = wait_for_drain(self.backend_updates.clone());
        Box::pin(
            self.context
                .stop
                .run_until_cancelled(timeout_at(resume_at, drain_start)),
        )
        .await;
        self.session.on_throttled(started_at.elapsed());
    }

    /// Queues `receipts`, to be written once `commit` is on disk.
    async fn enqueue_receipts(
        &self,
        commit: PendingCommit,
        mut receipts: ReceiptFrames,
        commands: &WriteCommandSender,
    ) -> Result<(), ReaderStopReason> {
        receipts.add_rejected_lines(self.session.version(), commit.over_series_limit);
        let bytes = receipts.frames.len();
        self.enqueue_command(WriteCommand::AfterCommit(commit, receipts), bytes, commands)
            .await
    }

    /// Passes a command to the writing side. Waits while too many bytes are outstanding.
    async fn enqueue_command(
        &self,
        command: WriteCommand,
        bytes: usize,
        commands: &WriteCommandSender,
    ) -> Result<(), ReaderStopReason> {
        // Cap the charge at the limit, or an oversized command would wait forever.
        let charged_bytes =
            (bytes + size_of::<QueuedCommand>()).min(self.context.limits.max_outstanding_bytes);
        let permits = u32::try_from(charged_bytes).unwrap_or(u32::MAX);
        let mut queued_command = Box::new(QueuedCommand { command, permit: None });

        // Fast path: the writing side has capacity, so there is nothing to wait for.
        if let Ok(permit) = Arc::clone(&self.outstanding_bytes).try_acquire_many_owned(permits) {
            queued_command.permit = Some(permit);
            match commands.try_send(queued_command) {
                Ok(()) => return Ok(()),
                Err(TrySendError::Closed(_)) => return Err(ReaderStopReason::WriterStopped),
                Err(TrySendError::Full(unsent_command)) => queued_command = unsent_command,
            }
        }

        Box::pin(self.wait_and_enqueue(queued_command, permits, commands)).await
    }

    /// Waits for `permits` and a channel slot, then passes the command to the writing side.
    async fn wait_and_enqueue(
        &self,
        mut queued_command: Box<QueuedCommand>,
        permits: u32,
        commands: &WriteCommandSender,
    ) -> Result<(), ReaderStopReason> {
        let send_command = async {
            if queued_command.permit.is_none() {
                // The semaphore is never closed.
                queued_command.permit = Arc::clone(&self.outstanding_bytes)
                    .acquire_many_owned(permits)
                    .await
                    .ok();
            }
            commands.send(queued_command).await
        };

        // This session may delay a drain by at most the shutdown grace period.
        let grace_period = self.context.limits.shutdown_grace_period;
        let drain_start = wait_for_drain(self.backend_updates.clone());
        let drain_timeout = async {
            drain_start.await;
            sleep(grace_period).await;
        };

        tokio::select! {
            result = send_command => result.map_err(|_| ReaderStopReason::WriterStopped),
            () = drain_timeout, if !self.backend.settings.is_draining => Err(ReaderStopReason::WriterStopped),
        }
    }
}

/// Waits until the agent is being drained.
async fn wait_for_drain(mut backend_updates: watch::Receiver<Arc<StompBackend>>) {
    if backend_updates
        .wait_for(|backend| backend.settings.is_draining)
        .await
        .is_err()
    {
        pending().await
    }
}
