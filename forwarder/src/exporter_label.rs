//! Labels of exporters that Graphite cannot keep as they are.
//!
//! Graphite has its own tag `name`, and takes no blanks and no `;` in a value. So an agent writes such a label twice:
//! `;exported_name=|name=my%20disk;exported_name=my_disk`. The first tag holds the label. The second is for Graphite.
//! Of two tags with one name, Graphite's receivers keep the last. So nodes that do not know this form can pass the
//! line on, and Graphite gets the right name from them, too.

pub mod sample;

use std::borrow::Cow;
use std::fmt::Write as _;
use std::iter;

use percent_encoding::percent_decode_str;
use topology::text::is_invisible;

/// The first character of a value that holds a label. Nodes that do not know this form write the smaller of two values
/// into Prometheus. This character is larger than letters and digits.
const MARKER: char = '|';

/// Adds a tag for a label. With `keep`, the label travels beside it if they differ.
pub fn write_tag(tag: &str, (label, value): (&str, &str), keep: bool, line: &mut String) {
    let tag_value = tag_value(value);
    if keep && (tag != label || tag_value != value) {
        write(tag, (label, value), line);
    }
    line.extend([";", tag, "=", &tag_value]);
}

/// Puts `exported_` in front of a label until no other one has that name, as Prometheus does.
pub fn exported(label: &str, is_taken: impl Fn(&str) -> bool) -> String {
    let mut name = format!("exported_{label}");
    while is_taken(&name) {
        name.insert_str(0, "exported_");
    }
    name
}

/// Graphite splits names at `;` and at blanks, and a value must not begin with `~`.
fn tag_value(value: &str) -> Cow<'_, str> {
    let is_unfit = |char: char| matches!(char, ';' | ' ') || is_invisible(char);
    if (is_plain(value) || !value.contains(is_unfit)) && !value.starts_with('~') {
        return value.into();
    }
    let value = value.strip_prefix('~').map_or(Cow::Borrowed(value), |rest| format!("_{rest}").into());
    value.replace(is_unfit, "_").into()
}

/// Whether `value` has only visible ASCII that needs no escape. Without branches, the CPU checks many bytes at once.
fn is_plain(value: &str) -> bool {
    value.bytes().fold(true, |all, byte| all & byte.is_ascii_graphic() & (byte != b';') & (byte != b'%'))
}

/// Adds a label to a tagged name. The `tag` that Graphite gets in its place must follow.
fn write(tag: &str, (label, value): (&str, &str), name: &mut String) {
    // Writing into a String cannot fail.
    _ = write!(name, ";{tag}={MARKER}{label}=");
    match is_plain(value) {
        true => name.push_str(value),
        false => escape(value, |char| matches!(char, ';' | '%' | ' ') || is_invisible(char), name),
    }
}

/// Appends `text`, with its unfit characters percent-encoded.
fn escape(text: &str, is_unfit: impl Fn(char) -> bool, into: &mut String) {
    for char in text.chars() {
        if is_unfit(char) {
            char.encode_utf8(&mut [0; 4]).bytes().for_each(|byte| _ = write!(into, "%{byte:02X}"));
        } else {
            into.push(char);
        }
    }
}

/// Whether `tag` says that the names of its series are percent-encoded, and must arrive as they were sent.
pub(crate) fn is_verbatim(tag: &str) -> bool {
    tag == sample::VERBATIM
}

/// The labels of a series, from the `tags` behind its name. Each is as the exporter had it.
pub(crate) fn labels<'a>(
    tags: impl Iterator<Item = &'a str>,
) -> impl Iterator<Item = (&'a str, Cow<'a, str>)> {
    let mut tags = tags.peekable();
    let next = move || {
        let tag = tags.next()?;
        if let Some((label, value)) = label_in(tag, tags.peek()) {
            tags.next();
            return Some(Some((label, decoded(value))));
        }
        Some(tag.split_once('=').map(|(tag, value)| (tag, value.into())))
    };
    iter::from_fn(next).flatten()
}

/// The name of a series as Graphite gets it. A sample without a number has the same one as the others of its series.
pub fn for_graphite(name: &[u8]) -> Cow<'_, [u8]> {
    let tagged = memchr::memchr(b';', name).and_then(|_| std::str::from_utf8(name).ok());
    tagged.map_or(name.into(), |name| {
        let mut written = Vec::with_capacity(name.len());
        write_for_graphite(sample::split_value(name).map_or(name, |(series, _)| series), &mut written);
        written.into()
    })
}

/// Writes a tagged name as Graphite gets it.
pub(crate) fn write_for_graphite(name: &str, into: &mut Vec<u8>) {
    let mut parts = name.split(';').peekable();
    let path = parts.next().unwrap_or_default();
    into.extend_from_slice(path.as_bytes());
    while let Some(tag) = parts.next() {
        if label_in(tag, parts.peek()).is_none() && !is_verbatim(tag) {
            into.push(b';');
            if tag.split('=').next().is_some_and(is_like_name) {
                into.push(b'_');
            }
            into.extend_from_slice(tag.as_bytes());
        }
    }
}

/// Whether VictoriaMetrics may take a label or a tag with this `name` for the name of the series. It does so with `__name__`,
/// and can be told to write `_` for other signs.
pub(crate) fn is_like_name(name: &str) -> bool {
    let is_two_signs =
        |text: &str| text.chars().count() == 2 && !text.contains(|it: char| it.is_ascii_alphanumeric());
    (8..=20).contains(&name.len())
        && name.split_once("name").is_some_and(|(before, after)| is_two_signs(before) && is_two_signs(after))
}

/// The label that a tag holds, if the `next` tag is for Graphite.
fn label_in<'a>(tag: &'a str, next: Option<&&str>) -> Option<(&'a str, &'a str)> {
    let (name, value) = tag.split_once('=')?;
    let label = value.strip_prefix(MARKER)?.split_once('=')?;
    next?.strip_prefix(name)?.starts_with('=').then_some(label)
}

/// A `%` without two hexadecimal digits stays, because a `rename` may have put it into a name.
pub(crate) fn decoded(value: &str) -> Cow<'_, str> {
    if value.contains('%') { percent_decode_str(value).decode_utf8_lossy() } else { value.into() }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn graphites(name: &str) -> String {
        let mut written = Vec::new();
        write_for_graphite(name, &mut written);
        String::from_utf8(written).expect("text stays text")
    }

    fn shown(name: &str) -> Vec<(&str, Cow<'_, str>)> {
        labels(name.split(';').skip(1)).collect()
    }

    #[test]
    fn a_percent_sign_that_encodes_nothing_stays() {
        assert_eq!(decoded("a%2Fb_%used%"), "a/b_%used%");
    }

    #[test]
    fn a_label_travels_beside_the_tag_for_graphite() {
        let mut name = "cpu;instance=a".to_owned();
        write("exported_name", ("name", "my disk"), &mut name);
        name += ";exported_name=my_disk;z=1";
        assert_eq!(name, "cpu;instance=a;exported_name=|name=my%20disk;exported_name=my_disk;z=1");
        assert_eq!(graphites(&name), "cpu;instance=a;exported_name=my_disk;z=1");
        let expected = [("instance", "a"), ("name", "my disk"), ("z", "1")];
        assert_eq!(shown(&name), expected.map(|(label, value)| (label, value.into())));
    }

    #[test]
    fn tags_of_others_stay_as_they_are() {
        for name in ["a;b=|c=d", "a;b=|c=d;bc=1", "a;b=|c;b=1", "a;b=%20", "a;;b", "a"] {
            assert_eq!(graphites(name), name);
        }
        assert_eq!(shown("a;b=|c=%20;none"), [("b", "|c=%20".into())]);
    }

    proptest! {
        #[test]
        fn every_value_comes_back(value in "\\PC{0,12}|[ ;%~=|\"\\n\\t\u{a0}é]{0,12}") {
            let mut name = "a".to_owned();
            write("b", ("l", &value), &mut name);
            prop_assert!(!name.contains(|char: char| char.is_whitespace() || char.is_control()), "{}", name);
            name += ";b=1";
            prop_assert_eq!(shown(&name), [("l", value.into())]);
            prop_assert_eq!(graphites(&name), "a;b=1");
        }
    }

    #[test]
    fn a_stale_marker_has_the_name_of_its_series() {
        assert_eq!(&*for_graphite(b"up;job=a;packetboat%bits=|7ff0000000000002"), b"up;job=a");
    }
}
