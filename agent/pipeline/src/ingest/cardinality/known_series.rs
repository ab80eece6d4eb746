//! The set of recently ingested series, and its file format.
//!
//! The file is a sequence of parts. Each part consists of a 4-byte length, a 4-byte CRC32C and the content. The first
//! part starts with four 8-byte fields: [`MAGIC`], the two halves of the hash key, and the day. All other content is
//! series records: a fingerprint and a 1-byte age in days. Numbers are little-endian. New series are appended as a new
//! part.

use std::hash::{BuildHasher as _, RandomState};
use std::io::{BufRead, Read as _};

use forwarder::crc::crc32c;

use crate::ingest::name_list::{MAX_NAMES, NameFingerprint, NameFingerprintList};

const MAGIC: [u8; 8] = *b"PKTBSER1";
const HEADER_BYTES: usize = 32;
const RECORD_BYTES: usize = 9;
/// The file is written in parts of at most this many series, so that it is never in memory as a whole.
const MAX_SERIES_PER_PART: usize = 8192;
/// A file with exactly this many series was full when an earlier release wrote it.
const FORMER_MAX_NAMES: usize = 1_800_000;
/// A series expires after this many days without a metric, which is long enough for monthly jobs.
const MAX_AGE_DAYS: u8 = 35;
/// If more than this many series remain after expiry, series that were not seen yesterday are evicted too.
const EARLY_EVICTION_THRESHOLD: usize = MAX_NAMES / 4 * 3;
/// The maximum age in a crowded set. It allows two days, because a restart ages today's series by one day.
const MAX_CROWDED_AGE_DAYS: u8 = 2;

/// When a series was last seen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SeriesLastSeen {
    /// Today, and after the agent started.
    Today,
    Earlier,
    Never,
}

/// The fingerprints of recently ingested series, with their ages.
#[derive(Debug)]
pub(crate) struct KnownSeriesSet {
    names: NameFingerprintList,
    /// For each name, the days since its last metric.
    ages: Vec<u8>,
    /// The hash key. It is random, so that senders cannot craft fingerprint collisions.
    hash_key: [u64; 2],
    /// In days since the Unix epoch.
    day: i64,
    /// The number of series in the file. `None` if the file must be rewritten.
    saved_count: Option<usize>,
    /// Whether a series has reappeared whose saved age is more than one day.
    has_stale_ages: bool,
}

impl Default for KnownSeriesSet {
    fn default() -> Self {
        let key = [0, 1].map(|half| RandomState::new().hash_one(half));
        Self {
            names: NameFingerprintList::default(),
            ages: Vec::new(),
            hash_key: key,
            day: 0,
            saved_count: None,
            has_stale_ages: false,
        }
    }
}

impl KnownSeriesSet {
    /// Parses a file. Returns `None` if it is corrupt.
    pub(crate) fn read_from(mut file: impl BufRead) -> Option<Self> {
        let mut content = read_file_part(&mut file)?;
        let (header_fields, _) = content.as_chunks::<8>();
        let &[MAGIC, first_key, second_key, day, ..] = header_fields else {
            return None;
        };
        content.drain(..HEADER_BYTES);

        let mut names = Vec::new();
        let mut ages = Vec::new();
        loop {
            let (records, _) = content.as_chunks::<RECORD_BYTES>();
            let remaining_capacity = MAX_NAMES - names.len();
            for &[fingerprint @ .., age] in records.iter().take(remaining_capacity) {
                names.push(NameFingerprint(u64::from_le_bytes(fingerprint)));
                // The tallies are not saved, so today's series must be counted again.
                ages.push(age.max(1));
            }

            let is_at_end = file.fill_buf().ok()?.is_empty();
            if is_at_end {
                break;
            }
            content = read_file_part(&mut file)?;
        }

        Some(Self {
            saved_count: Some(names.len()),
            names: names.into(),
            ages,
            hash_key: [first_key, second_key].map(u64::from_le_bytes),
            day: i64::from_le_bytes(day),
            has_stale_ages: false,
        })
    }

    /// Hashes the name with a keyed folded multiply, 16 bytes at a time. Fingerprints are persisted, so they must be
    /// stable across releases and platforms, which the fast hash crates do not guarantee.
    #[inline]
    pub(super) fn fingerprint(&self, name: &[u8]) -> NameFingerprint {
        let [seed, key] = self.hash_key;
        let mix = |hash: u64, block: &[u8; 16]| {
            let [low, high] = split_into_halves(u128::from_le_bytes(*block));
            folded_product(hash ^ low, key ^ high)
        };

        // The last block overlaps the whole blocks. A shorter name is padded with zeros.
        let (whole_blocks, _) = name.as_chunks();
        let last_block = match name.last_chunk() {
            Some(block) => *block,
            None => std::array::from_fn(|index| *name.get(index).unwrap_or(&0)),
        };

        let mut hash = seed;
        for block in whole_blocks {
            hash = mix(hash, block);
        }
        hash = mix(hash, &last_block);
        NameFingerprint(folded_product(hash, key ^ name.len() as u64))
    }

    #[inline]
    pub(super) fn last_seen(&mut self, series: NameFingerprint) -> SeriesLastSeen {
        match self.names.find(series).map(|position| self.ages[position]) {
            Some(0) => SeriesLastSeen::Today,
            Some(_) => SeriesLastSeen::Earlier,
            None => SeriesLastSeen::Never,
        }
    }

    /// See [`NameFingerprintList::prefetch`].
    pub(super) fn prefetch(&self, series: &[NameFingerprint]) {
        self.names.prefetch(series);
    }

    /// Records that a series was seen today.
    pub(super) fn mark_seen(&mut self, series: NameFingerprint) {
        if let Some(position) = self.names.find(series) {
            if self.ages[position] > 1 {
                self.has_stale_ages = true;
            }
            self.ages[position] = 0;
        } else if self.names.try_push_unique(series) {
            self.ages.push(0);
        }
    }

    pub(super) fn len(&self) -> usize {
        self.ages.len()
    }

    pub(super) fn is_full(&self) -> bool {
        self.names.is_full()
    }

    /// Whether an agent may have accepted series that did not fit into this set.
    pub(super) fn may_be_incomplete(&self) -> bool {
        self.is_full() || self.len() == FORMER_MAX_NAMES
    }

    /// Expires old series if `day` has changed, and returns whether it has. A clock jump counts as one day.
    pub(super) fn age_if_new_day(&mut self, day: i64) -> bool {
        if self.day == day {
            return false;
        }

        self.day = day;
        for age in &mut self.ages {
            *age = age.saturating_add(1);
        }

        let unexpired_count = self.ages.iter().filter(|&&age| age <= MAX_AGE_DAYS).count();
        let max_age = if unexpired_count > EARLY_EVICTION_THRESHOLD {
            MAX_CROWDED_AGE_DAYS
        } else {
            MAX_AGE_DAYS
        };

        // The names and the ages are parallel lists, so both must lose the same positions.
        let mut ages = self.ages.iter();
        self.names.retain(|| ages.next().is_some_and(|&age| age <= max_age));
        self.ages.retain(|&age| age <= max_age);

        self.saved_count = None;
        true
    }

    /// Returns the first part of a new file, if the file must be rewritten. All series are then unsaved.
    pub(super) fn begin_rewrite_if_needed(&mut self) -> Option<Vec<u8>> {
        if self.saved_count.is_some() {
            return None;
        }

        self.saved_count = Some(0);
        self.has_stale_ages = false;

        let header =
            [MAGIC, self.hash_key[0].to_le_bytes(), self.hash_key[1].to_le_bytes(), self.day.to_le_bytes()];
        add_length_and_checksum(header.as_flattened())
    }

    /// Returns the next part to append, and marks its series as saved.
    pub(super) fn take_unsaved_file_part(&mut self) -> Option<Vec<u8>> {
        let start = self.saved_count?;
        if start >= self.len() {
            return None;
        }

        let end = self.len().min(start + MAX_SERIES_PER_PART);
        self.saved_count = Some(end);

        let mut records = Vec::with_capacity((end - start) * RECORD_BYTES);
        for (fingerprint, &age) in self.names.fingerprints()[start..end]
            .iter()
            .zip(&self.ages[start..end])
        {
            records.extend_from_slice(&fingerprint.0.to_le_bytes());
            records.push(age);
        }
        add_length_and_checksum(&records)
    }

    /// Makes the next save rewrite the file if any saved age is more than a day too high.
    pub(super) fn request_rewrite_if_ages_stale(&mut self) {
        if self.has_stale_ages {
            self.saved_count = None;
        }
    }

    /// Records a failed save, so that the next save rewrites the file.
    pub(super) fn request_rewrite(&mut self) {
        self.saved_count = None;
    }
}

/// Prefixes `content` with its length and checksum.
pub(crate) fn add_length_and_checksum(content: &[u8]) -> Option<Vec<u8>> {
    let length = u32::try_from(content.len()).ok()?;
    let header = [length.to_le_bytes(), crc32c(content).to_le_bytes()];
    Some([header.as_flattened(), content].concat())
}

/// Returns the content of the next part, or `None` if the part is corrupt.
fn read_file_part(file: &mut impl BufRead) -> Option<Vec<u8>> {
    let mut header = [[0; 4]; 2];
    file.read_exact(header.as_flattened_mut()).ok()?;
    let [length, checksum] = header.map(u32::from_le_bytes);

    // A run of zeros would look like an empty part with a valid checksum.
    if length == 0 {
        return None;
    }

    let mut content = Vec::new();
    file.take(length.into()).read_to_end(&mut content).ok()?;
    if content.len() != length as usize || crc32c(&content) != checksum {
        return None;
    }
    Some(content)
}

#[inline]
#[expect(clippy::cast_possible_truncation, reason = "both halves are returned")]
fn split_into_halves(number: u128) -> [u64; 2] {
    [number as u64, (number >> 64) as u64]
}

#[inline]
fn folded_product(one: u64, other: u64) -> u64 {
    let [low, high] = split_into_halves(u128::from(one) * u128::from(other));
    low ^ high
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mark_seen(series: &mut KnownSeriesSet, name: &str) {
        series.mark_seen(series.fingerprint(name.as_bytes()));
    }

    fn last_seen(series: &mut KnownSeriesSet, name: &str) -> SeriesLastSeen {
        series.last_seen(series.fingerprint(name.as_bytes()))
    }

    #[test]
    fn the_fingerprints_of_a_file_stay_the_same() {
        let series = KnownSeriesSet {
            hash_key: [0x243f_6a88_85a3_08d3, 0x1319_8a2e_0370_7344],
            ..KnownSeriesSet::default()
        };
        let fingerprints =
            ["a.b", "collectd.web001.cpu-0.percent-idle"].map(|name| series.fingerprint(name.as_bytes()).0);
        assert_eq!(fingerprints, [0x4dc9_8cb4_89fd_5f3b, 0x1144_5417_0af4_9898]);
    }

    /// Released agents read and write this layout.
    #[test]
    fn the_layout_of_a_file_stays_the_same() {
        let header: &[&[u8]] = &[
            &[0x20, 0x00, 0x00, 0x00, 0xac, 0x67, 0x38, 0x2a], // length, CRC32C
            b"PKTBSER1",                                       // magic
            &[0x08, 0x07, 0x06, 0x05, 0x04, 0x03, 0x02, 0x01], // key, first half
            &[0x18, 0x17, 0x16, 0x15, 0x14, 0x13, 0x12, 0x11], // key, second half
            &[0x20, 0x4e, 0x00, 0x00, 0x00, 0x00, 0x00, 0x00], // day
        ];
        let records: &[&[u8]] = &[
            &[0x12, 0x00, 0x00, 0x00, 0xce, 0x90, 0x26, 0x3c], // length, CRC32C
            &[0x28, 0x27, 0x26, 0x25, 0x24, 0x23, 0x22, 0x21, 0x01], // fingerprint, age
            &[0x38, 0x37, 0x36, 0x35, 0x34, 0x33, 0x32, 0x31, 0x23], // fingerprint, age
        ];
        let file = [header.concat(), records.concat()].concat();

        let mut series = KnownSeriesSet::read_from(&file[..]).unwrap();
        assert_eq!(series.hash_key, [0x0102_0304_0506_0708, 0x1112_1314_1516_1718]);
        assert_eq!(series.day, 20_000);
        assert_eq!(
            series.names.fingerprints(),
            [0x2122_2324_2526_2728, 0x3132_3334_3536_3738].map(NameFingerprint)
        );
        assert_eq!(series.ages, [1, 35]);

        // Force a rewrite, which must produce the same bytes.
        series.request_rewrite();
        assert_eq!(series.begin_rewrite_if_needed(), Some(header.concat()));
        assert_eq!(series.take_unsaved_file_part(), Some(records.concat()));
    }

    #[test]
    fn similar_names_are_different_series() {
        let mut series = KnownSeriesSet::default();
        for number in 0..200_000 {
            mark_seen(
                &mut series,
                &format!("{}.{}.{}", "x".repeat(number % 50), number / 5000, number / 50 % 100),
            );
        }
        assert_eq!(series.len(), 200_000);
    }

    #[test]
    fn a_file_contains_its_appended_series_and_any_corruption_is_detected() {
        let mut series = KnownSeriesSet::default();
        mark_seen(&mut series, "a");
        let header = series.begin_rewrite_if_needed().unwrap();
        let first_save = [header.clone(), series.take_unsaved_file_part().unwrap()].concat();
        assert_eq!(series.take_unsaved_file_part(), None);

        mark_seen(&mut series, "b");
        let appended_part = series.take_unsaved_file_part().unwrap();
        let file = [&first_save[..], &appended_part].concat();

        let mut loaded_series = KnownSeriesSet::read_from(&file[..]).unwrap();
        assert_eq!(
            ["a", "b", "c"].map(|name| last_seen(&mut loaded_series, name)),
            [SeriesLastSeen::Earlier, SeriesLastSeen::Earlier, SeriesLastSeen::Never]
        );
        assert_eq!(loaded_series.take_unsaved_file_part(), None);

        for offset in 0..file.len() {
            let mut flipped = file.clone();
            flipped[offset] ^= 1;
            let zeroed = [&file[..offset], &[0; 64]].concat();
            assert!(KnownSeriesSet::read_from(&flipped[..]).is_none(), "{offset}");
            assert!(KnownSeriesSet::read_from(&zeroed[..]).is_none(), "{offset}");
            assert_eq!(
                KnownSeriesSet::read_from(&file[..offset]).is_some(),
                offset == header.len() || offset == first_save.len()
            );
        }
    }

    #[test]
    fn a_host_that_is_off_each_night_keeps_its_series() {
        let mut series = KnownSeriesSet::default();
        let mut file = Vec::new();

        for day in 1..=50 {
            series.age_if_new_day(day);
            assert_eq!(
                last_seen(&mut series, "a"),
                if day == 1 {
                    SeriesLastSeen::Never
                } else {
                    SeriesLastSeen::Earlier
                }
            );
            for _save in 0..2 {
                series.request_rewrite_if_ages_stale();
                file = series.begin_rewrite_if_needed().unwrap_or(file);
                file.extend(series.take_unsaved_file_part().unwrap_or_default());
                mark_seen(&mut series, "a");
            }
            series = KnownSeriesSet::read_from(&file[..]).unwrap();
        }
    }

    #[test]
    fn a_series_is_forgotten_after_35_days_without_a_metric() {
        let mut series = KnownSeriesSet::default();
        mark_seen(&mut series, "gone");

        for day in 1..=36 {
            assert_ne!(last_seen(&mut series, "gone"), SeriesLastSeen::Never);
            mark_seen(&mut series, "daily");
            assert!(series.age_if_new_day(day));
            assert!(!series.age_if_new_day(day));
        }

        assert_eq!(
            ["gone", "daily"].map(|name| last_seen(&mut series, name)),
            [SeriesLastSeen::Never, SeriesLastSeen::Earlier]
        );
    }
}
