//! Listener protocols, and the listeners of a node.
//!
//! Each protocol has one row in [`PROTOCOLS`]. The `listen` keys, their schema, validation, flows and plan output are
//! all derived from that table.

use std::collections::BTreeSet;
use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;

/// Maximum length of a Unix socket path, in bytes.
pub const MAX_UNIX_PATH_BYTES: usize = 107;

/// The protocol of a listener.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ListenProtocol {
    /// STOMP, for producers, subscribers and nodes.
    Stomp,
    /// Graphite plaintext.
    Graphite,
    /// Metric lines by HTTP POST.
    Post,
    /// Prometheus remote write.
    RemoteWrite,
    /// OpenTelemetry's protocol, over gRPC and HTTP.
    Otlp,
    /// Carbon's pickle protocol.
    Pickle,
    /// Graphite plaintext on a Unix socket.
    Unix,
    /// `/metrics`, `/status.json`, `/healthz`, `/readyz` and the other HTTP endpoints.
    Status,
}

/// The properties of a [`ListenProtocol`].
#[derive(Debug)]
pub struct ListenProtocolSpec {
    /// The protocol.
    pub protocol: ListenProtocol,
    /// The display name used in messages.
    pub display_name: &'static str,
    /// The key of the listener without TLS.
    pub plain_key: ListenerConfigKey,
    /// The key of the TLS listener. `None` if TLS is not supported.
    pub tls_key: Option<ListenerConfigKey>,
    /// The socket types of the plaintext listener.
    pub transport: ListenTransport,
    /// The loopback port used if an agent omits `listen`. `None` if the listener is disabled by default.
    pub default_port: Option<u16>,
    /// Whether it supports logins, so that `users` protects it.
    pub supports_logins: bool,
    /// Whether it ingests metrics. Consumers only support protocols that do not.
    pub accepts_metrics: bool,
}

/// How a key under `listen` is written and documented.
#[derive(Debug, Clone, Copy)]
pub struct ListenerConfigKey {
    /// The key as written in the file, such as `stomp+tls`.
    pub name: &'static str,
    /// The help text in the JSON schema.
    pub description: &'static str,
}

/// The sockets of a listener.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ListenTransport {
    /// A TCP port.
    Tcp,
    /// One TCP port or several.
    TcpPorts,
    /// The same port for TCP and UDP.
    TcpAndUdp,
    /// A Unix socket.
    Unix,
}

/// All protocols, in the order of [`ListenProtocol`].
pub const PROTOCOLS: &[ListenProtocolSpec] = &[
    ListenProtocolSpec {
        protocol: ListenProtocol::Stomp,
        display_name: "STOMP",
        plain_key: ListenerConfigKey {
            name: "stomp",
            description: "The address for STOMP, such as 127.0.0.1:61613.",
        },
        tls_key: Some(ListenerConfigKey {
            name: "stomp+tls",
            description: "The address for STOMP over TLS, such as 0.0.0.0:61614.",
        }),
        transport: ListenTransport::Tcp,
        default_port: Some(STOMP_PORT),
        supports_logins: true,
        accepts_metrics: true,
    },
    ListenProtocolSpec {
        protocol: ListenProtocol::Graphite,
        display_name: "Graphite plaintext",
        plain_key: ListenerConfigKey {
            name: "graphite",
            description: "The address for Graphite plaintext over TCP and UDP, such as 127.0.0.1:2003.",
        },
        tls_key: Some(ListenerConfigKey {
            name: "graphite+tls",
            description: "The address for Graphite plaintext over TLS, such as 0.0.0.0:2004.",
        }),
        transport: ListenTransport::TcpAndUdp,
        default_port: Some(GRAPHITE_PORT),
        supports_logins: false,
        accepts_metrics: true,
    },
    ListenProtocolSpec {
        protocol: ListenProtocol::Post,
        display_name: "POST",
        plain_key: ListenerConfigKey {
            name: "post",
            description: "The address for metric lines over HTTP POST, such as 127.0.0.1:2005.",
        },
        tls_key: Some(ListenerConfigKey { name: "post+tls", description: "The same over TLS." }),
        transport: ListenTransport::Tcp,
        default_port: None,
        supports_logins: true,
        accepts_metrics: true,
    },
    ListenProtocolSpec {
        protocol: ListenProtocol::RemoteWrite,
        display_name: "remote write",
        plain_key: ListenerConfigKey {
            name: "remote_write",
            description: "The address for Prometheus remote write, such as 127.0.0.1:9201.",
        },
        tls_key: Some(ListenerConfigKey { name: "remote_write+tls", description: "The same over TLS." }),
        transport: ListenTransport::Tcp,
        default_port: None,
        supports_logins: true,
        accepts_metrics: true,
    },
    ListenProtocolSpec {
        protocol: ListenProtocol::Otlp,
        display_name: "OTLP",
        plain_key: ListenerConfigKey {
            name: "otlp",
            description: "The addresses for OpenTelemetry, such as [127.0.0.1:4317, 127.0.0.1:4318].",
        },
        tls_key: Some(ListenerConfigKey { name: "otlp+tls", description: "The same over TLS." }),
        transport: ListenTransport::TcpPorts,
        default_port: None,
        supports_logins: true,
        accepts_metrics: true,
    },
    ListenProtocolSpec {
        protocol: ListenProtocol::Pickle,
        display_name: "pickle",
        plain_key: ListenerConfigKey {
            name: "pickle",
            description: "The address for carbon's pickle protocol, such as 127.0.0.1:2004.",
        },
        tls_key: None,
        transport: ListenTransport::Tcp,
        default_port: None,
        supports_logins: false,
        accepts_metrics: true,
    },
    ListenProtocolSpec {
        protocol: ListenProtocol::Unix,
        display_name: "the Unix socket",
        plain_key: ListenerConfigKey {
            name: "unix",
            description: "The path of a Unix socket for Graphite plaintext, such as /run/packetboat/edge.sock.",
        },
        tls_key: None,
        transport: ListenTransport::Unix,
        default_port: None,
        supports_logins: false,
        accepts_metrics: true,
    },
    ListenProtocolSpec {
        protocol: ListenProtocol::Status,
        display_name: "the status endpoints",
        plain_key: ListenerConfigKey {
            name: "http",
            description: "The address for metrics and status, such as 127.0.0.1:9613.",
        },
        tls_key: Some(ListenerConfigKey { name: "https", description: "The same over TLS." }),
        transport: ListenTransport::Tcp,
        default_port: Some(HTTP_PORT),
        supports_logins: false,
        accepts_metrics: false,
    },
];

/// The default STOMP port.
pub const STOMP_PORT: u16 = 61613;
/// The default Graphite plaintext port.
pub const GRAPHITE_PORT: u16 = 2003;
/// The default port for the status endpoints.
pub const HTTP_PORT: u16 = 9613;

impl ListenProtocol {
    /// Its properties.
    pub fn spec(self) -> &'static ListenProtocolSpec {
        &PROTOCOLS[self as usize]
    }

    /// Its listener without TLS.
    pub const fn without_tls(self) -> ListenerScheme {
        ListenerScheme { protocol: self, is_tls: false }
    }

    /// Its listener with TLS. No node has this listener if the protocol lacks TLS.
    pub const fn with_tls(self) -> ListenerScheme {
        ListenerScheme { protocol: self, is_tls: true }
    }

    /// Lists the protocols that `users` protects, for use in a message.
    pub(crate) fn list_login_protocols() -> String {
        let display_names: Vec<_> = PROTOCOLS
            .iter()
            .filter(|spec| spec.supports_logins)
            .map(|spec| spec.display_name)
            .collect();
        let (others, last) = display_names.split_at(display_names.len() - 1);
        format!("{} and {}", others.join(", "), last[0])
    }
}

/// A key under `listen`: a protocol, with or without TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ListenerScheme {
    /// The protocol.
    pub protocol: ListenProtocol,
    /// Whether clients connect with TLS.
    pub is_tls: bool,
}

impl ListenerScheme {
    /// All keys allowed under `listen`.
    pub fn all() -> impl Iterator<Item = ListenerScheme> {
        PROTOCOLS
            .iter()
            .flat_map(|spec| [spec.protocol.without_tls(), spec.protocol.with_tls()])
            .filter(|key| !key.is_tls || key.protocol.spec().tls_key.is_some())
    }

    /// The key as written in the file.
    pub fn config_key(self) -> &'static str {
        let spec = self.protocol.spec();
        match spec.tls_key {
            Some(tls_key) if self.is_tls => tls_key.name,
            _ => spec.plain_key.name,
        }
    }
}

impl fmt::Display for ListenerScheme {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.config_key())
    }
}

/// The listeners of a node.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ListenSettings {
    /// The listeners with a port.
    pub ports: BTreeSet<(ListenerScheme, SocketAddr)>,
    /// The path of the listener for [`ListenProtocol::Unix`].
    pub unix: Option<PathBuf>,
    /// Whether UDP is disabled, leaving the UDP port free for other programs.
    pub is_udp_disabled: bool,
}

impl ListenSettings {
    /// Whether the listener `key` also accepts UDP.
    pub fn has_udp(&self, key: ListenerScheme) -> bool {
        key.protocol.spec().transport == ListenTransport::TcpAndUdp && !key.is_tls && !self.is_udp_disabled
    }

    /// The addresses of the listener `key`.
    pub fn addresses_for_scheme(&self, key: ListenerScheme) -> impl Iterator<Item = SocketAddr> {
        self.ports
            .iter()
            .filter(move |(port_key, _)| *port_key == key)
            .map(|&(_, address)| address)
    }

    /// The address of the listener for `protocol` without TLS.
    pub fn plain_address(&self, protocol: ListenProtocol) -> Option<SocketAddr> {
        self.addresses_for_scheme(protocol.without_tls()).next()
    }

    /// The address of the listener for `protocol` with TLS.
    pub fn tls_address(&self, protocol: ListenProtocol) -> Option<SocketAddr> {
        self.addresses_for_scheme(protocol.with_tls()).next()
    }

    /// The addresses of both listeners for `protocol`. The one without TLS comes first.
    pub fn addresses(&self, protocol: ListenProtocol) -> impl Iterator<Item = SocketAddr> + use<> {
        self.plain_address(protocol)
            .into_iter()
            .chain(self.tls_address(protocol))
    }

    /// The listeners of the protocols that `is_wanted` selects.
    pub fn only_protocols(&self, is_wanted: impl Fn(ListenProtocol) -> bool) -> Self {
        let mut listen = self.clone();
        listen.ports.retain(|(key, _)| is_wanted(key.protocol));
        if !is_wanted(ListenProtocol::Unix) {
            listen.unix = None;
        }
        listen
    }

    /// Whether the node listens for `protocol`.
    pub fn has_protocol(&self, protocol: ListenProtocol) -> bool {
        let has_port = self.addresses(protocol).next().is_some();
        has_port || (protocol == ListenProtocol::Unix && self.unix.is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_specs_are_in_protocol_order() {
        assert!(
            PROTOCOLS
                .iter()
                .enumerate()
                .all(|(index, spec)| spec.protocol as usize == index)
        );
    }
}
