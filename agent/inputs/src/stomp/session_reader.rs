//! Reads from the client, parses the frames, and hands the lines to the intake. Each stage waits for the next, so a
//! producer that outpaces the disk sees TCP backpressure instead of filling memory. The reader also enforces the
//! session timeouts.

mod events;
mod late_sends;

use std::future::pending;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use access::clients::budget::{ResourceBudget, ResourceBudgetShare};
use access::clients::network::quota_network;
use access::clients::yield_budget::TaskYieldBudget;
use access::clients::{ClientLimiter, ConnectionPermit};
use access::users::{AuthenticatedUser, PresentedCredentials, TrustedPeer};
use delivery::WatermarkMessage;
use forwarder::{Clock, wire};
use line::{InputKind, LineSenderIdentity, ValidatedLines};
use pipeline::ingest::CommitWaiter;
use spool::{SessionCommitChain, SubscriberDelivery};
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;

use self::events::{SessionReadError, SessionReaderEvent};
use super::decode::{ClientFrameDecodeOutcome, ClientFrameDecoder, SharedFrameCodec};
use super::dispatcher::{
    BatchOrWatermarks, SessionDispatcherHandle, SessionDispatcherTask, SubscriptionItem,
};
use super::error::StompSessionRejection;
use super::negotiate::NegotiatedHeartbeats;
use super::read_buffer::SessionReadBuffer;
use super::read_timeouts::ReadTimeouts;
use super::reader::ConnectionReadHalf;
use super::session::{
    FrameHandlingContext, PendingLinesAndReceipts, ReceiptFrames, StompServerSession, StompSessionAction,
    SubscriberDeliveryAction, TransactionToCommit,
};
use super::session_writer::{QueuedSessionWrite, SessionWriteCommand};
use super::{ReloadableStompState, StompSessionLimits};

/// Buffered lines are flushed to the intake at this size, even if more frames are ready.
const FLUSH_THRESHOLD_BYTES: usize = 64 * 1024;
/// The capacity that a queue's line buffer may retain after a flush.
const MAX_LINE_BUFFER_CAPACITY: usize = 2 * FLUSH_THRESHOLD_BYTES;

/// The channel through which the reading side sends commands to the writing side.
type SessionWriteCommandSender = mpsc::Sender<Box<QueuedSessionWrite>>;

/// The reason the reader stopped.
#[derive(Debug)]
pub(super) enum SessionReaderStopReason {
    /// The client sent DISCONNECT.
    Disconnected,
    /// The client closed its side, in the middle of a frame or between two.
    ClientClosed { mid_frame: bool },
    /// The connection broke.
    ConnectionLost(io::Error),
    /// The client gets this ERROR.
    Rejected(StompSessionRejection),
    /// The writer stopped first, and its result contains the reason.
    WriterStopped,
}

/// The state that all sessions of a server share.
pub(super) struct StompServerContext {
    pub(super) limits: StompSessionLimits,
    pub(super) memory_budget: ResourceBudget,
    /// Counts the sessions that have a subscription.
    pub(super) subscriber_slots: ResourceBudget,
    pub(super) backend: watch::Receiver<Arc<ReloadableStompState>>,
    pub(super) clients: ClientLimiter,
    pub(super) clock: Clock,
    pub(super) stop: CancellationToken,
}

/// The client's identity at the transport level.
#[derive(Debug)]
pub(super) struct ClientTransportIdentity {
    pub(super) address: IpAddr,
    /// The names in the verified client certificate.
    pub(super) certificate_names: Vec<String>,
    /// `None` in tests only.
    pub(super) permit: Option<Box<ConnectionPermit>>,
}

/// The reading side of a session.
pub(super) struct StompSessionReader<R> {
    reader: R,
    context: Arc<StompServerContext>,
    /// Retained until the frames already read have been processed.
    backend: Arc<ReloadableStompState>,
    backend_updates: watch::Receiver<Arc<ReloadableStompState>>,
    sender: LineSenderIdentity,
    client: ClientTransportIdentity,
    /// `None` until the client has logged in.
    authenticated_user: Option<AuthenticatedUser>,
    session: StompServerSession,
    /// Keeps a node's batches in order. `None` for other sessions, which may be numerous.
    commit_chain: Option<SessionCommitChain>,
    /// Dispatches batches to the subscriptions. Starts with the first subscription.
    dispatcher: SessionDispatcherHandle,
    decoder: ClientFrameDecoder,
    buffer: SessionReadBuffer,
    timeouts: ReadTimeouts,
    yield_budget: TaskYieldBudget,
    /// Whether the next wait prioritizes incoming data over outgoing batches.
    prefers_reading: bool,
    /// The deadline for a complete CONNECT frame.
    connect_deadline: Instant,
    /// Limits the total size of the commands queued for the writer.
    outstanding_bytes: Arc<Semaphore>,
    /// The deadline for the final reads during shutdown.
    stop_deadline: Option<Instant>,
    /// The queue of the first unprocessed SEND, if that SEND is waiting for free space.
    queue_awaiting_capacity: Option<usize>,
    /// Whether the final ERROR has been sent, so that no receipt can follow.
    is_closed: bool,
}

impl<R: ConnectionReadHalf> StompSessionReader<R> {
    /// Creates the reader for session `number`. On the first subscription, the dispatcher task is sent to
    /// `task_sender`, to be run alongside the session.
    pub(super) fn new(
        reader: R,
        context: Arc<StompServerContext>,
        client: ClientTransportIdentity,
        number: u64,
        task_sender: oneshot::Sender<SessionDispatcherTask>,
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
            sender: LineSenderIdentity {
                input: InputKind::Stomp,
                peer: client.address.to_string().into(),
            },
            session: StompServerSession::new(
                Arc::clone(&backend.settings),
                number,
                new_memory_share(),
                subscriber_slot,
            ),
            commit_chain: None,
            dispatcher: SessionDispatcherHandle::new(task_sender),
            decoder: ClientFrameDecoder::new(&limits),
            buffer: SessionReadBuffer::new(max_frame_bytes, new_memory_share()),
            timeouts: ReadTimeouts::new(limits.frame_timeout),
            yield_budget: TaskYieldBudget::default(),
            prefers_reading: false,
            connect_deadline: Instant::now() + limits.connect_timeout,
            outstanding_bytes: Arc::new(Semaphore::new(limits.max_outstanding_bytes)),
            stop_deadline: None,
            queue_awaiting_capacity: None,
            is_closed: false,
            authenticated_user: None,
            client,
            backend,
            backend_updates,
            context,
        }
    }

    /// Reads until the session ends. The writing side ends once `commands` is dropped.
    pub(super) async fn run(&mut self, commands: SessionWriteCommandSender) -> SessionReaderStopReason {
        loop {
            let result = match self.wait_for_event().await {
                // Boxed to keep idle sessions small, since there may be thousands.
                Ok(SessionReaderEvent::DataAvailable) => Box::pin(self.process_frames(&commands)).await,
                Ok(SessionReaderEvent::Dispatched(item)) => {
                    Box::pin(self.deliver_to_subscriber(*item, &commands)).await
                }
                Ok(SessionReaderEvent::Reloaded) => Box::pin(self.on_reload(&commands)).await,
                Ok(SessionReaderEvent::Idle) => {
                    self.buffer.release_memory();
                    self.session.buffered_lines.free_empty_buffers();
                    Ok(())
                }
                Err(SessionReadError::Ended(reason)) => Err(reason),
                Err(SessionReadError::Rejected(error)) => {
                    self.execute_action(self.session.error_close_action(error, None), &commands)
                        .await
                }
            };

            if let Err(reason) = result {
                return reason;
            }
        }
    }

    /// Switches to the new topology after a reload. Disconnects a client that is no longer allowed to log in.
    async fn on_reload(
        &mut self,
        commands: &SessionWriteCommandSender,
    ) -> Result<(), SessionReaderStopReason> {
        match self.reload_and_reauthenticate().await {
            Ok(()) => self.process_frames(commands).await,
            Err(error) => {
                self.execute_action(self.session.error_close_action(error, None), commands)
                    .await
            }
        }
    }

    /// Switches the session to the current backend. A session that is about to close keeps the old backend, so that it
    /// still accepts the lines already received.
    async fn reload_and_reauthenticate(&mut self) -> Result<(), StompSessionRejection> {
        if self.must_close_for_stop_or_drain() {
            return Ok(());
        }

        let new_backend = Arc::clone(&self.backend_updates.borrow_and_update());
        // A subscription refers to its queue by index, and cannot outlive that queue's leases.
        if self.dispatcher.has_ever_subscribed() && new_backend.subscribers != self.backend.subscribers {
            return Err(StompSessionRejection::Reloaded);
        }
        self.backend = new_backend;

        if let Some(old_user) = &self.authenticated_user {
            let user = self
                .backend
                .users
                .reauthenticate(old_user, &self.client.certificate_names)
                .await?;
            self.authenticated_user = Some(user);
        }

        // The queue of a waiting frame may have a different index now.
        self.queue_awaiting_capacity = None;
        let permissions = self.authenticated_user.as_ref().map(|user| user.permissions.clone());
        self.session
            .on_reload(Arc::clone(&self.backend.settings), permissions)
    }

    /// Whether the client is another node.
    pub(super) fn is_peer(&self) -> bool {
        self.session.is_peer()
    }

    /// Drops everything but the reader and the permit that counts the connection.
    pub(super) fn into_reader_and_permit(self) -> (R, Option<Box<ConnectionPermit>>) {
        (self.reader, self.client.permit)
    }

    /// Processes the frames in the data that was read.
    async fn process_frames(
        &mut self,
        commands: &SessionWriteCommandSender,
    ) -> Result<(), SessionReaderStopReason> {
        let now_seconds = self.context.clock.now_seconds();
        let may_reject_later = self.backend.intake.restricts_names();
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
            let context = FrameHandlingContext { now, now_seconds, full_queues: &full_queues };

            let input = &self.buffer.unparsed_bytes()[consumed_bytes..];
            let version = self.session.version();
            let action = match self.decoder.decode(version, input) {
                // This client notices that it gets no receipt, and sends the frame again.
                Ok(ClientFrameDecodeOutcome::Frame(frame, _))
                    if self.is_closed && frame.header("receipt").is_some() =>
                {
                    self.session.error_close_action(StompSessionRejection::Stopping, None)
                }
                Ok(ClientFrameDecodeOutcome::Frame(frame, length)) => {
                    self.queue_awaiting_capacity = self.session.queue_awaiting_capacity(&frame, &full_queues);
                    if self.queue_awaiting_capacity.is_some() {
                        // Leave the frame in the buffer until its queue has free space.
                        self.decoder.put_back_frame();
                        self.buffer.consume(consumed_bytes);
                        return self.flush_lines_and_replies(commands).await;
                    }

                    consumed_bytes += length;
                    self.timeouts.reset_frame_timeout();
                    // The read counted only the encoded size of a dictionary-encoded frame.
                    let restored_bytes = frame.body.len().saturating_sub(length);
                    let action = self.session.on_frame(&frame, context);
                    self.yield_budget.consume_and_maybe_yield(restored_bytes).await;
                    action
                }
                Ok(ClientFrameDecodeOutcome::Incomplete(length)) => {
                    // The head of a SEND is enough to apply backpressure, before its body is read.
                    let head = self.decoder.partial_head(version, input);
                    self.queue_awaiting_capacity =
                        head.and_then(|head| self.session.queue_awaiting_capacity(&head, &full_queues));
                    self.buffer.consume(consumed_bytes + length);
                    return self.flush_lines_and_replies(commands).await;
                }
                Err(error) => {
                    let head = self.decoder.partial_head(version, input);
                    let receipt_id = head.and_then(|head| head.header("receipt").map(|id| id.into_owned()));
                    self.session.error_close_action(error.into(), receipt_id.as_deref())
                }
            };

            if let Err(reason) = self.execute_action(action, commands).await {
                self.buffer.consume(consumed_bytes);
                return Err(reason);
            }
            // The intake rejects these lines, and a RECEIPT must count only the lines of its own frame.
            if may_reject_later {
                self.flush_lines_and_replies(commands).await?;
            }
        }
    }

    /// Executes the action for a frame. The common case, which only buffers lines, does not allocate.
    async fn execute_action(
        &mut self,
        action: StompSessionAction,
        commands: &SessionWriteCommandSender,
    ) -> Result<(), SessionReaderStopReason> {
        match action {
            StompSessionAction::Continue
                if self.session.buffered_lines.valid_line_bytes() < FLUSH_THRESHOLD_BYTES =>
            {
                Ok(())
            }
            StompSessionAction::Continue => self.flush_lines_and_replies(commands).await,
            // Boxed to keep idle sessions small, since there may be thousands.
            action => Box::pin(self.execute_uncommon_action(action, commands)).await,
        }
    }

    /// Executes any action. Its future is large, so the caller boxes it.
    async fn execute_uncommon_action(
        &mut self,
        action: StompSessionAction,
        commands: &SessionWriteCommandSender,
    ) -> Result<(), SessionReaderStopReason> {
        if let Some(permit) = &mut self.client.permit {
            permit.mark_no_longer_silent();
        }

        match action {
            StompSessionAction::Continue => self.flush_lines_and_replies(commands).await,
            StompSessionAction::Authenticate(credentials) => match self.authenticate(credentials).await {
                StompSessionAction::Open(heartbeats) => self.open_session(heartbeats, commands).await,
                StompSessionAction::Close { final_frames, error } => {
                    self.close_session(final_frames, error, commands).await
                }
                _ => Ok(()),
            },
            StompSessionAction::Open(heartbeats) => self.open_session(heartbeats, commands).await,
            StompSessionAction::Commit(transaction, memory_share) => {
                self.commit_transaction(transaction, memory_share, commands).await
            }
            StompSessionAction::StorePeerBatch { queue, peer, decoded, receipts } => {
                self.store_peer_batch(queue, &peer, &decoded, receipts, commands)
                    .await
            }
            StompSessionAction::ApplyWatermark(peer, json) => {
                self.apply_watermark(peer.name(), &json);
                Ok(())
            }
            StompSessionAction::Subscribe(subscription) => {
                self.flush_lines_and_replies(commands).await?;
                let watermarks = self.session.open_watermark_feed(&subscription);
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
            StompSessionAction::Unsubscribe(subscription) => {
                self.dispatcher.remove_subscription(subscription);
                Ok(())
            }
            StompSessionAction::Confirm { deliveries, receipts } => {
                self.confirm_deliveries(deliveries, receipts, commands).await
            }
            StompSessionAction::SetAside { deliveries, reason } => {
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
                        .map_err(|_| SessionReaderStopReason::WriterStopped)?;
                }
                Ok(())
            }
            StompSessionAction::Close { final_frames, error } => {
                self.close_session(final_frames, error, commands).await
            }
        }
    }

    /// Commits the lines and acknowledgements of a transaction atomically. `memory_share` accounts for its lines.
    async fn commit_transaction(
        &mut self,
        transaction: TransactionToCommit,
        memory_share: ResourceBudgetShare,
        commands: &SessionWriteCommandSender,
    ) -> Result<(), SessionReaderStopReason> {
        let TransactionToCommit { mut lines, acked_deliveries } = transaction;

        // The transaction must not overtake earlier SENDs.
        self.flush_lines_and_replies(commands).await?;

        let acks = acked_deliveries
            .into_iter()
            .map(SubscriberDelivery::release_prefetch_permit)
            .collect();
        let line_count = lines
            .lines_by_queue
            .iter()
            .map(ValidatedLines::total_line_count)
            .sum();
        let ReloadableStompState { settings, intake, .. } = &*self.backend;
        let commit = intake
            .accept_transaction(&self.sender, &settings.destinations, &mut lines.lines_by_queue, acks)
            .await;
        self.enqueue_receipts(commit, lines.receipts, commands).await?;

        // Return the memory before the client is throttled.
        drop(lines.lines_by_queue);
        drop(memory_share);
        self.pause_if_over_rate_limit(line_count).await;
        Ok(())
    }

    fn apply_watermark(&self, peer: &str, json: &[u8]) {
        let Some(watermark) = WatermarkMessage::decode(json) else {
            return;
        };

        let settings = &self.backend.settings;
        let now = self.context.clock.read();
        let sender_clock = settings.peer_tracker.clocks().offset_of(peer, now);
        settings
            .delivery
            .watermarks
            .process_watermark(Some(peer), watermark, sender_clock, now.wall);
    }

    /// Hands another node's batch to the intake, and queues its receipt.
    async fn store_peer_batch(
        &mut self,
        queue: usize,
        peer: &TrustedPeer,
        decoded: &wire::DecodedWireBatch,
        receipts: ReceiptFrames,
        commands: &SessionWriteCommandSender,
    ) -> Result<(), SessionReaderStopReason> {
        self.flush_lines_and_replies(commands).await?;

        let ReloadableStompState { settings, intake, .. } = &*self.backend;
        let now = self.context.clock.read();
        settings
            .peer_tracker
            .on_direct_batch(peer.name(), decoded.sender_status.clone(), now);
        if let Some(origin) = &decoded.batch.origin {
            let watermarks = &settings.delivery.watermarks;
            let site_clock = settings.peer_tracker.clocks().offset_of(origin.site(), now);
            watermarks.on_batch_received(origin);
            watermarks.on_batch_processed(origin, decoded.batch.accepted_time_range(), site_clock, now.wall);
        }

        let sender = LineSenderIdentity { input: InputKind::Node, ..self.sender.clone() };
        let chain = self.commit_chain.get_or_insert_default();
        let destination = &settings.destinations[queue];
        let accept_batch =
            intake.accept_peer_batch(chain, &sender, destination, peer, &decoded.batch, &decoded.content);
        // Without the box, each idle session would hold the memory of this future.
        let commit = Box::pin(accept_batch).await;

        self.enqueue_receipts(commit, receipts, commands).await
    }

    /// Checks the client's credentials, and opens or rejects the session.
    async fn authenticate(&mut self, credentials: PresentedCredentials) -> StompSessionAction {
        let attempt = credentials.as_login_attempt(&self.client.certificate_names, self.client.address);
        match self.backend.users.authenticate(attempt).await {
            Ok(user) => {
                let permissions = user.permissions.clone();
                self.authenticated_user = Some(user);
                self.session.on_authenticated(permissions)
            }
            Err(error) => self.session.error_close_action(error.into(), None),
        }
    }

    /// Applies the negotiated options to both sides of the session, and sends CONNECTED.
    async fn open_session(
        &mut self,
        heartbeats: NegotiatedHeartbeats,
        commands: &SessionWriteCommandSender,
    ) -> Result<(), SessionReaderStopReason> {
        let codec = if self.session.has_dictionary_encoding {
            Some(SharedFrameCodec::default())
        } else {
            None
        };
        self.backend
            .intake
            .client_errors()
            .mark_sessions_recovered(self.client.address);
        self.decoder.on_session_open(codec.clone());
        if let Some(interval) = heartbeats.client_interval {
            self.timeouts.expect_heartbeats(interval);
        }

        let command = SessionWriteCommand::Open {
            version: self.session.version(),
            heartbeat_interval: heartbeats.server_interval,
            codec,
        };
        self.enqueue_command(command, 0, commands).await?;
        self.flush_lines_and_replies(commands).await?;

        // Throttling carries over from the client's previous session, but CONNECTED is sent first.
        self.pause_if_over_rate_limit(0).await;
        Ok(())
    }

    /// Flushes the session and queues its last frames. Always returns the reason for which the reader stops.
    async fn close_session(
        &mut self,
        final_frames: Vec<u8>,
        error: Option<StompSessionRejection>,
        commands: &SessionWriteCommandSender,
    ) -> Result<(), SessionReaderStopReason> {
        if matches!(error, Some(StompSessionRejection::LoginDenied(_))) {
            self.context.clients.record_rejected_login();
        }

        self.flush_lines_and_replies(commands).await?;
        let bytes = final_frames.len();
        self.enqueue_command(SessionWriteCommand::Close(final_frames), bytes, commands)
            .await?;

        match error {
            Some(error) => Err(SessionReaderStopReason::Rejected(error)),
            None => Err(SessionReaderStopReason::Disconnected),
        }
    }

    /// Passes a batch or watermarks for a subscriber to the writer.
    async fn deliver_to_subscriber(
        &mut self,
        item: SubscriptionItem,
        commands: &SessionWriteCommandSender,
    ) -> Result<(), SessionReaderStopReason> {
        let SubscriptionItem { subscription, content } = item;
        let action = match content {
            BatchOrWatermarks::Batch(delivery, batch) => {
                self.session.prepare_batch_delivery(subscription, delivery, batch)
            }
            BatchOrWatermarks::Watermarks(watermarks) => {
                self.session.queue_watermark_messages(subscription, &watermarks);
                return self.flush_lines_and_replies(commands).await;
            }
        };

        match action {
            SubscriberDeliveryAction::Message { frame, needs_encoded_frame, auto_ack, omitted_samples } => {
                self.backend.intake.metrics().record_omitted_data(omitted_samples);
                let bytes = frame.len();
                let auto_ack = auto_ack.map(SubscriberDelivery::release_prefetch_permit);
                let command = SessionWriteCommand::Message { frame, needs_encoded_frame, auto_ack };
                self.enqueue_command(command, bytes, commands).await
            }
            SubscriberDeliveryAction::Corrupt(delivery, reason) => {
                tracing::debug!(peer = %self.sender.peer, "setting aside a corrupt batch instead of sending it");
                delivery
                    .release_prefetch_permit()
                    .set_aside(&reason)
                    .map_err(|_| SessionReaderStopReason::WriterStopped)
            }
            SubscriberDeliveryAction::SubscriptionClosed => Ok(()),
        }
    }

    /// Confirms the leases that a subscriber has acknowledged. They are committed immediately if a receipt was
    /// requested, and with the next commit otherwise.
    async fn confirm_deliveries(
        &mut self,
        deliveries: Vec<SubscriberDelivery>,
        receipts: ReceiptFrames,
        commands: &SessionWriteCommandSender,
    ) -> Result<(), SessionReaderStopReason> {
        let deliveries = deliveries
            .into_iter()
            .map(SubscriberDelivery::release_prefetch_permit);
        if receipts.frames.is_empty() {
            for delivery in deliveries {
                delivery
                    .confirm()
                    .map_err(|_| SessionReaderStopReason::WriterStopped)?;
            }
            return Ok(());
        }

        let commit = self.backend.intake.commit_acks(deliveries.collect()).await;
        self.enqueue_receipts(commit, receipts, commands).await
    }

    /// Hands the buffered lines to the intake, and the replies to the writer.
    async fn flush_lines_and_replies(
        &mut self,
        commands: &SessionWriteCommandSender,
    ) -> Result<(), SessionReaderStopReason> {
        let replies = std::mem::take(&mut self.session.replies);
        if !replies.is_empty() {
            let bytes = replies.len();
            self.enqueue_command(SessionWriteCommand::Immediate(replies), bytes, commands)
                .await?;
        }
        if let Some(mesh) = self.session.other_mesh.take() {
            self.backend
                .settings
                .other_meshes
                .on_batch_received(&mesh, &self.sender.peer);
        }

        let PendingLinesAndReceipts { lines_by_queue, receipts } = &mut self.session.buffered_lines;
        let line_count = lines_by_queue.iter().map(ValidatedLines::total_line_count).sum();
        // Receipts for empty frames must still follow the receipts for earlier frames.
        if lines_by_queue.iter().all(ValidatedLines::is_empty) && receipts.frames.is_empty() {
            return Ok(());
        }

        let mut commit = CommitWaiter::default();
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
        self.pause_if_over_rate_limit(line_count).await;
        Ok(())
    }

    /// Pauses reading if the client has exceeded its rate limit. Peer nodes are exempt, because their in-flight batches
    /// are already limited.
    async fn pause_if_over_rate_limit(&mut self, line_count: u64) {
        if self.session.is_peer() {
            return;
        }
        let Some(permit) = &mut self.client.permit else { return };

        let started_at = Instant::now();
        let Some(resume_at) = permit.charge_rate_limit(line_count, started_at) else {
            return;
        };

        // A drain or a shutdown ends the pause early.
        let drain_start = wait_for_drain_start(self.backend_updates.clone());
        Box::pin(
            self.context
                .stop
                .run_until_cancelled(timeout_at(resume_at, drain_start)),
        )
        .await;
        self.session.extend_transaction_deadlines(started_at.elapsed());
    }

    /// Queues `receipts`, to be written once `commit` is on disk.
    async fn enqueue_receipts(
        &self,
        commit: CommitWaiter,
        mut receipts: ReceiptFrames,
        commands: &SessionWriteCommandSender,
    ) -> Result<(), SessionReaderStopReason> {
        receipts.add_rejected_lines(self.session.version(), commit.rejections.total());
        let bytes = receipts.frames.len();
        self.enqueue_command(SessionWriteCommand::AfterCommit(commit, receipts), bytes, commands)
            .await
    }

    /// Passes a command to the writing side. Waits while too many bytes are outstanding.
    async fn enqueue_command(
        &self,
        command: SessionWriteCommand,
        bytes: usize,
        commands: &SessionWriteCommandSender,
    ) -> Result<(), SessionReaderStopReason> {
        // Cap the charge at the limit, or an oversized command would wait forever.
        let charged_bytes =
            (bytes + size_of::<QueuedSessionWrite>()).min(self.context.limits.max_outstanding_bytes);
        let permits = u32::try_from(charged_bytes).unwrap_or(u32::MAX);
        let mut queued_command = Box::new(QueuedSessionWrite { command, permit: None });

        // Fast path: the writing side has capacity, so there is nothing to wait for.
        if let Ok(permit) = Arc::clone(&self.outstanding_bytes).try_acquire_many_owned(permits) {
            queued_command.permit = Some(permit);
            match commands.try_send(queued_command) {
                Ok(()) => return Ok(()),
                Err(TrySendError::Closed(_)) => return Err(SessionReaderStopReason::WriterStopped),
                Err(TrySendError::Full(unsent_command)) => queued_command = unsent_command,
            }
        }

        Box::pin(self.wait_and_enqueue(queued_command, permits, commands)).await
    }

    /// Waits for `permits` and a channel slot, then passes the command to the writing side.
    async fn wait_and_enqueue(
        &self,
        mut queued_command: Box<QueuedSessionWrite>,
        permits: u32,
        commands: &SessionWriteCommandSender,
    ) -> Result<(), SessionReaderStopReason> {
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
        let drain_start = wait_for_drain_start(self.backend_updates.clone());
        let drain_timeout = async {
            drain_start.await;
            sleep(grace_period).await;
        };

        tokio::select! {
            result = send_command => result.map_err(|_| SessionReaderStopReason::WriterStopped),
            () = drain_timeout, if !self.backend.settings.is_draining => Err(SessionReaderStopReason::WriterStopped),
        }
    }
}

/// Waits until the agent is being drained.
async fn wait_for_drain_start(mut backend_updates: watch::Receiver<Arc<ReloadableStompState>>) {
    if backend_updates
        .wait_for(|backend| backend.settings.is_draining)
        .await
        .is_err()
    {
        pending().await
    }
}
