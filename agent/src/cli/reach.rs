//! Asks the nodes of a topology over HTTP, all at the same time.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use forwarder::http::GetError;
use futures_util::{StreamExt, stream};
use rustix::process::{Resource, getrlimit};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use topology::model::{Agent, Consumer, Endpoint};

use crate::cli::one_line::OneLine;
use crate::cli::status::fetch::{self, Patience};
use crate::cli::tls::TlsArguments;

/// The default of `--timeout`. With the time for thousands of other nodes, a command ends within 5 s.
pub(super) const TIMEOUT: &str = "3s";
/// The open files that are left for the rest of the command.
const FILES_KEPT_BACK: u64 = 32;
/// A request has up to two connections.
const FILES_PER_NODE: u64 = 2;
/// During its handshake, a connection with TLS has a second handle of its socket.
const FILES_PER_NODE_WITH_TLS: u64 = 2 * FILES_PER_NODE;

/// The answers of nodes by name, and why the others did not answer.
type Answers<T> = (BTreeMap<String, T>, BTreeMap<String, String>);

/// A node, and where it serves HTTP.
#[derive(Debug, Clone, Copy)]
pub(super) struct Target<'a> {
    pub(super) name: &'a str,
    host: Option<&'a str>,
    http: Option<SocketAddr>,
    https: Option<SocketAddr>,
}

/// A request for a page of each node.
#[derive(Debug, Clone, Copy)]
pub(super) struct Request<'a> {
    pub(super) page: &'a str,
    pub(super) patience: Patience,
    /// Other addresses than those in the topology, by node.
    pub(super) urls: &'a [(String, String)],
    pub(super) tls: &'a TlsArguments,
}

/// The node that answers. Every page names it.
#[derive(Debug, Deserialize)]
struct Identity {
    mesh: String,
    name: String,
}

/// Parses the address of a node, such as `eu=127.0.0.1:9700`.
pub(super) fn parse_url(text: &str) -> Result<(String, String), &'static str> {
    let (node, url) = text.split_once('=').ok_or("write it like eu=127.0.0.1:9700")?;
    Ok((node.to_owned(), url.to_owned()))
}

/// Parses the time after which a node counts as silent.
pub(super) fn parse_timeout(text: &str) -> Result<Duration, &'static str> {
    let is_sane = |time: &Duration| !time.is_zero() && *time <= Duration::from_secs(3600);
    humantime::parse_duration(text).ok().filter(is_sane).ok_or("write a time up to 1h, such as 20s")
}

/// How many nodes can be asked at a time, if the process may have so many open `files`.
fn at_once(files: Option<u64>, has_tls: bool) -> usize {
    let each = if has_tls { FILES_PER_NODE_WITH_TLS } else { FILES_PER_NODE };
    let nodes = files.unwrap_or(u64::MAX).saturating_sub(FILES_KEPT_BACK) / each;
    usize::try_from(nodes.max(1)).unwrap_or(usize::MAX)
}

impl Request<'_> {
    /// Asks all `targets` of `mesh`, as many at a time as the limit of open files allows.
    pub(super) fn ask_all<T: DeserializeOwned>(
        &self,
        mesh: &str,
        targets: &[Target<'_>],
    ) -> Result<Answers<T>> {
        // The first `--url` of a node counts.
        let given: HashMap<&str, &String> =
            self.urls.iter().rev().map(|(node, url)| (&**node, url)).collect();
        let url = |target: &Target<'_>| {
            given.get(target.name).map(|url| (*url).clone()).or_else(|| target.url(self.tls.is_used()))
        };
        let urls: Vec<_> = targets.iter().map(|target| (target.name, url(target))).collect();
        let has_tls =
            self.tls.is_used() || urls.iter().flat_map(|(_, url)| url).any(|url| url.starts_with("https"));
        let at_once = at_once(getrlimit(Resource::Nofile).current, has_tls);
        fetch::block_on(async {
            // The answers that have come are read before the next request begins. So the time of a node does not run out
            // while the command is busy with others.
            let paced = stream::iter(urls).then(|url| async {
                tokio::task::yield_now().await;
                url
            });
            let asking =
                paced.map(|(name, url)| async move { (name.to_owned(), self.ask(mesh, name, url).await) });
            let mut asking = pin!(asking.buffer_unordered(at_once));
            let (mut answers, mut unreachable) = Answers::default();
            while let Some((name, answer)) = asking.next().await {
                match answer {
                    Ok(answer) => drop(answers.insert(name, answer)),
                    Err(error) => {
                        drop(unreachable.insert(name, OneLine(format_args!("{error:#}")).to_string()))
                    }
                }
            }
            (answers, unreachable)
        })
    }

    async fn ask<T: DeserializeOwned>(&self, mesh: &str, name: &str, url: Option<String>) -> Result<T> {
        let url = url.context("it has no `listen.http` and no `listen.https`")?;
        let none = TlsArguments::default();
        let tls = if url.starts_with("http://") { &none } else { self.tls };
        let page = fetch::page(&url, self.page, self.patience, tls).await.map_err(|error| {
            match error.downcast_ref() {
                Some(GetError::Silent(_)) => anyhow!("{error:#}; a slow link needs a longer --timeout"),
                _ => error,
            }
        })?;
        let not_ours = || format!("{url} does not answer like packetboat");
        let found: Identity = serde_json::from_str(&page).with_context(not_ours)?;
        ensure!(
            found.mesh == mesh && found.name == name,
            "{url} is `{}` of mesh {}; if `{name}` listens on loopback only, run this command there, or use --url",
            found.name,
            found.mesh,
        );
        serde_json::from_str(&page).with_context(not_ours)
    }
}

impl<'a> Target<'a> {
    pub(super) fn agent(agent: &'a Agent) -> Self {
        let (http, https) = (agent.listen.http, agent.listen.https);
        Self { name: &agent.name, host: agent.host.as_deref(), http, https }
    }

    pub(super) fn consumer(consumer: &'a Consumer) -> Self {
        Self {
            name: &consumer.name,
            host: consumer.host.as_deref(),
            http: consumer.http,
            https: consumer.https,
        }
    }

    /// The address where the node serves HTTP. It is the one with TLS if the command has options for that, or if only
    /// that one can be reached from other hosts.
    fn url(&self, prefers_tls: bool) -> Option<String> {
        let is_local = self.http.is_none_or(|http| http.ip().is_loopback());
        let https = self.https.filter(|_| prefers_tls || is_local).map(|listener| ("https", listener));
        let (scheme, listener) = https.or(self.http.map(|listener| ("http", listener)))?;
        let own =
            if listener.ip().is_unspecified() { "127.0.0.1".to_owned() } else { listener.ip().to_string() };
        let host = self.host.filter(|_| !listener.ip().is_loopback()).map_or(own, str::to_owned);
        Some(format!("{scheme}://{}", Endpoint { host, port: listener.port() }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_agent_is_asked_where_others_reach_it() {
        let check = |settings: &str, prefers_tls, expected: Option<&str>| {
            let text = format!("mesh: m\nagents: {{ a: {{ {settings} }} }}");
            let mesh = ::topology::Topology::parse(&text).unwrap();
            assert_eq!(Target::agent(&mesh.agents[0]).url(prefers_tls).as_deref(), expected, "{settings}");
        };
        check("", false, Some("http://127.0.0.1:9613"));
        check("host: eu", false, Some("http://127.0.0.1:9613"));
        check("listen: { stomp: 127.0.0.1:1 }", false, None);
        check(
            "host: eu, open: true, listen: { stomp: 127.0.0.1:1, http: 0.0.0.0:2 }",
            false,
            Some("http://eu:2"),
        );
        check(
            "host: '::1', open: true, listen: { stomp: 127.0.0.1:1, http: 0.0.0.0:2 }",
            false,
            Some("http://[::1]:2"),
        );
        let both = "host: eu, open: true, tls: { cert: /c, key: /k }, listen: { stomp: 127.0.0.1:1, https: 0.0.0.0:3, http: ";
        check(&format!("{both} 0.0.0.0:2 }}"), false, Some("http://eu:2"));
        check(&format!("{both} 0.0.0.0:2 }}"), true, Some("https://eu:3"));
        check(&format!("{both} 127.0.0.1:2 }}"), false, Some("https://eu:3"));
    }

    #[test]
    fn the_requests_fit_into_the_limit_of_open_files() {
        assert_eq!([false, true].map(|has_tls| at_once(Some(1024), has_tls)), [496, 248]);
        assert_eq!(at_once(Some(20), false), 1);
        assert!(at_once(None, true) > 1_000_000);
    }
}
