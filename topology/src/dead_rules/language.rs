//! Proves facts about the names that patterns match, by searching the product of their automata. A search that exceeds
//! its limit proves nothing.

use std::collections::HashSet;

use regex_automata::MatchKind;
use regex_automata::hybrid::LazyStateID;
use regex_automata::hybrid::dfa::{Cache, DFA};
use regex_automata::util::{start, syntax};
use regex_syntax::hir::{HirKind, Look};

use crate::model::NamePattern;

/// Maximum number of state pairs per search.
const MAX_STATE_PAIRS: usize = 2000;

pub(super) fn is_tag_aware(pattern: &NamePattern) -> bool {
    pattern.as_str().starts_with("regex+tags ")
}

/// Returns the regular expression of a pattern, or `None` for a glob.
pub(crate) fn regex_source(pattern: &NamePattern) -> Option<&str> {
    let (_keyword, expression) = pattern.as_str().split_once(' ')?;
    Some(expression.trim_start())
}

/// Returns a prefix of all matching names, which may be empty.
pub(super) fn required_prefix(pattern: &NamePattern) -> String {
    let Some(expression) = regex_source(pattern) else {
        return literal_prefix(pattern.as_str());
    };

    // Look for `^` followed by literal text.
    if let Ok(tree) = regex_syntax::parse(expression)
        && let HirKind::Concat(parts) = tree.kind()
        && let [first, second, ..] = &parts[..]
        && let (HirKind::Look(Look::Start), HirKind::Literal(text)) = (first.kind(), second.kind())
    {
        return literal_prefix(&String::from_utf8_lossy(&text.0));
    }
    String::new()
}

/// Returns the leading characters that are neither syntax nor percent-encoded in any view of a name.
pub(super) fn literal_prefix(text: &str) -> String {
    text.chars()
        .take_while(|char| char.is_ascii_alphanumeric() || "._-".contains(*char))
        .collect()
}

impl NamePattern {
    /// Whether no name matches both patterns. False if that cannot be proven.
    pub fn is_proven_disjoint_from(&self, other: &Self) -> bool {
        let other_must_match = true;
        has_matching_name(self, other, other_must_match) == Some(false)
    }

    /// Whether `other` matches every name that this pattern matches. False if that cannot be proven.
    pub fn is_proven_subset_of(&self, other: &Self) -> bool {
        is_proven_superset(other, self)
    }
}

/// Whether `wide` is proven to match every name that `narrow` matches.
pub(crate) fn is_proven_superset(wide: &NamePattern, narrow: &NamePattern) -> bool {
    let wide_must_match = false;
    let has_counterexample = has_matching_name(narrow, wide, wide_must_match);
    has_counterexample == Some(false)
}

/// Whether `pattern` is proven to match no name.
pub(super) fn is_proven_unmatchable(pattern: &NamePattern) -> bool {
    // The search takes two patterns, so intersect this one with itself.
    let other_must_match = true;
    has_matching_name(pattern, pattern, other_must_match) == Some(false)
}

/// Whether some name matches both patterns or, without `other_must_match`, matches `pattern` but not `other_pattern`.
/// `None` if the search gives up.
fn has_matching_name(
    pattern: &NamePattern,
    other_pattern: &NamePattern,
    other_must_match: bool,
) -> Option<bool> {
    let (mut first, first_start) = PatternAutomaton::new(pattern)?;
    let (mut second, second_start) = PatternAutomaton::new(other_pattern)?;

    // One byte represents each range of bytes that both automata treat alike. `;` is special: it starts the tags.
    let mut alphabet: Vec<u8> = (0..=u8::MAX).collect();
    alphabet.dedup_by_key(|&mut byte| {
        (byte == b';', first.dfa.byte_classes().get(byte), second.dfa.byte_classes().get(byte))
    });

    let mut seen_states = HashSet::new();
    let mut stack = vec![(first_start, second_start)];
    while let Some((first_state, second_state)) = stack.pop() {
        if first.accepts(first_state)? && second.accepts(second_state)? == other_must_match {
            return Some(true);
        }

        for &byte in &alphabet {
            let first_next = first.next_state(first_state, byte)?;
            let second_next = second.next_state(second_state, byte)?;
            let is_dead_end = first_next == PatternAutomatonState::Decided(false)
                || second_next == PatternAutomatonState::Decided(!other_must_match);
            if is_dead_end {
                continue;
            }

            if seen_states.insert((first_next, second_next)) {
                stack.push((first_next, second_next));
            }
        }

        if seen_states.len() > MAX_STATE_PAIRS {
            return None;
        }
    }
    Some(false)
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum PatternAutomatonState {
    Reading(LazyStateID),
    /// The rest of the name cannot change this result.
    Decided(bool),
}

/// A lazy DFA for one pattern. Its methods return `None` if the DFA cannot be built or gives up.
struct PatternAutomaton {
    dfa: DFA,
    cache: Cache,
    is_tag_aware: bool,
}

impl PatternAutomaton {
    /// Returns the automaton and its start state.
    fn new(pattern: &NamePattern) -> Option<(Self, PatternAutomatonState)> {
        let regex = match regex_source(pattern) {
            Some(regex) => regex.to_owned(),
            None => glob_to_regex(pattern.as_str()),
        };

        // Clearing the cache would invalidate the state IDs of a search.
        let dfa = DFA::builder()
            .configure(
                DFA::config()
                    .match_kind(MatchKind::All)
                    .minimum_cache_clear_count(Some(0)),
            )
            .syntax(syntax::Config::new().utf8(false).dot_matches_new_line(true))
            .build(&regex)
            .ok()?;

        let mut cache = dfa.create_cache();
        let start = dfa.start_state(&mut cache, &start::Config::new()).ok()?;
        Some((
            Self { dfa, cache, is_tag_aware: is_tag_aware(pattern) },
            PatternAutomatonState::Reading(start),
        ))
    }

    fn next_state(&mut self, state: PatternAutomatonState, byte: u8) -> Option<PatternAutomatonState> {
        let PatternAutomatonState::Reading(id) = state else {
            return Some(state);
        };

        // For a pattern that ignores tags, the name ends at the first `;`.
        if byte == b';' && !self.is_tag_aware {
            return self.accepts(state).map(PatternAutomatonState::Decided);
        }

        let id = self.dfa.next_state(&mut self.cache, id, byte).ok()?;
        if id.is_match() {
            Some(PatternAutomatonState::Decided(true))
        } else if id.is_dead() {
            Some(PatternAutomatonState::Decided(false))
        } else {
            Some(PatternAutomatonState::Reading(id))
        }
    }

    fn accepts(&mut self, state: PatternAutomatonState) -> Option<bool> {
        match state {
            PatternAutomatonState::Reading(id) => {
                Some(self.dfa.next_eoi_state(&mut self.cache, id).ok()?.is_match())
            }
            PatternAutomatonState::Decided(result) => Some(result),
        }
    }
}

fn glob_to_regex(glob: &str) -> String {
    let escaped_glob = regex_syntax::escape(glob);
    format!(
        "^{}$",
        escaped_glob
            .replace(r"\*\*", "(?-u:.)*")
            .replace(r"\*", "(?-u:[^.])*")
    )
}
