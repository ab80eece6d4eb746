//! The layout of a chunk: its decoded length, then seven columns. Integers are protobuf varints.
//!
//! A column starts with `length << 1 | is_compressed`. A compressed column continues with a length-prefixed zstd frame,
//! without its magic number. zstd state does not carry over between chunks, so connections need not keep any.

use std::borrow::Cow;
use std::cell::RefCell;

use zstd::zstd_safe::{CCtx, DCtx, MAGICNUMBER, compress_bound};

use super::SeriesDecodeError;
use crate::remote_write::protobuf::{put_varint, read_varint};

const COLUMN_COUNT: usize = 7;
const COMPRESSION_LEVEL: i32 = 1;
/// zstd gains nothing on a shorter column.
const MIN_BYTES_TO_COMPRESS: usize = 48;
/// The typical size of a frame's length prefix. Compression must save more than this.
const LENGTH_PREFIX_BYTES: usize = 2;
/// The maximum ratio of a chunk's total column size to its decoded size.
const MAX_EXPANSION_RATIO: usize = 8;
const ZSTD_MAGIC: [u8; 4] = MAGICNUMBER.to_le_bytes();

thread_local! {
    static COMPRESSOR: RefCell<CCtx<'static>> = RefCell::new(CCtx::create());
    static DECOMPRESSOR: RefCell<DCtx<'static>> = RefCell::new(DCtx::create());
}

/// The fields of all records in a chunk. [`super::op`] determines which columns a record uses.
#[derive(Debug, Default)]
pub(super) struct SeriesCodecColumns<T> {
    pub(super) ops: T,
    pub(super) jumps: T,
    pub(super) names: T,
    pub(super) scales: T,
    pub(super) values: T,
    pub(super) times: T,
    pub(super) texts: T,
}

impl<T> SeriesCodecColumns<T> {
    /// All columns, in the order of a chunk.
    pub(super) fn each_mut(&mut self) -> [&mut T; COLUMN_COUNT] {
        let Self { ops, jumps, names, scales, values, times, texts } = self;
        [ops, jumps, names, scales, values, times, texts]
    }
}

/// Appends a column.
pub(super) fn write_column(column: &[u8], out: &mut Vec<u8>) {
    if let Some(frame) = compress_column(column)
        && let Some(payload) = frame.strip_prefix(&ZSTD_MAGIC)
        && payload.len() + LENGTH_PREFIX_BYTES < column.len()
    {
        write_length(join_length_and_flag(column.len(), true), out);
        write_length_prefixed(payload, out);
    } else {
        write_length(join_length_and_flag(column.len(), false), out);
        out.extend_from_slice(column);
    }
}

fn compress_column(column: &[u8]) -> Option<Vec<u8>> {
    if column.len() < MIN_BYTES_TO_COMPRESS {
        return None;
    }

    let mut frame = Vec::with_capacity(compress_bound(column.len()));
    COMPRESSOR
        .with_borrow_mut(|zstd| zstd.compress(&mut frame, column, COMPRESSION_LEVEL))
        .ok()?;
    Some(frame)
}

/// Consumes the columns of one chunk from `input`. `decoded_bytes` is the chunk's decoded size.
pub(super) fn read_columns<'a>(
    input: &mut &'a [u8],
    decoded_bytes: usize,
) -> Result<[Cow<'a, [u8]>; COLUMN_COUNT], SeriesDecodeError> {
    let mut budget = decoded_bytes * MAX_EXPANSION_RATIO;
    let mut columns: [Cow<'_, [u8]>; COLUMN_COUNT] = Default::default();

    for column in &mut columns {
        let (column_bytes, is_compressed) = split_length_and_flag(read_length(input)?);
        budget = budget.checked_sub(column_bytes).ok_or(SeriesDecodeError::Corrupt)?;

        *column = if is_compressed {
            let payload = read_length_prefixed(input)?;
            Cow::Owned(decompress_column(payload, column_bytes)?)
        } else {
            Cow::Borrowed(input.split_off(..column_bytes).ok_or(SeriesDecodeError::Corrupt)?)
        };
    }
    Ok(columns)
}

/// Decompresses `payload`, a zstd frame without its magic number.
fn decompress_column(payload: &[u8], expected_bytes: usize) -> Result<Vec<u8>, SeriesDecodeError> {
    let mut column = Vec::with_capacity(expected_bytes);
    let frame = [&ZSTD_MAGIC, payload].concat();

    let result = DECOMPRESSOR.with_borrow_mut(|zstd| zstd.decompress(&mut column, &frame));
    if result != Ok(expected_bytes) {
        return Err(SeriesDecodeError::Corrupt);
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
pub(crate) fn write_length(length: usize, out: &mut Vec<u8>) {
    put_varint(length as u64, out);
}

#[inline]
pub(crate) fn read_length(column: &mut &[u8]) -> Result<usize, SeriesDecodeError> {
    usize::try_from(read_varint(column)?).map_err(|_| SeriesDecodeError::Corrupt)
}

/// Appends length-prefixed bytes.
pub(crate) fn write_length_prefixed(text: &[u8], out: &mut Vec<u8>) {
    write_length(text.len(), out);
    out.extend_from_slice(text);
}

pub(crate) fn read_length_prefixed<'a>(column: &mut &'a [u8]) -> Result<&'a [u8], SeriesDecodeError> {
    let length = read_length(column)?;
    column.split_off(..length).ok_or(SeriesDecodeError::Corrupt)
}

/// Appends `number - base` as a zigzag-encoded varint.
#[inline]
pub(crate) fn write_delta(number: i64, base: i64, out: &mut Vec<u8>) {
    let delta = number.wrapping_sub(base);
    let zigzag = (delta << 1) ^ (delta >> 63);
    put_varint(zigzag.cast_unsigned(), out);
}

/// Consumes a delta, and adds it to `base`.
#[inline]
pub(crate) fn read_delta(column: &mut &[u8], base: i64) -> Result<i64, SeriesDecodeError> {
    let zigzag = read_varint(column)?;
    let delta = (zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed();
    Ok(base.wrapping_add(delta))
}
