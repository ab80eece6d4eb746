//! Prefetch accounting: how many more messages the upstream may push without an ACK. Does no I/O.
//!
//! RabbitMQ and ActiveMQ Classic count messages. Artemis counts frame bytes and pushes while any credit remains, so its
//! message count is estimated from the sizes of the frames received.

/// The assumed frame size until the first frame arrives.
const ASSUMED_FRAME_BYTES: usize = 4096;
/// The largest byte window that a subscription requests.
pub(super) const MAX_PREFETCH_BYTES: usize = 8 * 1024 * 1024;

/// The window of one subscription: how much the upstream may push before it must wait for an ACK. It is given in both
/// messages and bytes, because upstreams differ in which they count.
#[derive(Debug, Clone, Copy)]
pub(super) struct SubscribePrefetchLimit {
    pub(super) messages: u16,
    pub(super) bytes: usize,
}

/// The prefetch slots of all subscriptions in a session. A message occupies one slot from its arrival until its ACK or
/// NACK.
#[derive(Debug)]
pub(super) struct PrefetchSlots {
    /// Whether the upstream limits bytes rather than messages.
    counts_bytes: bool,
    /// The combined windows of the subscriptions.
    max_messages: usize,
    max_bytes: usize,
    /// The number of unacknowledged messages and their total frame size.
    unacked_messages: usize,
    unacked_bytes: usize,
    /// The average frame size of the unacknowledged messages as of the last arrival. Converts between bytes and slots.
    average_frame_bytes: usize,
}

impl PrefetchSlots {
    pub(super) fn new(counts_bytes: bool) -> Self {
        Self {
            counts_bytes,
            max_messages: 0,
            max_bytes: 0,
            unacked_messages: 0,
            unacked_bytes: 0,
            average_frame_bytes: ASSUMED_FRAME_BYTES,
        }
    }

    /// The window to request for this many messages. Its byte limit assumes that they have the average frame size.
    pub(super) fn window_for(&self, messages: u16) -> SubscribePrefetchLimit {
        let bytes = (usize::from(messages) * self.average_frame_bytes).clamp(1, MAX_PREFETCH_BYTES);
        SubscribePrefetchLimit { messages, bytes }
    }

    pub(super) fn add_window(&mut self, window: SubscribePrefetchLimit) {
        self.max_messages += usize::from(window.messages);
        self.max_bytes += window.bytes;
    }

    /// Records the arrival of a message with this frame size.
    pub(super) fn on_message(&mut self, frame_bytes: usize) {
        self.unacked_messages += 1;
        self.unacked_bytes += frame_bytes;
        self.average_frame_bytes = self.unacked_bytes.div_ceil(self.unacked_messages);
    }

    /// Records an ACK or NACK for a message with this frame size.
    pub(super) fn on_ack(&mut self, frame_bytes: usize) {
        self.unacked_messages -= 1;
        self.unacked_bytes -= frame_bytes;
    }

    /// How many messages may be unacknowledged.
    pub(super) fn capacity(&self) -> usize {
        if !self.counts_bytes {
            return self.max_messages;
        }

        let free_bytes = self.max_bytes.saturating_sub(self.unacked_bytes);
        self.unacked_messages + free_bytes.div_ceil(self.average_frame_bytes)
    }

    /// Whether the upstream must wait for an ACK before it can push more.
    ///
    /// An upstream that enforces the message limit stops exactly at the capacity. An upstream agent may enforce the
    /// byte limit of the SUBSCRIBE instead, and so push more messages than that. Exceeding the capacity thus shows that
    /// the message limit does not block the upstream, which is why this uses `==` rather than `<=`.
    pub(super) fn is_exhausted(&self) -> bool {
        self.capacity() == self.unacked_messages
    }

    /// How many more messages the upstream may push.
    pub(super) fn available(&self) -> usize {
        self.capacity().saturating_sub(self.unacked_messages)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn new_slots(counts_bytes: bool) -> PrefetchSlots {
        let mut slots = PrefetchSlots::new(counts_bytes);
        slots.add_window(slots.window_for(128));
        slots
    }

    #[test]
    fn most_upstreams_count_messages() {
        let mut slots = new_slots(false);

        for _ in 0..128 {
            slots.on_message(1_000_000);
        }
        assert_eq!((slots.capacity(), slots.available()), (128, 0));

        slots.on_ack(1_000_000);
        assert_eq!((slots.capacity(), slots.available()), (128, 1));
    }

    #[test]
    fn artemis_counts_bytes_and_pushes_while_any_are_left() {
        let mut large = new_slots(true);
        assert_eq!(large.capacity(), 128);

        for _ in 0..8 {
            large.on_message(65_000);
        }
        assert_eq!((large.capacity(), large.available()), (9, 1), "4288 bytes are left");

        large.on_message(65_000);
        assert_eq!((large.capacity(), large.available()), (9, 0));

        large.add_window(large.window_for(100));
        assert_eq!(large.available(), 100, "the next window is for messages of that size");

        let mut small = new_slots(true);
        small.on_message(512);
        assert_eq!(small.capacity(), 1024);
    }
}
