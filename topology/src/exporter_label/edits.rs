//! Sets and removes labels, for the `tag` and `untag` rules.

use std::collections::BTreeMap;

use super::sample::split_value_tag;
use super::{Tag, decoded, is_verbatim};

/// Changes to the labels of a series. Applying them twice has the same result as applying them once.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TagEdits {
    /// The labels and their new values, sorted by name. An empty value removes the label.
    labels: Vec<(String, String)>,
    /// The new tags as `name=value`, in carbon's order.
    tags: Vec<String>,
}

impl TagEdits {
    /// The last value of a label wins. Labels that are set must be valid Graphite tags.
    pub fn new(labels: impl IntoIterator<Item = (String, String)>) -> Self {
        let labels = Vec::from_iter(BTreeMap::from_iter(labels));
        let set = labels.iter().filter(|(_, value)| !value.is_empty());
        let mut tags = Vec::from_iter(set.map(|(label, value)| format!("{label}={value}")));
        tags.sort_unstable();
        Self { labels, tags }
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
    pub(crate) fn tags(&self) -> &[String] {
        &self.tags
    }

    /// Whether the existing value of `label` is removed.
    #[inline]
    pub fn replaces(&self, label: &[u8]) -> bool {
        self.labels.iter().any(|(own, _)| own.as_bytes() == label)
    }

    /// Returns the edited form of a stored `name`.
    pub fn of(&self, name: &[u8]) -> Vec<u8> {
        let mut new = Vec::with_capacity(name.len() + 32);
        self.write(name, &mut new);
        new
    }

    /// Appends the edited form of a stored `name`. Sorted tags stay sorted.
    pub fn write(&self, name: &[u8], out: &mut Vec<u8>) {
        let tagged = memchr::memchr(b';', name)
            .filter(|_| !self.is_empty())
            .and_then(|at| str::from_utf8(&name[at..]).ok())
            .unwrap_or("");
        out.extend_from_slice(&name[..name.len() - tagged.len()]);
        let mut put = |tag: &str| {
            out.push(b';');
            out.extend_from_slice(tag.as_bytes());
        };
        let mut new = self.tags.iter().map(String::as_str).peekable();
        if tagged.is_empty() {
            return new.for_each(put);
        }
        let (tags, value_tag) = split_value_tag(tagged);
        let mut is_encoded = false;
        for tag in Tag::all(tags.split(';').skip(1)) {
            if is_verbatim(tag.text) {
                is_encoded = true;
                put(tag.text);
                continue;
            }
            std::iter::from_fn(|| new.next_if(|new| *new < tag.text)).for_each(&mut put);
            let label = tag.label().map_or(tag.text, |(label, _)| label);
            if !self.replaces(if is_encoded { decoded(label) } else { label.into() }.as_bytes()) {
                tag.original.into_iter().chain([tag.text]).for_each(&mut put);
            }
        }
        new.for_each(put);
        out.extend_from_slice(value_tag.as_bytes());
    }
}
