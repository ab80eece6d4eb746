//! Converts Graphite's responses into receipts, failures, and the evidence that classifies a FIN.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;
use topology::model::GraphiteConfirm;

use super::{FailureReport, ReadPause, Receiver, SLOW_FOR, Work};
use crate::dial::TcpState;
use crate::duration::Rounded;
use crate::sink::graphite::connection::{
    Action, Connection, ConnectionId, Input, Kind, Phase, Request, Timer, is_within,
};
use crate::sink::graphite::server_event::ServerEvent;
use crate::sink::graphite::verdict::{Evidence, Fin, LATE, Loss, PROVEN_AGE, SETTLES, SLOW, judge};
use crate::window::Answer;

/// The response timeout for a connection with lines. A consumer must return its messages after 19 minutes.
const PATIENCE: Duration = Duration::from_secs(15 * 60);
/// The response timeout if Graphite is reading other connections but not this one.
const PATIENCE_BESIDE_OTHERS: Duration = Duration::from_secs(30);
/// The response timeout for a probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(PATIENCE.as_secs() / 3);
/// How long a failed endpoint is avoided. If all endpoints have failed, the session closes immediately.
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
    pub(crate) fn handle(&mut self, id: ConnectionId, event: Input, context: &mut Work, now: Instant) {
        let Some(index) = self.find_connection_index(|connection| connection.id == id) else { return };

        match event {
            Input::Opened(address) => self.on_opened(index, address, context, now),
            Input::Written => self.session.connections[index].is_writing = false,
            Input::State(tcp_state) => self.on_tcp_state(index, tcp_state, context, now),
            Input::Fin => self.on_fin(index, context, now),
            Input::Lost(failure) => self.lose(index, failure, context, now),
        }
    }

    fn on_opened(&mut self, index: usize, address: SocketAddr, context: &mut Work, now: Instant) {
        let role = self.session.connections[index].kind;
        let is_permanent = role == self.standing_kind() && self.standing().is_none();

        let connection = &mut self.session.connections[index];
        connection.round_trip = now - connection.opened_at;
        connection.phase = Phase::Open;
        connection.opened_at = now;

        if is_permanent {
            let should_test_port = self.is_refusing && self.settings.is_in_order && role == Kind::Witness;
            if should_test_port {
                context.actions.push(connection.write(EMPTY_LINES.to_vec(), now));
            }
            self.connected(address, context, now);
        } else if role == Kind::Probe {
            self.load_probe(index, context, now);
        }
    }

    /// Handles a newly opened permanent connection. If the hostname resolved to a new address, it cannot be a witness
    /// for the existing connections.
    fn connected(&mut self, address: SocketAddr, context: &mut Work, now: Instant) {
        let has_address_changed = self.session.address.is_some_and(|old_address| old_address != address);
        self.session.address = Some(address);

        if has_address_changed {
            let permanent_role = self.standing_kind();
            while let Some(index) = self.find_connection_index(|connection| connection.kind != permanent_role)
            {
                self.lose(index, Loss::Unwitnessed, context, now);
            }
        }

        self.session.retry_at = None;
        self.session.takes_lines_at = None;
        self.session.probe_waited = Duration::ZERO;
        self.report(ServerEvent::Connected, context);
    }

    fn on_tcp_state(&mut self, index: usize, tcp_state: TcpState, context: &mut Work, now: Instant) {
        if tcp_state.has_vanished() {
            self.lose(index, Loss::Vanished, context, now);
            return;
        }

        let connection = &mut self.session.connections[index];
        let is_transmitting = connection.note(tcp_state, now);
        if is_transmitting {
            context.has_progress = true;
        }

        // On a slow path, a probe can overtake the first lines, and then proves nothing about them. An empty send
        // queue also shows delivery, where an emulator such as qemu-user provides no TCP statistics.
        let has_undelivered_lines =
            connection.has_unconfirmed_lines() && connection.is_sending && !tcp_state.has_delivered();
        if has_undelivered_lines && !self.is_port_verified(now) {
            self.session.takes_lines_at = None;
        }

        if self.settings.confirm == GraphiteConfirm::Kernel {
            self.confirm_acknowledged(index, context, now);
        }
    }

    /// Whether the port has read lines without closing the connection, so that it is not a pickle port.
    fn is_port_verified(&self, now: Instant) -> bool {
        self.session.takes_lines_at.is_some_and(|verified_at| now >= verified_at)
    }

    fn on_fin(&mut self, index: usize, context: &mut Work, now: Instant) {
        let connection = &mut self.session.connections[index];
        let Phase::Asked(half_closed_at) = connection.phase else {
            self.lose(index, Loss::ClosedEarly, context, now);
            return;
        };
        connection.phase = Phase::Answered { half_closed_at, fin_at: now };

        let latency = now - half_closed_at;
        let is_prompt = latency < connection.round_trip + SETTLES;
        if self.session.quickest.is_none_or(|min_latency| latency < min_latency) {
            self.session.quickest = Some(latency);
        }

        if let Some(sample) = connection.answer(now) {
            // Close only the socket. The carrier keeps its lines until the FIN is classified.
            context.actions.push((connection.id, Action::Close));
            self.window.answered(sample, self.allowed(now));
        } else {
            let probe = self.close(index, context);
            self.probed(&probe, half_closed_at, context, now);
        }

        if is_prompt {
            self.note_passed(half_closed_at, now);
        }
    }

    /// Handles the response to a probe.
    fn probed(&mut self, probe: &Connection, half_closed_at: Instant, context: &mut Work, now: Instant) {
        let fin = probe.fin(half_closed_at, now);
        let latency = fin.answered_in;

        // A timeout closes every probe after the same delay, so a late response counts only if another probe has waited
        // longer. A carrier cannot prove this, because a proxy resets its timer while it forwards data.
        let may_be_timeout = latency >= LATE && latency + SLOW > self.half_closed_lasts(now);

        self.session.probed_at = Some(now);
        self.session.probe_waited = self.session.probe_waited.max(latency);
        if fin.may_have_given_up() {
            return;
        }

        // Graphite has read the lines that preceded the probe, unless the TCP state shows them still in transit.
        if self.session.takes_lines_at.is_none()
            && let Some(carrier) = self.find_carrier_written_by(half_closed_at)
        {
            context.actions.push((carrier.id, Action::Use(Request::State)));
            self.session.takes_lines_at = Some(now + SETTLES);
        }

        if self.is_loaded() && !self.is_overdue {
            context.has_progress = true;
        }
        if may_be_timeout {
            return;
        }

        self.hung.responded(&self.endpoint);
        let has_read_line = probe.bytes > 0 && latency < VOUCHED_WITHIN + probe.round_trip;
        self.record_probe_on_carriers(has_read_line, now);

        let was_blocked = probe.bytes == 0 && latency >= probe.round_trip + SETTLES;
        if was_blocked {
            self.paused(latency, now);
        }
    }

    /// An open carrier whose oldest lines were written no later than `time`.
    fn find_carrier_written_by(&self, time: Instant) -> Option<&Connection> {
        self.loaded()
            .filter(|carrier| carrier.phase == Phase::Open)
            .find(|carrier| carrier.loaded_at().is_some_and(|written_at| written_at <= time))
    }

    /// Records a probe response as evidence for the carriers that are waiting. `has_read_line` is whether it was a
    /// prompt response to a non-empty probe.
    fn record_probe_on_carriers(&mut self, has_read_line: bool, now: Instant) {
        for connection in &mut self.session.connections {
            let has_settled =
                matches!(connection.phase, Phase::Answered { fin_at, .. } if now > fin_at + SETTLES);
            if has_settled || !connection.has_unconfirmed_lines() {
                continue;
            }

            connection.probed_at = Some(now);
            if has_read_line {
                connection.vouched_at = Some(now);
            }
        }
    }

    /// Marks the connections overtaken by a prompt response to the half-close at `half_closed_at`. A single Graphite
    /// server would have responded to every older probe first.
    fn note_passed(&mut self, half_closed_at: Instant, now: Instant) {
        let is_overtaken = |connection: &Connection| {
            connection.asked_since().is_some_and(|waiting_since| waiting_since + SLOW <= half_closed_at)
        };

        let has_overtaken_empty_probe = self.probes().any(|probe| probe.bytes == 0 && is_overtaken(probe));
        if !has_overtaken_empty_probe {
            return;
        }

        for connection in &mut self.session.connections {
            if is_overtaken(connection) {
                connection.passed_at.get_or_insert(now);
            }
        }
    }

    /// Records that Graphite has resumed reading after a pause of this `duration`.
    fn paused(&mut self, duration: Duration, now: Instant) {
        self.slow_at = Some(now);

        // One short pause at most halves the estimate.
        let min_duration = self.usual_pause(now) / 2;
        self.pause = Some(ReadPause { duration: duration.max(min_duration), ended_at: now });
    }

    /// With `confirm: kernel`, confirms the writes that the peer's kernel has acknowledged.
    fn confirm_acknowledged(&mut self, index: usize, context: &mut Work, now: Instant) {
        // A pickle port also acknowledges the first lines before it closes the connection.
        self.session.takes_lines_at.get_or_insert(now + SETTLES);
        if !self.is_port_verified(now) {
            return;
        }

        while let Some(write) = self.session.connections[index].take_acknowledged() {
            let sample = Answer { bytes: write.bytes, in_flight: write.in_flight, took: now - write.at };
            self.window.answered(sample, self.allowed(now));

            context.queue.confirm(&write.pieces);
            self.report(ServerEvent::Delivered, context);
            context.has_progress = true;
        }
    }

    /// Classifies the FINs that have settled, and abandons connections that have timed out. `is_another_reading` is
    /// whether another endpoint is reading.
    pub(crate) fn settle(&mut self, is_another_reading: bool, context: &mut Work, timer: &Timer) {
        // Closing a connection moves the next one to its index.
        let mut index = 0;
        while let Some(connection) = self.session.connections.get(index) {
            if let Some(failure) = self.exceeded_patience(connection, is_another_reading, timer) {
                self.lose(index, failure, context, timer.now);
                continue;
            }

            let is_probe = connection.kind == Kind::Probe;
            match connection.phase {
                Phase::Answered { half_closed_at, fin_at } if timer.reached(fin_at + SETTLES) => {
                    let fin = connection.fin(half_closed_at, fin_at);
                    let is_closed = self.judge(index, fin, fin_at, context, timer);
                    if !is_closed {
                        index += 1;
                    }
                }
                Phase::Asked(half_closed_at) if is_probe && timer.reached(half_closed_at + PROBE_TIMEOUT) => {
                    self.close(index, context);
                }
                _ => index += 1,
            }
        }
    }

    /// Returns the failure for `connection` if its lines have timed out while awaiting a response.
    fn exceeded_patience(
        &self,
        connection: &Connection,
        is_another_reading: bool,
        timer: &Timer,
    ) -> Option<Loss> {
        let silent_since = connection.silent_since()?;
        if timer.reached(silent_since + PATIENCE) {
            return Some(Loss::Silent(PATIENCE));
        }

        // Detect a load balancer with one hung backend. A server that resumes after a pause may also respond out of
        // order, so exclude that case.
        let usual_pause = self.usual_pause(timer.now);
        if usual_pause.is_zero()
            && let Some(overtaken_at) = connection.passed_at
            && timer.reached(overtaken_at.max(silent_since) + LATE)
        {
            return Some(Loss::Silent(LATE));
        }

        // This endpoint has stopped reading, but another has not.
        if is_another_reading
            && let Some(unread_since) = connection.unread_since()
            && timer.reached(unread_since + PATIENCE_BESIDE_OTHERS)
        {
            return Some(Loss::Silent(PATIENCE_BESIDE_OTHERS));
        }

        // Carbon can lose track of a connection that arrived just as its cache filled up, while serving all others.
        let may_be_starved = usual_pause >= SLOW && is_within(connection.probed_at, PROVEN_AGE, timer.now);
        if may_be_starved && let Some(pause) = self.pause {
            let latency_allowance = 2 * self.answered_in.unwrap_or(PATIENCE);
            let timeout = PATIENCE_BESIDE_OTHERS + latency_allowance;
            if timer.reached(silent_since.max(pause.ended_at) + timeout) {
                return Some(Loss::Forgotten(timeout));
            }
        }

        None
    }

    /// Classifies a FIN and closes its connection. Returns `false` instead if the decision must wait for a probe.
    fn judge(&mut self, index: usize, fin: Fin, fin_at: Instant, context: &mut Work, timer: &Timer) -> bool {
        let evidence = self.collect_evidence(&self.session.connections[index], fin, fin_at, timer.now);
        let Err(failure) = judge(fin, evidence) else {
            self.confirm(index, fin, context, timer.now);
            return true;
        };

        // A probe that started before the FIN may still rule out a timeout by waiting longer.
        if matches!(failure, Loss::Late | Loss::Unvouched)
            && let Some(probing_since) = self.probing_since()
            && probing_since <= fin_at
            && !timer.reached(probing_since + fin.outlasted_after())
        {
            return false;
        }

        tracing::debug!(?fin, ?evidence, "FIN not accepted as a receipt");
        self.lose(index, failure, context, timer.now);
        true
    }

    /// Collects what the other connections show about the FIN on `carrier`.
    fn collect_evidence(&self, carrier: &Connection, fin: Fin, fin_at: Instant, now: Instant) -> Evidence {
        // A witness counts only if it was already open at the FIN.
        let witness_age =
            self.standing().and_then(|witness| fin_at.checked_duration_since(witness.opened_at));
        let has_older_witness = witness_age.is_some_and(|age| age >= fin.age);
        let is_young_and_unwitnessed = fin.age < PROVEN_AGE && !has_older_witness;

        let has_peer_closed_another = self
            .ended_at
            .is_some_and(|closed_at| closed_at > carrier.opened_at && fin_at < closed_at + SETTLES);

        // Once empty probes complete immediately again, only a non-empty probe shows that Graphite is reading.
        let max_pause_age = (fin.quiet_for + SETTLES).clamp(PROVEN_AGE, LATE);

        Evidence {
            runs: witness_age.is_some() && !has_peer_closed_another,
            idle_lasts: witness_age.unwrap_or_default().max(self.idle_lasted.saturating_sub(SLOW)),
            half_closed_lasts: self.half_closed_lasts(now),
            is_slow: is_within(self.slow_at, SLOW_FOR, now),
            is_doubted: self.doubts_carriers(now) || is_young_and_unwitnessed,
            has_paused: self.has_paused(max_pause_age, fin_at),
            is_vouched_for: is_within(carrier.vouched_at, LATE, fin_at),
        }
    }

    /// Closes a carrier whose FIN is a receipt, and confirms its lines.
    fn confirm(&mut self, index: usize, fin: Fin, context: &mut Work, now: Instant) {
        if fin.quiet_for >= LATE {
            self.paused(fin.quiet_for, now);
        }
        if fin.asked_for >= SLOW {
            self.slow_at = Some(now);
        }

        let carrier = self.close(index, context);
        context.queue.confirm(&carrier.into_pieces());
        self.report(ServerEvent::Delivered, context);
        context.has_progress = true;

        // A receipt shows that the endpoint is healthy.
        self.session.retry_at = None;
        self.answered_in = Some(fin.answered_in);
        self.is_overdue = false;
        self.is_refusing = false;
        self.hung.responded(&self.endpoint);
    }

    /// Closes a connection without a receipt. Its lines will be resent.
    fn lose(&mut self, index: usize, failure: Loss, context: &mut Work, now: Instant) {
        let connection = self.close(index, context);
        let age = now - connection.opened_at;
        tracing::debug!(
            endpoint = %self.endpoint,
            kind = ?connection.kind,
            connection.bytes,
            age = %Rounded(age),
            loss = %failure,
            "connection closed"
        );

        match &failure {
            Loss::Unreachable(error) if error.is_refused() => self.report(ServerEvent::Refused, context),
            Loss::Broken(_) | Loss::ClosedEarly | Loss::ClosedUnread(_) | Loss::Vanished => {
                self.report(ServerEvent::Disconnected, context)
            }
            _ => {}
        }
        self.record_failure_evidence(&connection, &failure, now);

        // Closing an idle connection is not a failure. If the peer is down, the next connection attempt will fail.
        let is_idle_close = failure.is_by_peer() && !connection.has_unconfirmed_lines() && age >= SLOW;
        if is_idle_close || connection.kind == Kind::Probe {
            return;
        }

        let may_be_poison = failure.is_by_peer() && self.may_lines_have_caused_close(&connection, now);
        let was_port_test = connection.kind == Kind::Witness && connection.bytes > 0;
        let may_be_pickle_port = !self.is_port_verified(now) && (may_be_poison || was_port_test);
        if may_be_pickle_port && may_be_poison {
            self.session.takes_lines_at = None;
            self.is_refusing = true;
        }

        if self.settings.has_stand_ins && matches!(failure, Loss::Silent(_)) {
            match self.settings.confirm {
                GraphiteConfirm::HalfClose => self.hung.timed_out(&self.endpoint),
                GraphiteConfirm::Kernel => self.session.hung_at = Some(now),
            }
        }
        if failure.is_failure() {
            self.session.retry_at = Some(now + AVOIDED_FOR);
        }

        let chunks = connection.into_pieces();
        context.errors.push(FailureReport {
            error: self.format_failure(&failure, may_be_pickle_port),
            fault: failure.kind().at(&self.endpoint),
            unconfirmed_chunks: chunks.len(),
        });
        context.queue.lose(chunks, may_be_poison);
    }

    /// Records what the failure of `connection` shows about the peer.
    fn record_failure_evidence(&mut self, connection: &Connection, failure: &Loss, now: Instant) {
        if failure.is_by_peer() {
            self.ended_at = Some(now);
        }

        // The suspicion itself causes FINs to be attributed to a proxy, so those FINs do not extend it.
        let age = now - connection.opened_at;
        let is_early_close = failure.is_by_peer() && age < YOUNG;
        let is_first_proxy_fin = matches!(failure, Loss::Proxy) && !self.is_doubted(now);
        if is_early_close || is_first_proxy_fin {
            self.doubted_at = Some(now);
        }

        let is_timeout =
            matches!(failure, Loss::Late | Loss::Unvouched | Loss::Silent(_) | Loss::Forgotten(_));
        match connection.kind {
            Kind::Probe => self.session.probed_at = Some(now),
            Kind::Witness if failure.is_by_peer() => self.idle_lasted = age,
            Kind::Carrier if is_timeout => {
                self.window.overdue(connection.bytes);
                self.is_overdue = true;
            }
            Kind::Witness | Kind::Carrier => {}
        }
    }

    /// Whether the peer may have closed `connection` because of the lines on it.
    fn may_lines_have_caused_close(&self, connection: &Connection, now: Instant) -> bool {
        // If an earlier witness was closed too, that indicates a proxy without a backend.
        let has_newer_witness =
            self.has(|other| other.is(Kind::Witness, Phase::Open) && other.id > connection.id);
        if has_newer_witness {
            return false;
        }

        // A close long after the lines indicates a timeout.
        let last_write_at = connection.writes.back().map(|write| write.at);
        is_within(last_write_at, LATE, now)
    }

    fn format_failure(&self, failure: &Loss, may_be_pickle_port: bool) -> String {
        match failure {
            Loss::Unreachable(_) => failure.to_string(),
            Loss::ClosedEarly | Loss::ClosedUnread(_) | Loss::Broken(_) if may_be_pickle_port => {
                format!(
                    "{} closes the connection when it receives plaintext lines; check that it is not a pickle port",
                    self.endpoint
                )
            }
            _ => format!("{}: {failure}", self.endpoint),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sink::graphite::connection::Write;
    use crate::sink::graphite::hung::HungEndpoints;
    use crate::sink::graphite::queue::Queue;
    use crate::sink::graphite::receiver::Settings;

    /// A thread-per-connection Graphite server responds in any order when it resumes after a pause.
    #[test]
    fn a_connection_overtaken_after_a_long_wait_still_has_time_to_respond() {
        let start = Instant::now();
        let settings = Settings {
            confirm: GraphiteConfirm::HalfClose,
            carriers_max: 4,
            is_in_order: false,
            has_stand_ins: false,
        };
        let address = SocketAddr::from(([127, 0, 0, 1], 2003));
        let mut endpoint = Receiver::new(0, address.into(), settings, HungEndpoints::default());
        let mut context = Work::new(Queue::new(1, Box::new(|_| ())));

        for (serial, role, seconds) in [(1, Kind::Carrier, 0), (2, Kind::Probe, 2), (3, Kind::Probe, 12)] {
            let half_closed_at = start + SLOW * seconds;
            let id = ConnectionId { endpoint_index: 0, serial };
            let mut connection = Connection::new(id, role, half_closed_at);
            connection.phase = Phase::Asked(half_closed_at);
            endpoint.session.connections.push(connection);
        }
        let write = Write { pieces: Vec::new(), at: start, bytes: 100, in_flight: 100 };
        endpoint.session.connections[0].writes.push_back(write);

        let newest_probe = ConnectionId { endpoint_index: 0, serial: 3 };
        endpoint.handle(newest_probe, Input::Fin, &mut context, start + SLOW * 12);

        for (seconds, is_still_waiting) in [(12, true), (21, true), (22, false)] {
            endpoint.settle(false, &mut context, &Timer::new(start + SLOW * seconds));
            assert_eq!(endpoint.is_loaded(), is_still_waiting, "after {seconds} s");
        }
    }
}
