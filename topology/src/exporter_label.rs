//! Encodes exporter labels that are not valid as Graphite tags.
//!
//! Graphite reserves the tag `name`, and allows neither whitespace nor `;` in a value. An agent writes an affected
//! label twice: `;exported_name=|name=my%20disk;exported_name=my_disk`. The first tag preserves the original label, and
//! the second is for Graphite. Graphite receivers keep the last of two tags with the same name, so Graphite gets the
//! correct name even from nodes that do not support this encoding and forward the line unchanged.

mod charset;
mod edits;
pub mod sample;
mod view;

use std::borrow::Cow;
use std::fmt::Write as _;
use std::iter;

use percent_encoding::percent_decode_str;

pub use self::charset::Charset;
pub use self::edits::TagEdits;
pub(crate) use self::view::{NameWithInternalTags, SeriesNameSpelling};
use crate::text::is_invisible;

/// The first character of a tag value that encodes a label. It sorts after letters and digits, because nodes that do
/// not support this encoding write the lower of two duplicate values to Prometheus.
const ENCODED_LABEL_MARKER: char = '|';

/// Appends the tag for a label. With `keep_original`, also appends the original label if it differs from the tag.
pub fn write_tag(tag: &str, (label, value): (&str, &str), keep_original: bool, line: &mut String) {
    let tag_value = sanitize_tag_value(value);
    let is_value_changed = matches!(tag_value, Cow::Owned(_));
    if keep_original && (is_value_changed || tag != label) {
        write_encoded_label(tag, label, value, line);
    }

    line.push(';');
    line.push_str(tag);
    line.push('=');
    line.push_str(&tag_value);
}

/// Prefixes a label with `exported_` until its name is unique, as Prometheus does.
pub fn add_exported_prefix(label: &str, is_taken: impl Fn(&str) -> bool) -> String {
    let mut name = format!("exported_{label}");
    while is_taken(&name) {
        name.insert_str(0, "exported_");
    }
    name
}

/// Sanitizes a tag value. Graphite splits names at `;` and whitespace, and a value must not start with `~`. The
/// result is borrowed unless it differs.
fn sanitize_tag_value(value: &str) -> Cow<'_, str> {
    let is_forbidden = |char: char| matches!(char, ';' | ' ') || is_invisible(char);
    if let Some(rest) = value.strip_prefix('~') {
        return format!("_{rest}").replace(is_forbidden, "_").into();
    }

    if Charset::TagValue.covers(value.as_bytes()) || !value.contains(is_forbidden) {
        return value.into();
    }
    value.replace(is_forbidden, "_").into()
}

/// Appends an encoded label to a tagged name. The caller must append the Graphite `tag` next.
fn write_encoded_label(tag: &str, label: &str, value: &str, name: &mut String) {
    // Writing into a String cannot fail.
    _ = write!(name, ";{tag}={ENCODED_LABEL_MARKER}{label}=");

    if Charset::TagValue.covers(value.as_bytes()) {
        name.push_str(value);
    } else {
        write_percent_encoded(value, |char| matches!(char, ';' | '%' | ' ') || is_invisible(char), name);
    }
}

/// Appends `text`, percent-encoding the characters that `needs_escape` selects.
fn write_percent_encoded(text: &str, needs_escape: impl Fn(char) -> bool, out: &mut String) {
    for char in text.chars() {
        if needs_escape(char) {
            for byte in char.encode_utf8(&mut [0; 4]).bytes() {
                _ = write!(out, "%{byte:02X}");
            }
        } else {
            out.push(char);
        }
    }
}

/// Whether `tag` indicates that the metric and label names are percent-encoded and must be delivered unchanged.
#[inline]
fn is_verbatim_marker_tag(tag: &str) -> bool {
    tag == sample::VERBATIM_TAG
}

/// Whether the tagged `name` has the tag that marks its metric and label names as percent-encoded.
#[inline]
pub fn is_verbatim_name(name: &str) -> bool {
    // The marker has a `%`, which most names do not.
    memchr::memchr(b'%', name.as_bytes()).is_some() && split_tags(name).1.any(is_verbatim_marker_tag)
}

/// Splits a tagged `name` into its path and its tags. This is several times as fast as `str::split`.
#[inline]
pub fn split_tags(name: &str) -> (&str, impl Iterator<Item = &str>) {
    let mut start = 0;
    let ends = memchr::memchr_iter(b';', name.as_bytes()).chain([name.len()]);
    let mut parts = ends.map(move |end| {
        let part = &name[start..end];
        start = end + 1;
        part
    });
    (parts.next().unwrap_or_default(), parts)
}

/// Splits `tag=value`. Tag names are short, so a plain loop beats `str::split_once`.
#[inline]
fn split_name_and_value(tag: &str) -> Option<(&str, &str)> {
    let equals = tag.bytes().position(|byte| byte == b'=')?;
    Some((&tag[..equals], &tag[equals + 1..]))
}

/// Splits a `tag` that is a classic Prometheus label, and needs no decoding. `None` for any other tag, and for a name that
/// starts with `_`.
#[inline]
pub fn parse_plain_label(tag: &str) -> Option<(&[u8], &[u8])> {
    let name_bytes = Charset::LabelName.prefix_len(tag.as_bytes());
    let (name, rest) = tag.as_bytes().split_at(name_bytes);
    let value = rest.strip_prefix(b"=")?;

    let is_plain = name.first()?.is_ascii_alphabetic() && char::from(*value.first()?) != ENCODED_LABEL_MARKER;
    is_plain.then_some((name, value))
}

/// One tag of a stored name.
#[derive(Debug, Clone, Copy)]
struct TagWithOriginalLabel<'a> {
    /// The preceding tag that encodes the original label, if there is one.
    original: Option<&'a str>,
    /// The `tag=value` for Graphite.
    text: &'a str,
}

impl<'a> TagWithOriginalLabel<'a> {
    /// Pairs each encoded label in `tags` with its Graphite tag.
    fn parse_all(tags: impl Iterator<Item = &'a str>) -> impl Iterator<Item = Self> {
        let mut tags = tags.peekable();
        iter::from_fn(move || {
            let tag = tags.next()?;
            if parse_encoded_label(tag, tags.peek()).is_none() {
                return Some(Self { original: None, text: tag });
            }

            let graphite_tag = tags.next()?;
            Some(Self { original: Some(tag), text: graphite_tag })
        })
    }

    /// The original label and its value. `None` for a tag without `=`.
    #[inline]
    fn original_label(self) -> Option<(&'a str, Cow<'a, str>)> {
        if let Some(original) = self.original
            && let Some((label, value)) = parse_encoded_label(original, Some(&self.text))
        {
            return Some((label, percent_decode(value)));
        }

        let (label, value) = split_name_and_value(self.text)?;
        Some((label, value.into()))
    }

    fn append_to(self, name: &mut String) {
        if let Some(original) = self.original {
            name.extend([";", original]);
        }
        name.extend([";", self.text]);
    }
}

/// Restores the original exporter labels from the `tags` of a series.
pub fn decode_labels<'a>(
    tags: impl Iterator<Item = &'a str>,
) -> impl Iterator<Item = (&'a str, Cow<'a, str>)> {
    TagWithOriginalLabel::parse_all(tags.filter(|tag| !is_verbatim_marker_tag(tag)))
        .filter_map(TagWithOriginalLabel::original_label)
}

/// The series name to send to Graphite. A non-finite sample gets the same name as the other samples of its series.
pub fn to_graphite_name(name: &[u8]) -> Cow<'_, [u8]> {
    let has_tags = memchr::memchr(b';', name).is_some();
    if !has_tags {
        return name.into();
    }
    let Ok(tagged_name) = str::from_utf8(name) else {
        return name.into();
    };

    let (series, _) = sample::split_non_finite_tag(tagged_name);
    let mut graphite_name = Vec::with_capacity(name.len());
    write_graphite_name(series, &mut graphite_name);
    graphite_name.into()
}

/// Writes a tagged name in the form that is sent to Graphite.
pub fn write_graphite_name(name: &str, out: &mut Vec<u8>) {
    let (path, tags) = split_tags(name);
    let mut tags = tags.peekable();
    out.extend_from_slice(path.as_bytes());

    while let Some(tag) = tags.next() {
        let is_internal = parse_encoded_label(tag, tags.peek()).is_some() || is_verbatim_marker_tag(tag);
        if is_internal {
            continue;
        }

        out.push(b';');
        let (tag_name, _) = split_name_and_value(tag).unwrap_or((tag, ""));
        if resembles_metric_name_label(tag_name) {
            out.push(b'_');
        }
        out.extend_from_slice(tag.as_bytes());
    }
}

/// Shortens a stored `name` by omitting the original labels that are encoded beside their tags. Graphite receives the
/// same name either way.
#[cold]
pub fn omit_original_labels(name: &str) -> String {
    let tags = TagWithOriginalLabel::parse_all(name.split(';'));
    tags.map(|tag| tag.text).collect::<Vec<_>>().join(";")
}

/// Whether VictoriaMetrics could treat a label or tag called `name` as the metric name. It uses `__name__`, and can be
/// configured to replace other special characters with `_`.
#[inline]
pub fn resembles_metric_name_label(name: &str) -> bool {
    fn strip_two_special_chars(text: &str) -> Option<&str> {
        let is_special = |char: char| !char.is_ascii_alphanumeric();
        text.strip_prefix(is_special)?.strip_prefix(is_special)
    }

    let suffix = strip_two_special_chars(name).and_then(|rest| rest.strip_prefix("name"));
    suffix.and_then(strip_two_special_chars) == Some("")
}

/// The label encoded in `tag`, if `next_tag` is the matching Graphite tag.
#[inline]
fn parse_encoded_label<'a>(tag: &'a str, next_tag: Option<&&str>) -> Option<(&'a str, &'a str)> {
    let (name, value) = split_name_and_value(tag)?;
    let label = value.strip_prefix(ENCODED_LABEL_MARKER)?.split_once('=')?;

    let has_same_name = next_tag?.strip_prefix(name)?.starts_with('=');
    if has_same_name { Some(label) } else { None }
}

/// Percent-decodes `value`. A `%` without two hex digits is preserved, because a `rename` rule may have added it.
pub fn percent_decode(value: &str) -> Cow<'_, str> {
    if value.contains('%') {
        percent_decode_str(value).decode_utf8_lossy()
    } else {
        value.into()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn name_in_graphite(name: &str) -> String {
        let mut out = Vec::new();
        write_graphite_name(name, &mut out);
        String::from_utf8(out).expect("text stays text")
    }

    fn original_labels(name: &str) -> Vec<(&str, Cow<'_, str>)> {
        decode_labels(name.split(';').skip(1)).collect()
    }

    #[test]
    fn a_percent_sign_that_encodes_nothing_stays() {
        assert_eq!(percent_decode("a%2Fb_%used%"), "a/b_%used%");
    }

    #[test]
    fn a_label_travels_beside_the_tag_for_graphite() {
        let mut name = "cpu;instance=a".to_owned();
        write_encoded_label("exported_name", "name", "my disk", &mut name);
        name += ";exported_name=my_disk;z=1";

        assert_eq!(name, "cpu;instance=a;exported_name=|name=my%20disk;exported_name=my_disk;z=1");
        assert_eq!(name_in_graphite(&name), "cpu;instance=a;exported_name=my_disk;z=1");

        let expected = [("instance", "a"), ("name", "my disk"), ("z", "1")];
        assert_eq!(original_labels(&name), expected.map(|(label, value)| (label, value.into())));
    }

    #[test]
    fn ordinary_tags_are_unchanged() {
        for name in ["a;b=|c=d", "a;b=|c=d;bc=1", "a;b=|c;b=1", "a;b=%20", "a;;b", "a"] {
            assert_eq!(name_in_graphite(name), name);
        }
        assert_eq!(original_labels("a;b=|c=%20;none"), [("b", "|c=%20".into())]);
    }

    proptest! {
        #[test]
        fn every_value_round_trips(value in "\\PC{0,12}|[ ;%~=|\"\\n\\t\u{a0}é]{0,12}") {
            let mut name = "a".to_owned();
            write_encoded_label("b", "l", &value, &mut name);
            prop_assert!(!name.contains(|char: char| char.is_whitespace() || char.is_control()), "{}", name);

            name += ";b=1";
            prop_assert_eq!(original_labels(&name), [("l", value.into())]);
            prop_assert_eq!(name_in_graphite(&name), "a;b=1");
        }
    }

    #[test]
    fn a_stale_marker_has_the_name_of_its_series() {
        assert_eq!(&*to_graphite_name(b"up;job=a;packetboat%bits=|7ff0000000000002"), b"up;job=a");
    }
}
