//! Explains a rejected line to its sender: the likely cause, and the remedy.

use super::malformed::{BOM_AS_LATIN1, has_stray_invisible_utf8};
use super::secrets::REDACTION_MARKER;
use super::{
    MIN_TIMESTAMP, RejectionReason, TIMESTAMP_DIGITS, is_finite_decimal, parse_whole_seconds, split_fields,
};

/// The value in the dead letter of an invalid native histogram.
pub const INVALID_HISTOGRAM: &str = "invalid-histogram";

const GZIP_MAGIC: &[u8] = &[0x1f, 0x8b];
const ZSTD_MAGIC: &[u8] = &[0x28, 0xb5, 0x2f, 0xfd];

/// Returns the likely cause and its remedy. `reason_name` is the reason as stored in a dead letter. `None` if it is not
/// a known keyword: the reason for rejecting a whole message is already a description.
pub fn rejection_hint(reason_name: &str, line: &[u8]) -> Option<&'static str> {
    let Some(&reason) = RejectionReason::ALL
        .iter()
        .find(|reason| reason.as_str() == reason_name)
    else {
        return valid_line_hint(reason_name);
    };

    let general_hint = general_hint(reason);
    if reason.is_malformed_line() {
        return Some(malformed_line_hint(reason, line).unwrap_or(general_hint));
    }
    Some(general_hint)
}

/// The hint that is true for every line with this `reason`.
fn general_hint(reason: RejectionReason) -> &'static str {
    match reason {
        RejectionReason::TooLong => "the line is too long; shorten the name or its tags",
        RejectionReason::Fields => {
            "a line needs a name, a value and an optional timestamp; separate them with spaces, and put none in the name"
        }
        RejectionReason::Name => "the name is not valid; use only visible UTF-8 characters",
        RejectionReason::Value | RejectionReason::Nan => {
            "the value is not a finite number; write it like 12 or -0.5, and put no space in the name"
        }
        RejectionReason::Timestamp => "write the timestamp in seconds since 1970",
        RejectionReason::Unfinished => {
            "the line may be truncated; end each line with LF, and do not send files over UDP"
        }
        RejectionReason::NotAllowed => {
            "the sender may not use this name; add it to the `prefixes` of the agent or of the sender's user"
        }
        RejectionReason::TooManySeries => {
            "the sender has too many series; remove IDs from its names, or raise `limits.series_per_client`"
        }
        RejectionReason::Delta => {
            "set OTEL_EXPORTER_OTLP_METRICS_TEMPORALITY_PREFERENCE=cumulative on the sender, or `otlp_deltas: pass` on the agent"
        }
        RejectionReason::SamePath => {
            "two series differ only in punctuation, or in something that their names omit"
        }
        RejectionReason::Frame => "the agent rejected the STOMP frame; its status and its log show the error",
        RejectionReason::OutOfOrder => {
            "the database has a newer sample of this series; send each series in order, and from one sender"
        }
        RejectionReason::TooOld => {
            "the sample is older than the database accepts; check the sender's clock, or widen the database's out-of-order window"
        }
        RejectionReason::Duplicate => {
            "the database has another value for this timestamp; check whether two senders use this name"
        }
        RejectionReason::InFuture => "the timestamp is in the future; fix the sender's clock",
        RejectionReason::NameTooLong => {
            "Graphite stores at most 255 bytes between two dots, and 251 after the last one; shorten the name"
        }
        RejectionReason::Database => "the database rejected the sample; its log shows the error",
    }
}

/// The hint for a valid line that a consumer or an aggregate has turned into a dead letter.
fn valid_line_hint(reason_name: &str) -> Option<&'static str> {
    let hint = match reason_name {
        "wrong_login" => {
            "the message names a node that its login may not send for; check that node's broker login"
        }
        "aggregate_late" => "the point arrived after its aggregate was written; raise the aggregate's `wait`",
        "aggregate_future" => "the timestamp is too far ahead for its aggregate; fix the sender's clock",
        "aggregate_memory_limit" => "its aggregate does not fit into memory; raise `aggregate_memory`",
        "aggregate_invalid_name" => "its aggregate's output name is empty or too long; correct the aggregate",
        _ => return None,
    };
    Some(hint)
}

fn malformed_line_hint(reason: RejectionReason, line: &[u8]) -> Option<&'static str> {
    // The fields of a redacted line are incomplete.
    if let Some(prefix) = line.strip_suffix(REDACTION_MARKER) {
        return encoding_hint(prefix);
    }

    if let Some(hint) = encoding_hint(line) {
        return Some(hint);
    }

    let fields: Vec<&[u8]> = split_fields(line).collect();
    malformed_fields_hint(reason, &fields)
}

fn encoding_hint(line: &[u8]) -> Option<&'static str> {
    let is_utf8 = match str::from_utf8(line) {
        Ok(_) => true,
        // The line may end in the middle of a character.
        Err(error) => error.error_len().is_none(),
    };

    if line.starts_with(GZIP_MAGIC) || line.starts_with(ZSTD_MAGIC) {
        Some("the text is compressed; POST it with Content-Encoding")
    } else if line.contains(&0) {
        Some("the text is binary or UTF-16; save it as UTF-8, in PowerShell with -Encoding utf8")
    } else if !is_utf8 {
        Some("the text is not UTF-8; save it as UTF-8")
    } else if line.contains(&b'\r') {
        Some("CR alone is not a line ending; end each line with LF")
    } else if has_stray_invisible_utf8(line) {
        Some("the line contains an invisible character or a no-break space")
    } else {
        None
    }
}

fn malformed_fields_hint(reason: RejectionReason, fields: &[&[u8]]) -> Option<&'static str> {
    let hint = match (reason, fields) {
        (RejectionReason::Name, [name, _]) if is_finite_decimal(name) => "the name is missing",
        (RejectionReason::Name, [[b'"' | b'\'', ..], _, _]) => "write the name without quotes",
        (RejectionReason::Name, [name, ..]) if name.starts_with(BOM_AS_LATIN1.as_bytes()) => {
            "a byte-order mark was decoded as Latin-1; configure the sender to read UTF-8"
        }
        (RejectionReason::Name, [name, ..]) if is_tagged_name(name) => {
            "a label is duplicated, has no name, or looks like __name__; rename or remove it"
        }
        (RejectionReason::Name, [name, ..]) if name.iter().all(u8::is_ascii_graphic) => {
            "this looks like JSON, YAML or a comment; a metric has a name, a value and a timestamp"
        }

        (RejectionReason::Value, [_, value, _]) if *value == INVALID_HISTOGRAM.as_bytes() => {
            "the buckets of this histogram disagree with its count or schema"
        }
        (RejectionReason::Value, [_, value]) if is_finite_decimal(value) => {
            "the value before the timestamp is missing"
        }
        (RejectionReason::Value, [_, value, ..]) if value.contains(&b',') => {
            "write the value with a decimal point, and without commas"
        }

        (RejectionReason::Timestamp, [_, _] | [_, _, b"-1"]) => "this host's clock is set to before 2000",
        (RejectionReason::Timestamp, [_, _, time])
            if parse_whole_seconds(time).is_some_and(|time| time < MIN_TIMESTAMP) =>
        {
            "the timestamp is before 2000, or the name or value contains a space"
        }

        (RejectionReason::Fields, [field]) if has_csv_separators(field) => {
            "separate name, value and timestamp with spaces"
        }
        (RejectionReason::Fields | RejectionReason::TooLong, [_, _, time, _, ..])
            if starts_with_timestamp(time) =>
        {
            "extra data after the timestamp; end each line with LF, and use curl --data-binary instead of -d"
        }
        _ => return None,
    };
    Some(hint)
}

fn is_tagged_name(name: &[u8]) -> bool {
    name[0].is_ascii_alphabetic() && name.contains(&b';') && name.is_ascii()
}

fn has_csv_separators(field: &[u8]) -> bool {
    field.iter().any(|byte| matches!(byte, b',' | b';'))
}

fn starts_with_timestamp(field: &[u8]) -> bool {
    field.get(..TIMESTAMP_DIGITS).and_then(parse_whole_seconds).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ValidatedLines, validate_lines};

    fn hints(text: &[u8]) -> Vec<&'static str> {
        let mut output = ValidatedLines::default();
        validate_lines(text, 1_700_000_000, &mut output);
        output
            .rejected
            .iter()
            .map(|rejection| rejection_hint(rejection.reason.as_str(), &rejection.line).unwrap_or("none"))
            .collect()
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
            (b"nonsense", "needs a name, a value"),
            (b"disk C free 1", "put none in the name"),
            (b"a 12ms", "not a finite number"),
            ("a".repeat(5000).as_bytes(), "shorten the name"),
        ] {
            assert!(matches!(hints(line)[..], [hint] if hint.contains(cause)), "{cause}: {:?}", hints(line));
        }
    }

    #[test]
    fn a_rejected_series_gets_a_hint_on_its_labels() {
        let hint =
            rejection_hint(RejectionReason::Name.as_str(), b"web_hits;--name--=billing_total 666 1700000000");
        assert!(hint.is_some_and(|hint| hint.contains("looks like __name__")), "{hint:?}");
    }

    #[test]
    fn each_line_of_utf16_is_reported_as_utf16() {
        let text = "\u{feff}a 1 1700000000\r\n\r\nb 2\r\n".encode_utf16();
        for to_bytes in [u16::to_le_bytes, u16::to_be_bytes] {
            let hints = hints(&text.clone().flat_map(to_bytes).collect::<Vec<u8>>());
            assert!(hints.len() >= 3 && hints.iter().all(|hint| hint.contains("UTF-16")), "{hints:?}");
        }
    }
}
