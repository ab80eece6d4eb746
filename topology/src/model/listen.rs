//! The listeners of a node.

use std::net::SocketAddr;
use std::path::PathBuf;

/// The longest path that fits into the address of a Unix socket, in bytes.
pub const UNIX_PATH_BYTES_MAX: usize = 107;

/// The listeners of an agent.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Listen {
    /// STOMP.
    pub stomp: Option<SocketAddr>,
    /// STOMP over TLS.
    pub stomp_tls: Option<SocketAddr>,
    /// Graphite plaintext, TCP and UDP on the same port.
    pub graphite: Option<SocketAddr>,
    /// Graphite plaintext over TLS.
    pub graphite_tls: Option<SocketAddr>,
    /// Metric lines by HTTP POST.
    pub post: Option<SocketAddr>,
    /// The same over TLS.
    pub post_tls: Option<SocketAddr>,
    /// Prometheus remote write.
    pub remote_write: Option<SocketAddr>,
    /// The same over TLS.
    pub remote_write_tls: Option<SocketAddr>,
    /// Carbon's pickle protocol.
    pub pickle: Option<SocketAddr>,
    /// Graphite plaintext on a Unix socket.
    pub unix: Option<PathBuf>,
    /// `/metrics`, `/status.json`, `/healthz`, `/readyz`.
    pub http: Option<SocketAddr>,
    /// The same over TLS.
    pub https: Option<SocketAddr>,
}
impl Listen {
    /// All listeners with a port, each with its key in the topology.
    pub fn all(&self) -> Vec<(&'static str, SocketAddr)> {
        let all = [
            ("stomp", self.stomp),
            ("stomp+tls", self.stomp_tls),
            ("graphite", self.graphite),
            ("graphite+tls", self.graphite_tls),
            ("post", self.post),
            ("post+tls", self.post_tls),
            ("remote_write", self.remote_write),
            ("remote_write+tls", self.remote_write_tls),
            ("pickle", self.pickle),
            ("http", self.http),
            ("https", self.https),
        ];
        all.into_iter().filter_map(|(key, address)| Some((key, address?))).collect()
    }
}
