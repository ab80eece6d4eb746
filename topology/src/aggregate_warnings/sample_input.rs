//! Generates names that match a pattern. Each wildcard becomes a unique placeholder, which can be found again after
//! templates and rules have changed the name.

use regex_syntax::hir::{Class, Hir, HirKind};

use crate::dead_rules::regex_source;
use crate::model::{NamePattern, example_match};

/// The maximum number of names per pattern.
const MAX_ALTERNATIVES: usize = 32;

/// The text that a wildcard accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum WildcardKind {
    Digits,
    Segment,
    Path,
}

impl WildcardKind {
    pub(super) fn accepts(self, char: char) -> bool {
        match self {
            Self::Digits => char.is_ascii_digit(),
            Self::Segment => char != '.' && char != ';',
            Self::Path => char != ';',
        }
    }

    pub(super) fn example_char(self) -> char {
        match self {
            Self::Digits => '1',
            Self::Segment | Self::Path => 'x',
        }
    }
}

/// The stand-in for one wildcard.
#[derive(Debug, Clone)]
pub(super) struct WildcardPlaceholder {
    pub(super) text: String,
    pub(super) kind: WildcardKind,
}

/// A name that probably matches a pattern.
#[derive(Debug)]
pub(super) struct SampleInput {
    pub(super) name: String,
    pub(super) placeholders: Vec<WildcardPlaceholder>,
}

impl SampleInput {
    /// Returns one name for a glob, and one per alternative for a regular expression.
    pub(super) fn list_for_pattern(pattern: &NamePattern) -> Vec<Self> {
        let mut placeholders = Vec::new();
        let names = match regex_source(pattern).map(regex_syntax::parse) {
            None => vec![expand_glob(pattern.as_str(), &mut placeholders)],
            Some(Ok(tree)) => expand_regex(&tree, &mut placeholders),
            Some(Err(_)) => Vec::new(),
        };
        names
            .into_iter()
            .map(|name| Self { name, placeholders: placeholders.clone() })
            .collect()
    }

    /// Returns the name with the placeholders at `indices` replaced by `values`.
    pub(super) fn fill_placeholders(&self, indices: &[usize], values: &[String]) -> String {
        let mut name = self.name.clone();
        for (&index, value) in indices.iter().zip(values) {
            name = name.replace(&self.placeholders[index].text, value);
        }
        name
    }
}

/// Adds a placeholder and returns its text, which real names are unlikely to contain.
fn add_placeholder(kind: WildcardKind, placeholders: &mut Vec<WildcardPlaceholder>) -> String {
    let mut text = format!("9753{:03}8642", placeholders.len());
    if kind != WildcardKind::Digits {
        text = text.bytes().map(|digit| char::from(digit - b'0' + b'q')).collect();
    }

    placeholders.push(WildcardPlaceholder { text: text.clone(), kind });
    text
}

fn expand_glob(glob: &str, placeholders: &mut Vec<WildcardPlaceholder>) -> String {
    let mut name = String::new();
    let mut rest = glob;
    while let Some((literal, after_star)) = rest.split_once('*') {
        let kind = if after_star.starts_with('*') {
            WildcardKind::Path
        } else {
            WildcardKind::Segment
        };
        name += literal;
        name += &add_placeholder(kind, placeholders);
        rest = after_star.trim_start_matches('*');
    }
    name + rest
}

fn expand_regex(tree: &Hir, placeholders: &mut Vec<WildcardPlaceholder>) -> Vec<String> {
    if let Some(kind) = wildcard_kind(tree) {
        return vec![add_placeholder(kind, placeholders)];
    }

    match tree.kind() {
        HirKind::Capture(group) => expand_regex(&group.sub, placeholders),
        HirKind::Repetition(repetition) if repetition.min <= 1 => {
            let mut names = expand_regex(&repetition.sub, placeholders);
            if repetition.min == 0 {
                names.push(String::new());
            }
            names
        }
        HirKind::Alternation(choices) => choices
            .iter()
            .flat_map(|choice| expand_regex(choice, placeholders))
            .take(MAX_ALTERNATIVES)
            .collect(),
        HirKind::Concat(parts) => {
            let mut names = vec![String::new()];
            for part in parts {
                let endings = expand_regex(part, placeholders);
                let combinations = names
                    .iter()
                    .flat_map(|name| endings.iter().map(move |ending| format!("{name}{ending}")));
                names = combinations.take(MAX_ALTERNATIVES).collect();
            }
            names
        }
        _ => vec![example_match(tree)],
    }
}

/// Classifies an unbounded repetition such as `.*`, `[^.]+` or `\d+`.
fn wildcard_kind(tree: &Hir) -> Option<WildcardKind> {
    let HirKind::Repetition(repetition) = tree.kind() else {
        return None;
    };
    let HirKind::Class(Class::Unicode(class)) = repetition.sub.kind() else {
        return None;
    };
    let contains = |first, last| {
        class
            .iter()
            .any(|range| range.start() <= first && last <= range.end())
    };

    if repetition.max.is_some() {
        None
    } else if contains('a', 'z') && contains('.', '.') {
        Some(WildcardKind::Path)
    } else if contains('a', 'z') {
        Some(WildcardKind::Segment)
    } else if contains('0', '9') {
        Some(WildcardKind::Digits)
    } else {
        None
    }
}
