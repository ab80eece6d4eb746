//! The line format for a Prometheus sample: `name;label=value value seconds.ms`. Two special tags carry what this
//! format cannot express.
//!
//! - `;packetboat%verbatim=|1` follows the metric name if that name or a label name contains characters outside the
//!   classic Prometheus character set. The names are then percent-encoded, and templates do not apply. An ordinary
//!   Graphite path without labels needs no such tag.
//! - `;packetboat%bits=|7ff0000000000002` is the last tag if the value is NaN, infinite or the stale marker. The line
//!   has the value 0, so it passes validation on every node.
//!
//! No label can collide with these tags. A node that does not support them treats the line as a different series, so
//! the real series never gets an incorrect value.

use std::borrow::Cow;
use std::fmt::{self, Write as _};
use std::ops::Range;

use super::{write_percent_encoded, write_tag};
use crate::text::is_invisible;

pub(super) const VERBATIM_TAG: &str = "packetboat%verbatim=|1";
const VALUE_TAG_PREFIX: &str = ";packetboat%bits=|";
/// The number of hex digits in an encoded value.
const VALUE_HEX_DIGITS: usize = 16;
/// The magnitudes that are formatted without an exponent.
const PLAIN_DECIMAL_RANGE: Range<f64> = 1e-5..1e16;

/// Appends the tagged name of a series. `labels` must have unique names and exclude `__name__`.
pub fn write_series_name(name: &str, labels: &[(&str, &str)], line: &mut String) {
    line.push_str(&percent_encode_name(name));

    let is_graphite_path = labels.is_empty() && percent_encode_name(name) == name;
    let has_ordinary_name = is_graphite_path || is_classic_prometheus_name(name.as_bytes(), b"_:");
    let needs_verbatim_tag = !has_ordinary_name
        || !labels
            .iter()
            .all(|(label, _)| is_classic_prometheus_name(label.as_bytes(), b"_"));
    if needs_verbatim_tag {
        line.push(';');
        line.push_str(VERBATIM_TAG);
    }

    let tag_name = |label| match label {
        // Graphite reserves the tag `name`.
        "name" => {
            super::add_exported_prefix(label, |tag| labels.iter().any(|(other, _)| *other == tag)).into()
        }
        _ => percent_encode_name(label),
    };
    let mut tags: Vec<_> = labels
        .iter()
        .map(|&(label, value)| (tag_name(label), label, value))
        .collect();

    // Sort as carbon does, with `id2=` before `id=`. graphite-web hashes names in that order to find the cache.
    tags.sort_by(|(tag, ..), (other, ..)| tag.bytes().chain(*b"=").cmp(other.bytes().chain(*b"=")));

    for (tag, label, value) in &tags {
        let encoded_label: &str = if *label == "name" { label } else { tag };
        write_tag(tag, (encoded_label, value), true, line);
    }
}

/// Formats a float with the fewest digits that round-trip. Integers have no fractional part.
#[derive(Debug, Clone, Copy)]
pub struct ShortestFloat(pub f64);

impl fmt::Display for ShortestFloat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(number) = *self;
        if number == 0.0 || PLAIN_DECIMAL_RANGE.contains(&number.abs()) {
            write!(f, "{number}")
        } else {
            write!(f, "{number:e}")
        }
    }
}

/// Appends the value, timestamp and newline after a series name.
pub fn write_value_and_timestamp(value: f64, time_ms: i64, line: &mut String) {
    // Writing into a String cannot fail.
    if value.is_finite() {
        _ = write!(line, " {}", ShortestFloat(value));
    } else {
        _ = write!(line, "{VALUE_TAG_PREFIX}{:0width$x} 0", value.to_bits(), width = VALUE_HEX_DIGITS);
    }

    let seconds = time_ms.div_euclid(1000);
    let millis = time_ms.rem_euclid(1000);
    _ = writeln!(line, " {seconds}.{millis:03}");
}

/// If the tagged `name` carries a non-finite value, returns the series name and that value.
pub fn split_non_finite_value(name: &str) -> Option<(&str, f64)> {
    let digits_start = name.len().checked_sub(VALUE_HEX_DIGITS)?;
    let (rest, digits) = name.split_at_checked(digits_start)?;
    let series = rest.strip_suffix(VALUE_TAG_PREFIX)?;

    let value = f64::from_bits(u64::from_str_radix(digits, 16).ok()?);
    if value.is_finite() {
        return None;
    }
    Some((series, value))
}

/// Splits a tagged `name` into the series name and the tag that carries a non-finite value, if any.
pub(super) fn split_non_finite_tag(name: &str) -> (&str, &str) {
    match split_non_finite_value(name) {
        Some((series, _)) => name.split_at(series.len()),
        None => (name, ""),
    }
}

/// Whether `name` contains only ASCII letters, digits and `extra_chars`, and does not start with a digit.
pub fn is_classic_prometheus_name(name: &[u8], extra_chars: &[u8]) -> bool {
    !name.first().is_some_and(u8::is_ascii_digit)
        && name
            .iter()
            .all(|byte| byte.is_ascii_alphanumeric() || extra_chars.contains(byte))
}

/// Decodes a verbatim `path` into the metric name. A path with unnecessary escapes is left encoded, because they could
/// be used to bypass rules and permissions.
pub fn decode_verbatim_path(path: &str) -> Cow<'_, str> {
    let name = super::percent_decode(path);
    let required_escapes = percent_encode_name(&name).matches('%').count();
    let actual_escapes = path.matches('%').count();
    if actual_escapes > required_escapes {
        path.into()
    } else {
        name
    }
}

/// Percent-encodes a metric or label name.
pub(super) fn percent_encode_name(name: &str) -> Cow<'_, str> {
    let needs_escape = |char: char| {
        !matches!(char, '_' | ':' | '.' | '-') && (!char.is_alphanumeric() || is_invisible(char))
    };
    if is_classic_prometheus_name(name.as_bytes(), b"_") || !name.contains(needs_escape) {
        return name.into();
    }

    let mut text = String::new();
    write_percent_encoded(name, needs_escape, &mut text);
    text.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_classic_series_is_a_tagged_name() {
        let mut line = String::new();
        write_series_name("job:up", &[("instance", "a:1"), ("job", "node")], &mut line);
        write_value_and_timestamp(1.0, 1_700_000_000_050, &mut line);

        assert_eq!(line, "job:up;instance=a:1;job=node 1 1700000000.050\n");
    }

    /// Spools store these lines, so the format must not change.
    #[test]
    fn other_names_and_values_have_tags_of_their_own() {
        let mut line = String::new();
        write_series_name("größe.a b", &[("a=b", "1"), ("name", "n")], &mut line);
        write_value_and_timestamp(f64::from_bits(0x7ff0_0000_0000_0002), 1_700_000_000_000, &mut line);

        assert_eq!(
            line,
            "größe.a%20b;packetboat%verbatim=|1;a%3Db=1;exported_name=|name=n;exported_name=n;\
             packetboat%bits=|7ff0000000000002 0 1700000000.000\n"
        );
    }

    #[test]
    fn the_tags_have_the_order_of_carbon() {
        let mut line = String::new();
        write_series_name("m", &[("id", "1"), ("id2", "2"), ("name", "n")], &mut line);

        assert_eq!(&*super::super::to_graphite_name(line.as_bytes()), b"m;exported_name=n;id2=2;id=1");
    }
}
