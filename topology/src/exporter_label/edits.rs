//! Sets and removes labels, for the `tag` and `untag` rules.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::sample::split_non_finite_tag;
use super::{TagWithOriginalLabel, is_verbatim_marker_tag, percent_decode};
use crate::label_name::prometheus_label_name;

/// The bytes that are reserved for new tags in an edited name.
const NEW_TAGS_CAPACITY: usize = 32;

/// Changes to the labels of a series. Applying them twice has the same result as applying them once. Cheap to clone.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TagEdits {
    /// The labels and their new values, sorted by name. An empty value removes the label.
    labels: Arc<[(String, String)]>,
    /// The new tags as `name=value`, in carbon's order.
    tags: Arc<[String]>,
    /// The sorted `names` of an `untag` rule, as they were written.
    removed_names: Arc<[String]>,
}

impl TagEdits {
    /// The last value of a label wins. Labels that are set must be valid Graphite tags.
    pub fn new(labels: impl IntoIterator<Item = (String, String)>) -> Self {
        let labels: BTreeMap<_, _> = labels.into_iter().collect();

        let mut tags: Vec<_> = labels
            .iter()
            .filter(|(_, value)| !value.is_empty())
            .map(|(label, value)| format!("{label}={value}"))
            .collect();
        tags.sort_unstable();

        Self {
            labels: labels.into_iter().collect(),
            tags: tags.into(),
            removed_names: Arc::default(),
        }
    }

    /// Removes the labels with these `names`, and the labels that the OTLP input translates them to.
    pub(crate) fn from_removed_names(mut names: Vec<String>) -> Self {
        names.sort_unstable();
        names.dedup();

        let translations = names.iter().map(|name| prometheus_label_name(name));
        let spellings = names.iter().cloned().chain(translations);
        let edits = Self::new(spellings.map(|name| (name, String::new())));
        Self { removed_names: names.into(), ..edits }
    }

    /// The sorted `names` of an `untag` rule, as they were written.
    pub(crate) fn removed_names(&self) -> &[String] {
        &self.removed_names
    }

    /// Whether nothing is set or removed.
    pub fn is_empty(&self) -> bool {
        self.labels.is_empty()
    }

    /// The labels and their new values, sorted by name. An empty value removes the label.
    pub fn labels(&self) -> &[(String, String)] {
        &self.labels
    }

    /// The new tags as `name=value`.
    pub(crate) fn new_tags(&self) -> &[String] {
        &self.tags
    }

    /// Whether the existing value of `label` is removed. An edit of `http_url` also applies to `http.url`.
    #[inline]
    pub fn replaces_label(&self, label: &[u8]) -> bool {
        if self.has_label(label) {
            return true;
        }

        // Names in other scripts translate to underscores only, which would make unrelated labels equal.
        let has_punctuation = label.iter().any(|byte| matches!(byte, b'.' | b'-' | b'/'));
        has_punctuation
            && label.is_ascii()
            && self.has_label(prometheus_label_name(&String::from_utf8_lossy(label)).as_bytes())
    }

    #[inline]
    fn has_label(&self, label: &[u8]) -> bool {
        self.labels
            .iter()
            .any(|(edited_label, _)| edited_label.as_bytes() == label)
    }

    /// Returns the edited form of a stored `name`.
    pub fn apply(&self, name: &[u8]) -> Vec<u8> {
        let mut new_name = Vec::with_capacity(name.len() + NEW_TAGS_CAPACITY);
        self.apply_into(name, &mut new_name);
        new_name
    }

    /// Appends the edited form of a stored `name`. Sorted tags stay sorted.
    pub fn apply_into(&self, name: &[u8], out: &mut Vec<u8>) {
        if self.is_empty() {
            out.extend_from_slice(name);
            return;
        }

        // Tags that are not valid UTF-8 count as part of the path.
        let old_tags = match memchr::memchr(b';', name) {
            Some(start) => str::from_utf8(&name[start..]).unwrap_or(""),
            None => "",
        };
        let path = &name[..name.len() - old_tags.len()];
        out.extend_from_slice(path);

        if old_tags.is_empty() {
            for tag in self.tags.iter() {
                append_tag(tag, out);
            }
            return;
        }

        // The tag that carries a non-finite value must stay last.
        let (old_tags, value_tag) = split_non_finite_tag(old_tags);
        self.merge_tags(old_tags, out);
        out.extend_from_slice(value_tag.as_bytes());
    }

    /// Appends the new tags, merged with those of `old_tags` that are not replaced. Each old tag starts with `;`.
    fn merge_tags(&self, old_tags: &str, out: &mut Vec<u8>) {
        let mut new_tags = self.tags.iter().map(String::as_str).peekable();
        let mut is_percent_encoded = false;

        for tag in TagWithOriginalLabel::parse_all(old_tags.split(';').skip(1)) {
            if is_verbatim_marker_tag(tag.text) {
                is_percent_encoded = true;
                append_tag(tag.text, out);
                continue;
            }

            while let Some(new_tag) = new_tags.next_if(|new_tag| *new_tag < tag.text) {
                append_tag(new_tag, out);
            }

            let stored_label = tag.original_label().map_or(tag.text, |(label, _)| label);
            let label = if is_percent_encoded {
                percent_decode(stored_label)
            } else {
                stored_label.into()
            };
            if self.replaces_label(label.as_bytes()) {
                continue;
            }

            if let Some(original) = tag.original {
                append_tag(original, out);
            }
            append_tag(tag.text, out);
        }

        for new_tag in new_tags {
            append_tag(new_tag, out);
        }
    }
}

#[inline]
fn append_tag(tag: &str, out: &mut Vec<u8>) {
    out.push(b';');
    out.extend_from_slice(tag.as_bytes());
}
