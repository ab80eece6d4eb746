//! Shortens a rejected line for display, and keeps the part that caused the rejection.

use super::RejectionReason;

/// The characters kept at the start of a line, which identify the metric.
const HEAD_CHARS: usize = 60;
/// The characters kept on each side of the fault.
const CONTEXT_CHARS: usize = 60;

/// Returns the start of `line` and the text around its fault, with `…` in place of the rest. `reason_name` is the reason
/// as stored in a dead letter.
pub fn rejection_excerpt(reason_name: &str, line: &str) -> String {
    let chars: Vec<char> = line.chars().collect();
    if chars.len() <= HEAD_CHARS + 2 * CONTEXT_CHARS {
        return line.to_owned();
    }

    let fault = find_fault(reason_name, &chars).unwrap_or(chars.len());
    let start = fault.saturating_sub(CONTEXT_CHARS).max(HEAD_CHARS);
    let end = (start + 2 * CONTEXT_CHARS).min(chars.len());

    let mut excerpt = String::from_iter(&chars[..HEAD_CHARS]);
    if start > HEAD_CHARS {
        excerpt.push('…');
    }
    excerpt.extend(&chars[start..end]);
    if end < chars.len() {
        excerpt.push('…');
    }
    excerpt
}

/// The position of the first odd character of a bad name, of a bad timestamp, or else of the end of the name.
fn find_fault(reason_name: &str, chars: &[char]) -> Option<usize> {
    let starts_field = |pair: &[char; 2]| pair[0].is_whitespace() && !pair[1].is_whitespace();
    let ends_field = |pair: &[char; 2]| !pair[0].is_whitespace() && pair[1].is_whitespace();

    if reason_name == RejectionReason::Name.as_str() {
        chars
            .iter()
            .position(|char| !char.is_ascii_graphic() && !char.is_alphanumeric())
    } else if reason_name == RejectionReason::Timestamp.as_str() {
        chars.array_windows().rposition(starts_field)
    } else {
        chars.array_windows().position(ends_field)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_excerpt_of_a_long_line_shows_its_start_and_its_fault() {
        let long = "é".repeat(500);
        for (reason, line, fault) in [
            ("value", format!("web.{long} 12ms 1700000000"), "é 12ms 1700000000"),
            ("fields", format!("web.{long}.Local Disk.{long} 1 1700000000"), ".Local Disk."),
            ("fields", format!("web.a 1 1700000000web.b 2 {long}"), " 1700000000web.b "),
            ("fields", format!("web.{long}.end"), "é.end"),
            ("name", format!("web.{long}.a\u{200b}b.{long} 1 1700000000"), ".a\u{200b}b."),
            ("timestamp", format!("web.{long} {} yesterday", "1".repeat(200)), "1 yesterday"),
        ] {
            let excerpt = rejection_excerpt(reason, &line);
            assert!(excerpt.starts_with("web.") && excerpt.contains(fault), "{reason}: {excerpt}");
            assert!(excerpt.contains('…') && excerpt.chars().count() <= 182, "{reason}: {excerpt}");
        }
    }

    #[test]
    fn a_short_line_is_unchanged() {
        let line = format!("{} x", "a".repeat(178));
        assert_eq!(rejection_excerpt("value", &line), line);
    }
}
