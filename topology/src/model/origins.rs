//! Finds the agents whose metrics pass through a node, the agents whose metrics all reach a node, and the nodes that
//! connect to an agent.

use std::collections::{BTreeMap, BTreeSet};

use super::{Agent, InboundPeer, Link, MeshGraph, SendingPeer};

impl MeshGraph<'_> {
    /// The agents whose metrics pass through `node`, sorted by name. They include `node` if it is an agent.
    pub fn origins_passing_through(&self, node: &str) -> Vec<String> {
        let mut origins = Vec::from_iter(self.upstream_of([node]));
        origins.retain(|name| self.agent(name).is_some());
        origins.sort_unstable();
        origins
    }

    /// The agents whose batches all reach `agent` intact and only through other agents, sorted by name. A gap in their
    /// sequence numbers means that a batch is missing. Excludes paths with alternatives (a failover list, a `match`,
    /// competing consumers or a broker), and paths through rules or a ring.
    pub fn origins_with_gapless_sequence(&self, agent: &str) -> Vec<String> {
        let mut complete_origins = BTreeSet::new();
        let mut stack = vec![agent];
        while let Some(receiver) = stack.pop() {
            for sender in self.direct_senders(receiver).filter_map(|name| self.agent(name)) {
                if sender.name == agent || !self.sends_all_queues_unfiltered(sender, receiver) {
                    continue;
                }

                let is_new = complete_origins.insert(&sender.name);
                // Relayed batches get new sequence numbers when rules or a ring modify them.
                if is_new && preserves_sequence_numbers(sender) {
                    stack.push(&sender.name);
                }
            }
        }

        complete_origins.into_iter().cloned().collect()
    }

    /// The agents that send metrics directly to `agent`, in file order.
    pub fn sending_peers(&self, agent: &str) -> Vec<SendingPeer> {
        let indices: BTreeSet<usize> = self
            .direct_senders(agent)
            .filter_map(|name| self.agent_index(name))
            .collect();

        let mut senders = Vec::new();
        for index in indices {
            let sender = &self.mesh().agents[index];
            senders.push(SendingPeer {
                name: sender.name.clone(),
                sends_self_metrics: self.mesh().self_metrics
                    && self.sends_whole_queue(sender, agent, &self.mesh().queue),
            });
        }
        senders
    }

    /// The nodes that connect to `agent` over a declared link, sorted by name. Each lists the origins whose batches it
    /// may send: none if it only subscribes.
    pub fn peers_connecting_to(&self, agent: &str) -> Vec<InboundPeer> {
        let mut clients = BTreeMap::new();
        for subscription in self.subscriptions_at(agent) {
            clients.insert(subscription.reader, false);
        }
        for (sender, _) in self.links_to(agent) {
            clients.insert(&sender.name, true);
        }

        let mut peers = Vec::new();
        for (name, sends_metrics) in clients {
            let origins = if sends_metrics {
                self.origins_passing_through(name)
            } else {
                Vec::new()
            };
            peers.push(InboundPeer { name: name.to_owned(), origins });
        }
        peers
    }

    /// Whether `sender` sends the metrics of every queue to `receiver`.
    fn sends_all_queues_unfiltered(&self, sender: &Agent, receiver: &str) -> bool {
        // A link with `match` or rules may split a batch, and the parts get new sequence numbers.
        if sender.forward.iter().any(|link| link.filter.depends_on_names()) {
            return false;
        }

        let queues = &self.mesh().queues;
        unfiltered_links_to(sender, receiver).any(|link| link.queues.len() == queues.len())
            || queues
                .iter()
                .all(|queue| self.sends_whole_queue(sender, receiver, &queue.name))
    }

    /// Whether `sender` sends `receiver` every metric in `queue` that no `match` selects.
    fn sends_whole_queue(&self, sender: &Agent, receiver: &str, queue: &str) -> bool {
        let is_forwarded = unfiltered_links_to(sender, receiver)
            .any(|link| link.queues.iter().any(|link_queue| link_queue.queue == queue));
        let is_sole_subscriber = matches!(self.subscribers(&sender.name, queue), [subscription] if subscription.reader == receiver);
        is_forwarded || is_sole_subscriber
    }
}

fn preserves_sequence_numbers(agent: &Agent) -> bool {
    agent.rules.is_empty() && agent.forward.iter().all(|link| link.ring.is_none())
}

/// The links without `match` or rules whose only next hop is `receiver`.
fn unfiltered_links_to<'a>(sender: &'a Agent, receiver: &'a str) -> impl Iterator<Item = &'a Link> {
    sender.forward.iter().filter(move |link| {
        !link.filter.depends_on_names() && matches!(&*link.to, [next_hop] if next_hop == receiver)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Topology;

    const TOPOLOGY_YAML: &str = "mesh: m
brokers: { eu: { urls: [stomp://mq] } }
agents:
  web: { host: web, open: true, listen: { stomp: 0.0.0.0:1 } }
  us: { host: us, forward: { to: edge } }
  asia: { host: asia, forward: { to: us2 } }
  us2: { host: us2, open: true, listen: { stomp: 0.0.0.0:1 }, forward: { to: edge } }
  edge: { host: edge, open: true, listen: { stomp: 0.0.0.0:1 }, collect: [web], forward: { to: eu } }
  archive: { host: archive, collect: [eu, edge] }
consumers: { c: { from: web, graphite: [g] } }";

    #[test]
    fn the_origins_of_a_link_are_all_nodes_behind_it() {
        let mesh = Topology::parse(TOPOLOGY_YAML).unwrap();
        let graph = MeshGraph::from_mesh(&mesh);

        let peers = |name: &str| -> Vec<(String, String)> {
            graph
                .peers_connecting_to(name)
                .iter()
                .map(|peer| (peer.name.clone(), peer.origins.join(" ")))
                .collect()
        };
        let pair = |name: &str, origins: &str| (name.to_owned(), origins.to_owned());
        assert_eq!(peers("edge"), [pair("archive", ""), pair("us", "us"), pair("us2", "asia us2")]);
        assert_eq!(peers("web"), [pair("c", ""), pair("edge", "")]);

        let collect = |name: &str, index: usize| {
            graph
                .origins_passing_through(&mesh.agent(name).unwrap().collect[index].from)
                .join(" ")
        };
        assert_eq!(collect("edge", 0), "web");
        assert_eq!(collect("archive", 0), "asia edge us us2 web");
        assert_eq!(collect("archive", 1), "asia edge us us2 web");
    }

    #[test]
    fn self_metrics_are_expected_if_they_have_only_one_route() {
        let text = "mesh: m
agents:
  dmz: { host: dmz, open: true, listen: { stomp: 0.0.0.0:1 } }
  shared: { host: shared, open: true, listen: { stomp: 0.0.0.0:1 } }
  us: { host: us, forward: [{ to: eu }, { to: eu2, name: b, match: [a.**] }] }
  asia: { host: asia, forward: { to: [eu, eu2] } }
  eu: { host: eu, open: true, listen: { stomp: 0.0.0.0:1 }, collect: [dmz, shared] }
  eu2: { host: eu2, open: true, listen: { stomp: 0.0.0.0:1 } }
consumers: { c: { from: shared, graphite: [g] }, d: { from: eu, graphite: [g] } }";
        let check = |text: &str, agent: &str, expected: &[(&str, bool)]| {
            let senders = MeshGraph::from_mesh(&Topology::parse(text).unwrap()).sending_peers(agent);
            let actual: Vec<_> = senders
                .iter()
                .map(|sender| (sender.name.as_str(), sender.sends_self_metrics))
                .collect();
            assert_eq!(actual, expected, "{agent}");
        };

        check(text, "eu", &[("dmz", true), ("shared", false), ("us", true), ("asia", false)]);
        check(text, "eu2", &[("us", false), ("asia", false)]);
        check(text, "dmz", &[]);

        let without_self_metrics = text.replace("mesh: m", "mesh: m\nself_metrics: off");
        check(
            &without_self_metrics,
            "eu",
            &[("dmz", false), ("shared", false), ("us", false), ("asia", false)],
        );
    }

    /// `agents` are names and settings in a file with two queues and the broker `eu`. Each agent also gets a
    /// listener.
    fn assert_complete_origins(agents: &[(&str, &str)], consumers: &str, expected: &str) {
        let mut text =
            "mesh: m\nqueues: [/queue/b]\nbrokers: { eu: { urls: [stomp://mq] } }\nagents:\n".to_owned();
        for (name, settings) in agents {
            let listener = format!("host: {name}, open: true, listen: {{ stomp: 0.0.0.0:1 }}");
            text += &format!("  {name}: {{ {listener}, {settings} }}\n");
        }

        let mesh = Topology::parse(&(text + consumers)).unwrap();
        assert_eq!(
            MeshGraph::from_mesh(&mesh)
                .origins_with_gapless_sequence("hub")
                .join(" "),
            expected,
            "{agents:?} {consumers}"
        );
    }

    #[test]
    fn an_origin_is_complete_where_all_its_routes_meet() {
        let collect_both = "collect: [{ from: dmz, name: d }, { from: dmz, name: b, queue: /queue/b }]";
        assert_complete_origins(
            &[("us", "forward: { to: relay }"), ("relay", "forward: [{ to: hub }, { to: eu }]"), ("hub", "")],
            "",
            "relay us",
        );
        assert_complete_origins(&[("dmz", ""), ("hub", collect_both)], "", "dmz");
        assert_complete_origins(&[("dmz", ""), ("hub", "collect: dmz")], "", "");
        assert_complete_origins(&[("us", "forward: { to: [hub, hub2] }"), ("hub", ""), ("hub2", "")], "", "");
        assert_complete_origins(
            &[
                ("us", "forward: { to: relay }"),
                ("relay", "forward: [{ to: hub, match: [a.**] }, { to: eu }]"),
                ("hub", ""),
            ],
            "",
            "",
        );
        assert_complete_origins(&[("us", "forward: { to: eu }"), ("hub", "collect: eu")], "", "");
        let consumer = "consumers: { c: { from: dmz, graphite: [g] } }";
        assert_complete_origins(&[("dmz", ""), ("hub", collect_both)], consumer, "");
        assert_complete_origins(
            &[("dmz", "serve: true, forward: { to: hub }"), ("hub", "")],
            consumer,
            "dmz",
        );
    }

    #[test]
    fn an_agent_that_others_fetch_from_serves_subscribers() {
        let mesh = Topology::parse(TOPOLOGY_YAML).unwrap();
        let servers: Vec<_> = mesh
            .agents
            .iter()
            .filter(|agent| agent.serve)
            .map(|agent| agent.name.as_str())
            .collect();
        assert_eq!(servers, ["web", "edge", "archive"], "the last one keeps its metrics");
    }
}
