//! Detects routing loops. A loop can pass through `forward` links, `collect` entries and consumers. It can also pass
//! through a Graphite or broker address that actually points to an agent's listener.

use std::collections::{HashMap, HashSet};

use crate::check::read::agents::AgentConfigDraft;
use crate::check::read::consumers::ConsumerConfigDraft;
use crate::check::read::drafts::MeshDraft;
use crate::check::read::links::ForwardLinkDraft;
use crate::check::read::listeners::ListenerDraft;
use crate::check::read::nodes::NodeDraft;
use crate::check::read::section::ConfigSection;
use crate::check::read::value::ConfigValue;
use crate::model::{DatabaseUpstream, Endpoint, ListenProtocol, ListenerIndex, canonical_queue_name};
use crate::names::escape_for_message;

/// Maximum number of nodes to list when reporting a cycle.
const MAX_LISTED_NODES: usize = 20;

/// An agent (no queue), or one queue of a broker. A broker's queues are separate vertices, because messages never move
/// between them.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct RoutingVertex<'d> {
    node: &'d str,
    queue: Option<&'d str>,
}

impl<'d> RoutingVertex<'d> {
    fn for_broker(name: &'d str, queue: &'d str) -> Self {
        Self { node: name, queue: Some(canonical_queue_name(queue)) }
    }

    fn for_agent(name: &'d str) -> Self {
        Self { node: name, queue: None }
    }
}

/// A hop that metrics can take, and the YAML value that configures it.
struct RoutingEdge<'d> {
    from: RoutingVertex<'d>,
    to: RoutingVertex<'d>,
    value: &'d ConfigValue<'d>,
    kind: RoutingEdgeKind<'d>,
}

enum RoutingEdgeKind<'d> {
    Link,
    Collect,
    /// A Graphite or broker address actually points to this agent listener.
    Listener(&'d ListenerDraft<'d>),
}

/// The state of a vertex that the search has reached.
#[derive(PartialEq)]
enum LoopSearchState {
    /// It is on the path from the start of the search.
    OnPath,
    Done,
}

/// A vertex on the current path of the depth-first search.
struct LoopSearchFrame<'e, 'd> {
    vertex: RoutingVertex<'d>,
    /// The edges that are not fully explored yet. The path continues along the first one.
    remaining_edges: &'e [RoutingEdge<'d>],
}

/// Reports each cycle once. The depth-first search is iterative, so that a long chain of agents cannot overflow the
/// stack.
pub(super) fn check_routing_loops(drafts: &MeshDraft<'_>) {
    let edges = outgoing_edges(drafts);
    let new_frame = |vertex| {
        let remaining_edges = edges.get(&vertex).map(Vec::as_slice).unwrap_or_default();
        LoopSearchFrame { vertex, remaining_edges }
    };

    let mut states = HashMap::new();
    for agent in &drafts.agents.valid_nodes {
        let mut path = vec![new_frame(RoutingVertex::for_agent(agent.node.name))];

        while let Some((frame, ancestors)) = path.split_last_mut() {
            let state = states.entry(frame.vertex).or_insert(LoopSearchState::OnPath);
            if *state == LoopSearchState::Done || frame.remaining_edges.is_empty() {
                *state = LoopSearchState::Done;
                path.pop();
                continue;
            }

            let edge = &frame.remaining_edges[0];
            let Some(target_state) = states.get(&edge.to) else {
                path.push(new_frame(edge.to));
                continue;
            };

            if *target_state == LoopSearchState::OnPath {
                let mut cycle: Vec<_> = ancestors
                    .iter()
                    .skip_while(|ancestor| ancestor.vertex != edge.to)
                    .map(|ancestor| &ancestor.remaining_edges[0])
                    .collect();
                cycle.push(edge);
                report_routing_loop(&cycle);
            }
            frame.remaining_edges = &frame.remaining_edges[1..];
        }
    }
}

/// The edges that leave each vertex, in file order. Keeps only the first edge from one vertex to another.
fn outgoing_edges<'d>(drafts: &'d MeshDraft<'d>) -> HashMap<RoutingVertex<'d>, Vec<RoutingEdge<'d>>> {
    let mut edges: HashMap<_, Vec<_>> = HashMap::new();
    let mut connected_pairs = HashSet::new();

    for edge in RoutingGraphBuilder::build_edges(drafts) {
        // An agent that refers to itself by name is reported separately.
        if edge.from == edge.to && !matches!(edge.kind, RoutingEdgeKind::Listener(_)) {
            continue;
        }

        let is_new_pair = connected_pairs.insert((edge.from, edge.to));
        if is_new_pair {
            edges.entry(edge.from).or_default().push(edge);
        }
    }

    edges
}

/// Finds the edges of a mesh.
struct RoutingGraphBuilder<'d> {
    drafts: &'d MeshDraft<'d>,
    /// The listeners of all agents.
    listeners: ListenerIndex<'d, &'d ListenerDraft<'d>>,
    /// For each broker, the queues whose metrics continue to an agent. Other queues cannot be part of a cycle, and a
    /// large mesh has many of them.
    onward_queues: HashMap<&'d str, HashSet<&'d str>>,
}

impl<'d> RoutingGraphBuilder<'d> {
    fn new(drafts: &'d MeshDraft<'d>) -> Self {
        let mut all_listeners = Vec::new();
        for agent in &drafts.agents.valid_nodes {
            let Ok(listeners) = &agent.node.listeners else { continue };
            let Ok(host) = &agent.node.host else { continue };
            for listener in listeners.iter_valid() {
                all_listeners.push((listener, listener.addr, host.as_deref()));
            }
        }

        Self {
            drafts,
            listeners: ListenerIndex::new(all_listeners),
            onward_queues: HashMap::new(),
        }
    }

    /// All edges that could be part of a cycle, in file order.
    fn build_edges(drafts: &'d MeshDraft<'d>) -> Vec<RoutingEdge<'d>> {
        let agents = &drafts.agents.valid_nodes;
        let mut builder = Self::new(drafts);

        // Find the readers first, because they decide which broker queues need edges from links.
        let mut consumer_edges = Vec::new();
        for consumer in &drafts.consumers.valid_nodes {
            consumer_edges.extend(builder.consumer_edges(consumer).unwrap_or_default());
        }
        let collect_edges_per_agent: Vec<_> = agents
            .iter()
            .map(|agent| builder.edges_for_collect_links(agent))
            .collect();

        for edge in collect_edges_per_agent.iter().flatten().chain(&consumer_edges) {
            if let Some(queue) = edge.from.queue {
                builder.onward_queues.entry(edge.from.node).or_default().insert(queue);
            }
        }

        let mut edges = Vec::new();
        for (agent, collect_edges) in agents.iter().zip(collect_edges_per_agent) {
            for link in &agent.links {
                edges.extend(builder.link_edges(&agent.node, link));
            }
            edges.extend(collect_edges);
        }
        edges.extend(consumer_edges);
        edges
    }

    fn link_edges(&self, node: &NodeDraft<'d>, link: &'d ForwardLinkDraft<'d>) -> Vec<RoutingEdge<'d>> {
        let from = RoutingVertex::for_agent(node.name);
        let value = destination_config_value(&link.connection.section);
        let mut edges = Vec::new();

        for next_hop in link.next_hops() {
            let mut queues = link.remote_queue_names(self.drafts.queues);
            if self.drafts.agents.get(next_hop.name).is_some() {
                // An agent is one vertex for all queues.
                if let Some(queue) = queues.next()
                    && let Some(to) = self.find_vertex(next_hop.name, queue)
                {
                    edges.push(RoutingEdge { from, to, value, kind: RoutingEdgeKind::Link });
                }
            } else if let Some(onward_queues) = self.onward_queues.get(next_hop.name) {
                for to in queues.map(|queue| RoutingVertex::for_broker(next_hop.name, queue)) {
                    if to.queue.is_some_and(|queue| onward_queues.contains(queue)) {
                        edges.push(RoutingEdge { from, to, value, kind: RoutingEdgeKind::Link });
                    }
                }
            }
        }

        // A Graphite or broker address may actually point to an agent.
        if let Some(DatabaseUpstream::Graphite(graphite)) = link.model.upstream.database() {
            edges.extend(self.listener_edges(
                from,
                node,
                &graphite.endpoints,
                ListenProtocol::Graphite,
                value,
            ));
        }
        for next_hop in link.next_hops() {
            if let Some(Ok(broker)) = self.drafts.brokers.get(next_hop.name) {
                edges.extend(self.listener_edges(
                    from,
                    node,
                    &broker.stomp.endpoints,
                    ListenProtocol::Stomp,
                    value,
                ));
            }
        }

        edges
    }

    fn edges_for_collect_links(&self, agent: &'d AgentConfigDraft<'d>) -> Vec<RoutingEdge<'d>> {
        let to = RoutingVertex::for_agent(agent.node.name);

        let mut edges = Vec::new();
        for collect in &agent.collects {
            let Some(queue) = collect.queue(self.drafts.queues) else {
                continue;
            };
            let Some(from) = self.find_vertex(collect.from.name, queue) else {
                continue;
            };
            edges.push(RoutingEdge {
                from,
                to,
                value: &collect.from.value,
                kind: RoutingEdgeKind::Collect,
            });
        }
        edges
    }

    fn consumer_edges(&self, consumer: &'d ConsumerConfigDraft<'d>) -> Option<Vec<RoutingEdge<'d>>> {
        let source = consumer.from.as_ref().ok()?;
        let queue = consumer.queue(self.drafts.queues)?;
        let from = self.find_vertex(source.name, queue)?;

        let servers = consumer
            .databases
            .iter()
            .filter_map(|database| database.upstream.graphite());
        let endpoints: Vec<_> = servers.flat_map(|graphite| graphite.endpoints.clone()).collect();
        let value = destination_config_value(&consumer.connection.section);
        Some(self.listener_edges(from, &consumer.node, &endpoints, ListenProtocol::Graphite, value))
    }

    /// `None` if the node is unknown or an invalid agent.
    fn find_vertex(&self, name: &'d str, queue: &'d str) -> Option<RoutingVertex<'d>> {
        match self.drafts.agents.get(name) {
            Some(Ok(_)) => Some(RoutingVertex::for_agent(name)),
            None if self.drafts.brokers.get(name).is_some() => Some(RoutingVertex::for_broker(name, queue)),
            Some(Err(_)) | None => None,
        }
    }

    /// The edges to the listeners for `protocol` that `node` reaches at one of `endpoints`.
    fn listener_edges(
        &self,
        from: RoutingVertex<'d>,
        node: &NodeDraft<'_>,
        endpoints: &[Endpoint],
        protocol: ListenProtocol,
        value: &'d ConfigValue<'d>,
    ) -> Vec<RoutingEdge<'d>> {
        let Ok(host) = &node.host else { return Vec::new() };

        let mut edges = Vec::new();
        for listener in self.listeners.find_reachable(endpoints, host.as_deref()) {
            if listener.key.protocol == protocol {
                let to = RoutingVertex::for_agent(listener.owner);
                edges.push(RoutingEdge { from, to, value, kind: RoutingEdgeKind::Listener(listener) });
            }
        }
        edges
    }
}

/// The value that names the target of a link or a consumer.
fn destination_config_value<'d>(section: &'d ConfigSection<'d>) -> &'d ConfigValue<'d> {
    section
        .get("to")
        .or(section.get("graphite"))
        .unwrap_or(&section.value)
}

/// Reports a cycle at its last edge. If the cycle passes through a listener, reports it at the setting that points to
/// the listener instead, because that is the likely mistake.
fn report_routing_loop(cycle: &[&RoutingEdge<'_>]) {
    let mut names: Vec<_> = cycle
        .iter()
        .take(MAX_LISTED_NODES)
        .map(|edge| escape_for_message(edge.from.node))
        .collect();
    if cycle.len() > MAX_LISTED_NODES {
        names.push("...".to_owned());
    }
    let message = format!("creates a routing loop: {} -> {}", names.join(" -> "), names[0]);

    for RoutingEdge { value, kind, .. } in cycle {
        let RoutingEdgeKind::Listener(listener) = kind else {
            continue;
        };

        let fix = match listener.key.protocol {
            ListenProtocol::Graphite => "use the address of a Graphite server",
            _ => "set `urls` to the broker's address",
        };
        let fix = format!("{fix}, and move that listener to another port if they share a host");
        value.report_error(format!("points to {}, which {message}", listener.location()), fix);
        return;
    }

    let fix = if cycle.iter().all(|edge| matches!(edge.kind, RoutingEdgeKind::Link)) {
        "point one of these agents at a broker or Graphite instead"
    } else {
        "change the `forward` or `collect` of one of these agents"
    };
    let last_edge = cycle[cycle.len() - 1];
    last_edge.value.report_error(message, fix);
}

#[cfg(test)]
mod tests {
    use crate::Topology;
    use crate::tests::assert_errors;

    /// Agents on separate hosts, one per line from line 3. Each edge is an agent and its next hops.
    fn mesh_yaml(edges: &[(&str, &[&str])]) -> String {
        let mut text = "mesh: m\nagents:\n".to_owned();
        for (name, next_hops) in edges {
            let links: Vec<_> = next_hops.iter().map(|to| format!("{{ to: {to} }}")).collect();
            let forward = links.join(", ");
            let line = format!(
                "  {name}: {{ host: {name}, open: true, listen: {{ stomp: 0.0.0.0:1 }}, forward: [{forward}] }}\n"
            );
            text.push_str(&line);
        }
        text
    }

    const FORWARD_FIX: &str = "point one of these agents at a broker or Graphite instead";

    #[test]
    fn a_cycle_is_shown() {
        assert_errors(
            &mesh_yaml(&[("a", &["b"]), ("b", &["c"]), ("c", &["b"])]),
            &format!("line 5: agents.c.forward[0].to: creates a routing loop: b -> c -> b; {FORWARD_FIX}"),
        );
    }

    #[test]
    fn each_cycle_is_shown_once() {
        assert_errors(
            &mesh_yaml(&[("a", &["b", "c"]), ("b", &["a"]), ("c", &["d"]), ("d", &["a"])]),
            &format!(
                "line 4: agents.b.forward[0].to: creates a routing loop: a -> b -> a; {FORWARD_FIX}\n\
                 line 6: agents.d.forward[0].to: creates a routing loop: a -> c -> d -> a; {FORWARD_FIX}"
            ),
        );
    }

    /// `a` on line 5 and `b` on line 6, on separate hosts. The mesh has two queues and a broker `eu`.
    fn two_agents_yaml(a: &str, b: &str) -> String {
        let on_host = |host| format!("host: {host}, open: true, listen: {{ stomp: 0.0.0.0:1 }}");
        format!(
            "mesh: m\nqueues: [/queue/b]\nbrokers: {{ eu: {{ urls: [stomp://mq] }} }}\nagents:\n  a: {{ {}, {a} }}\n  \
             b: {{ {}, {b} }}\n",
            on_host("a"),
            on_host("b")
        )
    }

    const GRAPHITE_FIX: &str =
        "use the address of a Graphite server, and move that listener to another port if they share a host";

    const BROKER_FIX: &str = "set `urls` to the broker's address, and move that listener to another port if they \
        share a host";

    #[test]
    fn an_agents_own_listener_is_not_a_broker() {
        let yaml = |listen: &str, url: &str| {
            format!(
                "mesh: m\nbrokers: {{ eu: {{ urls: ['{url}'] }} }}\nagents:\n  a: {{ {listen} forward: {{ to: eu }} }}\n"
            )
        };

        assert_errors(
            &yaml("", "stomp://localhost"),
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
            assert!(Topology::parse(&yaml(listen, url)).is_ok(), "{listen} {url}");
        }

        let each_other = "mesh: m\nbrokers: { to-b: { urls: ['stomp://b:1'] }, to-a: { urls: ['stomp://a:1'] } }\nagents:\n  \
             a: { host: a, open: true, listen: { stomp: 0.0.0.0:1 }, forward: { to: to-b } }\n  \
             b: { host: b, open: true, listen: { stomp: 0.0.0.0:1 }, forward: { to: to-a } }\n";
        assert_errors(
            each_other,
            &format!(
                "line 4: agents.a.forward.to: points to agents.b.listen.stomp, which creates a routing loop: a -> b \
                 -> a; {BROKER_FIX}"
            ),
        );
    }

    #[test]
    fn an_agents_own_listener_is_not_a_graphite_server() {
        let yaml = |host: &str, listen: &str, to: &str| {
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
            let error = format!(
                "line 3: agents.a.forward.to: points to agents.a.listen.graphite, which creates a routing loop: a -> \
                 a; {GRAPHITE_FIX}"
            );
            assert_errors(&yaml(host, listen, to), &error);
        }

        for (host, listen, to) in [
            ("", "127.0.0.1:2003", "127.0.0.1:2004"),
            ("", "127.0.0.1:2003", "g:2003"),
            ("host: a,", "127.0.0.1:2003", "a:2003"),
            ("", "10.0.0.1:2003", "127.0.0.1:2003"),
        ] {
            assert!(Topology::parse(&yaml(host, listen, to)).is_ok(), "{host} {listen} {to}");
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

        assert_errors(
            &text("graphite: [g, '127.0.0.1:2003']"),
            &format!(
                "line 4: consumers.c.graphite: points to agents.a (graphite, by default), which creates a routing \
                 loop: a -> eu -> a; {GRAPHITE_FIX}"
            ),
        );

        for settings in [
            "graphite: ['127.0.0.1:2004']",
            "host: c, graphite: ['127.0.0.1:2003']",
            "queue: /queue/x, graphite: ['127.0.0.1:2003']",
        ] {
            assert!(Topology::parse(&text(settings)).is_ok(), "{settings}");
        }
    }

    const COLLECT_FIX: &str = "change the `forward` or `collect` of one of these agents";

    #[test]
    fn cycles_through_collects_are_found() {
        assert_errors(
            &two_agents_yaml("forward: { to: b }", "collect: [{ from: a, name: x }], forward: { to: a }"),
            &format!("line 6: agents.b.forward.to: creates a routing loop: a -> b -> a; {FORWARD_FIX}"),
        );
        assert_errors(
            &two_agents_yaml("collect: b", "collect: a"),
            &format!("line 5: agents.a.collect: creates a routing loop: a -> b -> a; {COLLECT_FIX}"),
        );
    }

    #[test]
    fn cycles_are_found_for_each_queue_of_a_broker() {
        assert_errors(
            &two_agents_yaml(
                "forward: { to: eu }",
                "collect: { from: eu, queue: /queue/b }, forward: { to: a }",
            ),
            &format!("line 6: agents.b.forward.to: creates a routing loop: a -> eu -> b -> a; {COLLECT_FIX}"),
        );

        let bridge = "forward: [{ to: eu, queue: /queue/graphite }, { to: b, queue: /queue/b, name: b }]";
        assert!(Topology::parse(&two_agents_yaml(bridge, "collect: { from: eu, queue: /queue/b }")).is_ok());
    }

    #[test]
    fn two_routes_to_one_agent_are_not_a_cycle() {
        assert!(
            Topology::parse(&mesh_yaml(&[("a", &["b", "c"]), ("b", &["d"]), ("c", &["d"]), ("d", &[])]))
                .is_ok()
        );
    }

    #[test]
    #[ignore = "slow; tests/run includes it"]
    fn a_long_chain_does_not_overflow_the_stack() {
        let names: Vec<_> = (0..5000).map(|index| format!("a{index}")).collect();
        let next_hops: Vec<_> = (1..=5000).map(|index| [names[index % 5000].as_str()]).collect();
        let edges: Vec<_> = names
            .iter()
            .zip(&next_hops)
            .map(|(name, next_hops)| (name.as_str(), &next_hops[..]))
            .collect();

        assert!(Topology::parse(&mesh_yaml(&edges[..4999]).replace("{ to: a4999 }", "")).is_ok());

        let error = Topology::parse(&mesh_yaml(&edges)).unwrap_err();
        assert!(error.to_string().contains("a18 -> a19 -> ... -> a0; point one"), "{error}");
    }
}
