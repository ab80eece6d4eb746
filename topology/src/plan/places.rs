//! Finds the effects of a change on external systems: hosts, brokers, firewalls and Prometheus.

use std::collections::HashSet;
use std::path::Path;

use super::change::Effect::{Note, Orphan, Refuse};
use super::change::{Changes, Effects};
use crate::flows::ANY_NODE;
use crate::groups::grouped;
use crate::model::{Broker, Endpoint, Machine, Mesh, Node, StompUpstream};
use crate::targets::Scraper;

/// Compares the `host` of a node. `backlog` is the directory that an agent leaves behind.
pub(super) fn host(effects: &mut Effects<'_>, hosts: [Option<&str>; 2], unit: &str, backlog: Option<&Path>) {
    let machines = hosts.map(Machine::of);
    if machines[0] == machines[1] {
        return;
    }
    let [old, new] = hosts.map(|host| host.unwrap_or("none"));
    let moves = format!("its host changes from {old} to {new}. If that is another machine,");
    if let Some(dir) = backlog.filter(|_| !machines.contains(&Machine::Unnamed)) {
        let fix = "let it drain first, or move that directory while the agent is stopped";
        effects.add(Orphan, format!("{moves} its backlog stays in {} on {old}; {fix}", dir.display()));
    }
    let fix = format!(
        "stop {unit} on the old host and start it on the new one. Any certificate must include the new \
                       name"
    );
    effects.add(Note, format!("{moves} {fix}"));
}

/// Finds brokers where metrics may be orphaned, or that may reject the new queue settings.
pub(super) fn brokers(changes: &mut Changes, old: &Mesh, new: &Mesh) {
    let [was_used, is_used] = [old, new].map(used_brokers);
    let machines = |stomp: &StompUpstream| -> HashSet<_> {
        stomp.endpoints.iter().map(|endpoint| Machine::of(Some(&endpoint.host))).collect()
    };
    for Broker { name, stomp: before, .. } in was_used {
        let is_same_place = |now: &&&Broker| {
            now.stomp.vhost == before.vhost && !machines(before).is_disjoint(&machines(&now.stomp))
        };
        let namesake = new.brokers.iter().find(|now| now.name == *name);
        let mut effects = changes.of(name);
        match is_used.iter().chain(&namesake).filter(is_same_place).min_by_key(|now| now.name != *name) {
            Some(now) if queue_settings(before) == queue_settings(&now.stomp) => {}
            Some(_) => {
                let fix = "let the queue drain, and delete it";
                effects.add(
                    Refuse,
                    format!("RabbitMQ rejects `headers` that differ from those of the existing queue; {fix}"),
                );
            }
            None => {
                let place = format!("vhost {} of {}", before.vhost, before.endpoints[0]);
                let fix = "If metrics are queued there, let them drain first";
                effects.add(Orphan, format!("no node uses {place} any more. {fix}"));
            }
        }
    }
}

/// The brokers that at least one node connects to.
fn used_brokers(mesh: &Mesh) -> Vec<&Broker> {
    let dialled: HashSet<&str> = mesh.nodes().flat_map(Node::dials).flat_map(|dial| dial.to).collect();
    mesh.brokers.iter().filter(|broker| dialled.contains(&*broker.name)).collect()
}

/// RabbitMQ treats these headers as queue arguments, and rejects values that differ from those of the existing queue.
fn queue_settings(stomp: &StompUpstream) -> [HashSet<&(String, String)>; 2] {
    let is_setting = |(name, _): &&(String, String)| {
        name.starts_with("x-") || ["durable", "auto-delete", "exclusive"].contains(&&**name)
    };
    [&stomp.send_headers, &stomp.subscribe_headers].map(|headers| headers.iter().filter(is_setting).collect())
}

/// Finds each node's new outbound connections.
pub(super) fn firewall(changes: &mut Changes, old: &Mesh, new: &Mesh) {
    let [before, now] = [old, new].map(|mesh| -> Vec<_> {
        let flows = mesh.flows().into_iter().filter(|flow| flow.from != Some(ANY_NODE));
        flows
            .filter_map(|it| Some((it.from?, (it.from_host, Endpoint { host: it.to_host?, port: it.port }))))
            .collect()
    });
    let known: HashSet<_> = before.iter().map(|(_, way)| way).collect();
    let added = now.iter().filter(|(_, way)| !known.contains(way));
    for (node, addresses) in grouped(added.map(|(node, (_, to))| (node, to.to_string()))) {
        changes.of(node).add(Note, format!("the firewall must allow it to reach {}", addresses.join(", ")));
    }
}

pub(super) fn monitoring(effects: &mut Effects<'_>, old: &Mesh, new: &Mesh) {
    if old.name != new.name {
        effects.add(
            Note,
            format!("the mesh is now `{}`; nodes log warnings until all have the new name", new.name),
        );
    }
    if old.self_metrics && !new.self_metrics {
        effects.add(Note, "carbon.packetboat.* is no longer sent, so silent agents go undetected");
    }
    let [before, now] = [old, new].map(|mesh| {
        let mut targets = mesh.targets(Scraper::default());
        targets.retain(|target| target.url.is_ok());
        targets.sort_by_key(|target| target.name);
        (targets.first().map(|_| &mesh.name), targets)
    });
    if before != now {
        effects.add(Note, "the Prometheus scrape targets change: packetboat topology targets -o FILE");
    }
    let known = old.warnings();
    for warning in new.warnings().iter().filter(|warning| !known.contains(warning)) {
        effects.add(Note, warning.to_string());
    }
}
