//! Human-readable durations: `250ms`, `5s`, `2m`, `1h 5m`, `3d 4h`.

use std::fmt;
use std::time::Duration;

/// Formats a duration with one unit, or with two if it is an hour or longer.
#[derive(Debug, Clone, Copy)]
pub struct Rounded(pub Duration);

impl fmt::Display for Rounded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ms = nearest(self.0.as_micros(), 1000);
        let seconds = nearest(ms, 1000);
        let minutes = nearest(ms, 60_000);
        let hours = nearest(ms, 3_600_000);
        match () {
            () if ms == 0 => f.write_str("0s"),
            () if ms < 1000 => write!(f, "{ms}ms"),
            () if seconds < 60 => write!(f, "{seconds}s"),
            () if minutes < 60 => write!(f, "{minutes}m"),
            () if minutes < 24 * 60 => two(f, (minutes, 60), ["h", "m"]),
            () => two(f, (hours, 24), ["d", "h"]),
        }
    }
}

fn nearest(count: u128, of: u128) -> u128 {
    (count + of / 2) / of
}

fn two(f: &mut fmt::Formatter<'_>, (count, of): (u128, u128), units: [&str; 2]) -> fmt::Result {
    write!(f, "{}{}", count / of, units[0])?;
    match count % of {
        0 => Ok(()),
        rest => write!(f, " {rest}{}", units[1]),
    }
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
            assert_eq!(Rounded(Duration::from_secs_f64(seconds)).to_string(), expected, "{seconds}");
        }
    }
}
