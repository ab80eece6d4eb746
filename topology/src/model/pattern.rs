//! Metric name patterns for routing and rules.

use std::error::Error;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use smallvec::{SmallVec, smallvec};

use super::expression::Expression;
use crate::exporter_label::{EncodedName, View};

/// The byte ranges captured by a pattern's wildcards or groups.
pub(super) type Caught = SmallVec<[Range<usize>; 4]>;

/// A metric name pattern in the style of Graphite. `*` matches within a segment, and `**` also matches dots.
/// Both may match nothing. A pattern must match the whole name up to its first tag (`;`).
///
/// With the prefix `regex` and a space, the pattern is a regular expression that may match anywhere before the tags.
/// With `regex+tags`, it may also match within the tags.
#[derive(Debug, Clone)]
pub struct Pattern {
    text: String,
    /// The position of each `*` and `**` in the text. Empty for a regular expression.
    stars: Box<[Range<usize>]>,
    expression: Option<Arc<Expression>>,
}

impl PartialEq for Pattern {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl Eq for Pattern {}

impl Pattern {
    /// Parses a pattern.
    ///
    /// # Errors
    ///
    /// Rejects patterns that no metric name can match, regular expressions without `regex`, and the other wildcards of
    /// Graphite (`?`, `[a-z]`, `{a,b}`).
    pub fn parse(text: &str) -> Result<Pattern, PatternError> {
        let error = |reason: &str, fix| Err(PatternError { reason: reason.to_owned(), fix });
        if let Some((word @ ("regex" | "regex+tags"), expression)) = text.split_once(' ') {
            match Expression::parse(expression.trim_start(), word == "regex+tags") {
                Ok(it) => {
                    Ok(Pattern { text: text.to_owned(), stars: Box::default(), expression: Some(it.into()) })
                }
                Err(why) => error(
                    &format!("is not a valid regular expression: {why}"),
                    "see docs/rules.md for the syntax",
                ),
            }
        } else if text.is_empty() {
            error("is empty and would match nothing", "use `**` to match every metric")
        } else if is_regular_expression(text) {
            error("looks like a regular expression and would match nothing", REGULAR_EXPRESSION_FIX)
        } else if text.contains("***") {
            error("contains `***`", "use `*` within a segment or `**` across dots")
        } else if text.contains(['?', '[', ']', '{', '}']) {
            error("uses wildcards other than `*` and `**`", "use a separate pattern for each case")
        } else if text.contains(';') {
            error("contains tags, which glob patterns ignore", "match only the name before the first `;`")
        } else if text.contains(|char: char| char.is_whitespace() || char.is_control()) {
            error(
                "contains whitespace, which is not allowed in metric names",
                "use one pattern per list item",
            )
        } else {
            let firsts = text.match_indices('*').map(|(at, _)| at).filter(|&at| !text[..at].ends_with('*'));
            let stars = firsts.map(|at| at..at + if text[at..].starts_with("**") { 2 } else { 1 }).collect();
            Ok(Pattern { text: text.to_owned(), stars, expression: None })
        }
    }

    /// The pattern as it was written.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Whether it matches every name.
    pub fn matches_all(&self) -> bool {
        self.text == "**"
    }

    /// Whether a stored name matches, either as it was sent or as Graphite receives it. Runs in linear time.
    pub fn matches(&self, name: impl AsRef<[u8]>) -> bool {
        let name = name.as_ref();
        // A path without escapes is the same in every view.
        let may_differ = memchr::memchr2(b'|', b'%', self.seen(name)).is_some();
        match may_differ.then(|| EncodedName::parse(name)).flatten() {
            Some(name) => self.matching_view(&name).is_some(),
            None => self.matches_text(name),
        }
    }

    /// The first view of `name` that matches.
    pub(super) fn matching_view(&self, name: &EncodedName<'_>) -> Option<View> {
        View::ALL.into_iter().find(|&view| self.matches_text(name.shown(view).as_bytes()))
    }

    fn matches_text(&self, name: &[u8]) -> bool {
        let seen = self.seen(name);
        self.expression
            .as_ref()
            .map_or_else(|| self.catch(seen).is_some(), |expression| expression.is_in(seen))
    }

    /// Whether it is a regular expression.
    pub fn is_expression(&self) -> bool {
        self.expression.is_some()
    }

    /// The part of `name` to match against.
    fn seen<'n>(&self, name: &'n [u8]) -> &'n [u8] {
        if self.expression.as_ref().is_some_and(|it| it.sees_tags) { name } else { without_tags(name) }
    }

    /// Returns the wildcard captures if `path` matches. Wildcards are greedy from left to right.
    fn catch(&self, path: &[u8]) -> Option<Caught> {
        let text = self.text.as_bytes();
        let (Some(first), Some(last)) = (self.stars.first(), self.stars.last()) else {
            return (path == text).then(Caught::new);
        };
        let inner = path.strip_prefix(&text[..first.start])?.strip_suffix(&text[last.end..])?;
        let mut caught: Caught = smallvec![first.start..first.start + inner.len(); self.stars.len()];
        // Working from the last wildcard to the first, place each literal at its rightmost remaining position. If a `*`
        // then spans a dot, end it at the dot and reposition the following literal. Literals only move left, so no
        // position is tried twice.
        let mut star = self.stars.len() - 1;
        loop {
            if let Some(before) = star.checked_sub(1) {
                let between = &text[self.stars[before].end..self.stars[star].start];
                let end = caught[star].end.min(caught[before].end + between.len());
                let place = first.start + rightmost(between, &path[first.start..end])?;
                (caught[before].end, caught[star].start) = (place, place + between.len());
            }
            let within_segment = if self.stars[star].len() == 1 { &path[caught[star].clone()] } else { &[] };
            match within_segment.iter().position(|&byte| byte == b'.') {
                None if star == 0 => return Some(caught),
                None => star -= 1,
                Some(_) if star == self.stars.len() - 1 => return None,
                Some(dot) => {
                    caught[star].end = caught[star].start + dot;
                    star += 1;
                }
            }
        }
    }

    /// The capture groups of the first `times` matches in `name`. Group 0 is the whole match.
    pub(super) fn groups_in(&self, name: &[u8], times: usize) -> Vec<Caught> {
        let seen = self.seen(name);
        let Some(expression) = &self.expression else {
            return Vec::from_iter(
                self.catch(seen).map(|stars| std::iter::once(0..seen.len()).chain(stars).collect()),
            );
        };
        let matches = expression.matches_in(seen).take(times);
        matches.map(|found| found.iter().map(|group| group.map_or(0..0, Range::from)).collect()).collect()
    }

    /// An example of a matching name.
    pub(crate) fn sample(&self) -> String {
        match &self.expression {
            Some(expression) => expression.sample.clone(),
            None => self.text.replace("**", "any.metric").replace('*', "any"),
        }
    }

    /// The number of capture groups. Each `*` and `**` counts as one.
    pub(super) fn groups(&self) -> usize {
        self.expression.as_deref().map_or(self.stars.len(), Expression::groups)
    }

    /// Resolves a group number or group name to its index.
    pub(super) fn group(&self, name: &str) -> Option<usize> {
        let number = name.parse().ok().filter(|&number| number <= self.groups());
        number.or_else(|| self.expression.as_ref()?.group(name))
    }
}

/// A name up to its first tag.
pub(super) fn without_tags(name: &[u8]) -> &[u8] {
    &name[..memchr::memchr(b';', name).unwrap_or(name.len())]
}

/// Finds the last occurrence of the non-empty `text` in `path`.
fn rightmost(text: &[u8], path: &[u8]) -> Option<usize> {
    path.windows(text.len()).rposition(|window| window[0] == text[0] && window == text)
}

const REGULAR_EXPRESSION_FIX: &str = "prefix it with `regex `, or match the whole name with `*` within a segment and \
    `**` across dots, such as `web.**`";

/// Whether the text contains characters that regular expressions often have and metric names never have.
/// `web.*` could be either, and counts as a pattern.
fn is_regular_expression(text: &str) -> bool {
    let is_anchored = text.starts_with('^') || text.ends_with('$');
    is_anchored
        || (text.starts_with(".*") && !text.starts_with(".**"))
        || text.contains(".+")
        || text.contains(['\\', '|'])
}

impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// The error for an invalid [`Pattern`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PatternError {
    /// The reason why the pattern is invalid.
    pub reason: String,
    /// How to fix it.
    pub fix: &'static str,
}

impl fmt::Display for PatternError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; {}", self.reason, self.fix)
    }
}

impl Error for PatternError {}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn check(pattern: &str, name: &str, expected: bool) {
        assert_eq!(Pattern::parse(pattern).unwrap().matches(name), expected, "{pattern} {name}");
    }

    #[test]
    fn a_star_stays_within_a_segment() {
        check("cpu.*.load", "cpu.a.load", true);
        check("cpu.*.load", "cpu..load", true);
        check("cpu.*.load", "cpu.a.b.load", false);
        check("cpu.*", "cpu", false);
        check("cpu.*", "cpu.a.b", false);
        check("*", "cpu", true);
        check("*", "cpu.a", false);
        check("c*u*x.l", "cpuaxx.l", true);
    }

    #[test]
    fn two_stars_cross_dots() {
        check("**", "", true);
        check("cpu.**", "cpu.a.b.c", true);
        check("cpu.**", "cpu", false);
        check("**.load", "a.b.load", true);
        check("**.load", "a.b.load1", false);
        check("a.**.z*", "a.b.c.z.z1", true);
        check("a.**.z*", "a.b.c.z.y", false);
    }

    #[test]
    fn tags_are_not_matched() {
        check("disk.*", "disk.used;datacenter=dc1.eu", true);
        check("disk.used", "disk.used;a=b", true);
        check("disk", "disk.used;a=b", false);
    }

    #[test]
    fn patterns_that_can_never_match_are_rejected() {
        let error = |text| Pattern::parse(text).unwrap_err().to_string();
        assert_eq!(error(""), "is empty and would match nothing; use `**` to match every metric");
        assert_eq!(error("a.***"), "contains `***`; use `*` within a segment or `**` across dots");
        assert_eq!(
            error("a.{b,c}"),
            "uses wildcards other than `*` and `**`; use a separate pattern for each case"
        );
        assert_eq!(
            error("a;b=c"),
            "contains tags, which glob patterns ignore; match only the name before the first \
            `;`"
        );
        assert_eq!(
            error("a b"),
            "contains whitespace, which is not allowed in metric names; use one pattern per list item"
        );
    }

    #[test]
    fn a_regular_expression_is_rejected() {
        for text in
            ["^web.*cpu$", "^web", "cpu$", ".*", ".*cpu", "web\\..*", r"web\d", "(a|b)", "web.+", "^[a-z]+"]
        {
            let error = Pattern::parse(text).unwrap_err();
            assert_eq!(error.reason, "looks like a regular expression and would match nothing", "{text}");
        }
        check("web.*", "web.cpu", true);
        check(".**", ".web.cpu", true);
        check("disk.(C)*", "disk.(C)used", true);
    }

    #[test]
    fn an_expression_matches_its_sample() {
        for text in
            [r"regex ^web[0-9]{2}\.(cpu|disk)\.[^.]+$", r"regex+tags (?i);dc=\w+\b", r"regex (?-u:\d)x?"]
        {
            check(text, &Pattern::parse(text).unwrap().sample(), true);
        }
    }

    /// A simple but slow reference implementation of matching and capturing.
    fn defined<'n>(pattern: &str, name: &'n str) -> Option<Vec<&'n str>> {
        let (rest, most) = match (pattern.strip_prefix("**"), pattern.strip_prefix('*')) {
            (Some(rest), _) => (rest, name.len()),
            (_, Some(rest)) => (rest, name.find('.').unwrap_or(name.len())),
            _ if pattern.is_empty() => return name.is_empty().then(Vec::new),
            _ => return defined(&pattern[1..], name.strip_prefix(&pattern[..1])?),
        };
        (0..=most)
            .rev()
            .find_map(|taken| Some([vec![&name[..taken]], defined(rest, &name[taken..])?].concat()))
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(crate::cases::scaled(20_000)))]
        #[test]
        fn matching_agrees_with_its_definition(pattern in "a?(\\*{1,2}[a.]{1,2}){0,4}\\*{0,2}", name in "[aab.]{0,14}") {
            let Ok(parsed) = Pattern::parse(&pattern) else { return Ok(()) };
            let caught = parsed.catch(name.as_bytes()).map(|caught| caught.into_iter().map(|part| &name[part]).collect());
            prop_assert_eq!(caught, defined(&pattern, &name));
        }
    }

    /// A backtracking matcher would take exponential time.
    #[test]
    fn many_wildcards_match_quickly() {
        check("regex (a*)*b", &"a".repeat(4000), false);
        for piece in ["a*", "a**", "a*.**", "a**a*"] {
            for name in ["a", "a.", "aaaaaaa."] {
                check(&format!("*b{}", piece.repeat(100)), &name.repeat(4000 / name.len()), false);
            }
            let text = piece.repeat(300);
            check(&text, &text, true);
        }
    }
}
