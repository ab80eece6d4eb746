//! Caches rule and routing decisions per metric name. Names repeat, so patterns, regular expressions and ring hashes
//! are evaluated only for new names. A node has one cache for its rules and one for its routes.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, Hasher as _};

use foldhash::fast::RandomState;

use crate::ingest::name_list::{Fingerprint, NameList};

/// The maximum number of cached names. Other names are decided each time.
const NAMES_MAX: usize = 1_800_000;
/// The maximum total size of the cached texts, enough for a million typical names.
const TEXTS_BYTES_MAX: usize = 64 << 20;
/// The cache is cleared once the distinct choices exceed this size. Usually there are only a few.
const CHOICES_BYTES_MAX: usize = 8 << 20;
/// A full cache is cleared after this many failed insertions, which evicts names that are no longer in use.
const TURNED_AWAY_MAX: usize = 16 * NAMES_MAX;

/// The cache. A decision consists of a choice (a list of indexes, such as rule numbers) and a text, such as a new name.
#[derive(Debug, Default)]
pub(super) struct Decisions {
    names: NameList,
    /// One entry per name, followed by temporary entries for names in the last lookup that did not fit.
    entries: Vec<Entry>,
    texts: Vec<u8>,
    /// The distinct choices, each with the number of metrics that it applied to.
    choices: Vec<(Vec<usize>, u64)>,
    choice_numbers: HashMap<Vec<usize>, u32>,
    choices_bytes: usize,
    /// Metric counts per index, carried over from before the cache was cleared.
    earlier_metrics: HashMap<usize, u64>,
    turned_away: usize,
    /// The hash key. It is random, so that senders cannot craft fingerprint collisions.
    key: RandomState,
}

#[derive(Debug, Clone, Copy)]
struct Entry {
    choice: u32,
    /// The text starts at the previous entry's `text_end`.
    text_end: u32,
}

/// The result of one lookup.
pub(super) struct Found<'d> {
    decisions: &'d Decisions,
    places: Vec<usize>,
}

impl<'d> Found<'d> {
    /// Returns the choice and the text for the name at this position in the lookup.
    #[inline]
    pub(super) fn get(&self, name: usize) -> (&'d [usize], &'d [u8]) {
        let (all, place) = (self.decisions, self.places[name]);
        let Entry { choice, text_end } = all.entries[place];
        (&all.choices[choice as usize].0, &all.texts[all.text_start(place)..text_end as usize])
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&'d [usize], &'d [u8])> {
        (0..self.places.len()).map(|name| self.get(name))
    }
}

impl Decisions {
    /// Returns the decision for each of the `names` in `queue`, and adds `metrics` to its count. On a cache miss,
    /// `decide` appends the text and returns the choice.
    pub(super) fn look_up<'n>(
        &mut self,
        queue: usize,
        names: impl Iterator<Item = &'n [u8]> + Clone,
        metrics: u64,
        mut decide: impl FnMut(&[u8], &mut Vec<u8>) -> Vec<usize>,
    ) -> Found<'_> {
        const NEW: usize = usize::MAX;
        self.make_room();
        // Each step has its own short loop, so that the cache misses of many names overlap.
        let fingerprints = Vec::from_iter(names.clone().map(|name| self.fingerprint(queue, name)));
        let mut places =
            Vec::from_iter(fingerprints.iter().map(|&name| self.names.find(name).unwrap_or(NEW)));
        if places.contains(&NEW) {
            for ((place, fingerprint), name) in places.iter_mut().zip(fingerprints).zip(names) {
                if *place == NEW {
                    *place = self.names.find(fingerprint).unwrap_or_else(|| {
                        let choice = decide(name, &mut self.texts);
                        self.add(fingerprint, choice)
                    });
                }
            }
        }
        let choice = |place: usize| self.entries[place].choice as usize;
        for run in places.chunk_by(|&one, &next| choice(one) == choice(next)) {
            self.choices[choice(run[0])].1 += metrics * run.len() as u64;
        }
        Found { decisions: self, places }
    }

    /// Returns the number of metrics for which each index was chosen.
    pub(super) fn metrics(&self) -> HashMap<usize, u64> {
        let mut sums = self.earlier_metrics.clone();
        for (numbers, metrics) in &self.choices {
            numbers.iter().for_each(|&number| *sums.entry(number).or_default() += metrics);
        }
        sums
    }

    #[inline]
    fn fingerprint(&self, queue: usize, name: &[u8]) -> Fingerprint {
        let mut hasher = self.key.build_hasher();
        hasher.write(name);
        Fingerprint(hasher.finish() ^ queue as u64)
    }

    #[inline]
    fn text_start(&self, place: usize) -> usize {
        self.entries.get(place.wrapping_sub(1)).map_or(0, |before| before.text_end as usize)
    }

    /// Adds the decision whose text was just appended, and returns its position.
    fn add(&mut self, name: Fingerprint, choice: Vec<usize>) -> usize {
        let short = |number| u32::try_from(number).unwrap_or(u32::MAX);
        let choice = *self.choice_numbers.entry(choice).or_insert_with_key(|choice| {
            self.choices_bytes += 2 * (64 + size_of_val(&choice[..]));
            self.choices.push((choice.clone(), 0));
            short(self.choices.len() - 1)
        });
        let is_full = self.texts.len() > TEXTS_BYTES_MAX || self.entries.len() >= NAMES_MAX;
        self.turned_away += usize::from(is_full || !self.names.push(name));
        self.entries.push(Entry { choice, text_end: short(self.texts.len()) });
        self.entries.len() - 1
    }

    fn make_room(&mut self) {
        if self.turned_away > TURNED_AWAY_MAX || self.choices_bytes > CHOICES_BYTES_MAX {
            *self = Self { earlier_metrics: self.metrics(), ..Self::default() };
        }
        self.entries.truncate(self.names.names().len());
        self.texts.truncate(self.text_start(self.entries.len()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Looks up names whose texts are 1 MiB each. Returns the number of cache misses.
    fn new_among(decisions: &mut Decisions, queue: usize, names: &[u8]) -> usize {
        let mut new = 0;
        let found = decisions.look_up(queue, names.chunks(1), 1, |name, text| {
            new += 1;
            text.append(&mut vec![name[0]; 1 << 20]);
            vec![usize::from(name[0] % 2)]
        });
        for (&name, (choice, text)) in names.iter().zip(found.iter()) {
            assert_eq!((choice, text.len(), text[0]), (&[usize::from(name % 2)][..], 1 << 20, name));
        }
        new
    }

    #[test]
    fn a_name_is_decided_once_in_each_queue() {
        let mut decisions = Decisions::default();
        assert_eq!([0, 0, 1].map(|queue| new_among(&mut decisions, queue, &[1, 2, 1])), [2, 0, 2]);
    }

    #[test]
    fn a_full_cache_still_decides_and_counts() {
        let (mut decisions, names) = (Decisions::default(), Vec::from_iter(0..70));
        assert_eq!([(); 3].map(|()| new_among(&mut decisions, 0, &names)), [70, 6, 6]);
        decisions.turned_away += TURNED_AWAY_MAX;
        assert_eq!([(); 2].map(|()| new_among(&mut decisions, 0, &[0, 69])), [2, 0]);
        assert_eq!(decisions.metrics(), [(0, 107), (1, 107)].into());
    }

    #[test]
    fn similar_names_have_different_fingerprints() {
        let mut decisions = Decisions::default();
        for number in 0..NAMES_MAX {
            let name = format!("collectd.web{:03}.plugin{}.used", number / 100, number % 100);
            assert!(decisions.names.push(decisions.fingerprint(0, name.as_bytes())));
        }
    }
}
