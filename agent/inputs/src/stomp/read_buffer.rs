//! Adaptive read buffer for one session. It stays small under light traffic, so that thousands of idle producers are
//! cheap, and grows for a busy producer. Any further growth for a large frame is charged to the memory budget that all
//! sessions share.

use access::clients::budget::ResourceBudgetShare;

use super::error::StompSessionRejection;

/// The read size of a new or idle session.
const MIN_READ_SIZE: usize = 1024;
/// Maximum read size for a busy session.
const MAX_READ_SIZE: usize = 64 * 1024;
/// The capacity that every session may have. A larger buffer is charged to the shared budget in full.
const MAX_UNCHARGED_CAPACITY: usize = MAX_READ_SIZE;
/// An empty buffer with more capacity than this is worth freeing.
const MAX_IDLE_CAPACITY: usize = 2 * MIN_READ_SIZE;

/// Bytes that have been read but not yet parsed.
#[derive(Debug)]
pub(super) struct SessionReadBuffer {
    bytes: Vec<u8>,
    /// The free space to provide for the next read.
    read_size: usize,
    /// The size of the largest frame. The buffer need not grow beyond it.
    max_frame_bytes: usize,
    memory_share: ResourceBudgetShare,
}

impl SessionReadBuffer {
    /// Creates a buffer for frames of up to `max_frame_bytes`. Large frames are charged to `memory_share`.
    pub(super) fn new(max_frame_bytes: usize, memory_share: ResourceBudgetShare) -> Self {
        Self {
            bytes: Vec::new(),
            read_size: MIN_READ_SIZE,
            max_frame_bytes,
            memory_share,
        }
    }

    /// Returns the buffer to read into, which contains the unparsed bytes followed by spare capacity.
    pub(super) fn prepare_for_read(&mut self) -> Result<&mut Vec<u8>, StompSessionRejection> {
        let needed_capacity = self.bytes.len() + self.read_size;
        let is_oversized = self.bytes.is_empty() && self.bytes.capacity() > 2 * self.read_size;

        if needed_capacity > self.bytes.capacity() {
            self.grow(needed_capacity)?;
        } else if is_oversized {
            self.bytes.shrink_to(self.read_size);
            self.memory_share.try_resize(0);
        }
        Ok(&mut self.bytes)
    }

    /// Grows the buffer to at least `needed_capacity`, as far as the shared budget allows.
    fn grow(&mut self, needed_capacity: usize) -> Result<(), StompSessionRejection> {
        // Double the size, so that a frame arriving in small chunks is not copied once per chunk.
        let doubled_size = (2 * self.bytes.len()).min(self.max_frame_bytes);
        let mut capacity = needed_capacity.max(doubled_size);

        let is_granted = if capacity > MAX_UNCHARGED_CAPACITY {
            self.memory_share.try_resize(capacity)
        } else {
            true
        };
        if !is_granted {
            if self.bytes.len() >= MAX_UNCHARGED_CAPACITY {
                // The session is about to close. Free its memory now, because another session may need it.
                self.bytes = Vec::new();
                self.memory_share.try_resize(0);
                return Err(StompSessionRejection::MemoryExhausted);
            }
            // A normal-sized frame always fits, even if other sessions have exhausted the budget.
            capacity = MAX_UNCHARGED_CAPACITY;
        }

        self.bytes.reserve_exact(capacity - self.bytes.len());
        Ok(())
    }

    /// Adjusts the next read size after a read of `bytes_read` bytes.
    pub(super) fn adapt_read_size(&mut self, bytes_read: usize) {
        let is_full = self.bytes.len() == self.bytes.capacity();
        let is_short_read = bytes_read < self.read_size / 8;

        if is_full {
            self.read_size = (2 * self.read_size).min(MAX_READ_SIZE);
        } else if is_short_read {
            self.read_size = (self.read_size / 2).max(MIN_READ_SIZE);
        }
    }

    /// Whether the buffer is empty but still has excess capacity.
    pub(super) fn has_excess_capacity(&self) -> bool {
        self.bytes.is_empty() && self.bytes.capacity() > MAX_IDLE_CAPACITY
    }

    /// Frees the memory, unless there are unparsed bytes.
    pub(super) fn release_memory(&mut self) {
        if self.bytes.is_empty() {
            self.bytes = Vec::new();
            self.read_size = MIN_READ_SIZE;
            self.memory_share.try_resize(0);
        }
    }

    pub(super) fn unparsed_bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Removes the first `bytes` unparsed bytes.
    pub(super) fn consume(&mut self, bytes: usize) {
        self.bytes.drain(..bytes);
    }
}

#[cfg(test)]
mod tests {
    use access::clients::budget::ResourceBudget;

    use super::*;

    fn simulate_read(buffer: &mut SessionReadBuffer, bytes: usize) {
        let target = buffer.prepare_for_read().unwrap();
        let bytes = bytes.min(target.capacity() - target.len());
        target.resize(target.len() + bytes, b'x');
        buffer.adapt_read_size(bytes);
    }

    fn with_most_of_a_large_frame(budget: &ResourceBudget) -> SessionReadBuffer {
        let mut buffer = SessionReadBuffer::new(400_000, budget.empty_share(None));
        while buffer.unparsed_bytes().len() < 360_000 {
            simulate_read(&mut buffer, 10_000);
        }
        buffer
    }

    #[test]
    fn the_buffer_grows_with_the_data_and_shrinks_again() {
        let mut buffer = SessionReadBuffer::new(1 << 20, ResourceBudget::new(0).empty_share(None));
        for _ in 0..10 {
            simulate_read(&mut buffer, usize::MAX);
            buffer.consume(buffer.unparsed_bytes().len());
        }
        assert_eq!(buffer.bytes.capacity(), MAX_READ_SIZE);

        for _ in 0..10 {
            simulate_read(&mut buffer, 50);
            buffer.consume(50);
        }
        assert!(buffer.bytes.capacity() <= 2 * MIN_READ_SIZE, "{}", buffer.bytes.capacity());
    }

    #[test]
    fn a_large_frame_takes_from_the_budget_and_returns_it() {
        let budget = ResourceBudget::new(1 << 20);
        let mut buffer = with_most_of_a_large_frame(&budget);
        assert_eq!(buffer.memory_share.amount(), 400_000, "as large as a frame can be");

        buffer.consume(buffer.unparsed_bytes().len());
        simulate_read(&mut buffer, 10);
        assert_eq!(buffer.memory_share.amount(), 0);
    }

    #[test]
    fn an_idle_buffer_shrinks_but_keeps_unread_bytes() {
        let budget = ResourceBudget::new(1 << 20);
        let mut buffer = with_most_of_a_large_frame(&budget);
        assert!(!buffer.has_excess_capacity());
        buffer.release_memory();
        assert!(buffer.unparsed_bytes().len() >= 360_000);

        buffer.consume(buffer.unparsed_bytes().len());
        assert!(buffer.has_excess_capacity());
        buffer.release_memory();
        assert!(!buffer.has_excess_capacity());
        assert_eq!(buffer.memory_share.amount(), 0);

        simulate_read(&mut buffer, 10);
        assert!(!buffer.has_excess_capacity(), "{}", buffer.bytes.capacity());
    }

    #[test]
    fn frames_of_usual_size_need_no_budget() {
        let mut buffer = SessionReadBuffer::new(1 << 20, ResourceBudget::new(0).empty_share(None));
        for _ in 0..100 {
            while buffer.unparsed_bytes().len() < 60_000 {
                simulate_read(&mut buffer, 10_000);
            }
            buffer.consume(buffer.unparsed_bytes().len());
        }
    }

    #[test]
    fn without_budget_a_large_frame_is_rejected() {
        let mut buffer = SessionReadBuffer::new(1 << 20, ResourceBudget::new(100_000).empty_share(None));
        let errors = std::iter::repeat_with(|| {
            simulate_read(&mut buffer, 10_000);
            buffer.prepare_for_read().err()
        });
        assert_eq!(errors.take(100).flatten().next(), Some(StompSessionRejection::MemoryExhausted));
    }
}
