//! Accepts connections up to a limit, runs a session for each, and logs why sessions close.
//!
//! A connection over the limit gets an ERROR instead of waiting in the kernel's accept queue, so that the operator
//! finds the reason in the producer's log. If too many rejections are in progress, further connections over the limit
//! are reset. They may all come from one client, which must not be able to lock others out.

use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use forwarder::Clock;
use forwarder::stomp::Version;
use line::Input;
use socket2::{SockRef, TcpKeepalive};
use spool::Subscribers;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::Settings;
use super::dispatcher::DispatcherTask;
use super::encode;
use super::reader::{Reader, split};
use super::refusal::Refusal;
use super::session_reader::{ClientIdentity, Common, ReaderEnd, SessionReader};
use super::session_writer::{SessionWriter, WriterEnd};
use super::writer::Writer;
use crate::clients::budget::Budget;
use crate::clients::session_errors::SessionErrors;
use crate::clients::sessions::{Ended, Limit, Sessions};
use crate::clients::{Clients, ConnectionPermit};
use crate::ingest::intake::Intake;
use crate::tls::{Acceptor, HandshakeError, ListenerKind, Listeners, client_names};
use crate::users::Users;

/// Capacity of the command channel from the reader to the writer.
const COMMANDS_MAX: usize = 32;
/// Maximum number of over-limit connections that are being sent an ERROR concurrently.
const TURNED_AWAY_MAX: usize = 64;
/// How long to wait for a client to read an ERROR and close.
const LINGER: Duration = Duration::from_secs(2);
/// The size of the buffer into which a lingering close reads the data that it discards.
const LINGER_BUFFER_BYTES: usize = 4096;
/// How many bytes the kernel buffers for a client that does not read. Its default is 4 MiB, which would
/// count as the agent's memory.
const UNSENT_BYTES: u32 = 128 * 1024;
/// Idle time before TCP keepalive probes start, for clients without heartbeats.
const KEEPALIVE: Duration = Duration::from_secs(60);

/// Serves STOMP on `listeners`, accepting metrics from producers and delivering batches to each queue's subscribers.
/// After `stop` it accepts no new connections, and returns once the sessions have processed the frames already
/// received. `clients` enforces the per-address connection and rate limits.
pub(crate) async fn serve(
    listeners: impl Into<Listeners>,
    backend: watch::Receiver<Arc<Backend>>,
    clients: Clients,
    clock: Clock,
    stop: CancellationToken,
) {
    let limits = backend.borrow().settings.limits;
    let errors = SessionErrors::of("stomp").noted_in(backend.borrow().intake.troubled_clients());
    let context = Arc::new(Common {
        limits,
        budget: Budget::new(limits.shared_bytes),
        subscriber_places: Budget::new(limits.subscribers),
        backend,
        clients,
        clock,
        stop: stop.clone(),
    });
    let mut server = Server {
        common: context,
        sessions: Sessions::new(listeners.into(), errors),
        refused: JoinSet::new(),
        accepted: 0,
    };

    while let Some((stream, peer, kind)) = server.sessions.accept(&stop).await {
        server.sessions.make_room(&server.common.clients, Input::Stomp).await;
        server.welcome(stream, peer, kind);
    }

    let sessions = server.sessions.finish(limits.stop_time).await;
    if sessions > 0 {
        tracing::warn!(sessions, "some STOMP sessions did not finish in time and were closed");
    }
}

/// Everything that sessions need from the topology and the spool. A reload or a drain replaces it.
pub(crate) struct Backend {
    pub settings: Arc<Settings>,
    /// The users and their permissions.
    pub users: Users,
    pub intake: Intake,
    /// The subscribers of each queue. Empty if the server has none.
    pub subscribers: Arc<[Subscribers]>,
}

/// The state of the accept loop.
struct Server {
    common: Arc<Common>,
    sessions: Sessions<Listeners, SocketAddr>,
    /// Tasks that are sending an ERROR to over-limit connections.
    refused: JoinSet<()>,
    /// The number of sessions started so far, which is also the number of the latest session.
    accepted: u64,
}

impl Server {
    /// Starts a session for a new connection, or rejects the connection if it exceeds a limit.
    fn welcome(&mut self, stream: TcpStream, peer: SocketAddr, kind: ListenerKind) {
        if let Err(error) = set_up(&stream) {
            tracing::debug!(%peer, %error, "a STOMP client disconnected before it received a response");
            return;
        }

        // Boxed, because the session future stores several copies of its arguments.
        let mut permit = match self.sessions.enter(&self.common.clients, peer, Input::Stomp) {
            Ok(permit) => Box::new(permit),
            Err(Limit::All(limit)) => return self.turn_away(stream, peer, kind, Refusal::Connections(limit)),
            Err(Limit::OfClient(limit)) => {
                return self.turn_away(stream, peer, kind, Refusal::ConnectionsOfClient(limit));
            }
        };

        self.accepted += 1;
        let context = Arc::clone(&self.common);
        match kind {
            ListenerKind::Plain => {
                let silence = permit.silence();
                let client = ClientIdentity { address: peer.ip(), names: Vec::new(), permit: Some(permit) };
                let (reader, writer) = stream.into_split();
                let session = run_session(reader, writer, peer, client, context, self.accepted);
                self.sessions.spawn(silence, session);
            }
            // A handshake needs several round trips and has its own timeout, so it is never evicted as silent.
            ListenerKind::Tls(acceptor) => {
                let session = run_tls_session(acceptor, stream, peer, permit, context, self.accepted);
                self.sessions.spawn(Weak::new(), session);
            }
        }
    }

    /// Sends `error` to an over-limit connection, or resets it if too many rejections are in progress.
    fn turn_away(&mut self, stream: TcpStream, peer: SocketAddr, kind: ListenerKind, error: Refusal) {
        self.sessions.refused(peer, &error);

        // Reap the finished tasks, so that only the rejections in progress count.
        while self.refused.try_join_next().is_some() {}
        if self.refused.len() >= TURNED_AWAY_MAX {
            reset(stream);
            return;
        }

        match kind {
            ListenerKind::Plain => self.refused.spawn(refuse(stream, error)),
            ListenerKind::Tls(acceptor) => self.refused.spawn(turn_away_over_tls(acceptor, stream, error)),
        };
    }
}

/// Returns the error to report for a closed session, if any.
fn trouble(peer: SocketAddr, reader_end: ReaderEnd, writer_end: WriterEnd) -> Option<String> {
    match writer_end {
        WriterEnd::NotCommitted(error) => return Some(Refusal::NotCommitted(error.to_string()).to_string()),
        WriterEnd::NotRead => return Some("the client is not reading responses".to_owned()),
        WriterEnd::Done => {}
    }

    match reader_end {
        // A shutdown, a reload and a drain close sessions on purpose.
        ReaderEnd::Refused(error)
            if !matches!(error, Refusal::Stopping | Refusal::Reloaded | Refusal::Drained) =>
        {
            Some(error.to_string())
        }
        ReaderEnd::Left { mid_frame: true } => {
            Some("the client disconnected in the middle of a frame; the frame was discarded".to_owned())
        }
        ReaderEnd::Broken(error) => {
            tracing::debug!(%peer, %error, "stomp session ended: the connection broke");
            None
        }
        end => {
            tracing::debug!(%peer, ?end, "stomp session ended");
            None
        }
    }
}

fn set_up(stream: &TcpStream) -> std::io::Result<()> {
    stream.set_nodelay(true)?;
    let socket = SockRef::from(stream);
    socket.set_tcp_notsent_lowat(UNSENT_BYTES)?;
    socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE))
}

/// Resets a connection, so that the kernel keeps no state for it.
fn reset(stream: TcpStream) {
    // The connection is closed even if this fails.
    SockRef::from(&stream).set_linger(Some(Duration::ZERO)).unwrap_or_default();
}

/// Runs one connection with TLS: first the handshake, then the session.
async fn run_tls_session(
    acceptor: Acceptor,
    stream: TcpStream,
    peer: SocketAddr,
    permit: Box<ConnectionPermit>,
    context: Arc<Common>,
    session_number: u64,
) -> Ended<SocketAddr> {
    // Boxed, so that the handshake state is freed before the session starts.
    let handshake = Box::pin(acceptor.accept(stream));
    let handshake_result = context.stop.run_until_cancelled(handshake).await;

    match handshake_result.unwrap_or(Err(HandshakeError::Left)) {
        Ok(stream) => {
            let client =
                ClientIdentity { address: peer.ip(), names: client_names(&stream), permit: Some(permit) };
            let (reader, writer) = split(stream);
            run_session(reader, writer, peer, client, context, session_number).await
        }
        Err(HandshakeError::NotTls(mut stream)) => {
            refuse(&mut stream, Refusal::NeedsTls).await;
            Some((peer, HandshakeError::NotTls(stream).to_string()))
        }
        Err(HandshakeError::Left) => {
            tracing::debug!(%peer, "a STOMP client disconnected without sending anything");
            None
        }
        Err(error) => Some((peer, error.to_string())),
    }
}

/// Runs one connection from CONNECT to close. The reader and the writer run concurrently in one task.
async fn run_session(
    reader: impl Reader,
    writer: impl Writer,
    peer: SocketAddr,
    client: ClientIdentity,
    context: Arc<Common>,
    session_number: u64,
) -> Ended<SocketAddr> {
    let session_writer = SessionWriter::new(writer, context.limits.write_time);
    let (task_sender, task_receiver) = oneshot::channel();
    let mut session_reader = SessionReader::new(reader, context, client, session_number, task_sender);
    let (commands, command_queue) = mpsc::channel(COMMANDS_MAX);

    let mut writing = std::pin::pin!(session_writer.run(command_queue));
    let (reader_end, writer_end) = tokio::select! {
        biased;
        end = &mut writing => (ReaderEnd::Unwritten, Some(end)),
        // Polled before the reader, which might otherwise starve it.
        () = run_dispatcher(task_receiver) => (ReaderEnd::Unwritten, Some(WriterEnd::Done)),
        end = session_reader.run(commands) => (end, None),
    };

    // Drop the session before the remaining output is written, so that its leased batches go to other subscribers
    // immediately and it blocks no one.
    let (mut reader, _permit) = session_reader.into_reader();
    let writer_end = match writer_end {
        Some(end) => end,
        None => writing.await,
    };

    let is_client_gone = matches!(reader_end, ReaderEnd::Left { .. } | ReaderEnd::Broken(_));
    if !is_client_gone {
        linger(&mut reader).await;
    }
    trouble(peer, reader_end, writer_end).map(|error| (peer, error))
}

/// Runs the dispatcher once there is a subscription. Never returns before the session ends.
async fn run_dispatcher(task_receiver: oneshot::Receiver<DispatcherTask>) {
    match task_receiver.await {
        // Boxed, because most sessions never subscribe.
        Ok(dispatcher_task) => Box::pin(dispatcher_task.run()).await,
        Err(_) => std::future::pending().await,
    }
}

/// Sends an ERROR and closes the connection.
async fn refuse(mut stream: impl AsyncRead + AsyncWrite + Unpin, error: Refusal) {
    let mut frame = Vec::new();
    encode::error(Version::V1_0, &error.to_string(), None, &[], &mut frame);

    let send_and_shut_down = async {
        stream.write_all(&frame).await?;
        stream.shutdown().await
    };
    if let Ok(Ok(())) = timeout(LINGER, send_and_shut_down).await {
        linger(&mut stream).await;
    }
}

/// Completes the TLS handshake so that the client can read an ERROR, then sends it and closes the connection.
async fn turn_away_over_tls(acceptor: Acceptor, stream: TcpStream, limit_error: Refusal) {
    match acceptor.accept(stream).await {
        Ok(stream) => refuse(stream, limit_error).await,
        Err(error) => tracing::debug!(%error, "cannot send the connection limit error to a STOMP client"),
    }
}

/// Discards input until the client closes (lingering close). Closing with unread data would reset the connection, and
/// the client might never see the last frame.
async fn linger(reader: &mut (impl AsyncRead + Unpin)) {
    let mut scratch = vec![0; LINGER_BUFFER_BYTES];
    let until_closed = async { while matches!(reader.read(&mut scratch).await, Ok(1..)) {} };
    // If the client does not close in time, the server does.
    drop(timeout(LINGER, until_closed).await);
}

#[cfg(test)]
pub(super) mod tests;
