//! Classifies link failures. Each error has a human-readable message, and a cause that selects the remedy.

use std::error::Error;

use topology::model::Endpoint;

/// An error that ends a session of a link, or an attempt to open one.
pub trait ClassifyLinkError: Error {
    /// The cause of this error.
    fn classify(&self) -> LinkErrorCause;
}

/// Why a link has failed, and where.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LinkErrorCause {
    /// The cause.
    pub kind: LinkErrorKind,
    /// The endpoint that has failed, if the error names one.
    pub endpoint: Option<Endpoint>,
    /// Whether the failure is at the node that the link fetches from.
    pub is_at_source: bool,
    /// Whether another endpoint has answered the same attempt, so that repeating it burdens a server.
    pub was_answered_elsewhere: bool,
}

/// The cause of a link failure. If several endpoints fail, the variant listed first takes precedence.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum LinkErrorKind {
    /// A broker reported the cause.
    Broker(BrokerErrorKind),
    /// A database responded with this HTTP status.
    Database(u16),
    /// The next hop rejected the login.
    LoginRejected,
    /// The next hop is an agent that is being drained.
    Drained,
    /// The proxy tunnel could not be opened. The error message includes the remedy.
    Proxy,
    /// A passcode file or certificate is unusable, or the TLS handshake failed.
    Credentials,
    /// The spool of this node is full.
    SpoolFull,
    /// The URL is not a remote write endpoint.
    WrongPath,
    /// The queue does not exist, and the broker does not create it automatically.
    QueueNotFound,
    /// The port does not speak STOMP.
    WrongPort,
    /// The next hop's name does not resolve.
    NameResolution,
    /// The network has stopped carrying the packets of an open connection.
    PacketsDropped,
    /// The next hop's host receives data, but the program does not respond.
    Unresponsive,
    /// The connection attempt timed out, or there is no route.
    Unreachable,
    /// The next hop accepted the connection, and closed it without responding.
    ClosedWithoutResponse,
    /// The cause is unknown, or nothing is listening.
    #[default]
    Other,
}

/// The kernel's evidence that a connection has failed because of the network, and not because of its peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NetworkFailure {
    /// Our packets, or their acknowledgements, are lost.
    #[error("packets sent to the host are not acknowledged")]
    Unacknowledged,
    /// The peer's small packets arrive, but its large packets do not.
    #[error("only some of the host's packets arrive")]
    IncompleteResponse,
}

/// A cause that a broker reports in an ERROR frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum BrokerErrorKind {
    /// The user lacks a permission on Artemis or ActiveMQ Classic.
    NoPermission,
    /// Artemis has rejected a message without naming the cause, as 2.58 does for a missing permission.
    SendFailed,
    /// The RabbitMQ queue exists with different arguments.
    QueueArgumentsMismatch,
    /// The user lacks a permission on RabbitMQ.
    AccessRefused,
    /// The Artemis disk is full.
    DiskFull,
    /// The RabbitMQ cluster node that hosts the queue is down.
    NodeDown,
    /// The RabbitMQ virtual host does not exist, or the user has no permissions on it.
    VhostUnavailable,
}

impl LinkErrorCause {
    /// Whether no server has noticed the connection attempt.
    pub(crate) fn is_unanswered(&self) -> bool {
        self.kind == LinkErrorKind::Unreachable && !self.was_answered_elsewhere
    }
}

impl From<LinkErrorKind> for LinkErrorCause {
    fn from(kind: LinkErrorKind) -> Self {
        Self { kind, ..Self::default() }
    }
}

impl LinkErrorKind {
    /// Whether packets have not reached the next hop.
    pub fn is_network_failure(self) -> bool {
        matches!(self, Self::PacketsDropped | Self::Unreachable)
    }

    /// A failure of this kind at `endpoint`.
    pub fn with_endpoint(self, endpoint: &Endpoint) -> LinkErrorCause {
        LinkErrorCause { endpoint: Some(endpoint.clone()), ..self.into() }
    }
}
