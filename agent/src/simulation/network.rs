//! Discrete-event simulation of TCP with finite buffers, latency, limited bandwidth, half-closes and resets. One task
//! simulates both the network path and the Graphite host. `forwarder/src/sink/graphite/socket.rs` shows that the real
//! kernel behaves the same way.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::ops::Range;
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

use super::LINE_BYTES;
use super::graphite::{Cache, Ledger};
use super::scenario::{Fault, FaultKind, Scenario};

/// The port of the first shard or endpoint.
pub(super) const FIRST_PORT: u16 = 3000;
/// TCP keepalive closes a connection after a network outage of this length.
const KEEPALIVE: Duration = Duration::from_secs(35);
/// Process wake-up latency, during which a half-close may arrive.
const WAKES_UP: Duration = Duration::from_millis(2);
/// A proxy whose Graphite is down reads this many bytes.
const PROXY_BUFFER_BYTES: usize = 100 * 1024;
/// A proxy whose Graphite is down closes a connection at this age.
const PROXY_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum segment size on Ethernet.
const MAX_FIRST_SEGMENT_BYTES: usize = 1448;
/// How long the event loop sleeps if no event is scheduled.
const IDLE_INTERVAL: Duration = Duration::from_secs(86_400);
/// The buffer at each end of a connection between two nodes.
const PIPE_BUFFER_BYTES: usize = 1 << 20;

/// The network and Graphite. Clones share them.
#[derive(Clone)]
pub(super) struct World {
    state: Arc<Mutex<State>>,
    event_scheduled: Arc<Notify>,
}

struct State {
    scenario: Scenario,
    /// The event queue, ordered by time and then by scheduling order.
    steps: BTreeMap<(Instant, u64), Step>,
    planned: u64,
    connections: BTreeMap<u64, Connection>,
    dials: u64,
    /// The active fault on each port.
    faults: Vec<Option<FaultKind>>,
    /// The current or most recent network outage.
    cut: Range<Instant>,
    path_free_at: Instant,
    cache: Cache,
    /// The connection that was read last.
    read_last: u64,
    /// Whether a [`Step::Read`] is scheduled.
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
    Close(u64, SocketEnd),
    /// The pickle port has read a plaintext line.
    Refuse(u64),
    /// The server checks its timeouts.
    Expire(u64),
}

impl Step {
    /// Whether the event is the arrival of a packet, which an outage delays.
    fn is_packet(&self) -> bool {
        match self {
            Self::Arrive(..) | Self::Acknowledge(..) => true,
            Self::Close(_, end) => *end != SocketEnd::TimedOut,
            _ => false,
        }
    }
}

/// How a connection ends for the client.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SocketEnd {
    Fin,
    Reset,
    TimedOut,
}

struct Connection {
    port: usize,
    opened_at: Instant,

    // Client side.
    unsent: Vec<u8>,
    is_fin_unsent: bool,
    is_sending: bool,
    state: TcpState,
    end: Option<SocketEnd>,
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

impl Connection {
    fn has_pending_output(&self) -> bool {
        !self.unsent.is_empty() || self.is_fin_unsent
    }

    fn wake_client(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    /// Returns since when the client has been waiting for a sign of life from Graphite.
    fn unresponsive_since(&self, scenario: &Scenario) -> Option<Instant> {
        if scenario.has_kernel_confirmation() {
            return if self.unsent.is_empty() { None } else { Some(self.read_at) };
        }

        // Graphite has not even responded on an empty connection. Its FIN counts as one byte.
        let is_pending_probe = !self.is_closed && self.state.acknowledged_bytes == 1;
        if is_pending_probe { self.half_closed_at } else { None }
    }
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
            cut: now..now,
            path_free_at: now,
            cache: Cache::new(scenario),
            read_last: 0,
            is_reading: false,
            ledger: Ledger::default(),
        };

        let network = Self { state: Arc::new(Mutex::new(state)), event_scheduled: Arc::new(Notify::new()) };
        spawn_local(network.clone().run());
        network
    }

    async fn run(self) {
        loop {
            let next_event_at = self.state.lock().take_steps(Instant::now());
            timeout_at(next_event_at, self.event_scheduled.notified()).await.ok();
        }
    }

    /// Changes the state from outside the event loop, and wakes the loop if there are new events.
    fn change<T>(&self, update: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock();
        let previous_seq = state.planned;
        let result = update(&mut state);

        if state.planned > previous_seq {
            self.event_scheduled.notify_one();
        }
        result
    }

    pub(super) fn plan(&self, starts_at: Instant, fault: Fault) {
        self.change(|state| state.plan(starts_at, Step::Begin(fault)));
    }

    /// Starts a fault on all ports now.
    pub(super) fn inject_fault(&self, kind: FaultKind, duration: Duration) {
        let fault = Fault { kind, port: None, at: Duration::ZERO, lasts: duration };
        self.plan(Instant::now(), fault);
    }

    pub(super) fn ledger<T>(&self, read: impl FnOnce(&Ledger) -> T) -> T {
        read(&self.state.lock().ledger)
    }

    /// Whether Graphite has been unresponsive for `duration`, which makes it indistinguishable from a hung server.
    pub(super) fn is_mute_for(&self, duration: Duration) -> bool {
        let state = self.state.lock();
        let is_paused = state.cache.paused_until(Instant::now()).is_some();
        if is_paused && state.cache.read_at().elapsed() >= duration {
            return true;
        }

        state
            .connections
            .values()
            .filter_map(|connection| connection.unresponsive_since(&state.scenario))
            .any(|since| since.elapsed() >= duration)
    }

    pub(super) fn dials(&self) -> u64 {
        self.state.lock().dials
    }

    fn is_in_outage(&self) -> bool {
        Instant::now() < self.state.lock().cut.end
    }

    /// Creates a connection between two nodes. It has the path's latency, and breaks if it is used during an outage.
    pub(super) fn pipe(&self) -> [DuplexStream; 2] {
        let (client, client_relay) = tokio::io::duplex(PIPE_BUFFER_BYTES);
        let (server, server_relay) = tokio::io::duplex(PIPE_BUFFER_BYTES);
        let (from_client, to_client) = tokio::io::split(client_relay);
        let (from_server, to_server) = tokio::io::split(server_relay);

        // The end of either direction closes the connection.
        let outbound = self.clone().relay(from_client, to_server);
        let inbound = self.clone().relay(from_server, to_client);
        spawn_local(futures_util::future::select(Box::pin(outbound), Box::pin(inbound)));

        [client, server]
    }

    async fn relay(self, mut reader: impl AsyncRead + Unpin, mut writer: impl AsyncWrite + Unpin) {
        let (chunk_sender, mut chunk_receiver) = mpsc::channel(100_000);
        let latency = self.state.lock().scenario.delay;

        let read_loop = async move {
            let mut chunk = Vec::with_capacity(64 * 1024);
            while let Ok(1..) = reader.read_buf(&mut chunk).await {
                if self.is_in_outage() {
                    break;
                }
                chunk_sender.send((Instant::now() + latency, chunk.clone())).await.ok();
                chunk.clear();
            }
        };

        let write_loop = async {
            while let Some((arrives_at, chunk)) = chunk_receiver.recv().await {
                sleep_until(arrives_at).await;
                writer.write_all(&chunk).await.ok();
            }
        };

        tokio::join!(biased; read_loop, write_loop);
    }

    /// Opens a TCP connection to Graphite, and returns its ID.
    async fn open_connection(&self, port: u16) -> Result<u64, ErrorKind> {
        if self.is_in_outage() {
            sleep(CONNECT_TIMEOUT).await;
            return Err(ErrorKind::TimedOut);
        }

        let round_trip = self.state.lock().scenario.delay * 2;
        sleep(round_trip).await;
        self.change(|state| state.accept(usize::from(port - FIRST_PORT)))
    }
}

impl Network for World {
    fn dial(&self, endpoint: Endpoint) -> Dialling {
        let network = self.clone();
        Box::pin(async move {
            let address = SocketAddr::from(([127, 0, 0, 1], endpoint.port));
            match network.open_connection(endpoint.port).await {
                Ok(id) => Ok((Box::new(NearEnd { world: network, id }) as Box<dyn Socket>, address)),
                Err(kind) => Err(Unreachable { endpoint, attempts: vec![(Some(address), kind.into())] }),
            }
        })
    }
}

impl State {
    fn plan(&mut self, due_at: Instant, event: Step) {
        self.planned += 1;
        self.steps.insert((due_at, self.planned), event);
    }

    /// Runs the events that are due. Returns the time of the next event.
    fn take_steps(&mut self, now: Instant) -> Instant {
        while let Some(entry) = self.steps.first_entry() {
            let (due_at, seq) = *entry.key();
            if due_at > now {
                return due_at;
            }

            let event = entry.remove();
            if event.is_packet() && self.cut.contains(&due_at) {
                // TCP retransmits a lost segment after the outage.
                self.steps.insert((self.cut.end, seq), event);
            } else {
                self.take(event, now);
            }
        }
        now + IDLE_INTERVAL
    }

    fn take(&mut self, event: Step, now: Instant) {
        match event {
            Step::Begin(fault) => self.begin(fault, now),
            Step::End(fault) => self.end_fault(fault, now),
            Step::Read => self.read(now),
            Step::Send(id) => self.send(id, now),
            Step::Arrive(id, bytes) => self.arrive(id, &bytes, now),
            Step::Acknowledge(id, bytes) => self.on_ack(id, bytes),
            Step::Close(id, end) => self.close_client_side(id, end, now),
            Step::Refuse(id) => self.close(id, SocketEnd::Fin, now),
            Step::Expire(id) => self.expire(id, now),
        }
    }

    fn on_ack(&mut self, id: u64, bytes: usize) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        connection.state.acknowledged_bytes += bytes as u64;
        connection.state.unacknowledged_bytes -= bytes as u64;
        connection.wake_client();
    }

    fn close_client_side(&mut self, id: u64, end: SocketEnd, now: Instant) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        connection.end.get_or_insert(end);
        connection.wake_client();

        // Nothing more arrives from a socket that has failed. Graphite still reads the data already received.
        if end != SocketEnd::Fin {
            connection.half_closed_at.get_or_insert(now);
            self.wake_reader(now);
        }

        self.forget_if_over(id);
    }

    fn forget_if_over(&mut self, id: u64) {
        let Some(connection) = self.connections.get(&id) else { return };
        if connection.is_dropped && connection.is_closed {
            self.connections.remove(&id);
        }
    }

    fn ports(&self, fault: Fault) -> Range<usize> {
        match fault.port {
            Some(port) => port..port + 1,
            None => 0..self.faults.len(),
        }
    }

    fn begin(&mut self, fault: Fault, now: Instant) {
        self.plan(now + fault.lasts, Step::End(fault));
        if fault.kind == FaultKind::Cut {
            self.begin_outage(fault.lasts, now);
            return;
        }

        for port in self.ports(fault) {
            self.faults[port] = Some(fault.kind);
        }

        let process_survives = matches!(fault.kind, FaultKind::Freeze | FaultKind::Block | FaultKind::Forget);
        if !process_survives {
            self.end_process(fault, now);
        }
    }

    fn begin_outage(&mut self, duration: Duration, now: Instant) {
        self.cut = now..now + duration;

        if duration > KEEPALIVE {
            let ids: Vec<u64> = self.connections.keys().copied().collect();
            for id in ids {
                self.plan(now + KEEPALIVE, Step::Close(id, SocketEnd::TimedOut));
            }
        }
    }

    fn end_fault(&mut self, fault: Fault, now: Instant) {
        // The process on the pickle port exits when its fault ends.
        if fault.kind == FaultKind::PicklePort {
            self.end_process(fault, now);
        }

        for port in self.ports(fault) {
            self.faults[port] = None;
        }
        self.wake_reader(now);
    }

    fn end_process(&mut self, fault: Fault, now: Instant) {
        self.ledger.lose_cache();

        let ports = self.ports(fault);
        let ids: Vec<u64> = self
            .connections
            .iter()
            .filter(|(_, connection)| ports.contains(&connection.port))
            .map(|(&id, _)| id)
            .collect();
        for id in ids {
            let has_unread_bytes = !self.connections[&id].received.is_empty();
            let end = if fault.kind == FaultKind::Kill && has_unread_bytes {
                SocketEnd::Reset
            } else {
                SocketEnd::Fin
            };
            self.close(id, end, now);
        }
    }

    fn accept(&mut self, frontend_port: usize) -> Result<u64, ErrorKind> {
        // A load balancer picks its backends round-robin.
        let backend = usize::try_from(self.dials).unwrap() % self.scenario.backends;
        let port = frontend_port + backend;
        if matches!(self.faults[port], Some(FaultKind::Kill | FaultKind::Terminate)) {
            return Err(ErrorKind::ConnectionRefused);
        }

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

        self.dials += 1;
        let id = self.dials;
        self.connections.insert(id, connection);
        self.expire(id, now);
        Ok(id)
    }

    /// Closes the server side of a connection.
    fn close(&mut self, id: u64, end: SocketEnd, now: Instant) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        if !connection.is_closed {
            connection.is_closed = true;
            self.plan(now + self.scenario.delay, Step::Close(id, end));
        }
    }

    /// Closes a connection that has timed out, or schedules the next check.
    fn expire(&mut self, id: u64, now: Instant) {
        let Some(connection) = self.connections.get(&id) else { return };
        if connection.is_closed {
            return;
        }

        let is_at_proxy = self.faults[connection.port] == Some(FaultKind::ProxyAlone);
        let mut deadlines = Vec::new();
        if is_at_proxy {
            deadlines.push(connection.opened_at + self.scenario.delay + PROXY_TIMEOUT);
        }
        if let Some(timeout) = self.scenario.idle_timeout {
            deadlines.push(connection.read_at + timeout);
        }
        if let Some(timeout) = self.scenario.fin_timeout
            && let Some(half_closed_at) = connection.half_closed_at
        {
            deadlines.push(half_closed_at.max(connection.read_at) + timeout);
        }

        let Some(deadline) = deadlines.into_iter().min() else { return };
        if deadline > now {
            self.plan(deadline, Step::Expire(id));
        } else if is_at_proxy && connection.received.len() > PROXY_BUFFER_BYTES {
            self.close(id, SocketEnd::Reset, now);
        } else {
            self.close(id, SocketEnd::Fin, now);
        }
    }

    fn wake_sender(&mut self, id: u64, now: Instant) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        if !connection.is_sending {
            connection.is_sending = true;
            self.plan(now, Step::Send(id));
        }
    }

    /// Transmits a single segment, so that connections share the path fairly.
    fn send(&mut self, id: u64, now: Instant) {
        let Some(connection) = self.connections.get_mut(&id) else { return };

        // Larger segments save events. The size of the first one decides when Graphite sees a line.
        let mut max_segment_bytes = self.scenario.bandwidth as usize / 4;
        let is_first = connection.state.acknowledged_bytes == 0 && connection.unread == 0;
        if is_first {
            max_segment_bytes = max_segment_bytes.min(MAX_FIRST_SEGMENT_BYTES);
        }
        let receive_window = self.scenario.buffer - connection.unread;
        let segment_bytes = connection.unsent.len().min(receive_window).min(max_segment_bytes);

        let is_fin = connection.unsent.is_empty() && connection.is_fin_unsent;
        if is_fin {
            connection.is_fin_unsent = false;
        }
        connection.is_sending = segment_bytes > 0 || is_fin;
        if !connection.is_sending {
            return;
        }

        let segment = connection.unsent.drain(..segment_bytes).as_slice().to_vec();
        connection.unread += segment_bytes;

        let transmit_time =
            Duration::from_secs_f64(segment_bytes as f64 / f64::from(self.scenario.bandwidth));
        self.path_free_at = self.path_free_at.max(now) + transmit_time;
        self.plan(self.path_free_at + self.scenario.delay, Step::Arrive(id, segment));
        self.plan(self.path_free_at, Step::Send(id));
    }

    fn arrive(&mut self, id: u64, segment: &[u8], now: Instant) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        if connection.is_closed || connection.half_closed_at.is_some() {
            return;
        }

        // Graphite skips empty lines.
        if segment.iter().any(|&byte| byte != b'\n') {
            connection.received.extend_from_slice(segment);
        }

        let is_fin = segment.is_empty();
        if is_fin {
            connection.half_closed_at = Some(now);
            self.expire(id, now);
        } else if self.faults[connection.port] == Some(FaultKind::PicklePort) {
            self.plan(now + WAKES_UP, Step::Refuse(id));
        }

        let acknowledged_bytes = if is_fin { 1 } else { segment.len() };
        self.plan(now + self.scenario.delay, Step::Acknowledge(id, acknowledged_bytes));
        self.wake_reader(now);
    }

    fn wake_reader(&mut self, now: Instant) {
        if !self.is_reading {
            self.is_reading = true;
            self.plan(now + WAKES_UP, Step::Read);
        }
    }

    /// Reads from the connections round-robin, until the cache is full or no data is left.
    fn read(&mut self, now: Instant) {
        if self.scenario.reads_oldest_first {
            self.read_last = 0;
        }

        loop {
            if let Some(resumes_at) = self.cache.paused_until(now) {
                self.plan(resumes_at, Step::Read);
                return;
            }
            let Some(id) = self.next_readable_connection() else {
                self.is_reading = false;
                return;
            };

            self.read_last = id;
            self.read_from(id, now);
        }
    }

    fn next_readable_connection(&self) -> Option<u64> {
        let mut round_robin = self.connections.range(self.read_last + 1..).chain(&self.connections);
        let (&id, _) = round_robin.find(|&(&id, connection)| self.is_readable(id, connection))?;
        Some(id)
    }

    fn is_readable(&self, id: u64, connection: &Connection) -> bool {
        let has_lines = connection.received.len() >= LINE_BYTES;
        let has_input = has_lines || connection.half_closed_at.is_some();
        let is_served = match self.faults[connection.port] {
            None | Some(FaultKind::PicklePort | FaultKind::Forget) => !connection.is_forgotten,
            Some(FaultKind::Block) => !has_lines,
            Some(_) => false,
        };
        if connection.is_closed || !has_input || !is_served {
            return false;
        }

        // Connections beyond the limit wait in the accept queue.
        let older_connections = self
            .connections
            .range(..id)
            .filter(|(_, other)| other.port == connection.port && !other.is_closed)
            .count();
        older_connections < self.scenario.connections_max
    }

    fn read_from(&mut self, id: u64, now: Instant) {
        let connection = self.connections.get_mut(&id).unwrap();
        let complete_lines = connection.received.len() / LINE_BYTES;
        if complete_lines == 0 || self.faults[connection.port] == Some(FaultKind::PicklePort) {
            self.close(id, SocketEnd::Fin, now);
            return;
        }

        let bytes = self.cache.take(complete_lines * LINE_BYTES, now).next_multiple_of(LINE_BYTES);
        let shard = connection.port % self.scenario.shards;
        self.ledger.note(shard, connection.received.drain(..bytes).as_slice());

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
    /// Runs `operation` with the connection and its buffer size, unless the socket has an error.
    fn call<T>(&self, operation: impl FnOnce(&mut Connection, usize) -> T) -> io::Result<T> {
        self.world.change(|state| {
            let connection = state.connections.get_mut(&self.id).unwrap();
            match connection.end {
                Some(SocketEnd::Reset) => return Err(ErrorKind::ConnectionReset.into()),
                Some(SocketEnd::TimedOut) => return Err(ErrorKind::TimedOut.into()),
                Some(SocketEnd::Fin) | None => {}
            }

            let had_pending_output = connection.has_pending_output();
            let result = operation(connection, state.scenario.buffer);
            if !had_pending_output && connection.has_pending_output() {
                state.wake_sender(self.id, Instant::now());
            }
            Ok(result)
        })
    }
}

impl Socket for NearEnd {
    fn peek(&self) -> io::Result<usize> {
        let is_eof = self.call(|connection, _| connection.end.is_some())?;
        if is_eof { Ok(0) } else { Err(ErrorKind::WouldBlock.into()) }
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
        self.call(|connection, buffer_bytes| {
            let free_bytes = buffer_bytes - usize::try_from(connection.state.unacknowledged_bytes).unwrap();
            let written_bytes = bytes.len().min(free_bytes);
            connection.unsent.extend_from_slice(&bytes[..written_bytes]);
            connection.state.unacknowledged_bytes += written_bytes as u64;

            connection.waker = Some(cx.waker().clone());
            if written_bytes > 0 { Poll::Ready(Ok(written_bytes)) } else { Poll::Pending }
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
