//! The layout of a chunk: its decoded length, then seven columns. Integers are protobuf varints.
//!
//! A column starts with `length << 1 | is_compressed`. A compressed column continues with a length-prefixed zstd frame,
//! without its magic number. zstd state does not carry over between chunks, so connections need not keep any.

use std::borrow::Cow;
use std::cell::RefCell;

use zstd::zstd_safe::{CCtx, DCtx, MAGICNUMBER, compress_bound};

use super::SeriesError;
use crate::remote_write::protobuf::{put_varint, varint};

const LEVEL: i32 = 1;
/// zstd gains nothing on a shorter column.
const COMPRESSED_BYTES_MIN: usize = 48;
/// The maximum ratio of a chunk's total column size to its decoded size.
const BYTES_PER_TEXT_BYTE_MAX: usize = 8;
const MAGIC: [u8; 4] = MAGICNUMBER.to_le_bytes();

thread_local! {
    static COMPRESSOR: RefCell<CCtx<'static>> = RefCell::new(CCtx::create());
    static DECOMPRESSOR: RefCell<DCtx<'static>> = RefCell::new(DCtx::create());
}

/// The fields of all records in a chunk. [`super::op`] determines which columns a record uses.
#[derive(Debug, Default)]
pub(super) struct Columns<T> {
    pub(super) ops: T,
    pub(super) jumps: T,
    pub(super) names: T,
    pub(super) scales: T,
    pub(super) values: T,
    pub(super) times: T,
    pub(super) texts: T,
}

impl<T> Columns<T> {
    /// All columns, in the order of a chunk.
    pub(super) fn each(&mut self) -> [&mut T; 7] {
        let Self { ops, jumps, names, scales, values, times, texts } = self;
        [ops, jumps, names, scales, values, times, texts]
    }
}

/// Appends a column.
pub(super) fn put_column(column: &[u8], out: &mut Vec<u8>) {
    let frame = compressed(column);
    let frame = frame.as_ref().and_then(|frame| frame.strip_prefix(&MAGIC));
    let frame = frame.filter(|frame| frame.len() + 2 < column.len());
    put_length(column.len() << 1 | usize::from(frame.is_some()), out);
    match frame {
        Some(frame) => put_text(frame, out),
        None => out.extend_from_slice(column),
    }
}

fn compressed(column: &[u8]) -> Option<Vec<u8>> {
    if column.len() < COMPRESSED_BYTES_MIN {
        return None;
    }
    let mut frame = Vec::with_capacity(compress_bound(column.len()));
    COMPRESSOR.with_borrow_mut(|zstd| zstd.compress(&mut frame, column, LEVEL)).ok()?;
    Some(frame)
}

/// Consumes the columns of one chunk from `code`. `text_bytes` is the chunk's decoded size.
pub(super) fn take_columns<'a>(
    code: &mut &'a [u8],
    text_bytes: usize,
) -> Result<[Cow<'a, [u8]>; 7], SeriesError> {
    let mut room = text_bytes * BYTES_PER_TEXT_BYTE_MAX;
    let mut columns = <[Cow<'_, [u8]>; 7]>::default();
    for column in &mut columns {
        let head = take_length(code)?;
        let bytes = head >> 1;
        room = room.checked_sub(bytes).ok_or(SeriesError::Damaged)?;
        *column = match head & 1 {
            0 => code.split_off(..bytes).ok_or(SeriesError::Damaged)?.into(),
            _ => decompressed(take_text(code)?, bytes)?.into(),
        };
    }
    Ok(columns)
}

fn decompressed(frame: &[u8], bytes: usize) -> Result<Vec<u8>, SeriesError> {
    let mut column = Vec::with_capacity(bytes);
    let found = DECOMPRESSOR.with_borrow_mut(|zstd| zstd.decompress(&mut column, &[&MAGIC, frame].concat()));
    if found == Ok(bytes) { Ok(column) } else { Err(SeriesError::Damaged) }
}

#[inline]
pub(crate) fn put_length(length: usize, out: &mut Vec<u8>) {
    put_varint(length as u64, out);
}

#[inline]
pub(crate) fn take_length(column: &mut &[u8]) -> Result<usize, SeriesError> {
    usize::try_from(varint(column)?).map_err(|_| SeriesError::Damaged)
}

/// Appends length-prefixed bytes.
pub(crate) fn put_text(text: &[u8], out: &mut Vec<u8>) {
    put_length(text.len(), out);
    out.extend_from_slice(text);
}

pub(crate) fn take_text<'a>(column: &mut &'a [u8]) -> Result<&'a [u8], SeriesError> {
    let length = take_length(column)?;
    column.split_off(..length).ok_or(SeriesError::Damaged)
}

/// Appends `number - base` as a zigzag-encoded varint.
#[inline]
pub(crate) fn put_difference(number: i64, base: i64, out: &mut Vec<u8>) {
    let difference = number.wrapping_sub(base);
    put_varint((difference << 1 ^ difference >> 63).cast_unsigned(), out);
}

/// Consumes a delta, and adds it to `base`.
#[inline]
pub(crate) fn take_difference(column: &mut &[u8], base: i64) -> Result<i64, SeriesError> {
    let folded = varint(column)?;
    Ok(base.wrapping_add((folded >> 1).cast_signed() ^ -(folded & 1).cast_signed()))
}
