//! The TCP listener, with and without TLS.

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Weak;
use std::time::Duration;

use access::clients::accept_loop::ConnectionAcceptor;
use access::clients::sessions::{ClientSessionOutcome, ListenerSessions};
use access::clients::{ClientLimiter, ConnectionPermit};
use access::tls::{ConnectionSecurity, PlainAndTlsListeners, TlsAcceptError, TlsSessionAcceptor};
use line::InputKind;
use socket2::SockRef;
use tokio::net::TcpStream;

use crate::graphite::handover::{SessionHandover, SessionProgress, SuspendedTransport};
use crate::graphite::server::{AcceptedGraphiteConnection, ConnectionResumer, serve_connections};
use crate::graphite::session::{self, GraphiteListenerState, set_keepalive_and_reset_on_close};
use crate::graphite::transport::TlsGraphiteInputStream;

/// Ingests metrics from the plaintext connections on `listeners` until shutdown. Returns once every session has closed.
pub async fn serve_tcp(
    listeners: impl Into<PlainAndTlsListeners>,
    clients: ClientLimiter,
    shared: GraphiteListenerState,
) {
    serve_connections(listeners.into(), InputKind::Graphite, clients, shared).await;
}

impl ConnectionResumer for PlainAndTlsListeners {
    fn can_resume(transport: &SuspendedTransport) -> bool {
        matches!(transport, SuspendedTransport::Plaintext { .. })
    }

    fn resume(&self, socket: OwnedFd, transport: SuspendedTransport) -> io::Result<Self::Connection> {
        let SuspendedTransport::Plaintext { peer } = transport else {
            return Err(io::ErrorKind::InvalidInput.into());
        };
        Ok((TcpStream::from_std(socket.into())?, peer, ConnectionSecurity::Plain))
    }
}

impl AcceptedGraphiteConnection for (TcpStream, SocketAddr, ConnectionSecurity) {
    type Peer = SocketAddr;

    fn peer(&self) -> SocketAddr {
        self.1
    }

    fn reject(self, _reason: &str) {
        let (stream, ..) = self;
        // Even if this fails, the kernel resets a connection that is closed with unread data.
        drop(SockRef::from(&stream).set_linger(Some(Duration::ZERO)));
    }

    fn spawn_session(
        self,
        progress: SessionProgress,
        mut permit: ConnectionPermit,
        mut shared: GraphiteListenerState,
        sessions: &mut ListenerSessions<impl ConnectionAcceptor, SocketAddr>,
    ) {
        let (stream, peer, kind) = self;
        if let Err(error) = set_keepalive_and_reset_on_close(SockRef::from(&stream)) {
            tracing::debug!(%peer, %error, "graphite client disconnected before its session started");
            return;
        }

        match kind {
            ConnectionSecurity::Plain => sessions.spawn(
                permit.start_tracking_silence(),
                session::run_session(stream, peer, progress, permit, shared),
            ),
            // Exempt from idle eviction: a handshake takes several round trips and has its own timeout.
            ConnectionSecurity::Tls(acceptor) => {
                // The keys of a TLS session cannot be handed over, so a new session gets time to finish instead.
                shared.handover = SessionHandover::default();
                shared.stop = sessions.closing_token();
                sessions.spawn(Weak::new(), run_tls_session(acceptor, stream, peer, permit, shared))
            }
        }
    }
}

async fn run_tls_session(
    acceptor: TlsSessionAcceptor,
    stream: TcpStream,
    peer: SocketAddr,
    permit: ConnectionPermit,
    shared: GraphiteListenerState,
) -> ClientSessionOutcome<SocketAddr> {
    // Boxed, so that the handshake state is freed before the session starts.
    let handshake = Box::pin(acceptor.accept(stream));
    let outcome = shared.stop.run_until_cancelled(handshake).await;

    match outcome {
        Some(Ok(stream)) => {
            let transport = TlsGraphiteInputStream::new(stream);
            session::run_session(transport, peer, SessionProgress::default(), permit, shared).await
        }
        // A shutdown or a client that disconnects is not an error to report.
        None | Some(Err(TlsAcceptError::Disconnected)) => None,
        Some(Err(error)) => Some((peer, error.to_string())),
    }
}
