//! Indexes nodes by name. Brokers, agents and consumers share one namespace.

use std::collections::HashMap;

use super::section::Section;
use super::value::{Checked, Reported, Value};
use crate::names::{NAME_RULE, closest, is_name, plain};

/// Maximum number of names that a message lists.
const LISTED_MAX: usize = 5;

/// The nodes of one kind.
pub(crate) struct Nodes<'c, T> {
    /// The nodes that could be parsed, in file order.
    pub(crate) all: Vec<T>,
    /// The position in `all` of each valid node.
    numbers: HashMap<&'c str, Checked<usize>>,
}

impl<'c, T> Nodes<'c, T> {
    /// The node with this name. `None` if it is not declared, and an error if it is invalid.
    pub(crate) fn get(&self, name: &str) -> Option<Checked<&T>> {
        let position = *self.numbers.get(name)?;
        Some(position.map(|position| &self.all[position]))
    }

    fn insert(&mut self, name: &'c str, node: Checked<T>) {
        match node {
            Ok(node) => {
                self.numbers.insert(name, Ok(self.all.len()));
                self.all.push(node);
            }
            Err(reported) => {
                self.numbers.insert(name, Err(reported));
            }
        }
    }
}

/// The node names in use.
#[derive(Default)]
pub(crate) struct NodeIndex<'c> {
    /// The kind and location of the first node with each name.
    firsts: HashMap<&'c str, (&'static str, Value<'c>)>,
    /// The names of brokers and agents, in file order.
    servers: Vec<&'c str>,
}

impl<'c> NodeIndex<'c> {
    /// Parses each node under `key` with `reader`. `kind` describes the node in messages. A node with a duplicate name
    /// is parsed only to report its errors.
    pub(crate) fn read<T>(
        &mut self,
        top: &Section<'c>,
        key: &str,
        kind: &'static str,
        reader: impl Fn(&'c str, &Value<'c>) -> Checked<T>,
    ) -> Nodes<'c, T> {
        let mut nodes = Nodes { all: Vec::new(), numbers: HashMap::new() };

        for section in top.all(key) {
            let Ok(entries) = section.entries("use a map from names to settings") else { continue };

            for (name, value) in entries {
                if key != "consumers" {
                    self.servers.push(name);
                }

                let is_unique = self.take(name, kind, &value).is_ok();
                let node = reader(name, &value);
                if is_unique {
                    nodes.insert(name, node);
                }
            }
        }

        nodes
    }

    /// Registers a node name. Fails only if the name is already in use.
    fn take(&mut self, name: &'c str, kind: &'static str, value: &Value<'c>) -> Checked<()> {
        if !is_name(name) {
            value.wrong(name, "is not a valid name", NAME_RULE);
        }

        match self.firsts.get(name) {
            Some((first_kind, first)) if *first_kind == kind => Err(value.repeats(first)),
            Some((first_kind, first)) => {
                let problem = format!("is already {first_kind}{}", first.on_line());
                Err(value.wrong(name, problem, "give each broker, agent and consumer a unique name"))
            }
            None => {
                self.firsts.insert(name, (kind, value.clone()));
                Ok(())
            }
        }
    }

    /// Reports that `name` is neither a broker nor an agent. The referring node, `owner`, is excluded from the
    /// suggestions.
    pub(crate) fn missing(&self, value: &Value<'_>, name: &str, owner: &str) -> Reported {
        if self.firsts.contains_key(name) {
            let message = format!("`{name}` is a consumer, which only pulls metrics");
            return value.fault(message, "specify the node that it consumes from");
        }

        let candidates = self.servers.iter().copied().filter(|server| *server != owner);
        let fix = match closest(name, candidates.clone()) {
            Some(suggestion) => format!("did you mean `{}`?", plain(suggestion)),
            None => {
                let examples: Vec<_> =
                    candidates.take(LISTED_MAX).map(|name| format!("`{}`", plain(name))).collect();
                let alternative = if examples.is_empty() { "" } else { ", or use an existing one, such as " };
                format!("declare it under `brokers` or `agents`{alternative}{}", examples.join(", "))
            }
        };

        value.fault(format!("unknown broker or agent `{}`", plain(name)), fix)
    }
}

#[cfg(test)]
mod tests {
    use crate::tests::{check, check_agent};

    #[test]
    fn the_error_for_an_unknown_node_suggests_a_similar_name() {
        check_agent(
            "forward: { to: eu-hb }",
            "line 4: agents.a.forward.to: unknown broker or agent `eu-hb`; did you mean `eu`?",
        );
    }

    #[test]
    fn without_a_similar_name_the_error_for_an_unknown_node_names_the_sections() {
        check_agent(
            "forward: { to: zzz }",
            "line 4: agents.a.forward.to: unknown broker or agent `zzz`; declare it under `brokers` or `agents`, or \
             use an existing one, such as `eu`",
        );
        check(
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
        check(
            text,
            "line 3: agents.x: `x` is already a broker on line 2; give each broker, agent and consumer a unique name\n\
             line 4: consumers.y: `y` is already an agent on line 3; give each broker, agent and consumer a unique \
             name",
        );
    }

    #[test]
    fn a_repeated_agent_is_one_error_and_both_copies_are_checked() {
        check(
            "mesh: m\nagents:\n  a: {}\n  a: { hots: b }\n",
            "line 4: agents.a: is already defined on line 3; remove the duplicate\n\
             line 4: agents.a.hots: unknown key `hots`; did you mean `host`?",
        );
    }

    #[test]
    fn a_name_fits_headers_metrics_and_paths() {
        let message = "is not a valid name; use up to 64 letters, digits, `-` and `_`, beginning with a letter or digit";
        check("mesh: m\nagents: { a.b: {} }", &format!("line 2: agents.a.b: `a.b` {message}"));
        check("mesh: m\nagents: { ../b: {} }", &format!("line 2: agents.../b: `../b` {message}"));
    }

    #[test]
    fn a_link_to_a_consumer_is_an_error() {
        check(
            "mesh: m
brokers: { eu: { urls: [stomp://mq] } }
agents: { a: { forward: { to: c } } }
consumers: { c: { from: eu, graphite: [g] } }",
            "line 3: agents.a.forward.to: `c` is a consumer, which only pulls metrics; specify the node that it \
             consumes from",
        );
    }
}
