//! The metrics that a link takes, and whether it may take over the backlog of a link that is gone.

use std::sync::Arc;

use md5::{Digest as _, Md5};

use super::{Pattern, Rule};

/// Which metrics of a queue a link takes, and under which names. The default takes those that no `match` takes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LinkFilter {
    /// Its `match`. Empty if it has none.
    pub patterns: Arc<[Pattern]>,
    /// Whether it takes copies, so that the other links get what they would get without it.
    pub is_copy: bool,
    /// The rules for the metrics that it takes.
    pub rules: Arc<[Rule]>,
}

impl LinkFilter {
    /// Takes all metrics, including those that other links take.
    pub fn everything() -> Self {
        Self { is_copy: true, ..Self::default() }
    }

    /// The filter of a link that has only this `match`.
    pub fn matching(patterns: impl IntoIterator<Item = Pattern>) -> Self {
        Self { patterns: patterns.into_iter().collect(), ..Self::default() }
    }

    /// Whether it has a `match` or rules.
    pub fn reads_names(&self) -> bool {
        !self.patterns.is_empty() || !self.rules.is_empty()
    }

    /// Whether it takes the names of its `match` away from the other links.
    pub(super) fn is_exclusive(&self) -> bool {
        !self.is_copy && !self.patterns.is_empty()
    }

    pub(super) fn matches(&self, name: &[u8]) -> bool {
        self.patterns.is_empty() || self.patterns.iter().any(|pattern| pattern.matches(name))
    }

    /// The form in which a spool remembers it: its patterns between blanks. With a copy, rules or an expression, it is a hash
    /// in braces.
    pub fn stored(&self) -> String {
        let patterns = Vec::from_iter(self.patterns.iter().map(Pattern::as_str)).join(" ");
        if !self.is_copy && self.rules.is_empty() && !self.patterns.iter().any(Pattern::is_expression) {
            return patterns;
        }
        let rules = Vec::from_iter(self.rules.iter().map(Rule::to_string)).join("\n");
        let hash = Md5::digest(format!("{patterns}\n{}\n{rules}", self.is_copy));
        format!("{{{:032x}}}", u128::from_be_bytes(hash.into()))
    }

    /// Reads the [stored](Self::stored) form. `None` if that is a hash.
    pub fn from_stored(text: &str) -> Option<Self> {
        let patterns = text.split_whitespace().map(|text| Pattern::parse(text).ok());
        patterns.collect::<Option<Vec<_>>>().map(Self::matching)
    }
}

/// Whether a link would get the metrics of a link that is gone, so that it may take over the backlog. `links` are those of the
/// queue, in order, and `heir` is the number of one. `gone` is the [stored](LinkFilter::stored) filter of the old link.
pub fn takes_metrics_of(links: &[LinkFilter], heir: usize, gone: &str) -> bool {
    if LinkFilter::from_stored(gone).is_none() || links[heir].is_copy || !links[heir].rules.is_empty() {
        return links[heir].stored() == gone;
    }
    let gone = if gone.is_empty() { "**" } else { gone };
    // No pattern has a blank, so only stars match one. These names stand for the short and the long ones of a pattern.
    let segments = [" ".to_owned(), [" "; 64].join(".")];
    let mut names = gone
        .split_whitespace()
        .flat_map(|gone| segments.iter().map(|any| gone.replace("**", any).replace('*', " ")));
    names.all(|name| {
        match links.iter().position(|link| link.is_exclusive() && link.matches(name.as_bytes())) {
            Some(taker) => taker == heir,
            None => links[heir].matches(name.as_bytes()),
        }
    })
}
