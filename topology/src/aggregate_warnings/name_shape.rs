//! Describes a set of names as text with wildcards, and finds a name that two sets have in common.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::ops::RangeInclusive;

use super::sample_input::{WildcardKind, WildcardPlaceholder};

/// Wildcards sort first, so a shape sorts before all shapes that extend its literal prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum NameToken {
    /// One or more characters.
    Wildcard(WildcardKind),
    Literal(char),
}

/// A name with wildcards.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct NameShape(Vec<NameToken>);

impl NameShape {
    /// Turns the `placeholders` in `name` into wildcards. Also returns the placeholder index of each wildcard.
    pub(super) fn parse(name: &str, placeholders: &[WildcardPlaceholder]) -> (Self, Vec<usize>) {
        let mut tokens = Vec::new();
        let mut indices = Vec::new();

        let mut rest = name;
        while let Some(char) = rest.chars().next() {
            // A modifier may have changed the case.
            let index = placeholders.iter().position(|placeholder| {
                rest.get(..placeholder.text.len())
                    .is_some_and(|start| start.eq_ignore_ascii_case(&placeholder.text))
            });

            if let Some(index) = index {
                tokens.push(NameToken::Wildcard(placeholders[index].kind));
                indices.push(index);
                rest = &rest[placeholders[index].text.len()..];
            } else {
                tokens.push(NameToken::Literal(char));
                rest = &rest[char.len_utf8()..];
            }
        }
        (Self(tokens), indices)
    }

    /// Whether the shapes agree up to the first wildcard in either.
    pub(super) fn has_compatible_prefix(&self, other: &Self) -> bool {
        are_leading_literals_equal(self.0.iter().zip(&other.0))
    }

    /// Whether the shapes agree after the last wildcard in either.
    pub(super) fn has_compatible_suffix(&self, other: &Self) -> bool {
        are_leading_literals_equal(self.0.iter().rev().zip(other.0.iter().rev()))
    }

    /// Finds the shortest name that has both shapes, by breadth-first search over pairs of token positions. Returns the
    /// values of the wildcards in each shape.
    pub(super) fn find_common_name(&self, other: &Self) -> Option<[Vec<String>; 2]> {
        let mut predecessors = HashMap::new();
        let mut pending = VecDeque::from([(0, 0)]);
        while let Some((left, right)) = pending.pop_front() {
            let (Some(&left_token), Some(&right_token)) = (self.0.get(left), other.0.get(right)) else {
                continue;
            };
            let Some(char) = common_char(left_token, right_token) else {
                continue;
            };

            for next_left in next_positions(left_token, left) {
                for next_right in next_positions(right_token, right) {
                    if let Entry::Vacant(entry) = predecessors.entry((next_left, next_right)) {
                        entry.insert((left, right, char));
                        pending.push_back((next_left, next_right));
                    }
                }
            }
        }

        // Walk back from the end, and collect the text of each token.
        let mut left_texts = vec![String::new(); self.0.len()];
        let mut right_texts = vec![String::new(); other.0.len()];
        let mut positions = (self.0.len(), other.0.len());
        while positions != (0, 0) {
            let &(left, right, char) = predecessors.get(&positions)?;
            left_texts[left].insert(0, char);
            right_texts[right].insert(0, char);
            positions = (left, right);
        }
        Some([self.select_wildcard_texts(left_texts), other.select_wildcard_texts(right_texts)])
    }

    fn select_wildcard_texts(&self, token_texts: Vec<String>) -> Vec<String> {
        let pairs = self.0.iter().zip(token_texts);
        pairs
            .filter(|(token, _)| matches!(token, NameToken::Wildcard(_)))
            .map(|(_, text)| text)
            .collect()
    }
}

fn are_leading_literals_equal<'t>(pairs: impl Iterator<Item = (&'t NameToken, &'t NameToken)>) -> bool {
    pairs
        .take_while(|pair| matches!(pair, (NameToken::Literal(_), NameToken::Literal(_))))
        .all(|(left, right)| left == right)
}

/// Returns a character that both tokens accept.
fn common_char(left: NameToken, right: NameToken) -> Option<char> {
    use NameToken::{Literal, Wildcard};

    match (left, right) {
        (Literal(left), Literal(right)) if left == right => Some(left),
        (Literal(char), Wildcard(kind)) | (Wildcard(kind), Literal(char)) if kind.accepts(char) => Some(char),
        (Wildcard(WildcardKind::Digits), Wildcard(_)) => Some(WildcardKind::Digits.example_char()),
        (Wildcard(_), Wildcard(kind)) => Some(kind.example_char()),
        _ => None,
    }
}

/// Returns the possible positions after the `token` at `position` has accepted a character.
fn next_positions(token: NameToken, position: usize) -> RangeInclusive<usize> {
    match token {
        NameToken::Wildcard(_) => position..=position + 1,
        NameToken::Literal(_) => position + 1..=position + 1,
    }
}
