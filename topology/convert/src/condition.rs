//! Conditions that select the metric names to which a step applies.

use regex_syntax::hir::{Dot, Hir, HirKind, Look};

use super::list;

pub(super) const ALL: &str = "**";
/// Limit on the number of alternatives, which each negation can multiply.
const ALTERNATIVES_MAX: usize = 4096;

/// A topology pattern, with the lower-case literal prefix and suffix shared by all names that match it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Names {
    text: String,
    start: Vec<u8>,
    end: Vec<u8>,
}

impl AsRef<str> for Names {
    fn as_ref(&self) -> &str {
        &self.text
    }
}

impl Names {
    /// Returns the names that `expression` matches. A literal becomes a glob, which is faster and easier to read.
    pub(super) fn of(expression: &str, tree: &Hir, includes_tags: bool, ignores_case: bool) -> Self {
        let mut parts = Vec::new();
        flatten(tree, &mut parts);
        let mut body = &parts[..];

        let mut is_start_anchored = false;
        if let [first, rest @ ..] = body
            && *first.kind() == HirKind::Look(Look::Start)
        {
            body = rest;
            is_start_anchored = true;
        }
        let mut is_end_anchored = false;
        if let [rest @ .., last] = body
            && *last.kind() == HirKind::Look(Look::End)
        {
            body = rest;
            is_end_anchored = true;
        }

        // `.*` and `.+` match every name.
        if let [part] = body
            && matches!(least_letters(part), Some(0 | 1))
        {
            return Self::starting("");
        }

        // A `.*` at either end cancels the anchor there.
        while let [rest @ .., last] = body
            && least_letters(last) == Some(0)
        {
            body = rest;
            is_end_anchored = false;
        }
        while let [first, rest @ ..] = body
            && least_letters(first) == Some(0)
        {
            body = rest;
            is_start_anchored = false;
        }
        if body.is_empty() && !(is_start_anchored && is_end_anchored) {
            return Self::starting("");
        }

        let first_literal = literal(body.first());
        let last_literal = literal(body.last());
        let is_literal = body.len() == 1 && is_safe_in_glob(first_literal);
        // A literal prefix cannot reach into the tags.
        let is_literal_prefix = is_literal && is_start_anchored && !is_end_anchored;
        let can_match_tags = includes_tags && !is_literal_prefix;

        let text = if is_literal && !can_match_tags && !ignores_case {
            let leading_wildcard = if is_start_anchored { "" } else { ALL };
            let trailing_wildcard = if is_end_anchored { "" } else { ALL };
            format!("{leading_wildcard}{first_literal}{trailing_wildcard}")
        } else {
            let flags = if ignores_case { "(?i)" } else { "" };
            regex(&format!("{flags}{expression}"), can_match_tags)
        };

        let prefix = if is_start_anchored { first_literal } else { "" };
        let suffix = if is_end_anchored { last_literal } else { "" };
        Self { text, start: prefix.to_ascii_lowercase().into(), end: suffix.to_ascii_lowercase().into() }
    }

    /// Returns the pattern for all names with the lower-case literal `prefix`.
    pub(super) fn starting(prefix: &str) -> Self {
        Self { text: format!("{prefix}{ALL}"), start: prefix.into(), end: Vec::new() }
    }

    /// Whether every name is known to begin with `prefix`, ignoring case.
    pub(super) fn all_start_with(&self, prefix: &str) -> bool {
        self.start.starts_with(prefix.to_ascii_lowercase().as_bytes())
    }

    /// Whether a name may match both patterns. False positives are possible, false negatives are not.
    fn may_meet(&self, other: &Self) -> bool {
        let prefixes_agree = self.start.starts_with(&other.start) || other.start.starts_with(&self.start);
        let suffixes_agree = self.end.ends_with(&other.end) || other.end.ends_with(&self.end);
        prefixes_agree && suffixes_agree
    }

    /// Whether this pattern matches every name that `other` matches. False negatives are possible, false positives are
    /// not.
    fn covers(&self, other: &Self) -> bool {
        if self == other {
            return true;
        }
        let Some(prefix) = self.text.strip_suffix(ALL) else { return false };

        // Only a regex pattern contains a space, after its keyword.
        let is_literal_prefix = !prefix.contains(['*', ' ']);
        let is_other_glob = !other.text.contains(' ');
        is_literal_prefix && is_other_glob && other.text.starts_with(prefix)
    }
}

/// Formats a regex as a topology pattern.
pub(super) fn regex(expression: &str, includes_tags: bool) -> String {
    let keyword = if includes_tags { "regex+tags" } else { "regex" };
    format!("{keyword} {expression}")
}

fn is_safe_in_glob(literal: &str) -> bool {
    !literal.is_empty()
        && !literal.ends_with("_.")
        && literal.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-:".contains(&byte))
}

fn flatten<'t>(tree: &'t Hir, parts: &mut Vec<&'t Hir>) {
    match tree.kind() {
        HirKind::Empty => {}
        HirKind::Capture(group) => flatten(&group.sub, parts),
        HirKind::Concat(children) => {
            for child in children {
                flatten(child, parts);
            }
        }
        _ => parts.push(tree),
    }
}

/// Returns the minimum length of an unbounded wildcard: 0 for `.*`, 1 for `.+`.
fn least_letters(part: &Hir) -> Option<u32> {
    let HirKind::Repetition(repetition) = part.kind() else { return None };

    let is_wildcard = repetition.max.is_none() && *repetition.sub == Hir::dot(Dot::AnyCharExceptLF);
    if is_wildcard { Some(repetition.min) } else { None }
}

/// Returns the text of an ASCII literal, or an empty string for any other part.
fn literal<'t>(part: Option<&&'t Hir>) -> &'t str {
    match part.map(|part| part.kind()) {
        Some(HirKind::Literal(bytes)) if bytes.0.is_ascii() => str::from_utf8(&bytes.0).unwrap_or_default(),
        _ => "",
    }
}

/// A name satisfies a condition if it matches every required pattern and no excluded pattern. The default condition is
/// always true.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Condition {
    pub(super) all: Vec<Names>,
    pub(super) none: Vec<Names>,
}

impl From<Names> for Condition {
    fn from(pattern: Names) -> Self {
        if pattern.text == ALL {
            return Self::default();
        }
        Self { all: vec![pattern], none: Vec::new() }
    }
}

impl Condition {
    pub(super) fn is_always(&self) -> bool {
        self.all.is_empty() && self.none.is_empty()
    }

    /// Whether the condition is a single pattern.
    pub(super) fn is_simple(&self) -> bool {
        self.all.len() == 1 && self.none.is_empty()
    }

    /// Returns the first pattern.
    pub(super) fn pattern(&self) -> &str {
        self.all.first().map_or(ALL, Names::as_ref)
    }

    /// Formats the `unless` key of a rule, with a leading comma.
    pub(super) fn unless(&self) -> String {
        if self.none.is_empty() { String::new() } else { format!(", unless: {}", list(&self.none)) }
    }

    /// Whether a name may satisfy both conditions.
    pub(super) fn may_meet(&self, other: &Self) -> bool {
        self.all.iter().all(|ours| other.all.iter().all(|theirs| ours.may_meet(theirs)))
    }

    /// Returns the conjunction of both conditions, or `None` if it is unsatisfiable.
    pub(super) fn and(&self, other: &Self) -> Option<Self> {
        if !self.may_meet(other) {
            return None;
        }

        // Where one required pattern covers another, only the narrower pattern is needed.
        let mut requirements = self.all.clone();
        for theirs in &other.all {
            if !self.all.iter().any(|ours| theirs.covers(ours)) {
                requirements.retain(|ours| !ours.covers(theirs));
                requirements.push(theirs.clone());
            }
        }

        // An exclusion matters only if it may overlap every required pattern.
        let mut exclusions = self.none.clone();
        exclusions.extend(other.none.iter().filter(|theirs| !self.none.contains(theirs)).cloned());
        exclusions.retain(|exclusion| requirements.iter().all(|pattern| pattern.may_meet(exclusion)));

        for exclusion in &exclusions {
            if exclusion.text == ALL || requirements.iter().any(|pattern| exclusion.covers(pattern)) {
                return None;
            }
        }
        Some(Self { all: requirements, none: exclusions })
    }
}

/// Subtracts `other` from the union of `alternatives`. Returns `None` if the result needs too many alternatives.
pub(super) fn without(alternatives: Vec<Condition>, other: &Condition) -> Option<Vec<Condition>> {
    // A name fails `other` if it misses a required pattern or matches an excluded pattern.
    let mut negations = Vec::new();
    for pattern in &other.all {
        negations.push(Condition { all: Vec::new(), none: vec![pattern.clone()] });
    }
    for pattern in &other.none {
        negations.push(Condition::from(pattern.clone()));
    }

    let (overlaps, mut difference): (Vec<_>, Vec<_>) =
        alternatives.into_iter().partition(|alternative| alternative.may_meet(other));
    for alternative in overlaps {
        difference.extend(negations.iter().filter_map(|negation| alternative.and(negation)));
    }

    if difference.len() <= ALTERNATIVES_MAX { Some(difference) } else { None }
}
