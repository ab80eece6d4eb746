//! The unit of the tallies and reports.

use std::fmt;

use rusqlite::Row;
use serde::{Deserialize, Serialize};

/// A number of batches, with their lines and stored bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Amount {
    /// Batches.
    pub batches: i64,
    /// Lines.
    pub lines: i64,
    /// Stored bytes.
    pub bytes: i64,
}

impl fmt::Display for Amount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} lines in {} batches of {} bytes", self.lines, self.batches, self.bytes)
    }
}

impl Amount {
    /// Reads batches, lines and bytes, starting at column `first`.
    pub(crate) fn read(row: &Row<'_>, first: usize) -> Result<Self, rusqlite::Error> {
        Ok(Self { batches: row.get(first)?, lines: row.get(first + 1)?, bytes: row.get(first + 2)? })
    }

    /// The sum of both amounts.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        self.each(other, |one, other| one + other)
    }

    pub(crate) fn minus(self, other: Self) -> Self {
        self.each(other, |one, other| one - other)
    }

    /// Combines each field with the same field of `other`.
    pub(crate) fn each(self, other: Self, of: impl Fn(i64, i64) -> i64) -> Self {
        Self {
            batches: of(self.batches, other.batches),
            lines: of(self.lines, other.lines),
            bytes: of(self.bytes, other.bytes),
        }
    }

    /// Estimates the file space of these batches, including their rows, with an error of up to a third. SQLite counts
    /// pages only for the whole file, so this estimate attributes them to links and delivery states.
    pub fn file_bytes(self) -> u64 {
        let [batches, bytes] = [self.batches, self.bytes].map(|it| u64::try_from(it).unwrap_or(0));
        batches.saturating_mul(150).saturating_add(bytes.saturating_mul(13) / 10)
    }
}
