//! One endpoint of a Graphite: its connections, and what their answers have shown. Pure.
//!
//! The witness dials the name, and the other connections dial the witness' address. So all of them lead to one host.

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

/// After a connection has ended young, the receiver suspects a proxy without a Graphite for this long.
const DOUBTED_FOR: Duration = Duration::from_secs(60);
/// A slow answer and a pause are remembered for this long.
const SLOW_FOR: Duration = Duration::from_secs(600);
/// A connection that is silent for this long may be stuck alone, so others may pass it.
const STUCK_AFTER: Duration = Duration::from_secs(60);
/// The window holds the lines of so many round trips more, because each connection needs some to begin and to end.
const ROUND_TRIPS: u32 = 10;
/// A probe follows a half-close that has no answer for this long, and the answer to the last probe.
const PROBE_AFTER: Duration = Duration::from_secs(2);
/// Probes repeat a line of a carrier that has waited for this long. So one of them is answered before the FIN is late.
const VOUCH_AFTER: Duration = Duration::from_secs(7);
/// When the source stops, a carrier still takes lines until this long after the last half-close. Each receipt makes room
/// for a few more lines, and they would otherwise get a connection of their own.
const ASKED_APART: Duration = Duration::from_millis(10);
/// The most probes that wait for their answers at a time.
const PROBES_MAX: usize = 3;
/// A connection is lost if its lines have no answer for this long. A consumer must return its messages after 19 minutes.
const PATIENCE: Duration = Duration::from_secs(15 * 60);
/// It is lost after this long if Graphite reads other connections, but not this one.
const PATIENCE_BESIDE_OTHERS: Duration = Duration::from_secs(30);
/// After a failure, a receiver gets no lines for this long. If all have failed, the session ends at once.
const AVOIDED_FOR: Duration = Duration::from_secs(30);
/// If the peer ends a connection before this age, it may be a proxy without a Graphite. A later end is an idle timeout.
const YOUNG: Duration = Duration::from_secs(30);
/// A probe with a line vouches only if it is answered within this time. After a longer one, Graphite may have been stuck.
const VOUCHED_WITHIN: Duration = Duration::from_secs(2);
/// A port for pickles closes a connection that gets these, and a port for lines skips them. So a witness shows whether the
/// port or a batch is at fault. Strict order needs this, because it sends no other batch that could show it.
const EMPTY_LINES: &[u8] = b"\n\n\n\n";

/// The settings that all receivers of a pool share.
#[derive(Debug, Clone, Copy)]
pub(super) struct Settings {
    pub(super) confirm: GraphiteConfirm,
    /// The most connections to one receiver that carry lines.
    pub(super) carriers_max: usize,
    pub(super) is_in_order: bool,
    /// Whether the lines of a receiver wait for it until it has failed, although there are others.
    pub(super) has_stand_ins: bool,
}

/// The leases that a receiver works on, and everything that it has to tell.
pub(super) struct Work {
    pub(super) queue: Queue,
    pub(super) actions: Vec<(ConnectionId, Action)>,
    /// Each with the number of pieces that it has cost.
    pub(super) errors: Vec<(String, LinkFault, usize)>,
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
    /// When a stand-in took over because Graphite read nothing, unless it has answered since.
    hung_at: Option<Instant>,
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
            |first: &Connection| !self.is_doubted(timer.now) || timer.reached(first.opened_at + PROVEN_AGE);
        self.session.retry_at.is_none() && self.standing().is_some_and(has_lasted)
    }

    /// Whether another receiver should stand in for it. One that only dials its first connection has not failed.
    pub(super) fn has_failed(&self, timer: &Timer) -> bool {
        self.session.retry_at.is_some() || self.is_doubted(timer.now) && !self.is_up(timer)
    }

    /// The kernel of a hung Graphite still takes connections. So only an answer ends this state, or time if there are no answers.
    pub(super) fn hangs(&self, now: Instant) -> bool {
        let has_answers = self.settings.confirm == GraphiteConfirm::HalfClose;
        self.session.hung_at.is_some_and(|at| has_answers || now < at + SLOW_FOR)
    }

    /// Whether it is up, and has no lines that it does not seem to read.
    pub(super) fn is_reading(&self, timer: &Timer) -> bool {
        let is_quiet = |since: Instant| timer.reached(since + LATE);
        self.is_up(timer) && !self.hangs(timer.now) && !self.loaded().filter_map(unread_since).any(is_quiet)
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

/// Since when nothing shows that Graphite reads the lines of `connection`.
fn unread_since(connection: &Connection) -> Option<Instant> {
    connection.silent_since().map(|since| since.max(connection.probed_at.unwrap_or(since)))
}

/// Dials the connections, writes lines on them, and half-closes them.
impl Receiver {
    /// The bytes that Graphite has got, and has not answered for.
    fn in_flight(&self, timer: &Timer) -> usize {
        let counts = |since: Instant| self.settings.is_in_order || !timer.reached(since + STUCK_AFTER);
        self.loaded()
            .filter(|it| it.silent_since().is_some_and(counts))
            .map(|connection| connection.bytes)
            .sum()
    }

    /// The carrier that takes lines, or will once its socket has room.
    fn current(&self) -> Option<usize> {
        let takes_lines = |it: &Connection| it.is(Kind::Carrier, Phase::Open) && !it.is_full();
        let open = self.session.connections.iter().enumerate().filter(|(_, it)| takes_lines(it));
        open.min_by_key(|(_, it)| (it.is_writing, it.loaded_at().is_none())).map(|(index, _)| index)
    }

    /// The bytes that it takes now, or as soon as it has dialled a carrier.
    pub(super) fn room(&self, timer: &Timer) -> usize {
        let Settings { confirm, carriers_max, is_in_order, .. } = self.settings;
        let current = self.current().map(|index| &self.session.connections[index]);
        let in_flight = self.in_flight(timer);
        let left = self.window.bytes().saturating_sub(in_flight);
        // If all carriers are stuck, one more may pass them.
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

    /// Writes waiting lines as far as there is room, or dials a carrier for them.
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
            // Graphite has no use for any of these lines.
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

    /// Writes a line on a new probe if a FIN is about to be late while Graphite answers empty probes at once.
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
        // A proxy answers by itself if the half-close comes before it has reached Graphite.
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
                    // Without this wait, the FIN of a proxy that gives up could look like a prompt answer.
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

    /// Dials the connections that are missing, closes one that has had no use, and asks the kernel about bytes on their way.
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
            // An idle timeout could strike an old carrier just when it is half-closed.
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
                // The acknowledgement is the receipt. It is asked for less often as the lines wait longer.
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
        // A probe may be stuck alone, for example at one Graphite behind a balancer.
        self.standing().is_some()
            && self.probes().all(|it| timer.reached(it.opened_at + PROVEN_AGE))
            && self.probes().count() < PROBES_MAX
            && (self.loaded().any(is_reason) || self.hangs(timer.now) && has_rested(LATE))
    }
}

/// Turns the answers of Graphite into receipts, losses, and the evidence for each verdict.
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
                // On a slow path, a probe can pass the first lines. It then shows nothing about them.
                if connection.loaded_at().is_some() && !state.has_delivered() {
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

    /// The standing connection is open. If the name has moved, it is no witness for the others.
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

    /// A probe that was half-closed at `asked_at` has its answer.
    fn probed(&mut self, probe: &Connection, asked_at: Instant, work: &mut Work, now: Instant) {
        let fin = probe.fin(asked_at, now);
        let waited = fin.answered_in;
        // A timeout ends all probes after the same time. So a late answer counts only if another probe has waited longer. A
        // carrier is no such proof, because a proxy starts its timer again while it passes bytes on.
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

    /// A half-close at `asked_at` got a prompt answer. A single Graphite would have answered each older probe first.
    fn note_passed(&mut self, asked_at: Instant, now: Instant) {
        let is_older = |it: &Connection| it.asked_since().is_some_and(|at| at + SLOW <= asked_at);
        if self.probes().any(|it| it.bytes == 0 && is_older(it)) {
            for connection in self.session.connections.iter_mut().filter(|it| is_older(it)) {
                connection.passed_at.get_or_insert(now);
            }
        }
    }

    /// Graphite has read nothing for this `time`, and goes on now.
    fn paused(&mut self, time: Duration, now: Instant) {
        self.slow_at = Some(now);
        self.pause = Some((time.max(self.usual_pause(now) / 2), now));
    }

    fn confirm_acknowledged(&mut self, index: usize, work: &mut Work, now: Instant) {
        // A port for pickles acknowledges the first lines, too, before it closes the connection.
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

    /// Judges the FINs that have settled, and gives up the connections that have been silent for too long. `has_other` tells
    /// whether another receiver reads.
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

    /// The loss of `connection`, if its lines have waited for too long.
    fn exceeded_patience(&self, connection: &Connection, has_other: bool, timer: &Timer) -> Option<Loss> {
        let (since, now) = (connection.silent_since()?, timer.now);
        let pause = self.usual_pause(now);
        let waited = |since: Instant, time: Duration| timer.reached(since + time).then_some(time);
        // A balancer with one hung Graphite. One that goes on after a pause may answer out of turn, too.
        let passed_at = connection.passed_at.filter(|_| pause.is_zero());
        let silent = waited(since, PATIENCE)
            .or_else(|| waited(passed_at?.max(since), LATE))
            // This Graphite reads nothing, and another one does.
            .or_else(|| waited(unread_since(connection).filter(|_| has_other)?, PATIENCE_BESIDE_OTHERS));
        // Carbon can forget a connection that came just when its cache was full, and go on with all others.
        let may_be_forgotten = pause >= SLOW && is_within(connection.probed_at, PROVEN_AGE, now);
        let went_on_at = self.pause.filter(|_| may_be_forgotten).map(|(_, ended)| since.max(ended));
        let forgotten =
            || waited(went_on_at?, PATIENCE_BESIDE_OTHERS + 2 * self.answered_in.unwrap_or(PATIENCE));
        silent.map(Loss::Silent).or_else(|| forgotten().map(Loss::Forgotten))
    }

    /// Judges a FIN that came `at` this time. Returns `false` if the verdict has to wait for a probe.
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
            // Once empty probes pass at once again, only one with a line tells that Graphite reads.
            has_paused: self.has_paused((fin.quiet_for + SETTLES).clamp(PROVEN_AGE, LATE), at),
            is_vouched_for: is_within(connection.vouched_at, LATE, at),
        };
        // A probe from before the FIN may still outlast it.
        let may_be_outlasted = |since| since <= at && !timer.reached(since + fin.outlasted_after());
        match judge(fin, evidence) {
            Ok(()) => self.confirm(index, fin, work, now),
            Err(Loss::Late | Loss::Unvouched) if self.probing_since().is_some_and(may_be_outlasted) => {
                return false;
            }
            Err(loss) => {
                tracing::debug!(?fin, ?evidence, "a FIN is no receipt");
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

    /// Ends a connection without a receipt. Its lines are sent again.
    fn lose(&mut self, index: usize, loss: Loss, work: &mut Work, now: Instant) {
        let connection = self.close(index, work);
        let age = now - connection.opened_at;
        tracing::debug!(endpoint = %self.endpoint, kind = ?connection.kind, connection.bytes, age = %Rounded(age), %loss, "a connection has ended");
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
        // A peer that closes an idle connection has not failed. If it is gone, the next dial tells.
        if loss.is_by_peer() && connection.loaded_at().is_none() && age >= SLOW {
            return;
        }
        // After a longer time, the end is that of a timeout. And a proxy without a Graphite has ended a witness before.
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
                    "{} closes the connection when it gets lines, as a port for pickles does",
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

    /// A Graphite with a thread for each connection answers them in any order when it goes on after a pause.
    #[test]
    fn a_connection_that_is_passed_after_a_long_wait_still_has_time_to_answer() {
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
