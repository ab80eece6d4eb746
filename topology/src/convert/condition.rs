//! The names that a step applies to.

use regex_syntax::hir::{Hir, HirKind, Look};

use super::list;

pub(super) const ALL: &str = "**";
/// Each negation can multiply the alternatives.
const ALTERNATIVES_MAX: usize = 4096;

/// A pattern of the topology, and the texts that each of its names begins and ends with, in small letters.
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
    /// The names in which `expression` finds a match. A plain text becomes a pattern with stars, which is cheaper and easier to read.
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

    /// The names that begin with a plain text in small letters.
    pub(super) fn starting(start: &str) -> Self {
        Self { text: format!("{start}{ALL}"), start: start.into(), end: Vec::new() }
    }

    /// Whether each name is known to begin with `start`, in any case of letters.
    pub(super) fn all_start_with(&self, start: &str) -> bool {
        self.start.starts_with(start.to_ascii_lowercase().as_bytes())
    }

    /// `false` is certain, and `true` is not.
    fn may_meet(&self, other: &Self) -> bool {
        (self.start.starts_with(&other.start) || other.start.starts_with(&self.start))
            && (self.end.ends_with(&other.end) || other.end.ends_with(&self.end))
    }

    /// `true` is certain, and `false` is not.
    fn covers(&self, other: &Self) -> bool {
        let is_start = |start: &str| {
            !start.contains(['*', ' ']) && !other.text.contains(' ') && other.text.starts_with(start)
        };
        self == other || self.text.strip_suffix(ALL).is_some_and(is_start)
    }
}

/// The pattern for an expression.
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

/// 0 for `.*`, and 1 for `.+`.
fn least_letters(part: &Hir) -> Option<u32> {
    let HirKind::Repetition(it) = part.kind() else { return None };
    (it.max.is_none() && *it.sub == Hir::dot(regex_syntax::hir::Dot::AnyCharExceptLF)).then_some(it.min)
}

/// The text of a part that is plain ASCII, or else an empty one.
fn literal<'t>(part: Option<&&'t Hir>) -> &'t str {
    match part.map(|part| part.kind()) {
        Some(HirKind::Literal(it)) if it.0.is_ascii() => str::from_utf8(&it.0).unwrap_or_default(),
        _ => "",
    }
}

/// A name meets this if it fits `all` of some patterns, and `none` of others. Every name meets the default.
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

    /// Whether one pattern says it.
    pub(super) fn is_simple(&self) -> bool {
        self.all.len() == 1 && self.none.is_empty()
    }

    /// Its first pattern.
    pub(super) fn pattern(&self) -> &str {
        self.all.first().map_or(ALL, Names::as_ref)
    }

    /// The key `unless` of a rule, with a comma before it.
    pub(super) fn unless(&self) -> String {
        if self.none.is_empty() { String::new() } else { format!(", unless: {}", list(&self.none)) }
    }

    /// Whether a name may meet both.
    pub(super) fn may_meet(&self, other: &Self) -> bool {
        self.all.iter().all(|one| other.all.iter().all(|other| one.may_meet(other)))
    }

    /// Both conditions. `None` if no name meets them.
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

/// The names that meet one of the `alternatives`, but not the `other` condition. `None` if that takes too many alternatives.
pub(super) fn without(alternatives: Vec<Condition>, other: &Condition) -> Option<Vec<Condition>> {
    let misses = other.all.iter().map(|names| Condition { all: Vec::new(), none: vec![names.clone()] });
    let ways = Vec::from_iter(misses.chain(other.none.iter().cloned().map(Condition::from)));
    let (near, mut left): (Vec<_>, Vec<_>) = alternatives.into_iter().partition(|it| it.may_meet(other));
    left.extend(near.iter().flat_map(|one| ways.iter().filter_map(|way| one.and(way))));
    (left.len() <= ALTERNATIVES_MAX).then_some(left)
}
