//! Runs the STOMP session of a subscription: sends heartbeats, validates and acknowledges messages, and disconnects.

use std::collections::{BTreeMap, VecDeque};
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
    fn from(end: DriverEnd) -> Self {
        match &end {
            _ if end.gives_back() => Self::Closed,
            DriverEnd::Stomp(error @ StompEnd::Error(_)) => Self::Error(end.to_string(), error.fault().kind),
            _ => Self::Lost(end.to_string()),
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
    /// The id and window of an added subscription that has not received a message yet. On a queue with a single active
    /// consumer, it may never receive one.
    added: Option<(String, Window)>,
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
    /// When the memory limit paused reading, and the message number up to which the upstream had credit at that time.
    unread: Option<(Instant, u64)>,
}

impl<S: AsyncRead + AsyncWrite + Unpin> ConnectionDriver<S> {
    pub(super) fn subscribe(
        connection: Connection<S>,
        settings: SubscriptionSettings,
        hooks: SubscriptionHooks,
        checked: mpsc::Sender<(MessageKey, Vec<Batch>)>,
        answers: mpsc::Receiver<(MessageKey, Answer)>,
        shared: Arc<Shared>,
    ) -> Self {
        let prefetch = settings.prefetch.max(1);
        let now = Instant::now();
        let places = Places::new(connection.connected().is_artemis());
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
        let mut session = Self {
            connection,
            checker,
            checked,
            answers,
            settings,
            shared,
            places,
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
        let window = session.subscribe_as(SUBSCRIPTION_ID, prefetch);
        session.places.add(window);
        session
    }

    /// Runs until the subscription is dropped or the session is lost. Unacknowledged messages return to the upstream.
    /// If the next hop takes too long, they are returned immediately, but this still waits for the subscription to be
    /// dropped.
    pub async fn run(mut self) -> DriverEnd {
        let end = self.carry().await;
        // The reason is set before the channels close, so that tasks that wait on them find it.
        self.shared.end.get_or_init(|| end.clone());
        self.close_answers().await;
        if end == DriverEnd::Closed {
            return self.disconnect().await;
        }
        if end.gives_back() {
            let closing = self.shared.closing.clone();
            // The pending ACKs are still valid. It does not matter whether this close succeeds.
            self.disconnect().await;
            closing.cancelled().await;
        }
        end
    }

    /// Handles the remaining outcomes. The subscription takes over the messages that the sink may still write.
    async fn close_answers(&mut self) {
        self.answers.close();
        while let Some((key, answer)) = self.duplicate_answers.pop().or_else(|| self.answers.try_recv().ok())
        {
            self.answer(key, answer);
        }
        // A message whose invalid lines were not saved must be read again.
        let unfinished = self.unacked.iter().filter(|(_, unacked)| unacked.bad_bytes.is_none());
        let orphans = unfinished.filter_map(|(key, unacked)| {
            let numbers = unacked.numbers.as_deref()?.clone();
            // The send sequence number also covers the duplicates, so only the redelivered message may record it.
            let parts = self.checker.in_flight.owned_by(*key, &numbers.parts);
            Some((*key, Numbers { parts, send_seq: None, ..numbers }))
        });
        self.shared.orphans.get_or_init(|| orphans.collect());
        while let Some(key) = self.recording.next().await {
            self.acknowledge_if_done(key);
        }
    }

    fn subscribe_as(&mut self, id: &str, prefetch: u16) -> Window {
        let SubscriptionSettings { queue, subscribe_headers, .. } = &self.settings;
        let window = self.places.window(prefetch);
        let weight = WINDOW_BYTES_MAX.to_string();
        let of_node = self.connection.connected().is_node().then_some((PREFETCH_BYTES, weight.as_str()));
        let prefetch = prefetch.to_string();
        let bytes = window.bytes.to_string();
        // Each broker supports one of these headers, and pushes without limit if it is missing.
        let own = [
            ("prefetch-count", prefetch.as_str()),
            ("activemq.prefetchSize", prefetch.as_str()),
            // Artemis would otherwise interpret the ActiveMQ prefetch as bytes.
            ("consumer-window-size", bytes.as_str()),
            // With this header, an agent sends batches as they are stored.
            ("packetboat-wire", WIRE_VERSION),
        ];
        let broker = subscribe_headers.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        // Without this header, Artemis multicasts every message to all consumers, and disconnected consumers miss it.
        let is_set = subscribe_headers.iter().any(|(name, _)| name == SUBSCRIPTION_TYPE);
        let shared = (!is_set).then_some((SUBSCRIPTION_TYPE, "ANYCAST"));
        self.connection.subscribe(queue, id, own.into_iter().chain(of_node).chain(broker).chain(shared));
        window
    }

    /// Adds prefetch to compensate for messages that this node cannot acknowledge until it is upgraded. They keep their
    /// prefetch slots and would otherwise block other messages.
    fn make_room_for_others(&mut self) {
        self.later += 1;
        let half = usize::from(self.settings.prefetch).div_ceil(2).max(1);
        let subscriptions = self.later / half;
        if self.later.is_multiple_of(half) && subscriptions <= EXTRA_SUBSCRIPTIONS_MAX {
            let id = format!("later-{subscriptions}");
            let prefetch = self.settings.prefetch.max(1);
            let window = self.subscribe_as(&id, prefetch);
            self.places.add(window);
        }
    }

    /// Adjusts how many messages the upstream may push, by delaying ACKs or adding subscriptions.
    fn adjust_credit(&mut self) {
        let now = Instant::now();
        let taken = self.shared.taken.load(Ordering::Relaxed);
        let waiting = usize::try_from(self.next_message - taken).unwrap_or(usize::MAX);
        // Messages that are buffered here or that the upstream may still push.
        let coming = self.places.free() + waiting;
        let more = self.credit.more(coming, taken, now);
        let is_quiet = self.unacked.is_empty() && now >= self.arrived_at + QUIET_AFTER;
        let due = if self.connection.connected().is_node() || is_quiet {
            // An agent queues fresh messages separately.
            self.delayed_acks.len()
        } else {
            self.widen(coming);
            more
        };
        let is_overdue = |done: &Unacked| now >= done.since + ACK_DELAY_MAX;
        self.write_acks(due.max(self.delayed_acks.iter().take_while(|done| is_overdue(done)).count()));
    }

    /// Increases the prefetch if most of it is used by messages that are waiting for receipts. All messages from before
    /// the last increase must be done first, to show that the next hop keeps up.
    ///
    /// A large initial prefetch would queue fresh messages behind the backlog. RabbitMQ also reads neither ACKs nor
    /// heartbeats until it has written everything it may push, so with a large prefetch and a slow Graphite it would
    /// consider this client dead.
    fn widen(&mut self, coming: usize) {
        let max = self.credit.messages_max();
        let room = usize::from(self.settings.prefetch_max).saturating_sub(self.places.all());
        let more = u16::try_from(max.min(room)).unwrap_or(u16::MAX);
        // Skip messages with unsaved invalid lines, which may wait a long time for disk space.
        let oldest = self.unacked.iter().find(|(_, unacked)| unacked.bad_bytes.is_none());
        let is_new_round = oldest.is_some_and(|(oldest, _)| *oldest >= self.round) && self.added.is_none();
        let fits = self.unacked_bytes <= UNCONFIRMED_BYTES_MAX / 2;
        if more > 0 && self.delayed_acks.is_empty() && coming <= max / 2 && is_new_round && fits {
            let id = format!("more-{}", self.next_message);
            let window = self.subscribe_as(&id, more);
            self.added = Some((id, window));
            self.unacked_bytes_max =
                (4 * self.unacked_bytes).clamp(self.unacked_bytes_max, UNCONFIRMED_BYTES_MAX);
            self.round = MessageKey(self.next_message);
        }
    }

    /// Reports to the subscription whether delivery is blocked until some messages are acknowledged.
    fn tell_full(&self) {
        let is_full = self.delayed_acks.is_empty() && self.places.are_used_up();
        self.shared.is_full.store(is_full || self.unacked_bytes >= self.unacked_bytes_max, Ordering::Relaxed);
    }

    /// Reports an overrun if the upstream has pushed more than the session can read in time.
    fn tell_overrun(&mut self) {
        let has_room = self.unacked_bytes <= self.unacked_bytes_max / 2;
        self.unread.take_if(|&mut (_, end)| has_room || self.next_message >= end);
        if self.unacked_bytes >= self.unacked_bytes_max {
            let end = self.next_message + self.places.free() as u64;
            if self.unread.get_or_insert((Instant::now(), end)).0.elapsed() >= UNREAD_MAX {
                let fitting = u16::try_from(self.unacked.len() / 2).unwrap_or(u16::MAX);
                self.shared.overrun.0.get_or_init(|| fitting);
            }
        }
    }

    /// Writes the oldest delayed ACKs, at most `count`. For each of them, the upstream pushes another message.
    fn write_acks(&mut self, count: usize) {
        for done in self.delayed_acks.drain(..count.min(self.delayed_acks.len())) {
            self.connection.ack(&done.token);
            self.places.answered(done.frame_bytes);
        }
    }

    async fn carry(&mut self) -> DriverEnd {
        let is_for_backlog =
            self.settings.subscribe_headers.iter().any(|(name, lane)| name == LANE && lane == BACKLOG);
        let is_rabbitmq_3 = matches!(self.connection.connected().rabbitmq_version(), Some((3, _)));
        loop {
            while let Some((key, answer)) = self.duplicate_answers.pop() {
                self.answer(key, answer);
            }
            self.adjust_credit();
            self.tell_full();
            self.tell_overrun();
            self.pass_watermarks();
            let oldest = self.unacked.first_key_value().map(|(_, unacked)| unacked.since);
            let gives_back_at = oldest.map(|since| since + self.settings.unacked_max);
            let is_idle = self.unacked.is_empty() && self.delayed_acks.is_empty();
            let has_carried_backlog = is_for_backlog && self.next_message > 0;
            let mut answers = Vec::new();
            let has_memory = self.unacked_bytes < self.unacked_bytes_max;
            tokio::select! {
                biased;
                () = self.shared.closing.cancelled() => return DriverEnd::Closed,
                () = self.shared.hands_over.cancelled() => return DriverEnd::HandedOver,
                1.. = self.answers.recv_many(&mut answers, ANSWERS_AT_ONCE) => {
                    answers.into_iter().for_each(|(key, answer)| self.answer(key, answer));
                }
                Some(key) = self.recording.next() => self.acknowledge_if_done(key),
                Some((key, saved)) = self.bad_lines.next() => {
                    if let Err(error) = saved {
                        return error.into();
                    }
                    if let Some(unacked) = self.unacked.get_mut(&key) {
                        unacked.bad_bytes = None;
                    }
                    self.acknowledge_if_done(key);
                }
                () = sleep_until(gives_back_at.unwrap_or_else(Instant::now)), if gives_back_at.is_some() => {
                    return DriverEnd::Overdue(self.settings.unacked_max);
                }
                incoming = next_frame(&mut self.connection, &self.checked, has_memory) => match incoming {
                    Ok(Incoming::Message(message)) => self.deliver(&message),
                    Ok(Incoming::Receipt(_)) => {}
                    Err(end) => return end.into(),
                },
                () = sleep(TICK), if !is_idle => {}
                () = sleep(RENEW_AFTER), if is_idle && is_rabbitmq_3 => return DriverEnd::Idle,
                () = sleep(BACKLOG_DONE_AFTER), if is_idle && has_carried_backlog => return DriverEnd::Idle,
            }
        }
    }

    /// Checks a message, and passes its batches to the subscription.
    fn deliver(&mut self, message: &Message) {
        if let Some((_, window)) = self.added.take_if(|(id, _)| *id == message.subscription) {
            self.places.add(window);
        }
        self.places.came(message.frame_bytes);
        let key = MessageKey(self.next_message);
        self.next_message += 1;
        self.arrived_at = Instant::now();
        let Checked { outcome, numbers, originals } = self.checker.check(key, message);
        let envelope = Envelope::read(|name| message.headers.get(name), &self.settings.mesh);
        let mut unacked = Unacked {
            token: message.ack.clone(),
            since: self.arrived_at,
            frame_bytes: message.frame_bytes,
            memory: 0,
            batches: 1,
            bad_bytes: None,
            numbers: numbers.map(Box::new),
            _guard: envelope.and_then(|it| self.checker.hooks.observer.on_message_arrived(it)),
        };
        let batches = match outcome {
            Outcome::Taken(batches, bad_lines) => {
                unacked.batches = batches.len() + originals;
                unacked.bad_bytes = bad_lines.as_ref().map(|bad| bad.bytes);
                self.bad_lines.extend(bad_lines.map(|bad| bad.saved.map(move |saved| (key, saved)).boxed()));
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
        let oldest = self.unacked.first_key_value().map(|(oldest, _)| *oldest);
        let passing = self.watermarks.partition_point(|(key, _)| oldest.is_none_or(|oldest| *key < oldest));
        self.watermarks
            .drain(..passing)
            .for_each(|(_, watermark)| self.checker.hooks.observer.apply_watermark(&watermark));
    }

    fn answer(&mut self, key: MessageKey, answer: Answer) {
        match answer {
            Answer::Taken => {
                self.unacked.entry(key).and_modify(|it| it.batches = it.batches.saturating_sub(1));
                self.acknowledge_if_done(key);
            }
            Answer::Refused(reason) => {
                let Some(unacked) = self.forget(key) else { return };
                self.refuse(&unacked, &reason);
                let parts = unacked.numbers.map(|it| it.parts).unwrap_or_default();
                let duplicates = self.checker.in_flight.finish(key, &parts);
                self.duplicate_answers
                    .extend(duplicates.into_iter().map(|it| (it, Answer::Refused(reason.clone()))));
            }
        }
    }

    fn refuse(&mut self, unacked: &Unacked, reason: &str) {
        self.connection.nack(&unacked.token, reason);
        self.places.answered(unacked.frame_bytes);
    }

    fn acknowledge_if_done(&mut self, key: MessageKey) {
        let Some(unacked) = self.unacked.get_mut(&key).filter(|unacked| unacked.batches == 0) else { return };
        if let Some(bytes) = unacked.bad_bytes {
            // The body has been freed, so it must no longer count against the memory limit.
            return self.count_memory(key, bytes);
        }
        let numbers = unacked.numbers.take();
        let duplicates = numbers.iter().flat_map(|it| self.checker.in_flight.finish(key, &it.parts));
        self.duplicate_answers.extend(duplicates.map(|it| (it, Answer::Taken)));
        if let Some(recorded) = numbers.and_then(|it| self.checker.hooks.observer.record_message(*it)) {
            self.count_memory(key, 0);
            self.recording.push(recorded.map(move |()| key).boxed());
        } else if let Some(unacked) = self.forget(key) {
            self.delayed_acks.push_back(Unacked { since: Instant::now(), _guard: None, ..unacked });
        }
    }

    /// Sets the memory accounted to a message to `bytes`.
    fn count_memory(&mut self, key: MessageKey, bytes: usize) {
        if let Some(unacked) = self.unacked.get_mut(&key) {
            self.unacked_bytes = self.unacked_bytes - unacked.memory + bytes;
            unacked.memory = bytes;
        }
    }

    fn forget(&mut self, key: MessageKey) -> Option<Unacked> {
        self.unacked.remove(&key).inspect(|unacked| self.unacked_bytes -= unacked.memory)
    }

    /// Writes the pending ACKs and disconnects. The DISCONNECT receipt proves that the upstream received them all.
    async fn disconnect(mut self) -> DriverEnd {
        self.write_acks(usize::MAX);
        // This wakes a subscription that waits for messages.
        drop(self.checked);
        match self.connection.close(CLOSE_LIMIT).await {
            Ok(()) => DriverEnd::Closed,
            Err(end) => end.into(),
        }
    }
}

/// Waits for the next frame. While memory or channel capacity is exhausted, it only maintains heartbeats. This task is
/// the only sender, so free capacity stays available. Cancel-safe.
async fn next_frame<S: AsyncRead + AsyncWrite + Unpin>(
    connection: &mut Connection<S>,
    checked: &mpsc::Sender<(MessageKey, Vec<Batch>)>,
    has_memory: bool,
) -> Result<Incoming, StompEnd> {
    tokio::select! {
        biased;
        Ok(_) = checked.reserve(), if has_memory => connection.next().await,
        end = connection.hold() => Err(end),
    }
}
