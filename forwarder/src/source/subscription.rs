//! A STOMP subscription as a source: MESSAGE -> check -> lease -> ACK.
//!
//! A [`StompSubscription`] leases messages as batches, and its [`SubscriptionDriver`] maintains the STOMP
//! session. Run the driver concurrently with the pump. It sends heartbeats while leases are outstanding, so a slow
//! receiver does not cause a disconnect.
//!
//! ```text
//! socket --> driver, which checks each message --batches--> StompSubscription --Lease--> the pump
//!              ^                                                |
//!              +----------------outcome-------------------------+
//! ```
//!
//! Invalid lines are stored locally as dead letters. Their message is acknowledged once they are durable, without
//! blocking other messages. If the upstream is a node, it keeps a rejected batch itself: the driver sends a NACK with
//! the reason, and the node sets the batch aside for a later retry. A batch with a newer wire version gets neither ACK
//! nor NACK, and stays at the upstream until this node is upgraded.
//!
//! A node records a message's sequence numbers before sending the ACK, and skips batches that it has already written
//! (`duplicates`). It can also check each message against its publisher's login (`senders`). A watermark takes effect once all earlier messages are done.
//!
//! A batch whose lease was dropped is leased again, so the session outlives the connections to the next hop. If the
//! next hop accepts nothing for too long, the session closes and all messages return to the upstream. The subscription
//! then probes the next hop with its remaining batches, one at a time. Only when one is accepted does the subscription
//! close and the caller resubscribe. Each message is therefore requeued only once, however long the outage lasts.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::sync::mpsc::{self, error::SendError};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::batch::{Lease, LeaseKey, Receipt};
use crate::clock::Clock;
use crate::pace::CatchUpPacer;
use crate::source::{ReleaseTrigger, SharedSource, Source, SourceError};
use crate::stomp::StompClientConnection;

mod batches;
mod credit;
mod driver;
mod duplicates;
mod hooks;
mod prefetch;
mod processor;
mod senders;

use batches::{DecodedMessage, FirstLease, SubscriptionBatchQueue};
pub use driver::{SubscriptionDriver, SubscriptionExit};
pub use hooks::{
    BodySource, BoxedMessageInProgressGuard, DeadLetterWrite, DeadLetterWriteError, DedupKey,
    DeliveryObserver, LineValidator, ReceivedMessageInfo, ReceivedWatermark, SubscriptionHooks,
    ValidatedBody,
};
pub use senders::{SenderPolicy, SenderViolation, SenderViolationKind};

/// How long a message may stay unacknowledged. RabbitMQ disconnects a consumer that holds a message for 30 minutes, so
/// a subscription returns it within 20.
pub const UNACKED_MESSAGE_TIMEOUT: Duration = Duration::from_secs(19 * 60);

/// The queue and the limits of a subscription.
#[derive(Debug, Clone)]
pub struct SubscriptionSettings {
    /// The destination of SUBSCRIBE.
    pub queue: String,
    /// The mesh name. Batches from another mesh are treated as lines from an ordinary producer.
    pub mesh: Arc<str>,
    /// The initial prefetch: how many unacknowledged messages the upstream may push. At least one.
    pub prefetch: u16,
    /// The maximum prefetch at a broker. The prefetch grows while the next hop keeps up but receipts are delayed. An
    /// agent limits bytes instead, and sizes that limit itself.
    pub max_prefetch: u16,
    /// Whether fresh messages have priority over the backlog. Otherwise messages are leased in queue order.
    pub fresh_first: bool,
    /// Whether backlog batches may be leased in pieces, which lack their sequence numbers. A slow next hop needs seconds for
    /// a whole batch, and fresh messages would have to wait for that.
    pub splits_backlog: bool,
    /// Whether the next hop is probed with an empty line instead of a returned batch. In Graphite, that batch could
    /// overwrite newer values, which a competing consumer has written in the meantime.
    pub probes_with_empty_line: bool,
    /// Extra headers for SUBSCRIBE.
    pub subscribe_headers: Vec<(String, String)>,
    /// The session closes if a message stays unacknowledged for this long, which returns it to the upstream.
    pub unacked_timeout: Duration,
    /// Provides the ingest time for lines from ordinary producers.
    pub clock: Clock,
}

/// Identifies a message to the driver.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
struct ReceivedMessageId(u64);

/// The outcome of one batch of a message.
enum LeasedBatchOutcome {
    /// The batch is done. The driver acknowledges the message after its last batch, once its invalid lines are durable.
    Accepted,
    /// The message can never be accepted, for this reason. Its sender must keep it and set it
    /// aside. Only for messages from nodes.
    Rejected(String),
}

/// State shared between a subscription and its driver.
#[derive(Default)]
struct SharedSubscriptionState {
    /// Set by the subscription: the number of messages that it has fully leased.
    leased_messages: AtomicU64,
    /// Cancelled by the subscription when its messages must return to the upstream.
    release: CancellationToken,
    /// Cancelled by the driver at the first message or receipt.
    accepted: CancellationToken,
    /// Cancelled when the subscription is dropped.
    closing: CancellationToken,
    /// Set by the driver: whether delivery is blocked until some messages are acknowledged.
    is_blocked: AtomicBool,
    overrun: PrefetchOverrun,
    /// Set by the driver: why it stopped.
    driver_exit: OnceLock<SubscriptionExit>,
    /// Set by the driver: the sequence numbers of the messages that were unfinished when it stopped.
    ///
    /// These messages can no longer be acknowledged, so the upstream will redeliver them. The sink may still finish
    /// writing one. The subscription then passes its entry to [`DeliveryObserver::record_delivered_message`], so that
    /// the redelivery is skipped as a duplicate.
    unfinished_messages: OnceLock<HashMap<ReceivedMessageId, ReceivedMessageInfo>>,
}

/// Reports whether a broker pushed more than a subscription can buffer. A prefetch counts messages regardless of size
/// and cannot be lowered, so the subscription closes and the next one must request a smaller prefetch.
#[derive(Debug, Clone, Default)]
pub struct PrefetchOverrun(Arc<OnceLock<u16>>);

impl PrefetchOverrun {
    /// The number of messages of that size that fit, if there was an overrun.
    pub fn safe_prefetch(&self) -> Option<u16> {
        self.0.get().copied()
    }
}

/// The messages of one queue, leased as batches. Dropping it closes the session gracefully.
pub struct StompSubscription {
    messages: mpsc::Receiver<DecodedMessage>,
    outcomes: mpsc::Sender<(ReceivedMessageId, LeasedBatchOutcome)>,
    hooks: SubscriptionHooks,
    /// Whether the upstream is a Packetboat node.
    is_upstream_node: bool,
    batches: SubscriptionBatchQueue,
    probes_with_empty_line: bool,
    /// If set, a receipt confirms only the probe, not a message.
    has_leased_empty_line: bool,

    /// The writes of the copies that the node keeps of leased batches.
    copy_writes: HashMap<LeaseKey, BoxFuture<'static, ()>>,
    /// Pending records for messages that were written after the driver stopped.
    delivery_record_writes: FuturesUnordered<BoxFuture<'static, ()>>,
    shared: Arc<SharedSubscriptionState>,
    _closing: DropGuard,
}

impl StompSubscription {
    /// Subscribes over an established session. No I/O happens until the driver runs.
    pub fn open(
        connection: StompClientConnection,
        settings: SubscriptionSettings,
        hooks: SubscriptionHooks,
    ) -> (Self, SubscriptionDriver) {
        let capacity = usize::from(settings.prefetch.max(settings.max_prefetch).max(1));
        let (message_sender, message_receiver) = mpsc::channel(capacity);
        let (outcome_sender, outcome_receiver) = mpsc::channel(capacity);
        let shared = Arc::<SharedSubscriptionState>::default();

        let subscription = Self {
            messages: message_receiver,
            outcomes: outcome_sender,
            hooks: hooks.clone(),
            is_upstream_node: connection.connected_frame().is_packetboat_node(),
            batches: SubscriptionBatchQueue::new(settings.fresh_first),
            probes_with_empty_line: settings.probes_with_empty_line,
            has_leased_empty_line: false,
            copy_writes: HashMap::new(),
            delivery_record_writes: FuturesUnordered::new(),
            shared: Arc::clone(&shared),
            _closing: shared.closing.clone().drop_guard(),
        };
        let driver = SubscriptionDriver::subscribe(
            connection,
            settings,
            hooks,
            message_sender,
            outcome_receiver,
            shared,
        );
        (subscription, driver)
    }

    /// Lets `pacer` delay the messages that go beyond the normal traffic.
    pub fn set_pacer(&mut self, pacer: CatchUpPacer) {
        self.batches.pacer = pacer;
    }

    /// Returns a handle that reports an overrun, even after the subscription has closed.
    pub fn prefetch_overrun_handle(&self) -> PrefetchOverrun {
        self.shared.overrun.clone()
    }

    /// Returns a token that is cancelled once the upstream has accepted the subscription. On an empty queue, that shows
    /// only if the settings have a `receipt` header.
    pub fn acceptance_token(&self) -> CancellationToken {
        self.shared.accepted.clone()
    }

    /// Why there are no more batches: the driver has stopped or is not running.
    fn exit_error(&self) -> SourceError {
        match self.shared.driver_exit.get() {
            Some(exit) => exit.clone().into(),
            None => SourceError::Failed("the subscription driver is not running".to_owned()),
        }
    }

    /// Whether the driver closed the session gracefully in order to return its messages to the upstream.
    fn has_returned_messages(&self) -> bool {
        self.shared
            .driver_exit
            .get()
            .is_some_and(SubscriptionExit::is_requeue)
    }

    /// The next batch, if one may be leased now. Once the messages have been returned, one batch at a time is enough to
    /// probe the next hop, and only that batch can be duplicated.
    fn try_lease(&mut self) -> Option<Lease> {
        let now = Instant::now();
        if self.has_returned_messages() {
            // A probe is not paced.
            self.batches.pacer = CatchUpPacer::default();
            if self.batches.poll_has_batches_in_flight(now) {
                return None;
            }
        }

        let (mut lease, first_lease) = self.batches.lease(now)?;
        if self.has_returned_messages() && self.probes_with_empty_line {
            lease.replace_with_empty_line();
            self.has_leased_empty_line = true;
        }

        if let Some(FirstLease { ends_message, ack_requester }) = first_lease {
            if ends_message {
                self.shared.leased_messages.fetch_add(1, Ordering::Relaxed);
            }
            if !self.has_leased_empty_line
                && let Some(write) = self
                    .hooks
                    .observer
                    .keep_copy_if_needed(lease.batch(), ack_requester.as_deref())
            {
                self.copy_writes.insert(lease.key(), write);
            }
        }
        Some(lease)
    }

    fn add_message(&mut self, message: DecodedMessage) {
        // A message with nothing to forward counts as fully leased.
        if message.batches.is_empty() {
            self.shared.leased_messages.fetch_add(1, Ordering::Relaxed);
        }
        self.batches.add_message(message);
    }

    /// Removes a leased batch, and reports its outcome to the driver.
    async fn finish_batch(&mut self, key: LeaseKey, outcome: LeasedBatchOutcome) -> Result<(), SourceError> {
        let Some(message) = self.batches.remove_leased(key) else {
            return Err(SourceError::Failed(format!("lease {} is not from this session", key.0)));
        };

        if let Some(write) = self.copy_writes.remove(&key) {
            write.await;
        }

        match self.outcomes.send((message, outcome)).await {
            Ok(()) => Ok(()),
            Err(SendError((_, outcome))) => self.finish_without_driver(message, outcome).await,
        }
    }

    /// Handles the outcome of a batch after the driver has stopped. Its message can no longer be acknowledged, but is
    /// recorded so that its redelivery is skipped.
    async fn finish_without_driver(
        &mut self,
        message: ReceivedMessageId,
        outcome: LeasedBatchOutcome,
    ) -> Result<(), SourceError> {
        let unfinished_messages = self
            .shared
            .unfinished_messages
            .get()
            .ok_or_else(|| self.exit_error())?;
        if matches!(outcome, LeasedBatchOutcome::Accepted)
            && !self.has_leased_empty_line
            && let Some(record) = unfinished_messages.get(&message)
            && !self.batches.has_batches_of(message)
        {
            let pending_record = self.hooks.observer.record_delivered_message(record.clone());
            self.delivery_record_writes.extend(pending_record);
        }

        // Waiting for each record in turn would take one commit per message. While other leases are outstanding, poll
        // the writes only once, to start them. The last receipt waits for all of them, so they share a group commit.
        let finish_records = self.delivery_record_writes.by_ref().count();
        if self.batches.poll_has_batches_in_flight(Instant::now()) {
            finish_records.now_or_never();
        } else {
            finish_records.await;
        }

        if self.has_returned_messages() {
            return Err(self.exit_error());
        }
        // After a lost session, the pump continues to collect the remaining receipts.
        Ok(())
    }
}

impl SharedSource for StompSubscription {
    fn release_trigger(&self) -> ReleaseTrigger {
        let release = self.shared.release.clone();
        Box::new(move || release.cancel())
    }
}

impl Source for StompSubscription {
    async fn lease(&mut self) -> Result<Lease, SourceError> {
        loop {
            let is_overrun = self.shared.overrun.safe_prefetch().is_some();
            if is_overrun && !self.has_partly_leased_message() {
                return Err(SourceError::Closed);
            }

            while let Ok(message) = self.messages.try_recv() {
                self.add_message(message);
            }
            if let Some(lease) = self.try_lease() {
                return Ok(lease);
            }

            let has_returned_messages = self.has_returned_messages();
            if has_returned_messages && !self.batches.poll_has_batches_in_flight(Instant::now()) {
                // No batch is available to probe the next hop.
                return Err(self.exit_error());
            }

            // A probe is waiting for its receipt, not for a time.
            let retry_at = if has_returned_messages {
                None
            } else {
                self.batches.next_retry_at(Instant::now())
            };
            tokio::select! {
                biased;
                () = sleep_until(retry_at.unwrap_or_else(Instant::now)), if retry_at.is_some() => {}
                () = self.batches.wait_for_dropped_lease() => {}
                next_message = self.messages.recv(), if !has_returned_messages => match next_message {
                    Some(message) => self.add_message(message),
                    None if self.has_returned_messages() => {}
                    None => return Err(self.exit_error()),
                }
            }
        }
    }

    async fn confirm(&mut self, lease: Lease, receipt: Receipt) -> Result<(), SourceError> {
        if receipt.key() != lease.key() {
            let lease = lease.key().0;
            let receipt = receipt.key().0;
            return Err(SourceError::Failed(format!(
                "the receipt for lease {receipt} does not match lease {lease}"
            )));
        }

        self.batches.end_failure_streak(lease.key(), Instant::now());
        self.finish_batch(lease.end_without_release(), LeasedBatchOutcome::Accepted)
            .await
    }

    fn set_waiting_since(&mut self, _: Option<Instant>) {}

    /// Without its driver, the subscription cannot acknowledge the message anyway.
    fn has_partly_leased_message(&self) -> bool {
        self.shared.driver_exit.get().is_none() && self.batches.has_partly_leased_message()
    }

    fn is_blocked_on_receipts(&self) -> bool {
        self.shared.is_blocked.load(Ordering::Relaxed) || self.has_returned_messages()
    }

    fn back_off(&mut self, lease: Lease) {
        self.batches.back_off(lease, Instant::now());
    }

    async fn set_aside(&mut self, lease: Lease, reason: &str) -> Result<(), SourceError> {
        // A batch with an origin is a whole message, so the node can set it aside. A batch built from plain lines can
        // only be stored locally.
        if self.is_upstream_node && lease.batch().origin.is_some() {
            return self
                .finish_batch(lease.end_without_release(), LeasedBatchOutcome::Rejected(reason.to_owned()))
                .await;
        }
        if self.shared.driver_exit.get().is_some() {
            // The message will be redelivered, and must not become a dead letter twice.
            return Err(self.exit_error());
        }

        let mut lines = Vec::new();
        if let Err(error) = lease.batch().append_lines(&mut lines) {
            return Err(SourceError::Failed(error.to_string()));
        }
        let sender = match &lease.batch().origin {
            Some(origin) => origin.node.to_string(),
            None => "a producer at the broker".to_owned(),
        };

        let dead_letter = self.hooks.validator.store_dead_letter(&lines, reason, &sender);
        dead_letter
            .write
            .await
            .map_err(|error| SourceError::Failed(error.to_string()))?;
        self.finish_batch(lease.end_without_release(), LeasedBatchOutcome::Accepted)
            .await
    }

    async fn defer_remainder(&mut self, lease: Lease, reason: &str) -> Result<(), SourceError> {
        let Some(write) = self.hooks.validator.store_for_retry(lease.batch()) else {
            return self.set_aside(lease, reason).await;
        };

        write.await.map_err(|error| SourceError::Failed(error.to_string()))?;
        self.finish_batch(lease.end_without_release(), LeasedBatchOutcome::Accepted)
            .await
    }
}

#[cfg(test)]
mod tests;
