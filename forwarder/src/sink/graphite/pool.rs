//! Distributes a link's leases across its Graphite endpoints. A pure state machine: inputs and the time in, actions and
//! events out.
//!
//! The pool accepts only lines that it can write immediately. The rest stay in the source, where fresh lines have
//! priority and where limits and admin commands still apply.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;
use topology::model::{Endpoint, GraphiteConfirmMode, GraphiteUpstream, LinkPacing, LoadBalancing};

use super::connection::{GraphiteSocketAction, GraphiteSocketEvent, NextWakeupTracker, PoolConnectionId};
use super::endpoint::{
    ConnectionFailureReport, GraphiteEndpointSession, GraphiteEndpointState, GraphitePoolContext,
    GraphitePoolSettings,
};
use super::fin::MAX_CARRIER_FILL_TIME;
use super::queue::{GraphiteLeaseQueue, LongNameCallback};
use super::server_event::GraphiteUpstreamEvent;
use crate::batch::{Lease, MAX_BATCH_RAW_BYTES};
use crate::endpoints::EndpointHealth;
use crate::link_error::LinkErrorCause;
use crate::log_throttle::LogThrottle;
use crate::sink::{SinkError, SinkEvent};
use crate::window::MAX_UNCONFIRMED_BYTES;

/// The source is idle if the next lease is overdue by this time.
const SOURCE_IDLE_TIMEOUT: Duration = Duration::from_millis(50);
/// When the source is idle, the pool requests receipts immediately if its leases weigh at least this much, because a
/// broker may be waiting for an ACK. Light traffic stays below this, so it does not use up a connection at every pause.
const MIN_IDLE_FLUSH_WEIGHT: usize = 32 * 1024;
/// The most that the pump can add at once: the offered capacity, which it may overshoot by one lease.
const MAX_BURST_BYTES: usize = 2 * MAX_BATCH_RAW_BYTES;

pub(super) struct GraphitePool {
    name: String,
    settings: GraphitePoolSettings,
    endpoints: Vec<GraphiteEndpointState>,
    context: GraphitePoolContext,
    /// The bytes that the pump may send before the pool must advance.
    capacity: usize,
    full_since: Option<Instant>,
    max_rate: Option<u32>,
    /// The earliest time at which both the pool's capacity and `max_rate` allow the next lease.
    next_lease_at: Instant,
    are_receipts_requested: bool,
    recovered_stall_duration: Duration,
    last_error: String,
    last_fault: LinkErrorCause,
    error_log: LogThrottle,
    fatal_error: Option<SinkError>,
}

impl GraphitePool {
    pub(super) fn new(
        name: &str,
        upstream: &GraphiteUpstream,
        pacing: LinkPacing,
        health: &EndpointHealth,
        on_long_name: LongNameCallback,
    ) -> Self {
        let is_ordered = !pacing.fresh_first;
        let max_carriers = if is_ordered {
            1
        } else if upstream.confirm == GraphiteConfirmMode::HalfClose {
            // One extra connection accepts lines while the others are waiting for responses.
            upstream.connections + 1
        } else {
            upstream.connections
        };
        let settings = GraphitePoolSettings {
            confirm: upstream.confirm,
            max_carriers,
            is_ordered,
            can_fail_over: upstream.endpoints.len() > 1,
        };

        let endpoints = upstream
            .endpoints
            .iter()
            .enumerate()
            .map(|(index, endpoint)| {
                GraphiteEndpointState::new(index, endpoint.clone(), settings, health.clone())
            })
            .collect();

        let partition_count = match upstream.spread {
            LoadBalancing::ByName => upstream.endpoints.len(),
            LoadBalancing::Failover => 1,
        };

        Self {
            name: name.to_owned(),
            settings,
            endpoints,
            context: GraphitePoolContext::new(GraphiteLeaseQueue::new(partition_count, on_long_name)),
            capacity: 0,
            full_since: None,
            max_rate: pacing.max_rate,
            next_lease_at: Instant::now(),
            are_receipts_requested: false,
            recovered_stall_duration: Duration::ZERO,
            last_error: String::new(),
            last_fault: LinkErrorCause::default(),
            error_log: LogThrottle::default(),
            fatal_error: None,
        }
    }

    pub(super) fn enqueue(&mut self, lease: Lease, now: Instant) {
        self.capacity = self.capacity.saturating_sub(lease.batch().weight());

        let rate_limit_delay = match self.max_rate {
            Some(rate) => Duration::from_secs_f64(lease.batch().line_count() as f64 / f64::from(rate.max(1))),
            None => Duration::ZERO,
        };
        self.next_lease_at = now + rate_limit_delay;

        self.are_receipts_requested = false;
        self.context.queue.push(lease);
    }

    /// Signals that no more leases will follow for now.
    pub(super) fn request_receipts(&mut self) {
        self.are_receipts_requested = true;
    }

    pub(super) fn on_socket_event(&mut self, id: PoolConnectionId, event: GraphiteSocketEvent, now: Instant) {
        self.endpoints[id.endpoint_index].on_socket_event(id, event, &mut self.context, now);
    }

    /// Does everything that is due. Returns when it must be called again, unless a socket event comes first.
    pub(super) fn advance(&mut self, now: Instant) -> Option<Instant> {
        let timer = NextWakeupTracker::new(now);

        self.resolve_fins_and_timeouts(&timer);
        for endpoint in &mut self.endpoints {
            endpoint.maintain_connections(&mut self.context, &timer);
        }

        self.assign_partitions(&timer);
        for (index, endpoint) in self.endpoints.iter_mut().enumerate() {
            let has_queued_lines = self.context.queue.next_chunk_index(index).is_some();
            if has_queued_lines && endpoint.writable_bytes(&timer) > 0 {
                endpoint.write_queued_lines(&mut self.context, &timer);
            }
        }

        // The writes may have filled an endpoint, so choose again before offering capacity.
        self.assign_partitions(&timer);
        self.update_capacity(&timer);

        if self.settings.confirm == GraphiteConfirmMode::HalfClose {
            let has_source_stopped = self.is_source_idle_or_blocked(&timer);
            for endpoint in &mut self.endpoints {
                endpoint.half_close_due_connections(has_source_stopped, &mut self.context, &timer);
            }
        }

        let pauses = self
            .endpoints
            .iter()
            .map(|endpoint| endpoint.recovered_stall_duration(now));
        self.recovered_stall_duration = pauses.max().unwrap_or_default();
        self.update_endpoint_health(&timer);
        self.log_errors_or_end_session(now);

        timer.next_deadline.get()
    }

    /// Classifies the FINs and applies the timeouts at every endpoint.
    fn resolve_fins_and_timeouts(&mut self, timer: &NextWakeupTracker) {
        let reading_indexes: Vec<usize> = (0..self.endpoints.len())
            .filter(|&index| self.endpoints[index].is_reading(timer))
            .collect();

        for (index, endpoint) in self.endpoints.iter_mut().enumerate() {
            let is_another_reading = reading_indexes.iter().any(|&other_index| other_index != index);
            endpoint.resolve_fins_and_timeouts(is_another_reading, &mut self.context, timer);
        }
    }

    /// Assigns each partition to the endpoint that gets its next lines.
    fn assign_partitions(&mut self, timer: &NextWakeupTracker) {
        if self.endpoints.len() == 1 {
            return;
        }

        for partition in 0..self.context.queue.assigned_endpoints.len() {
            let Some(index) = self.choose_endpoint(partition, timer) else {
                continue;
            };

            if index != self.context.queue.assigned_endpoints[partition] {
                let endpoint = &self.endpoints[index].endpoint;
                tracing::debug!(link = self.name, %endpoint, "switching to another Graphite endpoint");
            }
            self.context.queue.assigned_endpoints[partition] = index;
        }
    }

    /// Returns the index of the best endpoint for `partition`, or `None` to keep the current one.
    fn choose_endpoint(&self, partition: usize, timer: &NextWakeupTracker) -> Option<usize> {
        let endpoints = &self.endpoints;
        let current_index = self.context.queue.assigned_endpoints[partition];

        // With strict ordering, an endpoint is not replaced while it has unconfirmed lines.
        if self.settings.is_ordered && endpoints[current_index].has_unconfirmed_lines() {
            return None;
        }

        // Use the first endpoint that has not failed, but a hung one only as a last resort.
        (partition..endpoints.len())
            .chain(0..partition)
            .filter(|&index| !endpoints[index].has_failed(timer))
            .min_by_key(|&index| endpoints[index].is_hung(timer.now))
    }

    /// Recomputes how many bytes the pump may send, and notifies it if capacity has returned.
    fn update_capacity(&mut self, timer: &NextWakeupTracker) {
        let had_capacity = self.capacity > 0;

        // The next lease may have lines for any partition, so the fullest endpoint sets the limit.
        let queue = &self.context.queue;
        let min_capacity = queue
            .assigned_endpoints
            .iter()
            .map(|&index| self.endpoints[index].writable_bytes(timer))
            .min()
            .unwrap_or(0);
        let is_blocked = queue.has_unsent_chunks() || self.is_near_memory_limit();
        self.capacity = if is_blocked { 0 } else { min_capacity };

        if self.capacity == 0 {
            self.full_since.get_or_insert(timer.now);
            return;
        }

        self.full_since = None;
        if !had_capacity {
            self.next_lease_at = self.next_lease_at.max(timer.now);
            self.context.queue.events.push_back(SinkEvent::CapacityAvailable);
        }
    }

    /// Whether the source is idle, or blocked until some leases are confirmed.
    fn is_source_idle_or_blocked(&self, timer: &NextWakeupTracker) -> bool {
        let queue = &self.context.queue;
        if queue.has_unsent_chunks() {
            return false;
        }
        if self.are_receipts_requested || self.is_near_memory_limit() {
            return true;
        }

        self.capacity > 0
            && queue.weight() >= MIN_IDLE_FLUSH_WEIGHT
            && timer.check_due_or_schedule(self.next_lease_at + SOURCE_IDLE_TIMEOUT)
    }

    /// Whether more leases could exceed the sink's memory limit.
    fn is_near_memory_limit(&self) -> bool {
        self.context.queue.weight() + MAX_BURST_BYTES > MAX_UNCONFIRMED_BYTES
    }

    /// Records which endpoints are down. The link state covers a single endpoint.
    fn update_endpoint_health(&mut self, timer: &NextWakeupTracker) {
        if !self.settings.can_fail_over {
            return;
        }

        for (index, endpoint) in self.endpoints.iter_mut().enumerate() {
            let is_in_use = self.context.queue.assigned_endpoints.contains(&index);
            endpoint.update_health(is_in_use, timer);
        }
    }

    /// Closes the session if all endpoints have failed, which the caller then reports. Otherwise logs the errors.
    fn log_errors_or_end_session(&mut self, now: Instant) {
        let are_all_down = self.endpoints.iter().all(GraphiteEndpointState::is_down);

        for ConnectionFailureReport { error, fault, unconfirmed_chunks } in self.context.failures.drain(..) {
            // The node logs the outage of an endpoint. This explains the duplicates.
            if !are_all_down && unconfirmed_chunks > 0 && self.error_log.record_failure(now, &error).is_some()
            {
                tracing::info!(
                    error,
                    batches = unconfirmed_chunks,
                    "link {}: resending unconfirmed batches",
                    self.name
                );
            } else {
                tracing::debug!(error, "link {}: a connection to Graphite failed", self.name);
            }

            self.last_error = if unconfirmed_chunks == 0 {
                format!("no connection to Graphite: {error}")
            } else {
                error
            };
            self.last_fault = fault;
        }

        if are_all_down {
            self.fatal_error = Some(SinkError::Unavailable(self.last_error.clone(), self.last_fault.clone()));
        }
    }

    pub(super) fn take_actions(&mut self) -> Vec<(PoolConnectionId, GraphiteSocketAction)> {
        std::mem::take(&mut self.context.actions)
    }

    pub(super) fn take_server_events(&mut self) -> Vec<(Endpoint, GraphiteUpstreamEvent)> {
        std::mem::take(&mut self.context.server_events)
    }

    /// Whether any lines have made progress since the last call.
    pub(super) fn take_progress_flag(&mut self) -> bool {
        std::mem::take(&mut self.context.has_progress)
    }

    pub(super) fn has_event(&self) -> bool {
        !self.context.queue.events.is_empty() || self.fatal_error.is_some()
    }

    pub(super) fn next_event(&mut self) -> Option<Result<SinkEvent, SinkError>> {
        match self.context.queue.events.pop_front() {
            Some(event) => Some(Ok(event)),
            None => self.fatal_error.clone().map(Err),
        }
    }

    /// Reports no capacity while events are pending, because a lost lease must return to the source before the next
    /// batch is leased.
    pub(super) fn has_capacity(&self) -> bool {
        self.capacity > 0 && !self.has_event()
    }

    pub(super) fn full_since(&self) -> Option<Instant> {
        self.full_since
    }

    /// Includes the delay before the half-close, because Graphite cannot respond until then.
    pub(super) fn recovered_stall_duration(&self) -> Duration {
        match self.settings.confirm {
            GraphiteConfirmMode::HalfClose => self.recovered_stall_duration + MAX_CARRIER_FILL_TIME,
            GraphiteConfirmMode::Kernel => self.recovered_stall_duration,
        }
    }

    pub(super) fn peer_addresses(&self) -> Vec<(Endpoint, SocketAddr)> {
        self.endpoints
            .iter()
            .filter_map(|state| Some((state.endpoint.clone(), state.session.address?)))
            .collect()
    }

    /// Discards the connections and releases the leases. Each endpoint keeps its measurements.
    pub(super) fn end_session(&mut self) {
        for endpoint in &mut self.endpoints {
            endpoint.session = GraphiteEndpointSession::default();
            if self.fatal_error.is_some() {
                endpoint.forget_unverifiable_hang();
            }
        }
        self.context.queue.clear();
        self.context.actions.clear();

        self.capacity = 0;
        self.full_since = None;
        self.fatal_error = None;
    }
}
