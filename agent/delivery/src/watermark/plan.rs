//! Derives a node's feeds, outlets and competing consumers from the topology.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use topology::model::{Agent, Consumer, InboundFeed, NodeMeshContext, RosterMember, aggregation_delay};

use super::NodeEgressRoute;
use crate::timeouts::TYPICAL_COMMIT_DELAY;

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
    /// The plan of `agent`.
    pub fn for_agent(mesh: &NodeMeshContext, agent: &Agent) -> Self {
        Self {
            is_origin: !agent.is_consumer,
            spools_all_metrics: true,
            aggregation_delay: aggregation_delay(&agent.aggregates),
            max_commit_delay: TYPICAL_COMMIT_DELAY + agent.spool.commit_interval.unwrap_or_default(),
            ..build_watermark_plan(mesh, &agent.name, NodeEgressRoute::for_agent(mesh, agent))
        }
    }

    /// The plan of `consumer`.
    pub fn for_consumer(mesh: &NodeMeshContext, consumer: &Consumer) -> Self {
        build_watermark_plan(mesh, &consumer.name, vec![NodeEgressRoute::for_consumer(consumer)])
    }

    /// Whether metrics leave this node through `backlog`.
    pub fn has_outlet(&self, backlog: &str) -> bool {
        self.outlets.iter().any(|outlet| outlet.name == backlog)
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
