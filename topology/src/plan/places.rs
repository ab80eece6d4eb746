//! Finds what a change means outside the nodes: for hosts, brokers, firewalls and Prometheus.

use std::collections::{HashMap, HashSet};

use super::{ALL, Changes, Effect};
use crate::check::machines::Machine;
use crate::flows::ANY_NODE;
use crate::model::{Broker, Mesh, Node, StompUpstream};
use crate::targets::Scraper;

impl Changes {
    /// Compares the `host` of a node. `backlog` is the directory that an agent leaves behind.
    pub(super) fn host(&mut self, name: &str, hosts: [Option<&str>; 2], unit: &str, backlog: Option<String>) {
        let machines = hosts.map(Machine::of);
        if machines[0] == machines[1] {
            return;
        }
        let [old, new] = hosts.map(|host| host.unwrap_or("none"));
        let moves = format!("its host is {new}, before {old}. If that is another machine,");
        if let Some(dir) = backlog.filter(|_| !machines.contains(&Machine::Unnamed)) {
            let fix = "let it drain first, or move that directory while the agent is stopped";
            self.add(Effect::Orphan, name, format!("{moves} its backlog stays in {dir} on {old}; {fix}"));
        }
        let text = format!(
            "{moves} stop {unit} on the old one and start it there. A certificate needs the new name"
        );
        self.add(Effect::Note, name, text);
    }

    /// Finds the brokers in which metrics may stay behind, or which may refuse their queue.
    pub(super) fn brokers(&mut self, old: &Mesh, new: &Mesh) {
        let (was_used, is_used) = (used_brokers(old), used_brokers(new));
        for Broker { name, stomp: before, .. } in was_used {
            let is_same_place = |now: &&&Broker| {
                let shares_host = |host: &str| {
                    now.stomp
                        .endpoints
                        .iter()
                        .any(|it| Machine::of(Some(&it.host)) == Machine::of(Some(host)))
                };
                now.stomp.vhost == before.vhost && before.endpoints.iter().any(|it| shares_host(&it.host))
            };
            let namesake = new.brokers.iter().find(|now| now.name == *name);
            match is_used.iter().chain(&namesake).filter(is_same_place).min_by_key(|now| now.name != *name) {
                Some(now) => self.queue_headers(name, before, &now.stomp),
                None => {
                    let place = format!("vhost {} of {}", before.vhost, before.endpoints[0]);
                    let text =
                        format!("no node uses {place} any more. If metrics wait there, let them drain first");
                    self.add(Effect::Orphan, name, text);
                }
            }
        }
    }

    /// RabbitMQ takes these headers as the settings of a queue, and refuses other ones than the queue has.
    fn queue_headers(&mut self, name: &str, before: &StompUpstream, now: &StompUpstream) {
        let [old, new] = [before, now].map(|stomp| {
            let is_setting = |(name, _): &&(String, String)| {
                name.starts_with("x-") || ["durable", "auto-delete", "exclusive"].contains(&&**name)
            };
            [&stomp.send_headers, &stomp.subscribe_headers]
                .map(|headers| headers.iter().filter(is_setting).collect::<HashSet<_>>())
        });
        if old != new {
            let fix = "let the queue drain, and delete it";
            self.add(
                Effect::Refuse,
                name,
                format!("RabbitMQ refuses other `headers` than its queue was made with; {fix}"),
            );
        }
    }

    /// Finds the connections that a node opens and did not open before.
    pub(super) fn firewall(&mut self, old: &Mesh, new: &Mesh) {
        let [before, now] = [old, new].map(|mesh| {
            let flows = mesh.flows().into_iter().filter(|flow| flow.from != Some(ANY_NODE));
            let flows = flows.filter_map(|it| Some((it.from?, (it.from_host, it.to_host?, it.port))));
            flows.collect::<Vec<_>>()
        });
        let known: HashSet<_> = before.iter().map(|(_, way)| way).collect();
        let (mut nodes, mut added) = (Vec::new(), HashMap::<_, Vec<_>>::new());
        for (node, (_, host, port)) in now.iter().filter(|(_, way)| !known.contains(way)) {
            let addresses = added.entry(node).or_insert_with(|| {
                nodes.push(node);
                Vec::new()
            });
            addresses.push(crate::model::Endpoint { host: host.clone(), port: *port }.to_string());
        }
        for node in nodes {
            self.add(
                Effect::Note,
                node,
                format!("the firewall has to let it reach {}", added[node].join(", ")),
            );
        }
    }

    pub(super) fn monitoring(&mut self, old: &Mesh, new: &Mesh) {
        if old.name != new.name {
            let text =
                format!("the mesh is now `{}`; nodes log warnings until all have the new name", new.name);
            self.add(Effect::Note, ALL, text);
        }
        if old.self_metrics && !new.self_metrics {
            self.add(
                Effect::Note,
                ALL,
                "carbon.packetboat.* ends, and nobody notices a silent agent any more",
            );
        }
        let [before, now] = [old, new].map(|mesh| {
            let mut targets = mesh.targets(Scraper::default());
            targets.retain(|target| target.url.is_ok());
            targets.sort_by_key(|target| target.name);
            (targets.first().map(|_| &mesh.name), targets)
        });
        if before != now {
            self.add(Effect::Note, ALL, "Prometheus needs a new list: packetboat topology targets -o FILE");
        }
        let known = old.warnings();
        for warning in new.warnings().iter().filter(|warning| !known.contains(warning)) {
            self.add(Effect::Note, ALL, warning.to_string());
        }
    }
}

/// The brokers that a node dials.
fn used_brokers(mesh: &Mesh) -> Vec<&Broker> {
    let dialled: HashSet<&str> = mesh.nodes().flat_map(Node::dials).flat_map(|dial| dial.to).collect();
    mesh.brokers.iter().filter(|broker| dialled.contains(&*broker.name)).collect()
}
