//! The write queue of a connection. Small frames share one buffer, and large bodies are queued without copying.

use std::collections::VecDeque;
use std::io::IoSlice;

use bytes::{Buf, BufMut, Bytes, BytesMut};

/// Bodies of at least this size are not copied. Smaller bodies are cheaper to copy than to queue separately.
const MIN_ZERO_COPY_BYTES: usize = 4 * 1024;

/// Bytes that are waiting to be written. [`Buf`] consumes them from the front.
#[derive(Debug, Default)]
pub(super) struct StompFrameWriteQueue {
    /// The bytes before `tail`. No element is empty.
    chunks: VecDeque<Bytes>,
    tail: BytesMut,
}

impl StompFrameWriteQueue {
    /// The buffer to append to.
    pub(super) fn tail_mut(&mut self) -> &mut BytesMut {
        &mut self.tail
    }

    /// Appends a body.
    pub(super) fn append_body(&mut self, body: &Bytes) {
        if body.len() < MIN_ZERO_COPY_BYTES {
            self.tail.put_slice(body);
            return;
        }

        // The bytes that are already buffered must be written before the body.
        let earlier_bytes = self.tail.split().freeze();
        if !earlier_bytes.is_empty() {
            self.chunks.push_back(earlier_bytes);
        }
        self.chunks.push_back(body.clone());
    }

    /// Whether the queue is empty.
    pub(super) fn is_empty(&self) -> bool {
        self.chunks.is_empty() && self.tail.is_empty()
    }
}

impl Buf for StompFrameWriteQueue {
    fn remaining(&self) -> usize {
        self.chunks.iter().map(Bytes::len).sum::<usize>() + self.tail.len()
    }

    fn chunk(&self) -> &[u8] {
        match self.chunks.front() {
            Some(chunk) => chunk,
            None => &self.tail,
        }
    }

    fn chunks_vectored<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        let mut count = 0;
        for (slice, chunk) in slices.iter_mut().zip(&self.chunks) {
            *slice = IoSlice::new(chunk);
            count += 1;
        }

        if !self.tail.is_empty() && count < slices.len() {
            slices[count] = IoSlice::new(&self.tail);
            count += 1;
        }
        count
    }

    fn advance(&mut self, mut count: usize) {
        while let Some(bytes) = self.chunks.front_mut() {
            let step = count.min(bytes.len());
            bytes.advance(step);
            count -= step;
            if bytes.has_remaining() {
                return;
            }
            self.chunks.pop_front();
        }

        self.tail.advance(count);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn bytes_are_written_in_the_order_they_were_put_in(
            chunks in prop::collection::vec((any::<u8>(), 0usize..2 * MIN_ZERO_COPY_BYTES, any::<bool>()), 0..12),
            steps in prop::collection::vec(1usize..3 * MIN_ZERO_COPY_BYTES, 1..8),
            slices in 1usize..6,
        ) {
            let mut outbox = StompFrameWriteQueue::default();
            let mut expected = Vec::new();
            for (byte, length, is_body) in chunks {
                let chunk = Bytes::from(vec![byte; length]);
                if is_body { outbox.append_body(&chunk) } else { outbox.tail_mut().put_slice(&chunk) }
                expected.extend_from_slice(&chunk);
            }

            let mut output = Vec::new();
            let mut steps = steps.into_iter().cycle();
            while !outbox.is_empty() {
                prop_assert_eq!(outbox.remaining(), expected.len() - output.len());
                prop_assert!(!outbox.chunk().is_empty());

                let mut vectored = vec![IoSlice::new(&[]); slices];
                let slice_count = outbox.chunks_vectored(&mut vectored);
                let pending_bytes: Vec<u8> = vectored[..slice_count].iter().flat_map(|slice| slice.to_vec()).collect();
                let write_size = steps.next().unwrap_or(1).min(pending_bytes.len());
                output.extend_from_slice(&pending_bytes[..write_size]);
                outbox.advance(write_size);
            }

            prop_assert_eq!(output, expected);
        }
    }

    #[test]
    fn a_large_body_is_not_copied() {
        let mut outbox = StompFrameWriteQueue::default();
        let body = Bytes::from(vec![b'x'; MIN_ZERO_COPY_BYTES]);

        outbox.append_body(&body);
        assert_eq!(outbox.chunk().as_ptr(), body.as_ptr());
    }
}
