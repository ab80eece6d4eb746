//! Regular expressions over the names of metrics. The time of a search is linear in the length of the name.

use regex_automata::PatternID;
use regex_automata::meta::Regex;
use regex_automata::util::captures::Captures;
use regex_syntax::hir::{Class, Hir, HirKind};

/// The most memory for the automaton of one expression. `\w` takes 50 KiB, because it knows all scripts.
const AUTOMATON_BYTES_MAX: usize = 2 << 20;
/// The most memory for the states that searches build. Beyond it they use a slower engine, which is linear, too.
const STATES_BYTES_MAX: usize = 128 << 10;

/// A compiled expression.
#[derive(Debug)]
pub(super) struct Expression {
    regex: Regex,
    /// Whether it reads the tags behind a name, too.
    pub(super) sees_tags: bool,
    /// A name that it matches, as a rule.
    pub(super) sample: String,
}

impl Expression {
    /// Compiles `text`, or says what is wrong with it.
    pub(super) fn parse(text: &str, sees_tags: bool) -> Result<Self, String> {
        let tree = regex_syntax::parse(text).map_err(|error| match error {
            regex_syntax::Error::Parse(error) => error.kind().to_string(),
            regex_syntax::Error::Translate(error) => error.kind().to_string(),
            other => other.to_string(),
        })?;
        let limits = Regex::config()
            .dfa(false)
            .onepass(false)
            .nfa_size_limit(Some(AUTOMATON_BYTES_MAX))
            .hybrid_cache_capacity(STATES_BYTES_MAX);
        let regex = Regex::builder().configure(limits).build_from_hir(&tree);
        let regex = regex.map_err(|_| "it repeats too much, so that it would take more than 2 MiB")?;
        Ok(Self { regex, sees_tags, sample: sample(&tree) })
    }

    pub(super) fn is_in(&self, text: &[u8]) -> bool {
        self.regex.is_match(text)
    }

    /// The matches in `text` that do not overlap, from the left.
    pub(super) fn matches_in(&self, text: &[u8]) -> impl Iterator<Item = Captures> {
        self.regex.captures_iter(text)
    }

    /// How many groups it has, without the whole match.
    pub(super) fn groups(&self) -> usize {
        self.regex.captures_len() - 1
    }

    /// The number of the group with this name.
    pub(super) fn group(&self, name: &str) -> Option<usize> {
        self.regex.group_info().to_index(PatternID::ZERO, name)
    }
}

fn sample(tree: &Hir) -> String {
    match tree.kind() {
        HirKind::Empty | HirKind::Look(_) => String::new(),
        HirKind::Literal(literal) => String::from_utf8_lossy(&literal.0).into_owned(),
        HirKind::Class(Class::Unicode(class)) => letter(class.iter().map(|it| (it.start(), it.end()))),
        HirKind::Class(Class::Bytes(class)) => {
            letter(class.iter().map(|it| (it.start().into(), it.end().into())))
        }
        HirKind::Repetition(repeated) => sample(&repeated.sub).repeat(repeated.min.max(1) as usize),
        HirKind::Capture(group) => sample(&group.sub),
        HirKind::Concat(parts) => parts.iter().map(sample).collect(),
        HirKind::Alternation(choices) => choices.iter().take(1).map(sample).collect(),
    }
}

/// The letter of these ranges that is nearest to `x`.
fn letter(ranges: impl Iterator<Item = (char, char)>) -> String {
    let letters = ranges.map(|(first, last)| 'x'.clamp(first, last));
    String::from_iter(letters.min_by_key(|&letter| u32::from(letter).abs_diff('x'.into())))
}
