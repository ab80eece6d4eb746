//! Parses sizes, durations and rates. The unit is required.

use std::ops::RangeInclusive;
use std::time::Duration;

use super::value::{ConfigCheckResult, ConfigParseResult, ConfigValue, invalid_text_error};
use crate::mistyped::check_duration_unit;

const SIZE_UNITS: [(&str, u64); 9] = [
    ("B", 1),
    ("KiB", 1 << 10),
    ("MiB", 1 << 20),
    ("GiB", 1 << 30),
    ("TiB", 1 << 40),
    ("kB", 1_000),
    ("MB", 1_000_000),
    ("GB", 1_000_000_000),
    ("TB", 1_000_000_000_000),
];
const DURATION_UNITS: [(&str, u64); 4] = [("s", 1), ("m", 60), ("h", 3600), ("d", 24 * 3600)];

const SIZE_FIX: &str = "use an integer followed by KiB, MiB, GiB or TiB (kB, MB, GB, TB), such as 4GiB";

/// A smaller spool cannot hold even a few 64 KiB batches.
const MIN_SPOOL_LIMIT_BYTES: u64 = 16 << 20;
/// SQLite uses signed 64-bit integers, and no disk is larger.
const MAX_SPOOL_LIMIT_BYTES: u64 = i64::MAX as u64;

/// A producer may wait this long for its receipt.
const COMMIT_INTERVAL_RANGE: RangeInclusive<Duration> = Duration::from_millis(1)..=Duration::from_secs(10);
const POLL_INTERVAL_RANGE: RangeInclusive<Duration> =
    Duration::from_secs(10)..=Duration::from_secs(24 * 3600);
/// The minimum leaves a margin so that fresh metrics do not expire.
const AGE_RANGE: RangeInclusive<Duration> = Duration::from_secs(60)..=Duration::from_secs(3650 * 24 * 3600);
const REPLAY_WINDOW_RANGE: RangeInclusive<Duration> = Duration::from_secs(10)..=Duration::from_secs(2 * 3600);
const AGGREGATE_INTERVAL_RANGE: RangeInclusive<Duration> =
    Duration::from_secs(1)..=Duration::from_secs(24 * 3600);
const AGGREGATE_WAIT_RANGE: RangeInclusive<Duration> = Duration::ZERO..=Duration::from_secs(24 * 3600);

/// Parses a `max_size` such as `4GiB` into bytes. Rejects a limit below [`MIN_SPOOL_LIMIT_BYTES`] or above
/// [`MAX_SPOOL_LIMIT_BYTES`].
pub(crate) fn parse_size_in_spool_range(text: &str) -> ConfigParseResult<u64> {
    let digit_count = text.bytes().take_while(u8::is_ascii_digit).count();
    let (number, unit) = text.split_at(digit_count);
    let unit = unit.trim();

    if number.is_empty() {
        return invalid_text_error(text, "is not a valid size", SIZE_FIX);
    }
    if unit.is_empty() {
        return invalid_text_error(text, "is a size without a unit", SIZE_FIX);
    }

    let Some((_, factor)) = SIZE_UNITS.iter().find(|(name, _)| *name == unit) else {
        return match suggest_size_unit(unit) {
            Some(suggestion) => {
                invalid_text_error(text, "has an unknown unit", format!("did you mean {number}{suggestion}?"))
            }
            None => invalid_text_error(text, "is not a valid size", SIZE_FIX),
        };
    };

    let bytes = number
        .parse::<u64>()
        .ok()
        .and_then(|number| number.checked_mul(*factor));
    match bytes {
        Some(bytes) if bytes < MIN_SPOOL_LIMIT_BYTES => {
            invalid_text_error(text, "is too small", "use at least 16MiB")
        }
        Some(bytes) if bytes <= MAX_SPOOL_LIMIT_BYTES => Ok(bytes),
        _ => invalid_text_error(text, "is too large", "use less than 8000000TiB"),
    }
}

/// Formats a duration in whole seconds, in topology syntax.
pub(crate) fn format_duration(time: Duration) -> String {
    format_in_largest_unit(time.as_secs(), &DURATION_UNITS)
}

fn format_in_largest_unit(number: u64, units: &[(&str, u64)]) -> String {
    let divisors = units.iter().filter(|(_, factor)| number.is_multiple_of(*factor));
    let (unit, factor) = divisors.max_by_key(|(_, factor)| *factor).unwrap_or(&units[0]);
    format!("{}{unit}", number / factor)
}

/// `20gib`, `20G` and `20g` most likely mean 20GiB.
fn suggest_size_unit(unit: &str) -> Option<&'static str> {
    SIZE_UNITS.iter().map(|(name, _)| *name).find(|name| {
        let is_binary_prefix = name.ends_with("iB") && name[..1].eq_ignore_ascii_case(unit);
        is_binary_prefix || name.eq_ignore_ascii_case(unit)
    })
}

/// Parses the commit interval: the maximum time that an open batch may wait.
pub(crate) fn parse_commit_interval(text: &str) -> ConfigParseResult<Duration> {
    if text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.') {
        return invalid_text_error(
            text,
            "is a duration without a unit",
            "use a number and a unit, such as 20ms",
        );
    }
    parse_duration_in_range(text, COMMIT_INTERVAL_RANGE, "use 1ms to 10s", "20ms")
}

/// Parses a poll interval.
pub(crate) fn parse_poll_interval(text: &str) -> ConfigParseResult<Duration> {
    parse_duration_in_range(text, POLL_INTERVAL_RANGE, "use 10s to 1d", "1m")
}

/// Parses a number of lines per second.
pub(crate) fn parse_lines_per_second(text: &str) -> ConfigParseResult<u32> {
    match text.strip_suffix("/s").map(|number| number.trim().parse()) {
        Some(Ok(rate @ 1..)) => Ok(rate),
        _ => invalid_text_error(text, "is not a valid rate", "specify metrics per second, such as 50000/s"),
    }
}

/// Parses a `max_rate`. `None` stands for `unlimited`.
pub(crate) fn parse_max_rate(text: &str) -> ConfigParseResult<Option<u32>> {
    if text.eq_ignore_ascii_case("unlimited") {
        return Ok(None);
    }

    match parse_lines_per_second(text) {
        Ok(rate) => Ok(Some(rate)),
        Err(_) => {
            let fix = "specify metrics per second, such as 50000/s, or `unlimited`";
            invalid_text_error(text, "is not a valid rate", fix)
        }
    }
}

/// Reads how long a link keeps metrics: its `max_age`, or the `for` of its `hold`. Only these can be months.
pub(crate) fn read_retention_time(value: &ConfigValue<'_>) -> ConfigCheckResult<Duration> {
    let time = value.parse(|text| parse_duration_in_range(text, AGE_RANGE, "use 1m to 3650d", "7d"))?;
    value.report_mistake(value.read_str()?, check_duration_unit)?;
    Ok(time)
}

/// Parses a `replay_window`.
pub(crate) fn parse_replay_window(text: &str) -> ConfigParseResult<Duration> {
    parse_duration_in_range(text, REPLAY_WINDOW_RANGE, "use 10s to 2h, or `off`", "10m")
}

/// Parses the `every` of an aggregate.
pub(crate) fn parse_aggregate_interval(text: &str) -> ConfigParseResult<Duration> {
    let interval = parse_duration_in_range(text, AGGREGATE_INTERVAL_RANGE, "use 1s to 1d", "1m")?;
    require_whole_seconds(text, interval)
}

/// Parses the `wait` of an aggregate.
pub(crate) fn parse_aggregate_wait(text: &str) -> ConfigParseResult<Duration> {
    let wait = parse_duration_in_range(text, AGGREGATE_WAIT_RANGE, "use 0s to 1d", "30s")?;
    require_whole_seconds(text, wait)
}

fn require_whole_seconds(text: &str, duration: Duration) -> ConfigParseResult<Duration> {
    if duration.subsec_nanos() > 0 {
        return invalid_text_error(text, "includes a fraction of a second", "use whole seconds");
    }
    Ok(duration)
}

/// Parses a duration within `range`. `fix` describes the range to the user.
fn parse_duration_in_range(
    text: &str,
    range: RangeInclusive<Duration>,
    fix: &str,
    example: &str,
) -> ConfigParseResult<Duration> {
    match humantime::parse_duration(text) {
        Ok(duration) if range.contains(&duration) => Ok(duration),
        Ok(_) => invalid_text_error(text, "is out of range", fix),
        Err(_) => invalid_text_error(
            text,
            "is not a valid duration",
            format!("use a number and a unit, such as {example}"),
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::read::value::UnlocatedConfigError;

    fn size_error(text: &str) -> String {
        let UnlocatedConfigError { message, fix } = parse_size_in_spool_range(text).unwrap_err();
        format!("{message}; {fix}")
    }

    fn interval_error(text: &str) -> String {
        let UnlocatedConfigError { message, fix } = parse_commit_interval(text).unwrap_err();
        format!("{message}; {fix}")
    }

    #[test]
    fn sizes_have_units() {
        assert_eq!(parse_size_in_spool_range("4GiB"), Ok(4 << 30));
        assert_eq!(parse_size_in_spool_range("16384 KiB"), Ok(16 << 20));
        assert_eq!(parse_size_in_spool_range("20MB"), Ok(20_000_000));
        assert_eq!(parse_size_in_spool_range("16777216B"), Ok(16 << 20));
    }

    #[test]
    fn a_size_without_a_unit_is_an_error() {
        let message = "use an integer followed by KiB, MiB, GiB or TiB (kB, MB, GB, TB), such as 4GiB";
        assert_eq!(size_error("20"), format!("`20` is a size without a unit; {message}"));
        assert_eq!(size_error("GiB"), format!("`GiB` is not a valid size; {message}"));
        assert_eq!(size_error("1.5GiB"), format!("`1.5GiB` is not a valid size; {message}"));
        assert_eq!(size_error("-1GiB"), format!("`-1GiB` is not a valid size; {message}"));
    }

    #[test]
    fn a_likely_unit_is_offered() {
        assert_eq!(size_error("20gib"), "`20gib` has an unknown unit; did you mean 20GiB?");
        assert_eq!(size_error("20G"), "`20G` has an unknown unit; did you mean 20GiB?");
        assert_eq!(size_error("20k"), "`20k` has an unknown unit; did you mean 20KiB?");
    }

    #[test]
    fn sizes_are_neither_too_small_nor_too_large() {
        assert_eq!(size_error("0GiB"), "`0GiB` is too small; use at least 16MiB");
        assert_eq!(size_error("16383KiB"), "`16383KiB` is too small; use at least 16MiB");

        let message = "is too large; use less than 8000000TiB";
        assert_eq!(size_error("8388608TiB"), format!("`8388608TiB` {message}"));
        assert_eq!(size_error("99999999999999999999B"), format!("`99999999999999999999B` {message}"));
        assert_eq!(parse_size_in_spool_range("8388607TiB"), Ok(8_388_607 << 40));
    }

    #[test]
    fn durations_have_units_and_bounds() {
        assert_eq!(parse_commit_interval("20ms"), Ok(Duration::from_millis(20)));
        assert_eq!(parse_commit_interval("1s 500ms"), Ok(Duration::from_millis(1500)));

        let message = "use a number and a unit, such as 20ms";
        assert_eq!(interval_error("20"), format!("`20` is a duration without a unit; {message}"));
        assert_eq!(interval_error("soon"), format!("`soon` is not a valid duration; {message}"));
        assert_eq!(
            interval_error("99999999999999999999s"),
            format!("`99999999999999999999s` is not a valid duration; {message}")
        );

        assert_eq!(interval_error("0ms"), "`0ms` is out of range; use 1ms to 10s");
        assert_eq!(interval_error("11s"), "`11s` is out of range; use 1ms to 10s");
    }
}
