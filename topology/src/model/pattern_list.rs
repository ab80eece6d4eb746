//! Finds the first of many patterns that matches a name. Each group of patterns is compiled into a lazy DFA that scans
//! the name once.

use regex_automata::hybrid::LazyStateID;
use regex_automata::hybrid::dfa::{Cache, DFA};
use regex_automata::nfa::thompson;
use regex_automata::util::{start, syntax};
use regex_automata::{Anchored, MatchKind};

use super::NamePattern;
use super::pattern::strip_tags;
use crate::exporter_label::{NameWithInternalTags, SeriesNameSpelling};

/// Each DFA state lists all patterns that can still match, so memory grows quadratically with the group size.
const MAX_PATTERNS_PER_GROUP: usize = 64;
/// The lazy DFA builds states on demand, and clears its cache at this size.
const MAX_DFA_CACHE_BYTES: usize = 1 << 20;

/// Patterns in order.
#[derive(Debug)]
pub struct PatternListMatcher {
    glob_groups: Vec<CompiledGlobSet>,
    /// The regular expressions and their indices. Each has its own automaton.
    regexes: Vec<(usize, NamePattern)>,
}

impl PatternListMatcher {
    /// Compiles `patterns`, which takes about 15 µs per pattern.
    pub fn new<'p>(patterns: impl Iterator<Item = &'p NamePattern>) -> Self {
        let (regexes, globs): (Vec<_>, Vec<_>) = patterns
            .cloned()
            .enumerate()
            .partition(|(_, pattern)| pattern.is_regex());
        Self {
            glob_groups: globs
                .chunks(MAX_PATTERNS_PER_GROUP)
                .map(CompiledGlobSet::new)
                .collect(),
            regexes,
        }
    }

    /// The index of the first pattern at or after `min_index` that matches `name`.
    pub fn first_match(&mut self, min_index: usize, name: &[u8]) -> Option<usize> {
        let path = strip_tags(name);
        let mut first_glob = self.first_matching_glob(min_index, path);

        // A path with escapes may also match in the form in which it was sent.
        if path.contains(&b'%')
            && let Some(encoded_name) = NameWithInternalTags::parse(name)
        {
            let sent_name = encoded_name.render(SeriesNameSpelling::Original);
            if let Some(index) = self.first_matching_glob(min_index, strip_tags(sent_name.as_bytes())) {
                keep_lowest(&mut first_glob, index);
            }
        }

        // Only a regular expression that precedes the glob can change the result.
        let candidates = min_index..first_glob.unwrap_or(usize::MAX);
        for (index, pattern) in &self.regexes {
            if candidates.contains(index) && pattern.matches(name) {
                return Some(*index);
            }
        }
        first_glob
    }

    fn first_matching_glob(&mut self, min_index: usize, path: &[u8]) -> Option<usize> {
        self.glob_groups
            .iter_mut()
            .filter(|group| group.pattern_indices.last().is_some_and(|&last| last >= min_index))
            .find_map(|group| group.first_match(min_index, path))
    }
}

/// Globs that share one automaton.
#[derive(Debug)]
struct CompiledGlobSet {
    /// The indices of its patterns in the list.
    pattern_indices: Vec<usize>,
    automaton: DFA,
    cache: Cache,
}

impl CompiledGlobSet {
    #[expect(clippy::expect_used, reason = "the generated syntax is always valid, and no limit is set")]
    fn new(patterns: &[(usize, NamePattern)]) -> Self {
        let indices = patterns.iter().map(|(index, _)| *index).collect();
        let expressions: Vec<_> = patterns.iter().map(|(_, pattern)| glob_to_regex(pattern)).collect();

        let config = DFA::config()
            .match_kind(MatchKind::All)
            .cache_capacity(MAX_DFA_CACHE_BYTES)
            .skip_cache_capacity_check(true);
        let automaton = DFA::builder()
            .configure(config)
            .syntax(
                syntax::Config::new()
                    .unicode(false)
                    .utf8(false)
                    .dot_matches_new_line(true),
            )
            .thompson(thompson::Config::new().utf8(false))
            .build_many(&expressions)
            .expect("patterns compile");

        Self {
            pattern_indices: indices,
            cache: automaton.create_cache(),
            automaton,
        }
    }

    /// Reads `path` until no further pattern can match.
    #[expect(clippy::expect_used, reason = "the lazy DFA only fails if configured to give up")]
    fn first_match(&mut self, min_index: usize, path: &[u8]) -> Option<usize> {
        const NO_ERROR: &str = "the automaton never gives up";

        let start_config = start::Config::new().anchored(Anchored::Yes);
        let mut state = self
            .automaton
            .start_state(&mut self.cache, &start_config)
            .expect(NO_ERROR);
        let mut first_match = None;

        for &byte in path {
            state = self
                .automaton
                .next_state(&mut self.cache, state, byte)
                .expect(NO_ERROR);
            if state.is_dead() {
                return first_match;
            }
            if state.is_match() {
                self.update_first_match(state, min_index, &mut first_match);
            }
        }

        state = self.automaton.next_eoi_state(&mut self.cache, state).expect(NO_ERROR);
        if state.is_match() {
            self.update_first_match(state, min_index, &mut first_match);
        }
        first_match
    }

    /// Lowers `first_match` to the first pattern at or after `min_index` that matches in `state`.
    fn update_first_match(&self, state: LazyStateID, min_index: usize, first_match: &mut Option<usize>) {
        for match_index in 0..self.automaton.match_len(&self.cache, state) {
            let pattern_id = self.automaton.match_pattern(&self.cache, state, match_index);
            let index = self.pattern_indices[pattern_id.as_usize()];
            if index >= min_index {
                keep_lowest(first_match, index);
            }
        }
    }
}

fn keep_lowest(lowest: &mut Option<usize>, index: usize) {
    if lowest.is_none_or(|lowest| index < lowest) {
        *lowest = Some(index);
    }
}

/// Translates a pattern into a regular expression over bytes.
fn glob_to_regex(pattern: &NamePattern) -> String {
    // With a trailing `**`, the rest of the name need not be scanned.
    let (glob, end_anchor) = match pattern.as_str().strip_suffix("**") {
        Some(prefix) => (prefix, ""),
        None => (pattern.as_str(), "$"),
    };

    let mut parts = Vec::new();
    for part in glob.split("**") {
        let literals: Vec<_> = part.split('*').map(regex_syntax::escape).collect();
        parts.push(literals.join("[^.]*"));
    }
    format!("^{}{end_anchor}", parts.join(".*"))
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_list_agrees_with_its_patterns(
            texts in vec("(\\*{0,2}[aé(.]){0,4}\\*{0,2}|regex [aé.]{3}", 0..12),
            names in vec("[aé(.]{0,8}", 20),
            min_index in 0..8usize,
        ) {
            // These patterns straddle the end of a group.
            let padding = vec!["x".to_owned(); MAX_PATTERNS_PER_GROUP - 4];
            let patterns: Vec<_> = padding.iter().chain(&texts).flat_map(|text| NamePattern::parse(text)).collect();
            let min_index = min_index + padding.len();
            let mut list = PatternListMatcher::new(patterns.iter());

            for name in names {
                let expected = (min_index..patterns.len()).find(|&index| patterns[index].matches(&name));
                prop_assert_eq!(list.first_match(min_index, name.as_bytes()), expected, "{}", name);
            }
        }
    }

    #[test]
    fn the_most_patterns_and_very_long_ones_compile() {
        let texts = (0..10_000)
            .map(|number| format!("**.n{number}.*"))
            .chain(["a*".repeat(20_000)]);
        let patterns: Vec<_> = texts.map(|text| NamePattern::parse(&text).unwrap()).collect();
        assert_eq!(PatternListMatcher::new(patterns.iter()).first_match(0, b"web.n9999.load"), Some(9999));
    }

    #[test]
    fn a_long_blocklist_keeps_its_states() {
        let words: Vec<_> = (0..1000u64)
            .map(|number| format!("{:016x}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15)))
            .collect();
        let patterns: Vec<_> = words
            .iter()
            .map(|word| NamePattern::parse(&format!("**.{word}.**")).unwrap())
            .collect();
        let mut list = PatternListMatcher::new(patterns.iter());

        for (number, word) in words.iter().enumerate() {
            assert_eq!(list.first_match(0, format!("web.{word}.load").as_bytes()), Some(number));
        }
        assert!(list.glob_groups.iter().all(|group| group.cache.clear_count() == 0));
    }
}
