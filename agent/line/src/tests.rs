use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

const NOW: i64 = 1_700_000_000;

/// A simple reference implementation of line validation. Returns `None` for a whitespace-only line.
fn reference(line: &[u8]) -> Option<Result<(Vec<u8>, i64), Reason>> {
    let content = line.strip_suffix(b"\r").unwrap_or(line);
    let fields: Vec<&[u8]> =
        content.split(|byte| b" \t".contains(byte)).filter(|field| !field.is_empty()).collect();
    if line.len() > LINE_BYTES_MAX {
        return Some(Err(Reason::TooLong));
    }

    let (name, value, timestamp) = match fields[..] {
        [] => return None,
        [name, value] => (name, value, b"-1".as_slice()),
        [name, value, timestamp] => (name, value, timestamp),
        _ => return Some(Err(Reason::Fields)),
    };

    let Ok(name) = std::str::from_utf8(name) else {
        return Some(Err(Reason::Name));
    };
    if name.chars().any(|char| char.is_control() || char.is_whitespace()) {
        return Some(Err(Reason::Name));
    }

    let Some(value) = finite_decimal(value) else {
        let word = value.strip_prefix(b"+").or(value.strip_prefix(b"-")).unwrap_or(value);
        return Some(Err(if word.eq_ignore_ascii_case(b"nan") { Reason::Nan } else { Reason::Value }));
    };
    let Some((timestamp, seconds)) = seconds(timestamp) else {
        return Some(Err(Reason::Timestamp));
    };

    let stored_line = format!("{name} {value} {timestamp}");
    if stored_line.len() > LINE_BYTES_MAX {
        return Some(Err(Reason::TooLong));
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
    if decimal && value.parse::<f64>().unwrap().is_finite() { Some(value) } else { None }
}

fn seconds(timestamp: &[u8]) -> Option<(String, i64)> {
    let timestamp = finite_decimal(timestamp)?;
    plain_seconds(timestamp).or_else(|| plain_seconds(&timestamp.parse::<f64>().unwrap().to_string()))
}

fn plain_seconds(timestamp: &str) -> Option<(String, i64)> {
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
fn check_now(body: &[u8]) -> Checked {
    let mut output = Checked::default();
    check_accepted(body, NOW, &mut output);
    output
}

/// Checks one line, and returns `Ok(stored)` or `Err(reason)`. The reference must agree.
fn verdict(line: &[u8]) -> Result<String, Reason> {
    let output = check_now(line);
    let reference = reference(line.strip_suffix(b"\n").unwrap_or(line)).expect("not blank");

    match (output.count(), &output.refused[..]) {
        (1, []) => {
            let (mut stored_line, seconds) = reference.expect("the reference rejects it");
            stored_line.push(b'\n');
            assert_eq!(output.lines, stored_line);
            assert_eq!(output.timestamps, Some((seconds, seconds)));
            Ok(String::from_utf8(stored_line).unwrap())
        }
        (0, []) if output.nan_count() == 1 => {
            assert_eq!(reference, Err(Reason::Nan));
            Err(Reason::Nan)
        }
        (0, [rejection]) => {
            assert_eq!(reference, Err(rejection.reason));
            assert!(output.lines.is_empty() && output.timestamps.is_none());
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
        assert_eq!(verdict(line.as_bytes()).as_deref(), Ok(stored_line), "{line:?}");
    }
}

#[test]
fn invalid_lines_are_rejected_with_the_reason() {
    for (line, reason) in [
        ("a\n", Reason::Fields),
        ("a 1 2 3\n", Reason::Fields),
        ("GET / HTTP/1.1\r\n", Reason::Value),
        ("a\x001 1 1\n", Reason::Name),
        ("a\x0bb 1 1\n", Reason::Name),
        ("a\x7fb 1 1\n", Reason::Name),
        ("a\u{85}b 1 1\n", Reason::Name),
        ("a\u{a0}b 1 1\n", Reason::Name),
        ("a\u{2028}b 1 1\n", Reason::Name),
        ("\u{3000} 1 1\n", Reason::Name),
        ("a inf 1\n", Reason::Value),
        ("a -Infinity 1\n", Reason::Value),
        ("a nano 1\n", Reason::Value),
        ("a 1_000 1\n", Reason::Value),
        ("a 1,5 1\n", Reason::Value),
        ("a 0x1f 1\n", Reason::Value),
        ("a ١٢ 1\n", Reason::Value),
        ("a . 1\n", Reason::Value),
        ("a + 1\n", Reason::Value),
        ("a +-1 1\n", Reason::Value),
        ("a 1.2.3 1\n", Reason::Value),
        ("a 1e 1\n", Reason::Value),
        ("a 1e+ 1\n", Reason::Value),
        ("a e5 1\n", Reason::Value),
        ("a 1e1.5 1\n", Reason::Value),
        ("a 1e309 1\n", Reason::Value),
        ("a 1\x00 1\n", Reason::Value),
        ("a 1 x\n", Reason::Timestamp),
        ("a 1 -2\n", Reason::Timestamp),
        ("a 1 -1.7e9\n", Reason::Timestamp),
        ("a 1 inf\n", Reason::Timestamp),
        ("a 1 1.5.2\n", Reason::Timestamp),
        ("a 1 1.7e12\n", Reason::Timestamp),
        ("a 1 nan\n", Reason::Timestamp),
        ("a 1 4294967296\n", Reason::Timestamp),
        ("a 1 1700000000000\n", Reason::Timestamp),
        ("a 1 99999999999999999999999999\n", Reason::Timestamp),
        ("a 1 1\r\r\n", Reason::Timestamp),
    ] {
        assert_eq!(verdict(line.as_bytes()), Err(reason), "{line:?}");
    }
    assert_eq!(verdict(b"caf\xe9 1 1\n"), Err(Reason::Name));
    assert_eq!(verdict(b"a\xc3 1 1\n"), Err(Reason::Name));
}

#[test]
fn a_line_without_a_value_is_only_counted() {
    let output = check_now(b"a nan 1\nb -NaN 1\r\nc +nan\nd 1 1\ne --nan 1\n");

    assert_eq!(output.lines, b"d 1 1\n");
    assert_eq!(output.line_count(), 5);
    assert_eq!(output.nan_count(), 3);
    assert_eq!(output.refused_count(), 1);
    assert_eq!(output.refused, [Refused { reason: Reason::Value, line: b"e --nan 1".to_vec() }]);
    assert!(!check_now(b"a nan 1\n").is_empty(), "the nan line is counted");
}

#[test]
fn an_unterminated_last_line_passes_only_if_it_is_surely_complete() {
    let check_last = |line: &str| {
        let mut output = Checked::default();
        check_last(line.as_bytes(), NOW, &mut output);
        let reasons: Vec<Reason> = output.refused.iter().map(|rejection| rejection.reason).collect();
        (output.count(), reasons)
    };

    let line = "web.requests 12345 1700000000";
    for end in 1..line.len() {
        assert_eq!(check_last(&line[..end]), (0, vec![Reason::Unfinished]), "{:?}", &line[..end]);
    }

    for whole in [line, "a 1 1700000000\r", "a 1 1700000000.5"] {
        assert_eq!(check_last(whole), (1, vec![]), "{whole:?}");
    }
    assert_eq!(check_last("a x 1700000000"), (0, vec![Reason::Value]));

    for blank in ["", " ", "\r"] {
        assert_eq!(check_last(blank), (0, vec![]), "{blank:?}");
    }
}

#[test]
fn a_value_with_too_many_digits_overflows() {
    let value = |digits: usize| format!("a {} 1\n", "9".repeat(digits));
    assert!(verdict(value(308).as_bytes()).is_ok());
    assert_eq!(verdict(value(309).as_bytes()), Err(Reason::Value));
    assert!(verdict(format!("a {}1 1\n", "0".repeat(1000)).as_bytes()).is_ok());
}

#[test]
fn the_length_limit_holds_for_the_line_as_received_and_as_stored() {
    let line = |bytes: usize, rest: &str| format!("{}{rest}", "x".repeat(bytes - rest.len()));

    assert!(verdict(line(LINE_BYTES_MAX, " 1 1700000000").as_bytes()).is_ok());
    assert_eq!(verdict(line(LINE_BYTES_MAX + 1, " 1 1700000000").as_bytes()), Err(Reason::TooLong));
    assert_eq!(verdict((line(LINE_BYTES_MAX + 1, " 1 1") + "\n").as_bytes()), Err(Reason::TooLong));
    assert_eq!(
        verdict(line(LINE_BYTES_MAX, " 1").as_bytes()),
        Err(Reason::TooLong),
        "the timestamp makes the line too long"
    );
    assert!(verdict(line(LINE_BYTES_MAX - 11, " 1").as_bytes()).is_ok());

    let rejections = check_now(&[b'x'; 10_000]).refused;
    assert_eq!(rejections, [Refused { reason: Reason::TooLong, line: vec![b'x'; LINE_BYTES_MAX] }]);
}

#[test]
fn blank_lines_are_neither_stored_nor_rejected() {
    assert!(check_now(b"").is_empty());
    assert!(check_now(b"\n\r\n \t \n\r").is_empty());
    assert_eq!(check_now(b"\n\na 1 1\n\n").lines, b"a 1 1\n");
}

#[test]
fn garbage_is_counted_but_not_kept() {
    let garbage = "x\n".repeat(100_000) + "a b 1\n";
    let output = check_now(garbage.as_bytes());

    assert_eq!(output.refused.len(), REFUSED_KEPT_MAX);
    assert_eq!(output.refused_count(), 100_001);
    assert_eq!(output.refused_only_counted[Reason::Value as usize], 1);
}

#[test]
fn the_range_of_timestamps_covers_all_checked_lines() {
    let mut output = Checked::default();

    check_accepted(b"a 1 50.9\na 1 40\nbad\n", NOW, &mut output);
    check_accepted(b"a 1 60\n", NOW, &mut output);
    assert_eq!((output.count(), output.timestamps), (3, Some((40, 60))));

    output.clear();
    assert!(output.is_empty() && output.lines.is_empty() && output.timestamps.is_none());
}

#[test]
fn clock_skew_still_gives_a_valid_timestamp() {
    for (now, timestamp) in [(-5, 0), (i64::MAX, TIMESTAMP_MAX)] {
        let mut output = Checked::default();
        check_accepted(b"a 1\n", now, &mut output);
        assert_eq!(output.lines, format!("a 1 {timestamp}\n").into_bytes());
    }
}

/// Generates borderline lines, in which each field is valid more often than not.
fn near_lines() -> impl Strategy<Value = Vec<u8>> {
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

fn near_bodies() -> impl Strategy<Value = Vec<u8>> {
    let padding = prop_oneof![20 => Just(0usize), 1 => 4060..4110usize];
    let line = (padding, near_lines()).prop_map(|(padding, line)| [vec![b'p'; padding], line].concat());
    vec(line, 0..12).prop_map(|lines| lines.concat())
}

/// Applies the reference to every line of a body.
fn reference_of(body: &[u8]) -> (Vec<u8>, Vec<Reason>, Option<(i64, i64)>) {
    let mut lines = Vec::new();
    let mut reasons = Vec::new();
    let mut timestamps = Vec::new();

    for outcome in body.split(|byte| *byte == b'\n').filter_map(reference) {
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

fn agrees_with_the_reference(body: &[u8]) {
    let output = check_now(body);
    let (lines, reasons, timestamps) = reference_of(body);

    assert_eq!(output.count() as usize, lines.iter().filter(|byte| **byte == b'\n').count());
    assert_eq!(output.lines, lines);
    assert_eq!(output.timestamps, timestamps);

    let nan_count = reasons.iter().filter(|reason| **reason == Reason::Nan).count();
    assert_eq!(output.nan_count(), nan_count as u64);
    let reasons: Vec<Reason> = reasons.into_iter().filter(|reason| *reason != Reason::Nan).collect();
    assert_eq!(output.refused.iter().map(|rejection| rejection.reason).collect::<Vec<_>>(), reasons);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(crate::cases::scaled(2000)))]

    #[test]
    fn the_checker_agrees_with_the_reference(body in near_bodies()) {
        agrees_with_the_reference(&body);
    }

    #[test]
    fn the_checker_agrees_with_the_reference_on_any_bytes(body in vec(any::<u8>(), 0..200)) {
        agrees_with_the_reference(&body);
    }

    #[test]
    fn stored_lines_pass_again_unchanged(body in near_bodies()) {
        let first_pass = check_now(&body);
        let mut second_pass = Checked::default();
        check_accepted(&first_pass.lines, NOW + 1000, &mut second_pass);

        prop_assert_eq!(&second_pass.lines, &first_pass.lines);
        prop_assert_eq!((second_pass.count(), second_pass.timestamps, second_pass.refused_count()), (first_pass.count(), first_pass.timestamps, 0));
    }

    /// Otherwise the next node could reject a metric that has already been acknowledged.
    #[test]
    fn the_stored_lines_of_a_producer_pass_both_checks(body in near_bodies(), marks in "\u{feff}{0,2}") {
        let mut first_pass = Checked::default();
        check(&[marks.as_bytes(), &body].concat(), NOW, &mut first_pass);
        prop_assert!(first_pass.timestamps.is_none_or(|(earliest, _)| earliest >= TIMESTAMP_MIN));

        for rejection in &first_pass.refused {
            hint(rejection.reason.as_str(), &rejection.line);
        }

        for check in [check, check_accepted] {
            let mut second_pass = Checked::default();
            check(&first_pass.lines, NOW, &mut second_pass);
            prop_assert_eq!(&second_pass.lines, &first_pass.lines);
        }
    }

    #[test]
    fn a_body_may_be_split_at_any_line_end(body in near_bodies(), splits in vec(any::<bool>(), 12)) {
        let whole = check_now(&body);

        let mut chunked_output = Checked::default();
        let mut chunk_start = 0;
        for (lf, is_split) in memchr::memchr_iter(b'\n', &body).zip(splits) {
            if is_split {
                check_accepted(&body[chunk_start..=lf], NOW, &mut chunked_output);
                chunk_start = lf + 1;
            }
        }
        check_accepted(&body[chunk_start..], NOW, &mut chunked_output);

        prop_assert_eq!(&chunked_output.lines, &whole.lines);
        prop_assert_eq!((chunked_output.count(), chunked_output.timestamps), (whole.count(), whole.timestamps));
        prop_assert_eq!(chunked_output.refused, whole.refused);
    }

    #[test]
    fn graphic_ascii_agrees_with_the_standard_library(bytes in vec(prop_oneof![9 => 0x21..=0x7eu8, 1 => any::<u8>()], 0..64)) {
        prop_assert_eq!(graphic_ascii(&bytes), bytes.iter().take_while(|byte| byte.is_ascii_graphic()).count());
    }
}
