//! All nodes of the mesh by name. Each name is used once, whatever the kind of the node.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::fmt;

use super::fault_list::Reported;
use super::section::{Section, repeated};
use super::value::Value;
use crate::names::{NAME_RULE, closest, is_name, plain};

/// Maximum number of names that a message lists.
const LISTED_MAX: usize = 5;

/// The kind of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Broker,
    Agent,
    Consumer,
}

impl Kind {
    fn section(self) -> &'static str {
        match self {
            Kind::Broker => "brokers",
            Kind::Agent => "agents",
            Kind::Consumer => "consumers",
        }
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Kind::Broker => "a broker",
            Kind::Agent => "an agent",
            Kind::Consumer => "a consumer",
        })
    }
}

/// All nodes in the order of the file, by section.
pub(crate) struct NodeIndex<'c> {
    nodes: Vec<Node<'c>>,
    kinds: HashMap<&'c str, (Kind, Value<'c>)>,
}

struct Node<'c> {
    kind: Kind,
    name: &'c str,
    at: Value<'c>,
    /// Whether an earlier node has the same name. Such a node is read only to report its faults.
    is_namesake: bool,
}

impl<'c> NodeIndex<'c> {
    /// Reads the names under `brokers`, `agents` and `consumers`.
    pub(crate) fn read(top: &Section<'c>) -> NodeIndex<'c> {
        let mut node_index = NodeIndex { nodes: Vec::new(), kinds: HashMap::new() };
        for kind in [Kind::Broker, Kind::Agent, Kind::Consumer] {
            for section in top.all(kind.section()) {
                let entries = section.entries("write a map from names to settings");
                for (name, at) in entries.unwrap_or_default() {
                    node_index.add(kind, name, at);
                }
            }
        }
        node_index
    }

    fn add(&mut self, kind: Kind, name: &'c str, at: Value<'c>) {
        if !is_name(name) {
            at.fault(format!("`{}` is not a valid name", plain(name)), NAME_RULE);
        }
        let is_namesake = match self.kinds.entry(name) {
            Entry::Vacant(free) => {
                free.insert((kind, at.clone()));
                false
            }
            Entry::Occupied(taken) => {
                namesake(name, kind, &at, taken.get());
                true
            }
        };
        self.nodes.push(Node { kind, name, at, is_namesake });
    }

    /// Reads each node of a kind with `reader`. Results of nodes with a name that is already taken are left
    /// out.
    pub(crate) fn each<T>(&self, kind: Kind, mut reader: impl FnMut(&'c str, &Value<'c>) -> T) -> Vec<T> {
        let of_kind = self.nodes.iter().filter(|node| node.kind == kind);
        let read = of_kind.map(|node| (node.is_namesake, reader(node.name, &node.at)));
        read.filter(|(is_namesake, _)| !is_namesake).map(|(_, read)| read).collect()
    }

    pub(crate) fn has(&self, kind: Kind) -> bool {
        self.nodes.iter().any(|node| node.kind == kind)
    }

    /// Reports that `name` is no broker and no agent. `owner` is the node whose settings contain the name, so it is not suggested.
    pub(crate) fn missing(&self, at: &Value<'c>, name: &str, owner: &str) -> Reported {
        if self.kinds.contains_key(name) {
            let message = format!("`{name}` is a consumer, and consumers fetch for themselves");
            return at.fault(message, "name the node that it drains");
        }
        let others = self.nodes.iter().filter(|node| node.kind != Kind::Consumer && node.name != owner);
        let known = others.map(|node| node.name);
        let fix = match closest(name, known.clone()) {
            Some(meant) => format!("did you mean `{}`?", plain(meant)),
            None => {
                let listed: Vec<_> =
                    known.take(LISTED_MAX).map(|name| format!("`{}`", plain(name))).collect();
                let or_name = if listed.is_empty() { "" } else { ", or name one that is there, such as " };
                format!("declare it under `brokers` or `agents`{or_name}{}", listed.join(", "))
            }
        };
        at.fault(format!("no broker or agent is called `{}`", plain(name)), fix)
    }
}

fn namesake(name: &str, kind: Kind, at: &Value<'_>, (first_kind, first): &(Kind, Value<'_>)) -> Reported {
    if *first_kind == kind {
        return repeated(at, first);
    }
    let message = format!("`{}` is already {first_kind}{}", plain(name), first.on_line());
    at.fault(message, "give each broker, agent and consumer a name of its own")
}

#[cfg(test)]
mod tests {
    use crate::tests::{check, check_agent};

    #[test]
    fn the_fault_for_an_unknown_node_suggests_a_similar_name() {
        check_agent(
            "forward: { to: eu-hb }",
            "line 4: agents.a.forward.to: no broker or agent is called `eu-hb`; did you mean `eu`?",
        );
    }

    #[test]
    fn without_a_similar_name_the_fault_for_an_unknown_node_names_the_sections() {
        check_agent(
            "forward: { to: zzz }",
            "line 4: agents.a.forward.to: no broker or agent is called `zzz`; declare it under `brokers` or \
             `agents`, or name one that is there, such as `eu`",
        );
        check(
            "mesh: m\nconsumers: { c: { from: eu, graphite: [g] } }",
            "line 2: consumers.c.from: no broker or agent is called `eu`; declare it under `brokers` or `agents`",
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
            "line 3: agents.x: `x` is already a broker on line 2; \
             give each broker, agent and consumer a name of its own\n\
             line 4: consumers.y: `y` is already an agent on line 3; \
             give each broker, agent and consumer a name of its own",
        );
    }

    #[test]
    fn a_repeated_agent_is_one_fault_and_both_copies_are_checked() {
        check(
            "mesh: m\nagents:\n  a: {}\n  a: { hots: b }\n",
            "line 4: agents.a: is given twice, before this on line 3; keep one of the two\n\
             line 4: agents.a.hots: there is no key `hots` here; did you mean `host`?",
        );
    }

    #[test]
    fn a_name_fits_headers_metrics_and_paths() {
        let rest = "is not a valid name; use up to 64 letters, digits, `-` and `_`, beginning with a letter or digit";
        check("mesh: m\nagents: { a.b: {} }", &format!("line 2: agents.a.b: `a.b` {rest}"));
        check("mesh: m\nagents: { ../b: {} }", &format!("line 2: agents.../b: `../b` {rest}"));
    }

    #[test]
    fn a_link_to_a_consumer_is_a_fault() {
        check(
            "mesh: m
brokers: { eu: { urls: [stomp://mq] } }
agents: { a: { forward: { to: c } } }
consumers: { c: { from: eu, graphite: [g] } }",
            "line 3: agents.a.forward.to: `c` is a consumer, and consumers fetch for themselves; \
             name the node that it drains",
        );
    }
}
