//! The sender of a line, and the input that it came through.

use std::sync::Arc;

use topology::model::Protocol;

use crate::Reason;

/// How a line was ingested. Used as the `input` metric label.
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
    Own,
    /// Not a real input: a line that a link's database rejected.
    Link,
}

/// How the clients of an input connect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Listener {
    /// Each client keeps a connection open to the listener for this protocol.
    Stream(Protocol),
    /// Clients send requests to the listener for this protocol.
    Http(Protocol),
}

/// Each input with its label and its listener, in the order of the discriminants.
const INPUTS: &[(Input, &str, Option<Listener>)] = &[
    (Input::Stomp, "stomp", Some(Listener::Stream(Protocol::Stomp))),
    (Input::Graphite, "graphite", Some(Listener::Stream(Protocol::Graphite))),
    (Input::Udp, "udp", None),
    (Input::Unix, "unix", Some(Listener::Stream(Protocol::Unix))),
    (Input::Post, "post", Some(Listener::Http(Protocol::Post))),
    (Input::RemoteWrite, "remote_write", Some(Listener::Http(Protocol::RemoteWrite))),
    (Input::Otlp, "otlp", Some(Listener::Http(Protocol::Otlp))),
    (Input::Pickle, "pickle", Some(Listener::Stream(Protocol::Pickle))),
    (Input::Queue, "queue", None),
    (Input::Node, "node", None),
    (Input::Collect, "collect", None),
    (Input::Munin, "munin", None),
    (Input::Prometheus, "prometheus", None),
    (Input::Own, "self", None),
    (Input::Link, "link", None),
];

impl Input {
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
    pub fn listener(self) -> Option<Listener> {
        let (_, _, listener) = INPUTS[self as usize];
        listener
    }

    /// Returns the possible rejection reasons for this input.
    pub fn reasons(self) -> impl Iterator<Item = Reason> {
        Reason::ALL.iter().copied().filter(move |reason| match reason {
            Reason::Delta | Reason::SamePath => self == Self::Otlp,
            _ if reason.is_of_database() => self == Self::Link,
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
pub struct Sender {
    /// How the line was ingested.
    pub input: Input,
    /// The peer's IP address or uid, or the name of the queue or link.
    pub peer: Arc<str>,
}
