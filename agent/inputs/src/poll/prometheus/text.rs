//! Parses lines in the Prometheus text exposition format, such as `cpu_seconds_total{cpu="0"} 12.5`. Does no I/O.

use std::borrow::Cow;

use smallvec::SmallVec;

/// A sample with at most this many labels needs no allocation.
const INLINE_LABELS: usize = 8;

/// One parsed sample.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct ScrapedSample<'a> {
    pub(super) name: &'a str,
    pub(super) labels: ScrapedLabels<'a>,
    /// The value as written.
    pub(super) value: &'a str,
    pub(super) number: f64,
    /// Most exporters leave the timestamp to the scraper.
    pub(super) timestamp_ms: Option<i64>,
}

/// The names and values of labels.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct ScrapedLabels<'a>(pub(super) SmallVec<(&'a str, Cow<'a, str>), INLINE_LABELS>);

/// A line that does not follow the format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct InvalidSampleError;

impl ScrapedLabels<'_> {
    /// Sorts the labels by name. `le` and `quantile` come last, where most exporters write them.
    pub(super) fn sort(&mut self) {
        self.0
            .sort_by_key(|&(label, _)| (matches!(label, "le" | "quantile"), label));
    }

    /// Whether two labels have the same name.
    pub(super) fn has_duplicate(&self) -> bool {
        let mut names: SmallVec<_, INLINE_LABELS> = self.0.iter().map(|&(label, _)| label).collect();
        names.sort_unstable();
        names.windows(2).any(|pair| pair[0] == pair[1])
    }

    /// The value of a label. Empty if there is no such label.
    pub(super) fn value(&self, name: &str) -> &str {
        self.0
            .iter()
            .find(|(label, _)| *label == name)
            .map_or("", |(_, value)| value)
    }
}

/// Parses one line. Returns `None` for comments and empty lines.
pub(super) fn parse_sample(line: &str) -> Result<Option<ScrapedSample<'_>>, InvalidSampleError> {
    let line = line.trim();
    if line.is_empty() || line.starts_with('#') {
        return Ok(None);
    }

    let (name, rest) = parse_name(line).ok_or(InvalidSampleError)?;
    let (labels, rest) = match rest.trim_start().strip_prefix('{') {
        Some(rest) => parse_labels(rest).ok_or(InvalidSampleError)?,
        None if rest.starts_with(char::is_whitespace) => (ScrapedLabels::default(), rest),
        // The rest of an invalid name, as in `worker-1`, must not become the value.
        None => return Err(InvalidSampleError),
    };

    // OpenMetrics may add an exemplar after a `#`.
    let numbers_end = rest.bytes().position(|byte| byte == b'#').unwrap_or(rest.len());
    let mut fields = rest[..numbers_end].split_whitespace();
    let value = fields.next().ok_or(InvalidSampleError)?;
    let number = value.parse().map_err(|_| InvalidSampleError)?;

    let timestamp_ms = match fields.next() {
        Some(time) => Some(parse_timestamp_ms(time).ok_or(InvalidSampleError)?),
        None => None,
    };
    if fields.next().is_some() {
        return Err(InvalidSampleError);
    }

    Ok(Some(ScrapedSample { name, labels, value, number, timestamp_ms }))
}

/// Parses a timestamp, which is in milliseconds, or in seconds for OpenMetrics. Small numbers are treated as seconds,
/// because as milliseconds they would mean 1973 or earlier.
fn parse_timestamp_ms(text: &str) -> Option<i64> {
    const MAX_SECONDS: f64 = 1e11;

    let time: f64 = text.parse().ok()?;
    if !time.is_finite() {
        return None;
    }

    let time_ms = if time.abs() < MAX_SECONDS {
        (time * 1000.0).round()
    } else {
        time
    };
    #[expect(clippy::cast_possible_truncation, reason = "line validation rejects out-of-range timestamps")]
    Some(time_ms as i64)
}

/// Splits a name from the rest of the line.
fn parse_name(line: &str) -> Option<(&str, &str)> {
    let is_name_byte = |byte: &u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b':');
    let end = line.bytes().take_while(is_name_byte).count();
    if end == 0 {
        return None;
    }
    Some(line.split_at(end))
}

/// Reads everything between the braces. Returns the rest of the line, too.
fn parse_labels(mut rest: &str) -> Option<(ScrapedLabels<'_>, &str)> {
    let mut labels = SmallVec::new();
    loop {
        rest = rest.trim_start();
        if let Some(rest) = rest.strip_prefix('}') {
            return Some((ScrapedLabels(labels), rest));
        }

        let (label, after_label) = parse_name(rest)?;
        let after_equals = after_label.trim_start().strip_prefix('=')?;
        let after_quote = after_equals.trim_start().strip_prefix('"')?;
        let (value, after_value) = parse_label_value(after_quote)?;
        labels.push((label, value));

        // The comma is optional after the last label.
        rest = after_value.trim_start();
        if !rest.starts_with('}') {
            rest = rest.strip_prefix(',')?;
        }
    }
}

/// Reads the value of a label up to its closing quote. Returns the rest of the line, too.
fn parse_label_value(text: &str) -> Option<(Cow<'_, str>, &str)> {
    // A value without escapes needs no copy.
    let end = memchr::memchr2(b'"', b'\\', text.as_bytes())?;
    if text[end..].starts_with('"') {
        return Some((text[..end].into(), &text[end + 1..]));
    }

    let mut value = text[..end].to_owned();
    let mut chars = text[end..].chars();
    loop {
        match chars.next()? {
            '"' => return Some((value.into(), chars.as_str())),
            '\\' => match chars.next()? {
                'n' => value.push('\n'),
                char @ ('"' | '\\') => value.push(char),
                // Prometheus keeps other backslashes, as in `domain\anna`.
                char => value.extend(['\\', char]),
            },
            char => value.push(char),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_line_has_a_name_labels_a_value_and_an_optional_timestamp() {
        let check = |line, expected: (&str, &[(&str, &str)], &str, Option<i64>)| {
            let ScrapedSample { name, labels, value, timestamp_ms, .. } =
                parse_sample(line).unwrap().unwrap();
            let labels: Vec<_> = labels.0.iter().map(|(label, value)| (*label, &**value)).collect();
            assert_eq!((name, &*labels, value, timestamp_ms), expected);
        };

        check("up 1", ("up", &[], "1", None));
        check("a:b{} +Inf 1700000000123", ("a:b", &[], "+Inf", Some(1_700_000_000_123)));
        check("a 1 1700000000.5", ("a", &[], "1", Some(1_700_000_000_500)));
        check(r#"x { a = "1" , b="2", } 3e-2"#, ("x", &[("a", "1"), ("b", "2")], "3e-2", None));
        check(r#"x{a="q\"\\\n}é,"} NaN"#, ("x", &[("a", "q\"\\\n}é,")], "NaN", None));
        check(r#"x{user="domain\anna"} 1"#, ("x", &[("user", r"domain\anna")], "1", None));
        check(r#"b{le="1"} 2 # {trace="x"} 0.5"#, ("b", &[("le", "1")], "2", None));

        assert_eq!(parse_sample("# HELP x y"), Ok(None));
        assert_eq!(parse_sample(" "), Ok(None));
    }

    #[test]
    fn other_lines_are_not_samples() {
        for line in [
            "<html>",
            "x",
            "x y",
            "heap_worker-1 1900000000",
            "load.5 1900000000",
            "x+Inf",
            "x{a=1} 2",
            "x{a=\"1\" 2",
            "x{a=\"1\"b=\"2\"} 1",
            "x 1 2 3",
            "x 1 later",
            "x{a=\"\\",
        ] {
            assert_eq!(parse_sample(line), Err(InvalidSampleError), "{line}");
        }
    }

    proptest! {
        #[test]
        fn no_line_makes_it_panic(line in "\\PC{0,40}|[a{}=\",\\\\ #1-]{0,40}") {
            drop(parse_sample(&line));
        }

        #[test]
        fn a_written_sample_is_read_back(values in prop::collection::vec("\\PC{0,9}|[\\\\\"\n]{0,4}", 0..4)) {
            let escape = |value: &String| value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
            let labels: String = values.iter().map(|value| format!("l=\"{}\",", escape(value))).collect();
            let line = format!("m{{{labels}}} 1");

            let sample = parse_sample(&line).unwrap().unwrap();
            prop_assert_eq!(sample.labels.0.iter().map(|(_, value)| value.to_string()).collect::<Vec<_>>(), values);
        }
    }
}
