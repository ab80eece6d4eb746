//! Tracks and reports the state of a link. Status pages read a [`LinkStatus`], counters are updated through a
//! [`LinkObserver`], and first and lost connections are logged here. The node logs outages from the status, because it
//! knows their causes. This module does not depend on the `prometheus` crate.

mod lateness;
mod rejections;
mod stall;
mod throughput;

use std::convert::Infallible;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};
use topology::model::Endpoint;

use crate::batch::{Batch, Lane};
use crate::clock::{Clock, SteadyTime, WallTime};
use crate::connect::path::DEAD_PATH_TIMEOUT;
use crate::connect::{PathQuality, PathTraffic};
use crate::endpoints::EndpointHealth;
use crate::link_error::{ClassifyLinkError, LinkErrorCause, LinkErrorKind};
use crate::log_throttle::LogThrottle;
use crate::pace::{CatchUpPacer, CatchUpStatus};
use crate::pump::in_flight::{InFlightBatchTracker, PumpRole};
use crate::remote_write::LineConversionOmissions;
pub use lateness::LATE_AGE;
use lateness::LinkLagDetector;
use rejections::{RejectedSiteDetector, SiteBatchId};
use stall::LinkStallDetector;
use throughput::ThroughputMeter;

/// A link is stalled if its next hop has not responded for this long while a batch was in flight.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum extension of [`STALL_TIMEOUT`] for a next hop that pauses regularly.
const MAX_TOLERATED_PAUSE: Duration = Duration::from_secs(5 * 60);
/// The `stalled` and `refused` states clear once a link has had nothing to send for this long, for example because a
/// limit dropped its backlog.
const IDLE_RESET_TIMEOUT: Duration = Duration::from_secs(120);
/// A single failure of the backlog connection may only be the first sign of an outage of the whole link.
const BACKLOG_FAILURES_TO_LOG: u64 = 2;

/// Receives a link's events. It must neither block nor call the link's [`LinkWatch`].
pub trait LinkObserver: Send + Sync {
    /// The link went up or down. Called only on a change.
    fn on_up_changed(&self, up: bool);
    /// A session other than the first was established.
    fn on_reconnected(&self);
    /// The next hop has confirmed a batch of `lines`. `since_sent` is the time since the batch was sent.
    /// `age` is the time since its oldest line was accepted.
    fn on_confirmed(&self, lines: u64, since_sent: Duration, age: Duration);
    /// The next hop confirmed a request from which these parts were omitted, because it accepts only lines.
    fn on_omitted(&self, _omissions: LineConversionOmissions) {}
}

/// The state of a link.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum LinkState {
    /// No session is established.
    #[default]
    Down,
    /// A session is established.
    Up,
    /// The link connects, but the next hop does not respond to batches, or the backlog grows with each session. The
    /// link stays stalled across reconnects until its throughput matches the ingest rate.
    Stalled,
    /// The link connects, but the upstream rejects every batch. This state lasts until the upstream accepts a batch or
    /// nothing is left to send.
    Refused,
    /// An operator has paused the link.
    Paused,
    /// Another version reported a state that this version does not support.
    #[serde(other)]
    Unknown,
}

impl LinkState {
    /// Whether the link should be delivering metrics but is not.
    pub fn is_failing(self) -> bool {
        !matches!(self, Self::Up | Self::Paused)
    }
}

/// A snapshot of a link's status.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct LinkStatus {
    /// The state of the link.
    pub state: LinkState,
    /// When this state began. For a stall or a silent failure, when confirmations stopped.
    pub since: WallTime,
    /// Whether a few batches are getting through although the link is stalled.
    pub is_trickling: bool,
    /// Number of sent batches that are awaiting a response.
    pub in_flight_batches: usize,
    /// How long the oldest of them has been in flight.
    pub oldest_in_flight: Option<Duration>,
    /// The age of the batches that the next hop confirms, if all of them have been late for a while.
    pub late_by: Option<Duration>,
    /// The throughput in lines per second, if the next hop is slow and more lines are waiting.
    pub slow_rate: Option<u64>,
    /// How the link's pace affects it.
    pub catch_up: CatchUpStatus,
    /// The quality of the network path to an endpoint. With several endpoints, this is the longest path.
    pub path: Option<(Endpoint, PathQuality)>,
    /// The bytes that the link has exchanged with its endpoints.
    pub traffic: PathTraffic,
    /// Why the last attempt or session ended, even if the link is up again. A later stall clears it.
    pub last_error: Option<String>,
    /// The cause of that error. `None` once the link has recovered from it.
    pub fault: Option<LinkErrorCause>,
    /// Whether the link's broker has identified itself as something other than RabbitMQ.
    pub has_other_broker: bool,
    /// The failed addresses in a list of Graphite endpoints, each with the time since it failed.
    pub failed_endpoints: Vec<(String, Duration)>,
    /// Sessions after the first one.
    pub reconnects: u64,
    /// Batches that the next hop has confirmed.
    pub confirmed_batches: u64,
    /// Lines that the next hop has confirmed.
    pub confirmed_lines: u64,
    /// Batches that were set aside.
    pub set_aside_batches: u64,
    /// The number of samples omitted because they cannot be written as lines, and when that last happened.
    pub omitted_samples: Option<(u64, WallTime)>,
}

/// Tracks one link. Clones track the same link.
#[derive(Clone)]
pub struct LinkWatch {
    inner: Arc<SharedLinkWatch>,
    /// The fresh lane determines the link state, because the backlog lane is not always connected.
    role: PumpRole,
}

struct SharedLinkWatch {
    name: String,
    clock: Clock,
    observer: Arc<dyn LinkObserver>,
    in_flight: InFlightBatchTracker,
    endpoint_health: EndpointHealth,
    catch_up_pacer: CatchUpPacer,
    data: Mutex<LinkWatchData>,
    session_started: Notify,
}

#[derive(Default)]
struct LinkWatchData {
    status: LinkStatus,
    /// When the state began.
    since: SteadyTime,
    /// Whether any session has been established, so that the next one is a reconnect.
    has_connected_before: bool,
    /// Whether the essential sessions are established.
    has_session: bool,
    /// The essential roles whose session has failed, and is not established again yet.
    failed_roles: Vec<PumpRole>,
    /// Whether the link has a session for a private queue too.
    reads_private_queue: bool,
    /// When the next hop last confirmed a batch.
    confirmed_at: Option<SteadyTime>,
    /// Whether the link probes its next hop while it has nothing to send.
    sends_probes: bool,
    /// When the link became idle: connected, with nothing to send.
    idle_since: Option<Instant>,
    stall_detector: LinkStallDetector,
    lateness: LinkLagDetector,
    throughput: ThroughputMeter,
    rejected_sites: RejectedSiteDetector,
    set_aside_log: LogThrottle,
    disconnect_log: LogThrottle,
    /// The failures of the backlog connection since its last delivery, not counting those during an outage of the link.
    backlog_failures: u64,
    /// The confirmed batch count of both lanes when the backlog connection last failed.
    confirmed_batches_at_failure: Option<u64>,
}

impl LinkWatch {
    /// Creates the watch for a link that has not tried to connect yet.
    pub fn new(name: &str, clock: Clock, observer: Arc<dyn LinkObserver>) -> Self {
        let data = Mutex::new(LinkWatchData { since: clock.steady(), ..LinkWatchData::default() });
        let inner = Arc::new(SharedLinkWatch {
            name: name.to_owned(),
            catch_up_pacer: CatchUpPacer::new(name),
            clock,
            observer,
            in_flight: InFlightBatchTracker::default(),
            endpoint_health: EndpointHealth::default(),
            data,
            session_started: Notify::new(),
        });
        Self { inner, role: PumpRole::Fresh }
    }

    /// Returns a handle to the same link for its backlog connection.
    pub fn for_backlog(&self) -> Self {
        Self { inner: Arc::clone(&self.inner), role: PumpRole::Backlog }
    }

    /// Returns a handle to the same link for its subscription to a private queue.
    #[must_use]
    pub fn for_private_queue(&self) -> Self {
        self.lock_data().reads_private_queue = true;
        Self { inner: Arc::clone(&self.inner), role: PumpRole::PrivateQueue }
    }

    /// Like [`Self::for_backlog`], for the replays of a consumer's own copies, which run beside its backlog lane.
    #[must_use]
    pub fn for_own_copies(&self) -> Self {
        Self { inner: Arc::clone(&self.inner), role: PumpRole::OwnCopies }
    }

    /// Sets when the next hop last confirmed a batch before this process started.
    /// Until a session is established, the link counts as down since then.
    pub fn with_last_confirmation(self, confirmed_at: Option<WallTime>) -> Self {
        let mut data = self.lock_data();
        data.confirmed_at = confirmed_at.map(|time| self.inner.clock.read().to_steady(time));
        if let Some(confirmed_at) = data.confirmed_at {
            data.since = confirmed_at;
        }
        drop(data);
        self
    }

    /// Reports the link as paused since this time. The link must not run until [`Self::mark_resumed`] is called.
    pub fn mark_paused(&self, since: WallTime) {
        self.reset_keeping_counters(LinkState::Paused, self.inner.clock.read().to_steady(since));
    }

    /// Ends a pause. The link is down until it has a session.
    pub fn mark_resumed(&self) {
        self.reset_keeping_counters(LinkState::Down, self.inner.clock.steady());
    }

    /// Clears the error state of a stopped link, but keeps its counters.
    fn reset_keeping_counters(&self, state: LinkState, since: SteadyTime) {
        let mut data = self.lock_data();
        let status = LinkStatus { state, last_error: None, fault: None, ..data.status.clone() };
        *data = LinkWatchData { status, since, ..LinkWatchData::default() };
        self.inner.in_flight.reset_silence();
    }

    /// The link's name.
    pub fn name(&self) -> &str {
        &self.inner.name
    }

    /// Whether a session is established, even if the next hop has not accepted a batch recently.
    pub fn has_session(&self) -> bool {
        self.lock_data().has_session
    }

    /// Waits until [`Self::has_session`]. Cancel-safe.
    pub async fn wait_for_session(&self) {
        // Register before checking, so that a session that starts in between is not missed.
        let session_started = self.inner.session_started.notified();
        if !self.has_session() {
            session_started.await;
        }
    }

    /// The current status of the link.
    pub fn status(&self) -> LinkStatus {
        let catch_up = self.inner.catch_up_pacer.status();
        let data = self.lock_data();
        LinkStatus {
            is_trickling: data.stall_detector.is_trickling_while_stalled(),
            since: self.inner.clock.read().to_wall(data.since),
            in_flight_batches: self.inner.in_flight.len(),
            oldest_in_flight: self.inner.in_flight.oldest_age(),
            late_by: data
                .lateness
                .late_by(catch_up.is_delaying_fresh_metrics, Instant::now()),
            failed_endpoints: self.inner.endpoint_health.outages_for_status(Instant::now()),
            catch_up,
            path: self.inner.endpoint_health.longest_path(Instant::now()),
            traffic: self.inner.endpoint_health.traffic(),
            has_other_broker: self.inner.endpoint_health.has_other_broker(),
            slow_rate: data.throughput.lines_per_second_if_slow(),
            ..data.status.clone()
        }
    }

    /// Detects the start and end of a stall. Call this about once per second. `late_lines` is the link's backlog, or 0
    /// if none of it has been waiting long.
    pub fn update_stall_state(&self, late_lines: u64) {
        let mut data = self.lock_data();
        let has_session = data.has_session;
        let is_idle = self.inner.in_flight.is_empty();

        let is_unresponsive = has_session && !is_idle && self.is_unresponsive();
        if is_unresponsive && data.status.state != LinkState::Refused {
            self.on_unresponsive(&mut data);
        }

        let has_backpressure = !is_idle && self.inner.in_flight.is_any_sink_full();
        let confirmed_lines = data.status.confirmed_lines;
        data.throughput
            .record_sample(has_backpressure, confirmed_lines, Instant::now());

        // A link may also be idle because it waits for the consumers. Its probes then show whether it has recovered.
        let has_sent_all = has_session && is_idle && !data.sends_probes;
        let has_recovered = data
            .stall_detector
            .poll_recovered(late_lines, has_sent_all, Instant::now());
        if has_recovered && has_session && data.status.state == LinkState::Stalled {
            self.set_up_or_stalled(&mut data);
        }

        if has_session && is_idle && late_lines == 0 {
            self.assume_up_after_long_idle(&mut data);
        } else {
            data.idle_since = None;
        }
    }

    /// Clears the `stalled` and `refused` states once the link has had nothing to send for [`IDLE_RESET_TIMEOUT`].
    fn assume_up_after_long_idle(&self, data: &mut LinkWatchData) {
        let idle_since = *data.idle_since.get_or_insert_with(Instant::now);
        if idle_since.elapsed() < IDLE_RESET_TIMEOUT {
            return;
        }

        data.idle_since = None;
        self.inner.in_flight.reset_silence();
        data.stall_detector = LinkStallDetector::default();
        self.set_up_or_stalled(data);
    }

    /// The record that all connections of this link share.
    pub fn endpoint_health(&self) -> &EndpointHealth {
        &self.inner.endpoint_health
    }

    /// The pacer that all sources of this link share.
    pub fn catch_up_pacer(&self) -> &CatchUpPacer {
        &self.inner.catch_up_pacer
    }

    /// Tells the pacer about the outages of the path. `reader_silence` is the time for which the readers behind a broker
    /// have left messages without an acknowledgement.
    pub async fn report_outages_to_pacer(&self, reader_silence: impl Fn() -> Duration) -> Infallible {
        loop {
            sleep(Duration::from_secs(1)).await;
            let silence = self.inner.in_flight.silence_duration().max(reader_silence());
            self.inner
                .catch_up_pacer
                .observe_path(self.has_session().then_some(silence));
        }
    }

    /// The batches in flight, for the link's pump.
    pub(crate) fn in_flight_tracker(&self) -> InFlightBatchTracker {
        self.inner.in_flight.for_role(self.role)
    }

    /// Records that a session was established. `rejects_all` means that the upstream has recently rejected everything.
    /// The link then keeps that state until a batch is confirmed.
    pub(crate) fn on_connected(&self, rejects_all: bool) {
        let mut data = self.lock_data();
        data.disconnect_log.record_recovery(Instant::now());
        data.failed_roles.retain(|&role| role != self.role);

        // The two sessions of a reader are renewed independently, for example while one of the queues is idle.
        let is_renewal = data.has_session && data.reads_private_queue;
        if !self.role.is_essential() || !data.failed_roles.is_empty() || is_renewal {
            return;
        }

        if data.has_connected_before {
            data.status.reconnects += 1;
            self.inner.observer.on_reconnected();
        } else {
            tracing::info!("link {}: connected", self.name());
        }
        data.has_connected_before = true;
        data.has_session = true;
        self.inner.catch_up_pacer.on_connected();
        self.inner.session_started.notify_waiters();

        if rejects_all {
            self.set_state(&mut data, LinkState::Refused);
        } else if self.is_unresponsive() {
            self.on_unresponsive(&mut data);
        } else {
            self.set_up_or_stalled(&mut data);
        }
    }

    /// Records that a connection attempt or session failed with `error`.
    pub(crate) fn on_failure(&self, error: &dyn ClassifyLinkError, rejects_all: bool) {
        let mut message = format_error_chain(error);
        if rejects_all {
            message.insert_str(0, "every batch is rejected: ");
        }

        let mut data = self.lock_data();
        let cause = error.classify();
        let was_silent = matches!(
            cause.kind,
            LinkErrorKind::PacketsDropped | LinkErrorKind::Unresponsive | LinkErrorKind::Unreachable
        );
        data.status.fault = Some(cause);
        if !self.role.is_essential() {
            self.on_backlog_connection_failure(&mut data, message, rejects_all);
            return;
        }
        if !data.failed_roles.contains(&self.role) {
            data.failed_roles.push(self.role);
        }

        let is_first_attempt = !data.has_connected_before && data.status.last_error.is_none();
        if is_first_attempt {
            tracing::info!(
                error = message,
                "link {}: the first connection attempt failed; retrying",
                self.name()
            );
        } else if data.status.state == LinkState::Up {
            self.log_disconnect(&mut data, &message);
        } else {
            tracing::debug!(error = message, "link {}: the connection failed", self.name());
        }
        data.status.last_error = Some(message);

        let had_session = data.has_session;
        data.has_session = false;
        if rejects_all {
            self.set_state(&mut data, LinkState::Refused);
            return;
        }

        if had_session {
            data.stall_detector.on_session_failed(self.inner.clock.steady());
        }
        match data.stall_detector.stalled_since() {
            // The next attempt shows whether the next hop can be reached.
            Some(since) if had_session => self.set_stalled(&mut data, since),
            _ if was_silent && data.status.state == LinkState::Up => {
                self.set_down_since_last_receipt(&mut data)
            }
            _ => self.set_state(&mut data, LinkState::Down),
        }
    }

    /// A silence is detected some time after it began. An idle link may have had its last receipt long before that.
    fn set_down_since_last_receipt(&self, data: &mut LinkWatchData) {
        let earliest = data.since.max(self.inner.clock.steady() - DEAD_PATH_TIMEOUT);
        self.set_state(data, LinkState::Down);
        data.since = data.confirmed_at.map_or(earliest, |time| time.max(earliest));
    }

    /// Logs why a working link lost a connection. If it reconnects quickly, no outage is logged.
    fn log_disconnect(&self, data: &mut LinkWatchData, error: &str) {
        let link = self.name();
        if let Some(summary) = data.disconnect_log.record_failure(Instant::now(), error) {
            tracing::info!(
                times = summary.attempts,
                error,
                "link {link}: the connection failed; reconnecting"
            );
        } else {
            tracing::debug!(error, "link {link}: the connection failed");
        }
    }

    /// Records a failure of the backlog connection, which does not take the link down.
    fn on_backlog_connection_failure(&self, data: &mut LinkWatchData, message: String, rejects_all: bool) {
        if data.status.state == LinkState::Up {
            data.backlog_failures += 1;
            if data.backlog_failures < BACKLOG_FAILURES_TO_LOG {
                self.log_disconnect(data, &message);
            } else if data.backlog_failures == BACKLOG_FAILURES_TO_LOG {
                tracing::warn!(error = message, "link {}: the backlog connection is failing", self.name());
            }
        }
        data.status.last_error = Some(message);

        let confirmed_batches = data.status.confirmed_batches;
        let has_made_no_progress = data.confirmed_batches_at_failure == Some(confirmed_batches);
        data.confirmed_batches_at_failure = Some(confirmed_batches);

        // A next hop that accepts fresh batches is not rejecting everything.
        if rejects_all && has_made_no_progress && data.has_session {
            self.set_state(data, LinkState::Refused);
        }
    }

    /// Records that the link was stopped on request.
    pub(crate) fn on_stopped(&self) {
        self.lock_data().failed_roles.retain(|&role| role != self.role);
        if self.role != PumpRole::Fresh {
            return;
        }

        // The link may restart with other endpoints.
        self.inner.endpoint_health.clear();

        let mut data = self.lock_data();
        data.has_session = false;
        self.set_state(&mut data, LinkState::Down);
    }

    /// Records that these parts were omitted from a confirmed batch.
    pub(crate) fn record_omitted_data(&self, omissions: LineConversionOmissions) {
        if omissions != LineConversionOmissions::default() {
            self.inner.observer.on_omitted(omissions);
        }

        let omitted_samples = omissions.histograms + omissions.long_samples;
        if omitted_samples > 0 {
            let mut data = self.lock_data();
            let previous_total = data.status.omitted_samples.map_or(0, |(total, _)| total);
            data.status.omitted_samples = Some((previous_total + omitted_samples, self.inner.clock.now()));
        }
    }

    /// Records that the next hop confirmed a batch.
    pub(crate) fn on_confirmed(&self, batch: &SentBatchSummary, latency: Duration) {
        let mut data = self.lock_data();
        data.status.confirmed_batches += 1;
        data.status.confirmed_lines += batch.lines;
        let now = self.inner.clock.read();
        data.confirmed_at = Some(now.steady());

        if !self.role.is_essential() {
            if data.backlog_failures >= BACKLOG_FAILURES_TO_LOG {
                tracing::info!("link {}: the backlog connection works again", self.name());
            }
            if data.backlog_failures > 0 {
                data.status.fault = None;
            }
            data.backlog_failures = 0;
        }

        self.on_response(&mut data);
        if data.status.state == LinkState::Refused {
            self.set_up_or_stalled(&mut data);
        }

        let age = now.wall.since(batch.accepted_at);
        data.lateness.on_confirmed(age, Instant::now());
        self.inner.observer.on_confirmed(batch.lines, latency, age);
    }

    /// Records that the link probes its next hop while it is idle. Being idle then does not end a stall.
    pub fn expect_probes(&self) {
        self.lock_data().sends_probes = true;
    }

    /// Records that the sink has sent a probe.
    pub(crate) fn on_probe_sent(&self) {
        self.expect_probes();
        self.in_flight_tracker().insert_probe();
    }

    /// Records that the next hop has confirmed a probe.
    pub(crate) fn on_probe_confirmed(&self) {
        let mut data = self.lock_data();
        data.confirmed_at = Some(self.inner.clock.steady());
        self.on_response(&mut data);
    }

    /// Records for the site of a batch that the next hop took its `accepted` lines, and not its `rejected_lines`.
    pub(crate) fn record_site_outcome(&self, accepted: &SentBatchSummary, rejected_lines: u64) {
        if let Some(id) = &accepted.id {
            self.lock_data().rejected_sites.record_outcome(
                id,
                accepted.lines,
                rejected_lines,
                Instant::now(),
            );
        }
    }

    /// Whether the database keeps rejecting most of the new metrics from `site`.
    pub fn is_site_rejected(&self, site: &str) -> bool {
        self.lock_data().rejected_sites.is_rejected(site)
    }

    /// Records that a batch was set aside.
    pub(crate) fn on_set_aside(&self, reason: &str) {
        let mut data = self.lock_data();
        data.status.set_aside_batches += 1;
        self.on_response(&mut data);

        if data.set_aside_log.record_failure(Instant::now(), reason).is_some() {
            let link = self.name();
            let batches = data.status.set_aside_batches;
            tracing::warn!(link, batches, reason, "batches were set aside");
        }
    }

    fn is_unresponsive(&self) -> bool {
        let tolerated_pause = self
            .inner
            .in_flight
            .recovered_stall_duration()
            .min(MAX_TOLERATED_PAUSE);
        self.inner.in_flight.silence_duration() >= STALL_TIMEOUT + tolerated_pause
    }

    fn on_unresponsive(&self, data: &mut LinkWatchData) {
        let silence = self.inner.in_flight.silence_duration();
        let stalled_since = data
            .confirmed_at
            .unwrap_or_else(|| self.inner.clock.steady() - silence);
        data.stall_detector.on_unresponsive(stalled_since);
        self.set_up_or_stalled(data);
    }

    fn set_stalled(&self, data: &mut LinkWatchData, since: SteadyTime) {
        // An error from which the link has recovered does not explain this stall.
        if data.status.fault.is_none() {
            data.status.last_error = None;
        }
        self.set_state(data, LinkState::Stalled);
        data.since = since;
    }

    /// Records that the next hop responded to a batch or a probe.
    fn on_response(&self, data: &mut LinkWatchData) {
        self.in_flight_tracker().remove_probes();
        self.inner.in_flight.reset_silence();
        let lane = if self.role.is_essential() {
            Lane::Fresh
        } else {
            Lane::Backlog
        };
        data.stall_detector.on_response(lane);
    }

    /// Sets the state of a connected link that is not rejecting batches: up, unless it is still stalled.
    fn set_up_or_stalled(&self, data: &mut LinkWatchData) {
        if let Some(since) = data.stall_detector.stalled_since() {
            self.set_stalled(data, since);
            return;
        }

        data.status.fault = None;
        self.set_state(data, LinkState::Up);
    }

    fn set_state(&self, data: &mut LinkWatchData, state: LinkState) {
        let previous_state = data.status.state;
        if previous_state == state {
            return;
        }

        data.status.state = state;
        data.since = self.inner.clock.steady();

        let was_up = previous_state == LinkState::Up;
        let is_up = state == LinkState::Up;
        if was_up != is_up {
            self.inner.observer.on_up_changed(is_up);
        }
    }

    fn lock_data(&self) -> MutexGuard<'_, LinkWatchData> {
        // The data is plain numbers and strings, so a panic leaves it usable.
        self.inner.data.lock()
    }
}

/// The batch metadata that is still needed after the lease has ended.
#[derive(Debug, Clone)]
pub(crate) struct SentBatchSummary {
    pub(crate) lines: u64,
    accepted_at: WallTime,
    id: Option<SiteBatchId>,
}

impl SentBatchSummary {
    pub(crate) fn from_batch(batch: &Batch) -> Self {
        Self {
            lines: batch.line_count(),
            accepted_at: batch.accepted_time_range().first,
            id: SiteBatchId::from_batch(batch),
        }
    }
}

/// Formats an error and its causes on one line.
fn format_error_chain(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        text.push_str(&format!(": {error}"));
        cause = error.source();
    }
    text
}

#[cfg(test)]
mod tests;
