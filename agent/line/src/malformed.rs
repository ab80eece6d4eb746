//! Detects common producer mistakes: malformed lines that carbon would parse and store as an unintended metric.

use topology::text::{has_stray_invisible_char, strip_byte_order_marks};

use super::{LineFields, MIN_TIMESTAMP, RejectionReason, is_finite_decimal, parse_whole_seconds};

const SECONDS_PER_DAY: u64 = 24 * 3600;
/// A byte-order mark that was read as Latin-1, and written as UTF-8.
pub(super) const BOM_AS_LATIN1: &str = "ï»¿";

/// Removes the byte-order marks in front of the name.
pub(super) fn strip_boms(line: &[u8]) -> &[u8] {
    let indent = line.iter().take_while(|byte| matches!(byte, b' ' | b'\t')).count();
    let rest = strip_byte_order_marks(&line[indent..]);

    let has_bom = indent + rest.len() < line.len();
    if has_bom { rest } else { line }
}

/// Returns why a `line` with these `fields` is malformed, if it is. Two-field lines are checked more strictly, because
/// a lot of other text consists of a word and a number.
pub(super) fn find_producer_mistake(
    fields: &LineFields<'_>,
    has_two_fields: bool,
    line: &[u8],
    now_seconds: i64,
) -> Option<RejectionReason> {
    let LineFields { name, value, seconds, .. } = *fields;

    if is_comment_or_quote(name)
        || has_stray_invisible_utf8(name)
        || (has_two_fields && is_key_or_list_item(name))
    {
        Some(RejectionReason::Name)
    } else if has_two_fields && is_value_missing(line, value, now_seconds) {
        Some(RejectionReason::Value)
    } else if seconds < MIN_TIMESTAMP {
        Some(RejectionReason::Timestamp)
    } else {
        None
    }
}

pub(super) fn has_stray_invisible_utf8(text: &[u8]) -> bool {
    !text.is_ascii()
        && text
            .utf8_chunks()
            .any(|chunk| has_stray_invisible_char(chunk.valid()))
}

/// Whether the name begins a comment or a quoted string, as in `#web.load 1 1797524628`, `; 5` or `"users": 3`.
/// A wrongly decoded byte-order mark also counts. Panics if `name` is empty.
fn is_comment_or_quote(name: &[u8]) -> bool {
    let prefixes = ["#", ";", "//", "/*", "\"", "'", "“", "„", "‘", BOM_AS_LATIN1];
    // No prefix starts with an ASCII letter or digit, so ordinary names skip the search.
    !name[0].is_ascii_alphanumeric() && prefixes.iter().any(|prefix| name.starts_with(prefix.as_bytes()))
}

/// Whether the first field is a key, an item or a number, as in `users: 3`, `{"users": 3`, `- 3` or `42 1797524628`.
fn is_key_or_list_item(name: &[u8]) -> bool {
    match name {
        // Windows names a drive like this: `disk.free.C:`.
        [.., b'.' | b'_' | b'=', drive, b':'] if drive.is_ascii_uppercase() => false,
        // `password 123456` would parse as a name and a value, and the secret would be stored as a metric.
        b"password" | b"passwd" | b"passcode" => true,
        [b'{' | b'[' | b'<', ..] | [.., b':' | b'=' | b','] => true,
        _ => name.iter().all(u8::is_ascii_punctuation) || is_finite_decimal(name),
    }
}

/// Whether the last of two fields is a timestamp whose value is missing.
fn is_value_missing(line: &[u8], last_field: &[u8], now_seconds: i64) -> bool {
    let Some(seconds) = parse_possible_timestamp(last_field, now_seconds) else {
        return false;
    };
    let is_current = is_within_a_day(seconds, now_seconds);

    let line = line.trim_ascii();
    let before_field = &line[..line.len() - last_field.len()];
    let space_count = before_field
        .iter()
        .rev()
        .take_while(|byte| byte.is_ascii_whitespace())
        .count();

    match space_count {
        // After a single space, a timestamp is an ordinary value: `backup.finished 1797524628`.
        1 => false,
        // With an empty value, `"$name $value $time"` expands to two consecutive spaces.
        2 => is_current || (MIN_TIMESTAMP..now_seconds).contains(&seconds),
        // More spaces usually align columns, so they count only if the number is close to the current time.
        _ => is_current,
    }
}

/// Parses any timestamp in seconds, or a current timestamp in milliseconds. Returns seconds.
fn parse_possible_timestamp(field: &[u8], now_seconds: i64) -> Option<i64> {
    const MILLISECOND_DIGITS: usize = 3;

    if let Some(seconds) = parse_whole_seconds(field) {
        return Some(seconds);
    }

    let seconds_len = field.len().checked_sub(MILLISECOND_DIGITS)?;
    let seconds = parse_whole_seconds(&field[..seconds_len])?;
    if is_within_a_day(seconds, now_seconds) {
        Some(seconds)
    } else {
        None
    }
}

fn is_within_a_day(seconds: i64, now_seconds: i64) -> bool {
    seconds.abs_diff(now_seconds) < SECONDS_PER_DAY
}

#[cfg(test)]
mod tests {
    use crate::{RejectionReason, ValidatedLines, validate_accepted_lines, validate_lines};

    const NOW: i64 = 1_700_000_000;

    fn validate_one_line(line: &str) -> Result<String, RejectionReason> {
        let mut output = ValidatedLines::default();
        validate_lines(format!("{line}\n").as_bytes(), NOW, &mut output);

        match output.rejected.pop() {
            Some(rejection) => Err(rejection.reason),
            None => Ok(String::from_utf8(output.text).unwrap()),
        }
    }

    const MALFORMED: [(RejectionReason, &[&str]); 3] = [
        (
            RejectionReason::Value,
            &[
                "web.cpu  1700000000",
                "web.cpu  1700000000123",
                "web.cpu\t\t1500000000.5 ",
                "web.cpu        1699999999",
            ],
        ),
        (
            RejectionReason::Timestamp,
            &["web.net 1234 5678", "web.free 1 234", "a 1 0", "a 1 20231114", "a 1 946684799"],
        ),
        (
            RejectionReason::Name,
            &[
                "\u{200b}a 1 1700000000",
                "a\u{ad}b 1",
                "web.\u{feff}a 1",
                "a\u{202e} 1",
                "\"users\": 3",
                "{\"users\": 3",
                "  users: 3",
                "users= 3",
                "- 3",
                "[1, 2",
                "# 3",
                "#a 1 1700000000",
                ";a 1 1700000000",
                "// 3",
                "“a” 1 1700000000",
                "ï»¿a 1 1700000000",
                "\"a\"\t1\t1700000000",
                " 42 1700000000",
            ],
        ),
    ];

    #[test]
    fn malformed_lines_are_rejected() {
        for (reason, lines) in MALFORMED {
            for line in lines {
                assert_eq!(validate_one_line(line), Err(reason), "{line:?}");
            }
        }
    }

    /// Another node has already acknowledged these lines.
    #[test]
    fn malformed_lines_from_another_node_are_accepted() {
        let lines = "web.net 1234 5678\n\"users\": 3 1700000000\n\u{feff}a 1 1700000000\n";
        let mut output = ValidatedLines::default();
        validate_accepted_lines(lines.as_bytes(), NOW, &mut output);
        assert_eq!(output.text, lines.as_bytes());
    }

    #[test]
    fn similar_metrics_pass() {
        for (line, expected) in [
            ("backup.finished 1700000000", "backup.finished 1700000000 1700000000"),
            ("mem.free       1234567890", "mem.free 1234567890 1700000000"),
            ("mem.free  3000000000", "mem.free 3000000000 1700000000"),
            ("a  1700000000  -1", "a 1700000000 1700000000"),
            ("a 1 946684800", "a 1 946684800"),
            ("disk.free.C: 3", "disk.free.C: 3 1700000000"),
            ("disk;volume=D: 3", "disk;volume=D: 3 1700000000"),
            ("job:up:sum 3", "job:up:sum 3 1700000000"),
            ("404 3 1700000000", "404 3 1700000000"),
            ("10.0.0.1 3", "10.0.0.1 3 1700000000"),
            ("_a 3 1700000000", "_a 3 1700000000"),
            ("температура 3", "температура 3 1700000000"),
            ("likes.❤\u{fe0f} 3", "likes.❤\u{fe0f} 3 1700000000"),
            ("درخواست\u{200c}ها 3", "درخواست\u{200c}ها 3 1700000000"),
        ] {
            assert_eq!(validate_one_line(line), Ok(format!("{expected}\n")));
        }
    }

    #[test]
    fn a_byte_order_mark_is_dropped() {
        for line in ["\u{feff}a 1", "\u{feff}\u{feff}a 1 1700000000\r", "\u{feff} a 1", " \u{feff}a 1"] {
            assert_eq!(validate_one_line(line).as_deref(), Ok("a 1 1700000000\n"), "{line:?}");
        }
        assert_eq!(validate_one_line("\u{feff}\r").as_deref(), Ok(""));
    }
}
