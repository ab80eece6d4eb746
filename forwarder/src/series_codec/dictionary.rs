//! The series dictionary. An encoder and its decoder keep their copies in sync by making the same calls in the same
//! order.
//!
//! A full dictionary keeps its series, and additional names are written as literals each time. Series are reported
//! cyclically, so LRU eviction would never produce a hit. Instead, a periodic sweep evicts series that have been absent
//! for many cycles.

use super::decimal::ScaledDecimal;

/// The accounted overhead per series, besides its name: its row, and its slot in the encoder's index.
const SERIES_OVERHEAD_BYTES: usize = 48;
/// A sweep runs after this many records per series that survived the last sweep.
const CYCLES_PER_SWEEP: usize = 8;
/// The minimum number of records between sweeps.
const MIN_RECORDS_PER_SWEEP: usize = 1 << 16;
/// A vector of at least this size is moved to its own memory mapping.
const LARGE_VECTOR_BYTES: usize = 32 << 10;
/// glibc always uses mmap for allocations of this size.
const MMAP_THRESHOLD_BYTES: usize = 32 << 20;

/// One series, identified by its index in the dictionary.
#[derive(Debug, Clone, Copy, Default)]
struct SeriesDictionaryEntry<K> {
    /// Its last value and timestamp.
    digits: i64,
    time: i64,
    scale: u8,
    /// The series that followed it last time.
    successor: u32,
    key: K,
    name_bytes: u16,
    /// Whether it has been seen since the last sweep.
    is_live: bool,
}

/// The known series, and the previous record. The encoder and the decoder identify names by different key types `K`.
#[derive(Debug, Default)]
pub(super) struct SeriesDictionary<K> {
    rows: Vec<SeriesDictionaryEntry<K>>,
    /// The length of all names.
    name_bytes: usize,
    /// The bytes still available for new series. A sweep does not replenish them.
    pub(super) free_bytes: usize,
    /// The most recently seen series that is in the dictionary.
    previous_series: u32,
    /// The timestamp of the previous record.
    pub(super) previous_time: ScaledDecimal,
    /// The delta between that timestamp and the preceding timestamp of the same series.
    time_step: i64,
    records_since_sweep: usize,
    rows_after_sweep: usize,
}

impl<K: Copy + Default> SeriesDictionary<K> {
    /// The accounted size in bytes. The vectors may allocate up to an eighth more.
    pub(super) fn bytes(&self) -> usize {
        self.name_bytes + self.rows.len() * SERIES_OVERHEAD_BYTES
    }

    /// The number of series.
    pub(super) fn len(&self) -> usize {
        self.rows.len()
    }

    /// The key and name length of a series. `None` if the index is out of range.
    #[inline]
    pub(super) fn key_and_name_len(&self, series: u32) -> Option<(K, usize)> {
        self.rows
            .get(series as usize)
            .map(|row| (row.key, row.name_bytes.into()))
    }

    /// The keys and name lengths of all series, in index order.
    pub(super) fn keys_mut_with_name_lengths(&mut self) -> impl Iterator<Item = (&mut K, usize)> {
        self.rows.iter_mut().map(|row| (&mut row.key, row.name_bytes.into()))
    }

    /// The series that followed the previous series last time. The index may be out of range.
    #[inline]
    pub(super) fn predicted_successor(&self) -> u32 {
        self.rows
            .get(self.previous_series as usize)
            .map_or(0, |row| row.successor)
    }

    /// The index of the previous series plus one.
    #[inline]
    pub(super) fn index_after_previous(&self) -> u32 {
        self.previous_series + 1
    }

    /// Adds a series and returns its index, or `None` if the dictionary is full.
    pub(super) fn add(&mut self, key: K, name_bytes: usize) -> Option<u32> {
        let series = u32::try_from(self.rows.len()).ok()?;
        let row = SeriesDictionaryEntry {
            successor: series + 1,
            key,
            name_bytes: name_bytes.try_into().ok()?,
            ..SeriesDictionaryEntry::default()
        };
        self.free_bytes = self.free_bytes.checked_sub(name_bytes + SERIES_OVERHEAD_BYTES)?;

        reserve_without_doubling(&mut self.rows, 1);
        self.rows.push(row);
        self.name_bytes += name_bytes;
        Some(series)
    }

    /// Predicts the next record of a series: its last value, and its last timestamp plus the previous record's step.
    #[inline]
    pub(super) fn predict_value_and_time(&self, series: Option<u32>) -> (ScaledDecimal, ScaledDecimal) {
        let row = series
            .and_then(|series| self.rows.get(series as usize))
            .copied()
            .unwrap_or_default();
        let value = ScaledDecimal { digits: row.digits, scale: row.scale };
        let time = ScaledDecimal {
            digits: row.time.wrapping_add(self.time_step),
            ..self.previous_time
        };
        (value, time)
    }

    /// Updates the state with a record. `series` is `None` if it is not in the dictionary.
    #[inline]
    pub(super) fn update_predictions(
        &mut self,
        series: Option<u32>,
        value: ScaledDecimal,
        time: ScaledDecimal,
    ) {
        self.records_since_sweep += 1;
        self.previous_time = time;

        let Some(series) = series else { return };
        if let Some(previous) = self.rows.get_mut(self.previous_series as usize) {
            previous.successor = series;
        }
        self.previous_series = series;

        if let Some(row) = self.rows.get_mut(series as usize) {
            self.time_step = time.digits.wrapping_sub(row.time);
            row.digits = value.digits;
            row.scale = value.scale;
            row.time = time.digits;
            row.is_live = true;
        }
    }

    /// If a sweep is due, evicts the series not seen since the last sweep. Returns whether indexes have changed.
    pub(super) fn evict_stale_if_due(&mut self) -> bool {
        let records_per_sweep = MIN_RECORDS_PER_SWEEP.max(CYCLES_PER_SWEEP * self.rows_after_sweep);
        if self.records_since_sweep < records_per_sweep {
            return false;
        }

        let has_stale_series = self.rows.iter().any(|row| !row.is_live);
        if has_stale_series {
            self.evict_stale_series();
        }

        for row in &mut self.rows {
            row.is_live = false;
        }
        self.records_since_sweep = 0;
        self.rows_after_sweep = self.rows.len();
        has_stale_series
    }

    /// Keeps only the live series, in their order. Each is expected to be followed by the next.
    fn evict_stale_series(&mut self) {
        self.rows.retain(|row| row.is_live);
        for (next_index, row) in (1..).zip(&mut self.rows) {
            row.successor = next_index;
        }

        self.name_bytes = self
            .keys_mut_with_name_lengths()
            .map(|(_, name_bytes)| name_bytes)
            .sum();
        self.rows.shrink_to_fit();
        self.previous_series = 0;
    }
}

/// Reserves capacity for `additional` elements. The default doubling could use twice the granted memory.
///
/// Vectors that grow alternately fragment the heap with free chunks of their own size. A large vector therefore first
/// reserves [`MMAP_THRESHOLD_BYTES`], so that glibc gives it a separate mapping, which it keeps when it shrinks to the
/// required size.
pub(super) fn reserve_without_doubling<T>(vector: &mut Vec<T>, additional: usize) {
    let spare_capacity = vector.capacity() - vector.len();
    if spare_capacity >= additional {
        return;
    }

    let growth = additional + vector.len() / 8;
    let is_large = vector.len() * size_of::<T>() >= LARGE_VECTOR_BYTES;
    if is_large {
        let is_mapped = vector
            .try_reserve_exact(MMAP_THRESHOLD_BYTES / size_of::<T>())
            .is_ok();
        if is_mapped {
            vector.shrink_to(vector.len() + growth);
        }
    }
    vector.reserve_exact(growth);
}
