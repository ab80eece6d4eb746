//! The TCP listener, with and without TLS.

use std::net::SocketAddr;
use std::sync::Weak;
use std::time::Duration;

use line::Input;
use socket2::SockRef;
use tokio::net::TcpStream;

use crate::clients::accept_loop::Accept;
use crate::clients::sessions::{Ended, Sessions};
use crate::clients::{Clients, ConnectionPermit};
use crate::inputs::graphite::server::{Arrival, serve};
use crate::inputs::graphite::session::{self, SharedState, set_up};
use crate::inputs::graphite::wire::TlsWire;
use crate::tls::{Acceptor, HandshakeError, ListenerKind, Listeners};

/// Ingests metrics from the plaintext connections on `listeners` until shutdown. Returns once every session has closed.
pub(crate) async fn serve_tcp(listeners: impl Into<Listeners>, clients: Clients, shared: SharedState) {
    serve(listeners.into(), Input::Graphite, clients, shared).await;
}

impl Arrival for (TcpStream, SocketAddr, ListenerKind) {
    type Peer = SocketAddr;

    fn peer(&self) -> SocketAddr {
        self.1
    }

    fn turn_away(self, _reason: &str) {
        let (stream, ..) = self;
        // Even if this fails, the kernel resets a connection that is closed with unread data.
        drop(SockRef::from(&stream).set_linger(Some(Duration::ZERO)));
    }

    fn begin(
        self,
        mut permit: ConnectionPermit,
        shared: SharedState,
        sessions: &mut Sessions<impl Accept, SocketAddr>,
    ) {
        let (stream, peer, kind) = self;
        if let Err(error) = set_up(SockRef::from(&stream)) {
            tracing::debug!(%peer, %error, "graphite client disconnected before its session started");
            return;
        }

        match kind {
            ListenerKind::Plain => {
                sessions.spawn(permit.silence(), session::run(stream, peer, permit, shared))
            }
            // Exempt from idle eviction: a handshake takes several round trips and has its own timeout.
            ListenerKind::Tls(acceptor) => {
                sessions.spawn(Weak::new(), run_over_tls(acceptor, stream, peer, permit, shared))
            }
        }
    }
}

async fn run_over_tls(
    acceptor: Acceptor,
    stream: TcpStream,
    peer: SocketAddr,
    permit: ConnectionPermit,
    shared: SharedState,
) -> Ended<SocketAddr> {
    // Boxed, so that the handshake state is freed before the session starts.
    let handshake = Box::pin(acceptor.accept(stream));
    let outcome = shared.stop.run_until_cancelled(handshake).await;

    match outcome {
        Some(Ok(stream)) => session::run(TlsWire::new(stream), peer, permit, shared).await,
        // A shutdown or a client that disconnects is not an error to report.
        None | Some(Err(HandshakeError::Left)) => None,
        Some(Err(error)) => Some((peer, error.to_string())),
    }
}
