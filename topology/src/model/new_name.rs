//! The `to` template of a rename rule: literal text and capture groups from the old name.

use std::fmt;

use super::Pattern;
use crate::names::plain;

/// Replacement stops once a name exceeds this size, so that rules cannot grow it exponentially. No node accepts a name
/// this long.
const NAME_BYTES_MAX: usize = 64 * 1024;

/// The capture group modifiers, as in `${1:lower}`, and their per-byte transformations.
const CHANGES: [(&str, Change); 3] =
    [("lower", u8::make_ascii_lowercase), ("upper", u8::make_ascii_uppercase), ("nodots", replace_dot)];

type Change = fn(&mut u8);

fn replace_dot(byte: &mut u8) {
    if *byte == b'.' {
        *byte = b'_';
    }
}

/// The replacement for the matches of one pattern.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewName {
    text: String,
    parts: Vec<Part>,
    /// The maximum number of matches to replace.
    times: usize,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Part {
    Text(String),
    /// A capture group index, and its modifiers as indices into [`CHANGES`].
    Group(usize, Vec<usize>),
}

/// An error message and its remedy.
type Flaw = (String, &'static str);

impl NewName {
    /// Parses a replacement for up to `times` matches of `pattern`.
    pub(crate) fn parse(text: &str, pattern: &Pattern, times: usize) -> Result<Self, Flaw> {
        let mut parts = Vec::new();
        let mut rest = text;
        while let Some((literal, after_dollar)) = rest.split_once('$') {
            let Some((reference, after_reference)) = split_group_reference(after_dollar) else {
                return Err(("has a `$` without a number".to_owned(), "use $1 to $9"));
            };

            parts.push(Part::Text(literal.to_owned()));
            if reference == "$" {
                parts.push(Part::Text(reference.to_owned()));
            } else {
                parts.push(Part::group(reference, pattern)?);
            }
            rest = after_reference;
        }

        parts.push(Part::Text(rest.to_owned()));
        Ok(Self { text: text.to_owned(), parts, times })
    }

    /// Replaces the matches of `pattern` in `old_name`. Preserves the surrounding text, and the tags if the pattern
    /// ignores them.
    pub(super) fn of(&self, old_name: &[u8], pattern: &Pattern) -> Vec<u8> {
        let mut name = Vec::with_capacity(old_name.len() + self.text.len());
        let mut consumed_len = 0;

        for groups in pattern.groups_in(old_name, self.times) {
            let current_len = name.len() + old_name.len() - consumed_len;
            if current_len > NAME_BYTES_MAX {
                break;
            }

            let whole_match = &groups[0];
            name.extend_from_slice(&old_name[consumed_len..whole_match.start]);
            consumed_len = whole_match.end;

            for part in &self.parts {
                match part {
                    Part::Text(text) => name.extend_from_slice(text.as_bytes()),
                    Part::Group(index, modifiers) => {
                        let start = name.len();
                        name.extend_from_slice(&old_name[groups[*index].clone()]);
                        apply_modifiers(modifiers, &mut name[start..]);
                    }
                }
            }
        }

        name.extend_from_slice(&old_name[consumed_len..]);
        name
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

fn apply_modifiers(modifiers: &[usize], bytes: &mut [u8]) {
    for &index in modifiers {
        let (_, modify) = CHANGES[index];
        for byte in &mut *bytes {
            modify(byte);
        }
    }
}

impl Part {
    /// Reads `1`, `host` or `1:lower:nodots`.
    fn group(text: &str, pattern: &Pattern) -> Result<Self, Flaw> {
        let mut words = text.split(':');
        let name = words.next().unwrap_or_default();
        let Some(group_index) = pattern.group(name) else {
            let message = format!(
                "refers to ${}, but `{}` captures only {}",
                plain(name),
                plain(pattern.as_str()),
                pattern.groups()
            );
            let fix = if pattern.is_expression() {
                "each `(…)` is one capture group, and `(?<host>…)` is a named group"
            } else {
                "each `*` and each `**` is one capture group"
            };
            return Err((message, fix));
        };

        let mut modifiers = Vec::new();
        for word in words {
            let Some(index) = CHANGES.iter().position(|(keyword, _)| *keyword == word) else {
                let message = format!("uses the unknown modifier `{}`", plain(word));
                return Err((message, "use lower, upper or nodots"));
            };
            modifiers.push(index);
        }
        Ok(Self::Group(group_index, modifiers))
    }
}

impl fmt::Display for NewName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.text.is_empty() { "\"\"" } else { &self.text })?;
        match self.times {
            1 => Ok(()),
            usize::MAX => f.write_str(" everywhere"),
            times => write!(f, " up to {times} times"),
        }
    }
}
