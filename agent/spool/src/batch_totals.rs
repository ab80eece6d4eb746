//! The unit of the tallies and reports.

use std::fmt;

use rusqlite::Row;
use serde::{Deserialize, Serialize};
use topology::text::pluralize;

/// The approximate file space of one batch's rows, excluding its body.
const ROW_BYTES_PER_BATCH: u64 = 150;
/// The same for a compacted batch, which has no row for its body.
const ROW_BYTES_PER_COMPACTED_BATCH: u64 = 90;

/// A number of batches, with their lines and stored bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BatchTotals {
    /// Batches.
    pub batches: i64,
    /// Lines.
    pub lines: i64,
    /// Stored bytes.
    pub bytes: i64,
}

impl fmt::Display for BatchTotals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let lines = pluralize(self.lines, "line", "lines");
        let batches = pluralize(self.batches, "batch", "batches");
        write!(f, "{} {lines} in {} {batches} of {} bytes", self.lines, self.batches, self.bytes)
    }
}

impl BatchTotals {
    /// Reads batches, lines and bytes, starting at column `first`.
    pub(crate) fn from_row(row: &Row<'_>, first: usize) -> Result<Self, rusqlite::Error> {
        Ok(Self {
            batches: row.get(first)?,
            lines: row.get(first + 1)?,
            bytes: row.get(first + 2)?,
        })
    }

    /// The sum of both amounts.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        self.combine_fields(other, |a, b| a + b)
    }

    pub(crate) fn minus(self, other: Self) -> Self {
        self.combine_fields(other, |a, b| a - b)
    }

    /// Combines each field with the same field of `other`.
    pub(crate) fn combine_fields(self, other: Self, combine: impl Fn(i64, i64) -> i64) -> Self {
        Self {
            batches: combine(self.batches, other.batches),
            lines: combine(self.lines, other.lines),
            bytes: combine(self.bytes, other.bytes),
        }
    }

    /// Estimates the file space of these batches, including their rows, with an error of up to a third. SQLite counts
    /// pages only for the whole file, so this estimate attributes them to links and delivery states.
    pub fn estimated_file_bytes(self) -> u64 {
        let batches = u64::try_from(self.batches).unwrap_or(0);
        let bytes = u64::try_from(self.bytes).unwrap_or(0);

        let row_bytes = batches.saturating_mul(ROW_BYTES_PER_BATCH);
        // Allow 30 % of storage overhead for the bodies.
        let body_bytes = bytes.saturating_mul(13) / 10;
        row_bytes.saturating_add(body_bytes)
    }

    /// Estimates the file space of batches that are all compacted. Their segments are large, and fill their pages.
    pub fn compacted_file_bytes(self) -> u64 {
        let batches = u64::try_from(self.batches).unwrap_or(0);
        let bytes = u64::try_from(self.bytes).unwrap_or(0);

        let row_bytes = batches.saturating_mul(ROW_BYTES_PER_COMPACTED_BATCH);
        row_bytes.saturating_add(bytes.saturating_mul(103) / 100)
    }
}
