//! How many more messages the upstream may push without an ACK. Pure.
//!
//! RabbitMQ and ActiveMQ Classic count messages. Artemis counts the bytes of their frames, and pushes while any are
//! left. So there the number of messages follows from the size of those that came.

/// The size of a frame while none has come.
const FRAME_BYTES: usize = 4096;
/// A subscription does not ask for more bytes than this.
pub(super) const WINDOW_BYTES_MAX: usize = 8 * 1024 * 1024;

/// The messages and bytes that one SUBSCRIBE allows.
#[derive(Debug, Clone, Copy)]
pub(super) struct Window {
    pub(super) messages: u16,
    pub(super) bytes: usize,
}

/// The messages that the upstream may push without an ACK, over all subscriptions of a session.
#[derive(Debug)]
pub(super) struct Places {
    counts_bytes: bool,
    messages: usize,
    bytes: usize,
    /// Messages without an ACK, and the bytes of their frames.
    taken: usize,
    taken_bytes: usize,
    /// The usual size of a frame.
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

    /// A message came whose frame has this size.
    pub(super) fn came(&mut self, frame_bytes: usize) {
        self.taken += 1;
        self.taken_bytes += frame_bytes;
        self.frame_bytes = self.taken_bytes.div_ceil(self.taken);
    }

    /// An ACK or a NACK for such a message was written.
    pub(super) fn answered(&mut self, frame_bytes: usize) {
        self.taken -= 1;
        self.taken_bytes -= frame_bytes;
    }

    /// How many messages may be without an ACK.
    pub(super) fn all(&self) -> usize {
        if !self.counts_bytes {
            return self.messages;
        }
        self.taken + self.bytes.saturating_sub(self.taken_bytes).div_ceil(self.frame_bytes)
    }

    /// Whether the upstream pushes nothing more. An agent that has pushed beyond the number counts bytes instead.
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
        let mut places = Places::new(counts_bytes);
        places.add(places.window(128));
        places
    }

    #[test]
    fn most_upstreams_count_messages() {
        let mut places = places(false);
        (0..128).for_each(|_| places.came(1_000_000));
        assert_eq!((places.all(), places.free()), (128, 0));
        places.answered(1_000_000);
        assert_eq!((places.all(), places.free()), (128, 1));
    }

    #[test]
    fn artemis_counts_bytes_and_pushes_while_any_are_left() {
        let mut large = places(true);
        assert_eq!(large.all(), 128);
        (0..8).for_each(|_| large.came(65_000));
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
