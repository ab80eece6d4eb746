//! Describes a link's next hop in enough detail to suggest a remedy.

use std::collections::BTreeMap;
use std::path::PathBuf;

use forwarder::WallTime;
use forwarder::connect::TlsEndpoint;
use serde::{Deserialize, Serialize};
use topology::model::{
    CollectLink, Consumer, DatabaseUpstream, Endpoint, Link, LinkEncoding, Proxy, RosterDatabase,
    StompUpstream, TlsClientSettings, USER_ID_HEADER, Upstream, is_loopback,
};

use crate::problem::Component;

/// The remote node of a link.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NextHopDetails {
    pub(crate) kind: NextHopKind,
    /// The name of the node in the topology. Empty for a database.
    pub(crate) name: String,
    /// The database name in the mesh view.
    pub(crate) database: Option<String>,
    /// `HOST:PORT`, in failover order.
    pub addresses: Vec<String>,
    /// The link's rate limit, in lines per second.
    pub(crate) max_rate: Option<u32>,
    /// See [`Link::is_best_effort_copy`].
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_copy: bool,
    /// Whether the link reads metrics from the next hop, instead of sending them there.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_source: bool,
    /// See [`Link::leads_only_to_remote_write`].
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) leads_only_to_remote_write: bool,
    /// Whether the link names its login in each message, as `verify_senders` requires.
    #[serde(skip)]
    pub(crate) sends_login: bool,
    /// The link's `max_bandwidth`.
    #[serde(skip)]
    pub(crate) max_bits_per_second: Option<u64>,
    /// Whether the link connects through a proxy.
    #[serde(skip)]
    pub(crate) is_behind_proxy: bool,
    /// Whether the link is configured to send uncompressed lines to a broker or an agent.
    #[serde(skip)]
    pub(crate) is_uncompressed: bool,
    /// The link's client certificate file.
    #[serde(skip)]
    pub(crate) client_certificate_file: Option<PathBuf>,
    /// Whether the link uses TLS.
    #[serde(skip)]
    pub(crate) has_tls: bool,
    /// Its addresses, if the link uses TLS.
    #[serde(skip)]
    pub(crate) tls_endpoints: Vec<TlsEndpoint>,
    /// The link's passcode file.
    #[serde(skip)]
    pub(crate) passcode_file: Option<PathBuf>,
}

/// The certificate that a next hop has presented.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct NextHopCertificate {
    pub(crate) address: String,
    /// Negative once it has expired.
    pub(crate) expiry_seconds: i64,
}

impl NextHopCertificate {
    /// The known certificates of `endpoints`, deduplicated by address.
    pub(crate) fn for_endpoints<'a>(
        endpoints: impl Iterator<Item = &'a TlsEndpoint>,
        now: WallTime,
    ) -> Vec<Self> {
        let mut expiries = BTreeMap::new();
        for tls_endpoint in endpoints {
            if let Some(expiry) = tls_endpoint.certificate_expiry() {
                expiries.insert(tls_endpoint.endpoint.to_string(), expiry);
            }
        }

        expiries
            .into_iter()
            .map(|(address, expiry)| Self { address, expiry_seconds: expiry.seconds() - now.seconds() })
            .collect()
    }
}

/// The kind of service at the next hop.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum NextHopKind {
    #[default]
    Agent,
    Broker,
    Graphite,
    Prometheus,
}

impl NextHopDetails {
    /// Whether the next hop is a broker.
    pub fn is_broker(&self) -> bool {
        self.kind == NextHopKind::Broker
    }

    /// Whether the next hop is a database.
    pub fn is_database(&self) -> bool {
        matches!(self.kind, NextHopKind::Graphite | NextHopKind::Prometheus)
    }

    /// Whether the metrics that the link sends there may end up in Graphite.
    pub fn may_lead_to_graphite(&self) -> bool {
        !self.is_source && !self.leads_only_to_remote_write && self.kind != NextHopKind::Prometheus
    }

    /// The next hop of a forwarding link on `host`.
    pub fn from_link(link: &Link, host: Option<&str>) -> Self {
        let next_hop = match &link.upstream {
            Upstream::Stomp(upstream) => Self::from_stomp_upstream(&link.to.join(","), upstream),
            Upstream::Database(database) => Self::from_database(database, host),
        };

        let database = RosterDatabase::from_link(link, host).map(|database| database.name);
        let is_uncompressed = database.is_none()
            && link.encoding == LinkEncoding::Plain
            && (link.is_encoding_explicit || !link.negotiates_acks);
        Self {
            max_rate: link.pacing.max_rate,
            max_bits_per_second: link.max_bits_per_second,
            is_copy: link.is_best_effort_copy(),
            leads_only_to_remote_write: link.leads_only_to_remote_write,
            database,
            is_uncompressed,
            ..next_hop
        }
    }

    /// The node that an agent collects from.
    pub fn from_collect(collect: &CollectLink) -> Self {
        Self {
            is_source: true,
            ..Self::from_stomp_upstream(&collect.from, &collect.upstream)
        }
    }

    /// A consumer's database, and the node that it consumes from.
    pub fn for_consumer(consumer: &Consumer, host: Option<&str>) -> Vec<Self> {
        vec![
            Self {
                max_rate: consumer.pacing.max_rate,
                ..Self::from_database(&consumer.database, host)
            },
            Self {
                is_source: true,
                ..Self::from_stomp_upstream(&consumer.from, &consumer.broker)
            },
        ]
    }

    /// The components behind this next hop. A failover list of agents has several.
    pub(crate) fn components(&self) -> Vec<Component> {
        match self.kind {
            NextHopKind::Agent => self.name.split(',').map(Component::node).collect(),
            NextHopKind::Broker => self.name.split(',').map(Component::broker).collect(),
            NextHopKind::Graphite | NextHopKind::Prometheus => self
                .database
                .as_deref()
                .map(Component::database)
                .into_iter()
                .collect(),
        }
    }

    /// Whether the connections to `address` may end at a proxy, or at a local tunnel such as stunnel. Both accept a
    /// connection even if they cannot reach the next hop.
    pub(crate) fn may_be_tunnelled(&self, address: &str) -> bool {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        self.is_behind_proxy || is_loopback(host.trim_matches(['[', ']']))
    }

    /// The component that listens on `address`. Each agent in a failover list has exactly one address.
    pub(crate) fn component_at(&self, address: &str) -> Component {
        let components = self.components();
        let index = self.addresses.iter().position(|other| other == address).unwrap_or(0);
        components
            .get(index)
            .or(components.first())
            .cloned()
            .unwrap_or_default()
    }

    fn from_stomp_upstream(name: &str, upstream: &StompUpstream) -> Self {
        let identity = upstream.tls.as_ref().and_then(|tls| tls.identity.as_ref());
        Self {
            kind: if upstream.is_agent {
                NextHopKind::Agent
            } else {
                NextHopKind::Broker
            },
            name: name.to_owned(),
            addresses: upstream.endpoints.iter().map(ToString::to_string).collect(),
            sends_login: upstream.send_headers.iter().any(|(name, _)| name == USER_ID_HEADER),
            passcode_file: upstream.passcode_file.clone(),
            is_behind_proxy: upstream.proxy.is_some(),
            has_tls: upstream.tls.is_some(),
            tls_endpoints: tls_endpoints(&upstream.endpoints, upstream.proxy.as_ref(), upstream.tls.as_ref()),
            client_certificate_file: identity.map(|identity| identity.cert.clone()),
            ..Self::default()
        }
    }

    fn from_database(database: &DatabaseUpstream, host: Option<&str>) -> Self {
        let (kind, passcode_file, tls) = match database {
            DatabaseUpstream::Graphite(_) => (NextHopKind::Graphite, None, None),
            DatabaseUpstream::Prometheus(upstream) => {
                let tls = if upstream.url.is_tls { Some(&upstream.tls) } else { None };
                (NextHopKind::Prometheus, upstream.passcode_file.clone(), tls)
            }
        };

        Self {
            kind,
            database: Some(RosterDatabase::from_database(database, host).name),
            passcode_file,
            is_behind_proxy: database.proxy().is_some(),
            has_tls: tls.is_some(),
            tls_endpoints: tls_endpoints(database.endpoints(), database.proxy(), tls),
            addresses: database.endpoints().iter().map(ToString::to_string).collect(),
            ..Self::default()
        }
    }
}

fn tls_endpoints(
    endpoints: &[Endpoint],
    proxy: Option<&Proxy>,
    tls: Option<&TlsClientSettings>,
) -> Vec<TlsEndpoint> {
    let Some(tls) = tls else { return Vec::new() };

    endpoints
        .iter()
        .map(|endpoint| TlsEndpoint {
            endpoint: endpoint.clone(),
            proxy: proxy.cloned(),
            client: tls.clone(),
        })
        .collect()
}
