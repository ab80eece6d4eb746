//! Interned name storage for a decoder. Hosts report similar metrics, so most name components are stored only once.
//!
//! A name is split into words at dots, tags and labels, and stored as a list of spans in a shared buffer.

use std::hash::BuildHasher as _;

use foldhash::fast::RandomState;
use hashbrown::HashTable;

use super::table::reserve;

/// A word is at least twice the size of a [`Place`], so the span list never costs more than sharing words saves.
const WORD_BYTES_MIN: usize = 8;
const LENGTH_BITS: u32 = 7;
const PLACE_BYTES_MAX: usize = (1 << LENGTH_BITS) - 1;

/// A span of [`Names::text`]: the offset in the high bits, and the length in the low bits.
#[derive(Debug, Clone, Copy)]
struct Place(u32);

impl Place {
    /// Returns `None` for offsets beyond 32 MiB, which no dictionary reaches.
    fn new(start: usize, bytes: usize) -> Option<Self> {
        (start << LENGTH_BITS | bytes).try_into().ok().filter(|_| bytes <= PLACE_BYTES_MAX).map(Self)
    }

    #[inline]
    fn range(self) -> std::ops::Range<usize> {
        let (start, bytes) = ((self.0 >> LENGTH_BITS) as usize, self.0 as usize & PLACE_BYTES_MAX);
        start..start + bytes
    }

    /// Merges two adjacent spans.
    fn joined(self, next: Self) -> Option<Self> {
        let (own, next) = (self.range(), next.range());
        Self::new(own.start, own.len() + next.len()).filter(|_| own.end == next.start)
    }
}

/// A set of names, each identified by the index of its first span and by its length.
#[derive(Debug, Default)]
pub(super) struct Names {
    text: Vec<u8>,
    /// The spans of all names, in order.
    places: Vec<Place>,
    /// The words that later names may share. Each name adds at most one, which bounds the memory.
    words: HashTable<Place>,
    hasher: RandomState,
}

impl Names {
    /// Adds a name, and returns the index of its first span.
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

    /// Overwrites `name` with the name that starts at span `first` and has length `bytes`.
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

/// Splits a name into words. LF is a separator because it is the protobuf key of a label.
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

    /// Adds all names and reads them back. Returns the ratio of memory use to total name length.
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

    /// The accounted size of a series includes 16 bytes beyond its name and its row.
    #[test]
    fn names_that_share_nothing_take_no_more_than_they_count() {
        let name = |it| (0..8).map(|word| format!(".{it:06}{word}")).collect::<String>().into_bytes();
        let share = memory_of(&Vec::from_iter((0..60_000).map(name)));
        assert!(share <= 80.0 / 64.0, "{share}");
    }

    proptest! {
        #[test]
        fn any_names_round_trip(all in prop::collection::vec("(aaaaaaa|[.;\nb]|c{130}){0,12}", 1..30)) {
            memory_of(&Vec::from_iter(all.into_iter().map(String::into_bytes)));
        }
    }
}
