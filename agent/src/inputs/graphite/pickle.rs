//! Carbon's pickle protocol: each message is a 4-byte length followed by a pickle. [`PickleWire`] converts messages to
//! lines, so everything else, including the receipt, works as for Graphite plaintext.

pub(super) mod decode;

use std::io::{self, Write};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::FutureExt;
use line::Input;
use socket2::SockRef;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::clients::accept_loop::Accept;
use crate::clients::budget::{Budget, Share};
use crate::clients::sessions::Sessions;
use crate::clients::{Clients, ConnectionPermit};
use crate::ingest::intake::Intake;
use crate::inputs::graphite::server::{Arrival, serve};
use crate::inputs::graphite::session::{self, SharedState, set_up};
use crate::inputs::graphite::wire::Wire;
use crate::tls::Listeners;
use decode::Refusal;

/// The maximum message size, the same as carbon's `PICKLE_RECEIVER_MAX_LENGTH`.
const MESSAGE_BYTES_MAX: usize = 1 << 20;
/// The memory budget for partially received messages, across all clients.
const BUDGET_BYTES: usize = 64 << 20;
/// The idle timeout in the middle of a message.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// Ingests metrics from the connections on `listener` until shutdown. Returns once every session has closed.
pub(crate) async fn serve_pickle(listener: Listeners, clients: Clients, shared: SharedState) {
    let listener =
        PickleListener { listener, budget: Budget::new(BUDGET_BYTES), intake: shared.intake.clone() };
    serve(listener, Input::Pickle, clients, shared).await;
}

struct PickleListener {
    listener: Listeners,
    budget: Budget,
    intake: Intake,
}

impl Accept for PickleListener {
    type Accepted = (PickleWire, SocketAddr);

    async fn accept(&self) -> io::Result<Self::Accepted> {
        let (stream, peer, _) = self.listener.accept().await?;
        let transport = PickleWire {
            stream,
            budget: self.budget.clone(),
            intake: self.intake.clone(),
            client: peer.ip(),
            length: Vec::new(),
            message: None,
        };
        Ok((transport, peer))
    }
}

impl Arrival for (PickleWire, SocketAddr) {
    type Peer = SocketAddr;

    fn peer(&self) -> SocketAddr {
        self.1
    }

    fn turn_away(self, _reason: &str) {
        // With these socket options, dropping the stream resets the connection.
        let (transport, _) = self;
        drop(set_up(SockRef::from(&transport.stream)));
    }

    fn begin(
        self,
        mut permit: ConnectionPermit,
        shared: SharedState,
        sessions: &mut Sessions<impl Accept, SocketAddr>,
    ) {
        let (transport, peer) = self;
        if set_up(SockRef::from(&transport.stream)).is_ok() {
            sessions.spawn(permit.silence(), session::run(transport, peer, permit, shared));
        }
    }
}

/// A connection that sends pickles. It holds no buffer between two messages.
struct PickleWire {
    stream: TcpStream,
    budget: Budget,
    intake: Intake,
    client: IpAddr,
    /// The part of the length prefix received so far.
    length: Vec<u8>,
    /// The part of the message received so far, and a memory reservation for the whole message.
    message: Option<(Vec<u8>, Share)>,
}

impl PickleWire {
    /// Reads until `message` is complete. Returns `false` if the stream ends between two messages. Cancel-safe.
    async fn receive(&mut self) -> io::Result<bool> {
        let Some(length) = self.read_length_prefix().await? else { return Ok(false) };

        // A valid length starts with a zero byte. Plaintext and TLS do not.
        if self.length[0] > 0 {
            return Err(Refusal::OtherProtocol.into());
        }
        if length > MESSAGE_BYTES_MAX {
            return Err(Refusal::TooLong.into());
        }

        let (message, _) = match &mut self.message {
            Some(message) => message,
            slot @ None => {
                let reservation = self.budget.wait_for(Some(self.client), length).await;
                slot.insert((Vec::with_capacity(length), reservation))
            }
        };

        while message.len() < length {
            let Ok(result) = timeout(SILENCE_MAX, read_up_to(&mut self.stream, message, length)).await else {
                return Err(Refusal::CutOff.into());
            };
            if result? == 0 {
                return Err(Refusal::CutOff.into());
            }
        }
        Ok(true)
    }

    /// Reads until the length prefix is complete. Returns `None` if the stream ends between two messages. Cancel-safe.
    async fn read_length_prefix(&mut self) -> io::Result<Option<usize>> {
        loop {
            if let Ok(prefix) = self.length[..].try_into() {
                return Ok(Some(u32::from_be_bytes(prefix) as usize));
            }

            match read_up_to(&mut self.stream, &mut self.length, size_of::<u32>()).await? {
                0 if self.length.is_empty() => return Ok(None),
                0 => return Err(Refusal::CutOff.into()),
                _ => {}
            }
        }
    }
}

/// Reads once, filling `buffer` to at most `length` bytes. Returns 0 at the end of the stream. Cancel-safe.
async fn read_up_to(stream: &mut TcpStream, buffer: &mut Vec<u8>, length: usize) -> io::Result<usize> {
    let missing_bytes = length - buffer.len();
    stream.take(missing_bytes as u64).read_buf(buffer).await
}

impl Wire for PickleWire {
    async fn readable(&mut self) -> io::Result<()> {
        self.receive().await?;
        Ok(())
    }

    fn broken(&self) -> impl Future<Output = io::Error> + Send {
        self.stream.broken()
    }

    /// Appends the lines of one message, growing `buffer` as needed.
    fn read_some(&mut self, buffer: &mut Vec<u8>) -> io::Result<bool> {
        let Some(result) = self.receive().now_or_never() else { return Ok(false) };
        let has_message = result?;
        if !has_message {
            return Ok(true);
        }

        self.length.clear();
        if let Some((message, _reservation)) = self.message.take() {
            match decode::to_lines(&message, &self.intake.rules(), buffer) {
                Ok(()) => {}
                // The framing is intact, so reject only this message. The line written here becomes its dead letter.
                Err(error @ (Refusal::Instruction(_) | Refusal::Form)) => writeln!(buffer, "({error})")?,
                Err(error) => return Err(error.into()),
            }
        }

        // The session treats an empty read as an empty socket, so even a message without metrics must add a line.
        buffer.push(b'\n');
        Ok(false)
    }

    async fn confirm(&mut self, rejected_lines: u64) -> io::Result<()> {
        self.stream.confirm(rejected_lines).await
    }

    async fn answer(&mut self, text: &str) {
        self.stream.answer(text).await;
    }
}
