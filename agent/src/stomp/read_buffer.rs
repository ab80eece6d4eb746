//! Adaptive read buffer for one session. It stays small under light traffic, so that thousands of idle producers are
//! cheap, and grows for a busy producer. Any further growth for a large frame is charged to the memory budget that all
//! sessions share.

use super::refusal::Refusal;
use crate::clients::budget::Share;

/// The read size of a new or idle session.
const SIZE_MIN: usize = 1024;
/// Maximum read size for a busy session. A larger buffer is charged to the shared budget.
const SIZE_USUAL: usize = 64 * 1024;
/// An empty buffer with more capacity than this is worth freeing.
const MAX_IDLE_CAPACITY: usize = 2 * SIZE_MIN;

/// Bytes that have been read but not yet parsed.
#[derive(Debug)]
pub(super) struct ReadBuffer {
    bytes: Vec<u8>,
    /// The free space to provide for the next read.
    want: usize,
    /// The size of the largest frame. The buffer need not grow beyond it.
    frame_bytes_max: usize,
    share: Share,
}

impl ReadBuffer {
    /// Creates a buffer for frames of up to `max_frame_bytes`. Large frames are charged to `memory_share`.
    pub(super) fn new(max_frame_bytes: usize, memory_share: Share) -> Self {
        Self { bytes: Vec::new(), want: SIZE_MIN, frame_bytes_max: max_frame_bytes, share: memory_share }
    }

    /// Returns the buffer to read into, which contains the unparsed bytes followed by spare capacity.
    pub(super) fn ready(&mut self) -> Result<&mut Vec<u8>, Refusal> {
        let needed_capacity = self.bytes.len() + self.want;
        let is_oversized = self.bytes.is_empty() && self.bytes.capacity() > 2 * self.want;

        if needed_capacity > self.bytes.capacity() {
            self.grow(needed_capacity)?;
        } else if is_oversized {
            self.bytes.shrink_to(self.want);
            self.share.resize(0);
        }
        Ok(&mut self.bytes)
    }

    /// Grows the buffer to at least `needed_capacity`, as far as the shared budget allows.
    fn grow(&mut self, needed_capacity: usize) -> Result<(), Refusal> {
        // Double the size, so that a frame arriving in small chunks is not copied once per chunk.
        let doubled_size = (2 * self.bytes.len()).min(self.frame_bytes_max);
        let mut capacity = needed_capacity.max(doubled_size);

        let is_granted = if capacity > SIZE_USUAL { self.share.resize(capacity) } else { true };
        if !is_granted {
            if self.bytes.len() >= SIZE_USUAL {
                // The session is about to close. Free its memory now, because another session may need it.
                self.bytes = Vec::new();
                self.share.resize(0);
                return Err(Refusal::Memory);
            }
            // A normal-sized frame always fits, even if other sessions have exhausted the budget.
            capacity = SIZE_USUAL;
        }

        self.bytes.reserve_exact(capacity - self.bytes.len());
        Ok(())
    }

    /// Adjusts the next read size after a read of `bytes_read` bytes.
    pub(super) fn filled(&mut self, bytes_read: usize) {
        let is_full = self.bytes.len() == self.bytes.capacity();
        let is_short_read = bytes_read < self.want / 8;

        if is_full {
            self.want = (2 * self.want).min(SIZE_USUAL);
        } else if is_short_read {
            self.want = (self.want / 2).max(SIZE_MIN);
        }
    }

    /// Whether the buffer is empty but still has excess capacity.
    pub(super) fn is_roomy(&self) -> bool {
        self.bytes.is_empty() && self.bytes.capacity() > MAX_IDLE_CAPACITY
    }

    /// Frees the memory, unless there are unread bytes.
    pub(super) fn release(&mut self) {
        if self.bytes.is_empty() {
            self.bytes = Vec::new();
            self.want = SIZE_MIN;
            self.share.resize(0);
        }
    }

    pub(super) fn unread(&self) -> &[u8] {
        &self.bytes
    }

    /// Removes the first `bytes` unread bytes.
    pub(super) fn consume(&mut self, bytes: usize) {
        self.bytes.drain(..bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clients::budget::Budget;

    fn read(buffer: &mut ReadBuffer, bytes: usize) {
        let target = buffer.ready().unwrap();
        let bytes = bytes.min(target.capacity() - target.len());
        target.resize(target.len() + bytes, b'x');
        buffer.filled(bytes);
    }

    fn with_most_of_a_large_frame(budget: &Budget) -> ReadBuffer {
        let mut buffer = ReadBuffer::new(400_000, budget.share(None));
        while buffer.unread().len() < 360_000 {
            read(&mut buffer, 10_000);
        }
        buffer
    }

    #[test]
    fn the_buffer_grows_with_the_data_and_shrinks_again() {
        let mut buffer = ReadBuffer::new(1 << 20, Budget::new(0).share(None));
        for _ in 0..10 {
            read(&mut buffer, usize::MAX);
            buffer.consume(buffer.unread().len());
        }
        assert_eq!(buffer.bytes.capacity(), SIZE_USUAL);

        for _ in 0..10 {
            read(&mut buffer, 50);
            buffer.consume(50);
        }
        assert!(buffer.bytes.capacity() <= 2 * SIZE_MIN, "{}", buffer.bytes.capacity());
    }

    #[test]
    fn a_large_frame_takes_from_the_budget_and_returns_it() {
        let budget = Budget::new(1 << 20);
        let mut buffer = with_most_of_a_large_frame(&budget);
        assert_eq!(buffer.share.amount(), 400_000, "as large as a frame can be");

        buffer.consume(buffer.unread().len());
        read(&mut buffer, 10);
        assert_eq!(buffer.share.amount(), 0);
    }

    #[test]
    fn an_idle_buffer_shrinks_but_keeps_unread_bytes() {
        let budget = Budget::new(1 << 20);
        let mut buffer = with_most_of_a_large_frame(&budget);
        assert!(!buffer.is_roomy());
        buffer.release();
        assert!(buffer.unread().len() >= 360_000);

        buffer.consume(buffer.unread().len());
        assert!(buffer.is_roomy());
        buffer.release();
        assert!(!buffer.is_roomy());
        assert_eq!(buffer.share.amount(), 0);

        read(&mut buffer, 10);
        assert!(!buffer.is_roomy(), "{}", buffer.bytes.capacity());
    }

    #[test]
    fn frames_of_usual_size_need_no_budget() {
        let mut buffer = ReadBuffer::new(1 << 20, Budget::new(0).share(None));
        for _ in 0..100 {
            while buffer.unread().len() < 60_000 {
                read(&mut buffer, 10_000);
            }
            buffer.consume(buffer.unread().len());
        }
    }

    #[test]
    fn without_budget_a_large_frame_is_rejected() {
        let mut buffer = ReadBuffer::new(1 << 20, Budget::new(100_000).share(None));
        let errors = std::iter::repeat_with(|| {
            read(&mut buffer, 10_000);
            buffer.ready().err()
        });
        assert_eq!(errors.take(100).flatten().next(), Some(Refusal::Memory));
    }
}
