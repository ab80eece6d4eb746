//! Redacts a topology so that it can be shared, for example in a bug report.
//!
//! The output is regenerated from the parsed values, which removes comments and expands aliases. An invalid file could
//! contain a secret anywhere, so only its keys are written.

use std::fmt::Write as _;

use crate::Topology;
use crate::text::BYTE_ORDER_MARK;
use crate::yaml::{self, Node};

/// The placeholder for a secret.
pub const HIDDEN: &str = "(hidden)";
/// The keys that may contain a secret in a valid topology.
const SECRET_KEYS: [&str; 2] = ["headers", "passcode_hash"];

/// Returns the topology in `text` with its secrets redacted. `None` if `text` is not a YAML map.
pub fn topology(text: &str) -> Option<String> {
    let document = yaml::read(text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(text)).ok()?;
    let Node::Map(mut entries) = document.root.node else { return None };
    // These keys only hold anchors, and their names do not indicate whether the values are secret.
    entries.retain(|(key, _)| !key.starts_with("x-"));
    let has_faults = Topology::parse(text).is_err();
    let mut out =
        String::from(if has_faults { "# The file has errors, so all its values are hidden." } else { "" });
    write(&Node::Map(entries), 0, has_faults, &mut out);
    Some(urls(out.trim_start()))
}

/// Appends `node` after its key or list dash.
fn write(node: &Node, depth: usize, is_secret: bool, out: &mut String) {
    let indent = "  ".repeat(depth);
    // Writing to a String cannot fail.
    _ = match node {
        Node::Map(entries) if entries.is_empty() => writeln!(out, " {{}}"),
        Node::List(items) if items.is_empty() => writeln!(out, " []"),
        Node::Map(entries) => {
            out.push('\n');
            for (key, value) in entries {
                // A typo such as `{ passcode:secret }` turns a secret into a key without a value.
                let shown = if is_secret && value.node == Node::Null { HIDDEN } else { key };
                _ = write!(out, "{indent}{}:", quoted(shown));
                write(&value.node, depth + 1, is_secret || SECRET_KEYS.contains(&&**key), out);
            }
            Ok(())
        }
        Node::List(items) => {
            out.push('\n');
            for item in items {
                _ = write!(out, "{indent}-");
                write(&item.node, depth + 1, is_secret, out);
            }
            Ok(())
        }
        Node::Null => writeln!(out),
        Node::Flag(flag) => writeln!(out, " {flag}"),
        Node::Number(_) | Node::Text(_) if is_secret => writeln!(out, " {HIDDEN}"),
        Node::Number(number) => writeln!(out, " {number}"),
        Node::Text(text) => writeln!(out, " {}", quoted(text)),
    };
}

fn quoted(text: &str) -> String {
    let is_word = text.starts_with(char::is_alphabetic)
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte));
    if is_word && !["true", "false", "null"].contains(&&*text.to_lowercase()) {
        text.to_owned()
    } else {
        serde_json::Value::from(text).to_string()
    }
}

/// Redacts the credentials and query string of each URL in `text`.
pub fn urls(text: &str) -> String {
    let (mut out, mut rest) = (String::new(), text);
    while let Some((before, after)) = rest.split_once("://") {
        let (url, after) = after
            .split_at(after.find(|char: char| char.is_whitespace() || char == '"').unwrap_or(after.len()));
        let (login, url) =
            url.rsplit_once('@').map_or((String::new(), url), |(_, url)| (format!("{HIDDEN}@"), url));
        let (url, query) =
            url.split_once('?').map_or((url, String::new()), |(url, _)| (url, format!("?{HIDDEN}")));
        _ = write!(out, "{before}://{login}{url}{query}");
        rest = after;
    }
    out + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_secret_is_left_wherever_it_stands() {
        let text = "x-token: &token SECRET # SECRET
mesh: m
brokers: { mq: { urls: [stomp://mq], headers: { send: { x-any: SECRET } } } }
agents: { a: { forward: { name: db, to: 'prometheus+https://db/write?token=SECRET', headers: { X-Id: *token } } } }";
        let written = topology(text).unwrap();
        assert!(!written.contains("SECRET") && written.contains("https://db/write?(hidden)"), "{written}");
        for slip in
            ["passcode:SECRET", "proxy: 'me:SECRET@proxy'", "passcode_file: SECRET", "users: { web: SECRET }"]
        {
            let written = topology(&text.replace("name: db", slip)).unwrap();
            assert!(!written.contains("SECRET") && written.contains("forward:"), "{written}");
        }
        assert_eq!(topology("passcode: [SECRET"), None);
        assert_eq!(urls("see stomp://me:a/b@mq, and ask"), "see stomp://(hidden)@mq, and ask");
    }

    #[test]
    fn a_topology_without_secrets_means_the_same() {
        let text = "mesh: m
brokers: { mq: { urls: [stomp://mq], login: 'true', passcode_file: /p } }
agents: { auth: { forward: [{ to: mq, match: ['**'], fresh_first: false }], limits: { connections: 5 }, spool: {} } }";
        assert_eq!(Topology::parse(&topology(text).unwrap()).unwrap(), Topology::parse(text).unwrap());
    }
}
