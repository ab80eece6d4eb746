//! Proves facts about the names that patterns match, by searching the product of their automata. A search that exceeds
//! its limit proves nothing.

use std::collections::HashSet;

use regex_automata::MatchKind;
use regex_automata::hybrid::LazyStateID;
use regex_automata::hybrid::dfa::{Cache, DFA};
use regex_automata::util::{start, syntax};
use regex_syntax::hir::{HirKind, Look};

use crate::model::Pattern;

/// Maximum number of state pairs per search.
const STATES_MAX: usize = 2000;

pub(super) fn sees_tags(pattern: &Pattern) -> bool {
    pattern.as_str().starts_with("regex+tags ")
}

/// Returns the regular expression of a pattern, or `None` for a glob.
pub(super) fn expression(pattern: &Pattern) -> Option<&str> {
    let (_keyword, expression) = pattern.as_str().split_once(' ')?;
    Some(expression.trim_start())
}

/// Returns a prefix of all matching names, which may be empty.
pub(super) fn prefix(pattern: &Pattern) -> String {
    let Some(expression) = expression(pattern) else { return literal_start(pattern.as_str()) };

    // Look for `^` followed by literal text.
    if let Ok(tree) = regex_syntax::parse(expression)
        && let HirKind::Concat(parts) = tree.kind()
        && let [first, second, ..] = &parts[..]
        && let (HirKind::Look(Look::Start), HirKind::Literal(text)) = (first.kind(), second.kind())
    {
        return literal_start(&String::from_utf8_lossy(&text.0));
    }
    String::new()
}

/// Returns the leading characters that are neither syntax nor percent-encoded in any view of a name.
pub(super) fn literal_start(text: &str) -> String {
    text.chars().take_while(|char| char.is_ascii_alphanumeric() || "._-".contains(*char)).collect()
}

/// Whether `wide` is proven to match every name that `narrow` matches.
pub(super) fn covers(wide: &Pattern, narrow: &Pattern) -> bool {
    has_name(narrow, wide, false) == Some(false)
}

/// Whether `pattern` is proven to match no name.
pub(super) fn is_empty(pattern: &Pattern) -> bool {
    has_name(pattern, pattern, true) == Some(false)
}

/// Whether some name matches `pattern` and gives `other_result` for `other_pattern`. `None` if that is unknown.
fn has_name(pattern: &Pattern, other_pattern: &Pattern, other_result: bool) -> Option<bool> {
    let (mut first, first_start) = Automaton::new(pattern)?;
    let (mut second, second_start) = Automaton::new(other_pattern)?;

    // One byte represents each range of bytes that both automata treat alike. `;` is special: it starts the tags.
    let mut alphabet: Vec<u8> = (0..=u8::MAX).collect();
    alphabet.dedup_by_key(|&mut byte| {
        (byte == b';', first.dfa.byte_classes().get(byte), second.dfa.byte_classes().get(byte))
    });

    let mut seen_states = HashSet::new();
    let mut stack = vec![(first_start, second_start)];
    while let Some((first_state, second_state)) = stack.pop() {
        if first.accepts(first_state)? && second.accepts(second_state)? == other_result {
            return Some(true);
        }

        for &byte in &alphabet {
            let first_next = first.next(first_state, byte)?;
            let second_next = second.next(second_state, byte)?;
            let is_dead_end =
                first_next == State::Decided(false) || second_next == State::Decided(!other_result);
            if is_dead_end {
                continue;
            }

            if seen_states.insert((first_next, second_next)) {
                stack.push((first_next, second_next));
            }
        }

        if seen_states.len() > STATES_MAX {
            return None;
        }
    }
    Some(false)
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum State {
    Reading(LazyStateID),
    /// The rest of the name cannot change this result.
    Decided(bool),
}

/// A lazy DFA for one pattern. Its methods return `None` if the DFA cannot be built or gives up.
struct Automaton {
    dfa: DFA,
    cache: Cache,
    sees_tags: bool,
}

impl Automaton {
    /// Returns the automaton and its start state.
    fn new(pattern: &Pattern) -> Option<(Self, State)> {
        let regex = match expression(pattern) {
            Some(regex) => regex.to_owned(),
            None => glob_to_regex(pattern.as_str()),
        };

        // Clearing the cache would invalidate the state IDs of a search.
        let dfa = DFA::builder()
            .configure(DFA::config().match_kind(MatchKind::All).minimum_cache_clear_count(Some(0)))
            .syntax(syntax::Config::new().utf8(false).dot_matches_new_line(true))
            .build(&regex)
            .ok()?;

        let mut cache = dfa.create_cache();
        let start = dfa.start_state(&mut cache, &start::Config::new()).ok()?;
        Some((Self { dfa, cache, sees_tags: sees_tags(pattern) }, State::Reading(start)))
    }

    fn next(&mut self, state: State, byte: u8) -> Option<State> {
        let State::Reading(id) = state else { return Some(state) };

        // For a pattern that ignores tags, the name ends at the first `;`.
        if byte == b';' && !self.sees_tags {
            return self.accepts(state).map(State::Decided);
        }

        let id = self.dfa.next_state(&mut self.cache, id, byte).ok()?;
        if id.is_match() {
            Some(State::Decided(true))
        } else if id.is_dead() {
            Some(State::Decided(false))
        } else {
            Some(State::Reading(id))
        }
    }

    fn accepts(&mut self, state: State) -> Option<bool> {
        match state {
            State::Reading(id) => Some(self.dfa.next_eoi_state(&mut self.cache, id).ok()?.is_match()),
            State::Decided(result) => Some(result),
        }
    }
}

fn glob_to_regex(glob: &str) -> String {
    let escaped_glob = regex_syntax::escape(glob);
    format!("^{}$", escaped_glob.replace(r"\*\*", "(?-u:.)*").replace(r"\*", "(?-u:[^.])*"))
}
