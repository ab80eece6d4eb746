//! Regular expressions for metric names. Matching takes linear time in the length of the name.

use regex_automata::PatternID;
use regex_automata::meta::Regex;
use regex_automata::util::captures::Captures;
use regex_syntax::hir::{Class, Hir, HirKind};

/// NFA size limit per expression. `\w` needs 50 KiB, because it is Unicode-aware.
const AUTOMATON_BYTES_MAX: usize = 2 << 20;
/// Cache limit for the lazy DFA. Beyond it, searches fall back to a slower engine that is also linear.
const STATES_BYTES_MAX: usize = 128 << 10;

/// A compiled expression.
#[derive(Debug)]
pub(super) struct Expression {
    regex: Regex,
    /// Whether it also matches against the tags after the name.
    pub(super) sees_tags: bool,
    /// A best-effort example of a matching name.
    pub(super) sample: String,
}

impl Expression {
    /// Compiles `text`, or returns an error message.
    pub(super) fn parse(text: &str, sees_tags: bool) -> Result<Self, String> {
        // A label value can contain a line break.
        let tree =
            regex_syntax::ParserBuilder::new().dot_matches_new_line(true).build().parse(text).map_err(
                |error| match error {
                    regex_syntax::Error::Parse(error) => error.kind().to_string(),
                    regex_syntax::Error::Translate(error) => error.kind().to_string(),
                    other => other.to_string(),
                },
            )?;
        let limits = Regex::config()
            .dfa(false)
            .onepass(false)
            .nfa_size_limit(Some(AUTOMATON_BYTES_MAX))
            .hybrid_cache_capacity(STATES_BYTES_MAX);
        let regex = Regex::builder().configure(limits).build_from_hir(&tree);
        let regex = regex.map_err(|_| "too many repetitions (the compiled size exceeds 2 MiB)")?;
        Ok(Self { regex, sees_tags, sample: sample(&tree) })
    }

    pub(super) fn is_in(&self, text: &[u8]) -> bool {
        self.regex.is_match(text)
    }

    /// The non-overlapping matches in `text`, from left to right.
    pub(super) fn matches_in(&self, text: &[u8]) -> impl Iterator<Item = Captures> {
        self.regex.captures_iter(text)
    }

    /// The number of capture groups, excluding the whole match.
    pub(super) fn groups(&self) -> usize {
        self.regex.captures_len() - 1
    }

    /// The index of a named capture group.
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

/// The character in these ranges that is closest to `x`.
fn letter(ranges: impl Iterator<Item = (char, char)>) -> String {
    let letters = ranges.map(|(first, last)| 'x'.clamp(first, last));
    String::from_iter(letters.min_by_key(|&letter| u32::from(letter).abs_diff('x'.into())))
}
