//! Replaces the spellings that Ansible, PyYAML and Jinja produce with the canonical ones. The declared type of a key
//! decides, so `no` is a boolean under `copy` and a string under `region`. Only values that would be errors change.

use super::{ConfigKeySpec, ConfigValueType};
use crate::yaml::YamlNode;

/// Null selects the default for these keys, and for booleans, counts and keywords. Keys such as `users`, `match` and
/// `client_ca` are excluded, because an undefined template variable must not grant access or widen a filter.
const NULLABLE_KEYS: [&str; 13] = [
    "open",
    "rules",
    "aggregates",
    "aggregate_memory",
    "wait",
    "poll",
    "queues",
    "every",
    "commit_interval",
    "max_size",
    "max_age",
    "max_rate",
    "max_bandwidth",
];
/// Null also selects the default for these keys, but the word `None` is a valid value.
const NULLABLE_NAME_KEYS: [&str; 4] = ["region", "job", "vhost", "collect"];

/// Normalizes `node` and everything in it.
pub(super) fn normalize_value(node: &mut YamlNode, shape: ConfigValueType) {
    match node {
        YamlNode::Map(entries) => entries.retain_mut(|(name, entry)| {
            let key = shape.find_key(name);
            let entry_shape = match key {
                Some(key) => Some(key.shape),
                None => shape.map_value_shape(),
            };
            if let Some(entry_shape) = entry_shape {
                normalize_value(&mut entry.node, entry_shape);
            }

            // Remove an unset key, so that its default applies.
            !key.is_some_and(|key| is_unset_value(key, &entry.node))
        }),
        YamlNode::List(items) => {
            let Some(item_shape) = shape.item_shape() else { return };
            for item in items {
                normalize_value(&mut item.node, item_shape);
            }
        }
        YamlNode::Text(text) | YamlNode::Number(text) => {
            // A block scalar ends with a line break.
            if !text.trim().is_empty() {
                text.truncate(text.trim_end_matches('\n').len());
            }

            if let Some(typed_node) = shape.find_map(&|alternative| coerce_scalar(text, alternative)) {
                *node = typed_node;
            }
        }
        YamlNode::Null | YamlNode::Bool(_) => {}
    }
}

/// Converts `text` to the boolean or integer that `shape` requires, if it spells one.
fn coerce_scalar(text: &str, shape: ConfigValueType) -> Option<YamlNode> {
    match shape {
        ConfigValueType::Flag | ConfigValueType::Switch => match &*text.to_ascii_lowercase() {
            "true" | "yes" | "on" => Some(YamlNode::Bool(true)),
            "false" | "no" | "off" => Some(YamlNode::Bool(false)),
            _ => None,
        },
        ConfigValueType::Count(_) => {
            // Division in Jinja yields a float.
            let digits = text.strip_suffix(".0").unwrap_or(text);
            let canonical_digits = digits.parse::<u64>().ok()?.to_string();

            // A leading zero is rejected, because YAML 1.1 reads it as octal.
            if canonical_digits != digits {
                return None;
            }
            Some(YamlNode::Number(canonical_digits))
        }
        _ => None,
    }
}

fn is_unset_value(key: &ConfigKeySpec, node: &YamlNode) -> bool {
    let has_default = NULLABLE_KEYS.contains(&key.name)
        || matches!(
            key.shape,
            ConfigValueType::Flag
                | ConfigValueType::Switch
                | ConfigValueType::Count(_)
                | ConfigValueType::Choice(_)
        );

    match node {
        YamlNode::Null => has_default || NULLABLE_NAME_KEYS.contains(&key.name),
        YamlNode::Text(text) => has_default && text == "None",
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use crate::tests::{examples, parse_agent};
    use crate::{Topology, plan, yaml};

    #[test]
    fn generated_spellings_mean_the_same() {
        let link = |keys| parse_agent(&format!("forward: [eu, {{ name: g, to: graphite://g, {keys} }}]"));
        for (generated, canonical) in [
            ("copy: True, fresh_first: FALSE", "copy: true, fresh_first: false"),
            ("copy: yes, fresh_first: Off", "copy: true, fresh_first: false"),
            ("'copy': 'True', connections: '4'", "copy: true, connections: 4"),
            ("connections: 4.0", "connections: 4"),
            ("copy: null, rules: ~, max_age: None, confirm: None", ""),
            ("match: !unsafe 'a.*', copy: !unsafe True", "match: a.*, copy: true"),
            ("match: !unsafe [!!python/unicode 'a', \"b\\n\"]", "match: [a, b]"),
            (
                "rules: [{ rename: regex a, times: '2', to: no }]",
                "rules: [{ rename: regex a, times: 2, to: 'no' }]",
            ),
        ] {
            assert_eq!(link(generated), link(canonical), "{generated}");
        }

        assert_eq!(parse_agent("region: None").region.as_deref(), Some("None"));
    }

    #[test]
    fn key_order_and_document_markers_do_not_matter() {
        for path in examples().values() {
            let text = Topology::read_text(path).unwrap();
            let mut tree = yaml::to_json(&text);
            tree.sort_all_objects();
            let sorted = format!("%YAML 1.1\n---\n{tree:#}\n...\n");

            let old = Topology::parse(&text).unwrap();
            let new = Topology::parse(&sorted).unwrap();

            // The model lists listeners and users in file order, which `plan` reports as a reload.
            let changes = plan::plan_changes(&old, &new);
            assert!(
                changes
                    .iter()
                    .all(|change| change.effect == plan::TopologyChangeEffect::Reload),
                "{path:?}: {changes:?}"
            );
        }
    }

    fn suggested_fix(settings: &str) -> String {
        let text = format!("mesh: m\nagents: {{ a: {{ {settings} }} }}");
        Topology::parse(&text).unwrap_err().errors()[0].fix.clone()
    }

    #[test]
    fn null_does_not_lift_a_restriction() {
        for settings in [
            "users: null",
            "rules: [{ drop: a, unless: null }]",
            "forward: { name: g, to: graphite://g, match: null }",
        ] {
            assert!(suggested_fix(settings).contains("remove"), "{settings}");
        }
    }

    #[test]
    fn a_remedy_works_when_followed() {
        for (settings, invalid_value, suggestion) in [
            ("rules: [{ clean: @ }]", "true", "\"**\""),
            ("rules: [{ sort_tags: @ }]", "True", "\"**\""),
            ("rules: [{ drop: @ }]", "false", "web.**"),
            ("rules: [{ rename: regex a, to: b, times: @ }]", "true", "all"),
            ("spool: { when_full: @ }", "1", "refuse"),
            ("spool: { max_size: @ }", "false", "4GiB"),
            ("limits: { connections: @ }", "0x10", "16"),
        ] {
            assert!(suggested_fix(&settings.replace('@', invalid_value)).contains(suggestion), "{settings}");
            parse_agent(&settings.replace('@', suggestion));
        }

        assert!(suggested_fix(r#"rules: [{ drop: "regex a\." }]"#).contains("single quotes"));
        assert!(suggested_fix("host: {{ name }}").contains("render"));
        assert!(suggested_fix("host: !vault abc").contains("decrypt"));
    }
}
