//! Finds the links on a path to a remote write database.
//!
//! Prometheus rejects out-of-order samples, so fresh metrics must not overtake a backlog on these paths.

use std::collections::{HashMap, HashSet};

use crate::model::{Mesh, Protocol};

/// Classifies nodes by their position on remote write paths.
pub(crate) struct RemoteWritePaths {
    /// Nodes that accept remote write or OTLP, and all nodes that receive their metrics.
    after_listener: HashSet<String>,
    /// Nodes whose metrics reach a remote write database, and nodes whose metrics reach Graphite.
    before_prometheus: HashSet<String>,
    before_graphite: HashSet<String>,
}

impl RemoteWritePaths {
    pub(crate) fn of(mesh: &Mesh) -> Self {
        let (mut hops, mut listeners, mut writers) = (Vec::new(), Vec::new(), Vec::new());
        for agent in &mesh.agents {
            let name = &*agent.name;
            listeners.extend(
                (agent.listen.has(Protocol::RemoteWrite) || agent.listen.has(Protocol::Otlp)).then_some(name),
            );
            hops.extend(agent.collect.iter().map(|collect| (&*collect.from, name)));
            for link in &agent.forward {
                hops.extend(link.to.iter().map(|to| (name, &**to)));
                writers.extend(link.upstream.database().map(|database| (name, database)));
            }
        }
        for consumer in &mesh.consumers {
            hops.push((&*consumer.from, &*consumer.name));
            writers.push((&*consumer.name, &consumer.database));
        }
        let before = |needs_order: bool| {
            let last = writers.iter().filter(|(_, it)| it.needs_order() == needs_order);
            reached(last.map(|(name, _)| *name).collect(), hops.iter().map(|&(from, to)| (to, from)))
        };
        let after_listener = reached(listeners, hops.iter().copied());
        Self { after_listener, before_prometheus: before(true), before_graphite: before(false) }
    }

    /// Whether this hop carries remote write requests towards a remote write database.
    pub(crate) fn carries_requests(&self, from: &str, to: &str) -> bool {
        self.after_listener.contains(from) && self.before_prometheus.contains(to)
    }

    /// Whether the metrics of `node` reach a remote write database.
    pub(crate) fn leads_to_prometheus(&self, node: &str) -> bool {
        self.before_prometheus.contains(node)
    }

    /// Whether this hop must preserve order. Remote write requests also stay in order if their destination is not in
    /// the topology.
    fn needs_order(&self, from: &str, to: &str) -> bool {
        self.before_prometheus.contains(to)
            || self.after_listener.contains(from) && !self.before_graphite.contains(to)
    }
}

/// Enables in-order delivery on each link of a remote write path, unless the link sets `fresh_first` explicitly.
pub(crate) fn keep_order(mesh: &mut Mesh) {
    let write_paths = RemoteWritePaths::of(mesh);
    for agent in &mut mesh.agents {
        let name = &agent.name;
        let links = agent
            .forward
            .iter_mut()
            .filter(|link| link.to.iter().any(|to| write_paths.needs_order(name, to)));
        let collects =
            agent.collect.iter_mut().filter(|collect| write_paths.needs_order(&collect.from, name));
        for pacing in links.map(|it| &mut it.pacing).chain(collects.map(|it| &mut it.pacing)) {
            pacing.fresh_first &= pacing.is_order_given;
        }
    }
}

/// The nodes in `to_see`, and all nodes reachable from them through `steps`.
fn reached<'m>(mut to_see: Vec<&'m str>, steps: impl Iterator<Item = (&'m str, &'m str)>) -> HashSet<String> {
    let mut seen = HashSet::new();
    if to_see.is_empty() {
        return seen;
    }
    let mut next = HashMap::<_, Vec<_>>::new();
    steps.for_each(|(from, to)| next.entry(from).or_default().push(to));
    while let Some(node) = to_see.pop() {
        seen.insert(node.to_owned());
        to_see.extend(next.remove(node).unwrap_or_default());
    }
    seen
}

#[cfg(test)]
mod tests {
    use crate::Topology;

    #[test]
    fn the_path_to_prometheus_keeps_the_order_without_a_key() {
        let fresh_first = |listen: &str, order: &str, last: &str| {
            let text = format!(
                "mesh: m\nbrokers: {{ eu: {{ urls: [stomp://mq] }} }}\nagents:
  site: {{ host: s, listen: {{ {listen}: 127.0.0.1:1 }}, forward: {{ to: eu{order} }} }}
  hub: {{ host: h, collect: {{ from: eu{order} }}, {last} }}"
            );
            let agents = Topology::parse(&text).unwrap().agents;
            [agents[0].forward[0].pacing.fresh_first, agents[1].collect[0].pacing.fresh_first]
        };
        let (prometheus, graphite) = (
            "forward: { name: db, to: 'prometheus+http://db' }",
            "forward: { name: db, to: 'graphite://db' }",
        );
        assert_eq!(fresh_first("remote_write", "", prometheus), [false; 2]);
        assert_eq!(fresh_first("post", "", prometheus), [false; 2]);
        assert_eq!(fresh_first("post", ", fresh_first: true", prometheus), [true; 2]);
        assert_eq!(fresh_first("remote_write", "", graphite), [true; 2]);
        assert_eq!(fresh_first("remote_write", "", "region: eu"), [false; 2]);
        assert_eq!(fresh_first("post", "", "region: eu"), [true; 2]);
    }
}
