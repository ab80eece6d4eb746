//! Orders the hosts for an installation, and generates the script that installs their bundles over SSH.
//!
//! A server must know a login before its client uses it, and a reader must know a site before it accepts that site's
//! metrics. The brokers therefore come first, and every node follows the agents that it connects to and the readers of
//! the brokers that it sends to.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::Path;

use anyhow::Result;
use forwarder::humanize::ShellWord;
use sha2::{Digest as _, Sha256};
use topology::Mesh;
use topology::model::is_loopback;

use super::needs::machine;
use super::output::OutputDir;
use super::report::{BundleKind, Report, WrittenBundle};

const SCRIPT_TEMPLATE: &str = include_str!("rollout.sh");
const SCRIPT_FILE: &str = "rollout";
/// A copy of the topology file, with which the script detects that the bundles are outdated.
const TOPOLOGY_COPY_FILE: &str = "rollout.topology";
/// The script records in this directory what each host has installed.
const INSTALLED_DIR: &str = "installed";

/// Returns the names of the nodes in stages. The nodes on one host are in the same stage.
pub(super) fn node_stages(mesh: &Mesh) -> Vec<Vec<&str>> {
    let machines: HashMap<_, _> = mesh.nodes().map(|node| (node.name, machine(node))).collect();

    let mut readers = HashMap::<&str, Vec<&str>>::new();
    for agent in &mesh.agents {
        for link in &agent.collect {
            readers.entry(&link.from).or_default().push(&agent.name);
        }
    }
    for consumer in &mesh.consumers {
        readers.entry(&consumer.from).or_default().push(&consumer.name);
    }

    // For each machine that has no stage yet, the machines that must come first.
    let mut waiting = BTreeMap::<_, BTreeSet<_>>::new();
    for node in mesh.nodes() {
        let predecessors = waiting.entry(&machines[node.name]).or_default();
        for server in node
            .outbound_connections()
            .into_iter()
            .flat_map(|connection| connection.remote_nodes)
        {
            if let Some(machine) = machines.get(server) {
                predecessors.insert(machine);
            } else if let Some(readers) = readers.get(server)
                && !readers.contains(&node.name)
            {
                predecessors.extend(readers.iter().map(|reader| &machines[reader]));
            }
        }
        predecessors.remove(&machines[node.name]);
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
        // Machines that wait for each other have no safe order.
        if ready.is_empty() {
            ready.extend(waiting.keys());
        }

        waiting.retain(|machine, _| !ready.contains(machine));
        let names = mesh.nodes().map(|node| node.name);
        stages.push(names.filter(|name| ready.contains(&machines[name])).collect());
    }
    stages
}

/// The bundles that one command installs on one host.
struct Step<'a> {
    host: &'a str,
    bundles: Vec<&'a WrittenBundle>,
}

impl Step<'_> {
    fn digest(&self) -> String {
        let mut hasher = Sha256::new();
        for bundle in &self.bundles {
            hasher.update(bundle.digest);
        }
        hasher.finalize().iter().map(|byte| format!("{byte:02x}")).collect()
    }

    /// The digest that the script has recorded after its last installation.
    fn installed_digest(&self, dir: &OutputDir) -> Result<Option<Vec<u8>>> {
        dir.read(&format!("{INSTALLED_DIR}/{}_{}", self.host, self.bundles[0].archive))
    }

    /// Hosts and archives need no quoting, because the topology restricts their characters.
    fn to_script_line(&self, function: &str) -> String {
        let archives: Vec<&str> = self.bundles.iter().map(|bundle| bundle.archive.as_str()).collect();
        format!("visit {function} {} {} {}\n", self.host, self.digest(), archives.join(" "))
    }
}

/// Writes the script for the bundles in `report`, and records there which hosts it will visit.
pub(super) fn write_script(dir: &OutputDir, topology_file: &Path, report: &mut Report) -> Result<()> {
    let mut broker_steps = Vec::new();
    let mut node_steps = BTreeMap::<usize, BTreeMap<&str, Step<'_>>>::new();
    let mut prometheus_line = String::new();
    let mut manual_archives = Vec::new();

    for bundle in &report.bundles {
        let hosts: Vec<&str> = bundle
            .hosts
            .iter()
            .map(String::as_str)
            .filter(|host| !is_loopback(host))
            .collect();
        match bundle.kind {
            BundleKind::Prometheus => {
                let step = Step { host: "\"$prometheus_host\"", bundles: vec![bundle] };
                prometheus_line = step.to_script_line("install_server");
            }
            _ if hosts.is_empty() => manual_archives.push(bundle.archive.as_str()),
            BundleKind::Broker => {
                broker_steps.extend(hosts.into_iter().map(|host| Step { host, bundles: vec![bundle] }));
            }
            BundleKind::Node { stage } => {
                let steps = node_steps.entry(stage).or_default();
                let step = steps
                    .entry(hosts[0])
                    .or_insert(Step { host: hosts[0], bundles: Vec::new() });
                step.bundles.push(bundle);
            }
        }
    }

    // A broker's bundle may restart it, so each host of a cluster is a stage of its own.
    let mut stages = Vec::new();
    for step in broker_steps {
        stages.push(("install_server", vec![step]));
    }
    for steps in node_steps.into_values() {
        stages.push(("install_nodes", steps.into_values().collect()));
    }

    let mut stage_scripts = Vec::new();
    let mut all_hosts = BTreeSet::new();
    let mut pending_hosts = BTreeSet::new();
    for (function, steps) in stages {
        // New hosts come first, because their readers report them as stalled until they have started.
        let mut new_lines = String::new();
        let mut other_lines = String::new();
        for step in steps {
            let installed_digest = step.installed_digest(dir)?;
            let lines = if installed_digest.is_none() {
                &mut new_lines
            } else {
                &mut other_lines
            };
            *lines += &step.to_script_line(function);

            all_hosts.insert(step.host);
            if installed_digest != Some(step.digest().into_bytes()) {
                pending_hosts.insert(step.host.to_owned());
            }
        }
        stage_scripts.push(new_lines + &other_lines);
    }

    // The topology may have come from a pipe.
    if topology_file.is_file() {
        dir.write(TOPOLOGY_COPY_FILE, &std::fs::read(topology_file)?)?;
    }

    let script = SCRIPT_TEMPLATE
        .replace("# @STAGES@\n", &stage_scripts.join("stop_after_failures\n"))
        .replace("# @PROMETHEUS@\n", &prometheus_line)
        .replace("@HOSTS@", &Vec::from_iter(all_hosts).join(" "))
        .replace("@MANUAL_ARCHIVES@", &manual_archives.join(" "))
        .replace("@TOPOLOGY@", &ShellWord::from_path(&std::path::absolute(topology_file)?).to_string());
    dir.write_script(SCRIPT_FILE, &script)?;

    report.rollout_script = dir.path(SCRIPT_FILE);
    report.pending_hosts = pending_hosts;
    Ok(())
}

#[cfg(test)]
mod tests {
    use topology::Topology;

    use super::*;

    #[test]
    fn servers_and_readers_come_before_their_senders() {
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
    }
}
