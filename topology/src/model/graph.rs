//! The hops between the nodes of a mesh, indexed in both directions. Every question about paths is a walk over them.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::OnceLock;

use super::{Agent, Link, LinkPacing, Mesh};

/// A queue on an agent or a broker, as (node name, [canonical queue name](canonical_queue_name)).
pub(crate) type NodeQueue<'m> = (&'m str, &'m str);

/// The links and subscriptions of a mesh. A query only visits the relevant part of it.
#[derive(Debug)]
pub struct MeshGraph<'m> {
    mesh: &'m Mesh,
    /// The index of each agent in the file.
    agent_indices: HashMap<&'m str, usize>,
    /// By the name of the next hop.
    links_by_next_hop: HashMap<&'m str, Vec<(&'m Agent, &'m Link)>>,
    /// The same links by the queue that they send to. A large mesh has many, and few queries need them.
    backlogs_by_destination: OnceLock<HashMap<NodeQueue<'m>, Vec<SenderBacklog<'m>>>>,
    subscriptions_by_queue: BTreeMap<NodeQueue<'m>, Vec<Subscription<'m>>>,
    subscriptions_by_reader: HashMap<&'m str, Vec<Subscription<'m>>>,
}

/// A collecting agent or a consumer that fetches a queue.
#[derive(Debug, Clone, Copy)]
pub struct Subscription<'m> {
    /// The name of that node.
    pub reader: &'m str,
    /// The agent or broker that has the queue.
    pub(crate) server: &'m str,
    /// As the reader spells it.
    pub(crate) queue: &'m str,
    pub(crate) pacing: LinkPacing,
}

/// A backlog: its agent, its link, and its queue at that agent.
#[derive(Debug, Clone, Copy)]
pub(super) struct SenderBacklog<'m> {
    pub(super) sender: &'m Agent,
    /// `None` if subscribers fetch it.
    pub(super) link: Option<&'m Link>,
    pub(super) queue: &'m str,
}

/// The name that identifies `queue`. In RabbitMQ, `/amq/queue/x` and `/queue/x` refer to the same queue.
pub(crate) fn canonical_queue_name(queue: &str) -> &str {
    match queue.strip_prefix("/amq") {
        Some(short_name) if short_name.starts_with("/queue/") => short_name,
        _ => queue,
    }
}

impl Mesh {
    /// The subscriptions of all agents, and then those of the consumers, in file order.
    pub(crate) fn subscriptions(&self) -> Vec<Subscription<'_>> {
        let mut subscriptions = Vec::new();
        for agent in &self.agents {
            for link in &agent.collect {
                subscriptions.push(Subscription {
                    reader: &agent.name,
                    server: &link.from,
                    queue: &link.queue,
                    pacing: link.pacing,
                });
            }
        }

        for consumer in &self.consumers {
            subscriptions.push(Subscription {
                reader: &consumer.name,
                server: &consumer.from,
                queue: &consumer.queue,
                pacing: consumer.pacing,
            });
        }
        subscriptions
    }
}

impl<'m> MeshGraph<'m> {
    /// Indexes the hops of `mesh`.
    pub fn from_mesh(mesh: &'m Mesh) -> Self {
        let mut graph = Self {
            mesh,
            agent_indices: HashMap::new(),
            links_by_next_hop: HashMap::new(),
            backlogs_by_destination: OnceLock::new(),
            subscriptions_by_queue: BTreeMap::new(),
            subscriptions_by_reader: HashMap::new(),
        };

        for (index, agent) in mesh.agents.iter().enumerate() {
            graph.agent_indices.insert(&agent.name, index);
            for link in &agent.forward {
                for next_hop in &link.to {
                    graph
                        .links_by_next_hop
                        .entry(next_hop)
                        .or_default()
                        .push((agent, link));
                }
            }
        }

        for subscription in mesh.subscriptions() {
            let Subscription { reader, server, queue, .. } = subscription;
            let source = (server, canonical_queue_name(queue));
            graph
                .subscriptions_by_queue
                .entry(source)
                .or_default()
                .push(subscription);
            graph
                .subscriptions_by_reader
                .entry(reader)
                .or_default()
                .push(subscription);
        }
        graph
    }

    /// The whole mesh.
    pub fn mesh(&self) -> &'m Mesh {
        self.mesh
    }

    /// The agent of that name.
    pub fn agent(&self, name: &str) -> Option<&'m Agent> {
        self.agent_index(name).map(|index| &self.mesh.agents[index])
    }

    pub(super) fn agent_index(&self, name: &str) -> Option<usize> {
        self.agent_indices.get(name).copied()
    }

    /// The links that send to `node`, each with its agent.
    pub(super) fn links_to(&self, node: &str) -> &[(&'m Agent, &'m Link)] {
        self.links_by_next_hop
            .get(node)
            .map(Vec::as_slice)
            .unwrap_or_default()
    }

    /// The backlogs that links send to `queue` on `node`.
    pub(super) fn backlogs_sent_to(&self, node: &'m str, queue: &'m str) -> &[SenderBacklog<'m>] {
        let backlogs = self.backlogs_by_destination.get_or_init(|| self.index_backlogs());
        backlogs
            .get(&(node, canonical_queue_name(queue)))
            .map(Vec::as_slice)
            .unwrap_or_default()
    }

    fn index_backlogs(&self) -> HashMap<NodeQueue<'m>, Vec<SenderBacklog<'m>>> {
        let mut backlogs = HashMap::<_, Vec<_>>::new();
        for (&next_hop, links) in &self.links_by_next_hop {
            for &(sender, link) in links {
                for mapping in link.queues.iter() {
                    let destination = (next_hop, canonical_queue_name(&mapping.destination));
                    let backlog = SenderBacklog { sender, link: Some(link), queue: &mapping.queue };
                    backlogs.entry(destination).or_default().push(backlog);
                }
            }
        }
        backlogs
    }

    /// The subscriptions to `queue` on `node`. Agents come before consumers.
    pub fn subscribers<'a>(&'a self, node: &'a str, queue: &'a str) -> &'a [Subscription<'a>] {
        let subscriptions: &BTreeMap<NodeQueue<'a>, _> = &self.subscriptions_by_queue;
        subscriptions
            .get(&(node, canonical_queue_name(queue)))
            .map(Vec::as_slice)
            .unwrap_or_default()
    }

    /// Each queue that is fetched, with its subscriptions, sorted by node.
    pub(crate) fn fetched_queues(&self) -> &BTreeMap<NodeQueue<'m>, Vec<Subscription<'m>>> {
        &self.subscriptions_by_queue
    }

    /// The subscriptions to all queues on `node`.
    pub(crate) fn subscriptions_at(&self, node: &str) -> Vec<Subscription<'m>> {
        let by_queue: &BTreeMap<NodeQueue<'_>, Vec<Subscription<'m>>> = &self.subscriptions_by_queue;
        let queues = by_queue
            .range((node, "")..)
            .take_while(|((server, _), _)| *server == node);
        queues.flat_map(|(_, subscriptions)| subscriptions).copied().collect()
    }

    /// The queues that `reader` fetches.
    pub(super) fn subscriptions_of(&self, reader: &str) -> &[Subscription<'m>] {
        self.subscriptions_by_reader
            .get(reader)
            .map(Vec::as_slice)
            .unwrap_or_default()
    }

    /// The agents and brokers from which `node` gets metrics.
    pub(super) fn direct_senders(&self, node: &str) -> impl Iterator<Item = &'m str> + use<'_, 'm> {
        let senders = self.links_to(node).iter().map(|(agent, _)| agent.name.as_str());
        senders.chain(
            self.subscriptions_of(node)
                .iter()
                .map(|subscription| subscription.server),
        )
    }

    /// The nodes that get metrics from `node`.
    fn direct_receivers(&self, node: &str) -> Vec<&'m str> {
        let mut receivers = Vec::new();
        for link in self.agent(node).into_iter().flat_map(|agent| &agent.forward) {
            receivers.extend(link.to.iter().map(String::as_str));
        }
        receivers.extend(
            self.subscriptions_at(node)
                .iter()
                .map(|subscription| subscription.reader),
        );
        receivers
    }

    /// The `nodes`, and all nodes whose metrics reach them.
    pub fn upstream_of<'a>(&'a self, nodes: impl IntoIterator<Item = &'a str>) -> HashSet<String> {
        reachable_nodes(nodes, |node| self.direct_senders(node).collect())
    }

    /// The `nodes`, and all nodes that their metrics reach.
    pub fn downstream_of<'a>(&'a self, nodes: impl IntoIterator<Item = &'a str>) -> HashSet<String> {
        reachable_nodes(nodes, |node| self.direct_receivers(node))
    }
}

fn reachable_nodes<'a>(
    starts: impl IntoIterator<Item = &'a str>,
    neighbours: impl Fn(&str) -> Vec<&'a str>,
) -> HashSet<String> {
    let mut nodes = HashSet::new();
    let mut stack = Vec::from_iter(starts);
    while let Some(node) = stack.pop() {
        if nodes.insert(node.to_owned()) {
            stack.extend(neighbours(node));
        }
    }
    nodes
}
