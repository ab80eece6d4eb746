//! Redacts a topology file.
//!
//! The output is regenerated from the parsed values, which removes comments and expands aliases. An invalid file could
//! contain a secret anywhere, so only its declared keys and the names of its sections are written.

use super::{HIDDEN, address, contains_word};
use crate::Topology;
use crate::check::{ConfigKeySpec, ConfigValueType, TOP_LEVEL_KEYS};
use crate::text::quote_yaml;
use crate::yaml::{self, YamlNode};

/// The keys whose strings are shown. Booleans, counts and keywords are shown because of their type.
const PUBLIC_KEYS: &str = "mesh queue queues region host name from collect login vhost node certificate send subscribe prefixes \
    passcode_file passcode_hash_file ca cert key client_ca dir unix max_size max_age max_rate max_bandwidth for every commit_interval \
    job labels otlp_names otlp_promote_resource_attributes match drop keep rename merge times clean allow sort_tags tag with \
    untag names unless stopped old_timestamps future_timestamps new_series hold replay_window prefix open \
    aggregate_memory wait sum count min max avg range stddev variance last";
/// The keys that hold addresses. Each may have the suffix `+tls`.
const ADDRESS_KEYS: &str = "to forward url urls proxy prometheus munin ring graphite stomp pickle post otlp remote_write http https \
    graphite_web";

#[derive(Clone, Copy, PartialEq)]
enum FieldSensitivity {
    Public,
    Address,
    /// The field's own value is hidden, and nested keys decide for themselves.
    Unlisted,
    /// Everything in the field is hidden.
    Secret,
}

impl FieldSensitivity {
    /// Classifies a `key` of the map `parent`.
    fn from_key(key: &ConfigKeySpec, parent: ConfigValueType) -> Self {
        match key.shape {
            _ if key.name == "headers" => Self::Secret,
            ConfigValueType::Flag
            | ConfigValueType::Switch
            | ConfigValueType::Count(_)
            | ConfigValueType::Choice(_) => Self::Public,
            // The `to` of a rule is a metric name.
            _ if contains_word(PUBLIC_KEYS, key.name)
                || (key.name == "to" && parent.find_key("rename").is_some()) =>
            {
                Self::Public
            }
            _ if contains_word(ADDRESS_KEYS, key.name.trim_end_matches("+tls")) => Self::Address,
            _ => Self::Unlisted,
        }
    }
}

#[derive(Default)]
struct RedactingYamlWriter {
    has_errors: bool,
    output: String,
    secrets: Vec<String>,
}

/// Returns the topology in `text` with its secrets redacted. `None` if `text` is not a YAML map.
pub fn redact_topology(text: &str) -> Option<String> {
    let has_errors = Topology::parse(text).is_err();
    let writer = parse_and_redact_yaml(text, has_errors)?;

    let header = if has_errors {
        "# The file has errors, so all its values are hidden.\n"
    } else {
        ""
    };
    Some(format!("{header}{}", writer.output.trim_start()))
}

/// Returns the values in `text` that are hidden because of their field.
pub(super) fn collect_secrets(text: &str) -> Vec<String> {
    // Treat the file as valid. Otherwise every value would count as a secret.
    let has_errors = false;
    parse_and_redact_yaml(text, has_errors).unwrap_or_default().secrets
}

fn parse_and_redact_yaml(text: &str, has_errors: bool) -> Option<RedactingYamlWriter> {
    let document = yaml::parse_document(text).ok()?;
    let YamlNode::Map(mut entries) = document.root.node else {
        return None;
    };
    entries.retain(|(key, _)| !yaml::is_extension_key_path(key));

    let mut writer = RedactingYamlWriter { has_errors, ..RedactingYamlWriter::default() };
    writer.write_node(
        &YamlNode::Map(entries),
        ConfigValueType::Map(TOP_LEVEL_KEYS),
        FieldSensitivity::Unlisted,
        0,
    );
    writer.output.push('\n');
    Some(writer)
}

impl RedactingYamlWriter {
    /// Appends `node` after its key or list dash.
    fn write_node(&mut self, node: &YamlNode, shape: ConfigValueType, field: FieldSensitivity, depth: usize) {
        let hides_value =
            self.has_errors || matches!(field, FieldSensitivity::Unlisted | FieldSensitivity::Secret);

        match node {
            YamlNode::Map(entries) if entries.is_empty() => self.output += " {}",
            YamlNode::List(items) if items.is_empty() => self.output += " []",
            YamlNode::Map(entries) => {
                for (name, value) in entries {
                    self.write_entry(name, &value.node, shape, field, depth);
                }
            }
            YamlNode::List(items) => {
                for item in items {
                    self.output.extend(["\n", &"  ".repeat(depth), "-"]);
                    self.write_node(&item.node, shape.item_shape().unwrap_or(shape), field, depth + 1);
                }
            }
            YamlNode::Null => {}
            YamlNode::Bool(flag) => self.output += &format!(" {flag}"),
            YamlNode::Number(text) | YamlNode::Text(text) if hides_value => {
                self.secrets.extend(text.split_whitespace().map(str::to_owned));
                self.output.extend([" ", HIDDEN]);
            }
            YamlNode::Number(number) => self.output.extend([" ", number]),
            YamlNode::Text(text) if field == FieldSensitivity::Address => {
                let address = address::redact_address(text.trim_end());
                self.secrets.extend(address.secrets.into_iter().map(str::to_owned));
                self.output.extend([" ", &quote_yaml(&address.text)]);
            }
            // A pattern for the `instance` label may contain an exporter address.
            YamlNode::Text(text) => self
                .output
                .extend([" ", &quote_yaml(&address::redact_secrets_in_addresses(text))]),
        }
    }

    /// Appends one entry of a map.
    fn write_entry(
        &mut self,
        name: &str,
        value: &YamlNode,
        map_shape: ConfigValueType,
        map_field: FieldSensitivity,
        depth: usize,
    ) {
        if let Some(key) = map_shape.find_key(name) {
            let field = if map_field == FieldSensitivity::Secret {
                FieldSensitivity::Secret
            } else {
                FieldSensitivity::from_key(key, map_shape)
            };
            self.write_key(Some(name), depth);
            self.write_node(value, key.shape, field, depth + 1);
        } else if let Some(value_shape) = map_shape.map_value_shape() {
            // A typo such as `{ passcode:secret }` turns a secret into a key.
            let may_be_secret = self.has_errors && !matches!(value, YamlNode::Map(_));
            let public_name = if may_be_secret { None } else { Some(name) };
            self.write_key(public_name, depth);
            self.write_node(value, value_shape, map_field, depth + 1);
        } else {
            self.write_key(None, depth);
            self.write_node(value, ConfigValueType::Scalar, FieldSensitivity::Secret, depth + 1);
        }
    }

    /// Starts a line with a key, which is hidden if it has no `public_name`.
    fn write_key(&mut self, public_name: Option<&str>, depth: usize) {
        let key = match public_name {
            Some(name) => quote_yaml(&address::redact_secrets_in_addresses(name)),
            None => HIDDEN.to_owned(),
        };
        self.output.extend(["\n", &"  ".repeat(depth), &key, ":"]);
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
        let written = redact_topology(text).unwrap();
        assert!(!written.contains("SECRET") && written.contains("https://db/write?(hidden)"), "{written}");
        for typo in [
            "passcode:SECRET",
            "SECRET: a",
            "proxy: 'me:SECRET@proxy'",
            "passcode_file: SECRET",
            "users: { web: SECRET }",
            "headers: { Bearer SECRET: a }",
        ] {
            let written = redact_topology(&text.replace("name: db", typo)).unwrap();
            assert!(!written.contains("SECRET") && written.contains("forward:"), "{written}");
        }
        assert_eq!(redact_topology("passcode: [SECRET"), None);
    }

    #[test]
    fn a_topology_without_secrets_means_the_same() {
        let text = "mesh: m
brokers: { mq: { urls: [stomp://mq], login: 'true', passcode_file: /p } }
agents: { auth: { forward: [{ to: mq, match: ['**'], fresh_first: false }], limits: { connections: 5 }, spool: {},
  aggregate_memory: 1GiB, aggregates: [{ match: a.*, unless: a.b, every: 1m, wait: 5s, timestamp: end, keep_inputs: false,
    outputs: { sum: [a, b.$1], count: c, min: d, max: e, avg: f, range: g, stddev: h, variance: i, last: j } }],
  rules: [{ rename: 'regex (?i)ab?', to: a/b }] } }";
        let examples = examples()
            .into_values()
            .map(|path| Topology::read_text(&path).unwrap());
        let examples = examples.filter(|text| !text.contains("headers:") && !text.contains("passcode_hash:"));
        for text in examples.chain([text.to_owned()]) {
            assert_eq!(
                Topology::parse(&redact_topology(&text).unwrap()).unwrap(),
                Topology::parse(&text).unwrap()
            );
        }
    }
}
