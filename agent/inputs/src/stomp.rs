//! STOMP 1.0, 1.1 and 1.2 server for producers, subscribers and other nodes.
//!
//! `server` accepts the connection, `session_reader` reads from it, and `decode` parses the frames. `session`
//! interprets each frame, using `negotiate`, `transaction`, `node_batch` and `error`, and the lines go to the intake.
//! `session_writer` writes each RECEIPT once its lines are on disk. A RECEIPT confirms only its own frame. Frames are
//! pipelined: reading continues while earlier frames are waiting for their commit.
//!
//! `decode`, `encode` and `session` do no I/O and never read the clock.

pub(crate) mod decode;
mod dispatcher;
mod encode;
mod error;
mod frame;
mod message;
mod negotiate;
mod node_batch;
#[cfg(any(feature = "test-util", fuzzing, clippy))]
pub mod probe;
mod read_buffer;
mod read_timeouts;
mod reader;
mod server;
pub mod session;
mod session_reader;
mod session_writer;
mod subscriptions;
mod transaction;
mod writer;

use std::sync::Arc;
use std::time::Duration;

use access::users::DeclaredPeers;
use delivery::DeliveryTrackers;
use delivery::peers::PeerTracker;
use forwarder::wire::ForeignMeshLogger;

#[cfg(feature = "test-util")]
pub use server::serve_one_session;
pub use server::{ReloadableStompState, serve};

/// The settings of a STOMP server.
#[derive(Debug, Clone)]
pub struct StompServerSettings {
    /// The name of the mesh.
    pub mesh: String,
    /// The name of this node.
    pub node: String,
    /// The destinations that accept metrics, such as `/queue/graphite`, in the order of the topology's queues.
    pub destinations: Vec<String>,
    /// Whether clients may subscribe to the destinations.
    pub accepts_subscribers: bool,
    /// Whether the agent is being drained, in which case it only serves subscribers.
    pub is_draining: bool,
    /// Whether any queue depends on subscribers from outside the mesh.
    pub needs_subscribers: bool,
    /// The nodes with a declared link to this one.
    pub declared_peers: DeclaredPeers,
    /// The names of the nodes to which this one sends metrics.
    pub next_hops: Vec<String>,
    /// The nodes that send metrics to this one.
    pub peer_tracker: PeerTracker,
    /// Tracks the watermarks that sessions receive and send.
    pub delivery: DeliveryTrackers,
    /// Other meshes from which this node has received metrics.
    pub other_meshes: Arc<ForeignMeshLogger>,
    /// The interval at which the server can send heartbeats. `ZERO` disables them.
    pub offered_heartbeat_interval: Duration,
    /// The heartbeat interval that the server requests from clients. `ZERO` requests no heartbeats.
    pub requested_heartbeat_interval: Duration,
    /// Limits on the memory and time that clients may use.
    pub limits: StompSessionLimits,
}

/// Size limits and timeouts for client sessions.
#[derive(Debug, Clone, Copy)]
pub struct StompSessionLimits {
    /// Maximum size of a frame's command and headers.
    pub(crate) max_header_bytes: usize,
    /// Maximum number of headers per frame.
    pub(crate) max_header_count: usize,
    /// Maximum size of a frame body.
    pub(crate) max_body_bytes: usize,
    /// Timeout from accepting the connection to the end of the CONNECT frame.
    pub(crate) connect_timeout: Duration,
    /// Timeout for receiving a frame, measured from its first byte and restarted every 8 KiB. It is paused while the
    /// server is not reading from the session.
    pub(crate) frame_timeout: Duration,
    /// Write timeout for a client that has stopped reading.
    pub(crate) write_timeout: Duration,
    /// Maximum number of open transactions per session.
    pub(crate) max_transactions: usize,
    /// Maximum total size of a session's open transactions.
    pub(crate) max_transaction_bytes: usize,
    /// Timeout from BEGIN to COMMIT.
    pub(crate) transaction_timeout: Duration,
    /// Maximum size of the frames queued for one client. At this limit the server stops reading from the session.
    pub(crate) max_outstanding_bytes: usize,
    /// Maximum number of concurrent sessions with a subscription. Each may hold a few unread batches in memory.
    pub(crate) max_subscribers: usize,
    /// Memory budget for large frames and open transactions, shared by all sessions.
    pub(crate) memory_budget_bytes: usize,
    /// Grace period at shutdown for sessions to process the frames they have already received.
    pub(crate) shutdown_grace_period: Duration,
}

impl StompServerSettings {
    /// Returns settings with default limits for `node` in `mesh`, accepting metrics at `destinations`.
    pub fn new(mesh: &str, node: &str, destinations: Vec<String>) -> Self {
        Self {
            mesh: mesh.to_owned(),
            node: node.to_owned(),
            destinations,
            accepts_subscribers: false,
            is_draining: false,
            needs_subscribers: false,
            declared_peers: DeclaredPeers::new(&[]),
            next_hops: Vec::new(),
            peer_tracker: PeerTracker::empty(),
            delivery: DeliveryTrackers::default(),
            other_meshes: Arc::default(),
            offered_heartbeat_interval: Duration::from_secs(1),
            requested_heartbeat_interval: Duration::from_secs(10),
            limits: StompSessionLimits::default(),
        }
    }
}

impl Default for StompSessionLimits {
    fn default() -> Self {
        Self {
            max_header_bytes: 16 * 1024,
            max_header_count: 128,
            max_body_bytes: 1024 * 1024,
            connect_timeout: Duration::from_secs(10),
            frame_timeout: Duration::from_secs(60),
            write_timeout: Duration::from_secs(60),
            max_transactions: 16,
            max_transaction_bytes: 4 * 1024 * 1024,
            transaction_timeout: Duration::from_secs(60),
            max_outstanding_bytes: 256 * 1024,
            max_subscribers: 2048,
            memory_budget_bytes: 64 * 1024 * 1024,
            shutdown_grace_period: Duration::from_secs(10),
        }
    }
}
