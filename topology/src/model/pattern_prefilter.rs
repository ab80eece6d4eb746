//! Narrows many lists of patterns down to those that may match a name, in one scan of the name.
//!
//! Most patterns contain text that every matching name must have. Each pattern is indexed by the text that it shares with
//! the fewest others. Only a pattern without such text is a candidate for every name.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};

use aho_corasick::AhoCorasick;
use regex_syntax::hir::{Hir, HirKind};

use super::NamePattern;
use crate::exporter_label::{NameWithInternalTags, SeriesNameSpelling};

/// Literals of which each matching name contains at least one.
type LiteralChoice = Vec<Vec<u8>>;

/// An index of pattern lists, which are identified by their position.
#[derive(Debug, Default)]
pub struct PatternPrefilter {
    searcher: Option<AhoCorasick>,
    /// For each literal of `searcher`, the lists that it selects.
    lists_by_literal: Vec<Vec<usize>>,
    unfiltered_lists: Vec<usize>,
}

impl PatternPrefilter {
    /// Indexes `lists`.
    pub fn new<'p>(lists: impl Iterator<Item = &'p [NamePattern]>) -> Self {
        let mut patterns = Vec::new();
        for (list_index, list) in lists.enumerate() {
            patterns.extend(list.iter().map(|pattern| (list_index, required_literals(pattern))));
        }

        let mut pattern_counts = HashMap::<&[u8], usize>::new();
        for literal in patterns.iter().flat_map(|(_, choices)| choices.iter().flatten()) {
            *pattern_counts.entry(literal).or_default() += 1;
        }
        let cost = |choice: &&LiteralChoice| {
            let sharing_patterns: usize = choice.iter().map(|literal| pattern_counts[&literal[..]]).sum();
            (sharing_patterns, Reverse(choice.iter().map(Vec::len).min()))
        };

        let mut lists_by_literal = BTreeMap::<&[u8], Vec<usize>>::new();
        let mut unfiltered_lists = Vec::new();
        for (list_index, choices) in &patterns {
            let Some(choice) = choices.iter().min_by_key(cost) else {
                unfiltered_lists.push(*list_index);
                continue;
            };
            for literal in choice {
                lists_by_literal.entry(literal).or_default().push(*list_index);
            }
        }

        // The automaton fails only beyond billions of states. All lists then remain candidates.
        let searcher = AhoCorasick::new(lists_by_literal.keys()).ok();
        if searcher.is_none() {
            unfiltered_lists.extend(lists_by_literal.values().flatten());
        }
        Self {
            searcher,
            lists_by_literal: lists_by_literal.into_values().collect(),
            unfiltered_lists,
        }
    }

    /// Returns the positions of the lists that may match the stored `name`, in ascending order.
    pub fn candidates(&self, name: &[u8]) -> Vec<usize> {
        let mut candidates = self.unfiltered_lists.clone();
        self.add_candidates(name, &mut candidates);
        if let Some(encoded_name) = NameWithInternalTags::parse(name) {
            for spelling in SeriesNameSpelling::ALL {
                self.add_candidates(encoded_name.render(spelling).as_bytes(), &mut candidates);
            }
        }

        candidates.sort_unstable();
        candidates.dedup();
        candidates
    }

    fn add_candidates(&self, text: &[u8], candidates: &mut Vec<usize>) {
        let Some(searcher) = &self.searcher else { return };
        let mut literals = Vec::from_iter(searcher.find_overlapping_iter(text).map(|found| found.pattern()));
        literals.sort_unstable();
        literals.dedup();

        for literal in literals {
            candidates.extend(&self.lists_by_literal[literal.as_usize()]);
        }
    }
}

/// Returns the choices that every name which matches `pattern` satisfies.
fn required_literals(pattern: &NamePattern) -> Vec<LiteralChoice> {
    if let Some(tree) = pattern.syntax_tree() {
        return required_regex_literals(&tree);
    }

    let literals = pattern.as_str().split('*').filter(|literal| !literal.is_empty());
    literals.map(|literal| vec![literal.into()]).collect()
}

fn required_regex_literals(tree: &Hir) -> Vec<LiteralChoice> {
    match tree.kind() {
        HirKind::Literal(literal) => vec![vec![literal.0.to_vec()]],
        HirKind::Capture(group) => required_regex_literals(&group.sub),
        HirKind::Repetition(repetition) if repetition.min > 0 => required_regex_literals(&repetition.sub),
        HirKind::Concat(parts) => parts.iter().flat_map(required_regex_literals).collect(),
        HirKind::Alternation(branches) => {
            let mut literals = Vec::new();
            for branch in branches {
                let choices = required_regex_literals(branch).into_iter();
                match choices.max_by_key(|choice| choice.iter().map(Vec::len).min()) {
                    Some(choice) => literals.extend(choice),
                    None => return Vec::new(),
                }
            }
            vec![literals]
        }
        HirKind::Empty | HirKind::Class(_) | HirKind::Look(_) | HirKind::Repetition(_) => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn prefilter(patterns: &[NamePattern]) -> PatternPrefilter {
        PatternPrefilter::new(patterns.chunks(1))
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(test_support::scaled_cases(256)))]

        #[test]
        fn every_match_is_a_candidate(
            texts in vec(r"(\*{0,2}[aé/.]{1,2}){1,3}|regex(\+tags)? (\(\?i\))?(([aé;]{1,2}|\(a\|é*/\)|\(aa\|/é\)|\\w)[?+]?){1,3}", 0..12),
            names in vec(r"([aAé/.]|%2F){0,6}(;a=a|;\|=a/)?", 20),
        ) {
            let patterns: Vec<_> = texts.iter().flat_map(|text| NamePattern::parse(text)).collect();
            let prefilter = prefilter(&patterns);

            for name in names {
                let candidates = prefilter.candidates(name.as_bytes());
                for (index, pattern) in patterns.iter().enumerate() {
                    prop_assert!(candidates.contains(&index) || !pattern.matches(&name), "{} {}", pattern, name);
                }
            }
        }
    }

    #[test]
    fn patterns_are_told_apart_by_their_rarest_text() {
        for template in [
            "applications.*.n#.**",
            r"regex ^applications\.(\w+)\.n#\.",
            r"regex ^applications\.\w+\.(n#|other#x)\.",
        ] {
            let patterns: Vec<_> = (1000..2000)
                .map(|number| NamePattern::parse(&template.replace('#', &number.to_string())).unwrap())
                .collect();
            assert_eq!(prefilter(&patterns).candidates(b"applications.web.n1007.load"), [7], "{template}");
        }
    }
}
