//! Derives the backlogs of an agent from the topology, without I/O. There is one backlog per link and queue, and one
//! per queue for subscribers.

use spool::{BacklogName, LinkConfig, QueueConfig, SpoolConfig};
use topology::model::{
    Agent, Database, Encoding, Link, ListedDatabase, MeshView, Queue, WhenFull, backlog_name,
};

use crate::delivery::watermark::{FarEnd, Outlet};
use crate::ingest::route::{LinkFilter, QueueLink, Router};
use crate::links::sequences;

/// One backlog. It has the same index in [`Backlogs::all`] and in the spool.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Backlog {
    /// The index of its queue in the topology.
    pub(crate) queue: usize,
    /// The component that drains it.
    pub(crate) drained_by: DrainedBy,
    /// Its spool settings. Its name is the value of the `to` metric label.
    pub(crate) link: LinkConfig,
}

/// The component that drains a backlog.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum DrainedBy {
    /// The link with this index in `forward`, which sends the backlog to `destination`.
    Link { link: usize, destination: String },
    /// The STOMP clients that subscribe to the queue.
    Subscribers,
}

/// All backlogs of an agent, and the router that assigns lines to them.
#[derive(Debug, Clone)]
pub(crate) struct Backlogs {
    pub(crate) all: Vec<Backlog>,
    pub(crate) router: Router,
}

impl Backlogs {
    /// Returns the backlogs of `agent`.
    pub(crate) fn of(mesh: &MeshView, agent: &Agent) -> Self {
        let mut all = Vec::new();
        let mut ways = vec![Vec::new(); mesh.queues.len()];
        for (queue, declared) in mesh.queues.iter().enumerate() {
            // If a queue drops its oldest batches, its limit applies to each of its backlogs.
            let drops_oldest = declared.when_full == WhenFull::DropOldest;
            let of_queue = declared.max_size_bytes.filter(|_| drops_oldest);
            for (number, link) in agent.forward.iter().enumerate() {
                let Some(carried) = link.queues.iter().find(|carried| carried.queue == declared.name) else {
                    continue;
                };
                ways[queue].push(QueueLink {
                    link: all.len(),
                    takes: link.takes.clone(),
                    ring: link.ring.clone(),
                });
                let name = backlog_name(&link.name, &declared.name, &mesh.queues[0].name);
                all.push(Backlog {
                    queue,
                    drained_by: DrainedBy::Link { link: number, destination: carried.destination.clone() },
                    link: LinkConfig {
                        awaits_acks: mesh.acknowledged.contains_key(&name),
                        name,
                        leads_to: link.to.join(","),
                        sequence: 0,
                        takes: link.takes.clone(),
                        ring: link.ring.clone(),
                        max_size_bytes: least(link.max_size_bytes, of_queue),
                        fresh_first: link.pacing.fresh_first,
                        is_by_site: link.pacing.is_by_site(),
                        refuses_repeats: link.upstream.database().is_some_and(Database::needs_order),
                        is_plain: link.upstream.database().is_none() && link.encoding == Encoding::Plain,
                        max_age: link.max_age,
                        hold: link.hold,
                        broker_queue: link
                            .upstream
                            .is_broker()
                            .then(|| queue_at_broker(link, &carried.destination).into()),
                    },
                });
            }
            if agent.serve {
                ways[queue].push(QueueLink { link: all.len(), takes: LinkFilter::everything(), ring: None });
                let nodes = || mesh.fetchers[queue].iter();
                all.push(Backlog {
                    queue,
                    drained_by: DrainedBy::Subscribers,
                    link: LinkConfig {
                        name: BacklogName::Subscribers(&declared.name).to_string(),
                        leads_to: nodes().map(|(name, _)| &**name).collect::<Vec<_>>().join(","),
                        max_size_bytes: of_queue,
                        fresh_first: nodes().any(|(_, pacing)| pacing.fresh_first),
                        ..LinkConfig::default()
                    },
                });
            }
        }
        let mut backlogs = Self { all, router: Router::new(&ways) };
        backlogs.choose_sequences(&agent.forward);
        backlogs
    }

    fn choose_sequences(&mut self, forward: &[Link]) {
        // The subscribers count as one additional link.
        let link_of = |backlog: &Backlog| match backlog.drained_by {
            DrainedBy::Link { link, .. } => link,
            DrainedBy::Subscribers => forward.len(),
        };
        let far_ends = forward.iter().map(|link| match link.ring {
            Some(_) => sequences::FarEnd::Shard,
            None if link.upstream.is_broker() => sequences::FarEnd::Broker,
            None => sequences::FarEnd::Other,
        });
        let sets = self.router.link_sets().iter();
        let sets = sets.map(|set| set.links.iter().map(|&backlog| link_of(&self.all[backlog])).collect());
        let sequence = sequences::of_links(&Vec::from_iter(far_ends.chain([sequences::FarEnd::Other])), sets);
        self.all.iter_mut().for_each(|backlog| backlog.link.sequence = sequence[link_of(backlog)]);
    }

    /// The backlogs that lead to a database, or to a node that needs their watermarks.
    pub(crate) fn outlets(&self, mesh: &MeshView, agent: &Agent) -> Vec<Outlet> {
        let outlet = |Backlog { queue, drained_by, link: LinkConfig { name, awaits_acks, .. } }: &Backlog| {
            let leads_to = match drained_by {
                DrainedBy::Subscribers => FarEnd::Node,
                DrainedBy::Link { link, destination } => {
                    let link = &agent.forward[*link];
                    match ListedDatabase::of_link(link, agent.host.as_deref()) {
                        Some(database) => FarEnd::Database(database.name),
                        None if link.upstream.is_broker() => FarEnd::Broker {
                            queue: queue_at_broker(link, destination),
                            awaits_acks: *awaits_acks,
                        },
                        None => FarEnd::Node,
                    }
                }
            };
            let is_needed = matches!(leads_to, FarEnd::Database(_)) || mesh.watermarked.contains(name);
            is_needed.then(|| Outlet {
                backlog: name.clone(),
                queue: mesh.queues[*queue].name.clone(),
                leads_to,
            })
        };
        self.all.iter().filter_map(outlet).collect()
    }

    /// Returns the configuration of the spool that holds these backlogs.
    pub(crate) fn spool(&self, mesh: &MeshView, agent: &Agent) -> SpoolConfig {
        SpoolConfig {
            dir: agent.spool.dir.clone(),
            node: agent.name.clone(),
            queues: mesh.queues.iter().map(queue).collect(),
            links: self.all.iter().map(|backlog| backlog.link.clone()).collect(),
            link_sets: self.router.link_sets().to_vec(),
            gathered: mesh.complete_origins.clone(),
            nodes: Some(mesh.nodes.clone()),
            max_size_bytes: agent.spool.max_size_bytes,
            when_full: agent.spool.when_full,
            is_from_file: false,
        }
    }
}

fn queue(queue: &Queue) -> QueueConfig {
    let refuses = queue.when_full == WhenFull::Refuse;
    QueueConfig { name: queue.name.clone(), refuse_at_bytes: queue.max_size_bytes.filter(|_| refuses) }
}

/// The key under which the spool records the send sequence numbers for `destination`. It omits the link name, so a
/// renamed link keeps its record.
fn queue_at_broker(link: &Link, destination: &str) -> String {
    format!("{} {destination}", link.to.join(","))
}

fn least(one: Option<u64>, other: Option<u64>) -> Option<u64> {
    one.into_iter().chain(other).min()
}

#[cfg(test)]
mod takeover_tests;

#[cfg(test)]
mod tests {
    use spool::LinkIndex;
    use topology::Topology;

    use super::*;

    fn check(text: &str, expected: &[&str]) -> Backlogs {
        let mesh = Topology::parse(text).unwrap();
        let backlogs = Backlogs::of(&mesh.view("a"), mesh.agent("a").unwrap());
        let names: Vec<_> = backlogs.all.iter().map(|backlog| backlog.link.name.as_str()).collect();
        assert_eq!(names, expected);
        backlogs
    }

    #[test]
    fn without_a_link_subscribers_drain_the_backlog() {
        let backlogs = check("mesh: m\nagents: { a: {} }", &["subscribers:/queue/graphite"]);
        assert_eq!(backlogs.all[0].drained_by, DrainedBy::Subscribers);
    }

    #[test]
    fn each_queue_of_each_link_has_its_own_backlog() {
        let text = "mesh: m
queues: [/queue/graphite, /queue/billing]
brokers: { eu: { urls: [stomp://mq] } }
agents: { a: { forward: { to: eu }, serve: true } }";
        let backlogs = check(
            text,
            &["eu", "subscribers:/queue/graphite", "eu:/queue/billing", "subscribers:/queue/billing"],
        );
        let billing = DrainedBy::Link { link: 0, destination: "/queue/billing".to_owned() };
        assert_eq!((backlogs.all[2].queue, &backlogs.all[2].drained_by), (1, &billing));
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
        let (view, agent) = (mesh.view("a"), mesh.agent("a").unwrap());
        let links = Backlogs::of(&view, agent).spool(&view, agent).links;
        assert_eq!(links.iter().map(|link| &*link.leads_to).collect::<Vec<_>>(), ["b,c", "", "b,d"]);
    }

    #[test]
    fn the_limit_of_a_link_overrides_that_of_its_queue() {
        let text = "mesh: m
queues: { /queue/graphite: { max_size: 100MiB, when_full: drop_oldest } }
brokers: { eu: { urls: [stomp://mq] }, us: { urls: [stomp://mq] } }
agents: { a: { forward: [{ to: eu, max_size: 50MiB }, { to: us }] } }";
        let backlogs = check(text, &["eu", "us"]);
        let limits: Vec<_> = backlogs.all.iter().map(|backlog| backlog.link.max_size_bytes).collect();
        assert_eq!(limits, [Some(50 << 20), Some(100 << 20)]);
    }
}
