use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

const NOW: i64 = 1_700_000_000;

/// A simple reference implementation of line validation. Returns `None` for a whitespace-only line.
fn reference_validate_line(line: &[u8]) -> Option<Result<(Vec<u8>, i64), RejectionReason>> {
    let content = line.strip_suffix(b"\r").unwrap_or(line);
    let fields: Vec<&[u8]> = content
        .split(|byte| b" \t".contains(byte))
        .filter(|field| !field.is_empty())
        .collect();
    if line.len() > MAX_LINE_BYTES {
        return Some(Err(RejectionReason::TooLong));
    }

    let (name, value, timestamp) = match fields[..] {
        [] => return None,
        [name, value] => (name, value, b"-1".as_slice()),
        [name, value, timestamp] => (name, value, timestamp),
        _ => return Some(Err(RejectionReason::Fields)),
    };

    let Ok(name) = std::str::from_utf8(name) else {
        return Some(Err(RejectionReason::Name));
    };
    if name.chars().any(|char| char.is_control() || char.is_whitespace()) {
        return Some(Err(RejectionReason::Name));
    }

    let Some(value) = finite_decimal(value) else {
        let word = value.strip_prefix(b"+").or(value.strip_prefix(b"-")).unwrap_or(value);
        return Some(Err(if word.eq_ignore_ascii_case(b"nan") {
            RejectionReason::Nan
        } else {
            RejectionReason::Value
        }));
    };
    let Some((timestamp, seconds)) = reference_parse_timestamp(timestamp) else {
        return Some(Err(RejectionReason::Timestamp));
    };

    let stored_line = format!("{name} {value} {timestamp}");
    if stored_line.len() > MAX_LINE_BYTES {
        return Some(Err(RejectionReason::TooLong));
    }
    Some(Ok((stored_line.into_bytes(), seconds)))
}

fn finite_decimal(value: &[u8]) -> Option<&str> {
    let value = std::str::from_utf8(value).ok()?;
    let all_digits = |text: &str| text.chars().all(|char| char.is_ascii_digit());

    let (mantissa, exponent) = match value.split_once(['e', 'E']) {
        Some((mantissa, exponent)) => (mantissa, exponent.strip_prefix(['+', '-']).unwrap_or(exponent)),
        None => (value, "0"),
    };
    let mantissa = mantissa.strip_prefix(['+', '-']).unwrap_or(mantissa);
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));

    let digits_missing = exponent.is_empty() || (whole.is_empty() && fraction.is_empty());
    let decimal = !digits_missing && all_digits(whole) && all_digits(fraction) && all_digits(exponent);
    if decimal && value.parse::<f64>().unwrap().is_finite() {
        Some(value)
    } else {
        None
    }
}

fn reference_parse_timestamp(timestamp: &[u8]) -> Option<(String, i64)> {
    let timestamp = finite_decimal(timestamp)?;
    reference_parse_plain_timestamp(timestamp)
        .or_else(|| reference_parse_plain_timestamp(&timestamp.parse::<f64>().unwrap().to_string()))
}

fn reference_parse_plain_timestamp(timestamp: &str) -> Option<(String, i64)> {
    if timestamp == "-1" {
        return Some((NOW.to_string(), NOW));
    }

    let (whole, fraction) = timestamp.split_once('.').unwrap_or((timestamp, ""));
    let has_only_digits = [whole, fraction].concat().chars().all(|char| char.is_ascii_digit());
    let seconds = whole.parse::<i128>().ok()?;
    if !has_only_digits || seconds >= 1 << 32 {
        return None;
    }
    Some((timestamp.to_owned(), i64::try_from(seconds).unwrap()))
}

/// Applies only the basic validation. The extra checks for producers are tested in `malformed`.
fn validate_now(body: &[u8]) -> ValidatedLines {
    let mut output = ValidatedLines::default();
    validate_accepted_lines(body, NOW, &mut output);
    output
}

/// Checks one line, and returns `Ok(stored)` or `Err(reason)`. The reference must agree.
fn validate_against_reference(line: &[u8]) -> Result<String, RejectionReason> {
    let output = validate_now(line);
    let reference = reference_validate_line(line.strip_suffix(b"\n").unwrap_or(line)).expect("not blank");

    match (output.valid_count(), &output.rejected[..]) {
        (1, []) => {
            let (mut stored_line, seconds) = reference.expect("the reference rejects it");
            stored_line.push(b'\n');
            assert_eq!(output.text, stored_line);
            assert_eq!(output.timestamps, Some((seconds, seconds)));
            Ok(String::from_utf8(stored_line).unwrap())
        }
        (0, []) if output.nan_count() == 1 => {
            assert_eq!(reference, Err(RejectionReason::Nan));
            Err(RejectionReason::Nan)
        }
        (0, [rejection]) => {
            assert_eq!(reference, Err(rejection.reason));
            assert!(output.text.is_empty() && output.timestamps.is_none());
            Err(rejection.reason)
        }
        other => panic!("one line gave {other:?}"),
    }
}

#[test]
fn valid_lines_are_stored_with_single_spaces_and_a_timestamp() {
    for (line, stored_line) in [
        ("a.b 1 1700000001\n", "a.b 1 1700000001\n"),
        ("a.b 1 1700000001", "a.b 1 1700000001\n"),
        ("a.b 1 1700000001\r\n", "a.b 1 1700000001\n"),
        ("a.b\t1  \t 1700000001\n", "a.b 1 1700000001\n"),
        ("  a.b 1 1700000001 \r\n", "a.b 1 1700000001\n"),
        ("a.b 1\n", "a.b 1 1700000000\n"),
        ("a.b 1 -1\n", "a.b 1 1700000000\n"),
        ("a.b 1 1700000001.75\n", "a.b 1 1700000001.75\n"),
        ("a.b 1 1700000001.\n", "a.b 1 1700000001.\n"),
        ("a.b 1 -1.0\n", "a.b 1 1700000000\n"),
        ("a.b 1 -1.000000\n", "a.b 1 1700000000\n"),
        ("a.b 1 +1700000001\n", "a.b 1 1700000001\n"),
        ("a.b 1 1.700000001E9\n", "a.b 1 1700000001\n"),
        ("a.b 1 1.7000000015e+09\n", "a.b 1 1700000001.5\n"),
        ("a.b 1 .5\n", "a.b 1 0.5\n"),
        ("a.b 1 0\n", "a.b 1 0\n"),
        ("a.b 1 4294967295\n", "a.b 1 4294967295\n"),
        ("a.b 1 01700000001\n", "a.b 1 01700000001\n"),
        ("disk;host=a;mount=/ 1 1\n", "disk;host=a;mount=/ 1 1\n"),
        ("größe.温度 1 1\n", "größe.温度 1 1\n"),
        ("a -1.50 1\n", "a -1.50 1\n"),
        ("a +1.5 1\n", "a +1.5 1\n"),
        ("a .5 1\n", "a .5 1\n"),
        ("a 5. 1\n", "a 5. 1\n"),
        ("a 1e3 1\n", "a 1e3 1\n"),
        ("a -1.5E-10 1\n", "a -1.5E-10 1\n"),
        ("a 1.7976931348623157e308 1\n", "a 1.7976931348623157e308 1\n"),
        ("a 1e-999 1\n", "a 1e-999 1\n"),
    ] {
        assert_eq!(validate_against_reference(line.as_bytes()).as_deref(), Ok(stored_line), "{line:?}");
    }
}

#[test]
fn invalid_lines_are_rejected_with_the_reason() {
    for (line, reason) in [
        ("a\n", RejectionReason::Fields),
        ("a 1 2 3\n", RejectionReason::Fields),
        ("GET / HTTP/1.1\r\n", RejectionReason::Value),
        ("a\x001 1 1\n", RejectionReason::Name),
        ("a\x0bb 1 1\n", RejectionReason::Name),
        ("a\x7fb 1 1\n", RejectionReason::Name),
        ("a\u{85}b 1 1\n", RejectionReason::Name),
        ("a\u{a0}b 1 1\n", RejectionReason::Name),
        ("a\u{2028}b 1 1\n", RejectionReason::Name),
        ("\u{3000} 1 1\n", RejectionReason::Name),
        ("a inf 1\n", RejectionReason::Value),
        ("a -Infinity 1\n", RejectionReason::Value),
        ("a nano 1\n", RejectionReason::Value),
        ("a 1_000 1\n", RejectionReason::Value),
        ("a 1,5 1\n", RejectionReason::Value),
        ("a 0x1f 1\n", RejectionReason::Value),
        ("a ١٢ 1\n", RejectionReason::Value),
        ("a . 1\n", RejectionReason::Value),
        ("a + 1\n", RejectionReason::Value),
        ("a +-1 1\n", RejectionReason::Value),
        ("a 1.2.3 1\n", RejectionReason::Value),
        ("a 1e 1\n", RejectionReason::Value),
        ("a 1e+ 1\n", RejectionReason::Value),
        ("a e5 1\n", RejectionReason::Value),
        ("a 1e1.5 1\n", RejectionReason::Value),
        ("a 1e309 1\n", RejectionReason::Value),
        ("a 1\x00 1\n", RejectionReason::Value),
        ("a 1 x\n", RejectionReason::Timestamp),
        ("a 1 -2\n", RejectionReason::Timestamp),
        ("a 1 -1.7e9\n", RejectionReason::Timestamp),
        ("a 1 inf\n", RejectionReason::Timestamp),
        ("a 1 1.5.2\n", RejectionReason::Timestamp),
        ("a 1 1.7e12\n", RejectionReason::Timestamp),
        ("a 1 nan\n", RejectionReason::Timestamp),
        ("a 1 4294967296\n", RejectionReason::Timestamp),
        ("a 1 1700000000000\n", RejectionReason::Timestamp),
        ("a 1 99999999999999999999999999\n", RejectionReason::Timestamp),
        ("a 1 1\r\r\n", RejectionReason::Timestamp),
    ] {
        assert_eq!(validate_against_reference(line.as_bytes()), Err(reason), "{line:?}");
    }
    assert_eq!(validate_against_reference(b"caf\xe9 1 1\n"), Err(RejectionReason::Name));
    assert_eq!(validate_against_reference(b"a\xc3 1 1\n"), Err(RejectionReason::Name));
}

#[test]
fn a_line_without_a_value_is_only_counted() {
    let output = validate_now(b"a nan 1\nb -NaN 1\r\nc +nan\nd 1 1\ne --nan 1\n");

    assert_eq!(output.text, b"d 1 1\n");
    assert_eq!(output.total_line_count(), 5);
    assert_eq!(output.nan_count(), 3);
    assert_eq!(output.rejected_count(), 1);
    assert_eq!(
        output.rejected,
        [RejectedLine { reason: RejectionReason::Value, line: b"e --nan 1".to_vec() }]
    );
    assert!(!validate_now(b"a nan 1\n").is_empty(), "the nan line is counted");
}

#[test]
fn an_unterminated_last_line_passes_only_if_it_is_surely_complete() {
    let check_last = |line: &str| {
        let mut output = ValidatedLines::default();
        validate_unterminated_line(line.as_bytes(), NOW, &mut output);
        let reasons: Vec<RejectionReason> =
            output.rejected.iter().map(|rejection| rejection.reason).collect();
        (output.valid_count(), reasons)
    };

    let line = "web.requests 12345 1700000000";
    for end in 1..line.len() {
        assert_eq!(check_last(&line[..end]), (0, vec![RejectionReason::Unfinished]), "{:?}", &line[..end]);
    }

    for whole in [line, "a 1 1700000000\r", "a 1 1700000000.5"] {
        assert_eq!(check_last(whole), (1, vec![]), "{whole:?}");
    }
    assert_eq!(check_last("a x 1700000000"), (0, vec![RejectionReason::Value]));

    for blank in ["", " ", "\r"] {
        assert_eq!(check_last(blank), (0, vec![]), "{blank:?}");
    }
}

#[test]
fn a_value_with_too_many_digits_overflows() {
    let value = |digits: usize| format!("a {} 1\n", "9".repeat(digits));
    assert!(validate_against_reference(value(308).as_bytes()).is_ok());
    assert_eq!(validate_against_reference(value(309).as_bytes()), Err(RejectionReason::Value));
    assert!(validate_against_reference(format!("a {}1 1\n", "0".repeat(1000)).as_bytes()).is_ok());
}

#[test]
fn the_length_limit_holds_for_the_line_as_received_and_as_stored() {
    let line = |bytes: usize, rest: &str| format!("{}{rest}", "x".repeat(bytes - rest.len()));

    assert!(validate_against_reference(line(MAX_LINE_BYTES, " 1 1700000000").as_bytes()).is_ok());
    assert_eq!(
        validate_against_reference(line(MAX_LINE_BYTES + 1, " 1 1700000000").as_bytes()),
        Err(RejectionReason::TooLong)
    );
    assert_eq!(
        validate_against_reference((line(MAX_LINE_BYTES + 1, " 1 1") + "\n").as_bytes()),
        Err(RejectionReason::TooLong)
    );
    assert_eq!(
        validate_against_reference(line(MAX_LINE_BYTES, " 1").as_bytes()),
        Err(RejectionReason::TooLong),
        "the timestamp makes the line too long"
    );
    assert!(validate_against_reference(line(MAX_LINE_BYTES - 11, " 1").as_bytes()).is_ok());

    let rejections = validate_now(&[b'x'; 10_000]).rejected;
    assert_eq!(
        rejections,
        [RejectedLine {
            reason: RejectionReason::TooLong,
            line: vec![b'x'; MAX_LINE_BYTES]
        }]
    );
}

#[test]
fn blank_lines_are_neither_stored_nor_rejected() {
    assert!(validate_now(b"").is_empty());
    assert!(validate_now(b"\n\r\n \t \n\r").is_empty());
    assert_eq!(validate_now(b"\n\na 1 1\n\n").text, b"a 1 1\n");
}

#[test]
fn garbage_is_counted_but_not_kept() {
    let garbage = "x\n".repeat(100_000) + "a b 1\n";
    let output = validate_now(garbage.as_bytes());

    assert_eq!(output.rejected.len(), MAX_LISTED_REJECTIONS);
    assert_eq!(output.rejected_count(), 100_001);
    assert_eq!(output.unlisted_rejection_counts[RejectionReason::Value as usize], 1);
}

#[test]
fn the_range_of_timestamps_covers_all_checked_lines() {
    let mut output = ValidatedLines::default();

    validate_accepted_lines(b"a 1 50.9\na 1 40\nbad\n", NOW, &mut output);
    validate_accepted_lines(b"a 1 60\n", NOW, &mut output);
    assert_eq!((output.valid_count(), output.timestamps), (3, Some((40, 60))));

    output.clear();
    assert!(output.is_empty() && output.text.is_empty() && output.timestamps.is_none());
}

#[test]
fn clock_skew_still_gives_a_valid_timestamp() {
    for (now, timestamp) in [(-5, 0), (i64::MAX, MAX_TIMESTAMP)] {
        let mut output = ValidatedLines::default();
        validate_accepted_lines(b"a 1\n", now, &mut output);
        assert_eq!(output.text, format!("a 1 {timestamp}\n").into_bytes());
    }
}

/// Generates borderline lines, in which each field is valid more often than not.
fn borderline_lines() -> impl Strategy<Value = Vec<u8>> {
    let name = prop_oneof![
        6 => "[a-z.;=/-]{1,40}".prop_map(String::into_bytes),
        1 => "\\PC{1,12}".prop_map(String::into_bytes),
        1 => vec(any::<u8>(), 0..12),
    ];
    let value = prop_oneof![
        4 => "[+-]?[0-9]{0,6}(\\.[0-9]{0,6})?",
        2 => "[+-]?[0-9]{1,3}(\\.[0-9]{0,3})?[eE][+-]?[0-9]{0,4}",
        1 => "[0-9]{290,320}",
        1 => "[-+._eEx0-9naif]{0,8}",
        1 => "[-+]?[nN][aA][nN]",
    ];
    let timestamp = prop_oneof![
        4 => "1[0-9]{9}",
        2 => "[0-9]{1,12}(\\.[0-9]{0,3})?",
        1 => "-1",
        1 => "[-+.e0-9]{0,8}",
    ];
    let blanks = prop_oneof![4 => Just(" ".to_owned()), 1 => "[ \t]{0,3}"];
    let end = prop_oneof![4 => Just("\n"), 1 => Just("\r\n"), 1 => Just("\r\r\n"), 1 => Just(" \n")];
    let indent = prop_oneof![6 => Just(String::new()), 1 => "[ \t]{0,2}"];

    (indent, name, blanks.clone(), value, blanks, timestamp, end).prop_map(
        |(indent, name, first, value, second, timestamp, end)| {
            [
                indent.as_bytes(),
                &name,
                first.as_bytes(),
                value.as_bytes(),
                second.as_bytes(),
                timestamp.as_bytes(),
                end.as_bytes(),
            ]
            .concat()
        },
    )
}

fn borderline_bodies() -> impl Strategy<Value = Vec<u8>> {
    let padding = prop_oneof![20 => Just(0usize), 1 => 4060..4110usize];
    let line = (padding, borderline_lines()).prop_map(|(padding, line)| [vec![b'p'; padding], line].concat());
    vec(line, 0..12).prop_map(|lines| lines.concat())
}

/// Applies the reference to every line of a body.
fn reference_validate_body(body: &[u8]) -> (Vec<u8>, Vec<RejectionReason>, Option<(i64, i64)>) {
    let mut lines = Vec::new();
    let mut reasons = Vec::new();
    let mut timestamps = Vec::new();

    for outcome in body.split(|byte| *byte == b'\n').filter_map(reference_validate_line) {
        match outcome {
            Ok((stored_line, seconds)) => {
                lines.extend(stored_line);
                lines.push(b'\n');
                timestamps.push(seconds);
            }
            Err(reason) => reasons.push(reason),
        }
    }

    let bounds = timestamps.iter().min().copied().zip(timestamps.iter().max().copied());
    (lines, reasons, bounds)
}

fn assert_agrees_with_reference(body: &[u8]) {
    let output = validate_now(body);
    let (lines, reasons, timestamps) = reference_validate_body(body);

    assert_eq!(output.valid_count() as usize, lines.iter().filter(|byte| **byte == b'\n').count());
    assert_eq!(output.text, lines);
    assert_eq!(output.timestamps, timestamps);

    let nan_count = reasons
        .iter()
        .filter(|reason| **reason == RejectionReason::Nan)
        .count();
    assert_eq!(output.nan_count(), nan_count as u64);
    let reasons: Vec<RejectionReason> = reasons
        .into_iter()
        .filter(|reason| *reason != RejectionReason::Nan)
        .collect();
    assert_eq!(
        output
            .rejected
            .iter()
            .map(|rejection| rejection.reason)
            .collect::<Vec<_>>(),
        reasons
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(test_support::scaled_cases(2000)))]

    #[test]
    fn the_checker_agrees_with_the_reference(body in borderline_bodies()) {
        assert_agrees_with_reference(&body);
    }

    #[test]
    fn the_checker_agrees_with_the_reference_on_any_bytes(body in vec(any::<u8>(), 0..200)) {
        assert_agrees_with_reference(&body);
    }

    #[test]
    fn stored_lines_pass_again_unchanged(body in borderline_bodies()) {
        let first_pass = validate_now(&body);
        let mut second_pass = ValidatedLines::default();
        validate_accepted_lines(&first_pass.text, NOW + 1000, &mut second_pass);

        prop_assert_eq!(&second_pass.text, &first_pass.text);
        prop_assert_eq!((second_pass.valid_count(), second_pass.timestamps, second_pass.rejected_count()), (first_pass.valid_count(), first_pass.timestamps, 0));
    }

    /// Otherwise the next node could reject a metric that has already been acknowledged.
    #[test]
    fn the_stored_lines_of_a_producer_pass_both_checks(body in borderline_bodies(), marks in "\u{feff}{0,2}") {
        let mut first_pass = ValidatedLines::default();
        validate_lines(&[marks.as_bytes(), &body].concat(), NOW, &mut first_pass);
        prop_assert!(first_pass.timestamps.is_none_or(|(earliest, _)| earliest >= MIN_TIMESTAMP));

        for rejection in &first_pass.rejected {
            rejection_hint(rejection.reason.as_str(), &rejection.line);
        }

        for check in [validate_lines, validate_accepted_lines] {
            let mut second_pass = ValidatedLines::default();
            check(&first_pass.text, NOW, &mut second_pass);
            prop_assert_eq!(&second_pass.text, &first_pass.text);
        }
    }

    #[test]
    fn a_body_may_be_split_at_any_line_end(body in borderline_bodies(), splits in vec(any::<bool>(), 12)) {
        let whole = validate_now(&body);

        let mut chunked_output = ValidatedLines::default();
        let mut chunk_start = 0;
        for (lf, is_split) in memchr::memchr_iter(b'\n', &body).zip(splits) {
            if is_split {
                validate_accepted_lines(&body[chunk_start..=lf], NOW, &mut chunked_output);
                chunk_start = lf + 1;
            }
        }
        validate_accepted_lines(&body[chunk_start..], NOW, &mut chunked_output);

        prop_assert_eq!(&chunked_output.text, &whole.text);
        prop_assert_eq!((chunked_output.valid_count(), chunked_output.timestamps), (whole.valid_count(), whole.timestamps));
        prop_assert_eq!(chunked_output.rejected, whole.rejected);
    }

    #[test]
    fn graphic_ascii_agrees_with_the_standard_library(bytes in vec(prop_oneof![9 => 0x21..=0x7eu8, 1 => any::<u8>()], 0..64)) {
        prop_assert_eq!(graphic_ascii_prefix_len(&bytes), bytes.iter().take_while(|byte| byte.is_ascii_graphic()).count());
    }
}
