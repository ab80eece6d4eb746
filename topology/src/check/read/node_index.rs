//! All nodes of the mesh by name. Each name is used once, whatever the kind of the node.

use std::collections::HashMap;

use super::section::Section;
use super::value::{Checked, Reported, Value, by_ref};
use crate::names::{NAME_RULE, closest, is_name, plain};

/// Maximum number of names that a message lists.
const LISTED_MAX: usize = 5;

/// The nodes of one kind.
pub(crate) struct Nodes<'c, T> {
    /// The nodes that could be read, in the order of the file.
    pub(crate) all: Vec<T>,
    numbers: HashMap<&'c str, Checked<usize>>,
}

impl<T> Nodes<'_, T> {
    pub(crate) fn get(&self, name: &str) -> Option<Checked<&T>> {
        self.numbers.get(name).map(|&number| Ok(&self.all[number?]))
    }
}

/// The names that are taken.
#[derive(Default)]
pub(crate) struct NodeIndex<'c> {
    /// The kind of the first node with each name, and its place.
    firsts: HashMap<&'c str, (&'static str, Value<'c>)>,
    /// The names of brokers and agents, in the order of the file.
    servers: Vec<&'c str>,
}

impl<'c> NodeIndex<'c> {
    /// Reads each node under `key` with `reader`. `kind` names such a node in a message. A node whose name is taken is read
    /// only to report its faults.
    pub(crate) fn read<T>(
        &mut self,
        top: &Section<'c>,
        (key, kind): (&str, &'static str),
        reader: impl Fn(&'c str, &Value<'c>) -> Checked<T>,
    ) -> Nodes<'c, T> {
        let mut nodes = Nodes { all: Vec::new(), numbers: HashMap::new() };
        for (name, at) in
            top.all(key).flat_map(|at| at.entries("write a map from names to settings")).flatten()
        {
            self.servers.extend((key != "consumers").then_some(name));
            let is_free = self.take(name, kind, &at);
            let node = reader(name, &at);
            if is_free.is_ok() {
                nodes.numbers.insert(name, by_ref(&node).map(|_| nodes.all.len()));
                nodes.all.extend(node);
            }
        }
        nodes
    }

    fn take(&mut self, name: &'c str, kind: &'static str, at: &Value<'c>) -> Checked<()> {
        if !is_name(name) {
            at.wrong(name, "is not a valid name", NAME_RULE);
        }
        match self.firsts.get(name) {
            Some((first_kind, first)) if *first_kind == kind => Err(at.repeats(first)),
            Some((first_kind, first)) => {
                let what = format!("is already {first_kind}{}", first.on_line());
                Err(at.wrong(name, what, "give each broker, agent and consumer a name of its own"))
            }
            None => {
                self.firsts.insert(name, (kind, at.clone()));
                Ok(())
            }
        }
    }

    /// Reports that `name` is no broker and no agent. `owner` is the node whose settings contain the name, so it is not suggested.
    pub(crate) fn missing(&self, at: &Value<'_>, name: &str, owner: &str) -> Reported {
        if self.firsts.contains_key(name) {
            let message = format!("`{name}` is a consumer, and consumers fetch for themselves");
            return at.fault(message, "name the node that it drains");
        }
        let known = self.servers.iter().copied().filter(|server| *server != owner);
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
