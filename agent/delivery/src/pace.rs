//! Decides how fast each link of a node may catch up, from the databases that lie behind it.
//!
//! Graphite reads faster than it can store, and applies no backpressure, so the links that lead to it must limit
//! themselves. This module only chooses a policy. The forwarder's pacer applies it.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::time::Duration;

use forwarder::pace::{CatchUpPolicy, DATABASE_FLOOR, DefaultPaceCause, PaceSettings};
use topology::model::{
    Agent, AgentOrConsumer, BacklogId, Consumer, DatabaseUpstream, GraphiteUpstream, GraphiteWebSettings,
    Link, LinkPacing, Mesh, MeshGraph, RosterDatabase,
};
use topology::remote_write_paths::RemoteWritePathNodes;

/// The sites together may fill this fraction of the consumers' `max_rate` with backlog. The rest is for fresh metrics.
const BACKLOG_SHARE: f64 = 0.5;

/// The paces of one node.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct CatchUpPlan {
    /// By the name of the backlog, the `collect` link or the consumer.
    pub paces: BTreeMap<String, PaceSettings>,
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
    /// The number of links in the mesh that write to the same instances, including this link. The consumers of a queue count as
    /// one.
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

        let paths = PathsToGraphite::new(mesh);
        match node.definition {
            AgentOrConsumer::Agent(agent) => {
                plan.add_backlogs(&paths, agent);
                plan.add_collect_links(&paths, agent);
            }
            AgentOrConsumer::Consumer(consumer) => plan.add_consumer(&paths, consumer),
        }
        plan
    }

    fn add_consumer<'m>(&mut self, paths: &PathsToGraphite<'m>, consumer: &'m Consumer) {
        let database = RosterDatabase::from_database(&consumer.database, consumer.host.as_deref());
        let pace = PaceSettings {
            policy: database_policy(&consumer.database, consumer.pacing),
            floor: paths.floor(&consumer.name, &[&database]),
            readers: paths.graph.count_competing_readers(&consumer.from, &consumer.queue),
            default_cause: default_cause_at_writer(&consumer.database),
        };
        self.paces.insert(consumer.name.clone(), pace);

        if let Some(graphite) = consumer.database.graphite() {
            self.watch_carbon(paths, &consumer.name, graphite, &database);
        }
    }

    fn add_collect_links<'m>(&mut self, paths: &PathsToGraphite<'m>, agent: &'m Agent) {
        let databases = paths.databases_behind(&[&agent.name]);
        let is_paced = |writer: &&GraphiteWriter<'_>| writer.policy == CatchUpPolicy::Default;
        let mut paced_writers = paths.writers.iter().filter(is_paced);
        if !paced_writers.any(|writer| databases.contains(&&writer.database))
            || paths.nodes.leads_to_ordered_writer(&agent.name)
        {
            return;
        }

        for link in &agent.collect {
            let pace = PaceSettings {
                policy: CatchUpPolicy::ReplaysOnly,
                floor: paths.floor(&agent.name, &databases),
                readers: paths.graph.count_competing_readers(&link.from, &link.queue),
                default_cause: default_cause_before(&paths.nodes, &[&agent.name]),
            };
            self.paces.insert(link.name.clone(), pace);
        }
    }

    fn add_backlogs<'m>(&mut self, paths: &PathsToGraphite<'m>, agent: &'m Agent) {
        for link in &agent.forward {
            for link_queue in link.queues.iter() {
                let name = BacklogId::for_link(&link.name, &link_queue.queue, &paths.mesh.queue).to_string();
                let database = RosterDatabase::from_link(link, agent.host.as_deref());

                let mut pace = PaceSettings::default();
                if let Some((upstream, database)) = link.upstream.database().zip(database) {
                    pace.policy = database_policy(upstream, link.pacing);
                    pace.floor = paths.floor(&agent.name, &[&database]);
                    pace.default_cause = default_cause_at_writer(upstream);
                    if let Some(graphite) = upstream.graphite() {
                        self.watch_carbon(paths, &name, graphite, &database);
                    }
                } else if link.upstream.is_broker() {
                    pace = broker_pace(paths, agent, link, &link_queue.destination);
                } else {
                    let next_hops: Vec<_> = link.to.iter().map(String::as_str).collect();
                    pace.policy = policy_for_readers(&paths.nodes, link, &next_hops);
                    pace.floor = paths.floor(&agent.name, &paths.databases_behind(&next_hops));
                    pace.default_cause = default_cause_before(&paths.nodes, &next_hops);
                }
                self.paces.insert(name, pace);
            }
        }
    }

    /// Lets the link `name` follow the reports of its `graphite_web`, if it has one.
    fn watch_carbon(
        &mut self,
        paths: &PathsToGraphite<'_>,
        name: &str,
        graphite: &GraphiteUpstream,
        database: &RosterDatabase,
    ) {
        let Some(web) = graphite.web.as_deref() else { return };
        let link = LinkToCarbon {
            name: name.to_owned(),
            writers: paths.count_writers(database),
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

/// The Graphite databases of a mesh, and the nodes that lead to them.
struct PathsToGraphite<'m> {
    mesh: &'m Mesh,
    graph: MeshGraph<'m>,
    nodes: RemoteWritePathNodes,
    writers: Vec<GraphiteWriter<'m>>,
}

struct GraphiteWriter<'m> {
    node: &'m str,
    database: RosterDatabase,
    policy: CatchUpPolicy,
    /// The node and the queue from which it takes its metrics.
    source: (&'m str, &'m str),
}

impl<'m> PathsToGraphite<'m> {
    fn new(mesh: &'m Mesh) -> Self {
        let mut writers = Vec::new();
        for consumer in mesh
            .consumers
            .iter()
            .filter(|consumer| consumer.database.graphite().is_some())
        {
            writers.push(GraphiteWriter {
                node: &consumer.name,
                database: RosterDatabase::from_database(&consumer.database, consumer.host.as_deref()),
                policy: database_policy(&consumer.database, consumer.pacing),
                source: (&consumer.from, &consumer.queue),
            });
        }

        for agent in &mesh.agents {
            for link in &agent.forward {
                if let Some(upstream @ DatabaseUpstream::Graphite(_)) = link.upstream.database()
                    && let Some(database) = RosterDatabase::from_link(link, agent.host.as_deref())
                {
                    writers.extend(link.queues.iter().map(|link_queue| GraphiteWriter {
                        node: &agent.name,
                        database: database.clone(),
                        policy: database_policy(upstream, link.pacing),
                        source: (&agent.name, &link_queue.queue),
                    }));
                }
            }
        }

        Self {
            mesh,
            graph: MeshGraph::from_mesh(mesh),
            nodes: RemoteWritePathNodes::new(mesh),
            writers,
        }
    }

    /// The number of links that write to each instance of `database`. The shards of a ring count as one link.
    fn count_writers(&self, database: &RosterDatabase) -> usize {
        let writers = self.writers.iter().filter(|writer| writer.database == *database);
        writers.map(|writer| writer.source).collect::<BTreeSet<_>>().len()
    }

    fn databases_behind(&self, nodes: &[&str]) -> Vec<&RosterDatabase> {
        let downstream = self.graph.downstream_of(nodes.iter().copied());
        let writers = self.writers.iter().filter(|writer| downstream.contains(writer.node));
        writers.map(|writer| &writer.database).collect()
    }

    /// Each agent that leads to the `databases` has an equal share of the floor. `node` also uses those of its senders.
    fn floor(&self, node: &str, databases: &[&RosterDatabase]) -> f64 {
        let writers = self
            .writers
            .iter()
            .filter(|writer| databases.contains(&&writer.database));
        let all_agents = self.count_agents(&self.graph.upstream_of(writers.map(|writer| writer.node)));
        let own_agents = self.count_agents(&self.graph.upstream_of([node]));
        DATABASE_FLOOR * (own_agents / all_agents).min(1.0)
    }

    /// At least 1, because other programs may publish to a queue that no agent sends to.
    fn count_agents(&self, nodes: &HashSet<String>) -> f64 {
        let agents = self.mesh.agents.iter().filter(|agent| nodes.contains(&agent.name));
        agents.count().max(1) as f64
    }
}

fn database_policy(database: &DatabaseUpstream, pacing: LinkPacing) -> CatchUpPolicy {
    match database {
        DatabaseUpstream::Prometheus(_) => CatchUpPolicy::RemoteWrite { protects_broker: false },
        // Beside `graphite_web`, a rate is only a ceiling, and missing reports are no permission to reach it.
        DatabaseUpstream::Graphite(graphite) if pacing.is_rate_explicit && graphite.web.is_none() => {
            CatchUpPolicy::Unpaced
        }
        DatabaseUpstream::Graphite(_) => CatchUpPolicy::Default,
    }
}

fn default_cause_at_writer(database: &DatabaseUpstream) -> DefaultPaceCause {
    if database.graphite().is_some_and(|graphite| graphite.web.is_some()) {
        DefaultPaceCause::NoReports
    } else {
        DefaultPaceCause::NoSetting
    }
}

/// The cause for a link to agents, which report no pace.
fn default_cause_before(paths: &RemoteWritePathNodes, agents: &[&str]) -> DefaultPaceCause {
    if agents.iter().any(|agent| paths.leads_to_default_pace(agent)) {
        DefaultPaceCause::NoSetting
    } else {
        DefaultPaceCause::NoFeedback
    }
}

/// The pace of a `link` that sends to `queue` at a broker.
fn broker_pace<'m>(
    paths: &PathsToGraphite<'m>,
    agent: &Agent,
    link: &'m Link,
    queue: &'m str,
) -> PaceSettings {
    let readers = paths.graph.readers_of(link, queue);
    let senders = paths.graph.count_senders(link, queue).max(1) as f64;
    let floor = paths.floor(&agent.name, &paths.databases_behind(&readers));
    let mut pace = PaceSettings {
        floor: floor.min(DATABASE_FLOOR / senders),
        ..PaceSettings::default()
    };

    let mut consumers = Vec::new();
    for consumer in &paths.mesh.consumers {
        if readers.contains(&consumer.name.as_str()) && consumer.database.graphite().is_some() {
            consumers.push(consumer);
        }
    }

    pace.default_cause = if consumers.is_empty() {
        default_cause_before(&paths.nodes, &readers)
    } else if !paths.graph.expects_acks(link, queue) {
        DefaultPaceCause::NoFeedback
    } else if readers.iter().any(|reader| paths.nodes.leads_to_default_pace(reader)) {
        DefaultPaceCause::NoSetting
    } else {
        DefaultPaceCause::NoReports
    };

    let may_use_default_pace =
        |consumer: &&Consumer| database_policy(&consumer.database, consumer.pacing) == CatchUpPolicy::Default;
    let max_rates: Option<Vec<u32>> = consumers.iter().map(|consumer| consumer.pacing.max_rate).collect();
    if consumers.is_empty() {
        pace.policy = policy_without_consumers(paths, link, queue, &readers);
    } else if consumers.iter().any(may_use_default_pace) {
        pace.policy = policy_before_default_pace(link);
    } else if let Some(max_rates) = max_rates {
        let total_rate: f64 = max_rates.into_iter().map(f64::from).sum();
        pace.policy = default_policy(link);
        pace.floor = pace.floor.max(BACKLOG_SHARE * total_rate / senders);
    }
    pace
}

/// The policy of a `link` to a `queue` that no Graphite consumer reads.
fn policy_without_consumers<'m>(
    paths: &PathsToGraphite<'m>,
    link: &'m Link,
    queue: &'m str,
    readers: &[&str],
) -> CatchUpPolicy {
    // Readers outside the topology are assumed to write to Graphite, unless the link carries remote write requests.
    let is_remote_write_path = link.pacing.is_ordered_only_per_site();
    if readers.is_empty() && !is_remote_write_path {
        return default_policy(link);
    }

    let leads_to_graphite = readers.iter().any(|reader| paths.nodes.leads_to_graphite(reader));
    if is_remote_write_path && !leads_to_graphite {
        // A link that can fall back may have to do without the flow control of acknowledgements.
        let has_flow_control =
            link.pacing.is_rate_explicit || (paths.graph.expects_acks(link, queue) && !link.negotiates_acks);
        return CatchUpPolicy::RemoteWrite { protects_broker: !has_flow_control };
    }
    policy_for_readers(&paths.nodes, link, readers)
}

/// The policy of a `link` whose metrics are read by other nodes than Graphite consumers.
fn policy_for_readers(paths: &RemoteWritePathNodes, link: &Link, readers: &[&str]) -> CatchUpPolicy {
    let leads_to_prometheus = readers.iter().any(|reader| paths.leads_to_ordered_writer(reader));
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
        CatchUpPolicy::Default
    }
}

/// The default pace toward a broker or an agent, unless the link's `max_rate` replaces it.
fn default_policy(link: &Link) -> CatchUpPolicy {
    if link.pacing.is_rate_explicit {
        CatchUpPolicy::Unpaced
    } else {
        CatchUpPolicy::Default
    }
}

#[cfg(test)]
mod tests {
    use topology::Topology;

    use super::*;
    use forwarder::pace::CatchUpPolicy::{RemoteWrite, ReplaysOnly, Unpaced};

    const DEFAULT: CatchUpPolicy = CatchUpPolicy::Default;

    #[test]
    fn graphite_web_is_missing_only_where_it_would_speed_up_the_link() {
        use DefaultPaceCause::{NoFeedback, NoReports, NoSetting};

        let web = ", graphite_web: 'http://g'";
        for (acks, setting, expected) in [
            ("end-to-end", "", [NoSetting, NoSetting, NoSetting]),
            ("end-to-end", web, [NoFeedback, NoReports, NoReports]),
            ("broker", "", [NoSetting, NoFeedback, NoSetting]),
            ("broker", web, [NoFeedback, NoFeedback, NoReports]),
        ] {
            let mesh = Topology::parse(&format!(
                "mesh: m
brokers: {{ mq: {{ urls: [stomp://mq], acks: {acks} }} }}
agents:
  site: {{ host: site, forward: {{ to: hub }} }}
  hub: {{ host: hub, open: true, listen: {{ stomp: 0.0.0.0:1 }}, forward: {{ to: mq }} }}
consumers: {{ c: {{ from: mq, graphite: [g]{setting} }} }}"
            ))
            .unwrap();

            let causes = [("site", "hub"), ("hub", "mq"), ("c", "c")]
                .map(|(node, link)| CatchUpPlan::for_node(&mesh, node).paces[link].default_cause);
            assert_eq!(causes, expected, "{acks}{setting}");
        }
    }

    fn plan(agents: &str, consumers: &str, node: &str) -> CatchUpPlan {
        let text = format!(
            "mesh: m\nbrokers: {{ mq: {{ urls: [stomp://mq] }} }}\nagents: {{ {agents} }}\nconsumers: {{ {consumers} }}"
        );
        CatchUpPlan::for_node(&Topology::parse(&text).unwrap(), node)
    }

    fn site_policy(link_keys: &str, other_agents: &str, consumers: &str) -> CatchUpPolicy {
        let agents = format!("us: {{ host: us, forward: {{ name: up, {link_keys} }} }}, {other_agents}");
        plan(&agents, consumers, "us").paces["up"].policy
    }

    #[test]
    fn an_explicit_rate_replaces_the_default_pace_of_a_direct_link() {
        for (keys, expected) in [
            ("to: 'graphite://g'", DEFAULT),
            ("to: 'graphite://g', max_rate: 5/s", Unpaced),
            ("to: 'graphite://g', max_rate: unlimited", Unpaced),
            ("to: 'graphite://g', max_rate: unlimited, graphite_web: 'http://g'", DEFAULT),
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
            ("", "graphite: [g], max_rate: 40000/s", DEFAULT),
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
    fn the_agents_that_lead_to_a_database_share_its_floor() {
        let agents = "a: { host: a, forward: mq }, b: { host: b, forward: hub }, \
            hub: { host: h, open: true, listen: { stomp: 0.0.0.0:1 }, forward: { name: up, to: 'graphite://g' } }, \
            c: { host: c, forward: { name: up, to: 'graphite://g' } }, \
            other: { host: o, forward: { name: up, to: 'graphite://other' } }";
        let consumers =
            "c1: { host: c1, from: mq, graphite: [g] }, c2: { host: c2, from: mq, graphite: [g] }";

        for (node, floor, readers) in [
            ("a", 250.0, 1),
            ("b", 250.0, 1),
            ("hub", 500.0, 1),
            ("c", 250.0, 1),
            ("other", 1000.0, 1),
            ("c1", 250.0, 2),
        ] {
            let paces = Vec::from_iter(plan(agents, consumers, node).paces.into_values());
            assert_eq!(
                paces,
                [PaceSettings { policy: DEFAULT, floor, readers, ..PaceSettings::default() }],
                "{node}"
            );
        }
    }

    #[test]
    fn the_sites_share_half_of_the_consumers_explicit_rate() {
        let agents = "us: { host: us, forward: mq }, sa: { host: sa, forward: mq }";
        let consumer = "c: { host: c, from: mq, graphite: [g], max_rate: 40000/s }";
        assert_eq!(plan(agents, consumer, "us").paces["mq"].floor, 10_000.0);
    }

    #[test]
    fn the_consumers_of_a_queue_count_as_one_writer_unless_each_has_a_backlog() {
        for (graphite, expected) in [("[g]", vec![1]), ("{ ring: [a, b, c] }", vec![2; 3])] {
            let consumers = ["c1", "c2"].map(|name| {
                format!(
                    "{name}: {{ host: {name}, from: mq, graphite: {graphite}, graphite_web: 'http://g' }}"
                )
            });

            let plan = plan("us: { host: us, forward: mq }", &consumers.join(", "), "c1");
            let writers: Vec<_> = plan.carbon_caches[0].links.iter().map(|link| link.writers).collect();
            assert_eq!(writers, expected);
        }
    }

    #[test]
    fn a_second_database_of_a_consumer_does_not_change_how_graphite_catches_up() {
        let site = |databases: &str| {
            let mesh = Topology::parse(&format!(
                "mesh: m\nbrokers: {{ eu: {{ urls: [stomp://mq] }} }}\nagents: {{ site: {{ host: s, forward: eu }} }}
consumers: {{ c: {{ from: eu, {databases} }} }}"
            ))
            .unwrap();
            let pace = CatchUpPlan::for_node(&mesh, "site").paces["eu"];
            (mesh.agents[0].forward[0].pacing.fresh_first, pace.policy)
        };

        let both = "to: ['graphite://g', 'prometheus+http://p']";
        assert_eq!(site(both), site("graphite: g"));
        assert!(site(both).0 && !site(&format!("{both}, fresh_first: false")).0);
    }
}
