//! Dictionary and delta encoding for frame heads. Most header lines repeat an earlier line with slightly different
//! numbers.
//!
//! A head is split into pieces after each newline and comma. The shape of a piece is its text with each number replaced
//! by `0`. Both ends cache recent shapes, each with its last numbers. A piece is encoded as one byte,
//! `shape_index << 1 | has_deltas`, followed by any deltas.

use std::io::Write as _;

use crate::series_code::{SeriesError, put_difference, put_text, take_difference, take_text};

/// The capacity of the shape cache, which evicts in FIFO order.
const SHAPES_MAX: u8 = 127;
/// The reserved index that announces a new shape.
const NEW: u8 = SHAPES_MAX;
/// Longer pieces are split.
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
        let (mut code, mut piece) = (Vec::new(), Piece::default());
        let texts = head.split_inclusive(|byte| matches!(byte, b'\n' | b','));
        for text in texts.flat_map(|text| text.chunks(PIECE_BYTES_MAX)) {
            piece.read(text);
            let found = (0..).zip(&self.known).find(|(_, known)| known.shape == piece.shape).map(|it| it.0);
            let place = found.unwrap_or_else(|| self.add(&piece.shape));
            let last = &mut self.known[usize::from(place)].numbers;
            let differs = *last != piece.numbers;
            code.push(found.unwrap_or(NEW) << 1 | u8::from(differs));
            if found.is_none() {
                put_text(&piece.shape, &mut code);
            }
            for (last, &number) in last.iter_mut().zip(&piece.numbers).filter(|_| differs) {
                put_difference(number, std::mem::replace(last, number), &mut code);
            }
        }
        code
    }

    /// Fails if the decoded head exceeds `bytes_max`.
    pub(super) fn decode(&mut self, mut code: &[u8], bytes_max: usize) -> Result<Vec<u8>, SeriesError> {
        let mut head = Vec::new();
        while let Some(&first) = code.split_off_first() {
            let place = match first >> 1 {
                NEW => match take_text(&mut code)? {
                    shape if (1..=PIECE_BYTES_MAX).contains(&shape.len()) => self.add(shape),
                    _ => return Err(SeriesError::Damaged),
                },
                place => place,
            };
            let piece = self.known.get_mut(usize::from(place)).ok_or(SeriesError::Damaged)?;
            for number in piece.numbers.iter_mut().filter(|_| first & 1 == 1) {
                *number = take_difference(&mut code, *number)?;
            }
            piece.write(&mut head);
            if head.len() > bytes_max {
                return Err(SeriesError::TooLong);
            }
        }
        Ok(head)
    }

    /// Caches a shape with all its numbers set to 0. Returns its index.
    fn add(&mut self, shape: &[u8]) -> u8 {
        let piece =
            Piece { shape: shape.to_vec(), numbers: vec![0; memchr::memchr_iter(b'0', shape).count()] };
        let place = self.next;
        match self.known.get_mut(usize::from(place)) {
            Some(oldest) => *oldest = piece,
            None => self.known.push(piece),
        }
        self.next = (place + 1) % SHAPES_MAX;
        place
    }
}

impl Piece {
    /// Each leading zero is parsed as a separate number, so any text round-trips.
    fn read(&mut self, text: &[u8]) {
        self.shape.clear();
        self.numbers.clear();
        for &byte in text {
            let digit = i64::from(byte) - i64::from(b'0');
            match (self.shape.last(), self.numbers.last_mut()) {
                _ if !byte.is_ascii_digit() => self.shape.push(byte),
                (Some(b'0'), Some(number)) if (1..NUMBER_END / 10).contains(number) => {
                    *number = *number * 10 + digit;
                }
                _ => {
                    self.shape.push(b'0');
                    self.numbers.push(digit);
                }
            }
        }
    }

    fn write(&self, out: &mut Vec<u8>) {
        let mut numbers = self.numbers.iter();
        for text in self.shape.split(|&byte| byte == b'0') {
            out.extend_from_slice(text);
            if let Some(number) = numbers.next() {
                // Writing into a Vec cannot fail.
                _ = write!(out, "{number}");
            }
        }
    }
}
