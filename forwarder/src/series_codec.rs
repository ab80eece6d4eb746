//! Dictionary and delta encoding for metrics, in the format "series code 1". Each name is written once, and each value
//! as a delta from the previous value of its series. No I/O.
//!
//! A [`SeriesEncoder`] and its [`SeriesDecoder`] maintain identical copies of a series `dictionary`. The encoder splits
//! its input into `record`s, one per metric, and distributes their fields over the `columns` of a chunk. zstd then
//! compresses each column. Lines and remote write chunks compress well, and any other input also round-trips exactly.
//!
//! A connection keeps one dictionary for its lifetime, and a columnar message to a broker has none. Spools store this
//! encoding in blocks, each with its own dictionary, so the format must not change. `docs/internals/formats.md`
//! describes it.

mod columns;
mod decimal;
mod decoder;
mod dictionary;
mod encoder;
mod names;
mod record;

pub(crate) use columns::{
    read_delta, read_length, read_length_prefixed, write_delta, write_length, write_length_prefixed,
};
pub use decoder::SeriesDecoder;
pub use encoder::SeriesEncoder;

use crate::remote_write::MalformedProtobufError;

/// The maximum decoded size of a chunk.
const MAX_CHUNK_BYTES: usize = 1 << 20;

/// Why decoding failed. The decoder is unusable afterwards.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SeriesDecodeError {
    /// The input is corrupt.
    #[error("the dictionary-encoded data is corrupt")]
    Corrupt,
    /// The decoded data exceeds the caller's limit.
    #[error("the dictionary-encoded data exceeds the decoded size limit")]
    TooLong,
    /// The dictionary would exceed its memory grant.
    #[error("the series dictionary exceeds its memory limit")]
    DictionaryFull,
}

impl From<MalformedProtobufError> for SeriesDecodeError {
    fn from(_: MalformedProtobufError) -> Self {
        Self::Corrupt
    }
}

/// The opcode byte of a record. It combines one constant from each group, and determines which columns contain the
/// record's data.
mod op {
    /// The bit mask for the series.
    pub(super) const SERIES_MASK: u8 = 0b111;
    /// The series that followed the previous series last time.
    pub(super) const SUCCESSOR_SERIES: u8 = 0;
    /// The series with the next index.
    pub(super) const NEXT_SERIES: u8 = 1;
    /// The `jumps` column contains the delta from the next index.
    pub(super) const JUMP_TO_SERIES: u8 = 2;
    /// The `names` column contains a new name, which gets the next free index.
    pub(super) const NEW_SERIES: u8 = 3;
    /// The `names` column contains a name that does not fit in the dictionary.
    pub(super) const UNCACHED_SERIES: u8 = 4;
    /// The record is not a metric. The `texts` column contains its bytes.
    pub(super) const RAW_RECORD: u8 = 5;

    /// The bit mask for the value.
    pub(super) const VALUE_MASK: u8 = 0b111 << 3;
    /// The last value of the series.
    pub(super) const SAME_VALUE: u8 = 0;
    /// The `values` column contains the delta from the last value.
    pub(super) const VALUE_DELTA: u8 = 1 << 3;
    /// Like [`VALUE_DELTA`], with a new scale in the `scales` column.
    pub(super) const VALUE_RESCALED: u8 = 2 << 3;
    /// Zero, in the scale of the last value.
    pub(super) const ZERO_VALUE: u8 = 3 << 3;
    /// The `texts` column contains a value that is not a plain decimal.
    pub(super) const VALUE_TEXT: u8 = 4 << 3;

    /// The bit mask for the timestamp.
    pub(super) const TIME_MASK: u8 = 0b11 << 6;
    /// The timestamp of the previous record.
    pub(super) const SAME_TIME: u8 = 0;
    /// The timestamp advanced by the same step as in the previous series.
    pub(super) const SAME_TIME_STEP: u8 = 1 << 6;
    /// The `times` column contains the delta from the previous record's timestamp.
    pub(super) const TIME_DELTA: u8 = 2 << 6;
    /// Like [`TIME_DELTA`], with a new scale in the `scales` column.
    pub(super) const TIME_RESCALED: u8 = 3 << 6;
}

#[cfg(test)]
pub(crate) mod tests;
