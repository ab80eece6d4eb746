//! The layout of a chunk: its decoded length, then seven columns. Integers are protobuf varints.
//!
//! A column starts with `length << 1 | is_compressed`. A compressed column continues with a length-prefixed zstd frame,
//! without its magic number. zstd state does not carry over between chunks, so connections need not keep any.

use std::borrow::Cow;
use std::cell::RefCell;

use zstd::zstd_safe::{CCtx, DCtx, MAGICNUMBER, compress_bound};

use super::SeriesError;
use crate::remote_write::protobuf::{put_varint, varint};

const COLUMN_COUNT: usize = 7;
const LEVEL: i32 = 1;
/// zstd gains nothing on a shorter column.
const COMPRESSED_BYTES_MIN: usize = 48;
/// The typical size of a frame's length prefix. Compression must save more than this.
const LENGTH_PREFIX_BYTES: usize = 2;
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
    pub(super) fn each(&mut self) -> [&mut T; COLUMN_COUNT] {
        let Self { ops, jumps, names, scales, values, times, texts } = self;
        [ops, jumps, names, scales, values, times, texts]
    }
}

/// Appends a column.
pub(super) fn put_column(column: &[u8], out: &mut Vec<u8>) {
    if let Some(frame) = compressed(column)
        && let Some(payload) = frame.strip_prefix(&MAGIC)
        && payload.len() + LENGTH_PREFIX_BYTES < column.len()
    {
        put_length(join_length_and_flag(column.len(), true), out);
        put_text(payload, out);
    } else {
        put_length(join_length_and_flag(column.len(), false), out);
        out.extend_from_slice(column);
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

/// Consumes the columns of one chunk from `input`. `decoded_bytes` is the chunk's decoded size.
pub(super) fn take_columns<'a>(
    input: &mut &'a [u8],
    decoded_bytes: usize,
) -> Result<[Cow<'a, [u8]>; COLUMN_COUNT], SeriesError> {
    let mut budget = decoded_bytes * BYTES_PER_TEXT_BYTE_MAX;
    let mut columns: [Cow<'_, [u8]>; COLUMN_COUNT] = Default::default();

    for column in &mut columns {
        let (column_bytes, is_compressed) = split_length_and_flag(take_length(input)?);
        budget = budget.checked_sub(column_bytes).ok_or(SeriesError::Damaged)?;

        *column = if is_compressed {
            let payload = take_text(input)?;
            Cow::Owned(decompressed(payload, column_bytes)?)
        } else {
            Cow::Borrowed(input.split_off(..column_bytes).ok_or(SeriesError::Damaged)?)
        };
    }
    Ok(columns)
}

/// Decompresses `payload`, a zstd frame without its magic number.
fn decompressed(payload: &[u8], expected_bytes: usize) -> Result<Vec<u8>, SeriesError> {
    let mut column = Vec::with_capacity(expected_bytes);
    let frame = [&MAGIC, payload].concat();

    let result = DECOMPRESSOR.with_borrow_mut(|zstd| zstd.decompress(&mut column, &frame));
    if result != Ok(expected_bytes) {
        return Err(SeriesError::Damaged);
    }
    Ok(column)
}

/// Combines both into one integer, with `flag` in the lowest bit.
#[inline]
pub(super) fn join_length_and_flag(length: usize, flag: bool) -> usize {
    length << 1 | usize::from(flag)
}

/// Reverses [`join_length_and_flag`].
#[inline]
pub(super) fn split_length_and_flag(bits: usize) -> (usize, bool) {
    (bits >> 1, bits & 1 == 1)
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
    let delta = number.wrapping_sub(base);
    let zigzag = (delta << 1) ^ (delta >> 63);
    put_varint(zigzag.cast_unsigned(), out);
}

/// Consumes a delta, and adds it to `base`.
#[inline]
pub(crate) fn take_difference(column: &mut &[u8], base: i64) -> Result<i64, SeriesError> {
    let zigzag = varint(column)?;
    let delta = (zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed();
    Ok(base.wrapping_add(delta))
}
