//! Converts Graphite's responses into receipts, failures, and the evidence that classifies a FIN.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;
use topology::model::GraphiteConfirmMode;

use super::{
    ConnectionFailureReport, GraphiteEndpointState, GraphitePoolContext, PastGraphiteServerPause,
    SLOWNESS_MEMORY_DURATION,
};
use crate::connect::TcpState;
use crate::connect::is_send_queue_hidden;
use crate::duration::RoundedDuration;
use crate::endpoints::{ENDPOINT_RETRY_DELAY, TrafficKind};
use crate::sink::graphite::connection::{
    GraphiteConnection, GraphiteSocketAction, GraphiteSocketEvent, GraphiteSocketOperation,
    NextWakeupTracker, PoolConnectionId, PoolConnectionPhase, PoolConnectionRole, is_recent,
};
use crate::sink::graphite::fin::{
    FIN_SETTLE_DELAY, FinWitnessEvidence, GraphiteConnectionFailure, LATE_RESPONSE_TIME, MIN_TRUSTED_AGE,
    ReceivedFin, SLOW_RESPONSE_TIME, TIMEOUT_PROOF_MARGIN, check_fin_is_receipt,
};
use crate::sink::graphite::server_event::GraphiteUpstreamEvent;
use crate::window::AckLatencySample;

/// The response timeout for a connection with lines. It is shorter than `UNACKED_MESSAGE_TIMEOUT`, after which a
/// consumer returns its messages to the broker.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// The response timeout if Graphite is reading other connections but not this one.
const STARVATION_TIMEOUT: Duration = Duration::from_secs(30);
/// The response timeout for a probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(RESPONSE_TIMEOUT.as_secs() / 3);
/// A peer that closes a connection before this age may be a proxy without a backend. A later close is an idle timeout.
const MAX_EARLY_CLOSE_AGE: Duration = Duration::from_secs(30);
/// From this age, the peer may close a connection without lines, and that is not a failure.
const MIN_IDLE_CLOSE_AGE: Duration = SLOW_RESPONSE_TIME;
/// A connection is overtaken only by one that was half-closed at least this much later.
const MIN_OVERTAKE_GAP: Duration = SLOW_RESPONSE_TIME;
/// For this long, a probe response shows that Graphite is serving other connections.
const MAX_PROBE_EVIDENCE_AGE: Duration = MIN_TRUSTED_AGE;
/// A non-empty probe counts as evidence only if it completes within this time. Otherwise Graphite may have been stuck.
const MAX_LINE_PROBE_LATENCY: Duration = Duration::from_secs(2);
/// A pickle port closes the connection on receiving these bytes, while a plaintext port ignores them. Sending them on
/// the witness shows whether the port or a batch is causing failures. Strict ordering needs this, because it cannot
/// send another batch to find out.
const PICKLE_PORT_TEST_LINES: &[u8] = b"\n\n\n\n";

impl GraphiteEndpointState {
    pub(crate) fn on_socket_event(
        &mut self,
        id: PoolConnectionId,
        event: GraphiteSocketEvent,
        context: &mut GraphitePoolContext,
        now: Instant,
    ) {
        let Some(index) = self.find_connection_index(|connection| connection.id == id) else {
            return;
        };

        match event {
            GraphiteSocketEvent::Opened(_)
                if self.settings.confirm == GraphiteConfirmMode::Kernel && is_send_queue_hidden() =>
            {
                self.fail_connection(index, GraphiteConnectionFailure::SendQueueHidden, context, now)
            }
            GraphiteSocketEvent::Opened(address) => self.on_opened(index, address, context, now),
            GraphiteSocketEvent::Written => self.session.connections[index].is_writing = false,
            GraphiteSocketEvent::TcpState(tcp_state) => self.on_tcp_state(index, tcp_state, context, now),
            GraphiteSocketEvent::Fin => self.on_fin(index, context, now),
            GraphiteSocketEvent::Failed(failure) => self.fail_connection(index, failure, context, now),
        }
    }

    fn on_opened(
        &mut self,
        index: usize,
        address: SocketAddr,
        context: &mut GraphitePoolContext,
        now: Instant,
    ) {
        let role = self.session.connections[index].role;
        let is_permanent = role == self.permanent_role() && self.permanent_connection().is_none();

        let connection = &mut self.session.connections[index];
        connection.round_trip = now - connection.opened_at;
        connection.phase = PoolConnectionPhase::Open;
        connection.opened_at = now;

        if is_permanent {
            let should_test_port =
                self.is_rejecting_lines && self.settings.is_ordered && role == PoolConnectionRole::Witness;
            if should_test_port {
                context
                    .actions
                    .push(connection.start_write(PICKLE_PORT_TEST_LINES.to_vec(), now));
            }
            self.on_permanent_connection_opened(address, context, now);
        } else if role == PoolConnectionRole::Probe {
            self.write_probe_line_if_needed(index, context, now);
        }
    }

    /// Handles a newly opened permanent connection. If the hostname resolved to a new address, it cannot be a witness
    /// for the existing connections.
    fn on_permanent_connection_opened(
        &mut self,
        address: SocketAddr,
        context: &mut GraphitePoolContext,
        now: Instant,
    ) {
        let has_address_changed = self.session.address.is_some_and(|old_address| old_address != address);
        self.session.address = Some(address);

        if has_address_changed {
            let permanent_role = self.permanent_role();
            while let Some(index) = self.find_connection_index(|connection| connection.role != permanent_role)
            {
                self.fail_connection(index, GraphiteConnectionFailure::PossibleShutdown, context, now);
            }
        }

        self.session.retry_at = None;
        self.session.port_verified_at = None;
        self.session.longest_probe_wait = Duration::ZERO;
    }

    fn on_tcp_state(
        &mut self,
        index: usize,
        tcp_state: TcpState,
        context: &mut GraphitePoolContext,
        now: Instant,
    ) {
        let metered = &mut self.session.connections[index].metered;
        self.health
            .path_meter(&self.endpoint)
            .record(metered, &tcp_state, now);

        if tcp_state.is_path_dead() {
            self.fail_connection(index, GraphiteConnectionFailure::HostUnresponsive, context, now);
            return;
        }

        let connection = &mut self.session.connections[index];
        let is_transmitting = connection.record_tcp_state(tcp_state, now);
        if is_transmitting {
            context.has_progress = true;
        }

        // On a slow path, a probe can overtake the first lines, and then proves nothing about them. An empty send
        // queue also shows delivery, where an emulator such as qemu-user provides no TCP statistics.
        let has_undelivered_lines =
            connection.has_unconfirmed_lines() && connection.is_sending && !tcp_state.has_delivered_data();
        if has_undelivered_lines && !self.is_port_verified(now) {
            self.session.port_verified_at = None;
        }

        if self.settings.confirm == GraphiteConfirmMode::Kernel {
            self.confirm_acknowledged_writes(index, context, now);
        }
    }

    /// Whether the port has read lines without closing the connection, so that it is not a pickle port.
    fn is_port_verified(&self, now: Instant) -> bool {
        self.session
            .port_verified_at
            .is_some_and(|verified_at| now >= verified_at)
    }

    fn on_fin(&mut self, index: usize, context: &mut GraphitePoolContext, now: Instant) {
        let connection = &mut self.session.connections[index];
        let PoolConnectionPhase::HalfClosed(half_closed_at) = connection.phase else {
            self.fail_connection(index, GraphiteConnectionFailure::ClosedEarly, context, now);
            return;
        };
        connection.phase = PoolConnectionPhase::FinReceived { half_closed_at, fin_at: now };

        let latency = now - half_closed_at;
        let is_prompt = latency < connection.round_trip + FIN_SETTLE_DELAY;
        if self
            .session
            .min_latency
            .is_none_or(|min_latency| latency < min_latency)
        {
            self.session.min_latency = Some(latency);
        }

        if let Some(sample) = connection.ack_sample(now) {
            // Close only the socket. The carrier keeps its lines until the FIN is classified.
            context.actions.push((connection.id, GraphiteSocketAction::Close));
            self.window.on_partial_batch_ack(sample, self.target_latency(now));
        } else {
            let probe = self.close_connection(index, context);
            self.on_probe_response(&probe, half_closed_at, context, now);
        }

        if is_prompt {
            self.mark_overtaken_connections(half_closed_at, now);
        }
    }

    /// Handles the response to a probe.
    fn on_probe_response(
        &mut self,
        probe: &GraphiteConnection,
        half_closed_at: Instant,
        context: &mut GraphitePoolContext,
        now: Instant,
    ) {
        let fin = probe.measure_fin(half_closed_at, now);
        let latency = fin.latency;

        // A timeout closes every probe after the same delay, so a late response counts only if another probe has waited
        // longer. A carrier cannot prove this, because a proxy resets its timer while it forwards data.
        let may_be_timeout = latency >= LATE_RESPONSE_TIME
            && latency + TIMEOUT_PROOF_MARGIN > self.min_peer_half_close_timeout(now);

        self.session.probed_at = Some(now);
        self.session.longest_probe_wait = self.session.longest_probe_wait.max(latency);
        if fin.matches_haproxy_timeout() {
            return;
        }

        // Graphite has read the lines that preceded the probe, unless the TCP state shows them still in transit.
        if self.session.port_verified_at.is_none()
            && let Some(carrier) = self.find_carrier_written_by(half_closed_at)
        {
            context
                .actions
                .push((carrier.id, GraphiteSocketAction::Request(GraphiteSocketOperation::QueryTcpState)));
            self.session.port_verified_at = Some(now + FIN_SETTLE_DELAY);
        }

        let has_late_line_probe = self
            .line_probing_since()
            .is_some_and(|since| since + LATE_RESPONSE_TIME <= half_closed_at);
        if self.has_unconfirmed_lines() && !self.is_overdue && !has_late_line_probe {
            context.has_progress = true;
        }
        if may_be_timeout {
            return;
        }

        if probe.bytes > 0 || self.health.probe_line(&self.endpoint).is_none() {
            self.health.end_stall(&self.endpoint, TrafficKind::Metrics);
        }

        let has_read_line = probe.bytes > 0 && latency < MAX_LINE_PROBE_LATENCY + probe.round_trip;
        self.record_probe_on_carriers(has_read_line, now);

        let was_blocked = probe.bytes == 0 && latency >= probe.round_trip + FIN_SETTLE_DELAY;
        if was_blocked {
            self.record_pause(latency, now);
        }
    }

    /// An open carrier whose oldest lines were written no later than `time`.
    fn find_carrier_written_by(&self, time: Instant) -> Option<&GraphiteConnection> {
        self.unconfirmed_carriers()
            .filter(|carrier| carrier.phase == PoolConnectionPhase::Open)
            .find(|carrier| carrier.oldest_write_at().is_some_and(|written_at| written_at <= time))
    }

    /// Records a probe response as evidence for the carriers that are waiting. `has_read_line` is whether it was a
    /// prompt response to a non-empty probe.
    fn record_probe_on_carriers(&mut self, has_read_line: bool, now: Instant) {
        for connection in &mut self.session.connections {
            let has_settled = matches!(connection.phase, PoolConnectionPhase::FinReceived { fin_at, .. } if now > fin_at + FIN_SETTLE_DELAY);
            if has_settled || !connection.has_unconfirmed_lines() {
                continue;
            }

            connection.probed_at = Some(now);
            if has_read_line {
                connection.line_probed_at = Some(now);
            }
        }
    }

    /// Marks the connections overtaken by a prompt response to the half-close at `half_closed_at`. A single Graphite
    /// server would have responded to every older probe first.
    fn mark_overtaken_connections(&mut self, half_closed_at: Instant, now: Instant) {
        let is_overtaken = |connection: &GraphiteConnection| {
            connection
                .awaiting_fin_since()
                .is_some_and(|waiting_since| waiting_since + MIN_OVERTAKE_GAP <= half_closed_at)
        };

        let has_overtaken_empty_probe = self.probes().any(|probe| probe.bytes == 0 && is_overtaken(probe));
        if !has_overtaken_empty_probe {
            return;
        }

        for connection in &mut self.session.connections {
            if is_overtaken(connection) {
                connection.overtaken_at.get_or_insert(now);
            }
        }
    }

    /// Records that Graphite has resumed reading after a pause of this `duration`.
    fn record_pause(&mut self, duration: Duration, now: Instant) {
        self.slow_response_at = Some(now);

        // One short pause at most halves the estimate.
        let min_duration = self.recovered_stall_duration(now) / 2;
        self.last_pause =
            Some(PastGraphiteServerPause { duration: duration.max(min_duration), ended_at: now });
    }

    /// With `confirm: kernel`, confirms the writes that the peer's kernel has acknowledged.
    fn confirm_acknowledged_writes(&mut self, index: usize, context: &mut GraphitePoolContext, now: Instant) {
        // A pickle port also acknowledges the first lines before it closes the connection.
        self.session.port_verified_at.get_or_insert(now + FIN_SETTLE_DELAY);
        if !self.is_port_verified(now) {
            return;
        }

        while let Some(write) = self.session.connections[index].take_acknowledged() {
            let sample = AckLatencySample {
                bytes: write.bytes,
                in_flight: write.in_flight,
                latency: now - write.written_at,
            };
            self.window.on_partial_batch_ack(sample, self.target_latency(now));

            context.queue.confirm_chunks(&write.chunks);
            self.report_delivery(context);
            context.has_progress = true;
        }
    }

    /// Classifies the FINs that have settled, and abandons connections that have timed out. `is_another_reading` is
    /// whether another endpoint is reading.
    pub(crate) fn resolve_fins_and_timeouts(
        &mut self,
        is_another_reading: bool,
        context: &mut GraphitePoolContext,
        timer: &NextWakeupTracker,
    ) {
        // Closing a connection moves the next one to its index.
        let mut index = 0;
        while let Some(connection) = self.session.connections.get(index) {
            if let Some(failure) = self.poll_response_timeout(connection, is_another_reading, timer) {
                self.fail_connection(index, failure, context, timer.now);
                continue;
            }

            let is_probe = connection.role == PoolConnectionRole::Probe;
            match connection.phase {
                PoolConnectionPhase::FinReceived { half_closed_at, fin_at }
                    if timer.check_due_or_schedule(fin_at + FIN_SETTLE_DELAY) =>
                {
                    let fin = connection.measure_fin(half_closed_at, fin_at);
                    let is_closed = self.try_resolve_fin(index, fin, fin_at, context, timer);
                    if !is_closed {
                        index += 1;
                    }
                }
                PoolConnectionPhase::HalfClosed(half_closed_at)
                    if is_probe && timer.check_due_or_schedule(half_closed_at + PROBE_TIMEOUT) =>
                {
                    self.close_connection(index, context);
                }
                _ => index += 1,
            }
        }
    }

    /// Returns the failure for `connection` if its lines have timed out while awaiting a response.
    fn poll_response_timeout(
        &self,
        connection: &GraphiteConnection,
        is_another_reading: bool,
        timer: &NextWakeupTracker,
    ) -> Option<GraphiteConnectionFailure> {
        let silent_since = connection.silent_since()?;
        if timer.check_due_or_schedule(silent_since + RESPONSE_TIMEOUT) {
            return Some(GraphiteConnectionFailure::Timeout(RESPONSE_TIMEOUT));
        }

        // Detect a load balancer with one hung backend. A server that resumes after a pause may also respond out of
        // order, so exclude that case.
        let usual_pause = self.recovered_stall_duration(timer.now);
        if usual_pause.is_zero()
            && let Some(overtaken_at) = connection.overtaken_at
            && timer.check_due_or_schedule(overtaken_at.max(silent_since) + LATE_RESPONSE_TIME)
        {
            return Some(GraphiteConnectionFailure::Timeout(LATE_RESPONSE_TIME));
        }

        // This endpoint has stopped reading, but another has not.
        if is_another_reading
            && let Some(unread_since) = connection.unread_since()
            && timer.check_due_or_schedule(unread_since + STARVATION_TIMEOUT)
        {
            return Some(GraphiteConnectionFailure::Timeout(STARVATION_TIMEOUT));
        }

        // This endpoint serves only empty connections.
        if is_another_reading
            && let Some(probing_since) = self.line_probing_since()
            && timer.check_due_or_schedule(probing_since + 2 * LATE_RESPONSE_TIME)
            && timer.check_due_or_schedule(silent_since + STARVATION_TIMEOUT)
        {
            return Some(GraphiteConnectionFailure::Timeout(STARVATION_TIMEOUT));
        }

        // Carbon can lose track of a connection that arrived just as its cache filled up, while serving all others.
        let may_be_starved = usual_pause >= SLOW_RESPONSE_TIME
            && is_recent(connection.probed_at, MAX_PROBE_EVIDENCE_AGE, timer.now);
        if may_be_starved && let Some(pause) = self.last_pause {
            let latency_allowance = 2 * self.last_latency.unwrap_or(RESPONSE_TIMEOUT);
            let timeout = STARVATION_TIMEOUT + latency_allowance;
            if timer.check_due_or_schedule(silent_since.max(pause.ended_at) + timeout) {
                return Some(GraphiteConnectionFailure::Starved(timeout));
            }
        }

        None
    }

    /// Classifies a FIN and closes its connection. Returns `false` instead if the decision must wait for a probe.
    fn try_resolve_fin(
        &mut self,
        index: usize,
        fin: ReceivedFin,
        fin_at: Instant,
        context: &mut GraphitePoolContext,
        timer: &NextWakeupTracker,
    ) -> bool {
        let evidence = self.collect_evidence(&self.session.connections[index], fin, fin_at, timer.now);
        let Err(failure) = check_fin_is_receipt(fin, evidence) else {
            self.close_and_confirm_carrier(index, fin, context, timer.now);
            return true;
        };

        // A probe that started before the FIN may still rule out a timeout by waiting longer.
        if matches!(
            failure,
            GraphiteConnectionFailure::PossiblePeerTimeout | GraphiteConnectionFailure::PossiblyStuck
        ) && let Some(probing_since) = self.probing_since()
            && probing_since <= fin_at
            && !timer.check_due_or_schedule(probing_since + fin.required_probe_wait())
        {
            return false;
        }

        tracing::debug!(?fin, ?evidence, "FIN not accepted as a receipt");
        self.fail_connection(index, failure, context, timer.now);
        true
    }

    /// Collects what the other connections show about the FIN on `carrier`.
    fn collect_evidence(
        &self,
        carrier: &GraphiteConnection,
        fin: ReceivedFin,
        fin_at: Instant,
        now: Instant,
    ) -> FinWitnessEvidence {
        // A witness counts only if it was already open at the FIN.
        let witness_age = self
            .permanent_connection()
            .and_then(|witness| fin_at.checked_duration_since(witness.opened_at));
        let has_older_witness = witness_age.is_some_and(|age| age >= fin.age);
        let is_young_and_unwitnessed = fin.age < MIN_TRUSTED_AGE && !has_older_witness;

        let has_peer_closed_another = self
            .peer_closed_at
            .is_some_and(|closed_at| closed_at > carrier.opened_at && fin_at < closed_at + FIN_SETTLE_DELAY);

        // Once empty probes complete immediately again, only a non-empty probe shows that Graphite is reading.
        let max_pause_age = (fin.silence + FIN_SETTLE_DELAY).clamp(MIN_TRUSTED_AGE, LATE_RESPONSE_TIME);

        FinWitnessEvidence {
            is_running: witness_age.is_some() && !has_peer_closed_another,
            min_idle_timeout: witness_age
                .unwrap_or_default()
                .max(self.last_witness_lifetime.saturating_sub(TIMEOUT_PROOF_MARGIN)),
            min_half_close_timeout: self.min_peer_half_close_timeout(now),
            is_slow: is_recent(self.slow_response_at, SLOWNESS_MEMORY_DURATION, now),
            is_proxy_suspected: self.is_dead_backend_suspected(now) || is_young_and_unwitnessed,
            has_paused: self.has_paused_recently(max_pause_age, fin_at),
            has_read_probe_line: is_recent(carrier.line_probed_at, LATE_RESPONSE_TIME, fin_at),
        }
    }

    /// Closes a carrier whose FIN is a receipt, and confirms its lines.
    fn close_and_confirm_carrier(
        &mut self,
        index: usize,
        fin: ReceivedFin,
        context: &mut GraphitePoolContext,
        now: Instant,
    ) {
        if fin.silence >= LATE_RESPONSE_TIME {
            self.record_pause(fin.silence, now);
        }
        if fin.since_half_close >= SLOW_RESPONSE_TIME {
            self.slow_response_at = Some(now);
        }

        let carrier = self.close_connection(index, context);
        context.queue.confirm_chunks(&carrier.into_chunks());
        self.report_delivery(context);
        context.has_progress = true;

        // A receipt shows that the endpoint is healthy.
        self.session.retry_at = None;
        self.last_latency = Some(fin.latency);
        self.is_overdue = false;
        self.is_rejecting_lines = false;
        self.health.end_stall(&self.endpoint, TrafficKind::Metrics);
    }

    /// Closes a connection without a receipt. Its lines will be resent.
    fn fail_connection(
        &mut self,
        index: usize,
        failure: GraphiteConnectionFailure,
        context: &mut GraphitePoolContext,
        now: Instant,
    ) {
        let connection = self.close_connection(index, context);
        let age = now - connection.opened_at;
        tracing::debug!(
            endpoint = %self.endpoint,
            kind = ?connection.role,
            connection.bytes,
            age = %RoundedDuration(age),
            loss = %failure,
            "connection closed"
        );

        self.record_failure_evidence(&connection, &failure, now);

        // Closing an idle connection is not a failure. If the peer is down, the next connection attempt will fail.
        let is_idle_close =
            failure.is_closed_by_peer() && !connection.has_unconfirmed_lines() && age >= MIN_IDLE_CLOSE_AGE;
        if is_idle_close || connection.role == PoolConnectionRole::Probe {
            return;
        }

        let may_be_poison = failure.is_closed_by_peer() && self.may_lines_have_caused_close(&connection, now);
        let was_port_test = connection.role == PoolConnectionRole::Witness && connection.bytes > 0;
        let may_be_pickle_port = !self.is_port_verified(now) && (may_be_poison || was_port_test);
        if may_be_pickle_port && may_be_poison {
            self.session.port_verified_at = None;
            self.is_rejecting_lines = true;
        }

        if self.settings.can_fail_over && matches!(failure, GraphiteConnectionFailure::Timeout(_)) {
            if self.health.probe_line(&self.endpoint).is_none() {
                let line = match self.line_probing_since() {
                    Some(_) => context.queue.line_for_probe(connection.chunks()),
                    None => None,
                };
                self.health.set_probe_line(&self.endpoint, line.map(Into::into));
            }
            self.health.record_stall(&self.endpoint, TrafficKind::Metrics, now);
        }
        if failure.is_endpoint_failure() {
            context
                .server_events
                .push((self.endpoint.clone(), GraphiteUpstreamEvent::Failed));
            self.session.retry_at = Some(now + ENDPOINT_RETRY_DELAY);
        }

        let chunks = connection.into_chunks();
        context.failures.push(ConnectionFailureReport {
            error: self.format_failure(&failure, may_be_pickle_port),
            fault: failure.kind().with_endpoint(&self.endpoint),
            unconfirmed_chunks: chunks.len(),
        });
        context.queue.on_chunks_lost(chunks, may_be_poison);
    }

    /// Records what the failure of `connection` shows about the peer.
    fn record_failure_evidence(
        &mut self,
        connection: &GraphiteConnection,
        failure: &GraphiteConnectionFailure,
        now: Instant,
    ) {
        if failure.is_closed_by_peer() {
            self.peer_closed_at = Some(now);
        }

        // While a proxy is suspected, even valid FINs can be classified as `PossibleProxyClose`. If those FINs renewed
        // the suspicion, it might never expire.
        let age = now - connection.opened_at;
        let is_early_close = failure.is_closed_by_peer() && age < MAX_EARLY_CLOSE_AGE;
        let is_first_proxy_fin =
            matches!(failure, GraphiteConnectionFailure::PossibleProxyClose) && !self.is_proxy_suspected(now);
        if is_early_close || is_first_proxy_fin {
            self.proxy_suspected_at = Some(now);
        }

        let is_timeout = matches!(
            failure,
            GraphiteConnectionFailure::PossiblePeerTimeout
                | GraphiteConnectionFailure::PossiblyStuck
                | GraphiteConnectionFailure::Timeout(_)
                | GraphiteConnectionFailure::Starved(_)
        );
        match connection.role {
            PoolConnectionRole::Probe => self.session.probed_at = Some(now),
            PoolConnectionRole::Witness if failure.is_closed_by_peer() => self.last_witness_lifetime = age,
            PoolConnectionRole::Carrier if is_timeout => {
                self.window.shrink_after_overdue_ack(connection.bytes);
                self.is_overdue = true;
            }
            PoolConnectionRole::Witness | PoolConnectionRole::Carrier => {}
        }
    }

    /// Whether the peer may have closed `connection` because of the lines on it.
    fn may_lines_have_caused_close(&self, connection: &GraphiteConnection, now: Instant) -> bool {
        // A bad line closes only its own connection. A witness that is newer than `connection` means that the previous
        // witness was closed too, although it carried no metrics. That indicates a proxy without a backend.
        let has_newer_witness = self.has_connection(|other| {
            other.has_role_and_phase(PoolConnectionRole::Witness, PoolConnectionPhase::Open)
                && other.id > connection.id
        });
        if has_newer_witness {
            return false;
        }

        // A close long after the lines indicates a timeout.
        let last_write_at = connection.writes.back().map(|write| write.written_at);
        is_recent(last_write_at, LATE_RESPONSE_TIME, now)
    }

    fn format_failure(&self, failure: &GraphiteConnectionFailure, may_be_pickle_port: bool) -> String {
        match failure {
            GraphiteConnectionFailure::Unreachable(_) => failure.to_string(),
            GraphiteConnectionFailure::ClosedEarly
            | GraphiteConnectionFailure::ClosedUnread(_)
            | GraphiteConnectionFailure::Io(_)
                if may_be_pickle_port =>
            {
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
    use crate::endpoints::EndpointHealth;
    use crate::sink::graphite::connection::UnconfirmedGraphiteWrite;
    use crate::sink::graphite::endpoint::GraphitePoolSettings;
    use crate::sink::graphite::queue::GraphiteLeaseQueue;

    /// A thread-per-connection Graphite server responds in any order when it resumes after a pause.
    #[test]
    fn a_connection_overtaken_after_a_long_wait_still_has_time_to_respond() {
        let start = Instant::now();
        let settings = GraphitePoolSettings {
            confirm: GraphiteConfirmMode::HalfClose,
            max_carriers: 4,
            is_ordered: false,
            can_fail_over: false,
        };
        let address = SocketAddr::from(([127, 0, 0, 1], 2003));
        let mut endpoint = GraphiteEndpointState::new(0, address.into(), settings, EndpointHealth::default());
        let mut context = GraphitePoolContext::new(GraphiteLeaseQueue::new(1, Box::new(|_| ())));

        for (serial, role, seconds) in [
            (1, PoolConnectionRole::Carrier, 0),
            (2, PoolConnectionRole::Probe, 2),
            (3, PoolConnectionRole::Probe, 12),
        ] {
            let half_closed_at = start + SLOW_RESPONSE_TIME * seconds;
            let id = PoolConnectionId { endpoint_index: 0, serial };
            let mut connection = GraphiteConnection::new(id, role, half_closed_at);
            connection.phase = PoolConnectionPhase::HalfClosed(half_closed_at);
            endpoint.session.connections.push(connection);
        }
        let write = UnconfirmedGraphiteWrite {
            chunks: Vec::new(),
            written_at: start,
            bytes: 100,
            in_flight: 100,
        };
        endpoint.session.connections[0].writes.push_back(write);

        let newest_probe = PoolConnectionId { endpoint_index: 0, serial: 3 };
        endpoint.on_socket_event(
            newest_probe,
            GraphiteSocketEvent::Fin,
            &mut context,
            start + SLOW_RESPONSE_TIME * 12,
        );

        for (seconds, is_still_waiting) in [(12, true), (21, true), (22, false)] {
            endpoint.resolve_fins_and_timeouts(
                false,
                &mut context,
                &NextWakeupTracker::new(start + SLOW_RESPONSE_TIME * seconds),
            );
            assert_eq!(endpoint.has_unconfirmed_lines(), is_still_waiting, "after {seconds} s");
        }
    }
}
