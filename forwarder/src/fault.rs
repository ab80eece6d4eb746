//! The causes for which a link fails. An error keeps its text for people, and tells its cause for the choice of a remedy.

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
    /// Whether the node that the link fetches from has failed.
    pub is_of_source: bool,
}

/// The cause of a fault. If several endpoints fail, the cause that comes first here counts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum FaultKind {
    /// A broker has named the cause.
    Broker(BrokerFault),
    /// A database answers with this status of HTTP.
    Database(u16),
    /// The next hop refuses the login.
    Login,
    /// The next hop is an agent that is being drained.
    Drained,
    /// The proxy opens no tunnel. The error names the remedy.
    Proxy,
    /// A passcode file, a certificate or the TLS handshake is at fault.
    Credentials,
    /// The spool of this node is full.
    SpoolFull,
    /// The address takes no remote write.
    WrongPath,
    /// The broker lacks a queue that it does not make by itself.
    NoQueue,
    /// The port does not speak STOMP.
    WrongPort,
    /// The name of the next hop has no address.
    Name,
    /// An established session has fallen silent.
    Silent,
    /// A dial gets no answer, or has no route.
    Unreachable,
    /// The next hop takes the connection, and closes it before it answers.
    HungUp,
    /// The cause is not known, or nothing listens.
    #[default]
    Other,
}

/// A cause that a broker names in an ERROR.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum BrokerFault {
    /// The user lacks a right at Artemis.
    NoPermission,
    /// RabbitMQ has the queue with other arguments.
    OtherArguments,
    /// The user lacks a right at RabbitMQ.
    AccessRefused,
    /// The disk of Artemis is full.
    DiskFull,
    /// The node of a RabbitMQ cluster that has the queue is down.
    NodeDown,
    /// RabbitMQ lacks the virtual host, or the user has no right there.
    NoVhost,
}

impl From<FaultKind> for LinkFault {
    fn from(kind: FaultKind) -> Self {
        Self { kind, ..Self::default() }
    }
}

impl FaultKind {
    /// A fault of this kind at `endpoint`.
    pub fn at(self, endpoint: &Endpoint) -> LinkFault {
        LinkFault { endpoint: Some(endpoint.clone()), ..self.into() }
    }
}
