//! One Graphite endpoint: its connections and the evidence gathered from their responses. Does no I/O.
//!
//! The witness connects by hostname and the other connections reuse its address, so that all of them reach the same
//! host.

mod responses;
mod sending;

use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;
use topology::model::{Endpoint, GraphiteConfirm};

use super::connection::{Action, Connection, ConnectionId, Kind, Phase, Timer, is_within};
use super::hung::HungEndpoints;
use super::queue::Queue;
use super::server_event::ServerEvent;
use super::verdict::{LATE, PROVEN_AGE, SLOW};
use crate::fault::LinkFault;
use crate::window::Window;

/// How long a proxy without a backend is suspected after a connection is closed early.
const DOUBTED_FOR: Duration = Duration::from_secs(60);
/// How long a slow response or a pause is remembered.
const SLOW_FOR: Duration = Duration::from_secs(600);
/// Extra round trips that the window covers, to allow for connection setup and teardown.
const ROUND_TRIPS: u32 = 10;
/// How long Graphite should take to read a window, without the round trips.
const TARGET_READ_TIME: Duration = SLOW;
/// With strict ordering, Graphite is idle until each FIN is classified, so each connection carries more.
const ORDERED_TARGET_READ_TIME: Duration = TARGET_READ_TIME.saturating_mul(3);

/// The settings that all endpoints of a pool share.
#[derive(Debug, Clone, Copy)]
pub(super) struct Settings {
    pub(super) confirm: GraphiteConfirm,
    /// Maximum number of carriers per endpoint.
    pub(super) carriers_max: usize,
    pub(super) is_in_order: bool,
    /// Whether there are other endpoints that take over an endpoint's lines only after it has failed.
    pub(super) has_stand_ins: bool,
}

/// The lease queue that the endpoints read from, and the outputs that they produce.
pub(super) struct Work {
    pub(super) queue: Queue,
    pub(super) actions: Vec<(ConnectionId, Action)>,
    pub(super) errors: Vec<FailureReport>,
    pub(super) server_events: Vec<(Endpoint, ServerEvent)>,
    /// Whether any lines have made progress, even if no lease is complete.
    pub(super) has_progress: bool,
}

impl Work {
    pub(super) fn new(queue: Queue) -> Self {
        Self {
            queue,
            actions: Vec::new(),
            errors: Vec::new(),
            server_events: Vec::new(),
            has_progress: false,
        }
    }
}

/// A connection failure that the pool has yet to report.
pub(super) struct FailureReport {
    pub(super) error: String,
    pub(super) fault: LinkFault,
    /// How many chunks must be resent.
    pub(super) unconfirmed_chunks: usize,
}

/// A period in which Graphite did not read, and after which it resumed.
#[derive(Clone, Copy)]
struct ReadPause {
    duration: Duration,
    ended_at: Instant,
}

/// The connections to one endpoint, and the measurements that outlive them.
pub(super) struct Receiver {
    pub(super) endpoint: Endpoint,
    settings: Settings,
    hung: HungEndpoints,
    /// The position of this endpoint in the pool.
    index: usize,
    /// The serial number of the newest connection.
    last_serial: u64,
    pub(super) session: Session,
    window: Window,
    /// When the peer last closed a connection unprompted.
    ended_at: Option<Instant>,
    /// How long the previous witness stayed open.
    idle_lasted: Duration,
    /// When a close last suggested a proxy without a backend.
    doubted_at: Option<Instant>,
    /// When Graphite last sent a slow but valid response.
    slow_at: Option<Instant>,
    /// Graphite's last pause in reading.
    pause: Option<ReadPause>,
    /// The latency of the last valid response.
    answered_in: Option<Duration>,
    /// Whether lines timed out and none have been confirmed since. Probe responses then do not count as progress.
    is_overdue: bool,
    /// Whether the peer closed a connection on its first lines and none have been confirmed since.
    is_refusing: bool,
}

/// The per-session state of an endpoint.
#[derive(Default)]
pub(super) struct Session {
    connections: Vec<Connection>,
    pub(super) address: Option<SocketAddr>,
    /// When the endpoint is tried again, if it has failed.
    pub(super) retry_at: Option<Instant>,
    /// The earliest time at which carriers may be half-closed. Carbon's pickle port closes a connection as soon as it
    /// reads a line, which would look like a receipt. The first carrier therefore stays open until a probe shows that
    /// Graphite has read it.
    takes_lines_at: Option<Instant>,
    /// When the last probe ended.
    probed_at: Option<Instant>,
    /// The longest time that a probe has waited since the witness was opened.
    probe_waited: Duration,
    /// With `confirm: kernel`, when traffic failed over because Graphite stopped reading.
    hung_at: Option<Instant>,
    /// The minimum response latency.
    quickest: Option<Duration>,
}

impl Receiver {
    pub(super) fn new(
        index: usize,
        endpoint: Endpoint,
        settings: Settings,
        hung_endpoints: HungEndpoints,
    ) -> Self {
        Self {
            endpoint,
            settings,
            hung: hung_endpoints,
            index,
            last_serial: 0,
            session: Session::default(),
            window: Window::SMALL,
            ended_at: None,
            idle_lasted: Duration::ZERO,
            doubted_at: None,
            slow_at: None,
            pause: None,
            answered_in: None,
            is_overdue: false,
            is_refusing: false,
        }
    }

    /// Whether any connection has unconfirmed lines.
    pub(super) fn is_loaded(&self) -> bool {
        self.has(Connection::has_unconfirmed_lines)
    }

    /// Whether the endpoint is connected and has not failed.
    pub(super) fn is_up(&self, timer: &Timer) -> bool {
        if self.session.retry_at.is_some() {
            return false;
        }
        let Some(connection) = self.standing() else { return false };

        // A proxy without a backend also accepts connections, so while one is suspected, the connection must have
        // stayed open longer than such a proxy would allow.
        !self.is_doubted(timer.now) || timer.reached(connection.opened_at + PROVEN_AGE)
    }

    /// Whether the endpoint is in retry backoff, and has no lines left that it could still confirm.
    pub(super) fn is_down(&self) -> bool {
        self.session.retry_at.is_some() && !self.is_loaded()
    }

    /// Whether traffic should fail over to another endpoint. Opening the first connection does not count as a failure.
    pub(super) fn has_failed(&self, timer: &Timer) -> bool {
        self.session.retry_at.is_some() || (self.is_doubted(timer.now) && !self.is_up(timer))
    }

    /// Whether Graphite is considered hung. Its kernel still accepts connections, so only a response clears this state.
    /// With `confirm: kernel` there are no responses, so the state expires, at the latest with the session.
    pub(super) fn hangs(&self, now: Instant) -> bool {
        match self.settings.confirm {
            GraphiteConfirm::HalfClose => self.hung.contains(&self.endpoint),
            GraphiteConfirm::Kernel => is_within(self.session.hung_at, SLOW_FOR, now),
        }
    }

    /// Whether the endpoint is up and appears to be reading all lines sent to it.
    pub(super) fn is_reading(&self, timer: &Timer) -> bool {
        if !self.is_up(timer) || self.hangs(timer.now) {
            return false;
        }

        let has_late_lines = self
            .loaded()
            .filter_map(Connection::unread_since)
            .any(|unread_since| timer.reached(unread_since + LATE));
        !has_late_lines
    }

    /// The length of recent pauses after which Graphite resumed reading.
    pub(super) fn usual_pause(&self, now: Instant) -> Duration {
        match self.pause {
            Some(pause) if now < pause.ended_at + SLOW_FOR => pause.duration,
            _ => Duration::ZERO,
        }
    }

    /// Whether a pause has ended less than `max_age` before `now`.
    fn has_paused(&self, max_age: Duration, now: Instant) -> bool {
        is_within(self.pause.map(|pause| pause.ended_at), max_age, now)
    }

    fn is_doubted(&self, now: Instant) -> bool {
        is_within(self.doubted_at, DOUBTED_FOR, now)
    }

    /// Whether a connection was recently closed early while the witness stayed open. This happens behind a load
    /// balancer with one dead backend.
    fn doubts_carriers(&self, now: Instant) -> bool {
        let Some(suspected_at) = self.doubted_at else { return false };
        self.is_doubted(now) && self.standing().is_some_and(|witness| witness.opened_at < suspected_at)
    }

    fn probes(&self) -> impl Iterator<Item = &Connection> {
        self.session.connections.iter().filter(|connection| connection.kind == Kind::Probe)
    }

    /// When the oldest probe started waiting for its response.
    fn probing_since(&self) -> Option<Instant> {
        self.probes().filter_map(Connection::asked_since).min()
    }

    /// A lower bound on how long the peer keeps a half-closed connection open.
    fn half_closed_lasts(&self, now: Instant) -> Duration {
        match self.probing_since() {
            Some(probing_since) => self.session.probe_waited.max(now - probing_since),
            None => self.session.probe_waited,
        }
    }

    /// The carriers that have unconfirmed lines.
    fn loaded(&self) -> impl Iterator<Item = &Connection> {
        self.session.connections.iter().filter(|connection| connection.has_unconfirmed_lines())
    }

    /// The kind of connection that is kept open permanently.
    fn standing_kind(&self) -> Kind {
        match self.settings.confirm {
            GraphiteConfirm::HalfClose => Kind::Witness,
            GraphiteConfirm::Kernel => Kind::Carrier,
        }
    }

    fn standing(&self) -> Option<&Connection> {
        self.session.connections.iter().find(|connection| connection.is(self.standing_kind(), Phase::Open))
    }

    fn has(&self, predicate: impl Fn(&Connection) -> bool) -> bool {
        self.session.connections.iter().any(predicate)
    }

    fn find_connection_index(&self, predicate: impl Fn(&Connection) -> bool) -> Option<usize> {
        self.session.connections.iter().position(predicate)
    }

    /// The time in which Graphite should read a whole window.
    fn allowed(&self, now: Instant) -> Duration {
        let read_time = if self.settings.is_in_order { ORDERED_TARGET_READ_TIME } else { TARGET_READ_TIME };

        // While a dead backend is suspected, small carriers stay open for this long before their half-close.
        if self.doubts_carriers(now) {
            return read_time + PROVEN_AGE;
        }

        let round_trips = self.session.quickest.unwrap_or_default() * ROUND_TRIPS;
        read_time + round_trips.min(PROVEN_AGE)
    }

    fn dial(&mut self, role: Kind, context: &mut Work, now: Instant) {
        self.last_serial += 1;
        let id = ConnectionId { endpoint_index: self.index, serial: self.last_serial };

        // Reuse the address of the permanent connection, so that all connections reach the same host.
        let endpoint = match self.session.address {
            Some(address) if self.standing().is_some() => Endpoint::from(address),
            _ => self.endpoint.clone(),
        };

        self.session.connections.push(Connection::new(id, role, now));
        context.actions.push((id, Action::Dial(endpoint)));
    }

    fn report(&self, event: ServerEvent, context: &mut Work) {
        context.server_events.push((self.endpoint.clone(), event));
    }

    fn close(&mut self, index: usize, context: &mut Work) -> Connection {
        let connection = self.session.connections.remove(index);
        context.actions.push((connection.id, Action::Close));
        connection
    }
}
