//! Determines the HTTP address of each node in a mesh, and queries the nodes concurrently.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr, UdpSocket};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use topology::model::{Endpoint, RosterMember};

use super::fetch::{NodeHttpFetcher, NodeQueryError, NodeQueryErrorKind, NodeQueryTimeouts};

/// A request uses up to two connections.
const FDS_PER_NODE: usize = 2;
/// A TLS connection uses a second file descriptor during its handshake.
const FDS_PER_NODE_WITH_TLS: usize = 2 * FDS_PER_NODE;

/// The vantage point of a survey.
#[derive(Debug, Clone)]
pub enum SurveyVantagePoint {
    /// A CLI command, on a machine that may not be in the topology.
    Command {
        /// Address overrides by node name, such as local tunnel endpoints.
        urls: HashMap<String, String>,
        /// Whether to use HTTPS for a node that also offers HTTP.
        prefers_tls: bool,
    },
    /// A node of the mesh.
    Node {
        /// See [`RosterMember::machine_name`].
        machine: Option<String>,
        /// Whether the node can present a client certificate.
        has_certificate: bool,
    },
}

/// Queries the nodes of one mesh.
#[derive(Debug)]
pub struct MeshStatusClient {
    mesh: String,
    vantage_point: SurveyVantagePoint,
    fetcher: NodeHttpFetcher,
    max_concurrency: usize,
}

/// A node's HTTP address.
#[derive(Debug, PartialEq, Eq)]
struct NodeHttpUrl {
    url: String,
    /// Whether the address only reaches the node from its own machine.
    is_loopback: bool,
}

/// The identity of the responding node, included in every response.
#[derive(Debug, Deserialize)]
struct RespondingNodeIdentity {
    mesh: String,
    name: String,
}

impl MeshStatusClient {
    /// Queries one node at a time unless [`Self::with_fd_budget`] raises the concurrency.
    pub fn new(mesh: &str, vantage_point: SurveyVantagePoint, fetcher: NodeHttpFetcher) -> Self {
        Self {
            mesh: mesh.to_owned(),
            vantage_point,
            fetcher,
            max_concurrency: 1,
        }
    }

    /// Sets the concurrency so that querying `members` uses at most `max_files` file descriptors.
    pub fn with_fd_budget(self, max_files: usize, members: &[RosterMember]) -> Self {
        let has_tls = members.iter().any(|member| {
            self.node_http_url(member)
                .is_ok_and(|address| address.url.starts_with("https"))
        });
        let files_per_node = if has_tls { FDS_PER_NODE_WITH_TLS } else { FDS_PER_NODE };
        Self { max_concurrency: (max_files / files_per_node).max(1), ..self }
    }

    /// Caps the concurrency at `max_nodes`.
    pub fn with_max_concurrency(self, max_nodes: usize) -> Self {
        Self { max_concurrency: self.max_concurrency.min(max_nodes), ..self }
    }

    pub(super) fn timeouts(&self) -> NodeQueryTimeouts {
        self.fetcher.timeouts()
    }

    /// Queries the endpoint `endpoint` on `members`, in order, and passes each response to `on_response` as it arrives.
    pub async fn query_all<T: DeserializeOwned>(
        &self,
        members: Vec<&RosterMember>,
        endpoint: &str,
        mut on_response: impl FnMut(&RosterMember, Result<T, NodeQueryError>),
    ) {
        let mut remaining_members = members.into_iter();
        let mut queries = FuturesUnordered::new();

        loop {
            let can_start_query = queries.len() < self.max_concurrency && remaining_members.len() > 0;

            // Read pending responses before starting the next request, so that no node times out just because this task
            // is busy.
            tokio::select! {
                biased;
                Some((member, response)) = queries.next() => on_response(member, response),
                () = tokio::task::yield_now(), if can_start_query => {
                    if let Some(member) = remaining_members.next() {
                        queries.push(async move { (member, self.query_node(member, endpoint).await) });
                    }
                }
                else => return,
            }
        }
    }

    /// Queries `endpoint` on `member`, and checks that the response comes from that node.
    async fn query_node<T: DeserializeOwned>(
        &self,
        member: &RosterMember,
        endpoint: &str,
    ) -> Result<T, NodeQueryError> {
        let name = &member.name;
        let url = self.node_http_url(member)?.url;
        let body = self
            .fetcher
            .fetch(&url, endpoint)
            .await
            .map_err(|error| self.reclassify_tunnel_error(member, error))?;

        let parse_error = |error| {
            NodeQueryError::new(
                NodeQueryErrorKind::UnexpectedResponse,
                format!("{url} did not return a packetboat response: {error}"),
            )
        };
        let identity: RespondingNodeIdentity = serde_json::from_str(&body).map_err(parse_error)?;
        if identity.mesh != self.mesh || identity.name != *name {
            let advice = match self.vantage_point {
                SurveyVantagePoint::Command { .. } => {
                    format!("; if `{name}` listens on loopback only, run this command there, or use --url")
                }
                SurveyVantagePoint::Node { .. } => String::new(),
            };
            let message = format!("{url} is `{}` of mesh {}{advice}", identity.name, identity.mesh);
            return Err(NodeQueryError::new(NodeQueryErrorKind::UnexpectedResponse, message));
        }

        serde_json::from_str(&body).map_err(parse_error)
    }

    /// Reclassifies a failure according to the command's options.
    fn reclassify_tunnel_error(&self, member: &RosterMember, mut error: NodeQueryError) -> NodeQueryError {
        let SurveyVantagePoint::Command { urls, .. } = &self.vantage_point else {
            return error;
        };

        // A tunnel endpoint accepts or refuses connections regardless of the node's state.
        if urls.contains_key(&member.name)
            && matches!(error.kind, NodeQueryErrorKind::ConnectionRefused | NodeQueryErrorKind::Unresponsive)
        {
            error.kind = NodeQueryErrorKind::Unreachable;
        }
        error
    }

    /// Whether `member` is queried on loopback, which only works if it runs on this machine.
    pub(super) fn is_queried_on_loopback(&self, member: &RosterMember) -> bool {
        self.node_http_url(member).is_ok_and(|address| address.is_loopback)
    }

    /// Whether this is known to be the [machine](RosterMember::machine_name) with this name.
    pub(super) fn is_on_machine(&self, name: &str) -> bool {
        if let SurveyVantagePoint::Node { machine, .. } = &self.vantage_point {
            return machine.as_deref() == Some(name);
        }

        match name.parse::<IpAddr>() {
            // Only a local address can be bound.
            Ok(ip) => UdpSocket::bind((ip, 0)).is_ok(),
            Err(_) => rustix::system::uname()
                .nodename()
                .to_string_lossy()
                .eq_ignore_ascii_case(name),
        }
    }

    fn node_http_url(&self, member: &RosterMember) -> Result<NodeHttpUrl, NodeQueryError> {
        let no_listener = || {
            NodeQueryError::new(
                NodeQueryErrorKind::NotExposed,
                "it has neither `listen.http` nor `listen.https`",
            )
        };

        match &self.vantage_point {
            SurveyVantagePoint::Command { urls, prefers_tls } => match urls.get(&member.name) {
                Some(url) => Ok(NodeHttpUrl { url: url.clone(), is_loopback: false }),
                None => {
                    // A command may run on any machine.
                    let is_same_machine = false;
                    select_node_http_url(member, *prefers_tls, is_same_machine).ok_or_else(no_listener)
                }
            },
            SurveyVantagePoint::Node { machine: own_machine, has_certificate } => {
                let member_machine = member.machine_name();
                let is_same_machine = member_machine == *own_machine;
                let prefers_tls = false;
                let address =
                    select_node_http_url(member, prefers_tls, is_same_machine).ok_or_else(no_listener)?;

                let is_remote = member_machine.is_some() && !is_same_machine;
                if address.is_loopback && is_remote {
                    return Err(loopback_only_error());
                }

                let needs_certificate =
                    address.url.starts_with("https") && member.requires_client_certificate;
                if needs_certificate && !has_certificate {
                    return Err(NodeQueryError::new(
                        NodeQueryErrorKind::NotExposed,
                        "it requires a client certificate, but this node presents none",
                    ));
                }

                Ok(address)
            }
        }
    }
}

/// The error for a node that listens on another machine's loopback interface.
pub(super) fn loopback_only_error() -> NodeQueryError {
    NodeQueryError::new(NodeQueryErrorKind::NotExposed, "it listens on loopback only, on another machine")
}

/// The URL at which a command reaches `member`, or `None` if it has no listener that the command can reach.
pub fn reachable_http_url(member: &RosterMember, prefers_tls: bool, is_same_machine: bool) -> Option<String> {
    let address = select_node_http_url(member, prefers_tls, is_same_machine)?;
    if address.is_loopback && !is_same_machine {
        return None;
    }
    Some(address.url)
}

/// The HTTP address of `member`. Uses the TLS listener if the caller prefers it or cannot reach the plain one.
fn select_node_http_url(
    member: &RosterMember,
    prefers_tls: bool,
    is_same_machine: bool,
) -> Option<NodeHttpUrl> {
    let is_loopback = |listener: SocketAddr| listener.ip().to_canonical().is_loopback();

    let is_plain_reachable = member.http.is_some_and(|http| is_same_machine || !is_loopback(http));
    let (scheme, listener) = match member.https {
        Some(https) if prefers_tls || !is_plain_reachable => ("https", https),
        _ => ("http", member.http?),
    };

    let is_wildcard = listener.ip().is_unspecified();
    let host = match &member.host {
        Some(host) if !is_loopback(listener) => host.clone(),
        _ if is_wildcard => "127.0.0.1".to_owned(),
        _ => listener.ip().to_string(),
    };

    Some(NodeHttpUrl {
        url: format!("{scheme}://{}", Endpoint { host, port: listener.port() }),
        is_loopback: is_loopback(listener) || (is_wildcard && member.machine_name().is_none()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::survey::STATUS_TIMEOUTS;

    const HTTP_AND_HTTPS_PREFIX: &str = "host: eu, open: true, tls: { cert: /c, key: /k, client_ca: /ca }, listen: { stomp: 127.0.0.1:1, https: 0.0.0.0:3, http: ";

    fn parse_members(settings: &str) -> Vec<RosterMember> {
        topology::Topology::parse(&format!("mesh: m\nagents: {{ a: {{ {settings} }} }}"))
            .unwrap()
            .roster()
            .members
    }

    fn mesh_client(vantage_point: SurveyVantagePoint) -> MeshStatusClient {
        MeshStatusClient::new("m", vantage_point, NodeHttpFetcher::new(STATUS_TIMEOUTS, Default::default()))
    }

    fn cli_client(prefers_tls: bool) -> MeshStatusClient {
        mesh_client(SurveyVantagePoint::Command { urls: HashMap::new(), prefers_tls })
    }

    fn assert_url(client: &MeshStatusClient, settings: &str, expected: Option<&str>) {
        let url = client
            .node_http_url(&parse_members(settings)[0])
            .ok()
            .map(|address| address.url);
        assert_eq!(url.as_deref(), expected, "{settings}");
    }

    #[test]
    fn a_command_queries_an_agent_where_others_reach_it() {
        let plain = &cli_client(false);
        assert_url(plain, "", Some("http://127.0.0.1:9613"));
        assert_url(plain, "host: eu", Some("http://127.0.0.1:9613"));
        assert_url(plain, "listen: { stomp: 127.0.0.1:1 }", None);

        let open = "open: true, listen: { stomp: 127.0.0.1:1, http: 0.0.0.0:2 }";
        assert_url(plain, &format!("host: eu, {open}"), Some("http://eu:2"));
        assert_url(plain, &format!("host: '::1', {open}"), Some("http://[::1]:2"));

        assert_url(plain, &format!("{HTTP_AND_HTTPS_PREFIX} 0.0.0.0:2 }}"), Some("http://eu:2"));
        assert_url(&cli_client(true), &format!("{HTTP_AND_HTTPS_PREFIX} 0.0.0.0:2 }}"), Some("https://eu:3"));
        assert_url(plain, &format!("{HTTP_AND_HTTPS_PREFIX} 127.0.0.1:2 }}"), Some("https://eu:3"));
    }

    #[test]
    fn a_node_queries_only_addresses_that_can_respond() {
        let client_on = |machine: &str, has_certificate| {
            mesh_client(SurveyVantagePoint::Node { machine: Some(machine.to_owned()), has_certificate })
        };

        assert_url(&client_on("eu", false), "host: EU", Some("http://127.0.0.1:9613"));
        assert_url(&client_on("us", false), "host: eu", None);

        let mutual_tls = format!("{HTTP_AND_HTTPS_PREFIX} 127.0.0.1:2 }}");
        assert_url(&client_on("eu", false), &mutual_tls, Some("http://127.0.0.1:2"));
        assert_url(&client_on("us", true), &mutual_tls, Some("https://eu:3"));
        assert_url(&client_on("us", false), &mutual_tls, None);
    }

    #[test]
    fn the_requests_fit_into_the_limit_of_open_files() {
        let members = parse_members(&format!("{HTTP_AND_HTTPS_PREFIX} 0.0.0.0:2 }}"));
        let concurrency =
            |files, has_tls| cli_client(has_tls).with_fd_budget(files, &members).max_concurrency;

        assert_eq!(concurrency(992, false), 496);
        assert_eq!(concurrency(992, true), 248);
        assert_eq!(concurrency(0, false), 1);
    }
}
