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
    serve(
        PickleListener { listener, budget: Budget::new(BUDGET_BYTES), intake: shared.intake.clone() },
        Input::Pickle,
        clients,
        shared,
    )
    .await;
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
        let (budget, client) = (self.budget.clone(), peer.ip());
        Ok((
            PickleWire {
                stream,
                budget,
                intake: self.intake.clone(),
                client,
                length: Vec::new(),
                message: None,
            },
            peer,
        ))
    }
}

impl Arrival for (PickleWire, SocketAddr) {
    type Peer = SocketAddr;

    fn peer(&self) -> SocketAddr {
        self.1
    }

    fn turn_away(self, _: &str) {
        set_up(SockRef::from(&self.0.stream)).unwrap_or_default();
    }

    fn begin(
        self,
        mut permit: ConnectionPermit,
        shared: SharedState,
        sessions: &mut Sessions<impl Accept, SocketAddr>,
    ) {
        let (wire, peer) = self;
        if set_up(SockRef::from(&wire.stream)).is_ok() {
            sessions.spawn(permit.silence(), session::run(wire, peer, permit, shared));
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
        let length = loop {
            if let Ok(length) = self.length[..].try_into() {
                break u32::from_be_bytes(length) as usize;
            }
            match read_up_to(&mut self.stream, &mut self.length, size_of::<u32>()).await? {
                0 if self.length.is_empty() => return Ok(false),
                0 => return Err(Refusal::CutOff.into()),
                _ => {}
            }
        };
        // A valid length starts with a zero byte. Plaintext and TLS do not.
        if self.length[0] > 0 {
            return Err(Refusal::OtherProtocol.into());
        }
        if length > MESSAGE_BYTES_MAX {
            return Err(Refusal::TooLong.into());
        }
        let (message, _) = match &mut self.message {
            Some(message) => message,
            none => {
                let share = self.budget.wait_for(Some(self.client), length).await;
                none.insert((Vec::with_capacity(length), share))
            }
        };
        while message.len() < length {
            let read = timeout(SILENCE_MAX, read_up_to(&mut self.stream, message, length)).await;
            if read.unwrap_or(Ok(0))? == 0 {
                return Err(Refusal::CutOff.into());
            }
        }
        Ok(true)
    }
}

/// Reads once, filling `into` to at most `length` bytes. Returns 0 at the end of the stream. Cancel-safe.
async fn read_up_to(stream: &mut TcpStream, into: &mut Vec<u8>, length: usize) -> io::Result<usize> {
    stream.take((length - into.len()) as u64).read_buf(into).await
}

impl Wire for PickleWire {
    async fn readable(&mut self) -> io::Result<()> {
        self.receive().await.map(drop)
    }

    fn broken(&self) -> impl Future<Output = io::Error> + Send {
        self.stream.broken()
    }

    /// Appends the lines of one message, growing `into` as needed.
    fn read_some(&mut self, into: &mut Vec<u8>) -> io::Result<bool> {
        match self.receive().now_or_never().transpose()? {
            None => Ok(false),
            Some(false) => Ok(true),
            Some(true) => {
                self.length.clear();
                if let Some((message, _share)) = self.message.take() {
                    match decode::to_lines(&message, &self.intake.rules(), into) {
                        // The framing is intact, so reject only this message. The line written here becomes its dead
                        // letter.
                        Err(why @ (Refusal::Instruction(_) | Refusal::Form)) => writeln!(into, "({why})")?,
                        other => other?,
                    }
                }
                // The session treats an empty read as an empty socket, so even a message without metrics must add a
                // line.
                into.push(b'\n');
                Ok(false)
            }
        }
    }

    async fn confirm(&mut self, refused: u64) -> io::Result<()> {
        self.stream.confirm(refused).await
    }

    async fn answer(&mut self, text: &str) {
        self.stream.answer(text).await;
    }
}
