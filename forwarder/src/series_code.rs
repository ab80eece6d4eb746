//! The series code: a name is said once, and a value is said as its difference to the last one. Pure.
//!
//! An [`Encoder`] and its [`Decoder`] each keep the same `table` of series. The encoder cuts text into the `record`s of
//! single metrics. It spreads their fields over the `columns` of a chunk, and zstd compresses each column. Lines and pieces
//! of remote write become small. All other bytes come back exactly, too.
//!
//! A connection keeps its table as long as it lives. Spools keep the code in blocks, each with a table of its own, so
//! the format must stay. `docs/formats.md` describes it.

mod columns;
mod decoder;
mod encoder;
mod names;
mod number;
mod record;
mod table;

pub(crate) use columns::{put_difference, put_length, put_text, take_difference, take_length, take_text};
pub use decoder::Decoder;
pub use encoder::Encoder;

use crate::remote_write::Malformed;

/// The most bytes of text in one chunk.
const CHUNK_BYTES_MAX: usize = 1 << 20;

/// Why series code cannot be decoded. The decoder cannot be used any more.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SeriesError {
    /// No encoder has written these bytes.
    #[error("the series code is damaged")]
    Damaged,
    /// The text is longer than the caller allows.
    #[error("the series code holds more text than is allowed")]
    TooLong,
    /// The table would take more memory than it was granted.
    #[error("the series code needs a larger table than was granted")]
    TableFull,
}

impl From<Malformed> for SeriesError {
    fn from(_: Malformed) -> Self {
        Self::Damaged
    }
}

/// One byte for each record. It has one of the constants of each group, and tells which columns have more about the record.
mod op {
    /// The bits that tell the series.
    pub(super) const SERIES: u8 = 0b111;
    /// The series that came behind the previous one last time.
    pub(super) const FOLLOWER: u8 = 0;
    /// The series with the next number.
    pub(super) const NEXT: u8 = 1;
    /// The column `jumps` has the difference to that number.
    pub(super) const JUMP: u8 = 2;
    /// The column `names` has a name, which gets the next free number.
    pub(super) const NEW: u8 = 3;
    /// The column `names` has a name for which the table has no room.
    pub(super) const UNKEPT: u8 = 4;
    /// The record is no metric. The column `texts` has its bytes.
    pub(super) const OTHER: u8 = 5;

    /// The bits that tell the value.
    pub(super) const VALUE: u8 = 0b111 << 3;
    /// The last value of the series.
    pub(super) const SAME_VALUE: u8 = 0;
    /// The column `values` has the difference to that.
    pub(super) const VALUE_DIFFERS: u8 = 1 << 3;
    /// The same, and the column `scales` has another scale.
    pub(super) const VALUE_RESCALED: u8 = 2 << 3;
    /// Zero, in the scale of the last value.
    pub(super) const ZERO: u8 = 3 << 3;
    /// The column `texts` has a value that is no plain decimal.
    pub(super) const VALUE_TEXT: u8 = 4 << 3;

    /// The bits that tell the time.
    pub(super) const TIME: u8 = 0b11 << 6;
    /// The time of the previous record.
    pub(super) const SAME_TIME: u8 = 0;
    /// The time of the series has moved as far as that of the previous series.
    pub(super) const SAME_STEP: u8 = 1 << 6;
    /// The column `times` has the difference to the time of the previous record.
    pub(super) const TIME_DIFFERS: u8 = 2 << 6;
    /// The same, and the column `scales` has another scale.
    pub(super) const TIME_RESCALED: u8 = 3 << 6;
}

#[cfg(test)]
pub(crate) mod tests;
