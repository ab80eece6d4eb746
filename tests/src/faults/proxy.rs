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

use crate::checks::in_flight::{Flight, WORD_LIMIT};
use crate::checks::ledger::Ledger;
use crate::ports::Port;
use crate::wait::{until, when};
use relay::Relay;

const ACCEPT_POLL: Duration = Duration::from_millis(5);
const DIAL_LIMIT: Duration = Duration::from_secs(5);
const LISTEN_LIMIT: Duration = Duration::from_secs(10);
const LEAVE_LIMIT: Duration = Duration::from_secs(10);

/// A proxy for one upstream address. It initially forwards all traffic, and stops on drop.
#[derive(Debug)]
pub struct Proxy {
    port: Arc<Port>,
    line: Arc<Line>,
    acceptor: Option<JoinHandle<()>>,
}

/// The state that all connections of a proxy share.
#[derive(Debug, Default)]
struct Line {
    stopped: AtomicBool,
    /// Whether the proxy should stop listening.
    absent: AtomicBool,
    /// Whether the listener is actually open.
    listens: AtomicBool,
    refuses: AtomicBool,
    held: AtomicBool,
    fuse: Mutex<Option<Fuse>>,
    delay: Mutex<Duration>,
    /// 0: no limit.
    bytes_per_second_max: AtomicU64,
    /// With a rate limit, the time at which all bytes read so far will have been sent, per direction.
    free_at: Mutex<[Option<Instant>; 2]>,
    bytes_up: AtomicU64,
    bytes_down: AtomicU64,
    accepted: AtomicU64,
    relays: Mutex<Vec<Weak<Relay>>>,
    ledger: Option<Arc<Ledger>>,
    flight: Option<Arc<Flight>>,
    /// Lines on connections that closed without a Graphite acknowledgement.
    lost_lines: AtomicU64,
    /// Lines that a Graphite has confirmed, and when.
    confirmed: Mutex<Vec<(Instant, u64)>>,
}

/// The direction in which bytes go.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    /// To the upstream.
    Up,
    /// From the upstream.
    Down,
}

/// An action that triggers after a given number of bytes in one direction.
#[derive(Debug, Clone, Copy)]
struct Fuse {
    direction: Direction,
    bytes_left: u64,
    then: fn(&Line),
}

impl Proxy {
    /// Forwards everything to `upstream`, which may start later.
    pub fn before(upstream: SocketAddr) -> Self {
        Self::start(upstream, Line::default())
    }

    /// Like [`Proxy::before`], but records forwarded lines in `ledger`. They are marked as confirmed when the upstream
    /// responds to the client's half-close with a FIN.
    pub fn counting(upstream: SocketAddr, ledger: Arc<Ledger>) -> Self {
        Self::start(upstream, Line { ledger: Some(ledger), ..Line::default() })
    }

    /// As [`Proxy::before`], for a STOMP upstream. `monitor` records the batches in flight.
    pub fn watching(upstream: SocketAddr, monitor: Arc<Flight>) -> Self {
        Self::start(upstream, Line { flight: Some(monitor), ..Line::default() })
    }

    fn start(upstream: SocketAddr, state: Line) -> Self {
        let port = Arc::new(Port::free());
        let state = Arc::new(state);
        let acceptor = std::thread::spawn({
            let port = Arc::clone(&port);
            let state = Arc::clone(&state);
            move || accept(&port, upstream, &state)
        });

        let proxy = Self { port, line: state, acceptor: Some(acceptor) };
        proxy.wait_until_it_listens(true);
        proxy
    }

    /// Where it listens.
    pub fn address(&self) -> SocketAddr {
        self.port.address()
    }

    /// Resets all connections, and each new one at once, until [`Proxy::restore`].
    pub fn cut(&self) {
        self.line.cut();
    }

    /// As [`Proxy::cut`], but after this many more bytes to the upstream. This can cut a frame in the middle.
    pub fn cut_after(&self, bytes: u64) {
        self.cut_after_bytes(Direction::Up, bytes);
    }

    /// As [`Proxy::cut_after`], in either direction.
    pub fn cut_after_bytes(&self, direction: Direction, bytes: u64) {
        self.line.light(direction, bytes, Line::cut);
    }

    /// Whether it is disconnected. After [`Proxy::cut_after`], whether that has happened yet.
    pub fn is_cut(&self) -> bool {
        self.line.refuses.load(Ordering::SeqCst)
    }

    /// Stops reading and forwarding until [`Proxy::restore`]. All connections stay open.
    pub fn hold(&self) {
        self.line.hold();
    }

    /// As [`Proxy::hold`], but after this many more bytes to the upstream. This leaves a window in flight.
    pub fn hold_after(&self, bytes: u64) {
        self.hold_after_bytes(Direction::Up, bytes);
    }

    /// As [`Proxy::hold_after`], in either direction.
    pub fn hold_after_bytes(&self, direction: Direction, bytes: u64) {
        self.line.light(direction, bytes, Line::hold);
    }

    /// Whether it is stalled. After [`Proxy::hold_after`], whether that has happened yet.
    pub fn is_held(&self) -> bool {
        self.line.is_held()
    }

    /// Keeps the existing connections and resets each new one, until [`Proxy::restore`].
    pub fn refuse(&self) {
        self.line.refuses.store(true, Ordering::SeqCst);
    }

    /// Simulates a killed server until [`Proxy::restore`]. On return, all connections have been reset and the listener
    /// is closed.
    pub fn leave(&self) {
        self.line.absent.store(true, Ordering::SeqCst);
        self.wait_until_it_listens(false);

        let relays = self.line.relays().clone();
        self.line.end_all(Relay::reset);
        until(LEAVE_LIMIT, "the end of all connections", || {
            let open_connections = relays.iter().filter(|relay| relay.strong_count() > 0).count();
            when(open_connections == 0, open_connections)
        });
    }

    fn wait_until_it_listens(&self, should_listen: bool) {
        let description = format!("the proxy to listen: {should_listen}");
        until(LISTEN_LIMIT, &description, || {
            when(self.line.listens.load(Ordering::SeqCst) == should_listen, "not yet")
        });
    }

    /// Resets the existing connections, and accepts new ones as before.
    pub fn reset_all(&self) {
        self.line.end_all(Relay::reset);
    }

    /// Closes existing connections with a FIN to both sides, and keeps accepting new connections. Bytes in flight are
    /// lost.
    pub fn close_all(&self) {
        self.line.end_all(Relay::close);
    }

    /// Undoes [`Proxy::cut`], [`Proxy::hold`], [`Proxy::refuse`] and [`Proxy::leave`].
    pub fn restore(&self) {
        let mut trigger = self.line.fuse();
        *trigger = None;
        self.line.refuses.store(false, Ordering::SeqCst);
        self.line.held.store(false, Ordering::SeqCst);
        drop(trigger);

        self.line.absent.store(false, Ordering::SeqCst);
        self.wait_until_it_listens(true);
    }

    /// Delays all bytes by this time in each direction, from now on.
    pub fn delay(&self, one_way: Duration) {
        *self.line.delay.lock().expect("no code panics while it holds the delay") = one_way;
    }

    /// Limits all connections together to this rate in each direction, from now on.
    pub fn throttle(&self, bytes_per_second: u64) {
        self.line.bytes_per_second_max.store(bytes_per_second, Ordering::SeqCst);
    }

    /// Bytes forwarded to the upstream.
    pub fn bytes_up(&self) -> u64 {
        self.bytes(Direction::Up)
    }

    /// Bytes forwarded from the upstream.
    pub fn bytes_down(&self) -> u64 {
        self.bytes(Direction::Down)
    }

    /// Bytes forwarded in this direction.
    pub fn bytes(&self, direction: Direction) -> u64 {
        self.line.bytes(direction).load(Ordering::SeqCst)
    }

    /// Lines that went to the upstream and that it has not confirmed. Only a [`Proxy::counting`] counts them.
    pub fn unconfirmed_lines(&self) -> u64 {
        let on_open_connections: u64 =
            self.line.relays().iter().filter_map(Weak::upgrade).map(|relay| relay.unconfirmed_lines()).sum();
        self.line.lost_lines.load(Ordering::SeqCst) + on_open_connections
    }

    /// Lines confirmed by the upstream within the last [`WORD_LIMIT`], which the sender may not yet have acknowledged
    /// to its own source. Requires [`Proxy::counting`].
    pub fn just_confirmed_lines(&self) -> u64 {
        let now = Instant::now();
        self.line
            .confirmed()
            .iter()
            .filter(|(confirmed_at, _)| *confirmed_at + WORD_LIMIT >= now)
            .map(|(_, lines)| lines)
            .sum()
    }

    /// Connections accepted since the start. Rejected connections do not count.
    pub fn accepted(&self) -> u64 {
        self.line.accepted.load(Ordering::SeqCst)
    }

    /// Connections that are open.
    pub fn standing(&self) -> usize {
        self.line.relays().iter().filter(|relay| relay.strong_count() > 0).count()
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.line.stopped.store(true, Ordering::SeqCst);
        self.line.end_all(Relay::reset);
        if let Some(acceptor) = self.acceptor.take() {
            // The thread returns nothing. If it had panicked, the test would have seen no connection.
            acceptor.join().ok();
        }
    }
}

impl Line {
    fn fuse(&self) -> MutexGuard<'_, Option<Fuse>> {
        self.fuse.lock().expect("no code panics while it holds the fuse")
    }

    fn light(&self, direction: Direction, bytes_left: u64, action: fn(&Self)) {
        *self.fuse() = Some(Fuse { direction, bytes_left, then: action });
    }

    fn bytes(&self, direction: Direction) -> &AtomicU64 {
        match direction {
            Direction::Up => &self.bytes_up,
            Direction::Down => &self.bytes_down,
        }
    }

    fn relays(&self) -> MutexGuard<'_, Vec<Weak<Relay>>> {
        self.relays.lock().expect("no code panics while it holds the relays")
    }

    fn confirmed(&self) -> MutexGuard<'_, Vec<(Instant, u64)>> {
        self.confirmed.lock().expect("no code panics while it holds the confirmations")
    }

    fn delay(&self) -> Duration {
        *self.delay.lock().expect("no code panics while it holds the delay")
    }

    fn bytes_per_second_max(&self) -> Option<u64> {
        match self.bytes_per_second_max.load(Ordering::SeqCst) {
            0 => None,
            limit => Some(limit),
        }
    }

    /// Reserves bandwidth for `bytes`, and returns when their transmission completes.
    fn leaves_at(&self, direction: Direction, bytes: usize) -> Instant {
        let now = Instant::now();
        let Some(limit) = self.bytes_per_second_max() else { return now };

        let mut per_direction = self.free_at.lock().expect("no code panics while it holds the times");
        let busy_until = &mut per_direction[direction as usize];
        let start = busy_until.map_or(now, |time| time.max(now));
        let end = start + Duration::from_secs_f64(bytes as f64 / limit as f64);
        *busy_until = Some(end);
        end
    }

    fn is_held(&self) -> bool {
        self.held.load(Ordering::SeqCst)
    }

    fn hold(&self) {
        self.held.store(true, Ordering::SeqCst);
    }

    fn cut(&self) {
        self.refuses.store(true, Ordering::SeqCst);
        self.end_all(Relay::reset);
    }

    fn end_all(&self, end: fn(&Relay)) {
        for relay in self.relays().drain(..) {
            if let Some(relay) = relay.upgrade() {
                end(&relay);
            }
        }
    }

    /// Returns how many of the requested bytes may pass before the trigger fires, and deducts them from its budget.
    fn allow(&self, direction: Direction, requested_bytes: usize) -> usize {
        let mut guard = self.fuse();
        let trigger = match guard.as_mut() {
            Some(trigger) if trigger.direction == direction => trigger,
            _ => return requested_bytes,
        };

        let allowed_bytes = requested_bytes.min(usize::try_from(trigger.bytes_left).unwrap_or(usize::MAX));
        trigger.bytes_left -= allowed_bytes as u64;
        allowed_bytes
    }

    /// Gives back bytes that were allowed but not written.
    fn give_back(&self, direction: Direction, bytes: usize) {
        if let Some(trigger) = self.fuse().as_mut()
            && trigger.direction == direction
        {
            trigger.bytes_left += bytes as u64;
        }
    }

    /// Runs the trigger's action, if no bytes are left. The trigger stays in place until [`Proxy::restore`], so
    /// that no byte passes on a connection that was opened in between.
    fn blow(&self) {
        let trigger = self.fuse();
        if let Some(Fuse { bytes_left: 0, then: action, .. }) = *trigger {
            action(self);
        }
    }
}

fn accept(port: &Port, upstream: SocketAddr, state: &Arc<Line>) {
    let mut listener = None;
    while !state.stopped.load(Ordering::SeqCst) {
        if state.absent.load(Ordering::SeqCst) {
            listener = None;
        } else if listener.is_none() {
            listener = Some(listen(port));
        }
        state.listens.store(listener.is_some(), Ordering::SeqCst);

        if let Some(listener) = &listener
            && let Ok((client, _)) = listener.accept()
        {
            // A client that cannot be served is reset. The client sees that, and so does the test.
            serve(client, upstream, state).ok();
        } else {
            std::thread::sleep(ACCEPT_POLL);
        }
    }
}

fn listen(port: &Port) -> TcpListener {
    let listener = port.listen();
    listener.set_nonblocking(true).expect("a listener can be made non-blocking");
    listener
}

fn serve(client: TcpStream, upstream: SocketAddr, state: &Arc<Line>) -> io::Result<()> {
    relay::reset_on_close(&client)?;
    if state.refuses.load(Ordering::SeqCst) {
        return Ok(());
    }

    let upstream = TcpStream::connect_timeout(&upstream, DIAL_LIMIT)?;
    state.accepted.fetch_add(1, Ordering::SeqCst);
    let relay = Relay::start(client, upstream, state)?;
    state.relays().push(relay);

    // A disconnect may have happened between the check above and the push.
    if state.refuses.load(Ordering::SeqCst) {
        state.end_all(Relay::reset);
    }
    Ok(())
}
