//! The routes by which metrics leave a node. Each of them has its own watermarks.

use std::collections::BTreeMap;
use std::sync::Arc;

use topology::model::{
    Agent, BacklogId, Consumer, DatabaseUpstream, Link, LinkFilter, NodeMeshContext, RingShard,
    RosterDatabase,
};

/// The name of a consumer's backlog for samples that the database has rejected.
pub const REJECTED_SAMPLES_BACKLOG: &str = "refused";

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
    /// Selects the metrics of the queue that take this route.
    pub(crate) filter: LinkFilter,
    /// The shard, if the route belongs to a ring.
    pub(crate) ring: Option<RingShard>,
}

impl NodeEgressRoute {
    /// The backlogs of `agent` that lead to a database, or to a node that needs their watermarks.
    pub(super) fn for_agent(mesh: &NodeMeshContext, agent: &Agent) -> Vec<Self> {
        let mut outlets = Vec::new();
        for queue in &mesh.queues {
            let outlet = |name: BacklogId<'_>| Self {
                name: name.to_string(),
                has_backlog: true,
                queue: queue.name.clone(),
                destination: OutletNextHop::Node,
                filter: LinkFilter::copy_all(),
                ring: None,
            };

            for link in &agent.forward {
                let Some(mapping) = link.queues.iter().find(|mapping| mapping.queue == queue.name) else {
                    continue;
                };

                let mut outlet = outlet(BacklogId::for_link(&link.name, &queue.name, &mesh.queues[0].name));
                outlet.filter = link.filter.clone();
                outlet.ring = link.ring.clone();
                if let Some(database) = RosterDatabase::from_link(link, agent.host.as_deref()) {
                    outlet.destination = OutletNextHop::Database(database.name);
                } else if link.upstream.is_broker() {
                    outlet.destination = OutletNextHop::Broker {
                        queue: broker_queue_key(link, &mapping.destination),
                        awaits_acks: mesh.end_to_end_backlogs.contains_key(&outlet.name),
                    };
                }
                outlets.push(outlet);
            }

            if agent.serve {
                outlets.push(outlet(BacklogId::Subscribers(&queue.name)));
            }
        }

        outlets.retain(|outlet| {
            matches!(outlet.destination, OutletNextHop::Database(_))
                || mesh.watermarked_backlogs.contains(&outlet.name)
        });
        outlets
    }

    /// Adds up a figure of several outlets, such as their backlogs. A metric that takes more than one of them counts once.
    pub fn count_each_metric_once(figures: &[(&Self, u64)]) -> u64 {
        // Three groups of outlets overlap: the routes, the copies of some metrics, and the copies of all. Within a group,
        // outlets with the same patterns get the same metrics, and those with other patterns get other metrics.
        let mut groups = BTreeMap::<_, BTreeMap<Vec<String>, u64>>::new();
        for &(outlet, figure) in figures {
            let LinkFilter { patterns, is_copy, .. } = &outlet.filter;
            let copies_all = *is_copy && patterns.is_empty();
            let group = groups.entry((&outlet.queue, is_copy, copies_all)).or_default();

            let largest = group
                .entry(patterns.iter().map(ToString::to_string).collect())
                .or_default();
            *largest = figure.max(outlet.total_of_ring(figures)).max(*largest);
        }

        let mut totals_by_queue = BTreeMap::<_, u64>::new();
        for ((queue, ..), group) in groups {
            let total = totals_by_queue.entry(queue).or_default();
            *total = group.values().sum::<u64>().max(*total);
        }
        totals_by_queue.values().sum()
    }

    /// The sum of the `figures` of this outlet's ring, per replica. 0 without a ring.
    fn total_of_ring(&self, figures: &[(&Self, u64)]) -> u64 {
        let Some(RingShard { ring, .. }) = &self.ring else {
            return 0;
        };

        let shards = figures.iter().filter(|(other, _)| {
            other.queue == self.queue
                && other
                    .ring
                    .as_ref()
                    .is_some_and(|shard| Arc::ptr_eq(&shard.ring, ring))
        });
        shards.map(|(_, figure)| figure).sum::<u64>() / ring.replicas() as u64
    }

    /// The route from `consumer` to its database.
    pub(super) fn for_consumer(consumer: &Consumer) -> Self {
        let backlog = retry_backlog_name(consumer);
        let database = RosterDatabase::from_database(&consumer.database, consumer.host.as_deref());
        Self {
            name: backlog.unwrap_or(&consumer.name).to_owned(),
            has_backlog: backlog.is_some(),
            queue: consumer.queue.clone(),
            destination: OutletNextHop::Database(database.name),
            filter: LinkFilter::default(),
            ring: None,
        }
    }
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

/// The name of the backlog for rejected samples, if `consumer` has one.
pub fn retry_backlog_name(consumer: &Consumer) -> Option<&'static str> {
    match consumer.database {
        DatabaseUpstream::Prometheus(_) => Some(REJECTED_SAMPLES_BACKLOG),
        DatabaseUpstream::Graphite(_) => None,
    }
}

/// The key under which the spool records the send sequence numbers for `destination`. It omits the link name, so a
/// renamed link keeps its record.
pub fn broker_queue_key(link: &Link, destination: &str) -> String {
    format!("{} {destination}", link.to.join(","))
}
