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
    Some(pattern.as_str().split_once(' ')?.1.trim_start())
}

/// Returns a prefix of all matching names, which may be empty.
pub(super) fn prefix(pattern: &Pattern) -> String {
    let Some(expression) = expression(pattern) else { return literal_start(pattern.as_str()) };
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

/// Whether some name matches `one` and gives the result `wanted` for `other`. `None` if that is unknown.
fn has_name(one: &Pattern, other: &Pattern, wanted: bool) -> Option<bool> {
    let ((mut one, first), (mut other, second)) = (Automaton::new(one)?, Automaton::new(other)?);
    let mut bytes = Vec::from_iter(0..=u8::MAX);
    bytes.dedup_by_key(|&mut it| {
        (it == b';', one.dfa.byte_classes().get(it), other.dfa.byte_classes().get(it))
    });
    let (mut seen, mut open) = (HashSet::new(), vec![(first, second)]);
    while let Some((first, second)) = open.pop() {
        if one.accepts(first)? && other.accepts(second)? == wanted {
            return Some(true);
        }
        for &byte in &bytes {
            let next = (one.next(first, byte)?, other.next(second, byte)?);
            if next.0 != State::Decided(false) && next.1 != State::Decided(!wanted) && seen.insert(next) {
                open.push(next);
            }
        }
        if seen.len() > STATES_MAX {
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

struct Automaton {
    dfa: DFA,
    cache: Cache,
    sees_tags: bool,
}

impl Automaton {
    fn new(pattern: &Pattern) -> Option<(Self, State)> {
        let glob = || {
            let escaped = regex_syntax::escape(pattern.as_str());
            format!("^{}$", escaped.replace(r"\*\*", "(?-u:.)*").replace(r"\*", "(?-u:[^.])*"))
        };
        // Clearing the cache would invalidate the state IDs of a search.
        let dfa = DFA::builder()
            .configure(DFA::config().match_kind(MatchKind::All).minimum_cache_clear_count(Some(0)))
            .syntax(syntax::Config::new().utf8(false).dot_matches_new_line(true))
            .build(&expression(pattern).map_or_else(glob, str::to_owned))
            .ok()?;
        let mut cache = dfa.create_cache();
        let start = dfa.start_state(&mut cache, &start::Config::new()).ok()?;
        Some((Self { dfa, cache, sees_tags: sees_tags(pattern) }, State::Reading(start)))
    }

    fn next(&mut self, state: State, byte: u8) -> Option<State> {
        let State::Reading(id) = state else { return Some(state) };
        if byte == b';' && !self.sees_tags {
            return self.accepts(state).map(State::Decided);
        }
        let id = self.dfa.next_state(&mut self.cache, id, byte).ok()?;
        Some(if id.is_match() || id.is_dead() { State::Decided(id.is_match()) } else { State::Reading(id) })
    }

    fn accepts(&mut self, state: State) -> Option<bool> {
        match state {
            State::Reading(id) => Some(self.dfa.next_eoi_state(&mut self.cache, id).ok()?.is_match()),
            State::Decided(result) => Some(result),
        }
    }
}
