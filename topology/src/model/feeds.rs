//! Traces each queue through the mesh to find a node's feeds: the backlogs on other agents that deliver to it. A node's
//! watermark for an origin is the low watermark across its feeds.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use super::{Acks, Agent, Database, Entry, Link, ListedDatabase, Mesh, Node};

/// Replaces the link name in the name of a subscriber backlog.
const SUBSCRIBERS: &str = "subscribers";

/// A backlog on another agent that delivers metrics to this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Feed {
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
    /// Whether the sender expects end-to-end acknowledgements through that broker.
    pub is_acknowledged: bool,
    /// The competing consumers at that broker, sorted.
    pub competitors: Vec<String>,
}

/// A queue of a node.
type Place<'m> = (&'m str, &'m str);

impl Feed {
    /// The sender's link for this backlog. `None` for a subscriber backlog.
    pub fn link(&self) -> Option<&str> {
        self.backlog.split(':').next().filter(|link| *link != SUBSCRIBERS)
    }
}

/// A backlog: its agent, its link, and its queue at that agent.
#[derive(Debug, Clone, Copy)]
struct Backlog<'m> {
    sender: &'m Agent,
    /// `None` if subscribers fetch it.
    link: Option<&'m Link>,
    queue: &'m str,
}

/// The inbound routes of every queue on every node.
#[derive(Debug)]
pub(crate) struct Feeds<'m> {
    mesh: &'m Mesh,
    agents: HashMap<&'m str, &'m Agent>,
    /// The backlogs that links forward to each queue.
    brought: HashMap<Place<'m>, Vec<Backlog<'m>>>,
    /// The nodes that a queue is fetched from.
    fetched: HashMap<Place<'m>, Vec<&'m str>>,
    /// The nodes that fetch a queue.
    fetchers: HashMap<Place<'m>, Vec<&'m str>>,
}

/// The backlog name for `link` and `queue`. The `default` queue uses the bare link name, so its backlog is preserved
/// when other queues are added.
pub fn backlog_name(link: &str, queue: &str, default: &str) -> String {
    if queue == default { link.to_owned() } else { format!("{link}:{queue}") }
}

/// Normalizes a queue name. In RabbitMQ, `/amq/queue/x` and `/queue/x` refer to the same queue.
fn place<'m>(node: &'m str, queue: &'m str) -> Place<'m> {
    (node, queue.strip_prefix("/amq").filter(|rest| rest.starts_with("/queue/")).unwrap_or(queue))
}

impl<'m> Feeds<'m> {
    pub(crate) fn of(mesh: &'m Mesh) -> Self {
        let agents = mesh.agents.iter().map(|agent| (&*agent.name, agent)).collect();
        let (brought, fetched, fetchers) = Default::default();
        let mut feeds = Self { mesh, agents, brought, fetched, fetchers };
        for sender in &mesh.agents {
            for link in &sender.forward {
                for (to, carried) in link.to.iter().flat_map(|to| link.queues.iter().map(move |it| (to, it)))
                {
                    let backlog = Backlog { sender, link: Some(link), queue: &carried.queue };
                    feeds.brought.entry(place(to, &carried.destination)).or_default().push(backlog);
                }
            }
        }
        for node in mesh.nodes() {
            for (from, queue) in fetches(node) {
                feeds.fetched.entry(place(node.name, queue)).or_default().push(from);
                feeds.fetchers.entry(place(from, queue)).or_default().push(node.name);
            }
        }
        feeds
    }

    /// The feeds of `node`.
    pub(crate) fn leading_to(&self, node: Node<'m>) -> Vec<Feed> {
        let own = self.mesh.queues.iter().map(|queue| &*queue.name);
        let queues: BTreeSet<&str> = own.chain(fetches(node).into_iter().map(|(_, queue)| queue)).collect();
        let mut feeds = BTreeMap::new();
        for queue in queues {
            for Backlog { sender, link, queue: carried } in self.backlogs_into(node.name, queue) {
                let backlog = match link {
                    Some(link) => backlog_name(&link.name, carried, &self.mesh.queue),
                    None => format!("{SUBSCRIBERS}:{carried}"),
                };
                let to_broker = link.filter(|link| link.upstream.is_broker());
                let mut competitors = to_broker.map(|link| self.competitors(link, queue)).unwrap_or_default();
                competitors.retain(|name| name != node.name);
                let feed = Feed {
                    sender: sender.name.clone(),
                    backlog: backlog.clone(),
                    queue: queue.to_owned(),
                    origins: self.origins(&sender.name, carried).into_iter().map(str::to_owned).collect(),
                    broker: to_broker.and_then(|link| link.to.first().cloned()),
                    is_acknowledged: to_broker.is_some_and(|link| self.acknowledging(link, queue).is_some()),
                    competitors,
                };
                feeds.insert((&sender.name, backlog), feed);
            }
        }
        feeds.into_values().collect()
    }

    /// The backlogs of `agent` that reach another node, directly or through a broker.
    pub(crate) fn out_of(&self, agent: &'m Agent) -> BTreeSet<String> {
        let mut backlogs = BTreeSet::new();
        for link in &agent.forward {
            for carried in link.queues.iter() {
                let is_taken = |to: &'m String| {
                    self.agents.contains_key(&**to)
                        || self.fetchers.contains_key(&place(to, &carried.destination))
                };
                if link.to.iter().any(is_taken) {
                    backlogs.insert(backlog_name(&link.name, &carried.queue, &self.mesh.queue));
                }
            }
        }
        let queues = self.mesh.queues.iter().map(|queue| &queue.name);
        let fetched = queues.filter(|queue| self.fetchers.contains_key(&place(&agent.name, queue)));
        backlogs.extend(fetched.map(|queue| format!("{SUBSCRIBERS}:{queue}")));
        backlogs
    }

    /// The backlogs of `agent` that use end-to-end acknowledgements, each with the nodes that send them.
    pub(crate) fn acknowledged(&self, agent: &'m Agent) -> BTreeMap<String, Vec<String>> {
        let carried = agent.forward.iter().flat_map(|link| link.queues.iter().map(move |it| (link, it)));
        let backlogs = carried.filter_map(|(link, it)| {
            Some((
                backlog_name(&link.name, &it.queue, &self.mesh.queue),
                self.acknowledging(link, &it.destination)?,
            ))
        });
        backlogs.collect()
    }

    /// The nodes that acknowledge the messages that `link` sends to `queue`. `None` if the link expects no acknowledgements.
    /// It keeps expecting them while its broker has no readers at all, so that the last consumer can be replaced.
    fn acknowledging(&self, link: &'m Link, queue: &'m str) -> Option<Vec<String>> {
        let broker = self
            .mesh
            .brokers
            .iter()
            .find(|it| it.acks == Some(Acks::EndToEnd) && link.to.contains(&it.name))?;
        let readers = self.competitors(link, queue);
        (!readers.is_empty() || !is_broadcast(queue) && !self.can_acknowledge(&broker.name))
            .then_some(readers)
    }

    /// Whether `broker` has a queue that agents send to and that nodes could acknowledge.
    pub(crate) fn can_acknowledge(&self, broker: &str) -> bool {
        self.fetchers
            .keys()
            .any(|place| place.0 == broker && !is_broadcast(place.1) && self.brought.contains_key(place))
    }

    /// See [`super::Member::consumer_group`].
    pub(crate) fn consumer_group(&self, node: Node<'m>) -> Option<String> {
        let Entry::Consumer(consumer) = node.entry else { return None };
        let (broker, queue) = place(&consumer.from, &consumer.queue);
        let stores_nothing = matches!(consumer.database, Database::Graphite(_));
        (stores_nothing && !self.agents.contains_key(broker) && !is_broadcast(queue))
            .then(|| format!("{broker} {queue}"))
    }

    /// The origins whose metrics `node` writes, keyed by database name.
    pub(crate) fn written_by(&self, node: Node<'m>) -> BTreeMap<String, BTreeSet<String>> {
        let mut queues = BTreeSet::new();
        match node.entry {
            Entry::Agent(agent) => {
                for link in &agent.forward {
                    if let Some(database) = ListedDatabase::of_link(link, node.host) {
                        queues.extend(
                            link.queues.iter().map(|carried| (database.name.clone(), &carried.queue)),
                        );
                    }
                }
            }
            Entry::Consumer(consumer) => {
                queues.insert((ListedDatabase::of(&consumer.database, node.host).name, &consumer.queue));
            }
        }
        let mut written = BTreeMap::<_, BTreeSet<_>>::new();
        for (database, queue) in queues {
            let origins = self.origins(node.name, queue).into_iter().map(str::to_owned);
            written.entry(database).or_default().extend(origins);
        }
        written
    }

    /// Finds the queues that are fed by agents and have competing consumers. Returns the hosting agent or broker and
    /// the consumers of each.
    pub(crate) fn competing(&self) -> Vec<(&'m str, Vec<Node<'m>>)> {
        let nodes = HashMap::<_, _>::from_iter(self.mesh.nodes().map(|node| (node.name, node)));
        let is_filled =
            |place: &Place<'m>| self.brought.contains_key(place) || self.agents.contains_key(place.0);
        let shared = self
            .fetchers
            .iter()
            .filter(|(place, names)| names.len() > 1 && is_filled(place) && !is_broadcast(place.1));
        BTreeMap::from_iter(shared)
            .into_iter()
            .map(|((from, _), names)| (*from, names.iter().map(|name| nodes[name]).collect()))
            .collect()
    }

    fn backlogs_into(&self, node: &'m str, queue: &'m str) -> Vec<Backlog<'m>> {
        let brought = |node| self.brought.get(&place(node, queue)).into_iter().flatten().copied();
        let mut backlogs: Vec<_> = brought(node).collect();
        for &from in self.fetched.get(&place(node, queue)).into_iter().flatten() {
            match self.agents.get(from) {
                Some(sender) => backlogs.push(Backlog { sender, link: None, queue }),
                None => backlogs.extend(brought(from)),
            }
        }
        backlogs
    }

    /// The origins whose metrics reach `queue` on `node`. Consumers have no inputs, so they are never origins.
    fn origins(&self, node: &'m str, queue: &'m str) -> BTreeSet<&'m str> {
        let (mut seen, mut to_see) = (HashSet::new(), vec![(node, queue)]);
        while let Some((node, queue)) = to_see.pop() {
            if seen.insert((node, queue)) {
                to_see.extend(self.backlogs_into(node, queue).iter().map(|it| (&*it.sender.name, it.queue)));
            }
        }
        let is_origin = |name: &&str| self.agents.get(name).is_some_and(|agent| !agent.is_consumer);
        seen.into_iter().map(|(node, _)| node).filter(is_origin).collect()
    }

    /// The nodes that compete for the messages that `link` sends to `queue`.
    fn competitors(&self, link: &'m Link, queue: &'m str) -> Vec<String> {
        if is_broadcast(queue) {
            return Vec::new();
        }
        let fetchers = link.to.iter().filter_map(|to| self.fetchers.get(&place(to, queue))).flatten();
        BTreeSet::from_iter(fetchers).into_iter().map(|name| (*name).to_owned()).collect()
    }
}

/// Each subscriber of a topic or an exchange gets all messages.
fn is_broadcast(queue: &str) -> bool {
    ["/topic/", "/exchange/"].iter().any(|kind| queue.starts_with(kind))
}

/// The (agent or broker, queue) pairs that `node` subscribes to.
fn fetches(node: Node<'_>) -> Vec<Place<'_>> {
    match node.entry {
        Entry::Agent(agent) => agent.collect.iter().map(|it| (&*it.from, &*it.queue)).collect(),
        Entry::Consumer(consumer) => vec![(&consumer.from, &consumer.queue)],
    }
}

#[cfg(test)]
mod tests {
    use crate::Topology;

    const TEXT: &str = "mesh: m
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

    fn feeds(node: &str) -> Vec<String> {
        let view = Topology::parse(TEXT).unwrap_or_else(|faults| panic!("{faults}")).view(node);
        let shown = |it: &super::Feed| {
            format!("{} {}: {} | {}", it.sender, it.backlog, it.origins.join(" "), it.competitors.join(" "))
        };
        view.feeds.iter().map(shown).collect()
    }

    #[test]
    fn each_queue_has_its_own_feeds_and_origins() {
        let at_us = [
            "asia hubs: asia | ",
            "asia hubs:/queue/billing: asia | ",
            "dmz subscribers:/queue/graphite: dmz | ",
        ];
        assert_eq!(feeds("us"), at_us);
        assert_eq!(feeds("c1"), ["us out: asia dmz us | c2"]);
        assert_eq!(feeds("bills"), ["us out:/queue/billing: asia us | "]);
    }

    #[test]
    fn a_broker_that_no_node_fetches_from_gets_no_watermarks() {
        let mesh = Topology::parse(TEXT).unwrap();
        assert_eq!(Vec::from_iter(mesh.view("asia").watermarked), ["hubs", "hubs:/queue/billing"]);
        assert_eq!(Vec::from_iter(mesh.view("dmz").watermarked), ["subscribers:/queue/graphite"]);
    }

    #[test]
    fn the_roster_knows_whose_metrics_each_node_writes() {
        let roster = Topology::parse(TEXT).unwrap().roster();
        let written = roster.members.iter().flat_map(|member| {
            member.written.iter().map(|(database, origins)| format!("{} {database} {origins:?}", member.name))
        });
        let expected = [
            r#"eu g:2003 {"asia", "eu"}"#,
            r#"c1 g:2003 {"asia", "dmz", "us"}"#,
            r#"c2 g:2003 {"asia", "dmz", "us"}"#,
            r#"bills b:2003 {"asia", "us"}"#,
        ];
        assert_eq!(Vec::from_iter(written), expected);
    }
}
