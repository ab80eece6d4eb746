//! The names that a decoder keeps. Hosts share their metrics, so most parts of a name are stored only once.
//!
//! A name is cut into words at dots, tags and labels. It is kept as a list of places in a common text.

use std::hash::BuildHasher as _;

use foldhash::fast::RandomState;
use hashbrown::HashTable;

use super::table::reserve;

/// A word has at least twice the bytes of its [`Place`]. So a list never takes more than its known words save.
const WORD_BYTES_MIN: usize = 8;
const LENGTH_BITS: u32 = 7;
const PLACE_BYTES_MAX: usize = (1 << LENGTH_BITS) - 1;

/// A part of [`Names::text`]: its start, and its length in the lowest bits.
#[derive(Debug, Clone, Copy)]
struct Place(u32);

impl Place {
    /// `None` beyond 32 MiB, which no table has.
    fn new(start: usize, bytes: usize) -> Option<Self> {
        (start << LENGTH_BITS | bytes).try_into().ok().filter(|_| bytes <= PLACE_BYTES_MAX).map(Self)
    }

    #[inline]
    fn range(self) -> std::ops::Range<usize> {
        let (start, bytes) = ((self.0 >> LENGTH_BITS) as usize, self.0 as usize & PLACE_BYTES_MAX);
        start..start + bytes
    }

    /// One place for both, if `next` follows directly.
    fn joined(self, next: Self) -> Option<Self> {
        let (own, next) = (self.range(), next.range());
        Self::new(own.start, own.len() + next.len()).filter(|_| own.end == next.start)
    }
}

/// Names, each known by its first place and its length.
#[derive(Debug, Default)]
pub(super) struct Names {
    text: Vec<u8>,
    /// The places of all names, in their order.
    places: Vec<Place>,
    /// The words that later names may share. Each name adds at most one, which bounds the memory.
    words: HashTable<Place>,
    hasher: RandomState,
}

impl Names {
    /// Adds a name, and returns its first place.
    pub(super) fn add(&mut self, name: &[u8]) -> Option<u32> {
        let Self { text, places, words, hasher } = self;
        let (first, mut may_share) = (places.len(), true);
        for word in cut(name) {
            let hash = hasher.hash_one(word);
            let place = match words.find(hash, |known| text[known.range()] == *word) {
                Some(&known) => known,
                None => {
                    let new = Place::new(text.len(), word.len())?;
                    reserve(text, word.len());
                    text.extend_from_slice(word);
                    if std::mem::take(&mut may_share) {
                        words.insert_unique(hash, new, |known| hasher.hash_one(&text[known.range()]));
                    }
                    new
                }
            };
            let joined = places[first..].last().and_then(|last| last.joined(place));
            places.truncate(places.len() - usize::from(joined.is_some()));
            reserve(places, 1);
            places.push(joined.unwrap_or(place));
        }
        first.try_into().ok()
    }

    /// Replaces `name` by the one with this `first` place and so many `bytes`.
    #[inline]
    pub(super) fn read(&self, first: u32, bytes: usize, name: &mut Vec<u8>) {
        name.clear();
        let mut places = self.places[first as usize..].iter();
        while name.len() < bytes
            && let Some(place) = places.next()
        {
            name.extend_from_slice(&self.text[place.range()]);
        }
    }
}

/// The words of a name. LF is the key of a label in protobuf.
fn cut(mut name: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let longest = &name[..name.len().min(PLACE_BYTES_MAX)];
        let beyond_least = longest.get(WORD_BYTES_MIN..).unwrap_or_default();
        let end = memchr::memchr3(b'.', b';', b'\n', beyond_least).map(|end| WORD_BYTES_MIN + end);
        name.split_off(..end.unwrap_or(longest.len())).filter(|word| !word.is_empty())
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Adds all names and reads them back. Returns their memory as a share of their length.
    fn memory_of(all: &[Vec<u8>]) -> f64 {
        let (mut names, mut read) = (Names::default(), Vec::new());
        let firsts: Vec<u32> = all.iter().map(|name| names.add(name).unwrap()).collect();
        for (name, first) in all.iter().zip(firsts) {
            names.read(first, name.len(), &mut read);
            assert_eq!(read, *name);
        }
        let bytes = names.text.len() + size_of_val(&*names.places) + names.words.allocation_size();
        bytes as f64 / all.iter().map(Vec::len).sum::<usize>() as f64
    }

    #[test]
    fn the_names_of_a_fleet_take_a_quarter_of_their_length() {
        let name = |it| format!("collectd.web{:03}_fra_example_net.cpu-{}.percent-idle", it / 100, it % 100);
        let share = memory_of(&Vec::from_iter((0..50_000).map(|it| name(it).into_bytes())));
        assert!(share < 0.25, "{share}");
    }

    /// A series counts 16 bytes more than its name and its row.
    #[test]
    fn names_that_share_nothing_take_no_more_than_they_count() {
        let name = |it| (0..8).map(|word| format!(".{it:06}{word}")).collect::<String>().into_bytes();
        let share = memory_of(&Vec::from_iter((0..60_000).map(name)));
        assert!(share <= 80.0 / 64.0, "{share}");
    }

    proptest! {
        #[test]
        fn any_names_come_back(all in prop::collection::vec("(aaaaaaa|[.;\nb]|c{130}){0,12}", 1..30)) {
            memory_of(&Vec::from_iter(all.into_iter().map(String::into_bytes)));
        }
    }
}
