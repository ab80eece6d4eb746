//! Derives the names that a rewrite or an aggregate can produce, from its expression and its template.

use regex_syntax::escape;
use regex_syntax::hir::{Class, ClassUnicode, ClassUnicodeRange, Dot, Hir, HirKind, Look, Repetition};
use topology::model::{NamePattern, Rule, RuleAction};

use super::condition::{NameCondition, NameConditionPattern};
use super::expression::TranslatedRegex;

/// A regex, and the name that replaces its match.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct NameTemplate {
    pub(super) expression: TranslatedRegex,
    pub(super) includes_tags: bool,
    /// The text in topology syntax, in which every group reference has braces.
    pub(super) text: String,
    /// Whether the new name keeps the text before and after the match.
    pub(super) keeps_unmatched_text: bool,
}

/// The input names that an analysis considers.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum NameScope {
    All,
    /// Each wildcard matches one segment, and an unescaped dot matches a dot. Most expressions also match contrived
    /// names, such as a name that contains another metric's whole name.
    Typical,
}

enum TemplatePart<'t> {
    Text(&'t str),
    Group { index: usize, modifiers: &'t str },
}

impl NameTemplate {
    /// Returns the template of a rule that replaces one match, or `None` for any other rule.
    pub(super) fn from_rule(rule: &Rule) -> Option<Self> {
        let RuleAction::Rename(template) = &rule.action else {
            return None;
        };
        let source = rule.pattern.as_str().strip_prefix("regex ")?;
        Some(Self {
            expression: TranslatedRegex {
                text: source.to_owned(),
                tree: regex_syntax::parse(source).ok()?,
            },
            includes_tags: false,
            text: template.to_string().replace("\"\"", ""),
            keeps_unmatched_text: true,
        })
    }

    /// Whether the new name can begin with unmatched text.
    pub(super) fn keeps_start(&self) -> bool {
        let tree = &self.expression.tree;
        let covers_start = tree.properties().look_set_prefix().contains(Look::Start)
            || top_level_parts(tree).first().is_some_and(is_greedy_wildcard);
        self.keeps_unmatched_text && !covers_start
    }

    /// Whether the new name can end with unmatched text.
    pub(super) fn keeps_end(&self) -> bool {
        let tree = &self.expression.tree;
        let covers_end = tree.properties().look_set_suffix().contains(Look::End)
            || top_level_parts(tree).last().is_some_and(is_greedy_wildcard);
        self.keeps_unmatched_text && !covers_end
    }

    /// Returns the regex with additional groups for the unmatched text that the new name keeps.
    pub(super) fn whole_name_regex(&self) -> String {
        let start = if self.keeps_start() { "^(?<before>.*?)" } else { "" };
        let end = if self.keeps_end() { "(?<after>.*)" } else { "" };
        let text = &self.expression.text;
        if text.contains('|') && (self.keeps_start() || self.keeps_end()) {
            return format!("{start}(?:{text}){end}");
        }
        format!("{start}{text}{end}")
    }

    /// Returns the template of the whole name, for the groups of [`Self::whole_name_regex`].
    pub(super) fn whole_name_template(&self) -> String {
        if !self.keeps_unmatched_text {
            return self.text.clone();
        }

        let mut template = String::new();
        if self.keeps_start() {
            template += "${before}";
        }
        for part in self.parts() {
            match part {
                TemplatePart::Text(text) => template += &text.replace('$', "$$"),
                TemplatePart::Group { index, modifiers } => {
                    template += &format!("${{{}{modifiers}}}", index + usize::from(self.keeps_start()));
                }
            }
        }
        if self.keeps_end() {
            template += "${after}";
        }
        template
    }

    /// Returns the names that the expression matches.
    pub(super) fn old_names(&self, scope: NameScope) -> NameSet {
        match scope {
            NameScope::All => NameSet::from_regex(&self.expression.text, self.includes_tags),
            NameScope::Typical => {
                NameSet::from_regex(&with_literal_dots(&self.expression.tree).to_string(), self.includes_tags)
            }
        }
    }

    /// Returns a superset of the new names.
    pub(super) fn new_names(&self, scope: NameScope) -> NameSet {
        let mut regex = "^".to_owned();
        if self.keeps_start() && (scope == NameScope::All || self.text.starts_with('.')) {
            regex += ".*";
        }
        for part in self.parts() {
            match part {
                TemplatePart::Text(text) => regex += &escape(text),
                TemplatePart::Group { index, modifiers } => {
                    regex += &self.group_regex(index, modifiers, scope)
                }
            }
        }
        if self.keeps_end() && (scope == NameScope::All || self.text.ends_with('.')) {
            regex += ".*";
        }
        NameSet::from_regex(&format!("{regex}$"), self.includes_tags || self.text.contains(';'))
    }

    /// Whether the template's own text has characters that carbon-c-relay replaces.
    pub(super) fn has_special_chars(&self) -> bool {
        self.parts()
            .iter()
            .any(|part| matches!(part, TemplatePart::Text(text) if text.contains(is_special_char)))
    }

    /// Whether the new name may have an empty segment although the old name has none.
    pub(super) fn may_add_empty_segment(&self) -> bool {
        self.text.split('.').any(str::is_empty)
            || self.parts().iter().any(|part| match *part {
                TemplatePart::Text(_) => false,
                TemplatePart::Group { index, .. } => !self.is_valid_segment_group(index),
            })
    }

    /// Whether the group is proven to be non-empty, and neither to begin nor to end with a dot.
    fn is_valid_segment_group(&self, index: usize) -> bool {
        let parts = top_level_parts(&self.expression.tree);
        let Some(position) = parts.iter().position(|part| is_group(part, index)) else {
            return false;
        };

        let is_wildcard = is_greedy_wildcard(&parts[position]);
        let starts_segment = match parts[..position].last().map(Hir::kind) {
            Some(HirKind::Literal(text)) => text.0.ends_with(b"."),
            Some(kind) => *kind == HirKind::Look(Look::Start),
            None => is_wildcard,
        };
        let ends_segment = match parts.get(position + 1).map(Hir::kind) {
            Some(HirKind::Literal(text)) => text.0.starts_with(b"."),
            Some(kind) => *kind == HirKind::Look(Look::End),
            None => is_wildcard,
        };
        if starts_segment && ends_segment {
            return true;
        }

        let captures =
            NameSet::from_regex(&format!("^{}$", self.group_regex(index, "", NameScope::All)), false);
        !captures.may_overlap(&NameSet::from_regex(r"^$|^\.|\.$", false))
    }

    /// Returns a regex for the text that a group reference expands to.
    fn group_regex(&self, index: usize, modifiers: &str, scope: NameScope) -> String {
        if modifiers.contains(":nodots") {
            return "[^.]*".to_owned();
        }

        let tree = &self.expression.tree;
        let mut group = without_assertions(find_group(tree, index).unwrap_or(tree));
        if scope == NameScope::Typical {
            group = within_one_segment(&with_literal_dots(&group));
        }

        let flags = if modifiers.is_empty() { "" } else { "i" };
        let always_matches = index == 0 || top_level_parts(tree).iter().any(|part| is_group(part, index));
        let quantifier = if always_matches { "" } else { "?" };
        format!("(?{flags}:{group}){quantifier}")
    }

    fn parts(&self) -> Vec<TemplatePart<'_>> {
        let mut parts = Vec::new();
        let mut rest = self.text.as_str();
        while let Some((text, after_dollar)) = rest.split_once('$') {
            parts.push(TemplatePart::Text(text));
            if let Some(after_brace) = after_dollar.strip_prefix('{')
                && let Some((reference, tail)) = after_brace.split_once('}')
            {
                let (name, modifiers) = reference.split_at(reference.find(':').unwrap_or(reference.len()));
                let index = self.expression.group_index(name).unwrap_or_default();
                parts.push(TemplatePart::Group { index, modifiers });
                rest = tail;
            } else {
                parts.push(TemplatePart::Text("$"));
                rest = after_dollar.strip_prefix('$').unwrap_or(after_dollar);
            }
        }
        parts.push(TemplatePart::Text(rest));
        parts
    }
}

/// Whether carbon-c-relay replaces `char` in a name, unless its -c option allows it.
pub(super) fn is_special_char(char: char) -> bool {
    !char.is_ascii_alphanumeric() && !".-_:#".contains(char)
}

fn top_level_parts(tree: &Hir) -> &[Hir] {
    match tree.kind() {
        HirKind::Concat(parts) => parts,
        _ => std::slice::from_ref(tree),
    }
}

fn is_group(tree: &Hir, index: usize) -> bool {
    matches!(tree.kind(), HirKind::Capture(group) if group.index as usize == index)
}

fn find_group(tree: &Hir, index: usize) -> Option<&Hir> {
    if is_group(tree, index) {
        return Some(tree);
    }
    tree.kind().subs().iter().find_map(|child| find_group(child, index))
}

fn is_any_char(tree: &Hir) -> bool {
    *tree == Hir::dot(Dot::AnyCharExceptLF)
}

/// Whether `tree` is `.*` or `.+`, with or without a group.
fn is_greedy_wildcard(tree: &Hir) -> bool {
    match tree.kind() {
        HirKind::Capture(group) => is_greedy_wildcard(&group.sub),
        HirKind::Repetition(Repetition { max: None, greedy: true, sub, .. }) => is_any_char(sub),
        _ => false,
    }
}

fn without_assertions(tree: &Hir) -> Hir {
    match tree.kind() {
        HirKind::Look(_) => Hir::empty(),
        _ => map_children(tree, without_assertions),
    }
}

/// Replaces each `.` that has no quantifier with `\.`.
fn with_literal_dots(tree: &Hir) -> Hir {
    match tree.kind() {
        HirKind::Repetition(repetition) if is_any_char(&repetition.sub) => tree.clone(),
        _ if is_any_char(tree) => Hir::literal(*b"."),
        _ => map_children(tree, with_literal_dots),
    }
}

/// Restricts each character class to printable ASCII other than `.` and `;`.
fn within_one_segment(tree: &Hir) -> Hir {
    let HirKind::Class(Class::Unicode(class)) = tree.kind() else {
        return map_children(tree, within_one_segment);
    };

    let ranges = [('!', '-'), ('/', ':'), ('<', '~')].map(|(start, end)| ClassUnicodeRange::new(start, end));
    let mut segment_chars = ClassUnicode::new(ranges);
    segment_chars.intersect(class);
    Hir::class(Class::Unicode(segment_chars))
}

/// Applies `edit` to the children of `tree`. A capture group is replaced by its child.
fn map_children(tree: &Hir, edit: fn(&Hir) -> Hir) -> Hir {
    match tree.kind() {
        HirKind::Capture(group) => edit(&group.sub),
        HirKind::Repetition(repetition) => Hir::repetition(repetition.with(edit(&repetition.sub))),
        HirKind::Concat(parts) => Hir::concat(parts.iter().map(edit).collect()),
        HirKind::Alternation(parts) => Hir::alternation(parts.iter().map(edit).collect()),
        _ => tree.clone(),
    }
}

/// The names that match a pattern.
#[derive(Debug, Clone)]
pub(super) struct NameSet(NameConditionPattern);

impl NameSet {
    pub(super) fn all() -> Self {
        Self(NameConditionPattern::from_prefix(""))
    }

    /// Returns the names that match `regex`, or all names if it is nested too deeply to parse.
    fn from_regex(regex: &str, includes_tags: bool) -> Self {
        match regex_syntax::parse(regex) {
            Ok(tree) => Self(NameConditionPattern::from_regex(regex, &tree, includes_tags, false)),
            Err(_) => Self::all(),
        }
    }

    /// Whether the sets may share a name.
    pub(super) fn may_overlap(&self, other: &Self) -> bool {
        self.may_match(&other.0)
    }

    /// Whether some name may match `pattern`.
    pub(super) fn may_match(&self, pattern: &NameConditionPattern) -> bool {
        // A proof is slow, so the cheap tests come first.
        if self.0.can_concatenate(pattern) {
            return true;
        }
        self.0.may_overlap(pattern)
            && !self.0.has_conflicting_segment(pattern)
            && !self.prove(NamePattern::is_proven_disjoint_from, pattern)
    }

    /// Whether every name is proven to match `pattern`.
    pub(super) fn must_match(&self, pattern: &NameConditionPattern) -> bool {
        self.0 == *pattern
            || (self.0.may_overlap(pattern) && self.prove(NamePattern::is_proven_subset_of, pattern))
    }

    /// Whether some name may satisfy `condition`.
    pub(super) fn may_satisfy(&self, condition: &NameCondition) -> bool {
        condition.required.iter().all(|pattern| self.may_match(pattern))
            && !condition.excluded.iter().any(|pattern| self.must_match(pattern))
    }

    /// Whether every name is proven to satisfy `condition`.
    pub(super) fn must_satisfy(&self, condition: &NameCondition) -> bool {
        condition.required.iter().all(|pattern| self.must_match(pattern))
            && !condition.excluded.iter().any(|pattern| self.may_match(pattern))
    }

    /// Whether `other` is proven to contain every name.
    pub(super) fn is_within(&self, other: &Self) -> bool {
        self.must_match(&other.0)
    }

    fn prove(&self, relation: fn(&NamePattern, &NamePattern) -> bool, other: &NameConditionPattern) -> bool {
        match (NamePattern::parse(self.0.as_ref()), NamePattern::parse(other.as_ref())) {
            (Ok(ours), Ok(theirs)) => relation(&ours, &theirs),
            _ => false,
        }
    }
}
