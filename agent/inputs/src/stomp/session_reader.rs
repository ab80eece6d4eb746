//! Reads from the client, parses the frames, and hands the lines to the intake. Each stage waits for the next, so a
//! producer that outpaces the disk sees TCP backpressure instead of filling memory. The reader also enforces the
//! session timeouts.

mod backpressure;
mod events;
mod late_sends;
mod login;
mod storing;
mod subscriber;

use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use access::clients::budget::ResourceBudget;
use access::clients::network::quota_network;
use access::clients::yield_budget::TaskYieldBudget;
use access::clients::{ClientLimiter, ConnectionPermit};
use access::users::AuthenticatedUser;
use forwarder::Clock;
use line::{InputKind, LineSenderIdentity};
use spool::SessionCommitChain;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use self::events::{SessionReadError, SessionReaderEvent};
use super::decode::{ClientFrameDecodeOutcome, ClientFrameDecoder};
use super::dispatcher::{SessionDispatcherHandle, SessionDispatcherTask};
use super::error::StompSessionRejection;
use super::read_buffer::SessionReadBuffer;
use super::read_timeouts::ReadTimeouts;
use super::reader::ConnectionReadHalf;
use super::session::{FrameHandlingContext, StompServerSession, StompSessionAction};
use super::session_writer::{QueuedSessionWrite, SessionWriteCommand};
use super::{ReloadableStompState, StompSessionLimits};

/// Buffered lines are flushed to the intake at this size, even if more frames are ready.
const FLUSH_THRESHOLD_BYTES: usize = 64 * 1024;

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
}
