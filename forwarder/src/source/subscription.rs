//! A STOMP subscription as a source: MESSAGE -> check -> lease -> ACK.
//!
//! A [`Subscription`] leases messages as batches, and its [`ConnectionDriver`] keeps the STOMP
//! session. Run the driver beside the pump. It sends heart-beats while leases are outstanding, so a
//! slow receiver keeps its session.
//!
//! ```text
//! socket --> driver, which checks each message --batches--> Subscription --Lease--> the pump
//!              ^                                                |
//!              +----------------Answer--------------------------+
//! ```
//!
//! Lines that can never be accepted are kept here as dead letters. Their message is acknowledged once they
//! are durable, and other messages do not wait for this. If the upstream is a node, it keeps a refused batch
//! itself: the driver sends a NACK with the reason, and the node sets the batch aside and can send it again.
//! A batch of a later wire version gets no answer. It stays at the upstream until this node is updated.
//!
//! A node records the numbers of a message before its ACK leaves, and skips batches that it has already written
//! (`duplicates`). It learns of a mark once all earlier messages are done.
//!
//! A batch whose lease was dropped is leased again, so the session outlives the connections to the next hop. If the next hop
//! takes nothing for too long, the session ends, and all messages return to the upstream. The subscription then leases the
//! batches that it still has, one at a time, until the next hop takes one. Only then it is closed, and the caller
//! subscribes again. So however long the next hop takes nothing, each message returns once.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc::{self, error::SendError};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::batch::{Batch, Label, Lease, LeaseKey, Receipt};
use crate::clock::{Clock, Period};
use crate::source::{Source, SourceEnd};
use crate::stomp::Connection;
use crate::wire::{News, SendSeq, Waiting};

mod batches;
mod checker;
mod credit;
mod driver;
mod duplicates;
mod places;

use batches::Batches;
pub use driver::{ConnectionDriver, DriverEnd};
pub use duplicates::BatchId;

/// How long a subscription may hold a message. RabbitMQ ends a consumer that holds a message for 30 minutes,
/// so ours returns it before 20 minutes are over.
pub const UNACKED_MAX: Duration = Duration::from_secs(19 * 60);

/// The queue of a subscription, and how much the subscription may hold.
#[derive(Debug, Clone)]
pub struct SubscriptionSettings {
    /// The destination of SUBSCRIBE.
    pub queue: String,
    /// The name of the mesh. Batches of another mesh count as lines of an ordinary producer.
    pub mesh: Arc<str>,
    /// Number of messages that the upstream may push without an ACK at first. At least one.
    pub prefetch: u16,
    /// The most that a broker may ever push without an ACK. The number grows while the next hop keeps up and receipts take
    /// time. An agent counts bytes instead, and finds their number itself.
    pub prefetch_max: u16,
    /// Whether fresh messages go ahead of the backlog. Without it, all are leased in the order of the queue.
    pub fresh_first: bool,
    /// Extra headers for SUBSCRIBE.
    pub subscribe_headers: Vec<(String, String)>,
    /// The session ends if a message has no ACK for this long. This returns the message to the upstream.
    pub unacked_max: Duration,
    /// Gives the time when lines of ordinary producers were accepted.
    pub clock: Clock,
}

/// The result of checking a body.
pub struct Inspected {
    /// The good lines, each ended by LF, or the good part of a piece of a request. Empty if nothing is good.
    pub lines: Bytes,
    /// Saves the bad lines. `None` if there are none to save.
    pub bad_lines: Option<BadLines>,
}

/// Bad lines on their way to the disk. Their message is acknowledged after them. On a full disk that can take hours.
pub struct BadLines {
    /// The memory that they hold until then.
    pub bytes: usize,
    /// Ends once they are durable.
    pub saved: BoxFuture<'static, Result<(), InspectError>>,
}

/// The bad lines could not be saved durably, so their message must not be acknowledged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InspectError(pub String);

/// The numbers of a message from a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Numbers {
    /// The label of its batch.
    pub label: Label,
    /// Its parts, including duplicates. Empty if the [sink checks batches](Inspect::sink_checks_batches).
    pub parts: Vec<BatchId>,
    /// When its lines were accepted.
    pub accepted_at: Period,
    /// The number of its lines that are not duplicates.
    pub lines: u64,
    /// The backlog that its sender has reported on it.
    pub waiting: Option<Waiting>,
    /// Its ticket, if it has passed a broker.
    pub send_seq: Option<SendSeq>,
}

/// Checks received lines, and keeps refused ones as dead letters.
pub trait Inspect: Send + Sync {
    /// Checks each line of `body`. `sender` tells people where the body came from. `of_node` means that a node
    /// has accepted these lines already.
    fn inspect(&self, body: &[u8], sender: &str, of_node: bool) -> Inspected;

    /// Whether the sink checks the lines of batches from nodes. The subscription then leases these batches
    /// unchanged. So the sink can recognize each by its number and take it only once.
    fn sink_checks_batches(&self) -> bool {
        false
    }

    /// Whether [`Inspect::record`] has recorded this batch of `origin` before.
    fn is_written(&self, _origin: &str, _batch: BatchId) -> bool {
        false
    }

    /// A batch of `origin` is skipped as a duplicate.
    fn skipped(&self, _origin: &str) {}

    /// A batch with this label has come. The `news` are those of its last hop.
    fn heard(&self, _label: &Label, _news: News) {}

    /// A mark has just come, with the `news` of its sender.
    fn heard_with_watermark(&self, _watermark: &[u8], _news: News) {}

    /// A mark has come, and all messages before it are done.
    fn on_watermark(&self, _watermark: &[u8]) {}

    /// Records a message that is done. Its ACK waits for the future, which must end within seconds.
    fn record(&self, _numbers: Numbers) -> Option<BoxFuture<'static, ()>> {
        None
    }

    /// Keeps a batch that the database does not take now, to send it again later. `None` if this node cannot.
    fn keep_for_later(&self, _batch: &Batch) -> Option<BoxFuture<'static, Result<(), InspectError>>> {
        None
    }

    /// Keeps a whole body as a dead letter, because it cannot go on.
    fn set_aside(&self, body: &[u8], reason: &str, sender: &str) -> BadLines;
}

/// Identifies a message to the driver.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
struct MessageKey(u64);

/// The answer for one batch of a message.
enum Answer {
    /// The batch is done. The driver acknowledges the message after the last one, once its bad lines are durable.
    Taken,
    /// The message can never be accepted, for this reason. Its sender must keep it and set it
    /// aside. Only for messages from nodes.
    Refused(String),
}

/// What a subscription and its driver tell each other.
#[derive(Default)]
struct Shared {
    /// The subscription tells how many messages it has taken for its leases,
    taken: AtomicU64,
    /// when its messages have to return to the upstream,
    hands_over: CancellationToken,
    /// and when it is dropped.
    closing: CancellationToken,
    /// The driver tells whether no message comes before some are answered,
    is_full: AtomicBool,
    overrun: Overrun,
    /// why it has ended,
    end: OnceLock<DriverEnd>,
    /// and which messages were unfinished then. If the sink still writes them, their redelivery must be skipped.
    orphans: OnceLock<HashMap<MessageKey, Numbers>>,
}

/// Tells whether a broker has pushed more than a subscription can hold. A broker counts messages, whatever their size, and a
/// prefetch cannot be lowered. So the subscription closes, and the next one must ask for fewer.
#[derive(Debug, Clone, Default)]
pub struct Overrun(Arc<OnceLock<u16>>);

impl Overrun {
    /// The number of such messages that fit, if there was an overrun.
    pub fn fitting(&self) -> Option<u16> {
        self.0.get().copied()
    }
}

/// The messages of one queue, leased as batches. Dropping it ends the session in order.
pub struct Subscription<I> {
    /// Each message with its batches. It has none if nothing of it goes on.
    checked: mpsc::Receiver<(MessageKey, Vec<Batch>)>,
    answers: mpsc::Sender<(MessageKey, Answer)>,
    inspect: Arc<I>,
    /// Whether the upstream is a Packetboat node.
    from_node: bool,
    batches: Batches,
    /// The records of the messages that were written after the driver ended.
    recording: FuturesUnordered<BoxFuture<'static, ()>>,
    shared: Arc<Shared>,
    _closing: DropGuard,
}

impl<I: Inspect> Subscription<I> {
    /// Subscribes over an established session. Nothing moves until the driver runs.
    pub fn open<S: AsyncRead + AsyncWrite + Unpin>(
        connection: Connection<S>,
        settings: SubscriptionSettings,
        inspect: Arc<I>,
    ) -> (Self, ConnectionDriver<S, I>) {
        let prefetch = usize::from(settings.prefetch.max(settings.prefetch_max).max(1));
        let (checked_in, checked_out) = mpsc::channel(prefetch);
        let (answers_in, answers_out) = mpsc::channel(prefetch);
        let shared = Arc::<Shared>::default();
        let subscription = Self {
            checked: checked_out,
            answers: answers_in,
            inspect: Arc::clone(&inspect),
            from_node: connection.connected().is_node(),
            batches: Batches::new(settings.fresh_first),
            recording: FuturesUnordered::new(),
            shared: Arc::clone(&shared),
            _closing: shared.closing.clone().drop_guard(),
        };
        (
            subscription,
            ConnectionDriver::subscribe(connection, settings, inspect, checked_in, answers_out, shared),
        )
    }

    /// Tells of an overrun, also after the subscription has ended.
    pub fn overrun(&self) -> Overrun {
        self.shared.overrun.clone()
    }

    /// Why there are no more batches: the driver has ended, or nobody runs it.
    fn ended(&self) -> SourceEnd {
        self.shared
            .end
            .get()
            .map_or_else(|| SourceEnd::Lost("nobody runs its driver".to_owned()), |end| end.clone().into())
    }

    /// Whether the session has ended by itself and in order. The messages are back at the upstream.
    fn has_given_back(&self) -> bool {
        self.shared.end.get().is_some_and(DriverEnd::gives_back)
    }

    /// The next batch, if one may be leased now. After the messages went back, one at a time is enough to see whether the
    /// next hop takes it, and only this one can arrive twice.
    fn next_lease(&mut self) -> Option<Lease> {
        let now = Instant::now();
        if self.has_given_back() && self.batches.has_leases(now) {
            return None;
        }
        let (lease, ends_message) = self.batches.lease(now)?;
        self.shared.taken.fetch_add(u64::from(ends_message), Ordering::Relaxed);
        Some(lease)
    }

    fn add(&mut self, (message, batches): (MessageKey, Vec<Batch>)) {
        self.shared.taken.fetch_add(u64::from(batches.is_empty()), Ordering::Relaxed);
        self.batches.add(message, batches);
    }

    async fn done(&mut self, key: LeaseKey, answer: Answer) -> Result<(), SourceEnd> {
        let Some(message) = self.batches.done(key) else {
            return Err(SourceEnd::Lost(format!("lease {} is not from this session", key.0)));
        };
        let Err(SendError((_, answer))) = self.answers.send((message, answer)).await else { return Ok(()) };
        let orphans = self.shared.orphans.get().ok_or_else(|| self.ended())?;
        if let (Answer::Taken, Some(numbers)) = (answer, orphans.get(&message))
            && !self.batches.has_batches_of(message)
        {
            self.recording.extend(self.inspect.record(numbers.clone()));
        }
        // Each record starts at once, but only the last receipt waits for them. So they share their commits.
        let recorded = self.recording.by_ref().count();
        if self.batches.has_leases(Instant::now()) {
            recorded.now_or_never();
        } else {
            recorded.await;
        }
        // After a lost session, the pump goes on to collect the other receipts.
        if self.has_given_back() { Err(self.ended()) } else { Ok(()) }
    }
}

impl<I: Inspect> Source for Subscription<I> {
    async fn lease(&mut self) -> Result<Lease, SourceEnd> {
        loop {
            if self.shared.overrun.fitting().is_some() {
                return Err(SourceEnd::Closed);
            }
            while let Ok(checked) = self.checked.try_recv() {
                self.add(checked);
            }
            if let Some(lease) = self.next_lease() {
                return Ok(lease);
            }
            let has_given_back = self.has_given_back();
            if has_given_back && !self.batches.has_leases(Instant::now()) {
                return Err(self.ended());
            }
            let next_due = self.batches.next_due();
            tokio::select! {
                biased;
                () = sleep_until(next_due.unwrap_or_else(Instant::now)), if next_due.is_some() => {}
                () = self.batches.returned() => {}
                checked = self.checked.recv(), if !has_given_back => match checked {
                    Some(checked) => self.add(checked),
                    None if self.has_given_back() => {}
                    None => return Err(self.ended()),
                }
            }
        }
    }

    async fn confirm(&mut self, lease: Lease, receipt: Receipt) -> Result<(), SourceEnd> {
        if receipt.key() != lease.key() {
            let lease = lease.key().0;
            let receipt = receipt.key().0;
            return Err(SourceEnd::Lost(format!("the receipt of lease {receipt} came for lease {lease}")));
        }
        self.batches.confirmed(lease.key(), Instant::now());
        self.done(lease.end(), Answer::Taken).await
    }

    fn hand_over(&mut self) {
        self.shared.hands_over.cancel();
    }

    fn needs_receipts(&self) -> bool {
        self.shared.is_full.load(Ordering::Relaxed) || self.has_given_back()
    }

    fn back_off(&mut self, lease: Lease) {
        self.batches.back_off(lease, Instant::now());
    }

    async fn set_aside(&mut self, lease: Lease, reason: &str) -> Result<(), SourceEnd> {
        // A labelled batch is a whole message, so the node can set it aside. A batch that was cut out
        // of lines can only be kept here.
        if self.from_node && lease.batch().label.is_some() {
            return self.done(lease.end(), Answer::Refused(reason.to_owned())).await;
        }
        if self.shared.end.get().is_some() {
            // The message comes again, and must not become two dead letters.
            return Err(self.ended());
        }
        let mut lines = Vec::new();
        if let Err(error) = lease.batch().append_lines(&mut lines) {
            return Err(SourceEnd::Lost(error.to_string()));
        }
        let sender = match &lease.batch().label {
            Some(label) => label.origin.to_string(),
            None => "a producer at the broker".to_owned(),
        };
        let kept = self.inspect.set_aside(&lines, reason, &sender).saved.await;
        kept.map_err(|error| SourceEnd::Lost(error.to_string()))?;
        self.done(lease.end(), Answer::Taken).await
    }

    async fn put_off(&mut self, lease: Lease, reason: &str) -> Result<(), SourceEnd> {
        let Some(kept) = self.inspect.keep_for_later(lease.batch()) else {
            return self.set_aside(lease, reason).await;
        };
        kept.await.map_err(|error| SourceEnd::Lost(error.to_string()))?;
        self.done(lease.end(), Answer::Taken).await
    }
}

#[cfg(test)]
mod tests;
