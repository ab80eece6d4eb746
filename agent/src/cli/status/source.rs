//! Fetches the status of one node: the node at `--url`, or the only node on this host.

use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use forwarder::tls::LazyTlsCredentials;
use status::NodeStatus;
use status::survey::fetch::{NodeHttpFetcher, NodeQueryTimeouts};
use topology::Topology;
use topology::model::ListenProtocol;

use crate::cli::control::query_agent;
use crate::cli::local_node::{find_local_nodes, local_address, node_dir};
use crate::cli::query;
use crate::cli::tls::TlsArguments;
use crate::node::control::ControlRequest;

/// The HTTP address of a node in a default package installation.
const DEFAULT_URL: &str = "127.0.0.1:9613";
/// Response timeout when querying a single node.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The local node does not respond on its control socket.
#[derive(Debug, thiserror::Error)]
#[error("no node is running with the directory {}; start it, or pass --url", .0.display())]
pub(super) struct NodeStoppedError(PathBuf);

pub(in crate::cli) struct NodeStatusSource<'a> {
    pub(in crate::cli) url: String,
    /// The directory of a local node without an `http` listener, whose control socket replaces `url`.
    control_dir: Option<PathBuf>,
    tls: &'a TlsArguments,
}

impl<'a> NodeStatusSource<'a> {
    /// Selects the node at `url`, or else the node at the default address, or else the only local node of `topology`.
    pub(in crate::cli) fn select(url: Option<&str>, topology: &Path, tls: &'a TlsArguments) -> Self {
        let mut source = Self {
            url: url.unwrap_or(DEFAULT_URL).to_owned(),
            control_dir: None,
            tls,
        };
        if url.is_some() || tls.has_files() {
            return source;
        }

        if let Ok(mesh) = Topology::load(topology)
            && let [node] = find_local_nodes(&mesh)[..]
        {
            match local_address(node, ListenProtocol::Status) {
                Some(address) if address.to_string() == DEFAULT_URL => {}
                _ if is_default_address_in_use() => {}
                Some(address) => source.url = address.to_string(),
                None => source.control_dir = Some(node_dir(node)),
            }
        }
        source
    }

    pub(in crate::cli) fn fetch_status(&self) -> Result<NodeStatus> {
        serde_json::from_str(&self.fetch_status_json()?)
            .with_context(|| format!("{} did not return a valid packetboat status", self.url))
    }

    pub(in crate::cli) fn fetch_status_json(&self) -> Result<String> {
        let Some(dir) = &self.control_dir else {
            return self.fetch_page("status.json");
        };
        match query_agent::<serde_json::Value>(dir, &ControlRequest::Status)? {
            Some(status) => Ok(format!("{status}\n")),
            None => Err(NodeStoppedError(dir.clone()).into()),
        }
    }

    /// Fetches the HTTP endpoint `page`.
    pub(in crate::cli) fn fetch_page(&self, page: &str) -> Result<String> {
        anyhow::ensure!(
            self.control_dir.is_none(),
            "the node has no `http` listener; add one, or pass --url"
        );

        let fetcher = NodeHttpFetcher::new(
            NodeQueryTimeouts { liveness: RESPONSE_TIMEOUT, response: RESPONSE_TIMEOUT },
            LazyTlsCredentials::new(self.tls.client_config()),
        );
        let url = self.tls.single_node_url(&self.url)?;
        Ok(query::block_on(fetcher.fetch(&url, page))??)
    }
}

fn is_default_address_in_use() -> bool {
    DEFAULT_URL
        .parse()
        .is_ok_and(|address| TcpStream::connect_timeout(&address, RESPONSE_TIMEOUT).is_ok())
}
