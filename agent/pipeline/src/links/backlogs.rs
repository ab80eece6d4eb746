//! Derives the backlogs of an agent from the topology, without I/O. There is one backlog per link and queue, and one
//! per queue for subscribers.

use delivery::broker_queue_key;
use forwarder::DatabaseTag;
use spool::{LateDataPolicy, SpoolConfig, SpoolLinkConfig, SpoolQueueConfig};
use topology::model::{
    Agent, BacklogId, DatabaseUpstream, Link, LinkEncoding, NodeMeshContext, OverflowPolicy, QueueSettings,
};

use crate::ingest::route::{LineRouter, LinkFilter, RoutableLink};
use crate::links::sequences;

/// One backlog. It has the same index in [`AgentBacklogs::all`] and in the spool.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BacklogDefinition {
    /// The index of its queue in the topology.
    pub(crate) queue_index: usize,
    /// The component that drains it.
    pub drained_by: BacklogRecipient,
    /// Its spool settings. Its name is the value of the `to` metric label.
    pub config: SpoolLinkConfig,
}

/// The component that drains a backlog.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BacklogRecipient {
    /// The link with this index in `forward`, which sends the backlog to `destination`.
    Link {
        /// The link's index in `forward`.
        link: usize,
        /// The queue at the next hop.
        destination: String,
    },
    /// The STOMP clients that subscribe to the queue.
    Subscribers,
}

/// All backlogs of an agent, and the router that assigns lines to them.
#[derive(Debug, Clone)]
pub struct AgentBacklogs {
    /// The backlogs, in the order of their indexes in the spool.
    pub all: Vec<BacklogDefinition>,
    /// Assigns each line to a set of these backlogs.
    pub router: LineRouter,
}

impl AgentBacklogs {
    /// Returns the backlogs of `agent`.
    pub fn from_topology(mesh: &NodeMeshContext, agent: &Agent) -> Self {
        let mut all = Vec::new();
        let mut links_by_queue = Vec::new();

        for (queue_index, queue) in mesh.queues.iter().enumerate() {
            let mut queue_links = Vec::new();

            for (link_index, link) in agent.forward.iter().enumerate() {
                let Some(mapping) = link.queues.iter().find(|mapping| mapping.queue == queue.name) else {
                    continue;
                };
                queue_links.push(RoutableLink {
                    index: all.len(),
                    filter: link.filter.clone(),
                    ring: link.ring.clone(),
                });
                all.push(BacklogDefinition {
                    queue_index,
                    drained_by: BacklogRecipient::Link {
                        link: link_index,
                        destination: mapping.destination.clone(),
                    },
                    config: link_backlog_config(mesh, queue, link, &mapping.destination),
                });
            }

            if agent.serve {
                queue_links.push(RoutableLink {
                    index: all.len(),
                    filter: LinkFilter::copy_all(),
                    ring: None,
                });
                all.push(BacklogDefinition {
                    queue_index,
                    drained_by: BacklogRecipient::Subscribers,
                    config: subscriber_backlog_config(mesh, queue_index),
                });
            }

            links_by_queue.push(queue_links);
        }

        let mut backlogs = Self { all, router: LineRouter::new(&links_by_queue) };
        backlogs.assign_sequences(&agent.forward);
        backlogs
    }

    /// Sets the sequence from which each backlog draws its batch sequence numbers.
    fn assign_sequences(&mut self, links: &[Link]) {
        let mut next_hops: Vec<_> = links.iter().map(link_target_kind).collect();

        // The subscribers count as one additional link.
        next_hops.push(sequences::LinkTargetKind::Other);
        let link_index = |backlog: &BacklogDefinition| match backlog.drained_by {
            BacklogRecipient::Link { link, .. } => link,
            BacklogRecipient::Subscribers => links.len(),
        };

        let backlog_sets = self.router.link_sets().iter();
        let link_sets = backlog_sets.map(|set| {
            set.links
                .iter()
                .map(|&backlog| link_index(&self.all[backlog]))
                .collect()
        });
        let link_sequences = sequences::assign_link_sequences(&next_hops, link_sets);

        for backlog in &mut self.all {
            backlog.config.sequence = link_sequences[link_index(backlog)];
        }
    }

    /// Returns the configuration of the spool that holds these backlogs.
    pub fn spool_config(&self, mesh: &NodeMeshContext, agent: &Agent) -> SpoolConfig {
        SpoolConfig {
            dir: agent.spool.dir.clone(),
            node: agent.name.clone(),
            queues: mesh.queues.iter().map(queue_config).collect(),
            links: self.all.iter().map(|backlog| backlog.config.clone()).collect(),
            link_sets: self.router.link_sets().to_vec(),
            fully_routed_origins: mesh.complete_origins.clone(),
            nodes: Some(mesh.nodes.clone()),
            max_size_bytes: agent.spool.max_size_bytes,
            when_full: agent.spool.when_full,
            is_from_spool_file: false,
        }
    }
}

/// The spool settings for the backlog of `queue` that `link` sends to `destination`.
fn link_backlog_config(
    mesh: &NodeMeshContext,
    queue: &QueueSettings,
    link: &Link,
    destination: &str,
) -> SpoolLinkConfig {
    let default_queue = &mesh.queues[0];
    let name = BacklogId::for_link(&link.name, &queue.name, &default_queue.name).to_string();
    let database = link.upstream.database();
    let broker_queue = if link.upstream.is_broker() {
        Some(broker_queue_key(link, destination).into())
    } else {
        None
    };

    let awaits_acks = mesh.end_to_end_backlogs.contains_key(&name);
    let negotiates_encoding = awaits_acks && !link.is_encoding_explicit;
    let replay_window = database.and_then(|database| database.graphite()?.replay_window);
    let late_data = match database {
        Some(_) if replay_window.is_none() => LateDataPolicy::Ignore,
        None if mesh.feeds_aggregator => LateDataPolicy::Ignore,
        Some(_) => late_data_policy(mesh, link.pacing.fresh_first, true),
        None => {
            let has_readers = link.upstream.is_broker() && mesh.watermarked_backlogs.contains(&name);
            late_data_policy(mesh, link.pacing.fresh_first || link.leads_only_to_graphite, has_readers)
        }
    };

    SpoolLinkConfig {
        awaits_acks,
        name,
        downstream_nodes: link.to.join(","),
        database: database
            .map(|database| DatabaseTag::new(link.declared_name(), database.graphite().is_some())),
        sequence: 0,
        filter: link.filter.clone(),
        ring: link.ring.clone(),
        max_size_bytes: stricter_limit(link.max_size_bytes, drop_oldest_limit_bytes(queue)),
        fresh_first: link.pacing.fresh_first,
        is_ordered_per_site: link.pacing.is_ordered_only_per_site(),
        rejects_duplicates: database.is_some_and(DatabaseUpstream::requires_ordered_samples),
        is_uncompressed: database.is_none() && link.encoding == LinkEncoding::Plain && !negotiates_encoding,
        leads_only_to_graphite: link.leads_only_to_graphite
            || database.and_then(DatabaseUpstream::graphite).is_some(),
        late_data,
        replay_window,
        max_age: link.max_age,
        hold: link.hold,
        broker_queue,
    }
}

/// The spool settings for the backlog that the subscribers of a queue drain.
fn subscriber_backlog_config(mesh: &NodeMeshContext, queue_index: usize) -> SpoolLinkConfig {
    let queue = &mesh.queues[queue_index];
    let readers = &mesh.subscribers_by_queue[queue_index];
    let reader_names: Vec<_> = readers.iter().map(|(name, _)| name.as_str()).collect();
    let fresh_first = readers.iter().any(|(_, pacing)| pacing.fresh_first);

    SpoolLinkConfig {
        name: BacklogId::Subscribers(&queue.name).to_string(),
        downstream_nodes: reader_names.join(","),
        max_size_bytes: drop_oldest_limit_bytes(queue),
        fresh_first,
        late_data: if mesh.feeds_aggregator {
            LateDataPolicy::Ignore
        } else {
            late_data_policy(mesh, fresh_first, readers.len() > 1)
        },
        ..SpoolLinkConfig::default()
    }
}

/// The policy of a backlog whose receivers tolerate duplicates.
fn late_data_policy(
    mesh: &NodeMeshContext,
    may_overtake: bool,
    next_hop_may_reorder: bool,
) -> LateDataPolicy {
    // A competing reader has only some of the values of a series, so its correction would undo that of the site.
    if !may_overtake || mesh.has_competitors {
        LateDataPolicy::CorrectReplays
    } else if next_hop_may_reorder {
        LateDataPolicy::Correct
    } else {
        LateDataPolicy::CorrectIfOvertaken
    }
}

/// If a queue drops its oldest batches, its limit applies to each of its backlogs.
fn drop_oldest_limit_bytes(queue: &QueueSettings) -> Option<u64> {
    if queue.when_full == OverflowPolicy::DropOldest {
        queue.max_size_bytes
    } else {
        None
    }
}

fn queue_config(queue: &QueueSettings) -> SpoolQueueConfig {
    let reject_at_bytes = if queue.when_full == OverflowPolicy::Refuse {
        queue.max_size_bytes
    } else {
        None
    };
    SpoolQueueConfig { name: queue.name.clone(), reject_at_bytes }
}

fn link_target_kind(link: &Link) -> sequences::LinkTargetKind {
    if link.ring.is_some() {
        sequences::LinkTargetKind::Shard
    } else if link.upstream.is_broker() {
        sequences::LinkTargetKind::Broker
    } else {
        sequences::LinkTargetKind::Other
    }
}

/// The lower of two limits, where `None` means unlimited.
fn stricter_limit(first: Option<u64>, second: Option<u64>) -> Option<u64> {
    match (first, second) {
        (Some(first), Some(second)) => Some(first.min(second)),
        (limit, None) | (None, limit) => limit,
    }
}

#[cfg(test)]
mod takeover_tests;

#[cfg(test)]
mod tests {
    use spool::LinkIndex;
    use topology::Topology;

    use super::*;

    fn assert_backlog_names(text: &str, expected: &[&str]) -> AgentBacklogs {
        let mesh = Topology::parse(text).unwrap();
        let backlogs = AgentBacklogs::from_topology(&mesh.context_for_node("a"), mesh.agent("a").unwrap());

        let names: Vec<_> = backlogs
            .all
            .iter()
            .map(|backlog| backlog.config.name.as_str())
            .collect();
        assert_eq!(names, expected);
        backlogs
    }

    #[test]
    fn without_a_link_subscribers_drain_the_backlog() {
        let backlogs = assert_backlog_names("mesh: m\nagents: { a: {} }", &["subscribers:/queue/graphite"]);
        assert_eq!(backlogs.all[0].drained_by, BacklogRecipient::Subscribers);
    }

    #[test]
    fn each_queue_of_each_link_has_its_own_backlog() {
        let text = "mesh: m
queues: [/queue/graphite, /queue/billing]
brokers: { eu: { urls: [stomp://mq] } }
agents: { a: { forward: { to: eu }, serve: true } }";
        let backlogs = assert_backlog_names(
            text,
            &["eu", "subscribers:/queue/graphite", "eu:/queue/billing", "subscribers:/queue/billing"],
        );

        let billing = BacklogRecipient::Link { link: 0, destination: "/queue/billing".to_owned() };
        assert_eq!((backlogs.all[2].queue_index, &backlogs.all[2].drained_by), (1, &billing));

        let sets = backlogs.router.link_sets();
        assert_eq!((&*sets[0].links, sets[0].queue), (&[0, 1].map(LinkIndex)[..], 0));
        assert_eq!((&*sets[1].links, sets[1].queue), (&[2, 3].map(LinkIndex)[..], 1));
    }

    #[test]
    fn each_backlog_lists_the_nodes_that_receive_its_batches() {
        let text = "mesh: m
agents:
  a: { host: a, open: true, listen: { stomp: 0.0.0.0:1 }, serve: true, forward: [{ to: [b, c] }, { name: g, to: 'graphite://g' }] }
  b: { host: b, open: true, listen: { stomp: 0.0.0.0:1 }, collect: a }
  c: { host: c, open: true, listen: { stomp: 0.0.0.0:1 } }
consumers: { d: { from: a, graphite: [g] } }";
        let mesh = Topology::parse(text).unwrap();
        let view = mesh.context_for_node("a");
        let agent = mesh.agent("a").unwrap();

        let links = AgentBacklogs::from_topology(&view, agent)
            .spool_config(&view, agent)
            .links;
        assert_eq!(links.iter().map(|link| &*link.downstream_nodes).collect::<Vec<_>>(), ["b,c", "", "b,d"]);
    }

    #[test]
    fn the_limit_of_a_link_overrides_that_of_its_queue() {
        let text = "mesh: m
queues: { /queue/graphite: { max_size: 100MiB, when_full: drop_oldest } }
brokers: { eu: { urls: [stomp://mq] }, us: { urls: [stomp://mq] } }
agents: { a: { forward: [{ to: eu, max_size: 50MiB }, { to: us }] } }";
        let backlogs = assert_backlog_names(text, &["eu", "us"]);

        let limits: Vec<_> = backlogs
            .all
            .iter()
            .map(|backlog| backlog.config.max_size_bytes)
            .collect();
        assert_eq!(limits, [Some(50 << 20), Some(100 << 20)]);
    }
}
