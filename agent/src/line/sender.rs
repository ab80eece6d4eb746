//! The sender of a line, and the input that it came through.

use std::sync::Arc;

use crate::line::Reason;

/// How a line came in. The `input` label of the metrics shows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Input {
    /// STOMP SEND.
    Stomp,
    /// Graphite plaintext over TCP.
    Graphite,
    /// Graphite plaintext over UDP.
    Udp,
    /// Graphite plaintext over a Unix socket.
    Unix,
    /// Lines by HTTP POST.
    Post,
    /// Samples by Prometheus remote write.
    RemoteWrite,
    /// Carbon's pickle protocol.
    Pickle,
    /// A plain message of a queue that a consumer drains.
    Queue,
    /// A batch that another node sent to this one.
    Node,
    /// Lines that this node collected from another node or a broker.
    Collect,
    /// The answers of munin-nodes.
    Munin,
    /// The answers of exporters for Prometheus.
    Prometheus,
    /// The agent's own figures.
    Own,
    /// No way in: a line that the database at the end of a link refused.
    Link,
}

impl Input {
    /// All inputs, in the order of their discriminants.
    pub const ALL: [Self; 14] = [
        Self::Stomp,
        Self::Graphite,
        Self::Udp,
        Self::Unix,
        Self::Post,
        Self::RemoteWrite,
        Self::Pickle,
        Self::Queue,
        Self::Node,
        Self::Collect,
        Self::Munin,
        Self::Prometheus,
        Self::Own,
        Self::Link,
    ];

    /// The reasons for which its lines may be refused.
    pub(crate) fn reasons(self) -> impl Iterator<Item = Reason> {
        Reason::ALL.into_iter().filter(move |reason| reason.is_of_database() == (self == Self::Link))
    }

    /// The value of the `input` label.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Stomp => "stomp",
            Self::Graphite => "graphite",
            Self::Udp => "udp",
            Self::Unix => "unix",
            Self::Post => "post",
            Self::RemoteWrite => "remote_write",
            Self::Pickle => "pickle",
            Self::Queue => "queue",
            Self::Node => "node",
            Self::Collect => "collect",
            Self::Munin => "munin",
            Self::Prometheus => "prometheus",
            Self::Own => "self",
            Self::Link => "link",
        }
    }
}

/// The sender of a line. It is stored with a refused line.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Sender {
    /// How the line came in.
    pub input: Input,
    /// The peer's IP address or uid, or the name of the queue or link.
    pub peer: Arc<str>,
}
