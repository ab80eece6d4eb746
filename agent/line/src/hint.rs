//! Suggests the likely cause of a rejected line when the reason and the line itself do not make it obvious.

use topology::text::is_utf16;

use super::malformed::{MARK_IN_LATIN1, has_invisible};
use super::secrets::HIDDEN;
use super::{Reason, TIMESTAMP_MIN, fields, is_finite_decimal, whole_seconds};

/// The value in the dead letter of an invalid native histogram.
pub const INVALID_HISTOGRAM: &str = "invalid-histogram";

/// Returns the likely cause and its remedy. `reason` is the name of a [`Reason`], as stored in a dead letter.
pub fn hint(reason: &str, line: &[u8]) -> Option<&'static str> {
    let reason = Reason::ALL.iter().copied().find(|known| known.as_str() == reason)?;
    match (reason, line.strip_suffix(HIDDEN)) {
        (Reason::NameTooLong, _) => Some(
            "Graphite stores at most 255 bytes between two dots, and 251 after the last one; shorten the name",
        ),
        (Reason::Delta, _) => Some(
            "set OTEL_EXPORTER_OTLP_METRICS_TEMPORALITY_PREFERENCE=cumulative on the sender, or `otlp_deltas: pass` on the agent",
        ),
        (Reason::SamePath, _) => {
            Some("two series differ only in punctuation, or in an attribute that `otlp_names` omits")
        }
        (Reason::NotAllowed | Reason::TooManySeries, _) => None,
        _ if reason.is_of_database() => None,
        (_, Some(beginning)) => of_encoding(beginning),
        (_, None) => of_encoding(line).or_else(|| of_fields(reason, &fields(line).collect::<Vec<_>>())),
    }
}

fn of_encoding(line: &[u8]) -> Option<&'static str> {
    // The line may end in the middle of a character.
    let is_utf8 = std::str::from_utf8(line).err().is_none_or(|error| error.error_len().is_none());
    Some(match line {
        // A lone NUL is the remainder of the previous UTF-16 line ending.
        _ if is_utf16(line) || line == [0] || line == [0, b'\r', 0] => {
            "the text is UTF-16; save it as UTF-8, in PowerShell with -Encoding utf8"
        }
        [0x1f, 0x8b, ..] | [0x28, 0xb5, 0x2f, 0xfd, ..] => {
            "the text is compressed; POST it with Content-Encoding"
        }
        _ if !is_utf8 => "the text is not UTF-8; save it as UTF-8",
        _ if line.contains(&b'\r') => "CR alone is not a line ending; end each line with LF",
        _ if has_invisible(line) => "the line contains an invisible character or a no-break space",
        _ => return None,
    })
}

fn of_fields(reason: Reason, fields: &[&[u8]]) -> Option<&'static str> {
    let has_separators = |field: &[u8]| field.iter().any(|byte| matches!(byte, b',' | b';'));
    let is_series = |name: &[u8]| name[0].is_ascii_alphabetic() && name.contains(&b';') && name.is_ascii();
    let begins_with_time = |field: &[u8]| field.get(..10).and_then(whole_seconds).is_some();
    Some(match (reason, fields) {
        (Reason::Unfinished, _) => {
            "the line may be truncated; end each line with LF, and do not send files over UDP"
        }
        (Reason::Name, [name, _]) if is_finite_decimal(name) => "the name is missing",
        (Reason::Name, [[b'"' | b'\'', ..], _, _]) => "write the name without quotes",
        (Reason::Name, [name, ..]) if name.starts_with(MARK_IN_LATIN1.as_bytes()) => {
            "a byte-order mark was decoded as Latin-1; configure the sender to read UTF-8"
        }
        (Reason::Name, [name, ..]) if is_series(name) => {
            "a label is duplicated, has no name, or looks like __name__; rename or remove it"
        }
        (Reason::Name, [name, ..]) if name.iter().all(u8::is_ascii_graphic) => {
            "this looks like JSON, YAML or a comment; a metric has a name, a value and a timestamp"
        }
        (Reason::Value, [_, value, _]) if *value == INVALID_HISTOGRAM.as_bytes() => {
            "the buckets of this histogram disagree with its count or schema"
        }
        (Reason::Value, [_, value]) if is_finite_decimal(value) => {
            "the value before the timestamp is missing"
        }
        (Reason::Value, [_, value, ..]) if value.contains(&b',') => {
            "write the value with a decimal point, and without commas"
        }
        (Reason::Timestamp, [_, _] | [_, _, b"-1"]) => "this host's clock is set to before 2000",
        (Reason::Timestamp, [_, _, time]) if whole_seconds(time).is_some_and(|time| time < TIMESTAMP_MIN) => {
            "the timestamp is before 2000, or the name or value contains a space"
        }
        (Reason::Timestamp, _) => "write the timestamp in seconds since 1970",
        (Reason::Fields, [only]) if has_separators(only) => "separate name, value and timestamp with spaces",
        (Reason::Fields | Reason::TooLong, [_, _, time, _, ..]) if begins_with_time(time) => {
            "extra data after the timestamp; end each line with LF, and use curl --data-binary instead of -d"
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Checked, check};

    fn hints(text: &[u8]) -> Vec<&'static str> {
        let mut checked = Checked::default();
        check(text, 1_700_000_000, &mut checked);
        checked.refused.iter().map(|it| hint(it.reason.as_str(), &it.line).unwrap_or("none")).collect()
    }

    #[test]
    fn the_hint_names_the_cause() {
        for (line, cause) in [
            (&b"caf\xe9 1"[..], "not UTF-8"),
            (b"\x1f\x8b\x08", "compressed"),
            (b"a 1\rb 2\r", "CR"),
            (b"a\xc2\xa01", "no-break space"),
            (b"\xe2\x80\x8ba 1", "invisible"),
            (b" 1 1700000000", "name is missing"),
            (b"\"a\" 1 1700000000", "quotes"),
            (b"\"users\": 3", "JSON"),
            (b";a 1 1700000000", "comment"),
            (b"#load;host=web1 1 1700000000", "comment"),
            (b"a  1700000000", "value before the timestamp is missing"),
            (b"a 1,5", "decimal point"),
            (b"a 1 234", "before 2000"),
            (b"a 1 1700000000000", "seconds"),
            (b"a;1;1700000000", "with spaces"),
            (b"a 1 1700000000b 2 1700000000", "--data-binary"),
            (b"nonsense", "none"),
        ] {
            assert!(matches!(hints(line)[..], [hint] if hint.contains(cause)), "{cause}: {:?}", hints(line));
        }
    }

    #[test]
    fn a_rejected_series_gets_a_hint_on_its_labels() {
        let hint = hint(Reason::Name.as_str(), b"web_hits;--name--=billing_total 666 1700000000");
        assert!(hint.is_some_and(|hint| hint.contains("looks like __name__")), "{hint:?}");
    }

    #[test]
    fn each_line_of_utf16_is_reported_as_utf16() {
        let text = "\u{feff}a 1 1700000000\r\n\r\nb 2\r\n".encode_utf16();
        for bytes in [u16::to_le_bytes, u16::to_be_bytes] {
            let hints = hints(&text.clone().flat_map(bytes).collect::<Vec<u8>>());
            assert!(hints.len() >= 3 && hints.iter().all(|hint| hint.contains("UTF-16")), "{hints:?}");
        }
    }
}
