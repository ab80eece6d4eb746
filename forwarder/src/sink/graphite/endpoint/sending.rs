//! Opens the connections to an endpoint, writes lines to them, and half-closes them.

use std::time::Duration;

use tokio::time::Instant;
use topology::model::GraphiteConfirmMode;

use super::{GraphiteEndpointState, GraphitePoolContext};
use crate::batch::MAX_BATCH_RAW_BYTES;
use crate::sink::graphite::connection::{
    GraphiteConnection, GraphiteSocketAction, GraphiteSocketOperation, NextWakeupTracker,
    PoolConnectionPhase, PoolConnectionRole, UnconfirmedGraphiteWrite, is_recent,
};
use crate::sink::graphite::fin::{
    FIN_SETTLE_DELAY, HAPROXY_CONNECT_TIMEOUT, LATE_RESPONSE_TIME, MAX_CARRIER_FILL_TIME,
    MAX_PROXY_BUFFER_BYTES, MAX_TIMER_LAG, MIN_TRUSTED_AGE, SLOW_RESPONSE_TIME,
};
use crate::window::INITIAL_WINDOW_BYTES;

/// A connection that is silent for this long may be the only one stuck, so others may overtake it.
const STUCK_CONNECTION_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a half-close may be pending before a probe is sent. Also the delay between a probe's response and the next
/// probe.
const PROBE_DELAY: Duration = Duration::from_secs(2);
/// Once a carrier has waited this long, probes repeat one of its lines, so that one completes before the FIN is late.
const LINE_PROBE_DELAY: Duration = Duration::from_secs(7);
/// The minimum interval between half-closes once the source has stopped. Each receipt frees capacity for a few more
/// lines, which would otherwise get their own connection.
const MIN_HALF_CLOSE_INTERVAL: Duration = Duration::from_millis(10);
/// Another probe may be opened once all outstanding probes are this old.
const EXTRA_PROBE_DELAY: Duration = MIN_TRUSTED_AGE;
/// The minimum time between a successful non-empty probe and the next one for the same carrier.
const LINE_PROBE_INTERVAL: Duration = MIN_TRUSTED_AGE;
/// An open probe is closed at this age if no lines are unconfirmed.
const UNUSED_PROBE_TIMEOUT: Duration = SLOW_RESPONSE_TIME;
/// A carrier that has had no lines is closed at this age.
const UNUSED_CARRIER_TIMEOUT: Duration = LATE_RESPONSE_TIME;
/// The delay between the end of one probe of a hung endpoint and the next probe.
const HUNG_PROBE_INTERVAL: Duration = LATE_RESPONSE_TIME;
/// Maximum number of outstanding probes.
const MAX_PROBES: usize = 3;
/// A pause is recent until the next probe has had time to complete.
const MAX_RECENT_PAUSE_AGE: Duration = PROBE_DELAY.saturating_add(SLOW_RESPONSE_TIME);
/// The bounds on the interval between queries for the TCP state of a connection.
const MIN_TCP_POLL_INTERVAL: Duration = Duration::from_millis(1);
const MAX_TCP_POLL_INTERVAL: Duration = SLOW_RESPONSE_TIME;
/// With `confirm: kernel`, the poll interval is the time that the lines have waited, divided by this number.
const TCP_POLL_BACKOFF_DIVISOR: u32 = 4;

impl GraphiteEndpointState {
    /// The bytes sent to Graphite that are awaiting a response, except on stuck carriers.
    fn bytes_in_flight(&self, timer: &NextWakeupTracker) -> usize {
        let mut bytes = 0;
        for carrier in self.unconfirmed_carriers() {
            let Some(silent_since) = carrier.silent_since() else {
                continue;
            };

            let may_be_overtaken = !self.settings.is_ordered
                && timer.check_due_or_schedule(silent_since + STUCK_CONNECTION_TIMEOUT);
            if !may_be_overtaken {
                bytes += carrier.bytes;
            }
        }
        bytes
    }

    /// The carrier that is accepting lines, or will be once its socket is writable.
    fn current_carrier_index(&self) -> Option<usize> {
        // Prefer a writable carrier, and then one that already has lines.
        self.session
            .connections
            .iter()
            .enumerate()
            .filter(|(_, connection)| {
                connection.has_role_and_phase(PoolConnectionRole::Carrier, PoolConnectionPhase::Open)
                    && !connection.is_full()
            })
            .min_by_key(|(_, carrier)| (carrier.is_writing, !carrier.has_unconfirmed_lines()))
            .map(|(index, _)| index)
    }

    /// How many bytes the endpoint can accept now, or as soon as a carrier is connected.
    pub(crate) fn writable_bytes(&self, timer: &NextWakeupTracker) -> usize {
        let bytes_in_flight = self.bytes_in_flight(timer);
        if !self.is_up(timer) {
            return 0;
        }

        let free_window_bytes = self.window.bytes().saturating_sub(bytes_in_flight);
        let partly_filled_carrier = self
            .current_carrier_index()
            .map(|index| &self.session.connections[index])
            .filter(|carrier| carrier.has_unconfirmed_lines());

        let capacity = match (self.settings.confirm, partly_filled_carrier) {
            (GraphiteConfirmMode::HalfClose, Some(carrier)) if carrier.is_writing => 0,
            // A carrier may always fill its share, so that a backlog needs few connections.
            (GraphiteConfirmMode::HalfClose, Some(carrier)) => carrier.max_bytes - carrier.bytes,
            (GraphiteConfirmMode::Kernel, Some(carrier)) if !carrier.is_writing => free_window_bytes,
            _ if self.can_use_another_carrier(bytes_in_flight) => free_window_bytes,
            _ => 0,
        };
        capacity.min(MAX_BATCH_RAW_BYTES)
    }

    fn can_use_another_carrier(&self, bytes_in_flight: usize) -> bool {
        let mut max_carriers = self.settings.max_carriers;
        if self.settings.is_ordered {
            return self.unconfirmed_carriers().count() < max_carriers;
        }

        // If all carriers are stuck, allow one more to overtake them.
        if bytes_in_flight == 0 {
            max_carriers += 1;
        }

        let waiting_carriers = self
            .unconfirmed_carriers()
            .filter(|carrier| !carrier.has_received_fin())
            .count();
        waiting_carriers < max_carriers
    }

    /// Writes queued lines up to the available capacity, or opens a carrier for them.
    pub(crate) fn write_queued_lines(
        &mut self,
        context: &mut GraphitePoolContext,
        timer: &NextWakeupTracker,
    ) {
        let writable_index = self
            .current_carrier_index()
            .filter(|&index| !self.session.connections[index].is_writing);
        let Some(index) = writable_index else {
            self.ensure_spare_carrier(context, timer.now);
            return;
        };

        let mut capacity = self.writable_bytes(timer);
        let bytes_in_flight = self.bytes_in_flight(timer);
        let carrier = &mut self.session.connections[index];

        // A new carrier gets its share of the current window.
        if !carrier.has_unconfirmed_lines() && self.settings.confirm == GraphiteConfirmMode::HalfClose {
            let window_bytes = self.window.bytes();
            let equal_share = window_bytes / self.settings.max_carriers;
            let min_share = window_bytes.min(INITIAL_WINDOW_BYTES);
            carrier.max_bytes = equal_share.max(min_share);
            carrier.window_bytes = window_bytes;
            capacity = carrier.max_bytes.min(MAX_BATCH_RAW_BYTES);
        }

        let mut text = Vec::new();
        let mut chunks = Vec::new();
        while text.len() < capacity
            && let Some(chunk_index) = context.queue.next_chunk_index(self.index)
        {
            if let Some(chunk) =
                context
                    .queue
                    .take_chunk_or_reject(chunk_index, capacity - text.len(), &mut text)
            {
                chunks.push(chunk);
            }
        }

        if text.is_empty() {
            // Graphite cannot represent any of these lines.
            context.queue.confirm_chunks(&chunks);
            return;
        }

        let bytes = text.len();
        carrier.writes.push_back(UnconfirmedGraphiteWrite {
            chunks,
            written_at: timer.now,
            bytes,
            in_flight: bytes_in_flight + bytes,
        });
        context.actions.push(carrier.start_write(text, timer.now));

        if carrier.is_full() {
            self.ensure_spare_carrier(context, timer.now);
        }
    }

    /// Opens a carrier, unless there already is one without lines.
    fn ensure_spare_carrier(&mut self, context: &mut GraphitePoolContext, now: Instant) {
        if self.has_connection(|connection| {
            connection.role == PoolConnectionRole::Carrier && !connection.has_unconfirmed_lines()
        }) {
            return;
        }

        // The first carrier waits for a probe. A Graphite that limits its connections must serve that probe first.
        let is_first_carrier = self.settings.confirm == GraphiteConfirmMode::HalfClose
            && self.session.port_verified_at.is_none();
        if is_first_carrier && self.probes().next().is_none() {
            self.open_connection(PoolConnectionRole::Probe, context, now);
        }

        self.open_connection(PoolConnectionRole::Carrier, context, now);
    }

    /// Writes a line to a new probe if a FIN is late, or about to be, although empty probes complete immediately.
    pub(super) fn write_probe_line_if_needed(
        &mut self,
        index: usize,
        context: &mut GraphitePoolContext,
        now: Instant,
    ) {
        if let Some(line) = self.health.probe_line(&self.endpoint) {
            context
                .actions
                .push(self.session.connections[index].start_write(line.to_vec(), now));
            return;
        }

        let has_other_probes = self.probes().count() > 1;
        if has_other_probes || self.has_paused_recently(MAX_RECENT_PAUSE_AGE, now) {
            return;
        }

        let Some(carrier) = self
            .unconfirmed_carriers()
            .find(|carrier| needs_line_probe(carrier, now))
        else {
            return;
        };
        let Some(line) = context.queue.line_for_probe(carrier.chunks()) else {
            return;
        };

        let probe = &mut self.session.connections[index];
        context.actions.push(probe.start_write(line, now));
    }

    /// Half-closes the probes that are needed, and the carriers that are full or old. If the source has stopped, it
    /// also half-closes younger carriers.
    pub(crate) fn half_close_due_connections(
        &mut self,
        has_source_stopped: bool,
        context: &mut GraphitePoolContext,
        timer: &NextWakeupTracker,
    ) {
        let needs_response = self.has_unconfirmed_lines() || self.is_hung(timer.now);
        let is_port_verified = self
            .session
            .port_verified_at
            .is_some_and(|verified_at| timer.check_due_or_schedule(verified_at));
        let is_dead_backend_suspected = self.is_dead_backend_suspected(timer.now);
        let should_flush = has_source_stopped && self.poll_half_close_interval(timer);

        // A proxy sends its own FIN if the half-close arrives before it has connected to Graphite.
        let min_probe_age = if self.session.port_verified_at.is_some() {
            FIN_SETTLE_DELAY
        } else {
            Duration::ZERO
        };

        for connection in &mut self.session.connections {
            if connection.phase != PoolConnectionPhase::Open || connection.is_writing {
                continue;
            }

            let is_due = match connection.role {
                PoolConnectionRole::Witness => false,
                PoolConnectionRole::Probe => {
                    needs_response && timer.check_due_or_schedule(connection.opened_at + min_probe_age)
                }
                PoolConnectionRole::Carrier => {
                    is_port_verified
                        && is_half_close_due(connection, should_flush, is_dead_backend_suspected, timer)
                }
            };
            if is_due {
                context.actions.push(connection.start_half_close(timer.now));
            }
        }
    }

    fn poll_half_close_interval(&self, timer: &NextWakeupTracker) -> bool {
        match self
            .unconfirmed_carriers()
            .filter_map(GraphiteConnection::half_closed_at)
            .max()
        {
            Some(last_half_close_at) => {
                timer.check_due_or_schedule(last_half_close_at + MIN_HALF_CLOSE_INTERVAL)
            }
            None => true,
        }
    }

    /// Opens missing connections, closes an unused one, and queries the kernel for bytes in transit.
    pub(crate) fn maintain_connections(
        &mut self,
        context: &mut GraphitePoolContext,
        timer: &NextWakeupTracker,
    ) {
        let is_in_backoff = self
            .session
            .retry_at
            .is_some_and(|retry_at| !timer.check_due_or_schedule(retry_at));
        if !is_in_backoff {
            let permanent_role = self.permanent_role();
            if self.permanent_connection().is_some() {
                self.session.retry_at = None;
            } else if !self.has_connection(|connection| {
                connection.has_role_and_phase(permanent_role, PoolConnectionPhase::Connecting)
            }) {
                self.open_connection(permanent_role, context, timer.now);
            }
        }

        if self.settings.confirm == GraphiteConfirmMode::HalfClose {
            if self.needs_probe(timer) {
                self.open_connection(PoolConnectionRole::Probe, context, timer.now);
            }
            if let Some(index) =
                self.find_connection_index(|connection| self.is_unused_too_long(connection, timer))
            {
                self.close_connection(index, context);
            }
        }

        for connection in &self.session.connections {
            if let Some(interval) = self.tcp_poll_interval(connection)
                && timer.check_due_or_schedule(connection.polled_at + interval)
            {
                context.actions.push((
                    connection.id,
                    GraphiteSocketAction::Request(GraphiteSocketOperation::QueryTcpState),
                ));
            }
        }
    }

    /// Whether `connection` has been open for too long without being used.
    fn is_unused_too_long(&self, connection: &GraphiteConnection, timer: &NextWakeupTracker) -> bool {
        if connection.phase != PoolConnectionPhase::Open {
            return false;
        }

        match connection.role {
            // An idle timeout could fire on an old carrier just as it is half-closed.
            PoolConnectionRole::Carrier => {
                connection.bytes == 0
                    && timer.check_due_or_schedule(connection.opened_at + UNUSED_CARRIER_TIMEOUT)
            }
            PoolConnectionRole::Probe => {
                !self.has_unconfirmed_lines()
                    && timer.check_due_or_schedule(connection.opened_at + UNUSED_PROBE_TIMEOUT)
            }
            PoolConnectionRole::Witness => false,
        }
    }

    /// The time between queries for the TCP state of `connection`, or `None` if it has nothing in transit.
    fn tcp_poll_interval(&self, connection: &GraphiteConnection) -> Option<Duration> {
        // The TCP acknowledgement is the receipt. Poll for it less often the longer the lines wait.
        if self.settings.confirm == GraphiteConfirmMode::Kernel
            && let Some(written_at) = connection.oldest_write_at()
        {
            let wait_time = connection.polled_at.saturating_duration_since(written_at);
            let interval = wait_time / TCP_POLL_BACKOFF_DIVISOR;
            return Some(interval.clamp(MIN_TCP_POLL_INTERVAL, MAX_TCP_POLL_INTERVAL));
        }

        if connection.is_sending && !connection.has_received_fin() {
            return Some(MAX_TCP_POLL_INTERVAL);
        }
        None
    }

    fn needs_probe(&self, timer: &NextWakeupTracker) -> bool {
        if self.permanent_connection().is_none() {
            return false;
        }

        // A single probe may be stuck, for example on one backend of a load balancer.
        let are_all_probes_old = self
            .probes()
            .all(|probe| timer.check_due_or_schedule(probe.opened_at + EXTRA_PROBE_DELAY));
        if !are_all_probes_old || self.probes().count() >= MAX_PROBES {
            return false;
        }

        for carrier in self.unconfirmed_carriers() {
            if self.is_waiting_for_probe(carrier, timer)
                && self.check_probe_due_or_schedule(PROBE_DELAY, timer)
            {
                return true;
            }
        }

        // A probe also detects the recovery of a hung endpoint.
        self.is_hung(timer.now) && self.check_probe_due_or_schedule(HUNG_PROBE_INTERVAL, timer)
    }

    /// Whether `carrier` needs evidence that Graphite is reading.
    fn is_waiting_for_probe(&self, carrier: &GraphiteConnection, timer: &NextWakeupTracker) -> bool {
        match carrier.phase {
            PoolConnectionPhase::Open => {
                let is_first_carrier = self.session.port_verified_at.is_none();
                let is_blocked = carrier.is_writing
                    && carrier.silent_since().is_some_and(|silent_since| {
                        timer.check_due_or_schedule(silent_since + LATE_RESPONSE_TIME)
                    });
                is_first_carrier || is_blocked
            }
            PoolConnectionPhase::HalfClosed(half_closed_at) => {
                timer.check_due_or_schedule(half_closed_at + PROBE_DELAY)
            }
            PoolConnectionPhase::Connecting | PoolConnectionPhase::FinReceived { .. } => false,
        }
    }

    fn check_probe_due_or_schedule(&self, interval: Duration, timer: &NextWakeupTracker) -> bool {
        self.session
            .probed_at
            .is_none_or(|probed_at| timer.check_due_or_schedule(probed_at + interval))
    }
}

/// Whether the FIN for `carrier` is about to be late, and no non-empty probe has completed recently.
fn needs_line_probe(carrier: &GraphiteConnection, now: Instant) -> bool {
    let Some(waiting_since) = carrier.awaiting_fin_since() else {
        return false;
    };
    now >= waiting_since + LINE_PROBE_DELAY && !is_recent(carrier.line_probed_at, LINE_PROBE_INTERVAL, now)
}

/// Whether `carrier` should stop waiting for more lines, and the response to a half-close could now be distinguished
/// from the FIN of a proxy without a backend.
fn is_half_close_due(
    carrier: &GraphiteConnection,
    should_flush: bool,
    is_dead_backend_suspected: bool,
    timer: &NextWakeupTracker,
) -> bool {
    let Some(oldest_write_at) = carrier.oldest_write_at() else {
        return false;
    };
    let is_complete = carrier.is_full()
        || should_flush
        || timer.check_due_or_schedule(oldest_write_at + MAX_CARRIER_FILL_TIME);

    // Around this time, the FIN from a proxy that gives up could look like a prompt response.
    let proxy_timeout_at = carrier.opened_at + HAPROXY_CONNECT_TIMEOUT;
    let is_near_proxy_timeout = timer.check_due_or_schedule(proxy_timeout_at - SLOW_RESPONSE_TIME)
        && !timer.check_due_or_schedule(proxy_timeout_at + MAX_TIMER_LAG + carrier.round_trip);

    if !is_complete {
        return false;
    }

    let has_reached_graphite = carrier.bytes >= MAX_PROXY_BUFFER_BYTES
        || timer.check_due_or_schedule(carrier.opened_at + MIN_TRUSTED_AGE);
    has_reached_graphite || (!is_dead_backend_suspected && !is_near_proxy_timeout)
}
