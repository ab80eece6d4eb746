//! Warns about valid settings that can make a broker or database lose or reorder acknowledged metrics, and about
//! rules that never match. Optional improvements get a hint.

use crate::aggregate_warnings::{aggregate_warnings, shared_wait_hints};
use crate::cleartext_warnings::cleartext_passcode_warnings;
use crate::login_warnings::login_warnings;
use crate::model::{
    Agent, Broker, BrokerAckMode, DatabaseUpstream, GraphiteConfirmMode, GraphiteUpstream, Link,
    LinkEncoding, LinkPacing, Mesh, MeshGraph,
};
use crate::poll_collisions::possible_collision_warnings;
use crate::remote_write_paths::RemoteWritePathNodes;
use crate::{TopologyDiagnostic, competing_consumers, dead_rules, rule_warnings, variables};

const QUEUE_TYPE_HEADER: &str = "x-queue-type";
/// Headers that make a broker drop queued messages or delete the queue.
const LOSSY_HEADERS: [&str; 8] = [
    "expiration",
    "expires",
    "x-message-ttl",
    "x-expires",
    "auto-delete",
    "exclusive",
    "x-max-length",
    "x-max-length-bytes",
];
/// The pickle ports in the default carbon.conf.
const PICKLE_PORTS: [u16; 5] = [2004, 2014, 2024, 2104, 2204];

impl Mesh {
    /// The warnings of `packetboat topology check`.
    pub fn warnings(&self) -> Vec<TopologyDiagnostic> {
        let mut warnings = Vec::new();
        for broker in &self.brokers {
            warnings.extend(classic_queue_warning(broker));
            warnings.extend(lossy_header_warnings(broker));
        }

        warnings.extend(lossy_remote_write_warnings(self));
        warnings.extend(rule_warnings::rule_warnings(self));
        warnings.extend(variables::unexpanded_variable_warnings(self));
        warnings.extend(ineffective_bandwidth_warnings(self));
        warnings.extend(pickle_port_warnings(self));
        warnings.extend(kernel_confirm_order_warnings(self));
        warnings.extend(competing_consumers::competing_consumer_warnings(self));
        warnings.extend(ineffective_ack_warnings(self));
        warnings.extend(login_warnings(self));
        warnings.extend(cleartext_passcode_warnings(self));
        warnings.extend(dead_rules::dead_rule_warnings(self));
        warnings.extend(aggregate_warnings(self));
        warnings.extend(possible_collision_warnings(self));
        warnings
    }

    /// The hints of `packetboat topology check`.
    pub fn improvement_hints(&self) -> Vec<TopologyDiagnostic> {
        shared_wait_hints(self)
    }
}

fn ineffective_ack_warnings(mesh: &Mesh) -> impl Iterator<Item = TopologyDiagnostic> {
    let feeds = MeshGraph::from_mesh(mesh);
    let brokers = mesh.brokers.iter().filter(move |broker| {
        broker.acks == Some(BrokerAckMode::EndToEnd) && !feeds.has_queue_with_sender_and_reader(&broker.name)
    });

    brokers.map(|broker| {
        TopologyDiagnostic::for_key(
            format!("brokers.{}.acks", broker.name),
            "nothing will be acknowledged, because no queue on this broker has both a sender and a reader in this file",
            "add the agents and consumers to the file, and use a queue instead of a topic or an exchange",
        )
    })
}

fn carries_remote_write(write_paths: &RemoteWritePathNodes, agent: &Agent, link: &Link) -> bool {
    link.to.iter().any(|to| write_paths.carries_requests(&agent.name, to))
}

/// A link or consumer that writes to Graphite.
struct GraphiteOutputSettings<'m> {
    /// Its key path in the topology.
    path: String,
    graphite: &'m GraphiteUpstream,
    pacing: LinkPacing,
}

fn graphite_writers(mesh: &Mesh) -> Vec<GraphiteOutputSettings<'_>> {
    let mut writers = Vec::new();

    for agent in &mesh.agents {
        for link in &agent.forward {
            if let Some(DatabaseUpstream::Graphite(graphite)) = link.upstream.database() {
                let path = if agent.is_consumer {
                    format!("consumers.{}", agent.name)
                } else {
                    format!("agents.{}.forward", agent.name)
                };
                writers.push(GraphiteOutputSettings { path, graphite, pacing: link.pacing });
            }
        }
    }

    for consumer in &mesh.consumers {
        if let DatabaseUpstream::Graphite(graphite) = &consumer.database {
            let path = format!("consumers.{}", consumer.name);
            writers.push(GraphiteOutputSettings { path, graphite, pacing: consumer.pacing });
        }
    }
    writers
}

/// The kernel acknowledges lines before Graphite reads them, so Graphite may read a new connection before the rest of
/// the old one.
fn kernel_confirm_order_warnings(mesh: &Mesh) -> Vec<TopologyDiagnostic> {
    let mut warnings = Vec::new();
    for writer in graphite_writers(mesh) {
        if writer.graphite.confirm == GraphiteConfirmMode::Kernel && !writer.pacing.fresh_first {
            let message = "`fresh_first: false` requires strict order, but `confirm: kernel` does not guarantee \
                           order across a reconnect";
            let fix = "use `confirm: half-close`, or set `fresh_first: true` if the order does not matter";
            warnings.push(TopologyDiagnostic::for_key(writer.path, message, fix));
        }
    }

    // A ring has one link per shard.
    warnings.dedup();
    warnings
}

/// On its pickle port, carbon interprets plaintext as an oversized pickle and closes the connection. That can be
/// mistaken for an acknowledgement.
fn pickle_port_warnings(mesh: &Mesh) -> impl Iterator<Item = TopologyDiagnostic> {
    graphite_writers(mesh)
        .into_iter()
        .filter_map(|GraphiteOutputSettings { path, graphite, .. }| {
            let endpoint = graphite
                .endpoints
                .iter()
                .find(|endpoint| PICKLE_PORTS.contains(&endpoint.port))?;
            let message =
                format!("{endpoint} is usually carbon's pickle port, which does not accept plaintext");
            let fix = format!("use its LINE_RECEIVER_PORT, usually {}", endpoint.port - 1);
            Some(TopologyDiagnostic::for_key(path, message, fix))
        })
}

/// Finds links that would lose samples between a remote write listener and its database.
fn lossy_remote_write_warnings(mesh: &Mesh) -> Vec<TopologyDiagnostic> {
    let write_paths = RemoteWritePathNodes::new(mesh);
    let graph = MeshGraph::from_mesh(mesh);
    let mut warnings = Vec::new();

    for agent in &mesh.agents {
        let path = |key: &str| format!("agents.{}.{key}", agent.name);

        for link in agent
            .forward
            .iter()
            .filter(|link| carries_remote_write(&write_paths, agent, link))
        {
            let name = &link.name;
            if link.pacing.fresh_first {
                warnings.push(reordering_warning(path("forward"), name));
            }

            let carries_only_lines = match link.encoding {
                LinkEncoding::Plain => {
                    let mut queues = link.queues.iter();
                    link.is_encoding_explicit
                        || !queues.any(|queue| graph.expects_acks(link, &queue.destination))
                }
                LinkEncoding::Zstd => !link.upstream.is_agent(),
                LinkEncoding::RemoteWrite | LinkEncoding::Columnar => false,
            };
            if carries_only_lines {
                let message =
                    format!("`{name}` carries only lines, without native histograms, exemplars and metadata");
                let fix = "set `encoding: columnar` after upgrading all nodes that read its metrics";
                warnings.push(TopologyDiagnostic::for_key(path("forward"), message, fix));
            }
        }

        for collect in &agent.collect {
            if write_paths.carries_requests(&collect.from, &agent.name) && collect.pacing.fresh_first {
                warnings.push(reordering_warning(path("collect"), &collect.name));
            }
        }
    }
    warnings
}

/// Finds links with `max_bandwidth` that preserve order because of a database further downstream.
fn ineffective_bandwidth_warnings(mesh: &Mesh) -> Vec<TopologyDiagnostic> {
    let mut warnings = Vec::new();
    for agent in &mesh.agents {
        for link in &agent.forward {
            if link.max_bits_per_second.is_some() && link.catch_up_bits_per_second().is_none() {
                let message = format!(
                    "`max_bandwidth` has no effect on `{}`, which preserves order for Prometheus, so that fresh metrics \
                     wait behind a catch-up",
                    link.name
                );
                let path = format!("agents.{}.forward", agent.name);
                warnings.push(TopologyDiagnostic::for_key(path, message, "use `max_rate` instead"));
            }
        }
    }
    warnings
}

fn reordering_warning(path: String, link: &str) -> TopologyDiagnostic {
    let message = format!(
        "after an outage, `{link}` lets fresh remote write samples overtake older ones, which Prometheus then \
         rejects as out of order"
    );
    TopologyDiagnostic::for_key(path, message, "remove `fresh_first`")
}

/// A classic queue lives on a single node of a RabbitMQ cluster. While that node is down, the other nodes of a RabbitMQ
/// 3.10 cluster confirm metrics and then drop them.
fn classic_queue_warning(broker: &Broker) -> Option<TopologyDiagnostic> {
    let is_cluster = broker.stomp.endpoints.len() > 1;
    let has_queue_type = broker
        .stomp
        .send_headers
        .iter()
        .any(|(name, _)| name == QUEUE_TYPE_HEADER);
    if !is_cluster || has_queue_type {
        return None;
    }

    let message = "a RabbitMQ cluster may lose confirmed metrics while one of its nodes is down";
    let fix = format!(
        "use a quorum queue: `headers: {{ send: {{ {QUEUE_TYPE_HEADER}: quorum }}, subscribe: {{ {QUEUE_TYPE_HEADER}: quorum }} }}`. \
         Other brokers ignore these headers"
    );
    Some(TopologyDiagnostic::for_key(format!("brokers.{}", broker.name), message, fix))
}

fn lossy_header_warnings(broker: &Broker) -> Vec<TopologyDiagnostic> {
    let headers = &broker.stomp.send_headers;
    let rejects_overflow = headers
        .iter()
        .any(|(name, value)| name == "x-overflow" && value.starts_with("reject-publish"));

    let mut warnings = Vec::new();
    for (name, value) in headers {
        let is_lossy = match name.as_str() {
            // A stream subscriber starts after the last existing message.
            QUEUE_TYPE_HEADER => value == "stream",
            "x-max-length" | "x-max-length-bytes" if rejects_overflow => false,
            name => LOSSY_HEADERS.contains(&name) && value != "false",
        };

        if is_lossy {
            let path = format!("brokers.{}.headers.send.{name}", broker.name);
            let message = "the broker drops confirmed metrics that are not consumed in time";
            warnings.push(TopologyDiagnostic::for_key(path, message, "remove the header"));
        }
    }
    warnings
}

#[cfg(test)]
mod tests {
    use crate::Topology;
    use crate::tests::examples;

    fn warnings(broker: &str) -> Vec<String> {
        let text = format!(
            "mesh: m\nbrokers: {{ eu: {{ {broker} }} }}\nagents: {{ a: {{ forward: {{ to: eu }} }} }}"
        );
        Topology::parse(&text)
            .unwrap()
            .warnings()
            .iter()
            .map(ToString::to_string)
            .collect()
    }

    #[test]
    fn strict_order_needs_half_close_receipts() {
        let warning_paths = |keys: &str| {
            let text = format!(
                "mesh: m\nbrokers: {{ eu: {{ urls: [stomp://mq] }} }}\n\
                 agents: {{ a: {{ forward: [{{ to: eu }}, {{ name: g, graphite: {{ ring: [x:1, y:1] }}, {keys} }}] }} }}\n\
                 consumers: {{ c: {{ from: eu, graphite: g, {keys} }} }}"
            );
            let mesh = Topology::parse(&text).unwrap();
            mesh.warnings()
                .into_iter()
                .map(|warning| warning.path)
                .collect::<Vec<_>>()
        };

        assert_eq!(warning_paths("confirm: kernel, fresh_first: false"), ["agents.a.forward", "consumers.c"]);
        assert_eq!(warning_paths("confirm: kernel"), [""; 0]);
        assert_eq!(warning_paths("fresh_first: false"), [""; 0]);
    }

    #[test]
    fn several_addresses_need_a_quorum_queue() {
        let urls = "urls: [stomp://mq1, stomp://mq2]";
        let messages = warnings(urls);
        assert_eq!(messages.len(), 1);
        assert!(messages[0].starts_with("brokers.eu: a RabbitMQ cluster may lose"), "{messages:?}");

        let headers = messages[0].split('`').nth(1).unwrap();
        assert_eq!(warnings(&format!("{urls}, {headers}")), [""; 0]);
        assert_eq!(warnings("urls: [stomp://mq1]"), [""; 0]);
    }

    #[test]
    fn headers_that_let_metrics_expire_are_warned_of() {
        let messages =
            warnings("urls: [stomp://mq], headers: { send: { expiration: 60000, auto-delete: false } }");

        assert_eq!(
            messages,
            [
                "brokers.eu.headers.send.expiration: the broker drops confirmed metrics that are not consumed in \
              time; remove the header"
            ]
        );
    }

    #[test]
    fn queues_that_keep_nothing_for_an_absent_consumer_are_warned_of() {
        let count =
            |headers| warnings(&format!("urls: [stomp://mq], headers: {{ send: {{ {headers} }} }}")).len();

        assert_eq!(["x-queue-type: stream", "exclusive: true", "x-max-length: 2"].map(count), [1; 3]);
        assert_eq!(count("x-max-length: 2, x-overflow: reject-publish"), 0);
    }

    #[test]
    fn links_between_remote_write_and_its_database_must_keep_order_and_requests() {
        let paths = |listen: &str, encoding: &str, order: &str, database: &str| {
            let text = format!(
                "mesh: m\nbrokers: {{ eu: {{ urls: [stomp://mq] }} }}\nagents:
  site: {{ host: s, listen: {{ {listen}: 127.0.0.1:1 }}, forward: {{ to: eu, encoding: {encoding}{order} }} }}
  other: {{ host: o, forward: {{ to: eu }} }}
  hub: {{ host: h, collect: {{ from: eu{order} }}, forward: {{ name: db, to: '{database}://db' }} }}"
            );
            let mesh = Topology::parse(&text).unwrap();
            mesh.warnings()
                .into_iter()
                .map(|warning| warning.path)
                .collect::<Vec<_>>()
        };
        let fresh_first = ", fresh_first: true";

        assert_eq!(
            paths("remote_write", "remote_write", fresh_first, "prometheus+http"),
            ["agents.site.forward", "agents.hub.collect"]
        );
        assert_eq!(paths("remote_write", "remote_write", "", "prometheus+http"), [""; 0]);
        assert_eq!(paths("remote_write", "zstd", "", "prometheus+http"), ["agents.site.forward"]);
        assert_eq!(paths("remote_write", "plain", fresh_first, "graphite"), [""; 0]);
        assert_eq!(paths("post", "plain", fresh_first, "prometheus+http"), [""; 0]);
    }

    #[test]
    fn only_a_link_that_always_sends_text_gets_advice_about_its_encoding() {
        let suggestions = |listen: &str, link: &str, reader: &str| {
            let text = format!(
                "mesh: m\nbrokers: {{ eu: {{ urls: [stomp://eu], acks: broker }}, us: {{ urls: [stomp://us] }} }}
agents: {{ site: {{ listen: {{ {listen}: 127.0.0.1:1 }}, forward: {{ {link} }} }} }}
consumers: {{ db: {{ {reader}, to: 'prometheus+http://db' }} }}"
            );
            let mesh = Topology::parse(&text).unwrap();
            let advice = [mesh.warnings(), mesh.improvement_hints()].concat();
            advice
                .iter()
                .map(|warning| warning.fix.split('`').nth(1).unwrap().to_owned())
                .collect::<Vec<_>>()
        };

        assert_eq!(suggestions("remote_write", "to: eu", "from: eu"), ["encoding: columnar"]);
        assert_eq!(
            suggestions("remote_write", "to: us, encoding: plain", "from: us"),
            ["encoding: columnar"]
        );
        assert_eq!(suggestions("remote_write", "to: us", "from: us"), [""; 0]);
        assert_eq!(suggestions("post", "to: eu", "from: eu"), [""; 0]);
    }

    #[test]
    fn a_link_asks_for_acknowledgements_where_a_node_reads_the_queue() {
        let asks_and_warnings = |acks: &str, queue: &str| {
            let text = format!(
                "mesh: m\nbrokers: {{ eu: {{ urls: [stomp://eu], {acks} }} }}
agents: {{ site: {{ forward: {{ to: eu, encoding: zstd, {queue} }} }} }}
consumers: {{ db: {{ from: eu, graphite: 'db:2003' }} }}"
            );
            let mesh = Topology::parse(&text).unwrap();
            let asks = mesh.context_for_node("site").end_to_end_backlogs.contains_key("eu");
            (asks, super::ineffective_ack_warnings(&mesh).count())
        };

        assert_eq!(asks_and_warnings("", ""), (true, 0));
        assert_eq!(asks_and_warnings("acks: broker", ""), (false, 0));
        assert_eq!(asks_and_warnings("acks: end-to-end", ""), (true, 0));
        assert_eq!(asks_and_warnings("", "queue: /queue/theirs"), (false, 0));
        assert_eq!(asks_and_warnings("acks: end-to-end", "queue: /queue/theirs"), (true, 1));
    }

    #[test]
    fn no_example_has_a_warning() {
        for (name, path) in examples() {
            assert_eq!(Topology::load(&path).unwrap().warnings(), [], "{name}");
        }
    }

    #[test]
    fn a_pickle_port_is_warned_of() {
        let text = "mesh: m\nagents: { a: { forward: { graphite: { ring: [c1:2003:a, c2:2004:a] } } } }";
        let messages: Vec<_> = Topology::parse(text)
            .unwrap()
            .warnings()
            .iter()
            .map(ToString::to_string)
            .collect();

        assert!(
            matches!(&*messages, [only] if only.starts_with("agents.a.forward: c2:2004 is usually")),
            "{messages:?}"
        );
    }

    #[test]
    fn warnings_about_a_ring_consumer_name_its_key() {
        let text = "mesh: m\nbrokers: { mq: { urls: [stomp://mq] } }
consumers: { c: { from: mq, graphite: { ring: [x:2004] }, rules: [{ drop: a.* }, { drop: a.b }] } }";
        let warnings = Topology::parse(text).unwrap().warnings();

        let paths: Vec<_> = warnings.into_iter().map(|warning| warning.path).collect();
        assert_eq!(paths, ["consumers.c", "consumers.c.rules"]);
    }
}
