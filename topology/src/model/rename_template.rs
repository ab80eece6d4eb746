//! The `to` template of a rename rule, or the output name of an aggregate: literal text and capture groups from the old name.

use std::fmt;
use std::ops::Range;

use super::NamePattern;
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
    text: String,
    parts: Vec<RenameTemplatePart>,
    /// The maximum number of matches to replace.
    times: usize,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum RenameTemplatePart {
    Text(String),
    /// A capture group index, and its modifiers as indices into [`GROUP_MODIFIERS`].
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
                parts.push(RenameTemplatePart::parse_group(reference, pattern)?);
            }
            rest = after_reference;
        }

        parts.push(RenameTemplatePart::Text(rest.to_owned()));
        Ok(Self { text: text.to_owned(), parts, times })
    }

    /// Replaces the matches of `pattern` in `old_name`. Preserves the surrounding text, and the tags if the pattern
    /// ignores them.
    pub(super) fn replace_matches(&self, old_name: &[u8], pattern: &NamePattern) -> Vec<u8> {
        let mut name = Vec::with_capacity(old_name.len() + self.text.len());
        let mut consumed_len = 0;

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
        if let Some(groups) = pattern.find_captures(old_name, 1).first() {
            self.append_expansion(old_name, groups, &mut name);
        }
        name
    }

    /// Appends the template to `name`. `groups` are the captures in `old_name`.
    fn append_expansion(&self, old_name: &[u8], groups: &[Range<usize>], name: &mut Vec<u8>) {
        for part in &self.parts {
            match part {
                RenameTemplatePart::Text(text) => name.extend_from_slice(text.as_bytes()),
                RenameTemplatePart::Group(index, modifiers) => {
                    let start = name.len();
                    name.extend_from_slice(&old_name[groups[*index].clone()]);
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

impl RenameTemplatePart {
    /// Reads `1`, `host` or `1:lower:nodots`.
    fn parse_group(text: &str, pattern: &NamePattern) -> Result<Self, RenameTemplateError> {
        let mut words = text.split(':');
        let name = words.next().unwrap_or_default();
        let Some(group_index) = pattern.group_index(name) else {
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
            return Err(RenameTemplateError { problem, fix });
        };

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
        Ok(Self::Group(group_index, modifiers))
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
