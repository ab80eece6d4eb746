//! Selects the spool that a `packetboat spool` command works on.

use std::io::{self, Write};
use std::path::{Path, PathBuf};

use anyhow::{anyhow, ensure};
use topology::Mesh;

use crate::cli::control::may_agent_be_running;
use crate::cli::local_node::{
    find_local_nodes, list_default_spool_dirs, node_dir, read_spool_owner, require_one_node,
};
use crate::cli::{CliError, DEFAULT_TOPOLOGY_FILE, load_topology};

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct SpoolSelectorArguments {
    /// The spool directory (`spool.dir` in the topology); defaults to the spool of the only node on this host
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// The node name, if this host has several nodes
    #[arg(long, value_name = "NAME", conflicts_with = "dir")]
    node: Option<String>,
    /// The topology file
    #[arg(short, long, value_name = "FILE", default_value = DEFAULT_TOPOLOGY_FILE)]
    topology: PathBuf,
}

impl SpoolSelectorArguments {
    /// Returns the spool directory. Never chooses between two nodes, even if only one is running.
    pub(super) fn find_dir(&self) -> Result<PathBuf, CliError> {
        if let Some(dir) = &self.dir {
            return Ok(dir.clone());
        }

        let mesh = match load_topology(&self.topology) {
            Err(CliError::InvalidTopology(errors)) => {
                return Err(CliError::InvalidTopology(format!(
                    "{errors}\nto work without the topology, pass --dir"
                )));
            }
            result => result?,
        };
        if let Some(name) = &self.node {
            return Ok(self.find_named_node_dir(&mesh, name)?);
        }

        let nodes = find_local_nodes(&mesh);
        if nodes.is_empty() {
            return Err(anyhow!(
                "no node from {} has a spool on this host; pass --dir",
                self.topology.display()
            )
            .into());
        }
        Ok(self.find_named_node_dir(&mesh, require_one_node(&nodes)?.name)?)
    }

    /// Like [`Self::find_dir`], for a command that changes nothing. If the installed topology is invalid, it falls back
    /// to the only spool in the default location, or the only one in use.
    pub(super) fn find_dir_to_read(&self) -> Result<PathBuf, CliError> {
        let result = self.find_dir();
        let uses_defaults = self.node.is_none() && self.topology == Path::new(DEFAULT_TOPOLOGY_FILE);
        if !uses_defaults || !matches!(result, Err(CliError::InvalidTopology(_))) {
            return result;
        }

        let mut dirs = list_default_spool_dirs();
        if dirs.len() > 1 {
            dirs.retain(|dir| may_agent_be_running(dir));
        }
        let [dir] = &dirs[..] else { return result };
        writeln!(
            io::stderr(),
            "warning: cannot load {DEFAULT_TOPOLOGY_FILE}; reading the spool in {}",
            dir.display()
        )?;
        Ok(dir.clone())
    }

    fn find_named_node_dir(&self, mesh: &Mesh, name: &str) -> anyhow::Result<PathBuf> {
        let Some(node) = mesh.nodes().find(|node| node.name == name) else {
            return Err(anyhow!(
                "{} has no node `{name}`; for a removed node, pass --dir",
                self.topology.display()
            ));
        };

        // Nodes on different hosts may have the same directory.
        let dir = node_dir(node);
        if let Some(owner) = read_spool_owner(&dir) {
            ensure!(
                owner == name,
                "{} belongs to {owner} on this host; run the command on the host of {name}, or pass --dir",
                dir.display()
            );
        }
        Ok(dir)
    }
}
