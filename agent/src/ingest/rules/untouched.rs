//! Remembers the names that no rule changes, so that the patterns need not read them again.
//!
//! The table holds fingerprints of 64 bits, not names. A new name passes for a known one with a chance of 2^-44 at most. It then
//! skips the rules, and so may the names right behind it. Such a mistake drops nothing.

use std::hash::{BuildHasher as _, Hasher as _};
use std::num::NonZeroU8;

use foldhash::fast::RandomState;
use hashbrown::HashTable;

/// So many names take 10 MiB.
const NAMES_MAX: usize = 900_000;
/// A full table is emptied after it has turned this many names away. That frees the room of unused names.
const TURNED_AWAY_MAX: usize = 16 * NAMES_MAX;

/// Stands for a name. As bytes, it needs no padding in an [`Entry`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Fingerprint([u8; 8]);

/// A name that no rule changes.
#[derive(Debug, Clone, Copy)]
pub(super) struct Entry {
    name: Fingerprint,
    prefix_bytes: Option<NonZeroU8>,
}

/// A set of names. It grows with them, so that the usual few stay in the CPU's cache.
#[derive(Debug, Default)]
pub(super) struct Untouched {
    table: HashTable<Entry>,
    turned_away: usize,
    /// Random, so that no sender can choose a name with the fingerprint of another one.
    key: RandomState,
}

impl Untouched {
    pub(super) fn fingerprint(&self, name: &[u8]) -> Fingerprint {
        let mut hasher = self.key.build_hasher();
        hasher.write(name);
        Fingerprint(hasher.finish().to_ne_bytes())
    }

    pub(super) fn get(&self, name: Fingerprint) -> Option<Entry> {
        self.table.find(name.hash(), |known| known.name == name).copied()
    }

    /// Adds a new name if there is room. No rule changes any name with the same first `prefix_bytes` either.
    pub(super) fn insert(&mut self, name: Fingerprint, prefix_bytes: Option<usize>) -> Entry {
        let entry = Entry {
            name,
            prefix_bytes: prefix_bytes.and_then(|bytes| NonZeroU8::new(bytes.try_into().ok()?)),
        };
        if self.table.len() < NAMES_MAX {
            self.table.insert_unique(name.hash(), entry, |known| known.name.hash());
        } else if self.turned_away < TURNED_AWAY_MAX {
            self.turned_away += 1;
        } else {
            (self.table, self.turned_away) = (HashTable::new(), 0);
        }
        entry
    }
}

impl Fingerprint {
    fn hash(self) -> u64 {
        u64::from_ne_bytes(self.0)
    }
}

impl Entry {
    /// Returns a prefix of its `name`. No rule changes any name with this prefix.
    pub(super) fn prefix_of(self, name: &[u8]) -> Option<&[u8]> {
        name.get(..self.prefix_bytes?.get().into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_tells_similar_names_apart_until_it_is_full() {
        let mut untouched = Untouched::default();
        for number in 0..=NAMES_MAX {
            let name = format!("collectd.web{:03}.plugin{}.used", number / 100, number % 100);
            let name = untouched.fingerprint(name.as_bytes());
            assert!(untouched.get(name).is_none());
            untouched.insert(name, None);
            assert_eq!(untouched.get(name).is_some(), number < NAMES_MAX);
        }
        assert!(untouched.table.allocation_size() < 11 << 20);
        untouched.turned_away = TURNED_AWAY_MAX;
        untouched.insert(untouched.fingerprint(b"one more"), None);
        assert!(untouched.table.is_empty());
    }
}
