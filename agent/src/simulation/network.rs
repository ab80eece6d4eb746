//! Discrete-event simulation of TCP with finite buffers, latency, limited bandwidth, half-closes and resets. One task
//! simulates both the network path and the Graphite host. `forwarder/src/sink/graphite/socket.rs` shows that the real
//! kernel behaves the same way.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use forwarder::dial::{CONNECT_TIMEOUT, TcpState, Unreachable};
use forwarder::sink::graphite::{Dialling, Network, Socket};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream, ReadBuf};
use tokio::sync::{Notify, mpsc};
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use topology::model::Endpoint;

use super::graphite::{Cache, Ledger};
use super::scenario::{Fault, FaultKind, Scenario};
use super::{LINE_BYTES, SECOND};

/// The port of the first shard or endpoint.
pub(super) const FIRST_PORT: u16 = 3000;
/// TCP keepalive closes a connection after a network outage of this length.
const KEEPALIVE: Duration = Duration::from_secs(35);
/// Process wake-up latency, during which a half-close may arrive.
const WAKES_UP: Duration = Duration::from_millis(2);
/// A proxy whose Graphite is down reads this many bytes, and closes the connection at this age.
const PROXY: (usize, Duration) = (100 * 1024, Duration::from_secs(3));

/// The network and Graphite. Clones share them.
#[derive(Clone)]
pub(super) struct World(Arc<(Mutex<State>, Notify)>);

struct State {
    scenario: Scenario,
    /// The event queue, ordered by time and then by scheduling order.
    steps: BTreeMap<(Instant, u64), Step>,
    planned: u64,
    connections: BTreeMap<u64, Connection>,
    dials: u64,
    /// The active fault on each port.
    faults: Vec<Option<FaultKind>>,
    /// The start and end of the current or most recent network outage.
    cut: (Instant, Instant),
    path_free_at: Instant,
    cache: Cache,
    /// The connection that was read last, and whether a [`Step::Read`] is scheduled.
    read_last: u64,
    is_reading: bool,
    ledger: Ledger,
}

enum Step {
    Begin(Fault),
    End(Fault),
    Read,
    /// Transmits a connection's next segment.
    Send(u64),
    /// An empty segment is the FIN.
    Arrive(u64, Vec<u8>),
    Acknowledge(u64, usize),
    /// The client receives the server's FIN, or an error.
    Close(u64, Option<ErrorKind>),
    /// The pickle port has read a plaintext line.
    Refuse(u64),
    /// The server checks its timeouts.
    Expire(u64),
}

struct Connection {
    port: usize,
    opened_at: Instant,
    // Client side.
    unsent: Vec<u8>,
    is_fin_unsent: bool,
    is_sending: bool,
    state: TcpState,
    end: Option<Option<ErrorKind>>,
    is_dropped: bool,
    waker: Option<Waker>,
    // Server side. The unread bytes include bytes in transit.
    unread: usize,
    received: Vec<u8>,
    half_closed_at: Option<Instant>,
    read_at: Instant,
    is_forgotten: bool,
    is_closed: bool,
}

impl World {
    pub(super) fn start(scenario: &Scenario) -> Self {
        let now = Instant::now();
        let state = State {
            scenario: scenario.clone(),
            steps: BTreeMap::new(),
            planned: 0,
            connections: BTreeMap::new(),
            dials: 0,
            faults: vec![None; scenario.ports() * scenario.backends],
            cut: (now, now),
            path_free_at: now,
            cache: Cache::new(scenario),
            read_last: 0,
            is_reading: false,
            ledger: Ledger::default(),
        };
        let world = Self(Arc::new((Mutex::new(state), Notify::new())));
        spawn_local(world.clone().run());
        world
    }

    async fn run(self) {
        loop {
            let next = self.0.0.lock().take_steps(Instant::now());
            timeout_at(next, self.0.1.notified()).await.ok();
        }
    }

    /// Changes the state from outside.
    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.0.0.lock();
        let planned = state.planned;
        let changed = change(&mut state);
        if state.planned > planned {
            self.0.1.notify_one();
        }
        changed
    }

    pub(super) fn plan(&self, at: Instant, fault: Fault) {
        self.change(|state| state.plan(at, Step::Begin(fault)));
    }

    pub(super) fn ledger<T>(&self, read: impl FnOnce(&Ledger) -> T) -> T {
        read(&self.0.0.lock().ledger)
    }

    /// Whether Graphite has been unresponsive for `time`, which makes it indistinguishable from a hung server.
    pub(super) fn is_mute_for(&self, time: Duration) -> bool {
        let state = self.0.0.lock();
        let mute_since = |it: &Connection| match state.scenario.keys {
            "confirm: kernel" => Some(it.read_at).filter(|_| !it.unsent.is_empty()),
            // Graphite has not even responded on an empty connection.
            _ => it.half_closed_at.filter(|_| !it.is_closed && it.state.acknowledged_bytes == 1),
        };
        let paused_since = state.cache.paused_until(Instant::now()).map(|_| state.cache.read_at());
        state
            .connections
            .values()
            .filter_map(mute_since)
            .chain(paused_since)
            .any(|since| since.elapsed() >= time)
    }

    pub(super) fn dials(&self) -> u64 {
        self.0.0.lock().dials
    }

    /// Creates a connection between two nodes. It has the path's latency, and breaks if it is used during an outage.
    pub(super) fn pipe(&self) -> [DuplexStream; 2] {
        let [(one, near), (other, far)] = [(); 2].map(|()| tokio::io::duplex(1 << 20));
        let [(from_near, to_near), (from_far, to_far)] = [near, far].map(tokio::io::split);
        let (there, back) = (self.clone().relay(from_near, to_far), self.clone().relay(from_far, to_near));
        spawn_local(futures_util::future::select(Box::pin(there), Box::pin(back)));
        [one, other]
    }

    async fn relay(self, mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) {
        let (enter, mut on_path) = mpsc::channel(100_000);
        let delay = self.0.0.lock().scenario.delay;
        let sending = async move {
            let mut bytes = Vec::with_capacity(64 * 1024);
            while matches!(from.read_buf(&mut bytes).await, Ok(1..))
                && Instant::now() >= self.0.0.lock().cut.1
            {
                enter.send((Instant::now() + delay, bytes.clone())).await.ok();
                bytes.clear();
            }
        };
        let arriving = async {
            while let Some((at, bytes)) = on_path.recv().await {
                sleep_until(at).await;
                to.write_all(&bytes).await.ok();
            }
        };
        tokio::join!(biased; sending, arriving);
    }
}

impl Network for World {
    fn dial(&self, endpoint: Endpoint) -> Dialling {
        let world = self.clone();
        Box::pin(async move {
            let (delay, cut_until) = world.change(|state| (state.scenario.delay, state.cut.1));
            let opened = if Instant::now() < cut_until {
                sleep(CONNECT_TIMEOUT).await;
                Err(ErrorKind::TimedOut)
            } else {
                sleep(delay * 2).await;
                world.change(|state| state.accept(usize::from(endpoint.port - FIRST_PORT)))
            };
            let address = SocketAddr::from(([127, 0, 0, 1], endpoint.port));
            match opened {
                Ok(id) => Ok((Box::new(NearEnd { world, id }) as Box<dyn Socket>, address)),
                Err(kind) => Err(Unreachable { endpoint, attempts: vec![(Some(address), kind.into())] }),
            }
        })
    }
}

impl State {
    fn plan(&mut self, at: Instant, step: Step) {
        self.planned += 1;
        self.steps.insert((at, self.planned), step);
    }

    /// Runs the steps that are due. Returns the time of the next step.
    fn take_steps(&mut self, now: Instant) -> Instant {
        while let Some(first) = self.steps.first_entry() {
            if first.key().0 > now {
                return first.key().0;
            }
            let ((at, planned), step) = first.remove_entry();
            let is_packet = matches!(
                step,
                Step::Arrive(..)
                    | Step::Acknowledge(..)
                    | Step::Close(_, None | Some(ErrorKind::ConnectionReset))
            );
            if is_packet && (self.cut.0..self.cut.1).contains(&at) {
                // TCP retransmits a lost segment after the outage.
                self.steps.insert((self.cut.1, planned), step);
            } else {
                self.take(step, now);
            }
        }
        now + SECOND * 86_400
    }

    fn take(&mut self, step: Step, now: Instant) {
        match step {
            Step::Begin(fault) => self.begin(fault, now),
            Step::End(fault) => {
                // The process on the pickle port exits when its fault ends.
                if matches!(fault.kind, FaultKind::PicklePort) {
                    self.end_process(fault, now);
                }
                self.ports(fault).for_each(|port| self.faults[port] = None);
                self.wake_reader(now);
            }
            Step::Read => self.read(now),
            Step::Send(id) => self.send(id, now),
            Step::Arrive(id, bytes) => self.arrive(id, &bytes, now),
            Step::Acknowledge(id, bytes) => self.at_near_end(id, |connection| {
                connection.state.acknowledged_bytes += bytes as u64;
                connection.state.unacknowledged_bytes -= bytes as u64;
            }),
            Step::Close(id, end) => {
                self.at_near_end(id, |connection| _ = connection.end.get_or_insert(end));
                // Nothing more arrives from a socket that has timed out. Graphite still reads the data already
                // received.
                if let Some(connection) = self.connections.get_mut(&id).filter(|_| end.is_some()) {
                    connection.half_closed_at.get_or_insert(now);
                    self.wake_reader(now);
                }
                self.forget_if_over(id);
            }
            Step::Refuse(id) => self.close(id, false, now),
            Step::Expire(id) => self.expire(id, now),
        }
    }

    fn at_near_end(&mut self, id: u64, change: impl FnOnce(&mut Connection)) {
        if let Some(connection) = self.connections.get_mut(&id) {
            change(connection);
            connection.waker.take().into_iter().for_each(Waker::wake);
        }
    }

    fn forget_if_over(&mut self, id: u64) {
        if self.connections.get(&id).is_some_and(|it| it.is_dropped && it.is_closed) {
            self.connections.remove(&id);
        }
    }

    fn ports(&self, fault: Fault) -> std::ops::Range<usize> {
        fault.port.map_or(0..self.faults.len(), |port| port..port + 1)
    }

    fn begin(&mut self, fault: Fault, now: Instant) {
        self.plan(now + fault.lasts, Step::End(fault));
        if fault.kind == FaultKind::Cut {
            self.cut = (now, now + fault.lasts);
            for id in self.connections.keys().copied().filter(|_| fault.lasts > KEEPALIVE).collect::<Vec<_>>()
            {
                self.plan(now + KEEPALIVE, Step::Close(id, Some(ErrorKind::TimedOut)));
            }
            return;
        }
        self.ports(fault).for_each(|port| self.faults[port] = Some(fault.kind));
        if !matches!(fault.kind, FaultKind::Freeze | FaultKind::Block | FaultKind::Forget) {
            self.end_process(fault, now);
        }
    }

    fn end_process(&mut self, fault: Fault, now: Instant) {
        self.ledger.lose_cache();
        let ended = self.connections.iter().filter(|(_, it)| self.ports(fault).contains(&it.port));
        let ended: Vec<_> =
            ended.map(|(&id, it)| (id, fault.kind == FaultKind::Kill && !it.received.is_empty())).collect();
        ended.into_iter().for_each(|(id, resets)| self.close(id, resets, now));
    }

    fn accept(&mut self, port: usize) -> Result<u64, ErrorKind> {
        let port = port + usize::try_from(self.dials).unwrap() % self.scenario.backends;
        if matches!(self.faults[port], Some(FaultKind::Kill | FaultKind::Terminate)) {
            return Err(ErrorKind::ConnectionRefused);
        }
        self.dials += 1;
        let now = Instant::now();
        let connection = Connection {
            port,
            opened_at: now,
            unsent: Vec::new(),
            is_fin_unsent: false,
            is_sending: false,
            state: TcpState { is_window_open: true, ..TcpState::default() },
            end: None,
            is_dropped: false,
            waker: None,
            unread: 0,
            received: Vec::new(),
            half_closed_at: None,
            read_at: now,
            is_forgotten: self.faults[port] == Some(FaultKind::Forget),
            is_closed: false,
        };
        self.connections.insert(self.dials, connection);
        self.expire(self.dials, now);
        Ok(self.dials)
    }

    /// Closes the server side of a connection.
    fn close(&mut self, id: u64, resets: bool, now: Instant) {
        if self.connections.get_mut(&id).is_some_and(|it| !std::mem::replace(&mut it.is_closed, true)) {
            self.plan(
                now + self.scenario.delay,
                Step::Close(id, resets.then_some(ErrorKind::ConnectionReset)),
            );
        }
    }

    /// Closes a connection that has timed out, or schedules the next check.
    fn expire(&mut self, id: u64, now: Instant) {
        let Some(connection) = self.connections.get(&id).filter(|it| !it.is_closed) else { return };
        let is_at_proxy = self.faults[connection.port] == Some(FaultKind::ProxyAlone);
        let gives_up = is_at_proxy.then_some(connection.opened_at + self.scenario.delay + PROXY.1);
        let idle = self.scenario.idle_timeout.map(|time| connection.read_at + time);
        let half_closed = self.scenario.fin_timeout.zip(connection.half_closed_at);
        let half_closed = half_closed.map(|(time, at)| at.max(connection.read_at) + time);
        match [gives_up, idle, half_closed].into_iter().flatten().min() {
            Some(at) if at <= now => self.close(id, is_at_proxy && connection.received.len() > PROXY.0, now),
            Some(at) => self.plan(at, Step::Expire(id)),
            None => {}
        }
    }

    fn wake_sender(&mut self, id: u64, now: Instant) {
        if self.connections.get_mut(&id).is_some_and(|it| !std::mem::replace(&mut it.is_sending, true)) {
            self.plan(now, Step::Send(id));
        }
    }

    /// Transmits a single segment, so that connections share the path fairly.
    fn send(&mut self, id: u64, now: Instant) {
        let Scenario { bandwidth, buffer, delay, .. } = self.scenario;
        let Some(connection) = self.connections.get_mut(&id) else { return };
        // Larger segments save steps. The size of the first one decides when Graphite sees a line.
        let is_first = connection.state.acknowledged_bytes == 0 && connection.unread == 0;
        let segment = (bandwidth as usize / 4).min(if is_first { 1448 } else { usize::MAX });
        let bytes = connection.unsent.len().min(buffer - connection.unread).min(segment);
        let is_fin = connection.unsent.is_empty() && std::mem::take(&mut connection.is_fin_unsent);
        connection.is_sending = bytes > 0 || is_fin;
        if connection.is_sending {
            let segment = connection.unsent.drain(..bytes).as_slice().to_vec();
            connection.unread += bytes;
            self.path_free_at =
                self.path_free_at.max(now) + Duration::from_secs_f64(bytes as f64 / f64::from(bandwidth));
            self.plan(self.path_free_at + delay, Step::Arrive(id, segment));
            self.plan(self.path_free_at, Step::Send(id));
        }
    }

    fn arrive(&mut self, id: u64, bytes: &[u8], now: Instant) {
        let is_open = |it: &&mut Connection| !it.is_closed && it.half_closed_at.is_none();
        let Some(connection) = self.connections.get_mut(&id).filter(is_open) else { return };
        // Graphite skips empty lines.
        if bytes.iter().any(|&byte| byte != b'\n') {
            connection.received.extend_from_slice(bytes);
        }
        let port = connection.port;
        if bytes.is_empty() {
            connection.half_closed_at = Some(now);
            self.expire(id, now);
        } else if self.faults[port] == Some(FaultKind::PicklePort) {
            self.plan(now + WAKES_UP, Step::Refuse(id));
        }
        self.plan(now + self.scenario.delay, Step::Acknowledge(id, bytes.len().max(1)));
        self.wake_reader(now);
    }

    fn wake_reader(&mut self, now: Instant) {
        if !std::mem::replace(&mut self.is_reading, true) {
            self.plan(now + WAKES_UP, Step::Read);
        }
    }

    /// Reads from the connections round-robin, until the cache is full or no data is left.
    fn read(&mut self, now: Instant) {
        if self.scenario.reads_oldest_first {
            self.read_last = 0;
        }
        while self.cache.paused_until(now).is_none() {
            let mut in_turn = self.connections.range(self.read_last + 1..).chain(&self.connections);
            let Some((&id, _)) = in_turn.find(|&(&id, it)| self.is_readable(id, it)) else {
                return self.is_reading = false;
            };
            self.read_last = id;
            self.read_from(id, now);
        }
        self.plan(self.cache.paused_until(now).unwrap(), Step::Read);
    }

    fn is_readable(&self, id: u64, connection: &Connection) -> bool {
        let has_lines = connection.received.len() >= LINE_BYTES;
        let runs = match self.faults[connection.port] {
            None | Some(FaultKind::PicklePort | FaultKind::Forget) => !connection.is_forgotten,
            Some(kind) => kind == FaultKind::Block && !has_lines,
        };
        let older =
            self.connections.range(..id).filter(|(_, it)| it.port == connection.port && !it.is_closed);
        let has_news = has_lines || connection.half_closed_at.is_some();
        runs && has_news && !connection.is_closed && older.count() < self.scenario.connections_max
    }

    fn read_from(&mut self, id: u64, now: Instant) {
        let connection = self.connections.get_mut(&id).unwrap();
        let whole = connection.received.len() / LINE_BYTES * LINE_BYTES;
        if whole == 0 || self.faults[connection.port] == Some(FaultKind::PicklePort) {
            return self.close(id, false, now);
        }
        let bytes = self.cache.take(whole, now).next_multiple_of(LINE_BYTES);
        self.ledger
            .note(connection.port % self.scenario.shards, connection.received.drain(..bytes).as_slice());
        connection.unread -= bytes;
        connection.read_at = now;
        self.wake_sender(id, now);
    }
}

/// The client socket used by the code under test.
struct NearEnd {
    world: World,
    id: u64,
}

impl NearEnd {
    /// Runs `call` unless the socket has an error.
    fn call<T>(&self, call: impl FnOnce(&mut Connection, usize) -> T) -> io::Result<T> {
        self.world.change(|state| {
            let connection = state.connections.get_mut(&self.id).unwrap();
            connection.end.flatten().map_or(Ok(()), Err)?;
            let had_more = !connection.unsent.is_empty() || connection.is_fin_unsent;
            let called = call(connection, state.scenario.buffer);
            if !had_more && (!connection.unsent.is_empty() || connection.is_fin_unsent) {
                state.wake_sender(self.id, Instant::now());
            }
            Ok(called)
        })
    }
}

impl Socket for NearEnd {
    fn peek(&self) -> io::Result<usize> {
        self.call(|connection, _| connection.end)?.map(|_| 0).ok_or(ErrorKind::WouldBlock.into())
    }

    fn half_close(&mut self) -> io::Result<()> {
        self.call(|connection, _| {
            connection.is_fin_unsent = true;
            connection.state.unacknowledged_bytes += 1;
        })
    }

    fn state(&self) -> io::Result<TcpState> {
        self.call(|connection, _| connection.state)
    }
}

impl AsyncRead for NearEnd {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, _: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.call(|connection, _| {
            connection.waker = Some(cx.waker().clone());
            if connection.end.is_some() { Poll::Ready(Ok(())) } else { Poll::Pending }
        })?
    }
}

impl AsyncWrite for NearEnd {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.call(|connection, buffer| {
            let taken =
                bytes.len().min(buffer - usize::try_from(connection.state.unacknowledged_bytes).unwrap());
            connection.unsent.extend_from_slice(&bytes[..taken]);
            connection.state.unacknowledged_bytes += taken as u64;
            connection.waker = Some(cx.waker().clone());
            if taken > 0 { Poll::Ready(Ok(taken)) } else { Poll::Pending }
        })?
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.half_close())
    }
}

/// The kernel still sends the buffered data, followed by a FIN.
impl Drop for NearEnd {
    fn drop(&mut self) {
        self.half_close().ok();
        self.world.change(|state| {
            state.connections.get_mut(&self.id).unwrap().is_dropped = true;
            state.forget_if_over(self.id);
        });
    }
}
