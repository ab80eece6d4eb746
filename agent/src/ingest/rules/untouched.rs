//! Remembers the names that no rule changes, so that the rules need not read them again.
//!
//! The table holds fingerprints of 64 bits, not names. A new name passes for a known one with a chance of 2^-44 at most. It then
//! stays as it is, so such a mistake drops nothing.

use std::hash::{BuildHasher as _, Hasher as _};

use foldhash::fast::RandomState;
use hashbrown::HashTable;

/// So many names take 9 MiB. With one more, the table starts anew, and so forgets the names that no longer come.
const NAMES_MAX: usize = 900_000;

/// Stands for a name.
#[derive(Debug, Clone, Copy)]
pub(super) struct Fingerprint(u64);

/// A set of names. It grows with them, so that the usual few stay in the CPU's cache.
#[derive(Debug, Default)]
pub(super) struct Untouched {
    table: HashTable<u64>,
    /// Random, so that no sender can choose a name with the fingerprint of another one.
    key: RandomState,
}

impl Untouched {
    pub(super) fn fingerprint(&self, name: &[u8]) -> Fingerprint {
        let mut hasher = self.key.build_hasher();
        hasher.write(name);
        Fingerprint(hasher.finish())
    }

    pub(super) fn contains(&self, Fingerprint(name): Fingerprint) -> bool {
        self.table.find(name, |&known| known == name).is_some()
    }

    pub(super) fn insert(&mut self, Fingerprint(name): Fingerprint) {
        if self.table.len() == NAMES_MAX {
            self.table = HashTable::new();
        }
        self.table.entry(name, |&known| known == name, |&known| known).or_insert(name);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_tells_similar_names_apart_until_it_is_full() {
        let mut untouched = Untouched::default();
        let name = |number| format!("collectd.web{:03}.plugin{}.used", number / 100, number % 100);
        let names: Vec<_> =
            (0..=NAMES_MAX).map(|number| untouched.fingerprint(name(number).as_bytes())).collect();
        for &name in &names {
            assert!(!untouched.contains(name));
            untouched.insert(name);
            assert!(untouched.contains(name) && untouched.table.allocation_size() < 10 << 20);
        }
        assert_eq!(untouched.table.len(), 1);
    }
}
