//! A summary of every node in a mesh, sufficient to query its status and show where its metrics go.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use super::{
    AgentOrConsumer, DatabaseUpstream, DeclaredMachine, Endpoint, Link, ListenProtocol, Mesh, MeshGraph,
    NodeSettingsRef, RabbitMqApiSettings, Upstream,
};

/// All nodes of a mesh, by kind and in file order.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct MeshRoster {
    /// The agents, then the consumers.
    pub members: Vec<RosterMember>,
    /// The brokers.
    pub brokers: Vec<BrokerToSurvey>,
}

/// An agent or a consumer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RosterMember {
    /// Its name.
    pub name: String,
    /// Whether it is a consumer.
    pub is_consumer: bool,
    /// The region of an agent.
    pub region: Option<String>,
    /// The name or address by which other nodes reach it.
    pub host: Option<String>,
    /// The HTTP listener for its status endpoints.
    pub http: Option<SocketAddr>,
    /// The HTTPS listener for its status endpoints.
    pub https: Option<SocketAddr>,
    /// Whether `https` requires a client certificate.
    pub requires_client_certificate: bool,
    /// The agents and brokers that its links lead to.
    pub next_hops: Box<[String]>,
    /// The (agent or broker, queue) pairs that it subscribes to.
    pub subscriptions: Box<[(String, String)]>,
    /// The databases that it writes to, sorted.
    pub databases: Box<[RosterDatabase]>,
    /// The names of those that only get a [best-effort copy](super::Link::is_best_effort_copy).
    pub copy_databases: BTreeSet<String>,
    /// The origins whose metrics it writes, keyed by database name.
    pub origins_by_database: BTreeMap<String, BTreeSet<String>>,
    /// Identifies the broker queue of a consumer that stores no metrics itself. The watermark of any one consumer in
    /// a group is valid for the whole group.
    pub consumer_group: Option<String>,
}

/// A database. A ring counts as one.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
pub struct RosterDatabase {
    /// See [`DatabaseUpstream::kind_name`].
    pub kind: &'static str,
    /// Its address. It is the same for all nodes that write there.
    pub name: String,
}

impl RosterDatabase {
    /// Describes an unsharded database that a node on `host` writes to.
    pub fn from_database(database: &DatabaseUpstream, host: Option<&str>) -> Self {
        let addresses: BTreeSet<_> = database
            .endpoints()
            .iter()
            .map(|endpoint| mesh_wide_address(endpoint, host))
            .collect();
        let name = addresses.into_iter().collect::<Vec<_>>().join(", ");
        Self { kind: database.kind_name(), name }
    }

    /// Describes a link's database, if it has one.
    pub fn from_link(link: &Link, host: Option<&str>) -> Option<Self> {
        let Upstream::Database(database) = &link.upstream else {
            return None;
        };
        let Some(ring_shard) = &link.ring else {
            return Some(Self::from_database(database, host));
        };

        let shards = ring_shard.ring.shards();
        let name =
            format!("{}, in a ring of {}", mesh_wide_address(&shards.first()?.endpoint, host), shards.len());
        Some(Self { kind: database.kind_name(), name })
    }
}

/// The mesh-wide address of `endpoint` as used by a node on `host`. Loopback is replaced with the host name.
fn mesh_wide_address(endpoint: &Endpoint, host: Option<&str>) -> String {
    match (DeclaredMachine::from_host(Some(&endpoint.host)), DeclaredMachine::from_host(host)) {
        (DeclaredMachine::Unnamed, DeclaredMachine::Named(host)) => {
            Endpoint { host, port: endpoint.port }.to_string()
        }
        _ => endpoint.to_string(),
    }
}

/// A broker.
#[derive(Debug, Clone, PartialEq)]
pub struct BrokerToSurvey {
    /// Its name.
    pub name: String,
    /// Its virtual host.
    pub vhost: String,
    /// Its management API.
    pub management: Option<RabbitMqApiSettings>,
    /// The destinations that nodes send to or subscribe to, sorted.
    pub queues: Vec<String>,
}

impl Mesh {
    /// All its nodes.
    pub fn roster(&self) -> MeshRoster {
        let graph = MeshGraph::from_mesh(self);
        let members: Vec<_> = self
            .nodes()
            .map(|node| RosterMember::from_node(node, &graph))
            .collect();

        let mut brokers = Vec::new();
        for broker in &self.brokers {
            let mut queues = BTreeSet::new();
            for (_, link) in graph.links_to(&broker.name) {
                queues.extend(link.queues.iter().map(|mapping| mapping.destination.as_str()));
            }
            queues.extend(
                graph
                    .subscriptions_at(&broker.name)
                    .iter()
                    .map(|subscription| subscription.queue),
            );

            let private_queues = queues
                .iter()
                .filter_map(|queue| graph.private_queue(&broker.name, queue));
            let all_queues: BTreeSet<_> = private_queues
                .chain(queues.iter().map(|&queue| queue.to_owned()))
                .collect();

            brokers.push(BrokerToSurvey {
                name: broker.name.clone(),
                vhost: broker.stomp.vhost.clone(),
                management: broker.management.clone(),
                queues: all_queues.into_iter().collect(),
            });
        }
        MeshRoster { brokers, members }
    }
}

impl RosterMember {
    /// The name of its machine, in lower case. `None`: the machine of all nodes that have no `host`, or a loopback one.
    pub fn machine_name(&self) -> Option<String> {
        match DeclaredMachine::from_host(self.host.as_deref()) {
            DeclaredMachine::Named(name) => Some(name),
            DeclaredMachine::Unnamed => None,
        }
    }

    fn from_node<'m>(node: NodeSettingsRef<'m>, graph: &MeshGraph<'m>) -> Self {
        let mut next_hops = BTreeSet::new();
        let mut databases = BTreeSet::new();
        let mut main_databases = BTreeSet::new();
        match node.definition {
            AgentOrConsumer::Agent(agent) => {
                for link in &agent.forward {
                    next_hops.extend(link.to.iter().cloned());
                    if let Some(database) = RosterDatabase::from_link(link, node.host) {
                        if !link.is_best_effort_copy() {
                            main_databases.insert(database.clone());
                        }
                        databases.insert(database);
                    }
                }
            }
            AgentOrConsumer::Consumer(consumer) => {
                databases.insert(RosterDatabase::from_database(&consumer.database, node.host));
                main_databases.clone_from(&databases);
            }
        }
        let copy_databases = databases
            .difference(&main_databases)
            .map(|database| database.name.clone())
            .collect();

        Self {
            name: node.name.to_owned(),
            is_consumer: matches!(node.definition, AgentOrConsumer::Consumer(_)),
            region: node.region.map(str::to_owned),
            host: node.host.map(str::to_owned),
            http: node.listen.plain_address(ListenProtocol::Status),
            https: node.listen.tls_address(ListenProtocol::Status),
            requires_client_certificate: node.tls.is_some_and(|tls| tls.client_ca.is_some()),
            next_hops: next_hops.into_iter().collect(),
            subscriptions: graph
                .subscriptions_of(node.name)
                .iter()
                .map(|subscription| (subscription.server.to_owned(), subscription.queue.to_owned()))
                .collect(),
            databases: databases.into_iter().collect(),
            copy_databases,
            origins_by_database: graph.origins_by_database(node),
            consumer_group: graph.stateless_consumer_group(node),
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::Topology;

    #[test]
    fn a_roster_lists_the_senders_and_subscribers_of_broker_queues() {
        let text = "mesh: m
brokers: { mq: { urls: [stomp://mq] }, idle: { urls: [stomp://idle] } }
agents:
  us: { host: US., region: west, forward: [{ to: mq }, { to: mq, name: copy, queue: /queue/copy }] }
consumers:
  c: { from: mq, graphite: [g], shared_storage: true }
  near: { host: eu, from: mq, graphite: [localhost], shared_storage: true }";
        let roster = Topology::parse(text)
            .unwrap_or_else(|errors| panic!("{errors}"))
            .roster();

        let [us, consumer, near] = &*roster.members else {
            panic!("{roster:?}")
        };
        assert_eq!(us.machine_name().as_deref(), Some("us"));
        assert_eq!(consumer.machine_name(), None);
        assert_eq!(*us.next_hops, ["mq"]);
        assert_eq!(*consumer.subscriptions, [("mq".to_owned(), "/queue/graphite".to_owned())]);
        assert_eq!(
            roster.brokers[0].queues,
            ["/queue/copy", "/queue/graphite", "/queue/packetboat.acks.data.m.graphite"]
        );
        assert!(us.databases.is_empty());
        assert_eq!(consumer.databases[0].name, "g:2003");
        assert_eq!(near.databases[0].name, "eu:2003");
        assert!(roster.brokers[1].queues.is_empty());
    }
}
