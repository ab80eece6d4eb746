//! Test points for carbon with Debian's default settings, which store one value per minute.

use std::fmt::Write as _;

use crate::checks::whisper::WhisperDir;
use crate::points::now_seconds;

/// The default whisper resolution, in seconds.
pub const SECONDS_PER_MINUTE: i64 = 60;

/// Generates points for `metrics` new series, one for each of the last three minutes.
pub fn points_for_new_series(prefix: &str, metrics: usize) -> Vec<(String, i64, f64)> {
    let previous_minute = now_seconds() / SECONDS_PER_MINUTE * SECONDS_PER_MINUTE - SECONDS_PER_MINUTE;

    let mut points = Vec::new();
    for minutes_earlier in 0..3 {
        let timestamp = previous_minute - minutes_earlier * SECONDS_PER_MINUTE;
        for metric in 0..metrics {
            points.push((format!("{prefix}.m{metric}"), timestamp, 7.0));
        }
    }
    points
}

/// Formats the points as Graphite lines.
pub fn format_lines(points: &[(String, i64, f64)]) -> String {
    let mut text = String::new();
    for (name, time, value) in points {
        writeln!(text, "{name} {value} {time}").unwrap();
    }
    text
}

/// How many of the points carbon has not written.
pub fn count_missing_in_whisper(whisper: &WhisperDir, points: &[(String, i64, f64)]) -> usize {
    points
        .iter()
        .filter(|(name, time, value)| whisper.value(name, *time) != Some(*value))
        .count()
}
