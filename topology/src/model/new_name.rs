//! The `to` template of a rename rule: literal text and capture groups from the old name.

use std::fmt;

use super::Pattern;
use crate::names::plain;

/// Replacement stops once a name exceeds this size, so that rules cannot grow it exponentially. No node accepts a name
/// this long.
const NAME_BYTES_MAX: usize = 64 * 1024;

/// The capture group modifiers, as in `${1:lower}`, and their per-byte transformations.
const CHANGES: [(&str, Change); 3] = [
    ("lower", u8::make_ascii_lowercase),
    ("upper", u8::make_ascii_uppercase),
    ("nodots", |byte| *byte = if *byte == b'.' { b'_' } else { *byte }),
];
type Change = fn(&mut u8);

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
        let (mut parts, mut rest) = (Vec::new(), text);
        while let Some((before, after)) = rest.split_once('$') {
            let in_braces = after.strip_prefix('{').and_then(|inner| inner.split_once('}'));
            let single = after.split_at_checked(1).filter(|(sign, _)| "0123456789$".contains(sign));
            let group;
            (group, rest) =
                in_braces.or(single).ok_or(("has a `$` without a number".to_owned(), "use $1 to $9"))?;
            parts.push(Part::Text(before.to_owned()));
            parts.push(if group == "$" {
                Part::Text(group.to_owned())
            } else {
                Part::group(group, pattern)?
            });
        }
        parts.push(Part::Text(rest.to_owned()));
        Ok(Self { text: text.to_owned(), parts, times })
    }

    /// Replaces the matches of `pattern` in `old`. Preserves the surrounding text, and the tags if the pattern ignores
    /// them.
    pub(super) fn of(&self, old: &[u8], pattern: &Pattern) -> Vec<u8> {
        let (mut name, mut copied) = (Vec::with_capacity(old.len() + self.text.len()), 0);
        for groups in pattern.groups_in(old, self.times) {
            if name.len() + old.len() - copied > NAME_BYTES_MAX {
                break;
            }
            name.extend_from_slice(&old[copied..groups[0].start]);
            copied = groups[0].end;
            for part in &self.parts {
                match part {
                    Part::Text(text) => name.extend_from_slice(text.as_bytes()),
                    Part::Group(number, changes) => {
                        let start = name.len();
                        name.extend_from_slice(&old[groups[*number].clone()]);
                        changes
                            .iter()
                            .for_each(|&change| name[start..].iter_mut().for_each(CHANGES[change].1));
                    }
                }
            }
        }
        name.extend_from_slice(&old[copied..]);
        name
    }
}

impl Part {
    /// Reads `1`, `host` or `1:lower:nodots`.
    fn group(text: &str, pattern: &Pattern) -> Result<Self, Flaw> {
        let mut words = text.split(':');
        let name = words.next().unwrap_or_default();
        let Some(number) = pattern.group(name) else {
            let flaw = format!(
                "refers to ${}, but `{}` captures only {}",
                plain(name),
                plain(pattern.as_str()),
                pattern.groups()
            );
            return Err(match pattern.is_expression() {
                true => (flaw, "each `(…)` is one capture group, and `(?<host>…)` is a named group"),
                false => (flaw, "each `*` and each `**` is one capture group"),
            });
        };
        let change = |word| {
            let unknown =
                || (format!("uses the unknown modifier `{}`", plain(word)), "use lower, upper or nodots");
            CHANGES.iter().position(|(known, _)| *known == word).ok_or_else(unknown)
        };
        Ok(Self::Group(number, words.map(change).collect::<Result<_, _>>()?))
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
