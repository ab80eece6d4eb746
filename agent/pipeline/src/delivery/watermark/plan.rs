//! Derives a node's feeds, outlets and competing consumers from the topology.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use topology::model::{Agent, InboundFeed, NodeMeshContext, RosterMember, aggregation_delay};

/// The usual time within which a line is committed when no producer is waiting for a receipt.
const TYPICAL_COMMIT_DELAY: Duration = Duration::from_secs(1);

/// The watermark configuration derived from the topology.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct WatermarkPlan {
    /// The name of the mesh.
    pub mesh: String,
    /// The name of this node.
    pub node: String,
    /// Whether producers send to this node.
    pub is_origin: bool,
    /// Whether all metrics pass through the spool. A consumer stores only those that its database rejects.
    pub spools_all_metrics: bool,
    /// Whether the readers at this node's brokers store nothing, so that they acknowledge only what is in the database.
    pub has_stateless_readers: bool,
    /// All nodes of the mesh.
    pub(crate) sites: BTreeSet<String>,
    /// Whether this node emits self-metrics.
    pub(crate) has_self_metrics: bool,
    /// How long a line may wait for its commit.
    pub(crate) max_commit_delay: Duration,
    /// The longest regular time from the start of an aggregation bucket to its results.
    pub(crate) aggregation_delay: Duration,
    /// The backlogs of other agents whose metrics come to this node.
    pub feeds: Vec<InboundFeed>,
    /// The routes by which metrics leave this node.
    pub outlets: Vec<NodeEgressRoute>,
    /// The competing consumers: other nodes that read the same broker queue.
    pub competitors: Vec<RosterMember>,
    /// The number of nodes that write an origin's metrics to a database, keyed by this node's databases and by origin.
    pub(crate) writer_counts: BTreeMap<(String, String), usize>,
    /// The keys of `writer_counts` whose nodes are all in one [consumer group](RosterMember::consumer_group).
    pub(crate) written_by_one_group: BTreeSet<(String, String)>,
}

impl WatermarkPlan {
    /// The plan of an agent whose metrics leave through `outlets`.
    pub fn for_agent(mesh: &NodeMeshContext, agent: &Agent, outlets: Vec<NodeEgressRoute>) -> Self {
        Self {
            is_origin: !agent.is_consumer,
            spools_all_metrics: true,
            aggregation_delay: aggregation_delay(&agent.aggregates),
            max_commit_delay: TYPICAL_COMMIT_DELAY + agent.spool.commit_interval.unwrap_or_default(),
            ..build_watermark_plan(mesh, &agent.name, outlets)
        }
    }

    /// The plan of the consumer `name`, which writes to `database`.
    pub fn for_consumer(mesh: &NodeMeshContext, name: &str, database: NodeEgressRoute) -> Self {
        build_watermark_plan(mesh, name, vec![database])
    }

    /// Whether metrics leave this node through `backlog`.
    pub fn has_outlet(&self, backlog: &str) -> bool {
        self.outlets.iter().any(|outlet| outlet.name == backlog)
    }
}

/// A route by which metrics leave this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeEgressRoute {
    /// The name of its backlog, or of the consumer if it has none.
    pub name: String,
    /// Whether metrics may wait for this route in the spool.
    pub has_backlog: bool,
    /// The queue whose metrics take this route.
    pub queue: String,
    /// Where the route leads.
    pub destination: OutletNextHop,
}

/// Where an outlet sends its metrics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OutletNextHop {
    /// An agent or a consumer that receives the batches directly.
    Node,
    /// A broker queue, named as in the record of its send sequence numbers.
    Broker {
        /// The name of the queue.
        queue: String,
        /// Whether the link has end-to-end acknowledgements.
        awaits_acks: bool,
    },
    /// The database with this name.
    Database(String),
}

impl OutletNextHop {
    /// The name of the queue, if the next hop is a broker.
    pub fn broker_queue(&self) -> Option<&str> {
        match self {
            Self::Broker { queue, .. } => Some(queue),
            Self::Node | Self::Database(_) => None,
        }
    }
}

/// The watermark plan for a `node` that is not an origin.
fn build_watermark_plan(mesh: &NodeMeshContext, node: &str, outlets: Vec<NodeEgressRoute>) -> WatermarkPlan {
    let members = &mesh.roster.members;
    let competitors: BTreeSet<_> = mesh.feeds.iter().flat_map(|feed| &feed.competing_consumers).collect();

    let mut plan = WatermarkPlan {
        mesh: mesh.name.clone(),
        node: node.to_owned(),
        sites: members.iter().map(|member| member.name.clone()).collect(),
        has_self_metrics: mesh.self_metrics,
        feeds: mesh.feeds.clone(),
        outlets,
        competitors: members
            .iter()
            .filter(|member| competitors.contains(&member.name))
            .cloned()
            .collect(),
        ..WatermarkPlan::default()
    };

    let Some(own_member) = members.iter().find(|member| member.name == node) else {
        return plan;
    };
    plan.has_stateless_readers = members
        .iter()
        .filter(|member| {
            member
                .subscriptions
                .iter()
                .any(|(from, _)| own_member.next_hops.contains(from))
        })
        .all(|reader| reader.consumer_group.is_some());

    // For each origin that this node writes to a database, count all nodes that write it there.
    for (database, origins) in &own_member.origins_by_database {
        let writers: Vec<_> = members
            .iter()
            .filter(|member| member.origins_by_database.contains_key(database))
            .collect();

        for origin in origins {
            let writer_groups: Vec<_> = writers
                .iter()
                .filter(|writer| writer.origins_by_database[database].contains(origin))
                .map(|writer| &writer.consumer_group)
                .collect();
            let is_one_group = writer_groups
                .iter()
                .all(|group| group.is_some() && *group == writer_groups[0]);

            let key = (database.clone(), origin.clone());
            if is_one_group {
                plan.written_by_one_group.insert(key.clone());
            }
            plan.writer_counts.insert(key, writer_groups.len());
        }
    }
    plan
}
