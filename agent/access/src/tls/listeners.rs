//! The plaintext and TLS listeners of one protocol.

use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd as _, BorrowedFd};
use std::sync::Arc;

use futures_util::future::select_all;
use tokio::net::{TcpListener, TcpStream};

use super::TlsSessionAcceptor;
use crate::clients::accept_loop::ConnectionAcceptor;

/// Returns the acceptor for a new connection, which a reload may change.
type CurrentTlsAcceptorFn = Arc<dyn Fn() -> Option<TlsSessionAcceptor> + Send + Sync>;

/// The listeners of one protocol, which share its limits. Clones accept from the same sockets.
#[derive(Clone, Default)]
pub struct PlainAndTlsListeners {
    plain: Arc<[TcpListener]>,
    tls: Arc<[TcpListener]>,
    /// Whether clients may speak HTTP/2.
    pub has_http2: bool,
    acceptor_provider: Option<CurrentTlsAcceptorFn>,
}

/// The kind of listener that accepted a connection.
#[derive(Debug, Clone)]
pub enum ConnectionSecurity {
    /// Without TLS.
    Plain,
    /// With TLS. The client still has to do the handshake.
    Tls(TlsSessionAcceptor),
}

impl PlainAndTlsListeners {
    /// Combines plaintext and TLS listeners. Either list may be empty.
    pub fn new(
        plain: impl IntoIterator<Item = TcpListener>,
        tls: impl IntoIterator<Item = TcpListener>,
    ) -> Self {
        Self {
            plain: plain.into_iter().collect(),
            tls: tls.into_iter().collect(),
            ..Self::default()
        }
    }

    /// The file descriptors of the listening sockets.
    pub fn descriptors(&self) -> Vec<BorrowedFd<'_>> {
        self.plain.iter().chain(&*self.tls).map(TcpListener::as_fd).collect()
    }

    /// Also offers HTTP/2 in the TLS handshake.
    pub fn with_http2(self) -> Self {
        Self { has_http2: true, ..self }
    }

    /// Sets the callback that provides the acceptor for each TLS connection.
    pub fn with_acceptor_provider(
        self,
        acceptor: impl Fn() -> Option<TlsSessionAcceptor> + Send + Sync + 'static,
    ) -> Self {
        Self { acceptor_provider: Some(Arc::new(acceptor)), ..self }
    }

    /// One listener with TLS, whose acceptor never changes.
    #[cfg(any(test, feature = "test-util"))]
    pub fn with_tls(listener: TcpListener, acceptor: TlsSessionAcceptor) -> Self {
        Self::new(None, Some(listener)).with_acceptor_provider(move || Some(acceptor.clone()))
    }
}

impl ConnectionAcceptor for PlainAndTlsListeners {
    type Connection = (TcpStream, SocketAddr, ConnectionSecurity);

    async fn accept(&self) -> io::Result<Self::Connection> {
        let accept_plain = async {
            let (stream, peer) = accept_any(&self.plain).await?;
            Ok((stream, peer, ConnectionSecurity::Plain))
        };

        let accept_tls = async {
            let (stream, peer) = accept_any(&self.tls).await?;
            let Some(mut acceptor) = self
                .acceptor_provider
                .as_ref()
                .and_then(|get_acceptor| get_acceptor())
            else {
                return Err(io::Error::other("the node has no certificate"));
            };
            if self.has_http2 {
                acceptor = acceptor.with_http2();
            }
            Ok((stream, peer, ConnectionSecurity::Tls(acceptor)))
        };

        tokio::select! {
            result = accept_plain => result,
            result = accept_tls => result,
        }
    }
}

async fn accept_any(listeners: &[TcpListener]) -> io::Result<(TcpStream, SocketAddr)> {
    if listeners.is_empty() {
        return pending().await;
    }

    let (result, ..) = select_all(listeners.iter().map(|listener| Box::pin(listener.accept()))).await;
    let (stream, mut peer) = result?;

    // A dual-stack socket reports an IPv4 client as `::ffff:192.0.2.1`.
    peer.set_ip(peer.ip().to_canonical());
    Ok((stream, peer))
}

impl From<TcpListener> for PlainAndTlsListeners {
    fn from(plain: TcpListener) -> Self {
        Self::new(Some(plain), None)
    }
}
