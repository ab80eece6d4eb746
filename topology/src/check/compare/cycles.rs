//! Detects routing loops. A loop can pass through `forward` links, `collect` entries and consumers. It can also pass
//! through a Graphite or broker address that actually points to an agent's listener.

use std::collections::{HashMap, HashSet};

use crate::check::read::agents::AgentDraft;
use crate::check::read::collects::CollectDraft;
use crate::check::read::consumers::ConsumerDraft;
use crate::check::read::drafts::Drafts;
use crate::check::read::links::LinkDraft;
use crate::check::read::listeners::Listener;
use crate::check::read::nodes::NodeDraft;
use crate::check::read::section::Section;
use crate::check::read::value::Value;
use crate::groups::grouped;
use crate::model::{Database, Endpoint, ListenerIndex, Protocol};
use crate::names::plain;

/// Maximum number of nodes to list when reporting a cycle.
const SHOWN_MAX: usize = 20;

/// An agent (no queue), or one queue of a broker. A broker's queues are separate vertices, because messages never move
/// between them.
type Vertex<'d> = (&'d str, Option<&'d str>);

/// A hop that metrics can take, and the YAML value that configures it.
struct Edge<'d> {
    from: Vertex<'d>,
    to: Vertex<'d>,
    at: &'d Value<'d>,
    cause: Cause<'d>,
}

enum Cause<'d> {
    Link,
    Collect,
    /// A Graphite or broker address actually points to this agent listener.
    Listener(&'d Listener<'d>),
}

/// The state of a vertex that the search has reached.
#[derive(PartialEq)]
enum Mark {
    /// It is on the path from the start of the search.
    OnPath,
    Done,
}

/// Reports each cycle once. The depth-first search is iterative, so that a long chain of agents cannot overflow the
/// stack.
pub(super) fn check(drafts: &Drafts<'_>) {
    let mut ends = HashSet::new();
    // An agent that refers to itself by name is reported separately.
    let counts = |edge: &Edge<'_>| edge.from != edge.to || matches!(edge.cause, Cause::Listener(_));
    let edges =
        Graph::edges(drafts).into_iter().filter(|edge| counts(edge) && ends.insert((edge.from, edge.to)));
    let edges: HashMap<_, _> = grouped(edges.map(|edge| (edge.from, edge))).into_iter().collect();
    let enter = |vertex| (vertex, edges.get(&vertex).map(Vec::as_slice).unwrap_or_default());
    let mut marks = HashMap::new();
    for agent in &drafts.agents.all {
        // Each stack entry holds a vertex and its remaining edges. The search follows the first edge.
        let mut path = vec![enter((agent.node.name, None))];
        while let Some((vertex, left)) = path.last_mut() {
            let is_done = *marks.entry(*vertex).or_insert(Mark::OnPath) == Mark::Done;
            let Some((edge, rest)) = left.split_first().filter(|_| !is_done) else {
                marks.insert(*vertex, Mark::Done);
                path.pop();
                continue;
            };
            match marks.get(&edge.to) {
                None => path.push(enter(edge.to)),
                Some(Mark::Done) => *left = rest,
                Some(Mark::OnPath) => {
                    *left = rest;
                    let before = path[..path.len() - 1].iter().skip_while(|(vertex, _)| *vertex != edge.to);
                    report(&before.map(|(_, left)| &left[0]).chain([edge]).collect::<Vec<_>>());
                }
            }
        }
    }
}

/// Finds the edges of a mesh.
struct Graph<'d> {
    drafts: &'d Drafts<'d>,
    /// The listeners of all agents.
    listeners: ListenerIndex<'d, &'d Listener<'d>>,
    /// For each broker, the queues whose metrics continue to an agent. Other queues cannot be part of a cycle, and a
    /// large mesh has many of them.
    onward: HashMap<&'d str, HashSet<&'d str>>,
}

impl<'d> Graph<'d> {
    /// All edges that could be part of a cycle, in file order.
    fn edges(drafts: &'d Drafts<'d>) -> Vec<Edge<'d>> {
        let agents = &drafts.agents.all;
        let nodes =
            agents.iter().filter_map(|it| it.node.listeners.as_ref().ok().zip(it.node.host.as_ref().ok()));
        let listeners = nodes.flat_map(|(all, host)| all.all().map(|it| (it, it.addr, host.as_deref())));
        let mut graph = Graph { drafts, listeners: ListenerIndex::of(listeners), onward: HashMap::new() };
        let written: Vec<_> =
            drafts.consumers.all.iter().filter_map(|it| graph.of_consumer(it)).flatten().collect();
        let collected: Vec<_> = agents.iter().map(|agent| graph.of_collects(agent)).collect();
        for Edge { from: (name, queue), .. } in collected.iter().flatten().chain(&written) {
            graph.onward.entry(name).or_default().extend(queue);
        }
        let mut edges = Vec::new();
        for (agent, collected) in agents.iter().zip(collected) {
            edges.extend(agent.links.iter().flat_map(|link| graph.of_link(&agent.node, link)));
            edges.extend(collected);
        }
        edges.extend(written);
        edges
    }

    fn of_link(&self, node: &NodeDraft<'d>, link: &'d LinkDraft<'d>) -> Vec<Edge<'d>> {
        let from = (node.name, None);
        let at = target(&link.dial.section);
        let edge = |to| Edge { from, to, at, cause: Cause::Link };
        let mut edges = Vec::new();
        for &(name, _) in link.nodes() {
            let mut queues = link.destinations(self.drafts.queues);
            if self.drafts.agents.get(name).is_some() {
                edges.extend(queues.next().and_then(|queue| self.vertex(name, queue)).map(edge));
            } else if let Some(onward) = self.onward.get(name) {
                edges.extend(queues.filter(|it| onward.contains(it)).map(|it| edge((name, Some(it)))));
            }
        }
        if let Some(Database::Graphite(graphite)) = link.model.upstream.database() {
            edges.extend(self.mistaken(from, node, &graphite.endpoints, Protocol::Graphite, at));
        }
        for broker in link.nodes().iter().filter_map(|(name, _)| self.drafts.brokers.get(name)?.ok()) {
            edges.extend(self.mistaken(from, node, &broker.stomp.endpoints, Protocol::Stomp, at));
        }
        edges
    }

    fn of_collects(&self, agent: &'d AgentDraft<'d>) -> Vec<Edge<'d>> {
        let edge = |collect: &'d CollectDraft<'d>| {
            let from = self.vertex(collect.from.0, collect.queue(self.drafts.queues)?)?;
            Some(Edge { from, to: (agent.node.name, None), at: &collect.from.1, cause: Cause::Collect })
        };
        agent.collects.iter().filter_map(edge).collect()
    }

    fn of_consumer(&self, consumer: &'d ConsumerDraft<'d>) -> Option<Vec<Edge<'d>>> {
        let from = self.vertex(consumer.from.as_ref().ok()?.0, consumer.queue(self.drafts.queues)?)?;
        let Database::Graphite(graphite) = &consumer.model.as_ref()?.database else { return None };
        let at = target(&consumer.dial.section);
        Some(self.mistaken(from, &consumer.node, &graphite.endpoints, Protocol::Graphite, at))
    }

    /// `None` if the node is unknown or an invalid agent.
    fn vertex(&self, name: &'d str, queue: &'d str) -> Option<Vertex<'d>> {
        match self.drafts.agents.get(name) {
            Some(agent) => agent.ok().map(|_| (name, None)),
            None => self.drafts.brokers.get(name).map(|_| (name, Some(queue))),
        }
    }

    /// The edges to the listeners for `protocol` that `node` reaches at one of `endpoints`.
    fn mistaken(
        &self,
        from: Vertex<'d>,
        node: &NodeDraft<'_>,
        endpoints: &[Endpoint],
        protocol: Protocol,
        at: &'d Value<'d>,
    ) -> Vec<Edge<'d>> {
        let found = node.host.iter().flat_map(|host| self.listeners.behind(endpoints, host.as_deref()));
        let found = found.filter(|listener| listener.key.protocol == protocol);
        found.map(|it| Edge { from, to: (it.owner, None), at, cause: Cause::Listener(it) }).collect()
    }
}

/// The value that names the target of a link or a consumer.
fn target<'d>(section: &'d Section<'d>) -> &'d Value<'d> {
    section.get("to").or(section.get("graphite")).unwrap_or(&section.at)
}

/// Reports a cycle at its last edge. If the cycle passes through a listener, reports it at the setting that points to
/// the listener instead, because that is the likely mistake.
fn report(cycle: &[&Edge<'_>]) {
    let mut names: Vec<_> = cycle.iter().take(SHOWN_MAX).map(|edge| plain(edge.from.0)).collect();
    names.extend((cycle.len() > SHOWN_MAX).then(|| "...".to_owned()));
    let circle = format!("creates a routing loop: {} -> {}", names.join(" -> "), names[0]);
    for Edge { at, cause, .. } in cycle {
        let Cause::Listener(listener) = cause else { continue };
        let fix = match listener.key.protocol {
            Protocol::Graphite => "use the address of a Graphite server",
            _ => "set `urls` to the broker's address",
        };
        let fix = format!("{fix}, and move that listener to another port if they share a host");
        at.fault(format!("points to {}, which {circle}", listener.place()), fix);
        return;
    }
    let fix = match cycle.iter().all(|edge| matches!(edge.cause, Cause::Link)) {
        true => "point one of these agents at a broker or Graphite instead",
        false => "change the `forward` or `collect` of one of these agents",
    };
    cycle[cycle.len() - 1].at.fault(circle, fix);
}

#[cfg(test)]
mod tests {
    use crate::Topology;
    use crate::tests::check;

    /// Agents on separate hosts, one per line from line 3. Each edge is an agent and its next hops.
    fn mesh(edges: &[(&str, &[&str])]) -> String {
        let mut text = "mesh: m\nagents:\n".to_owned();
        for (name, next) in edges {
            let links: Vec<_> = next.iter().map(|to| format!("{{ to: {to} }}")).collect();
            let forward = links.join(", ");
            let line = format!(
                "  {name}: {{ host: {name}, open: true, listen: {{ stomp: 0.0.0.0:1 }}, forward: [{forward}] }}\n"
            );
            text.push_str(&line);
        }
        text
    }

    const FIX: &str = "point one of these agents at a broker or Graphite instead";

    #[test]
    fn a_cycle_is_shown() {
        check(
            &mesh(&[("a", &["b"]), ("b", &["c"]), ("c", &["b"])]),
            &format!("line 5: agents.c.forward[0].to: creates a routing loop: b -> c -> b; {FIX}"),
        );
    }

    #[test]
    fn each_cycle_is_shown_once() {
        check(
            &mesh(&[("a", &["b", "c"]), ("b", &["a"]), ("c", &["d"]), ("d", &["a"])]),
            &format!(
                "line 4: agents.b.forward[0].to: creates a routing loop: a -> b -> a; {FIX}\n\
                 line 6: agents.d.forward[0].to: creates a routing loop: a -> c -> d -> a; {FIX}"
            ),
        );
    }

    /// `a` on line 5 and `b` on line 6, on separate hosts. The mesh has two queues and a broker `eu`.
    fn two(a: &str, b: &str) -> String {
        let on = |host| format!("host: {host}, open: true, listen: {{ stomp: 0.0.0.0:1 }}");
        format!(
            "mesh: m\nqueues: [/queue/b]\nbrokers: {{ eu: {{ urls: [stomp://mq] }} }}\nagents:\n  a: {{ {}, {a} }}\n  \
             b: {{ {}, {b} }}\n",
            on("a"),
            on("b")
        )
    }

    const GRAPHITE_FIX: &str =
        "use the address of a Graphite server, and move that listener to another port if they share a host";

    const BROKER_FIX: &str = "set `urls` to the broker's address, and move that listener to another port if they \
        share a host";

    #[test]
    fn an_agents_own_listener_is_not_a_broker() {
        let own = |listen: &str, url: &str| {
            format!(
                "mesh: m\nbrokers: {{ eu: {{ urls: ['{url}'] }} }}\nagents:\n  a: {{ {listen} forward: {{ to: eu }} }}\n"
            )
        };
        check(
            &own("", "stomp://localhost"),
            &format!(
                "line 4: agents.a.forward.to: points to agents.a (stomp, by default), which creates a routing loop: a \
                 -> a; {BROKER_FIX}"
            ),
        );
        for (listen, url) in [
            ("listen: { stomp: '127.0.0.1:1' },", "stomp://localhost"),
            ("listen: { graphite: '127.0.0.1:61613' },", "stomp://localhost"),
            ("host: a, open: true, listen: { stomp: '0.0.0.0:61613' },", "stomp://mq"),
        ] {
            assert!(Topology::parse(&own(listen, url)).is_ok(), "{listen} {url}");
        }

        let each_other = "mesh: m\nbrokers: { to-b: { urls: ['stomp://b:1'] }, to-a: { urls: ['stomp://a:1'] } }\nagents:\n  \
             a: { host: a, open: true, listen: { stomp: 0.0.0.0:1 }, forward: { to: to-b } }\n  \
             b: { host: b, open: true, listen: { stomp: 0.0.0.0:1 }, forward: { to: to-a } }\n";
        check(
            each_other,
            &format!(
                "line 4: agents.a.forward.to: points to agents.b.listen.stomp, which creates a routing loop: a -> b \
                 -> a; {BROKER_FIX}"
            ),
        );
    }

    #[test]
    fn an_agents_own_listener_is_not_a_graphite_server() {
        let one = |host: &str, listen: &str, to: &str| {
            format!(
                "mesh: m\nagents:\n  a: {{ {host} open: true, listen: {{ graphite: '{listen}' }}, \
                 forward: {{ name: g, to: 'graphite://{to}' }} }}\n"
            )
        };
        for (host, listen, to) in [
            ("", "127.0.0.1:2003", "127.0.0.1"),
            ("", "127.0.0.1:2003", "localhost"),
            ("host: a,", "0.0.0.0:2003", "127.0.0.1:2003"),
            ("host: a,", "0.0.0.0:2003", "A.:2003"),
            ("", "10.0.0.1:2003", "10.0.0.1:2003"),
        ] {
            let fault = format!(
                "line 3: agents.a.forward.to: points to agents.a.listen.graphite, which creates a routing loop: a -> \
                 a; {GRAPHITE_FIX}"
            );
            check(&one(host, listen, to), &fault);
        }
        for (host, listen, to) in [
            ("", "127.0.0.1:2003", "127.0.0.1:2004"),
            ("", "127.0.0.1:2003", "g:2003"),
            ("host: a,", "127.0.0.1:2003", "a:2003"),
            ("", "10.0.0.1:2003", "127.0.0.1:2003"),
        ] {
            assert!(Topology::parse(&one(host, listen, to)).is_ok(), "{host} {listen} {to}");
        }
    }

    #[test]
    fn cycles_through_the_graphite_of_a_consumer_are_found() {
        let text = |consumer: &str| {
            format!(
                "mesh: m\nbrokers: {{ eu: {{ urls: [stomp://mq] }} }}\nagents: {{ a: {{ forward: {{ to: eu }} }} }}\n\
                 consumers: {{ c: {{ from: eu, {consumer} }} }}\n"
            )
        };
        check(
            &text("graphite: [g, '127.0.0.1:2003']"),
            &format!(
                "line 4: consumers.c.graphite: points to agents.a (graphite, by default), which creates a routing \
                 loop: a -> eu -> a; {GRAPHITE_FIX}"
            ),
        );
        for fine in [
            "graphite: ['127.0.0.1:2004']",
            "host: c, graphite: ['127.0.0.1:2003']",
            "queue: /queue/x, graphite: ['127.0.0.1:2003']",
        ] {
            assert!(Topology::parse(&text(fine)).is_ok(), "{fine}");
        }
    }

    const OTHER_FIX: &str = "change the `forward` or `collect` of one of these agents";

    #[test]
    fn cycles_through_collects_are_found() {
        check(
            &two("forward: { to: b }", "collect: [{ from: a, name: x }], forward: { to: a }"),
            &format!("line 6: agents.b.forward.to: creates a routing loop: a -> b -> a; {FIX}"),
        );
        check(
            &two("collect: b", "collect: a"),
            &format!("line 5: agents.a.collect: creates a routing loop: a -> b -> a; {OTHER_FIX}"),
        );
    }

    #[test]
    fn cycles_are_found_for_each_queue_of_a_broker() {
        check(
            &two("forward: { to: eu }", "collect: { from: eu, queue: /queue/b }, forward: { to: a }"),
            &format!("line 6: agents.b.forward.to: creates a routing loop: a -> eu -> b -> a; {OTHER_FIX}"),
        );
        let bridge = "forward: [{ to: eu, queue: /queue/graphite }, { to: b, queue: /queue/b, name: b }]";
        assert!(Topology::parse(&two(bridge, "collect: { from: eu, queue: /queue/b }")).is_ok());
    }

    #[test]
    fn two_routes_to_one_agent_are_not_a_cycle() {
        assert!(
            Topology::parse(&mesh(&[("a", &["b", "c"]), ("b", &["d"]), ("c", &["d"]), ("d", &[])])).is_ok()
        );
    }

    #[test]
    #[ignore = "slow; tests/run includes it"]
    fn a_long_chain_does_not_overflow_the_stack() {
        let names: Vec<_> = (0..5000).map(|n| format!("a{n}")).collect();
        let next: Vec<_> = (1..=5000).map(|n| [names[n % 5000].as_str()]).collect();
        let edges: Vec<_> = names.iter().zip(&next).map(|(name, next)| (name.as_str(), &next[..])).collect();
        assert!(Topology::parse(&mesh(&edges[..4999]).replace("{ to: a4999 }", "")).is_ok());
        let fault = Topology::parse(&mesh(&edges)).unwrap_err();
        assert!(fault.to_string().contains("a18 -> a19 -> ... -> a0; point one"), "{fault}");
    }
}
