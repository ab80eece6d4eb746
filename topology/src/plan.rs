//! Compares two versions of a topology. Reports what the change drops, orphans, rejects or reroutes, and which nodes
//! need a restart. The spool uses the same rules to decide which link inherits a backlog; an agent test checks that the
//! two agree.

mod aggregates;
mod backlogs;
mod change;
mod clients;
mod databases;
#[cfg(test)]
mod every_key;
mod infrastructure;
mod settings;

use std::collections::{HashMap, HashSet};
use std::path::Path;

use crate::model::{AgentOrConsumer, DeclaredMachine, Mesh, MeshGraph, NodeMeshContext, NodeSettingsRef};
use crate::route::{MetricRouteWaypoint, RouteHop, RouteTracer};
use change::TopologyChangeEffect::{Orphan, Reload, Reroute, Restart, Start};
use change::{ALL_NODES, NodeChangeRecorder, PlannedChanges};

pub use change::{PlannedChange, SpoolLimitBound, TightenedLimit, TopologyChangeEffect};

/// Maximum number of segments in an example name.
const MAX_SAMPLE_SEGMENTS: usize = 10;
/// Describes the destination of metrics that have no next hop.
const NO_DESTINATION: &str = "to no node";

/// All changes between two versions of a topology, most severe first.
pub fn plan_changes(old: &Mesh, new: &Mesh) -> Vec<PlannedChange> {
    let mut changes = PlannedChanges::default();
    let versions = OldAndNewMesh::new(old, new);

    plan_route_changes(&mut changes, old, new, &versions.consumers_gaining_or_losing_spool());
    plan_all_node_changes(&mut changes, &versions);
    clients::report_removed_queues(&mut changes.for_node(ALL_NODES), old, new);
    infrastructure::report_broker_changes(&mut changes, old, new);
    settings::report_ack_mode_changes(&mut changes, old, new);
    settings::report_verification_changes(&mut changes, &versions.old, &versions.new);
    infrastructure::report_new_firewall_rules(&mut changes, old, new);
    infrastructure::report_monitoring_changes(&mut changes.for_node(ALL_NODES), old, new);

    let updated_nodes = changes
        .0
        .iter()
        .filter(|change| matches!(change.effect, Start | Restart | Reload))
        .count();
    if updated_nodes < new.nodes().count() && old != new {
        let text = "reload all other nodes too, or they will warn that the file has changed";
        changes.for_node(ALL_NODES).add(Reload, text);
    }

    changes.0.sort_by_key(|change| change.effect);
    changes.0
}

/// The old and the new mesh, indexed for comparing their nodes.
struct OldAndNewMesh<'m> {
    old: MeshGraph<'m>,
    new: MeshGraph<'m>,
    /// A node's systemd unit identifies it across versions.
    new_nodes_by_unit: HashMap<String, NodeSettingsRef<'m>>,
    /// Whether the part of the [`NodeMeshContext`] that all nodes share has changed.
    has_common_context_changed: bool,
}

impl<'m> OldAndNewMesh<'m> {
    fn new(old: &'m Mesh, new: &'m Mesh) -> Self {
        Self {
            old: MeshGraph::from_mesh(old),
            new: MeshGraph::from_mesh(new),
            new_nodes_by_unit: new.nodes().map(|node| (node.systemd_unit(), node)).collect(),
            has_common_context_changed: old.common_context() != new.common_context(),
        }
    }

    /// The new version of `old_node`, or `None` if it is removed.
    fn find_new_version(&self, old_node: NodeSettingsRef<'_>) -> Option<NodeSettingsRef<'m>> {
        self.new_nodes_by_unit.get(&old_node.systemd_unit()).copied()
    }

    /// The consumers that gain or lose a spool, and therefore run as an agent in only one version.
    fn consumers_gaining_or_losing_spool(&self) -> HashSet<&'m str> {
        let mut names = HashSet::new();
        for old_node in self.old.mesh().nodes() {
            if let Some(new_node) = self.find_new_version(old_node)
                && spool_dir(old_node).is_some() != spool_dir(new_node).is_some()
            {
                names.insert(old_node.name);
            }
        }
        names
    }

    /// Whether the [`NodeMeshContext`] of the node `name` differs between the versions.
    fn has_node_context_changed(&self, name: &str) -> bool {
        let local_view = |graph: &MeshGraph<'_>| graph.fill_agent_context(name, NodeMeshContext::default());
        self.has_common_context_changed || local_view(&self.old) != local_view(&self.new)
    }
}

/// Reports the nodes that are changed, renamed, removed or added.
fn plan_all_node_changes(changes: &mut PlannedChanges, versions: &OldAndNewMesh<'_>) {
    let old = versions.old.mesh();
    let new = versions.new.mesh();
    let new_nodes_by_spool: HashMap<_, _> = new
        .nodes()
        .filter_map(|node| Some((spool_location(node)?, node)))
        .collect();

    for old_node in old.nodes() {
        let effects = &mut changes.for_node(old_node.name);
        if let Some(new_node) = versions.find_new_version(old_node) {
            plan_node_update(effects, versions, old_node, new_node);
            continue;
        }

        let stop_command = format!("systemctl disable --now {}", old_node.systemd_unit());
        if let Some(location) = spool_location(old_node)
            && let Some(&new_owner) = new_nodes_by_spool.get(&location)
        {
            effects.add(
                TopologyChangeEffect::Stop,
                format!("`{}` takes over its spool: {stop_command}", new_owner.name),
            );
            report_node_config_changes(&mut changes.for_node(new_owner.name), versions, old_node, new_owner);
            continue;
        }

        effects.add(TopologyChangeEffect::Stop, format!("is removed: {stop_command}"));
        if let Some(dir) = spool_dir(old_node) {
            let fix = "let it drain before you stop the agent";
            effects.add(Orphan, format!("its backlog stays in {}; {fix}", dir.display()));
        }
        if let AgentOrConsumer::Agent(agent) = old_node.definition {
            aggregates::report_orphaned_buckets(effects, agent);
        }
    }

    let old_units: HashSet<_> = old.nodes().map(|node| node.systemd_unit()).collect();
    for node in new.nodes().filter(|node| !old_units.contains(&node.systemd_unit())) {
        changes
            .for_node(node.name)
            .add(Start, format!("is new: systemctl enable --now {}", node.systemd_unit()));
    }
}

/// Compares a node that exists in both versions. A consumer is treated as an agent in any version where it has a spool.
fn plan_node_update(
    effects: &mut NodeChangeRecorder<'_>,
    versions: &OldAndNewMesh<'_>,
    old: NodeSettingsRef<'_>,
    new: NodeSettingsRef<'_>,
) {
    let unit = new.systemd_unit();

    // The changed keys that a reload cannot apply.
    let mut restart_keys = Vec::new();
    if old.listen != new.listen {
        restart_keys.push("listen");
    }

    databases::report_moves_and_additions(effects, old, new);

    match (spool_dir(old), spool_dir(new)) {
        (None, Some(dir)) => {
            effects.add(Reroute, format!("metrics: now through a spool in {}", dir.display()));
            effects.add(Restart, format!("spool added: systemctl restart {unit}"));
            return;
        }
        (Some(dir), None) => {
            let dir = dir.display();
            effects.add(Orphan, format!("its backlogs stay in {dir}; let them drain first"));
            effects.add(Restart, format!("spool removed: systemctl restart {unit}"));
            return;
        }
        (Some(old_dir), Some(new_dir)) => {
            infrastructure::report_host_change(effects, old, new, Some(old_dir));
            if old_dir != new_dir {
                let fix = format!("while the agent is stopped, move that directory to {}", new_dir.display());
                effects.add(Orphan, format!("its backlog stays in {}; {fix}", old_dir.display()));
                restart_keys.push("spool.dir");
            }
        }
        (None, None) => infrastructure::report_host_change(effects, old, new, None),
    }

    report_node_config_changes(effects, versions, old, new);

    if !restart_keys.is_empty() {
        effects.add(Restart, format!("{} changed: systemctl restart {unit}", restart_keys.join(" and ")));
    } else if old.definition != new.definition || versions.has_node_context_changed(new.name) {
        effects.add(Reload, format!("systemctl reload {unit}"));
    }
}

/// Compares a node with the node that inherits its spool and clients.
fn report_node_config_changes(
    effects: &mut NodeChangeRecorder<'_>,
    versions: &OldAndNewMesh<'_>,
    old: NodeSettingsRef<'_>,
    new: NodeSettingsRef<'_>,
) {
    match (old.definition, new.definition) {
        (AgentOrConsumer::Agent(old_agent), AgentOrConsumer::Agent(new_agent)) => {
            // Backlogs also depend on the mesh's queues, so compare them even if the agent is unchanged.
            backlogs::report_backlog_changes(
                effects,
                versions.old.mesh(),
                old_agent,
                versions.new.mesh(),
                new_agent,
            );

            if old_agent != new_agent {
                backlogs::report_spool_limit_changes(effects, old_agent, new_agent);
                clients::report_listener_changes(effects, old, new);
                clients::report_client_access_changes(effects, old_agent, new_agent);
                settings::report_agent_setting_changes(effects, old_agent, new_agent);
                aggregates::report_aggregate_changes(effects, old_agent, new_agent);
            }
        }
        (AgentOrConsumer::Consumer(old_consumer), AgentOrConsumer::Consumer(new_consumer)) => {
            clients::report_listener_changes(effects, old, new);
            settings::report_consumer_setting_changes(effects, old_consumer, new_consumer);
        }
        _ => {}
    }
}

/// Compares the next hops of each stop that exists in both versions.
fn plan_route_changes(changes: &mut PlannedChanges, old: &Mesh, new: &Mesh, ignored_nodes: &HashSet<&str>) {
    let old_hops = RouteTracer::new(old);
    let new_hops = RouteTracer::new(new);
    let comparable_nodes: HashSet<&str> = node_names(old)
        .intersection(&node_names(new))
        .copied()
        .filter(|node| !ignored_nodes.contains(node))
        .collect();
    let agents: HashSet<&str> = new.agents.iter().map(|agent| agent.name.as_str()).collect();

    let mut seen_stops = HashSet::new();
    for stop in new.hops().chain(old.hops()).map(|hop| hop.from) {
        let node = stop.to_string();
        if !comparable_nodes.contains(node.as_str()) || old_hops.has_same_hops_from(&stop, &new_hops) {
            continue;
        }
        if !seen_stops.insert(stop.clone()) {
            continue;
        }

        // Name the queue, unless it is the only one in the mesh.
        let queue_suffix = match stop {
            MetricRouteWaypoint::Queue { queue, .. } if new.queues.len() > 1 || queue != new.queue => {
                format!(" of {queue}")
            }
            _ => String::new(),
        };

        let hops = new_hops
            .all_hops_from(&stop)
            .iter()
            .chain(old_hops.all_hops_from(&stop));
        for MetricRoutingClass { description, sample_name } in metric_classes(hops) {
            let old_targets = describe_destinations(&old_hops.next_hops(&stop, &sample_name));
            let new_targets = describe_destinations(&new_hops.next_hops(&stop, &sample_name));
            if old_targets == new_targets {
                continue;
            }

            // The `backlogs` module reports what an agent orphans.
            let is_orphaned = new_targets == NO_DESTINATION && !agents.contains(node.as_str());
            let effect = if is_orphaned { Orphan } else { Reroute };
            let text = format!("{description}{queue_suffix}: now {new_targets}, previously {old_targets}");
            changes.for_node(&node).add(effect, text);
        }
    }
}

/// A set of metrics whose route is compared by tracing one example name.
struct MetricRoutingClass {
    description: String,
    sample_name: String,
}

/// The classes of metrics that may be routed differently from one stop: one per `match` pattern, and one for the rest.
fn metric_classes<'a>(hops: impl Iterator<Item = &'a RouteHop<'a>>) -> Vec<MetricRoutingClass> {
    let mut classes = Vec::new();
    let mut patterns = Vec::new();
    let mut seen_patterns = HashSet::new();
    for pattern in hops.flat_map(RouteHop::match_patterns) {
        if seen_patterns.insert(pattern.as_str()) {
            patterns.push(pattern);
            classes.push(MetricRoutingClass {
                description: format!("`{pattern}`"),
                sample_name: pattern.example_name(),
            });
        }
    }

    // A pattern constrains the content or the number of segments, so try names of different lengths.
    let unmatched_name = (1..=MAX_SAMPLE_SEGMENTS)
        .map(|count| vec!["~"; count].join("."))
        .find(|name| !patterns.iter().any(|pattern| pattern.matches(name)));
    if let Some(sample_name) = unmatched_name {
        let description = if classes.is_empty() { "metrics" } else { "other metrics" };
        classes.push(MetricRoutingClass { description: description.to_owned(), sample_name });
    }
    classes
}

/// Describes the destinations of the hops.
fn describe_destinations(hops: &[RouteHop<'_>]) -> String {
    if hops.is_empty() {
        return NO_DESTINATION.to_owned();
    }

    let mut destinations = Vec::new();
    for hop in hops {
        let alternatives: Vec<_> = hop.to.iter().map(describe_stop).collect();
        destinations.push(alternatives.join(" or "));
    }
    format!("to {}", destinations.join(" and "))
}

fn describe_stop(stop: &MetricRouteWaypoint<'_>) -> String {
    match stop {
        MetricRouteWaypoint::DeadLetters { node, .. } => format!("the dead letters of {node}"),
        _ => stop.to_string(),
    }
}

/// The names of all nodes.
fn node_names(mesh: &Mesh) -> HashSet<&str> {
    let brokers = mesh.brokers.iter().map(|broker| &*broker.name);
    brokers.chain(mesh.nodes().map(|node| node.name)).collect()
}

/// The host and directory of an agent's spool, which are unique within a mesh.
fn spool_location(node: NodeSettingsRef<'_>) -> Option<(DeclaredMachine, &Path)> {
    Some((DeclaredMachine::from_host(node.host), spool_dir(node)?))
}

fn spool_dir(node: NodeSettingsRef<'_>) -> Option<&Path> {
    match node.definition {
        AgentOrConsumer::Agent(agent) => Some(&agent.spool.dir),
        AgentOrConsumer::Consumer(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Topology;

    const MESH_HEADER: &str =
        "mesh: m\nbrokers: { eu: { urls: [stomp://eu] }, us: { urls: [stomp://us] } }\n";

    fn mesh_with_brokers(text: &str) -> Mesh {
        Topology::parse(&format!("{MESH_HEADER}{text}")).unwrap_or_else(|errors| panic!("{errors}"))
    }

    /// Compares two versions of the agents and consumers of a mesh.
    #[track_caller]
    fn check(old: &str, new: &str, expected: &[&str]) {
        let changes = plan_changes(&mesh_with_brokers(old), &mesh_with_brokers(new));

        // `every_key` tests the notes and the mesh-wide effects.
        let lines: Vec<_> = changes
            .iter()
            .filter(|change| change.effect != TopologyChangeEffect::Note && change.node != ALL_NODES)
            .map(|change| format!("{:?} {}: {}", change.effect, change.node, change.description))
            .collect();
        assert_eq!(lines, expected);
    }

    fn agent_yaml(settings: &str) -> String {
        format!("agents: {{ a: {{ {settings} }} }}")
    }

    #[test]
    fn a_topology_without_a_change_changes_nothing() {
        let text = "agents: { a: { forward: { to: eu } } }\nconsumers: { c: { from: eu, graphite: [g] } }";
        check(text, text, &[]);
    }

    #[test]
    fn a_new_listener_and_a_new_directory_need_a_restart() {
        check(
            &agent_yaml("forward: { to: eu }"),
            &agent_yaml("forward: { to: eu }, listen: { stomp: 127.0.0.1:7 }"),
            &[
                "Refuse a: clients of `stomp` at 127.0.0.1:61613 must use a different address",
                "Refuse a: clients of `graphite` at 127.0.0.1:2003 must use a different address",
                "Refuse a: clients of `http` at 127.0.0.1:9613 must use a different address",
                "Restart a: listen changed: systemctl restart packetboat@a",
            ],
        );

        check(
            &agent_yaml("forward: { to: eu }, spool: { dir: /a }"),
            &agent_yaml("forward: { to: eu }, spool: { dir: /b }"),
            &[
                "Orphan a: its backlog stays in /a; while the agent is stopped, move that directory to /b",
                "Restart a: spool.dir changed: systemctl restart packetboat@a",
            ],
        );

        let reload = ["Reload a: systemctl reload packetboat@a"];
        check(&agent_yaml("forward: { to: eu }"), &agent_yaml("forward: { to: eu, max_rate: 5/s }"), &reload);
    }

    #[test]
    fn one_new_link_takes_over_the_backlog_of_one_that_is_gone() {
        check(
            &agent_yaml("forward: { to: eu }"),
            &agent_yaml("forward: { to: us }"),
            &[
                "Reroute a: metrics: now to us, previously to eu",
                "Reroute a: the backlog of `eu` moves to `us`",
                "Reload a: systemctl reload packetboat@a",
            ],
        );
    }

    #[test]
    fn a_rule_change_that_drops_more_metrics_is_a_drop() {
        let agent_with_rules = |rules| agent_yaml(&format!("forward: {{ to: eu }}, rules: [{rules}]"));
        let old = agent_with_rules("{ keep: db.a.* }, { drop: db.** }");
        let reload = "Reload a: systemctl reload packetboat@a";

        check(
            &old,
            &agent_with_rules("{ drop: db.** }"),
            &["Filter a: no longer has the rule `keep db.a.*`", reload],
        );
        check(
            &old,
            &agent_with_rules("{ drop: db.** }, { keep: db.a.* }"),
            &["Filter a: reorders its rules", reload],
        );
        check(&old, &agent_with_rules("{ keep: db.a.* }"), &[reload]);
    }

    #[test]
    fn a_link_with_another_match_inherits_no_backlog() {
        check(
            &agent_yaml("forward: [{ to: eu, name: auth, match: auth.** }, { to: eu }]"),
            &agent_yaml("forward: [{ to: eu, name: billing, match: billing.** }, { to: eu }]"),
            &[
                "Orphan a: no link will send the backlog of `auth`; let it drain first, or move it afterwards: \
                 packetboat spool move --dir /var/lib/packetboat/a --from auth --to LINK",
                "Reload a: systemctl reload packetboat@a",
            ],
        );
    }

    #[test]
    fn a_backlog_without_a_successor_is_an_orphan() {
        check(
            &agent_yaml("forward: [{ to: eu }, { to: us }]"),
            &agent_yaml("forward: { to: eu }"),
            &[
                "Orphan a: no link will send the backlog of `us`; let it drain first, or move it afterwards: \
                 packetboat spool move --dir /var/lib/packetboat/a --from us --to eu",
                "Reroute a: metrics: now to eu, previously to eu and us",
                "Reload a: systemctl reload packetboat@a",
            ],
        );
    }

    #[test]
    fn each_match_is_compared_by_itself() {
        check(
            &agent_yaml("forward: [{ to: eu, match: [a.**, b.*] }, { to: us }]"),
            &agent_yaml("forward: [{ to: eu, match: [a.**, c] }, { to: us }]"),
            &[
                "Reroute a: `c`: now to eu, previously to us",
                "Reroute a: `b.*`: now to us, previously to eu",
                "Reload a: systemctl reload packetboat@a",
            ],
        );
    }

    #[test]
    fn metrics_that_no_pattern_matches_are_compared_too() {
        check(
            &agent_yaml("forward: [{ to: eu, match: [a.**] }, { to: eu, name: rest }]"),
            &agent_yaml("forward: [{ to: eu, match: [a.**] }, { to: us, name: rest }]"),
            &[
                "Reroute a: other metrics: now to us, previously to eu",
                "Reload a: systemctl reload packetboat@a",
            ],
        );
    }

    #[test]
    fn a_renamed_agent_may_keep_its_spool() {
        check(
            "agents: { a: { forward: { to: eu }, spool: { dir: /a } } }",
            "agents: { b: { forward: { to: eu }, spool: { dir: /a } } }",
            &[
                "Stop a: `b` takes over its spool: systemctl disable --now packetboat@a",
                "Start b: is new: systemctl enable --now packetboat@b",
            ],
        );

        check(
            "agents: { a: { forward: { to: eu } } }",
            "agents: { b: { forward: { to: eu } } }",
            &[
                "Orphan a: its backlog stays in /var/lib/packetboat/a; let it drain before you stop the agent",
                "Stop a: is removed: systemctl disable --now packetboat@a",
                "Start b: is new: systemctl enable --now packetboat@b",
            ],
        );
    }

    #[test]
    fn a_queue_that_nobody_fetches_any_more_is_an_orphan() {
        let text = |consumer| format!("{}\nconsumers: {{ {consumer} }}", agent_yaml("forward: { to: eu }"));

        check(
            &text("c: { from: eu, graphite: [g] }"),
            &text("c: { from: us, graphite: [h] }"),
            &[
                "Drop a: `eu` deletes the metrics held for replay",
                "Orphan eu: metrics: now to no node, previously to c",
                "Reroute us: metrics: now to c, previously to no node",
                "Reroute c: metrics: now to h:2003, previously to g:2003",
                "Move c: Graphite moves from g:2003 to h:2003, which gets the latest deliveries again. If it has an older \
                 copy of the data, run this once all nodes have the change: packetboat replay --node c --from TIME_OF_COPY",
                "Reload a: systemctl reload packetboat@a",
                "Reload c: systemctl reload packetboat-consumer@c",
            ],
        );
    }

    #[test]
    fn other_prefixes_at_the_next_hop_are_a_reroute() {
        let text = |prefixes| {
            format!(
                "agents:
  a: {{ host: a, forward: {{ to: b, login: a, passcode_file: /p }} }}
  b: {{ host: b, listen: {{ stomp: 0.0.0.0:1 }}, users: {{ a: {{ passcode_hash_file: /h, send: /queue/graphite, role: node, {prefixes} }} }} }}"
            )
        };
        let reroute = "Reroute a: metrics: now to the dead letters of b, previously to b";
        let rejection = "Refuse b: the user `a` may send only a.*; its other lines become dead letters";

        check(
            &text(""),
            &text("prefixes: a."),
            &[rejection, reroute, "Reload b: systemctl reload packetboat@b"],
        );
    }

    #[test]
    fn a_backlog_stays_with_its_link_if_the_default_queue_gets_another_name() {
        let agents = agent_yaml("forward: { to: eu }");
        let old = mesh_with_brokers(&agents);
        let new = mesh_with_brokers(&format!("queue: /queue/new\n{agents}"));

        assert!(
            plan_changes(&old, &new)
                .iter()
                .all(|change| !change.description.contains("backlog"))
        );
    }

    /// The reload lets the new agent's batches keep their sequence numbers.
    #[test]
    fn a_collector_is_reloaded_for_a_new_agent_behind_its_broker() {
        let mesh = |extra_agents: &str| {
            let agents = format!(
                "hub: {{ host: h, collect: mq }}, a: {{ host: a, forward: {{ to: mq }} }}{extra_agents}"
            );
            Topology::parse(&format!(
                "mesh: m\nbrokers: {{ mq: {{ urls: [stomp://mq] }} }}\nagents: {{ {agents} }}"
            ))
            .unwrap()
        };
        let old = mesh("");
        let new = mesh(", b: { host: b, forward: { to: mq } }");

        let reloads = plan_changes(&old, &new)
            .into_iter()
            .filter(|change| change.effect == TopologyChangeEffect::Reload);
        assert_eq!(reloads.map(|change| change.node).collect::<Vec<_>>(), ["hub", ALL_NODES]);
    }

    #[test]
    fn a_consumer_that_gets_or_loses_a_ring_is_restarted() {
        let [single_server, ring] = ["g:2003", "{ ring: [g:2003] }"].map(|graphite| {
            let consumer = format!("consumers: {{ c: {{ from: mq, graphite: {graphite} }} }}");
            Topology::parse(&format!("mesh: m\nbrokers: {{ mq: {{ urls: [stomp://mq] }} }}\n{consumer}"))
                .unwrap()
        });
        let effects = |old, new| {
            plan_changes(old, new)
                .into_iter()
                .map(|change| change.effect)
                .collect::<Vec<_>>()
        };

        assert_eq!(
            effects(&single_server, &ring),
            [TopologyChangeEffect::Reroute, TopologyChangeEffect::Restart]
        );
        assert_eq!(
            effects(&ring, &single_server),
            [TopologyChangeEffect::Orphan, TopologyChangeEffect::Restart]
        );
        assert!(
            ring.consumer("c")
                .unwrap_err()
                .to_string()
                .ends_with("systemctl restart packetboat-consumer@c")
        );
    }
}
