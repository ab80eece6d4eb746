//! Hides the label encoding from patterns and rules.

use std::borrow::Cow;
use std::collections::HashMap;

use super::sample::{VERBATIM, decoded_path, encoded, split_value_tag};
use super::{Tag, decoded, exported, is_verbatim, tag_value, write_tag};

/// A `;` inside a name or value is shown as this, so that `[^;]*` always matches a whole value.
const SEMICOLON: &str = "%3B";

/// A spelling of a series name that has no internal tags.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum View {
    /// The name and labels as they were sent: `a/b;name=my disk`.
    Sent,
    /// The name in Graphite: `a%2Fb;exported_name=my_disk`.
    Graphite,
}

impl View {
    /// In the order in which patterns try them.
    pub(crate) const ALL: [Self; 2] = [Self::Sent, Self::Graphite];
}

/// A stored name that has internal tags.
pub(crate) struct EncodedName<'a> {
    path: &'a str,
    is_verbatim: bool,
    tags: Vec<Tag<'a>>,
    value_tag: &'a str,
}

impl<'a> EncodedName<'a> {
    /// Returns `None` if `name` has no internal tags, and is therefore the same in every view.
    pub(crate) fn parse(name: &'a [u8]) -> Option<Self> {
        // Every internal tag contains this byte.
        memchr::memchr(b'|', name)?;

        let (series, value_tag) = split_value_tag(str::from_utf8(name).ok()?);
        let mut parts = series.split(';');
        let path = parts.next()?;
        let tags: Vec<_> = Tag::all(parts.clone().filter(|tag| !is_verbatim(tag))).collect();
        let is_verbatim = parts.any(is_verbatim);

        let has_internal_tags =
            is_verbatim || !value_tag.is_empty() || tags.iter().any(|tag| tag.original.is_some());
        if !has_internal_tags {
            return None;
        }
        Some(Self { path, is_verbatim, tags, value_tag })
    }

    /// The name as it appears in `view`.
    pub(crate) fn shown(&self, view: View) -> String {
        let mut name = if view == View::Sent && self.is_verbatim {
            decoded_path(self.path).replace(';', SEMICOLON)
        } else {
            self.path.to_owned()
        };

        for &tag in &self.tags {
            name.extend([";", &self.shown_tag(tag, view)]);
        }
        name
    }

    fn shown_tag(&self, tag: Tag<'a>, view: View) -> Cow<'a, str> {
        if view == View::Graphite {
            return tag.text.into();
        }
        let Some((label, value)) = tag.label() else { return tag.text.into() };

        let label = if self.is_verbatim { decoded(label) } else { label.into() };
        format!("{label}={value}").replace(';', SEMICOLON).into()
    }

    /// Applies `edit` to the name in `view`, and encodes the result. Tags that it does not change keep their encoding.
    pub(crate) fn edited(&self, view: View, edit: impl FnOnce(&[u8]) -> Vec<u8>) -> Vec<u8> {
        let edited_bytes = edit(self.shown(view).as_bytes());
        let edited_name = String::from_utf8_lossy(&edited_bytes);
        let old_tags: HashMap<_, _> = self.tags.iter().map(|&tag| (self.shown_tag(tag, view), tag)).collect();

        let mut parts = edited_name.split(';');
        let mut name = self.encode(parts.next().unwrap_or_default(), view);
        if self.is_verbatim {
            name.extend([";", VERBATIM]);
        }

        for part in parts {
            if let Some(unchanged_tag) = old_tags.get(part) {
                unchanged_tag.write(&mut name);
            } else if view == View::Sent
                && let Some((label, value)) = part.split_once('=')
            {
                let label = self.encode(label, view);
                // Graphite reserves the tag `name`.
                let is_taken = |tag: &str| edited_name.contains(&format!(";{tag}="));
                let tag = if label == "name" { exported(&label, is_taken) } else { label.clone() };
                write_tag(&tag, (&label, &self.with_semicolons(value)), true, &mut name);
            } else {
                name.extend([";", &tag_value(part)]);
            }
        }

        name.push_str(self.value_tag);
        name.into_bytes()
    }

    /// Encodes a metric or label name. It may contain text that a rule has copied from a label value.
    fn encode(&self, name: &str, view: View) -> String {
        match view {
            View::Sent if self.is_verbatim => encoded(&self.with_semicolons(name)).into(),
            View::Sent => tag_value(name).into(),
            View::Graphite => name.into(),
        }
    }

    /// Reverses [`SEMICOLON`], unless the sender wrote that text itself.
    fn with_semicolons(&self, text: &str) -> String {
        let is_original_value =
            self.tags.iter().filter_map(|tag| tag.label()).any(|(_, value)| value == text);
        if !is_original_value && self.has_escaped_semicolon() {
            text.replace(SEMICOLON, ";")
        } else {
            text.into()
        }
    }

    fn has_escaped_semicolon(&self) -> bool {
        if self.is_verbatim && self.path.contains(SEMICOLON) {
            return true;
        }
        self.tags.iter().filter_map(|tag| tag.original).any(|original| original.contains(SEMICOLON))
    }
}
