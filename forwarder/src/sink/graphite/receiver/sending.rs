//! Opens the connections of a receiver, writes lines to them, and half-closes them.

use std::time::Duration;

use tokio::time::Instant;
use topology::model::GraphiteConfirm;

use super::{Receiver, Settings, Work};
use crate::batch::BATCH_RAW_BYTES_MAX;
use crate::sink::graphite::connection::{Action, Connection, Kind, Phase, Request, Timer, Write, is_within};
use crate::sink::graphite::verdict::{GIVES_UP, LATE, PROVEN_AGE, PUNCTUAL, READ_AHEAD_BYTES, SETTLES, SLOW};
use crate::window::FIRST_BYTES;

/// A connection that is silent for this long may be the only one stuck, so others may overtake it.
const STUCK_AFTER: Duration = Duration::from_secs(60);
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
    pub(crate) fn room(&self, timer: &Timer) -> usize {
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
    pub(crate) fn feed(&mut self, work: &mut Work, timer: &Timer) {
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
    pub(super) fn load_probe(&mut self, index: usize, work: &mut Work, now: Instant) {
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
    pub(crate) fn ask(&mut self, has_stopped: bool, work: &mut Work, timer: &Timer) {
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
    pub(crate) fn maintain(&mut self, work: &mut Work, timer: &Timer) {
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
