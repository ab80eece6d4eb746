//! Validates names, escapes them for messages, and suggests corrections for typos.

use std::fmt::Write;

use crate::text::is_invisible;

/// Maximum length of a mesh, node or link name, in bytes.
const NAME_BYTES_MAX: usize = 64;
/// Minimum similarity (Jaro-Winkler, 0 to 1) at which a known name is suggested.
const LIKENESS_MIN: f64 = 0.8;
/// Maximum number of names to compare with, so that validation stays fast for a file with many unknown names.
const CANDIDATES_MAX: usize = 1000;
/// Maximum length of a string quoted in a message, in characters.
const QUOTED_CHARS_MAX: usize = 80;

/// The rule that [`is_name`] checks, worded as a fix for the operator.
pub(crate) const NAME_RULE: &str =
    "use up to 64 letters, digits, `-` and `_`, beginning with a letter or digit";

/// Whether `text` is a valid name. Names appear in header values, metric labels, directories, systemd
/// instances and key paths.
pub(crate) fn is_name(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
    text.len() <= NAME_BYTES_MAX
        && text.bytes().all(is_allowed)
        && text.bytes().next().is_some_and(|first| first.is_ascii_alphanumeric())
}

/// The candidate that is most similar to `word`, if any is similar enough.
pub(crate) fn closest<'a>(word: &str, candidates: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    candidates
        .into_iter()
        .take(CANDIDATES_MAX)
        .map(|candidate| (strsim::jaro_winkler(word, candidate), candidate))
        .filter(|(similarity, _)| *similarity >= LIKENESS_MIN)
        .max_by(|(a, _), (b, _)| a.total_cmp(b))
        .map(|(_, candidate)| candidate)
}

/// Makes a string from the file safe for terminals and logs by escaping control characters and truncating it.
pub fn plain(text: &str) -> String {
    let mut out = String::new();
    for (index, char) in text.chars().enumerate() {
        if index == QUOTED_CHARS_MAX {
            out.push_str("...");
            break;
        }

        if is_invisible(char) {
            // Writing into a String does not fail.
            _ = write!(out, "{}", char.escape_unicode());
        } else {
            out.push(char);
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_fit_headers_metrics_and_paths() {
        for good in ["eu", "us-east_1", "7", &"a".repeat(64)] {
            assert!(is_name(good), "{good}");
        }

        for bad in ["", "-eu", "_eu", ".", "..", "a.b", "a/b", "a b", "a:b", "é", "a\n", &"a".repeat(65)] {
            assert!(!is_name(bad), "{bad}");
        }
    }

    #[test]
    fn the_closest_name_is_offered_and_a_strange_one_is_not() {
        assert_eq!(closest("eu-hb", ["us", "eu", "edge"]), Some("eu"));
        assert_eq!(closest("forwrad", ["listen", "forward"]), Some("forward"));
        assert_eq!(closest("zebra", ["us", "eu"]), None);
        assert_eq!(closest("eu", []), None);
    }

    #[test]
    fn quoted_text_cannot_disturb_a_message() {
        assert_eq!(plain("a\u{1b}[31m\n"), "a\\u{1b}[31m\\u{a}");
        assert_eq!(plain("a\u{202e}b"), "a\\u{202e}b");
        assert_eq!(plain(&"x".repeat(1000)), format!("{}...", "x".repeat(80)));
    }
}
