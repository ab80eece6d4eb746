//! The reasons why a client gets an ERROR. Each text says what is wrong and how to fix it. An ERROR ends the
//! session (STOMP 1.2, "ERROR").

use std::borrow::Cow;
use std::time::Duration;

use forwarder::Rounded;
use forwarder::stomp::DRAINED;

use crate::users::{Denied, OtherNode};

use super::decode::DecodeError;
use super::frame::Frame;

/// Why a session ends with an ERROR.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refusal {
    #[error(transparent)]
    Malformed(#[from] DecodeError),
    #[error("{0} before CONNECT: the first frame of a session is CONNECT or STOMP")]
    NotConnected(&'static str),
    #[error("a second {0}: the session is already open")]
    Reconnected(&'static str),
    #[error("no common version: accept-version is {0:?}, and this server speaks 1.0, 1.1 and 1.2")]
    Version(String),
    #[error(
        "heart-beat {0:?} is not two numbers of milliseconds: send for example heart-beat:10000,10000, or none"
    )]
    HeartBeat(String),
    #[error("{0} has a body: only SEND may have one")]
    Body(&'static str),
    #[error("{command} without the header {header}: add it")]
    HeaderMissing { command: &'static str, header: &'static str },
    #[error("there is no destination {asked:?}: use {known}")]
    Destination { asked: String, known: String },
    #[error("{asked:?} is a topic, but only queues are supported: use {known}")]
    Topic { asked: String, known: String },
    #[error("content-encoding {0:?} is not supported: send plain lines, without that header")]
    ContentEncoding(String),
    #[error(
        "{0} accepts no subscribers: this agent forwards its metrics; set `serve: true` for it in the \
         topology, or subscribe at its next hop"
    )]
    NotServed(String),
    #[error(transparent)]
    Denied(#[from] Denied),
    #[error(transparent)]
    OtherNode(#[from] OtherNode),
    #[error(
        "the user {login:?} may not {what} {destination:?}: allow it under `users` in the \
                 topology"
    )]
    NotAllowed { login: String, what: &'static str, destination: String },
    #[error(
        "{0} sends metrics here, but this agent sends its metrics to {0}: give both agents the same topology, and \
         restart them"
    )]
    NextHop(String),
    #[error("these metrics have been here before: give all agents the same topology, and reload them")]
    Loop,
    #[error("selectors are not supported: subscribe without one, and filter by name yourself")]
    Selector,
    #[error("ack {0:?} is not supported: use auto, client or client-individual")]
    AckMode(String),
    #[error("{name} {asked:?} is not a number of batches: send for example {name}:16")]
    Prefetch { name: &'static str, asked: String },
    #[error(
        "packetboat-prefetch-bytes {0:?} is not a number of bytes: send for example packetboat-prefetch-bytes:4194304"
    )]
    PrefetchBytes(String),
    #[error("the subscription {0:?} is already open: UNSUBSCRIBE it, or use another id")]
    SubscriptionOpen(String),
    #[error("there is no open subscription {0:?}: SUBSCRIBE first")]
    SubscriptionUnknown(String),
    #[error("{0} subscriptions are open, and no more are allowed in one session")]
    SubscriptionCount(usize),
    #[error(
        "too many sessions of this address, or of all clients, have subscriptions: subscribe in fewer sessions"
    )]
    Subscribers,
    #[error("{command} names {id:?}, which was not sent in this session: copy the id from the MESSAGE")]
    MessageUnknown { command: &'static str, id: String },
    #[error("STOMP 1.0 has no NACK: end the session, or use STOMP 1.1 or 1.2")]
    NackVersion,
    /// This node can take the batch only after an update.
    #[error("the batch is not taken: {0}")]
    Wire(String),
    /// This node refuses the batch by name, and the sender sets it aside.
    #[error("the batch is refused: {0}")]
    Batch(String),
    #[error("the transaction {0:?} is already open: COMMIT or ABORT it, or use another name")]
    TransactionOpen(String),
    #[error("there is no open transaction {0:?}: BEGIN it first")]
    TransactionUnknown(String),
    #[error("more than {0} transactions are open: COMMIT or ABORT one first")]
    TransactionCount(usize),
    #[error(
        "the open transactions hold more than {0} bytes: COMMIT earlier, and send the rest in another one"
    )]
    TransactionBytes(usize),
    #[error("the transaction {name:?} is open for more than {seconds} s: COMMIT earlier")]
    TransactionTime { name: String, seconds: u64 },
    #[error("the spool is full, and the metrics were not taken: send them again later")]
    SpoolFull,
    #[error("the memory for large frames and transactions is in use: send less at a time")]
    Memory,
    #[error("no CONNECT within {}", Rounded(*.0))]
    ConnectTime(Duration),
    #[error("a frame took more than {} s: it ends with a NUL, which may be missing", .0.as_secs_f32())]
    FrameTime(Duration),
    #[error("nothing came for {} s, not even a heart-beat", .0.as_secs_f32())]
    Silent(Duration),
    #[error("{0} connections are open, and no more are allowed: keep one and send all metrics through it")]
    Connections(usize),
    #[error(
        "{0} connections of this address are open, and no more are allowed: keep one and send all metrics through it"
    )]
    ConnectionsOfClient(usize),
    #[error("this port speaks STOMP over TLS only: connect with TLS, or to a port without it")]
    NeedsTls,
    #[error("the metrics could not be stored ({0}): send them again")]
    NotCommitted(String),
    #[error("the agent has reloaded its topology: connect and subscribe again")]
    Reloaded,
    #[error("a reload has removed a queue that the open transaction {0:?} sends to: send its metrics again")]
    TransactionQueue(String),
    #[error("a reload has changed the rights of this user: send the metrics of open transactions again")]
    TransactionPermissions,
    #[error("the agent is stopping: connect again later, and send again what has no receipt")]
    Stopping,
    #[error("{DRAINED}: connect to another agent, and send again what has no receipt")]
    Drained,
}

/// The value of a `header` that `frame` must have.
pub(super) fn required<'a>(frame: &Frame<'a>, header: &'static str) -> Result<Cow<'a, [u8]>, Refusal> {
    frame.header(header).ok_or_else(|| Refusal::HeaderMissing { command: frame.command.as_str(), header })
}

/// The reason that a node gives for refusing a batch, cut at 1000 bytes.
pub(super) fn reason(bytes: &[u8]) -> String {
    const REASON_BYTES_MAX: usize = 1000;
    String::from_utf8_lossy(&bytes[..bytes.len().min(REASON_BYTES_MAX)]).into_owned()
}
