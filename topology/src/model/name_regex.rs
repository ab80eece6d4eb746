//! Regular expressions for metric names. Matching takes linear time in the length of the name.
//!
//! Every node reads the rules of all nodes, but applies only its own. An expression is therefore validated when it is
//! read, and compiled when it is first used. Nearly all names are ASCII, and get their own, much smaller automaton.

use std::sync::OnceLock;

use regex_automata::meta::Regex;
use regex_automata::nfa::thompson::WhichCaptures;
use regex_automata::util::captures::Captures;
use regex_syntax::hir::{Capture, Class, ClassUnicode, ClassUnicodeRange, Hir, HirKind};

/// NFA size limit per expression. `\w` needs 50 KiB, because it is Unicode-aware.
const MAX_NFA_BYTES: usize = 2 << 20;
/// Cache limit for the lazy DFA. Beyond it, searches fall back to a slower engine that is also linear.
const MAX_DFA_CACHE_BYTES: usize = 128 << 10;

/// The most groups that a search should capture. Its memory is the product of their number and the NFA size.
pub(super) const MAX_CAPTURED_GROUPS: usize = 64;

/// A generous estimate of the NFA size per literal byte or character range.
const NFA_BYTES_PER_ELEMENT: usize = 128;
/// The most elements with which an expression is known to be within the NFA size limit.
const MAX_UNCHECKED_ELEMENTS: usize = MAX_NFA_BYTES / NFA_BYTES_PER_ELEMENT;

/// A valid expression.
#[derive(Debug)]
pub(super) struct NameRegex {
    text: String,
    ascii_regex: OnceLock<Regex>,
    unicode_regex: OnceLock<Regex>,
    /// The name of each capture group, excluding the whole match.
    group_names: Vec<Option<Box<str>>>,
    /// The groups of `text` that capture. `None` if all do.
    kept_groups: Option<Vec<usize>>,
    /// Whether it also matches against the tags after the name.
    pub(super) includes_tags: bool,
    /// A best-effort example of a matching name.
    pub(super) example_name: String,
}

impl NameRegex {
    /// Validates `text`, or returns an error message.
    pub(super) fn parse(text: &str, includes_tags: bool) -> Result<Self, String> {
        let tree = parse_syntax_tree(text)?;
        if count_nfa_elements(&tree) > MAX_UNCHECKED_ELEMENTS {
            compile_regex(&tree, default_captures(&tree), Some(MAX_NFA_BYTES))?;
        }

        let mut group_names = Vec::new();
        collect_group_names(&tree, &mut group_names);
        Ok(Self {
            text: text.to_owned(),
            ascii_regex: OnceLock::new(),
            unicode_regex: OnceLock::new(),
            group_names,
            kept_groups: None,
            includes_tags,
            example_name: example_match(&tree),
        })
    }

    #[expect(clippy::expect_used, reason = "`parse` has checked the syntax")]
    pub(super) fn syntax_tree(&self) -> Hir {
        parse_syntax_tree(&self.text).expect("the expression is valid")
    }

    /// The automaton that can search `text`.
    #[expect(clippy::expect_used, reason = "no size limit is set")]
    fn compiled_regex(&self, text: &[u8]) -> &Regex {
        let is_ascii = text.is_ascii();
        let regex = if is_ascii {
            &self.ascii_regex
        } else {
            &self.unicode_regex
        };

        regex.get_or_init(|| {
            let mut tree = self.syntax_tree();
            if let Some(groups) = &self.kept_groups {
                tree = keep_groups(&tree, groups);
            }
            if is_ascii {
                tree = restrict_to_ascii(&tree);
            }
            let captures = if self.kept_groups.is_some() {
                WhichCaptures::All
            } else {
                default_captures(&tree)
            };
            compile_regex(&tree, captures, None).expect("the expression compiles")
        })
    }

    pub(super) fn is_match(&self, text: &[u8]) -> bool {
        self.compiled_regex(text).is_match(text)
    }

    /// The same expression with only the sorted `groups`, which are renumbered from 1.
    pub(super) fn with_only_groups(&self, groups: Vec<usize>) -> Self {
        Self {
            text: self.text.clone(),
            ascii_regex: OnceLock::new(),
            unicode_regex: OnceLock::new(),
            group_names: vec![None; groups.len()],
            kept_groups: Some(groups),
            includes_tags: self.includes_tags,
            example_name: self.example_name.clone(),
        }
    }

    /// The non-overlapping matches in `text`, from left to right. An expression with more than
    /// [`MAX_CAPTURED_GROUPS`] captures only the whole match.
    pub(super) fn captures_iter(&self, text: &[u8]) -> impl Iterator<Item = Captures> {
        self.compiled_regex(text).captures_iter(text)
    }

    /// The number of capture groups, excluding the whole match.
    pub(super) fn group_count(&self) -> usize {
        self.group_names.len()
    }

    /// The index of a named capture group.
    pub(super) fn group_index(&self, name: &str) -> Option<usize> {
        let position = self
            .group_names
            .iter()
            .position(|group| group.as_deref() == Some(name))?;
        // Group 0 is the whole match.
        Some(position + 1)
    }
}

fn parse_syntax_tree(text: &str) -> Result<Hir, String> {
    // A label value can contain a line break.
    let mut parser = regex_syntax::ParserBuilder::new().dot_matches_new_line(true).build();

    parser.parse(text).map_err(|error| match error {
        regex_syntax::Error::Parse(error) => error.kind().to_string(),
        regex_syntax::Error::Translate(error) => error.kind().to_string(),
        other => other.to_string(),
    })
}

fn default_captures(tree: &Hir) -> WhichCaptures {
    if tree.properties().explicit_captures_len() > MAX_CAPTURED_GROUPS {
        WhichCaptures::Implicit
    } else {
        WhichCaptures::All
    }
}

fn compile_regex(tree: &Hir, captures: WhichCaptures, max_bytes: Option<usize>) -> Result<Regex, String> {
    let config = Regex::config()
        .which_captures(captures)
        .dfa(false)
        .onepass(false)
        .nfa_size_limit(max_bytes)
        .hybrid_cache_capacity(MAX_DFA_CACHE_BYTES);

    let regex = Regex::builder().configure(config).build_from_hir(tree);
    regex.map_err(|_| "too many repetitions (the compiled size exceeds 2 MiB)".to_owned())
}

/// Renumbers the sorted `groups` from 1, and makes all other groups non-capturing.
fn keep_groups(tree: &Hir, groups: &[usize]) -> Hir {
    let convert_all = |trees: &[Hir]| trees.iter().map(|tree| keep_groups(tree, groups)).collect();

    match tree.kind() {
        HirKind::Capture(group) => {
            let content = keep_groups(&group.sub, groups);
            match (1..)
                .zip(groups)
                .find(|(_, old_index)| **old_index == group.index as usize)
            {
                Some((index, _)) => Hir::capture(Capture { index, name: None, sub: content.into() }),
                None => content,
            }
        }
        HirKind::Repetition(repetition) => {
            Hir::repetition(repetition.with(keep_groups(&repetition.sub, groups)))
        }
        HirKind::Concat(parts) => Hir::concat(convert_all(parts)),
        HirKind::Alternation(choices) => Hir::alternation(convert_all(choices)),
        HirKind::Empty | HirKind::Literal(_) | HirKind::Class(_) | HirKind::Look(_) => tree.clone(),
    }
}

/// Removes all other characters from the classes in `tree`.
fn restrict_to_ascii(tree: &Hir) -> Hir {
    let convert_all = |trees: &[Hir]| trees.iter().map(restrict_to_ascii).collect();

    match tree.kind() {
        HirKind::Class(Class::Unicode(class)) => {
            let mut ascii_class = ClassUnicode::new([ClassUnicodeRange::new('\0', '\x7f')]);
            ascii_class.intersect(class);

            // An empty class would let the compiler remove the groups around it.
            if ascii_class.ranges().is_empty() {
                return tree.clone();
            }
            Hir::class(Class::Unicode(ascii_class))
        }
        HirKind::Capture(group) => {
            let sub = restrict_to_ascii(&group.sub).into();
            Hir::capture(Capture { index: group.index, name: group.name.clone(), sub })
        }
        HirKind::Repetition(repetition) => {
            Hir::repetition(repetition.with(restrict_to_ascii(&repetition.sub)))
        }
        HirKind::Concat(parts) => Hir::concat(convert_all(parts)),
        HirKind::Alternation(choices) => Hir::alternation(convert_all(choices)),
        HirKind::Empty | HirKind::Literal(_) | HirKind::Class(Class::Bytes(_)) | HirKind::Look(_) => {
            tree.clone()
        }
    }
}

/// Counts the nodes, literal bytes and character ranges in `tree`, with repetitions expanded.
fn count_nfa_elements(tree: &Hir) -> usize {
    let subtree_count = tree
        .kind()
        .subs()
        .iter()
        .map(count_nfa_elements)
        .fold(1, usize::saturating_add);

    match tree.kind() {
        HirKind::Literal(literal) => literal.0.len(),
        // A wide range consists of several UTF-8 sequences.
        HirKind::Class(Class::Unicode(class)) => class.ranges().len() + 10,
        HirKind::Class(Class::Bytes(class)) => class.ranges().len() + 1,
        HirKind::Repetition(repetition) => {
            let copies = repetition.max.unwrap_or(repetition.min).max(1);
            subtree_count.saturating_mul(copies as usize)
        }
        _ => subtree_count,
    }
}

fn collect_group_names(tree: &Hir, groups: &mut Vec<Option<Box<str>>>) {
    if let HirKind::Capture(group) = tree.kind() {
        // A group that is repeated zero times keeps its number, but is not in the tree.
        groups.resize(group.index as usize - 1, None);
        groups.push(group.name.clone());
    }

    for child in tree.kind().subs() {
        collect_group_names(child, groups);
    }
}

/// Returns a best-effort example of a text that matches `tree`.
pub(crate) fn example_match(tree: &Hir) -> String {
    match tree.kind() {
        HirKind::Empty | HirKind::Look(_) => String::new(),
        HirKind::Literal(literal) => String::from_utf8_lossy(&literal.0).into_owned(),
        HirKind::Class(Class::Unicode(class)) => {
            example_char(class.iter().map(|range| (range.start(), range.end())))
        }
        HirKind::Class(Class::Bytes(class)) => {
            example_char(class.iter().map(|range| (range.start().into(), range.end().into())))
        }
        HirKind::Repetition(repetition) => {
            example_match(&repetition.sub).repeat(repetition.min.max(1) as usize)
        }
        HirKind::Capture(group) => example_match(&group.sub),
        HirKind::Concat(parts) => parts.iter().map(example_match).collect(),
        HirKind::Alternation(choices) => choices.iter().take(1).map(example_match).collect(),
    }
}

/// The character in these ranges that is closest to `x`.
fn example_char(ranges: impl Iterator<Item = (char, char)>) -> String {
    let closest = ranges
        .map(|(first, last)| 'x'.clamp(first, last))
        .min_by_key(|&candidate| u32::from(candidate).abs_diff('x'.into()));
    closest.map(String::from).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use regex_automata::PatternID;

    use super::*;

    #[test]
    fn the_groups_are_known_without_compiling() {
        for text in ["a", r"^(\w+)\.(?<host>[^.]+(x)?)|(y)", "(a){0}(?<host>b)(c){0}", "(?:a)()*"] {
            let expression = NameRegex::parse(text, false).unwrap();
            let group_count = expression.group_count() + 1;
            let host_index = expression.group_index("host");
            assert!(expression.ascii_regex.get().is_none());

            let compiled_groups = expression.compiled_regex(b"").group_info();
            assert_eq!(group_count, compiled_groups.group_len(PatternID::ZERO), "{text}");
            assert_eq!(host_index, compiled_groups.to_index(PatternID::ZERO, "host"), "{text}");
        }
    }

    #[test]
    fn ascii_names_need_only_a_small_automaton() {
        let expression = NameRegex::parse(r"^(\w+)\.(é|[α-ω])?(\w*)$", false).unwrap();
        let first_group = |name: &str| expression.captures_iter(name.as_bytes()).next()?.get_group(1);

        assert_eq!(first_group("web.load"), Some((0..3).into()));
        assert_eq!(first_group("wéb.load"), Some((0..4).into()));
        assert_eq!(first_group("w-b.load"), None);
        assert!(expression.compiled_regex(b"a").memory_usage() < 10_000);
    }

    #[test]
    fn the_size_estimate_is_not_too_low() {
        for text in [r"\w{5}", r"\d{50}", ".{0,200}", "[^.]{200}", "(ab|cd){200}", r"(?i)\pL{3}"] {
            let tree = parse_syntax_tree(text).unwrap();
            assert!(
                compile_regex(
                    &tree,
                    default_captures(&tree),
                    Some(count_nfa_elements(&tree) * NFA_BYTES_PER_ELEMENT)
                )
                .is_ok(),
                "{text}"
            );
        }
    }
}
