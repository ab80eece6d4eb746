//! Decides how fast each link of a node may catch up, from the databases that lie behind it.
//!
//! Graphite reads faster than it can store, and applies no backpressure, so the links that lead to it must limit
//! themselves. This module only chooses a policy. The forwarder's pacer applies it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::model::{
    Agent, AgentOrConsumer, BacklogId, Consumer, DatabaseUpstream, GraphiteUpstream, GraphiteWebSettings,
    Link, LinkPacing, Mesh, MeshGraph, RosterDatabase,
};
use crate::remote_write_paths::RemoteWritePathNodes;

/// The sites together may fill this fraction of the consumers' `max_rate` with backlog. The rest is for fresh metrics.
const BACKLOG_SHARE_DIVISOR: u64 = 2;

/// The pace of a link while nothing is known about the state of its database.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum CatchUpPolicy {
    /// Only `max_rate` limits the link.
    #[default]
    Unpaced,
    /// The link writes to Graphite at the default pace.
    Graphite,
    /// The link leads to Graphite through a broker or an agent, which can buffer a burst.
    Buffered {
        /// The lines per second that the consumers' `max_rate` leaves for this backlog. 0 if they have none.
        granted_rate: u32,
    },
    /// The next hop stores a backlog and chooses its pace. It cannot recognize a replay, so this link paces replays.
    ReplaysOnly,
    /// The link leads only to remote write databases, which apply backpressure.
    RemoteWrite {
        /// Whether nothing else keeps a backlog from piling up in a broker.
        protects_broker: bool,
    },
}

/// The policies of one node, by the name of the backlog or the consumer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CatchUpPlan {
    /// The policy of each backlog, or of the consumer.
    pub policies: BTreeMap<String, CatchUpPolicy>,
    /// The distinct `graphite_web` settings, each with the links that follow its reports.
    pub carbon_caches: Vec<WatchedCarbon>,
}

/// The carbon instances behind one graphite-web.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WatchedCarbon {
    /// Where to read their reports.
    pub web: GraphiteWebSettings,
    /// This node's links to them.
    pub links: Vec<LinkToCarbon>,
}

/// A backlog or a consumer with `graphite_web`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LinkToCarbon {
    /// The name of the backlog or the consumer.
    pub name: String,
    /// The number of links in the mesh that write to the same instances, including this link.
    pub writers: usize,
    /// Its `replay_window`.
    pub replay_window: Option<Duration>,
}

impl CatchUpPlan {
    /// The plan for the agent or consumer `node_name`.
    pub fn for_node(mesh: &Mesh, node_name: &str) -> Self {
        let mut plan = Self::default();
        let Some(node) = mesh.nodes().find(|node| node.name == node_name) else {
            return plan;
        };

        match node.definition {
            AgentOrConsumer::Agent(agent) => plan.add_backlogs(mesh, agent),
            AgentOrConsumer::Consumer(consumer) => {
                let policy = database_policy(&consumer.database, consumer.pacing);
                plan.policies.insert(consumer.name.clone(), policy);

                if let Some(graphite) = consumer.database.graphite() {
                    let database = RosterDatabase::from_database(&consumer.database, node.host);
                    plan.watch_carbon(mesh, &consumer.name, graphite, &database);
                }
            }
        }
        plan
    }

    fn add_backlogs(&mut self, mesh: &Mesh, agent: &Agent) {
        let paths = RemoteWritePathNodes::new(mesh);
        let queues = MeshGraph::from_mesh(mesh);

        for link in &agent.forward {
            for link_queue in link.queues.iter() {
                let name = BacklogId::for_link(&link.name, &link_queue.queue, &mesh.queue).to_string();

                let policy = match link.upstream.database() {
                    Some(database) => database_policy(database, link.pacing),
                    None if link.upstream.is_broker() => {
                        broker_policy(mesh, &paths, &queues, link, &link_queue.destination)
                    }
                    None => {
                        let next_hops: Vec<_> = link.to.iter().map(String::as_str).collect();
                        policy_for_readers(&paths, link, &next_hops)
                    }
                };

                if let Some(graphite) = link.upstream.database().and_then(DatabaseUpstream::graphite)
                    && let Some(database) = RosterDatabase::from_link(link, agent.host.as_deref())
                {
                    self.watch_carbon(mesh, &name, graphite, &database);
                }
                self.policies.insert(name, policy);
            }
        }
    }

    /// Lets the link `name` follow the reports of its `graphite_web`, if it has one.
    fn watch_carbon(
        &mut self,
        mesh: &Mesh,
        name: &str,
        graphite: &GraphiteUpstream,
        database: &RosterDatabase,
    ) {
        let Some(web) = graphite.web.as_deref() else { return };
        let link = LinkToCarbon {
            name: name.to_owned(),
            writers: count_writers(mesh, database),
            replay_window: graphite.replay_window,
        };

        match self.carbon_caches.iter_mut().find(|carbon| carbon.web == *web) {
            Some(carbon) => carbon.links.push(link),
            None => self
                .carbon_caches
                .push(WatchedCarbon { web: web.clone(), links: vec![link] }),
        }
    }
}

fn database_policy(database: &DatabaseUpstream, pacing: LinkPacing) -> CatchUpPolicy {
    match database {
        DatabaseUpstream::Prometheus(_) => CatchUpPolicy::RemoteWrite { protects_broker: false },
        // Beside `graphite_web`, a rate is only a ceiling, and missing reports are no permission to reach it.
        DatabaseUpstream::Graphite(graphite) if pacing.is_rate_explicit && graphite.web.is_none() => {
            CatchUpPolicy::Unpaced
        }
        DatabaseUpstream::Graphite(_) => CatchUpPolicy::Graphite,
    }
}

/// The policy of a `link` that sends to `queue` at a broker.
fn broker_policy<'m>(
    mesh: &'m Mesh,
    paths: &RemoteWritePathNodes,
    queues: &MeshGraph<'m>,
    link: &'m Link,
    queue: &'m str,
) -> CatchUpPolicy {
    let readers = queues.readers_of(link, queue);

    let mut graphite_consumers = Vec::new();
    for consumer in &mesh.consumers {
        if readers.contains(&consumer.name.as_str()) && consumer.database.graphite().is_some() {
            graphite_consumers.push(consumer);
        }
    }
    if !graphite_consumers.is_empty() {
        return policy_for_consumers(link, &graphite_consumers, queues.count_senders(link, queue));
    }

    // Readers outside the topology are assumed to write to Graphite, unless the link carries remote write requests.
    let is_remote_write_path = link.pacing.is_ordered_only_per_site();
    if readers.is_empty() && !is_remote_write_path {
        return default_policy(link, 0);
    }

    let leads_to_graphite = readers.iter().any(|reader| paths.leads_to_graphite(reader));
    if is_remote_write_path && !leads_to_graphite {
        // A link that can fall back may have to do without the flow control of acknowledgements.
        let has_flow_control =
            link.pacing.is_rate_explicit || (queues.expects_acks(link, queue) && !link.negotiates_acks);
        return CatchUpPolicy::RemoteWrite { protects_broker: !has_flow_control };
    }
    policy_for_readers(paths, link, &readers)
}

/// The policy of one of several `senders` to a queue that `consumers` write to Graphite.
fn policy_for_consumers(link: &Link, consumers: &[&Consumer], senders: usize) -> CatchUpPolicy {
    let may_use_default_pace = |consumer: &&Consumer| {
        database_policy(&consumer.database, consumer.pacing) == CatchUpPolicy::Graphite
    };
    if consumers.iter().any(may_use_default_pace) {
        return policy_before_default_pace(link);
    }

    let mut total_rate = 0;
    for consumer in consumers {
        match consumer.pacing.max_rate {
            Some(rate) => total_rate += u64::from(rate),
            None => return CatchUpPolicy::Unpaced,
        }
    }

    let granted_rate = total_rate / BACKLOG_SHARE_DIVISOR / senders.max(1) as u64;
    default_policy(link, u32::try_from(granted_rate).unwrap_or(u32::MAX))
}

/// The policy of a `link` whose metrics are read by other nodes than Graphite consumers.
fn policy_for_readers(paths: &RemoteWritePathNodes, link: &Link, readers: &[&str]) -> CatchUpPolicy {
    let leads_to_prometheus = readers.iter().any(|reader| paths.leads_to_prometheus(reader));
    let leads_to_graphite = readers.iter().any(|reader| paths.leads_to_graphite(reader));
    if leads_to_prometheus && !leads_to_graphite {
        return CatchUpPolicy::RemoteWrite { protects_broker: false };
    }

    // A backlog that could not be written any sooner stays here, instead of filling the spool that all sites share.
    let leads_to_default_pace = readers.iter().any(|reader| paths.leads_to_default_pace(reader));
    if leads_to_default_pace && !leads_to_prometheus {
        return policy_before_default_pace(link);
    }
    if link.pacing.is_rate_explicit && !leads_to_default_pace {
        return CatchUpPolicy::Unpaced;
    }
    CatchUpPolicy::ReplaysOnly
}

/// The policy of a `link` to nodes that write at the default pace. They cannot pace a replay, because its copies are new.
fn policy_before_default_pace(link: &Link) -> CatchUpPolicy {
    if link.pacing.is_rate_explicit {
        CatchUpPolicy::ReplaysOnly
    } else {
        CatchUpPolicy::Buffered { granted_rate: 0 }
    }
}

/// The default pace toward a broker or an agent, unless the link's `max_rate` replaces it.
fn default_policy(link: &Link, granted_rate: u32) -> CatchUpPolicy {
    if link.pacing.is_rate_explicit {
        CatchUpPolicy::Unpaced
    } else {
        CatchUpPolicy::Buffered { granted_rate }
    }
}

/// The number of links that write to each instance of `database`. The shards of a ring count as one link.
fn count_writers(mesh: &Mesh, database: &RosterDatabase) -> usize {
    let mut writers = BTreeSet::new();
    for consumer in &mesh.consumers {
        if RosterDatabase::from_database(&consumer.database, consumer.host.as_deref()) == *database {
            writers.insert((&consumer.name, &consumer.queue));
        }
    }

    for agent in &mesh.agents {
        for link in &agent.forward {
            if RosterDatabase::from_link(link, agent.host.as_deref()).as_ref() == Some(database) {
                writers.extend(link.queues.iter().map(|link_queue| (&agent.name, &link_queue.queue)));
            }
        }
    }
    writers.len()
}

#[cfg(test)]
mod tests {
    use super::CatchUpPolicy::{Buffered, Graphite, RemoteWrite, ReplaysOnly, Unpaced};
    use super::*;
    use crate::Topology;

    const DEFAULT: CatchUpPolicy = Buffered { granted_rate: 0 };

    fn plan(agents: &str, consumers: &str, node: &str) -> CatchUpPlan {
        let text = format!(
            "mesh: m\nbrokers: {{ mq: {{ urls: [stomp://mq] }} }}\nagents: {{ {agents} }}\nconsumers: {{ {consumers} }}"
        );
        CatchUpPlan::for_node(&Topology::parse(&text).unwrap(), node)
    }

    fn site_policy(link_keys: &str, other_agents: &str, consumers: &str) -> CatchUpPolicy {
        let agents = format!("us: {{ host: us, forward: {{ name: up, {link_keys} }} }}, {other_agents}");
        plan(&agents, consumers, "us").policies["up"]
    }

    #[test]
    fn an_explicit_rate_replaces_the_default_pace_of_a_direct_link() {
        for (keys, expected) in [
            ("to: 'graphite://g'", Graphite),
            ("to: 'graphite://g', max_rate: 5/s", Unpaced),
            ("to: 'graphite://g', max_rate: unlimited", Unpaced),
            ("to: 'graphite://g', max_rate: unlimited, graphite_web: 'http://g'", Graphite),
            ("to: 'prometheus+http://p'", RemoteWrite { protects_broker: false }),
        ] {
            assert_eq!(site_policy(keys, "", ""), expected, "{keys}");
        }
    }

    #[test]
    fn a_link_to_a_broker_follows_the_consumers_of_its_queue() {
        let other_site = "sa: { host: sa, forward: mq }";
        for (link_keys, consumer_keys, expected) in [
            ("", "graphite: [g]", DEFAULT),
            ("", "graphite: [g], graphite_web: 'http://g'", DEFAULT),
            ("", "graphite: [g], max_rate: 40000/s", Buffered { granted_rate: 10_000 }),
            ("", "graphite: [g], max_rate: unlimited", Unpaced),
            ("", "graphite: [g], graphite_web: 'http://g', max_rate: unlimited", DEFAULT),
            ("max_rate: 5/s", "graphite: [g]", ReplaysOnly),
            ("max_rate: 5/s", "graphite: [g], max_rate: 9/s", Unpaced),
            ("", "to: 'prometheus+http://p'", RemoteWrite { protects_broker: true }),
            ("max_rate: 5/s", "to: 'prometheus+http://p'", RemoteWrite { protects_broker: false }),
            ("", "graphite: { ring: [a, b] }", DEFAULT),
            ("", "graphite: { ring: [a, b] }, graphite_web: 'http://g'", ReplaysOnly),
        ] {
            let consumer = format!("c: {{ host: c, from: mq, {consumer_keys} }}");
            let policy = site_policy(&format!("to: mq, {link_keys}"), other_site, &consumer);
            assert_eq!(policy, expected, "{link_keys} {consumer_keys}");
        }

        assert_eq!(site_policy("to: mq", "", ""), DEFAULT, "another program reads the queue");
    }

    #[test]
    fn a_site_keeps_its_backlog_unless_the_hub_can_write_it_faster() {
        for (hub_link, expected) in [
            ("{ name: g, to: 'graphite://g' }", DEFAULT),
            ("{ name: g, to: 'graphite://g', max_rate: 50000/s }", ReplaysOnly),
            ("{ name: g, to: 'graphite://g', graphite_web: 'http://g' }", ReplaysOnly),
            ("[{ name: g, to: 'graphite://g' }, { name: p, to: 'prometheus+http://p' }]", ReplaysOnly),
            ("{ name: g, to: 'prometheus+http://p' }", RemoteWrite { protects_broker: false }),
        ] {
            let hub = format!(
                "hub: {{ host: h, open: true, listen: {{ stomp: 0.0.0.0:1 }}, forward: {hub_link} }}"
            );
            assert_eq!(site_policy("to: hub", &hub, ""), expected, "{hub_link}");
        }
    }

    #[test]
    fn competing_consumers_share_each_carbon_and_the_shards_of_a_ring_do_not() {
        for (graphite, links) in [("[g]", 1), ("{ ring: [a, b, c] }", 3)] {
            let consumers = ["c1", "c2"].map(|name| {
                format!(
                    "{name}: {{ host: {name}, from: mq, graphite: {graphite}, graphite_web: 'http://g' }}"
                )
            });

            let plan = plan("us: { host: us, forward: mq }", &consumers.join(", "), "c1");
            let writers: Vec<_> = plan.carbon_caches[0].links.iter().map(|link| link.writers).collect();
            assert_eq!(writers, vec![2; links]);
        }
    }
}
