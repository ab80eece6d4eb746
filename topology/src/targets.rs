//! Determines the Prometheus scrape target for each node.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::check::addresses;
use crate::model::{DeclaredMachine, Endpoint, HttpUrl, ListenProtocol, ListenSettings, Mesh};

/// The Prometheus that scrapes a mesh.
#[derive(Debug, Clone, Copy, Default)]
pub struct ScrapeTargetOptions<'a> {
    /// The `host` it runs on, where it can also reach loopback listeners. `None`: no node runs there.
    pub host: Option<&'a str>,
    /// Whether to use `https` if a node has both listeners.
    pub prefers_tls: bool,
}

/// An agent or a consumer, as Prometheus sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScrapeTarget<'m> {
    /// The name of the node.
    pub name: &'m str,
    /// Its region, if the topology names one.
    pub region: Option<&'m str>,
    /// Its `/metrics` endpoint.
    pub url: Result<HttpUrl, UnscrapableReason>,
}

/// The reason why Prometheus cannot scrape a node. Later variants are closer to a usable address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum UnscrapableReason {
    /// It has neither `http` nor `https`.
    NoListener,
    /// It listens on loopback on another machine.
    Loopback,
    /// It listens on a wildcard address and has no `host`.
    NoHost,
}

/// Parses a node address: `host:port`, optionally prefixed with http:// or https://.
///
/// # Errors
///
/// Returns a message with the problem and its remedy.
pub fn parse_node_url(text: &str) -> Result<HttpUrl, String> {
    let url = addresses::parse_exporter_url(text)?;
    if !matches!(url.path.as_str(), "/" | "/metrics") {
        return Err("it contains a path; remove everything after the port".to_owned());
    }
    Ok(url)
}

impl Mesh {
    /// All agents and consumers, in file order.
    pub fn scrape_targets(&self, scraper: ScrapeTargetOptions<'_>) -> Vec<ScrapeTarget<'_>> {
        self.nodes()
            .map(|node| ScrapeTarget {
                name: node.name,
                region: node.region,
                url: scraper.metrics_url(node.host, node.listen),
            })
            .collect()
    }
}

impl ScrapeTargetOptions<'_> {
    fn metrics_url(self, host: Option<&str>, listen: &ListenSettings) -> Result<HttpUrl, UnscrapableReason> {
        let preference = if self.prefers_tls {
            [ListenProtocol::Status.with_tls(), ListenProtocol::Status.without_tls()]
        } else {
            [ListenProtocol::Status.without_tls(), ListenProtocol::Status.with_tls()]
        };

        let mut reason = UnscrapableReason::NoListener;
        for key in preference {
            let Some(listener) = listen.addresses_for_scheme(key).next() else {
                continue;
            };
            match self.reachable_host(host, listener.ip().to_canonical()) {
                Ok(host) => {
                    let endpoint = Endpoint { host, port: listener.port() };
                    return Ok(HttpUrl { is_tls: key.is_tls, endpoint, path: "/metrics".to_owned() });
                }
                // Report the listener that is closest to being usable.
                Err(error) => reason = reason.max(error),
            }
        }
        Err(reason)
    }

    /// The name or address at which to reach a listener bound to `ip` on `host`.
    fn reachable_host(self, host: Option<&str>, ip: IpAddr) -> Result<String, UnscrapableReason> {
        let machine = DeclaredMachine::from_host(host);
        let is_same_machine = self.host.is_some() && DeclaredMachine::from_host(self.host) == machine;

        if ip.is_loopback() {
            return if is_same_machine {
                Ok(ip.to_string())
            } else {
                Err(UnscrapableReason::Loopback)
            };
        }
        if let Some(host) = host
            && machine != DeclaredMachine::Unnamed
        {
            return Ok(host.to_owned());
        }
        if !ip.is_unspecified() {
            return Ok(ip.to_string());
        }

        // Without a host name, the only known address of a wildcard listener is loopback.
        if !is_same_machine {
            return Err(UnscrapableReason::NoHost);
        }
        match ip {
            IpAddr::V4(_) => Ok(Ipv4Addr::LOCALHOST.to_string()),
            IpAddr::V6(_) => Ok(Ipv6Addr::LOCALHOST.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Topology;

    fn url(host: &str, listeners: &str, scraper: ScrapeTargetOptions<'_>) -> String {
        let tls = if listeners.contains("https") {
            "tls: { cert: /c, key: /k },"
        } else {
            ""
        };
        let listen = format!("listen: {{ stomp: 0.0.0.0:1, {listeners} }}");
        let text = format!("mesh: m\nagents: {{ a: {{ {host} {tls} open: true, {listen} }} }}");
        let mesh = Topology::parse(&text).unwrap_or_else(|errors| panic!("{errors}"));

        match mesh.scrape_targets(scraper).remove(0).url {
            Ok(url) => url.to_string(),
            Err(reason) => format!("{reason:?}"),
        }
    }

    #[test]
    fn a_node_is_scraped_where_prometheus_reaches_it() {
        for (host, listeners, scraper_host, expected) in [
            ("host: a,", "http: 0.0.0.0:2", None, "http://a:2/metrics"),
            ("host: '2001:db8::1',", "http: '[::]:2'", None, "http://[2001:db8::1]:2/metrics"),
            ("", "http: 192.0.2.1:2", None, "http://192.0.2.1:2/metrics"),
            ("", "http: 0.0.0.0:2", None, "NoHost"),
            ("host: localhost,", "http: 0.0.0.0:2", Some("a"), "NoHost"),
            ("", "http: 0.0.0.0:2", Some("localhost"), "http://127.0.0.1:2/metrics"),
            ("", "http: 127.0.0.1:2", None, "Loopback"),
            ("host: a,", "http: 127.0.0.1:2", Some("b"), "Loopback"),
            ("host: a,", "http: 127.0.0.1:2", Some("A"), "http://127.0.0.1:2/metrics"),
            ("host: a,", "http: 127.0.0.1:2, https: 0.0.0.0:3", None, "https://a:3/metrics"),
            ("host: a,", "", None, "NoListener"),
        ] {
            let scraper = ScrapeTargetOptions { host: scraper_host, prefers_tls: false };
            assert_eq!(url(host, listeners, scraper), expected, "{host} {listeners} from {scraper_host:?}");
        }
    }

    #[test]
    fn a_scraper_chooses_between_two_listeners() {
        let scrape_url = |prefers_tls| {
            url(
                "host: a,",
                "http: 0.0.0.0:2, https: 0.0.0.0:3",
                ScrapeTargetOptions { host: None, prefers_tls },
            )
        };

        assert_eq!(scrape_url(false), "http://a:2/metrics");
        assert_eq!(scrape_url(true), "https://a:3/metrics");
    }
}
