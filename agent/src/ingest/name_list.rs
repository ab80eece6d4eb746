//! A CPU-cache-friendly set of metric names, stored as 64-bit fingerprints.
//!
//! Senders repeat their names in the same order. The list therefore keeps names in insertion order, and a lookup first
//! tries the entry after the previous hit, which reads memory sequentially. Other lookups fall back to a hash index.

use hashbrown::hash_table::{Entry, HashTable};

/// A full list uses 26 MiB, including its index.
pub(super) const NAMES_MAX: u32 = 1_800_000;

/// The hash of a name. A new name collides with a known name with a probability of at most 2^-43.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Fingerprint(pub(super) u64);

/// Names in insertion order.
#[derive(Debug, Default)]
pub(super) struct NameList {
    names: Vec<Fingerprint>,
    /// The position of each name in `names`.
    index: HashTable<u32>,
    /// The position after the last hit.
    expected: usize,
}

impl NameList {
    /// Returns the position of `name`.
    #[inline]
    pub(super) fn find(&mut self, name: Fingerprint) -> Option<usize> {
        if self.names.get(self.expected) != Some(&name) {
            self.expected = *self.index.find(name.0, |&place| self.names[place as usize] == name)? as usize;
        }
        self.expected += 1;
        Some(self.expected - 1)
    }

    /// Appends a name. Returns `false` if the list already contains it or is full.
    pub(super) fn push(&mut self, name: Fingerprint) -> bool {
        let Ok(place @ ..NAMES_MAX) = u32::try_from(self.names.len()) else { return false };
        let at = |place: &u32| self.names[*place as usize];
        let Entry::Vacant(entry) = self.index.entry(name.0, |place| at(place) == name, |place| at(place).0)
        else {
            return false;
        };
        entry.insert(place);
        self.names.push(name);
        true
    }

    pub(super) fn names(&self) -> &[Fingerprint] {
        &self.names
    }

    pub(super) fn is_full(&self) -> bool {
        self.names.len() >= NAMES_MAX as usize
    }

    /// Keeps the names that `is_kept` selects. Calls it once per name, in order.
    pub(super) fn retain(&mut self, mut is_kept: impl FnMut() -> bool) {
        let Self { names, index, .. } = self;
        let before = names.len();
        names.retain(|_| is_kept());
        if names.len() < before {
            names.shrink_to_fit();
            // Free the old index before allocating the new one.
            *index = HashTable::new();
            *index = HashTable::with_capacity(names.len());
            for (place, name) in (0..).zip(&*names) {
                index.insert_unique(name.0, place, |&place| names[place as usize].0);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(number: u32) -> Fingerprint {
        Fingerprint(u64::from(number).wrapping_mul(0x9e37_79b9_7f4a_7c15))
    }

    #[test]
    fn a_full_list_accepts_no_more_names_and_uses_26_mib() {
        let mut list = NameList::default();
        assert!((0..NAMES_MAX).all(|number| list.push(name(number))));
        assert!(list.is_full() && !list.push(name(NAMES_MAX)));
        assert!(list.index.allocation_size() + 8 * list.names.capacity() < 27 << 20);
    }

    #[test]
    fn only_the_first_name_of_a_known_sequence_needs_the_index() {
        let mut list = NameList::default();
        (0..200).for_each(|number| assert_eq!(list.push(name(number / 2)), number % 2 == 0));
        assert_eq!(list.find(name(40)), Some(40));
        list.index.clear();
        assert_eq!(list.find(name(1000)), None, "an unknown name does not end the sequence");
        assert!((41..100).all(|number| list.find(name(number)) == Some(number as usize)));
    }

    #[test]
    fn the_names_that_stay_move_up() {
        let (mut list, mut kept) = (NameList::default(), [false, true, false, true].into_iter());
        (0..4).for_each(|number| _ = list.push(name(number)));
        list.retain(|| kept.next().unwrap());
        assert_eq!([3, 2, 1, 0].map(|number| list.find(name(number))), [Some(1), None, Some(0), None]);
    }
}
