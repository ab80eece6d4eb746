//! The `to` template of a rename rule, or the output name of an aggregate: literal text and capture groups from the old name.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use super::NamePattern;
use super::name_regex::MAX_CAPTURED_GROUPS;
use crate::names::escape_for_message;

/// Replacement stops once a name exceeds this size, so that rules cannot grow it exponentially. No node accepts a name
/// this long.
const MAX_NAME_BYTES: usize = 64 * 1024;

/// The capture group modifiers, as in `${1:lower}`, and their per-byte transformations.
const GROUP_MODIFIERS: [(&str, CaptureByteTransform); 3] = [
    ("lower", u8::make_ascii_lowercase),
    ("upper", u8::make_ascii_uppercase),
    ("nodots", replace_dot_with_underscore),
];

type CaptureByteTransform = fn(&mut u8);

fn replace_dot_with_underscore(byte: &mut u8) {
    if *byte == b'.' {
        *byte = b'_';
    }
}

/// The replacement for the matches of one pattern.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RenameTemplate {
    text: Arc<str>,
    parts: Arc<[RenameTemplatePart]>,
    /// The distinct group numbers and group names in the text.
    references: Arc<[String]>,
    /// The capture group index of each reference.
    group_indices: Vec<usize>,
    /// Stands in for a pattern that has too many groups to capture them all.
    reduced_pattern: Option<NamePattern>,
    /// The maximum number of matches to replace.
    times: usize,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum RenameTemplatePart {
    Text(String),
    /// An index into the references, and its modifiers as indices into [`GROUP_MODIFIERS`].
    Group(usize, Vec<usize>),
}

/// An error in the `to` of a `rename` rule.
#[derive(Debug)]
pub(crate) struct RenameTemplateError {
    pub(crate) problem: String,
    pub(crate) fix: &'static str,
}

impl RenameTemplate {
    /// Parses a replacement for up to `times` matches of `pattern`.
    pub(crate) fn parse(
        text: &str,
        pattern: &NamePattern,
        times: usize,
    ) -> Result<Self, RenameTemplateError> {
        let mut parts = Vec::new();
        let mut references = Vec::new();
        let mut rest = text;
        while let Some((literal, after_dollar)) = rest.split_once('$') {
            let Some((reference, after_reference)) = split_group_reference(after_dollar) else {
                return Err(RenameTemplateError {
                    problem: "has a `$` without a number".to_owned(),
                    fix: "use $1 to $9",
                });
            };

            parts.push(RenameTemplatePart::Text(literal.to_owned()));
            if reference == "$" {
                parts.push(RenameTemplatePart::Text(reference.to_owned()));
            } else {
                parts.push(RenameTemplatePart::parse_group(reference, &mut references)?);
            }
            rest = after_reference;
        }

        parts.push(RenameTemplatePart::Text(rest.to_owned()));

        let mut template = Self {
            text: text.into(),
            parts: parts.into(),
            references: references.into(),
            group_indices: Vec::new(),
            reduced_pattern: None,
            times,
        };
        template.bind_to_pattern(pattern)?;
        Ok(template)
    }

    /// Resolves the references to the groups of `pattern`.
    pub(crate) fn bind_to_pattern(&mut self, pattern: &NamePattern) -> Result<(), RenameTemplateError> {
        self.group_indices.clear();
        for reference in self.references.iter() {
            self.group_indices.push(resolve_group_reference(reference, pattern)?);
        }

        self.reduced_pattern = None;
        if pattern.is_regex() && pattern.group_count() > MAX_CAPTURED_GROUPS {
            // Group 0 is the whole match, and keeps its number.
            let mut used_groups = self.group_indices.clone();
            used_groups.retain(|&index| index != 0);
            used_groups.sort_unstable();
            used_groups.dedup();

            for index in &mut self.group_indices {
                *index = used_groups.partition_point(|group| *group <= *index);
            }
            self.reduced_pattern = Some(pattern.with_only_groups(used_groups));
        }
        Ok(())
    }

    /// Fails if a search for its groups would need an unreasonable amount of memory.
    pub(crate) fn check_group_count(&self) -> Result<(), RenameTemplateError> {
        if self.references.len() <= MAX_CAPTURED_GROUPS {
            return Ok(());
        }
        Err(RenameTemplateError {
            problem: format!("refers to more than {MAX_CAPTURED_GROUPS} different groups"),
            fix: "combine adjacent groups, or split the rule",
        })
    }

    /// The template as it was written.
    pub(crate) fn as_str(&self) -> &str {
        &self.text
    }

    /// Replaces the matches of `pattern` in `old_name`. Preserves the surrounding text, and the tags if the pattern
    /// ignores them.
    pub(super) fn replace_matches(&self, old_name: &[u8], pattern: &NamePattern) -> Vec<u8> {
        let mut name = Vec::with_capacity(old_name.len() + self.text.len());
        let mut consumed_len = 0;

        let pattern = self.reduced_pattern.as_ref().unwrap_or(pattern);
        for groups in pattern.find_captures(old_name, self.times) {
            let current_len = name.len() + old_name.len() - consumed_len;
            if current_len > MAX_NAME_BYTES {
                break;
            }

            let whole_match = &groups[0];
            name.extend_from_slice(&old_name[consumed_len..whole_match.start]);
            consumed_len = whole_match.end;

            self.append_expansion(old_name, &groups, &mut name);
        }

        name.extend_from_slice(&old_name[consumed_len..]);
        name
    }

    /// Expands the template for the first match of `pattern` in `old_name`, without the surrounding text and the tags.
    pub(super) fn expand_first_match(&self, old_name: &[u8], pattern: &NamePattern) -> Vec<u8> {
        let mut name = Vec::with_capacity(old_name.len() + self.text.len());
        let pattern = self.reduced_pattern.as_ref().unwrap_or(pattern);
        if let Some(groups) = pattern.find_captures(old_name, 1).first() {
            self.append_expansion(old_name, groups, &mut name);
        }
        name
    }

    /// Appends the template to `name`. `groups` are the captures in `old_name`.
    fn append_expansion(&self, old_name: &[u8], groups: &[Range<usize>], name: &mut Vec<u8>) {
        for part in self.parts.iter() {
            if name.len() > MAX_NAME_BYTES {
                break;
            }

            match part {
                RenameTemplatePart::Text(text) => name.extend_from_slice(text.as_bytes()),
                RenameTemplatePart::Group(index, modifiers) => {
                    let start = name.len();
                    // A group that is repeated zero times may be missing.
                    let range = groups.get(self.group_indices[*index]).cloned().unwrap_or_default();
                    name.extend_from_slice(&old_name[range]);
                    apply_capture_modifiers(modifiers, &mut name[start..]);
                }
            }
        }
    }
}

/// Splits the text after a `$` into a reference (the content of `{…}`, one digit or another `$`) and the remainder.
fn split_group_reference(text: &str) -> Option<(&str, &str)> {
    if let Some(after_brace) = text.strip_prefix('{') {
        after_brace.split_once('}')
    } else if text.starts_with(|char: char| char.is_ascii_digit() || char == '$') {
        Some(text.split_at(1))
    } else {
        None
    }
}

fn apply_capture_modifiers(modifiers: &[usize], bytes: &mut [u8]) {
    for &index in modifiers {
        let (_, modify) = GROUP_MODIFIERS[index];
        for byte in &mut *bytes {
            modify(byte);
        }
    }
}

fn resolve_group_reference(name: &str, pattern: &NamePattern) -> Result<usize, RenameTemplateError> {
    if let Some(index) = pattern.group_index(name) {
        return Ok(index);
    }

    let problem = format!(
        "refers to ${}, but `{}` captures only {}",
        escape_for_message(name),
        escape_for_message(pattern.as_str()),
        pattern.group_count()
    );
    let fix = if pattern.is_regex() {
        "each `(…)` is one capture group, and `(?<host>…)` is a named group"
    } else {
        "each `*` and each `**` is one capture group"
    };
    Err(RenameTemplateError { problem, fix })
}

impl RenameTemplatePart {
    /// Reads `1`, `host` or `1:lower:nodots`, and adds the group to `references` if it is new.
    fn parse_group(text: &str, references: &mut Vec<String>) -> Result<Self, RenameTemplateError> {
        let mut words = text.split(':');
        let name = words.next().unwrap_or_default();

        let reference_index = references.iter().take_while(|reference| *reference != name).count();
        if reference_index == references.len() {
            references.push(name.to_owned());
        }

        let mut modifiers = Vec::new();
        for word in words {
            let Some(index) = GROUP_MODIFIERS.iter().position(|(keyword, _)| *keyword == word) else {
                return Err(RenameTemplateError {
                    problem: format!("uses the unknown modifier `{}`", escape_for_message(word)),
                    fix: "use lower, upper or nodots",
                });
            };
            modifiers.push(index);
        }
        Ok(Self::Group(reference_index, modifiers))
    }
}

impl fmt::Display for RenameTemplate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.text.is_empty() { "\"\"" } else { &self.text })?;
        match self.times {
            1 => Ok(()),
            usize::MAX => f.write_str(" everywhere"),
            times => write!(f, " up to {times} times"),
        }
    }
}
