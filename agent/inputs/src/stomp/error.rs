//! The errors that the server sends to clients. Each message states the problem and how to fix it. An ERROR frame
//! closes the session (STOMP 1.2, "ERROR").

use std::borrow::Cow;
use std::time::Duration;

use access::users::{AuthenticationError, NodeImpersonationError};
use forwarder::RoundedDuration;
use forwarder::stomp::DRAINED_MESSAGE;
use forwarder::wire::UPGRADE_REMEDY;
use topology::text::truncate;

use super::decode::FramingError;
use super::frame::ClientFrame;

/// The reason for closing a session with an ERROR.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum StompSessionRejection {
    #[error(transparent)]
    Malformed(#[from] FramingError),
    #[error("{0} before CONNECT: the first frame must be CONNECT or STOMP")]
    NotConnected(&'static str),
    #[error("duplicate {0}: the session is already open")]
    AlreadyConnected(&'static str),
    #[error(
        "the connecting node runs a release of Packetboat that this agent cannot work with: {UPGRADE_REMEDY}"
    )]
    UnsupportedRelease,
    #[error("no common version: accept-version is {0:?}, but this server supports 1.0, 1.1 and 1.2")]
    NoCommonVersion(String),
    #[error(
        "heart-beat {0:?} is invalid: send two intervals in ms, such as heart-beat:10000,10000, or omit it"
    )]
    InvalidHeartbeat(String),
    #[error("{0} has a body: only SEND may have one")]
    UnexpectedBody(&'static str),
    #[error("{command} is missing the {header} header: add it")]
    MissingHeader { command: &'static str, header: &'static str },
    #[error("unknown destination {destination:?}: use {known_queues}")]
    UnknownDestination { destination: String, known_queues: String },
    #[error("{destination:?} is a topic, but only queues are supported: use {known_queues}")]
    UnsupportedTopic { destination: String, known_queues: String },
    #[error("content-encoding {0:?} is not supported: send plain lines, without that header")]
    UnsupportedEncoding(String),
    #[error(
        "{0} does not accept subscribers: this agent forwards its metrics; set `serve: true` for it in the \
         topology, or subscribe at its next hop"
    )]
    SubscribersDisabled(String),
    #[error(transparent)]
    LoginDenied(#[from] AuthenticationError),
    #[error(transparent)]
    NodeMismatch(#[from] NodeImpersonationError),
    #[error(
        "the user {login:?} may not {operation} {destination:?}: grant permission under `users` in the topology"
    )]
    PermissionDenied { login: String, operation: &'static str, destination: String },
    #[error(
        "{0} sends metrics here, but this agent sends its metrics to {0}: give both agents the same topology, and \
         restart them"
    )]
    SenderIsNextHop(String),
    #[error(
        "routing loop: these metrics already passed through this agent; give all agents the same topology, and reload them"
    )]
    RoutingLoop,
    #[error("selectors are not supported: subscribe without one, and filter by name in the client")]
    UnsupportedSelector,
    #[error("ack {0:?} is not supported: use auto, client or client-individual")]
    UnsupportedAckMode(String),
    #[error("{name} {value:?} is invalid: send a batch count, such as {name}:16")]
    InvalidPrefetchCount { name: &'static str, value: String },
    #[error(
        "packetboat-prefetch-bytes {0:?} is invalid: send a byte count, such as packetboat-prefetch-bytes:4194304"
    )]
    InvalidPrefetchBytes(String),
    #[error("the subscription {0:?} is already open: UNSUBSCRIBE it, or use another id")]
    DuplicateSubscription(String),
    #[error("there is no open subscription {0:?}: SUBSCRIBE first")]
    UnknownSubscription(String),
    #[error("the limit of {0} subscriptions per session has been reached")]
    TooManySubscriptions(usize),
    #[error("too many subscriber sessions from this address or in total: subscribe in fewer sessions")]
    TooManySubscribers,
    #[error("{command} refers to {id:?}, which was not sent in this session: copy the id from the MESSAGE")]
    UnknownMessage { command: &'static str, id: String },
    #[error("STOMP 1.0 does not support NACK: disconnect, or use STOMP 1.1 or 1.2")]
    UnsupportedNack,
    /// This node must be upgraded before it can accept the batch.
    #[error("cannot accept the batch: {0}")]
    UnsupportedWireVersion(String),
    /// This node rejects this specific batch, and the sender sets it aside.
    #[error("the batch was rejected: {0}")]
    BatchRejected(String),
    #[error("the transaction {0:?} is already open: COMMIT or ABORT it, or use another name")]
    DuplicateTransaction(String),
    #[error("there is no open transaction {0:?}: BEGIN it first")]
    UnknownTransaction(String),
    #[error("more than {0} transactions are open: COMMIT or ABORT one first")]
    TooManyTransactions(usize),
    #[error(
        "the open transactions hold more than {0} bytes: COMMIT earlier, and send the rest in a new transaction"
    )]
    TransactionsTooLarge(usize),
    #[error("the transaction {name:?} has been open for more than {seconds} s: COMMIT earlier")]
    TransactionTimeout { name: String, seconds: u64 },
    #[error(
        "the spool is full, so the metrics were not accepted: resend them later; the agent's status shows the cause"
    )]
    SpoolFull,
    #[error("the memory for large frames and transactions is exhausted: send less at a time")]
    MemoryExhausted,
    #[error("no CONNECT within {}", RoundedDuration(*.0))]
    ConnectTimeout(Duration),
    #[error("a frame took more than {} s: check that it ends with a NUL", .0.as_secs_f32())]
    FrameTimeout(Duration),
    #[error("no data or heartbeat received for {} s", .0.as_secs_f32())]
    HeartbeatTimeout(Duration),
    #[error("the connection limit of {0} has been reached: reuse one connection for all metrics")]
    ConnectionLimit(usize),
    #[error("the per-client connection limit of {0} has been reached: reuse one connection for all metrics")]
    PerClientConnectionLimit(usize),
    #[error("this port requires STOMP over TLS: enable TLS, or use a plaintext port")]
    TlsRequired,
    #[error("the metrics could not be stored ({0}): resend them")]
    CommitFailed(String),
    #[error("the agent has reloaded its topology: reconnect and subscribe again")]
    Reloaded,
    #[error("a reload removed a queue used by the open transaction {0:?}: resend its metrics")]
    TransactionQueueRemoved(String),
    #[error("a reload changed this user's permissions: resend the metrics in open transactions")]
    PermissionsChanged,
    #[error("the agent is stopping: reconnect later, and resend any metrics without a receipt")]
    Stopping,
    #[error("{DRAINED_MESSAGE}: connect to another agent, and resend any metrics without a receipt")]
    Drained,
}

/// Returns the value of a required `header`.
pub(super) fn required_header<'a>(
    frame: &ClientFrame<'a>,
    header: &'static str,
) -> Result<Cow<'a, [u8]>, StompSessionRejection> {
    frame
        .header(header)
        .ok_or_else(|| StompSessionRejection::MissingHeader { command: frame.command.as_str(), header })
}

/// Returns a node's reason for rejecting a batch, truncated to 1000 characters.
pub(super) fn truncate_peer_rejection_reason(bytes: &[u8]) -> String {
    const MAX_REASON_CHARS: usize = 1000;
    truncate(&String::from_utf8_lossy(bytes), MAX_REASON_CHARS)
}
