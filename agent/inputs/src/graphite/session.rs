//! One plaintext connection. The session reads lines, validates them and passes them to the intake. When the client
//! half-closes, the session waits for the commits and sends the receipt.

use std::fmt::Display;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use access::clients::ConnectionPermit;
use access::clients::network::ClientAddress;
use access::clients::sessions::ClientSessionOutcome;
use access::clients::yield_budget::TaskYieldBudget;
use forwarder::Clock;
use futures_util::future::OptionFuture;
use line::{LineSenderIdentity, ValidatedLines};
use pipeline::ingest::{DEFAULT_QUEUE, Intake};
use socket2::{SockRef, TcpKeepalive};
use spool::{CommitError, DropReason};
use tokio::time::{Instant, Sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use topology::model::ListenSettings;

use crate::graphite::arrival_times::ArrivalTimes;
use crate::graphite::buffer_pool::{GraphiteReadBuffers, MAX_READ_BYTES, ReadBufferPool};
use crate::graphite::commits::ConnectionPendingCommits;
use crate::graphite::handover::{ConnectionState, SessionHandover, SessionProgress, SuspendedConnection};
use crate::graphite::pickle::decode::PickleError;
use crate::graphite::read_delay::{SocketReadCoalescer, WAKE_THRESHOLD_BYTES};
use crate::graphite::transport::{GraphiteInputStream, StreamEofStatus};
use crate::graphite::wrong_port::WrongPortProtocol;
use crate::graphite::{SHUTDOWN_IDLE_TIMEOUT, SHUTDOWN_READ_TIMEOUT, wait_for_shutdown_deadline};

/// The idle time before TCP keepalive probes start, so that half-open connections are eventually closed.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(60);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
const KEEPALIVE_PROBES: u32 = 4;

/// The state that all sessions of a listener share.
#[derive(Clone)]
pub struct GraphiteListenerState {
    pub(super) intake: Intake,
    clock: Clock,
    buffer_pool: Arc<ReadBufferPool>,
    /// Used to direct clients of other protocols to the correct port.
    listen: Arc<ListenSettings>,
    pub(super) handover: SessionHandover,
    pub(super) stop: CancellationToken,
}

impl GraphiteListenerState {
    /// The state of a listener that runs until `stop`.
    pub fn new(
        intake: Intake,
        clock: Clock,
        listen: &ListenSettings,
        handover: SessionHandover,
        stop: CancellationToken,
    ) -> Self {
        Self {
            intake,
            clock,
            buffer_pool: Arc::new(ReadBufferPool::new()),
            listen: Arc::new(listen.clone()),
            handover,
            stop,
        }
    }
}

/// The state of one connection, from accept to close.
pub(super) struct GraphiteSession<W> {
    transport: W,
    progress: SessionProgress,
    /// The client exceeded its rate limit, and is not read until this time.
    throttled_until: Option<Instant>,
    read_delay: SocketReadCoalescer,
    arrivals: ArrivalTimes,
    /// Ends the read delay. Boxed, because few sessions delay their reads at any time.
    read_delay_timer: Option<Pin<Box<Sleep>>>,
    sender: LineSenderIdentity,
    permit: ConnectionPermit,
    shared: GraphiteListenerState,
    commits: ConnectionPendingCommits,
    yield_budget: TaskYieldBudget,
}

/// Why a client got no receipt.
#[derive(Debug, thiserror::Error)]
pub(super) enum GraphiteInputSessionError {
    /// The lines were not committed, so the client must keep them.
    #[error("the lines were not committed: {0}")]
    NotCommitted(#[from] CommitError),
    /// The connection failed, or the client reset it.
    #[error("the connection was lost: {}", forwarder::tls::describe_io_error(.0))]
    ConnectionLost(#[from] io::Error),
    /// The client speaks another protocol.
    #[error("{1}")]
    WrongPort(WrongPortProtocol, String),
    /// The agent is shutting down, and the client has not half-closed.
    #[error("the agent is shutting down")]
    ShuttingDown,
}

/// Makes every close of the socket a reset, even after a panic or when the process is killed. Otherwise the client
/// would mistake the FIN for a receipt. Also enables TCP keepalive.
pub(super) fn set_keepalive_and_reset_on_close(socket: SockRef<'_>) -> io::Result<()> {
    socket.set_linger(Some(Duration::ZERO))?;

    let keepalive = TcpKeepalive::new()
        .with_time(KEEPALIVE_IDLE)
        .with_interval(KEEPALIVE_INTERVAL)
        .with_retries(KEEPALIVE_PROBES);
    socket.set_tcp_keepalive(&keepalive)
}

/// Runs the session for one connection. A TCP socket must first be configured with [`set_keepalive_and_reset_on_close`].
pub(super) async fn run_session<P>(
    transport: impl GraphiteInputStream,
    peer: P,
    progress: SessionProgress,
    permit: ConnectionPermit,
    shared: GraphiteListenerState,
) -> ClientSessionOutcome<P>
where
    P: Into<ClientAddress> + Display + Copy,
{
    match GraphiteSession::new(transport, peer.into(), progress, permit, shared)
        .run()
        .await
    {
        Ok(()) => None,
        Err(GraphiteInputSessionError::WrongPort(_, advice)) => Some((peer, advice)),
        Err(GraphiteInputSessionError::ConnectionLost(error))
            if error.get_ref().is_some_and(|cause| cause.is::<PickleError>()) =>
        {
            Some((peer, error.to_string()))
        }
        Err(error) => {
            tracing::debug!(%peer, reset = %error, "graphite client got no receipt");
            None
        }
    }
}

impl<W: GraphiteInputStream> GraphiteSession<W> {
    pub(super) fn new(
        transport: W,
        peer: ClientAddress,
        progress: SessionProgress,
        mut permit: ConnectionPermit,
        shared: GraphiteListenerState,
    ) -> Self {
        if progress.has_read_line {
            permit.mark_no_longer_silent();
        }

        Self {
            transport,
            progress,
            // Charging no lines reveals a delay inherited from earlier connections.
            throttled_until: permit.charge_rate_limit(0, Instant::now()),
            read_delay: SocketReadCoalescer::default(),
            arrivals: ArrivalTimes::default(),
            read_delay_timer: None,
            sender: LineSenderIdentity { input: permit.input(), peer: peer.to_string().into() },
            permit,
            commits: ConnectionPendingCommits::new(shared.intake.watch_commit_failures()),
            yield_budget: TaskYieldBudget::default(),
            shared,
        }
    }

    /// Passes everything that the client sends to the intake. Returns `Ok` if the receipt was sent, or the connection
    /// was handed over.
    pub(super) async fn run(mut self) -> Result<(), GraphiteInputSessionError> {
        let stop = self.shared.stop.clone();
        let result = tokio::select! {
            result = self.ingest_until_end(&stop) => result,
            () = wait_for_shutdown_deadline(&stop) => Err(GraphiteInputSessionError::ShuttingDown),
        };

        match result {
            Ok(StreamEofStatus::Ended) => {
                Ok(self.transport.send_receipt(self.progress.rejected_lines).await?)
            }
            Ok(StreamEofStatus::Open) => Ok(self.hand_over()?),
            Err(error) => {
                if matches!(
                    error,
                    GraphiteInputSessionError::ConnectionLost(_) | GraphiteInputSessionError::ShuttingDown
                ) {
                    Box::pin(self.ingest_unterminated_line()).await;
                }

                if let GraphiteInputSessionError::WrongPort(protocol, advice) = &error
                    && let Some(response) = protocol.error_response(advice)
                {
                    Box::pin(self.transport.send_wrong_port_response(&response)).await;
                } else {
                    self.transport.send_error(&error.to_string());
                }
                Err(error)
            }
        }
    }

    /// Leaves the connection to the next process.
    fn hand_over(self) -> io::Result<()> {
        let (socket, transport) = self.transport.suspend()?;
        let state = ConnectionState { transport, progress: self.progress };
        self.shared
            .handover
            .add_connection(SuspendedConnection { socket, state });
        Ok(())
    }

    fn is_spool_full(&self) -> bool {
        self.shared.intake.full_queues().is_queue_full(DEFAULT_QUEUE)
    }

    /// Reads to the end of the stream, then waits for the commits. Returns `Open` if the connection is to be handed over.
    async fn ingest_until_end(
        &mut self,
        stop: &CancellationToken,
    ) -> Result<StreamEofStatus, GraphiteInputSessionError> {
        let mut shutdown = std::pin::pin!(stop.cancelled());
        loop {
            tokio::select! {
                result = wait_for_next_read(self.throttled_until, &self.shared, &mut self.transport, &mut self.arrivals) => {
                    if let Err(error) = result {
                        self.record_unread_as_lost().await;
                        return Err(error.into());
                    }
                }
                Some(()) = OptionFuture::from(self.read_delay_timer.as_mut()) => {
                    self.end_read_delay();
                    continue;
                }
                failure = self.commits.wait_for_failure() => return Err(failure.into()),
                () = &mut shutdown => break,
            }

            let stream_state = self.read_and_ingest().await?;
            if stream_state == StreamEofStatus::Ended {
                self.commits.expedite_and_wait().await?;
                return Ok(stream_state);
            }
        }

        // The agent is shutting down. With a read delay, a socket with a few unread lines would appear idle.
        self.end_read_delay();
        self.ingest_during_shutdown().await
    }

    /// Starts a read delay after a read of `bytes` bytes, if that saves wake-ups. Never delays reads during shutdown,
    /// which would lose the last lines.
    fn maybe_delay_next_read(&mut self, bytes: usize) {
        if self.read_delay_timer.is_some() || self.shared.stop.is_cancelled() {
            return;
        }

        let now = Instant::now();
        let flush_deadline = self.shared.intake.flush_deadline();
        let Some(delay_end) = self.read_delay.schedule_next_read(bytes, now, flush_deadline) else {
            return;
        };

        let is_supported = self.transport.try_set_wake_threshold(WAKE_THRESHOLD_BYTES);
        if is_supported {
            self.read_delay_timer = Some(Box::pin(sleep_until(delay_end)));
        }
    }

    /// Ends the read delay, if there is one, so that a single byte wakes the session again.
    fn end_read_delay(&mut self) {
        if self.read_delay_timer.take().is_some() {
            self.transport.try_set_wake_threshold(1);
        }
    }

    /// Counts the unread lines as lost when a connection closes while the spool is full.
    async fn record_unread_as_lost(&mut self) {
        let mut buffer = Vec::new();
        let mut lines = ValidatedLines::default();
        let deadline = Instant::now() + SHUTDOWN_READ_TIMEOUT;

        loop {
            // Yielding resets tokio's cooperative budget. With the budget exhausted, every socket appears empty.
            tokio::task::yield_now().await;

            self.progress.partial_line.move_into(&mut buffer);
            let partial_line_bytes = buffer.len();
            buffer.reserve(MAX_READ_BYTES);
            let result = self.transport.read_available(&mut buffer);
            let has_new_data = buffer.len() != partial_line_bytes;
            let is_end = !has_new_data || result.is_err() || Instant::now() >= deadline;

            let now_seconds = self.shared.clock.now_seconds();
            self.progress
                .partial_line
                .validate_complete_lines(&buffer, now_seconds, &mut lines);
            if is_end {
                line::validate_unterminated_line(
                    &self.progress.partial_line.take_unterminated_line(),
                    now_seconds,
                    &mut lines,
                );
            }
            self.shared
                .intake
                .record_loss(DropReason::SpoolFull, lines.valid_count());

            buffer.clear();
            lines.clear();
            if is_end {
                return;
            }
        }
    }

    /// Reads buffered and in-flight lines during shutdown, to minimize loss for clients that do not use receipts.
    async fn ingest_during_shutdown(&mut self) -> Result<StreamEofStatus, GraphiteInputSessionError> {
        let deadline = Instant::now() + SHUTDOWN_READ_TIMEOUT;
        let mut is_end = false;
        while !is_end && Instant::now() < deadline {
            let Ok(result) = timeout(
                SHUTDOWN_IDLE_TIMEOUT,
                wait_for_next_read(None, &self.shared, &mut self.transport, &mut self.arrivals),
            )
            .await
            else {
                break;
            };
            result?;
            is_end = self.read_and_ingest().await? == StreamEofStatus::Ended;
        }

        let is_handover = self.shared.handover.is_collecting();
        if !is_end && !is_handover && self.is_spool_full() {
            self.record_unread_as_lost().await;
        }

        // Commit before a handover too, because the next process cannot read these lines again (I34).
        self.commits.expedite_and_wait().await?;
        if is_end {
            Ok(StreamEofStatus::Ended)
        } else if is_handover {
            Ok(StreamEofStatus::Open)
        } else {
            Err(GraphiteInputSessionError::ShuttingDown)
        }
    }

    /// Reads once and passes the complete lines to the intake. At the end of the stream, also passes a final line
    /// without LF. Returns whether the stream has ended.
    async fn read_and_ingest(&mut self) -> Result<StreamEofStatus, GraphiteInputSessionError> {
        let mut guard = self.shared.buffer_pool.acquire().await;
        // A shutdown exceeds the spool's limit only by the buffers that are already filled.
        if self.shared.stop.is_cancelled() && self.is_spool_full() {
            return Ok(StreamEofStatus::Open);
        }

        let GraphiteReadBuffers { input: buffer, lines } = &mut guard.buffers;
        self.progress.partial_line.move_into(buffer);
        buffer.reserve(MAX_READ_BYTES);
        let partial_line_bytes = buffer.len();
        // An error is returned at the end, because the partial line is in the buffer now.
        let read_result = self.transport.read_available(buffer);

        if !self.progress.has_read_line {
            if let Some(protocol) = WrongPortProtocol::detect(buffer) {
                return Err(GraphiteInputSessionError::WrongPort(
                    protocol,
                    protocol.wrong_port_advice(&self.shared.listen),
                ));
            }
            self.progress.has_read_line = buffer.trim_ascii_start().contains(&b'\n');
        }

        let buffered_bytes = buffer.len();
        let now_seconds = self.shared.clock.now_seconds();
        self.arrivals.validate(
            buffer,
            partial_line_bytes,
            now_seconds,
            &mut self.progress.partial_line,
            lines,
        );
        if matches!(read_result, Ok(StreamEofStatus::Ended)) {
            line::validate_unterminated_line(
                &self.progress.partial_line.take_unterminated_line(),
                now_seconds,
                lines,
            );
        }

        if !lines.is_empty() {
            self.progress.rejected_lines += lines.rejected_count();
            self.read_delay.has_default_timestamp |= lines.default_timestamp.is_some();
            self.throttled_until = self
                .permit
                .charge_rate_limit(lines.total_line_count(), Instant::now());

            // Report a failed commit immediately. A later reset would discard everything sent during the wait.
            tokio::select! {
                biased;
                () = self.shared.intake.wait_for_capacity(DEFAULT_QUEUE) => {}
                failure = self.commits.wait_for_failure() => return Err(failure.into()),
                never = self.arrivals.watch(self.transport.plaintext_socket(), &self.shared.clock) => match never {},
                () = self.shared.stop.cancelled() => {}
            }
            let pending = self
                .shared
                .intake
                .accept_without_backpressure(&self.sender, DEFAULT_QUEUE, lines)
                .await;
            drop(guard);

            self.progress.rejected_lines += pending.rejections.total();
            self.commits.add_and_check_failure(pending)?;
            self.maybe_delay_next_read(buffered_bytes);
        }

        self.yield_budget.consume_and_maybe_yield(buffered_bytes).await;
        Ok(read_result?)
    }

    /// Passes the last line of a broken stream to the intake. It is rejected if it may be truncated.
    async fn ingest_unterminated_line(&mut self) {
        let mut lines = ValidatedLines::default();
        let last_line = self.progress.partial_line.take_unterminated_line();
        line::validate_unterminated_line(&last_line, self.shared.clock.now_seconds(), &mut lines);

        if !lines.is_empty() {
            let intake = &self.shared.intake;
            drop(
                intake
                    .accept_without_backpressure(&self.sender, DEFAULT_QUEUE, &mut lines)
                    .await,
            );
        }
    }
}

/// Waits for the rate limit, then for free space in the spool, then for data to read. Cancel-safe.
async fn wait_for_next_read(
    throttled_until: Option<Instant>,
    shared: &GraphiteListenerState,
    transport: &mut impl GraphiteInputStream,
    arrivals: &mut ArrivalTimes,
) -> io::Result<()> {
    if let Some(throttled_until) = throttled_until {
        sleep_until(throttled_until).await;
    }

    tokio::select! {
        biased;
        () = shared.intake.wait_for_capacity(DEFAULT_QUEUE) => {}
        error = transport.wait_for_error() => return Err(error),
        never = arrivals.watch(transport.plaintext_socket(), &shared.clock) => match never {},
    }

    transport.wait_for_data().await
}
