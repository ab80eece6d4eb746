//! One Graphite endpoint: its connections and the evidence gathered from their responses. Does no I/O.
//!
//! Graphite sends no acknowledgements. A *response* is the FIN with which it closes a connection that the sink has
//! half-closed. A connection has one of three roles:
//!
//! - A *carrier* sends lines.
//! - The *witness* stays open and idle. If it closes too, a carrier's FIN may mean that Graphite has exited.
//! - A *probe* is half-closed to test whether Graphite responds.
//!
//! The witness connects by hostname and the other connections reuse its address, so that all of them reach the same
//! host.

mod responses;
mod sending;

use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;
use topology::model::{Endpoint, GraphiteConfirmMode};

use super::connection::{
    GraphiteConnection, GraphiteSocketAction, NextWakeupTracker, PoolConnectionId, PoolConnectionPhase,
    PoolConnectionRole, is_recent,
};
use super::fin::{LATE_RESPONSE_TIME, MIN_TRUSTED_AGE, SLOW_RESPONSE_TIME};
use super::queue::GraphiteLeaseQueue;
use super::server_event::GraphiteUpstreamEvent;
use crate::endpoints::{ENDPOINT_RETRY_DELAY, EndpointHealth, TrafficKind};
use crate::link_error::LinkErrorCause;
use crate::window::FlowControlWindow;

/// How long a proxy without a backend is suspected after a connection is closed early.
const PROXY_SUSPICION_DURATION: Duration = Duration::from_secs(60);
/// How long a slow response or a pause is remembered.
const SLOWNESS_MEMORY_DURATION: Duration = Duration::from_secs(600);
/// An outage that another pool of the link has recorded ends after this long, unless that pool records it again.
const OUTAGE_REPORT_LIFETIME: Duration = ENDPOINT_RETRY_DELAY.saturating_mul(2);
/// Extra round trips that the window covers, to allow for connection setup and teardown.
const EXTRA_ROUND_TRIPS: u32 = 10;
/// The most that those round trips add to the target latency.
const MAX_ROUND_TRIP_ALLOWANCE: Duration = MIN_TRUSTED_AGE;
/// How long Graphite should take to read a window, without the round trips.
const TARGET_READ_TIME: Duration = SLOW_RESPONSE_TIME;
/// With strict ordering, Graphite is idle until each FIN is classified, so each connection carries more.
const ORDERED_TARGET_READ_TIME: Duration = TARGET_READ_TIME.saturating_mul(3);

/// The settings that all endpoints of a pool share.
#[derive(Debug, Clone, Copy)]
pub(super) struct GraphitePoolSettings {
    pub(super) confirm: GraphiteConfirmMode,
    /// Maximum number of carriers (connections that send lines) per endpoint.
    pub(super) max_carriers: usize,
    pub(super) is_ordered: bool,
    /// Whether there are other endpoints that can take over an endpoint's lines.
    pub(super) can_fail_over: bool,
}

/// The lease queue that the endpoints read from, and the outputs that they produce.
pub(super) struct GraphitePoolContext {
    pub(super) queue: GraphiteLeaseQueue,
    pub(super) actions: Vec<(PoolConnectionId, GraphiteSocketAction)>,
    pub(super) failures: Vec<ConnectionFailureReport>,
    pub(super) server_events: Vec<(Endpoint, GraphiteUpstreamEvent)>,
    /// Whether any lines have made progress, even if no lease is complete.
    pub(super) has_progress: bool,
}

impl GraphitePoolContext {
    pub(super) fn new(queue: GraphiteLeaseQueue) -> Self {
        Self {
            queue,
            actions: Vec::new(),
            failures: Vec::new(),
            server_events: Vec::new(),
            has_progress: false,
        }
    }
}

/// A connection failure that the pool has yet to report.
pub(super) struct ConnectionFailureReport {
    pub(super) error: String,
    pub(super) fault: LinkErrorCause,
    /// How many chunks must be resent.
    pub(super) unconfirmed_chunks: usize,
}

/// A period in which Graphite did not read, and after which it resumed.
#[derive(Clone, Copy)]
struct PastGraphiteServerPause {
    duration: Duration,
    ended_at: Instant,
}

/// The connections to one endpoint, and the measurements that outlive them.
pub(super) struct GraphiteEndpointState {
    pub(super) endpoint: Endpoint,
    settings: GraphitePoolSettings,
    health: EndpointHealth,
    /// Whether this pool has recorded the endpoint as down.
    has_reported_outage: bool,
    /// The position of this endpoint in the pool.
    index: usize,
    /// The serial number of the newest connection.
    last_serial: u64,
    pub(super) session: GraphiteEndpointSession,
    window: FlowControlWindow,
    /// When the peer last closed a connection unprompted.
    peer_closed_at: Option<Instant>,
    /// How long the previous witness stayed open.
    last_witness_lifetime: Duration,
    /// When a close last suggested a proxy without a backend.
    proxy_suspected_at: Option<Instant>,
    /// When Graphite last sent a slow but valid response.
    slow_response_at: Option<Instant>,
    /// Graphite's last pause in reading.
    last_pause: Option<PastGraphiteServerPause>,
    /// The latency of the last valid response.
    last_latency: Option<Duration>,
    /// Whether a carrier timed out and no lines have been confirmed since. A response to a probe normally counts as
    /// progress while lines await confirmation, but not while this is set.
    is_overdue: bool,
    /// Whether the peer closed a connection on its first lines and none have been confirmed since.
    is_rejecting_lines: bool,
}

/// The per-session state of an endpoint.
#[derive(Default)]
pub(super) struct GraphiteEndpointSession {
    connections: Vec<GraphiteConnection>,
    pub(super) address: Option<SocketAddr>,
    /// When the endpoint is tried again, if it has failed.
    pub(super) retry_at: Option<Instant>,
    /// The earliest time at which carriers may be half-closed. Carbon's pickle port closes a connection as soon as it
    /// reads a line, which would look like a receipt. The first carrier therefore stays open until a probe shows that
    /// Graphite has read it.
    port_verified_at: Option<Instant>,
    /// When the last probe ended.
    probed_at: Option<Instant>,
    /// The longest time that a probe has waited since the witness was opened.
    longest_probe_wait: Duration,
    /// The minimum response latency.
    min_latency: Option<Duration>,
}

impl GraphiteEndpointState {
    pub(super) fn new(
        index: usize,
        endpoint: Endpoint,
        settings: GraphitePoolSettings,
        health: EndpointHealth,
    ) -> Self {
        if settings.can_fail_over {
            health.show_in_status(&endpoint);
        }

        Self {
            endpoint,
            settings,
            health,
            has_reported_outage: false,
            index,
            last_serial: 0,
            session: GraphiteEndpointSession::default(),
            window: FlowControlWindow::SMALL,
            peer_closed_at: None,
            last_witness_lifetime: Duration::ZERO,
            proxy_suspected_at: None,
            slow_response_at: None,
            last_pause: None,
            last_latency: None,
            is_overdue: false,
            is_rejecting_lines: false,
        }
    }

    /// Whether any connection has unconfirmed lines.
    pub(super) fn has_unconfirmed_lines(&self) -> bool {
        self.has_connection(GraphiteConnection::has_unconfirmed_lines)
    }

    /// Whether the endpoint is connected and has not failed. If its connection is still too new to trust, this returns
    /// false and schedules a wakeup on `timer` for when it is old enough.
    pub(super) fn is_up(&self, timer: &NextWakeupTracker) -> bool {
        if self.session.retry_at.is_some() {
            return false;
        }
        let Some(connection) = self.permanent_connection() else {
            return false;
        };

        // A proxy without a backend also accepts connections, so while one is suspected, the connection must have
        // stayed open longer than such a proxy would allow.
        !self.is_proxy_suspected(timer.now)
            || timer.check_due_or_schedule(connection.opened_at + MIN_TRUSTED_AGE)
    }

    /// Whether the endpoint is in retry backoff, and has no lines left that it could still confirm.
    pub(super) fn is_down(&self) -> bool {
        self.session.retry_at.is_some() && !self.has_unconfirmed_lines()
    }

    /// Whether traffic should fail over to another endpoint. Opening the first connection does not count as a failure.
    /// Like `is_up`, this may schedule a wakeup on `timer`.
    pub(super) fn has_failed(&self, timer: &NextWakeupTracker) -> bool {
        self.session.retry_at.is_some() || (self.is_proxy_suspected(timer.now) && !self.is_up(timer))
    }

    /// Whether Graphite is considered hung. Its kernel still accepts connections, so only a response clears this state.
    /// With `confirm: kernel` there are no responses, so the state expires.
    pub(super) fn is_hung(&self, now: Instant) -> bool {
        if !self.settings.can_fail_over {
            return false;
        }

        let stalled_at = self.health.stalled_at(&self.endpoint, TrafficKind::Metrics);
        match self.settings.confirm {
            GraphiteConfirmMode::HalfClose => stalled_at.is_some(),
            GraphiteConfirmMode::Kernel => is_recent(stalled_at, SLOWNESS_MEMORY_DURATION, now),
        }
    }

    /// Forgets a hang whose end no probe can detect. Call this after all endpoints have failed.
    pub(super) fn forget_unverifiable_hang(&self) {
        if self.settings.confirm == GraphiteConfirmMode::Kernel {
            self.health.end_stall(&self.endpoint, TrafficKind::Metrics);
        }
    }

    /// Records whether the endpoint is down. `is_in_use` is whether the pool assigns lines to it.
    pub(super) fn update_health(&mut self, is_in_use: bool, timer: &NextWakeupTracker) {
        // Kernel receipts cannot prove a recovery. If an endpoint in use still hangs, the link reports a stall.
        let may_have_recovered = self.settings.confirm == GraphiteConfirmMode::Kernel && is_in_use;
        if self.has_failed(timer) || (self.is_hung(timer.now) && !may_have_recovered) {
            self.health.record_down(&self.endpoint, timer.now);
            self.has_reported_outage = true;
            return;
        }
        if !self.is_up(timer) {
            return;
        }

        // An idle lane must not overrule a lane whose lines keep failing.
        if let Some(down_at) = self.health.down_at(&self.endpoint)
            && (self.has_reported_outage || timer.check_due_or_schedule(down_at + OUTAGE_REPORT_LIFETIME))
        {
            self.health.record_up(&self.endpoint, timer.now);
        }
        self.has_reported_outage = false;
    }

    /// Whether the endpoint is up and appears to be reading all lines sent to it. May schedule a wakeup on `timer`, as
    /// in `is_up` or for when unread lines become late.
    pub(super) fn is_reading(&self, timer: &NextWakeupTracker) -> bool {
        if !self.is_up(timer) || self.is_hung(timer.now) {
            return false;
        }

        let has_late_lines = self
            .unconfirmed_carriers()
            .filter_map(GraphiteConnection::unread_since)
            .any(|unread_since| timer.check_due_or_schedule(unread_since + LATE_RESPONSE_TIME));
        !has_late_lines
    }

    /// An estimate of how long Graphite pauses before it resumes reading, based on its recent pauses. Zero if none has
    /// ended within `SLOWNESS_MEMORY_DURATION`.
    pub(super) fn recovered_stall_duration(&self, now: Instant) -> Duration {
        match self.last_pause {
            Some(pause) if now < pause.ended_at + SLOWNESS_MEMORY_DURATION => pause.duration,
            _ => Duration::ZERO,
        }
    }

    /// Whether a pause has ended less than `max_age` before `now`.
    fn has_paused_recently(&self, max_age: Duration, now: Instant) -> bool {
        is_recent(self.last_pause.map(|pause| pause.ended_at), max_age, now)
    }

    fn is_proxy_suspected(&self, now: Instant) -> bool {
        is_recent(self.proxy_suspected_at, PROXY_SUSPICION_DURATION, now)
    }

    /// Whether a connection was recently closed early while the witness stayed open. This happens behind a load
    /// balancer with one dead backend.
    fn is_dead_backend_suspected(&self, now: Instant) -> bool {
        let Some(suspected_at) = self.proxy_suspected_at else {
            return false;
        };
        self.is_proxy_suspected(now)
            && self
                .permanent_connection()
                .is_some_and(|witness| witness.opened_at < suspected_at)
    }

    fn probes(&self) -> impl Iterator<Item = &GraphiteConnection> {
        self.session
            .connections
            .iter()
            .filter(|connection| connection.role == PoolConnectionRole::Probe)
    }

    /// When the oldest unanswered probe with a line was opened. A stuck thread-per-connection server leaves such a probe
    /// unanswered, although it completes empty ones.
    fn line_probing_since(&self) -> Option<Instant> {
        self.probes()
            .filter(|probe| probe.bytes > 0)
            .map(|probe| probe.opened_at)
            .min()
    }

    /// When the oldest probe started waiting for its response.
    fn probing_since(&self) -> Option<Instant> {
        self.probes().filter_map(GraphiteConnection::awaiting_fin_since).min()
    }

    /// A lower bound on how long the peer keeps a half-closed connection open.
    fn min_peer_half_close_timeout(&self, now: Instant) -> Duration {
        match self.probing_since() {
            Some(probing_since) => self.session.longest_probe_wait.max(now - probing_since),
            None => self.session.longest_probe_wait,
        }
    }

    /// The carriers that have unconfirmed lines.
    fn unconfirmed_carriers(&self) -> impl Iterator<Item = &GraphiteConnection> {
        self.session
            .connections
            .iter()
            .filter(|connection| connection.has_unconfirmed_lines())
    }

    /// The kind of connection that is kept open permanently.
    fn permanent_role(&self) -> PoolConnectionRole {
        match self.settings.confirm {
            GraphiteConfirmMode::HalfClose => PoolConnectionRole::Witness,
            GraphiteConfirmMode::Kernel => PoolConnectionRole::Carrier,
        }
    }

    fn permanent_connection(&self) -> Option<&GraphiteConnection> {
        self.session.connections.iter().find(|connection| {
            connection.has_role_and_phase(self.permanent_role(), PoolConnectionPhase::Open)
        })
    }

    fn has_connection(&self, predicate: impl Fn(&GraphiteConnection) -> bool) -> bool {
        self.session.connections.iter().any(predicate)
    }

    fn find_connection_index(&self, predicate: impl Fn(&GraphiteConnection) -> bool) -> Option<usize> {
        self.session.connections.iter().position(predicate)
    }

    /// The time in which Graphite should read a whole window.
    fn target_latency(&self, now: Instant) -> Duration {
        let read_time = if self.settings.is_ordered {
            ORDERED_TARGET_READ_TIME
        } else {
            TARGET_READ_TIME
        };

        // While a dead backend is suspected, small carriers stay open for this long before their half-close.
        if self.is_dead_backend_suspected(now) {
            return read_time + MIN_TRUSTED_AGE;
        }

        let round_trips = self.session.min_latency.unwrap_or_default() * EXTRA_ROUND_TRIPS;
        read_time + round_trips.min(MAX_ROUND_TRIP_ALLOWANCE)
    }

    fn open_connection(&mut self, role: PoolConnectionRole, context: &mut GraphitePoolContext, now: Instant) {
        self.last_serial += 1;
        let id = PoolConnectionId { endpoint_index: self.index, serial: self.last_serial };

        // Reuse the address of the permanent connection, so that all connections reach the same host.
        let endpoint = match self.session.address {
            Some(address) if self.permanent_connection().is_some() => Endpoint::from(address),
            _ => self.endpoint.clone(),
        };

        self.session.connections.push(GraphiteConnection::new(id, role, now));
        context.actions.push((id, GraphiteSocketAction::Connect(endpoint)));
    }

    fn report_delivery(&self, context: &mut GraphitePoolContext) {
        if let Some(address) = self.session.address {
            context
                .server_events
                .push((self.endpoint.clone(), GraphiteUpstreamEvent::Delivered(address)));
        }
    }

    fn close_connection(&mut self, index: usize, context: &mut GraphitePoolContext) -> GraphiteConnection {
        let connection = self.session.connections.remove(index);
        context.actions.push((connection.id, GraphiteSocketAction::Close));
        connection
    }
}
