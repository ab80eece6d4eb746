//! The errors that the server sends to clients. Each message states the problem and how to fix it. An ERROR frame
//! closes the session (STOMP 1.2, "ERROR").

use std::borrow::Cow;
use std::time::Duration;

use forwarder::Rounded;
use forwarder::stomp::DRAINED;

use crate::users::{Denied, OtherNode};

use super::decode::DecodeError;
use super::frame::Frame;

/// The reason for closing a session with an ERROR.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refusal {
    #[error(transparent)]
    Malformed(#[from] DecodeError),
    #[error("{0} before CONNECT: the first frame must be CONNECT or STOMP")]
    NotConnected(&'static str),
    #[error("duplicate {0}: the session is already open")]
    Reconnected(&'static str),
    #[error("no common version: accept-version is {0:?}, but this server supports 1.0, 1.1 and 1.2")]
    Version(String),
    #[error(
        "heart-beat {0:?} is invalid: send two intervals in ms, such as heart-beat:10000,10000, or omit it"
    )]
    HeartBeat(String),
    #[error("{0} has a body: only SEND may have one")]
    Body(&'static str),
    #[error("{command} is missing the {header} header: add it")]
    HeaderMissing { command: &'static str, header: &'static str },
    #[error("unknown destination {destination:?}: use {known_queues}")]
    Destination { destination: String, known_queues: String },
    #[error("{destination:?} is a topic, but only queues are supported: use {known_queues}")]
    Topic { destination: String, known_queues: String },
    #[error("content-encoding {0:?} is not supported: send plain lines, without that header")]
    ContentEncoding(String),
    #[error(
        "{0} does not accept subscribers: this agent forwards its metrics; set `serve: true` for it in the \
         topology, or subscribe at its next hop"
    )]
    NotServed(String),
    #[error(transparent)]
    Denied(#[from] Denied),
    #[error(transparent)]
    OtherNode(#[from] OtherNode),
    #[error(
        "the user {login:?} may not {operation} {destination:?}: grant permission under `users` in the topology"
    )]
    NotAllowed { login: String, operation: &'static str, destination: String },
    #[error(
        "{0} sends metrics here, but this agent sends its metrics to {0}: give both agents the same topology, and \
         restart them"
    )]
    NextHop(String),
    #[error(
        "routing loop: these metrics already passed through this agent; give all agents the same topology, and reload them"
    )]
    Loop,
    #[error("selectors are not supported: subscribe without one, and filter by name in the client")]
    Selector,
    #[error("ack {0:?} is not supported: use auto, client or client-individual")]
    AckMode(String),
    #[error("{name} {value:?} is invalid: send a batch count, such as {name}:16")]
    Prefetch { name: &'static str, value: String },
    #[error(
        "packetboat-prefetch-bytes {0:?} is invalid: send a byte count, such as packetboat-prefetch-bytes:4194304"
    )]
    PrefetchBytes(String),
    #[error("the subscription {0:?} is already open: UNSUBSCRIBE it, or use another id")]
    SubscriptionOpen(String),
    #[error("there is no open subscription {0:?}: SUBSCRIBE first")]
    SubscriptionUnknown(String),
    #[error("the limit of {0} subscriptions per session has been reached")]
    SubscriptionCount(usize),
    #[error("too many subscriber sessions from this address or in total: subscribe in fewer sessions")]
    Subscribers,
    #[error("{command} refers to {id:?}, which was not sent in this session: copy the id from the MESSAGE")]
    MessageUnknown { command: &'static str, id: String },
    #[error("STOMP 1.0 does not support NACK: disconnect, or use STOMP 1.1 or 1.2")]
    NackVersion,
    /// This node must be upgraded before it can accept the batch.
    #[error("cannot accept the batch: {0}")]
    Wire(String),
    /// This node rejects this specific batch, and the sender sets it aside.
    #[error("the batch was rejected: {0}")]
    Batch(String),
    #[error("the transaction {0:?} is already open: COMMIT or ABORT it, or use another name")]
    TransactionOpen(String),
    #[error("there is no open transaction {0:?}: BEGIN it first")]
    TransactionUnknown(String),
    #[error("more than {0} transactions are open: COMMIT or ABORT one first")]
    TransactionCount(usize),
    #[error(
        "the open transactions hold more than {0} bytes: COMMIT earlier, and send the rest in a new transaction"
    )]
    TransactionBytes(usize),
    #[error("the transaction {name:?} has been open for more than {seconds} s: COMMIT earlier")]
    TransactionTime { name: String, seconds: u64 },
    #[error("the spool is full, so the metrics were not accepted: resend them later")]
    SpoolFull,
    #[error("the memory for large frames and transactions is exhausted: send less at a time")]
    Memory,
    #[error("no CONNECT within {}", Rounded(*.0))]
    ConnectTime(Duration),
    #[error("a frame took more than {} s: check that it ends with a NUL", .0.as_secs_f32())]
    FrameTime(Duration),
    #[error("no data or heartbeat received for {} s", .0.as_secs_f32())]
    Silent(Duration),
    #[error("the connection limit of {0} has been reached: reuse one connection for all metrics")]
    Connections(usize),
    #[error("the per-client connection limit of {0} has been reached: reuse one connection for all metrics")]
    ConnectionsOfClient(usize),
    #[error("this port requires STOMP over TLS: enable TLS, or use a plaintext port")]
    NeedsTls,
    #[error("the metrics could not be stored ({0}): resend them")]
    NotCommitted(String),
    #[error("the agent has reloaded its topology: reconnect and subscribe again")]
    Reloaded,
    #[error("a reload removed a queue used by the open transaction {0:?}: resend its metrics")]
    TransactionQueue(String),
    #[error("a reload changed this user's permissions: resend the metrics in open transactions")]
    TransactionPermissions,
    #[error("the agent is stopping: reconnect later, and resend any metrics without a receipt")]
    Stopping,
    #[error("{DRAINED}: connect to another agent, and resend any metrics without a receipt")]
    Drained,
}

/// Returns the value of a required `header`.
pub(super) fn required<'a>(frame: &Frame<'a>, header: &'static str) -> Result<Cow<'a, [u8]>, Refusal> {
    frame.header(header).ok_or_else(|| Refusal::HeaderMissing { command: frame.command.as_str(), header })
}

/// Returns a node's reason for rejecting a batch, truncated to 1000 bytes.
pub(super) fn reason(bytes: &[u8]) -> String {
    const REASON_BYTES_MAX: usize = 1000;
    String::from_utf8_lossy(&bytes[..bytes.len().min(REASON_BYTES_MAX)]).into_owned()
}
