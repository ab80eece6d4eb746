//! Dictionary and delta encoding for frame heads. Most header lines repeat an earlier line with slightly different
//! numbers.
//!
//! A head is split into chunks after each newline and comma. The shape of a chunk is its text with each number replaced
//! by `0`. Both ends cache recent shapes, each with its last numbers. A chunk is encoded as one tag byte,
//! `shape_index << 1 | has_deltas`, followed by any deltas.
//!
//! For example, the line `receipt:41` has the shape `receipt:0` and the number 41. If the next head contains
//! `receipt:42`, that line takes two bytes: the tag of the cached shape, and the delta 1.

use std::io::Write as _;

use crate::series_codec::{
    SeriesDecodeError, read_delta, read_length_prefixed, write_delta, write_length_prefixed,
};

/// The capacity of the shape cache, which evicts in FIFO order.
const MAX_SHAPES: u8 = 127;
/// The reserved index that announces a new shape.
const NEW_SHAPE_INDEX: u8 = MAX_SHAPES;
/// The bit of a tag that announces deltas.
const HAS_DELTAS_FLAG: u8 = 1;
/// Stands for a number in a shape.
const NUMBER_PLACEHOLDER: u8 = b'0';
/// Longer chunks are split.
const MAX_CHUNK_BYTES: usize = 64;
/// Larger numbers are split.
const NUMBER_SPLIT_THRESHOLD: i64 = 10i64.pow(18);

/// The shapes that one direction of a connection has used.
#[derive(Debug, Default)]
pub(super) struct FrameHeadDictionary {
    chunks: Vec<HeaderShapeAndNumbers>,
    /// The index for the next new shape.
    next_index: u8,
}

#[derive(Debug, Default)]
struct HeaderShapeAndNumbers {
    shape: Vec<u8>,
    numbers: Vec<i64>,
}

impl FrameHeadDictionary {
    pub(super) fn encode(&mut self, head: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        let mut chunk = HeaderShapeAndNumbers::default();
        for segment in head.split_inclusive(|byte| matches!(byte, b'\n' | b',')) {
            for text in segment.chunks(MAX_CHUNK_BYTES) {
                chunk.parse_text(text);
                self.encode_chunk(&chunk, &mut out);
            }
        }
        out
    }

    fn encode_chunk(&mut self, chunk: &HeaderShapeAndNumbers, out: &mut Vec<u8>) {
        let cached_index = self.find_shape(&chunk.shape);
        let index = match cached_index {
            Some(index) => index,
            None => self.insert_shape(&chunk.shape),
        };

        let previous_numbers = &mut self.chunks[usize::from(index)].numbers;
        let has_deltas = *previous_numbers != chunk.numbers;
        let flags = if has_deltas { HAS_DELTAS_FLAG } else { 0 };

        if cached_index.is_some() {
            out.push(index << 1 | flags);
        } else {
            out.push(NEW_SHAPE_INDEX << 1 | flags);
            write_length_prefixed(&chunk.shape, out);
        }

        if has_deltas {
            for (previous, &number) in previous_numbers.iter_mut().zip(&chunk.numbers) {
                write_delta(number, *previous, out);
                *previous = number;
            }
        }
    }

    /// Fails if the decoded head exceeds `max_bytes`.
    pub(super) fn decode(
        &mut self,
        mut input: &[u8],
        max_bytes: usize,
    ) -> Result<Vec<u8>, SeriesDecodeError> {
        let mut head = Vec::new();
        while let Some(&tag) = input.split_off_first() {
            let mut index = tag >> 1;
            if index == NEW_SHAPE_INDEX {
                let shape = read_length_prefixed(&mut input)?;
                if shape.is_empty() || shape.len() > MAX_CHUNK_BYTES {
                    return Err(SeriesDecodeError::Corrupt);
                }
                index = self.insert_shape(shape);
            }

            let chunk = self
                .chunks
                .get_mut(usize::from(index))
                .ok_or(SeriesDecodeError::Corrupt)?;
            if tag & HAS_DELTAS_FLAG != 0 {
                for number in &mut chunk.numbers {
                    *number = read_delta(&mut input, *number)?;
                }
            }

            chunk.write_text(&mut head);
            if head.len() > max_bytes {
                return Err(SeriesDecodeError::TooLong);
            }
        }
        Ok(head)
    }

    /// The index of `shape` in the cache.
    fn find_shape(&self, shape: &[u8]) -> Option<u8> {
        let index = self.chunks.iter().position(|chunk| chunk.shape == shape)?;
        u8::try_from(index).ok()
    }

    /// Caches a shape with all its numbers set to 0. Returns its index.
    fn insert_shape(&mut self, shape: &[u8]) -> u8 {
        let number_count = memchr::memchr_iter(NUMBER_PLACEHOLDER, shape).count();
        let chunk = HeaderShapeAndNumbers { shape: shape.to_vec(), numbers: vec![0; number_count] };

        let index = self.next_index;
        match self.chunks.get_mut(usize::from(index)) {
            Some(oldest) => *oldest = chunk,
            None => self.chunks.push(chunk),
        }
        self.next_index = (index + 1) % MAX_SHAPES;
        index
    }
}

impl HeaderShapeAndNumbers {
    /// Each leading zero is parsed as a separate number, so any text round-trips.
    fn parse_text(&mut self, text: &[u8]) {
        self.shape.clear();
        self.numbers.clear();

        for &byte in text {
            if !byte.is_ascii_digit() {
                self.shape.push(byte);
                continue;
            }

            // The digit extends the current number, unless that is a leading zero or would become too large.
            let digit = i64::from(byte - b'0');
            if self.shape.last() == Some(&NUMBER_PLACEHOLDER)
                && let Some(number) = self.numbers.last_mut()
                && (1..NUMBER_SPLIT_THRESHOLD / 10).contains(number)
            {
                *number = *number * 10 + digit;
            } else {
                self.shape.push(NUMBER_PLACEHOLDER);
                self.numbers.push(digit);
            }
        }
    }

    fn write_text(&self, out: &mut Vec<u8>) {
        let mut numbers = self.numbers.iter();
        for text in self.shape.split(|&byte| byte == NUMBER_PLACEHOLDER) {
            out.extend_from_slice(text);
            if let Some(number) = numbers.next() {
                // Writing into a Vec cannot fail.
                _ = write!(out, "{number}");
            }
        }
    }
}
