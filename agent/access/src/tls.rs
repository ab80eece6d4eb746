//! Server-side TLS: loads the listener certificates, reloads them when their files change, and performs handshakes.
//!
//! Only this module and the forwarder's `tls` use the rustls crate. An agent may have ten thousand open sessions, so
//! per-session memory is kept low: no session tickets, no session cache, and a small send buffer.

mod acceptor;
mod certificates;
mod listeners;
mod set;
mod socket;
#[cfg(any(test, feature = "test-util"))]
pub mod testing;
#[cfg(test)]
mod tests;
mod watch;

use forwarder::tls::CertificateInfo;

pub use acceptor::{TlsAcceptError, TlsSessionAcceptor, discard_until_closed};
pub use certificates::ListenerCertificates;
pub use listeners::{ConnectionSecurity, PlainAndTlsListeners};
pub use socket::{SharedTcpStream, wait_for_peer_close};
pub use watch::watch_certificates;

/// A TLS session with a client. Boxed, because it is large and would inflate every future that holds it.
pub type ServerTlsStream = Box<tokio_rustls::server::TlsStream<SharedTcpStream>>;

/// How a listener treats a client without a certificate when `client_ca` is set. An invalid certificate is always
/// rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientCertPolicy {
    /// The listener rejects the client.
    Required,
    /// The listener accepts the client, which authenticates by other means.
    Optional,
}

/// Returns the names in the client certificate, or nothing if none was presented. The handshake has verified that
/// `client_ca` signed the certificate and that the client has its private key.
pub fn client_certificate_names(stream: &ServerTlsStream) -> Vec<String> {
    let (_, session) = stream.get_ref();
    let Some([leaf_der, ..]) = session.peer_certificates() else {
        return Vec::new();
    };

    match CertificateInfo::parse(leaf_der) {
        Some(certificate) => certificate.subject_names(),
        None => Vec::new(),
    }
}
