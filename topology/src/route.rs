//! Traces a metric through the mesh, hop by hop, to its final destinations.
//!
//! A validated mesh is acyclic, so every route terminates.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::mem::discriminant;

use crate::groups::grouped;
use crate::model::{
    Database, Endpoint, Link, LinkFilter, ListenerIndex, Mesh, Paths, Pattern, Protocol, QueueLink, Routes,
    Rule, Ruling, Upstream, User, is_loopback, try_rules,
};

/// A location on a metric's route.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Stop<'m> {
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
pub struct Hop<'m> {
    /// The starting stop.
    pub from: Stop<'m>,
    /// How the metric travels.
    pub way: Way<'m>,
    /// The possible next stops. A metric goes to one of them, chosen by failover or in turn.
    pub to: Vec<Stop<'m>>,
    /// The new metric name, if the link's rules change it.
    pub new_name: Option<String>,
}

/// How a metric travels from one stop to the next.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Way<'m> {
    /// The agent sends it over this link.
    Link(&'m Link),
    /// The next node fetches it.
    Fetch,
    /// The consumer writes it into a database.
    Write,
}

/// The outcome for a metric, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outcome {
    /// Every copy reaches a database.
    Arrives,
    /// A rule drops a copy.
    Dropped,
    /// A copy stays in a queue that no node in the topology consumes.
    Waits,
    /// An agent on the route rejects a copy.
    Refused,
}

/// The route of one metric.
#[derive(Debug, Clone, PartialEq)]
pub struct Route<'m> {
    /// Each hop once, in the order of travel.
    pub hops: Vec<Hop<'m>>,
    /// The distinct final destinations.
    pub ends: Vec<Stop<'m>>,
    /// The nodes on the route whose rules match.
    pub ruled: Vec<Ruled<'m>>,
}

/// The effect of the rules of one node on a metric.
#[derive(Debug, Clone, PartialEq)]
pub struct Ruled<'m> {
    /// The name of the agent or consumer.
    pub node: &'m str,
    /// The rules that match, in order.
    pub rules: Vec<&'m Rule>,
    /// The name of the metric afterwards. `None` if it is dropped.
    pub name: Option<String>,
}

impl<'m> Hop<'m> {
    /// The `match` of its link.
    pub(crate) fn patterns(&self) -> &'m [Pattern] {
        if let Way::Link(link) = self.way { &link.takes.patterns } else { &[] }
    }

    /// The filter for this hop. Subscribers receive all metrics.
    fn takes(&self) -> LinkFilter {
        if let Way::Link(link) = self.way { link.takes.clone() } else { LinkFilter::everything() }
    }
}

impl Route<'_> {
    /// The worst outcome among all copies of the metric.
    pub fn outcome(&self) -> Outcome {
        let outcome = |end: &Stop<'_>| match end {
            Stop::Database(..) => Outcome::Arrives,
            Stop::Queue { .. } | Stop::Consumer(_) | Stop::Subscribers(_) => Outcome::Waits,
            Stop::DeadLetters { .. } => Outcome::Refused,
            Stop::Dropped(_) => Outcome::Dropped,
        };
        self.ends.iter().map(outcome).max().unwrap_or(Outcome::Arrives)
    }
}

impl fmt::Display for Stop<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Stop::Queue { node, .. }
            | Stop::Consumer(node)
            | Stop::Dropped(node)
            | Stop::DeadLetters { node, .. } => f.write_str(node),
            Stop::Subscribers(node) => write!(f, "subscribers of {node}"),
            Stop::Database(_, endpoint) => endpoint.fmt(f),
        }
    }
}

/// All hops of a mesh, indexed by starting stop.
#[derive(Debug)]
pub struct Hops<'m> {
    /// By agent and login.
    users: HashMap<(&'m str, &'m str), &'m User>,
    from: HashMap<Stop<'m>, (Routes, Vec<Hop<'m>>)>,
    paths: Paths<'m>,
    /// By agent or consumer.
    rules: HashMap<&'m str, &'m [Rule]>,
}

impl<'m> Hops<'m> {
    /// Collects the hops of `mesh`.
    pub fn of(mesh: &'m Mesh) -> Hops<'m> {
        let users = mesh
            .agents
            .iter()
            .flat_map(|agent| agent.users.iter().map(|user| ((&*agent.name, &*user.login), user)))
            .collect();
        let hops = grouped(mesh.hops().map(|hop| (hop.from.clone(), hop)));
        let from = hops.into_iter().map(|(stop, hops)| (stop, (routes(&hops), hops))).collect();
        let rules = mesh.nodes().map(|node| (node.name, node.rules)).collect();
        Hops { users, from, paths: Paths::of(mesh), rules }
    }

    /// Every hop that some metric can take from `stop`.
    pub(crate) fn all_from(&self, stop: &Stop<'m>) -> &[Hop<'m>] {
        self.from.get(stop).map(|(_, hops)| hops.as_slice()).unwrap_or_default()
    }

    /// Whether every metric takes the same hops from `stop` as in `other`. Patterns are compared as strings, so false
    /// negatives are possible.
    pub(crate) fn is_same_from(&self, stop: &Stop<'m>, other: &Self) -> bool {
        let is_same = |(own, theirs): (&Hop<'m>, &Hop<'m>)| {
            let permissions = |hops: &Self, hop, to| hops.user(hop, to).map(|user| &user.prefixes);
            (&own.to, own.takes(), discriminant(&own.way))
                == (&theirs.to, theirs.takes(), discriminant(&theirs.way))
                && own.to.iter().all(|to| permissions(self, own, to) == permissions(other, theirs, to))
        };
        let (own, theirs) = (self.all_from(stop), other.all_from(stop));
        own.len() == theirs.len() && own.iter().zip(theirs).all(is_same)
    }

    /// The user that a hop logs in as on the agent `to`.
    fn user(&self, hop: &Hop<'m>, to: &Stop<'m>) -> Option<&'m User> {
        let Way::Link(Link { upstream: Upstream::Stomp(upstream), .. }) = hop.way else { return None };
        let Stop::Queue { node, .. } = to else { return None };
        self.users.get(&(*node, upstream.login.as_deref()?)).copied()
    }

    /// Traces the metric `name` from `starts`.
    pub fn route(&self, starts: impl IntoIterator<Item = Stop<'m>>, name: &str) -> Route<'m> {
        enum Visit<'m> {
            Begin(Stop<'m>, String),
            End(Vec<Hop<'m>>),
        }
        // Depth-first search: reversing the post-order gives a topological order, which is the order of travel. The
        // search is iterative, because a long chain of agents would overflow the stack.
        let (mut seen, mut backwards, mut ends) = (HashSet::new(), Vec::new(), Vec::new());
        let mut visits: Vec<_> = starts.into_iter().map(|stop| Visit::Begin(stop, name.to_owned())).collect();
        let mut all_ruled = Vec::new();
        while let Some(visit) = visits.pop() {
            match visit {
                Visit::Begin(stop, mut name) if seen.insert((stop.clone(), name.clone())) => {
                    if let Some(ruled) = self.ruled(&stop, &name) {
                        all_ruled.push(ruled.clone());
                        let Some(new) = ruled.name else {
                            ends.push(Stop::Dropped(ruled.node));
                            continue;
                        };
                        name = new;
                    }
                    let hops = self.next(&stop, &name);
                    if hops.is_empty() {
                        ends.push(match stop {
                            Stop::Queue { node, .. } if self.from.contains_key(&stop) => Stop::Dropped(node),
                            _ => stop,
                        });
                        continue;
                    }
                    let next = hops.iter().flat_map(|hop| {
                        let name = hop.new_name.as_ref().unwrap_or(&name);
                        hop.to.iter().map(|stop| Visit::Begin(stop.clone(), name.clone()))
                    });
                    let next = Vec::from_iter(next);
                    visits.push(Visit::End(hops));
                    visits.extend(next);
                }
                Visit::Begin(..) => {}
                Visit::End(hops) => backwards.extend(hops.into_iter().rev()),
            }
        }
        backwards.reverse();
        ends.reverse();
        // A stop may be reached under several metric names.
        let mut known = HashSet::new();
        ends.retain(|end| known.insert(end.clone()));
        Route { hops: backwards, ends, ruled: all_ruled }
    }

    /// The effect of the rules at `stop` on the metric `name`. `None` if no rule matches.
    fn ruled(&self, stop: &Stop<'m>, name: &str) -> Option<Ruled<'m>> {
        let (Stop::Queue { node, .. } | Stop::Consumer(node)) = *stop else { return None };
        let all = *self.rules.get(node)?;
        let (ruling, applied) = try_rules(all, name.as_bytes());
        let rules = Vec::from_iter(applied.into_iter().map(|number| &all[number]));
        let name = match ruling {
            Ruling::Passed(name) => Some(String::from_utf8_lossy(&name).into_owned()),
            Ruling::Dropped => None,
        };
        (!rules.is_empty()).then_some(Ruled { node, rules, name })
    }

    /// The hops that the metric `name` takes from `stop`.
    pub fn next(&self, stop: &Stop<'m>, name: &str) -> Vec<Hop<'m>> {
        let Some((routes, hops)) = self.from.get(stop) else { return Vec::new() };
        let taken = routes.links_for(name.as_bytes());
        let taken = taken.iter().map(|(hop, there)| {
            let there = String::from_utf8_lossy(there);
            let mut hop = self.with_refusals(&hops[*hop], &there);
            if let Way::Link(Link { upstream: Upstream::Database(Database::Graphite(graphite)), .. }) =
                hop.way
            {
                hop.to.rotate_left(graphite.spread.first_choice(there.as_bytes(), graphite.endpoints.len()));
            }
            Hop { new_name: (there != name).then(|| there.into_owned()), ..hop }
        });
        taken.collect()
    }

    /// Returns the hop with each agent that rejects the metric `name` replaced by its dead letters.
    fn with_refusals(&self, hop: &Hop<'m>, name: &str) -> Hop<'m> {
        let refused = |stop: &Stop<'m>| {
            let Stop::Queue { node, .. } = stop else { return None };
            let user = self.user(hop, stop)?;
            let allows = |prefix: &String| name.starts_with(prefix.as_str());
            let is_refused = !user.prefixes.is_empty() && !user.prefixes.iter().any(allows);
            (is_refused && !self.is_own_metric(&hop.from, name))
                .then_some(Stop::DeadLetters { node, user: &user.login })
        };
        let to = hop.to.iter().map(|stop| refused(stop).unwrap_or_else(|| stop.clone())).collect();
        Hop { to, ..hop.clone() }
    }

    /// Whether `name` is a self-metric of the agent at `from`, or of an agent that sends through it. The next agent
    /// accepts those names from any user.
    fn is_own_metric(&self, from: &Stop<'m>, name: &str) -> bool {
        let reporter = name.strip_prefix("carbon.packetboat.").and_then(|rest| rest.split_once('.'));
        reporter.is_some_and(|(node, _)| {
            self.paths.origins(&from.to_string()).iter().any(|origin| origin == node)
        })
    }
}

/// Builds the routes for the `hops` of one stop.
fn routes(hops: &[Hop<'_>]) -> Routes {
    let links = hops.iter().enumerate().map(|(number, hop)| {
        let ring = if let Way::Link(link) = hop.way { link.ring.clone() } else { None };
        QueueLink { link: number, takes: hop.takes(), ring }
    });
    Routes::new(&links.collect::<Vec<_>>())
}

impl Mesh {
    /// Every hop that some metric can take, in file order.
    pub fn hops(&self) -> impl Iterator<Item = Hop<'_>> {
        let listeners = ListenerIndex::of(self.agents.iter().flat_map(|agent| {
            let addresses = agent.listen.addresses(Protocol::Graphite);
            addresses.map(|address| (&*agent.name, address, agent.host.as_deref()))
        }));
        let writes = self.consumers.iter().map(|consumer| Hop {
            from: Stop::Consumer(&consumer.name),
            way: Way::Write,
            new_name: None,
            to: self.databases(&listeners, &consumer.database, consumer.host.as_deref()),
        });
        let writes: Vec<_> = writes.collect();
        let links = self.agents.iter().flat_map(|agent| agent.forward.iter().map(move |link| (agent, link)));
        let links = links.flat_map(move |(agent, link)| {
            let database = link.upstream.database();
            let databases = database.map(|it| self.databases(&listeners, it, agent.host.as_deref()));
            link.queues.iter().map(move |carried| {
                let nodes = link.to.iter().map(|node| Stop::Queue { node, queue: &carried.destination });
                let to = databases.clone().unwrap_or_else(|| nodes.collect());
                Hop {
                    from: Stop::Queue { node: &agent.name, queue: &carried.queue },
                    way: Way::Link(link),
                    new_name: None,
                    to,
                }
            })
        });
        links.chain(self.fetches()).chain(writes)
    }

    /// One hop for each queue that other nodes fetch.
    fn fetches(&self) -> impl Iterator<Item = Hop<'_>> {
        let collects = self.agents.iter().flat_map(|agent| {
            let to = |queue| Stop::Queue { node: &agent.name, queue };
            agent.collect.iter().map(move |collect| ((&*collect.from, &*collect.queue), to(&collect.queue)))
        });
        let consumers = self.consumers.iter().map(|it| ((&*it.from, &*it.queue), Stop::Consumer(&it.name)));
        let fetched = grouped(collects.chain(consumers));
        let known: HashSet<_> = fetched.iter().map(|(place, _)| *place).collect();
        // A copy is queued for subscribers in addition to the copies for the links.
        let serving = self.agents.iter().filter(|agent| agent.serve && !agent.forward.is_empty());
        let copies = serving.flat_map(|agent| self.queues.iter().map(|queue| (&*agent.name, &*queue.name)));
        let copies =
            copies.filter(move |copy| !known.contains(copy)).map(|it| (it, vec![Stop::Subscribers(it.0)]));
        let hop = |((node, queue), to)| Hop {
            from: Stop::Queue { node, queue },
            way: Way::Fetch,
            to,
            new_name: None,
        };
        fetched.into_iter().chain(copies).map(hop)
    }

    /// The stops that a node on `host` writes to. A Graphite address may point to one of the agents' `listeners`.
    fn databases<'m>(
        &'m self,
        listeners: &ListenerIndex<'_, &'m str>,
        database: &Database,
        host: Option<&str>,
    ) -> Vec<Stop<'m>> {
        let stop = |endpoint: &Endpoint| {
            let agents = listeners.behind(std::slice::from_ref(endpoint), host);
            match (agents.first().filter(|_| matches!(database, Database::Graphite(_))), host) {
                (Some(node), _) => Stop::Queue { node, queue: &self.queue },
                (None, Some(host)) if is_loopback(&endpoint.host) => {
                    Stop::Database(database.kind(), Endpoint { host: host.to_owned(), port: endpoint.port })
                }
                (None, _) => Stop::Database(database.kind(), endpoint.clone()),
            }
        };
        database.endpoints().iter().map(stop).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Topology;

    /// Formats each hop and final destination of a metric as a line.
    fn route(mesh: &Mesh, from: &[&str], name: &str) -> (Vec<String>, Vec<String>, Outcome) {
        let starts =
            from.iter().map(|from| Stop::Queue { node: &mesh.agent(from).unwrap().name, queue: &mesh.queue });
        let route = Hops::of(mesh).route(starts, name);
        let hop = |hop: &Hop<'_>| {
            let way = match hop.way {
                Way::Link(link) => &link.name,
                Way::Fetch => "fetch",
                Way::Write => "write",
            };
            let to: Vec<_> = hop.to.iter().map(ToString::to_string).collect();
            format!("{} {way} {}", hop.from, to.join("|"))
        };
        let outcome = route.outcome();
        (route.hops.iter().map(hop).collect(), route.ends.iter().map(ToString::to_string).collect(), outcome)
    }

    #[track_caller]
    fn check(text: &str, from: &[&str], name: &str, hops: &[&str], ends: &[&str], outcome: Outcome) {
        let mesh = Topology::parse(text).unwrap_or_else(|faults| panic!("{faults}"));
        let found = route(&mesh, from, name);
        assert_eq!((&*found.0, &*found.1, found.2), (&*to_owned(hops), &*to_owned(ends), outcome), "{name}");
    }

    fn to_owned(texts: &[&str]) -> Vec<String> {
        texts.iter().map(|&text| text.to_owned()).collect()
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
        let onwards = ["hub eu eu", "eu fetch a|b", "a write a:2003", "b write g1:2003|g2:2003"];
        let hops = [&to_hub[..], &onwards].concat();
        let ends = ["a:2003", "g1:2003", "g2:2003"];
        check(MESH, &["hub", "web", "edge"], "world.cpu", &hops, &ends, Outcome::Arrives);
        check(MESH, &["edge"], "world.cpu", &hops[1..], &ends, Outcome::Arrives);
    }

    #[test]
    fn a_metric_waits_where_no_node_consumes_it() {
        check(MESH, &["edge"], "cpu", &["edge hub hub", "hub us us"], &["us"], Outcome::Waits);
        check("mesh: m\nagents: { a: {} }", &["a"], "cpu", &[], &["a"], Outcome::Waits);
        let only_matches =
            "mesh: m\nagents: { a: { serve: true, forward: { name: g, to: graphite://g, match: x.* } } }";
        let kept = ["a fetch subscribers of a"];
        check(only_matches, &["a"], "cpu", &kept, &["subscribers of a"], Outcome::Waits);
        let both = ["a g g:2003", kept[0]];
        check(only_matches, &["a"], "x.cpu", &both, &["g:2003", "subscribers of a"], Outcome::Waits);
    }

    #[test]
    fn an_agent_that_serves_keeps_a_copy_for_subscribers() {
        let text = "mesh: m\nagents: { a: { serve: true, forward: { name: g, to: graphite://g } } }";
        let hops = ["a g g:2003", "a fetch subscribers of a"];
        check(text, &["a"], "cpu", &hops, &["g:2003", "subscribers of a"], Outcome::Waits);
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
        check(text, &["us"], "us.cpu", &to_graphite, &["g:2003"], Outcome::Arrives);
        check(text, &["us"], "carbon.packetboat.us.backlog", &to_graphite, &["g:2003"], Outcome::Arrives);
        check(text, &["us"], "cpu", &to_graphite[..1], &["eu"], Outcome::Refused);
        check(text, &["us"], "carbon.packetboat.eu.backlog", &to_graphite[..1], &["eu"], Outcome::Refused);
    }

    #[test]
    fn a_graphite_may_be_the_listener_of_an_agent() {
        let text = "mesh: m
agents:
  us: { host: us, forward: { name: eu, to: 'graphite://eu' } }
  eu: { host: eu, open: true, listen: { graphite: 0.0.0.0:2003 }, forward: { name: g, to: 'graphite://127.0.0.1:2103' } }";
        check(text, &["us"], "cpu", &["us eu eu", "eu g eu:2103"], &["eu:2103"], Outcome::Arrives);
    }
}
