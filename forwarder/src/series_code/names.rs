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
        if bytes > PLACE_BYTES_MAX {
            return None;
        }

        let bits = u32::try_from(start << LENGTH_BITS | bytes).ok()?;
        Some(Self(bits))
    }

    #[inline]
    fn range(self) -> std::ops::Range<usize> {
        let start = (self.0 >> LENGTH_BITS) as usize;
        let bytes = self.0 as usize & PLACE_BYTES_MAX;
        start..start + bytes
    }

    /// Merges two adjacent spans.
    fn joined(self, next: Self) -> Option<Self> {
        let first = self.range();
        let second = next.range();
        if first.end != second.start {
            return None;
        }

        Self::new(first.start, first.len() + second.len())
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
        let Self { text, places: spans, words, hasher } = self;
        let first_span = spans.len();
        let mut has_shared_word = false;

        for word in cut(name) {
            let hash = hasher.hash_one(word);
            let span = match words.find(hash, |span| text[span.range()] == *word) {
                Some(&existing_span) => existing_span,
                None => {
                    let new_span = Place::new(text.len(), word.len())?;
                    reserve(text, word.len());
                    text.extend_from_slice(word);

                    if !has_shared_word {
                        words.insert_unique(hash, new_span, |span| hasher.hash_one(&text[span.range()]));
                        has_shared_word = true;
                    }
                    new_span
                }
            };

            // Words of this name that are adjacent in the buffer need only one span.
            if let Some(last_span) = spans[first_span..].last_mut()
                && let Some(merged_span) = last_span.joined(span)
            {
                *last_span = merged_span;
            } else {
                reserve(spans, 1);
                spans.push(span);
            }
        }

        first_span.try_into().ok()
    }

    /// Overwrites `name` with the name that starts at span `first` and has length `bytes`.
    #[inline]
    pub(super) fn read(&self, first: u32, bytes: usize, name: &mut Vec<u8>) {
        name.clear();
        for span in &self.places[first as usize..] {
            if name.len() >= bytes {
                break;
            }
            name.extend_from_slice(&self.text[span.range()]);
        }
    }
}

/// Splits a name into words. LF is a separator because it is the protobuf key of a label.
fn cut(mut name: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        if name.is_empty() {
            return None;
        }

        let longest_word = &name[..name.len().min(PLACE_BYTES_MAX)];
        let search_area = longest_word.get(WORD_BYTES_MIN..).unwrap_or_default();
        let word_bytes = match memchr::memchr3(b'.', b';', b'\n', search_area) {
            Some(separator) => WORD_BYTES_MIN + separator,
            None => longest_word.len(),
        };
        name.split_off(..word_bytes)
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Adds all names and reads them back. Returns the ratio of memory use to total name length.
    fn memory_of(names: &[Vec<u8>]) -> f64 {
        let mut interner = Names::default();
        let mut buffer = Vec::new();
        let first_spans: Vec<u32> = names.iter().map(|name| interner.add(name).unwrap()).collect();

        for (name, first) in names.iter().zip(first_spans) {
            interner.read(first, name.len(), &mut buffer);
            assert_eq!(buffer, *name);
        }

        let bytes = interner.text.len() + size_of_val(&*interner.places) + interner.words.allocation_size();
        bytes as f64 / names.iter().map(Vec::len).sum::<usize>() as f64
    }

    #[test]
    fn the_names_of_a_fleet_take_a_quarter_of_their_length() {
        let name = |index| {
            format!("collectd.web{:03}_fra_example_net.cpu-{}.percent-idle", index / 100, index % 100)
        };
        let names: Vec<_> = (0..50_000).map(|index| name(index).into_bytes()).collect();

        let ratio = memory_of(&names);
        assert!(ratio < 0.25, "{ratio}");
    }

    /// The accounted size of a series includes 16 bytes beyond its name and its row.
    #[test]
    fn names_that_share_nothing_take_no_more_than_they_count() {
        let name = |index| (0..8).map(|word| format!(".{index:06}{word}")).collect::<String>().into_bytes();
        let names: Vec<_> = (0..60_000).map(name).collect();

        let ratio = memory_of(&names);
        assert!(ratio <= 80.0 / 64.0, "{ratio}");
    }

    proptest! {
        #[test]
        fn any_names_round_trip(names in prop::collection::vec("(aaaaaaa|[.;\nb]|c{130}){0,12}", 1..30)) {
            let names: Vec<_> = names.into_iter().map(String::into_bytes).collect();
            memory_of(&names);
        }
    }
}
