//! The series that an agent has taken lately, and their form in a file. Pure.
//!
//! The file has a head of four numbers: [`MARK`], the two halves of the key, and the day. For each series follow its fingerprint, and
//! one byte with its age in days. Numbers have eight bytes, in little-endian order. New series are appended, and each day writes the
//! file anew.

use std::hash::{BuildHasher as _, RandomState};

use crate::ingest::name_list::{Fingerprint, NAMES_MAX, NameList};

const MARK: [u8; 8] = *b"PKTBSER1";
const HEAD_BYTES: usize = 32;
const RECORD_BYTES: usize = 9;
/// No file is longer.
pub(super) const FILE_BYTES_MAX: u64 = (HEAD_BYTES + RECORD_BYTES * NAMES_MAX as usize) as u64;
/// A series is forgotten after so many days without a metric. So that of a monthly job stays known.
const AGE_MAX: u8 = 35;
/// If more series than this are left, those that did not come yesterday are forgotten, too.
const CROWDED: usize = NAMES_MAX as usize / 4 * 3;

/// When a series has last come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Known {
    /// Today, and since the start of the agent.
    Today,
    Earlier,
    Never,
}

/// The part of the file that has changed.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Unsaved {
    End(Vec<u8>),
    Whole(Vec<u8>),
}

#[derive(Debug)]
pub(super) struct KnownSeries {
    names: NameList,
    /// For each name, the days since its last metric.
    ages: Vec<u8>,
    /// Random, so that no sender can choose a name with the fingerprint of another one.
    key: [u64; 2],
    /// In days since the Unix epoch.
    day: i64,
    /// How many series the file has. `None` if it must be written anew.
    saved: Option<usize>,
}

impl Default for KnownSeries {
    fn default() -> Self {
        let key = [0, 1].map(|half| RandomState::new().hash_one(half));
        Self { names: NameList::default(), ages: Vec::new(), key, day: 0, saved: None }
    }
}

impl KnownSeries {
    /// Reads a file. `None` if it is none of this kind.
    pub(super) fn read(file: &[u8]) -> Option<Self> {
        let (head, records) = file.split_at_checked(HEAD_BYTES)?;
        let &[MARK, one, other, day] = head.as_chunks().0 else { return None };
        let mut known = Self {
            key: [one, other].map(u64::from_le_bytes),
            day: i64::from_le_bytes(day),
            ..Self::default()
        };
        for &[name @ .., age] in records.as_chunks::<RECORD_BYTES>().0 {
            if known.names.push(Fingerprint(u64::from_le_bytes(name))) {
                known.ages.push(age.max(1));
            }
        }
        // A crash may have left a part of a record.
        known.saved = (records.len() == known.len() * RECORD_BYTES).then_some(known.len());
        Some(known)
    }

    /// Multiplies the name into the key, 16 bytes at a time. The file needs the same result from every release and on every machine,
    /// which the fast hashes of crates do not promise.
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

    /// Notes that a series has come today.
    pub(super) fn note(&mut self, series: Fingerprint) {
        match self.names.find(series) {
            Some(place) => self.ages[place] = 0,
            None => self.ages.extend(self.names.push(series).then_some(0)),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.ages.len()
    }

    pub(super) fn is_full(&self) -> bool {
        self.names.is_full()
    }

    /// Forgets the old series if `day` is another one, and returns whether it is. A jump of the clock counts as one day.
    pub(super) fn begin_day(&mut self, day: i64) -> bool {
        if std::mem::replace(&mut self.day, day) == day {
            return false;
        }
        self.ages.iter_mut().for_each(|age| *age = age.saturating_add(1));
        let is_crowded = self.ages.iter().filter(|&&age| age <= AGE_MAX).count() > CROWDED;
        // A start makes each series a day older.
        let is_kept = |age: &u8| *age <= if is_crowded { 2 } else { AGE_MAX };
        let mut ages = self.ages.iter();
        self.names.retain(|| ages.next().is_some_and(is_kept));
        self.ages.retain(is_kept);
        self.saved = None;
        true
    }

    /// Returns the changes of the file, and counts them as saved.
    pub(super) fn take_unsaved(&mut self) -> Option<Unsaved> {
        let saved = self.saved.replace(self.ages.len());
        let mut bytes = Vec::new();
        if saved.is_none() {
            bytes =
                [MARK, self.key[0].to_le_bytes(), self.key[1].to_le_bytes(), self.day.to_le_bytes()].concat();
        }
        let first = saved.unwrap_or(0);
        bytes.reserve_exact((self.len() - first) * RECORD_BYTES);
        for (name, &age) in self.names.names()[first..].iter().zip(&self.ages[first..]) {
            bytes.extend(name.0.to_le_bytes());
            bytes.push(age);
        }
        (!bytes.is_empty()).then(|| if saved.is_none() { Unsaved::Whole(bytes) } else { Unsaved::End(bytes) })
    }

    /// Notes that the file has not got the last changes.
    pub(super) fn lose_file(&mut self) {
        self.saved = None;
    }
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

    #[test]
    fn similar_names_are_different_series() {
        let mut known = KnownSeries::default();
        for number in 0..200_000 {
            note(&mut known, &format!("{}.{}.{}", "x".repeat(number % 50), number / 5000, number / 50 % 100));
        }
        assert_eq!(known.len(), 200_000);
    }

    #[test]
    fn a_file_has_its_appended_series_also_if_its_end_is_torn() {
        let mut known = KnownSeries::default();
        note(&mut known, "a");
        let Some(Unsaved::Whole(whole)) = known.take_unsaved() else { panic!() };
        assert_eq!(known.take_unsaved(), None);
        note(&mut known, "b");
        let Some(Unsaved::End(end)) = known.take_unsaved() else { panic!() };
        for torn in [&b""[..], b"123"] {
            let mut read = KnownSeries::read(&[&whole[..], &end, torn].concat()).unwrap();
            assert_eq!(
                ["a", "b", "c"].map(|name| find(&mut read, name)),
                [Known::Earlier, Known::Earlier, Known::Never]
            );
            assert_eq!(matches!(read.take_unsaved(), Some(Unsaved::Whole(_))), !torn.is_empty());
        }
        assert!(KnownSeries::read(&whole[1..]).is_none() && KnownSeries::read(b"").is_none());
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
