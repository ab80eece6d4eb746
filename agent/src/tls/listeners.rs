//! The listeners of one protocol: a port without TLS, a port with TLS, or both.

use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::net::{TcpListener, TcpStream};

use super::Acceptor;
use crate::clients::accept_loop::Accept;

/// Returns the acceptor for a new connection, which a reload may change.
type CurrentAcceptor = Arc<dyn Fn() -> Option<Acceptor> + Send + Sync>;

/// The listeners of one protocol, which share its limits. Clones accept from the same sockets.
#[derive(Clone, Default)]
pub(crate) struct Listeners {
    plain: Option<Arc<TcpListener>>,
    tls: Option<Arc<TcpListener>>,
    acceptor: Option<CurrentAcceptor>,
}

/// The kind of listener that a client came through.
#[derive(Debug, Clone)]
pub(crate) enum ListenerKind {
    /// Without TLS.
    Plain,
    /// With TLS. The client still has to do the handshake.
    Tls(Acceptor),
}

impl Listeners {
    /// Combines the listeners that exist.
    pub(crate) fn new(plain: Option<TcpListener>, tls: Option<TcpListener>) -> Self {
        Self { plain: plain.map(Arc::new), tls: tls.map(Arc::new), acceptor: None }
    }

    /// The same listeners, which ask `acceptor` at each connection with TLS.
    pub(crate) fn accepting_with(
        self,
        acceptor: impl Fn() -> Option<Acceptor> + Send + Sync + 'static,
    ) -> Self {
        Self { acceptor: Some(Arc::new(acceptor)), ..self }
    }

    /// One listener with TLS, whose acceptor never changes.
    #[cfg(test)]
    pub(crate) fn with_tls(listener: TcpListener, acceptor: Acceptor) -> Self {
        Self::new(None, Some(listener)).accepting_with(move || Some(acceptor.clone()))
    }
}

impl Accept for Listeners {
    type Accepted = (TcpStream, SocketAddr, ListenerKind);

    async fn accept(&self) -> io::Result<Self::Accepted> {
        let plain = async {
            let Some(listener) = &self.plain else { return pending().await };
            let (stream, peer) = listener.accept().await?;
            Ok((stream, peer, ListenerKind::Plain))
        };
        let tls = async {
            let Some(listener) = &self.tls else { return pending().await };
            let (stream, peer) = listener.accept().await?;
            let acceptor = self.acceptor.as_ref().and_then(|current| current());
            let acceptor = acceptor.ok_or_else(|| io::Error::other("the node has no certificate"))?;
            Ok((stream, peer, ListenerKind::Tls(acceptor)))
        };
        tokio::select! {
            accepted = plain => accepted,
            accepted = tls => accepted,
        }
    }
}

impl From<TcpListener> for Listeners {
    fn from(plain: TcpListener) -> Self {
        Self::new(Some(plain), None)
    }
}
