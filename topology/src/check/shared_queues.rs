//! Checks that the readers of a queue write to the same databases. Each message goes to only one reader, so a database
//! that another reader lacks would silently miss that reader's share.

use std::collections::{BTreeSet, HashSet};

use super::read::drafts::MeshDraft;
use super::read::section::ConfigSection;
use super::read::value::ConfigValue;
use crate::model::{
    DatabaseUpstream, DeclaredMachine, Endpoint, Mesh, MeshGraph, NamePattern, Subscription,
    canonical_queue_name, is_topic_or_exchange,
};

/// A database, as far as the topology identifies it.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Database<'m> {
    kind: &'static str,
    /// A loopback address is replaced with the host of its writer.
    addresses: BTreeSet<String>,
    is_ring: bool,
    /// The URL path and the headers of a remote write database, which can select a tenant.
    path: &'m str,
    headers: BTreeSet<(String, &'m str)>,
    /// The `match` of its link.
    patterns: BTreeSet<&'m str>,
}

/// A node that reads a queue, with the databases that get its share.
struct Reader<'m> {
    name: &'m str,
    databases: BTreeSet<Database<'m>>,
    /// Its entry under `consumers` or `collect`.
    section: &'m ConfigSection<'m>,
}

pub(super) fn check_readers_have_same_databases<'m>(mesh: &'m Mesh, drafts: &'m MeshDraft<'m>) {
    let graph = MeshGraph::from_mesh(mesh);
    for (&(server, queue), subscriptions) in graph.fetched_queues() {
        if subscriptions.len() < 2 || is_topic_or_exchange(queue) {
            continue;
        }

        let mut readers = Vec::new();
        for subscription in subscriptions {
            // An agent may pass its share on to programs outside the topology.
            let databases = databases_behind(&graph, subscription);
            if let Some(section) = find_section(drafts, subscription)
                && !databases.is_empty()
            {
                readers.push(Reader { name: subscription.reader, databases, section });
            }
        }

        for (index, reader) in readers.iter().enumerate() {
            if let Some(other) = readers[..index]
                .iter()
                .find(|other| !reader.can_share_queue_with(other))
            {
                reader.report_conflict(other, server, queue);
                break;
            }
        }
    }
}

fn find_section<'m>(
    drafts: &'m MeshDraft<'m>,
    subscription: &Subscription<'_>,
) -> Option<&'m ConfigSection<'m>> {
    if let Some(consumer) = drafts.consumers.get(subscription.reader) {
        return Some(&consumer.ok()?.connection.section);
    }

    let collects = &drafts.agents.get(subscription.reader)?.ok()?.collects;
    let collect = collects.iter().find(|collect| {
        collect.from.name == subscription.server && collect.queue(drafts.queues) == Some(subscription.queue)
    })?;
    Some(&collect.connection.section)
}

/// The databases that the messages of `subscription` reach, except best-effort copies.
fn databases_behind<'m>(graph: &MeshGraph<'m>, subscription: &Subscription<'m>) -> BTreeSet<Database<'m>> {
    let consumers = &graph.mesh().consumers;
    let mut databases = BTreeSet::new();
    let mut visited = HashSet::new();
    let mut stack = vec![(subscription.reader, canonical_queue_name(subscription.queue))];

    while let Some((node, queue)) = stack.pop() {
        if !visited.insert((node, queue)) {
            continue;
        }
        let subscriptions = graph.fetched_queues().get(&(node, queue)).into_iter().flatten();
        stack.extend(subscriptions.map(|subscription| (subscription.reader, queue)));

        let Some(agent) = graph.agent(node) else {
            if let Some(consumer) = consumers.iter().find(|consumer| consumer.name == node) {
                databases.insert(Database::new(&consumer.database, None, consumer.host.as_deref()));
            }
            continue;
        };

        for link in agent.forward.iter().filter(|link| !link.is_best_effort_copy()) {
            let Some(mapping) = link
                .queues
                .iter()
                .find(|mapping| canonical_queue_name(&mapping.queue) == queue)
            else {
                continue;
            };

            let destination = canonical_queue_name(&mapping.destination);
            stack.extend(link.to.iter().map(|next_hop| (next_hop.as_str(), destination)));
            if let Some(upstream) = link.upstream.database() {
                let shards = link.ring.as_ref().map(|shard| shard.ring.endpoints());
                databases.insert(Database {
                    patterns: link.filter.patterns.iter().map(NamePattern::as_str).collect(),
                    ..Database::new(upstream, shards.as_deref(), agent.host.as_deref())
                });
            }
        }
    }
    databases
}

impl<'m> Database<'m> {
    /// The database that a node on `host` reaches at `upstream`, or at the `shards` of its ring.
    fn new(upstream: &'m DatabaseUpstream, shards: Option<&[Endpoint]>, host: Option<&str>) -> Self {
        let mut addresses = BTreeSet::new();
        for endpoint in shards.unwrap_or(upstream.endpoints()) {
            let host =
                match (DeclaredMachine::from_host(Some(&endpoint.host)), DeclaredMachine::from_host(host)) {
                    (DeclaredMachine::Named(name), _) | (_, DeclaredMachine::Named(name)) => name,
                    _ => "localhost".to_owned(),
                };
            addresses.insert(Endpoint { host, port: endpoint.port }.to_string());
        }

        let (path, headers) = match upstream {
            DatabaseUpstream::Graphite(_) => ("", BTreeSet::new()),
            DatabaseUpstream::Prometheus(upstream) => {
                let headers = upstream.headers.iter();
                (
                    &*upstream.url.path,
                    headers
                        .map(|(name, value)| (name.to_ascii_lowercase(), &**value))
                        .collect(),
                )
            }
        };
        Self {
            kind: upstream.kind_name(),
            addresses,
            is_ring: shards.is_some_and(|shards| shards.len() > 1),
            path,
            headers,
            patterns: BTreeSet::new(),
        }
    }
}

impl Reader<'_> {
    fn can_share_queue_with(&self, other: &Self) -> bool {
        if self.declares_shared_storage() && other.declares_shared_storage() {
            return self.has_same_kinds_as(other);
        }
        self.databases == other.databases
    }

    fn declares_shared_storage(&self) -> bool {
        self.section.read_if_valid("shared_storage", ConfigValue::read_bool) == Some(true)
    }

    fn has_same_kinds_as(&self, other: &Self) -> bool {
        let kinds = |reader: &Self| Vec::from_iter(reader.databases.iter().map(|database| database.kind));
        kinds(self) == kinds(other)
    }

    fn describe_databases(&self) -> String {
        let describe = |database: &Database<'_>| {
            let addresses = Vec::from_iter(database.addresses.iter().map(String::as_str));
            format!("{} at {}", database.kind, addresses.join(", "))
        };
        Vec::from_iter(self.databases.iter().map(describe)).join(" and ")
    }

    fn report_conflict(&self, other: &Self, server: &str, queue: &str) {
        let own_databases = self.describe_databases();
        let mut other_databases = other.describe_databases();
        if other_databases == own_databases {
            other_databases = "another path, tenant or `match` there".to_owned();
        }
        let message = format!(
            "writes to {own_databases}, but `{}` reads {queue} on `{server}` too and writes to {other_databases}, so \
             each database would get only a part of the metrics",
            other.name
        );

        let mut fix = "list all databases in the `to` of each consumer, or in the `forward` of each collecting agent. \
                       If different addresses lead to the same storage, as behind relays, set `shared_storage: true` on \
                       each reader instead"
            .to_owned();
        if !self.has_same_kinds_as(other) {
            fix += ", with the same kinds of databases";
        }
        self.section.value.report_conflict(message, fix);
    }
}

#[cfg(test)]
mod tests {
    use crate::Topology;
    use crate::tests::assert_errors;

    fn mesh_yaml(readers: &str) -> String {
        format!("mesh: m\nqueues: [/queue/b]\nbrokers: {{ mq: {{ urls: [stomp://mq] }} }}\n{readers}")
    }

    fn consumers_yaml(first: &str, second: &str) -> String {
        mesh_yaml(&format!(
            "consumers:\n  c1: {{ host: h1, from: mq, {first} }}\n  c2: {{ host: h2, from: mq, {second} }}"
        ))
    }

    #[track_caller]
    fn assert_validity(text: &str, is_valid: bool) {
        let errors = Topology::parse(text).err().map(|errors| errors.to_string());
        let is_split = errors
            .as_ref()
            .map(|errors| errors.contains("only a part of the metrics"));
        assert_eq!(is_split, (!is_valid).then_some(true), "{text}\n{errors:?}");
    }

    #[test]
    fn the_error_shows_both_ways_out() {
        assert_errors(
            &consumers_yaml("graphite: 127.0.0.1", "graphite: 127.0.0.1"),
            "line 6: consumers.c2: writes to Graphite at h2:2003, but `c1` reads /queue/graphite on `mq` too and writes \
             to Graphite at h1:2003, so each database would get only a part of the metrics; list all databases in the \
             `to` of each consumer, or in the `forward` of each collecting agent. If different addresses lead to the \
             same storage, as behind relays, set `shared_storage: true` on each reader instead",
        );
    }

    #[test]
    fn consumers_of_a_queue_need_the_same_databases() {
        let both = "to: ['graphite://g', 'prometheus+http://p']";
        let tenant =
            |name| format!("to: {{ url: 'prometheus+http://p', headers: {{ X-Scope-OrgID: {name} }} }}");
        let shared = |keys| format!("{keys}, shared_storage: true");

        for (first, second, is_valid) in [
            ("graphite: g", "to: 'graphite://G.:2003'", true),
            ("graphite: localhost", "graphite: h1", true),
            ("graphite: [g, h]", "graphite: [h, g]", true),
            ("graphite: [localhost, h]", "graphite: [localhost, h]", false),
            ("graphite: [g, h]", "to: ['graphite://g', 'graphite://h']", false),
            ("graphite: g", "graphite: h", false),
            ("graphite: g", "graphite: h, queue: /queue/b", true),
            ("graphite: g", "graphite: h, queue: /amq/queue/graphite", false),
            ("graphite: g", "to: 'prometheus+http://p'", false),
            ("graphite: g", both, false),
            (both, "to: ['prometheus+http://p', 'graphite://g']", true),
            ("graphite: g", "graphite: { ring: [g, h] }", false),
            (&tenant("a"), &tenant("b"), false),
            ("to: 'prometheus+http://p/a'", "to: 'prometheus+http://p/b'", false),
            (&shared("graphite: g"), &shared("graphite: h"), true),
            (&shared("graphite: g"), &shared("graphite: { ring: [a, b] }"), true),
            (&shared("graphite: g"), "graphite: h", false),
            (&shared("graphite: g"), &shared("to: 'prometheus+http://p'"), false),
            (&shared("graphite: h"), &shared(both), false),
        ] {
            assert_validity(&consumers_yaml(first, second), is_valid);
        }
    }

    #[test]
    fn a_match_leaves_a_database_only_a_part() {
        let readers = "agents:
  hub: { collect: mq, forward: [{ name: g, to: 'graphite://g', match: a.** }, { name: p, to: 'prometheus+http://p' }] }
consumers: { c: { from: mq, to: ['graphite://g', 'prometheus+http://p'] } }";
        assert_validity(&mesh_yaml(readers), false);
    }

    #[test]
    fn the_databases_behind_a_collecting_agent_count() {
        let copy = "{ name: local, to: 'graphite://local', copy: true, max_age: 1h }";
        for (forward, is_valid) in [
            ("{ name: db, to: 'graphite://g' }", true),
            ("{ name: db, to: 'graphite://h' }", false),
            (&format!("[{{ name: db, to: 'graphite://g' }}, {copy}]"), true),
            ("far", false),
        ] {
            let readers = format!(
                "agents:
  hub: {{ host: hub, collect: mq, forward: {forward} }}
  far: {{ host: far, open: true, listen: {{ stomp: 0.0.0.0:1 }}, forward: {{ name: db, to: 'graphite://h' }} }}
consumers: {{ c: {{ from: mq, graphite: g }} }}"
            );
            assert_validity(&mesh_yaml(&readers), is_valid);
        }
    }
}
