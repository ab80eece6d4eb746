//! Runs the STOMP session of a subscription: sends heartbeats, validates and acknowledges messages, and disconnects.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};

use super::checker::{Checked, MessageChecker, Outcome};
use super::credit::Credit;
use super::duplicates::InFlight;
use super::places::{Places, WINDOW_BYTES_MAX, Window};
use super::{
    Answer, InspectError, MessageGuard, MessageKey, Numbers, Shared, SubscriptionHooks, SubscriptionSettings,
};
use crate::batch::Batch;
use crate::duration::Rounded;
use crate::fault::Fault as _;
use crate::source::SourceEnd;
use crate::stomp::{AckToken, Connection, Incoming, Message, StompEnd};
use crate::window::UNCONFIRMED_BYTES_MAX;
use crate::wire::{BACKLOG, Envelope, LANE, OtherMeshes, PREFETCH_BYTES, WIRE_VERSION};

/// The id of the first SUBSCRIBE. RabbitMQ copies the id into other headers without escaping it,
/// so it has no special characters.
const SUBSCRIPTION_ID: &str = "0";
/// Tells Artemis whether the consumers of a queue share its messages.
const SUBSCRIPTION_TYPE: &str = "subscription-type";
/// Maximum extra subscriptions per session that compensate for messages with a newer wire version. An agent allows 64
/// subscriptions in total.
const EXTRA_SUBSCRIPTIONS_MAX: usize = 60;
/// The session stops reading once unacknowledged bodies reach this size. The prefetch only counts messages, which may
/// be 4 MiB each. The limit grows with the prefetch, up to the in-flight limit of a Graphite pool.
pub(super) const UNANSWERED_BYTES_MAX: usize = 16 * 1024 * 1024;
/// When the prefetch grows, the memory limit grows to this multiple of the memory in use.
const MEMORY_LIMIT_GROWTH_FACTOR: usize = 4;
/// The prefetch grows only while unacknowledged messages use at most this much memory.
const MAX_BYTES_FOR_PREFETCH_GROWTH: usize = UNCONFIRMED_BYTES_MAX / 2;
/// A subscription is closed if pushed messages stay unread for this long. While its writes are blocked, RabbitMQ reads
/// neither ACKs nor heartbeats, and it drops the session after 30 s.
pub(super) const UNREAD_MAX: Duration = Duration::from_secs(5);
/// The maximum ACK delay. RabbitMQ disconnects a consumer that holds a message for 30 minutes.
const ACK_DELAY_MAX: Duration = Duration::from_secs(5 * 60);
/// The queue is considered empty if no message arrives for this long although the upstream has credit.
const QUIET_AFTER: Duration = Duration::from_secs(1);
/// The idle timeout for RabbitMQ 3 sessions. If a classic queue is deleted and a link immediately recreates it,
/// RabbitMQ 3 may stop delivering to its subscribers without an ERROR, and only a new session receives messages.
/// Metrics that arrive once per minute keep the session open.
pub(super) const RENEW_AFTER: Duration = Duration::from_secs(70);
/// The idle timeout for a session that has carried an agent's backlog. Closing it frees the series dictionary at both
/// ends, whose memory the session for fresh metrics needs.
const BACKLOG_DONE_AFTER: Duration = Duration::from_secs(10);
/// How often the session recalculates its credit.
const TICK: Duration = Duration::from_millis(50);
/// Maximum number of acknowledgements that are written together.
const ANSWERS_AT_ONCE: usize = 256;
/// Maximum number of watermarks waiting for earlier messages. Any excess is dropped, because later watermarks supersede
/// it.
const WATERMARKS_MAX: usize = 1024;
/// How long closing the session may take.
const CLOSE_LIMIT: Duration = Duration::from_secs(5);

/// Why a subscription's session ended.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DriverEnd {
    /// The subscription was dropped, and the upstream has all ACKs.
    #[error("the subscription was closed")]
    Closed,
    /// The session failed.
    #[error(transparent)]
    Stomp(#[from] StompEnd),
    /// A message stayed unacknowledged for too long and returns to the upstream.
    #[error("a message was not acknowledged within {} and was requeued", Rounded(*.0))]
    Overdue(Duration),
    /// The next hop accepted nothing, and another consumer's next hop may be working.
    #[error("the next hop is not accepting batches, so the messages were requeued")]
    HandedOver,
    /// The session reached its idle timeout.
    #[error("the session is idle; resubscribing")]
    Idle,
    /// Invalid lines could not be saved.
    #[error("a message could not be set aside: {0}")]
    Inspect(#[from] InspectError),
}

impl DriverEnd {
    /// Whether the session was closed only to return its messages.
    pub(super) fn gives_back(&self) -> bool {
        matches!(self, Self::Overdue(_) | Self::HandedOver | Self::Idle)
    }
}

impl From<DriverEnd> for SourceEnd {
    fn from(exit: DriverEnd) -> Self {
        if exit.gives_back() {
            return Self::Closed;
        }

        match &exit {
            DriverEnd::Stomp(error @ StompEnd::Error(_)) => Self::Error(exit.to_string(), error.fault().kind),
            _ => Self::Lost(exit.to_string()),
        }
    }
}

/// An unacknowledged message.
struct Unacked {
    token: AckToken,
    /// When the message arrived or, once it is done, when its ACK delay began.
    since: Instant,
    frame_bytes: usize,
    /// The memory that the message uses: initially its body, later only its invalid lines.
    memory: usize,
    /// Number of unfinished batches, plus the unfinished messages whose batches it duplicates.
    batches: usize,
    /// The size of its invalid lines, until they are durable.
    bad_bytes: Option<usize>,
    /// Its sequence numbers, until recording starts. Boxed, because the many small producer messages have none.
    numbers: Option<Box<Numbers>>,
    _guard: Option<MessageGuard>,
}

/// An added subscription that has not received a message yet. On a queue with a single active consumer, it may never
/// receive one.
struct PendingSubscription {
    id: String,
    window: Window,
}

/// A period in which the memory limit keeps the session from reading what the upstream has pushed.
struct ReadPause {
    started_at: Instant,
    /// The message number up to which the upstream had credit when the pause started.
    credit_end: u64,
}

/// Maintains the session of one subscription. Run it concurrently with the pump that drains the subscription.
pub struct ConnectionDriver<S> {
    connection: Connection<S>,
    checker: MessageChecker,
    checked: mpsc::Sender<(MessageKey, Vec<Batch>)>,
    answers: mpsc::Receiver<(MessageKey, Answer)>,
    settings: SubscriptionSettings,
    shared: Arc<Shared>,

    /// The combined prefetch of all subscriptions that are receiving messages.
    places: Places,
    added: Option<PendingSubscription>,
    credit: Credit,
    /// The first message to arrive after the last prefetch increase.
    round: MessageKey,
    /// Messages that are done. Their ACKs are delayed, so that the upstream pushes less.
    delayed_acks: VecDeque<Unacked>,
    /// Number of messages left unacknowledged because they have a newer wire version.
    later: usize,

    /// Unacknowledged messages, oldest first.
    unacked: BTreeMap<MessageKey, Unacked>,
    /// The memory that those messages use, and its limit.
    unacked_bytes: usize,
    unacked_bytes_max: usize,

    /// Pending writes of invalid lines.
    bad_lines: FuturesUnordered<BoxFuture<'static, (MessageKey, Result<(), InspectError>)>>,
    /// The messages whose sequence numbers are being recorded.
    recording: FuturesUnordered<BoxFuture<'static, MessageKey>>,
    /// The outcomes that duplicates inherit from their finished originals.
    duplicate_answers: Vec<(MessageKey, Answer)>,
    /// Watermarks that are waiting for earlier messages.
    watermarks: VecDeque<(MessageKey, Bytes)>,

    next_message: u64,
    /// When the last message arrived.
    arrived_at: Instant,
    unread: Option<ReadPause>,
}

impl<S: AsyncRead + AsyncWrite + Unpin> ConnectionDriver<S> {
    pub(super) fn subscribe(
        connection: Connection<S>,
        settings: SubscriptionSettings,
        hooks: SubscriptionHooks,
        messages: mpsc::Sender<(MessageKey, Vec<Batch>)>,
        outcomes: mpsc::Receiver<(MessageKey, Answer)>,
        shared: Arc<Shared>,
    ) -> Self {
        let prefetch = settings.prefetch.max(1);
        let now = Instant::now();
        let prefetch_slots = Places::new(connection.connected().is_artemis());
        let checker = MessageChecker {
            hooks,
            from_node: connection.connected().is_node(),
            mesh: settings.mesh.clone(),
            other_meshes: OtherMeshes::default(),
            sender: format!("{} at {}", settings.queue, connection.peer()),
            clock: settings.clock.clone(),
            in_flight: InFlight::default(),
            has_warned_of_later: false,
        };

        let mut driver = Self {
            connection,
            checker,
            checked: messages,
            answers: outcomes,
            settings,
            shared,
            places: prefetch_slots,
            added: None,
            credit: Credit::new(prefetch.into(), now),
            // The prefetch may grow only after the first message is done.
            round: MessageKey(1),
            delayed_acks: VecDeque::new(),
            later: 0,
            unacked: BTreeMap::new(),
            unacked_bytes: 0,
            unacked_bytes_max: UNANSWERED_BYTES_MAX,
            bad_lines: FuturesUnordered::new(),
            recording: FuturesUnordered::new(),
            duplicate_answers: Vec::new(),
            watermarks: VecDeque::new(),
            next_message: 0,
            arrived_at: now,
            unread: None,
        };

        let window = driver.subscribe_as(SUBSCRIPTION_ID, prefetch);
        driver.places.add(window);
        driver
    }

    /// Runs until the subscription is dropped or the session is lost. Unacknowledged messages return to the upstream.
    /// If the next hop takes too long, they are returned immediately, but this still waits for the subscription to be
    /// dropped.
    pub async fn run(mut self) -> DriverEnd {
        let exit = self.carry().await;

        // The reason is set before the channels close, so that tasks that wait on them find it.
        self.shared.end.get_or_init(|| exit.clone());
        self.close_answers().await;

        if exit == DriverEnd::Closed {
            return self.disconnect().await;
        }
        if exit.gives_back() {
            let closing = self.shared.closing.clone();
            // The pending ACKs are still valid. It does not matter whether this close succeeds.
            self.disconnect().await;
            closing.cancelled().await;
        }
        exit
    }

    /// Handles the remaining outcomes. The subscription takes over the messages that the sink may still write.
    async fn close_answers(&mut self) {
        self.answers.close();
        self.apply_duplicate_outcomes();
        while let Ok((key, outcome)) = self.answers.try_recv() {
            self.answer(key, outcome);
            self.apply_duplicate_outcomes();
        }

        self.shared.orphans.get_or_init(|| self.unfinished_records());

        while let Some(key) = self.recording.next().await {
            self.acknowledge_if_done(key);
        }
    }

    /// What to record for each unfinished message if the sink still writes it.
    fn unfinished_records(&self) -> HashMap<MessageKey, Numbers> {
        let mut records = HashMap::new();
        for (&key, message) in &self.unacked {
            // A message whose invalid lines were not saved must be read again.
            if message.bad_bytes.is_some() {
                continue;
            }
            let Some(record) = message.numbers.as_deref() else { continue };

            // The send sequence number also covers the duplicates, so only the redelivered message may record it.
            let parts = self.checker.in_flight.owned_by(key, &record.parts);
            records.insert(key, Numbers { parts, send_seq: None, ..record.clone() });
        }
        records
    }

    fn subscribe_as(&mut self, id: &str, prefetch: u16) -> Window {
        let SubscriptionSettings { queue, subscribe_headers, .. } = &self.settings;
        let window = self.places.window(prefetch);
        let prefetch = prefetch.to_string();
        let window_bytes = window.bytes.to_string();
        let max_window_bytes = WINDOW_BYTES_MAX.to_string();

        // Each broker supports one of these headers, and pushes without limit if it is missing.
        let mut headers = vec![
            ("prefetch-count", prefetch.as_str()),
            ("activemq.prefetchSize", prefetch.as_str()),
            // Artemis would otherwise interpret the ActiveMQ prefetch as bytes.
            ("consumer-window-size", window_bytes.as_str()),
            // With this header, an agent sends batches as they are stored.
            ("packetboat-wire", WIRE_VERSION),
        ];
        if self.connection.connected().is_node() {
            headers.push((PREFETCH_BYTES, &max_window_bytes));
        }
        for (name, value) in subscribe_headers {
            headers.push((name, value));
        }

        // Without this header, Artemis multicasts every message to all consumers, and disconnected consumers miss it.
        let has_subscription_type = subscribe_headers.iter().any(|(name, _)| name == SUBSCRIPTION_TYPE);
        if !has_subscription_type {
            headers.push((SUBSCRIPTION_TYPE, "ANYCAST"));
        }

        self.connection.subscribe(queue, id, headers.into_iter());
        window
    }

    /// Adds prefetch to compensate for messages that this node cannot acknowledge until it is upgraded. They keep their
    /// prefetch slots and would otherwise block other messages.
    fn make_room_for_others(&mut self) {
        self.later += 1;

        // Add a subscription each time that these messages have used another half of the prefetch.
        let half_prefetch = usize::from(self.settings.prefetch).div_ceil(2).max(1);
        let subscriptions = self.later / half_prefetch;
        if self.later.is_multiple_of(half_prefetch) && subscriptions <= EXTRA_SUBSCRIPTIONS_MAX {
            let id = format!("later-{subscriptions}");
            let prefetch = self.settings.prefetch.max(1);
            let window = self.subscribe_as(&id, prefetch);
            self.places.add(window);
        }
    }

    /// Adjusts how many messages the upstream may push, by delaying ACKs or adding subscriptions.
    fn adjust_credit(&mut self) {
        let now = Instant::now();
        let leased_messages = self.shared.taken.load(Ordering::Relaxed);
        let buffered_messages = usize::try_from(self.next_message - leased_messages).unwrap_or(usize::MAX);
        // Messages that are buffered here or that the upstream may still push.
        let pending_messages = self.places.free() + buffered_messages;
        let credit = self.credit.more(pending_messages, leased_messages, now);

        let is_queue_empty = self.unacked.is_empty() && now >= self.arrived_at + QUIET_AFTER;
        let allowed_acks = if self.connection.connected().is_node() || is_queue_empty {
            // An agent queues fresh messages separately.
            self.delayed_acks.len()
        } else {
            self.widen(pending_messages);
            credit
        };

        let overdue_acks =
            self.delayed_acks.iter().take_while(|message| now >= message.since + ACK_DELAY_MAX).count();
        self.write_acks(allowed_acks.max(overdue_acks));
    }

    /// Increases the prefetch if most of it is used by messages that are waiting for receipts. All messages from before
    /// the last increase must be done first, to show that the next hop keeps up.
    ///
    /// A large initial prefetch would queue fresh messages behind the backlog. RabbitMQ also reads neither ACKs nor
    /// heartbeats until it has written everything it may push, so with a large prefetch and a slow Graphite it would
    /// consider this client dead.
    fn widen(&mut self, pending_messages: usize) {
        let max_pending = self.credit.messages_max();
        let headroom = usize::from(self.settings.prefetch_max).saturating_sub(self.places.all());
        let increase = u16::try_from(max_pending.min(headroom)).unwrap_or(u16::MAX);

        let needs_messages = self.delayed_acks.is_empty() && pending_messages <= max_pending / 2;
        let has_memory = self.unacked_bytes <= MAX_BYTES_FOR_PREFETCH_GROWTH;
        let should_grow = increase > 0 && needs_messages && has_memory && self.has_last_increase_settled();
        if !should_grow {
            return;
        }

        let id = format!("more-{}", self.next_message);
        let window = self.subscribe_as(&id, increase);
        self.added = Some(PendingSubscription { id, window });
        self.round = MessageKey(self.next_message);

        let memory_limit = MEMORY_LIMIT_GROWTH_FACTOR * self.unacked_bytes;
        self.unacked_bytes_max = memory_limit.clamp(self.unacked_bytes_max, UNCONFIRMED_BYTES_MAX);
    }

    /// Whether the last added subscription is in use, and the oldest unfinished message arrived after it was added.
    fn has_last_increase_settled(&self) -> bool {
        // Skip messages with unsaved invalid lines, which may wait a long time for disk space.
        let oldest = self.unacked.iter().find(|(_, message)| message.bad_bytes.is_none());
        self.added.is_none() && oldest.is_some_and(|(key, _)| *key >= self.round)
    }

    fn is_at_memory_limit(&self) -> bool {
        self.unacked_bytes >= self.unacked_bytes_max
    }

    /// Reports to the subscription whether delivery is blocked until some messages are acknowledged.
    fn tell_full(&self) {
        let is_prefetch_exhausted = self.delayed_acks.is_empty() && self.places.are_used_up();
        let is_blocked = is_prefetch_exhausted || self.is_at_memory_limit();
        self.shared.is_full.store(is_blocked, Ordering::Relaxed);
    }

    /// Reports an overrun if the upstream has pushed more than the session can read in time.
    fn tell_overrun(&mut self) {
        if let Some(pause) = &self.unread {
            let has_freed_memory = self.unacked_bytes <= self.unacked_bytes_max / 2;
            let has_caught_up = self.next_message >= pause.credit_end;
            if has_freed_memory || has_caught_up {
                self.unread = None;
            }
        }
        if !self.is_at_memory_limit() {
            return;
        }

        let credit_end = self.next_message + self.places.free() as u64;
        let pause = self.unread.get_or_insert(ReadPause { started_at: Instant::now(), credit_end });
        if pause.started_at.elapsed() >= UNREAD_MAX {
            let safe_prefetch = u16::try_from(self.unacked.len() / 2).unwrap_or(u16::MAX);
            let is_first_report = self.shared.overrun.0.set(safe_prefetch).is_ok();
            if is_first_report {
                tracing::debug!(
                    queue = self.settings.queue,
                    "the upstream pushed more than fits in memory; reducing the prefetch"
                );
            }
        }
    }

    /// Writes the oldest delayed ACKs, at most `count`. For each of them, the upstream pushes another message.
    fn write_acks(&mut self, count: usize) {
        for message in self.delayed_acks.drain(..count.min(self.delayed_acks.len())) {
            self.connection.ack(&message.token);
            self.places.answered(message.frame_bytes);
        }
    }

    /// Handles frames, outcomes and timers until the session must end.
    async fn carry(&mut self) -> DriverEnd {
        let is_for_backlog =
            self.settings.subscribe_headers.iter().any(|(name, lane)| name == LANE && lane == BACKLOG);
        let is_rabbitmq_3 = matches!(self.connection.connected().rabbitmq_version(), Some((3, _)));

        loop {
            self.apply_duplicate_outcomes();
            self.adjust_credit();
            self.tell_full();
            self.tell_overrun();
            self.pass_watermarks();

            let oldest = self.unacked.values().next();
            let ack_deadline = oldest.map(|message| message.since + self.settings.unacked_max);
            let is_idle = self.unacked.is_empty() && self.delayed_acks.is_empty();
            let has_carried_backlog = is_for_backlog && self.next_message > 0;
            let has_memory = !self.is_at_memory_limit();
            let mut outcomes = Vec::new();

            tokio::select! {
                biased;
                () = self.shared.closing.cancelled() => return DriverEnd::Closed,
                () = self.shared.hands_over.cancelled() => return DriverEnd::HandedOver,

                1.. = self.answers.recv_many(&mut outcomes, ANSWERS_AT_ONCE) => {
                    for (key, outcome) in outcomes {
                        self.answer(key, outcome);
                    }
                }
                Some(key) = self.recording.next() => self.acknowledge_if_done(key),
                Some((key, result)) = self.bad_lines.next() => match result {
                    Ok(()) => self.on_dead_letters_saved(key),
                    Err(error) => return error.into(),
                },

                () = sleep_until(ack_deadline.unwrap_or_else(Instant::now)), if ack_deadline.is_some() => {
                    return DriverEnd::Overdue(self.settings.unacked_max);
                }
                frame = next_frame(&mut self.connection, &self.checked, has_memory) => match frame {
                    Ok(Incoming::Message(message)) => self.deliver(&message),
                    Ok(Incoming::Receipt(_)) => {}
                    Err(error) => return error.into(),
                },

                () = sleep(TICK), if !is_idle => {}
                () = sleep(RENEW_AFTER), if is_idle && is_rabbitmq_3 => return DriverEnd::Idle,
                () = sleep(BACKLOG_DONE_AFTER), if is_idle && has_carried_backlog => return DriverEnd::Idle,
            }
        }
    }

    /// Checks a message, and passes its batches to the subscription.
    fn deliver(&mut self, message: &Message) {
        // An added subscription counts towards the prefetch from its first message.
        if let Some(subscription) = self.added.take_if(|pending| pending.id == message.subscription) {
            self.places.add(subscription.window);
        }
        self.places.came(message.frame_bytes);

        let key = MessageKey(self.next_message);
        self.next_message += 1;
        self.arrived_at = Instant::now();

        let Checked { outcome: action, numbers: record, originals: pending_originals } =
            self.checker.check(key, message);
        let guard = match Envelope::read(|name| message.headers.get(name), &self.settings.mesh) {
            Some(envelope) => self.checker.hooks.observer.on_message_arrived(envelope),
            None => None,
        };
        let mut unacked = Unacked {
            token: message.ack.clone(),
            since: self.arrived_at,
            frame_bytes: message.frame_bytes,
            memory: 0,
            batches: 1,
            bad_bytes: None,
            numbers: record.map(Box::new),
            _guard: guard,
        };

        let batches = match action {
            Outcome::Taken(batches, dead_letters) => {
                unacked.batches = batches.len() + pending_originals;
                if let Some(dead_letters) = dead_letters {
                    unacked.bad_bytes = Some(dead_letters.bytes);
                    self.bad_lines.push(dead_letters.saved.map(move |result| (key, result)).boxed());
                }

                self.unacked.insert(key, unacked);
                self.count_memory(key, message.body.len());
                self.acknowledge_if_done(key);
                batches
            }
            Outcome::Watermark(watermark) => {
                if self.watermarks.len() < WATERMARKS_MAX {
                    self.watermarks.push_back((key, watermark));
                }
                self.delayed_acks.push_back(unacked);
                Vec::new()
            }
            Outcome::Later => {
                self.unacked.insert(key, unacked);
                self.make_room_for_others();
                Vec::new()
            }
            Outcome::Refused(reason) => {
                self.refuse(&unacked, &reason);
                Vec::new()
            }
        };

        self.tell_full();
        // `next_frame` waited for channel capacity, so this fails only if the subscription was dropped.
        drop(self.checked.try_send((key, batches)));
    }

    /// Applies the watermarks whose preceding messages are all done.
    fn pass_watermarks(&mut self) {
        let ready_count = match self.unacked.first_key_value() {
            Some((oldest_key, _)) => self.watermarks.partition_point(|(key, _)| key < oldest_key),
            None => self.watermarks.len(),
        };

        for (_, watermark) in self.watermarks.drain(..ready_count) {
            self.checker.hooks.observer.apply_watermark(&watermark);
        }
    }

    fn on_dead_letters_saved(&mut self, key: MessageKey) {
        if let Some(message) = self.unacked.get_mut(&key) {
            message.bad_bytes = None;
        }
        self.acknowledge_if_done(key);
    }

    fn apply_duplicate_outcomes(&mut self) {
        while let Some((key, outcome)) = self.duplicate_answers.pop() {
            self.answer(key, outcome);
        }
    }

    /// Applies the outcome of one batch to its message.
    fn answer(&mut self, key: MessageKey, outcome: Answer) {
        match outcome {
            Answer::Taken => {
                if let Some(message) = self.unacked.get_mut(&key) {
                    message.batches = message.batches.saturating_sub(1);
                }
                self.acknowledge_if_done(key);
            }
            Answer::Refused(reason) => {
                let Some(message) = self.forget(key) else { return };
                self.refuse(&message, &reason);

                let parts = message.numbers.map(|record| record.parts).unwrap_or_default();
                for duplicate in self.checker.in_flight.finish(key, &parts) {
                    self.duplicate_answers.push((duplicate, Answer::Refused(reason.clone())));
                }
            }
        }
    }

    fn refuse(&mut self, message: &Unacked, reason: &str) {
        tracing::debug!(queue = self.settings.queue, "rejecting a message, so that its sender sets it aside");
        self.connection.nack(&message.token, reason);
        self.places.answered(message.frame_bytes);
    }

    /// Queues the ACK of a message once its batches are done, its invalid lines are durable, and it is recorded. Called
    /// after each of these steps.
    fn acknowledge_if_done(&mut self, key: MessageKey) {
        let Some(message) = self.unacked.get_mut(&key) else { return };
        if message.batches > 0 {
            return;
        }
        if let Some(bytes) = message.bad_bytes {
            // The body has been freed, so it must no longer count against the memory limit.
            self.count_memory(key, bytes);
            return;
        }

        if let Some(record) = message.numbers.take() {
            for duplicate in self.checker.in_flight.finish(key, &record.parts) {
                self.duplicate_answers.push((duplicate, Answer::Taken));
            }
            if let Some(pending_record) = self.checker.hooks.observer.record_message(*record) {
                self.count_memory(key, 0);
                self.recording.push(pending_record.map(move |()| key).boxed());
                return;
            }
        }

        if let Some(message) = self.forget(key) {
            self.delayed_acks.push_back(Unacked { since: Instant::now(), _guard: None, ..message });
        }
    }

    /// Sets the memory accounted to a message to `bytes`.
    fn count_memory(&mut self, key: MessageKey, bytes: usize) {
        if let Some(message) = self.unacked.get_mut(&key) {
            self.unacked_bytes = self.unacked_bytes - message.memory + bytes;
            message.memory = bytes;
        }
    }

    fn forget(&mut self, key: MessageKey) -> Option<Unacked> {
        let message = self.unacked.remove(&key)?;
        self.unacked_bytes -= message.memory;
        Some(message)
    }

    /// Writes the pending ACKs and disconnects. The DISCONNECT receipt proves that the upstream received them all.
    async fn disconnect(mut self) -> DriverEnd {
        self.write_acks(usize::MAX);
        // This wakes a subscription that waits for messages.
        drop(self.checked);

        match self.connection.close(CLOSE_LIMIT).await {
            Ok(()) => DriverEnd::Closed,
            Err(error) => error.into(),
        }
    }
}

/// Waits for the next frame. While memory or channel capacity is exhausted, it only maintains heartbeats. This task is
/// the only sender, so free capacity stays available. Cancel-safe.
async fn next_frame<S: AsyncRead + AsyncWrite + Unpin>(
    connection: &mut Connection<S>,
    messages: &mpsc::Sender<(MessageKey, Vec<Batch>)>,
    has_memory: bool,
) -> Result<Incoming, StompEnd> {
    tokio::select! {
        biased;
        Ok(_) = messages.reserve(), if has_memory => connection.next().await,
        error = connection.hold() => Err(error),
    }
}
