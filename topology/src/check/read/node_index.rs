//! Indexes nodes by name. Brokers, agents and consumers share one namespace.

use std::collections::HashMap;

use super::section::ConfigSection;
use super::value::{ConfigCheckResult, ConfigValue, ReportedConfigError};
use crate::names::{NAME_RULE, closest_match, escape_for_message, is_valid_name};

/// Maximum number of names that a message lists.
const MAX_LISTED_NAMES: usize = 5;

/// The nodes of one kind.
pub(crate) struct ParsedNodesByName<'c, T> {
    /// The nodes that could be parsed, in file order.
    pub(crate) valid_nodes: Vec<T>,
    /// The position of each valid node in that list.
    positions: HashMap<&'c str, ConfigCheckResult<usize>>,
}

impl<'c, T> ParsedNodesByName<'c, T> {
    /// The node with this name. `None` if it is not declared, and an error if it is invalid.
    pub(crate) fn get(&self, name: &str) -> Option<ConfigCheckResult<&T>> {
        let position = *self.positions.get(name)?;
        Some(position.map(|position| &self.valid_nodes[position]))
    }

    fn insert(&mut self, name: &'c str, node: ConfigCheckResult<T>) {
        match node {
            Ok(node) => {
                self.positions.insert(name, Ok(self.valid_nodes.len()));
                self.valid_nodes.push(node);
            }
            Err(reported) => {
                self.positions.insert(name, Err(reported));
            }
        }
    }
}

/// The entry of a node in the file.
struct NodeYamlEntry<'c> {
    /// Describes the node in messages.
    kind: &'static str,
    value: ConfigValue<'c>,
}

/// The node names in use.
#[derive(Default)]
pub(crate) struct NodeNameRegistry<'c> {
    /// The first node with each name.
    declarations: HashMap<&'c str, NodeYamlEntry<'c>>,
    /// The names of brokers and agents, in file order.
    servers: Vec<&'c str>,
}

impl<'c> NodeNameRegistry<'c> {
    /// Parses each node under `key` with `reader`. `kind` describes the node in messages. A node with a duplicate name
    /// is parsed only to report its errors.
    pub(crate) fn read_and_register_nodes<T>(
        &mut self,
        top: &ConfigSection<'c>,
        key: &str,
        kind: &'static str,
        reader: impl Fn(&'c str, &ConfigValue<'c>) -> ConfigCheckResult<T>,
    ) -> ParsedNodesByName<'c, T> {
        let mut nodes = ParsedNodesByName { valid_nodes: Vec::new(), positions: HashMap::new() };

        for section in top.get_all(key) {
            let Ok(entries) = section.read_map_allowing_duplicates("use a map from names to settings") else {
                continue;
            };

            for (name, value) in entries {
                if key != "consumers" {
                    self.servers.push(name);
                }

                let is_unique = self.register_name(name, kind, &value).is_ok();
                let node = reader(name, &value);
                if is_unique {
                    nodes.insert(name, node);
                }
            }
        }

        nodes
    }

    /// Registers a node name. Fails only if the name is already in use.
    fn register_name(
        &mut self,
        name: &'c str,
        kind: &'static str,
        value: &ConfigValue<'c>,
    ) -> ConfigCheckResult<()> {
        if !is_valid_name(name) {
            value.report_invalid_text(name, "is not a valid name", NAME_RULE);
        }

        match self.declarations.get(name) {
            Some(first) if first.kind == kind => Err(value.report_duplicate(&first.value)),
            Some(first) => {
                let problem = format!("is already {}{}", first.kind, first.value.line_number_suffix());
                Err(value.report_invalid_text(
                    name,
                    problem,
                    "give each broker, agent and consumer a unique name",
                ))
            }
            None => {
                self.declarations
                    .insert(name, NodeYamlEntry { kind, value: value.clone() });
                Ok(())
            }
        }
    }

    /// Reports that `name` is neither a broker nor an agent. The referring node, `owner`, is excluded from the
    /// suggestions.
    pub(crate) fn report_unknown_node(
        &self,
        value: &ConfigValue<'_>,
        name: &str,
        owner: &str,
    ) -> ReportedConfigError {
        if self.declarations.contains_key(name) {
            let message = format!("`{name}` is a consumer, which only pulls metrics");
            return value.report_error(message, "specify the node that it consumes from");
        }

        let candidates = self.servers.iter().copied().filter(|server| *server != owner);
        let fix = match closest_match(name, candidates.clone()) {
            Some(suggestion) => format!("did you mean `{}`?", escape_for_message(suggestion)),
            None => {
                let examples: Vec<_> = candidates
                    .take(MAX_LISTED_NAMES)
                    .map(|name| format!("`{}`", escape_for_message(name)))
                    .collect();
                let alternative = if examples.is_empty() {
                    ""
                } else {
                    ", or use an existing one, such as "
                };
                format!("declare it under `brokers` or `agents`{alternative}{}", examples.join(", "))
            }
        };

        value.report_error(format!("unknown broker or agent `{}`", escape_for_message(name)), fix)
    }
}

#[cfg(test)]
mod tests {
    use crate::tests::{assert_agent_errors, assert_errors};

    #[test]
    fn the_error_for_an_unknown_node_suggests_a_similar_name() {
        assert_agent_errors(
            "forward: { to: eu-hb }",
            "line 4: agents.a.forward.to: unknown broker or agent `eu-hb`; did you mean `eu`?",
        );
    }

    #[test]
    fn without_a_similar_name_the_error_for_an_unknown_node_names_the_sections() {
        assert_agent_errors(
            "forward: { to: zzz }",
            "line 4: agents.a.forward.to: unknown broker or agent `zzz`; declare it under `brokers` or `agents`, or \
             use an existing one, such as `eu`",
        );
        assert_errors(
            "mesh: m\nconsumers: { c: { from: eu, graphite: [g] } }",
            "line 2: consumers.c.from: unknown broker or agent `eu`; declare it under `brokers` or `agents`",
        );
    }

    #[test]
    fn a_name_is_used_once_in_the_mesh() {
        let text = "mesh: m
brokers: { x: { urls: [stomp://mq] } }
agents: { x: { host: a }, y: { host: b } }
consumers: { y: { from: x, graphite: [g] } }";
        assert_errors(
            text,
            "line 3: agents.x: `x` is already a broker on line 2; give each broker, agent and consumer a unique name\n\
             line 4: consumers.y: `y` is already an agent on line 3; give each broker, agent and consumer a unique \
             name",
        );
    }

    #[test]
    fn a_repeated_agent_is_one_error_and_both_copies_are_checked() {
        assert_errors(
            "mesh: m\nagents:\n  a: {}\n  a: { hots: b }\n",
            "line 4: agents.a: is already defined on line 3; remove the duplicate\n\
             line 4: agents.a.hots: unknown key `hots`; did you mean `host`?",
        );
    }

    #[test]
    fn a_name_fits_headers_metrics_and_paths() {
        let message = "is not a valid name; use up to 64 letters, digits, `-` and `_`, beginning with a letter or digit";
        assert_errors("mesh: m\nagents: { a.b: {} }", &format!("line 2: agents.a.b: `a.b` {message}"));
        assert_errors("mesh: m\nagents: { ../b: {} }", &format!("line 2: agents.../b: `../b` {message}"));
    }

    #[test]
    fn a_link_to_a_consumer_is_an_error() {
        assert_errors(
            "mesh: m
brokers: { eu: { urls: [stomp://mq] } }
agents: { a: { forward: { to: c } } }
consumers: { c: { from: eu, graphite: [g] } }",
            "line 3: agents.a.forward.to: `c` is a consumer, which only pulls metrics; specify the node that it \
             consumes from",
        );
    }
}
