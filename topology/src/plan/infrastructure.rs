//! Finds the effects of a change on external systems: hosts, brokers, firewalls and Prometheus.

use std::collections::HashSet;
use std::path::Path;

use super::change::TopologyChangeEffect::{Note, Orphan, Refuse};
use super::change::{NodeChangeRecorder, PlannedChanges};
use crate::flows::ANY_NODE;
use crate::groups::group_by_key;
use crate::model::{Broker, DeclaredMachine, Endpoint, Mesh, NodeSettingsRef, StompUpstream};
use crate::targets::{ScrapeTarget, ScrapeTargetOptions};

/// Compares the `host` of a node. `spool_dir` is the directory that an agent leaves behind.
pub(super) fn report_host_change(
    effects: &mut NodeChangeRecorder<'_>,
    old: NodeSettingsRef<'_>,
    new: NodeSettingsRef<'_>,
    spool_dir: Option<&Path>,
) {
    let old_machine = DeclaredMachine::from_host(old.host);
    let new_machine = DeclaredMachine::from_host(new.host);
    if old_machine == new_machine {
        return;
    }

    let old_host = old.host.unwrap_or("none");
    let new_host = new.host.unwrap_or("none");
    let intro = format!("its host changes from {old_host} to {new_host}. If that is another machine,");

    let are_both_named = old_machine != DeclaredMachine::Unnamed && new_machine != DeclaredMachine::Unnamed;
    if are_both_named && let Some(dir) = spool_dir {
        let fix = "let it drain first, or move that directory while the agent is stopped";
        effects.add(Orphan, format!("{intro} its backlog stays in {} on {old_host}; {fix}", dir.display()));
    }

    let unit = new.systemd_unit();
    let fix = format!(
        "stop {unit} on the old host and start it on the new one. Any certificate must include the new name"
    );
    effects.add(Note, format!("{intro} {fix}"));
}

/// Finds brokers where metrics may be orphaned, or that may reject the new queue settings.
pub(super) fn report_broker_changes(changes: &mut PlannedChanges, old: &Mesh, new: &Mesh) {
    let brokers_in_use = used_brokers(new);

    for old_broker in used_brokers(old) {
        let mut effects = changes.for_node(&old_broker.name);
        let old_stomp = &old_broker.stomp;

        // The broker may have been renamed. Try its old name first, even if no node uses that entry.
        let same_name = new.brokers.iter().filter(|broker| broker.name == old_broker.name);
        let mut candidates = same_name.chain(brokers_in_use.iter().copied());
        let Some(new_broker) = candidates.find(|broker| is_same_broker_vhost(old_stomp, &broker.stomp))
        else {
            let location = format!("vhost {} of {}", old_stomp.vhost, old_stomp.endpoints[0]);
            let fix = "If metrics are queued there, let them drain first";
            effects.add(Orphan, format!("no node uses {location} any more. {fix}"));
            continue;
        };

        if queue_arguments_by_direction(old_stomp) != queue_arguments_by_direction(&new_broker.stomp) {
            let fix = "let the queue drain, and delete it";
            let text =
                format!("RabbitMQ rejects `headers` that differ from those of the existing queue; {fix}");
            effects.add(Refuse, text);
        }
    }
}

/// Whether two upstreams have the same vhost and at least one machine in common.
fn is_same_broker_vhost(old: &StompUpstream, new: &StompUpstream) -> bool {
    let machines = |stomp: &StompUpstream| -> HashSet<_> {
        stomp
            .endpoints
            .iter()
            .map(|endpoint| DeclaredMachine::from_host(Some(&endpoint.host)))
            .collect()
    };
    old.vhost == new.vhost && !machines(old).is_disjoint(&machines(new))
}

/// The brokers that at least one node connects to.
fn used_brokers(mesh: &Mesh) -> Vec<&Broker> {
    let remote_nodes: HashSet<&str> = mesh
        .nodes()
        .flat_map(NodeSettingsRef::outbound_connections)
        .flat_map(|connection| connection.remote_nodes)
        .collect();
    mesh.brokers
        .iter()
        .filter(|broker| remote_nodes.contains(&*broker.name))
        .collect()
}

/// RabbitMQ treats these headers as queue arguments, and rejects values that differ from those of the existing queue.
fn queue_arguments_by_direction(stomp: &StompUpstream) -> [HashSet<&(String, String)>; 2] {
    let is_setting = |(name, _): &&(String, String)| {
        name.starts_with("x-") || ["durable", "auto-delete", "exclusive"].contains(&&**name)
    };
    [&stomp.send_headers, &stomp.subscribe_headers].map(|headers| headers.iter().filter(is_setting).collect())
}

/// Finds each node's new outbound connections.
pub(super) fn report_new_firewall_rules(changes: &mut PlannedChanges, old: &Mesh, new: &Mesh) {
    let old_rules: HashSet<_> = firewall_rules(old).into_iter().map(|(_, rule)| rule).collect();
    let new_destinations = firewall_rules(new)
        .into_iter()
        .filter(|(_, rule)| !old_rules.contains(rule))
        .map(|(node, rule)| (node, rule.destination.to_string()));

    for (node, addresses) in group_by_key(new_destinations) {
        changes
            .for_node(node)
            .add(Note, format!("the firewall must allow it to reach {}", addresses.join(", ")));
    }
}

/// An outbound connection as a firewall sees it, without node names.
#[derive(PartialEq, Eq, Hash)]
struct FirewallRule<'m> {
    source_host: Option<&'m str>,
    destination: Endpoint,
}

/// The required outbound connections, each with the name of the node or proxy that opens it.
fn firewall_rules(mesh: &Mesh) -> Vec<(&str, FirewallRule<'_>)> {
    let mut rules = Vec::new();
    for flow in mesh.network_flows() {
        if let Some(node) = flow.from
            && node != ANY_NODE
            && let Some(host) = flow.to_host
        {
            let destination = Endpoint { host, port: flow.port };
            rules.push((node, FirewallRule { source_host: flow.from_host, destination }));
        }
    }
    rules
}

pub(super) fn report_monitoring_changes(effects: &mut NodeChangeRecorder<'_>, old: &Mesh, new: &Mesh) {
    let is_renamed = old.name != new.name;
    if is_renamed {
        let text = format!("the mesh is now `{}`; nodes log warnings until all have the new name", new.name);
        effects.add(Note, text);
    }

    if old.self_metrics && !new.self_metrics {
        effects.add(Note, "carbon.packetboat.* is no longer sent, so silent agents go undetected");
    }

    // Renaming the mesh changes every target.
    let old_targets = reachable_scrape_targets(old);
    let new_targets = reachable_scrape_targets(new);
    if old_targets != new_targets || (is_renamed && !new_targets.is_empty()) {
        effects.add(Note, "the Prometheus scrape targets change: packetboat topology targets -o FILE");
    }

    let old_warnings = old.warnings();
    for warning in new
        .warnings()
        .iter()
        .filter(|warning| !old_warnings.contains(warning))
    {
        effects.add(Note, warning.to_string());
    }
}

/// The nodes that a Prometheus on another host can scrape, sorted by name.
fn reachable_scrape_targets(mesh: &Mesh) -> Vec<ScrapeTarget<'_>> {
    let mut targets = mesh.scrape_targets(ScrapeTargetOptions::default());
    targets.retain(|target| target.url.is_ok());
    targets.sort_by_key(|target| target.name);
    targets
}
