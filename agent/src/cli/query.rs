//! Shared support for commands that query nodes: the async runtime, and the options for querying a whole mesh.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;
use forwarder::tls::LazyTlsCredentials;
use rustix::process::{Resource, getrlimit};
use serde::de::DeserializeOwned;
use status::survey::fetch::{NodeHttpFetcher, NodeQueryError, NodeQueryTimeouts};
use status::survey::mesh_client::{MeshStatusClient, SurveyVantagePoint};
use tokio::runtime::Builder;
use topology::Mesh;
use topology::model::RosterMember;

use crate::cli::escape::EscapedLine;
use crate::cli::tls::TlsArguments;

/// The default for `--timeout`. Chosen so that a command finishes within 5 s, even with thousands of nodes.
pub(super) const DEFAULT_QUERY_TIMEOUT: &str = "3s";
const MAX_QUERY_TIMEOUT: Duration = Duration::from_secs(3600);
/// File descriptors reserved for the rest of the command.
const RESERVED_FILE_DESCRIPTORS: usize = 64;

/// The responses by node name, and the errors for nodes that did not respond.
type NodeQueryResults<T> = (BTreeMap<String, T>, BTreeMap<String, String>);

/// Options for querying nodes.
#[derive(Debug, Clone, Copy)]
pub(super) struct NodeQueryOptions<'a> {
    pub(super) timeouts: NodeQueryTimeouts,
    /// Address overrides, by node name.
    pub(super) url_overrides: &'a [(String, String)],
    pub(super) tls: &'a TlsArguments,
}

/// Parses the address of a node, such as `eu=127.0.0.1:9700`.
pub(super) fn parse_url_override(text: &str) -> Result<(String, String), &'static str> {
    let (node, url) = text
        .split_once('=')
        .ok_or("expected NODE=URL, such as eu=127.0.0.1:9700")?;
    Ok((node.to_owned(), url.to_owned()))
}

/// Parses the timeout after which a node counts as unreachable.
pub(super) fn parse_timeout(text: &str) -> Result<Duration, &'static str> {
    match humantime::parse_duration(text) {
        Ok(timeout) if !timeout.is_zero() && timeout <= MAX_QUERY_TIMEOUT => Ok(timeout),
        _ => Err("expected a duration of up to 1h, such as 20s"),
    }
}

/// Runs `future` on a new runtime.
pub(super) fn block_on<T>(future: impl Future<Output = T>) -> Result<T> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let output = runtime.block_on(future);
    // Do not wait for DNS lookups or file reads that are still running on blocking threads.
    runtime.shutdown_background();
    Ok(output)
}

/// Formats the reason why a node did not respond, on one line.
pub(super) fn format_query_error(error: &NodeQueryError) -> String {
    EscapedLine(error).to_string()
}

impl NodeQueryOptions<'_> {
    /// Returns a client that queries `members` as concurrently as the file descriptor limit allows.
    pub(super) fn build_client(&self, mesh: &Mesh, members: &[RosterMember]) -> MeshStatusClient {
        // The first `--url` for a node wins.
        let urls = self
            .url_overrides
            .iter()
            .rev()
            .map(|(node, url)| (node.clone(), self.tls.url_with_scheme(url)));
        let location =
            SurveyVantagePoint::Command { urls: urls.collect(), prefers_tls: self.tls.has_files() };

        let file_limit = getrlimit(Resource::Nofile)
            .current
            .and_then(|limit| usize::try_from(limit).ok());
        let available_files = file_limit
            .unwrap_or(usize::MAX)
            .saturating_sub(RESERVED_FILE_DESCRIPTORS);

        let fetcher = NodeHttpFetcher::new(
            self.timeouts,
            LazyTlsCredentials::new(self.tls.client_config_for_mesh(mesh)),
        )
        .with_timeout_advice("; on a slow link, increase --timeout");
        MeshStatusClient::new(&mesh.name, location, fetcher).with_fd_budget(available_files, members)
    }

    /// Queries the endpoint `endpoint` on all `members` of `mesh`.
    pub(super) fn query_all<T: DeserializeOwned>(
        &self,
        mesh: &Mesh,
        members: &[RosterMember],
        endpoint: &str,
    ) -> Result<NodeQueryResults<T>> {
        let mut responses = BTreeMap::new();
        let mut errors = BTreeMap::new();
        let on_result = |member: &RosterMember, result| match result {
            Ok(response) => {
                responses.insert(member.name.clone(), response);
            }
            Err(error) => {
                errors.insert(member.name.clone(), format_query_error(&error));
            }
        };

        block_on(
            self.build_client(mesh, members)
                .query_all(members.iter().collect(), endpoint, on_result),
        )?;
        Ok((responses, errors))
    }
}
