//! The connections that an agent passes to its next process, and how far it has read them.
//!
//! Senders such as collectd lose the lines that they write to a closed connection. A session therefore commits its
//! complete lines and leaves the connection open. The kernel queues what arrives until the next process resumes the
//! session, with the start of a line that was half read.

use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use line::datagrams::DatagramValidator;
use line::partial_line::PartialLine;
use parking_lot::Mutex;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Holds the sessions between a listener and the socket store, in both directions. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct SessionHandover(Arc<Mutex<HandoverState>>);

#[derive(Debug, Default)]
struct HandoverState {
    /// Whether sessions that stop are suspended instead of closed.
    is_collecting: bool,
    sessions: SuspendedSessions,
}

/// Everything that the next process needs to continue.
#[derive(Debug, Default)]
pub struct SuspendedSessions {
    /// The connections that stay open across the restart.
    pub connections: Vec<SuspendedConnection>,
    /// The progress of the UDP listener, if there is one.
    pub udp: Option<UdpProgress>,
}

/// An open connection whose complete lines are all committed.
#[derive(Debug)]
pub struct SuspendedConnection {
    /// The connected socket.
    pub socket: OwnedFd,
    /// Where the next process continues.
    pub state: ConnectionState,
}

/// How far a suspended connection has been read.
#[derive(Debug, Serialize, Deserialize)]
pub struct ConnectionState {
    /// Its protocol and peer.
    pub transport: SuspendedTransport,
    pub(super) progress: SessionProgress,
}

#[cfg(any(test, feature = "test-util"))]
impl ConnectionState {
    /// The state of a connection that has sent nothing yet.
    pub fn at_start(transport: SuspendedTransport) -> Self {
        Self { transport, progress: SessionProgress::default() }
    }
}

/// The kind of connection. A socket that the client has reset no longer knows its peer.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SuspendedTransport {
    /// Plaintext over TCP.
    Plaintext {
        /// The client's address.
        peer: SocketAddr,
    },
    /// Pickle over TCP.
    Pickle {
        /// The client's address.
        peer: SocketAddr,
        /// The bytes of a message that has not arrived completely.
        #[serde(serialize_with = "serialize_base64", deserialize_with = "deserialize_base64")]
        partial_message: Vec<u8>,
    },
    /// Plaintext over the Unix socket.
    Unix,
}

/// How far a session has read its connection.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct SessionProgress {
    /// Whether the first line is complete.
    pub(super) has_read_line: bool,
    pub(super) rejected_lines: u64,
    pub(super) partial_line: PartialLine,
}

/// How far the UDP listener has read its socket.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct UdpProgress {
    /// The kernel's count of dropped datagrams, when it was last reported.
    pub(super) reported_drops: u32,
    pub(super) datagrams: DatagramValidator,
}

impl SessionHandover {
    /// Offers the `sessions` of the previous process to the listeners.
    pub fn new(sessions: SuspendedSessions) -> Self {
        Self(Arc::new(Mutex::new(HandoverState { is_collecting: false, sessions })))
    }

    /// Makes the sessions that stop from now on suspend themselves.
    pub fn start_collecting(&self) {
        self.0.lock().is_collecting = true;
    }

    /// Removes and returns the sessions that have been suspended.
    pub fn take_all(&self) -> SuspendedSessions {
        std::mem::take(&mut self.0.lock().sessions)
    }

    pub(super) fn is_collecting(&self) -> bool {
        self.0.lock().is_collecting
    }

    pub(super) fn add_connection(&self, connection: SuspendedConnection) {
        self.0.lock().sessions.connections.push(connection);
    }

    pub(super) fn take_connections(
        &self,
        is_wanted: impl Fn(&SuspendedTransport) -> bool,
    ) -> Vec<SuspendedConnection> {
        let connections = &mut self.0.lock().sessions.connections;
        connections
            .extract_if(.., |connection| is_wanted(&connection.state.transport))
            .collect()
    }

    pub(super) fn set_udp(&self, progress: UdpProgress) {
        self.0.lock().sessions.udp = Some(progress);
    }

    pub(super) fn take_udp(&self) -> Option<UdpProgress> {
        self.0.lock().sessions.udp.take()
    }
}

/// A partial pickle can have a megabyte, which takes too long as an array of numbers.
fn serialize_base64<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&BASE64_STANDARD.encode(bytes))
}

fn deserialize_base64<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    BASE64_STANDARD
        .decode(String::deserialize(deserializer)?)
        .map_err(serde::de::Error::custom)
}
