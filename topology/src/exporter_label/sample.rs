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
use std::fmt::{self, NumBuffer, Write as _};
use std::ops::Range;

use smallvec::SmallVec;

use super::{Charset, write_percent_encoded, write_tag};
use crate::text::is_invisible;

pub(super) const VERBATIM_TAG: &str = "packetboat%verbatim=|1";
const VALUE_TAG_PREFIX: &str = ";packetboat%bits=|";
/// The number of hex digits in an encoded value.
const VALUE_HEX_DIGITS: usize = 16;
/// A series with at most this many labels needs no allocation.
const INLINE_TAGS: usize = 12;
/// The magnitudes that are formatted without an exponent.
const PLAIN_DECIMAL_RANGE: Range<f64> = 1e-5..1e16;

/// Appends the tagged name of a series. `labels` must have unique names and exclude `__name__`.
pub fn write_series_name<'a>(name: &str, labels: &[(&'a str, &str)], line: &mut String) {
    let path = percent_encode_name(name);
    line.push_str(&path);

    let is_graphite_path = labels.is_empty() && path == name;
    let has_ordinary_name = is_graphite_path || Charset::MetricName.is_classic_name(name.as_bytes());
    let has_classic_labels = labels
        .iter()
        .all(|(label, _)| Charset::LabelName.is_classic_name(label.as_bytes()));
    if !has_ordinary_name || !has_classic_labels {
        line.push(';');
        line.push_str(VERBATIM_TAG);
    }

    let tag_name = |label: &'a str| match label {
        // Graphite reserves the tag `name`.
        "name" => {
            super::add_exported_prefix(label, |tag| labels.iter().any(|(other, _)| *other == tag)).into()
        }
        _ if has_classic_labels => label.into(),
        _ => percent_encode_name(label),
    };
    let mut tags: SmallVec<_, INLINE_TAGS> = labels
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

impl ShortestFloat {
    fn write_to(self, out: &mut impl fmt::Write) -> fmt::Result {
        let Self(number) = self;
        if number != 0.0 && !PLAIN_DECIMAL_RANGE.contains(&number.abs()) {
            return write!(out, "{number:e}");
        }

        let mut buffer = zmij::Buffer::new();
        let text = buffer.format_finite(number);
        out.write_str(text.strip_suffix(".0").unwrap_or(text))
    }
}

impl fmt::Display for ShortestFloat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.write_to(f)
    }
}

/// Appends the value, timestamp and newline after a series name.
pub fn write_value_and_timestamp(value: f64, time_ms: i64, line: &mut String) {
    // Writing into a String cannot fail.
    if value.is_finite() {
        line.push(' ');
        _ = ShortestFloat(value).write_to(line);
    } else {
        _ = write!(line, "{VALUE_TAG_PREFIX}{:0width$x} 0", value.to_bits(), width = VALUE_HEX_DIGITS);
    }

    let mut digits = NumBuffer::new();
    line.push(' ');
    line.push_str(time_ms.div_euclid(1000).format_into(&mut digits));
    line.push('.');
    // The leading 1 preserves the leading zeros of the milliseconds.
    line.push_str(&(1000 + time_ms.rem_euclid(1000)).format_into(&mut digits)[1..]);
    line.push('\n');
}

/// If the tagged `name` carries a non-finite value, returns the series name and that value.
#[inline]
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

/// Like [`split_non_finite_value`], but returns only the series name.
#[inline]
pub fn strip_non_finite_tag(name: &[u8]) -> Option<&[u8]> {
    // This rules out nearly all names without validating them as UTF-8.
    let without_digits = &name[..name.len().checked_sub(VALUE_HEX_DIGITS)?];
    if !without_digits.ends_with(VALUE_TAG_PREFIX.as_bytes()) {
        return None;
    }

    let (series, _) = split_non_finite_value(str::from_utf8(name).ok()?)?;
    Some(series.as_bytes())
}

/// Splits a tagged `name` into the series name and the tag that carries a non-finite value, if any.
pub(super) fn split_non_finite_tag(name: &str) -> (&str, &str) {
    match split_non_finite_value(name) {
        Some((series, _)) => name.split_at(series.len()),
        None => (name, ""),
    }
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
    if Charset::MetricName.covers(name.as_bytes()) || !name.contains(needs_escape) {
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
    fn a_float_has_an_exponent_only_if_it_is_very_large_or_small() {
        let numbers = [0.0, -0.0, 100.0, -2.5, 1e-5, 9e-6, 9_999_999_999_999_998.0, 1e16, 1.5e300];
        assert_eq!(
            numbers.map(|number| ShortestFloat(number).to_string()),
            ["0", "-0", "100", "-2.5", "0.00001", "9e-6", "9999999999999998", "1e16", "1.5e300"]
        );
    }

    proptest::proptest! {
        #[test]
        fn a_plain_float_is_exact_and_as_short_as_possible(significand in 1.0..10.0f64, exponent in -5..16) {
            let number = significand * 10f64.powi(exponent);
            proptest::prop_assume!(PLAIN_DECIMAL_RANGE.contains(&number));

            let text = ShortestFloat(number).to_string();
            proptest::prop_assert_eq!(text.parse::<f64>(), Ok(number));
            proptest::prop_assert_eq!(text.len(), number.to_string().len());
        }
    }

    #[test]
    fn the_tags_have_the_order_of_carbon() {
        let mut line = String::new();
        write_series_name("m", &[("id", "1"), ("id2", "2"), ("name", "n")], &mut line);

        assert_eq!(&*super::super::to_graphite_name(line.as_bytes()), b"m;exported_name=n;id2=2;id=1");
    }
}
