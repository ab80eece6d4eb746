//! Lists the hops of a mesh, regardless of metric names.

use std::collections::HashSet;

use super::{HopKind, MetricRouteWaypoint, RouteHop};
use crate::groups::group_by_key;
use crate::model::{
    Agent, DatabaseUpstream, Endpoint, Link, LinkQueueMapping, ListenProtocol, ListenerIndex, Mesh,
    Subscription, canonical_queue_name, is_loopback,
};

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
                from: MetricRouteWaypoint::Consumer(&consumer.name),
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

        link.queues
            .iter()
            .map(move |LinkQueueMapping { queue, destination }| {
                let from = MetricRouteWaypoint::Queue { node: &agent.name, queue };
                let to = match &database_stops {
                    Some(stops) => stops.clone(),
                    None => link
                        .to
                        .iter()
                        .map(|node| queue_stop(node, destination, link.upstream.is_broker()))
                        .collect(),
                };
                RouteHop { from, kind: HopKind::Link(link), to, new_name: None }
            })
    }

    /// One hop for each queue that other nodes fetch.
    fn fetch_hops(&self) -> impl Iterator<Item = RouteHop<'_>> {
        let brokers: HashSet<_> = self.brokers.iter().map(|broker| broker.name.as_str()).collect();
        let consumers: HashSet<_> = self.consumers.iter().map(|consumer| consumer.name.as_str()).collect();

        let mut subscriptions = Vec::new();
        for Subscription { reader, server, queue, .. } in self.subscriptions() {
            let target = if consumers.contains(reader) {
                MetricRouteWaypoint::Consumer(reader)
            } else {
                MetricRouteWaypoint::Queue { node: reader, queue }
            };
            subscriptions.push((queue_stop(server, queue, brokers.contains(server)), target));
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
                from: MetricRouteWaypoint::Queue { node: &agent.name, queue: &queue.name },
                kind: HopKind::Fetch,
                to: vec![MetricRouteWaypoint::Subscribers(&agent.name)],
                new_name: None,
            })
        })
    }

    /// The stops that a node on `host` writes to. A Graphite address may point to one of the agents' `listeners`.
    fn database_stops<'m>(
        &'m self,
        listeners: &ListenerIndex<'_, &'m str>,
        database: &DatabaseUpstream,
        host: Option<&str>,
    ) -> Vec<MetricRouteWaypoint<'m>> {
        let is_graphite = matches!(database, DatabaseUpstream::Graphite(_));

        let mut stops = Vec::new();
        for endpoint in database.endpoints() {
            let agents = listeners.find_reachable(std::slice::from_ref(endpoint), host);
            if is_graphite && let Some(node) = agents.first() {
                stops.push(MetricRouteWaypoint::Queue { node, queue: &self.queue });
                continue;
            }

            let endpoint = match host {
                Some(host) if is_loopback(&endpoint.host) => {
                    Endpoint { host: host.to_owned(), port: endpoint.port }
                }
                _ => endpoint.clone(),
            };
            stops.push(MetricRouteWaypoint::Database(database.kind_name(), endpoint));
        }
        stops
    }
}

/// The stop for `queue` on `node`. A broker has one queue for all spellings of its name.
fn queue_stop<'m>(node: &'m str, queue: &'m str, is_broker: bool) -> MetricRouteWaypoint<'m> {
    let queue = if is_broker { canonical_queue_name(queue) } else { queue };
    MetricRouteWaypoint::Queue { node, queue }
}
