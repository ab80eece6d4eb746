//! STOMP 1.0, 1.1 and 1.2 server for producers, subscribers and other nodes.
//!
//! `server` accepts the connection, `session_reader` reads from it, and `decode` parses the frames. `session`
//! interprets each frame, using `negotiate`, `transaction`, `node_batch` and `error`, and the lines go to the intake.
//! `session_writer` writes each RECEIPT once its lines are on disk. A RECEIPT confirms only its own frame. Frames are
//! pipelined: reading continues while earlier frames are waiting for their commit.
//!
//! `decode`, `encode` and `session` do no I/O and never read the clock.

mod decode;
mod dispatcher;
mod encode;
mod frame;
mod message;
mod negotiate;
mod node_batch;
#[cfg(feature = "probe")]
pub mod probe;
mod read_buffer;
mod read_timeouts;
mod reader;
mod refusal;
mod server;
mod session;
mod session_reader;
mod session_writer;
mod subscriptions;
mod transaction;
mod writer;

use std::sync::Arc;
use std::time::Duration;

use forwarder::wire::OtherMeshes;

#[cfg(test)]
pub(crate) use server::tests::serve_one;
pub(crate) use server::{Backend, serve};

use crate::delivery::DeliveryState;
use crate::peers::Neighbours;
use crate::users::Peers;

/// The settings of a STOMP server.
#[derive(Debug, Clone)]
pub struct Settings {
    /// The name of the mesh.
    pub mesh: String,
    /// The name of this node.
    pub node: String,
    /// The destinations that accept metrics, such as `/queue/graphite`, in the order of the topology's queues.
    pub destinations: Vec<String>,
    /// Whether clients may subscribe to the destinations.
    pub serves: bool,
    /// Whether the agent is being drained, in which case it only serves subscribers.
    pub is_draining: bool,
    /// Whether any queue depends on subscribers from outside the mesh.
    pub needs_subscribers: bool,
    /// The nodes with a declared link to this one.
    pub peers: Peers,
    /// The names of the nodes to which this one sends metrics.
    pub next_hops: Vec<String>,
    /// The nodes that send metrics to this one.
    pub neighbours: Neighbours,
    /// Tracks the watermarks that sessions receive and send.
    pub delivery: DeliveryState,
    /// Other meshes from which this node has received metrics.
    pub other_meshes: Arc<OtherMeshes>,
    /// The interval at which the server can send heartbeats. `ZERO` disables them.
    pub beats_offered: Duration,
    /// The heartbeat interval that the server requests from clients. `ZERO` requests no heartbeats.
    pub beats_wished: Duration,
    /// Limits on the memory and time that clients may use.
    pub limits: SessionLimits,
}

/// Size limits and timeouts for client sessions.
#[derive(Debug, Clone, Copy)]
pub struct SessionLimits {
    /// Maximum size of a frame's command and headers.
    pub header_bytes: usize,
    /// Maximum number of headers per frame.
    pub header_count: usize,
    /// Maximum size of a frame body.
    pub body_bytes: usize,
    /// Timeout from accepting the connection to the end of the CONNECT frame.
    pub connect_time: Duration,
    /// Timeout for receiving a frame, measured from its first byte and restarted every 8 KiB. It is paused while the
    /// server is not reading from the session.
    pub frame_time: Duration,
    /// Write timeout for a client that has stopped reading.
    pub write_time: Duration,
    /// Maximum number of open transactions per session.
    pub transactions: usize,
    /// Maximum total size of a session's open transactions.
    pub transaction_bytes: usize,
    /// Timeout from BEGIN to COMMIT.
    pub transaction_time: Duration,
    /// Maximum size of the frames queued for one client. At this limit the server stops reading from the session.
    pub outstanding_bytes: usize,
    /// Maximum number of concurrent sessions with a subscription. Each may hold a few unread batches in memory.
    pub subscribers: usize,
    /// Memory budget for large frames and open transactions, shared by all sessions.
    pub shared_bytes: usize,
    /// Grace period at shutdown for sessions to process the frames they have already received.
    pub stop_time: Duration,
}

impl Settings {
    /// Returns settings with default limits for `node` in `mesh`, accepting metrics at `destinations`.
    pub fn new(mesh: &str, node: &str, destinations: Vec<String>) -> Self {
        Self {
            mesh: mesh.to_owned(),
            node: node.to_owned(),
            destinations,
            serves: false,
            is_draining: false,
            needs_subscribers: false,
            peers: Peers::new(&[]),
            next_hops: Vec::new(),
            neighbours: Neighbours::none(),
            delivery: DeliveryState::default(),
            other_meshes: Arc::default(),
            beats_offered: Duration::from_secs(1),
            beats_wished: Duration::from_secs(10),
            limits: SessionLimits::default(),
        }
    }
}

impl Default for SessionLimits {
    fn default() -> Self {
        Self {
            header_bytes: 16 * 1024,
            header_count: 128,
            body_bytes: 1024 * 1024,
            connect_time: Duration::from_secs(10),
            frame_time: Duration::from_secs(60),
            write_time: Duration::from_secs(60),
            transactions: 16,
            transaction_bytes: 4 * 1024 * 1024,
            transaction_time: Duration::from_secs(60),
            outstanding_bytes: 256 * 1024,
            subscribers: 2048,
            shared_bytes: 64 * 1024 * 1024,
            stop_time: Duration::from_secs(10),
        }
    }
}
