//! Traces each queue through the mesh to find a node's feeds: the backlogs on other agents that deliver to it. A node's
//! watermark for an origin is the low watermark across its feeds.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use super::graph::{SenderBacklog, canonical_queue_name};
use super::machine::find_reachable_status_address;
use super::{
    Agent, AgentOrConsumer, BacklogId, BrokerAckMode, DatabaseUpstream, Link, MeshGraph, NodeSettingsRef,
    RosterDatabase, private_queue_name,
};

/// A backlog on another agent that delivers metrics to this node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct InboundFeed {
    /// The sending agent.
    pub sender: String,
    /// The backlog name on the sender.
    pub backlog: String,
    /// The local queue that receives the metrics.
    pub queue: String,
    /// The agents whose metrics the backlog may contain, sorted.
    pub origins: Vec<String>,
    /// The broker that the metrics pass through.
    pub broker: Option<String>,
    /// Whether the sender asks for end-to-end acknowledgements through that broker.
    pub has_end_to_end_acks: bool,
    /// Whether it counts the broker's receipts as delivery while it sends to the named queue.
    pub negotiates_acks: bool,
    /// Whether the sender holds its batches after their delivery.
    pub has_hold: bool,
    /// Whether that broker has `verify_senders`.
    pub is_verified: bool,
    /// Whether a failover list on the way can make the same metrics take another feed.
    pub has_failover: bool,
    /// The competing consumers at that broker, sorted.
    pub competing_consumers: Vec<String>,
    /// Whether each of them has a status listener that this node can reach.
    pub can_query_competitors: bool,
}

impl InboundFeed {
    /// The sender's link for this backlog. `None` for a subscriber backlog.
    pub fn link_name(&self) -> Option<&str> {
        BacklogId::parse(&self.backlog).declared_link()
    }
}

impl<'m> MeshGraph<'m> {
    /// The feeds of `node`.
    pub(crate) fn inbound_feeds(&self, node: NodeSettingsRef<'m>) -> Vec<InboundFeed> {
        let mut queues: BTreeSet<&str> = self.mesh().queues.iter().map(|queue| &*queue.name).collect();
        for subscription in self.subscriptions_of(node.name) {
            queues.insert(subscription.queue);
        }

        let competitors = self.competitors_of(node.name);
        let unreachable_competitors: HashSet<_> = self
            .mesh()
            .nodes()
            .filter(|other| competitors.contains(other.name))
            .filter(|&other| find_reachable_status_address(node, other).is_err())
            .map(|other| other.name)
            .collect();

        // The map sorts the feeds and removes duplicates.
        let mut feeds = BTreeMap::new();
        for queue in queues {
            for backlog in self.inbound_backlogs(node.name, queue) {
                let mut feed = self.build_feed(backlog, node.name, queue);
                feed.can_query_competitors = !feed
                    .competing_consumers
                    .iter()
                    .any(|name| unreachable_competitors.contains(name.as_str()));
                feeds.insert((&backlog.sender.name, feed.backlog.clone()), feed);
            }
        }
        feeds.into_values().collect()
    }

    /// The other nodes that take messages from the queues that `node` reads.
    pub(crate) fn competitors_of(&self, node: &'m str) -> BTreeSet<&str> {
        let mut competitors = BTreeSet::new();
        for own in self.subscriptions_of(node) {
            if !is_topic_or_exchange(own.queue) {
                competitors.extend(
                    self.subscribers(own.server, own.queue)
                        .iter()
                        .map(|other| other.reader),
                );
            }
        }
        competitors.remove(node);
        competitors
    }

    /// Describes how `backlog` delivers metrics to `queue` on the node `receiver`.
    fn build_feed(&self, backlog: SenderBacklog<'m>, receiver: &str, queue: &'m str) -> InboundFeed {
        let name = match backlog.link {
            Some(link) => BacklogId::for_link(&link.name, backlog.queue, &self.mesh().queue).to_string(),
            None => BacklogId::Subscribers(backlog.queue).to_string(),
        };
        let origins = self.origins(&backlog.sender.name, backlog.queue);
        let has_failover = origins
            .iter()
            .filter_map(|origin| self.agent(origin))
            .any(|agent| agent.forward.iter().any(|link| link.to.len() > 1));
        let mut feed = InboundFeed {
            has_failover,
            sender: backlog.sender.name.clone(),
            backlog: name,
            queue: queue.to_owned(),
            origins: origins.into_iter().map(str::to_owned).collect(),
            has_hold: backlog.link.is_some_and(|link| link.hold.is_some()),
            ..InboundFeed::default()
        };

        if let Some(link) = backlog.link
            && link.upstream.is_broker()
        {
            feed.broker = link.to.first().cloned();
            feed.has_end_to_end_acks = self.acknowledging_readers(link, queue).is_some();
            feed.negotiates_acks = feed.has_end_to_end_acks && link.negotiates_acks;
            feed.is_verified = link.to.iter().any(|broker| self.mesh().verifies_senders_at(broker));
            feed.competing_consumers = self.competing_consumers(link, queue);
            feed.competing_consumers.retain(|competitor| competitor != receiver);
        }
        feed
    }

    /// The backlogs of `agent` that reach another node, directly or through a broker.
    pub(crate) fn backlogs_reaching_nodes(&self, agent: &'m Agent) -> BTreeSet<String> {
        let mut backlogs = BTreeSet::new();
        for link in &agent.forward {
            for link_queue in link.queues.iter() {
                let reaches_node = link.to.iter().any(|next_hop| {
                    self.agent(next_hop).is_some()
                        || !self.subscribers(next_hop, &link_queue.destination).is_empty()
                });
                if reaches_node {
                    backlogs.insert(
                        BacklogId::for_link(&link.name, &link_queue.queue, &self.mesh().queue).to_string(),
                    );
                }
            }
        }

        for queue in &self.mesh().queues {
            if !self.subscribers(&agent.name, &queue.name).is_empty() {
                backlogs.insert(BacklogId::Subscribers(&queue.name).to_string());
            }
        }
        backlogs
    }

    /// The backlogs of `agent` that use end-to-end acknowledgements, each with the nodes that send them.
    pub(crate) fn end_to_end_backlogs(&self, agent: &'m Agent) -> BTreeMap<String, Vec<String>> {
        let mut backlogs = BTreeMap::new();
        for link in &agent.forward {
            for link_queue in link.queues.iter() {
                if let Some(readers) = self.acknowledging_readers(link, &link_queue.destination) {
                    backlogs.insert(
                        BacklogId::for_link(&link.name, &link_queue.queue, &self.mesh().queue).to_string(),
                        readers,
                    );
                }
            }
        }
        backlogs
    }

    /// The nodes that acknowledge the messages that `link` sends to `queue`. `None` if the link expects no end-to-end
    /// acknowledgements.
    ///
    /// An empty list means that the broker has `acks: end-to-end`, but no readers at all. The agent then keeps waiting,
    /// so that the last consumer can be replaced.
    fn acknowledging_readers(&self, link: &'m Link, queue: &'m str) -> Option<Vec<String>> {
        let broker =
            self.mesh().brokers.iter().find(|broker| {
                broker.acks != Some(BrokerAckMode::Broker) && link.to.contains(&broker.name)
            })?;

        let readers = self.competing_consumers(link, queue);
        if !readers.is_empty() {
            return Some(readers);
        }

        let awaits_new_reader = !link.negotiates_acks
            && !is_topic_or_exchange(queue)
            && !self.has_queue_with_sender_and_reader(&broker.name);
        if awaits_new_reader { Some(Vec::new()) } else { None }
    }

    /// Whether `broker` has a queue that agents send to and that nodes could acknowledge.
    pub(crate) fn has_queue_with_sender_and_reader(&self, broker: &str) -> bool {
        self.subscriptions_at(broker).iter().any(|subscription| {
            !is_topic_or_exchange(subscription.queue)
                && !self
                    .backlogs_sent_to(subscription.server, subscription.queue)
                    .is_empty()
        })
    }

    /// See [`super::RosterMember::consumer_group`].
    pub(crate) fn stateless_consumer_group(&self, node: NodeSettingsRef<'m>) -> Option<String> {
        let AgentOrConsumer::Consumer(consumer) = node.definition else {
            return None;
        };
        let broker = &consumer.from;
        let queue = canonical_queue_name(&consumer.queue);

        let stores_nothing = matches!(consumer.database, DatabaseUpstream::Graphite(_));
        let reads_broker_queue = self.agent(broker).is_none() && !is_topic_or_exchange(queue);
        if stores_nothing && reads_broker_queue {
            Some(format!("{broker} {queue}"))
        } else {
            None
        }
    }

    /// The origins whose metrics `node` writes, keyed by database name.
    pub(crate) fn origins_by_database(
        &self,
        node: NodeSettingsRef<'m>,
    ) -> BTreeMap<String, BTreeSet<String>> {
        let mut queues = BTreeSet::new();
        match node.definition {
            AgentOrConsumer::Agent(agent) => {
                for link in &agent.forward {
                    let Some(database) = RosterDatabase::from_link(link, node.host) else {
                        continue;
                    };
                    for link_queue in link.queues.iter() {
                        queues.insert((database.name.clone(), &link_queue.queue));
                    }
                }
            }
            AgentOrConsumer::Consumer(consumer) => {
                queues.insert((
                    RosterDatabase::from_database(&consumer.database, node.host).name,
                    &consumer.queue,
                ));
            }
        }

        let mut origins_by_database = BTreeMap::<_, BTreeSet<_>>::new();
        for (database, queue) in queues {
            let origins = self.origins(node.name, queue).into_iter().map(str::to_owned);
            origins_by_database.entry(database).or_default().extend(origins);
        }
        origins_by_database
    }

    /// Finds the queues that are fed by agents and have competing consumers. Returns the hosting agent or broker and
    /// the consumers of each.
    pub(crate) fn competing_consumer_groups(&self) -> Vec<(&'m str, Vec<NodeSettingsRef<'m>>)> {
        let nodes: HashMap<_, _> = self.mesh().nodes().map(|node| (node.name, node)).collect();

        let mut groups = Vec::new();
        for (&(server, queue), subscribers) in self.fetched_queues() {
            let is_fed = !self.backlogs_sent_to(server, queue).is_empty() || self.agent(server).is_some();
            if subscribers.len() > 1 && is_fed && !is_topic_or_exchange(queue) {
                groups.push((
                    server,
                    subscribers
                        .iter()
                        .map(|subscription| nodes[subscription.reader])
                        .collect(),
                ));
            }
        }
        groups
    }

    /// The backlogs that deliver to `queue` on `node`, directly or through a broker.
    fn inbound_backlogs(&self, node: &'m str, queue: &'m str) -> Vec<SenderBacklog<'m>> {
        let mut backlogs = self.backlogs_sent_to(node, queue).to_vec();
        for subscription in self.subscriptions_of(node) {
            if canonical_queue_name(subscription.queue) != canonical_queue_name(queue) {
                continue;
            }

            let server = subscription.server;
            match self.agent(server) {
                Some(sender) => backlogs.push(SenderBacklog { sender, link: None, queue }),
                // The server is a broker.
                None => backlogs.extend(self.backlogs_sent_to(server, queue)),
            }
        }
        backlogs
    }

    /// The origins whose metrics reach `queue` on `node`. Consumers have no inputs, so they are never origins.
    fn origins(&self, node: &'m str, queue: &'m str) -> BTreeSet<&'m str> {
        let mut visited = HashSet::new();
        let mut stack = vec![(node, queue)];
        while let Some((node, queue)) = stack.pop() {
            if !visited.insert((node, queue)) {
                continue;
            }
            for backlog in self.inbound_backlogs(node, queue) {
                stack.push((&backlog.sender.name, backlog.queue));
            }
        }

        visited
            .into_iter()
            .map(|(node, _)| node)
            .filter(|node| self.agent(node).is_some_and(|agent| !agent.is_consumer))
            .collect()
    }

    /// Whether `link` expects end-to-end acknowledgements for the messages that it sends to `queue`.
    pub fn expects_acks(&self, link: &'m Link, queue: &'m str) -> bool {
        self.acknowledging_readers(link, queue).is_some()
    }

    /// The private queue that stands in for `queue` at `server`. `None` if no link expects acknowledgements there.
    pub(crate) fn private_queue(&self, server: &'m str, queue: &'m str) -> Option<String> {
        let mut links = self
            .backlogs_sent_to(server, queue)
            .iter()
            .filter_map(|backlog| backlog.link);
        let is_used = links.any(|link| self.expects_acks(link, queue));
        is_used.then(|| private_queue_name(&self.mesh().name, queue))
    }

    /// The number of backlogs that are sent to the same `queue` as `link`, including its own.
    pub fn count_senders(&self, link: &'m Link, queue: &'m str) -> usize {
        let backlogs = link
            .to
            .iter()
            .flat_map(|next_hop| self.backlogs_sent_to(next_hop, queue));
        backlogs.count()
    }

    /// The number of nodes that share the messages of `queue` at `server`.
    pub fn count_competing_readers(&self, server: &'m str, queue: &'m str) -> u32 {
        if is_topic_or_exchange(queue) {
            return 1;
        }
        u32::try_from(self.subscribers(server, queue).len().max(1)).unwrap_or(u32::MAX)
    }

    /// The nodes that compete for the messages that `link` sends to `queue`.
    fn competing_consumers(&self, link: &'m Link, queue: &'m str) -> Vec<String> {
        if is_topic_or_exchange(queue) {
            return Vec::new();
        }
        self.readers_of(link, queue).into_iter().map(str::to_owned).collect()
    }

    /// The nodes that read the messages that `link` sends to `queue`, sorted.
    pub fn readers_of(&self, link: &'m Link, queue: &'m str) -> Vec<&str> {
        let mut names = BTreeSet::new();
        for next_hop in &link.to {
            names.extend(
                self.subscribers(next_hop, queue)
                    .iter()
                    .map(|subscription| subscription.reader),
            );
        }
        names.into_iter().collect()
    }
}

/// Each subscriber of a topic or an exchange gets all messages.
pub(crate) fn is_topic_or_exchange(queue: &str) -> bool {
    ["/topic/", "/exchange/"]
        .iter()
        .any(|prefix| queue.starts_with(prefix))
}

#[cfg(test)]
mod tests {
    use crate::Topology;

    const TOPOLOGY_YAML: &str = "mesh: m
queues: [/queue/billing]
brokers: { mq: { urls: [stomp://mq] }, foreign: { urls: [stomp://foreign] } }
agents:
  dmz: { host: dmz, open: true, listen: { stomp: 0.0.0.0:1 } }
  asia: { host: asia, forward: [{ name: hubs, to: [us, eu] }, { to: foreign }] }
  us: { host: us, open: true, listen: { stomp: 0.0.0.0:1 }, collect: dmz, forward: { name: out, to: mq } }
  eu: { host: eu, open: true, listen: { stomp: 0.0.0.0:1 }, forward: { name: db, to: 'graphite://g' } }
consumers:
  c1: { host: c1, from: mq, graphite: [g] }
  c2: { host: c2, from: mq, graphite: [g] }
  bills: { host: bills, from: mq, queue: /queue/billing, graphite: [b] }";

    fn describe_feeds(node: &str) -> Vec<String> {
        let view = Topology::parse(TOPOLOGY_YAML)
            .unwrap_or_else(|errors| panic!("{errors}"))
            .context_for_node(node);
        let format_feed = |feed: &super::InboundFeed| {
            format!(
                "{} {}: {} | {}",
                feed.sender,
                feed.backlog,
                feed.origins.join(" "),
                feed.competing_consumers.join(" ")
            )
        };
        view.feeds.iter().map(format_feed).collect()
    }

    #[test]
    fn each_queue_has_its_own_feeds_and_origins() {
        let at_us = [
            "asia hubs: asia | ",
            "asia hubs:/queue/billing: asia | ",
            "dmz subscribers:/queue/graphite: dmz | ",
        ];
        assert_eq!(describe_feeds("us"), at_us);
        assert_eq!(describe_feeds("c1"), ["us out: asia dmz us | c2"]);
        assert_eq!(describe_feeds("bills"), ["us out:/queue/billing: asia us | "]);
    }

    #[test]
    fn a_broker_that_no_node_fetches_from_gets_no_watermarks() {
        let mesh = Topology::parse(TOPOLOGY_YAML).unwrap();
        assert_eq!(
            Vec::from_iter(mesh.context_for_node("asia").watermarked_backlogs),
            ["hubs", "hubs:/queue/billing"]
        );
        assert_eq!(
            Vec::from_iter(mesh.context_for_node("dmz").watermarked_backlogs),
            ["subscribers:/queue/graphite"]
        );
    }

    #[test]
    fn the_roster_knows_whose_metrics_each_node_writes() {
        let roster = Topology::parse(TOPOLOGY_YAML).unwrap().roster();
        let writers = roster.members.iter().flat_map(|member| {
            member
                .origins_by_database
                .iter()
                .map(|(database, origins)| format!("{} {database} {origins:?}", member.name))
        });

        let expected = [
            r#"eu g:2003 {"asia", "eu"}"#,
            r#"c1 g:2003 {"asia", "dmz", "us"}"#,
            r#"c2 g:2003 {"asia", "dmz", "us"}"#,
            r#"bills b:2003 {"asia", "us"}"#,
        ];
        assert_eq!(Vec::from_iter(writers), expected);
    }
}
