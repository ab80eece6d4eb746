//! Traces a metric through the mesh, hop by hop, to its final destinations.
//!
//! A validated mesh is acyclic, so every route terminates.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::mem::discriminant;

use crate::groups::group_by_key;
use crate::model::{
    Agent, Database, Endpoint, Link, LinkFilter, LinkGraph, LinkQueue, ListenProtocol, ListenerIndex, Mesh,
    NamePattern, RoutableLink, RoutingTable, Rule, RuleOutcome, Upstream, User, apply_rules_uncompiled,
    is_loopback,
};

/// A location on a metric's route.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum RouteStop<'m> {
    /// A queue of an agent or a broker.
    Queue {
        /// The name of the agent or broker.
        node: &'m str,
        /// The queue name on that node.
        queue: &'m str,
    },
    /// A consumer.
    Consumer(&'m str),
    /// The external subscribers of an agent with `serve: true`.
    Subscribers(&'m str),
    /// A Graphite or Prometheus database. A loopback address is replaced with the writing node's `host`.
    Database(&'static str, Endpoint),
    /// An agent's dead letters. The sending node logs in as a user without permission to send this metric name.
    DeadLetters {
        /// The agent that rejects the metric.
        node: &'m str,
        /// The login of the user.
        user: &'m str,
    },
    /// A rule of this agent or consumer drops the metric.
    Dropped(&'m str),
}

/// A hop from one stop to the next.
#[derive(Debug, Clone, PartialEq)]
pub struct RouteHop<'m> {
    /// The starting stop.
    pub from: RouteStop<'m>,
    /// How the metric travels.
    pub kind: HopKind<'m>,
    /// The possible next stops. A metric goes to one of them, chosen by failover or in turn.
    pub to: Vec<RouteStop<'m>>,
    /// The new metric name, if the link's rules change it.
    pub new_name: Option<String>,
}

/// How a metric travels from one stop to the next.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum HopKind<'m> {
    /// The agent sends it over this link.
    Link(&'m Link),
    /// The next node fetches it.
    Fetch,
    /// The consumer writes it into a database.
    Write,
}

/// The outcome for a metric, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RouteOutcome {
    /// Every copy reaches a database.
    Delivered,
    /// A rule drops a copy.
    Dropped,
    /// A copy stays in a queue that no node in the topology consumes.
    Queued,
    /// An agent on the route rejects a copy.
    Rejected,
}

/// The route of one metric.
#[derive(Debug, Clone, PartialEq)]
pub struct MetricRoute<'m> {
    /// Each hop once, in the order of travel.
    pub hops: Vec<RouteHop<'m>>,
    /// The distinct final destinations.
    pub destinations: Vec<RouteStop<'m>>,
    /// The nodes on the route whose rules match.
    pub rule_effects: Vec<NodeRuleEffect<'m>>,
}

/// The effect of the rules of one node on a metric.
#[derive(Debug, Clone, PartialEq)]
pub struct NodeRuleEffect<'m> {
    /// The name of the agent or consumer.
    pub node: &'m str,
    /// The rules that match, in order.
    pub rules: Vec<&'m Rule>,
    /// The name of the metric afterwards. `None` if it is dropped.
    pub new_name: Option<String>,
}

impl<'m> RouteHop<'m> {
    /// The `match` of its link.
    pub(crate) fn match_patterns(&self) -> &'m [NamePattern] {
        match self.kind {
            HopKind::Link(link) => &link.filter.patterns,
            HopKind::Fetch | HopKind::Write => &[],
        }
    }

    /// The filter for this hop. Subscribers receive all metrics.
    fn link_filter(&self) -> LinkFilter {
        match self.kind {
            HopKind::Link(link) => link.filter.clone(),
            HopKind::Fetch | HopKind::Write => LinkFilter::copy_all(),
        }
    }
}

impl MetricRoute<'_> {
    /// The worst outcome among all copies of the metric.
    pub fn outcome(&self) -> RouteOutcome {
        let outcome = |end: &RouteStop<'_>| match end {
            RouteStop::Database(..) => RouteOutcome::Delivered,
            RouteStop::Queue { .. } | RouteStop::Consumer(_) | RouteStop::Subscribers(_) => {
                RouteOutcome::Queued
            }
            RouteStop::DeadLetters { .. } => RouteOutcome::Rejected,
            RouteStop::Dropped(_) => RouteOutcome::Dropped,
        };
        self.destinations
            .iter()
            .map(outcome)
            .max()
            .unwrap_or(RouteOutcome::Delivered)
    }
}

impl fmt::Display for RouteStop<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RouteStop::Queue { node, .. }
            | RouteStop::Consumer(node)
            | RouteStop::Dropped(node)
            | RouteStop::DeadLetters { node, .. } => f.write_str(node),
            RouteStop::Subscribers(node) => write!(f, "subscribers of {node}"),
            RouteStop::Database(_, endpoint) => endpoint.fmt(f),
        }
    }
}

/// All hops of a mesh, indexed by starting stop.
#[derive(Debug)]
pub struct RouteTracer<'m> {
    /// By agent and login.
    users: HashMap<(&'m str, &'m str), &'m User>,
    by_stop: HashMap<RouteStop<'m>, OutgoingHops<'m>>,
    paths: LinkGraph<'m>,
    /// By agent or consumer.
    rules: HashMap<&'m str, &'m [Rule]>,
}

/// The hops that start at one stop.
#[derive(Debug)]
struct OutgoingHops<'m> {
    /// Maps a metric name to indices into `hops`.
    routes: RoutingTable,
    hops: Vec<RouteHop<'m>>,
}

/// A step of the depth-first search that traces a metric.
enum TraceStep<'m> {
    /// The metric arrives at `stop` with this name.
    Enter { stop: RouteStop<'m>, name: String },
    /// All stops behind these hops have been visited.
    Leave(Vec<RouteHop<'m>>),
}

impl<'m> RouteTracer<'m> {
    /// Collects the hops of `mesh`.
    pub fn new(mesh: &'m Mesh) -> RouteTracer<'m> {
        let mut users = HashMap::new();
        for agent in &mesh.agents {
            for user in &agent.users {
                users.insert((agent.name.as_str(), user.login.as_str()), user);
            }
        }

        let mut by_stop = HashMap::new();
        for (stop, hops) in group_by_key(mesh.hops().map(|hop| (hop.from.clone(), hop))) {
            by_stop.insert(stop, OutgoingHops { routes: build_routes(&hops), hops });
        }

        let rules = mesh.nodes().map(|node| (node.name, node.rules)).collect();
        RouteTracer { users, by_stop, paths: LinkGraph::from_mesh(mesh), rules }
    }

    /// Every hop that some metric can take from `stop`.
    pub(crate) fn all_hops_from(&self, stop: &RouteStop<'m>) -> &[RouteHop<'m>] {
        match self.by_stop.get(stop) {
            Some(outgoing) => &outgoing.hops,
            None => &[],
        }
    }

    /// Whether every metric takes the same hops from `stop` as in `other`. Patterns are compared as strings, so false
    /// negatives are possible.
    pub(crate) fn has_same_hops_from(&self, stop: &RouteStop<'m>, other: &Self) -> bool {
        let hops = self.all_hops_from(stop);
        let other_hops = other.all_hops_from(stop);
        if hops.len() != other_hops.len() {
            return false;
        }

        hops.iter().zip(other_hops).all(|(hop, other_hop)| {
            hop.to == other_hop.to
                && hop.link_filter() == other_hop.link_filter()
                && discriminant(&hop.kind) == discriminant(&other_hop.kind)
                && hop
                    .to
                    .iter()
                    .all(|to| self.allowed_prefixes(hop, to) == other.allowed_prefixes(other_hop, to))
        })
    }

    /// The `prefixes` of the user that a hop logs in as on the agent `to`.
    fn allowed_prefixes(&self, hop: &RouteHop<'m>, to: &RouteStop<'m>) -> Option<&'m [String]> {
        Some(&self.login_user(hop, to)?.prefixes)
    }

    /// The user that a hop logs in as on the agent `to`.
    fn login_user(&self, hop: &RouteHop<'m>, to: &RouteStop<'m>) -> Option<&'m User> {
        let HopKind::Link(Link { upstream: Upstream::Stomp(upstream), .. }) = hop.kind else {
            return None;
        };
        let RouteStop::Queue { node, .. } = to else { return None };
        let login = upstream.login.as_deref()?;
        self.users.get(&(*node, login)).copied()
    }

    /// Traces the metric `name` from `starts`.
    pub fn trace(&self, starts: impl IntoIterator<Item = RouteStop<'m>>, name: &str) -> MetricRoute<'m> {
        let mut route = MetricRoute {
            hops: Vec::new(),
            destinations: Vec::new(),
            rule_effects: Vec::new(),
        };
        let mut visited_stops = HashSet::new();

        // The depth-first search is iterative, because a long chain of agents would overflow the call stack.
        let mut stack: Vec<_> = starts
            .into_iter()
            .map(|stop| TraceStep::Enter { stop, name: name.to_owned() })
            .collect();
        while let Some(step) = stack.pop() {
            match step {
                TraceStep::Enter { stop, name } => {
                    if visited_stops.insert((stop.clone(), name.clone())) {
                        self.visit_stop(stop, name, &mut route, &mut stack);
                    }
                }
                TraceStep::Leave(hops) => route.hops.extend(hops.into_iter().rev()),
            }
        }

        // Reversing the post-order gives a topological order, which is the order of travel.
        route.hops.reverse();
        route.destinations.reverse();

        // A stop may be reached under several metric names.
        let mut seen_destinations = HashSet::new();
        route
            .destinations
            .retain(|destination| seen_destinations.insert(destination.clone()));
        route
    }

    /// Applies the rules at `stop`. Then either ends the route there, or pushes the next stops onto `stack`.
    fn visit_stop(
        &self,
        stop: RouteStop<'m>,
        mut name: String,
        route: &mut MetricRoute<'m>,
        stack: &mut Vec<TraceStep<'m>>,
    ) {
        if let Some(effect) = self.evaluate_rules(&stop, &name) {
            route.rule_effects.push(effect.clone());
            let Some(new_name) = effect.new_name else {
                route.destinations.push(RouteStop::Dropped(effect.node));
                return;
            };
            name = new_name;
        }

        let hops = self.next_hops(&stop, &name);
        if hops.is_empty() {
            let destination = match stop {
                // The queue has hops, but none of them carries this metric.
                RouteStop::Queue { node, .. } if self.by_stop.contains_key(&stop) => RouteStop::Dropped(node),
                _ => stop,
            };
            route.destinations.push(destination);
            return;
        }

        let mut next_steps = Vec::new();
        for hop in &hops {
            let next_name = hop.new_name.as_ref().unwrap_or(&name);
            for next_stop in &hop.to {
                next_steps.push(TraceStep::Enter { stop: next_stop.clone(), name: next_name.clone() });
            }
        }
        stack.push(TraceStep::Leave(hops));
        stack.extend(next_steps);
    }

    /// The effect of the rules at `stop` on the metric `name`. `None` if no rule matches.
    fn evaluate_rules(&self, stop: &RouteStop<'m>, name: &str) -> Option<NodeRuleEffect<'m>> {
        let (RouteStop::Queue { node, .. } | RouteStop::Consumer(node)) = *stop else {
            return None;
        };
        let node_rules = *self.rules.get(node)?;

        let (outcome, matching_indices) = apply_rules_uncompiled(node_rules, name.as_bytes());
        if matching_indices.is_empty() {
            return None;
        }

        let rules = matching_indices.into_iter().map(|index| &node_rules[index]).collect();
        let new_name = match outcome {
            RuleOutcome::Passed(name) => Some(String::from_utf8_lossy(&name).into_owned()),
            RuleOutcome::Dropped => None,
        };
        Some(NodeRuleEffect { node, rules, new_name })
    }

    /// The hops that the metric `name` takes from `stop`.
    pub fn next_hops(&self, stop: &RouteStop<'m>, name: &str) -> Vec<RouteHop<'m>> {
        let Some(outgoing) = self.by_stop.get(stop) else {
            return Vec::new();
        };

        let mut next_hops = Vec::new();
        for (index, sent_name) in outgoing.routes.links_for_name(name.as_bytes()) {
            let sent_name = String::from_utf8_lossy(&sent_name);
            let mut hop = self.apply_send_permissions(&outgoing.hops[index], &sent_name);

            // List the Graphite server that the link prefers for this name first.
            if let HopKind::Link(link) = hop.kind
                && let Upstream::Database(Database::Graphite(graphite)) = &link.upstream
            {
                let first_choice = graphite
                    .spread
                    .preferred_endpoint_index(sent_name.as_bytes(), graphite.endpoints.len());
                hop.to.rotate_left(first_choice);
            }

            if sent_name != name {
                hop.new_name = Some(sent_name.into_owned());
            }
            next_hops.push(hop);
        }
        next_hops
    }

    /// Returns the hop with each agent that rejects the metric `name` replaced by its dead letters.
    fn apply_send_permissions(&self, hop: &RouteHop<'m>, name: &str) -> RouteHop<'m> {
        let mut new_hop = hop.clone();
        for stop in &mut new_hop.to {
            let RouteStop::Queue { node, .. } = *stop else { continue };
            let Some(user) = self.login_user(hop, stop) else {
                continue;
            };

            let is_allowed = user.prefixes.is_empty()
                || user.prefixes.iter().any(|prefix| name.starts_with(prefix))
                || self.is_self_metric(&hop.from, name);
            if !is_allowed {
                *stop = RouteStop::DeadLetters { node, user: &user.login };
            }
        }
        new_hop
    }

    /// Whether `name` is a self-metric of the agent at `from`, or of an agent that sends through it. The next agent
    /// accepts those names from any user.
    fn is_self_metric(&self, from: &RouteStop<'m>, name: &str) -> bool {
        let Some(suffix) = name.strip_prefix("carbon.packetboat.") else {
            return false;
        };
        let Some((reporter, _)) = suffix.split_once('.') else {
            return false;
        };
        self.paths
            .origins(&from.to_string())
            .iter()
            .any(|origin| origin == reporter)
    }
}

/// Builds the routes for the `hops` of one stop.
fn build_routes(hops: &[RouteHop<'_>]) -> RoutingTable {
    let mut links = Vec::new();
    for (index, hop) in hops.iter().enumerate() {
        let ring = match hop.kind {
            HopKind::Link(link) => link.ring.clone(),
            HopKind::Fetch | HopKind::Write => None,
        };
        links.push(RoutableLink { link: index, filter: hop.link_filter(), ring });
    }
    RoutingTable::new(&links)
}

impl Mesh {
    /// Every hop that some metric can take, in file order.
    pub fn hops(&self) -> impl Iterator<Item = RouteHop<'_>> {
        let listeners = ListenerIndex::new(self.agents.iter().flat_map(|agent| {
            let addresses = agent.listen.addresses(ListenProtocol::Graphite);
            addresses.map(|address| (&*agent.name, address, agent.host.as_deref()))
        }));

        let write_hops: Vec<_> = self
            .consumers
            .iter()
            .map(|consumer| RouteHop {
                from: RouteStop::Consumer(&consumer.name),
                kind: HopKind::Write,
                to: self.database_stops(&listeners, &consumer.database, consumer.host.as_deref()),
                new_name: None,
            })
            .collect();

        let links = self
            .agents
            .iter()
            .flat_map(|agent| agent.forward.iter().map(move |link| (agent, link)));
        let link_hops = links.flat_map(move |(agent, link)| self.link_hops(&listeners, agent, link));

        link_hops.chain(self.fetch_hops()).chain(write_hops)
    }

    /// One hop for each queue that `link` carries.
    fn link_hops<'m>(
        &'m self,
        listeners: &ListenerIndex<'_, &'m str>,
        agent: &'m Agent,
        link: &'m Link,
    ) -> impl Iterator<Item = RouteHop<'m>> + use<'m> {
        let host = agent.host.as_deref();
        let database_stops = link
            .upstream
            .database()
            .map(|database| self.database_stops(listeners, database, host));

        link.queues.iter().map(move |LinkQueue { queue, destination }| {
            let from = RouteStop::Queue { node: &agent.name, queue };
            let to = match &database_stops {
                Some(stops) => stops.clone(),
                None => link
                    .to
                    .iter()
                    .map(|node| RouteStop::Queue { node, queue: destination })
                    .collect(),
            };
            RouteHop { from, kind: HopKind::Link(link), to, new_name: None }
        })
    }

    /// One hop for each queue that other nodes fetch.
    fn fetch_hops(&self) -> impl Iterator<Item = RouteHop<'_>> {
        let mut subscriptions = Vec::new();
        for agent in &self.agents {
            for collect in &agent.collect {
                let source = RouteStop::Queue { node: &collect.from, queue: &collect.queue };
                subscriptions.push((source, RouteStop::Queue { node: &agent.name, queue: &collect.queue }));
            }
        }
        for consumer in &self.consumers {
            let source = RouteStop::Queue { node: &consumer.from, queue: &consumer.queue };
            subscriptions.push((source, RouteStop::Consumer(&consumer.name)));
        }

        let readers_by_source = group_by_key(subscriptions);
        let sources_with_readers: HashSet<_> =
            readers_by_source.iter().map(|(source, _)| source.clone()).collect();

        let reader_hops = readers_by_source.into_iter().map(|(from, to)| RouteHop {
            from,
            kind: HopKind::Fetch,
            to,
            new_name: None,
        });
        reader_hops.chain(
            self.subscriber_hops()
                .filter(move |hop| !sources_with_readers.contains(&hop.from)),
        )
    }

    /// The hops of the copies that agents queue for subscribers, in addition to the copies for their links.
    fn subscriber_hops(&self) -> impl Iterator<Item = RouteHop<'_>> {
        let serving_agents = self
            .agents
            .iter()
            .filter(|agent| agent.serve && !agent.forward.is_empty());
        serving_agents.flat_map(|agent| {
            self.queues.iter().map(|queue| RouteHop {
                from: RouteStop::Queue { node: &agent.name, queue: &queue.name },
                kind: HopKind::Fetch,
                to: vec![RouteStop::Subscribers(&agent.name)],
                new_name: None,
            })
        })
    }

    /// The stops that a node on `host` writes to. A Graphite address may point to one of the agents' `listeners`.
    fn database_stops<'m>(
        &'m self,
        listeners: &ListenerIndex<'_, &'m str>,
        database: &Database,
        host: Option<&str>,
    ) -> Vec<RouteStop<'m>> {
        let is_graphite = matches!(database, Database::Graphite(_));

        let mut stops = Vec::new();
        for endpoint in database.endpoints() {
            let agents = listeners.find_reachable(std::slice::from_ref(endpoint), host);
            if is_graphite && let Some(node) = agents.first() {
                stops.push(RouteStop::Queue { node, queue: &self.queue });
                continue;
            }

            let endpoint = match host {
                Some(host) if is_loopback(&endpoint.host) => {
                    Endpoint { host: host.to_owned(), port: endpoint.port }
                }
                _ => endpoint.clone(),
            };
            stops.push(RouteStop::Database(database.kind_name(), endpoint));
        }
        stops
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Topology;

    fn format_hop(hop: &RouteHop<'_>) -> String {
        let kind = match hop.kind {
            HopKind::Link(link) => &link.name,
            HopKind::Fetch => "fetch",
            HopKind::Write => "write",
        };
        let next_stops: Vec<_> = hop.to.iter().map(ToString::to_string).collect();
        format!("{} {kind} {}", hop.from, next_stops.join("|"))
    }

    /// Traces the metric `name` from `agents`, and checks its hops, final destinations and outcome.
    #[track_caller]
    fn check(
        text: &str,
        agents: &[&str],
        name: &str,
        hops: &[&str],
        destinations: &[&str],
        outcome: RouteOutcome,
    ) {
        let mesh = Topology::parse(text).unwrap_or_else(|errors| panic!("{errors}"));
        let starts = agents
            .iter()
            .map(|agent| RouteStop::Queue { node: &mesh.agent(agent).unwrap().name, queue: &mesh.queue });

        let route = RouteTracer::new(&mesh).trace(starts, name);

        let actual_hops: Vec<_> = route.hops.iter().map(format_hop).collect();
        let actual_destinations: Vec<_> = route.destinations.iter().map(ToString::to_string).collect();
        assert_eq!(actual_hops, hops, "{name}");
        assert_eq!(actual_destinations, destinations, "{name}");
        assert_eq!(route.outcome(), outcome, "{name}");
    }

    const MESH: &str = "mesh: m
brokers: { us: { urls: [stomp://us] }, eu: { urls: [stomp://eu] } }
agents:
  hub: { host: hub, open: true, listen: { stomp: 0.0.0.0:1 }, collect: web, forward: [{ to: eu, match: world.** }, { to: us }] }
  web: { host: web, open: true, listen: { stomp: 0.0.0.0:1 } }
  edge: { host: edge, forward: { to: hub } }
consumers:
  a: { from: eu, host: a, graphite: ['127.0.0.1:2003'] }
  b: { from: eu, host: b, graphite: [g1, g2] }";

    #[test]
    fn each_hop_is_shown_once_in_the_order_of_travel() {
        let to_hub = ["web fetch hub", "edge hub hub"];
        let from_hub = ["hub eu eu", "eu fetch a|b", "a write a:2003", "b write g1:2003|g2:2003"];
        let hops = [&to_hub[..], &from_hub].concat();
        let destinations = ["a:2003", "g1:2003", "g2:2003"];

        check(MESH, &["hub", "web", "edge"], "world.cpu", &hops, &destinations, RouteOutcome::Delivered);
        check(MESH, &["edge"], "world.cpu", &hops[1..], &destinations, RouteOutcome::Delivered);
    }

    #[test]
    fn a_metric_waits_where_no_node_consumes_it() {
        check(MESH, &["edge"], "cpu", &["edge hub hub", "hub us us"], &["us"], RouteOutcome::Queued);
        check("mesh: m\nagents: { a: {} }", &["a"], "cpu", &[], &["a"], RouteOutcome::Queued);

        let only_matches =
            "mesh: m\nagents: { a: { serve: true, forward: { name: g, to: graphite://g, match: x.* } } }";
        let fetch_hops = ["a fetch subscribers of a"];
        check(only_matches, &["a"], "cpu", &fetch_hops, &["subscribers of a"], RouteOutcome::Queued);

        let all_hops = ["a g g:2003", fetch_hops[0]];
        check(
            only_matches,
            &["a"],
            "x.cpu",
            &all_hops,
            &["g:2003", "subscribers of a"],
            RouteOutcome::Queued,
        );
    }

    #[test]
    fn an_agent_that_serves_keeps_a_copy_for_subscribers() {
        let text = "mesh: m\nagents: { a: { serve: true, forward: { name: g, to: graphite://g } } }";
        let hops = ["a g g:2003", "a fetch subscribers of a"];

        check(text, &["a"], "cpu", &hops, &["g:2003", "subscribers of a"], RouteOutcome::Queued);
    }

    #[test]
    fn a_metric_that_the_user_of_a_node_may_not_send_is_rejected() {
        let text = "mesh: m
agents:
  eu:
    host: eu
    listen: { stomp: 0.0.0.0:1 }
    users: { us: { passcode_hash_file: /h, send: /queue/graphite, prefixes: us., role: node } }
    forward: { name: g, to: graphite://g }
  us: { host: us, forward: { to: eu, login: us, passcode_file: /p } }";
        let to_graphite = ["us eu eu", "eu g g:2003"];

        check(text, &["us"], "us.cpu", &to_graphite, &["g:2003"], RouteOutcome::Delivered);
        check(
            text,
            &["us"],
            "carbon.packetboat.us.backlog",
            &to_graphite,
            &["g:2003"],
            RouteOutcome::Delivered,
        );
        check(text, &["us"], "cpu", &to_graphite[..1], &["eu"], RouteOutcome::Rejected);
        check(
            text,
            &["us"],
            "carbon.packetboat.eu.backlog",
            &to_graphite[..1],
            &["eu"],
            RouteOutcome::Rejected,
        );
    }

    #[test]
    fn a_graphite_may_be_the_listener_of_an_agent() {
        let text = "mesh: m
agents:
  us: { host: us, forward: { name: eu, to: 'graphite://eu' } }
  eu: { host: eu, open: true, listen: { graphite: 0.0.0.0:2003 }, forward: { name: g, to: 'graphite://127.0.0.1:2103' } }";

        check(text, &["us"], "cpu", &["us eu eu", "eu g eu:2103"], &["eu:2103"], RouteOutcome::Delivered);
    }
}
