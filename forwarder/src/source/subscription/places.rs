//! Prefetch accounting: how many more messages the upstream may push without an ACK. Does no I/O.
//!
//! RabbitMQ and ActiveMQ Classic count messages. Artemis counts frame bytes and pushes while any credit remains, so its
//! message count is estimated from the sizes of the frames received.

/// The assumed frame size until the first frame arrives.
const FRAME_BYTES: usize = 4096;
/// The largest byte window that a subscription requests.
pub(super) const WINDOW_BYTES_MAX: usize = 8 * 1024 * 1024;

/// The messages and bytes that one SUBSCRIBE allows.
#[derive(Debug, Clone, Copy)]
pub(super) struct Window {
    pub(super) messages: u16,
    pub(super) bytes: usize,
}

/// The prefetch slots of all subscriptions in a session.
#[derive(Debug)]
pub(super) struct Places {
    /// Whether the upstream limits bytes rather than messages.
    counts_bytes: bool,
    /// The combined windows of the subscriptions.
    messages: usize,
    bytes: usize,
    /// The number of unacknowledged messages and their total frame size.
    taken: usize,
    taken_bytes: usize,
    /// The average frame size.
    frame_bytes: usize,
}

impl Places {
    pub(super) fn new(counts_bytes: bool) -> Self {
        Self { counts_bytes, messages: 0, bytes: 0, taken: 0, taken_bytes: 0, frame_bytes: FRAME_BYTES }
    }

    /// The window for this many messages.
    pub(super) fn window(&self, messages: u16) -> Window {
        let bytes = (usize::from(messages) * self.frame_bytes).clamp(1, WINDOW_BYTES_MAX);
        Window { messages, bytes }
    }

    pub(super) fn add(&mut self, window: Window) {
        self.messages += usize::from(window.messages);
        self.bytes += window.bytes;
    }

    /// Records the arrival of a message with this frame size.
    pub(super) fn came(&mut self, frame_bytes: usize) {
        self.taken += 1;
        self.taken_bytes += frame_bytes;
        self.frame_bytes = self.taken_bytes.div_ceil(self.taken);
    }

    /// Records an ACK or NACK for a message with this frame size.
    pub(super) fn answered(&mut self, frame_bytes: usize) {
        self.taken -= 1;
        self.taken_bytes -= frame_bytes;
    }

    /// How many messages may be unacknowledged.
    pub(super) fn all(&self) -> usize {
        if !self.counts_bytes {
            return self.messages;
        }

        let free_bytes = self.bytes.saturating_sub(self.taken_bytes);
        self.taken + free_bytes.div_ceil(self.frame_bytes)
    }

    /// Whether the prefetch is exhausted. An agent that has exceeded the message count is limiting bytes instead.
    pub(super) fn are_used_up(&self) -> bool {
        self.all() == self.taken
    }

    /// How many more messages the upstream may push.
    pub(super) fn free(&self) -> usize {
        self.all().saturating_sub(self.taken)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn places(counts_bytes: bool) -> Places {
        let mut slots = Places::new(counts_bytes);
        slots.add(slots.window(128));
        slots
    }

    #[test]
    fn most_upstreams_count_messages() {
        let mut slots = places(false);

        for _ in 0..128 {
            slots.came(1_000_000);
        }
        assert_eq!((slots.all(), slots.free()), (128, 0));

        slots.answered(1_000_000);
        assert_eq!((slots.all(), slots.free()), (128, 1));
    }

    #[test]
    fn artemis_counts_bytes_and_pushes_while_any_are_left() {
        let mut large = places(true);
        assert_eq!(large.all(), 128);

        for _ in 0..8 {
            large.came(65_000);
        }
        assert_eq!((large.all(), large.free()), (9, 1), "4288 bytes are left");

        large.came(65_000);
        assert_eq!((large.all(), large.free()), (9, 0));

        large.add(large.window(100));
        assert_eq!(large.free(), 100, "the next window is for messages of that size");

        let mut small = places(true);
        small.came(512);
        assert_eq!(small.all(), 1024);
    }
}
