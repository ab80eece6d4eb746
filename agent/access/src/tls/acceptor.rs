//! Performs the server side of a TLS handshake, with a timeout.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use forwarder::RoundedDuration;
use forwarder::tls::describe_tls_error;
use rustls::{AlertDescription, CertificateError, Error, ServerConfig};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_rustls::TlsAcceptor;
use topology::model::TlsServerSettings;

use super::{ServerTlsStream, SharedTcpStream};

/// Timeout from accepting the connection to completing the handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum data that rustls buffers for a client that is not reading. Sessions have their own limits on queued data.
const SEND_BUFFER_BYTES: usize = 16 * 1024;
/// How long a rejected client may take to read the reason. Closing a connection with unread bytes resets it,
/// and the reset may overtake the alert.
const LINGER_TIMEOUT: Duration = Duration::from_secs(2);
/// The first byte from every TLS client: the type of a handshake record.
const HANDSHAKE_RECORD_TYPE: u8 = 0x16;

/// Starts a TLS session with the certificate that was current when the client connected. Cheap to clone.
#[derive(Debug, Clone)]
pub struct TlsSessionAcceptor {
    config: Arc<ServerConfig>,
    /// The files that `config` was loaded from, for error messages.
    files: Arc<TlsServerSettings>,
    handshake_timeout: Duration,
}

/// The reason a handshake failed.
#[derive(Debug, thiserror::Error)]
pub enum TlsAcceptError {
    /// The client disconnected without sending anything, as a TCP health check does.
    #[error("the client disconnected without sending anything")]
    Disconnected,
    /// The client is not using TLS. The connection is returned so that the caller can respond in the client's protocol.
    #[error("the client is not using TLS, but this port requires it: enable TLS, or use a plaintext port")]
    NotTls(TcpStream),
    /// The handshake timed out.
    #[error("no TLS handshake within {}", RoundedDuration(*.0))]
    TimedOut(Duration),
    /// One side rejected the other.
    #[error("{0}")]
    Failed(String),
}

impl TlsSessionAcceptor {
    pub(super) fn new(config: Arc<ServerConfig>, files: Arc<TlsServerSettings>) -> Self {
        Self { config, files, handshake_timeout: HANDSHAKE_TIMEOUT }
    }

    /// Offers HTTP/2 through ALPN. gRPC clients disconnect unless it is negotiated.
    pub(super) fn with_http2(mut self) -> Self {
        Arc::make_mut(&mut self.config).alpn_protocols = vec![b"h2".into(), b"http/1.1".into()];
        self
    }

    /// Overrides the handshake timeout.
    #[cfg(any(test, feature = "test-util"))]
    pub fn with_timeout(self, handshake_timeout: Duration) -> Self {
        Self { handshake_timeout, ..self }
    }

    /// Performs the handshake.
    pub async fn accept(&self, stream: TcpStream) -> Result<ServerTlsStream, TlsAcceptError> {
        let deadline = Instant::now() + self.handshake_timeout;
        let timeout_error = |_| TlsAcceptError::TimedOut(self.handshake_timeout);

        // Only peek, so that the handshake or the caller can still read the byte.
        let mut first_byte = [0];
        match timeout_at(deadline, stream.peek(&mut first_byte))
            .await
            .map_err(timeout_error)?
        {
            Ok(1) if first_byte[0] == HANDSHAKE_RECORD_TYPE => {}
            Ok(1) => return Err(TlsAcceptError::NotTls(stream)),
            Ok(_) | Err(_) => return Err(TlsAcceptError::Disconnected),
        }

        let handshake = TlsAcceptor::from(Arc::clone(&self.config))
            .accept_with(SharedTcpStream::new(stream), |session| {
                session.set_buffer_limit(Some(SEND_BUFFER_BYTES))
            });
        let result = timeout_at(deadline, handshake.into_fallible())
            .await
            .map_err(timeout_error)?;
        let (error, mut stream) = match result {
            Ok(stream) => return Ok(Box::new(stream)),
            Err(failure) => failure,
        };

        // Give the client time to read the alert.
        discard_until_closed(&mut stream).await;
        Err(TlsAcceptError::Failed(self.describe_failure(&error)))
    }

    /// Describes a failed handshake, and what to do about it.
    fn describe_failure(&self, error: &io::Error) -> String {
        let cert_file = self.files.identity.cert.display();
        let client_ca = self.files.client_ca.as_deref().map(Path::display);
        let tls_error = error.get_ref().and_then(|inner| inner.downcast_ref::<Error>());

        match (tls_error, client_ca) {
            (Some(Error::NoCertificatesPresented), Some(ca)) => {
                format!("the client sent no certificate, but this port requires one signed by a CA in {ca}")
            }
            (
                Some(Error::InvalidCertificate(
                    CertificateError::UnknownIssuer | CertificateError::BadSignature,
                )),
                Some(ca),
            ) => {
                format!("the client certificate is not signed by a CA in {ca}")
            }
            (Some(error @ Error::InvalidCertificate(_)), Some(_)) => {
                format!("the client certificate was rejected: {}", describe_tls_error(error))
            }
            (Some(Error::AlertReceived(AlertDescription::UnknownCA)), _) => {
                format!(
                    "the client does not trust the CA that signed {cert_file}: add the CA certificate to its trust store"
                )
            }
            (Some(alert @ Error::AlertReceived(_)), _) => {
                format!(
                    "the client rejected our certificate {cert_file} ({}): check the client's log",
                    describe_tls_error(alert)
                )
            }
            (Some(reason), _) => format!("the TLS handshake failed: {}", describe_tls_error(reason)),
            (None, _) if error.kind() == io::ErrorKind::UnexpectedEof => {
                "the client disconnected during the TLS handshake: check the client's log".to_owned()
            }
            (None, _) => format!("the TLS handshake failed: {error}"),
        }
    }
}

/// Reads until the client closes the connection, or until the time limit.
pub async fn discard_until_closed(stream: &mut (impl AsyncRead + Unpin)) {
    let mut discard_buffer = vec![0; 1024];
    let read_until_closed = async { while matches!(stream.read(&mut discard_buffer).await, Ok(1..)) {} };

    // After the time limit, the caller closes the connection.
    drop(timeout(LINGER_TIMEOUT, read_until_closed).await);
}
