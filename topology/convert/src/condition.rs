//! Conditions that select the metric names to which a step applies.

use regex_syntax::hir::{Class, Dot, Hir, HirKind, Look};
use topology::model::NamePattern;

use super::format_yaml_list;

pub(super) const MATCH_ALL: &str = "**";
/// Limit on the number of alternatives, which each negation can multiply.
const MAX_ALTERNATIVES: usize = 4096;

/// A topology pattern, with the lower-case literal prefix and suffix shared by all names that match it.
#[derive(Debug, Clone, Eq)]
pub(super) struct NameConditionPattern {
    text: String,
    prefix: Vec<u8>,
    suffix: Vec<u8>,
    /// Whether any text may precede a match.
    has_open_start: bool,
    /// Whether any text may follow a match.
    has_open_end: bool,
    /// The first segments of every name, in lower case. A segment with a wildcard is `None`.
    leading_segments: Vec<Option<Vec<u8>>>,
}

impl PartialEq for NameConditionPattern {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl AsRef<str> for NameConditionPattern {
    fn as_ref(&self) -> &str {
        &self.text
    }
}

impl NameConditionPattern {
    /// Returns the names that `expression` matches. A literal becomes a glob, which is faster and easier to read.
    pub(super) fn from_regex(expression: &str, tree: &Hir, includes_tags: bool, ignores_case: bool) -> Self {
        if NamePattern::parse(&format!("regex {expression}"))
            .is_ok_and(|pattern| pattern.matches_all_by_accident())
        {
            return Self::from_prefix("");
        }

        let mut parts = Vec::new();
        flatten_concatenation(tree, &mut parts);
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
            && matches!(wildcard_min_len(part), Some(0 | 1))
        {
            return Self::from_prefix("");
        }

        // A `.*` at either end cancels the anchor there.
        while let [rest @ .., last] = body
            && wildcard_min_len(last) == Some(0)
        {
            body = rest;
            is_end_anchored = false;
        }
        while let [first, rest @ ..] = body
            && wildcard_min_len(first) == Some(0)
        {
            body = rest;
            is_start_anchored = false;
        }
        if body.is_empty() && !(is_start_anchored && is_end_anchored) {
            return Self::from_prefix("");
        }

        let first_literal = ascii_literal(body.first());
        let last_literal = ascii_literal(body.last());
        let is_literal = body.len() == 1 && is_safe_in_glob(first_literal);
        // A literal prefix cannot reach into the tags.
        let is_literal_prefix = is_literal && is_start_anchored && !is_end_anchored;
        let can_match_tags = includes_tags && !is_literal_prefix;

        let text = if is_literal && !can_match_tags && !ignores_case {
            let leading_wildcard = if is_start_anchored { "" } else { MATCH_ALL };
            let trailing_wildcard = if is_end_anchored { "" } else { MATCH_ALL };
            format!("{leading_wildcard}{first_literal}{trailing_wildcard}")
        } else {
            let flags = if ignores_case { "(?i)" } else { "" };
            format_regex_pattern(&format!("{flags}{expression}"), can_match_tags)
        };

        let prefix = if is_start_anchored { first_literal } else { "" };
        let suffix = if is_end_anchored { last_literal } else { "" };
        let has_assertions = body.iter().any(|part| !part.properties().look_set().is_empty());
        Self {
            text,
            prefix: prefix.to_ascii_lowercase().into(),
            suffix: suffix.to_ascii_lowercase().into(),
            has_open_start: !is_start_anchored && !has_assertions,
            has_open_end: !is_end_anchored && !has_assertions,
            leading_segments: if is_start_anchored {
                leading_segments(body)
            } else {
                Vec::new()
            },
        }
    }

    /// Returns the pattern for all names with the lower-case literal `prefix`.
    pub(super) fn from_prefix(prefix: &str) -> Self {
        Self {
            text: format!("{prefix}{MATCH_ALL}"),
            prefix: prefix.into(),
            suffix: Vec::new(),
            has_open_start: prefix.is_empty(),
            has_open_end: true,
            leading_segments: Vec::new(),
        }
    }

    /// Returns the pattern for all names without tags.
    pub(super) fn untagged() -> Self {
        Self {
            text: format_regex_pattern("^[^;]*$", true),
            prefix: Vec::new(),
            suffix: Vec::new(),
            has_open_start: false,
            has_open_end: false,
            leading_segments: Vec::new(),
        }
    }

    /// Whether every name is known to begin with `prefix`, ignoring case.
    pub(super) fn requires_prefix(&self, prefix: &str) -> bool {
        self.prefix.starts_with(prefix.to_ascii_lowercase().as_bytes())
    }

    /// Whether a name may match both patterns. False positives are possible, false negatives are not.
    pub(super) fn may_overlap(&self, other: &Self) -> bool {
        let prefixes_agree = self.prefix.starts_with(&other.prefix) || other.prefix.starts_with(&self.prefix);
        let suffixes_agree = self.suffix.ends_with(&other.suffix) || other.suffix.ends_with(&self.suffix);
        prefixes_agree && suffixes_agree
    }

    /// Whether the patterns require different text in the same segment.
    pub(super) fn has_conflicting_segment(&self, other: &Self) -> bool {
        let mut pairs = self.leading_segments.iter().zip(&other.leading_segments);
        pairs.any(|pair| matches!(pair, (Some(ours), Some(theirs)) if ours != theirs))
    }

    /// Whether a name can consist of a match of one pattern, followed by a match of the other.
    pub(super) fn can_concatenate(&self, other: &Self) -> bool {
        (self.has_open_end && other.has_open_start) || (other.has_open_end && self.has_open_start)
    }

    /// Whether this pattern matches every name that `other` matches. False negatives are possible, false positives are
    /// not.
    fn covers(&self, other: &Self) -> bool {
        if self == other {
            return true;
        }
        let Some(prefix) = self.text.strip_suffix(MATCH_ALL) else {
            return false;
        };

        // Only a regex pattern contains a space, after its keyword.
        let is_literal_prefix = !prefix.contains(['*', ' ']);
        let is_other_glob = !other.text.contains(' ');
        is_literal_prefix && is_other_glob && other.text.starts_with(prefix)
    }
}

/// Formats a regex as a topology pattern.
pub(super) fn format_regex_pattern(expression: &str, includes_tags: bool) -> String {
    let keyword = if includes_tags { "regex+tags" } else { "regex" };
    format!("{keyword} {expression}")
}

fn is_safe_in_glob(literal: &str) -> bool {
    !literal.is_empty()
        && !literal.ends_with("_.")
        && literal
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"._-:".contains(&byte))
}

fn flatten_concatenation<'t>(tree: &'t Hir, parts: &mut Vec<&'t Hir>) {
    match tree.kind() {
        HirKind::Empty => {}
        HirKind::Capture(group) => flatten_concatenation(&group.sub, parts),
        HirKind::Concat(children) => {
            for child in children {
                flatten_concatenation(child, parts);
            }
        }
        _ => parts.push(tree),
    }
}

/// Returns the complete segments before the first wildcard that may match a dot.
fn leading_segments(parts: &[&Hir]) -> Vec<Option<Vec<u8>>> {
    let mut segments = Vec::new();
    let mut current_segment = Some(Vec::new());
    for part in parts {
        let literal = ascii_literal(Some(part));
        if literal.is_empty() {
            if may_match_dot(part) {
                break;
            }
            current_segment = None;
        }

        for byte in literal.bytes() {
            if byte == b'.' {
                segments.push(current_segment.replace(Vec::new()));
            } else if let Some(text) = &mut current_segment {
                text.push(byte.to_ascii_lowercase());
            }
        }
    }
    segments
}

fn may_match_dot(tree: &Hir) -> bool {
    match tree.kind() {
        HirKind::Literal(literal) => literal.0.contains(&b'.'),
        HirKind::Class(Class::Unicode(class)) => {
            class.iter().any(|range| (range.start()..=range.end()).contains(&'.'))
        }
        HirKind::Class(Class::Bytes(_)) => true,
        kind => kind.subs().iter().any(may_match_dot),
    }
}

/// Returns the minimum length of an unbounded wildcard: 0 for `.*`, 1 for `.+`.
fn wildcard_min_len(part: &Hir) -> Option<u32> {
    let HirKind::Repetition(repetition) = part.kind() else {
        return None;
    };

    let is_wildcard = repetition.max.is_none() && *repetition.sub == Hir::dot(Dot::AnyCharExceptLF);
    if is_wildcard { Some(repetition.min) } else { None }
}

/// Returns the text of an ASCII literal, or an empty string for any other part.
fn ascii_literal<'t>(part: Option<&&'t Hir>) -> &'t str {
    match part.map(|part| part.kind()) {
        Some(HirKind::Literal(bytes)) if bytes.0.is_ascii() => str::from_utf8(&bytes.0).unwrap_or_default(),
        _ => "",
    }
}

/// A name satisfies a condition if it matches every required pattern and no excluded pattern. The default condition is
/// always true.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct NameCondition {
    pub(super) required: Vec<NameConditionPattern>,
    pub(super) excluded: Vec<NameConditionPattern>,
}

impl From<NameConditionPattern> for NameCondition {
    fn from(pattern: NameConditionPattern) -> Self {
        if pattern.text == MATCH_ALL {
            return Self::default();
        }
        Self { required: vec![pattern], excluded: Vec::new() }
    }
}

impl NameCondition {
    pub(super) fn is_always_true(&self) -> bool {
        self.required.is_empty() && self.excluded.is_empty()
    }

    /// Whether the condition is a single pattern.
    pub(super) fn is_single_pattern(&self) -> bool {
        self.required.len() == 1 && self.excluded.is_empty()
    }

    /// Returns the first pattern.
    pub(super) fn first_pattern(&self) -> &str {
        self.required.first().map_or(MATCH_ALL, NameConditionPattern::as_ref)
    }

    /// Formats the `unless` key of a rule, with a leading comma.
    pub(super) fn format_unless_key(&self) -> String {
        if self.excluded.is_empty() {
            String::new()
        } else {
            format!(", unless: {}", format_yaml_list(&self.excluded))
        }
    }

    /// Whether a name may satisfy both conditions.
    pub(super) fn may_overlap(&self, other: &Self) -> bool {
        self.required
            .iter()
            .all(|ours| other.required.iter().all(|theirs| ours.may_overlap(theirs)))
    }

    /// Returns the conjunction of both conditions, or `None` if it is unsatisfiable.
    pub(super) fn intersect(&self, other: &Self) -> Option<Self> {
        if !self.may_overlap(other) {
            return None;
        }

        // Where one required pattern covers another, only the narrower pattern is needed.
        let mut requirements = self.required.clone();
        for theirs in &other.required {
            if !self.required.iter().any(|ours| theirs.covers(ours)) {
                requirements.retain(|ours| !ours.covers(theirs));
                requirements.push(theirs.clone());
            }
        }

        // An exclusion matters only if it may overlap every required pattern.
        let mut exclusions = self.excluded.clone();
        exclusions.extend(
            other
                .excluded
                .iter()
                .filter(|theirs| !self.excluded.contains(theirs))
                .cloned(),
        );
        exclusions.retain(|exclusion| requirements.iter().all(|pattern| pattern.may_overlap(exclusion)));

        for exclusion in &exclusions {
            if exclusion.text == MATCH_ALL || requirements.iter().any(|pattern| exclusion.covers(pattern)) {
                return None;
            }
        }
        Some(Self { required: requirements, excluded: exclusions })
    }
}

/// Subtracts `other` from the union of `alternatives`. Returns `None` if the result needs too many alternatives.
pub(super) fn subtract_condition(
    alternatives: Vec<NameCondition>,
    other: &NameCondition,
) -> Option<Vec<NameCondition>> {
    // A name fails `other` if it misses a required pattern or matches an excluded pattern.
    let mut negations = Vec::new();
    for pattern in &other.required {
        negations.push(NameCondition { required: Vec::new(), excluded: vec![pattern.clone()] });
    }
    for pattern in &other.excluded {
        negations.push(NameCondition::from(pattern.clone()));
    }

    let (overlaps, mut difference): (Vec<_>, Vec<_>) = alternatives
        .into_iter()
        .partition(|alternative| alternative.may_overlap(other));
    for alternative in overlaps {
        difference.extend(
            negations
                .iter()
                .filter_map(|negation| alternative.intersect(negation)),
        );
    }

    if difference.len() <= MAX_ALTERNATIVES {
        Some(difference)
    } else {
        None
    }
}
