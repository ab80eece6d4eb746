//! The sender of a line, and the input that it came through.

use std::sync::Arc;

use topology::model::ListenProtocol;

use crate::RejectionReason;

/// How a line was ingested. Used as the `input` metric label.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum InputKind {
    /// STOMP SEND.
    Stomp,
    /// Graphite plaintext over TCP.
    Graphite,
    /// Graphite plaintext over UDP.
    Udp,
    /// Graphite plaintext over a Unix socket.
    Unix,
    /// Lines over HTTP POST.
    Post,
    /// Prometheus remote write samples.
    RemoteWrite,
    /// OpenTelemetry data points.
    Otlp,
    /// Carbon's pickle protocol.
    Pickle,
    /// A plain message from a queue that a consumer drains.
    Queue,
    /// A batch that another node sent to this one.
    Node,
    /// Lines that this node collected from another node or a broker.
    Collect,
    /// Values polled from munin-nodes.
    Munin,
    /// Samples scraped from Prometheus exporters.
    Prometheus,
    /// The agent's self-metrics.
    SelfMetrics,
    /// The results of the agent's aggregates.
    Aggregate,
    /// Not a real input: a line that a link's database rejected.
    Link,
}

/// How the clients of an input connect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InputConnectionStyle {
    /// Each client keeps a connection open to the listener for this protocol.
    Stream(ListenProtocol),
    /// Clients send requests to the listener for this protocol.
    Http(ListenProtocol),
}

/// Each input with its label and its listener, in the order of the discriminants.
const INPUTS: &[(InputKind, &str, Option<InputConnectionStyle>)] = &[
    (InputKind::Stomp, "stomp", Some(InputConnectionStyle::Stream(ListenProtocol::Stomp))),
    (InputKind::Graphite, "graphite", Some(InputConnectionStyle::Stream(ListenProtocol::Graphite))),
    (InputKind::Udp, "udp", None),
    (InputKind::Unix, "unix", Some(InputConnectionStyle::Stream(ListenProtocol::Unix))),
    (InputKind::Post, "post", Some(InputConnectionStyle::Http(ListenProtocol::Post))),
    (InputKind::RemoteWrite, "remote_write", Some(InputConnectionStyle::Http(ListenProtocol::RemoteWrite))),
    (InputKind::Otlp, "otlp", Some(InputConnectionStyle::Http(ListenProtocol::Otlp))),
    (InputKind::Pickle, "pickle", Some(InputConnectionStyle::Stream(ListenProtocol::Pickle))),
    (InputKind::Queue, "queue", None),
    (InputKind::Node, "node", None),
    (InputKind::Collect, "collect", None),
    (InputKind::Munin, "munin", None),
    (InputKind::Prometheus, "prometheus", None),
    (InputKind::SelfMetrics, "self", None),
    (InputKind::Aggregate, "aggregate", None),
    (InputKind::Link, "link", None),
];

impl InputKind {
    /// All inputs, in the order of their discriminants.
    pub const ALL: [Self; INPUTS.len()] = {
        let mut inputs = [Self::Stomp; INPUTS.len()];
        let mut index = 0;
        while index < inputs.len() {
            inputs[index] = INPUTS[index].0;
            assert!(inputs[index] as usize == index, "the rows must be in the same order as the inputs");
            index += 1;
        }
        inputs
    };

    /// Returns the listener whose connections are attributed to this input.
    pub fn listener(self) -> Option<InputConnectionStyle> {
        let (_, _, listener) = INPUTS[self as usize];
        listener
    }

    /// Returns the possible rejection reasons for this input.
    pub fn rejection_reasons(self) -> impl Iterator<Item = RejectionReason> {
        RejectionReason::ALL
            .iter()
            .copied()
            .filter(move |reason| match reason {
                RejectionReason::Delta | RejectionReason::SamePath => self == Self::Otlp,
                RejectionReason::Frame => self == Self::Stomp,
                _ if reason.is_database_rejection() => self == Self::Link,
                _ => self != Self::Link,
            })
    }

    /// The value of the `input` label.
    pub fn as_str(self) -> &'static str {
        let (_, label, _) = INPUTS[self as usize];
        label
    }
}

/// The sender of a line. It is stored with a rejected line.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct LineSenderIdentity {
    /// How the line was ingested.
    pub input: InputKind,
    /// The peer's IP address or uid, or the name of the queue or link.
    pub peer: Arc<str>,
}
