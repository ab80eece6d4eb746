//! A fault-injecting TCP proxy on loopback. It simulates the network between two nodes, which a test can disconnect,
//! stall, throttle and restore.
//!
//! Half-closes and RSTs are forwarded in both directions, so Graphite acknowledgements behave the same as without the
//! proxy.

mod relay;

use std::io;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::checks::in_flight::{InFlightMonitor, MAX_RECEIPT_PROCESSING_TIME};
use crate::checks::ledger::PointLedger;
use crate::ports::TestPort;
use crate::wait::{ok_if, poll_until};
use relay::ConnectionRelay;

const ACCEPT_POLL_INTERVAL: Duration = Duration::from_millis(5);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const LISTEN_TIMEOUT: Duration = Duration::from_secs(10);
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// A proxy for one upstream address. It initially forwards all traffic, and stops on drop.
#[derive(Debug)]
pub struct FaultProxy {
    port: Arc<TestPort>,
    state: Arc<FaultProxyState>,
    acceptor: Option<JoinHandle<()>>,
}

/// The state that all connections of a proxy share.
#[derive(Debug, Default)]
struct FaultProxyState {
    is_stopped: AtomicBool,
    /// Whether the proxy should stop listening.
    is_offline: AtomicBool,
    /// Whether the listener is actually open.
    is_listening: AtomicBool,
    rejects_connections: AtomicBool,
    is_stalled: AtomicBool,
    trigger: Mutex<Option<FaultTrigger>>,
    delay: Mutex<Duration>,
    /// 0: no limit.
    max_bytes_per_second: AtomicU64,
    /// With a rate limit, the time at which all bytes read so far will have been sent, per direction.
    busy_until: Mutex<[Option<Instant>; 2]>,
    bytes_up: AtomicU64,
    bytes_down: AtomicU64,
    accepted_connections: AtomicU64,
    relays: Mutex<Vec<Weak<ConnectionRelay>>>,
    ledger: Option<Arc<PointLedger>>,
    in_flight: Option<Arc<InFlightMonitor>>,
    /// Lines on connections that closed without a Graphite acknowledgement.
    lost_lines: AtomicU64,
    /// Lines that a Graphite has confirmed, and when.
    confirmations: Mutex<Vec<(Instant, u64)>>,
}

/// The direction in which bytes go.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TrafficDirection {
    /// To the upstream.
    Up,
    /// From the upstream.
    Down,
}

/// An action that triggers after a given number of bytes in one direction.
#[derive(Debug, Clone, Copy)]
struct FaultTrigger {
    direction: TrafficDirection,
    bytes_left: u64,
    action: fn(&FaultProxyState),
}

impl FaultProxy {
    /// Forwards everything to `upstream`, which may start later.
    pub fn new(upstream: SocketAddr) -> Self {
        Self::start(upstream, FaultProxyState::default())
    }

    /// Like [`FaultProxy::new`], but records forwarded lines in `ledger`. They are marked as confirmed when the upstream
    /// responds to the client's half-close with a FIN.
    pub fn with_ledger(upstream: SocketAddr, ledger: Arc<PointLedger>) -> Self {
        Self::start(upstream, FaultProxyState { ledger: Some(ledger), ..FaultProxyState::default() })
    }

    /// As [`FaultProxy::new`], for a STOMP upstream. `monitor` records the batches in flight.
    pub fn with_in_flight_monitor(upstream: SocketAddr, monitor: Arc<InFlightMonitor>) -> Self {
        Self::start(upstream, FaultProxyState { in_flight: Some(monitor), ..FaultProxyState::default() })
    }

    fn start(upstream: SocketAddr, state: FaultProxyState) -> Self {
        let port = Arc::new(TestPort::reserve());
        let state = Arc::new(state);
        let acceptor = std::thread::spawn({
            let port = Arc::clone(&port);
            let state = Arc::clone(&state);
            move || run_accept_loop(&port, upstream, &state)
        });

        let proxy = Self { port, state, acceptor: Some(acceptor) };
        proxy.wait_for_listener_state(true);
        proxy
    }

    /// Where it listens.
    pub fn address(&self) -> SocketAddr {
        self.port.address()
    }

    /// Resets all connections, and each new one at once, until [`FaultProxy::restore`].
    pub fn disconnect(&self) {
        self.state.disconnect();
    }

    /// As [`FaultProxy::disconnect`], but after this many more bytes to the upstream. This can cut a frame in the
    /// middle.
    pub fn disconnect_after(&self, bytes: u64) {
        self.disconnect_after_bytes(TrafficDirection::Up, bytes);
    }

    /// As [`FaultProxy::disconnect_after`], in either direction.
    pub fn disconnect_after_bytes(&self, direction: TrafficDirection, bytes: u64) {
        self.state.arm_trigger(direction, bytes, FaultProxyState::disconnect);
    }

    /// Whether it is disconnected. After [`FaultProxy::disconnect_after`], whether that has happened yet.
    pub fn is_disconnected(&self) -> bool {
        self.state.rejects_connections.load(Ordering::SeqCst)
    }

    /// Stops reading and forwarding until [`FaultProxy::restore`]. All connections stay open.
    pub fn stall(&self) {
        self.state.stall();
    }

    /// As [`FaultProxy::stall`], but after this many more bytes to the upstream. This leaves a window in flight.
    pub fn stall_after(&self, bytes: u64) {
        self.stall_after_bytes(TrafficDirection::Up, bytes);
    }

    /// As [`FaultProxy::stall_after`], in either direction.
    pub fn stall_after_bytes(&self, direction: TrafficDirection, bytes: u64) {
        self.state.arm_trigger(direction, bytes, FaultProxyState::stall);
    }

    /// Whether it is stalled. After [`FaultProxy::stall_after`], whether that has happened yet.
    pub fn is_stalled(&self) -> bool {
        self.state.is_stalled()
    }

    /// Keeps the existing connections and resets each new one, until [`FaultProxy::restore`].
    pub fn reject_new_connections(&self) {
        self.state.rejects_connections.store(true, Ordering::SeqCst);
    }

    /// Simulates a killed server until [`FaultProxy::restore`]. On return, all connections have been reset and the
    /// listener is closed.
    pub fn go_offline(&self) {
        self.state.is_offline.store(true, Ordering::SeqCst);
        self.wait_for_listener_state(false);

        let relays = self.state.lock_relays().clone();
        self.state.end_all_connections(ConnectionRelay::reset);
        poll_until(DISCONNECT_TIMEOUT, "the end of all connections", || {
            let open_connections = relays.iter().filter(|relay| relay.strong_count() > 0).count();
            ok_if(open_connections == 0, open_connections)
        });
    }

    fn wait_for_listener_state(&self, should_listen: bool) {
        let description = format!("the proxy to listen: {should_listen}");
        poll_until(LISTEN_TIMEOUT, &description, || {
            ok_if(self.state.is_listening.load(Ordering::SeqCst) == should_listen, "not yet")
        });
    }

    /// Resets the existing connections, and accepts new ones as before.
    pub fn reset_all(&self) {
        self.state.end_all_connections(ConnectionRelay::reset);
    }

    /// Closes existing connections with a FIN to both sides, and keeps accepting new connections. Bytes in flight are
    /// lost.
    pub fn close_all(&self) {
        self.state.end_all_connections(ConnectionRelay::close);
    }

    /// Undoes [`FaultProxy::disconnect`], [`FaultProxy::stall`], [`FaultProxy::reject_new_connections`] and
    /// [`FaultProxy::go_offline`].
    pub fn restore(&self) {
        let mut trigger = self.state.lock_trigger();
        *trigger = None;
        self.state.rejects_connections.store(false, Ordering::SeqCst);
        self.state.is_stalled.store(false, Ordering::SeqCst);
        drop(trigger);

        self.state.is_offline.store(false, Ordering::SeqCst);
        self.wait_for_listener_state(true);
    }

    /// Delays all bytes by this time in each direction, from now on.
    pub fn set_delay(&self, one_way: Duration) {
        *self
            .state
            .delay
            .lock()
            .expect("no code panics while it holds the delay") = one_way;
    }

    /// Limits all connections together to this rate in each direction, from now on.
    pub fn throttle(&self, bytes_per_second: u64) {
        self.state
            .max_bytes_per_second
            .store(bytes_per_second, Ordering::SeqCst);
    }

    /// Bytes forwarded to the upstream.
    pub fn bytes_up(&self) -> u64 {
        self.forwarded_bytes(TrafficDirection::Up)
    }

    /// Bytes forwarded from the upstream.
    pub fn bytes_down(&self) -> u64 {
        self.forwarded_bytes(TrafficDirection::Down)
    }

    /// Bytes forwarded in this direction.
    pub fn forwarded_bytes(&self, direction: TrafficDirection) -> u64 {
        self.state.byte_counter(direction).load(Ordering::SeqCst)
    }

    /// Lines that went to the upstream and that it has not confirmed. Only a [`FaultProxy::with_ledger`] counts them.
    pub fn unconfirmed_lines(&self) -> u64 {
        let on_open_connections: u64 = self
            .state
            .lock_relays()
            .iter()
            .filter_map(Weak::upgrade)
            .map(|relay| relay.unconfirmed_lines())
            .sum();
        self.state.lost_lines.load(Ordering::SeqCst) + on_open_connections
    }

    /// Lines confirmed by the upstream within the last [`MAX_RECEIPT_PROCESSING_TIME`], which the sender may not yet
    /// have acknowledged to its own source. Requires [`FaultProxy::with_ledger`].
    pub fn recently_confirmed_lines(&self) -> u64 {
        let now = Instant::now();
        self.state
            .lock_confirmations()
            .iter()
            .filter(|(confirmed_at, _)| *confirmed_at + MAX_RECEIPT_PROCESSING_TIME >= now)
            .map(|(_, lines)| lines)
            .sum()
    }

    /// Connections accepted since the start. Rejected connections do not count.
    pub fn accepted_connections(&self) -> u64 {
        self.state.accepted_connections.load(Ordering::SeqCst)
    }

    /// Connections that are open.
    pub fn open_connections(&self) -> usize {
        self.state
            .lock_relays()
            .iter()
            .filter(|relay| relay.strong_count() > 0)
            .count()
    }
}

impl Drop for FaultProxy {
    fn drop(&mut self) {
        self.state.is_stopped.store(true, Ordering::SeqCst);
        self.state.end_all_connections(ConnectionRelay::reset);
        if let Some(acceptor) = self.acceptor.take() {
            // The thread returns nothing. If it had panicked, the test would have seen no connection.
            acceptor.join().ok();
        }
    }
}

impl FaultProxyState {
    fn lock_trigger(&self) -> MutexGuard<'_, Option<FaultTrigger>> {
        self.trigger.lock().expect("no code panics while it holds the fuse")
    }

    fn arm_trigger(&self, direction: TrafficDirection, bytes_left: u64, action: fn(&Self)) {
        *self.lock_trigger() = Some(FaultTrigger { direction, bytes_left, action });
    }

    fn byte_counter(&self, direction: TrafficDirection) -> &AtomicU64 {
        match direction {
            TrafficDirection::Up => &self.bytes_up,
            TrafficDirection::Down => &self.bytes_down,
        }
    }

    fn lock_relays(&self) -> MutexGuard<'_, Vec<Weak<ConnectionRelay>>> {
        self.relays.lock().expect("no code panics while it holds the relays")
    }

    fn lock_confirmations(&self) -> MutexGuard<'_, Vec<(Instant, u64)>> {
        self.confirmations
            .lock()
            .expect("no code panics while it holds the confirmations")
    }

    fn delay(&self) -> Duration {
        *self.delay.lock().expect("no code panics while it holds the delay")
    }

    fn max_bytes_per_second(&self) -> Option<u64> {
        match self.max_bytes_per_second.load(Ordering::SeqCst) {
            0 => None,
            limit => Some(limit),
        }
    }

    /// Reserves bandwidth for `bytes`, and returns when their transmission completes.
    fn reserve_bandwidth(&self, direction: TrafficDirection, bytes: usize) -> Instant {
        let now = Instant::now();
        let Some(limit) = self.max_bytes_per_second() else {
            return now;
        };

        let mut per_direction = self
            .busy_until
            .lock()
            .expect("no code panics while it holds the times");
        let busy_until = &mut per_direction[direction as usize];
        let start = busy_until.map_or(now, |time| time.max(now));
        let end = start + Duration::from_secs_f64(bytes as f64 / limit as f64);
        *busy_until = Some(end);
        end
    }

    fn is_stalled(&self) -> bool {
        self.is_stalled.load(Ordering::SeqCst)
    }

    fn stall(&self) {
        self.is_stalled.store(true, Ordering::SeqCst);
    }

    fn disconnect(&self) {
        self.rejects_connections.store(true, Ordering::SeqCst);
        self.end_all_connections(ConnectionRelay::reset);
    }

    fn end_all_connections(&self, end: fn(&ConnectionRelay)) {
        for relay in self.lock_relays().drain(..) {
            if let Some(relay) = relay.upgrade() {
                end(&relay);
            }
        }
    }

    /// Returns how many of the requested bytes may pass before the trigger fires, and deducts them from its budget.
    fn take_byte_budget(&self, direction: TrafficDirection, requested_bytes: usize) -> usize {
        let mut guard = self.lock_trigger();
        let trigger = match guard.as_mut() {
            Some(trigger) if trigger.direction == direction => trigger,
            _ => return requested_bytes,
        };

        let allowed_bytes = requested_bytes.min(usize::try_from(trigger.bytes_left).unwrap_or(usize::MAX));
        trigger.bytes_left -= allowed_bytes as u64;
        allowed_bytes
    }

    /// Gives back bytes that were allowed but not written.
    fn refund_byte_budget(&self, direction: TrafficDirection, bytes: usize) {
        if let Some(trigger) = self.lock_trigger().as_mut()
            && trigger.direction == direction
        {
            trigger.bytes_left += bytes as u64;
        }
    }

    /// Runs the trigger's action, if no bytes are left. The trigger stays in place until [`FaultProxy::restore`], so
    /// that no byte passes on a connection that was opened in between.
    fn fire_trigger(&self) {
        let trigger = self.lock_trigger();
        if let Some(FaultTrigger { bytes_left: 0, action, .. }) = *trigger {
            action(self);
        }
    }
}

fn run_accept_loop(port: &TestPort, upstream: SocketAddr, state: &Arc<FaultProxyState>) {
    let mut listener = None;
    while !state.is_stopped.load(Ordering::SeqCst) {
        if state.is_offline.load(Ordering::SeqCst) {
            listener = None;
        } else if listener.is_none() {
            listener = Some(listen_nonblocking(port));
        }
        state.is_listening.store(listener.is_some(), Ordering::SeqCst);

        if let Some(listener) = &listener
            && let Ok((client, _)) = listener.accept()
        {
            // A client that cannot be served is reset, which makes the failure visible to the test.
            start_relay(client, upstream, state).ok();
        } else {
            std::thread::sleep(ACCEPT_POLL_INTERVAL);
        }
    }
}

fn listen_nonblocking(port: &TestPort) -> TcpListener {
    let listener = port.listen();
    listener
        .set_nonblocking(true)
        .expect("a listener can be made non-blocking");
    listener
}

fn start_relay(client: TcpStream, upstream: SocketAddr, state: &Arc<FaultProxyState>) -> io::Result<()> {
    relay::reset_on_close(&client)?;
    if state.rejects_connections.load(Ordering::SeqCst) {
        return Ok(());
    }

    let upstream = TcpStream::connect_timeout(&upstream, CONNECT_TIMEOUT)?;
    state.accepted_connections.fetch_add(1, Ordering::SeqCst);
    let relay = ConnectionRelay::start(client, upstream, state)?;
    state.lock_relays().push(relay);

    // A disconnect may have happened between the check above and the push.
    if state.rejects_connections.load(Ordering::SeqCst) {
        state.end_all_connections(ConnectionRelay::reset);
    }
    Ok(())
}
