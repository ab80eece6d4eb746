//! Finds the nodes that an installation affects, and protects them. All nodes on a host share one topology file.

use std::collections::BTreeSet;
use std::path::Path;

use ::topology::Mesh;
use ::topology::model::NodeSettingsRef;
use ::topology::plan::{PlannedChange, TopologyChangeEffect, plan_changes};
use anyhow::{Result, bail, ensure};
use bundle::node_files::node_files;

use super::contents::BundleContents;
use super::files::{FileChanges, can_service_user_access};
use super::output::report;
use super::units::{Action, Unit, UnitChange, query_status, runs_this_release, runs_topology};
use crate::cli::control::may_agent_be_running;
use crate::cli::local_node::{find_local_nodes, node_dir};
use crate::cli::topology::plan::repair::plan_repair;
use crate::node::SYSTEMD_CREDENTIALS_DIR;

/// The unit that the package enables.
const EXAMPLE_UNIT: &str = "packetboat@edge";

/// The nodes on this host.
pub(super) struct LocalNodes<'m> {
    /// The nodes of the bundles, and the other nodes that are enabled or active, as the new topology defines them.
    pub(super) nodes: Vec<NodeSettingsRef<'m>>,
    /// The package's example agent, if it must be stopped.
    pub(super) example: Option<Unit>,
    units: Vec<Unit>,
}

/// Whether `mesh` is only the package's agent, which still has the placeholder for its next hop.
pub(super) fn is_packaged_example(mesh: &Mesh) -> bool {
    let [agent] = mesh.agents.as_slice() else { return false };
    let connections = agent.outbound_connections();
    let [connection] = connections.as_slice() else {
        return false;
    };

    agent.systemd_unit() == EXAMPLE_UNIT
        && !agent.serve
        && mesh.consumers.is_empty()
        && connection
            .server
            .endpoints()
            .iter()
            .all(|endpoint| endpoint.host.ends_with(".invalid"))
}

impl<'m> LocalNodes<'m> {
    /// Fails if the new topology lacks a node that one of `units` runs.
    pub(super) fn find(
        contents: &'m BundleContents,
        old_mesh: Option<&Mesh>,
        units: Vec<Unit>,
    ) -> Result<Self> {
        let mut nodes: Vec<_> = contents
            .mesh
            .nodes()
            .filter(|node| contents.node_names.contains(node.name))
            .collect();
        let is_example_unused = old_mesh
            .is_some_and(|mesh| is_packaged_example(mesh) || find_by_unit(mesh, EXAMPLE_UNIT).is_none());

        let mut example = None;
        for unit in &units {
            let name = &unit.name;
            if nodes.iter().any(|node| node.systemd_unit() == *name) {
                continue;
            }

            if name == EXAMPLE_UNIT && is_example_unused {
                example = Some(unit.clone());
            } else if let Some(node) = find_by_unit(&contents.mesh, name) {
                nodes.push(node);
            } else {
                bail!(
                    "this host runs {name}, which the bundle's topology does not define; add it to the topology, or let \
                     it deliver its backlog and run: systemctl disable --now {name}"
                );
            }
        }
        Ok(Self { nodes, example, units })
    }

    /// Returns the unit of `node`.
    pub(super) fn unit(&self, node: NodeSettingsRef<'_>) -> Unit {
        let name = node.systemd_unit();
        match self.units.iter().find(|unit| unit.name == name) {
            Some(unit) => unit.clone(),
            None => Unit { name, ..Unit::default() },
        }
    }

    /// Fails if `changes` replace the credentials of a node whose bundle is not being installed.
    pub(super) fn check_shared_files(&self, contents: &BundleContents, changes: &FileChanges) -> Result<()> {
        for &node in &self.nodes {
            if contents.node_names.contains(node.name) {
                continue;
            }
            for file in node_files(&contents.mesh, node) {
                ensure!(
                    !changes.overwrites(file.path),
                    "the bundle replaces {}, which {} on this host also uses; check that this is the right host, and \
                     install the bundles of both nodes in one command",
                    file.path.display(),
                    node.systemd_unit()
                );
            }
        }
        Ok(())
    }

    /// Fails unless the nodes will be able to read all their files, including those that no bundle contains.
    pub(super) fn check_host_files(&self, contents: &BundleContents, has_service_user: bool) -> Result<()> {
        let mut required_paths = BTreeSet::<&Path>::new();
        for &node in &self.nodes {
            for file in node_files(&contents.mesh, node) {
                if contents.credentials.contains_key(file.path) {
                    required_paths.extend(file.path.ancestors().find(|path| path.is_dir()));
                } else if !file.path.starts_with(SYSTEMD_CREDENTIALS_DIR) {
                    ensure!(
                        file.path.is_file(),
                        "{} needs {}, which is neither in a bundle nor on this host; create that file first",
                        node.name,
                        file.path.display()
                    );
                    required_paths.insert(file.path);
                }
            }
        }

        for path in required_paths {
            ensure!(
                !has_service_user || can_service_user_access(path)?,
                "the user packetboat cannot read {}; give the group packetboat access to it",
                path.display()
            );
        }
        Ok(())
    }

    /// Prints the effects of the topology change on this host. Fails if one may lose metrics.
    pub(super) fn check_plan(
        &self,
        old_mesh: Option<&Mesh>,
        new_mesh: &Mesh,
        allow_loss: bool,
    ) -> Result<()> {
        use TopologyChangeEffect::{Filter, Move, Note, Reroute};

        let plan = match old_mesh {
            Some(old_mesh) => plan_changes(old_mesh, new_mesh),
            None => plan_repair(new_mesh),
        };

        let mut may_lose_metrics = false;
        for PlannedChange { effect, node: name, description, .. } in plan {
            // Effects on brokers and on the whole mesh concern every host.
            let is_node = old_mesh
                .into_iter()
                .flat_map(Mesh::nodes)
                .chain(new_mesh.nodes())
                .any(|node| node.name == name);
            if is_node && !self.nodes.iter().any(|node| node.name == name) {
                continue;
            }

            may_lose_metrics |= effect.may_lose_metrics();
            if effect.may_lose_metrics() || matches!(effect, Filter | Reroute | Move | Note) {
                report(format_args!("{effect:7}  {name}  {description}"));
            }
        }

        ensure!(
            allow_loss || !may_lose_metrics,
            "the upper-case effects above may lose metrics; follow their advice, and then add --allow-loss"
        );
        Ok(())
    }

    /// Returns the unit changes in order. The example agent stops first, because it holds the default ports.
    pub(super) fn plan_units(
        &self,
        contents: &BundleContents,
        old_mesh: Option<&Mesh>,
        files: &FileChanges,
        restarts_all: bool,
    ) -> Vec<UnitChange<'m>> {
        let plan = old_mesh
            .map(|mesh| plan_changes(mesh, &contents.mesh))
            .unwrap_or_default();

        let mut changes = Vec::new();
        if let Some(unit) = self.example.clone() {
            changes.push(UnitChange {
                unit,
                action: Action::Retire,
                should_enable: false,
                node: None,
            });
        }

        for &node in &self.nodes {
            let unit = self.unit(node);
            let has_bundle = contents.node_names.contains(node.name);
            if !has_bundle && !unit.is_active {
                continue;
            }

            let should_enable = has_bundle && !unit.is_enabled;
            let has_new_files = node_files(&contents.mesh, node)
                .iter()
                .any(|file| files.paths().any(|path| path == file.path));

            let must_restart = restarts_all
                || plan
                    .iter()
                    .any(|change| change.node == node.name && change.effect == TopologyChangeEffect::Restart);
            let action = if !unit.is_active {
                Action::Start
            } else if !must_restart
                && let Some(status) = query_status(&node_dir(node)).filter(runs_this_release)
            {
                if runs_topology(&status, &contents.fingerprint) && !has_new_files && !should_enable {
                    continue;
                }
                Action::Reload
            } else {
                Action::Restart
            };
            changes.push(UnitChange { unit, action, should_enable, node: Some(node) });
        }
        changes
    }
}

/// Infers the units from the spools, for a host without systemd. A stopped node counts only if the new topology puts it
/// on the host of a bundle's node.
pub(super) fn infer_units(contents: &BundleContents, old_mesh: Option<&Mesh>) -> Vec<Unit> {
    let mesh = &contents.mesh;
    let hosts: Vec<_> = mesh
        .nodes()
        .filter(|node| contents.node_names.contains(node.name))
        .map(|node| node.host)
        .collect();

    let mut units = Vec::new();
    for node in find_local_nodes(old_mesh.unwrap_or(mesh)) {
        let name = node.systemd_unit();
        let stays_here = find_by_unit(mesh, &name).is_some_and(|node| hosts.contains(&node.host));
        if stays_here || may_agent_be_running(&node_dir(node)) {
            units.push(Unit { name, ..Unit::default() });
        }
    }
    units
}

/// Returns the node that `unit` runs.
pub(super) fn find_by_unit<'m>(mesh: &'m Mesh, unit: &str) -> Option<NodeSettingsRef<'m>> {
    mesh.nodes().find(|node| node.systemd_unit() == unit)
}

#[cfg(test)]
mod tests {
    use ::topology::Topology;

    use super::*;

    #[test]
    fn the_packaged_agent_is_an_example_until_it_has_a_next_hop() {
        let packaged = include_str!("../../../../../deploy/topology.yaml");
        assert!(is_packaged_example(&Topology::parse(packaged).unwrap()));
        assert!(!is_packaged_example(&Topology::parse(&packaged.replace(".invalid", ".net")).unwrap()));
    }
}
