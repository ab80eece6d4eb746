//! Classifies link failures. Each error has a human-readable message, and a cause that selects the remedy.

use std::error::Error;

use topology::model::Endpoint;

/// An error that ends a session of a link, or an attempt to open one.
pub trait Fault: Error {
    /// The cause of this error.
    fn fault(&self) -> LinkFault;
}

/// Why a link has failed, and where.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LinkFault {
    /// The cause.
    pub kind: FaultKind,
    /// The endpoint that has failed, if the error names one.
    pub endpoint: Option<Endpoint>,
    /// Whether the failure is at the node that the link fetches from.
    pub is_of_source: bool,
}

/// The cause of a link failure. If several endpoints fail, the variant listed first takes precedence.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum FaultKind {
    /// A broker reported the cause.
    Broker(BrokerFault),
    /// A database responded with this HTTP status.
    Database(u16),
    /// The next hop rejected the login.
    Login,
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
    NoQueue,
    /// The port does not speak STOMP.
    WrongPort,
    /// The next hop's name does not resolve.
    Name,
    /// An established session has stopped responding.
    Silent,
    /// The connection attempt timed out, or there is no route.
    Unreachable,
    /// The next hop accepted the connection, and closed it without responding.
    HungUp,
    /// The cause is unknown, or nothing is listening.
    #[default]
    Other,
}

/// A cause that a broker reports in an ERROR frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum BrokerFault {
    /// The user lacks a permission on Artemis.
    NoPermission,
    /// The RabbitMQ queue exists with different arguments.
    OtherArguments,
    /// The user lacks a permission on RabbitMQ.
    AccessRefused,
    /// The Artemis disk is full.
    DiskFull,
    /// The RabbitMQ cluster node that hosts the queue is down.
    NodeDown,
    /// The RabbitMQ virtual host does not exist, or the user has no permissions on it.
    NoVhost,
}

impl From<FaultKind> for LinkFault {
    fn from(kind: FaultKind) -> Self {
        Self { kind, ..Self::default() }
    }
}

impl FaultKind {
    /// A failure of this kind at `endpoint`.
    pub fn at(self, endpoint: &Endpoint) -> LinkFault {
        LinkFault { endpoint: Some(endpoint.clone()), ..self.into() }
    }
}
