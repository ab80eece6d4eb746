//! Finds the first of many patterns that matches a name. Each group of patterns is compiled into a lazy DFA that scans
//! the name once.

use regex_automata::hybrid::dfa::{Cache, DFA};
use regex_automata::nfa::thompson;
use regex_automata::util::{start, syntax};
use regex_automata::{Anchored, MatchKind};

use super::Pattern;
use super::pattern::without_tags;
use crate::exporter_label::{EncodedName, View};

/// Each DFA state lists all patterns that can still match, so memory grows quadratically with the group size.
const GROUP_PATTERNS_MAX: usize = 64;
/// The lazy DFA builds states on demand, and clears its cache at this size.
const STATES_BYTES_MAX: usize = 1 << 20;

/// Patterns in order.
#[derive(Debug)]
pub struct PatternList {
    groups: Vec<Group>,
    /// The regular expressions and their indices. Each has its own automaton.
    expressions: Vec<(usize, Pattern)>,
}

impl PatternList {
    /// Compiles `patterns`, which takes about 15 µs per pattern.
    pub fn new<'p>(patterns: impl Iterator<Item = &'p Pattern>) -> Self {
        let (expressions, others): (Vec<_>, Vec<_>) =
            patterns.cloned().enumerate().partition(|(_, it)| it.is_expression());
        Self { groups: others.chunks(GROUP_PATTERNS_MAX).map(Group::new).collect(), expressions }
    }

    /// The index of the first pattern at or after `from` that matches `name`.
    pub fn first(&mut self, from: usize, name: &[u8]) -> Option<usize> {
        let path = without_tags(name);
        let sent =
            path.contains(&b'%').then(|| EncodedName::parse(name)).flatten().map(|it| it.shown(View::Sent));
        let first_glob = |path| {
            let mut groups = self.groups.iter_mut().filter(|group| group.numbers.last() >= Some(&from));
            groups.find_map(|group| group.first(from, path))
        };
        let first =
            sent.iter().map(|it| without_tags(it.as_bytes())).chain([path]).filter_map(first_glob).min();
        let earlier = from..first.unwrap_or(usize::MAX);
        let expression =
            self.expressions.iter().find(|(number, it)| earlier.contains(number) && it.matches(name));
        expression.map(|&(number, _)| number).or(first)
    }
}

#[derive(Debug)]
struct Group {
    /// The indices of its patterns in the list.
    numbers: Vec<usize>,
    automaton: DFA,
    states: Cache,
}

impl Group {
    #[expect(clippy::expect_used, reason = "the generated syntax is always valid, and no limit is set")]
    fn new(patterns: &[(usize, Pattern)]) -> Self {
        let (numbers, expressions): (_, Vec<_>) =
            patterns.iter().map(|(number, it)| (number, expression(it))).unzip();
        let automaton = DFA::builder()
            .configure(
                DFA::config()
                    .match_kind(MatchKind::All)
                    .cache_capacity(STATES_BYTES_MAX)
                    .skip_cache_capacity_check(true),
            )
            .syntax(syntax::Config::new().unicode(false).utf8(false).dot_matches_new_line(true))
            .thompson(thompson::Config::new().utf8(false))
            .build_many(&expressions)
            .expect("patterns compile");
        Self { numbers, states: automaton.create_cache(), automaton }
    }

    /// Reads `path` until no further pattern can match.
    #[expect(clippy::expect_used, reason = "the lazy DFA only fails if configured to give up")]
    fn first(&mut self, from: usize, path: &[u8]) -> Option<usize> {
        const NO_ERROR: &str = "the automaton never gives up";
        let Self { numbers, automaton, states } = self;
        let earliest = |so_far: Option<usize>, states: &Cache, state| {
            let places = 0..automaton.match_len(states, state);
            let numbers =
                places.map(|place| numbers[automaton.match_pattern(states, state, place).as_usize()]);
            numbers.filter(|&number| number >= from).chain(so_far).min()
        };
        let mut state =
            automaton.start_state(states, &start::Config::new().anchored(Anchored::Yes)).expect(NO_ERROR);
        let mut pattern = None;
        for &byte in path {
            state = automaton.next_state(states, state, byte).expect(NO_ERROR);
            if state.is_dead() {
                return pattern;
            }
            if state.is_match() {
                pattern = earliest(pattern, states, state);
            }
        }
        state = automaton.next_eoi_state(states, state).expect(NO_ERROR);
        if state.is_match() {
            pattern = earliest(pattern, states, state);
        }
        pattern
    }
}

/// Translates a pattern into a regular expression over bytes.
fn expression(pattern: &Pattern) -> String {
    let escaped = |text: &str| text.bytes().map(|byte| format!("\\x{byte:02x}")).collect::<Vec<_>>().concat();
    let within = |part: &str| part.split('*').map(escaped).collect::<Vec<_>>().join("[^.]*");
    // With a trailing `**`, the rest of the name need not be scanned.
    let (text, end) = pattern.as_str().strip_suffix("**").map_or((pattern.as_str(), "$"), |text| (text, ""));
    format!("^{}{end}", text.split("**").map(within).collect::<Vec<_>>().join(".*"))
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
            from in 0..8usize,
        ) {
            // These patterns straddle the end of a group.
            let idle = vec!["x".to_owned(); GROUP_PATTERNS_MAX - 4];
            let patterns: Vec<_> = idle.iter().chain(&texts).flat_map(|text| Pattern::parse(text)).collect();
            let from = from + idle.len();
            let mut list = PatternList::new(patterns.iter());
            for name in names {
                let first = (from..patterns.len()).find(|&number| patterns[number].matches(&name));
                prop_assert_eq!(list.first(from, name.as_bytes()), first, "{}", name);
            }
        }
    }

    #[test]
    fn the_most_patterns_and_very_long_ones_compile() {
        let texts = (0..10_000).map(|number| format!("**.n{number}.*")).chain(["a*".repeat(20_000)]);
        let patterns: Vec<_> = texts.map(|text| Pattern::parse(&text).unwrap()).collect();
        assert_eq!(PatternList::new(patterns.iter()).first(0, b"web.n9999.load"), Some(9999));
    }

    #[test]
    fn a_long_blocklist_keeps_its_states() {
        let words: Vec<_> = (0..1000u64)
            .map(|number| format!("{:016x}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15)))
            .collect();
        let patterns: Vec<_> =
            words.iter().map(|word| Pattern::parse(&format!("**.{word}.**")).unwrap()).collect();
        let mut list = PatternList::new(patterns.iter());
        for (number, word) in words.iter().enumerate() {
            assert_eq!(list.first(0, format!("web.{word}.load").as_bytes()), Some(number));
        }
        assert!(list.groups.iter().all(|group| group.states.clear_count() == 0));
    }
}
