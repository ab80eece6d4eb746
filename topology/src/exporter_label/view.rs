//! Hides the label encoding from patterns and rules.

use std::borrow::Cow;
use std::collections::HashMap;

use super::sample::{VERBATIM_TAG, decode_verbatim_path, percent_encode_name, split_non_finite_tag};
use super::{
    TagWithOriginalLabel, add_exported_prefix, is_verbatim_marker_tag, percent_decode, sanitize_tag_value,
    write_tag,
};

/// A `;` inside a name or value is shown as this, so that `[^;]*` always matches a whole value.
const ESCAPED_SEMICOLON: &str = "%3B";

/// A spelling of a series name that has no internal tags.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SeriesNameSpelling {
    /// The name and labels as they were sent: `a/b;name=my disk`.
    Original,
    /// The name in Graphite: `a%2Fb;exported_name=my_disk`.
    Graphite,
}

impl SeriesNameSpelling {
    /// In the order in which patterns try them.
    pub(crate) const ALL: [Self; 2] = [Self::Original, Self::Graphite];
}

/// A stored name that has internal tags.
pub(crate) struct NameWithInternalTags<'a> {
    path: &'a str,
    is_verbatim: bool,
    tags: Vec<TagWithOriginalLabel<'a>>,
    value_tag: &'a str,
}

impl<'a> NameWithInternalTags<'a> {
    /// Returns `None` if `name` has no internal tags, and is therefore the same in every view.
    pub(crate) fn parse(name: &'a [u8]) -> Option<Self> {
        // Every internal tag contains this byte.
        memchr::memchr(b'|', name)?;

        let (series, value_tag) = split_non_finite_tag(str::from_utf8(name).ok()?);
        let mut parts = series.split(';');
        let path = parts.next()?;
        let tags: Vec<_> =
            TagWithOriginalLabel::parse_all(parts.clone().filter(|tag| !is_verbatim_marker_tag(tag)))
                .collect();
        let is_verbatim = parts.any(is_verbatim_marker_tag);

        let has_internal_tags =
            is_verbatim || !value_tag.is_empty() || tags.iter().any(|tag| tag.original.is_some());
        if !has_internal_tags {
            return None;
        }
        Some(Self { path, is_verbatim, tags, value_tag })
    }

    /// The name as it appears in `view`.
    pub(crate) fn render(&self, view: SeriesNameSpelling) -> String {
        let mut name = if view == SeriesNameSpelling::Original && self.is_verbatim {
            decode_verbatim_path(self.path).replace(';', ESCAPED_SEMICOLON)
        } else {
            self.path.to_owned()
        };

        for &tag in &self.tags {
            name.extend([";", &self.render_tag(tag, view)]);
        }
        name
    }

    fn render_tag(&self, tag: TagWithOriginalLabel<'a>, view: SeriesNameSpelling) -> Cow<'a, str> {
        if view == SeriesNameSpelling::Graphite {
            return tag.text.into();
        }
        let Some((label, value)) = tag.original_label() else {
            return tag.text.into();
        };

        let label = if self.is_verbatim {
            percent_decode(label)
        } else {
            label.into()
        };
        format!("{label}={value}").replace(';', ESCAPED_SEMICOLON).into()
    }

    /// Applies `edit` to the name in `view`, and encodes the result. Tags that it does not change keep their encoding.
    pub(crate) fn apply_edit(
        &self,
        view: SeriesNameSpelling,
        edit: impl FnOnce(&[u8]) -> Vec<u8>,
    ) -> Vec<u8> {
        let edited_bytes = edit(self.render(view).as_bytes());
        let edited_name = String::from_utf8_lossy(&edited_bytes);
        let old_tags: HashMap<_, _> = self
            .tags
            .iter()
            .map(|&tag| (self.render_tag(tag, view), tag))
            .collect();

        let mut parts = edited_name.split(';');
        let mut name = self.encode_metric_or_label_name(parts.next().unwrap_or_default(), view);
        if self.is_verbatim {
            name.extend([";", VERBATIM_TAG]);
        }

        for part in parts {
            if let Some(unchanged_tag) = old_tags.get(part) {
                unchanged_tag.append_to(&mut name);
            } else if view == SeriesNameSpelling::Original
                && let Some((label, value)) = part.split_once('=')
            {
                let label = self.encode_metric_or_label_name(label, view);
                // Graphite reserves the tag `name`.
                let is_taken = |tag: &str| edited_name.contains(&format!(";{tag}="));
                let tag = if label == "name" {
                    add_exported_prefix(&label, is_taken)
                } else {
                    label.clone()
                };
                write_tag(&tag, (&label, &self.unescape_semicolons(value)), true, &mut name);
            } else {
                name.extend([";", &sanitize_tag_value(part)]);
            }
        }

        name.push_str(self.value_tag);
        name.into_bytes()
    }

    /// Encodes a metric or label name. It may contain text that a rule has copied from a label value.
    fn encode_metric_or_label_name(&self, name: &str, view: SeriesNameSpelling) -> String {
        match view {
            SeriesNameSpelling::Original if self.is_verbatim => {
                percent_encode_name(&self.unescape_semicolons(name)).into()
            }
            SeriesNameSpelling::Original => sanitize_tag_value(name).into(),
            SeriesNameSpelling::Graphite => name.into(),
        }
    }

    /// Reverses [`ESCAPED_SEMICOLON`], unless the sender wrote that text itself.
    fn unescape_semicolons(&self, text: &str) -> String {
        let is_original_value = self
            .tags
            .iter()
            .filter_map(|tag| tag.original_label())
            .any(|(_, value)| value == text);
        if !is_original_value && self.has_escaped_semicolon() {
            text.replace(ESCAPED_SEMICOLON, ";")
        } else {
            text.into()
        }
    }

    fn has_escaped_semicolon(&self) -> bool {
        if self.is_verbatim && self.path.contains(ESCAPED_SEMICOLON) {
            return true;
        }
        self.tags
            .iter()
            .filter_map(|tag| tag.original)
            .any(|original| original.contains(ESCAPED_SEMICOLON))
    }
}
