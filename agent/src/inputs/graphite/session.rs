//! One plaintext connection. The session reads lines, validates them and passes them to the intake. When the client
//! half-closes, the session waits for the commits and sends the receipt.

use std::fmt::Display;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use forwarder::Clock;
use futures_util::future::OptionFuture;
use line::unfinished::Unfinished;
use line::{Checked, Sender};
use socket2::{SockRef, TcpKeepalive};
use spool::{CommitError, DropReason};
use tokio::time::{Instant, Sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use topology::model::Listen;

use crate::clients::ConnectionPermit;
use crate::clients::network::Peer;
use crate::clients::sessions::Ended;
use crate::clients::turn::Turn;
use crate::ingest::intake::{DEFAULT_QUEUE, Intake};
use crate::inputs::graphite::outstanding::Outstanding;
use crate::inputs::graphite::pickle::decode::Refusal;
use crate::inputs::graphite::read_delay::{ReadDelay, WAKING_BYTES};
use crate::inputs::graphite::scratch::{READ_BYTES, Scratch, Scratches};
use crate::inputs::graphite::wire::Wire;
use crate::inputs::graphite::wrong_port::Protocol;
use crate::inputs::graphite::{STOP_QUIET, STOP_READING, grace_is_over};

/// The idle time before TCP keepalive probes start, so that half-open connections are eventually closed.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(60);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
const KEEPALIVE_PROBES: u32 = 4;

/// The state that all sessions of a listener share.
#[derive(Clone)]
pub(crate) struct SharedState {
    pub(super) intake: Intake,
    clock: Clock,
    scratches: Arc<Scratches>,
    /// Used to direct clients of other protocols to the correct port.
    listen: Arc<Listen>,
    pub(super) stop: CancellationToken,
}

impl SharedState {
    /// The state of a listener that runs until `stop`.
    pub(crate) fn new(intake: Intake, clock: Clock, listen: &Listen, stop: CancellationToken) -> Self {
        Self { intake, clock, scratches: Arc::new(Scratches::new()), listen: Arc::new(listen.clone()), stop }
    }
}

/// The state of one connection, from accept to close.
pub(super) struct Session<W> {
    wire: W,
    /// Whether the first line is still incomplete.
    fresh: bool,
    /// The client exceeded its rate limit, and is not read until this time.
    slowed_until: Option<Instant>,
    read_delay: ReadDelay,
    /// Ends the read delay. Boxed, because few sessions delay their reads at any time.
    alarm: Option<Pin<Box<Sleep>>>,
    from: Sender,
    /// The number of rejected lines.
    refused: u64,
    permit: ConnectionPermit,
    shared: SharedState,
    unfinished: Unfinished,
    outstanding: Outstanding,
    turn: Turn,
}

/// Why a client got no receipt.
#[derive(Debug, thiserror::Error)]
pub(super) enum Reset {
    /// The lines were not committed, so the client must keep them.
    #[error("the lines were not committed: {0}")]
    NotCommitted(#[from] CommitError),
    /// The connection failed, or the client reset it.
    #[error("the connection was lost: {0}")]
    Broken(#[from] io::Error),
    /// The client speaks another protocol.
    #[error("{1}")]
    WrongPort(Protocol, String),
    /// The agent is shutting down, and the client has not half-closed.
    #[error("the agent is shutting down")]
    Stopped,
}

/// Makes every close of the socket a reset, even after a panic or when the process is killed. Otherwise the client
/// would mistake the FIN for a receipt. Also enables TCP keepalive.
pub(super) fn set_up(socket: SockRef<'_>) -> io::Result<()> {
    socket.set_linger(Some(Duration::ZERO))?;

    let keepalive = TcpKeepalive::new()
        .with_time(KEEPALIVE_IDLE)
        .with_interval(KEEPALIVE_INTERVAL)
        .with_retries(KEEPALIVE_PROBES);
    socket.set_tcp_keepalive(&keepalive)
}

/// Runs the session for one connection. A TCP socket must first be configured with [`set_up`].
pub(super) async fn run<P>(
    transport: impl Wire,
    peer: P,
    permit: ConnectionPermit,
    shared: SharedState,
) -> Ended<P>
where
    P: Into<Peer> + Display + Copy,
{
    match Session::new(transport, peer.into(), permit, shared).run().await {
        Ok(()) => None,
        Err(Reset::WrongPort(_, advice)) => Some((peer, advice)),
        Err(Reset::Broken(error)) if error.get_ref().is_some_and(|cause| cause.is::<Refusal>()) => {
            Some((peer, error.to_string()))
        }
        Err(error) => {
            tracing::debug!(%peer, reset = %error, "graphite client got no receipt");
            None
        }
    }
}

impl<W: Wire> Session<W> {
    pub(super) fn new(transport: W, peer: Peer, mut permit: ConnectionPermit, shared: SharedState) -> Self {
        Self {
            wire: transport,
            fresh: true,
            slowed_until: permit.sent(0, Instant::now()),
            read_delay: ReadDelay::default(),
            alarm: None,
            from: Sender { input: permit.input(), peer: peer.to_string().into() },
            refused: 0,
            permit,
            unfinished: Unfinished::default(),
            outstanding: Outstanding::new(shared.intake.failures()),
            turn: Turn::default(),
            shared,
        }
    }

    /// Passes everything that the client sends to the intake. Returns `Ok` if the receipt was sent.
    pub(super) async fn run(mut self) -> Result<(), Reset> {
        let stop = self.shared.stop.clone();
        let result = tokio::select! {
            result = self.carry_until_end(&stop) => result,
            () = grace_is_over(&stop) => Err(Reset::Stopped),
        };

        match result {
            Ok(()) => Ok(self.wire.confirm(self.refused).await?),
            Err(error) => {
                if let Reset::WrongPort(protocol, advice) = &error
                    && let Some(response) = protocol.answer(advice)
                {
                    Box::pin(self.wire.answer(&response)).await;
                } else {
                    self.wire.refuse(&error.to_string());
                }
                Err(error)
            }
        }
    }

    /// Reads to the end of the stream, then waits for the commits.
    async fn carry_until_end(&mut self, stop: &CancellationToken) -> Result<(), Reset> {
        let mut shutdown = std::pin::pin!(stop.cancelled());
        loop {
            tokio::select! {
                result = readable(self.slowed_until, &self.shared.intake, &mut self.wire) => {
                    if let Err(error) = result {
                        self.lose_unread().await;
                        return Err(error.into());
                    }
                }
                Some(()) = OptionFuture::from(self.alarm.as_mut()) => {
                    self.wake_up();
                    continue;
                }
                failure = self.outstanding.failure() => return Err(failure.into()),
                () = &mut shutdown => break,
            }

            let is_end = self.carry_some().await?;
            if is_end {
                self.outstanding.all_committed().await?;
                return Ok(());
            }
        }

        // The agent is shutting down.
        self.wake_up();
        self.carry_what_arrived().await
    }

    /// Starts a read delay after a read of `bytes` bytes, if that saves wake-ups. Never delays reads during shutdown, which would
    /// lose the last lines.
    fn delay_next_read(&mut self, bytes: usize) {
        if self.alarm.is_some() || self.shared.stop.is_cancelled() {
            return;
        }

        let now = Instant::now();
        let flush_deadline = self.shared.intake.flush_deadline();
        let Some(delay_end) = self.read_delay.after(bytes, now, flush_deadline) else { return };

        let is_supported = self.wire.wake_at(WAKING_BYTES);
        if is_supported {
            self.alarm = Some(Box::pin(sleep_until(delay_end)));
        }
    }

    /// Ends the read delay, if there is one, so that a single byte wakes the session again.
    fn wake_up(&mut self) {
        if self.alarm.take().is_some() {
            self.wire.wake_at(1);
        }
    }

    /// Counts the unread lines as lost when a connection closes while the spool is full.
    async fn lose_unread(&mut self) {
        let mut buffer = Vec::new();
        let mut lines = Checked::default();
        let deadline = Instant::now() + STOP_READING;

        loop {
            // Yielding resets tokio's cooperative budget. With the budget exhausted, every socket appears empty.
            tokio::task::yield_now().await;

            self.unfinished.continue_in(&mut buffer);
            let partial_line_bytes = buffer.len();
            buffer.reserve(READ_BYTES);
            let result = self.wire.read_some(&mut buffer);
            let has_new_data = buffer.len() != partial_line_bytes;
            let is_end = !has_new_data || result.is_err() || Instant::now() >= deadline;

            let now_seconds = self.shared.clock.now_seconds();
            self.unfinished.check(&buffer, now_seconds, &mut lines);
            if is_end {
                line::check_last(&self.unfinished.finish(), now_seconds, &mut lines);
            }
            self.shared.intake.lose(DropReason::SpoolFull, lines.count());

            buffer.clear();
            lines.clear();
            if is_end {
                return;
            }
        }
    }

    /// Reads buffered and in-flight lines during shutdown, to minimize loss for clients that do not use receipts.
    async fn carry_what_arrived(&mut self) -> Result<(), Reset> {
        let deadline = Instant::now() + STOP_READING;
        let mut is_end = false;
        while !is_end && Instant::now() < deadline {
            let Ok(result) = timeout(STOP_QUIET, readable(None, &self.shared.intake, &mut self.wire)).await
            else {
                break;
            };
            result?;
            is_end = self.carry_some().await?;
        }

        if !is_end && self.shared.intake.full().has(DEFAULT_QUEUE) {
            self.lose_unread().await;
        }

        self.outstanding.all_committed().await?;
        if is_end { Ok(()) } else { Err(Reset::Stopped) }
    }

    /// Reads once and passes the complete lines to the intake. At the end of the stream, also passes a final line
    /// without LF. Returns whether the stream has ended.
    async fn carry_some(&mut self) -> Result<bool, Reset> {
        let mut guard = self.shared.scratches.acquire().await;
        let Scratch { read: buffer, checked: lines } = &mut guard.scratch;
        self.unfinished.continue_in(buffer);
        buffer.reserve(READ_BYTES);
        let is_end = self.wire.read_some(buffer)?;

        if self.fresh {
            if let Some(protocol) = Protocol::of(buffer) {
                return Err(Reset::WrongPort(protocol, protocol.advice(&self.shared.listen)));
            }
            self.fresh = !buffer.trim_ascii_start().contains(&b'\n');
        }

        let buffered_bytes = buffer.len();
        let now_seconds = self.shared.clock.now_seconds();
        self.unfinished.check(buffer, now_seconds, lines);
        if is_end {
            line::check_last(&self.unfinished.finish(), now_seconds, lines);
        }

        if !lines.is_empty() {
            self.refused += lines.refused_count();
            self.read_delay.has_timeless |= lines.has_timeless;
            self.slowed_until = self.permit.sent(lines.line_count(), Instant::now());

            // Report a failed commit immediately. A later reset would discard everything sent during the wait.
            tokio::select! {
                biased;
                () = self.shared.intake.room(DEFAULT_QUEUE) => {}
                failure = self.outstanding.failure() => return Err(failure.into()),
            }
            let pending = self.shared.intake.take(&self.from, DEFAULT_QUEUE, lines).await;
            drop(guard);

            self.refused += pending.over_limit;
            self.outstanding.add(pending)?;
            self.delay_next_read(buffered_bytes);
        }

        self.turn.processed(buffered_bytes).await;
        Ok(is_end)
    }
}

/// Waits for the rate limit, then for free space in the spool, then for data to read. Cancel-safe.
async fn readable(
    throttled_until: Option<Instant>,
    intake: &Intake,
    transport: &mut impl Wire,
) -> io::Result<()> {
    if let Some(throttled_until) = throttled_until {
        sleep_until(throttled_until).await;
    }

    tokio::select! {
        biased;
        () = intake.room(DEFAULT_QUEUE) => {}
        error = transport.broken() => return Err(error),
    }

    transport.readable().await
}
