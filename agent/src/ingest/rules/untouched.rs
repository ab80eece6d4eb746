//! Remembers the names that no rule changes, so that the patterns need not read them again. A new name that passes for a known
//! one skips the rules. Such a mistake drops nothing.

use std::hash::{BuildHasher as _, Hasher as _};

use foldhash::fast::RandomState;

use crate::ingest::name_list::{Fingerprint, NAMES_MAX, NameList};

/// A full list is emptied after it has turned this many names away. That frees the room of unused names.
const TURNED_AWAY_MAX: u32 = 16 * NAMES_MAX;

/// A set of names.
#[derive(Debug, Default)]
pub(super) struct Untouched {
    names: NameList,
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
        self.names.find(name).is_some()
    }

    /// Adds a name if there is room.
    pub(super) fn insert(&mut self, name: Fingerprint) {
        if !self.names.is_full() {
            self.names.push(name);
        } else if self.turned_away < TURNED_AWAY_MAX {
            self.turned_away += 1;
        } else {
            (self.names, self.turned_away) = (NameList::default(), 0);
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
        untouched.turned_away = TURNED_AWAY_MAX;
        untouched.insert(untouched.fingerprint(b"one more"));
        assert!(!untouched.contains(name(&untouched, 0)));
    }
}
