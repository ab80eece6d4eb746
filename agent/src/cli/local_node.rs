//! Finds the nodes on this host, so that commands need no name, directory or address.
//!
//! A node is local if the topology lists it and its spool exists. The spool of a node that was removed from the topology
//! therefore does not count.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::{Result, bail};
use spool::ReadOnlySpool;
use topology::Mesh;
use topology::model::{AgentOrConsumer, ListenProtocol, NodeSettingsRef};

use crate::cli::STATE_ROOT_DIR;

/// The directory of an agent's spool, or of a consumer's dead letters and records.
pub(super) fn node_dir(node: NodeSettingsRef<'_>) -> PathBuf {
    match node.definition {
        AgentOrConsumer::Agent(agent) => agent.spool.dir.clone(),
        AgentOrConsumer::Consumer(_) => Path::new(STATE_ROOT_DIR).join(node.name),
    }
}

/// Returns the nodes of `mesh` that have a spool on this host, running or not.
pub(super) fn find_local_nodes(mesh: &Mesh) -> Vec<NodeSettingsRef<'_>> {
    let mut nodes_by_dir: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for node in mesh.nodes() {
        nodes_by_dir.entry(node_dir(node)).or_default().push(node);
    }

    let mut local_nodes = Vec::new();
    for (dir, nodes) in nodes_by_dir {
        if !may_contain_spool(&dir) {
            continue;
        }

        // Nodes on different hosts may have the same directory.
        if nodes.len() > 1
            && let Some(owner) = read_spool_owner(&dir)
            && let Some(node) = nodes.iter().find(|node| node.name == owner)
        {
            local_nodes.push(*node);
        } else {
            local_nodes.extend(nodes);
        }
    }
    local_nodes
}

/// Returns the only node of this host. A node that has never run is found by its `host`.
pub(super) fn find_only_node(mesh: &Mesh) -> Result<NodeSettingsRef<'_>> {
    let mut nodes = find_local_nodes(mesh);
    if nodes.is_empty() {
        nodes.extend(mesh.nodes().filter(|node| node.host.is_none_or(is_local_host)));
    }
    require_one_node(&nodes)
}

/// Fails unless there is exactly one of the local `nodes`.
pub(super) fn require_one_node<'m>(nodes: &[NodeSettingsRef<'m>]) -> Result<NodeSettingsRef<'m>> {
    match nodes {
        [node] => Ok(*node),
        [] => bail!("found no node of the topology on this host; pass --node NAME"),
        _ => {
            let names: Vec<_> = nodes.iter().map(|node| node.name).collect();
            bail!("found several nodes on this host; pass --node with one of {}", names.join(", "))
        }
    }
}

/// Returns the spool directories in [`STATE_ROOT_DIR`], for use when the topology is unavailable.
pub(super) fn list_default_spool_dirs() -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(STATE_ROOT_DIR) else {
        return Vec::new();
    };

    let mut dirs: Vec<_> = entries.flatten().map(|entry| entry.path()).collect();
    dirs.retain(|dir| !dir.ends_with("lost+found") && may_contain_spool(dir));
    dirs.sort();
    dirs
}

/// A permission error counts as a spool, so that the access that follows reports it.
fn may_contain_spool(dir: &Path) -> bool {
    dir.join("spool.db")
        .try_exists()
        .unwrap_or_else(|error| error.kind() == io::ErrorKind::PermissionDenied)
}

pub(super) fn read_spool_owner(dir: &Path) -> Option<String> {
    ReadOnlySpool::open(dir).ok()?.owner().ok()
}

/// The address at which this host reaches the plaintext listener of a local `node`.
pub(super) fn local_address(node: NodeSettingsRef<'_>, protocol: ListenProtocol) -> Option<SocketAddr> {
    let mut address = node.listen.plain_address(protocol)?;
    match address.ip() {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => address.set_ip(Ipv4Addr::LOCALHOST.into()),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => address.set_ip(Ipv6Addr::LOCALHOST.into()),
        _ => {}
    }
    Some(address)
}

/// Whether `host` is the name or an address of this machine. Does no DNS lookup.
pub(super) fn is_local_host(host: &str) -> bool {
    let name = rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .to_ascii_lowercase();
    let host = host.to_ascii_lowercase();
    match host.parse::<IpAddr>() {
        Ok(ip) => UdpSocket::bind((ip, 0)).is_ok(),
        Err(_) => host == "localhost" || name.split('.').next() == host.split('.').next(),
    }
}
