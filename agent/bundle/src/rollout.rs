//! Orders the hosts for an installation, and generates the script that installs their bundles over SSH.
//!
//! A server must know a login before its client uses it, and a reader must know a site before it accepts that site's
//! metrics. The brokers therefore come first, and every node follows the agents that it connects to and the readers of
//! the brokers that it sends to.
//!
//! A package upgrade goes against the flow of the metrics, whichever side opens the connection: a new agent uses the
//! private queue only if its readers do. The brokers get their bundles before that, because they grant this queue.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::Path;

use anyhow::Result;
use topology::Mesh;
use topology::flows::OutboundServerSettings;
use topology::humanize::ShellWord;
use topology::model::is_loopback;

use super::needs::machine;
use super::output::OutputDir;
use super::report::{BundleKind, Report};

const SCRIPT_TEMPLATE: &str = include_str!("rollout.sh");
const SCRIPT_FILE: &str = "rollout";
const HOST_SCRIPT: &str = include_str!("rollout-host.sh");
const HOST_SCRIPT_FILE: &str = "rollout.host";
/// A copy of the topology file, with which the script detects that the bundles are outdated.
const TOPOLOGY_COPY_FILE: &str = "rollout.topology";

/// Returns the names of the nodes in the stages in which they get their bundles.
pub(super) fn node_stages(mesh: &Mesh) -> Vec<Vec<&str>> {
    let readers = readers_by_source(mesh);
    let is_broker = |name: &str| mesh.brokers.iter().any(|broker| broker.name == name);

    let mut pairs = Vec::new();
    for node in mesh.nodes() {
        for connection in node.outbound_connections() {
            for server in connection.remote_nodes {
                if !is_broker(server) {
                    pairs.push((server, node.name));
                } else if let Some(readers) = readers.get(server)
                    && !readers.contains(&node.name)
                {
                    pairs.extend(readers.iter().map(|&reader| (reader, node.name)));
                }
            }
        }
    }
    sort_into_stages(mesh, &pairs)
}

/// Returns the names of the nodes in the stages in which they are upgraded.
fn upgrade_stages(mesh: &Mesh) -> Vec<Vec<&str>> {
    let readers = readers_by_source(mesh);
    let is_broker = |name: &str| mesh.brokers.iter().any(|broker| broker.name == name);
    let readers_of = |source: &str| readers.get(source).into_iter().flatten().copied();

    let mut pairs = Vec::new();
    for agent in &mesh.agents {
        let sender = agent.name.as_str();
        pairs.extend(readers_of(sender).map(|reader| (reader, sender)));

        for next_hop in agent.forward.iter().flat_map(|link| &link.to) {
            if is_broker(next_hop) {
                pairs.extend(readers_of(next_hop).map(|reader| (reader, sender)));
            } else {
                pairs.push((next_hop.as_str(), sender));
            }
        }
    }
    sort_into_stages(mesh, &pairs)
}

/// Returns the nodes that collect from each broker or agent.
fn readers_by_source(mesh: &Mesh) -> HashMap<&str, Vec<&str>> {
    let mut readers = HashMap::<&str, Vec<&str>>::new();
    for agent in &mesh.agents {
        for link in &agent.collect {
            readers.entry(&link.from).or_default().push(&agent.name);
        }
    }
    for consumer in &mesh.consumers {
        readers.entry(&consumer.from).or_default().push(&consumer.name);
    }
    readers
}

/// Sorts the nodes so that the first of each pair precedes the second. The nodes on one host are in the same stage.
fn sort_into_stages<'m>(mesh: &'m Mesh, pairs: &[(&str, &str)]) -> Vec<Vec<&'m str>> {
    let machines: HashMap<_, _> = mesh.nodes().map(|node| (node.name, machine(node))).collect();

    // For each machine that has no stage yet, the machines that must come first.
    let mut waiting: BTreeMap<_, _> = machines.values().map(|machine| (machine, BTreeSet::new())).collect();
    for (first, second) in pairs {
        if let (Some(first), Some(second)) = (machines.get(first), machines.get(second))
            && first != second
        {
            waiting.entry(second).or_default().insert(first);
        }
    }

    let mut stages = Vec::new();
    while !waiting.is_empty() {
        let mut ready = BTreeSet::new();
        for (&machine, predecessors) in &waiting {
            if !predecessors
                .iter()
                .any(|predecessor| waiting.contains_key(predecessor))
            {
                ready.insert(machine);
            }
        }
        // Machines that wait for each other have no safe order. Those that only wait for them still come later.
        if ready.is_empty() {
            let ancestors: BTreeMap<_, _> = waiting
                .keys()
                .map(|&machine| (machine, find_ancestors(&waiting, machine)))
                .collect();
            for (machine, own_ancestors) in &ancestors {
                if own_ancestors
                    .iter()
                    .all(|ancestor| ancestors[ancestor].contains(machine))
                {
                    ready.insert(machine);
                }
            }
        }

        waiting.retain(|machine, _| !ready.contains(machine));
        let names = mesh.nodes().map(|node| node.name);
        stages.push(names.filter(|name| ready.contains(&machines[name])).collect());
    }
    stages
}

/// Returns the keys of `predecessors` that `start` waits for, directly or through others.
fn find_ancestors<T: Ord + Copy>(predecessors: &BTreeMap<T, BTreeSet<T>>, start: T) -> BTreeSet<T> {
    let mut ancestors = BTreeSet::new();
    let mut unvisited = vec![start];
    while let Some(next) = unvisited.pop() {
        for &predecessor in &predecessors[&next] {
            if predecessors.contains_key(&predecessor) && ancestors.insert(predecessor) {
                unvisited.push(predecessor);
            }
        }
    }
    ancestors
}

/// The bundles that one command installs on one host.
#[derive(Default)]
struct Step<'a> {
    archives: Vec<&'a str>,
    /// The archives of the brokers and agents that its nodes connect to.
    servers: BTreeSet<String>,
}

/// Writes the scripts for the bundles in `report`.
pub(super) fn write_script(
    dir: &OutputDir,
    mesh: &Mesh,
    topology_file: &Path,
    report: &mut Report,
) -> Result<()> {
    let mut servers_by_archive = HashMap::<_, BTreeSet<_>>::new();
    let mut databases = BTreeSet::new();
    for node in mesh.nodes() {
        let servers = servers_by_archive.entry(format!("{}.tar", node.name)).or_default();
        for connection in node.outbound_connections() {
            servers.extend(connection.remote_nodes.iter().map(|name| format!("{name}.tar")));
            if matches!(connection.server, OutboundServerSettings::Database(_)) {
                databases.extend(connection.server.endpoints().iter().map(ToString::to_string));
            }
        }
    }

    // Hosts and archives need no quoting, because the topology restricts their characters.
    let mut lines = Vec::new();
    let mut node_steps = BTreeMap::<(usize, &str), Step<'_>>::new();
    let mut prometheus_archive = None;
    let mut manual_archives = Vec::new();
    let mut all_hosts = BTreeSet::new();

    for bundle in &report.bundles {
        let archive = bundle.archive.as_str();
        let hosts: Vec<&str> = bundle
            .hosts
            .iter()
            .map(String::as_str)
            .filter(|host| !is_loopback(host))
            .collect();
        all_hosts.extend(&hosts);

        match bundle.kind {
            BundleKind::Prometheus => prometheus_archive = Some(archive),
            _ if hosts.is_empty() => manual_archives.push(archive),
            // A broker's bundle may restart it, so each host of a cluster is a stage of its own.
            BundleKind::Broker => {
                for host in hosts {
                    lines.push(format!("{} broker {host} - {archive}", lines.len()));
                }
            }
            BundleKind::Node { stage } => {
                let step = node_steps.entry((stage, hosts[0])).or_default();
                step.archives.push(archive);
                step.servers
                    .extend(servers_by_archive.remove(archive).unwrap_or_default());
            }
        }
    }

    let first_node_stage = lines.len();
    for ((stage, host), step) in node_steps {
        let servers = Vec::from_iter(step.servers).join(",");
        let servers = if servers.is_empty() { "-" } else { &servers };
        lines.push(format!(
            "{} nodes {host} {servers} {}",
            first_node_stage + stage,
            step.archives.join(" ")
        ));
    }
    if let Some(archive) = prometheus_archive {
        let last_stage = first_node_stage + mesh.nodes().count();
        lines.push(format!("{last_stage} prometheus ${{prometheus_host:--}} - {archive}"));
    }

    // The topology may have come from a pipe.
    if topology_file.is_file() {
        dir.write(TOPOLOGY_COPY_FILE, &std::fs::read(topology_file)?)?;
    }

    let mut upgrade_order = Vec::new();
    for name in upgrade_stages(mesh).concat() {
        if let Some(host) = machine(mesh.node(name)?)
            && !upgrade_order.contains(&host)
        {
            upgrade_order.push(host);
        }
    }

    let all_hosts: Vec<&str> = all_hosts.into_iter().collect();
    let script = SCRIPT_TEMPLATE
        .replace("@STEPS@", &lines.join("\n"))
        .replace("@VERSION@", env!("CARGO_PKG_VERSION"))
        .replace("@HOSTS@", &all_hosts.join(" "))
        .replace("@UPGRADE_ORDER@", &upgrade_order.join(" "))
        .replace("@DATABASES@", &Vec::from_iter(databases).join(" "))
        .replace("@MANUAL_ARCHIVES@", &manual_archives.join(" "))
        .replace("@TOPOLOGY@", &ShellWord::from_path(&std::path::absolute(topology_file)?).to_string());
    dir.write_script(SCRIPT_FILE, &script)?;
    dir.write(HOST_SCRIPT_FILE, HOST_SCRIPT.as_bytes())?;

    if !all_hosts.is_empty() {
        report.rollout_script = Some(dir.path(SCRIPT_FILE));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use topology::Topology;

    use super::*;

    #[test]
    fn bundles_go_to_servers_and_readers_first_and_upgrades_against_the_flow() {
        let mesh = Topology::parse(
            "mesh: m
x-hub: &hub { open: true, listen: { stomp: 0.0.0.0:61613 } }
brokers: { mq: { urls: [stomp://mq] } }
agents:
  site: { host: site, forward: hub }
  hub: { <<: *hub, host: hub, collect: dmz, forward: mq }
  dmz: { <<: *hub, host: dmz }
consumers:
  c1: { host: graphite, from: mq, graphite: [graphite] }
  c2: { host: graphite, from: mq, graphite: [graphite] }",
        )
        .unwrap();

        assert_eq!(node_stages(&mesh), [&["dmz", "c1", "c2"][..], &["hub"], &["site"]]);
        assert_eq!(upgrade_stages(&mesh), [&["c1", "c2"][..], &["hub"], &["site", "dmz"]]);
    }

    #[test]
    fn a_sender_is_upgraded_after_readers_that_wait_for_each_other() {
        let mesh = Topology::parse(
            "mesh: m
brokers: { mq: { urls: [stomp://mq] } }
agents:
  site: { host: site, forward: mq }
  a1: { host: db1, forward: mq }
  a2: { host: db2, forward: mq }
consumers:
  c1: { host: db1, from: mq, graphite: [graphite] }
  c2: { host: db2, from: mq, graphite: [graphite] }",
        )
        .unwrap();

        assert_eq!(upgrade_stages(&mesh), [&["a1", "a2", "c1", "c2"][..], &["site"]]);
    }
}
