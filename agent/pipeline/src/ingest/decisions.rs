//! Caches rule and routing decisions per metric name. Names repeat, so patterns, regular expressions and ring hashes
//! are evaluated only for new names. A node has one cache for its rules and one for its routes.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, Hasher as _};

use foldhash::fast::RandomState;

use crate::ingest::name_list::{NameFingerprint, NameFingerprintList};

/// The maximum number of cached names. Other names are decided each time.
const MAX_CACHED_NAMES: usize = 1_800_000;
/// The maximum total size of the cached texts, enough for a million typical names.
const MAX_TOTAL_TEXT_BYTES: usize = 64 << 20;
/// The cache is cleared once the distinct choices exceed this size. Usually there are only a few.
const MAX_TOTAL_CHOICE_BYTES: usize = 8 << 20;
/// The estimated memory per copy of a choice, besides its indexes.
const CHOICE_OVERHEAD_BYTES: usize = 64;
/// A full cache is cleared after this many failed insertions, which evicts names that are no longer in use.
const MAX_FAILED_INSERTIONS: usize = 16 * MAX_CACHED_NAMES;

/// Maps each metric name to a decision, which consists of a *choice* (a list of indexes) and a *text*.
///
/// The cache interprets neither. For rules, the choice lists the rules that applied, and the text holds the new name.
/// For routes, the choice lists the link sets, and the text holds the name to use in each. The text is empty if nothing
/// is renamed. Many names share a choice, so each choice is stored once, with a count of the metrics that it applied to.
#[derive(Debug, Default)]
pub(super) struct NameDecisionCache {
    names: NameFingerprintList,
    /// One entry per name, followed by temporary entries for names in the last lookup that did not fit.
    entries: Vec<DecisionCacheEntry>,
    texts: Vec<u8>,
    /// The distinct choices.
    choices: Vec<CountedRuleOrRouteList>,
    /// The position of each choice in `choices`.
    choice_positions: HashMap<Vec<usize>, u32>,
    choices_bytes: usize,
    /// Metric counts per index, carried over from before the cache was cleared.
    earlier_metrics: HashMap<usize, u64>,
    failed_insertions: usize,
    /// The hash key. It is random, so that senders cannot craft fingerprint collisions.
    hash_key: RandomState,
}

/// A list of indexes, with the number of metrics that it applied to.
#[derive(Debug)]
struct CountedRuleOrRouteList {
    indexes: Vec<usize>,
    metrics: u64,
}

/// Locates the decision for one name.
#[derive(Debug, Clone, Copy)]
struct DecisionCacheEntry {
    choice: u32,
    /// The text starts at the previous entry's `text_end`.
    text_end: u32,
}

/// The decision for one name.
#[derive(Clone, Copy)]
pub(super) struct RuleOrRouteDecision<'d> {
    /// The chosen rules or link sets.
    pub(super) indexes: &'d [usize],
    pub(super) text: &'d [u8],
}

/// The result of one lookup.
pub(super) struct NameDecisions<'d> {
    cache: &'d NameDecisionCache,
    positions: Vec<usize>,
}

impl<'d> NameDecisions<'d> {
    /// Returns the decision for the name at this `index` in the lookup.
    #[inline]
    pub(super) fn get(&self, index: usize) -> RuleOrRouteDecision<'d> {
        self.cache.decision_at(self.positions[index])
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = RuleOrRouteDecision<'d>> {
        let cache = self.cache;
        self.positions.iter().map(|&position| cache.decision_at(position))
    }
}

impl NameDecisionCache {
    /// Returns the decision for each of the `names` in `queue`, and adds `metrics` to its count. On a cache miss,
    /// `decide` appends the text and returns the choice.
    pub(super) fn decide_and_count<'n>(
        &mut self,
        queue: usize,
        names: impl Iterator<Item = &'n [u8]> + Clone,
        metrics: u64,
        mut decide: impl FnMut(&[u8], &mut Vec<u8>) -> Vec<usize>,
    ) -> NameDecisions<'_> {
        const NOT_CACHED: usize = usize::MAX;

        self.trim_or_reset();

        // Each step has its own short loop, so that the CPU cache misses of many names overlap.
        let fingerprints: Vec<_> = names.clone().map(|name| self.fingerprint(queue, name)).collect();
        let mut positions: Vec<_> = fingerprints
            .iter()
            .map(|&name| self.names.find(name).unwrap_or(NOT_CACHED))
            .collect();

        if positions.contains(&NOT_CACHED) {
            for ((position, fingerprint), name) in positions.iter_mut().zip(fingerprints).zip(names) {
                if *position != NOT_CACHED {
                    continue;
                }

                // Search again, because a new name may occur twice in this lookup.
                *position = match self.names.find(fingerprint) {
                    Some(cached_position) => cached_position,
                    None => {
                        let choice = decide(name, &mut self.texts);
                        self.insert(fingerprint, choice)
                    }
                };
            }
        }

        // Update the counts once per run of names with the same choice.
        let choice_at = |position: usize| self.entries[position].choice as usize;
        for run in positions.chunk_by(|&previous, &next| choice_at(previous) == choice_at(next)) {
            self.choices[choice_at(run[0])].metrics += metrics * run.len() as u64;
        }

        NameDecisions { cache: self, positions }
    }

    /// Returns the number of metrics for which each index was chosen.
    pub(super) fn metric_counts_by_index(&self) -> HashMap<usize, u64> {
        let mut sums = self.earlier_metrics.clone();
        for choice in &self.choices {
            for &index in &choice.indexes {
                *sums.entry(index).or_default() += choice.metrics;
            }
        }
        sums
    }

    #[inline]
    fn decision_at(&self, position: usize) -> RuleOrRouteDecision<'_> {
        let entry = self.entries[position];
        RuleOrRouteDecision {
            indexes: &self.choices[entry.choice as usize].indexes,
            text: &self.texts[self.text_start(position)..entry.text_end as usize],
        }
    }

    #[inline]
    fn fingerprint(&self, queue: usize, name: &[u8]) -> NameFingerprint {
        let mut hasher = self.hash_key.build_hasher();
        hasher.write(name);
        NameFingerprint(hasher.finish() ^ queue as u64)
    }

    #[inline]
    fn text_start(&self, position: usize) -> usize {
        // For the first entry, the subtraction wraps to a position that does not exist.
        match self.entries.get(position.wrapping_sub(1)) {
            Some(previous) => previous.text_end as usize,
            None => 0,
        }
    }

    /// Adds the decision whose text was just appended, and returns its position.
    fn insert(&mut self, name: NameFingerprint, indexes: Vec<usize>) -> usize {
        let choice = self.intern_choice(indexes);

        let is_full = self.texts.len() > MAX_TOTAL_TEXT_BYTES || self.entries.len() >= MAX_CACHED_NAMES;
        let is_cached = if is_full {
            false
        } else {
            self.names.try_push_unique(name)
        };
        if !is_cached {
            self.failed_insertions += 1;
        }

        // The current lookup needs the entry even if the name was not cached.
        let text_end = u32::try_from(self.texts.len()).unwrap_or(u32::MAX);
        self.entries.push(DecisionCacheEntry { choice, text_end });
        self.entries.len() - 1
    }

    /// Returns the position of a choice, and adds the choice if it is new.
    fn intern_choice(&mut self, indexes: Vec<usize>) -> u32 {
        if let Some(&position) = self.choice_positions.get(&indexes) {
            return position;
        }

        let position = u32::try_from(self.choices.len()).unwrap_or(u32::MAX);
        // The list and the map each store a copy.
        self.choices_bytes += 2 * (CHOICE_OVERHEAD_BYTES + size_of_val(indexes.as_slice()));
        self.choices
            .push(CountedRuleOrRouteList { indexes: indexes.clone(), metrics: 0 });
        self.choice_positions.insert(indexes, position);
        position
    }

    /// Clears the cache if it has reached a limit, and removes the temporary entries of the last lookup.
    fn trim_or_reset(&mut self) {
        if self.failed_insertions > MAX_FAILED_INSERTIONS || self.choices_bytes > MAX_TOTAL_CHOICE_BYTES {
            *self = Self {
                earlier_metrics: self.metric_counts_by_index(),
                ..Self::default()
            };
        }

        self.entries.truncate(self.names.fingerprints().len());
        self.texts.truncate(self.text_start(self.entries.len()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Looks up names whose texts are 1 MiB each. Returns the number of cache misses.
    fn count_misses(cache: &mut NameDecisionCache, queue: usize, names: &[u8]) -> usize {
        let mut misses = 0;
        let decisions = cache.decide_and_count(queue, names.chunks(1), 1, |name, text| {
            misses += 1;
            text.append(&mut vec![name[0]; 1 << 20]);
            vec![usize::from(name[0] % 2)]
        });

        for (&name, decision) in names.iter().zip(decisions.iter()) {
            assert_eq!(decision.indexes, [usize::from(name % 2)]);
            assert_eq!(decision.text.len(), 1 << 20);
            assert_eq!(decision.text[0], name);
        }
        misses
    }

    #[test]
    fn a_name_is_decided_once_in_each_queue() {
        let mut cache = NameDecisionCache::default();
        assert_eq!([0, 0, 1].map(|queue| count_misses(&mut cache, queue, &[1, 2, 1])), [2, 0, 2]);
    }

    #[test]
    fn a_full_cache_still_decides_and_counts() {
        let mut cache = NameDecisionCache::default();
        let names: Vec<_> = (0..70).collect();
        for expected_misses in [70, 6, 6] {
            assert_eq!(count_misses(&mut cache, 0, &names), expected_misses);
        }

        // Make the next lookup clear the cache.
        cache.failed_insertions += MAX_FAILED_INSERTIONS;
        for expected_misses in [2, 0] {
            assert_eq!(count_misses(&mut cache, 0, &[0, 69]), expected_misses);
        }

        assert_eq!(cache.metric_counts_by_index(), [(0, 107), (1, 107)].into());
    }

    #[test]
    fn similar_names_have_different_fingerprints() {
        let mut cache = NameDecisionCache::default();
        for number in 0..MAX_CACHED_NAMES {
            let name = format!("collectd.web{:03}.plugin{}.used", number / 100, number % 100);
            assert!(cache.names.try_push_unique(cache.fingerprint(0, name.as_bytes())));
        }
    }
}
