//! Discrete-event simulation of TCP with finite buffers, latency, limited bandwidth, half-closes and resets. One task
//! simulates both the network path and the Graphite host. `forwarder/src/sink/graphite/socket.rs` shows that the real
//! kernel behaves the same way.

mod socket;

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use delivery::{RenderApi, RenderApiSeries};
use forwarder::connect::{CONNECT_TIMEOUT, TcpState, UnreachableError};
use forwarder::sink::graphite::{ConnectFuture, GraphiteSocket, GraphiteSocketConnector};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream};
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use topology::model::{Endpoint, GraphiteWebSettings};

use self::socket::SimulatedSocket;
use super::LINE_BYTES;
use super::bounded_cache::BoundedCache;
use super::graphite::{GraphiteReadLedger, SimulatedCarbonCache};
use super::scenario::{InjectedFault, InjectedFaultKind, Scenario};
use crate::simulation::spawn_detached;

/// The port of the first shard or endpoint.
pub(super) const FIRST_PORT: u16 = 3000;
/// TCP keepalive closes a connection after a network outage of this length.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(35);
const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);
/// Process wake-up latency, during which a half-close may arrive.
const WAKE_UP_DELAY: Duration = Duration::from_millis(2);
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
pub(super) struct SimulatedNetwork {
    state: Arc<Mutex<NetworkState>>,
    event_scheduled: Arc<Notify>,
}

struct NetworkState {
    scenario: Scenario,
    /// The event queue, ordered by time and then by scheduling order.
    events: BTreeMap<(Instant, u64), NetworkEvent>,
    last_event_seq: u64,
    connections: BTreeMap<u64, SimulatedConnection>,
    connections_opened: u64,
    /// The active fault on each port.
    faults: Vec<Option<InjectedFaultKind>>,
    /// The current or most recent network outage.
    outage: Range<Instant>,
    path_free_at: Instant,
    cache: SimulatedCarbonCache,
    /// The connection that was read last.
    last_read_id: u64,
    /// Whether a [`NetworkEvent::Read`] is scheduled.
    is_read_scheduled: bool,
    ledger: GraphiteReadLedger,
}

enum NetworkEvent {
    BeginFault(InjectedFault),
    EndFault(InjectedFault),
    Read,
    /// Transmits a connection's next segment.
    SendSegment(u64),
    /// An empty segment is the FIN.
    ReceiveSegment(u64, Vec<u8>),
    Acknowledge(u64, usize),
    /// The client receives the server's FIN, or an error.
    Close(u64, SocketEnd),
    /// The pickle port has read a plaintext line.
    RejectPlaintext(u64),
    /// The server checks its timeouts.
    CheckTimeouts(u64),
}

impl NetworkEvent {
    /// Whether the event is the arrival of a packet, which an outage delays.
    fn is_packet(&self) -> bool {
        match self {
            Self::ReceiveSegment(..) | Self::Acknowledge(..) => true,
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

struct SimulatedConnection {
    port: usize,
    opened_at: Instant,

    // Client side.
    send_buffer: Vec<u8>,
    is_fin_unsent: bool,
    is_sending: bool,
    state: TcpState,
    end: Option<SocketEnd>,
    is_dropped: bool,
    waker: Option<Waker>,

    // Server side. The unread bytes include bytes in transit.
    unread_bytes: usize,
    receive_buffer: Vec<u8>,
    half_closed_at: Option<Instant>,
    last_read_at: Instant,
    is_forgotten: bool,
    is_closed: bool,
}

impl SimulatedConnection {
    fn has_pending_output(&self) -> bool {
        !self.send_buffer.is_empty() || self.is_fin_unsent
    }

    fn wake_client(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    /// Returns since when the client has been waiting for a sign of life from Graphite.
    fn unresponsive_since(&self, scenario: &Scenario) -> Option<Instant> {
        if scenario.has_kernel_confirmation() {
            return if self.send_buffer.is_empty() {
                None
            } else {
                Some(self.last_read_at)
            };
        }

        // Graphite has not even responded on an empty connection. Its FIN counts as one byte.
        let is_pending_probe = !self.is_closed && self.state.acknowledged_bytes == 1;
        if is_pending_probe { self.half_closed_at } else { None }
    }
}

impl SimulatedNetwork {
    pub(super) fn start(scenario: &Scenario) -> Self {
        let now = Instant::now();
        let state = NetworkState {
            scenario: scenario.clone(),
            events: BTreeMap::new(),
            last_event_seq: 0,
            connections: BTreeMap::new(),
            connections_opened: 0,
            faults: vec![None; scenario.port_count() * scenario.backends],
            outage: now..now,
            path_free_at: now,
            cache: SimulatedCarbonCache::new(scenario),
            last_read_id: 0,
            is_read_scheduled: false,
            ledger: GraphiteReadLedger::default(),
        };

        let network = Self {
            state: Arc::new(Mutex::new(state)),
            event_scheduled: Arc::new(Notify::new()),
        };
        spawn_detached(network.clone().run_event_loop());
        network
    }

    async fn run_event_loop(self) {
        loop {
            let next_event_at = self.state.lock().run_due_events(Instant::now());
            timeout_at(next_event_at, self.event_scheduled.notified()).await.ok();
        }
    }

    /// Changes the state from outside the event loop, and wakes the loop if there are new events.
    fn update_state<T>(&self, update: impl FnOnce(&mut NetworkState) -> T) -> T {
        let mut state = self.state.lock();
        let previous_seq = state.last_event_seq;
        let result = update(&mut state);

        if state.last_event_seq > previous_seq {
            self.event_scheduled.notify_one();
        }
        result
    }

    pub(super) fn schedule_fault(&self, starts_at: Instant, fault: InjectedFault) {
        self.update_state(|state| state.schedule(starts_at, NetworkEvent::BeginFault(fault)));
    }

    /// Starts a fault on all ports now.
    pub(super) fn inject_fault(&self, kind: InjectedFaultKind, duration: Duration) {
        let fault = InjectedFault { kind, port: None, start: Duration::ZERO, duration };
        self.schedule_fault(Instant::now(), fault);
    }

    /// Makes Graphite close idle connections that are opened from now on.
    pub(super) fn set_idle_timeout(&self, timeout: Duration) {
        self.state.lock().scenario.idle_timeout = Some(timeout);
    }

    pub(super) fn set_bounded_cache(&self, cache: BoundedCache) {
        self.state.lock().ledger.bounded_cache = Some(cache);
    }

    pub(super) fn with_ledger<T>(&self, read: impl FnOnce(&GraphiteReadLedger) -> T) -> T {
        read(&self.state.lock().ledger)
    }

    /// Lets Graphite read `lines` from a program that is not simulated in detail.
    pub(super) fn record_foreign_lines(&self, lines: &[u8]) {
        self.state.lock().ledger.record_lines(0, lines);
    }

    /// Whether Graphite has been unresponsive for `duration`, which makes it indistinguishable from a hung server.
    pub(super) fn is_graphite_unresponsive_for(&self, duration: Duration) -> bool {
        let state = self.state.lock();
        let is_paused = state.cache.paused_until(Instant::now()).is_some();
        if is_paused && state.cache.last_read_at().elapsed() >= duration {
            return true;
        }

        state
            .connections
            .values()
            .filter_map(|connection| connection.unresponsive_since(&state.scenario))
            .any(|since| since.elapsed() >= duration)
    }

    pub(super) fn connections_opened(&self) -> u64 {
        self.state.lock().connections_opened
    }

    fn is_in_outage(&self) -> bool {
        Instant::now() < self.state.lock().outage.end
    }

    /// Creates a connection between two nodes. It has the path's latency, and breaks if it is used during an outage.
    pub(super) fn open_stream_pair(&self) -> [DuplexStream; 2] {
        let (client, client_relay) = tokio::io::duplex(PIPE_BUFFER_BYTES);
        let (server, server_relay) = tokio::io::duplex(PIPE_BUFFER_BYTES);
        let (from_client, to_client) = tokio::io::split(client_relay);
        let (from_server, to_server) = tokio::io::split(server_relay);

        // The end of either direction closes the connection.
        let outbound = self.clone().copy_with_latency(from_client, to_server);
        let inbound = self.clone().copy_with_latency(from_server, to_client);
        spawn_detached(futures_util::future::select(Box::pin(outbound), Box::pin(inbound)));

        [client, server]
    }

    async fn copy_with_latency(
        self,
        mut reader: impl AsyncRead + Unpin,
        mut writer: impl AsyncWrite + Unpin,
    ) {
        let (chunk_sender, mut chunk_receiver) = mpsc::channel(100_000);
        let latency = self.state.lock().scenario.latency;

        let read_loop = async move {
            let mut chunk = Vec::with_capacity(64 * 1024);
            while let Ok(1..) = reader.read_buf(&mut chunk).await {
                if self.is_in_outage() {
                    break;
                }
                chunk_sender
                    .send((Instant::now() + latency, chunk.clone()))
                    .await
                    .ok();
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

        let round_trip = self.state.lock().scenario.latency * 2;
        sleep(round_trip).await;
        self.update_state(|state| state.accept_connection(usize::from(port - FIRST_PORT)))
    }
}

impl GraphiteSocketConnector for SimulatedNetwork {
    fn connect(&self, endpoint: Endpoint) -> ConnectFuture {
        let network = self.clone();
        Box::pin(async move {
            let address = SocketAddr::from(([127, 0, 0, 1], endpoint.port));
            match network.open_connection(endpoint.port).await {
                Ok(id) => Ok((Box::new(SimulatedSocket { network, id }) as Box<dyn GraphiteSocket>, address)),
                Err(kind) => Err(UnreachableError { endpoint, attempts: vec![(Some(address), kind.into())] }),
            }
        })
    }
}

impl RenderApi for SimulatedNetwork {
    fn fetch<'a>(
        &'a self,
        _: &'a GraphiteWebSettings,
        _: &'a [String],
    ) -> BoxFuture<'a, anyhow::Result<Vec<RenderApiSeries>>> {
        let reports = self
            .state
            .lock()
            .ledger
            .bounded_cache
            .as_mut()
            .map(BoundedCache::render_reports);
        Box::pin(async { Ok(reports.unwrap_or_default()) })
    }
}

impl NetworkState {
    fn schedule(&mut self, due_at: Instant, event: NetworkEvent) {
        self.last_event_seq += 1;
        self.events.insert((due_at, self.last_event_seq), event);
    }

    /// Runs the events that are due. Returns the time of the next event.
    fn run_due_events(&mut self, now: Instant) -> Instant {
        while let Some(entry) = self.events.first_entry() {
            let (due_at, seq) = *entry.key();
            if due_at > now {
                return due_at;
            }

            let event = entry.remove();
            if event.is_packet() && self.outage.contains(&due_at) {
                // TCP retransmits a lost segment after the outage.
                self.events.insert((self.outage.end, seq), event);
            } else {
                self.handle_event(event, now);
            }
        }
        now + IDLE_INTERVAL
    }

    fn handle_event(&mut self, event: NetworkEvent, now: Instant) {
        match event {
            NetworkEvent::BeginFault(fault) => self.begin_fault(fault, now),
            NetworkEvent::EndFault(fault) => self.end_fault(fault, now),
            NetworkEvent::Read => self.read_connections(now),
            NetworkEvent::SendSegment(id) => self.send_segment(id, now),
            NetworkEvent::ReceiveSegment(id, bytes) => self.receive_segment(id, &bytes, now),
            NetworkEvent::Acknowledge(id, bytes) => self.on_ack(id, bytes),
            NetworkEvent::Close(id, end) => self.close_client_side(id, end, now),
            NetworkEvent::RejectPlaintext(id) => self.close_server_side(id, SocketEnd::Fin, now),
            NetworkEvent::CheckTimeouts(id) => self.check_timeouts(id, now),
        }
    }

    fn on_ack(&mut self, id: u64, bytes: usize) {
        let Some(connection) = self.connections.get_mut(&id) else {
            return;
        };
        connection.state.acknowledged_bytes += bytes as u64;
        connection.state.unacknowledged_bytes -= bytes as u64;
        connection.wake_client();
    }

    fn close_client_side(&mut self, id: u64, end: SocketEnd, now: Instant) {
        let Some(connection) = self.connections.get_mut(&id) else {
            return;
        };
        connection.end.get_or_insert(end);
        connection.wake_client();

        // Nothing more arrives from a socket that has failed. Graphite still reads the data already received.
        if end != SocketEnd::Fin {
            connection.half_closed_at.get_or_insert(now);
            self.wake_reader(now);
        }

        self.remove_if_closed(id);
    }

    fn remove_if_closed(&mut self, id: u64) {
        let Some(connection) = self.connections.get(&id) else {
            return;
        };
        if connection.is_dropped && connection.is_closed {
            self.connections.remove(&id);
        }
    }

    fn affected_ports(&self, fault: InjectedFault) -> Range<usize> {
        match fault.port {
            Some(port) => port..port + 1,
            None => 0..self.faults.len(),
        }
    }

    fn begin_fault(&mut self, fault: InjectedFault, now: Instant) {
        self.schedule(now + fault.duration, NetworkEvent::EndFault(fault));
        if fault.kind == InjectedFaultKind::PowerLoss {
            self.lose_power(fault.duration, now);
            return;
        }
        if fault.kind == InjectedFaultKind::NetworkOutage {
            self.begin_outage(fault.duration, now);
            return;
        }

        for port in self.affected_ports(fault) {
            self.faults[port] = Some(fault.kind);
        }

        let process_survives = matches!(
            fault.kind,
            InjectedFaultKind::Freeze | InjectedFaultKind::Block | InjectedFaultKind::IgnoreNewConnections
        );
        if !process_survives {
            self.stop_graphite_process(fault, now);
        }
    }

    fn lose_power(&mut self, duration: Duration, now: Instant) {
        self.ledger.lose_cache();
        self.begin_outage(duration, now);

        // The rebooted host resets each old connection at its next keepalive probe or retransmission.
        let ids: Vec<u64> = self.connections.keys().copied().collect();
        for id in ids {
            self.close_server_side(id, SocketEnd::Reset, now + duration + KEEPALIVE_IDLE);
        }
    }

    fn begin_outage(&mut self, duration: Duration, now: Instant) {
        self.outage = now..now + duration;

        if duration > KEEPALIVE_TIMEOUT {
            let ids: Vec<u64> = self.connections.keys().copied().collect();
            for id in ids {
                self.schedule(now + KEEPALIVE_TIMEOUT, NetworkEvent::Close(id, SocketEnd::TimedOut));
            }
        }
    }

    fn end_fault(&mut self, fault: InjectedFault, now: Instant) {
        // The process on the pickle port exits when its fault ends.
        if fault.kind == InjectedFaultKind::PicklePort {
            self.stop_graphite_process(fault, now);
        }

        for port in self.affected_ports(fault) {
            self.faults[port] = None;
        }
        self.wake_reader(now);
    }

    fn stop_graphite_process(&mut self, fault: InjectedFault, now: Instant) {
        self.ledger.lose_cache();

        let ports = self.affected_ports(fault);
        let ids: Vec<u64> = self
            .connections
            .iter()
            .filter(|(_, connection)| ports.contains(&connection.port))
            .map(|(&id, _)| id)
            .collect();
        for id in ids {
            let has_unread_bytes = !self.connections[&id].receive_buffer.is_empty();
            let end = if fault.kind == InjectedFaultKind::Kill && has_unread_bytes {
                SocketEnd::Reset
            } else {
                SocketEnd::Fin
            };
            self.close_server_side(id, end, now);
        }
    }

    fn accept_connection(&mut self, frontend_port: usize) -> Result<u64, ErrorKind> {
        // A load balancer picks its backends round-robin.
        let backend = usize::try_from(self.connections_opened).unwrap() % self.scenario.backends;
        let port = frontend_port + backend;
        if matches!(self.faults[port], Some(InjectedFaultKind::Kill | InjectedFaultKind::Terminate)) {
            return Err(ErrorKind::ConnectionRefused);
        }

        let now = Instant::now();
        let connection = SimulatedConnection {
            port,
            opened_at: now,
            send_buffer: Vec::new(),
            is_fin_unsent: false,
            is_sending: false,
            state: TcpState { is_window_open: true, ..TcpState::default() },
            end: None,
            is_dropped: false,
            waker: None,
            unread_bytes: 0,
            receive_buffer: Vec::new(),
            half_closed_at: None,
            last_read_at: now,
            is_forgotten: self.faults[port] == Some(InjectedFaultKind::IgnoreNewConnections),
            is_closed: false,
        };

        self.connections_opened += 1;
        let id = self.connections_opened;
        self.connections.insert(id, connection);
        self.check_timeouts(id, now);
        Ok(id)
    }

    /// Closes the server side of a connection.
    fn close_server_side(&mut self, id: u64, end: SocketEnd, now: Instant) {
        let Some(connection) = self.connections.get_mut(&id) else {
            return;
        };
        if !connection.is_closed {
            connection.is_closed = true;
            self.schedule(now + self.scenario.latency, NetworkEvent::Close(id, end));
        }
    }

    /// Closes a connection that has timed out, or schedules the next check.
    fn check_timeouts(&mut self, id: u64, now: Instant) {
        let Some(connection) = self.connections.get(&id) else {
            return;
        };
        if connection.is_closed {
            return;
        }

        let is_at_proxy = self.faults[connection.port] == Some(InjectedFaultKind::ProxyWithoutBackend);
        let mut deadlines = Vec::new();
        if is_at_proxy {
            deadlines.push(connection.opened_at + self.scenario.latency + PROXY_TIMEOUT);
        }
        if let Some(timeout) = self.scenario.idle_timeout {
            deadlines.push(connection.last_read_at + timeout);
        }
        if let Some(timeout) = self.scenario.fin_timeout
            && let Some(half_closed_at) = connection.half_closed_at
        {
            deadlines.push(half_closed_at.max(connection.last_read_at) + timeout);
        }

        let Some(deadline) = deadlines.into_iter().min() else {
            return;
        };
        if deadline > now {
            self.schedule(deadline, NetworkEvent::CheckTimeouts(id));
        } else if is_at_proxy && connection.receive_buffer.len() > PROXY_BUFFER_BYTES {
            self.close_server_side(id, SocketEnd::Reset, now);
        } else {
            self.close_server_side(id, SocketEnd::Fin, now);
        }
    }

    fn wake_sender(&mut self, id: u64, now: Instant) {
        let Some(connection) = self.connections.get_mut(&id) else {
            return;
        };
        if !connection.is_sending {
            connection.is_sending = true;
            self.schedule(now, NetworkEvent::SendSegment(id));
        }
    }

    /// Transmits a single segment, so that connections share the path fairly.
    fn send_segment(&mut self, id: u64, now: Instant) {
        let Some(connection) = self.connections.get_mut(&id) else {
            return;
        };

        // Larger segments save events. The size of the first one decides when Graphite sees a line.
        let mut max_segment_bytes = self.scenario.bandwidth as usize / 4;
        let is_first = connection.state.acknowledged_bytes == 0 && connection.unread_bytes == 0;
        if is_first {
            max_segment_bytes = max_segment_bytes.min(MAX_FIRST_SEGMENT_BYTES);
        }
        let receive_window = self.scenario.buffer_bytes - connection.unread_bytes;
        let segment_bytes = connection
            .send_buffer
            .len()
            .min(receive_window)
            .min(max_segment_bytes);

        let is_fin = connection.send_buffer.is_empty() && connection.is_fin_unsent;
        if is_fin {
            connection.is_fin_unsent = false;
        }
        connection.is_sending = segment_bytes > 0 || is_fin;
        if !connection.is_sending {
            return;
        }

        let segment = connection.send_buffer.drain(..segment_bytes).as_slice().to_vec();
        connection.unread_bytes += segment_bytes;

        let transmit_time =
            Duration::from_secs_f64(segment_bytes as f64 / f64::from(self.scenario.bandwidth));
        self.path_free_at = self.path_free_at.max(now) + transmit_time;
        self.schedule(self.path_free_at + self.scenario.latency, NetworkEvent::ReceiveSegment(id, segment));
        self.schedule(self.path_free_at, NetworkEvent::SendSegment(id));
    }

    fn receive_segment(&mut self, id: u64, segment: &[u8], now: Instant) {
        let Some(connection) = self.connections.get_mut(&id) else {
            return;
        };
        if connection.is_closed || connection.half_closed_at.is_some() {
            return;
        }

        // Graphite skips empty lines.
        if segment.iter().any(|&byte| byte != b'\n') {
            connection.receive_buffer.extend_from_slice(segment);
        }

        let is_fin = segment.is_empty();
        if is_fin {
            connection.half_closed_at = Some(now);
            self.check_timeouts(id, now);
        } else if self.faults[connection.port] == Some(InjectedFaultKind::PicklePort) {
            self.schedule(now + WAKE_UP_DELAY, NetworkEvent::RejectPlaintext(id));
        }

        let acknowledged_bytes = if is_fin { 1 } else { segment.len() };
        self.schedule(now + self.scenario.latency, NetworkEvent::Acknowledge(id, acknowledged_bytes));
        self.wake_reader(now);
    }

    fn wake_reader(&mut self, now: Instant) {
        if !self.is_read_scheduled {
            self.is_read_scheduled = true;
            self.schedule(now + WAKE_UP_DELAY, NetworkEvent::Read);
        }
    }

    /// Reads from the connections round-robin, until the cache is full or no data is left.
    fn read_connections(&mut self, now: Instant) {
        if self.scenario.reads_oldest_first {
            self.last_read_id = 0;
        }

        loop {
            if let Some(resumes_at) = self.cache.paused_until(now) {
                self.schedule(resumes_at, NetworkEvent::Read);
                return;
            }
            let Some(id) = self.next_readable_connection() else {
                self.is_read_scheduled = false;
                return;
            };

            self.last_read_id = id;
            self.read_connection(id, now);
        }
    }

    fn next_readable_connection(&self) -> Option<u64> {
        let mut round_robin = self
            .connections
            .range(self.last_read_id + 1..)
            .chain(&self.connections);
        let (&id, _) = round_robin.find(|&(&id, connection)| self.is_readable(id, connection))?;
        Some(id)
    }

    fn is_readable(&self, id: u64, connection: &SimulatedConnection) -> bool {
        let has_lines = connection.receive_buffer.len() >= LINE_BYTES;
        let has_input = has_lines || connection.half_closed_at.is_some();
        let is_served = match self.faults[connection.port] {
            None | Some(InjectedFaultKind::PicklePort | InjectedFaultKind::IgnoreNewConnections) => {
                !connection.is_forgotten
            }
            Some(InjectedFaultKind::Block) => !has_lines,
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
        older_connections < self.scenario.max_connections
    }

    fn read_connection(&mut self, id: u64, now: Instant) {
        let connection = self.connections.get_mut(&id).unwrap();
        let complete_lines = connection.receive_buffer.len() / LINE_BYTES;
        if complete_lines == 0 || self.faults[connection.port] == Some(InjectedFaultKind::PicklePort) {
            self.close_server_side(id, SocketEnd::Fin, now);
            return;
        }

        let bytes = self
            .cache
            .accept_bytes(complete_lines * LINE_BYTES, now)
            .next_multiple_of(LINE_BYTES);
        let shard = connection.port % self.scenario.shards;
        self.ledger
            .record_lines(shard, connection.receive_buffer.drain(..bytes).as_slice());

        connection.unread_bytes -= bytes;
        connection.last_read_at = now;
        self.wake_sender(id, now);
    }
}
