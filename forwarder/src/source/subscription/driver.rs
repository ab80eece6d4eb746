//! Runs the STOMP session of a subscription: sends heartbeats, validates and acknowledges messages, and disconnects.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, try_join_all};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};

use super::batches::DecodedMessage;
use super::credit::PrefetchCreditController;
use super::duplicates::InFlightDuplicateTracker;
use super::prefetch::PrefetchSlots;
use super::processor::{
    AcceptedContent, IncomingMessageAction, IncomingMessageProcessor, ValidatedIncomingMessage,
    split_if_backlog,
};
use super::{
    BoxedMessageInProgressGuard, DeadLetterWriteError, LeasedBatchOutcome, ReceivedMessageId,
    ReceivedMessageInfo, ReceivedWatermark, SharedSubscriptionState, SubscriptionHooks, SubscriptionSettings,
};
use crate::batch::Batch;
use crate::duration::RoundedDuration;
use crate::link_error::ClassifyLinkError as _;
use crate::source::SourceError;
use crate::stomp::{
    AckToken, MessageFrame, ReceiptOrMessageFrame, StompClientConnection, UpstreamSessionError,
};
use crate::wire::{self, BACKLOG_LANE, ForeignMeshLogger, LANE_HEADER};
use flow_control::{INITIAL_MAX_UNACKED_BYTES, SubscriptionAwaitingMessage, SubscriptionMemoryPause};

pub(super) mod flow_control;

/// Senders keep a few seconds of metrics in flight. With more than this, the next hop is fast enough for whole batches.
const MAX_UNACKED_BYTES_FOR_SPLITTING: usize = 1024 * 1024;
/// With more than this, the next hop is behind, and further columnar messages wait compressed. A whole prefetch of decoded
/// ones would overrun the memory limit, and a broker may reorder the messages that are then returned.
const MAX_UNACKED_BYTES_FOR_DECODED_BATCHES: usize = INITIAL_MAX_UNACKED_BYTES / 4;
/// The id of the first SUBSCRIBE. RabbitMQ copies the id into other headers without escaping it,
/// so it has no special characters.
const SUBSCRIPTION_ID: &str = "0";
/// The idle timeout for RabbitMQ 3 sessions. If a classic queue is deleted and a link immediately recreates it,
/// RabbitMQ 3 may stop delivering to its subscribers without an ERROR, and only a new session receives messages.
/// Metrics that arrive once per minute keep the session open.
pub(super) const RABBITMQ_3_IDLE_TIMEOUT: Duration = Duration::from_secs(70);
/// The idle timeout for a session that has carried an agent's backlog. Closing it frees the series dictionary at both
/// ends, whose memory the session for fresh metrics needs.
const BACKLOG_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the session recalculates its credit while messages or ACKs are waiting here.
const CREDIT_UPDATE_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum number of acknowledgements that are written together.
const MAX_ACKS_PER_WRITE: usize = 256;
/// Maximum number of watermarks waiting for earlier messages. Any excess is dropped, because later watermarks supersede
/// it.
const MAX_PENDING_WATERMARKS: usize = 1024;
/// How long closing the session may take. It must be shorter than the `CLOSE_TIMEOUT` in `pump/reconnect.rs`, which
/// only guards against a hung driver.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a subscription's session ended.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SubscriptionExit {
    /// The subscription was dropped, and the upstream has all ACKs.
    #[error("the subscription was closed")]
    Closed,
    /// The session failed.
    #[error(transparent)]
    Stomp(#[from] UpstreamSessionError),
    /// A message stayed unacknowledged for too long and returns to the upstream.
    #[error("a message was not acknowledged within {} and was requeued", RoundedDuration(*.0))]
    AckTimeout(Duration),
    /// The next hop accepted nothing, and another consumer's next hop may be working.
    #[error("the next hop is not accepting batches, so the messages were requeued")]
    Released,
    /// The session reached its idle timeout.
    #[error("the session is idle; resubscribing")]
    Idle,
    /// Invalid lines could not be saved.
    #[error("a message could not be set aside: {0}")]
    DeadLetterWriteFailed(#[from] DeadLetterWriteError),
}

impl SubscriptionExit {
    /// Whether the session was closed only to return its messages.
    pub(super) fn is_requeue(&self) -> bool {
        matches!(self, Self::AckTimeout(_) | Self::Released | Self::Idle)
    }
}

impl From<SubscriptionExit> for SourceError {
    fn from(exit: SubscriptionExit) -> Self {
        if exit.is_requeue() {
            return Self::Closed;
        }

        match &exit {
            SubscriptionExit::Stomp(error @ UpstreamSessionError::ErrorFrame(_)) => {
                Self::Upstream(exit.to_string(), error.classify().kind)
            }
            _ => Self::Failed(exit.to_string()),
        }
    }
}

/// An unacknowledged message.
struct UnackedInboundMessage {
    token: AckToken,
    /// When the message arrived or, once it is done, when its ACK delay began.
    waiting_since: Instant,
    frame_bytes: usize,
    /// The memory that the message uses: initially its batches, later only its invalid lines.
    memory_bytes: usize,
    /// Number of unfinished batches, plus the unfinished messages whose batches it duplicates.
    pending_batches: usize,
    /// The size of its invalid lines, until they are durable.
    dead_letter_bytes: Option<usize>,
    /// Its sequence numbers, until recording starts. Boxed, because the many small producer messages have none.
    record: Option<Box<ReceivedMessageInfo>>,
    _guard: Option<BoxedMessageInProgressGuard>,
}

/// Maintains the session of one subscription. Run it concurrently with the pump that drains the subscription.
pub struct SubscriptionDriver {
    connection: StompClientConnection,
    validator: IncomingMessageProcessor,
    messages: mpsc::Sender<DecodedMessage>,
    outcomes: mpsc::Receiver<(ReceivedMessageId, LeasedBatchOutcome)>,
    settings: SubscriptionSettings,
    shared: Arc<SharedSubscriptionState>,

    /// The combined prefetch of all subscriptions that are receiving messages.
    prefetch_slots: PrefetchSlots,
    pending_subscription: Option<SubscriptionAwaitingMessage>,
    credit: PrefetchCreditController,
    /// The first message to arrive after the last prefetch increase.
    first_after_increase: ReceivedMessageId,
    /// Messages that are done. Their ACKs are delayed, so that the upstream pushes less.
    delayed_acks: VecDeque<UnackedInboundMessage>,
    /// Number of messages left unacknowledged because they have a newer wire version.
    unreadable_messages: usize,

    /// Unacknowledged messages, oldest first.
    unacked: BTreeMap<ReceivedMessageId, UnackedInboundMessage>,
    /// The memory that those messages use, and its limit.
    unacked_bytes: usize,
    max_unacked_bytes: usize,

    /// Pending writes of invalid lines.
    dead_letter_writes:
        FuturesUnordered<BoxFuture<'static, (ReceivedMessageId, Result<(), DeadLetterWriteError>)>>,
    /// The messages whose sequence numbers are being recorded.
    delivery_record_writes: FuturesUnordered<BoxFuture<'static, ReceivedMessageId>>,
    /// The outcomes that duplicates inherit from their finished originals.
    duplicate_outcomes: Vec<(ReceivedMessageId, LeasedBatchOutcome)>,
    /// Watermarks that are waiting for earlier messages.
    watermarks: VecDeque<(ReceivedMessageId, Box<dyn ReceivedWatermark>)>,

    next_message: u64,
    /// When the last message arrived.
    last_arrival_at: Instant,
    read_pause: Option<SubscriptionMemoryPause>,
}

impl SubscriptionDriver {
    pub(super) fn subscribe(
        connection: StompClientConnection,
        settings: SubscriptionSettings,
        hooks: SubscriptionHooks,
        messages: mpsc::Sender<DecodedMessage>,
        outcomes: mpsc::Receiver<(ReceivedMessageId, LeasedBatchOutcome)>,
        shared: Arc<SharedSubscriptionState>,
    ) -> Self {
        let prefetch = settings.prefetch.max(1);
        let now = Instant::now();
        let prefetch_slots = PrefetchSlots::new(connection.connected_frame().is_artemis());
        let checker = IncomingMessageProcessor {
            hooks,
            is_upstream_node: connection.connected_frame().is_packetboat_node(),
            mesh: settings.mesh.clone(),
            foreign_mesh_logger: ForeignMeshLogger::default(),
            source_description: format!("{} at {}", settings.queue, connection.peer()),
            clock: settings.clock.clone(),
            deduplicator: InFlightDuplicateTracker::default(),
            has_warned_of_newer_version: false,
        };

        let mut driver = Self {
            connection,
            validator: checker,
            messages,
            outcomes,
            settings,
            shared,
            prefetch_slots,
            pending_subscription: None,
            credit: PrefetchCreditController::new(prefetch.into(), now),
            // The prefetch may grow only after the first message is done.
            first_after_increase: ReceivedMessageId(1),
            delayed_acks: VecDeque::new(),
            unreadable_messages: 0,
            unacked: BTreeMap::new(),
            unacked_bytes: 0,
            max_unacked_bytes: INITIAL_MAX_UNACKED_BYTES,
            dead_letter_writes: FuturesUnordered::new(),
            delivery_record_writes: FuturesUnordered::new(),
            duplicate_outcomes: Vec::new(),
            watermarks: VecDeque::new(),
            next_message: 0,
            last_arrival_at: now,
            read_pause: None,
        };

        let window = driver.send_subscribe(SUBSCRIPTION_ID, prefetch);
        driver.prefetch_slots.add_window(window);
        driver
    }

    /// Runs until the subscription is dropped or the session is lost. Unacknowledged messages return to the upstream.
    /// If the next hop takes too long, they are returned immediately, but this still waits for the subscription to be
    /// dropped.
    pub async fn run(mut self) -> SubscriptionExit {
        let exit = self.run_event_loop().await;

        // The reason is set before the channels close, so that tasks that wait on them find it.
        self.shared.driver_exit.get_or_init(|| exit.clone());
        self.drain_outcomes().await;

        if exit == SubscriptionExit::Closed {
            return self.disconnect().await;
        }
        if exit.is_requeue() {
            let closing = self.shared.closing.clone();
            // The pending ACKs are still valid. It does not matter whether this close succeeds.
            self.disconnect().await;
            closing.cancelled().await;
        }
        exit
    }

    /// Handles the remaining outcomes. The subscription takes over the messages that the sink may still write.
    async fn drain_outcomes(&mut self) {
        self.outcomes.close();
        self.apply_duplicate_outcomes();
        while let Ok((key, outcome)) = self.outcomes.try_recv() {
            self.apply_outcome(key, outcome);
            self.apply_duplicate_outcomes();
        }

        self.shared
            .unfinished_messages
            .get_or_init(|| self.unfinished_message_infos());

        while let Some(key) = self.delivery_record_writes.next().await {
            self.record_and_queue_ack_if_done(key);
        }
    }

    /// Returns the record to store for each unfinished message if the sink still writes it.
    fn unfinished_message_infos(&self) -> HashMap<ReceivedMessageId, ReceivedMessageInfo> {
        let mut records = HashMap::new();
        for (&key, message) in &self.unacked {
            // A message whose invalid lines were not saved must be read again.
            if message.dead_letter_bytes.is_some() {
                continue;
            }
            let Some(record) = message.record.as_deref() else {
                continue;
            };

            // Recording the send sequence number would mark the whole message as delivered, including duplicate parts
            // that another message may not have written yet. Record only its own parts, and leave the number to the
            // redelivery.
            let parts = self.validator.deduplicator.batches_owned_by(key, &record.parts);
            records.insert(key, ReceivedMessageInfo { parts, send_seq: None, ..record.clone() });
        }
        records
    }

    /// Handles frames, outcomes and timers until the session must end.
    async fn run_event_loop(&mut self) -> SubscriptionExit {
        let is_for_backlog = self
            .settings
            .subscribe_headers
            .iter()
            .any(|(name, lane)| name == LANE_HEADER && lane == BACKLOG_LANE);
        let is_rabbitmq_3 = matches!(self.connection.connected_frame().rabbitmq_version(), Some((3, _)));

        loop {
            self.apply_duplicate_outcomes();
            // Check before releasing ACKs, because the prefetch may grow only in the iteration after them.
            let may_change_credit = self.buffered_messages() > 0 || !self.delayed_acks.is_empty();
            self.release_acks_and_grow_prefetch();
            self.update_blocked_flag();
            self.check_for_memory_overrun();
            self.apply_ready_watermarks();

            let oldest = self.unacked.values().next();
            let ack_deadline = oldest.map(|message| message.waiting_since + self.settings.unacked_timeout);
            let is_idle = self.unacked.is_empty() && self.delayed_acks.is_empty();
            let has_carried_backlog = is_for_backlog && self.next_message > 0;
            let has_memory = !self.is_at_memory_limit();
            // No event announces that the pump has leased a message, or that an ACK delay or a read pause is too long.
            let needs_polling = may_change_credit || !has_memory;
            let mut outcomes = Vec::new();

            tokio::select! {
                biased;
                () = self.shared.closing.cancelled() => return SubscriptionExit::Closed,
                () = self.shared.release.cancelled() => return SubscriptionExit::Released,

                1.. = self.outcomes.recv_many(&mut outcomes, MAX_ACKS_PER_WRITE) => {
                    for (key, outcome) in outcomes {
                        self.apply_outcome(key, outcome);
                    }
                }
                Some(key) = self.delivery_record_writes.next() => self.record_and_queue_ack_if_done(key),
                Some((key, result)) = self.dead_letter_writes.next() => match result {
                    Ok(()) => self.on_dead_letters_saved(key),
                    Err(error) => return error.into(),
                },

                () = sleep_until(ack_deadline.unwrap_or_else(Instant::now)), if ack_deadline.is_some() => {
                    return SubscriptionExit::AckTimeout(self.settings.unacked_timeout);
                }
                frame = next_frame(&mut self.connection, &self.messages, has_memory) => match frame {
                    Ok(ReceiptOrMessageFrame::Message(message)) => self.on_message(&message),
                    Ok(ReceiptOrMessageFrame::Receipt(_)) => self.shared.accepted.cancel(),
                    Err(error) => return error.into(),
                },

                () = sleep(CREDIT_UPDATE_INTERVAL), if needs_polling => {}
                () = sleep(RABBITMQ_3_IDLE_TIMEOUT), if is_idle && is_rabbitmq_3 => return SubscriptionExit::Idle,
                () = sleep(BACKLOG_IDLE_TIMEOUT), if is_idle && has_carried_backlog => return SubscriptionExit::Idle,
            }
        }
    }

    /// Checks a message, and passes its batches to the subscription.
    fn on_message(&mut self, message: &MessageFrame) {
        if self.next_message == 0 {
            self.shared.accepted.cancel();
        }

        // An added subscription counts towards the prefetch from its first message.
        if let Some(subscription) = self
            .pending_subscription
            .take_if(|pending| pending.id == message.subscription)
        {
            self.prefetch_slots.add_window(subscription.window);
        }
        self.prefetch_slots.on_message(message.frame_bytes);

        let key = ReceivedMessageId(self.next_message);
        self.next_message += 1;
        self.last_arrival_at = Instant::now();

        let ValidatedIncomingMessage { action, record, pending_originals, guard, ack_requester } =
            self.validator.process(key, message);
        let origin = record.as_ref().map(|record| record.origin.clone());
        let mut unacked = UnackedInboundMessage {
            token: message.ack.clone(),
            waiting_since: self.last_arrival_at,
            frame_bytes: message.frame_bytes,
            memory_bytes: 0,
            pending_batches: 1,
            dead_letter_bytes: None,
            record: record.map(Box::new),
            _guard: guard,
        };

        let batches = match action {
            IncomingMessageAction::Accept(AcceptedContent { mut batches, dead_letters }) => {
                if self.settings.splits_backlog && self.unacked_bytes < MAX_UNACKED_BYTES_FOR_SPLITTING {
                    batches = batches.into_iter().flat_map(split_if_backlog).collect();
                }

                let is_behind = self.unacked_bytes > MAX_UNACKED_BYTES_FOR_DECODED_BATCHES;
                if is_behind && wire::is_columnar(|name| message.headers.get(name)) {
                    for batch in &mut batches {
                        batch.keep_only_compressed();
                    }
                }

                unacked.pending_batches = batches.len() + pending_originals;
                if !dead_letters.is_empty() {
                    unacked.dead_letter_bytes = Some(dead_letters.iter().map(|lines| lines.bytes).sum());
                    let writes = try_join_all(dead_letters.into_iter().map(|lines| lines.write));
                    self.dead_letter_writes
                        .push(writes.map(move |result| (key, result.map(drop))).boxed());
                }

                // Decoding can make a message much larger than its body.
                let decoded_bytes = batches.iter().map(Batch::memory_bytes).sum();
                self.unacked.insert(key, unacked);
                self.set_message_memory(key, message.body.len().max(decoded_bytes));
                self.record_and_queue_ack_if_done(key);
                batches
            }
            IncomingMessageAction::ApplyWatermark(watermark) => {
                if let Some(watermark) = watermark
                    && self.watermarks.len() < MAX_PENDING_WATERMARKS
                {
                    self.watermarks.push_back((key, watermark));
                }
                self.delayed_acks.push_back(unacked);
                Vec::new()
            }
            IncomingMessageAction::AwaitUpgrade => {
                self.unacked.insert(key, unacked);
                self.add_prefetch_for_unreadable();
                Vec::new()
            }
            IncomingMessageAction::Reject(reason) => {
                self.send_nack(&unacked, &reason);
                Vec::new()
            }
        };

        self.update_blocked_flag();
        // `next_frame` waited for channel capacity, so this fails only if the subscription was dropped.
        drop(
            self.messages
                .try_send(DecodedMessage { id: key, origin, ack_requester, batches }),
        );
    }

    /// Applies the watermarks whose preceding messages are all done.
    fn apply_ready_watermarks(&mut self) {
        let ready_count = match self.unacked.first_key_value() {
            Some((oldest_key, _)) => self.watermarks.partition_point(|(key, _)| key < oldest_key),
            None => self.watermarks.len(),
        };

        for (_, watermark) in self.watermarks.drain(..ready_count) {
            watermark.apply();
        }
    }

    fn on_dead_letters_saved(&mut self, key: ReceivedMessageId) {
        if let Some(message) = self.unacked.get_mut(&key) {
            message.dead_letter_bytes = None;
        }
        self.record_and_queue_ack_if_done(key);
    }

    fn apply_duplicate_outcomes(&mut self) {
        while let Some((key, outcome)) = self.duplicate_outcomes.pop() {
            self.apply_outcome(key, outcome);
        }
    }

    /// Applies the outcome of one batch to its message.
    fn apply_outcome(&mut self, key: ReceivedMessageId, outcome: LeasedBatchOutcome) {
        match outcome {
            LeasedBatchOutcome::Accepted => {
                if let Some(message) = self.unacked.get_mut(&key) {
                    message.pending_batches = message.pending_batches.saturating_sub(1);
                }
                self.record_and_queue_ack_if_done(key);
            }
            LeasedBatchOutcome::Rejected(reason) => {
                let Some(message) = self.remove_unacked(key) else {
                    return;
                };
                self.send_nack(&message, &reason);

                let parts = message.record.map(|record| record.parts).unwrap_or_default();
                for duplicate in self.validator.deduplicator.finish_and_take_duplicates(key, &parts) {
                    self.duplicate_outcomes
                        .push((duplicate, LeasedBatchOutcome::Rejected(reason.clone())));
                }
            }
        }
    }

    fn send_nack(&mut self, message: &UnackedInboundMessage, reason: &str) {
        tracing::debug!(queue = self.settings.queue, "rejecting a message, so that its sender sets it aside");
        self.connection.nack(&message.token, reason);
        self.prefetch_slots.on_ack(message.frame_bytes);
    }

    /// Queues the ACK of a message once its batches are done, its invalid lines are durable, and it is recorded. Called
    /// after each of these steps.
    fn record_and_queue_ack_if_done(&mut self, key: ReceivedMessageId) {
        let Some(message) = self.unacked.get_mut(&key) else {
            return;
        };
        if message.pending_batches > 0 {
            return;
        }
        if let Some(bytes) = message.dead_letter_bytes {
            // The body has been freed, so it must no longer count against the memory limit.
            self.set_message_memory(key, bytes);
            return;
        }

        if let Some(record) = message.record.take() {
            for duplicate in self
                .validator
                .deduplicator
                .finish_and_take_duplicates(key, &record.parts)
            {
                self.duplicate_outcomes
                    .push((duplicate, LeasedBatchOutcome::Accepted));
            }
            if let Some(pending_record) = self.validator.hooks.observer.record_delivered_message(*record) {
                self.set_message_memory(key, 0);
                self.delivery_record_writes
                    .push(pending_record.map(move |()| key).boxed());
                return;
            }
        }

        if let Some(message) = self.remove_unacked(key) {
            self.delayed_acks.push_back(UnackedInboundMessage {
                waiting_since: Instant::now(),
                _guard: None,
                ..message
            });
        }
    }

    /// Sets the memory accounted to a message to `bytes`.
    fn set_message_memory(&mut self, key: ReceivedMessageId, bytes: usize) {
        if let Some(message) = self.unacked.get_mut(&key) {
            self.unacked_bytes = self.unacked_bytes - message.memory_bytes + bytes;
            message.memory_bytes = bytes;
        }
    }

    fn remove_unacked(&mut self, key: ReceivedMessageId) -> Option<UnackedInboundMessage> {
        let message = self.unacked.remove(&key)?;
        self.unacked_bytes -= message.memory_bytes;
        Some(message)
    }

    /// Writes the pending ACKs and disconnects. The DISCONNECT receipt proves that the upstream received them all.
    async fn disconnect(mut self) -> SubscriptionExit {
        self.write_acks(usize::MAX);
        // This wakes a subscription that waits for messages.
        drop(self.messages);

        match self.connection.close(CLOSE_TIMEOUT).await {
            Ok(()) => SubscriptionExit::Closed,
            Err(error) => error.into(),
        }
    }
}

/// Waits for the next frame. While memory or channel capacity is exhausted, it only maintains heartbeats. This task is
/// the only sender, so free capacity stays available. Cancel-safe.
async fn next_frame(
    connection: &mut StompClientConnection,
    messages: &mpsc::Sender<DecodedMessage>,
    has_memory: bool,
) -> Result<ReceiptOrMessageFrame, UpstreamSessionError> {
    tokio::select! {
        biased;
        Ok(_) = messages.reserve(), if has_memory => connection.next_frame().await,
        error = connection.run_without_reading() => Err(error),
    }
}
