//! Metric name patterns for routing and rules.

use std::error::Error;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use regex_syntax::hir::{Hir, HirKind, Look};
use smallvec::SmallVec;

use super::name_regex::NameRegex;
use crate::exporter_label::{NameWithInternalTags, SeriesNameSpelling};

/// The byte ranges captured by a pattern's wildcards or groups.
pub(super) type CaptureRanges = SmallVec<Range<usize>, 4>;

/// A metric name pattern in the style of Graphite. `*` matches within a segment, and `**` also matches dots.
/// Both may match nothing. A pattern must match the whole name up to its first tag (`;`).
///
/// With the prefix `regex` and a space, the pattern is a regular expression that may match anywhere before the tags.
/// With `regex+tags`, it may also match within the tags.
#[derive(Debug, Clone)]
pub struct NamePattern {
    text: String,
    /// The position of each `*` and `**` in the text. Empty for a regular expression.
    wildcards: Box<[Range<usize>]>,
    regex: Option<Arc<NameRegex>>,
}

impl PartialEq for NamePattern {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl Eq for NamePattern {}

impl NamePattern {
    /// Parses a pattern.
    ///
    /// # Errors
    ///
    /// Rejects patterns that no metric name can match, regular expressions without `regex`, and the other wildcards of
    /// Graphite (`?`, `[a-z]`, `{a,b}`).
    pub fn parse(text: &str) -> Result<NamePattern, PatternError> {
        match text.split_once(' ') {
            Some((keyword @ ("regex" | "regex+tags"), source)) => {
                let includes_tags = keyword == "regex+tags";
                Self::parse_regex(text, source, includes_tags)
            }
            _ => Self::parse_glob(text),
        }
    }

    /// Parses the pattern `text`, in which `source` follows the keyword.
    fn parse_regex(text: &str, source: &str, includes_tags: bool) -> Result<NamePattern, PatternError> {
        let expression =
            NameRegex::parse(source.trim_start(), includes_tags).map_err(|cause| PatternError {
                reason: format!("is not a valid regular expression: {cause}"),
                fix: "see docs/reference/rules.md for the syntax",
            })?;
        Ok(NamePattern {
            text: text.to_owned(),
            wildcards: Box::default(),
            regex: Some(expression.into()),
        })
    }

    fn parse_glob(text: &str) -> Result<NamePattern, PatternError> {
        let error = |reason: &str, fix| Err(PatternError { reason: reason.to_owned(), fix });

        if text.is_empty() {
            error("is empty and would match nothing", "use `**` to match every metric")
        } else if looks_like_regex(text) {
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
            Ok(NamePattern {
                text: text.to_owned(),
                wildcards: find_wildcards(text),
                regex: None,
            })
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

    /// Whether it is a regular expression that matches every ordinary name because of an empty part, such as `debug|` or
    /// `^`. An empty template variable leaves such expressions.
    pub fn matches_all_by_accident(&self) -> bool {
        /// These names have nothing in common but dots.
        const ORDINARY_NAMES: [&str; 3] = ["jq.zq.xq", "70.81.92", "K_.Y_.W_"];

        let Some(tree) = self.syntax_tree() else { return false };
        let is_explicit = self.text.contains(".*");
        let matches_only_emptiness = !is_explicit
            && [Look::Start, Look::End]
                .iter()
                .any(|&anchor| matches_empty_string(&tree, anchor));
        matches_only_emptiness
            || (has_empty_part(&tree) && ORDINARY_NAMES.iter().all(|name| self.matches(name)))
    }

    /// Whether a stored name matches, either as it was sent or as Graphite receives it. Runs in linear time.
    pub fn matches(&self, name: impl AsRef<[u8]>) -> bool {
        let name = name.as_ref();

        // A path without escapes is the same in every view.
        let may_differ = memchr::memchr2(b'|', b'%', self.searched_part(name)).is_some();
        if may_differ && let Some(encoded_name) = NameWithInternalTags::parse(name) {
            return self.matching_view(&encoded_name).is_some();
        }
        self.matches_text(name)
    }

    /// The first view of `name` that matches.
    pub(super) fn matching_view(&self, name: &NameWithInternalTags<'_>) -> Option<SeriesNameSpelling> {
        SeriesNameSpelling::ALL
            .into_iter()
            .find(|&view| self.matches_text(name.render(view).as_bytes()))
    }

    fn matches_text(&self, name: &[u8]) -> bool {
        let haystack = self.searched_part(name);
        match &self.regex {
            Some(expression) => expression.is_match(haystack),
            None => self.capture_wildcards(haystack).is_some(),
        }
    }

    /// Whether it is a regular expression.
    pub fn is_regex(&self) -> bool {
        self.regex.is_some()
    }

    /// The syntax tree of a regular expression, or `None` for a glob.
    pub(super) fn syntax_tree(&self) -> Option<Hir> {
        Some(self.regex.as_ref()?.syntax_tree())
    }

    /// The part of `name` to match against.
    fn searched_part<'n>(&self, name: &'n [u8]) -> &'n [u8] {
        match &self.regex {
            Some(expression) if expression.includes_tags => name,
            _ => strip_tags(name),
        }
    }

    /// Returns the wildcard captures if `path` matches. Wildcards are greedy from left to right.
    fn capture_wildcards(&self, path: &[u8]) -> Option<CaptureRanges> {
        let text = self.text.as_bytes();
        let (Some(first), Some(last)) = (self.wildcards.first(), self.wildcards.last()) else {
            return if path == text { Some(CaptureRanges::new()) } else { None };
        };

        // Every wildcard starts out with all the text between the literal prefix and suffix.
        let middle = path
            .strip_prefix(&text[..first.start])?
            .strip_suffix(&text[last.end..])?;
        let mut captures: CaptureRanges =
            std::iter::repeat_n(first.start..first.start + middle.len(), self.wildcards.len()).collect();

        // Working from the last wildcard to the first, place each literal at its rightmost remaining position. If a `*`
        // then spans a dot, end it at the dot and reposition the following literal. Literals only move left, so no
        // position is tried twice.
        let last_index = self.wildcards.len() - 1;
        let mut index = last_index;
        loop {
            if let Some(previous) = index.checked_sub(1) {
                let literal = &text[self.wildcards[previous].end..self.wildcards[index].start];
                let search_end = captures[index].end.min(captures[previous].end + literal.len());
                let literal_start = first.start + rfind_bytes(literal, &path[first.start..search_end])?;
                captures[previous].end = literal_start;
                captures[index].start = literal_start + literal.len();
            }

            let is_single_star = self.wildcards[index].len() == 1;
            let forbidden_dot = if is_single_star {
                path[captures[index].clone()].iter().position(|&byte| byte == b'.')
            } else {
                None
            };
            match forbidden_dot {
                None if index == 0 => return Some(captures),
                None => index -= 1,
                Some(_) if index == last_index => return None,
                Some(offset) => {
                    captures[index].end = captures[index].start + offset;
                    index += 1;
                }
            }
        }
    }

    /// The capture groups of the first `times` matches in `name`. Group 0 is the whole match.
    pub(super) fn find_captures(&self, name: &[u8], times: usize) -> Vec<CaptureRanges> {
        let haystack = self.searched_part(name);
        if let Some(expression) = &self.regex {
            return expression
                .captures_iter(haystack)
                .take(times)
                .map(|captures| captures.iter().map(|group| group.map_or(0..0, Range::from)).collect())
                .collect();
        }

        // A glob matches the whole path, and therefore at most once.
        let Some(captures) = self.capture_wildcards(haystack) else {
            return Vec::new();
        };
        vec![std::iter::once(0..haystack.len()).chain(captures).collect()]
    }

    /// The same regular expression with only the sorted `groups`, which are renumbered from 1.
    pub(super) fn with_only_groups(&self, groups: Vec<usize>) -> Self {
        let regex = self
            .regex
            .as_ref()
            .map(|regex| Arc::new(regex.with_only_groups(groups)));
        Self { regex, ..self.clone() }
    }

    /// An example of a matching name.
    pub(crate) fn example_name(&self) -> String {
        match &self.regex {
            Some(expression) => expression.example_name.clone(),
            None => self.text.replace("**", "any.metric").replace('*', "any"),
        }
    }

    /// The number of capture groups. Each `*` and `**` counts as one.
    pub(super) fn group_count(&self) -> usize {
        match &self.regex {
            Some(expression) => expression.group_count(),
            None => self.wildcards.len(),
        }
    }

    /// Resolves a group number or group name to its index.
    pub(super) fn group_index(&self, name: &str) -> Option<usize> {
        match name.parse() {
            Ok(index) if index <= self.group_count() => Some(index),
            _ => self.regex.as_ref()?.group_index(name),
        }
    }
}

/// Whether `tree` can match without consuming a character, at a position where only `anchor` holds.
fn matches_empty_string(tree: &Hir, anchor: Look) -> bool {
    let matches = |part| matches_empty_string(part, anchor);
    match tree.kind() {
        HirKind::Empty => true,
        HirKind::Literal(_) | HirKind::Class(_) => false,
        HirKind::Look(look) => *look == anchor,
        HirKind::Repetition(repetition) => repetition.min == 0 || matches(&repetition.sub),
        HirKind::Capture(capture) => matches(&capture.sub),
        HirKind::Alternation(branches) => branches.iter().any(matches),
        HirKind::Concat(parts) => parts.iter().all(matches),
    }
}

/// Whether `tree` has an empty alternative or group.
fn has_empty_part(tree: &Hir) -> bool {
    *tree.kind() == HirKind::Empty || tree.kind().subs().iter().any(has_empty_part)
}

/// The position of each `*` and `**` in `glob`.
fn find_wildcards(glob: &str) -> Box<[Range<usize>]> {
    let mut wildcards: Vec<Range<usize>> = Vec::new();
    for (position, _) in glob.match_indices('*') {
        match wildcards.last_mut() {
            Some(previous) if previous.end == position => previous.end += 1,
            _ => wildcards.push(position..position + 1),
        }
    }
    wildcards.into()
}

/// A name up to its first tag.
pub(super) fn strip_tags(name: &[u8]) -> &[u8] {
    &name[..memchr::memchr(b';', name).unwrap_or(name.len())]
}

/// Finds the last occurrence of the non-empty `literal` in `path`.
fn rfind_bytes(literal: &[u8], path: &[u8]) -> Option<usize> {
    path.windows(literal.len())
        .rposition(|window| window[0] == literal[0] && window == literal)
}

const REGULAR_EXPRESSION_FIX: &str = "prefix it with `regex `, or match the whole name with `*` within a segment and \
    `**` across dots, such as `web.**`";

/// Whether the text contains characters that regular expressions often have and metric names never have.
/// `web.*` could be either, and counts as a pattern.
fn looks_like_regex(text: &str) -> bool {
    let is_anchored = text.starts_with('^') || text.ends_with('$');
    is_anchored
        || (text.starts_with(".*") && !text.starts_with(".**"))
        || text.contains(".+")
        || text.contains(['\\', '|'])
}

impl fmt::Display for NamePattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// The error for an invalid [`NamePattern`].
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

    fn assert_match_result(pattern: &str, name: &str, expected: bool) {
        assert_eq!(NamePattern::parse(pattern).unwrap().matches(name), expected, "{pattern} {name}");
    }

    #[test]
    fn a_star_stays_within_a_segment() {
        assert_match_result("cpu.*.load", "cpu.a.load", true);
        assert_match_result("cpu.*.load", "cpu..load", true);
        assert_match_result("cpu.*.load", "cpu.a.b.load", false);
        assert_match_result("cpu.*", "cpu", false);
        assert_match_result("cpu.*", "cpu.a.b", false);
        assert_match_result("*", "cpu", true);
        assert_match_result("*", "cpu.a", false);
        assert_match_result("c*u*x.l", "cpuaxx.l", true);
    }

    #[test]
    fn two_stars_cross_dots() {
        assert_match_result("**", "", true);
        assert_match_result("cpu.**", "cpu.a.b.c", true);
        assert_match_result("cpu.**", "cpu", false);
        assert_match_result("**.load", "a.b.load", true);
        assert_match_result("**.load", "a.b.load1", false);
        assert_match_result("a.**.z*", "a.b.c.z.z1", true);
        assert_match_result("a.**.z*", "a.b.c.z.y", false);
    }

    #[test]
    fn tags_are_not_matched() {
        assert_match_result("disk.*", "disk.used;datacenter=dc1.eu", true);
        assert_match_result("disk.used", "disk.used;a=b", true);
        assert_match_result("disk", "disk.used;a=b", false);
    }

    #[test]
    fn patterns_that_can_never_match_are_rejected() {
        let error = |text| NamePattern::parse(text).unwrap_err().to_string();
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
            let error = NamePattern::parse(text).unwrap_err();
            assert_eq!(error.reason, "looks like a regular expression and would match nothing", "{text}");
        }

        assert_match_result("web.*", "web.cpu", true);
        assert_match_result(".**", ".web.cpu", true);
        assert_match_result("disk.(C)*", "disk.(C)used", true);
    }

    #[test]
    fn an_expression_matches_its_sample() {
        for text in
            [r"regex ^web[0-9]{2}\.(cpu|disk)\.[^.]+$", r"regex+tags (?i);dc=\w+\b", r"regex (?-u:\d)x?"]
        {
            assert_match_result(text, &NamePattern::parse(text).unwrap().example_name(), true);
        }
    }

    /// A simple but slow reference implementation of matching and capturing.
    fn reference_captures<'n>(pattern: &str, name: &'n str) -> Option<Vec<&'n str>> {
        let (rest, max_len) = match (pattern.strip_prefix("**"), pattern.strip_prefix('*')) {
            (Some(rest), _) => (rest, name.len()),
            (_, Some(rest)) => (rest, name.find('.').unwrap_or(name.len())),
            _ if pattern.is_empty() => return name.is_empty().then(Vec::new),
            _ => return reference_captures(&pattern[1..], name.strip_prefix(&pattern[..1])?),
        };

        for len in (0..=max_len).rev() {
            if let Some(mut captures) = reference_captures(rest, &name[len..]) {
                captures.insert(0, &name[..len]);
                return Some(captures);
            }
        }
        None
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(test_support::scaled_cases(20_000)))]
        #[test]
        fn matching_agrees_with_its_definition(pattern in "a?(\\*{1,2}[a.]{1,2}){0,4}\\*{0,2}", name in "[aab.]{0,14}") {
            let Ok(glob) = NamePattern::parse(&pattern) else { return Ok(()) };
            let ranges = glob.capture_wildcards(name.as_bytes());
            let captures = ranges.map(|ranges| ranges.into_iter().map(|range| &name[range]).collect());
            prop_assert_eq!(captures, reference_captures(&pattern, &name));
        }
    }

    /// A backtracking matcher would take exponential time.
    #[test]
    fn many_wildcards_match_quickly() {
        assert_match_result("regex (a*)*b", &"a".repeat(4000), false);
        for chunk in ["a*", "a**", "a*.**", "a**a*"] {
            for name in ["a", "a.", "aaaaaaa."] {
                assert_match_result(
                    &format!("*b{}", chunk.repeat(100)),
                    &name.repeat(4000 / name.len()),
                    false,
                );
            }
            let text = chunk.repeat(300);
            assert_match_result(&text, &text, true);
        }
    }

    #[test]
    fn an_expression_that_matches_every_name_through_an_empty_part_is_recognized() {
        let is_accident = |source: &str| {
            NamePattern::parse(&format!("regex {source}"))
                .unwrap()
                .matches_all_by_accident()
        };

        for source in [
            "debug|",
            "|debug",
            "a||b",
            "^",
            "^()",
            "^(a|)",
            "(a|)$",
            "x*",
            ".*().*",
            "^.*(a|).*$",
            r"\b(a|)\b",
            r"\.(a|)",
            "^(a|).+",
        ] {
            assert!(is_accident(source), "{source}");
        }
        for source in [".*", "(?i).*?", "^.*$", "debug", "^(a|)$", "^[^;]*$", "^([^a]|$)", r"^(a|)\.", "^a?b"]
        {
            assert!(!is_accident(source), "{source}");
        }
    }
}
