//! Listener protocols, and the listeners of a node.
//!
//! Each protocol has one row in [`PROTOCOLS`]. The `listen` keys, their schema, validation, flows and plan output are
//! all derived from that table.

use std::collections::BTreeSet;
use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;

/// Maximum length of a Unix socket path, in bytes.
pub const UNIX_PATH_BYTES_MAX: usize = 107;

/// The protocol of a listener.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Protocol {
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
    Pages,
}

/// The properties of a [`Protocol`].
#[derive(Debug)]
pub struct ProtocolRow {
    /// The protocol.
    pub protocol: Protocol,
    /// The display name used in messages.
    pub title: &'static str,
    /// Its key under `listen`, and the help text of that key.
    pub plain: (&'static str, &'static str),
    /// The key and help text of the TLS listener. `None` if TLS is not supported.
    pub tls: Option<(&'static str, &'static str)>,
    /// The socket types of the plaintext listener.
    pub transport: Transport,
    /// The loopback port used if an agent omits `listen`. `None` if the listener is disabled by default.
    pub default_port: Option<u16>,
    /// Whether it supports logins, so that `users` protects it.
    pub has_logins: bool,
    /// Whether it ingests metrics. Consumers only support protocols that do not.
    pub takes_metrics: bool,
}

/// The sockets of a listener.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    /// A TCP port.
    Tcp,
    /// One TCP port or several.
    TcpPorts,
    /// The same port for TCP and UDP.
    TcpAndUdp,
    /// A Unix socket.
    Unix,
}

/// All protocols, in the order of [`Protocol`].
pub const PROTOCOLS: &[ProtocolRow] = &[
    ProtocolRow {
        protocol: Protocol::Stomp,
        title: "STOMP",
        plain: ("stomp", "The address for STOMP, such as 127.0.0.1:61613."),
        tls: Some(("stomp+tls", "The address for STOMP over TLS, such as 0.0.0.0:61614.")),
        transport: Transport::Tcp,
        default_port: Some(STOMP_PORT),
        has_logins: true,
        takes_metrics: true,
    },
    ProtocolRow {
        protocol: Protocol::Graphite,
        title: "Graphite plaintext",
        plain: ("graphite", "The address for Graphite plaintext over TCP and UDP, such as 127.0.0.1:2003."),
        tls: Some(("graphite+tls", "The address for Graphite plaintext over TLS, such as 0.0.0.0:2004.")),
        transport: Transport::TcpAndUdp,
        default_port: Some(GRAPHITE_PORT),
        has_logins: false,
        takes_metrics: true,
    },
    ProtocolRow {
        protocol: Protocol::Post,
        title: "POST",
        plain: ("post", "The address for metric lines over HTTP POST, such as 127.0.0.1:2005."),
        tls: Some(("post+tls", "The same over TLS.")),
        transport: Transport::Tcp,
        default_port: None,
        has_logins: true,
        takes_metrics: true,
    },
    ProtocolRow {
        protocol: Protocol::RemoteWrite,
        title: "remote write",
        plain: ("remote_write", "The address for Prometheus remote write, such as 127.0.0.1:9201."),
        tls: Some(("remote_write+tls", "The same over TLS.")),
        transport: Transport::Tcp,
        default_port: None,
        has_logins: true,
        takes_metrics: true,
    },
    ProtocolRow {
        protocol: Protocol::Otlp,
        title: "OTLP",
        plain: ("otlp", "The addresses for OpenTelemetry, such as [127.0.0.1:4317, 127.0.0.1:4318]."),
        tls: Some(("otlp+tls", "The same over TLS.")),
        transport: Transport::TcpPorts,
        default_port: None,
        has_logins: true,
        takes_metrics: true,
    },
    ProtocolRow {
        protocol: Protocol::Pickle,
        title: "pickle",
        plain: ("pickle", "The address for carbon's pickle protocol, such as 127.0.0.1:2004."),
        tls: None,
        transport: Transport::Tcp,
        default_port: None,
        has_logins: false,
        takes_metrics: true,
    },
    ProtocolRow {
        protocol: Protocol::Unix,
        title: "the Unix socket",
        plain: (
            "unix",
            "The path of a Unix socket for Graphite plaintext, such as /run/packetboat/edge.sock.",
        ),
        tls: None,
        transport: Transport::Unix,
        default_port: None,
        has_logins: false,
        takes_metrics: true,
    },
    ProtocolRow {
        protocol: Protocol::Pages,
        title: "the status endpoints",
        plain: ("http", "The address for metrics and status, such as 127.0.0.1:9613."),
        tls: Some(("https", "The same over TLS.")),
        transport: Transport::Tcp,
        default_port: Some(HTTP_PORT),
        has_logins: false,
        takes_metrics: false,
    },
];

/// The default STOMP port.
pub const STOMP_PORT: u16 = 61613;
/// The default Graphite plaintext port.
pub const GRAPHITE_PORT: u16 = 2003;
/// The default port for the status endpoints.
pub const HTTP_PORT: u16 = 9613;

impl Protocol {
    /// Its properties.
    pub fn row(self) -> &'static ProtocolRow {
        &PROTOCOLS[self as usize]
    }

    /// Its listener without TLS.
    pub const fn plain(self) -> ListenKey {
        ListenKey { protocol: self, is_tls: false }
    }

    /// Its listener with TLS. No node has this listener if the protocol lacks TLS.
    pub const fn tls(self) -> ListenKey {
        ListenKey { protocol: self, is_tls: true }
    }

    /// Lists the protocols that `users` protects, for use in a message.
    pub(crate) fn with_logins() -> String {
        let titles: Vec<_> = PROTOCOLS.iter().filter(|spec| spec.has_logins).map(|spec| spec.title).collect();
        let (others, last) = titles.split_at(titles.len() - 1);
        format!("{} and {}", others.join(", "), last[0])
    }
}

/// A key under `listen`: a protocol, with or without TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ListenKey {
    /// The protocol.
    pub protocol: Protocol,
    /// Whether clients connect with TLS.
    pub is_tls: bool,
}

impl ListenKey {
    /// All keys allowed under `listen`.
    pub fn all() -> impl Iterator<Item = ListenKey> {
        PROTOCOLS
            .iter()
            .flat_map(|spec| [spec.protocol.plain(), spec.protocol.tls()])
            .filter(|key| !key.is_tls || key.protocol.row().tls.is_some())
    }

    /// The key as written in the file.
    pub fn name(self) -> &'static str {
        let spec = self.protocol.row();
        let (name, _help) = match spec.tls {
            Some(tls_key) if self.is_tls => tls_key,
            _ => spec.plain,
        };
        name
    }
}

impl fmt::Display for ListenKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The listeners of a node.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Listen {
    /// The listeners with a port.
    pub ports: BTreeSet<(ListenKey, SocketAddr)>,
    /// The path of the listener for [`Protocol::Unix`].
    pub unix: Option<PathBuf>,
    /// Whether UDP is disabled, leaving the UDP port free for other programs.
    pub lacks_udp: bool,
}

impl Listen {
    /// Whether the listener `key` also accepts UDP.
    pub fn has_udp(&self, key: ListenKey) -> bool {
        key.protocol.row().transport == Transport::TcpAndUdp && !key.is_tls && !self.lacks_udp
    }

    /// The addresses of the listener `key`.
    pub fn at(&self, key: ListenKey) -> impl Iterator<Item = SocketAddr> {
        self.ports.iter().filter(move |(port_key, _)| *port_key == key).map(|&(_, address)| address)
    }

    /// The address of the listener for `protocol` without TLS.
    pub fn plain(&self, protocol: Protocol) -> Option<SocketAddr> {
        self.at(protocol.plain()).next()
    }

    /// The address of the listener for `protocol` with TLS.
    pub fn tls(&self, protocol: Protocol) -> Option<SocketAddr> {
        self.at(protocol.tls()).next()
    }

    /// The addresses of both listeners for `protocol`. The one without TLS comes first.
    pub fn addresses(&self, protocol: Protocol) -> impl Iterator<Item = SocketAddr> + use<> {
        self.plain(protocol).into_iter().chain(self.tls(protocol))
    }

    /// Whether the node listens for `protocol`.
    pub fn has(&self, protocol: Protocol) -> bool {
        let has_port = self.addresses(protocol).next().is_some();
        has_port || (protocol == Protocol::Unix && self.unix.is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rows_have_the_order_of_the_protocols() {
        assert!(PROTOCOLS.iter().enumerate().all(|(index, spec)| spec.protocol as usize == index));
    }
}
