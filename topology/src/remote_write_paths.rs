//! Finds the links on a path to a remote write database.
//!
//! Prometheus rejects out-of-order samples, so fresh metrics must not overtake a backlog on these paths. The
//! exception is a consumer that also writes to Graphite, whose dashboards must not suffer from a second database.

use std::collections::HashSet;

use crate::model::{Agent, ListenProtocol, Mesh, MeshGraph};

/// Classifies nodes by their position on remote write paths.
pub struct RemoteWritePathNodes {
    /// Nodes that accept remote write or OTLP, and all nodes that receive their metrics.
    after_listener: HashSet<String>,
    /// Nodes whose metrics reach a remote write database.
    before_prometheus: HashSet<String>,
    /// Nodes whose metrics must reach a remote write database in order.
    before_ordered_writer: HashSet<String>,
    /// Nodes whose metrics reach Graphite.
    before_graphite: HashSet<String>,
    /// Nodes whose metrics reach Graphite through a link with neither `max_rate` nor `graphite_web`.
    before_default_pace: HashSet<String>,
}

impl RemoteWritePathNodes {
    /// Classifies the nodes of `mesh`.
    pub fn new(mesh: &Mesh) -> Self {
        let mut listeners = Vec::new();
        let mut writers = Vec::new();

        for agent in &mesh.agents {
            let name = agent.name.as_str();
            if agent.listen.has_protocol(ListenProtocol::RemoteWrite)
                || agent.listen.has_protocol(ListenProtocol::Otlp)
            {
                listeners.push(name);
            }

            for link in &agent.forward {
                if let Some(database) = link.upstream.database() {
                    writers.push((name, database, link.pacing));
                }
            }
        }
        for consumer in &mesh.consumers {
            writers.push((&consumer.name, &consumer.database, consumer.pacing));
        }

        let mut prometheus_writers = Vec::new();
        let mut graphite_writers = Vec::new();
        let mut default_pace_writers = Vec::new();
        for (name, database, pacing) in writers {
            if database.requires_ordered_samples() {
                prometheus_writers.push(name);
            } else {
                graphite_writers.push(name);
            }

            if !pacing.is_rate_explicit && database.graphite().is_some_and(|graphite| graphite.web.is_none())
            {
                default_pace_writers.push(name);
            }
        }

        let graph = MeshGraph::from_mesh(mesh);
        let mut ordered_writers = prometheus_writers.clone();
        ordered_writers.retain(|name| !graph.agent(name).is_some_and(is_fresh_first_consumer));

        Self {
            before_ordered_writer: graph.upstream_of(ordered_writers),
            after_listener: graph.downstream_of(listeners),
            before_prometheus: graph.upstream_of(prometheus_writers),
            before_graphite: graph.upstream_of(graphite_writers),
            before_default_pace: graph.upstream_of(default_pace_writers),
        }
    }

    /// Whether this hop carries remote write requests towards a remote write database.
    pub(crate) fn carries_requests(&self, from: &str, to: &str) -> bool {
        self.after_listener.contains(from) && self.before_prometheus.contains(to)
    }

    /// Whether the metrics of `node` reach a remote write database.
    pub(crate) fn leads_to_prometheus(&self, node: &str) -> bool {
        self.before_prometheus.contains(node)
    }

    /// Whether the metrics of `node` reach a remote write database that gets them in order.
    pub fn leads_to_ordered_writer(&self, node: &str) -> bool {
        self.before_ordered_writer.contains(node)
    }

    /// Whether the metrics of `node` reach Graphite.
    pub fn leads_to_graphite(&self, node: &str) -> bool {
        self.before_graphite.contains(node)
    }

    /// Whether the metrics of `node` reach a writer that catches up at the default pace.
    pub fn leads_to_default_pace(&self, node: &str) -> bool {
        self.before_default_pace.contains(node)
    }

    /// Whether this hop must preserve order. Remote write requests also stay in order if their destination is not in
    /// the topology.
    fn needs_order(&self, from: &str, to: &str) -> bool {
        self.leads_to_ordered_writer(to)
            || (self.after_listener.contains(from) && !self.before_graphite.contains(to))
    }
}

fn is_fresh_first_consumer(agent: &Agent) -> bool {
    agent.is_consumer && agent.forward.iter().any(|link| link.pacing.fresh_first)
}

/// Records which databases each link leads to. Enables in-order delivery on each link of a remote write path, unless
/// the link sets `fresh_first` explicitly.
pub(crate) fn adapt_links_to_their_databases(mesh: &mut Mesh) {
    let write_paths = RemoteWritePathNodes::new(mesh);

    for agent in &mut mesh.agents {
        for link in &mut agent.forward {
            link.leads_to_remote_write = link.to.iter().any(|to| write_paths.leads_to_prometheus(to));
            let leads_to_graphite = link.to.iter().any(|to| write_paths.leads_to_graphite(to));
            link.leads_only_to_graphite = leads_to_graphite && !link.leads_to_remote_write;
            link.leads_only_to_remote_write = link.leads_to_remote_write && !leads_to_graphite;

            let needs_order = link.to.iter().any(|to| write_paths.needs_order(&agent.name, to));
            if needs_order && !link.pacing.is_order_explicit {
                link.pacing.fresh_first = false;
            }
        }

        for collect in &mut agent.collect {
            let needs_order = write_paths.needs_order(&collect.from, &agent.name);
            if needs_order && !collect.pacing.is_order_explicit {
                collect.pacing.fresh_first = false;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::Topology;

    #[test]
    fn the_path_to_prometheus_keeps_the_order_without_a_key() {
        let fresh_first = |listen: &str, order: &str, hub_settings: &str| {
            let text = format!(
                "mesh: m\nbrokers: {{ eu: {{ urls: [stomp://mq] }} }}\nagents:
  site: {{ host: s, listen: {{ {listen}: 127.0.0.1:1 }}, forward: {{ to: eu{order} }} }}
  hub: {{ host: h, collect: {{ from: eu{order} }}, {hub_settings} }}"
            );
            let agents = Topology::parse(&text).unwrap().agents;
            [agents[0].forward[0].pacing.fresh_first, agents[1].collect[0].pacing.fresh_first]
        };
        let prometheus = "forward: { name: db, to: 'prometheus+http://db' }";
        let graphite = "forward: { name: db, to: 'graphite://db' }";

        assert_eq!(fresh_first("remote_write", "", prometheus), [false; 2]);
        assert_eq!(fresh_first("post", "", prometheus), [false; 2]);
        assert_eq!(fresh_first("post", ", fresh_first: true", prometheus), [true; 2]);
        assert_eq!(fresh_first("remote_write", "", graphite), [true; 2]);
        assert_eq!(fresh_first("remote_write", "", "region: eu"), [false; 2]);
        assert_eq!(fresh_first("post", "", "region: eu"), [true; 2]);
    }
}
