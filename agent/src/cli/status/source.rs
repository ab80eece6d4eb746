//! Fetches the status of one node: the node at `--url`, the one that `--node` names, or the only one on this host.

use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use forwarder::tls::LazyTlsCredentials;
use serde_json::Value;
use status::NodeStatus;
use status::survey::fetch::{NodeHttpFetcher, NodeQueryTimeouts};
use status::survey::mesh_client::reachable_http_url;
use topology::model::{ListenProtocol, NodeSettingsRef, TlsClientSettings, is_loopback};
use topology::{Mesh, Topology};

use crate::cli::control::query_agent;
use crate::cli::local_node::{find_local_nodes, local_address, node_dir, read_spool_owner};
use crate::cli::tls::TlsArguments;
use crate::cli::{CliError, load_topology, query};
use crate::node::control::ControlRequest;

/// The HTTP address of a node in a default package installation.
const DEFAULT_ADDRESS: &str = "127.0.0.1:9613";
/// Response timeout when querying a single node.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The local node does not respond on its control socket.
#[derive(Debug, thiserror::Error)]
#[error("no node is running with the directory {}; start it, or pass --url", .0.display())]
pub(super) struct NodeStoppedError(PathBuf);

pub(in crate::cli) struct NodeStatusSource {
    pub(in crate::cli) url: String,
    /// The directory of the node that `--node` names, if it is on this host.
    pub(in crate::cli) named_dir: Option<PathBuf>,
    /// The mesh and the name of the node that `--node` names. Another node may be listening on its address.
    expected_identity: Option<(String, String)>,
    /// The directory of a local node without an `http` listener, whose control socket replaces `url`.
    control_dir: Option<PathBuf>,
    tls: TlsClientSettings,
}

impl NodeStatusSource {
    /// Selects the node at `url`, or the node `name` of `topology`. Without either, it selects the node at the default
    /// address, or else the only local node of `topology`.
    pub(in crate::cli) fn select(
        url: Option<&str>,
        name: Option<&str>,
        topology: &Path,
        tls: &TlsArguments,
    ) -> Result<Self, CliError> {
        let mut source = Self {
            url: tls.single_node_url(url.unwrap_or(DEFAULT_ADDRESS))?,
            named_dir: None,
            expected_identity: None,
            control_dir: None,
            tls: tls.client_config(),
        };

        if let Some(name) = name {
            let mesh = load_topology(topology)?;
            let node = mesh
                .node(name)
                .map_err(|error| CliError::no_such_node(topology, &error))?;
            source.select_named_node(&mesh, node, tls)?;
        } else if url.is_none()
            && !tls.has_files()
            && let Ok(mesh) = Topology::load(topology)
            && let [node] = find_local_nodes(&mesh)[..]
            && !is_default_address_in_use()
        {
            source.select_local_node(node);
        }
        Ok(source)
    }

    fn select_named_node(
        &mut self,
        mesh: &Mesh,
        node: NodeSettingsRef<'_>,
        tls: &TlsArguments,
    ) -> Result<()> {
        self.expected_identity = Some((mesh.name.clone(), node.name.to_owned()));
        let dir = node_dir(node);
        let owns_spool = read_spool_owner(&dir).is_some_and(|owner| owner == node.name);

        // An ordinary user cannot read the spool, and `host` may be an alias, so the node itself has to show that it is here.
        if !tls.has_files() {
            self.select_local_node(node);
            if owns_spool || (self.control_dir.is_none() && self.fetch_status_json().is_ok()) {
                self.named_dir = Some(dir);
                return Ok(());
            }
            self.control_dir = None;
        }

        let is_local = owns_spool || node.host.is_none_or(is_loopback);
        if is_local {
            self.named_dir = Some(dir);
        }

        let roster = mesh.roster();
        let member = roster.members.iter().find(|member| member.name == node.name);
        let Some(url) = member.and_then(|member| reachable_http_url(member, tls.has_files(), is_local))
        else {
            bail!(
                "{} does not respond on this host, and has no HTTP listener for other hosts; run the command as root on its host",
                node.name
            );
        };
        self.url = tls.single_node_url(&url)?;
        self.tls = tls.client_config_for_mesh(mesh);
        Ok(())
    }

    fn select_local_node(&mut self, node: NodeSettingsRef<'_>) {
        match local_address(node, ListenProtocol::Status) {
            Some(address) => self.url = format!("http://{address}"),
            None => self.control_dir = Some(node_dir(node)),
        }
    }

    pub(in crate::cli) fn fetch_status(&self) -> Result<NodeStatus> {
        serde_json::from_str(&self.fetch_status_json()?)
            .with_context(|| format!("{} did not return a valid packetboat status", self.url))
    }

    pub(in crate::cli) fn fetch_status_json(&self) -> Result<String> {
        let json = match &self.control_dir {
            Some(dir) => match query_agent::<Value>(dir, &ControlRequest::Status)? {
                Some(status) => format!("{status}\n"),
                None => return Err(NodeStoppedError(dir.clone()).into()),
            },
            None => self.fetch_page("status.json")?,
        };

        if let Some((mesh, name)) = &self.expected_identity {
            let status: Value = serde_json::from_str(&json).unwrap_or_default();
            ensure!(
                status["mesh"] == **mesh && status["name"] == **name,
                "another program than {name} of mesh {mesh} responds at {}; check that {name} is running with this topology",
                self.url
            );
        }
        Ok(json)
    }

    pub(in crate::cli) fn fetch_metrics(&self) -> Result<String> {
        // Only the status shows whether this is the right node.
        if self.expected_identity.is_some() {
            self.fetch_status_json()?;
        }
        self.fetch_page("metrics")
    }

    /// Fetches the HTTP endpoint `page`.
    fn fetch_page(&self, page: &str) -> Result<String> {
        ensure!(self.control_dir.is_none(), "the node has no `http` listener; add one, or pass --url");

        let fetcher = NodeHttpFetcher::new(
            NodeQueryTimeouts { liveness: RESPONSE_TIMEOUT, response: RESPONSE_TIMEOUT },
            LazyTlsCredentials::new(self.tls.clone()),
        );
        Ok(query::block_on(fetcher.fetch(&self.url, page))??)
    }
}

fn is_default_address_in_use() -> bool {
    DEFAULT_ADDRESS
        .parse()
        .is_ok_and(|address| TcpStream::connect_timeout(&address, RESPONSE_TIMEOUT).is_ok())
}
