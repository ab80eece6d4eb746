//! Parses times that are given as an age, as Unix time, or in ISO 8601 with an optional date.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use forwarder::{Clock, TimeRange, WallTime};
use jiff::Timestamp;
use jiff::civil::{Date, DateTime};
use jiff::fmt::temporal::Pieces;
use jiff::tz::Offset;
use status::losses::format_date_time;
use topology::mistyped::check_duration_unit;

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const DAY: Duration = Duration::from_secs(24 * 3600);
const MILLISECOND: Duration = Duration::from_millis(1);

/// A time on the command line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct TimeArgument {
    /// The whole day, minute or second that it names.
    pub(super) period: TimeRange,
    pub(super) kind: TimeArgumentKind,
    /// `None` if it names no time zone.
    offset: Option<Offset>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TimeArgumentKind {
    Absolute,
    /// The period is its most recent occurrence.
    TimeOfDay,
    Age,
}

impl TimeArgument {
    /// Returns `None` unless all of `text` is understood. A time without an offset is in UTC.
    pub(super) fn parse(text: &str, now: WallTime) -> Option<Self> {
        let text = text.trim();
        let age = if text == "now" {
            "0s"
        } else {
            text.strip_prefix("now-")
                .or(text.strip_prefix('-'))
                .or(text.strip_suffix(" ago"))
                .unwrap_or(text)
        };
        if let Ok(age) = humantime::parse_duration(age) {
            return Some(Self::new(now - age, MILLISECOND, TimeArgumentKind::Age));
        }

        // Unix time, in seconds or milliseconds.
        match (text.parse::<u64>(), text.len()) {
            (Ok(seconds), 10) => {
                return Some(Self::absolute(WallTime::EPOCH + Duration::from_secs(seconds), SECOND));
            }
            (Ok(millis), 13) => {
                return Some(Self::absolute(WallTime::EPOCH + Duration::from_millis(millis), MILLISECOND));
            }
            _ => {}
        }

        Self::parse_iso_8601(&text.to_ascii_uppercase().replace("UTC", "Z"), now)
    }

    /// The date and the hour's leading zero are optional, and a space may precede the offset.
    fn parse_iso_8601(text: &str, now: WallTime) -> Option<Self> {
        let Some((date_and_hour, rest)) = text.split_once(':') else {
            let date = Date::strptime("%F", text).ok()?;
            return Some(Self::absolute(to_wall_time(date.into(), Offset::UTC)?, DAY));
        };

        let (date, hour) = date_and_hour.rsplit_once([' ', 'T']).unwrap_or(("", date_and_hour));
        let has_date = !date.is_empty();
        let date = if has_date { date } else { "1970-01-01" };
        let full_text = format!("{date}T{hour:0>2}:{}", rest.replacen(' ', "", 1));
        let pieces = Pieces::parse(&full_text)
            .ok()
            .filter(|pieces| pieces.time_zone_annotation().is_none())?;

        let offset = pieces.to_numeric_offset().unwrap_or(Offset::UTC);
        // "09:10 -09:40" is a range. No time zone has that offset.
        if offset.seconds() % (15 * 60) != 0 || offset.seconds() < -12 * 3600 {
            return None;
        }

        let date = if has_date {
            pieces.date()
        } else {
            offset.to_datetime(Timestamp::from_millisecond(now.0).ok()?).date()
        };
        let start = to_wall_time(date.to_datetime(pieces.time()?), offset)?;
        let precision = if rest.find(':') == Some(2) { SECOND } else { MINUTE };

        let argument = if has_date {
            Self::absolute(start, precision)
        } else {
            let most_recent = if start > now { start - DAY } else { start };
            Self::new(most_recent, precision, TimeArgumentKind::TimeOfDay)
        };
        Some(Self { offset: pieces.to_numeric_offset(), ..argument })
    }

    fn absolute(start: WallTime, precision: Duration) -> Self {
        Self::new(start, precision, TimeArgumentKind::Absolute)
    }

    fn new(first: WallTime, precision: Duration, kind: TimeArgumentKind) -> Self {
        Self {
            period: TimeRange { first, last: first + precision - MILLISECOND },
            kind,
            offset: None,
        }
    }

    /// The end of the range from `start` to this time. In "2026-12-18 09:10+01:00 to 09:40", the date and the offset apply
    /// to both times.
    pub(super) fn end_of_range_from(self, start: Self, now: WallTime) -> WallTime {
        let mut end = self.period.last;
        let is_after_age = start.kind == TimeArgumentKind::Age && end >= start.period.first;
        if self.kind != TimeArgumentKind::TimeOfDay || is_after_age {
            return end;
        }

        if let (None, Some(offset)) = (self.offset, start.offset) {
            end = WallTime(end.0 - 1000 * i64::from(offset.seconds()));
        }
        let length_ms = end
            .offset_from(start.period.first)
            .0
            .rem_euclid(1000 * DAY.as_secs().cast_signed());
        let next_occurrence = start.period.first + Duration::from_millis(length_ms.unsigned_abs());

        // An end that is far in the future means that the two times were swapped.
        if next_occurrence > now + DAY / 2 {
            next_occurrence - DAY
        } else {
            next_occurrence
        }
    }
}

/// Returns `None` before 1970, where a year with two digits would lead.
fn to_wall_time(time: DateTime, offset: Offset) -> Option<WallTime> {
    let time = WallTime(offset.to_timestamp(time).ok()?.as_millisecond());
    (time >= WallTime::EPOCH).then_some(time)
}

/// Parses the value of `--from` or `--to`.
pub(super) fn parse_time_argument(text: &str) -> Result<TimeArgument> {
    check_duration_unit(text)?;
    if let Some((start, end)) = split_as_range(text) {
        bail!(
            "this looks like a range, so write --from '{start}' --to {end}. If -{end} is a UTC offset, put a space before it"
        );
    }

    TimeArgument::parse(text, Clock::system().now()).context(
        "expected a UTC time such as 09:10 or \"2026-12-18 09:10\", a time with an offset such as 09:10+01:00, or a \
         duration such as 2h for two hours ago. The end of a range belongs in --to",
    )
}

/// Splits a text such as `09:00-10:00`, whose end could also be read as a UTC offset. An end that would be more than
/// twelve hours later is an offset, as is that of an RFC 3339 timestamp.
fn split_as_range(text: &str) -> Option<(&str, &str)> {
    let parse_minute = |time: &str| {
        let mut fields = time
            .split(':')
            .map(|field| field.parse::<u8>().ok().filter(|_| field.len() <= 2));
        let hour = i32::from(fields.next()??);
        let minute = i32::from(fields.next().unwrap_or(Some(0))?);
        Some(60 * hour + minute)
    };

    let (start, end) = text.trim().rsplit_once('-')?;
    let (date, start_time) = start.rsplit_once(' ').unwrap_or(("", start));
    let is_timestamp = !date.is_empty() && start_time.matches(':').count() == 2;
    if is_timestamp || !start_time.contains(':') {
        return None;
    }

    let minutes = (parse_minute(end)? - parse_minute(start_time)?).rem_euclid(24 * 60);
    (minutes <= 12 * 60).then_some((start, end))
}

/// The range that `--from` and `--to` name. Without `--to`, it has no end.
pub(super) fn time_range(from: TimeArgument, to: Option<TimeArgument>, now: WallTime) -> Result<TimeRange> {
    let first = from.period.first;
    ensure!(
        first <= now,
        "`--from` ({} UTC) is in the future; it is now {} UTC. Add the offset to a local time, as in 09:10+01:00",
        format_date_time(first),
        format_date_time(now)
    );

    let last = to.map_or(WallTime::MAX, |to| to.end_of_range_from(from, now));
    ensure!(
        first <= last,
        "`--from` ({} UTC) is after `--to` ({}); include the date",
        format_date_time(first),
        format_date_time(last)
    );
    Ok(TimeRange { first, last })
}

/// Formats the range that a command has derived from `--from` and `--to`, to the second.
pub(super) fn describe_time_range(TimeRange { first, last }: TimeRange) -> String {
    let format = |time: WallTime| {
        Timestamp::from_millisecond(time.0)
            .unwrap_or(Timestamp::MAX)
            .strftime("%F %T")
    };
    match (first, last) {
        (WallTime::EPOCH, _) if last != WallTime::MAX => format!("until {} UTC", format(last)),
        (_, WallTime::MAX) => format!("since {} UTC", format(first)),
        _ => format!("from {} to {} UTC", format(first), format(last)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utc(text: &str) -> WallTime {
        WallTime(format!("{text}Z").parse::<Timestamp>().unwrap().as_millisecond())
    }

    fn parse(text: &str) -> Option<TimeArgument> {
        TimeArgument::parse(text, utc("2026-12-18T09:30"))
    }

    #[test]
    fn typed_and_pasted_times_are_understood() {
        for text in [
            "09:10",
            "9:10",
            " 09:10 utc ",
            "09:10:00Z",
            "10:10+01:00",
            "23:10 -1000",
            "2026-12-18 09:10",
            "2026-12-18T09:10",
            "2026-12-18 09:10 UTC",
            "2026-12-18T09:10:00.000000Z",
            "2026-12-18T11:10:00.000+02:00",
            "2026-12-18 11:10:00+02",
            "1797585000",
            "1797585000000",
            "20m",
            "20 minutes ago",
            "now-20m",
            "-20min",
        ] {
            assert_eq!(parse(text).map(|time| time.period.first), Some(utc("2026-12-18T09:10")), "{text}");
        }
        assert_eq!(parse("09:40").unwrap().period.first, utc("2026-12-17T09:40"));
    }

    #[test]
    fn no_part_of_a_time_is_ignored() {
        for text in [
            "",
            "9",
            "25:00",
            "soon",
            "09.10",
            "09:10 pm",
            "09:10 CET",
            "09:10[Europe/Berlin]",
            "09:10 to 09:40",
            "09:10-09:40",
            "26-12-18 09:10",
            "2026-02-30",
            "2026-12-18 09:10:00.5x",
            "Mon 2026-12-18 09:10",
        ] {
            assert_eq!(parse(text), None, "{text}");
        }
    }

    #[test]
    fn a_time_with_two_readings_is_refused() {
        for text in [
            "09:00-10:00",
            "9:00-10",
            "23:00-01:00",
            "09:00:00-10:00",
            "2026-12-18 09:00-10:00",
            "08:00-21:00",
        ] {
            assert!(parse_time_argument(text).unwrap_err().to_string().contains("--to"), "{text}");
        }
        for text in ["30M", "-30M", "now-30M"] {
            assert!(
                parse_time_argument(text)
                    .unwrap_err()
                    .to_string()
                    .contains("ambiguous"),
                "{text}"
            );
        }
        for text in [
            "09:00-05:00",
            "09:00 -10:00",
            "2026-12-18T09:00-10:00",
            "2026-12-18 09:00:00-10:00",
            "2026-12-18",
        ] {
            assert!(parse_time_argument(text).is_ok(), "{text}");
        }
    }

    #[test]
    fn a_range_includes_the_whole_period_at_its_end() {
        for (from, to, end) in [
            ("09:10", "09:20", "2026-12-18T09:20:59.999"),
            ("09:10", "09:20:30", "2026-12-18T09:20:30.999"),
            ("2026-12-15 09:10", "09:20", "2026-12-15T09:20:59.999"),
            ("2026-12-15 23:50", "00:10", "2026-12-16T00:10:59.999"),
            ("2026-12-15", "2026-12-15", "2026-12-15T23:59:59.999"),
            ("09:10", "09:40", "2026-12-18T09:40:59.999"),
            ("2026-12-18 09:10", "09:40", "2026-12-18T09:40:59.999"),
            ("10:10+01:00", "10:20", "2026-12-18T09:20:59.999"),
            ("10:10+01:00", "09:20 UTC", "2026-12-18T09:20:59.999"),
            ("09:20", "09:10", "2026-12-18T09:10:59.999"),
            ("3d", "09:20", "2026-12-18T09:20:59.999"),
        ] {
            assert_eq!(
                parse(to)
                    .unwrap()
                    .end_of_range_from(parse(from).unwrap(), utc("2026-12-18T09:30")),
                utc(end),
                "{from} to {to}"
            );
        }
    }
}
