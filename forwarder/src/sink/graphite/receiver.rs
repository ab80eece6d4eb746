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

/// The settings that all receivers of a pool share.
#[derive(Debug, Clone, Copy)]
pub(super) struct Settings {
    pub(super) confirm: GraphiteConfirm,
    /// Maximum number of carriers per receiver.
    pub(super) carriers_max: usize,
    pub(super) is_in_order: bool,
    /// Whether there are other receivers that take over a receiver's lines only after it has failed.
    pub(super) has_stand_ins: bool,
}

/// The lease queue that receivers read from, and the outputs that they produce.
pub(super) struct Work {
    pub(super) queue: Queue,
    pub(super) actions: Vec<(ConnectionId, Action)>,
    /// Errors, each with the number of pieces lost.
    pub(super) errors: Vec<(String, LinkFault, usize)>,
    pub(super) server_events: Vec<(Endpoint, ServerEvent)>,
    /// Whether any lines have made progress, even if no lease is complete.
    pub(super) has_progress: bool,
}

pub(super) struct Receiver {
    pub(super) endpoint: Endpoint,
    settings: Settings,
    hung: HungEndpoints,
    last_id: ConnectionId,
    pub(super) session: Session,
    window: Window,
    /// When the peer last closed a connection unprompted.
    ended_at: Option<Instant>,
    /// How long the previous witness stayed open.
    idle_lasted: Duration,
    doubted_at: Option<Instant>,
    /// When Graphite last sent a slow but valid response.
    slow_at: Option<Instant>,
    /// The length and end time of Graphite's last pause in reading.
    pause: Option<(Duration, Instant)>,
    /// The latency of the last valid response.
    answered_in: Option<Duration>,
    /// Whether lines timed out and none have been confirmed since. Probe responses then do not count as progress.
    is_overdue: bool,
    /// Whether the peer closed a connection on its first lines and none have been confirmed since.
    is_refusing: bool,
}

/// The per-session state of a receiver.
#[derive(Default)]
pub(super) struct Session {
    connections: Vec<Connection>,
    pub(super) address: Option<SocketAddr>,
    /// When the receiver is tried again, if it has failed.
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
    pub(super) fn new(number: usize, endpoint: Endpoint, settings: Settings, hung: HungEndpoints) -> Self {
        Self {
            endpoint,
            settings,
            hung,
            last_id: (number, 0),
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

    /// Whether the receiver has unconfirmed lines.
    pub(super) fn is_loaded(&self) -> bool {
        self.loaded().next().is_some()
    }

    /// Whether the receiver is connected and has not failed. A proxy without a backend also accepts connections, so
    /// while one is suspected, the connection must have stayed open longer than such a proxy would allow.
    pub(super) fn is_up(&self, timer: &Timer) -> bool {
        let has_lasted =
            |first: &Connection| !self.is_doubted(timer.now) || timer.reached(first.opened_at + PROVEN_AGE);
        self.session.retry_at.is_none() && self.standing().is_some_and(has_lasted)
    }

    /// Whether traffic should fail over to another receiver. Opening the first connection does not count as a failure.
    pub(super) fn has_failed(&self, timer: &Timer) -> bool {
        self.session.retry_at.is_some() || self.is_doubted(timer.now) && !self.is_up(timer)
    }

    /// Whether Graphite is considered hung. Its kernel still accepts connections, so only a response clears this state.
    /// With `confirm: kernel` there are no responses, so the state expires, at the latest with the session.
    pub(super) fn hangs(&self, now: Instant) -> bool {
        match self.settings.confirm {
            GraphiteConfirm::HalfClose => self.hung.contains(&self.endpoint),
            GraphiteConfirm::Kernel => is_within(self.session.hung_at, SLOW_FOR, now),
        }
    }

    /// Whether the receiver is up and appears to be reading all lines sent to it.
    pub(super) fn is_reading(&self, timer: &Timer) -> bool {
        let is_quiet = |since: Instant| timer.reached(since + LATE);
        self.is_up(timer) && !self.hangs(timer.now) && !self.loaded().filter_map(unread_since).any(is_quiet)
    }

    /// The length of recent pauses after which Graphite resumed reading.
    pub(super) fn usual_pause(&self, now: Instant) -> Duration {
        self.pause.filter(|&(_, at)| now < at + SLOW_FOR).map_or(Duration::ZERO, |(pause, _)| pause)
    }

    /// Whether a pause has ended less than `time` before `now`.
    fn has_paused(&self, time: Duration, now: Instant) -> bool {
        is_within(self.pause.map(|(_, ended)| ended), time, now)
    }

    fn is_doubted(&self, now: Instant) -> bool {
        is_within(self.doubted_at, DOUBTED_FOR, now)
    }

    /// Whether a connection was recently closed early while the witness stayed open. This happens behind a load
    /// balancer with one dead backend.
    fn doubts_carriers(&self, now: Instant) -> bool {
        self.is_doubted(now) && self.standing().is_some_and(|it| Some(it.opened_at) < self.doubted_at)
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
        self.session.probe_waited.max(now - self.probing_since().unwrap_or(now))
    }

    fn loaded(&self) -> impl Iterator<Item = &Connection> {
        self.session.connections.iter().filter(|connection| connection.loaded_at().is_some())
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

    fn has(&self, is_wanted: impl Fn(&Connection) -> bool) -> bool {
        self.session.connections.iter().any(is_wanted)
    }

    /// The time in which Graphite should read a whole window.
    fn allowed(&self, now: Instant) -> Duration {
        // With strict ordering, Graphite is idle while each verdict is pending, so each connection carries more.
        let queued = if self.settings.is_in_order { SLOW * 3 } else { SLOW };
        let round_trips = self.session.quickest.unwrap_or_default() * ROUND_TRIPS;
        queued + if self.doubts_carriers(now) { PROVEN_AGE } else { PROVEN_AGE.min(round_trips) }
    }

    fn dial(&mut self, kind: Kind, work: &mut Work, now: Instant) {
        self.last_id.1 += 1;
        let endpoint = match self.session.address.filter(|_| self.standing().is_some()) {
            Some(address) => Endpoint::from(address),
            None => self.endpoint.clone(),
        };
        self.session.connections.push(Connection::new(self.last_id, kind, now));
        work.actions.push((self.last_id, Action::Dial(endpoint)));
    }

    fn report(&self, event: ServerEvent, work: &mut Work) {
        work.server_events.push((self.endpoint.clone(), event));
    }

    fn close(&mut self, index: usize, work: &mut Work) -> Connection {
        let connection = self.session.connections.remove(index);
        work.actions.push((connection.id, Action::Close));
        connection
    }
}

/// The time of the last evidence that Graphite is reading the pending lines of `connection`.
fn unread_since(connection: &Connection) -> Option<Instant> {
    connection.silent_since().map(|since| since.max(connection.probed_at.unwrap_or(since)))
}
