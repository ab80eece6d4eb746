//! One Graphite endpoint: its connections and the evidence gathered from their responses. Does no I/O.
//!
//! The witness connects by hostname and the other connections reuse its address, so that all of them reach the same
//! host.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;
use topology::model::{Endpoint, GraphiteConfirm};

use super::connection::{
    Action, Connection, ConnectionId, Input, Kind, Phase, Request, Timer, Write, is_within,
};
use super::queue::Queue;
use super::verdict::{
    Evidence, Fin, GIVES_UP, LATE, Loss, PROVEN_AGE, PUNCTUAL, READ_AHEAD_BYTES, SETTLES, SLOW, judge,
};
use crate::batch::BATCH_RAW_BYTES_MAX;
use crate::duration::Rounded;
use crate::fault::LinkFault;
use crate::window::{Answer, FIRST_BYTES, Window};

/// How long a proxy without a backend is suspected after a connection is closed early.
const DOUBTED_FOR: Duration = Duration::from_secs(60);
/// How long a slow response or a pause is remembered.
const SLOW_FOR: Duration = Duration::from_secs(600);
/// A connection that is silent for this long may be the only one stuck, so others may overtake it.
const STUCK_AFTER: Duration = Duration::from_secs(60);
/// Extra round trips that the window covers, to allow for connection setup and teardown.
const ROUND_TRIPS: u32 = 10;
/// How long a half-close may be pending before a probe is sent. Also the delay between a probe's response and the next
/// probe.
const PROBE_AFTER: Duration = Duration::from_secs(2);
/// Once a carrier has waited this long, probes repeat one of its lines, so that one completes before the FIN is late.
const VOUCH_AFTER: Duration = Duration::from_secs(7);
/// The minimum interval between half-closes once the source has stopped. Each receipt frees capacity for a few more
/// lines, which would otherwise get their own connection.
const ASKED_APART: Duration = Duration::from_millis(10);
/// Maximum number of outstanding probes.
const PROBES_MAX: usize = 3;
/// The response timeout for a connection with lines. A consumer must return its messages after 19 minutes.
const PATIENCE: Duration = Duration::from_secs(15 * 60);
/// The response timeout if Graphite is reading other connections but not this one.
const PATIENCE_BESIDE_OTHERS: Duration = Duration::from_secs(30);
/// How long a failed receiver is avoided. If all receivers have failed, the session closes immediately.
const AVOIDED_FOR: Duration = Duration::from_secs(30);
/// A peer that closes a connection before this age may be a proxy without a backend. A later close is an idle timeout.
const YOUNG: Duration = Duration::from_secs(30);
/// A non-empty probe counts as evidence only if it completes within this time. Otherwise Graphite may have been stuck.
const VOUCHED_WITHIN: Duration = Duration::from_secs(2);
/// A pickle port closes the connection on receiving these bytes, while a plaintext port ignores them. Sending them on
/// the witness shows whether the port or a batch is causing failures. Strict ordering needs this, because it cannot
/// send another batch to find out.
const EMPTY_LINES: &[u8] = b"\n\n\n\n";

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
    /// Whether any lines have made progress, even if no lease is complete.
    pub(super) has_progress: bool,
}

pub(super) struct Receiver {
    pub(super) endpoint: Endpoint,
    settings: Settings,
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
    /// When traffic failed over because Graphite stopped reading. Cleared when it responds.
    hung_at: Option<Instant>,
    /// The minimum response latency.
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
    /// With `confirm: kernel` there are no responses, and the state expires instead.
    pub(super) fn hangs(&self, now: Instant) -> bool {
        let has_answers = self.settings.confirm == GraphiteConfirm::HalfClose;
        self.session.hung_at.is_some_and(|at| has_answers || now < at + SLOW_FOR)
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

/// Opens connections, writes lines to them, and half-closes them.
impl Receiver {
    /// The bytes sent to Graphite that are awaiting a response.
    fn in_flight(&self, timer: &Timer) -> usize {
        let counts = |since: Instant| self.settings.is_in_order || !timer.reached(since + STUCK_AFTER);
        self.loaded()
            .filter(|it| it.silent_since().is_some_and(counts))
            .map(|connection| connection.bytes)
            .sum()
    }

    /// The carrier that is accepting lines, or will be once its socket is writable.
    fn current(&self) -> Option<usize> {
        let takes_lines = |it: &Connection| it.is(Kind::Carrier, Phase::Open) && !it.is_full();
        let open = self.session.connections.iter().enumerate().filter(|(_, it)| takes_lines(it));
        open.min_by_key(|(_, it)| (it.is_writing, it.loaded_at().is_none())).map(|(index, _)| index)
    }

    /// How many bytes the receiver can accept now, or as soon as a carrier is connected.
    pub(super) fn room(&self, timer: &Timer) -> usize {
        let Settings { confirm, carriers_max, is_in_order, .. } = self.settings;
        let current = self.current().map(|index| &self.session.connections[index]);
        let in_flight = self.in_flight(timer);
        let left = self.window.bytes().saturating_sub(in_flight);
        // If all carriers are stuck, allow one more to overtake them.
        let carriers_max = carriers_max + usize::from(in_flight == 0 && !is_in_order);
        let carriers = self.loaded().filter(|it| is_in_order || it.silent_since().is_some()).count();
        let room = match (confirm, current.filter(|it| it.loaded_at().is_some())) {
            (GraphiteConfirm::HalfClose, Some(current)) if current.is_writing => 0,
            // A carrier may always fill its share, so that a backlog needs few connections.
            (GraphiteConfirm::HalfClose, Some(current)) => current.share.0 - current.bytes,
            (GraphiteConfirm::Kernel, Some(current)) if !current.is_writing => left,
            _ if carriers >= carriers_max => 0,
            _ => left,
        };
        if self.is_up(timer) { room.min(BATCH_RAW_BYTES_MAX) } else { 0 }
    }

    /// Writes queued lines up to the available capacity, or opens a carrier for them.
    pub(super) fn feed(&mut self, work: &mut Work, timer: &Timer) {
        let Some(index) = self.current().filter(|&index| !self.session.connections[index].is_writing) else {
            return self.dial_carrier(work, timer.now);
        };
        let (window, mut room, in_flight) = (self.window.bytes(), self.room(timer), self.in_flight(timer));
        let connection = &mut self.session.connections[index];
        if connection.loaded_at().is_none() && self.settings.confirm == GraphiteConfirm::HalfClose {
            connection.share = ((window / self.settings.carriers_max).max(window.min(FIRST_BYTES)), window);
            room = connection.share.0.min(BATCH_RAW_BYTES_MAX);
        }
        let (mut text, mut pieces) = (Vec::new(), Vec::new());
        while text.len() < room
            && let Some(place) = work.queue.next_for(self.last_id.0)
        {
            pieces.extend(work.queue.take_piece(place, room - text.len(), &mut text));
        }
        if text.is_empty() {
            // Graphite cannot represent any of these lines.
            return pieces.iter().for_each(|piece| work.queue.confirm(piece));
        }
        let bytes = text.len();
        connection.writes.push_back(Write { pieces, at: timer.now, bytes, in_flight: in_flight + bytes });
        work.actions.push(connection.write(text, timer.now));
        if connection.is_full() {
            self.dial_carrier(work, timer.now);
        }
    }

    fn dial_carrier(&mut self, work: &mut Work, now: Instant) {
        if self.has(|it| it.kind == Kind::Carrier && it.loaded_at().is_none()) {
            return;
        }
        // The first carrier waits for a probe. A Graphite that limits its connections must serve that probe first.
        let is_first =
            self.settings.confirm == GraphiteConfirm::HalfClose && self.session.takes_lines_at.is_none();
        if is_first && self.probes().next().is_none() {
            self.dial(Kind::Probe, work, now);
        }
        self.dial(Kind::Carrier, work, now);
    }

    /// Writes a line to a new probe if a FIN is about to be late although empty probes complete immediately.
    fn load_probe(&mut self, index: usize, work: &mut Work, now: Instant) {
        if self.probes().count() > 1 || self.has_paused(PROBE_AFTER + SLOW, now) {
            return;
        }
        let needs_line = |it: &&Connection| {
            it.asked_since().is_some_and(|at| now >= at + VOUCH_AFTER)
                && !is_within(it.vouched_at, PROVEN_AGE, now)
        };
        let line = self.loaded().find(needs_line).and_then(|it| work.queue.line_to_repeat(it.pieces()));
        if let Some(line) = line {
            work.actions.push(self.session.connections[index].write(line, now));
        }
    }

    /// Half-closes the carriers that are full or old. If the source `has_stopped`, it also half-closes younger ones.
    pub(super) fn ask(&mut self, has_stopped: bool, work: &mut Work, timer: &Timer) {
        let needs_answer = self.is_loaded() || self.hangs(timer.now);
        let may_ask = self.session.takes_lines_at.is_some_and(|at| timer.reached(at));
        // A proxy sends its own FIN if the half-close arrives before it has connected to Graphite.
        let probe_idles = self.session.takes_lines_at.map_or(Duration::ZERO, |_| SETTLES);
        let is_doubted = self.doubts_carriers(timer.now);
        let asked_at = |it: &Connection| match it.phase {
            Phase::Asked(at) | Phase::Answered(at, _) => Some(at),
            Phase::Dialling | Phase::Open => None,
        };
        let has_stopped = has_stopped
            && self.loaded().filter_map(asked_at).max().is_none_or(|at| timer.reached(at + ASKED_APART));
        for connection in &mut self.session.connections {
            let is_due = match (connection.kind, connection.loaded_at()) {
                _ if connection.phase != Phase::Open || connection.is_writing => false,
                (Kind::Probe, _) => needs_answer && timer.reached(connection.opened_at + probe_idles),
                (Kind::Carrier, Some(loaded_at)) if may_ask => {
                    let is_done =
                        connection.is_full() || has_stopped || timer.reached(loaded_at + PROVEN_AGE);
                    let is_older = |age| timer.reached(connection.opened_at + age);
                    // Without this wait, the FIN from a proxy that gives up could look like a prompt response.
                    let is_unclear =
                        is_older(GIVES_UP - SLOW) && !is_older(GIVES_UP + PUNCTUAL + connection.round_trip);
                    is_done
                        && (connection.bytes >= READ_AHEAD_BYTES
                            || is_older(PROVEN_AGE)
                            || !is_doubted && !is_unclear)
                }
                _ => false,
            };
            if is_due {
                connection.phase = Phase::Asked(timer.now);
                connection.sends(timer.now);
                work.actions.push((connection.id, Action::Use(Request::HalfClose)));
            }
        }
    }

    /// Opens missing connections, closes an unused one, and queries the kernel for bytes in transit.
    pub(super) fn maintain(&mut self, work: &mut Work, timer: &Timer) {
        let kind = self.standing_kind();
        if self.session.retry_at.is_none_or(|at| timer.reached(at)) {
            if self.standing().is_some() {
                self.session.retry_at = None;
            } else if !self.has(|it| it.is(kind, Phase::Dialling)) {
                self.dial(kind, work, timer.now);
            }
        }
        if kind == Kind::Witness {
            if self.needs_probe(timer) {
                self.dial(Kind::Probe, work, timer.now);
            }
            // An idle timeout could fire on an old carrier just as it is half-closed.
            let is_stale = |it: &Connection| match (it.kind, it.phase) {
                (Kind::Carrier, Phase::Open) => it.bytes == 0 && timer.reached(it.opened_at + LATE),
                (Kind::Probe, Phase::Open) => !self.is_loaded() && timer.reached(it.opened_at + SLOW),
                _ => false,
            };
            if let Some(index) = self.session.connections.iter().position(is_stale) {
                self.close(index, work);
            }
        }
        for connection in &self.session.connections {
            let every = match (kind, connection.loaded_at()) {
                // The TCP acknowledgement is the receipt. Poll for it less often the longer the lines wait.
                (Kind::Carrier, Some(at)) => ((connection.state.1.max(at) - at) / 4).clamp(SLOW / 1000, SLOW),
                _ if connection.is_sending && !matches!(connection.phase, Phase::Answered(..)) => SLOW,
                _ => continue,
            };
            if timer.reached(connection.state.1 + every) {
                work.actions.push((connection.id, Action::Use(Request::State)));
            }
        }
    }

    fn needs_probe(&self, timer: &Timer) -> bool {
        let has_rested = |time| self.session.probed_at.is_none_or(|at| timer.reached(at + time));
        let is_first = self.session.takes_lines_at.is_none();
        let is_reason = |it: &Connection| match it.phase {
            Phase::Open => {
                let is_blocked =
                    it.is_writing && it.silent_since().is_some_and(|at| timer.reached(at + LATE));
                (is_first || is_blocked) && has_rested(PROBE_AFTER)
            }
            Phase::Asked(at) => timer.reached(at + PROBE_AFTER) && has_rested(PROBE_AFTER),
            Phase::Dialling | Phase::Answered(..) => false,
        };
        // A single probe may be stuck, for example on one backend of a load balancer.
        self.standing().is_some()
            && self.probes().all(|it| timer.reached(it.opened_at + PROVEN_AGE))
            && self.probes().count() < PROBES_MAX
            && (self.loaded().any(is_reason) || self.hangs(timer.now) && has_rested(LATE))
    }
}

/// Converts Graphite's responses into receipts, losses, and evidence for verdicts.
impl Receiver {
    pub(super) fn handle(&mut self, id: ConnectionId, input: Input, work: &mut Work, now: Instant) {
        let Some(index) = self.session.connections.iter().position(|it| it.id == id) else { return };
        let is_first =
            self.standing().is_none() && self.session.connections[index].kind == self.standing_kind();
        let connection = &mut self.session.connections[index];
        match (input, connection.phase) {
            (Input::Opened(address), _) => {
                connection.round_trip = now - connection.opened_at;
                (connection.phase, connection.opened_at) = (Phase::Open, now);
                if is_first {
                    if self.is_refusing && self.settings.is_in_order && connection.kind == Kind::Witness {
                        work.actions.push(connection.write(EMPTY_LINES.to_vec(), now));
                    }
                    self.connected(address, work, now);
                } else if connection.kind == Kind::Probe {
                    self.load_probe(index, work, now);
                }
            }
            (Input::Written, _) => connection.is_writing = false,
            (Input::State(state), _) if state.has_vanished() => self.lose(index, Loss::Vanished, work, now),
            (Input::State(state), _) => {
                work.has_progress |= connection.note(state, now);
                // On a slow path, a probe can overtake the first lines, and then proves nothing about them. An empty
                // send queue also shows delivery, where an emulator such as qemu-user provides no TCP statistics.
                if connection.loaded_at().is_some() && connection.is_sending && !state.has_delivered() {
                    self.session.takes_lines_at.take_if(|at| now < *at);
                }
                if self.settings.confirm == GraphiteConfirm::Kernel {
                    self.confirm_acknowledged(index, work, now);
                }
            }
            (Input::Fin, Phase::Asked(at)) => {
                connection.phase = Phase::Answered(at, now);
                let is_prompt = now < at + connection.round_trip + SETTLES;
                self.session.quickest = self.session.quickest.into_iter().chain([now - at]).min();
                if let Some(answer) = connection.answer(now) {
                    work.actions.push((id, Action::Close));
                    self.window.answered(answer, self.allowed(now));
                } else {
                    let probe = self.close(index, work);
                    self.probed(&probe, at, work, now);
                }
                if is_prompt {
                    self.note_passed(at, now);
                }
            }
            (Input::Fin, _) => self.lose(index, Loss::ClosedEarly, work, now),
            (Input::Lost(loss), _) => self.lose(index, loss, work, now),
        }
    }

    /// Handles a newly opened permanent connection. If the hostname resolved to a new address, it cannot be a witness
    /// for the existing connections.
    fn connected(&mut self, address: SocketAddr, work: &mut Work, now: Instant) {
        if self.session.address.replace(address).is_some_and(|before| before != address) {
            let kind = self.standing_kind();
            while let Some(index) = self.session.connections.iter().position(|it| it.kind != kind) {
                self.lose(index, Loss::Unwitnessed, work, now);
            }
        }
        self.session.retry_at = None;
        self.session.takes_lines_at = None;
        self.session.probe_waited = Duration::ZERO;
    }

    /// Handles the response to a probe that was half-closed at `asked_at`.
    fn probed(&mut self, probe: &Connection, asked_at: Instant, work: &mut Work, now: Instant) {
        let fin = probe.fin(asked_at, now);
        let waited = fin.answered_in;
        // A timeout closes every probe after the same delay, so a late response counts only if another probe has waited
        // longer. A carrier cannot prove this, because a proxy resets its timer while it forwards data.
        let may_be_timeout = waited >= LATE && waited + SLOW > self.half_closed_lasts(now);
        self.session.probed_at = Some(now);
        self.session.probe_waited = self.session.probe_waited.max(waited);
        if fin.may_have_given_up() {
            return;
        }
        let older = self.loaded().find(|it| it.phase == Phase::Open && it.loaded_at() <= Some(asked_at));
        if let Some(carrier) = older.filter(|_| self.session.takes_lines_at.is_none()) {
            work.actions.push((carrier.id, Action::Use(Request::State)));
            self.session.takes_lines_at = Some(now + SETTLES);
        }
        work.has_progress |= self.is_loaded() && !self.is_overdue;
        if may_be_timeout {
            return;
        }
        self.session.hung_at = None;
        let vouches = probe.bytes > 0 && waited < VOUCHED_WITHIN + probe.round_trip;
        let was_waiting =
            |it: &&mut Connection| !matches!(it.phase, Phase::Answered(_, at) if now > at + SETTLES);
        for connection in
            self.session.connections.iter_mut().filter(|it| it.loaded_at().is_some()).filter(was_waiting)
        {
            connection.probed_at = Some(now);
            connection.vouched_at = vouches.then_some(now).or(connection.vouched_at);
        }
        if probe.bytes == 0 && waited >= probe.round_trip + SETTLES {
            self.paused(waited, now);
        }
    }

    /// Marks the connections overtaken by a prompt response to the half-close at `asked_at`. A single Graphite server
    /// would have responded to every older probe first.
    fn note_passed(&mut self, asked_at: Instant, now: Instant) {
        let is_older = |it: &Connection| it.asked_since().is_some_and(|at| at + SLOW <= asked_at);
        if self.probes().any(|it| it.bytes == 0 && is_older(it)) {
            for connection in self.session.connections.iter_mut().filter(|it| is_older(it)) {
                connection.passed_at.get_or_insert(now);
            }
        }
    }

    /// Records that Graphite has resumed reading after a pause of length `time`.
    fn paused(&mut self, time: Duration, now: Instant) {
        self.slow_at = Some(now);
        self.pause = Some((time.max(self.usual_pause(now) / 2), now));
    }

    fn confirm_acknowledged(&mut self, index: usize, work: &mut Work, now: Instant) {
        // A pickle port also acknowledges the first lines before it closes the connection.
        if now < *self.session.takes_lines_at.get_or_insert(now + SETTLES) {
            return;
        }
        while let Some(Write { pieces, at, bytes, in_flight }) =
            self.session.connections[index].take_acknowledged()
        {
            self.window.answered(Answer { bytes, in_flight, took: now - at }, self.allowed(now));
            pieces.iter().for_each(|piece| work.queue.confirm(piece));
            work.has_progress = true;
        }
    }

    /// Classifies the FINs that have settled, and abandons connections that have timed out. `has_other` is whether
    /// another receiver is reading.
    pub(super) fn settle(&mut self, has_other: bool, work: &mut Work, timer: &Timer) {
        let mut index = 0;
        while let Some(connection) = self.session.connections.get(index) {
            match (connection.phase, self.exceeded_patience(connection, has_other, timer)) {
                (Phase::Answered(asked_at, at), _) if timer.reached(at + SETTLES) => {
                    index += usize::from(!self.judge(index, connection.fin(asked_at, at), at, work, timer));
                }
                (_, Some(loss)) => self.lose(index, loss, work, timer.now),
                (Phase::Asked(at), _)
                    if connection.kind == Kind::Probe && timer.reached(at + PATIENCE / 3) =>
                {
                    self.close(index, work);
                }
                _ => index += 1,
            }
        }
    }

    /// Returns the error for `connection` if its lines have timed out.
    fn exceeded_patience(&self, connection: &Connection, has_other: bool, timer: &Timer) -> Option<Loss> {
        let (since, now) = (connection.silent_since()?, timer.now);
        let pause = self.usual_pause(now);
        let waited = |since: Instant, time: Duration| timer.reached(since + time).then_some(time);
        // Detect a load balancer with one hung backend. A server that resumes after a pause may also respond out of
        // order, so exclude that case.
        let passed_at = connection.passed_at.filter(|_| pause.is_zero());
        let silent = waited(since, PATIENCE)
            .or_else(|| waited(passed_at?.max(since), LATE))
            // This receiver has stopped reading, but another has not.
            .or_else(|| waited(unread_since(connection).filter(|_| has_other)?, PATIENCE_BESIDE_OTHERS));
        // Carbon can lose track of a connection that arrived just as its cache filled up, while serving all others.
        let may_be_forgotten = pause >= SLOW && is_within(connection.probed_at, PROVEN_AGE, now);
        let went_on_at = self.pause.filter(|_| may_be_forgotten).map(|(_, ended)| since.max(ended));
        let forgotten =
            || waited(went_on_at?, PATIENCE_BESIDE_OTHERS + 2 * self.answered_in.unwrap_or(PATIENCE));
        silent.map(Loss::Silent).or_else(|| forgotten().map(Loss::Forgotten))
    }

    /// Classifies a FIN received `at` this time. Returns `false` if the verdict must wait for a probe.
    fn judge(&mut self, index: usize, fin: Fin, at: Instant, work: &mut Work, timer: &Timer) -> bool {
        let now = timer.now;
        let connection = &self.session.connections[index];
        let witnessed_for = self.standing().and_then(|witness| at.checked_duration_since(witness.opened_at));
        let other_ended = is_within(self.ended_at.filter(|&ended| ended > connection.opened_at), SETTLES, at);
        let evidence = Evidence {
            runs: witnessed_for.is_some() && !other_ended,
            idle_lasts: witnessed_for.unwrap_or_default().max(self.idle_lasted.saturating_sub(SLOW)),
            half_closed_lasts: self.half_closed_lasts(now),
            is_slow: is_within(self.slow_at, SLOW_FOR, now),
            is_doubted: self.doubts_carriers(now) || witnessed_for < Some(fin.age) && fin.age < PROVEN_AGE,
            // Once empty probes complete immediately again, only a non-empty probe shows that Graphite is reading.
            has_paused: self.has_paused((fin.quiet_for + SETTLES).clamp(PROVEN_AGE, LATE), at),
            is_vouched_for: is_within(connection.vouched_at, LATE, at),
        };
        // A probe that started before the FIN may still rule out a timeout by waiting longer.
        let may_be_outlasted = |since| since <= at && !timer.reached(since + fin.outlasted_after());
        match judge(fin, evidence) {
            Ok(()) => self.confirm(index, fin, work, now),
            Err(Loss::Late | Loss::Unvouched) if self.probing_since().is_some_and(may_be_outlasted) => {
                return false;
            }
            Err(loss) => {
                tracing::debug!(?fin, ?evidence, "FIN not accepted as a receipt");
                self.lose(index, loss, work, now);
            }
        }
        true
    }

    fn confirm(&mut self, index: usize, fin: Fin, work: &mut Work, now: Instant) {
        if fin.quiet_for >= LATE {
            self.paused(fin.quiet_for, now);
        }
        let connection = self.close(index, work);
        if matches!(connection.phase, Phase::Answered(asked_at, at) if at >= asked_at + SLOW) {
            self.slow_at = Some(now);
        }
        connection.into_pieces().iter().for_each(|piece| work.queue.confirm(piece));
        (self.session.retry_at, self.answered_in) = (None, Some(fin.answered_in));
        (self.is_overdue, self.is_refusing) = (false, false);
        self.session.hung_at = None;
        work.has_progress = true;
    }

    /// Closes a connection without a receipt. Its lines will be resent.
    fn lose(&mut self, index: usize, loss: Loss, work: &mut Work, now: Instant) {
        let connection = self.close(index, work);
        let age = now - connection.opened_at;
        tracing::debug!(endpoint = %self.endpoint, kind = ?connection.kind, connection.bytes, age = %Rounded(age), %loss, "connection closed");
        if loss.is_by_peer() {
            self.ended_at = Some(now);
        }
        if loss.is_by_peer() && age < YOUNG || matches!(loss, Loss::Proxy) && !self.is_doubted(now) {
            self.doubted_at = Some(now);
        }
        match (connection.kind, &loss) {
            (Kind::Probe, _) => return self.session.probed_at = Some(now),
            (Kind::Witness, _) if loss.is_by_peer() => self.idle_lasted = age,
            (Kind::Carrier, Loss::Late | Loss::Unvouched | Loss::Silent(_) | Loss::Forgotten(_)) => {
                self.window.overdue(connection.bytes);
                self.is_overdue = true;
            }
            _ => {}
        }
        // Closing an idle connection is not a failure. If the peer is down, the next connection attempt will fail.
        if loss.is_by_peer() && connection.loaded_at().is_none() && age >= SLOW {
            return;
        }
        // The lines are not suspected if the close came long after them, which indicates a timeout, or if an earlier
        // witness was closed too, which indicates a proxy without a backend.
        let ends_all = self.has(|it| it.is(Kind::Witness, Phase::Open) && it.id > connection.id);
        let may_be_at_fault =
            loss.is_by_peer() && !ends_all && is_within(connection.writes.back().map(|it| it.at), LATE, now);
        let is_first = self.session.takes_lines_at.is_none_or(|at| now < at);
        let refuses =
            is_first && (may_be_at_fault || connection.kind == Kind::Witness && connection.bytes > 0);
        let error = match &loss {
            Loss::Unreachable(_) => loss.to_string(),
            Loss::ClosedEarly | Loss::ClosedUnread(_) | Loss::Broken(_) if refuses => {
                format!(
                    "{} closes the connection when it receives plaintext lines; check that it is not a pickle port",
                    self.endpoint
                )
            }
            _ => format!("{}: {loss}", self.endpoint),
        };
        if self.settings.has_stand_ins && matches!(loss, Loss::Silent(_)) {
            self.session.hung_at = Some(now);
        }
        if loss.is_failure() {
            self.session.retry_at = Some(now + AVOIDED_FOR);
        }
        if may_be_at_fault && is_first {
            (self.session.takes_lines_at, self.is_refusing) = (None, true);
        }
        let pieces = connection.into_pieces();
        work.errors.push((error, loss.kind().at(&self.endpoint), pieces.len()));
        work.queue.lose(pieces, may_be_at_fault);
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// A thread-per-connection Graphite server responds in any order when it resumes after a pause.
    #[test]
    fn a_connection_overtaken_after_a_long_wait_still_has_time_to_respond() {
        let (began, settings) = (
            Instant::now(),
            Settings {
                confirm: GraphiteConfirm::HalfClose,
                carriers_max: 4,
                is_in_order: false,
                has_stand_ins: false,
            },
        );
        let mut receiver = Receiver::new(0, SocketAddr::from(([127, 0, 0, 1], 2003)).into(), settings);
        let queue = Queue::new(1, Box::new(|_| ()));
        let mut work = Work { queue, actions: Vec::new(), errors: Vec::new(), has_progress: false };
        for (number, kind, asked_after) in [(1, Kind::Carrier, 0), (2, Kind::Probe, 2), (3, Kind::Probe, 12)]
        {
            let at = began + SLOW * asked_after;
            let connection = Connection { phase: Phase::Asked(at), ..Connection::new((0, number), kind, at) };
            receiver.session.connections.push(connection);
        }
        let write = Write { pieces: Vec::new(), at: began, bytes: 100, in_flight: 100 };
        receiver.session.connections[0].writes.push_back(write);

        receiver.handle((0, 3), Input::Fin, &mut work, began + SLOW * 12);
        let is_loaded = [12, 21, 22].map(|seconds| {
            receiver.settle(false, &mut work, &Timer { now: began + SLOW * seconds, next: Cell::default() });
            receiver.is_loaded()
        });
        assert_eq!(is_loaded, [true, true, false]);
    }
}
