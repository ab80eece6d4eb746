//! Redacts a topology file.
//!
//! The output is regenerated from the parsed values, which removes comments and expands aliases. An invalid file could
//! contain a secret anywhere, so only its declared keys and the names of its sections are written.

use super::{HIDDEN, address, is_in};
use crate::Topology;
use crate::check::{KEYS, Key, Shape};
use crate::text::BYTE_ORDER_MARK;
use crate::yaml::{self, Node};

/// The keys whose strings are shown. Booleans, counts and keywords are shown because of their type.
const PUBLIC: &str = "mesh queue queues region host name from collect login vhost node certificate send subscribe prefixes \
    passcode_file passcode_hash_file ca cert key client_ca dir unix max_size max_age max_rate for every commit_interval \
    job labels otlp_names otlp_promote_resource_attributes match drop keep rename times clean allow sort_tags tag with \
    untag names unless stopped old_timestamps future_timestamps new_series hold replay_window prefix";
/// The keys that hold addresses. Each may have the suffix `+tls`.
const ADDRESSES: &str = "to forward url urls proxy prometheus munin ring graphite stomp pickle post otlp remote_write http https \
    graphite_web";

#[derive(Clone, Copy, PartialEq)]
enum Field {
    Public,
    Address,
    /// The field's own value is hidden, and nested keys decide for themselves.
    Unlisted,
    /// Everything in the field is hidden.
    Secret,
}

impl Field {
    /// Classifies a `key` of the map `parent`.
    fn of(key: &Key, parent: Shape) -> Self {
        match key.shape {
            _ if key.name == "headers" => Self::Secret,
            Shape::Flag | Shape::Switch | Shape::Count(_) | Shape::Choice(_) => Self::Public,
            // The `to` of a rule is a metric name.
            _ if is_in(PUBLIC, key.name) || (key.name == "to" && parent.key("rename").is_some()) => {
                Self::Public
            }
            _ if is_in(ADDRESSES, key.name.trim_end_matches("+tls")) => Self::Address,
            _ => Self::Unlisted,
        }
    }
}

#[derive(Default)]
struct Writer {
    has_faults: bool,
    out: String,
    secrets: Vec<String>,
}

/// Returns the topology in `text` with its secrets redacted. `None` if `text` is not a YAML map.
pub fn topology(text: &str) -> Option<String> {
    let has_faults = Topology::parse(text).is_err();
    let head = if has_faults { "# The file has errors, so all its values are hidden.\n" } else { "" };
    Some(format!("{head}{}", written(text, has_faults)?.out.trim_start()))
}

/// Returns the values in `text` that are hidden because of their field.
pub(super) fn secrets(text: &str) -> Vec<String> {
    written(text, false).unwrap_or_default().secrets
}

fn written(text: &str, has_faults: bool) -> Option<Writer> {
    let document = yaml::read(text.strip_prefix(BYTE_ORDER_MARK).unwrap_or(text)).ok()?;
    let Node::Map(mut entries) = document.root.node else { return None };
    entries.retain(|(key, _)| !yaml::is_extension(key));
    let mut writer = Writer { has_faults, ..Writer::default() };
    writer.write(&Node::Map(entries), Shape::Map(KEYS), Field::Unlisted, 0);
    writer.out.push('\n');
    Some(writer)
}

impl Writer {
    /// Appends `node` after its key or list dash.
    fn write(&mut self, node: &Node, shape: Shape, field: Field, depth: usize) {
        let indent = "  ".repeat(depth);
        match node {
            Node::Map(entries) if entries.is_empty() => self.out += " {}",
            Node::List(items) if items.is_empty() => self.out += " []",
            Node::Map(entries) => {
                for (name, value) in entries {
                    let (is_shown, shape, field) = match (shape.key(name), shape.named()) {
                        (Some(key), _) if field == Field::Secret => (true, key.shape, field),
                        (Some(key), _) => (true, key.shape, Field::of(key, shape)),
                        // A typo such as `{ passcode:secret }` turns a secret into a key.
                        (_, Some(each)) => {
                            (!self.has_faults || matches!(value.node, Node::Map(_)), each, field)
                        }
                        (None, None) => (false, Shape::Scalar, Field::Secret),
                    };
                    let name = if is_shown { &quoted(&address::redact_all(name)) } else { HIDDEN };
                    self.out.extend(["\n", &indent, name, ":"]);
                    self.write(&value.node, shape, field, depth + 1);
                }
            }
            Node::List(items) => {
                for item in items {
                    self.out.extend(["\n", &indent, "-"]);
                    self.write(&item.node, shape.item().unwrap_or(shape), field, depth + 1);
                }
            }
            Node::Null => {}
            Node::Flag(flag) => self.out += &format!(" {flag}"),
            Node::Number(text) | Node::Text(text)
                if self.has_faults || matches!(field, Field::Unlisted | Field::Secret) =>
            {
                self.secrets.extend(text.split_whitespace().map(str::to_owned));
                self.out.extend([" ", HIDDEN]);
            }
            Node::Number(number) => self.out.extend([" ", number]),
            Node::Text(text) if field == Field::Address => {
                let (shown, hidden) = address::redact(text.trim_end());
                self.secrets.extend(hidden.into_iter().map(str::to_owned));
                self.out.extend([" ", &quoted(&shown)]);
            }
            // A pattern for the `instance` label may contain an exporter address.
            Node::Text(text) => self.out.extend([" ", &quoted(&address::redact_all(text))]),
        }
    }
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::examples;

    #[test]
    fn no_secret_is_left_wherever_it_stands() {
        let text = "x-token: &SECRET SECRET # SECRET
mesh: m
brokers: { mq: { urls: [stomp://mq], headers: { send: { name: SECRET } } } }
agents:
  a:
    poll: { prometheus: ['w:1/metrics?token=SECRET', w/SECRET, 'w/probe?a=\"SECRET\"&b=http://c/@SECRET'] }
    forward: { name: db, to: 'prometheus+https://db/write?token=SECRET', headers: { X-Id: *SECRET } }";
        let written = topology(text).unwrap();
        assert!(!written.contains("SECRET") && written.contains("https://db/write?(hidden)"), "{written}");
        for typo in [
            "passcode:SECRET",
            "SECRET: a",
            "proxy: 'me:SECRET@proxy'",
            "passcode_file: SECRET",
            "users: { web: SECRET }",
            "headers: { Bearer SECRET: a }",
        ] {
            let written = topology(&text.replace("name: db", typo)).unwrap();
            assert!(!written.contains("SECRET") && written.contains("forward:"), "{written}");
        }
        assert_eq!(topology("passcode: [SECRET"), None);
    }

    #[test]
    fn a_topology_without_secrets_means_the_same() {
        let text = "mesh: m
brokers: { mq: { urls: [stomp://mq], login: 'true', passcode_file: /p } }
agents: { auth: { forward: [{ to: mq, match: ['**'], fresh_first: false }], limits: { connections: 5 }, spool: {},
  rules: [{ rename: 'regex (?i)ab?', to: a/b }] } }";
        let examples = examples().into_values().map(|path| Topology::read(&path).unwrap());
        let examples = examples.filter(|text| !text.contains("headers:") && !text.contains("passcode_hash:"));
        for text in examples.chain([text.to_owned()]) {
            assert_eq!(Topology::parse(&topology(&text).unwrap()).unwrap(), Topology::parse(&text).unwrap());
        }
    }
}
