//! Accepts connections up to a limit, runs a session for each, and logs why sessions close.
//!
//! A connection over the limit gets an ERROR instead of waiting in the kernel's accept queue, so that the operator
//! finds the reason in the producer's log. If too many rejections are in progress, further connections over the limit
//! are reset. They may all come from one client, which must not be able to lock others out.

use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use access::clients::budget::ResourceBudget;
use access::clients::session_errors::SessionErrorLog;
use access::clients::sessions::{ClientSessionOutcome, ConnectionLimitError, ListenerSessions};
use access::clients::{ClientLimiter, ConnectionPermit};
use access::tls::{
    ConnectionSecurity, PlainAndTlsListeners, TlsAcceptError, TlsSessionAcceptor, client_certificate_names,
};
use access::users::UserDirectory;
use forwarder::Clock;
use forwarder::stomp::StompVersion;
use line::InputKind;
use pipeline::ingest::Intake;
use socket2::{SockRef, TcpKeepalive};
use spool::QueueSubscribers;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::dispatcher::SessionDispatcherTask;
use super::error::StompSessionRejection;
use super::reader::{ConnectionReadHalf, split_tls_stream};
use super::session_reader::{
    ClientTransportIdentity, SessionReaderStopReason, StompServerContext, StompSessionReader,
};
use super::session_writer::{SessionWriterStopReason, StompSessionWriter};
use super::writer::ConnectionWriteHalf;
use super::{StompServerSettings, encode};

/// Capacity of the command channel from the reader to the writer.
const MAX_QUEUED_COMMANDS: usize = 32;
/// Maximum number of over-limit connections that are being sent an ERROR concurrently.
const MAX_CONCURRENT_REJECTIONS: usize = 64;
/// How long to wait for a client to read an ERROR and close.
const LINGER_TIMEOUT: Duration = Duration::from_secs(2);
/// The size of the buffer into which a lingering close reads the data that it discards.
const LINGER_BUFFER_BYTES: usize = 4096;
/// How many bytes the kernel buffers for a client that does not read. Its default is 4 MiB, which would
/// count as the agent's memory.
const MAX_UNSENT_BYTES: u32 = 128 * 1024;
/// Idle time before TCP keepalive probes start, for clients without heartbeats.
const KEEPALIVE_DELAY: Duration = Duration::from_secs(60);

/// Serves STOMP on `listeners`, accepting metrics from producers and delivering batches to each queue's subscribers.
/// After `stop` it accepts no new connections, and returns once the sessions have processed the frames already
/// received. `clients` enforces the per-address connection and rate limits.
pub async fn serve(
    listeners: impl Into<PlainAndTlsListeners>,
    backend: watch::Receiver<Arc<ReloadableStompState>>,
    clients: ClientLimiter,
    clock: Clock,
    stop: CancellationToken,
) {
    let limits = backend.borrow().settings.limits;
    let errors = SessionErrorLog::new("stomp").with_tracker(backend.borrow().intake.client_errors());
    let sessions = ListenerSessions::new(listeners.into(), errors);
    let context = Arc::new(StompServerContext {
        limits,
        memory_budget: ResourceBudget::new(limits.memory_budget_bytes),
        subscriber_slots: ResourceBudget::new(limits.max_subscribers),
        backend,
        clients,
        clock,
        stop: sessions.closing_token(),
    });
    let mut server = StompServer {
        context,
        sessions,
        rejection_tasks: JoinSet::new(),
        session_count: 0,
    };

    while let Some((stream, peer, kind)) = server.sessions.accept(&stop).await {
        server
            .sessions
            .evict_silent_if_full(&server.context.clients, InputKind::Stomp)
            .await;
        server.on_connection(stream, peer, kind);
    }

    let sessions = server.sessions.shut_down(limits.shutdown_grace_period).await;
    if sessions > 0 {
        tracing::warn!(sessions, "some STOMP sessions did not finish in time and were closed");
    }
}

/// Everything that sessions need from the topology and the spool. A reload or a drain replaces it.
pub struct ReloadableStompState {
    /// The settings for new sessions.
    pub settings: Arc<StompServerSettings>,
    /// The users and their permissions.
    pub users: UserDirectory,
    /// Receives the metrics.
    pub intake: Intake,
    /// The subscribers of each queue. Empty if the server has none.
    pub subscribers: Arc<[QueueSubscribers]>,
}

/// The state of the accept loop.
struct StompServer {
    context: Arc<StompServerContext>,
    sessions: ListenerSessions<PlainAndTlsListeners, SocketAddr>,
    /// Tasks that are sending an ERROR to over-limit connections.
    rejection_tasks: JoinSet<()>,
    /// The number of sessions started so far, which is also the number of the latest session.
    session_count: u64,
}

impl StompServer {
    /// Starts a session for a new connection, or rejects the connection if it exceeds a limit.
    fn on_connection(&mut self, stream: TcpStream, peer: SocketAddr, kind: ConnectionSecurity) {
        if let Err(error) = set_socket_options(&stream) {
            tracing::debug!(%peer, %error, "a STOMP client disconnected before it received a response");
            return;
        }

        // Boxed, because the session future stores several copies of its arguments.
        let mut permit = match self
            .sessions
            .admit_connection(&self.context.clients, peer, InputKind::Stomp)
        {
            Ok(permit) => Box::new(permit),
            Err(ConnectionLimitError::Total(limit)) => {
                return self.reject_connection(
                    stream,
                    peer,
                    kind,
                    StompSessionRejection::ConnectionLimit(limit),
                );
            }
            Err(ConnectionLimitError::PerClient(limit)) => {
                return self.reject_connection(
                    stream,
                    peer,
                    kind,
                    StompSessionRejection::PerClientConnectionLimit(limit),
                );
            }
        };

        self.session_count += 1;
        let context = Arc::clone(&self.context);
        match kind {
            ConnectionSecurity::Plain => {
                let silence = permit.start_tracking_silence();
                let client = ClientTransportIdentity {
                    address: peer.ip(),
                    certificate_names: Vec::new(),
                    permit: Some(permit),
                };
                let (reader, writer) = stream.into_split();
                let session = run_session(reader, writer, peer, client, context, self.session_count);
                self.sessions.spawn(silence, session);
            }
            // A handshake needs several round trips and has its own timeout, so it is never evicted as silent.
            ConnectionSecurity::Tls(acceptor) => {
                let session = run_tls_session(acceptor, stream, peer, permit, context, self.session_count);
                self.sessions.spawn(Weak::new(), session);
            }
        }
    }

    /// Sends `error` to an over-limit connection, or resets it if too many rejections are in progress.
    fn reject_connection(
        &mut self,
        stream: TcpStream,
        peer: SocketAddr,
        kind: ConnectionSecurity,
        error: StompSessionRejection,
    ) {
        self.sessions.log_rejection(peer, &error);

        // Reap the finished tasks, so that only the rejections in progress count.
        while self.rejection_tasks.try_join_next().is_some() {}
        if self.rejection_tasks.len() >= MAX_CONCURRENT_REJECTIONS {
            reset_connection(stream);
            return;
        }

        match kind {
            ConnectionSecurity::Plain => self.rejection_tasks.spawn(close_with_error(stream, error)),
            ConnectionSecurity::Tls(acceptor) => self
                .rejection_tasks
                .spawn(close_tls_with_error(acceptor, stream, error)),
        };
    }
}

/// Returns the error to report for a closed session, if any.
fn session_error_message(
    peer: SocketAddr,
    reader_stop_reason: SessionReaderStopReason,
    writer_stop_reason: SessionWriterStopReason,
) -> Option<String> {
    match writer_stop_reason {
        SessionWriterStopReason::CommitFailed(error) => {
            return Some(StompSessionRejection::CommitFailed(error.to_string()).to_string());
        }
        SessionWriterStopReason::WriteTimeout => {
            return Some("the client is not reading responses".to_owned());
        }
        SessionWriterStopReason::Done => {}
    }

    match reader_stop_reason {
        // A shutdown, a reload and a drain close sessions on purpose.
        SessionReaderStopReason::Rejected(error)
            if !matches!(
                error,
                StompSessionRejection::Stopping
                    | StompSessionRejection::Reloaded
                    | StompSessionRejection::Drained
            ) =>
        {
            Some(error.to_string())
        }
        SessionReaderStopReason::ClientClosed { mid_frame: true } => {
            Some("the client disconnected in the middle of a frame; the frame was discarded".to_owned())
        }
        SessionReaderStopReason::ConnectionLost(error) => {
            let error = forwarder::tls::describe_io_error(&error);
            tracing::debug!(%peer, %error, "stomp session ended: the connection broke");
            None
        }
        end => {
            tracing::debug!(%peer, ?end, "stomp session ended");
            None
        }
    }
}

fn set_socket_options(stream: &TcpStream) -> std::io::Result<()> {
    stream.set_nodelay(true)?;
    let socket = SockRef::from(stream);
    socket.set_tcp_notsent_lowat(MAX_UNSENT_BYTES)?;
    socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE_DELAY))
}

/// Resets a connection, so that the kernel keeps no state for it.
fn reset_connection(stream: TcpStream) {
    // The connection is closed even if this fails.
    SockRef::from(&stream)
        .set_linger(Some(Duration::ZERO))
        .unwrap_or_default();
}

/// Runs one connection with TLS: first the handshake, then the session.
async fn run_tls_session(
    acceptor: TlsSessionAcceptor,
    stream: TcpStream,
    peer: SocketAddr,
    permit: Box<ConnectionPermit>,
    context: Arc<StompServerContext>,
    session_number: u64,
) -> ClientSessionOutcome<SocketAddr> {
    // Boxed, so that the handshake state is freed before the session starts.
    let handshake = Box::pin(acceptor.accept(stream));
    let handshake_result = context.stop.run_until_cancelled(handshake).await;

    match handshake_result.unwrap_or(Err(TlsAcceptError::Disconnected)) {
        Ok(stream) => {
            let client = ClientTransportIdentity {
                address: peer.ip(),
                certificate_names: client_certificate_names(&stream),
                permit: Some(permit),
            };
            let (reader, writer) = split_tls_stream(stream);
            run_session(reader, writer, peer, client, context, session_number).await
        }
        Err(TlsAcceptError::NotTls(mut stream)) => {
            close_with_error(&mut stream, StompSessionRejection::TlsRequired).await;
            Some((peer, TlsAcceptError::NotTls(stream).to_string()))
        }
        Err(TlsAcceptError::Disconnected) => {
            tracing::debug!(%peer, "a STOMP client disconnected without sending anything");
            None
        }
        Err(error) => Some((peer, error.to_string())),
    }
}

/// Runs one connection from CONNECT to close. The reader and the writer run concurrently in one task.
async fn run_session(
    reader: impl ConnectionReadHalf,
    writer: impl ConnectionWriteHalf,
    peer: SocketAddr,
    client: ClientTransportIdentity,
    context: Arc<StompServerContext>,
    session_number: u64,
) -> ClientSessionOutcome<SocketAddr> {
    let session_writer = StompSessionWriter::new(writer, context.limits.write_timeout);
    let (task_sender, task_receiver) = oneshot::channel();
    let mut session_reader = StompSessionReader::new(reader, context, client, session_number, task_sender);
    let (commands, command_queue) = mpsc::channel(MAX_QUEUED_COMMANDS);

    let mut writing = std::pin::pin!(session_writer.run(command_queue));
    let (reader_stop_reason, writer_stop_reason) = tokio::select! {
        biased;
        end = &mut writing => (SessionReaderStopReason::WriterStopped, Some(end)),
        // Polled before the reader, which might otherwise starve it.
        () = run_dispatcher(task_receiver) => (SessionReaderStopReason::WriterStopped, Some(SessionWriterStopReason::Done)),
        end = session_reader.run(commands) => (end, None),
    };

    if writer_stop_reason.is_none() && session_reader.may_receive_late_sends(&reader_stop_reason) {
        let (writer_stop_reason, ()) = tokio::join!(biased; writing, Box::pin(session_reader.accept_late_sends(&reader_stop_reason, LINGER_TIMEOUT)));
        return session_error_message(peer, reader_stop_reason, writer_stop_reason)
            .map(|error| (peer, error));
    }

    // The status reports a node that is cut off as silent, and not as a faulty client of this one.
    let is_peer_cut_off = session_reader.is_peer()
        && matches!(
            reader_stop_reason,
            SessionReaderStopReason::ClientClosed { .. }
                | SessionReaderStopReason::Rejected(
                    StompSessionRejection::HeartbeatTimeout(_) | StompSessionRejection::FrameTimeout(_)
                )
        );

    // Drop the session before the remaining output is written, so that its leased batches go to other subscribers
    // immediately and it blocks no one.
    let (mut reader, _permit) = session_reader.into_reader_and_permit();
    let writer_stop_reason = match writer_stop_reason {
        Some(end) => end,
        None => writing.await,
    };

    let is_client_gone = matches!(
        reader_stop_reason,
        SessionReaderStopReason::ClientClosed { .. } | SessionReaderStopReason::ConnectionLost(_)
    );
    if !is_client_gone {
        discard_until_closed(&mut reader).await;
    }

    let error = session_error_message(peer, reader_stop_reason, writer_stop_reason)?;
    if is_peer_cut_off {
        tracing::info!(%peer, reason = error, "stomp session ended");
        return None;
    }
    Some((peer, error))
}

/// Runs the dispatcher once there is a subscription. Never returns before the session ends.
async fn run_dispatcher(task_receiver: oneshot::Receiver<SessionDispatcherTask>) {
    match task_receiver.await {
        // Boxed, because most sessions never subscribe.
        Ok(dispatcher_task) => Box::pin(dispatcher_task.run()).await,
        Err(_) => std::future::pending().await,
    }
}

/// Sends an ERROR and closes the connection.
async fn close_with_error(mut stream: impl AsyncRead + AsyncWrite + Unpin, error: StompSessionRejection) {
    let mut frame = Vec::new();
    encode::append_error_frame(StompVersion::V1_0, &error.to_string(), None, &[], &mut frame);

    let send_and_shut_down = async {
        stream.write_all(&frame).await?;
        stream.shutdown().await
    };
    if let Ok(Ok(())) = timeout(LINGER_TIMEOUT, send_and_shut_down).await {
        discard_until_closed(&mut stream).await;
    }
}

/// Completes the TLS handshake so that the client can read an ERROR, then sends it and closes the connection.
async fn close_tls_with_error(
    acceptor: TlsSessionAcceptor,
    stream: TcpStream,
    limit_error: StompSessionRejection,
) {
    match acceptor.accept(stream).await {
        Ok(stream) => close_with_error(stream, limit_error).await,
        Err(error) => tracing::debug!(%error, "cannot send the connection limit error to a STOMP client"),
    }
}

/// Discards input until the client closes (lingering close). Closing with unread data would reset the connection, and
/// the client might never see the last frame.
async fn discard_until_closed(reader: &mut (impl AsyncRead + Unpin)) {
    let mut scratch = vec![0; LINGER_BUFFER_BYTES];
    let until_closed = async { while matches!(reader.read(&mut scratch).await, Ok(1..)) {} };
    // If the client does not close in time, the server does.
    drop(timeout(LINGER_TIMEOUT, until_closed).await);
}

/// Runs one session over a simulated connection.
#[cfg(feature = "test-util")]
pub async fn serve_one_session(
    stream: tokio::io::DuplexStream,
    backend: watch::Receiver<Arc<ReloadableStompState>>,
    clock: Clock,
) {
    let limits = super::StompSessionLimits::default();
    let context = StompServerContext {
        limits,
        memory_budget: ResourceBudget::new(limits.memory_budget_bytes),
        subscriber_slots: ResourceBudget::new(limits.max_subscribers),
        backend,
        clients: ClientLimiter::new(topology::model::ClientLimits::default()),
        clock,
        stop: CancellationToken::new(),
    };

    let peer = SocketAddr::from(([127, 0, 0, 1], 1));
    let client = ClientTransportIdentity {
        address: peer.ip(),
        certificate_names: Vec::new(),
        permit: None,
    };
    let (reader, writer) = tokio::io::split(stream);
    run_session(reader, writer, peer, client, Arc::new(context), 1).await;
}

#[cfg(test)]
mod tests;
