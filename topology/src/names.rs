//! Validates names, escapes them for messages, and suggests corrections for typos.

use std::fmt::Write;

use crate::text::is_invisible;
use crate::text::truncate;

/// Maximum length of a mesh, node or link name, in bytes.
const MAX_NAME_BYTES: usize = 64;
/// Minimum similarity (Jaro-Winkler, 0 to 1) at which a known name is suggested.
const MIN_SIMILARITY: f64 = 0.8;
/// Maximum number of names to compare with, so that validation stays fast for a file with many unknown names.
const MAX_CANDIDATES: usize = 1000;
/// Maximum length of a string quoted in a message, in characters.
const MAX_QUOTED_CHARS: usize = 80;

/// The rule that [`is_valid_name`] checks, worded as a fix for the operator.
pub(crate) const NAME_RULE: &str =
    "use up to 64 letters, digits, `-` and `_`, beginning with a letter or digit";

/// Whether `text` is a valid name. Names appear in header values, metric labels, directories, systemd
/// instances and key paths.
pub(crate) fn is_valid_name(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
    text.len() <= MAX_NAME_BYTES
        && text.bytes().all(is_allowed)
        && text.bytes().next().is_some_and(|first| first.is_ascii_alphanumeric())
}

/// The candidate that is most similar to `word`, if any is similar enough.
pub(crate) fn closest_match<'a>(
    word: &str,
    candidates: impl IntoIterator<Item = &'a str>,
) -> Option<&'a str> {
    candidates
        .into_iter()
        .take(MAX_CANDIDATES)
        .map(|candidate| (strsim::jaro_winkler(word, candidate), candidate))
        .filter(|(similarity, _)| *similarity >= MIN_SIMILARITY)
        .max_by(|(a, _), (b, _)| a.total_cmp(b))
        .map(|(_, candidate)| candidate)
}

/// Makes a string from the file safe for terminals and logs by escaping control characters and truncating it.
pub fn escape_for_message(text: &str) -> String {
    let mut out = String::new();
    for char in truncate(text, MAX_QUOTED_CHARS).chars() {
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
            assert!(is_valid_name(good), "{good}");
        }

        for bad in ["", "-eu", "_eu", ".", "..", "a.b", "a/b", "a b", "a:b", "é", "a\n", &"a".repeat(65)] {
            assert!(!is_valid_name(bad), "{bad}");
        }
    }

    #[test]
    fn the_closest_name_is_offered_and_a_strange_one_is_not() {
        assert_eq!(closest_match("eu-hb", ["us", "eu", "edge"]), Some("eu"));
        assert_eq!(closest_match("forwrad", ["listen", "forward"]), Some("forward"));
        assert_eq!(closest_match("zebra", ["us", "eu"]), None);
        assert_eq!(closest_match("eu", []), None);
    }

    #[test]
    fn quoted_text_cannot_disturb_a_message() {
        assert_eq!(escape_for_message("a\u{1b}[31m\n"), "a\\u{1b}[31m\\u{a}");
        assert_eq!(escape_for_message("a\u{202e}b"), "a\\u{202e}b");
        assert_eq!(escape_for_message(&"x".repeat(1000)), format!("{}…", "x".repeat(80)));
    }
}
