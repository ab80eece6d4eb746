//! The STOMP client, and the protocol code that it shares with the agent's server: `version` escapes headers, `head`
//! writes frame heads (command and headers), and `heartbeat` negotiates intervals. This module does not handle leases.
//!
//! `inbox` splits the received stream into frames, and `codec` parses them. `codec` also writes frames. It is the only
//! module that uses tokio-stomp, which keeps that crate replaceable. [`Connection`] logs in, and exchanges frames and
//! heartbeats over any stream. Between nodes, [`code`] compresses frames.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use topology::model::{Endpoint, Proxy, StompUpstream};

use crate::dial::passcode::PasscodeError;
use crate::dial::{self, ProxyError, Transport, Unreachable};
use crate::fault::{Fault, FaultKind, LinkFault};
use crate::tls::{FileError, TlsError, TlsFiles};

pub mod code;
mod codec;
mod connection;
mod head;
mod heartbeat;
mod inbox;
mod login;
mod message;
mod outbox;
#[cfg(test)]
pub(crate) mod peer;
pub(crate) mod refusal;
mod version;

pub use codec::{Connected, ReceiptFrame};
pub use connection::{Connection, HandshakeError, Incoming, StompEnd};
pub use head::{NoNul, body_end, put_head, read_length, without_cr};
pub use heartbeat::{agreed_interval, read_intervals};
pub use login::{Login, Spelling};
pub use message::{AckToken, Headers, Message};
pub use refusal::{DRAINED, GRAPHITE_PORT};
pub use version::Version;

/// Timeouts and size limits of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StompSettings {
    /// The heartbeat interval that we offer for both directions. Zero disables heartbeats.
    pub heart_beat: Duration,
    /// The connect timeout, shared by all addresses of a name.
    pub connect_timeout: Duration,
    /// The timeout from TCP connection to CONNECTED, including the TLS handshake.
    pub handshake_timeout: Duration,
    /// The connection is closed if a write makes no progress for this long.
    pub stall_limit: Duration,
    /// Maximum size of a frame head. Unused headers are stripped from a longer head.
    pub head_bytes_max: usize,
    /// Maximum size of a body. A longer body is truncated; see [`Message::cut_bytes`].
    pub body_bytes_max: usize,
}

impl Default for StompSettings {
    fn default() -> Self {
        Self {
            heart_beat: Duration::from_secs(10),
            connect_timeout: dial::CONNECT_TIMEOUT,
            handshake_timeout: Duration::from_secs(10),
            stall_limit: Duration::from_secs(60),
            head_bytes_max: 256 * 1024,
            body_bytes_max: 4 * 1024 * 1024,
        }
    }
}

/// Why connecting to an upstream failed.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// The passcode cannot be read, so no connection was attempted.
    #[error(transparent)]
    Login(#[from] PasscodeError),
    /// A TLS file cannot be used, so no connection was attempted.
    #[error(transparent)]
    Files(#[from] FileError),
    /// Every endpoint failed.
    #[error("{}", format_endpoint_errors(failures))]
    Upstream {
        /// The endpoints with their errors, in failover order.
        failures: Vec<(Endpoint, EndpointError)>,
    },
}

/// Why connecting to one endpoint failed.
#[derive(Debug, thiserror::Error)]
pub enum EndpointError {
    /// The TCP connection failed.
    #[error(transparent)]
    Dial(#[from] Unreachable),
    /// The proxy tunnel could not be opened.
    #[error(transparent)]
    Proxy(#[from] ProxyError),
    /// The TLS handshake failed.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The STOMP handshake failed.
    #[error(transparent)]
    Handshake(#[from] HandshakeError),
}

impl EndpointError {
    fn kind(&self) -> FaultKind {
        match self {
            Self::Dial(unreachable) => unreachable.fault().kind,
            Self::Proxy(_) => FaultKind::Proxy,
            Self::Tls(_) => FaultKind::Credentials,
            Self::Handshake(error) => error.fault().kind,
        }
    }
}

impl Fault for ConnectError {
    fn fault(&self) -> LinkFault {
        match self {
            Self::Login(_) | Self::Files(_) => FaultKind::Credentials.into(),
            // The kinds are ordered by precedence.
            Self::Upstream { failures } => failures
                .iter()
                .map(|(endpoint, error)| error.kind().at(endpoint))
                .min_by_key(|cause| cause.kind)
                .unwrap_or_default(),
        }
    }
}

fn format_endpoint_errors(failures: &[(Endpoint, EndpointError)]) -> String {
    let mut messages = Vec::new();
    for (endpoint, error) in failures {
        let message = match error {
            // These errors already include the endpoint.
            EndpointError::Dial(_) | EndpointError::Proxy(_) => error.to_string(),
            EndpointError::Tls(_) | EndpointError::Handshake(_) => format!("{endpoint}: {error}"),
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
    settings: &StompSettings,
) -> Result<Connection<Transport>, ConnectError> {
    let login = Login::read(upstream, node).await?;
    let tls = match &upstream.tls {
        Some(client) => Some(TlsFiles::read(client).await?),
        None => None,
    };
    let options = ConnectOptions { login, tls, proxy: upstream.proxy.as_ref(), settings };

    let mut failures = Vec::new();
    for endpoint in &upstream.endpoints {
        let error = match options.enter(endpoint).await {
            Ok(connection) => return Ok(connection),
            Err(error) => error,
        };
        tracing::debug!(%endpoint, "could not open a session with this endpoint");

        let has_proxy_failed = matches!(error, EndpointError::Proxy(ProxyError::ToProxy { .. }));
        failures.push((endpoint.clone(), error));
        if has_proxy_failed {
            // The other endpoints use the same proxy.
            break;
        }
    }

    Err(ConnectError::Upstream { failures })
}

/// The login and the settings for every endpoint of an upstream.
struct ConnectOptions<'a> {
    login: Login,
    tls: Option<TlsFiles>,
    proxy: Option<&'a Proxy>,
    settings: &'a StompSettings,
}

impl ConnectOptions<'_> {
    /// Logs in at one endpoint. If the login is rejected, tries the other encodings of the credentials.
    async fn enter(&self, endpoint: &Endpoint) -> Result<Connection<Transport>, EndpointError> {
        let mut last_rejection = String::new();
        for (login, escaping) in self.login.ways() {
            match self.enter_as(endpoint, &login, escaping).await {
                Err(EndpointError::Handshake(HandshakeError::Refused(text))) => last_rejection = text,
                result => return result,
            }
        }

        Err(HandshakeError::Refused(last_rejection).into())
    }

    async fn enter_as(
        &self,
        endpoint: &Endpoint,
        login: &Login,
        escaping: Spelling,
    ) -> Result<Connection<Transport>, EndpointError> {
        let settings = self.settings;
        let (stream, path) = match self.proxy {
            Some(proxy) => dial::tunnel(proxy, endpoint, settings.connect_timeout).await?,
            None => dial::dial_watched(endpoint, settings.connect_timeout).await?,
        };

        // The TLS handshake and the STOMP handshake share one deadline.
        let deadline = Instant::now() + settings.handshake_timeout;
        let transport = match &self.tls {
            None => Transport::Left(stream),
            Some(files) => match timeout_at(deadline, files.begin_at(stream, endpoint)).await {
                Ok(tls_stream) => Transport::Right(Box::new(tls_stream?)),
                Err(_) => return Err(TlsError::Silent(settings.handshake_timeout).into()),
            },
        };

        let peer = endpoint.to_string();
        let handshake = Connection::open(transport, &peer, login, escaping, settings);
        match timeout_at(deadline, handshake).await {
            Ok(connection) => Ok(connection?.over(path)),
            Err(_) => Err(HandshakeError::Timeout(settings.handshake_timeout).into()),
        }
    }
}

#[cfg(test)]
mod tests;
