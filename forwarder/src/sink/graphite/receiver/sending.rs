//! Opens the connections to an endpoint, writes lines to them, and half-closes them.

use std::time::Duration;

use tokio::time::Instant;
use topology::model::GraphiteConfirm;

use super::{Receiver, Work};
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
/// A pause is recent until the next probe has had time to complete.
const MAX_RECENT_PAUSE_AGE: Duration = PROBE_AFTER.saturating_add(SLOW);
/// The bounds on the interval between queries for the TCP state of a connection.
const MIN_TCP_POLL_INTERVAL: Duration = Duration::from_millis(1);
const MAX_TCP_POLL_INTERVAL: Duration = SLOW;
/// With `confirm: kernel`, the poll interval is the time that the lines have waited, divided by this number.
const TCP_POLL_BACKOFF_DIVISOR: u32 = 4;

impl Receiver {
    /// The bytes sent to Graphite that are awaiting a response, except on stuck carriers.
    fn in_flight(&self, timer: &Timer) -> usize {
        let mut bytes = 0;
        for carrier in self.loaded() {
            let Some(silent_since) = carrier.silent_since() else { continue };

            let may_be_overtaken = !self.settings.is_in_order && timer.reached(silent_since + STUCK_AFTER);
            if !may_be_overtaken {
                bytes += carrier.bytes;
            }
        }
        bytes
    }

    /// The carrier that is accepting lines, or will be once its socket is writable.
    fn current(&self) -> Option<usize> {
        // Prefer a writable carrier, and then one that already has lines.
        self.session
            .connections
            .iter()
            .enumerate()
            .filter(|(_, connection)| connection.is(Kind::Carrier, Phase::Open) && !connection.is_full())
            .min_by_key(|(_, carrier)| (carrier.is_writing, !carrier.has_unconfirmed_lines()))
            .map(|(index, _)| index)
    }

    /// How many bytes the endpoint can accept now, or as soon as a carrier is connected.
    pub(crate) fn room(&self, timer: &Timer) -> usize {
        let bytes_in_flight = self.in_flight(timer);
        if !self.is_up(timer) {
            return 0;
        }

        let free_window_bytes = self.window.bytes().saturating_sub(bytes_in_flight);
        let partly_filled_carrier = self
            .current()
            .map(|index| &self.session.connections[index])
            .filter(|carrier| carrier.has_unconfirmed_lines());

        let capacity = match (self.settings.confirm, partly_filled_carrier) {
            (GraphiteConfirm::HalfClose, Some(carrier)) if carrier.is_writing => 0,
            // A carrier may always fill its share, so that a backlog needs few connections.
            (GraphiteConfirm::HalfClose, Some(carrier)) => carrier.max_bytes - carrier.bytes,
            (GraphiteConfirm::Kernel, Some(carrier)) if !carrier.is_writing => free_window_bytes,
            _ if self.can_use_another_carrier(bytes_in_flight) => free_window_bytes,
            _ => 0,
        };
        capacity.min(BATCH_RAW_BYTES_MAX)
    }

    fn can_use_another_carrier(&self, bytes_in_flight: usize) -> bool {
        let mut max_carriers = self.settings.carriers_max;
        if self.settings.is_in_order {
            return self.loaded().count() < max_carriers;
        }

        // If all carriers are stuck, allow one more to overtake them.
        if bytes_in_flight == 0 {
            max_carriers += 1;
        }

        let waiting_carriers = self.loaded().filter(|carrier| !carrier.has_received_fin()).count();
        waiting_carriers < max_carriers
    }

    /// Writes queued lines up to the available capacity, or opens a carrier for them.
    pub(crate) fn feed(&mut self, context: &mut Work, timer: &Timer) {
        let writable_index = self.current().filter(|&index| !self.session.connections[index].is_writing);
        let Some(index) = writable_index else {
            self.dial_carrier(context, timer.now);
            return;
        };

        let mut capacity = self.room(timer);
        let bytes_in_flight = self.in_flight(timer);
        let carrier = &mut self.session.connections[index];

        // A new carrier gets its share of the current window.
        if !carrier.has_unconfirmed_lines() && self.settings.confirm == GraphiteConfirm::HalfClose {
            let window_bytes = self.window.bytes();
            let equal_share = window_bytes / self.settings.carriers_max;
            let min_share = window_bytes.min(FIRST_BYTES);
            carrier.max_bytes = equal_share.max(min_share);
            carrier.window_bytes = window_bytes;
            capacity = carrier.max_bytes.min(BATCH_RAW_BYTES_MAX);
        }

        let mut text = Vec::new();
        let mut chunks = Vec::new();
        while text.len() < capacity
            && let Some(chunk_index) = context.queue.next_for(self.index)
        {
            if let Some(chunk) = context.queue.take_piece(chunk_index, capacity - text.len(), &mut text) {
                chunks.push(chunk);
            }
        }

        if text.is_empty() {
            // Graphite cannot represent any of these lines.
            context.queue.confirm(&chunks);
            return;
        }

        let bytes = text.len();
        carrier.writes.push_back(Write {
            pieces: chunks,
            at: timer.now,
            bytes,
            in_flight: bytes_in_flight + bytes,
        });
        context.actions.push(carrier.write(text, timer.now));

        if carrier.is_full() {
            self.dial_carrier(context, timer.now);
        }
    }

    /// Opens a carrier, unless there already is one without lines.
    fn dial_carrier(&mut self, context: &mut Work, now: Instant) {
        if self.has(|connection| connection.kind == Kind::Carrier && !connection.has_unconfirmed_lines()) {
            return;
        }

        // The first carrier waits for a probe. A Graphite that limits its connections must serve that probe first.
        let is_first_carrier =
            self.settings.confirm == GraphiteConfirm::HalfClose && self.session.takes_lines_at.is_none();
        if is_first_carrier && self.probes().next().is_none() {
            self.dial(Kind::Probe, context, now);
        }

        self.dial(Kind::Carrier, context, now);
    }

    /// Writes a line to a new probe if a FIN is about to be late although empty probes complete immediately.
    pub(super) fn load_probe(&mut self, index: usize, context: &mut Work, now: Instant) {
        let has_other_probes = self.probes().count() > 1;
        if has_other_probes || self.has_paused(MAX_RECENT_PAUSE_AGE, now) {
            return;
        }

        let Some(carrier) = self.loaded().find(|carrier| needs_line_probe(carrier, now)) else { return };
        let Some(line) = context.queue.line_to_repeat(carrier.pieces()) else { return };

        let probe = &mut self.session.connections[index];
        context.actions.push(probe.write(line, now));
    }

    /// Half-closes the probes that are needed, and the carriers that are full or old. If the source has stopped, it
    /// also half-closes younger carriers.
    pub(crate) fn ask(&mut self, has_source_stopped: bool, context: &mut Work, timer: &Timer) {
        let needs_response = self.is_loaded() || self.hangs(timer.now);
        let is_port_verified =
            self.session.takes_lines_at.is_some_and(|verified_at| timer.reached(verified_at));
        let is_dead_backend_suspected = self.doubts_carriers(timer.now);
        let should_flush = has_source_stopped && self.has_half_close_interval_passed(timer);

        // A proxy sends its own FIN if the half-close arrives before it has connected to Graphite.
        let min_probe_age = if self.session.takes_lines_at.is_some() { SETTLES } else { Duration::ZERO };

        for connection in &mut self.session.connections {
            if connection.phase != Phase::Open || connection.is_writing {
                continue;
            }

            let is_due = match connection.kind {
                Kind::Witness => false,
                Kind::Probe => needs_response && timer.reached(connection.opened_at + min_probe_age),
                Kind::Carrier => {
                    is_port_verified
                        && is_receipt_due(connection, should_flush, is_dead_backend_suspected, timer)
                }
            };
            if is_due {
                context.actions.push(connection.start_half_close(timer.now));
            }
        }
    }

    fn has_half_close_interval_passed(&self, timer: &Timer) -> bool {
        match self.loaded().filter_map(Connection::half_closed_at).max() {
            Some(last_half_close_at) => timer.reached(last_half_close_at + ASKED_APART),
            None => true,
        }
    }

    /// Opens missing connections, closes an unused one, and queries the kernel for bytes in transit.
    pub(crate) fn maintain(&mut self, context: &mut Work, timer: &Timer) {
        let is_in_backoff = self.session.retry_at.is_some_and(|retry_at| !timer.reached(retry_at));
        if !is_in_backoff {
            let permanent_role = self.standing_kind();
            if self.standing().is_some() {
                self.session.retry_at = None;
            } else if !self.has(|connection| connection.is(permanent_role, Phase::Dialling)) {
                self.dial(permanent_role, context, timer.now);
            }
        }

        if self.settings.confirm == GraphiteConfirm::HalfClose {
            if self.needs_probe(timer) {
                self.dial(Kind::Probe, context, timer.now);
            }
            if let Some(index) = self.find_connection_index(|connection| self.is_stale(connection, timer)) {
                self.close(index, context);
            }
        }

        for connection in &self.session.connections {
            if let Some(interval) = self.tcp_poll_interval(connection)
                && timer.reached(connection.polled_at + interval)
            {
                context.actions.push((connection.id, Action::Use(Request::State)));
            }
        }
    }

    /// Whether `connection` has been open for too long without being used.
    fn is_stale(&self, connection: &Connection, timer: &Timer) -> bool {
        if connection.phase != Phase::Open {
            return false;
        }

        match connection.kind {
            // An idle timeout could fire on an old carrier just as it is half-closed.
            Kind::Carrier => connection.bytes == 0 && timer.reached(connection.opened_at + LATE),
            Kind::Probe => !self.is_loaded() && timer.reached(connection.opened_at + SLOW),
            Kind::Witness => false,
        }
    }

    /// The time between queries for the TCP state of `connection`, or `None` if it has nothing in transit.
    fn tcp_poll_interval(&self, connection: &Connection) -> Option<Duration> {
        // The TCP acknowledgement is the receipt. Poll for it less often the longer the lines wait.
        if self.settings.confirm == GraphiteConfirm::Kernel
            && let Some(written_at) = connection.loaded_at()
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

    fn needs_probe(&self, timer: &Timer) -> bool {
        if self.standing().is_none() {
            return false;
        }

        // A single probe may be stuck, for example on one backend of a load balancer.
        let are_all_probes_old = self.probes().all(|probe| timer.reached(probe.opened_at + PROVEN_AGE));
        if !are_all_probes_old || self.probes().count() >= PROBES_MAX {
            return false;
        }

        for carrier in self.loaded() {
            if self.is_waiting_for_probe(carrier, timer) && self.has_probe_interval_passed(PROBE_AFTER, timer)
            {
                return true;
            }
        }

        // A probe also detects the recovery of a hung endpoint.
        self.hangs(timer.now) && self.has_probe_interval_passed(LATE, timer)
    }

    /// Whether `carrier` needs evidence that Graphite is reading.
    fn is_waiting_for_probe(&self, carrier: &Connection, timer: &Timer) -> bool {
        match carrier.phase {
            Phase::Open => {
                let is_first_carrier = self.session.takes_lines_at.is_none();
                let is_blocked = carrier.is_writing
                    && carrier.silent_since().is_some_and(|silent_since| timer.reached(silent_since + LATE));
                is_first_carrier || is_blocked
            }
            Phase::Asked(half_closed_at) => timer.reached(half_closed_at + PROBE_AFTER),
            Phase::Dialling | Phase::Answered { .. } => false,
        }
    }

    fn has_probe_interval_passed(&self, interval: Duration, timer: &Timer) -> bool {
        self.session.probed_at.is_none_or(|probed_at| timer.reached(probed_at + interval))
    }
}

/// Whether the FIN for `carrier` is about to be late, and no non-empty probe has completed recently.
fn needs_line_probe(carrier: &Connection, now: Instant) -> bool {
    let Some(waiting_since) = carrier.asked_since() else { return false };
    now >= waiting_since + VOUCH_AFTER && !is_within(carrier.vouched_at, PROVEN_AGE, now)
}

/// Whether `carrier` should stop waiting for more lines, and the response to a half-close could now be distinguished
/// from the FIN of a proxy without a backend.
fn is_receipt_due(
    carrier: &Connection,
    should_flush: bool,
    is_dead_backend_suspected: bool,
    timer: &Timer,
) -> bool {
    let Some(oldest_write_at) = carrier.loaded_at() else { return false };
    let is_complete = carrier.is_full() || should_flush || timer.reached(oldest_write_at + PROVEN_AGE);

    // Around this time, the FIN from a proxy that gives up could look like a prompt response.
    let proxy_timeout_at = carrier.opened_at + GIVES_UP;
    let is_near_proxy_timeout = timer.reached(proxy_timeout_at - SLOW)
        && !timer.reached(proxy_timeout_at + PUNCTUAL + carrier.round_trip);

    if !is_complete {
        return false;
    }

    let has_reached_graphite =
        carrier.bytes >= READ_AHEAD_BYTES || timer.reached(carrier.opened_at + PROVEN_AGE);
    has_reached_graphite || (!is_dead_backend_suspected && !is_near_proxy_timeout)
}
