//! Dictionary and delta encoding for frame heads. Most header lines repeat an earlier line with slightly different
//! numbers.
//!
//! A head is split into chunks after each newline and comma. The shape of a chunk is its text with each number replaced
//! by `0`. Both ends cache recent shapes, each with its last numbers. A chunk is encoded as one tag byte,
//! `shape_index << 1 | has_deltas`, followed by any deltas.

use std::io::Write as _;

use crate::series_code::{SeriesError, put_difference, put_text, take_difference, take_text};

/// The capacity of the shape cache, which evicts in FIFO order.
const SHAPES_MAX: u8 = 127;
/// The reserved index that announces a new shape.
const NEW: u8 = SHAPES_MAX;
/// The bit of a tag that announces deltas.
const HAS_DELTAS_FLAG: u8 = 1;
/// Stands for a number in a shape.
const NUMBER_PLACEHOLDER: u8 = b'0';
/// Longer chunks are split.
const PIECE_BYTES_MAX: usize = 64;
/// Larger numbers are split.
const NUMBER_END: i64 = 10i64.pow(18);

/// The shapes that one direction of a connection has used.
#[derive(Debug, Default)]
pub(super) struct Heads {
    known: Vec<Piece>,
    /// The index for the next new shape.
    next: u8,
}

#[derive(Debug, Default)]
struct Piece {
    shape: Vec<u8>,
    numbers: Vec<i64>,
}

impl Heads {
    pub(super) fn encode(&mut self, head: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        let mut chunk = Piece::default();
        for segment in head.split_inclusive(|byte| matches!(byte, b'\n' | b',')) {
            for text in segment.chunks(PIECE_BYTES_MAX) {
                chunk.read(text);
                self.encode_chunk(&chunk, &mut out);
            }
        }
        out
    }

    fn encode_chunk(&mut self, chunk: &Piece, out: &mut Vec<u8>) {
        let cached_index = self.find_shape(&chunk.shape);
        let index = match cached_index {
            Some(index) => index,
            None => self.add(&chunk.shape),
        };

        let previous_numbers = &mut self.known[usize::from(index)].numbers;
        let has_deltas = *previous_numbers != chunk.numbers;
        let flags = if has_deltas { HAS_DELTAS_FLAG } else { 0 };

        if cached_index.is_some() {
            out.push(index << 1 | flags);
        } else {
            out.push(NEW << 1 | flags);
            put_text(&chunk.shape, out);
        }

        if has_deltas {
            for (previous, &number) in previous_numbers.iter_mut().zip(&chunk.numbers) {
                put_difference(number, *previous, out);
                *previous = number;
            }
        }
    }

    /// Fails if the decoded head exceeds `max_bytes`.
    pub(super) fn decode(&mut self, mut input: &[u8], max_bytes: usize) -> Result<Vec<u8>, SeriesError> {
        let mut head = Vec::new();
        while let Some(&tag) = input.split_off_first() {
            let mut index = tag >> 1;
            if index == NEW {
                let shape = take_text(&mut input)?;
                if shape.is_empty() || shape.len() > PIECE_BYTES_MAX {
                    return Err(SeriesError::Damaged);
                }
                index = self.add(shape);
            }

            let chunk = self.known.get_mut(usize::from(index)).ok_or(SeriesError::Damaged)?;
            if tag & HAS_DELTAS_FLAG != 0 {
                for number in &mut chunk.numbers {
                    *number = take_difference(&mut input, *number)?;
                }
            }

            chunk.write(&mut head);
            if head.len() > max_bytes {
                return Err(SeriesError::TooLong);
            }
        }
        Ok(head)
    }

    /// The index of `shape` in the cache.
    fn find_shape(&self, shape: &[u8]) -> Option<u8> {
        let index = self.known.iter().position(|chunk| chunk.shape == shape)?;
        u8::try_from(index).ok()
    }

    /// Caches a shape with all its numbers set to 0. Returns its index.
    fn add(&mut self, shape: &[u8]) -> u8 {
        let number_count = memchr::memchr_iter(NUMBER_PLACEHOLDER, shape).count();
        let chunk = Piece { shape: shape.to_vec(), numbers: vec![0; number_count] };

        let index = self.next;
        match self.known.get_mut(usize::from(index)) {
            Some(oldest) => *oldest = chunk,
            None => self.known.push(chunk),
        }
        self.next = (index + 1) % SHAPES_MAX;
        index
    }
}

impl Piece {
    /// Each leading zero is parsed as a separate number, so any text round-trips.
    fn read(&mut self, text: &[u8]) {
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
                && (1..NUMBER_END / 10).contains(number)
            {
                *number = *number * 10 + digit;
            } else {
                self.shape.push(NUMBER_PLACEHOLDER);
                self.numbers.push(digit);
            }
        }
    }

    fn write(&self, out: &mut Vec<u8>) {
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
