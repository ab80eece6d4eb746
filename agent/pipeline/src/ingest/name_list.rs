//! A CPU-cache-friendly set of metric names, stored as 64-bit fingerprints.
//!
//! Senders repeat their names in the same order. The list therefore keeps names in insertion order, and a lookup first
//! tries the entry after the previous hit, which reads memory sequentially. Other lookups fall back to a hash index.
//!
//! The index uses linear probing. Unlike a standard hash table it can have any size, and it is rebuilt from the list
//! when it grows, so the old and the new index never exist together. A long list uses 13 to 14 bytes per name.

/// An index slot contains a position in its low bits. Its other bits come from the fingerprint, which saves most reads
/// of the list.
const POSITION_MASK: u32 = (1 << 23) - 1;
const EMPTY_SLOT: u32 = u32::MAX;
/// The maximum length of a list. All positions are below [`POSITION_MASK`].
pub(super) const MAX_NAMES: usize = 8_000_000;
/// A new index has space for at least this many more names.
const MIN_INDEX_GROWTH: usize = 64;
/// The index doubles, but grows by at most this many names.
const MAX_INDEX_GROWTH: usize = 1 << 20;
/// A rebuild loads the slots of this many names at a time.
const PREFETCHED_NAMES: usize = 256;

/// The hash of a name. A new name collides with a known name with a probability of at most 2^-41.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct NameFingerprint(pub(super) u64);

/// Names in insertion order.
#[derive(Debug, Default)]
pub(super) struct NameFingerprintList {
    names: Vec<NameFingerprint>,
    /// The position of each name in `names`. At least an eighth of the slots are empty.
    index: Vec<u32>,
    /// The position after the last hit.
    next_position: usize,
}

impl From<Vec<NameFingerprint>> for NameFingerprintList {
    /// Indexes the first [`MAX_NAMES`] of these distinct `names`.
    fn from(mut names: Vec<NameFingerprint>) -> Self {
        names.truncate(MAX_NAMES);
        let mut list = Self { names, ..Self::default() };
        list.rebuild_index();
        list
    }
}

impl NameFingerprintList {
    /// Returns the position of `name`.
    #[inline]
    pub(super) fn find(&mut self, name: NameFingerprint) -> Option<usize> {
        if self.names.get(self.next_position) != Some(&name) {
            self.next_position = self.probe_index(name).ok()?;
        }

        let position = self.next_position;
        self.next_position += 1;
        Some(position)
    }

    /// Loads the index slots of `names` into the CPU cache. These cache misses overlap, unlike those of successive
    /// lookups.
    pub(super) fn prefetch(&self, names: &[NameFingerprint]) {
        for &name in names {
            std::hint::black_box(self.index.get(self.first_slot(name)).copied());
        }
    }

    /// Multiplication maps the high half of the fingerprint to a slot.
    fn first_slot(&self, name: NameFingerprint) -> usize {
        (((name.0 >> 32) * self.index.len() as u64) >> 32) as usize
    }

    /// Appends a name. Returns `false` if the list already contains it or is full.
    pub(super) fn try_push_unique(&mut self, name: NameFingerprint) -> bool {
        if self.is_full() {
            return false;
        }

        let index_capacity = self.index.len() / 8 * 7;
        if self.names.len() >= index_capacity {
            self.rebuild_index();
        }

        let Err(slot) = self.probe_index(name) else {
            return false;
        };
        self.index[slot] = encode_index_slot(name, self.names.len());
        self.names.push(name);
        true
    }

    /// Returns the position of `name` in the list, or else the empty index slot for it.
    fn probe_index(&self, name: NameFingerprint) -> Result<usize, usize> {
        let first_slot = self.first_slot(name);
        for slot in (first_slot..self.index.len()).chain(0..first_slot) {
            let content = self.index[slot];
            if content == EMPTY_SLOT {
                return Err(slot);
            }

            let position = (content & POSITION_MASK) as usize;
            if content == encode_index_slot(name, position) && self.names[position] == name {
                return Ok(position);
            }
        }

        // The index has no slots yet.
        Err(first_slot)
    }

    /// Builds an index with space for more names.
    fn rebuild_index(&mut self) {
        let growth = self.names.len().clamp(MIN_INDEX_GROWTH, MAX_INDEX_GROWTH);
        let capacity = self.names.len() + growth;
        let slots = capacity.min(MAX_NAMES).div_ceil(7) * 8;
        self.index.clear();
        self.index.resize(slots, EMPTY_SLOT);
        self.index.shrink_to_fit();

        for (position, &name) in self.names.iter().enumerate() {
            if position.is_multiple_of(PREFETCHED_NAMES) {
                self.prefetch(&self.names[position..self.names.len().min(position + PREFETCHED_NAMES)]);
            }
            if let Err(slot) = self.probe_index(name) {
                self.index[slot] = encode_index_slot(name, position);
            }
        }
    }

    pub(super) fn fingerprints(&self) -> &[NameFingerprint] {
        &self.names
    }

    pub(super) fn is_full(&self) -> bool {
        self.names.len() >= MAX_NAMES
    }

    /// Keeps the names that `should_keep` selects. Calls it once per name, in order.
    pub(super) fn retain(&mut self, mut should_keep: impl FnMut() -> bool) {
        let old_len = self.names.len();
        self.names.retain(|_| should_keep());

        if self.names.len() < old_len {
            self.names.shrink_to_fit();
            self.rebuild_index();
        }
    }
}

#[expect(
    clippy::cast_possible_truncation,
    reason = "a position has 23 bits, and only part of the name is needed"
)]
fn encode_index_slot(name: NameFingerprint, position: usize) -> u32 {
    let fingerprint_bits = name.0 as u32 & !POSITION_MASK;
    fingerprint_bits | position as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(number: u32) -> NameFingerprint {
        NameFingerprint(u64::from(number).wrapping_mul(0x9e37_79b9_7f4a_7c15))
    }

    #[test]
    fn a_list_finds_its_names_in_any_order_as_it_grows() {
        let mut list = NameFingerprintList::default();
        let mut rng = fastrand::Rng::with_seed(1);

        for length in 1..=20_000 {
            let new_name = NameFingerprint(rng.u64(..));
            assert!(list.find(new_name).is_none());
            assert!(list.try_push_unique(new_name));
            assert!(!list.try_push_unique(new_name));

            let position = rng.usize(..length);
            assert_eq!(list.find(list.names[position]), Some(position));
        }
    }

    #[test]
    fn a_full_list_accepts_no_more_names_and_its_index_uses_35_mib() {
        let names: Vec<_> = (1..).map(name).take(MAX_NAMES - 1).collect();
        let mut list = NameFingerprintList::from(names);

        assert!(list.try_push_unique(name(0)));

        assert!(list.is_full());
        assert!(!list.try_push_unique(name(u32::MAX)));
        assert_eq!(list.find(name(0)), Some(MAX_NAMES - 1));
        assert!(4 * list.index.capacity() < 35 << 20);
    }

    #[test]
    fn only_the_first_name_of_a_known_sequence_needs_the_index() {
        let mut list = NameFingerprintList::default();
        for number in 0..200 {
            assert_eq!(list.try_push_unique(name(number / 2)), number % 2 == 0);
        }
        assert_eq!(list.find(name(40)), Some(40));

        list.index.clear();

        assert_eq!(list.find(name(1000)), None, "an unknown name does not end the sequence");
        assert!((41..100).all(|number| list.find(name(number)) == Some(number as usize)));
    }

    #[test]
    fn the_names_that_stay_move_up() {
        let mut list = NameFingerprintList::default();
        for number in 0..4 {
            list.try_push_unique(name(number));
        }

        let mut should_keep = [false, true, false, true].into_iter();
        list.retain(|| should_keep.next().unwrap());

        assert_eq!([3, 2, 1, 0].map(|number| list.find(name(number))), [Some(1), None, Some(0), None]);
    }
}
