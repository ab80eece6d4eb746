//! Hides secrets in refused lines. A header or a settings file that was sent by mistake must not put a passcode among the
//! dead letters, which the page of the node shows.

use memchr::memmem;

/// A key with one of these words may name a secret.
const KEYS: [&str; 8] = ["auth", "cookie", "credential", "key", "pass", "pwd", "secret", "token"];
/// A secret follows these words at once.
const SCHEMES: [&str; 2] = ["basic ", "bearer "];
const HIDDEN: &[u8] = b" (hidden)";

/// Cuts `line` where a secret may begin.
pub(super) fn hide(line: &mut Vec<u8>) {
    if let Some(at) = start_of_secret(&line.to_ascii_lowercase()) {
        line.truncate(at);
        line.extend_from_slice(HIDDEN);
    }
}

fn start_of_secret(line: &[u8]) -> Option<usize> {
    let find = |word: &str| memmem::find(line, word.as_bytes());
    let key = KEYS.into_iter().filter_map(find).min();
    let behind_key = key.and_then(|key| Some(key + memchr::memchr2(b':', b'=', &line[key..])? + 1));
    // The words may also end a metric's name: `plans.basic 1 x`.
    let is_word = |at: &usize| *at == 0 || matches!(line[at - 1], b' ' | b':' | b'"' | b'\'');
    let schemes =
        SCHEMES.into_iter().filter_map(|scheme| Some(find(scheme).filter(is_word)? + scheme.len() - 1));
    let url = find("://").filter(|at| line[*at..].contains(&b'@')).map(|at| at + "://".len());
    schemes.chain(behind_key).chain(url).min()
}

#[cfg(test)]
mod tests {
    use crate::line::{Checked, check};

    #[test]
    fn a_refused_line_keeps_no_secret() {
        for (line, kept) in [
            ("Authorization: Basic d2ViOnNlY3JldA==", "Authorization: (hidden)"),
            ("X-Api-Key: 12345678", "X-Api-Key: (hidden)"),
            ("passcode:correct horse", "passcode: (hidden)"),
            ("  \"db_password\": \"x\",", "  \"db_password\": (hidden)"),
            ("SECRET = 7", "SECRET = (hidden)"),
            ("Bearer abc", "Bearer (hidden)"),
            ("url = https://web:x@db/", "url = https:// (hidden)"),
            ("auth.tokens 1,5 1700000000", "auth.tokens 1,5 1700000000"),
            ("plans.basic 1 x", "plans.basic 1 x"),
        ] {
            let mut checked = Checked::default();
            check(line.as_bytes(), 1_700_000_000, &mut checked);
            assert_eq!(String::from_utf8_lossy(&checked.refused[0].line), kept);
        }
    }
}
