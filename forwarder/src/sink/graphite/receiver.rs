//! One endpoint of a Graphite: its connections, and what their answers have shown. Pure.
//!
//! The witness dials the name, and the other connections dial the witness' address. So all of them lead to one host.

mod answers;
mod sending;

use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;
use topology::model::{Endpoint, GraphiteConfirm};

use super::connection::{Action, Connection, ConnectionId, Kind, Phase, Timer, is_within};
use super::queue::Queue;
use super::verdict::{LATE, RIPE, SLOW};
use crate::window::Window;

/// After a connection has ended young, the receiver suspects a proxy without a Graphite for this long.
const DOUBTED_FOR: Duration = Duration::from_secs(60);
/// A slow answer and a pause are remembered for this long.
const SLOW_FOR: Duration = Duration::from_secs(600);
/// A connection that is silent for this long may be stuck alone, so others may pass it.
const STUCK_AFTER: Duration = Duration::from_secs(60);
/// The window holds the lines of so many round trips more, because each connection needs some to begin and to end.
const ROUND_TRIPS: u32 = 10;

/// The settings that all receivers of a pool share.
#[derive(Debug, Clone, Copy)]
pub(super) struct Settings {
    pub(super) confirm: GraphiteConfirm,
    /// The most connections to one receiver that carry lines.
    pub(super) carriers_max: usize,
    pub(super) is_in_order: bool,
}

/// The leases that a receiver works on, and everything that it has to tell.
pub(super) struct Work {
    pub(super) queue: Queue,
    pub(super) actions: Vec<(ConnectionId, Action)>,
    /// Each with the number of pieces that it has cost.
    pub(super) errors: Vec<(String, usize)>,
    /// Whether lines have moved, even if no lease is complete.
    pub(super) has_progress: bool,
}

pub(super) struct Receiver {
    pub(super) endpoint: Endpoint,
    settings: Settings,
    last_id: ConnectionId,
    pub(super) session: Session,
    window: Window,
    /// When the peer last ended a connection by itself.
    ended_at: Option<Instant>,
    /// How long the last witness has lasted.
    idle_lasted: Duration,
    doubted_at: Option<Instant>,
    /// When Graphite last gave a slow answer that counted.
    slow_at: Option<Instant>,
    /// How long Graphite last read nothing, and when that ended.
    pause: Option<(Duration, Instant)>,
    /// How long the last answer that counted took.
    answered_in: Option<Duration>,
    /// Whether lines got no answer in time, and none were confirmed since. Answers to probes are then no progress.
    is_overdue: bool,
    /// Whether the peer has closed a connection at its first lines, and none were confirmed since.
    is_refusing: bool,
}

/// The part of a receiver that ends with the session.
#[derive(Default)]
pub(super) struct Session {
    connections: Vec<Connection>,
    pub(super) address: Option<SocketAddr>,
    /// When the receiver is tried again, if it has failed.
    pub(super) retry_at: Option<Instant>,
    /// From when on carriers may be half-closed. Carbon's port for pickles closes a connection as soon as it reads a line,
    /// which would look like an answer. So the first carrier stays open until a probe shows that Graphite has read it.
    takes_lines_at: Option<Instant>,
    /// When the last probe ended.
    probed_at: Option<Instant>,
    /// The longest time that a probe has waited since the witness was opened.
    probe_waited: Duration,
    /// The time of the quickest answer.
    quickest: Option<Duration>,
}

impl Receiver {
    pub(super) fn new(number: usize, endpoint: Endpoint, settings: Settings) -> Self {
        Self {
            endpoint,
            settings,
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

    /// Whether it has lines that are not confirmed.
    pub(super) fn is_loaded(&self) -> bool {
        self.loaded().next().is_some()
    }

    /// Whether it is connected and has not failed. A proxy without a Graphite accepts connections, too. So while there is
    /// doubt, the connection must have outlasted those of such a proxy.
    pub(super) fn is_up(&self, timer: &Timer) -> bool {
        let has_lasted =
            |first: &Connection| !self.is_doubted(timer.now) || timer.reached(first.opened_at + RIPE);
        self.session.retry_at.is_none() && self.standing().is_some_and(has_lasted)
    }

    /// Whether it is up, and has no lines that it does not seem to read.
    pub(super) fn is_reading(&self, timer: &Timer) -> bool {
        let is_quiet = |since: Instant| timer.reached(since + LATE);
        self.is_up(timer) && !self.loaded().filter_map(unread_since).any(is_quiet)
    }

    /// How long Graphite has lately read nothing, and then went on.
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

    /// Whether a connection has lately ended young while the witness stayed open. A balancer with one dead Graphite does that.
    fn doubts_carriers(&self, now: Instant) -> bool {
        self.is_doubted(now) && self.standing().is_some_and(|it| Some(it.opened_at) < self.doubted_at)
    }

    fn probes(&self) -> impl Iterator<Item = &Connection> {
        self.session.connections.iter().filter(|connection| connection.kind == Kind::Probe)
    }

    /// Since when the oldest probe waits for its answer.
    fn probing_since(&self) -> Option<Instant> {
        self.probes().filter_map(Connection::asked_since).min()
    }

    /// The peer leaves a half-closed connection open for at least this long.
    fn half_closed_lasts(&self, now: Instant) -> Duration {
        self.session.probe_waited.max(now - self.probing_since().unwrap_or(now))
    }

    fn loaded(&self) -> impl Iterator<Item = &Connection> {
        self.session.connections.iter().filter(|connection| connection.loaded_at().is_some())
    }

    /// The kind of the connection that is always open.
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
        // In strict order, Graphite is idle until each verdict. So each connection carries more.
        let queued = if self.settings.is_in_order { SLOW * 3 } else { SLOW };
        let round_trips = self.session.quickest.unwrap_or_default() * ROUND_TRIPS;
        queued + if self.doubts_carriers(now) { RIPE } else { RIPE.min(round_trips) }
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

    fn close(&mut self, index: usize, work: &mut Work) -> Connection {
        let connection = self.session.connections.remove(index);
        work.actions.push((connection.id, Action::Close));
        connection
    }
}

/// Since when nothing shows that Graphite reads the lines of `connection`.
fn unread_since(connection: &Connection) -> Option<Instant> {
    connection.silent_since().map(|since| since.max(connection.probed_at.unwrap_or(since)))
}
