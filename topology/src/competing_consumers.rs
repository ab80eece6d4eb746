//! Checks the requirements of competing consumers: nodes that read the same queue.
//!
//! A broker gives each message to only one of them, so no consumer can tell by itself whether all of a site's messages
//! have arrived. Without end-to-end acknowledgements, they query each other's `/marks.json` to compute the site's
//! watermark. Each must therefore be able to reach the status listeners of the others.
//!
//! They also write a site's samples out of order, which Prometheus rejects by default.

use std::collections::HashSet;

use crate::TopologyDiagnostic;
use crate::model::{
    AgentOrConsumer, BrokerAckMode, Mesh, MeshGraph, NodeSettingsRef, find_reachable_status_address,
};
use crate::remote_write_paths::RemoteWritePathNodes;

/// The node pairs in which the first node queries the second for its watermarks.
pub(crate) fn watermark_query_pairs(mesh: &Mesh) -> Vec<(NodeSettingsRef<'_>, NodeSettingsRef<'_>)> {
    competing_pairs(mesh, |acks| acks != Some(BrokerAckMode::EndToEnd))
}

/// The ordered pairs of nodes that read the same queue, at a broker whose `acks` setting is selected.
fn competing_pairs(
    mesh: &Mesh,
    is_selected: impl Fn(Option<BrokerAckMode>) -> bool,
) -> Vec<(NodeSettingsRef<'_>, NodeSettingsRef<'_>)> {
    let mut pairs = Vec::new();
    let mut seen_pairs = HashSet::new();

    for (source, readers) in MeshGraph::from_mesh(mesh).competing_consumer_groups() {
        let needs_queries = mesh
            .brokers
            .iter()
            .any(|broker| broker.name == source && is_selected(broker.acks));
        if !needs_queries {
            continue;
        }

        for &client in &readers {
            for &server in readers.iter().filter(|reader| reader.name != client.name) {
                if seen_pairs.insert((client.name, server.name)) {
                    pairs.push((client, server));
                }
            }
        }
    }
    pairs
}

pub(crate) fn competing_consumer_warnings(mesh: &Mesh) -> Vec<TopologyDiagnostic> {
    let mut warnings = blocked_watermark_query_warnings(mesh);
    warnings.extend(prometheus_reordering_warnings(mesh));
    warnings
}

/// Returns one warning for each consumer whose status listener a competing consumer cannot query for watermarks.
fn blocked_watermark_query_warnings(mesh: &Mesh) -> Vec<TopologyDiagnostic> {
    let mut warnings = Vec::new();
    let mut reported_nodes = HashSet::new();

    // Without an `acks` setting, the watermarks do without the queries if they have to.
    for (client, server) in competing_pairs(mesh, |acks| acks == Some(BrokerAckMode::Broker)) {
        let Err(fix) = find_reachable_status_address(client, server) else {
            continue;
        };
        if !reported_nodes.insert(server.name) {
            continue;
        }

        let message = format!(
            "`{}` reads the same queue but cannot reach this node, so no site gets a watermark",
            client.name
        );
        warnings.push(TopologyDiagnostic::for_key(server.key_path(), message, fix));
    }
    warnings
}

/// Warns about each queue that has several readers on the path to a remote write database, and otherwise about each
/// consumer that sends fresh metrics first to such a database.
fn prometheus_reordering_warnings(mesh: &Mesh) -> Vec<TopologyDiagnostic> {
    let write_paths = RemoteWritePathNodes::new(mesh);
    let warning = |node: NodeSettingsRef<'_>, cause: &str, alternative: &str| {
        let message = format!("{cause}, so Prometheus rejects much of a backlog as out of order");
        let fix = format!(
            "set `storage.tsdb.out_of_order_time_window` in Prometheus to the longest outage, such as 7d, or \
             {alternative}. VictoriaMetrics needs neither"
        );
        TopologyDiagnostic::for_key(node.key_path(), message, fix)
    };

    let mut warnings = Vec::new();
    let mut competitors = HashSet::new();
    for (source, mut readers) in MeshGraph::from_mesh(mesh).competing_consumer_groups() {
        readers.retain(|reader| write_paths.leads_to_prometheus(reader.name));
        let [first, second, ..] = readers[..] else { continue };

        let cause = format!("competes for a queue on `{source}` with `{}`", first.name);
        let alternative = if write_paths.leads_to_ordered_writer(second.name) {
            "use one consumer"
        } else {
            "use one consumer with `fresh_first: false`"
        };
        warnings.push(warning(second, &cause, alternative));
        competitors.extend(readers.iter().map(|reader| reader.name));
    }

    for node in mesh.nodes().filter(|node| !competitors.contains(node.name)) {
        if matches!(node.definition, AgentOrConsumer::Agent(agent) if agent.is_consumer)
            && write_paths.leads_to_prometheus(node.name)
            && !write_paths.leads_to_ordered_writer(node.name)
        {
            warnings.push(warning(node, "gets fresh metrics first for Graphite", "set `fresh_first: false`"));
        }
    }
    warnings
}

#[cfg(test)]
mod tests {
    use crate::{Mesh, Topology};

    const PUBLIC_HTTP_LISTENER: &str = "open: true, listen: { http: 0.0.0.0:9614 }";

    fn mesh(first: &str, second: &str, database: &str) -> Mesh {
        let text = format!(
            "mesh: m\nbrokers: {{ mq: {{ urls: [stomp://mq], acks: broker }} }}\nagents: {{ us: {{ host: us, forward: mq }} }}\nconsumers:
  c1: {{ from: mq, to: '{database}://db', {first} }}
  c2: {{ from: mq, to: '{database}://db', host: h2, {second} }}"
        );
        Topology::parse(&text).unwrap_or_else(|errors| panic!("{errors}"))
    }

    #[test]
    fn consumers_of_one_queue_must_reach_each_other() {
        let warning_paths = |first: &str| -> Vec<_> {
            mesh(first, PUBLIC_HTTP_LISTENER, "graphite")
                .warnings()
                .into_iter()
                .map(|warning| warning.path)
                .collect()
        };

        let mutual_tls = "host: h1, listen: { https: 0.0.0.0:1 }, tls: { cert: /c, key: /k, client_ca: /ca }";
        for unreachable in
            ["host: h1", "host: h1, listen: { http: 127.0.0.1:1 }", PUBLIC_HTTP_LISTENER, mutual_tls]
        {
            assert_eq!(warning_paths(unreachable), ["consumers.c1"], "{unreachable}");
        }
        assert_eq!(warning_paths("host: h2, listen: { http: 127.0.0.1:1 }"), [""; 0]);

        let mesh = mesh(&format!("host: h1, {PUBLIC_HTTP_LISTENER}"), PUBLIC_HTTP_LISTENER, "graphite");
        let flows: Vec<_> = mesh
            .network_flows()
            .into_iter()
            .filter(|flow| flow.purpose == "watermarks")
            .map(|flow| (flow.from, flow.to, flow.port))
            .collect();
        assert_eq!(flows, [(Some("c1"), "c2", 9614), (Some("c2"), "c1", 9614)]);
        assert_eq!(mesh.warnings(), []);
    }

    #[test]
    fn two_consumers_need_an_out_of_order_window() {
        let warnings =
            mesh(&format!("host: h1, {PUBLIC_HTTP_LISTENER}"), PUBLIC_HTTP_LISTENER, "prometheus+http")
                .warnings();

        assert!(
            matches!(&*warnings, [only] if only.fix.contains("out_of_order_time_window")),
            "{warnings:?}"
        );
    }
}
