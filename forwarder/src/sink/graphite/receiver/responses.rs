//! Converts Graphite's responses into receipts, losses, and evidence for verdicts.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;
use topology::model::GraphiteConfirm;

use super::{Receiver, SLOW_FOR, Work, unread_since};
use crate::duration::Rounded;
use crate::sink::graphite::connection::{
    Action, Connection, ConnectionId, Input, Kind, Phase, Request, Timer, Write, is_within,
};
use crate::sink::graphite::server_event::ServerEvent;
use crate::sink::graphite::verdict::{Evidence, Fin, LATE, Loss, PROVEN_AGE, SETTLES, SLOW, judge};
use crate::window::Answer;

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

impl Receiver {
    pub(crate) fn handle(&mut self, id: ConnectionId, input: Input, work: &mut Work, now: Instant) {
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
        self.report(ServerEvent::Connected, work);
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
        self.hung.responded(&self.endpoint);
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
            self.report(ServerEvent::Delivered, work);
            work.has_progress = true;
        }
    }

    /// Classifies the FINs that have settled, and abandons connections that have timed out. `has_other` is whether
    /// another receiver is reading.
    pub(crate) fn settle(&mut self, has_other: bool, work: &mut Work, timer: &Timer) {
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
        self.report(ServerEvent::Delivered, work);
        (self.session.retry_at, self.answered_in) = (None, Some(fin.answered_in));
        (self.is_overdue, self.is_refusing) = (false, false);
        self.hung.responded(&self.endpoint);
        work.has_progress = true;
    }

    /// Closes a connection without a receipt. Its lines will be resent.
    fn lose(&mut self, index: usize, loss: Loss, work: &mut Work, now: Instant) {
        let connection = self.close(index, work);
        let age = now - connection.opened_at;
        tracing::debug!(endpoint = %self.endpoint, kind = ?connection.kind, connection.bytes, age = %Rounded(age), %loss, "connection closed");
        match &loss {
            Loss::Unreachable(error) if error.is_refused() => self.report(ServerEvent::Refused, work),
            Loss::Broken(_) | Loss::ClosedEarly | Loss::ClosedUnread(_) | Loss::Vanished => {
                self.report(ServerEvent::Disconnected, work)
            }
            _ => {}
        }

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
            match self.settings.confirm {
                GraphiteConfirm::HalfClose => self.hung.timed_out(&self.endpoint),
                GraphiteConfirm::Kernel => self.session.hung_at = Some(now),
            }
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
    use crate::sink::graphite::hung::HungEndpoints;
    use crate::sink::graphite::queue::Queue;
    use crate::sink::graphite::receiver::Settings;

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
        let endpoint = SocketAddr::from(([127, 0, 0, 1], 2003)).into();
        let mut receiver = Receiver::new(0, endpoint, settings, HungEndpoints::default());
        let queue = Queue::new(1, Box::new(|_| ()));
        let mut work = Work {
            queue,
            actions: Vec::new(),
            errors: Vec::new(),
            server_events: Vec::new(),
            has_progress: false,
        };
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
