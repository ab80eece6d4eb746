//! Normalizes stored lines into a form that every receiver parses correctly.
//!
//! Like carbon, line validation accepts `+1.5`, `.5` and `5.`. VictoriaMetrics drops some of these lines and stores
//! `-5.` as 5, and carbon-c-relay turns `.50` into 50. Exponents, leading zeros and long digit strings are safe.

use memchr::{memchr, memchr_iter, memmem};
use topology::exporter_label;

use crate::batch::name_and_timestamp;

/// Byte sequences that suggest a line needs rewriting: a number with a leading `+` or a bare decimal point, or an
/// internal tag (`=|`). `may_need_rewriting` also looks for tags that start with a symbol.
const REWRITE_PATTERNS: [&[u8]; 6] = [b" +", b" .", b" -.", b". ", b".\n", b"=|"];

/// Rewrites the lines in `text[start..]` for Graphite. Numbers are reformatted but keep their values, internal tags are
/// removed, and a tag that resembles `__name__` gets a `_` prefix. Lines that carry a non-finite value are removed.
pub(super) fn normalize_lines(text: &mut Vec<u8>, start: usize) {
    if !may_need_rewriting(&text[start..]) {
        return;
    }

    let lines = text.split_off(start);
    for line in lines.split_inclusive(|&byte| byte == b'\n') {
        write_normalized_line(line, text);
    }
}

fn may_need_rewriting(lines: &[u8]) -> bool {
    if REWRITE_PATTERNS
        .iter()
        .any(|pattern| memmem::find(lines, pattern).is_some())
    {
        return true;
    }

    // A tag that starts with a symbol is rare, and may be mistaken for the series name.
    memchr_iter(b';', lines).any(|semicolon| {
        lines
            .get(semicolon + 1)
            .is_some_and(|byte| !byte.is_ascii_alphanumeric())
    })
}

/// The last line of `text` with the same name and timestamp as its first line. This is the first line itself if no
/// later one matches. Returns `None` only if `text` is empty.
pub(super) fn last_line_for_first_point(text: &[u8]) -> Option<&[u8]> {
    let mut lines = text.split_inclusive(|&byte| byte == b'\n');
    let first_line = lines.next()?;
    let last_update = lines.rfind(|line| name_and_timestamp(line) == name_and_timestamp(first_line));
    Some(last_update.unwrap_or(first_line))
}

/// Writes `name value timestamp`, terminated by LF. Skips NaN, infinity and stale markers, which Graphite cannot
/// represent.
fn write_normalized_line(line: &[u8], output: &mut Vec<u8>) {
    let mut fields = line.splitn(2, |&byte| byte == b' ');
    let name = fields.next().unwrap_or_default();
    match std::str::from_utf8(name) {
        Ok(name) if exporter_label::sample::split_non_finite_value(name).is_some() => return,
        Ok(name) => exporter_label::write_graphite_name(name, output),
        Err(_) => output.extend_from_slice(name),
    }

    let numbers = fields.next().unwrap_or_default();
    for number in numbers.split(|&byte| byte == b' ') {
        output.push(b' ');
        write_normalized_number(number, output);
    }
}

/// Writes a decimal number with no leading `+` and with digits on both sides of any decimal point. Trailing bytes are
/// preserved.
fn write_normalized_number(number: &[u8], output: &mut Vec<u8>) {
    let mut digits = number.strip_prefix(b"+").unwrap_or(number);
    if let Some(magnitude) = digits.strip_prefix(b"-") {
        output.push(b'-');
        digits = magnitude;
    }

    let point_index = memchr(b'.', digits).unwrap_or(digits.len());
    let (integer, fraction) = digits.split_at(point_index);
    if integer.is_empty() {
        output.push(b'0');
    } else {
        output.extend_from_slice(integer);
    }

    // Keep the decimal point only if a digit follows it.
    let after_point = fraction.get(1..).unwrap_or_default();
    if after_point.first().is_some_and(u8::is_ascii_digit) {
        output.extend_from_slice(fraction);
    } else {
        output.extend_from_slice(after_point);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_line_to_repeat_has_the_last_value_of_the_first_point() {
        for (text, line) in [
            ("", None),
            ("a 1 10\nb 2 10\na 3 20\n", Some("a 1 10\n")),
            ("a 1 10\na 2 10\na 3 10\nab 4 10\n", Some("a 3 10\n")),
        ] {
            assert_eq!(last_line_for_first_point(text.as_bytes()), line.map(str::as_bytes), "{text}");
        }
    }

    fn normalize_text(lines: &str) -> String {
        let mut text = lines.as_bytes().to_vec();
        normalize_lines(&mut text, 0);
        String::from_utf8(text).expect("text stays text")
    }

    #[test]
    fn numbers_have_no_plus_and_digits_around_the_point() {
        for (number, expected) in [
            ("+45.0", "45.0"),
            (".50", "0.50"),
            ("-.5", "-0.5"),
            ("+.5e-3", "0.5e-3"),
            ("45.", "45"),
            ("-45.", "-45"),
            ("5.e1", "5e1"),
        ] {
            assert_eq!(normalize_text(&format!("a. {number} 17.\n")), format!("a. {expected} 17\n"));
        }
    }

    #[test]
    fn exporter_labels_are_omitted() {
        assert_eq!(normalize_text("a;b=|l=x%20y;b=x_y 1 1\n"), "a;b=x_y 1 1\n");
    }

    #[test]
    fn samples_without_a_number_are_omitted() {
        let lines = "a;packetboat%bits=|7ff0000000000002 0 1\na.b;packetboat%verbatim=|1;c=d 1 1\n";
        assert_eq!(normalize_text(lines), "a.b;c=d 1 1\n");
    }

    #[test]
    fn lines_before_the_new_ones_stay() {
        let mut text = b"a +1 1\nb +1 1\n".to_vec();
        normalize_lines(&mut text, 7);
        assert_eq!(text, b"a +1 1\nb 1 1\n");
    }

    proptest! {
        #[test]
        fn a_value_stays_exactly_the_same(
            lines in prop::collection::vec(
                ("[a-z.+-]{1,5}", "[+-]?([0-9]{1,20}[.]?[0-9]{0,20}|[.][0-9]{1,9})(e[+-]?[0-9]{1,2})?", "[0-9]{1,10}([.][0-9]{0,3})?"),
                1..5,
            ),
        ) {
            let text: String =
                lines.iter().map(|(name, value, time)| format!("{name} {value} {time}\n")).collect();

            let text = normalize_text(&text);

            prop_assert_eq!(text.lines().count(), lines.len());
            for (line, (name, value, time)) in text.lines().zip(&lines) {
                let fields: Vec<&str> = line.split(' ').collect();
                let float_bits = |text: &str| text.parse::<f64>().map(f64::to_bits).ok();
                prop_assert_eq!(fields[0], name);
                prop_assert_eq!([float_bits(fields[1]), float_bits(fields[2])], [float_bits(value), float_bits(time)]);

                for number in &fields[1..] {
                    let digits = number.strip_prefix('-').unwrap_or(number);
                    prop_assert!(digits.starts_with(|char: char| char.is_ascii_digit()), "{}", line);

                    // Every receiver reads `5.e1`.
                    let may_follow_point = |char: char| char.is_ascii_digit() || char == 'e';
                    let is_trailing_point = |(index, _)| !digits[index + 1..].starts_with(may_follow_point);
                    prop_assert!(!digits.match_indices('.').any(is_trailing_point), "{}", line);
                }
            }
        }
    }
}
