//! Metric name patterns: which link takes a metric.

use std::error::Error;
use std::fmt;
use std::sync::OnceLock;

use regex::bytes::{Regex, RegexBuilder};

/// A pattern of up to so many ASCII characters always compiles.
const SHORT_BYTES_MAX: usize = 1024;

/// A metric name pattern in the style of Graphite. `*` matches within a segment, and `**` also matches dots.
/// Both may match nothing. A pattern must match the whole name up to its first tag (`;`).
#[derive(Debug, Clone)]
pub struct Pattern {
    text: String,
    /// The bytes before the first star, and after the last one. Most names differ there, which saves the expression.
    ends: (usize, usize),
    /// It is compiled at its first use, because it takes 14 kB, and a node uses only its own patterns.
    expression: OnceLock<Option<Regex>>,
}

impl PartialEq for Pattern {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl Eq for Pattern {}

impl Pattern {
    /// Checks and keeps a pattern.
    ///
    /// # Errors
    ///
    /// Rejects patterns that no metric name can match, regular expressions, and the other wildcards of
    /// Graphite (`?`, `[a-z]`, `{a,b}`).
    pub fn parse(text: &str) -> Result<Pattern, PatternError> {
        let error = |reason, fix| Err(PatternError { reason, fix });
        if text.is_empty() {
            error("is empty and would match nothing", "write `**` for every metric")
        } else if is_regular_expression(text) {
            error("is a regular expression, and would match nothing", REGULAR_EXPRESSION_FIX)
        } else if text.contains("***") {
            error("has three stars in a row", "write `*` within a segment or `**` across dots")
        } else if text.contains(['?', '[', ']', '{', '}']) {
            error("uses more than `*` and `**`, which are all there is", "write one pattern for each case")
        } else if text.contains(';') {
            error("names tags, which are not matched", "match the name, up to its first `;`")
        } else if text.contains(|char: char| char.is_whitespace() || char.is_control()) {
            error("has blanks, and no metric name has", "write one pattern to an item of the list")
        } else {
            let ends =
                (text.find('*').unwrap_or(text.len()), text.rsplit('*').next().unwrap_or_default().len());
            let pattern = Pattern { text: text.to_owned(), ends, expression: OnceLock::new() };
            let is_short = text.len() <= SHORT_BYTES_MAX && text.is_ascii();
            if is_short || pattern.expression().is_some() {
                Ok(pattern)
            } else {
                error("is too long", "write `*` or `**` for a part of it")
            }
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

    /// Whether a metric name matches. The time grows with the length of the name.
    pub fn matches(&self, name: impl AsRef<[u8]>) -> bool {
        let name = name.as_ref();
        self.matches_path(name.split(|&byte| byte == b';').next().unwrap_or(name))
    }

    /// The same for a name without tags.
    pub(super) fn matches_path(&self, path: &[u8]) -> bool {
        let (text, (head, tail)) = (self.text.as_bytes(), self.ends);
        path.starts_with(&text[..head])
            && path.ends_with(&text[text.len() - tail..])
            && self.expression().is_some_and(|expression| expression.is_match(path))
    }

    /// The parts of a matching `path` that the stars stand for. An earlier star takes as much as it can.
    pub(super) fn catch<'p>(&self, path: &'p [u8]) -> Vec<&'p [u8]> {
        let Some(caught) = self.expression().and_then(|expression| expression.captures(path)) else {
            return Vec::new();
        };
        caught.iter().skip(1).flatten().map(|part| &path[part.range()]).collect()
    }

    /// How many times it has `*` or `**`.
    pub(crate) fn stars(&self) -> usize {
        self.text.replace("**", "*").matches('*').count()
    }

    fn expression(&self) -> Option<&Regex> {
        self.expression.get_or_init(|| compile(&self.text).ok()).as_ref()
    }
}

/// Whether a link would get the metrics of a link that is gone, so that it may take over the backlog. `links` has the
/// `match` of each link of the queue, in order, and `heir` is the number of one. `gone` is the `match` of the old link.
pub fn takes_metrics_of(links: &[&[Pattern]], heir: usize, gone: &[&str]) -> bool {
    let gone = if gone.is_empty() { &["**"] } else { gone };
    // No pattern has a blank, so only stars match one. These names stand for the short and the long ones of a pattern.
    let segments = [" ".to_owned(), [" "; 64].join(".")];
    let mut names =
        gone.iter().flat_map(|gone| segments.iter().map(|any| gone.replace("**", any).replace('*', " ")));
    names.all(|name| match links.iter().position(|link| link.iter().any(|pattern| pattern.matches(&name))) {
        Some(taker) => taker == heir,
        None => links[heir].is_empty(),
    })
}

const REGULAR_EXPRESSION_FIX: &str =
    "write the whole name, with `*` within a segment and `**` across dots, such as `web.**`";

/// Whether the text contains characters that regular expressions often have and metric names never have.
/// `web.*` could be either, and counts as a pattern.
fn is_regular_expression(text: &str) -> bool {
    let is_anchored = text.starts_with('^') || text.ends_with('$');
    is_anchored || text.starts_with(".*") || text.contains(".+") || text.contains(['\\', '|'])
}

impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Translates a pattern into a regular expression over bytes.
fn compile(pattern: &str) -> Result<Regex, regex::Error> {
    let across = pattern.split("**").map(|part| {
        let within = part.split('*').map(regex::escape);
        within.collect::<Vec<_>>().join("([^.]*)")
    });
    let expression = format!("^{}$", across.collect::<Vec<_>>().join("(.*)"));
    RegexBuilder::new(&expression).unicode(false).dot_matches_new_line(true).build()
}

/// A text that is not a [`Pattern`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PatternError {
    /// The reason why the text is no pattern.
    pub reason: &'static str,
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
    fn patterns_that_can_never_match_are_refused() {
        let error = |text| Pattern::parse(text).unwrap_err().to_string();
        assert_eq!(error(""), "is empty and would match nothing; write `**` for every metric");
        assert_eq!(
            error("a.***"),
            "has three stars in a row; write `*` within a segment or `**` across dots"
        );
        assert_eq!(
            error("a.{b,c}"),
            "uses more than `*` and `**`, which are all there is; write one pattern for each case"
        );
        assert_eq!(error("a;b=c"), "names tags, which are not matched; match the name, up to its first `;`");
        assert_eq!(
            error("a b"),
            "has blanks, and no metric name has; write one pattern to an item of the list"
        );
    }

    #[test]
    fn a_regular_expression_is_refused() {
        for text in
            ["^web.*cpu$", "^web", "cpu$", ".*", ".*cpu", "web\\..*", r"web\d", "(a|b)", "web.+", "^[a-z]+"]
        {
            let error = Pattern::parse(text).unwrap_err();
            assert_eq!(error.reason, "is a regular expression, and would match nothing", "{text}");
        }
        check("web.*", "web.cpu", true);
        check("disk.(C)*", "disk.(C)used", true);
    }

    /// The definition of a match, written as simply as possible. It is slow.
    fn defined(pattern: &[u8], name: &[u8]) -> bool {
        if let Some(rest) = pattern.strip_prefix(b"**") {
            (0..=name.len()).any(|taken| defined(rest, &name[taken..]))
        } else if let Some(rest) = pattern.strip_prefix(b"*") {
            let segment = name.iter().take_while(|&&byte| byte != b'.').count();
            (0..=segment).any(|taken| defined(rest, &name[taken..]))
        } else {
            match (pattern.split_first(), name.split_first()) {
                (None, None) => true,
                (Some((a, pattern)), Some((b, name))) => a == b && defined(pattern, name),
                _ => false,
            }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(4000))]
        #[test]
        fn matching_agrees_with_its_definition(pattern in "(\\*{0,2}[ab.]){0,6}\\*{0,2}", name in "[ab.]{0,10}") {
            let matches = compile(&pattern).unwrap().is_match(name.as_bytes());
            prop_assert_eq!(matches, defined(pattern.as_bytes(), name.as_bytes()));
        }
    }

    #[test]
    fn the_longest_patterns_that_are_not_compiled_at_once_match() {
        for piece in ["a", "a*", "a**.", "a.*(", "+"] {
            let text = piece.repeat(SHORT_BYTES_MAX / piece.len());
            assert!(Pattern::parse(&text).unwrap().matches(&text), "{piece}");
        }
    }
}
