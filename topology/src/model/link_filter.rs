//! Selects the metrics for a link, and decides whether it can inherit the backlog of a removed link.

use std::sync::Arc;

use md5::{Digest as _, Md5};

use super::{NamePattern, Rule};

/// The number of segments that stand in for a long match of `**`.
const LONG_PROBE_SEGMENTS: usize = 64;

/// Selects and renames the metrics that a link receives from a queue. The default receives all metrics that no `match`
/// selects.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LinkFilter {
    /// Its `match`. Empty if it has none.
    pub patterns: Arc<[NamePattern]>,
    /// Whether the link receives copies, without affecting routing to other links.
    pub is_copy: bool,
    /// The rules applied to the selected metrics.
    pub rules: Arc<[Rule]>,
}

impl LinkFilter {
    /// Selects all metrics, including those routed to other links.
    pub fn copy_all() -> Self {
        Self { is_copy: true, ..Self::default() }
    }

    /// The filter of a link that has only this `match`.
    pub fn from_patterns(patterns: impl IntoIterator<Item = NamePattern>) -> Self {
        Self { patterns: patterns.into_iter().collect(), ..Self::default() }
    }

    /// Whether it has a `match` or rules.
    pub fn depends_on_names(&self) -> bool {
        !self.patterns.is_empty() || !self.rules.is_empty()
    }

    /// Whether metrics selected by its `match` are withheld from other links.
    pub(super) fn is_exclusive(&self) -> bool {
        !self.is_copy && !self.patterns.is_empty()
    }

    pub(super) fn matches(&self, name: &[u8]) -> bool {
        self.patterns.is_empty() || self.patterns.iter().any(|pattern| pattern.matches(name))
    }

    /// The representation stored in the spool: space-separated patterns, or a hash in braces if the filter uses `copy`,
    /// rules or a regular expression.
    pub fn stored_form(&self) -> String {
        let patterns = self
            .patterns
            .iter()
            .map(NamePattern::as_str)
            .collect::<Vec<_>>()
            .join(" ");
        let has_regex = self.patterns.iter().any(NamePattern::is_regex);
        if !self.is_copy && self.rules.is_empty() && !has_regex {
            return patterns;
        }

        let mut hasher = Md5::new_with_prefix(format!("{patterns}\n{}\n", self.is_copy));
        for (index, rule) in self.rules.iter().enumerate() {
            if index > 0 {
                hasher.update("\n");
            }
            hasher.update(format!("{} {}", rule.keyword(), rule.pattern));
            hasher.update(&rule.options_text.full);
        }

        let hash = hasher.finalize();
        format!("{{{:032x}}}", u128::from_be_bytes(hash.into()))
    }

    /// Reads the [stored](Self::stored_form) form. `None` if that is a hash.
    pub fn from_stored_form(text: &str) -> Option<Self> {
        let mut patterns = Vec::new();
        for word in text.split_whitespace() {
            // A hash fails to parse, because a glob cannot contain braces.
            patterns.push(NamePattern::parse(word).ok()?);
        }
        Some(Self::from_patterns(patterns))
    }
}

/// Whether a link would receive the metrics of a removed link, and can therefore inherit its backlog. `links` lists the
/// queue's links in order, and `successor_index` is the candidate's index. `removed_filter` is the
/// [stored](LinkFilter::stored_form) filter of the removed link.
pub(super) fn can_inherit_backlog(
    links: &[LinkFilter],
    successor_index: usize,
    removed_filter: &str,
) -> bool {
    let successor = &links[successor_index];
    let is_hash = LinkFilter::from_stored_form(removed_filter).is_none();
    if is_hash || successor.is_copy || !successor.rules.is_empty() {
        return successor.stored_form() == removed_filter;
    }

    // Route two example names for each pattern: one where `**` stands for one segment, and one where it stands for
    // many. The wildcards are filled with spaces, because a glob cannot contain a space and so only another wildcard
    // can match one. For example, the long name for `web.**` matches `**`, but not `web.*`.
    let probes = [" ".to_owned(), [" "; LONG_PROBE_SEGMENTS].join(".")];
    let removed_patterns = if removed_filter.is_empty() {
        "**"
    } else {
        removed_filter
    };

    for pattern in removed_patterns.split_whitespace() {
        for probe in &probes {
            let name = pattern.replace("**", probe).replace('*', " ").into_bytes();
            let first_match = links
                .iter()
                .position(|link| link.is_exclusive() && link.matches(&name));
            let reaches_successor = match first_match {
                Some(index) => index == successor_index,
                None => successor.matches(&name),
            };
            if !reaches_successor {
                return false;
            }
        }
    }
    true
}
