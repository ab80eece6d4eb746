//! Remembers the names that no rule changes, so that the patterns need not read them again.
//!
//! Senders repeat their names in the same order. So a list keeps the names in the order of their first arrival, and a search first tries
//! the name after the last hit. That reads memory in sequence, and avoids a cache miss for each name. A hash index finds all other names.
//!
//! The list holds fingerprints of 64 bits, not names. A new name passes for a known one with a chance of 2^-43 at most. It then skips
//! the rules. Such a mistake drops nothing.

use std::hash::{BuildHasher as _, Hasher as _};

use foldhash::fast::RandomState;
use hashbrown::hash_table::{Entry, HashTable};

/// A full list takes 26 MiB with its index.
const NAMES_MAX: u32 = 1_800_000;
/// A full list is emptied after it has turned this many names away. That frees the room of unused names.
const TURNED_AWAY_MAX: u32 = 16 * NAMES_MAX;

/// Stands for a name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Fingerprint(u64);

/// A set of names.
#[derive(Debug, Default)]
pub(super) struct Untouched {
    /// In the order of their first arrival.
    names: Vec<Fingerprint>,
    /// The place of each name in `names`.
    index: HashTable<u32>,
    /// The place after the last hit.
    expected: usize,
    turned_away: u32,
    /// Random, so that no sender can choose a name with the fingerprint of another one.
    key: RandomState,
}

impl Untouched {
    pub(super) fn fingerprint(&self, name: &[u8]) -> Fingerprint {
        let mut hasher = self.key.build_hasher();
        hasher.write(name);
        Fingerprint(hasher.finish())
    }

    pub(super) fn contains(&mut self, name: Fingerprint) -> bool {
        if self.names.get(self.expected) != Some(&name) {
            let Some(&place) = self.index.find(name.0, |&place| self.names[place as usize] == name) else {
                return false;
            };
            self.expected = place as usize;
        }
        self.expected += 1;
        true
    }

    /// Adds a name if there is room.
    pub(super) fn insert(&mut self, name: Fingerprint) {
        if let Ok(place @ ..NAMES_MAX) = u32::try_from(self.names.len()) {
            let at = |place: &u32| self.names[*place as usize];
            if let Entry::Vacant(entry) =
                self.index.entry(name.0, |place| at(place) == name, |place| at(place).0)
            {
                entry.insert(place);
                self.names.push(name);
            }
        } else if self.turned_away < TURNED_AWAY_MAX {
            self.turned_away += 1;
        } else {
            (self.names, self.index, self.turned_away) = (Vec::new(), HashTable::new(), 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(untouched: &Untouched, number: u32) -> Fingerprint {
        untouched
            .fingerprint(format!("collectd.web{:03}.plugin{}.used", number / 100, number % 100).as_bytes())
    }

    #[test]
    fn it_tells_similar_names_apart_until_it_is_full() {
        let mut untouched = Untouched::default();
        for number in 0..=NAMES_MAX {
            let name = name(&untouched, number);
            assert!(!untouched.contains(name));
            untouched.insert(name);
            assert_eq!(untouched.contains(name), number < NAMES_MAX);
        }
        assert!(untouched.index.allocation_size() + 8 * untouched.names.capacity() < 27 << 20);
        untouched.turned_away = TURNED_AWAY_MAX;
        untouched.insert(untouched.fingerprint(b"one more"));
        assert!(!untouched.contains(name(&untouched, 0)));
    }

    #[test]
    fn only_the_first_name_of_a_known_sequence_needs_the_index() {
        let mut untouched = Untouched::default();
        (0..200).for_each(|number| untouched.insert(name(&untouched, number / 2)));
        assert!(untouched.contains(name(&untouched, 40)));
        untouched.index.clear();
        assert!(!untouched.contains(name(&untouched, 1000)), "an unknown name does not end the sequence");
        assert!((41..100).all(|number| untouched.contains(name(&untouched, number))));
    }
}
