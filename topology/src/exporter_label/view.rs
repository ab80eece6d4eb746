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
        memchr::memchr(b'|', name)?;
        let (series, value_tag) = split_value_tag(str::from_utf8(name).ok()?);
        let mut parts = series.split(';');
        let path = parts.next()?;
        let tags = Vec::from_iter(Tag::all(parts.clone().filter(|tag| !is_verbatim(tag))));
        let is_verbatim = parts.any(is_verbatim);
        let is_encoded = is_verbatim || !value_tag.is_empty() || tags.iter().any(|it| it.original.is_some());
        is_encoded.then_some(Self { path, is_verbatim, tags, value_tag })
    }

    /// The name as it appears in `view`.
    pub(crate) fn shown(&self, view: View) -> String {
        let mut name = match view == View::Sent && self.is_verbatim {
            true => decoded_path(self.path).replace(';', SEMICOLON),
            false => self.path.to_owned(),
        };
        self.tags.iter().for_each(|&tag| name.extend([";", &self.shown_tag(tag, view)]));
        name
    }

    fn shown_tag(&self, tag: Tag<'a>, view: View) -> Cow<'a, str> {
        let Some((label, value)) = tag.label().filter(|_| view == View::Sent) else { return tag.text.into() };
        let label = if self.is_verbatim { decoded(label) } else { label.into() };
        format!("{label}={value}").replace(';', SEMICOLON).into()
    }

    /// Applies `edit` to the name in `view`, and encodes the result. Tags that it does not change keep their encoding.
    pub(crate) fn edited(&self, view: View, edit: impl FnOnce(&[u8]) -> Vec<u8>) -> Vec<u8> {
        let new = edit(self.shown(view).as_bytes());
        let new = String::from_utf8_lossy(&new);
        let unchanged =
            HashMap::<_, _>::from_iter(self.tags.iter().map(|&it| (self.shown_tag(it, view), it)));
        let mut parts = new.split(';');
        let mut name = self.encode(parts.next().unwrap_or_default(), view);
        if self.is_verbatim {
            name.extend([";", VERBATIM]);
        }
        for part in parts {
            match (unchanged.get(part), part.split_once('=')) {
                (Some(tag), _) => tag.write(&mut name),
                (None, Some((label, value))) if view == View::Sent => {
                    let label = self.encode(label, view);
                    let is_taken = |tag: &str| new.contains(&format!(";{tag}="));
                    let tag = if label == "name" { exported(&label, is_taken) } else { label.clone() };
                    write_tag(&tag, (&label, &self.with_semicolons(value)), true, &mut name);
                }
                (None, _) => name.extend([";", &tag_value(part)]),
            }
        }
        (name + self.value_tag).into_bytes()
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
        let path = self.is_verbatim.then_some(self.path);
        let mut escaped = path.into_iter().chain(self.tags.iter().filter_map(|it| it.original));
        let is_as_sent = self.tags.iter().filter_map(|it| it.label()).any(|(_, value)| value == text);
        if !is_as_sent && escaped.any(|it| it.contains(SEMICOLON)) {
            text.replace(SEMICOLON, ";")
        } else {
            text.into()
        }
    }
}
