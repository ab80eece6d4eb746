//! Redacts secrets in rejected lines. A header or configuration file sent by mistake must not leak a passcode into the
//! dead letters, which the node's web page shows.

use memchr::{memmem, memrchr};
use topology::text::is_utf16;

use super::{TIMESTAMP_DIGITS, digits, fields};

/// A secret may follow a key that ends with one of these words. `-u` is curl's option for a login.
const KEYS: [&str; 17] = [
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
const BETWEEN: &[u8] = b"\"' \t:=>";
/// An alphanumeric word of at least this length may be a token, or a line of a private key.
const TOKEN_BYTES_MIN: usize = 32;
/// The replacement for a secret.
pub(super) const HIDDEN: &[u8] = b"(hidden)";

/// Truncates `line` where a secret may begin.
pub fn hide(line: &mut Vec<u8>) {
    let text: Vec<u8> = line.iter().filter(|byte| **byte != 0).map(u8::to_ascii_lowercase).collect();
    if let Some(at) = start_of_secret(&text) {
        // Keep the prefix, which still reveals the encoding.
        line.truncate(if is_utf16(line) { 2 * at } else { at });
        line.extend_from_slice(HIDDEN);
    }
}

fn start_of_secret(line: &[u8]) -> Option<usize> {
    let word = line.trim_ascii();
    if word.len() >= TOKEN_BYTES_MIN
        && word.iter().all(|byte| byte.is_ascii_alphanumeric() || b"+/=".contains(byte))
        && word.iter().any(u8::is_ascii_digit)
    {
        return Some(0);
    }
    let is_key = |end: &usize| KEYS.iter().any(|key| line[..*end].ends_with(key.as_bytes()));
    let ends = (0..line.len())
        .filter(|at| !line[*at].is_ascii_lowercase() && BETWEEN.contains(&line[*at]))
        .filter(is_key);
    let url = memrchr(b'@', line).and_then(|at| memmem::find(&line[..at], b"://")).map(|at| at + "://".len());
    ends.filter_map(|end| start_of_value(line, end)).take(1).chain(url).min()
}

/// Returns the offset of the value for the key that ends at `end`.
fn start_of_value(line: &[u8], end: usize) -> Option<usize> {
    let between = line[end..].iter().take_while(|byte| BETWEEN.contains(byte)).count();
    let is_assigned = line[end..end + between].iter().any(|byte| b":=>".contains(byte));
    // A metric name is also followed by a space: `cache.token 1,5`.
    let has_time = fields(line).last().is_some_and(|last| digits(last) >= TIMESTAMP_DIGITS);
    let is_metric = has_time || fields(&line[..end]).last().is_some_and(|key| key.contains(&b'.'));
    (is_assigned || (between > 0 && !is_metric)).then_some(end + between)
}

#[cfg(test)]
mod tests {
    use crate::{Checked, check};

    #[test]
    fn a_rejected_line_keeps_no_secret() {
        for (line, kept) in [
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
            let mut checked = Checked::default();
            check(line.as_bytes(), 1_700_000_000, &mut checked);
            assert_eq!(String::from_utf8_lossy(&checked.refused[0].line), kept);
        }
    }
}
