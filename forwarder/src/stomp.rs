//! The STOMP client, and the protocol code that it shares with the agent's server: `version` escapes headers, `head`
//! writes frame heads (command and headers), and `heartbeat` negotiates intervals. This module does not handle leases.
//!
//! `inbox` splits the received stream into frames, and `codec` parses them. `codec` also writes frames. It is the only
//! module that uses tokio-stomp, which keeps that crate replaceable. [`StompClientConnection`] logs in, and exchanges
//! frames and heartbeats over any stream. Between nodes, [`compression`] compresses frames.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use topology::model::{Endpoint, Proxy, StompUpstream};

use crate::connect::passcode::PasscodeFileError;
use crate::connect::{self, ProxyError, TcpOrTlsStream, UnreachableError};
use crate::link_error::{ClassifyLinkError, LinkErrorCause, LinkErrorKind};
use crate::tls::{PemFileError, TlsClientCredentials, TlsConnectError};

pub(crate) mod codec;
pub mod compression;
mod connection;
mod error;
pub(crate) mod error_text;
mod head;
mod heartbeat;
pub(crate) mod inbox;
mod login;
mod message;
#[cfg(test)]
pub(crate) mod mock_peer;
mod outbox;
mod version;

pub use codec::{ConnectedFrame, UpstreamReceiptFrame};
pub use connection::{ReceiptOrMessageFrame, StompClientConnection, StompTransport};
pub use error::{StompHandshakeError, UpstreamSessionError};
pub use error_text::{ARTEMIS_ERROR_PREFIX, DRAINED_MESSAGE, GRAPHITE_PORT_MESSAGE};
pub use head::{MissingNulError, find_body_end, parse_content_length, strip_trailing_cr, write_frame_head};
pub use heartbeat::{negotiate_heartbeat_interval, parse_heartbeat_header};
pub use login::{BackslashEscaping, StompLogin};
pub use message::{AckToken, MessageFrame, StompHeaders};
pub use version::StompVersion;

/// Timeouts and size limits of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StompClientSettings {
    /// The heartbeat interval that we offer for both directions. Zero disables heartbeats.
    pub heartbeat_interval: Duration,
    /// The connect timeout, shared by all addresses of a name.
    pub connect_timeout: Duration,
    /// The timeout from TCP connection to CONNECTED, including the TLS handshake.
    pub handshake_timeout: Duration,
    /// The connection is closed if a write makes no progress for this long.
    pub write_timeout: Duration,
    /// Maximum size of a frame head. Unused headers are stripped from a longer head.
    pub max_head_bytes: usize,
    /// Maximum size of a body. A longer body is truncated; see [`MessageFrame::truncated_bytes`].
    pub max_body_bytes: usize,
}

impl Default for StompClientSettings {
    fn default() -> Self {
        Self {
            heartbeat_interval: Duration::from_secs(10),
            connect_timeout: connect::CONNECT_TIMEOUT,
            handshake_timeout: Duration::from_secs(10),
            write_timeout: Duration::from_secs(60),
            max_head_bytes: 256 * 1024,
            max_body_bytes: 4 * 1024 * 1024,
        }
    }
}

/// Why connecting to an upstream failed.
#[derive(Debug, thiserror::Error)]
pub enum StompConnectError {
    /// The passcode cannot be read, so no connection was attempted.
    #[error(transparent)]
    Passcode(#[from] PasscodeFileError),
    /// A TLS file cannot be used, so no connection was attempted.
    #[error(transparent)]
    TlsFiles(#[from] PemFileError),
    /// Every endpoint failed.
    #[error("{}", format_endpoint_errors(failures))]
    AllEndpointsFailed {
        /// The endpoints with their errors, in failover order.
        failures: Vec<(Endpoint, StompEndpointConnectError)>,
    },
}

/// Why connecting to one endpoint failed.
#[derive(Debug, thiserror::Error)]
pub enum StompEndpointConnectError {
    /// The TCP connection failed.
    #[error(transparent)]
    Tcp(#[from] UnreachableError),
    /// The proxy tunnel could not be opened.
    #[error(transparent)]
    Proxy(#[from] ProxyError),
    /// The TLS handshake failed.
    #[error(transparent)]
    Tls(#[from] TlsConnectError),
    /// The STOMP handshake failed.
    #[error(transparent)]
    Handshake(#[from] StompHandshakeError),
}

impl StompEndpointConnectError {
    fn kind(&self) -> LinkErrorKind {
        match self {
            Self::Tcp(unreachable) => unreachable.classify().kind,
            Self::Proxy(_) => LinkErrorKind::Proxy,
            Self::Tls(error) => error.kind(),
            Self::Handshake(error) => error.classify().kind,
        }
    }
}

impl ClassifyLinkError for StompConnectError {
    fn classify(&self) -> LinkErrorCause {
        match self {
            Self::Passcode(_) | Self::TlsFiles(_) => LinkErrorKind::Credentials.into(),
            Self::AllEndpointsFailed { failures } => {
                // The kinds are ordered by precedence.
                let causes = failures
                    .iter()
                    .map(|(endpoint, error)| error.kind().with_endpoint(endpoint));
                let was_answered_elsewhere = causes.clone().any(|cause| !cause.is_unanswered());
                let main_cause = causes.min_by_key(|cause| cause.kind).unwrap_or_default();
                LinkErrorCause { was_answered_elsewhere, ..main_cause }
            }
        }
    }
}

fn format_endpoint_errors(failures: &[(Endpoint, StompEndpointConnectError)]) -> String {
    let mut messages = Vec::new();
    for (endpoint, error) in failures {
        let message = match error {
            // These errors already include the endpoint.
            StompEndpointConnectError::Tcp(_) | StompEndpointConnectError::Proxy(_) => error.to_string(),
            StompEndpointConnectError::Tls(_) | StompEndpointConnectError::Handshake(_) => {
                format!("{endpoint}: {error}")
            }
        };
        messages.push(message);
    }
    messages.join("; ")
}

/// Connects to the first endpoint of `upstream` that accepts the session, in failover order. If TLS is configured, its
/// files are read on each call. `node` is the name of this node, if it is part of the mesh.
pub async fn connect(
    upstream: &StompUpstream,
    node: Option<&str>,
    settings: &StompClientSettings,
) -> Result<StompClientConnection, StompConnectError> {
    let login = StompLogin::load(upstream, node).await?;
    let tls = match &upstream.tls {
        Some(client) => Some(TlsClientCredentials::load(client).await?),
        None => None,
    };
    let options = StompConnectOptions { login, tls, proxy: upstream.proxy.as_ref(), settings };

    let mut failures = Vec::new();
    for endpoint in &upstream.endpoints {
        let error = match options.connect_to_endpoint(endpoint).await {
            Ok(connection) => return Ok(connection),
            Err(error) => error,
        };
        tracing::debug!(%endpoint, "could not open a session with this endpoint");

        let has_proxy_failed = matches!(error, StompEndpointConnectError::Proxy(ProxyError::ToProxy { .. }));
        failures.push((endpoint.clone(), error));
        if has_proxy_failed {
            // The other endpoints use the same proxy.
            break;
        }
    }

    Err(StompConnectError::AllEndpointsFailed { failures })
}

/// The login and the settings for every endpoint of an upstream.
struct StompConnectOptions<'a> {
    login: StompLogin,
    tls: Option<TlsClientCredentials>,
    proxy: Option<&'a Proxy>,
    settings: &'a StompClientSettings,
}

impl StompConnectOptions<'_> {
    /// Logs in at one endpoint. If the login is rejected, tries the other encodings of the credentials.
    async fn connect_to_endpoint(
        &self,
        endpoint: &Endpoint,
    ) -> Result<StompClientConnection, StompEndpointConnectError> {
        let mut last_rejection = String::new();
        for (login, escaping) in self.login.encodings_to_try() {
            match self.connect_with_login(endpoint, &login, escaping).await {
                Err(StompEndpointConnectError::Handshake(StompHandshakeError::LoginRejected(text))) => {
                    last_rejection = text
                }
                result => return result,
            }
        }

        Err(StompHandshakeError::LoginRejected(last_rejection).into())
    }

    async fn connect_with_login(
        &self,
        endpoint: &Endpoint,
        login: &StompLogin,
        escaping: BackslashEscaping,
    ) -> Result<StompClientConnection, StompEndpointConnectError> {
        let settings = self.settings;
        let (stream, path) = match self.proxy {
            Some(proxy) => connect::open_tunnel(proxy, endpoint, settings.connect_timeout).await?,
            None => connect::connect_with_path_watch(endpoint, settings.connect_timeout).await?,
        };

        // The TLS handshake and the STOMP handshake share one deadline.
        let deadline = Instant::now() + settings.handshake_timeout;
        let transport = match &self.tls {
            None => TcpOrTlsStream::Left(stream),
            Some(files) => {
                let tls_stream = timeout_at(deadline, files.connect_and_record_expiry(stream, endpoint))
                    .await
                    .unwrap_or(Err(TlsConnectError::Timeout(settings.handshake_timeout)))
                    .map_err(|error| error.attribute_to_network(path.network_failure()))?;
                TcpOrTlsStream::Right(Box::new(tls_stream))
            }
        };

        let peer = endpoint.to_string();
        let handshake = StompClientConnection::open(transport, &peer, login, escaping, settings);
        let error = match timeout_at(deadline, handshake).await {
            Ok(Ok(connection)) => return Ok(connection.with_path_watch(path)),
            Ok(Err(error)) => error,
            Err(_) => StompHandshakeError::Timeout(settings.handshake_timeout),
        };

        let is_unanswered =
            matches!(error, StompHandshakeError::Timeout(_) | StompHandshakeError::ConnectionLost(_));
        if is_unanswered && let Some(failure) = path.network_failure() {
            return Err(StompHandshakeError::ConnectionLost(UpstreamSessionError::Network(failure)).into());
        }
        Err(error.into())
    }
}

#[cfg(test)]
mod tests;
