//! Many patterns as one automaton. It reads a name once, however many patterns there are.

use regex_automata::hybrid::dfa::{Cache, DFA, OverlappingState};
use regex_automata::nfa::thompson;
use regex_automata::util::syntax;
use regex_automata::{Anchored, Input, MatchKind};

use super::Pattern;

/// The automaton builds its states as names need them. It starts anew when they take this much, plus a share for each pattern.
const STATES_BYTES: usize = 2 << 20;
const STATES_BYTES_PER_PATTERN: usize = 1 << 10;

/// Patterns in order.
#[derive(Debug)]
pub struct PatternList {
    automaton: DFA,
    states: Cache,
}

impl PatternList {
    /// Compiles `patterns`. That takes about 15 µs for each.
    #[expect(
        clippy::missing_panics_doc,
        clippy::expect_used,
        reason = "the syntax is always right, and no limit is set"
    )]
    pub fn new<'p>(patterns: impl Iterator<Item = &'p Pattern>) -> Self {
        let expressions: Vec<String> = patterns.map(expression).collect();
        let bytes = STATES_BYTES + expressions.len() * STATES_BYTES_PER_PATTERN;
        let automaton = DFA::builder()
            .configure(
                DFA::config()
                    .match_kind(MatchKind::All)
                    .cache_capacity(bytes)
                    .skip_cache_capacity_check(true),
            )
            .syntax(syntax::Config::new().unicode(false).utf8(false).dot_matches_new_line(true))
            .thompson(thompson::Config::new().utf8(false))
            .build_many(&expressions)
            .expect("patterns compile");
        Self { states: automaton.create_cache(), automaton }
    }

    /// The number of the first pattern that matches `path`, a name without tags. Patterns before `from` do not count.
    pub fn first(&mut self, from: usize, path: &[u8]) -> Option<usize> {
        let (input, mut search) = (Input::new(path).anchored(Anchored::Yes), OverlappingState::start());
        let matches = std::iter::from_fn(|| {
            // Only an automaton that is told to give up has errors.
            self.automaton.try_search_overlapping_fwd(&mut self.states, &input, &mut search).ok()?;
            Some(search.get_match()?.pattern().as_usize())
        });
        matches.filter(|&number| number >= from).min()
    }
}

/// Translates a pattern into a regular expression over bytes.
fn expression(pattern: &Pattern) -> String {
    let escaped = |text: &str| text.bytes().map(|byte| format!("\\x{byte:02x}")).collect::<Vec<_>>().concat();
    let within = |part: &str| part.split('*').map(escaped).collect::<Vec<_>>().join("[^.]*");
    // After a last `**`, the automaton need not read on.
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
            texts in vec("(\\*{0,2}[aé(.]){0,4}\\*{0,2}", 0..12),
            names in vec("[aé(.]{0,8}", 20),
            from in 0..4usize,
        ) {
            let patterns: Vec<_> = texts.iter().flat_map(|text| Pattern::parse(text)).collect();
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
}
