//! Writes a topology for strangers, such as the readers of a bug report.
//!
//! The text is made anew from the values, so comments are gone and aliases are expanded. The file may have faults, and a
//! secret may then stand under any key that looks right to its author.

use std::fmt::Write as _;

use crate::text::BYTE_ORDER_MARK;
use crate::yaml::{self, Node};

/// Stands in place of a secret.
pub const HIDDEN: &str = "(hidden)";
/// The value of a key with one of these words is hidden, unless it is a path.
const SECRET_WORDS: [&str; 8] = ["auth", "credential", "headers", "key", "pass", "pwd", "secret", "token"];

/// The topology in `text` without its secrets. `None` if the text is no map in YAML.
pub fn topology(text: &str) -> Option<String> {
    let document = yaml::read(text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(text)).ok()?;
    let Node::Map(mut entries) = document.root.node else { return None };
    // These keys only hold anchors, and their names tell nothing about their values.
    entries.retain(|(key, _)| !key.starts_with("x-"));
    let mut out = String::new();
    write(&Node::Map(entries), 0, Secrecy::Open, &mut out);
    Some(urls(out.trim_start()))
}

/// Which values of a part are hidden.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Secrecy {
    Open,
    /// A key that names a file may have got the secret itself.
    UnlessPath,
    Hidden,
}

impl Secrecy {
    fn of(key: &str, value: &Node) -> Self {
        let key = key.to_lowercase();
        // The key of a map may be the name of a node or a user.
        let is_named = key != "headers" && matches!(value, Node::Map(_));
        match SECRET_WORDS.iter().any(|word| key.contains(word)) && !is_named {
            false => Self::Open,
            true if key == "key" || key.ends_with("_file") => Self::UnlessPath,
            true => Self::Hidden,
        }
    }
}

/// Appends `node` behind its key or its dash.
fn write(node: &Node, depth: usize, secrecy: Secrecy, out: &mut String) {
    let indent = "  ".repeat(depth);
    // Writing to a String cannot fail.
    _ = match node {
        Node::Map(entries) if entries.is_empty() => writeln!(out, " {{}}"),
        Node::List(items) if items.is_empty() => writeln!(out, " []"),
        Node::Map(entries) => {
            out.push('\n');
            for (key, value) in entries {
                // `{ passcode:secret }` lacks a blank, so the secret is a part of the key.
                let shown =
                    key.split_once([':', '=', ' ']).map_or(key.clone(), |(key, _)| format!("{key} {HIDDEN}"));
                _ = write!(out, "{indent}{}:", quoted(&shown));
                write(&value.node, depth + 1, secrecy.max(Secrecy::of(key, &value.node)), out);
            }
            Ok(())
        }
        Node::List(items) => {
            out.push('\n');
            for item in items {
                _ = write!(out, "{indent}-");
                write(&item.node, depth + 1, secrecy, out);
            }
            Ok(())
        }
        Node::Null => writeln!(out),
        Node::Flag(flag) => writeln!(out, " {flag}"),
        Node::Text(path) if secrecy == Secrecy::UnlessPath && path.starts_with('/') => {
            writeln!(out, " {}", quoted(path))
        }
        Node::Number(_) | Node::Text(_) if secrecy != Secrecy::Open => writeln!(out, " {HIDDEN}"),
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

/// Hides the login and the query of each URL in `text`.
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
    use crate::Topology;

    #[test]
    fn no_secret_is_left_wherever_it_stands() {
        let text = "x-token: &token SECRET # SECRET
mesh: m
brokers: { mq: { urls: ['stomp://me:SEC/RET@mq'], password: SECRET, headers: { send: { x-any: SECRET } } } }
agents:
  keystone:
    tls: { key: /etc/a.key }
    users: { web: { passcode_hash: $argon2id$SECRET, passcode_hash_file: SECRET, passcode:SECRET } }
    forward: { to: 'prometheus://db/write?token=SECRET', headers: { X-Id: *token }, pass: /SECRET }";
        let written = topology(text).unwrap();
        assert!(!written.contains("SEC") && !written.contains("RET"), "{written}");
        assert!(
            written.contains("\"/etc/a.key\"") && written.contains("prometheus://db/write?(hidden)"),
            "{written}"
        );
        assert_eq!(topology("passcode: [SECRET"), None);
    }

    #[test]
    fn a_topology_without_secrets_means_the_same() {
        let text = "mesh: m
brokers: { mq: { urls: [stomp://mq], login: 'true', passcode_file: /p } }
agents: { auth: { forward: [{ to: mq, match: ['a.**'], fresh_first: false }], limits: { connections: 5 } }, b: {} }";
        assert_eq!(Topology::parse(&topology(text).unwrap()).unwrap(), Topology::parse(text).unwrap());
    }
}
