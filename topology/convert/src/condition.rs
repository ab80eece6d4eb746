//! Conditions that select the metric names to which a step applies.

use regex_syntax::hir::{Hir, HirKind, Look};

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
    pub(super) fn of(expression: &str, tree: &Hir, sees_tags: bool, ignores_case: bool) -> Self {
        let mut parts = Vec::new();
        flatten(tree, &mut parts);
        let is = |part: Option<&&Hir>, look| part.is_some_and(|part| *part.kind() == HirKind::Look(look));
        let (mut at_start, mut at_end) = (is(parts.first(), Look::Start), is(parts.last(), Look::End));
        let mut inner = &parts[usize::from(at_start)..parts.len() - usize::from(at_end)];
        if matches!(inner, [only] if least_letters(only).is_some_and(|least| least <= 1)) {
            return Self::starting("");
        }
        while let [rest @ .., last] = inner
            && least_letters(last) == Some(0)
        {
            (inner, at_end) = (rest, false);
        }
        while let [first, rest @ ..] = inner
            && least_letters(first) == Some(0)
        {
            (inner, at_start) = (rest, false);
        }
        if inner.is_empty() && !(at_start && at_end) {
            return Self::starting("");
        }
        let (first, last) = (literal(inner.first()), literal(inner.last()));
        let is_plain = inner.len() == 1
            && !first.is_empty()
            && !first.ends_with("_.")
            && first.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-:".contains(&byte));
        let stars = |is_anchored| if is_anchored { "" } else { ALL };
        let sees_tags = sees_tags && !(is_plain && at_start && !at_end);
        let text = match is_plain && !sees_tags && !ignores_case {
            true => format!("{}{first}{}", stars(at_start), stars(at_end)),
            false => regex(&format!("{}{expression}", if ignores_case { "(?i)" } else { "" }), sees_tags),
        };
        let bound =
            |text: &str, is_anchored| if is_anchored { text.to_ascii_lowercase().into() } else { Vec::new() };
        Self { text, start: bound(first, at_start), end: bound(last, at_end) }
    }

    /// Returns the names with the lower-case literal prefix `start`.
    pub(super) fn starting(start: &str) -> Self {
        Self { text: format!("{start}{ALL}"), start: start.into(), end: Vec::new() }
    }

    /// Whether every name is known to begin with `start`, ignoring case.
    pub(super) fn all_start_with(&self, start: &str) -> bool {
        self.start.starts_with(start.to_ascii_lowercase().as_bytes())
    }

    /// Whether a name may match both patterns. False positives are possible, false negatives are not.
    fn may_meet(&self, other: &Self) -> bool {
        (self.start.starts_with(&other.start) || other.start.starts_with(&self.start))
            && (self.end.ends_with(&other.end) || other.end.ends_with(&self.end))
    }

    /// Whether this pattern matches every name that `other` matches. False negatives are possible, false positives are
    /// not.
    fn covers(&self, other: &Self) -> bool {
        let is_start = |start: &str| {
            !start.contains(['*', ' ']) && !other.text.contains(' ') && other.text.starts_with(start)
        };
        self == other || self.text.strip_suffix(ALL).is_some_and(is_start)
    }
}

/// Formats a regex as a topology pattern.
pub(super) fn regex(expression: &str, sees_tags: bool) -> String {
    format!("regex{} {expression}", if sees_tags { "+tags" } else { "" })
}

fn flatten<'t>(tree: &'t Hir, parts: &mut Vec<&'t Hir>) {
    match tree.kind() {
        HirKind::Empty => {}
        HirKind::Capture(group) => flatten(&group.sub, parts),
        HirKind::Concat(all) => all.iter().for_each(|part| flatten(part, parts)),
        _ => parts.push(tree),
    }
}

/// Returns the minimum length of an unbounded wildcard: 0 for `.*`, 1 for `.+`.
fn least_letters(part: &Hir) -> Option<u32> {
    let HirKind::Repetition(it) = part.kind() else { return None };
    (it.max.is_none() && *it.sub == Hir::dot(regex_syntax::hir::Dot::AnyCharExceptLF)).then_some(it.min)
}

/// Returns the text of an ASCII literal, or an empty string for any other part.
fn literal<'t>(part: Option<&&'t Hir>) -> &'t str {
    match part.map(|part| part.kind()) {
        Some(HirKind::Literal(it)) if it.0.is_ascii() => str::from_utf8(&it.0).unwrap_or_default(),
        _ => "",
    }
}

/// A name satisfies a condition if it matches every pattern in `all` and no pattern in `none`. The default condition is
/// always true.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Condition {
    pub(super) all: Vec<Names>,
    pub(super) none: Vec<Names>,
}

impl From<Names> for Condition {
    fn from(names: Names) -> Self {
        Self { all: Vec::from_iter((names.text != ALL).then_some(names)), none: Vec::new() }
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
        self.all.iter().all(|one| other.all.iter().all(|other| one.may_meet(other)))
    }

    /// Returns the conjunction of both conditions, or `None` if it is unsatisfiable.
    pub(super) fn and(&self, other: &Self) -> Option<Self> {
        let mut both = self.clone();
        for names in other.all.iter().filter(|names| !self.all.iter().any(|own| names.covers(own))) {
            both.all.retain(|own| !own.covers(names));
            both.all.push(names.clone());
        }
        both.none.extend(other.none.iter().filter(|names| !self.none.contains(names)).cloned());
        both.none.retain(|none| both.all.iter().all(|all| all.may_meet(none)));
        let excludes = |none: &Names| none.text == ALL || both.all.iter().any(|all| none.covers(all));
        (self.may_meet(other) && !both.none.iter().any(excludes)).then_some(both)
    }
}

/// Subtracts `other` from the union of `alternatives`. Returns `None` if the result needs too many alternatives.
pub(super) fn without(alternatives: Vec<Condition>, other: &Condition) -> Option<Vec<Condition>> {
    let misses = other.all.iter().map(|names| Condition { all: Vec::new(), none: vec![names.clone()] });
    let ways = Vec::from_iter(misses.chain(other.none.iter().cloned().map(Condition::from)));
    let (near, mut left): (Vec<_>, Vec<_>) = alternatives.into_iter().partition(|it| it.may_meet(other));
    left.extend(near.iter().flat_map(|one| ways.iter().filter_map(|way| one.and(way))));
    (left.len() <= ALTERNATIVES_MAX).then_some(left)
}
