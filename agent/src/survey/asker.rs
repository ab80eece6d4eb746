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

    /// Sets the concurrency so that querying `members` uses at most `files` file descriptors.
    pub(crate) fn with_files(self, files: usize, members: &[Member]) -> Self {
        let has_tls =
            members.iter().any(|member| self.address(member).is_ok_and(|it| it.url.starts_with("https")));
        let each = if has_tls { FILES_PER_NODE_WITH_TLS } else { FILES_PER_NODE };
        Self { at_once: (files / each).max(1), ..self }
    }

    /// Caps the concurrency at `nodes`.
    pub(crate) fn at_most(self, nodes: usize) -> Self {
        Self { at_once: self.at_once.min(nodes), ..self }
    }

    pub(super) fn patience(&self) -> Patience {
        self.fetcher.patience()
    }

    /// Queries the endpoint `page` on `members`, in order, and passes each response to `take` as it arrives.
    pub(crate) async fn ask_all<T: DeserializeOwned>(
        &self,
        members: Vec<&Member>,
        page: &str,
        mut take: impl FnMut(&Member, Result<T, NoAnswer>),
    ) {
        let (mut waiting, mut asking) = (members.into_iter(), FuturesUnordered::new());
        loop {
            let may_begin = asking.len() < self.at_once && waiting.len() > 0;
            // Read pending responses before starting the next request, so that no node times out just because this task
            // is busy.
            tokio::select! {
                biased;
                Some((member, answer)) = asking.next() => take(member, answer),
                () = tokio::task::yield_now(), if may_begin => {
                    if let Some(member) = waiting.next() {
                        asking.push(async move { (member, self.ask(member, page).await) });
                    }
                }
                else => return,
            }
        }
    }

    async fn ask<T: DeserializeOwned>(&self, member: &Member, page: &str) -> Result<T, NoAnswer> {
        let (Address { url, .. }, name) = (self.address(member)?, &member.name);
        let page = self.fetcher.page(&url, page).await.map_err(|why| self.advised(member, why))?;
        let wrong = |text| NoAnswer { cause: Cause::Wrong, text };
        let not_ours = |error| wrong(format!("{url} did not return a packetboat response: {error}"));
        let found: Identity = serde_json::from_str(&page).map_err(not_ours)?;
        if (&found.mesh, &found.name) != (&self.mesh, name) {
            let advice = match self.place {
                Place::Command { .. } => {
                    format!("; if `{name}` listens on loopback only, run this command there, or use --url")
                }
                Place::Node { .. } => String::new(),
            };
            return Err(wrong(format!("{url} is `{}` of mesh {}{advice}", found.name, found.mesh)));
        }
        serde_json::from_str(&page).map_err(not_ours)
    }

    /// Reclassifies a failure according to the command's options.
    fn advised(&self, member: &Member, mut why: NoAnswer) -> NoAnswer {
        let Place::Command { urls, .. } = &self.place else { return why };
        // A tunnel endpoint accepts or refuses connections regardless of the node's state.
        if urls.contains_key(&member.name) && matches!(why.cause, Cause::Refused | Cause::Hangs) {
            why.cause = Cause::Unreached;
        }
        why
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
            Ok(ip) => UdpSocket::bind((ip, 0)).is_ok(),
            Err(_) => rustix::system::uname().nodename().to_string_lossy().eq_ignore_ascii_case(name),
        }
    }

    fn address(&self, member: &Member) -> Result<Address, NoAnswer> {
        let closed = |text: &str| NoAnswer { cause: Cause::Closed, text: text.to_owned() };
        let no_listener = || closed("it has neither `listen.http` nor `listen.https`");
        match &self.place {
            Place::Command { urls, prefers_tls } => match urls.get(&member.name) {
                Some(url) => Ok(Address { url: url.clone(), is_loopback: false }),
                None => address(member, *prefers_tls, false).ok_or_else(no_listener),
            },
            Place::Node { machine, shows_certificate } => {
                let its = member.machine();
                let address = address(member, false, its == *machine).ok_or_else(no_listener)?;
                if address.is_loopback && its.is_some() && its != *machine {
                    return Err(on_loopback_only());
                }
                if address.url.starts_with("https") && member.wants_certificate && !shows_certificate {
                    return Err(closed("it requires a client certificate, but this node presents none"));
                }
                Ok(address)
            }
        }
    }
}

/// The error for a node that listens on another machine's loopback interface.
pub(super) fn on_loopback_only() -> NoAnswer {
    NoAnswer { cause: Cause::Closed, text: "it listens on loopback only, on another machine".to_owned() }
}

/// The HTTP address of `member`. Uses the TLS listener if the caller prefers it or cannot reach the plain one.
fn address(member: &Member, prefers_tls: bool, is_here: bool) -> Option<Address> {
    let is_loopback = |listener: SocketAddr| listener.ip().to_canonical().is_loopback();
    let is_plain_closed = member.http.is_none_or(|http| is_loopback(http) && !is_here);
    let https = member.https.filter(|_| prefers_tls || is_plain_closed).map(|listener| ("https", listener));
    let (scheme, listener) = https.or(member.http.map(|listener| ("http", listener)))?;
    let is_any = listener.ip().is_unspecified();
    let own = if is_any { "127.0.0.1".to_owned() } else { listener.ip().to_string() };
    let host = member.host.clone().filter(|_| !is_loopback(listener)).unwrap_or(own);
    Some(Address {
        url: format!("{scheme}://{}", Endpoint { host, port: listener.port() }),
        is_loopback: is_loopback(listener) || (is_any && member.machine().is_none()),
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

    fn check(asker: &Asker, settings: &str, expected: Option<&str>) {
        let url = asker.address(&members(settings)[0]).ok().map(|address| address.url);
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
        let on = |machine: &str, shows_certificate| {
            asker(Place::Node { machine: Some(machine.to_owned()), shows_certificate })
        };
        check(&on("eu", false), "host: EU", Some("http://127.0.0.1:9613"));
        check(&on("us", false), "host: eu", None);
        let guarded = format!("{BOTH} 127.0.0.1:2 }}");
        check(&on("eu", false), &guarded, Some("http://127.0.0.1:2"));
        check(&on("us", true), &guarded, Some("https://eu:3"));
        check(&on("us", false), &guarded, None);
    }

    #[test]
    fn the_requests_fit_into_the_limit_of_open_files() {
        let members = members(&format!("{BOTH} 0.0.0.0:2 }}"));
        let at_once = |files, has_tls| command(has_tls).with_files(files, &members).at_once;
        assert_eq!([at_once(992, false), at_once(992, true), at_once(0, false)], [496, 248, 1]);
    }
}
