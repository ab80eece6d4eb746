//! Redacts secrets in rejected lines. A header or configuration file sent by mistake must not leak a passcode into the
//! dead letters, which the node's web page shows.

use memchr::{memmem, memrchr};

use super::{TIMESTAMP_DIGITS, count_leading_digits, split_fields};

/// A secret may follow a key that ends with one of these words. `-u` is curl's option for a login.
const SECRET_KEY_SUFFIXES: [&str; 17] = [
    "auth",
    "authorization",
    "basic",
    "bearer",
    "cookie",
    "credential",
    "credentials",
    "key",
    "pass",
    "passcode",
    "passphrase",
    "passwd",
    "password",
    "pwd",
    "secret",
    "token",
    " -u",
];
/// The separators between a key and its value.
const KEY_VALUE_SEPARATORS: &[u8] = b"\"' \t:=>";
/// An alphanumeric word of at least this length may be a token, or a line of a private key.
const MIN_TOKEN_BYTES: usize = 32;
/// The replacement for a secret.
pub(super) const REDACTION_MARKER: &[u8] = b"(hidden)";

/// Truncates `line` where a secret may begin.
pub fn truncate_at_secret(line: &mut Vec<u8>) {
    // Removing the NULs turns UTF-16 into searchable text.
    let text: Vec<u8> = line
        .iter()
        .filter(|byte| **byte != 0)
        .map(u8::to_ascii_lowercase)
        .collect();
    let Some(secret_start) = find_secret_start(&text) else {
        return;
    };

    // Keep the prefix with its NULs, which reveal the encoding.
    let mut text_offsets = (0..line.len()).filter(|&offset| line[offset] != 0);
    let prefix_len = text_offsets.nth(secret_start).unwrap_or(line.len());
    line.truncate(prefix_len);
    line.extend_from_slice(REDACTION_MARKER);
}

/// Returns the offset of the first possible secret in a lowercase `line`.
fn find_secret_start(line: &[u8]) -> Option<usize> {
    if looks_like_token(line.trim_ascii()) {
        return Some(0);
    }

    match (find_value_of_secret_key(line), find_url_credentials(line)) {
        (Some(value_start), Some(credentials_start)) => Some(value_start.min(credentials_start)),
        (Some(start), None) | (None, Some(start)) => Some(start),
        (None, None) => None,
    }
}

fn looks_like_token(word: &[u8]) -> bool {
    word.len() >= MIN_TOKEN_BYTES
        && word
            .iter()
            .all(|byte| byte.is_ascii_alphanumeric() || b"+/=".contains(byte))
        && word.iter().any(u8::is_ascii_digit)
}

/// Returns the offset of `user` in `scheme://user:password@host`.
fn find_url_credentials(line: &[u8]) -> Option<usize> {
    let at_sign = memrchr(b'@', line)?;
    let scheme_end = memmem::find(&line[..at_sign], b"://")?;
    Some(scheme_end + "://".len())
}

/// Returns the offset of the first value that follows one of the [`SECRET_KEY_SUFFIXES`].
fn find_value_of_secret_key(line: &[u8]) -> Option<usize> {
    for (offset, byte) in line.iter().enumerate() {
        // Most bytes are letters, for which the first test is cheaper.
        if byte.is_ascii_lowercase() || !KEY_VALUE_SEPARATORS.contains(byte) {
            continue;
        }

        let follows_key = SECRET_KEY_SUFFIXES
            .iter()
            .any(|key| line[..offset].ends_with(key.as_bytes()));
        if follows_key && let Some(value_start) = find_value_start(line, offset) {
            return Some(value_start);
        }
    }
    None
}

/// Returns the offset of the value for the key that ends at `key_end`.
fn find_value_start(line: &[u8], key_end: usize) -> Option<usize> {
    let separator_len = line[key_end..]
        .iter()
        .take_while(|byte| KEY_VALUE_SEPARATORS.contains(byte))
        .count();
    let value_start = key_end + separator_len;

    let is_assignment = line[key_end..value_start].iter().any(|byte| b":=>".contains(byte));
    if is_assignment {
        return Some(value_start);
    }

    // A metric name is also followed by a space: `cache.token 1,5`.
    let has_timestamp = split_fields(line)
        .last()
        .is_some_and(|field| count_leading_digits(field) >= TIMESTAMP_DIGITS);
    let is_metric = has_timestamp
        || split_fields(&line[..key_end])
            .last()
            .is_some_and(|key| key.contains(&b'.'));
    if separator_len == 0 || is_metric {
        return None;
    }
    Some(value_start)
}

#[cfg(test)]
mod tests {
    use crate::{ValidatedLines, validate_lines};

    #[test]
    fn a_rejected_line_keeps_no_secret() {
        for (line, expected) in [
            ("Authorization: Basic d2ViOnNlY3JldA==", "Authorization: (hidden)"),
            ("X-Api-Key: 12345678", "X-Api-Key: (hidden)"),
            ("passcode:correct horse", "passcode:(hidden)"),
            ("  \"db.password\": \"x\",", "  \"db.password\": \"(hidden)"),
            ("SECRET = 7", "SECRET = (hidden)"),
            ("Bearer abc", "Bearer (hidden)"),
            ("password 12345678", "password (hidden)"),
            ("machine a.b login bob password x", "machine a.b login bob password (hidden)"),
            ("<password>x</password>", "<password>(hidden)"),
            ("curl -u bob:x db", "curl -u (hidden)"),
            ("MC4CAQAwBQYDK2VwBCIEIAAAAAAAAAAAAAAAAAAA", "(hidden)"),
            ("p\0w\0d\0=\0x\0", "p\0w\0d\0=\0(hidden)"),
            ("url = https://web:x@db/", "url = https://(hidden)"),
            ("auth.logins;host=a 1 234", "auth.logins;host=a 1 234"),
            ("token 1,5 1700000000", "token 1,5 1700000000"),
            ("plans.basic 1 x", "plans.basic 1 x"),
        ] {
            let mut output = ValidatedLines::default();
            validate_lines(line.as_bytes(), 1_700_000_000, &mut output);
            assert_eq!(String::from_utf8_lossy(&output.rejected[0].line), expected);
        }
    }
}
