//! One plaintext connection. The session reads lines, checks them and hands them to the intake. When the
//! client has ended its stream, the session waits for the commits and gives the client its receipt.

use std::fmt::Display;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use forwarder::Clock;
use futures_util::future::OptionFuture;
use socket2::{SockRef, TcpKeepalive};
use tokio::time::{Instant, Sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use topology::model::Listen;

use crate::clients::ConnectionPermit;
use crate::clients::network::Peer;
use crate::clients::sessions::Ended;
use crate::clients::turn::Turn;
use crate::ingest::graphite::doze::{Doze, WAKING_BYTES};
use crate::ingest::graphite::outstanding::Outstanding;
use crate::ingest::graphite::pickle::decode::Refusal;
use crate::ingest::graphite::scratch::{READ_BYTES, Scratch, Scratches};
use crate::ingest::graphite::wire::Wire;
use crate::ingest::graphite::wrong_port::Protocol;
use crate::ingest::graphite::{STOP_QUIET, STOP_READING, grace_is_over};
use crate::ingest::intake::{DEFAULT_QUEUE, Intake};
use crate::line::unfinished::Unfinished;
use crate::line::{self, Checked, Sender};
use crate::spool::{CommitError, DropReason};

/// How long a connection may be silent before the kernel probes it, so that no half-open
/// connection stays for ever.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(60);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
const KEEPALIVE_PROBES: u32 = 4;

/// The state that all sessions of a listener share.
#[derive(Clone)]
pub(crate) struct SharedState {
    pub(super) intake: Intake,
    clock: Clock,
    scratches: Arc<Scratches>,
    /// The ports for clients of other protocols.
    listen: Arc<Listen>,
    pub(super) stop: CancellationToken,
}

impl SharedState {
    /// The state of a listener that runs until `stop`.
    pub(crate) fn new(intake: Intake, clock: Clock, listen: &Listen, stop: CancellationToken) -> Self {
        let (scratches, listen) = (Arc::new(Scratches::new()), Arc::new(listen.clone()));
        Self { intake, clock, scratches, listen, stop }
    }
}

/// A connection from its accept to its end.
pub(super) struct Session<W> {
    wire: W,
    /// Whether the first line is still incomplete.
    fresh: bool,
    /// The client was too fast, and is not read until then.
    slowed_until: Option<Instant>,
    doze: Doze,
    /// Ends the doze. Boxed, because few of the sessions doze at a time.
    alarm: Option<Pin<Box<Sleep>>>,
    from: Sender,
    /// How many lines were refused.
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
    /// The connection broke, or the client reset it.
    #[error("the connection broke: {0}")]
    Broken(#[from] io::Error),
    /// The client speaks another protocol.
    #[error("{1}")]
    WrongPort(Protocol, String),
    /// The agent stops, and the client has not ended its stream.
    #[error("the agent stops")]
    Stopped,
}

/// Makes every close of the socket a reset, even after a panic or when the process is killed. Otherwise the
/// client would take the FIN for a receipt. Also turns on the kernel's probes.
pub(super) fn set_up(socket: SockRef<'_>) -> io::Result<()> {
    socket.set_linger(Some(Duration::ZERO))?;
    let keepalive = TcpKeepalive::new()
        .with_time(KEEPALIVE_IDLE)
        .with_interval(KEEPALIVE_INTERVAL)
        .with_retries(KEEPALIVE_PROBES);
    socket.set_tcp_keepalive(&keepalive)
}

/// Runs the session of one connection. [`set_up`] must have prepared a TCP socket.
pub(super) async fn run<P>(
    wire: impl Wire,
    peer: P,
    permit: ConnectionPermit,
    shared: SharedState,
) -> Ended<P>
where
    P: Into<Peer> + Display + Copy,
{
    match Session::new(wire, peer.into(), permit, shared).run().await {
        Ok(()) => None,
        Err(Reset::WrongPort(_, advice)) => Some((peer, advice)),
        Err(Reset::Broken(error)) if error.get_ref().is_some_and(|why| why.is::<Refusal>()) => {
            Some((peer, error.to_string()))
        }
        Err(reset) => {
            tracing::debug!(%peer, %reset, "graphite client got no receipt");
            None
        }
    }
}

impl<W: Wire> Session<W> {
    pub(super) fn new(wire: W, peer: Peer, mut permit: ConnectionPermit, shared: SharedState) -> Self {
        Self {
            wire,
            fresh: true,
            slowed_until: permit.sent(0, Instant::now()),
            doze: Doze::default(),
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

    /// Hands everything that the client sends to the intake. `Ok`: the client got its receipt.
    pub(super) async fn run(mut self) -> Result<(), Reset> {
        let stop = self.shared.stop.clone();
        let carried = tokio::select! {
            carried = self.carry_until_end(&stop) => carried,
            () = grace_is_over(&stop) => Err(Reset::Stopped),
        };
        match carried {
            Ok(()) => Ok(self.wire.confirm(self.refused).await?),
            Err(reset) => {
                if let Reset::WrongPort(protocol, advice) = &reset
                    && let Some(answer) = protocol.answer(advice)
                {
                    Box::pin(self.wire.answer(&answer)).await;
                } else {
                    self.wire.refuse(&reset.to_string());
                }
                Err(reset)
            }
        }
    }

    /// Reads until the client has ended its stream, then waits for the commits.
    async fn carry_until_end(&mut self, stop: &CancellationToken) -> Result<(), Reset> {
        let mut stopped = std::pin::pin!(stop.cancelled());
        loop {
            tokio::select! {
                readable = readable(self.slowed_until, &self.shared.intake, &mut self.wire) => {
                    if let Err(error) = readable {
                        self.lose_unread().await;
                        return Err(error.into());
                    }
                }
                Some(()) = OptionFuture::from(self.alarm.as_mut()) => {
                    self.wake_up();
                    continue;
                }
                failure = self.outstanding.failure() => return Err(failure.into()),
                () = &mut stopped => break,
            }
            if self.carry_some().await? {
                return Ok(self.outstanding.all_committed().await?);
            }
        }
        self.wake_up();
        self.carry_what_arrived().await
    }

    /// Dozes after a read of so many `bytes`, if that saves wake-ups. A stopping agent would miss the last lines.
    fn doze_after(&mut self, bytes: usize) {
        if self.alarm.is_none()
            && !self.shared.stop.is_cancelled()
            && let Some(until) = self.doze.after(bytes, Instant::now(), self.shared.intake.flush_deadline())
            && self.wire.wake_at(WAKING_BYTES)
        {
            self.alarm = Some(Box::pin(sleep_until(until)));
        }
    }

    fn wake_up(&mut self) {
        if self.alarm.take().is_some() {
            self.wire.wake_at(1);
        }
    }

    /// Counts the unread lines of a connection that ends while the spool is full.
    async fn lose_unread(&mut self) {
        let (mut bytes, mut checked) = (Vec::new(), Checked::default());
        let until = Instant::now() + STOP_READING;
        loop {
            // The yield renews tokio's budget for this task. Without a budget, every socket seems empty.
            tokio::task::yield_now().await;
            self.unfinished.continue_in(&mut bytes);
            let before = bytes.len();
            bytes.reserve(READ_BYTES);
            let read = self.wire.read_some(&mut bytes);
            let is_end = bytes.len() == before || read.is_err() || Instant::now() >= until;
            let now_seconds = self.shared.clock.now_seconds();
            self.unfinished.check(&bytes, now_seconds, &mut checked);
            if is_end {
                line::check_last(&self.unfinished.finish(), now_seconds, &mut checked);
            }
            self.shared.intake.lose(DropReason::SpoolFull, checked.count());
            bytes.clear();
            checked.clear();
            if is_end {
                return;
            }
        }
    }

    /// Reads the lines that have arrived or still arrive while the agent stops. So clients that want no
    /// receipt lose as little as possible.
    async fn carry_what_arrived(&mut self) -> Result<(), Reset> {
        let until = Instant::now() + STOP_READING;
        let mut end = false;
        while !end && Instant::now() < until {
            let Ok(readable) = timeout(STOP_QUIET, readable(None, &self.shared.intake, &mut self.wire)).await
            else {
                break;
            };
            readable?;
            end = self.carry_some().await?;
        }
        if !end && self.shared.intake.full().has(DEFAULT_QUEUE) {
            self.lose_unread().await;
        }
        self.outstanding.all_committed().await?;
        if end { Ok(()) } else { Err(Reset::Stopped) }
    }

    /// Reads once and hands the whole lines to the intake, and at the end of the stream also a last line
    /// without LF. Returns whether the stream has ended.
    async fn carry_some(&mut self) -> Result<bool, Reset> {
        let mut guard = self.shared.scratches.acquire().await;
        let Scratch { read: bytes, checked } = &mut guard.scratch;
        self.unfinished.continue_in(bytes);
        bytes.reserve(READ_BYTES);
        let end = self.wire.read_some(bytes)?;
        if self.fresh {
            if let Some(protocol) = Protocol::of(bytes) {
                return Err(Reset::WrongPort(protocol, protocol.advice(&self.shared.listen)));
            }
            self.fresh = !bytes.trim_ascii_start().contains(&b'\n');
        }
        let read = bytes.len();
        let now_seconds = self.shared.clock.now_seconds();
        self.unfinished.check(bytes, now_seconds, checked);
        if end {
            line::check_last(&self.unfinished.finish(), now_seconds, checked);
        }
        if !checked.is_empty() {
            self.refused += checked.refused_count();
            self.doze.has_timeless |= checked.has_timeless;
            self.slowed_until = self.permit.sent(checked.line_count(), Instant::now());
            // A reset after the wait would discard all that the client sends meanwhile.
            tokio::select! {
                biased;
                () = self.shared.intake.room(DEFAULT_QUEUE) => {}
                failure = self.outstanding.failure() => return Err(failure.into()),
            }
            let pending = self.shared.intake.take(&self.from, DEFAULT_QUEUE, checked).await;
            drop(guard);
            self.outstanding.add(pending)?;
            self.doze_after(read);
        }
        self.turn.processed(read).await;
        Ok(end)
    }
}

/// Waits until `from` has come, there is room for lines, and there is something to read. Cancel-safe.
async fn readable(from: Option<Instant>, intake: &Intake, wire: &mut impl Wire) -> io::Result<()> {
    if let Some(from) = from {
        sleep_until(from).await;
    }
    tokio::select! {
        biased;
        () = intake.room(DEFAULT_QUEUE) => {}
        error = wire.broken() => return Err(error),
    }
    wire.readable().await
}
