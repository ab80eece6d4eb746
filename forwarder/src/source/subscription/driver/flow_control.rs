//! Controls how much the upstream may push to a subscription.
//!
//! STOMP cannot change the prefetch of an existing subscription. The driver therefore delays ACKs to receive less, and
//! subscribes to the same queue again to receive more. It also limits the memory of unacknowledged messages.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;

use super::SubscriptionDriver;
use crate::source::subscription::prefetch::{MAX_PREFETCH_BYTES, SubscribePrefetchLimit};
use crate::source::subscription::{ReceivedMessageId, SubscriptionSettings};
use crate::window::MAX_UNCONFIRMED_BYTES;
use crate::wire::{PREFETCH_BYTES_HEADER, WIRE_VERSION};

/// Tells Artemis whether the consumers of a queue share its messages.
const SUBSCRIPTION_TYPE_HEADER: &str = "subscription-type";
/// Maximum extra subscriptions per session that compensate for messages with a newer wire version. An agent allows 64
/// subscriptions in total.
const MAX_EXTRA_SUBSCRIPTIONS: usize = 60;
/// The session stops reading once unacknowledged bodies reach this size. The prefetch only counts messages, which may
/// be 4 MiB each. The limit grows with the prefetch, up to the in-flight limit of a Graphite pool.
pub(crate) const INITIAL_MAX_UNACKED_BYTES: usize = 16 * 1024 * 1024;
/// When the prefetch grows, the memory limit grows to this multiple of the memory in use.
const MEMORY_LIMIT_GROWTH_FACTOR: usize = 4;
/// The prefetch grows only while unacknowledged messages use at most this much memory.
const MAX_BYTES_FOR_PREFETCH_GROWTH: usize = MAX_UNCONFIRMED_BYTES / 2;
/// A subscription is closed if pushed messages stay unread for this long. While its writes are blocked, RabbitMQ reads
/// neither ACKs nor heartbeats, and it drops the session after 30 s.
pub(crate) const READ_PAUSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum ACK delay. RabbitMQ disconnects a consumer that holds a message for 30 minutes.
const MAX_ACK_DELAY: Duration = Duration::from_secs(5 * 60);
/// The queue is considered empty if no message arrives for this long although the upstream has credit.
const EMPTY_QUEUE_TIMEOUT: Duration = Duration::from_secs(1);

/// An added subscription that has not received a message yet. On a queue with a single active consumer, it may never
/// receive one.
pub(super) struct SubscriptionAwaitingMessage {
    pub(super) id: String,
    pub(super) window: SubscribePrefetchLimit,
}

/// A period in which the memory limit keeps the session from reading what the upstream has pushed.
pub(super) struct SubscriptionMemoryPause {
    started_at: Instant,
    /// The message number up to which the upstream had credit when the pause started.
    credit_end: u64,
}

impl SubscriptionDriver {
    pub(super) fn send_subscribe(&mut self, id: &str, prefetch: u16) -> SubscribePrefetchLimit {
        let SubscriptionSettings { queue, subscribe_headers, .. } = &self.settings;
        let window = self.prefetch_slots.window_for(prefetch);
        let prefetch = prefetch.to_string();
        let window_bytes = window.bytes.to_string();
        let max_window_bytes = MAX_PREFETCH_BYTES.to_string();

        // Each broker supports one of these headers, and pushes without limit if it is missing.
        let mut headers = vec![
            ("prefetch-count", prefetch.as_str()),
            ("activemq.prefetchSize", prefetch.as_str()),
            // Artemis would otherwise interpret the ActiveMQ prefetch as bytes.
            ("consumer-window-size", window_bytes.as_str()),
            // With this header, an agent sends batches as they are stored.
            ("packetboat-wire", WIRE_VERSION),
        ];
        if self.connection.connected_frame().is_packetboat_node() {
            headers.push((PREFETCH_BYTES_HEADER, &max_window_bytes));
        }
        for (name, value) in subscribe_headers {
            headers.push((name, value));
        }

        // Without this header, Artemis multicasts every message to all consumers, and disconnected consumers miss it.
        let has_subscription_type = subscribe_headers
            .iter()
            .any(|(name, _)| name == SUBSCRIPTION_TYPE_HEADER);
        if !has_subscription_type {
            headers.push((SUBSCRIPTION_TYPE_HEADER, "ANYCAST"));
        }

        self.connection.subscribe(queue, id, headers.into_iter());
        window
    }

    /// Adds prefetch to compensate for messages that this node cannot acknowledge until it is upgraded. They keep their
    /// prefetch slots and would otherwise block other messages.
    pub(super) fn add_prefetch_for_unreadable(&mut self) {
        self.unreadable_messages += 1;

        // Add a subscription each time that these messages have used another half of the prefetch.
        let half_prefetch = usize::from(self.settings.prefetch).div_ceil(2).max(1);
        let subscriptions = self.unreadable_messages / half_prefetch;
        if self.unreadable_messages.is_multiple_of(half_prefetch) && subscriptions <= MAX_EXTRA_SUBSCRIPTIONS
        {
            let id = format!("later-{subscriptions}");
            let prefetch = self.settings.prefetch.max(1);
            let window = self.send_subscribe(&id, prefetch);
            self.prefetch_slots.add_window(window);
        }
    }

    /// The number of messages that have arrived, and that the pump has not leased yet.
    pub(super) fn buffered_messages(&self) -> usize {
        let leased_messages = self.shared.leased_messages.load(Ordering::Relaxed);
        usize::try_from(self.next_message - leased_messages).unwrap_or(usize::MAX)
    }

    /// Adjusts how many messages the upstream may push, by delaying ACKs or adding subscriptions.
    pub(super) fn release_acks_and_grow_prefetch(&mut self) {
        let now = Instant::now();
        let leased_messages = self.shared.leased_messages.load(Ordering::Relaxed);
        // Messages that are buffered here or that the upstream may still push.
        let pending_messages = self.prefetch_slots.available() + self.buffered_messages();
        let credit = self.credit.grant_credit(pending_messages, leased_messages, now);

        let is_queue_empty = self.unacked.is_empty() && now >= self.last_arrival_at + EMPTY_QUEUE_TIMEOUT;
        let allowed_acks = if self.connection.connected_frame().is_packetboat_node() || is_queue_empty {
            // ACKs are delayed so that fresh messages do not wait behind a backlog that was already pushed. That cannot
            // happen if the queue is empty, or with an agent, which queues fresh messages separately.
            self.delayed_acks.len()
        } else {
            self.grow_prefetch_if_needed(pending_messages);
            credit
        };

        let overdue_acks = self
            .delayed_acks
            .iter()
            .take_while(|message| now >= message.waiting_since + MAX_ACK_DELAY)
            .count();
        self.write_acks(allowed_acks.max(overdue_acks));
    }

    /// Increases the prefetch if most of it is used by messages that are waiting for receipts. All messages from before
    /// the last increase must be done first, to show that the next hop keeps up.
    ///
    /// A large initial prefetch would queue fresh messages behind the backlog. RabbitMQ also reads neither ACKs nor
    /// heartbeats until it has written everything it may push, so with a large prefetch and a slow Graphite it would
    /// consider this client dead.
    fn grow_prefetch_if_needed(&mut self, pending_messages: usize) {
        let max_pending = self.credit.max_pending_messages();
        let headroom = usize::from(self.settings.max_prefetch).saturating_sub(self.prefetch_slots.capacity());
        let increase = u16::try_from(max_pending.min(headroom)).unwrap_or(u16::MAX);

        let needs_messages = self.delayed_acks.is_empty() && pending_messages <= max_pending / 2;
        let has_memory = self.unacked_bytes <= MAX_BYTES_FOR_PREFETCH_GROWTH;
        let should_grow = increase > 0 && needs_messages && has_memory && self.has_last_increase_settled();
        if !should_grow {
            return;
        }

        let id = format!("more-{}", self.next_message);
        let window = self.send_subscribe(&id, increase);
        self.pending_subscription = Some(SubscriptionAwaitingMessage { id, window });
        self.first_after_increase = ReceivedMessageId(self.next_message);

        let memory_limit = MEMORY_LIMIT_GROWTH_FACTOR * self.unacked_bytes;
        self.max_unacked_bytes = memory_limit.clamp(self.max_unacked_bytes, MAX_UNCONFIRMED_BYTES);
    }

    /// Whether the last added subscription is in use, and the oldest unfinished message arrived after it was added.
    fn has_last_increase_settled(&self) -> bool {
        // Skip messages with unsaved invalid lines, which may wait a long time for disk space.
        let oldest = self
            .unacked
            .iter()
            .find(|(_, message)| message.dead_letter_bytes.is_none());
        self.pending_subscription.is_none()
            && oldest.is_some_and(|(key, _)| *key >= self.first_after_increase)
    }

    pub(super) fn is_at_memory_limit(&self) -> bool {
        self.unacked_bytes >= self.max_unacked_bytes
    }

    /// Reports to the subscription whether delivery is blocked until some messages are acknowledged.
    pub(super) fn update_blocked_flag(&self) {
        let is_prefetch_exhausted = self.delayed_acks.is_empty() && self.prefetch_slots.is_exhausted();
        let is_blocked = is_prefetch_exhausted || self.is_at_memory_limit();
        self.shared.is_blocked.store(is_blocked, Ordering::Relaxed);
    }

    /// Reports an overrun if the upstream has pushed more than the session can read in time.
    pub(super) fn check_for_memory_overrun(&mut self) {
        if let Some(pause) = &self.read_pause {
            let has_freed_memory = self.unacked_bytes <= self.max_unacked_bytes / 2;
            let has_caught_up = self.next_message >= pause.credit_end;
            if has_freed_memory || has_caught_up {
                self.read_pause = None;
            }
        }
        if !self.is_at_memory_limit() {
            return;
        }

        let credit_end = self.next_message + self.prefetch_slots.available() as u64;
        let pause = self
            .read_pause
            .get_or_insert(SubscriptionMemoryPause { started_at: Instant::now(), credit_end });
        if pause.started_at.elapsed() >= READ_PAUSE_TIMEOUT {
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
    pub(super) fn write_acks(&mut self, count: usize) {
        for message in self.delayed_acks.drain(..count.min(self.delayed_acks.len())) {
            self.connection.ack(&message.token);
            self.prefetch_slots.on_ack(message.frame_bytes);
        }
    }
}
