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
    let has_errors = Topology::parse(text).is_err();
    let writer = written(text, has_errors)?;

    let header = if has_errors { "# The file has errors, so all its values are hidden.\n" } else { "" };
    Some(format!("{header}{}", writer.out.trim_start()))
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
        let hides_value = self.has_faults || matches!(field, Field::Unlisted | Field::Secret);

        match node {
            Node::Map(entries) if entries.is_empty() => self.out += " {}",
            Node::List(items) if items.is_empty() => self.out += " []",
            Node::Map(entries) => {
                for (name, value) in entries {
                    self.write_entry(name, &value.node, shape, field, depth);
                }
            }
            Node::List(items) => {
                for item in items {
                    self.out.extend(["\n", &"  ".repeat(depth), "-"]);
                    self.write(&item.node, shape.item().unwrap_or(shape), field, depth + 1);
                }
            }
            Node::Null => {}
            Node::Flag(flag) => self.out += &format!(" {flag}"),
            Node::Number(text) | Node::Text(text) if hides_value => {
                self.secrets.extend(text.split_whitespace().map(str::to_owned));
                self.out.extend([" ", HIDDEN]);
            }
            Node::Number(number) => self.out.extend([" ", number]),
            Node::Text(text) if field == Field::Address => {
                let address = address::redact(text.trim_end());
                self.secrets.extend(address.secrets.into_iter().map(str::to_owned));
                self.out.extend([" ", &quoted(&address.text)]);
            }
            // A pattern for the `instance` label may contain an exporter address.
            Node::Text(text) => self.out.extend([" ", &quoted(&address::redact_all(text))]),
        }
    }

    /// Appends one entry of a map.
    fn write_entry(&mut self, name: &str, value: &Node, map_shape: Shape, map_field: Field, depth: usize) {
        if let Some(key) = map_shape.key(name) {
            let field = if map_field == Field::Secret { Field::Secret } else { Field::of(key, map_shape) };
            self.write_key(Some(name), depth);
            self.write(value, key.shape, field, depth + 1);
        } else if let Some(value_shape) = map_shape.named() {
            // A typo such as `{ passcode:secret }` turns a secret into a key.
            let may_be_secret = self.has_faults && !matches!(value, Node::Map(_));
            let public_name = if may_be_secret { None } else { Some(name) };
            self.write_key(public_name, depth);
            self.write(value, value_shape, map_field, depth + 1);
        } else {
            self.write_key(None, depth);
            self.write(value, Shape::Scalar, Field::Secret, depth + 1);
        }
    }

    /// Starts a line with a key, which is hidden if it has no `public_name`.
    fn write_key(&mut self, public_name: Option<&str>, depth: usize) {
        let key = match public_name {
            Some(name) => quoted(&address::redact_all(name)),
            None => HIDDEN.to_owned(),
        };
        self.out.extend(["\n", &"  ".repeat(depth), &key, ":"]);
    }
}

fn quoted(text: &str) -> String {
    let is_word = text.starts_with(char::is_alphabetic)
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte));
    let is_keyword = matches!(text.to_lowercase().as_str(), "true" | "false" | "null");

    if is_word && !is_keyword { text.to_owned() } else { serde_json::Value::from(text).to_string() }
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
