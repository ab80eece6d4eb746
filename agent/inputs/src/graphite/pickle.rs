//! Carbon's pickle protocol: each message is a 4-byte length followed by a pickle. [`InboundPickleConnection`] converts
//! messages to lines, so everything else, including the receipt, works as for Graphite plaintext.

pub(crate) mod decode;

use std::io::{self, Write};
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::time::Duration;

use access::clients::accept_loop::ConnectionAcceptor;
use access::clients::budget::{ResourceBudget, ResourceBudgetShare};
use access::clients::sessions::ListenerSessions;
use access::clients::{ClientLimiter, ConnectionPermit};
use access::tls::PlainAndTlsListeners;
use futures_util::FutureExt;
use line::InputKind;
use pipeline::ingest::Intake;
use socket2::SockRef;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::graphite::handover::{SessionProgress, SuspendedTransport};
use crate::graphite::server::{AcceptedGraphiteConnection, ConnectionResumer, serve_connections};
use crate::graphite::session::{self, GraphiteListenerState, set_keepalive_and_reset_on_close};
use crate::graphite::transport::{GraphiteInputStream, StreamEofStatus};
use decode::PickleError;

/// The maximum message size, the same as carbon's `PICKLE_RECEIVER_MAX_LENGTH`.
const MAX_MESSAGE_BYTES: usize = 1 << 20;
/// The memory budget for partially received messages, across all clients.
const MEMORY_BUDGET_BYTES: usize = 64 << 20;
/// The idle timeout in the middle of a message.
const MESSAGE_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Ingests metrics from the connections on `listener` until shutdown. Returns once every session has closed.
pub async fn serve_pickle(
    listener: PlainAndTlsListeners,
    clients: ClientLimiter,
    shared: GraphiteListenerState,
) {
    let listener = PickleListener {
        listener,
        budget: ResourceBudget::new(MEMORY_BUDGET_BYTES),
        intake: shared.intake.clone(),
    };
    serve_connections(listener, InputKind::Pickle, clients, shared).await;
}

struct PickleListener {
    listener: PlainAndTlsListeners,
    budget: ResourceBudget,
    intake: Intake,
}

impl PickleListener {
    /// Wraps a `stream` from which the bytes of `partial_message` have already been read.
    fn wrap(
        &self,
        stream: TcpStream,
        peer: SocketAddr,
        mut partial_message: Vec<u8>,
    ) -> InboundPickleConnection {
        let resumed_body = partial_message.split_off(partial_message.len().min(size_of::<u32>()));
        InboundPickleConnection {
            stream,
            budget: self.budget.clone(),
            intake: self.intake.clone(),
            peer,
            length_prefix: partial_message,
            resumed_body,
            message: None,
        }
    }
}

impl ConnectionAcceptor for PickleListener {
    type Connection = InboundPickleConnection;

    async fn accept(&self) -> io::Result<Self::Connection> {
        let (stream, peer, _) = self.listener.accept().await?;
        Ok(self.wrap(stream, peer, Vec::new()))
    }
}

impl ConnectionResumer for PickleListener {
    fn can_resume(transport: &SuspendedTransport) -> bool {
        matches!(transport, SuspendedTransport::Pickle { .. })
    }

    fn resume(&self, socket: OwnedFd, transport: SuspendedTransport) -> io::Result<Self::Connection> {
        let SuspendedTransport::Pickle { peer, partial_message } = transport else {
            return Err(io::ErrorKind::InvalidInput.into());
        };
        Ok(self.wrap(TcpStream::from_std(socket.into())?, peer, partial_message))
    }
}

impl AcceptedGraphiteConnection for InboundPickleConnection {
    type Peer = SocketAddr;

    fn peer(&self) -> SocketAddr {
        self.peer
    }

    fn reject(self, _reason: &str) {
        // With these socket options, dropping the stream resets the connection.
        drop(set_keepalive_and_reset_on_close(SockRef::from(&self.stream)));
    }

    fn spawn_session(
        self,
        progress: SessionProgress,
        mut permit: ConnectionPermit,
        shared: GraphiteListenerState,
        sessions: &mut ListenerSessions<impl ConnectionAcceptor, SocketAddr>,
    ) {
        let peer = self.peer;
        if set_keepalive_and_reset_on_close(SockRef::from(&self.stream)).is_ok() {
            sessions.spawn(
                permit.start_tracking_silence(),
                session::run_session(self, peer, progress, permit, shared),
            );
        }
    }
}

/// A connection that sends pickles. It holds no buffer between two messages.
struct InboundPickleConnection {
    stream: TcpStream,
    budget: ResourceBudget,
    intake: Intake,
    peer: SocketAddr,
    /// The part of the length prefix received so far.
    length_prefix: Vec<u8>,
    /// The part of the message that the previous process received, until `message` has its reservation.
    resumed_body: Vec<u8>,
    /// The part of the message received so far, and a memory reservation for the whole message.
    message: Option<(Vec<u8>, ResourceBudgetShare)>,
}

impl InboundPickleConnection {
    /// Reads until `message` is complete. Returns `Ended` if the stream ends between two messages. Cancel-safe.
    async fn buffer_next_message(&mut self) -> io::Result<StreamEofStatus> {
        let Some(length) = self.read_length_prefix().await? else {
            return Ok(StreamEofStatus::Ended);
        };

        // A valid length starts with a zero byte. Plaintext and TLS do not.
        if self.length_prefix[0] > 0 {
            return Err(PickleError::WrongProtocol.into());
        }
        if length > MAX_MESSAGE_BYTES {
            return Err(PickleError::TooLong.into());
        }

        let (message, _) = match &mut self.message {
            Some(message) => message,
            slot @ None => {
                let reservation = self.budget.wait_for_share(Some(self.peer.ip()), length).await;
                let mut message = Vec::with_capacity(length);
                message.extend(std::mem::take(&mut self.resumed_body));
                slot.insert((message, reservation))
            }
        };

        while message.len() < length {
            let Ok(result) =
                timeout(MESSAGE_IDLE_TIMEOUT, read_once_up_to(&mut self.stream, message, length)).await
            else {
                return Err(PickleError::Truncated.into());
            };
            if result? == 0 {
                return Err(PickleError::Truncated.into());
            }
        }
        Ok(StreamEofStatus::Open)
    }

    /// The bytes that have been read but not decoded.
    fn partial_message(&self) -> Vec<u8> {
        let body = self
            .message
            .as_ref()
            .map_or(&self.resumed_body, |(message, _)| message);
        [&self.length_prefix[..], body].concat()
    }

    /// Reads until the length prefix is complete. Returns `None` if the stream ends between two messages. Cancel-safe.
    async fn read_length_prefix(&mut self) -> io::Result<Option<usize>> {
        loop {
            if let Ok(prefix) = self.length_prefix[..].try_into() {
                return Ok(Some(u32::from_be_bytes(prefix) as usize));
            }

            match read_once_up_to(&mut self.stream, &mut self.length_prefix, size_of::<u32>()).await? {
                0 if self.length_prefix.is_empty() => return Ok(None),
                0 => return Err(PickleError::Truncated.into()),
                _ => {}
            }
        }
    }
}

/// Reads once, filling `buffer` to at most `length` bytes. Returns 0 at the end of the stream. Cancel-safe.
async fn read_once_up_to(stream: &mut TcpStream, buffer: &mut Vec<u8>, length: usize) -> io::Result<usize> {
    let missing_bytes = length - buffer.len();
    stream.take(missing_bytes as u64).read_buf(buffer).await
}

impl GraphiteInputStream for InboundPickleConnection {
    async fn wait_for_data(&mut self) -> io::Result<()> {
        self.buffer_next_message().await?;
        Ok(())
    }

    fn wait_for_error(&self) -> impl Future<Output = io::Error> + Send {
        self.stream.wait_for_error()
    }

    /// Appends the lines of one message, growing `buffer` as needed.
    fn read_available(&mut self, buffer: &mut Vec<u8>) -> io::Result<StreamEofStatus> {
        let Some(result) = self.buffer_next_message().now_or_never() else {
            return Ok(StreamEofStatus::Open);
        };
        if result? == StreamEofStatus::Ended {
            return Ok(StreamEofStatus::Ended);
        }

        self.length_prefix.clear();
        if let Some((message, _reservation)) = self.message.take() {
            match decode::pickle_to_lines(&message, &self.intake.rules(), buffer) {
                Ok(()) => {}
                // The framing is intact, so reject only this message. The line written here becomes its dead letter.
                Err(error @ (PickleError::UnsupportedOpcode(_) | PickleError::WrongStructure)) => {
                    writeln!(buffer, "({error})")?
                }
                Err(error) => return Err(error.into()),
            }
        }

        // The session treats an empty read as an empty socket, so even a message without metrics must add a line.
        buffer.push(b'\n');
        Ok(StreamEofStatus::Open)
    }

    async fn send_receipt(&mut self, rejected_lines: u64) -> io::Result<()> {
        self.stream.send_receipt(rejected_lines).await
    }

    async fn send_wrong_port_response(&mut self, text: &str) {
        self.stream.send_wrong_port_response(text).await;
    }

    fn suspend(self) -> io::Result<(OwnedFd, SuspendedTransport)> {
        let transport =
            SuspendedTransport::Pickle { peer: self.peer, partial_message: self.partial_message() };
        Ok((self.stream.into_std()?.into(), transport))
    }
}
