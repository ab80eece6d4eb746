//! Determines the HTTP address of each node in a mesh, and queries the nodes concurrently.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr, UdpSocket};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use topology::model::{Endpoint, Member};

use super::fetch::{Cause, Fetcher, NoAnswer, Patience};

/// A request uses up to two connections.
const FILES_PER_NODE: usize = 2;
/// A TLS connection uses a second file descriptor during its handshake.
const FILES_PER_NODE_WITH_TLS: usize = 2 * FILES_PER_NODE;

/// The vantage point of a survey.
#[derive(Debug, Clone)]
pub(crate) enum Place {
    /// A CLI command, on a machine that may not be in the topology.
    Command {
        /// Address overrides by node name, such as local tunnel endpoints.
        urls: HashMap<String, String>,
        prefers_tls: bool,
    },
    /// A node of the mesh.
    Node {
        /// See [`Member::machine`].
        machine: Option<String>,
        shows_certificate: bool,
    },
}

/// Queries the nodes of one mesh.
#[derive(Debug)]
pub(crate) struct Asker {
    mesh: String,
    place: Place,
    fetcher: Fetcher,
    at_once: usize,
}

/// A node's HTTP address.
#[derive(Debug, PartialEq, Eq)]
struct Address {
    url: String,
    /// Whether the address only reaches the node from its own machine.
    is_loopback: bool,
}

/// The identity of the responding node, included in every response.
#[derive(Debug, Deserialize)]
struct Identity {
    mesh: String,
    name: String,
}

impl Asker {
    /// Queries one node at a time unless [`Self::with_files`] raises the concurrency.
    pub(crate) fn new(mesh: &str, place: Place, fetcher: Fetcher) -> Self {
        Self { mesh: mesh.to_owned(), place, fetcher, at_once: 1 }
    }

    /// Sets the concurrency so that querying `members` uses at most `max_files` file descriptors.
    pub(crate) fn with_files(self, max_files: usize, members: &[Member]) -> Self {
        let has_tls = members
            .iter()
            .any(|member| self.address(member).is_ok_and(|address| address.url.starts_with("https")));
        let files_per_node = if has_tls { FILES_PER_NODE_WITH_TLS } else { FILES_PER_NODE };
        Self { at_once: (max_files / files_per_node).max(1), ..self }
    }

    /// Caps the concurrency at `max_nodes`.
    pub(crate) fn at_most(self, max_nodes: usize) -> Self {
        Self { at_once: self.at_once.min(max_nodes), ..self }
    }

    pub(super) fn patience(&self) -> Patience {
        self.fetcher.patience()
    }

    /// Queries the endpoint `endpoint` on `members`, in order, and passes each response to `on_response` as it arrives.
    pub(crate) async fn ask_all<T: DeserializeOwned>(
        &self,
        members: Vec<&Member>,
        endpoint: &str,
        mut on_response: impl FnMut(&Member, Result<T, NoAnswer>),
    ) {
        let mut remaining_members = members.into_iter();
        let mut queries = FuturesUnordered::new();

        loop {
            let can_start_query = queries.len() < self.at_once && remaining_members.len() > 0;

            // Read pending responses before starting the next request, so that no node times out just because this task
            // is busy.
            tokio::select! {
                biased;
                Some((member, response)) = queries.next() => on_response(member, response),
                () = tokio::task::yield_now(), if can_start_query => {
                    if let Some(member) = remaining_members.next() {
                        queries.push(async move { (member, self.ask(member, endpoint).await) });
                    }
                }
                else => return,
            }
        }
    }

    /// Queries `endpoint` on `member`, and checks that the response comes from that node.
    async fn ask<T: DeserializeOwned>(&self, member: &Member, endpoint: &str) -> Result<T, NoAnswer> {
        let name = &member.name;
        let url = self.address(member)?.url;
        let body = self.fetcher.page(&url, endpoint).await.map_err(|error| self.advised(member, error))?;

        let parse_error = |error| {
            NoAnswer::new(Cause::Wrong, format!("{url} did not return a packetboat response: {error}"))
        };
        let identity: Identity = serde_json::from_str(&body).map_err(parse_error)?;
        if identity.mesh != self.mesh || identity.name != *name {
            let advice = match self.place {
                Place::Command { .. } => {
                    format!("; if `{name}` listens on loopback only, run this command there, or use --url")
                }
                Place::Node { .. } => String::new(),
            };
            let message = format!("{url} is `{}` of mesh {}{advice}", identity.name, identity.mesh);
            return Err(NoAnswer::new(Cause::Wrong, message));
        }

        serde_json::from_str(&body).map_err(parse_error)
    }

    /// Reclassifies a failure according to the command's options.
    fn advised(&self, member: &Member, mut error: NoAnswer) -> NoAnswer {
        let Place::Command { urls, .. } = &self.place else { return error };

        // A tunnel endpoint accepts or refuses connections regardless of the node's state.
        if urls.contains_key(&member.name) && matches!(error.cause, Cause::Refused | Cause::Hangs) {
            error.cause = Cause::Unreached;
        }
        error
    }

    /// Whether `member` is queried on loopback, which only works if it runs on this machine.
    pub(super) fn asks_on_loopback(&self, member: &Member) -> bool {
        self.address(member).is_ok_and(|address| address.is_loopback)
    }

    /// Whether this is known to be the [machine](Member::machine) with this name.
    pub(super) fn is_on(&self, name: &str) -> bool {
        if let Place::Node { machine, .. } = &self.place {
            return machine.as_deref() == Some(name);
        }

        match name.parse::<IpAddr>() {
            // Only a local address can be bound.
            Ok(ip) => UdpSocket::bind((ip, 0)).is_ok(),
            Err(_) => rustix::system::uname().nodename().to_string_lossy().eq_ignore_ascii_case(name),
        }
    }

    fn address(&self, member: &Member) -> Result<Address, NoAnswer> {
        let no_listener = || NoAnswer::new(Cause::Closed, "it has neither `listen.http` nor `listen.https`");

        match &self.place {
            Place::Command { urls, prefers_tls } => match urls.get(&member.name) {
                Some(url) => Ok(Address { url: url.clone(), is_loopback: false }),
                None => address(member, *prefers_tls, false).ok_or_else(no_listener),
            },
            Place::Node { machine: own_machine, shows_certificate: has_certificate } => {
                let member_machine = member.machine();
                let is_same_machine = member_machine == *own_machine;
                let address = address(member, false, is_same_machine).ok_or_else(no_listener)?;

                let is_remote = member_machine.is_some() && !is_same_machine;
                if address.is_loopback && is_remote {
                    return Err(on_loopback_only());
                }

                let needs_certificate = address.url.starts_with("https") && member.wants_certificate;
                if needs_certificate && !has_certificate {
                    return Err(NoAnswer::new(
                        Cause::Closed,
                        "it requires a client certificate, but this node presents none",
                    ));
                }

                Ok(address)
            }
        }
    }
}

/// The error for a node that listens on another machine's loopback interface.
pub(super) fn on_loopback_only() -> NoAnswer {
    NoAnswer::new(Cause::Closed, "it listens on loopback only, on another machine")
}

/// The HTTP address of `member`. Uses the TLS listener if the caller prefers it or cannot reach the plain one.
fn address(member: &Member, prefers_tls: bool, is_same_machine: bool) -> Option<Address> {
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

    Some(Address {
        url: format!("{scheme}://{}", Endpoint { host, port: listener.port() }),
        is_loopback: is_loopback(listener) || (is_wildcard && member.machine().is_none()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::survey::PATIENCE;

    const BOTH: &str = "host: eu, open: true, tls: { cert: /c, key: /k, client_ca: /ca }, listen: { stomp: 127.0.0.1:1, https: 0.0.0.0:3, http: ";

    fn members(settings: &str) -> Vec<Member> {
        topology::Topology::parse(&format!("mesh: m\nagents: {{ a: {{ {settings} }} }}"))
            .unwrap()
            .roster()
            .members
    }

    fn asker(place: Place) -> Asker {
        Asker::new("m", place, Fetcher::new(PATIENCE, Default::default()))
    }

    fn command(prefers_tls: bool) -> Asker {
        asker(Place::Command { urls: HashMap::new(), prefers_tls })
    }

    fn check(client: &Asker, settings: &str, expected: Option<&str>) {
        let url = client.address(&members(settings)[0]).ok().map(|address| address.url);
        assert_eq!(url.as_deref(), expected, "{settings}");
    }

    #[test]
    fn a_command_queries_an_agent_where_others_reach_it() {
        let plain = &command(false);
        check(plain, "", Some("http://127.0.0.1:9613"));
        check(plain, "host: eu", Some("http://127.0.0.1:9613"));
        check(plain, "listen: { stomp: 127.0.0.1:1 }", None);

        let open = "open: true, listen: { stomp: 127.0.0.1:1, http: 0.0.0.0:2 }";
        check(plain, &format!("host: eu, {open}"), Some("http://eu:2"));
        check(plain, &format!("host: '::1', {open}"), Some("http://[::1]:2"));

        check(plain, &format!("{BOTH} 0.0.0.0:2 }}"), Some("http://eu:2"));
        check(&command(true), &format!("{BOTH} 0.0.0.0:2 }}"), Some("https://eu:3"));
        check(plain, &format!("{BOTH} 127.0.0.1:2 }}"), Some("https://eu:3"));
    }

    #[test]
    fn a_node_queries_only_addresses_that_can_respond() {
        let client_on = |machine: &str, has_certificate| {
            asker(Place::Node { machine: Some(machine.to_owned()), shows_certificate: has_certificate })
        };

        check(&client_on("eu", false), "host: EU", Some("http://127.0.0.1:9613"));
        check(&client_on("us", false), "host: eu", None);

        let mutual_tls = format!("{BOTH} 127.0.0.1:2 }}");
        check(&client_on("eu", false), &mutual_tls, Some("http://127.0.0.1:2"));
        check(&client_on("us", true), &mutual_tls, Some("https://eu:3"));
        check(&client_on("us", false), &mutual_tls, None);
    }

    #[test]
    fn the_requests_fit_into_the_limit_of_open_files() {
        let members = members(&format!("{BOTH} 0.0.0.0:2 }}"));
        let concurrency = |files, has_tls| command(has_tls).with_files(files, &members).at_once;

        assert_eq!(concurrency(992, false), 496);
        assert_eq!(concurrency(992, true), 248);
        assert_eq!(concurrency(0, false), 1);
    }
}
