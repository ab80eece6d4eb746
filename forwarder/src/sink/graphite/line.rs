//! Normalizes stored lines into a form that every receiver parses correctly.
//!
//! Like carbon, line validation accepts `+1.5`, `.5` and `5.`. VictoriaMetrics drops some of these lines and stores
//! `-5.` as 5, and carbon-c-relay turns `.50` into 50. Exponents, leading zeros and long digit strings are safe.

use memchr::{memchr, memchr_iter, memmem};
use topology::exporter_label;

/// Every line that needs rewriting contains one of these patterns. Few other lines do.
const SIGNS: [&[u8]; 6] = [b" +", b" .", b" -.", b". ", b".\n", b"=|"];

/// Rewrites the lines in `text[from..]` without changing their numeric values.
pub(super) fn rewrite(text: &mut Vec<u8>, from: usize) {
    let lines = &text[from..];
    // A tag that starts with a symbol is rare, and may be mistaken for the series name.
    let is_strange = |at: usize| lines.get(at + 1).is_some_and(|byte| !byte.is_ascii_alphanumeric());
    if SIGNS.iter().all(|sign| memmem::find(lines, sign).is_none())
        && !memchr_iter(b';', lines).any(is_strange)
    {
        return;
    }
    let lines = text.split_off(from);
    for line in lines.split_inclusive(|&byte| byte == b'\n') {
        write_line(line, text);
    }
}

/// The last line of `text` with the same name and timestamp as its first line.
pub(super) fn last_of_first_point(text: &[u8]) -> Option<&[u8]> {
    fn point(line: &[u8]) -> impl Iterator<Item = &[u8]> {
        line.split(|&byte| byte == b' ').step_by(2)
    }
    let mut lines = text.split_inclusive(|&byte| byte == b'\n');
    let first = lines.next()?;
    Some(lines.rfind(|line| point(line).eq(point(first))).unwrap_or(first))
}

/// Writes `name value timestamp`, terminated by LF. Skips NaN, infinity and stale markers, which Graphite cannot
/// represent.
fn write_line(line: &[u8], into: &mut Vec<u8>) {
    let mut fields = line.splitn(2, |&byte| byte == b' ');
    let name = fields.next().unwrap_or_default();
    match std::str::from_utf8(name) {
        Ok(name) if exporter_label::sample::split_value(name).is_some() => return,
        Ok(name) => exporter_label::write_for_graphite(name, into),
        Err(_) => into.extend_from_slice(name),
    }
    for number in fields.next().unwrap_or_default().split(|&byte| byte == b' ') {
        into.push(b' ');
        write_number(number, into);
    }
}

/// Writes a decimal number with no leading `+` and with digits on both sides of any decimal point. Trailing bytes are
/// preserved.
fn write_number(number: &[u8], into: &mut Vec<u8>) {
    let number = number.strip_prefix(b"+").unwrap_or(number);
    let digits = number.strip_prefix(b"-").unwrap_or(number);
    into.extend_from_slice(&number[..number.len() - digits.len()]);
    let (whole, fraction) = digits.split_at(memchr(b'.', digits).unwrap_or(digits.len()));
    into.extend_from_slice(if whole.is_empty() { b"0" } else { whole });
    let has_digits = fraction.get(1).is_some_and(u8::is_ascii_digit);
    into.extend_from_slice(if has_digits { fraction } else { fraction.get(1..).unwrap_or_default() });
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
            assert_eq!(last_of_first_point(text.as_bytes()), line.map(str::as_bytes), "{text}");
        }
    }

    fn rewritten(lines: &str) -> String {
        let mut text = lines.as_bytes().to_vec();
        rewrite(&mut text, 0);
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
            assert_eq!(rewritten(&format!("a. {number} 17.\n")), format!("a. {expected} 17\n"));
        }
    }

    #[test]
    fn the_labels_of_exporters_are_left_out() {
        assert_eq!(rewritten("a;b=|l=x%20y;b=x_y 1 1\n"), "a;b=x_y 1 1\n");
    }

    #[test]
    fn samples_without_a_number_are_left_out() {
        let lines = "a;packetboat%bits=|7ff0000000000002 0 1\na.b;packetboat%verbatim=|1;c=d 1 1\n";
        assert_eq!(rewritten(lines), "a.b;c=d 1 1\n");
    }

    #[test]
    fn lines_before_the_new_ones_stay() {
        let mut text = b"a +1 1\nb +1 1\n".to_vec();
        rewrite(&mut text, 7);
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
            let text = rewritten(&text);
            prop_assert_eq!(text.lines().count(), lines.len());
            for (line, (name, value, time)) in text.lines().zip(&lines) {
                let fields: Vec<&str> = line.split(' ').collect();
                let number = |text: &str| text.parse::<f64>().map(f64::to_bits).ok();
                prop_assert_eq!(fields[0], name);
                prop_assert_eq!([number(fields[1]), number(fields[2])], [number(value), number(time)]);
                for number in &fields[1..] {
                    let digits = number.strip_prefix('-').unwrap_or(number);
                    prop_assert!(digits.starts_with(|char: char| char.is_ascii_digit()), "{}", line);
                    // Every receiver reads `5.e1`.
                    let fits = |char: char| char.is_ascii_digit() || char == 'e';
                    let is_cut = |(at, _)| !digits[at + 1..].starts_with(fits);
                    prop_assert!(!digits.match_indices('.').any(is_cut), "{}", line);
                }
            }
        }
    }
}
