//! The set of recently ingested series, and its file format.
//!
//! The file is a sequence of parts. Each part consists of a 4-byte length, a 4-byte CRC32C and the content. The first
//! part starts with four 8-byte fields: [`MAGIC`], the two halves of the hash key, and the day. All other content is
//! series records: a fingerprint and a 1-byte age in days. Numbers are little-endian. New series are appended as a new
//! part.

use std::hash::{BuildHasher as _, RandomState};
use std::io::{BufRead, Read as _};

use forwarder::crc::crc32c;

use crate::ingest::name_list::{Fingerprint, NAMES_MAX, NameList};

const MAGIC: [u8; 8] = *b"PKTBSER1";
const HEAD_BYTES: usize = 32;
const RECORD_BYTES: usize = 9;
/// The file is written in parts of at most this many series, so that it is never in memory as a whole.
const PART_SERIES_MAX: usize = 8192;
/// The capacity of release 0.2.0.
const RELEASED_NAMES_MAX: usize = 1_800_000;
/// A series expires after this many days without a metric, which is long enough for monthly jobs.
const AGE_MAX: u8 = 35;
/// If more than this many series remain after expiry, series that were not seen yesterday are evicted too.
const CROWDED: usize = NAMES_MAX / 4 * 3;

/// When a series was last seen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Known {
    /// Today, and after the agent started.
    Today,
    Earlier,
    Never,
}

#[derive(Debug)]
pub(super) struct KnownSeries {
    names: NameList,
    /// For each name, the days since its last metric.
    ages: Vec<u8>,
    /// The hash key. It is random, so that senders cannot craft fingerprint collisions.
    key: [u64; 2],
    /// In days since the Unix epoch.
    day: i64,
    /// The number of series in the file. `None` if the file must be rewritten.
    saved: Option<usize>,
    /// Whether a series has reappeared whose saved age is more than one day.
    has_stale_ages: bool,
}

impl Default for KnownSeries {
    fn default() -> Self {
        let key = [0, 1].map(|half| RandomState::new().hash_one(half));
        Self { names: NameList::default(), ages: Vec::new(), key, day: 0, saved: None, has_stale_ages: false }
    }
}

impl KnownSeries {
    /// Parses a file. Returns `None` if it is corrupt.
    pub(super) fn read(mut file: impl BufRead) -> Option<Self> {
        let mut records = read_part(&mut file)?;
        let &[MAGIC, one, other, day, ..] = records.as_chunks().0 else { return None };
        records.drain(..HEAD_BYTES);
        let (mut names, mut ages) = (Vec::new(), Vec::new());
        loop {
            for &[name @ .., age] in
                records.as_chunks::<RECORD_BYTES>().0.iter().take(NAMES_MAX - names.len())
            {
                names.push(Fingerprint(u64::from_le_bytes(name)));
                ages.push(age.max(1));
            }
            if file.fill_buf().ok()?.is_empty() {
                break;
            }
            records = read_part(&mut file)?;
        }
        Some(Self {
            saved: Some(names.len()),
            names: names.into(),
            ages,
            key: [one, other].map(u64::from_le_bytes),
            day: i64::from_le_bytes(day),
            has_stale_ages: false,
        })
    }

    /// Hashes the name with a keyed folded multiply, 16 bytes at a time. Fingerprints are persisted, so they must be
    /// stable across releases and platforms, which the fast hash crates do not guarantee.
    #[inline]
    pub(super) fn fingerprint(&self, name: &[u8]) -> Fingerprint {
        let [first, key] = self.key;
        let mix = |hash: u64, part: &[u8; 16]| {
            let [low, high] = halves(u128::from_le_bytes(*part));
            folded_product(hash ^ low, key ^ high)
        };
        let last = name
            .last_chunk()
            .copied()
            .unwrap_or_else(|| std::array::from_fn(|at| *name.get(at).unwrap_or(&0)));
        let hash = mix(name.as_chunks().0.iter().fold(first, mix), &last);
        Fingerprint(folded_product(hash, key ^ name.len() as u64))
    }

    #[inline]
    pub(super) fn find(&mut self, series: Fingerprint) -> Known {
        match self.names.find(series).map(|place| self.ages[place]) {
            Some(0) => Known::Today,
            Some(_) => Known::Earlier,
            None => Known::Never,
        }
    }

    /// Records that a series was seen today.
    pub(super) fn note(&mut self, series: Fingerprint) {
        match self.names.find(series) {
            Some(place) => self.has_stale_ages |= std::mem::take(&mut self.ages[place]) > 1,
            None => self.ages.extend(self.names.push(series).then_some(0)),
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
        self.is_full() || self.len() == RELEASED_NAMES_MAX
    }

    /// Expires old series if `day` has changed, and returns whether it has. A clock jump counts as one day.
    pub(super) fn begin_day(&mut self, day: i64) -> bool {
        if std::mem::replace(&mut self.day, day) == day {
            return false;
        }
        self.ages.iter_mut().for_each(|age| *age = age.saturating_add(1));
        let is_crowded = self.ages.iter().filter(|&&age| age <= AGE_MAX).count() > CROWDED;
        // Allow two days, because a restart ages today's series by one day.
        let is_kept = |age: &u8| *age <= if is_crowded { 2 } else { AGE_MAX };
        let mut ages = self.ages.iter();
        self.names.retain(|| ages.next().is_some_and(is_kept));
        self.ages.retain(is_kept);
        self.saved = None;
        true
    }

    /// Returns the first part of a new file, if the file must be rewritten. All series are then unsaved.
    pub(super) fn begin_file(&mut self) -> Option<Vec<u8>> {
        if self.saved.is_some() {
            return None;
        }
        (self.saved, self.has_stale_ages) = (Some(0), false);
        part(
            [MAGIC, self.key[0].to_le_bytes(), self.key[1].to_le_bytes(), self.day.to_le_bytes()]
                .as_flattened(),
        )
    }

    /// Returns the next part to append, and marks its series as saved.
    pub(super) fn take_unsaved(&mut self) -> Option<Vec<u8>> {
        let first = self.saved.filter(|&saved| saved < self.len())?;
        let end = *self.saved.insert(self.ages.len().min(first + PART_SERIES_MAX));
        let series = self.names.names()[first..end].iter().zip(&self.ages[first..end]);
        part(&Vec::from_iter(series.flat_map(|(name, &age)| name.0.to_le_bytes().into_iter().chain([age]))))
    }

    /// Makes the next save rewrite the file if any saved age is more than a day too high.
    pub(super) fn renew_ages(&mut self) {
        self.saved.take_if(|_| self.has_stale_ages);
    }

    /// Records a failed save, so that the next save rewrites the file.
    pub(super) fn lose_file(&mut self) {
        self.saved = None;
    }
}

fn part(content: &[u8]) -> Option<Vec<u8>> {
    let head = [u32::try_from(content.len()).ok()?, crc32c(content)].map(u32::to_le_bytes);
    Some([head.as_flattened(), content].concat())
}

/// Returns the content of the next part, or `None` if the part is corrupt.
fn read_part(file: &mut impl BufRead) -> Option<Vec<u8>> {
    let (mut head, mut content) = ([[0; 4]; 2], Vec::new());
    file.read_exact(head.as_flattened_mut()).ok()?;
    let [length, crc] = head.map(u32::from_le_bytes);
    file.take(length.into()).read_to_end(&mut content).ok()?;
    (length > 0 && content.len() == length as usize && crc32c(&content) == crc).then_some(content)
}

#[inline]
#[expect(clippy::cast_possible_truncation, reason = "both halves are returned")]
fn halves(number: u128) -> [u64; 2] {
    [number as u64, (number >> 64) as u64]
}

#[inline]
fn folded_product(one: u64, other: u64) -> u64 {
    let [low, high] = halves(u128::from(one) * u128::from(other));
    low ^ high
}

#[cfg(test)]
mod tests {
    use super::*;

    fn note(known: &mut KnownSeries, name: &str) {
        known.note(known.fingerprint(name.as_bytes()));
    }

    fn find(known: &mut KnownSeries, name: &str) -> Known {
        known.find(known.fingerprint(name.as_bytes()))
    }

    #[test]
    fn the_fingerprints_of_a_file_stay_the_same() {
        let known =
            KnownSeries { key: [0x243f_6a88_85a3_08d3, 0x1319_8a2e_0370_7344], ..KnownSeries::default() };
        let found =
            ["a.b", "collectd.web001.cpu-0.percent-idle"].map(|name| known.fingerprint(name.as_bytes()).0);
        assert_eq!(found, [0x4dc9_8cb4_89fd_5f3b, 0x1144_5417_0af4_9898]);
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

        let mut known = KnownSeries::read(&file[..]).unwrap();
        assert_eq!(known.key, [0x0102_0304_0506_0708, 0x1112_1314_1516_1718]);
        assert_eq!(known.day, 20_000);
        assert_eq!(known.names.names(), [0x2122_2324_2526_2728, 0x3132_3334_3536_3738].map(Fingerprint));
        assert_eq!(known.ages, [1, 35]);

        // Force a rewrite, which must produce the same bytes.
        known.lose_file();
        assert_eq!(known.begin_file(), Some(header.concat()));
        assert_eq!(known.take_unsaved(), Some(records.concat()));
    }

    #[test]
    fn similar_names_are_different_series() {
        let mut known = KnownSeries::default();
        for number in 0..200_000 {
            note(&mut known, &format!("{}.{}.{}", "x".repeat(number % 50), number / 5000, number / 50 % 100));
        }
        assert_eq!(known.len(), 200_000);
    }

    #[test]
    fn a_file_contains_its_appended_series_and_any_corruption_is_detected() {
        let mut known = KnownSeries::default();
        note(&mut known, "a");
        let head = known.begin_file().unwrap();
        let whole = [head.clone(), known.take_unsaved().unwrap()].concat();
        assert_eq!(known.take_unsaved(), None);
        note(&mut known, "b");
        let end = known.take_unsaved().unwrap();
        let file = [&whole[..], &end].concat();
        let mut read = KnownSeries::read(&file[..]).unwrap();
        assert_eq!(
            ["a", "b", "c"].map(|name| find(&mut read, name)),
            [Known::Earlier, Known::Earlier, Known::Never]
        );
        assert_eq!(read.take_unsaved(), None);
        for place in 0..file.len() {
            let mut flipped = file.clone();
            flipped[place] ^= 1;
            let zeroed = [&file[..place], &[0; 64]].concat();
            assert!(
                KnownSeries::read(&flipped[..]).is_none() && KnownSeries::read(&zeroed[..]).is_none(),
                "{place}"
            );
            assert_eq!(
                KnownSeries::read(&file[..place]).is_some(),
                place == head.len() || place == whole.len()
            );
        }
    }

    #[test]
    fn a_host_that_is_off_each_night_keeps_its_series() {
        let (mut known, mut file) = (KnownSeries::default(), Vec::new());
        for day in 1..=50 {
            known.begin_day(day);
            assert_eq!(find(&mut known, "a"), if day == 1 { Known::Never } else { Known::Earlier });
            for _save in 0..2 {
                known.renew_ages();
                file = known.begin_file().unwrap_or(file);
                file.extend(known.take_unsaved().unwrap_or_default());
                note(&mut known, "a");
            }
            known = KnownSeries::read(&file[..]).unwrap();
        }
    }

    #[test]
    fn a_series_is_forgotten_after_35_days_without_a_metric() {
        let mut known = KnownSeries::default();
        note(&mut known, "gone");
        for day in 1..=36 {
            assert_ne!(find(&mut known, "gone"), Known::Never);
            note(&mut known, "daily");
            assert!(known.begin_day(day) && !known.begin_day(day));
        }
        assert_eq!(["gone", "daily"].map(|name| find(&mut known, name)), [Known::Never, Known::Earlier]);
    }
}
