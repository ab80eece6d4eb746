//! Next hops and their connection settings.

use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::NamePattern;
use super::pattern::strip_tags;
use super::ring::{RelayFlavor, fnv1a};
use super::{HttpUrl, LabelExtractionTemplate, TlsClientSettings};

/// How to connect to a STOMP upstream, and which headers to send there.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct StompUpstream {
    /// In failover order, never empty.
    pub endpoints: Vec<Endpoint>,
    /// The `host` header of CONNECT.
    pub vhost: String,
    /// `None`: CONNECT carries no login.
    pub login: Option<String>,
    /// A file whose first line is the passcode; read at each connect.
    pub passcode_file: Option<PathBuf>,
    /// Extra headers for each SEND.
    pub send_headers: Vec<(String, String)>,
    /// Extra headers for each SUBSCRIBE.
    pub subscribe_headers: Vec<(String, String)>,
    /// `None`: the connection is not encrypted.
    pub tls: Option<TlsClientSettings>,
    /// Whether to fail back to the first endpoint as soon as it accepts sessions again.
    pub prefer_first: bool,
    /// Whether the endpoints are Packetboat agents.
    pub is_agent: bool,
    /// Whether the endpoints are a broker that somebody else runs, where other programs may read the queue.
    pub is_external: bool,
    /// `None`: the node connects directly to the endpoints.
    pub proxy: Option<Proxy>,
}

/// A tunnelling proxy. The proxy resolves the destination host names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Proxy {
    /// Its protocol.
    pub kind: ProxyKind,
    /// Its own address.
    pub endpoint: Endpoint,
    /// `None`: no authentication.
    pub login: Option<ProxyLogin>,
}

/// The protocol of a proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProxyKind {
    /// HTTP CONNECT.
    Http,
    /// SOCKS, version 5.
    Socks5,
}

/// Proxy credentials.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProxyLogin {
    /// The user name.
    pub login: String,
    /// A file whose first line is the passcode; read at each connect.
    pub passcode_file: PathBuf,
}

impl fmt::Display for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = match self.kind {
            ProxyKind::Http => "http",
            ProxyKind::Socks5 => "socks5",
        };
        write!(f, "{scheme}://{}", self.endpoint)
    }
}

/// A host and a port. The host is resolved at each connect, never in this crate.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Endpoint {
    /// A DNS name, an IPv4 address, or an IPv6 address without brackets.
    pub host: String,
    /// TCP port.
    pub port: u16,
}

impl From<SocketAddr> for Endpoint {
    fn from(address: SocketAddr) -> Self {
        let host = match address {
            SocketAddr::V6(address) if address.scope_id() != 0 => {
                format!("{}%{}", address.ip(), address.scope_id())
            }
            _ => address.ip().to_string(),
        };
        Self { host, port: address.port() }
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

/// The next hop of a link.
#[derive(Debug, Clone, PartialEq)]
pub enum Upstream {
    /// A broker or another agent.
    Stomp(StompUpstream),
    /// A database, without a broker in between.
    Database(DatabaseUpstream),
}

/// A STOMP upstream without endpoints, used as a placeholder until node names are resolved.
impl Default for Upstream {
    fn default() -> Self {
        Self::Stomp(StompUpstream::default())
    }
}

impl Upstream {
    /// The database, if it is one.
    pub fn database(&self) -> Option<&DatabaseUpstream> {
        match self {
            Self::Stomp(_) => None,
            Self::Database(database) => Some(database),
        }
    }

    /// Whether it is a broker.
    pub fn is_broker(&self) -> bool {
        matches!(self, Self::Stomp(upstream) if !upstream.is_agent)
    }

    /// Whether it is a Packetboat agent.
    pub fn is_agent(&self) -> bool {
        matches!(self, Self::Stomp(upstream) if upstream.is_agent)
    }

    /// Its settings for TLS.
    pub fn tls(&self) -> Option<&TlsClientSettings> {
        match self {
            Self::Stomp(upstream) => upstream.tls.as_ref(),
            Self::Database(DatabaseUpstream::Graphite(_)) => None,
            Self::Database(DatabaseUpstream::Prometheus(prometheus)) => Some(&prometheus.tls),
        }
    }
}

/// A metrics database. Callers use its methods, so that they need no change when a variant is added.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DatabaseUpstream {
    /// Graphite.
    Graphite(GraphiteUpstream),
    /// Prometheus, or another database that accepts remote write.
    Prometheus(PrometheusUpstream),
}

impl DatabaseUpstream {
    /// The settings of a Graphite database.
    pub fn graphite(&self) -> Option<&GraphiteUpstream> {
        match self {
            Self::Graphite(graphite) => Some(graphite),
            Self::Prometheus(_) => None,
        }
    }

    /// Its addresses. Never empty.
    pub fn endpoints(&self) -> &[Endpoint] {
        match self {
            Self::Graphite(graphite) => &graphite.endpoints,
            Self::Prometheus(prometheus) => std::slice::from_ref(&prometheus.url.endpoint),
        }
    }

    /// The proxy used to reach it. Graphite never has one, because the proxy would acknowledge on its behalf.
    pub fn proxy(&self) -> Option<&Proxy> {
        match self {
            Self::Graphite(_) => None,
            Self::Prometheus(prometheus) => prometheus.proxy.as_deref(),
        }
    }

    /// The passcode file for its login.
    pub fn passcode_file(&self) -> Option<&Path> {
        match self {
            Self::Graphite(_) => None,
            Self::Prometheus(prometheus) => prometheus.passcode_file.as_deref(),
        }
    }

    /// Whether it rejects out-of-order samples, so that metrics must be delivered in order.
    pub fn requires_ordered_samples(&self) -> bool {
        match self {
            Self::Graphite(_) => false,
            Self::Prometheus(_) => true,
        }
    }

    /// The name of its kind.
    pub fn kind_name(&self) -> &'static str {
        match self {
            Self::Graphite(_) => "Graphite",
            Self::Prometheus(_) => "Prometheus",
        }
    }
}

/// Settings for a Prometheus remote write endpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PrometheusUpstream {
    /// The endpoint URL.
    pub url: HttpUrl,
    /// `None`: the passcode, if there is one, is a bearer token.
    pub login: Option<String>,
    /// A file whose first line is the passcode; read at each connect.
    pub passcode_file: Option<PathBuf>,
    /// TLS settings for HTTPS.
    pub tls: TlsClientSettings,
    /// Extra headers for each request.
    pub headers: Vec<(String, String)>,
    /// Label templates. The first match wins. A name that matches none is left unchanged.
    pub labels: Vec<LabelExtractionTemplate>,
    /// `None`: the node connects directly to the database. Boxed to keep [`DatabaseUpstream`] small.
    pub proxy: Option<Box<Proxy>>,
}

/// A Graphite destination and its connection pool settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GraphiteUpstream {
    /// Interchangeable addresses, such as two carbon-clickhouse instances in front of one ClickHouse. Never empty.
    pub endpoints: Vec<Endpoint>,
    /// The load balancing strategy.
    pub spread: LoadBalancing,
    /// Maximum number of connections per endpoint that are waiting for an acknowledgement.
    pub connections: usize,
    /// The signal that counts as a Graphite acknowledgement.
    pub confirm: GraphiteConfirmMode,
    /// How far back deliveries are replayed when contact with a server breaks. `None` disables automatic replays.
    pub replay_window: Option<Duration>,
    /// Where to read carbon's cache size and drop counters.
    pub web: Option<Box<GraphiteWebSettings>>,
}

/// Connection settings for the render API of graphite-web.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GraphiteWebSettings {
    /// The URL, without `/render`.
    pub url: HttpUrl,
    /// The user for basic authentication.
    pub login: Option<String>,
    /// A file whose first line is the passcode, or a bearer token if there is no login.
    pub passcode_file: Option<PathBuf>,
    /// TLS settings for HTTPS.
    pub tls: TlsClientSettings,
    /// carbon's `CARBON_METRIC_PREFIX`.
    pub prefix: String,
    /// The caches and relays that get the metrics. Empty for all that report to this graphite-web.
    pub instances: Vec<NamePattern>,
}

impl GraphiteWebSettings {
    /// Whether the reports of the cache or relay `name` concern the link.
    pub fn includes_instance(&self, name: &str) -> bool {
        self.instances.is_empty() || self.instances.iter().any(|pattern| pattern.matches(name))
    }
}

/// The load balancing strategy for Graphite endpoints. While an endpoint is down, the next healthy one takes over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LoadBalancing {
    /// The first endpoint receives all metrics.
    Failover,
    /// The endpoint is chosen by hashing the name, like `any_of` in carbon-c-relay.
    ByName,
}

impl LoadBalancing {
    /// The index of the preferred endpoint for the metric `name`.
    pub fn preferred_endpoint_index(self, name: &[u8], endpoint_count: usize) -> usize {
        match self {
            Self::Failover => 0,
            Self::ByName => fnv1a(strip_tags(name), RelayFlavor::CarbonCRelay) as usize % endpoint_count,
        }
    }
}

/// The signal that counts as a Graphite acknowledgement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GraphiteConfirmMode {
    /// Graphite responds to our half-close with a FIN, which shows that the process has read every byte.
    HalfClose,
    /// The receiver's kernel has acknowledged every byte (`SIOCOUTQ` is zero).
    Kernel,
}
