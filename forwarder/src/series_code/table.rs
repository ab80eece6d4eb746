//! The state that an encoder and its decoder share. Both make the same calls in the same order.
//!
//! A full table keeps its series, and further ones are spelled out each time. Series come in rounds, so a table that made
//! room for each new one would never know any. Instead, it forgets those that have not come for many rounds.

use super::number::Number;

/// The bytes that a series counts besides its name: its row, and its place in the encoder's index.
const ROW_BYTES: usize = 48;
/// The table is swept after this many records for each series that the last sweep has kept.
const ROUNDS_PER_SWEEP: usize = 8;
/// But not before this many records.
const RECORDS_PER_SWEEP_MIN: usize = 1 << 16;
/// A vector of this size is large.
const LARGE_BYTES: usize = 32 << 10;
/// glibc takes no allocation of this size from its heap.
const MAPPED_BYTES: usize = 32 << 20;

/// One series. Its place in the table is its number.
#[derive(Debug, Clone, Copy, Default)]
struct Row<K> {
    /// Its last value and time.
    digits: i64,
    time: i64,
    scale: u8,
    /// The series that came behind it last time.
    follower: u32,
    key: K,
    name_bytes: u16,
    /// Whether it has come since the last sweep.
    is_live: bool,
}

/// The known series, and the previous record. Each end knows the name of a series by a key `K` of its own.
#[derive(Debug, Default)]
pub(super) struct Table<K> {
    rows: Vec<Row<K>>,
    /// The length of all names.
    name_bytes: usize,
    /// The bytes that new series may still take. A sweep adds none.
    pub(super) room: usize,
    /// The last series that came and is in the table.
    previous: u32,
    /// The time of the previous record.
    pub(super) time: Number,
    /// How far that time was from the earlier one of its series.
    step: i64,
    records_since_sweep: usize,
    rows_after_sweep: usize,
}

impl<K: Copy + Default> Table<K> {
    /// The memory that it counts as. Its vectors have up to an eighth more.
    pub(super) fn bytes(&self) -> usize {
        self.name_bytes + self.rows.len() * ROW_BYTES
    }

    /// The key of a series, and the length of its name. `None` if there is none with this number.
    #[inline]
    pub(super) fn key(&self, series: u32) -> Option<(K, usize)> {
        self.rows.get(series as usize).map(|row| (row.key, row.name_bytes.into()))
    }

    /// The same for all series, in their order.
    pub(super) fn keys(&mut self) -> impl Iterator<Item = (&mut K, usize)> {
        self.rows.iter_mut().map(|row| (&mut row.key, row.name_bytes.into()))
    }

    /// The series that came behind the previous one last time. It may not exist.
    #[inline]
    pub(super) fn follower(&self) -> u32 {
        self.rows.get(self.previous as usize).map_or(0, |row| row.follower)
    }

    /// The number behind that of the previous series.
    #[inline]
    pub(super) fn next(&self) -> u32 {
        self.previous + 1
    }

    /// Adds a series and returns its number, unless there is no room for it.
    pub(super) fn add(&mut self, key: K, name_bytes: usize) -> Option<u32> {
        let series = u32::try_from(self.rows.len()).ok()?;
        let row =
            Row { follower: series + 1, key, name_bytes: name_bytes.try_into().ok()?, ..Row::default() };
        self.room = self.room.checked_sub(name_bytes + ROW_BYTES)?;
        reserve(&mut self.rows, 1);
        self.rows.push(row);
        self.name_bytes += name_bytes;
        Some(series)
    }

    /// The last value of a series, and its time if that moves as far as the previous one did.
    #[inline]
    pub(super) fn expected(&self, series: Option<u32>) -> (Number, Number) {
        let row = series.and_then(|series| self.rows.get(series as usize)).copied().unwrap_or_default();
        let time = Number { digits: row.time.wrapping_add(self.step), ..self.time };
        (Number { digits: row.digits, scale: row.scale }, time)
    }

    /// Notes a record. `series` is `None` if it is not in the table.
    #[inline]
    pub(super) fn note(&mut self, series: Option<u32>, value: Number, time: Number) {
        self.records_since_sweep += 1;
        self.time = time;
        let Some(series) = series else { return };
        if let Some(previous) = self.rows.get_mut(self.previous as usize) {
            previous.follower = series;
        }
        self.previous = series;
        if let Some(row) = self.rows.get_mut(series as usize) {
            self.step = time.digits.wrapping_sub(row.time);
            (row.digits, row.scale, row.time, row.is_live) = (value.digits, value.scale, time.digits, true);
        }
    }

    /// If a sweep is due, forgets the series that have not come since the last one. Returns whether numbers have changed.
    pub(super) fn sweep(&mut self) -> bool {
        if self.records_since_sweep < RECORDS_PER_SWEEP_MIN.max(ROUNDS_PER_SWEEP * self.rows_after_sweep) {
            return false;
        }
        let has_dead = self.rows.iter().any(|row| !row.is_live);
        if has_dead {
            self.close_gaps();
        }
        self.rows.iter_mut().for_each(|row| row.is_live = false);
        (self.records_since_sweep, self.rows_after_sweep) = (0, self.rows.len());
        has_dead
    }

    /// Keeps only the live series, in their order. Each is expected to be followed by the next.
    fn close_gaps(&mut self) {
        self.rows.retain(|row| row.is_live);
        (1..).zip(&mut self.rows).for_each(|(follower, row)| row.follower = follower);
        self.name_bytes = self.keys().map(|(_, name_bytes)| name_bytes).sum();
        self.rows.shrink_to_fit();
        self.previous = 0;
    }
}

/// Makes room for `more` elements. A vector that doubles could take twice the granted memory.
///
/// Vectors that grow in turns on the heap leave holes of their own size. So a large one first asks for [`MAPPED_BYTES`],
/// and glibc gives it a mapping of its own. The vector keeps that mapping when it shrinks to the size that it needs.
pub(super) fn reserve<T>(vector: &mut Vec<T>, more: usize) {
    if vector.capacity() - vector.len() < more {
        let more = more + vector.len() / 8;
        if vector.len() * size_of::<T>() >= LARGE_BYTES
            && vector.try_reserve_exact(MAPPED_BYTES / size_of::<T>()).is_ok()
        {
            vector.shrink_to(vector.len() + more);
        }
        vector.reserve_exact(more);
    }
}
