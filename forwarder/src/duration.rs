//! Human-readable durations: `250ms`, `5s`, `2m`, `1h 5m`, `3d 4h`.

use std::fmt;
use std::time::Duration;

/// Formats a duration with one unit, or with two if it is an hour or longer.
#[derive(Debug, Clone, Copy)]
pub struct RoundedDuration(pub Duration);

impl fmt::Display for RoundedDuration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ms = div_round_nearest(self.0.as_micros(), 1000);
        let seconds = div_round_nearest(ms, 1000);
        let minutes = div_round_nearest(ms, 60_000);
        let hours = div_round_nearest(ms, 3_600_000);

        if ms == 0 {
            f.write_str("0s")
        } else if ms < 1000 {
            write!(f, "{ms}ms")
        } else if seconds < 60 {
            write!(f, "{seconds}s")
        } else if minutes < 60 {
            write!(f, "{minutes}m")
        } else if minutes < 24 * 60 {
            write!(f, "{}h", minutes / 60)?;
            write_minor_unit(f, minutes % 60, "m")
        } else {
            write!(f, "{}d", hours / 24)?;
            write_minor_unit(f, hours % 24, "h")
        }
    }
}

fn div_round_nearest(dividend: u128, divisor: u128) -> u128 {
    (dividend + divisor / 2) / divisor
}

/// Writes the second unit of a duration, unless its `count` is zero.
fn write_minor_unit(f: &mut fmt::Formatter<'_>, count: u128, unit: &str) -> fmt::Result {
    if count == 0 {
        return Ok(());
    }
    write!(f, " {count}{unit}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_rounded_to_what_a_reader_needs() {
        const MINUTE: f64 = 60.0;
        const HOUR: f64 = 60.0 * MINUTE;
        const DAY: f64 = 24.0 * HOUR;

        let cases = [
            (0.0, "0s"),
            (0.000_2, "0s"),
            (0.25, "250ms"),
            (0.999_9, "1s"),
            (4.999_999_58, "5s"),
            (59.4, "59s"),
            (59.6, "1m"),
            (125.0, "2m"),
            (HOUR - 1.0, "1h"),
            (HOUR + 5.0 * MINUTE, "1h 5m"),
            (DAY - 1.0, "1d"),
            (DAY * 3.0 + HOUR * 4.2, "3d 4h"),
        ];

        for (seconds, expected) in cases {
            assert_eq!(RoundedDuration(Duration::from_secs_f64(seconds)).to_string(), expected, "{seconds}");
        }
    }
}
