//! Distributes a link's leases across its Graphite endpoints. A pure state machine: inputs and the time in, actions and
//! events out.
//!
//! The pool accepts only lines that it can write immediately. The rest stay in the source, where fresh lines have
//! priority and where limits and admin commands still apply.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;
use topology::model::{Endpoint, GraphiteConfirm, GraphiteUpstream, Pacing, Spread};

use super::connection::{Action, ConnectionId, Input, Timer};
use super::hung::HungEndpoints;
use super::queue::{OnLine, Queue};
use super::receiver::{FailureReport, Receiver, Session, Settings, Work};
use super::server_event::ServerEvent;
use super::verdict::PROVEN_AGE;
use crate::batch::{BATCH_RAW_BYTES_MAX, Lease};
use crate::duration::Rounded;
use crate::fault::LinkFault;
use crate::log_throttle::{LogThrottle, Summary};
use crate::sink::{Event, FailedEndpoints, SinkEnd};
use crate::window::UNCONFIRMED_BYTES_MAX;

/// The source is idle if the next lease is overdue by this time.
const IDLE_AFTER: Duration = Duration::from_millis(50);
/// When the source is idle, the pool requests receipts immediately if its leases weigh at least this much, because a
/// broker may be waiting for an ACK. Light traffic stays below this, so it does not use up a connection at every pause.
const IDLE_WEIGHT_MIN: usize = 32 * 1024;
/// The most that the pump can add at once: the offered capacity, which it may overshoot by one lease.
const MAX_BURST_BYTES: usize = 2 * BATCH_RAW_BYTES_MAX;

pub(super) struct Pool {
    name: String,
    settings: Settings,
    receivers: Vec<Receiver>,
    spread: Spread,
    work: Work,
    /// The bytes that the pump may send before the pool must advance.
    room: usize,
    full_since: Option<Instant>,
    max_rate: Option<u32>,
    /// The earliest time at which both the pool's capacity and `max_rate` allow the next lease.
    due_at: Instant,
    is_hurried: bool,
    usual_pause: Duration,
    last_error: String,
    last_fault: LinkFault,
    errors: LogThrottle,
    pub(super) failed: FailedEndpoints,
    ended: Option<SinkEnd>,
}

impl Pool {
    pub(super) fn new(
        name: &str,
        upstream: &GraphiteUpstream,
        pacing: Pacing,
        hung_endpoints: &HungEndpoints,
        on_long_name: OnLine,
    ) -> Self {
        let is_ordered = !pacing.fresh_first;
        let max_carriers = if is_ordered {
            1
        } else if upstream.confirm == GraphiteConfirm::HalfClose {
            // One extra connection accepts lines while the others are waiting for responses.
            upstream.connections + 1
        } else {
            upstream.connections
        };
        let settings = Settings {
            confirm: upstream.confirm,
            carriers_max: max_carriers,
            is_in_order: is_ordered,
            has_stand_ins: upstream.spread != Spread::InTurn && upstream.endpoints.len() > 1,
        };

        let endpoints = upstream
            .endpoints
            .iter()
            .enumerate()
            .map(|(index, endpoint)| Receiver::new(index, endpoint.clone(), settings, hung_endpoints.clone()))
            .collect();

        let partition_count = match upstream.spread {
            Spread::ByName => upstream.endpoints.len(),
            Spread::InTurn | Spread::Failover => 1,
        };

        Self {
            name: name.to_owned(),
            settings,
            receivers: endpoints,
            spread: upstream.spread,
            work: Work::new(Queue::new(partition_count, on_long_name)),
            room: 0,
            full_since: None,
            max_rate: pacing.max_rate,
            due_at: Instant::now(),
            is_hurried: false,
            usual_pause: Duration::ZERO,
            last_error: String::new(),
            last_fault: LinkFault::default(),
            errors: LogThrottle::default(),
            failed: FailedEndpoints::default(),
            ended: None,
        }
    }

    pub(super) fn send(&mut self, lease: Lease, now: Instant) {
        self.room = self.room.saturating_sub(lease.batch().weight());

        let rate_limit_delay = match self.max_rate {
            Some(rate) => Duration::from_secs_f64(lease.batch().lines() as f64 / f64::from(rate.max(1))),
            None => Duration::ZERO,
        };
        self.due_at = now + rate_limit_delay;

        self.is_hurried = false;
        self.work.queue.push(lease);
    }

    /// Signals that no more leases will follow for now.
    pub(super) fn hurry(&mut self) {
        self.is_hurried = true;
    }

    pub(super) fn handle(&mut self, id: ConnectionId, event: Input, now: Instant) {
        self.receivers[id.endpoint_index].handle(id, event, &mut self.work, now);
    }

    /// Does everything that is due. Returns when it must be called again, unless a socket event comes first.
    pub(super) fn advance(&mut self, now: Instant) -> Option<Instant> {
        let timer = Timer::new(now);

        self.settle(&timer);
        for endpoint in &mut self.receivers {
            endpoint.maintain(&mut self.work, &timer);
        }

        self.choose_takers(&timer);
        for (index, endpoint) in self.receivers.iter_mut().enumerate() {
            let has_queued_lines = self.work.queue.next_for(index).is_some();
            if has_queued_lines && endpoint.room(&timer) > 0 {
                endpoint.feed(&mut self.work, &timer);
            }
        }

        // The writes may have filled an endpoint, so choose again before offering capacity.
        self.choose_takers(&timer);
        self.measure_room(&timer);

        if self.settings.confirm == GraphiteConfirm::HalfClose {
            let has_source_stopped = self.has_stopped(&timer);
            for endpoint in &mut self.receivers {
                endpoint.ask(has_source_stopped, &mut self.work, &timer);
            }
        }

        let pauses = self.receivers.iter().map(|endpoint| endpoint.usual_pause(now));
        self.usual_pause = pauses.max().unwrap_or_default();
        self.report_failed(&timer);
        self.report_errors(now);

        timer.next.get()
    }

    /// Classifies the FINs and applies the timeouts at every endpoint.
    fn settle(&mut self, timer: &Timer) {
        let reading_indexes: Vec<usize> =
            (0..self.receivers.len()).filter(|&index| self.receivers[index].is_reading(timer)).collect();

        for (index, endpoint) in self.receivers.iter_mut().enumerate() {
            let is_another_reading = reading_indexes.iter().any(|&other_index| other_index != index);
            endpoint.settle(is_another_reading, &mut self.work, timer);
        }
    }

    /// Assigns each partition to the endpoint that gets its next lines.
    fn choose_takers(&mut self, timer: &Timer) {
        if self.receivers.len() == 1 {
            return;
        }

        for partition in 0..self.work.queue.takers.len() {
            let Some(index) = self.choose_endpoint(partition, timer) else { continue };

            if self.spread != Spread::InTurn && index != self.work.queue.takers[partition] {
                let endpoint = &self.receivers[index].endpoint;
                tracing::debug!(link = self.name, %endpoint, "switching to another Graphite endpoint");
            }
            self.work.queue.takers[partition] = index;
        }
    }

    /// Returns the index of the best endpoint for `partition`, or `None` to keep the current one.
    fn choose_endpoint(&self, partition: usize, timer: &Timer) -> Option<usize> {
        let endpoints = &self.receivers;
        let current_index = self.work.queue.takers[partition];

        // With strict ordering, an endpoint is not replaced while it has unconfirmed lines.
        if self.settings.is_in_order && endpoints[current_index].is_loaded() {
            return None;
        }

        let indexes_from = |start: usize| (start..endpoints.len()).chain(0..start);
        match self.spread {
            Spread::InTurn => indexes_from(current_index).find(|&index| endpoints[index].room(timer) > 0),
            // Use the first endpoint that has not failed, but a hung one only as a last resort.
            Spread::Failover | Spread::ByName => indexes_from(partition)
                .filter(|&index| !endpoints[index].has_failed(timer))
                .min_by_key(|&index| endpoints[index].hangs(timer.now)),
        }
    }

    /// Recomputes how many bytes the pump may send, and notifies it if capacity has returned.
    fn measure_room(&mut self, timer: &Timer) {
        let had_capacity = self.room > 0;

        // The next lease may have lines for any partition, so the fullest endpoint sets the limit.
        let queue = &self.work.queue;
        let min_capacity =
            queue.takers.iter().map(|&index| self.receivers[index].room(timer)).min().unwrap_or(0);
        let is_blocked = queue.has_waiting() || self.is_heavy();
        self.room = if is_blocked { 0 } else { min_capacity };

        if self.room == 0 {
            self.full_since.get_or_insert(timer.now);
            return;
        }

        self.full_since = None;
        if !had_capacity {
            self.due_at = self.due_at.max(timer.now);
            self.work.queue.events.push_back(Event::Room);
        }
    }

    /// Whether the source is idle, or blocked until some leases are confirmed.
    fn has_stopped(&self, timer: &Timer) -> bool {
        let queue = &self.work.queue;
        if queue.has_waiting() {
            return false;
        }
        if self.is_hurried || self.is_heavy() {
            return true;
        }

        self.room > 0 && queue.weight() >= IDLE_WEIGHT_MIN && timer.reached(self.due_at + IDLE_AFTER)
    }

    /// Whether more leases could exceed the sink's memory limit.
    fn is_heavy(&self) -> bool {
        self.work.queue.weight() + MAX_BURST_BYTES > UNCONFIRMED_BYTES_MAX
    }

    /// Updates the list of failed endpoints. A single endpoint is not listed, because the link state covers it.
    fn report_failed(&self, timer: &Timer) {
        if self.receivers.len() == 1 {
            return;
        }

        for (index, state) in self.receivers.iter().enumerate() {
            // Kernel receipts cannot prove a recovery. If an endpoint in use still hangs, the link reports a stall.
            let may_have_recovered =
                self.settings.confirm == GraphiteConfirm::Kernel && self.work.queue.takers.contains(&index);

            if state.has_failed(timer) || (state.hangs(timer.now) && !may_have_recovered) {
                self.failed.failed(&state.endpoint, timer.now);
            } else if state.is_up(timer) {
                self.failed.recovered(&state.endpoint);
            }
        }
    }

    /// Closes the session if all endpoints have failed, which the caller then reports. Otherwise logs the errors.
    fn report_errors(&mut self, now: Instant) {
        let are_all_down = self.receivers.iter().all(Receiver::is_down);

        for FailureReport { error, fault, unconfirmed_chunks } in self.work.errors.drain(..) {
            if !are_all_down
                && let Some(Summary { lasted: duration, attempts }) = self.errors.failed(now, &error)
            {
                tracing::warn!(
                    link = self.name,
                    error,
                    attempts,
                    lasted = %Rounded(duration),
                    batches_to_send_again = unconfirmed_chunks,
                    "a connection to Graphite failed"
                );
            }

            self.last_error =
                if unconfirmed_chunks == 0 { format!("no connection to Graphite: {error}") } else { error };
            self.last_fault = fault;
        }

        if are_all_down {
            self.ended = Some(SinkEnd::Unavailable(self.last_error.clone(), self.last_fault.clone()));
        }
    }

    pub(super) fn take_actions(&mut self) -> Vec<(ConnectionId, Action)> {
        std::mem::take(&mut self.work.actions)
    }

    pub(super) fn take_server_events(&mut self) -> Vec<(Endpoint, ServerEvent)> {
        std::mem::take(&mut self.work.server_events)
    }

    /// Whether any lines have made progress since the last call.
    pub(super) fn take_progress(&mut self) -> bool {
        std::mem::take(&mut self.work.has_progress)
    }

    pub(super) fn has_event(&self) -> bool {
        !self.work.queue.events.is_empty() || self.ended.is_some()
    }

    pub(super) fn next_event(&mut self) -> Option<Result<Event, SinkEnd>> {
        match self.work.queue.events.pop_front() {
            Some(event) => Some(Ok(event)),
            None => self.ended.clone().map(Err),
        }
    }

    /// Reports no capacity while events are pending, because a lost lease must return to the source before the next
    /// batch is leased.
    pub(super) fn has_room(&self) -> bool {
        self.room > 0 && !self.has_event()
    }

    pub(super) fn full_since(&self) -> Option<Instant> {
        self.full_since
    }

    /// Includes the delay before the half-close, because Graphite cannot respond until then.
    pub(super) fn usual_pause(&self) -> Duration {
        match self.settings.confirm {
            GraphiteConfirm::HalfClose => self.usual_pause + PROVEN_AGE,
            GraphiteConfirm::Kernel => self.usual_pause,
        }
    }

    pub(super) fn peers(&self) -> Vec<(Endpoint, SocketAddr)> {
        self.receivers
            .iter()
            .filter_map(|state| Some((state.endpoint.clone(), state.session.address?)))
            .collect()
    }

    /// Discards the connections and releases the leases. Each endpoint keeps its measurements.
    pub(super) fn end_session(&mut self) {
        for endpoint in &mut self.receivers {
            endpoint.session = Session::default();
        }
        self.work.queue.clear();
        self.work.actions.clear();

        self.room = 0;
        self.full_since = None;
        self.ended = None;
    }
}
