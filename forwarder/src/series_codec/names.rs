//! Interned name storage for a decoder. Hosts report similar metrics, so most name components are stored only once.
//!
//! A name is split into words at dots, tags and labels, and stored as a list of spans in a shared buffer.

use std::hash::BuildHasher as _;

use foldhash::fast::RandomState;
use hashbrown::HashTable;

use super::dictionary::reserve_without_doubling;

/// A word is at least twice the size of a [`InternedTextSpan`], so the span list never costs more than sharing words
/// saves.
const MIN_WORD_BYTES: usize = 8;
const SPAN_LENGTH_BITS: u32 = 7;
const MAX_SPAN_BYTES: usize = (1 << SPAN_LENGTH_BITS) - 1;

/// A span of [`NameInterner::text`]: the offset in the high bits, and the length in the low bits.
#[derive(Debug, Clone, Copy)]
struct InternedTextSpan(u32);

impl InternedTextSpan {
    /// Returns `None` for offsets beyond 32 MiB, which no dictionary reaches.
    fn new(start: usize, bytes: usize) -> Option<Self> {
        if bytes > MAX_SPAN_BYTES {
            return None;
        }

        let bits = u32::try_from(start << SPAN_LENGTH_BITS | bytes).ok()?;
        Some(Self(bits))
    }

    #[inline]
    fn range(self) -> std::ops::Range<usize> {
        let start = (self.0 >> SPAN_LENGTH_BITS) as usize;
        let bytes = self.0 as usize & MAX_SPAN_BYTES;
        start..start + bytes
    }

    /// Merges two adjacent spans.
    fn try_merge(self, next: Self) -> Option<Self> {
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
pub(super) struct NameInterner {
    text: Vec<u8>,
    /// The spans of all names, in order.
    spans: Vec<InternedTextSpan>,
    /// The words that later names may share. Each name adds at most one, which bounds the memory.
    words: HashTable<InternedTextSpan>,
    hasher: RandomState,
}

impl NameInterner {
    /// Adds a name, and returns the index of its first span.
    pub(super) fn add(&mut self, name: &[u8]) -> Option<u32> {
        let Self { text, spans, words, hasher } = self;
        let first_span = spans.len();
        let mut has_shared_word = false;

        for word in split_into_words(name) {
            let hash = hasher.hash_one(word);
            let span = match words.find(hash, |span| text[span.range()] == *word) {
                Some(&existing_span) => existing_span,
                None => {
                    let new_span = InternedTextSpan::new(text.len(), word.len())?;
                    reserve_without_doubling(text, word.len());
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
                && let Some(merged_span) = last_span.try_merge(span)
            {
                *last_span = merged_span;
            } else {
                reserve_without_doubling(spans, 1);
                spans.push(span);
            }
        }

        first_span.try_into().ok()
    }

    /// Overwrites `name` with the name that starts at span `first` and has length `bytes`.
    #[inline]
    pub(super) fn read(&self, first: u32, bytes: usize, name: &mut Vec<u8>) {
        name.clear();
        for span in &self.spans[first as usize..] {
            if name.len() >= bytes {
                break;
            }
            name.extend_from_slice(&self.text[span.range()]);
        }
    }
}

/// Splits a name into words. LF is a separator because it is the protobuf key of a label.
fn split_into_words(mut name: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        if name.is_empty() {
            return None;
        }

        let longest_word = &name[..name.len().min(MAX_SPAN_BYTES)];
        let search_area = longest_word.get(MIN_WORD_BYTES..).unwrap_or_default();
        let word_bytes = match memchr::memchr3(b'.', b';', b'\n', search_area) {
            Some(separator) => MIN_WORD_BYTES + separator,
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
    fn memory_ratio(names: &[Vec<u8>]) -> f64 {
        let mut interner = NameInterner::default();
        let mut buffer = Vec::new();
        let first_spans: Vec<u32> = names.iter().map(|name| interner.add(name).unwrap()).collect();

        for (name, first) in names.iter().zip(first_spans) {
            interner.read(first, name.len(), &mut buffer);
            assert_eq!(buffer, *name);
        }

        let bytes = interner.text.len() + size_of_val(&*interner.spans) + interner.words.allocation_size();
        bytes as f64 / names.iter().map(Vec::len).sum::<usize>() as f64
    }

    #[test]
    fn the_names_of_a_fleet_take_a_quarter_of_their_length() {
        let name = |index| {
            format!("collectd.web{:03}_fra_example_net.cpu-{}.percent-idle", index / 100, index % 100)
        };
        let names: Vec<_> = (0..50_000).map(|index| name(index).into_bytes()).collect();

        let ratio = memory_ratio(&names);
        assert!(ratio < 0.25, "{ratio}");
    }

    /// The accounted size of a series includes 16 bytes beyond its name and its row.
    #[test]
    fn names_that_share_nothing_take_no_more_than_they_count() {
        let name = |index| {
            (0..8)
                .map(|word| format!(".{index:06}{word}"))
                .collect::<String>()
                .into_bytes()
        };
        let names: Vec<_> = (0..60_000).map(name).collect();

        let ratio = memory_ratio(&names);
        assert!(ratio <= 80.0 / 64.0, "{ratio}");
    }

    proptest! {
        #[test]
        fn any_names_round_trip(names in prop::collection::vec("(aaaaaaa|[.;\nb]|c{130}){0,12}", 1..30)) {
            let names: Vec<_> = names.into_iter().map(String::into_bytes).collect();
            memory_ratio(&names);
        }
    }
}
