//! TLS for the listeners. It holds the certificates in use, reads them again when their files change, and
//! does the handshake with each client.
//!
//! Only this module and the forwarder's `tls` use the crate rustls. An agent may have ten thousand open
//! sessions, so each one must need little memory: no session tickets, no session store, a small send buffer.

mod acceptor;
mod certificates;
mod listeners;
mod set;
mod socket;
#[cfg(test)]
#[path = "../../forwarder/src/tls/testing.rs"]
pub(crate) mod testing;
#[cfg(test)]
pub(crate) mod tests;
mod watch;

use forwarder::tls::Certificate;

pub(crate) use acceptor::{Acceptor, HandshakeError, linger};
pub(crate) use certificates::Certificates;
pub(crate) use listeners::{ListenerKind, Listeners};
pub(crate) use socket::{Socket, closed};
pub(crate) use watch::watch;

/// A TLS session with a client. It is boxed because it is large, and every future that it passes through
/// would reserve room for it.
pub(crate) type TlsStream = Box<tokio_rustls::server::TlsStream<Socket>>;

/// How a listener treats a client without a certificate, if there is a `client_ca`. Every listener rejects a
/// client with a wrong certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClientCertificate {
    /// The listener rejects the client.
    Required,
    /// The listener accepts the client, which proves its identity in another way.
    Optional,
}

/// Returns the names in the client's certificate. The handshake has verified that our `client_ca` signed it
/// and that the client has its key. Empty if the client has shown none.
pub(crate) fn client_names(stream: &TlsStream) -> Vec<String> {
    let (_, session) = stream.get_ref();
    let shown = session.peer_certificates().and_then(|chain| chain.first());
    let certificate = shown.and_then(|der| Certificate::parse(der));
    certificate.map(|certificate| certificate.names()).unwrap_or_default()
}
