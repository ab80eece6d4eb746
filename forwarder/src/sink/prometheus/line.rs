//! Reads a stored line, `name value timestamp`, as a sample.

use crate::exporter_label::sample::split_value;

/// A value of a series at a time.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Sample<'a> {
    /// The name, with tags if it has any.
    pub(super) name: &'a str,
    pub(super) value: f64,
    /// In ms since the Unix epoch.
    pub(super) time_ms: i64,
}

/// Reads `line`. Every line of a batch has passed the line rule, so `None` means a damaged batch.
pub(super) fn read(line: &str) -> Option<Sample<'_>> {
    let (rest, time) = line.rsplit_once(' ')?;
    let (name, value) = rest.rsplit_once(' ')?;
    let (name, value) = split_value(name).or_else(|| Some((name, value.parse().ok()?)))?;
    Some(Sample { name, value, time_ms: milliseconds(time)? })
}

/// The milliseconds of a number of seconds, which may have a fraction.
fn milliseconds(seconds: &str) -> Option<i64> {
    let (whole, fraction) = seconds.split_once('.').unwrap_or((seconds, ""));
    let fraction_ms: i64 = format!("{fraction:0<3}").get(..3)?.parse().ok()?;
    Some(whole.parse::<i64>().ok()? * 1000 + fraction_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_is_a_sample() {
        let sample = |time_ms| Some(Sample { name: "a;b=c", value: -0.5, time_ms });
        assert_eq!(read("a;b=c -.5 1700000000"), sample(1_700_000_000_000));
        assert_eq!(read("a;b=c -5e-1 1700000000.25"), sample(1_700_000_000_250));
        assert_eq!(read("a;b=c -0.5 1700000000.1239"), sample(1_700_000_000_123));
        assert_eq!(read("a 1"), None);
    }
}
