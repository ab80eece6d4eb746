//! Tracks and reports the state of a link. Status pages read a [`LinkStatus`], counters are updated through a
//! [`LinkObserver`], and the link's log messages are written here. This module does not depend on the `prometheus`
//! crate.

mod lateness;
mod speed;
mod stall;

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::batch::{Batch, Lane};
use crate::clock::{Clock, Steady, Wall};
use crate::duration::Rounded;
use crate::fault::{Fault, LinkFault};
use crate::log_throttle::LogThrottle;
use crate::pump::flight::Flight;
use crate::remote_write::LeftOut;
use crate::sink::FailedEndpoints;
use lateness::Lateness;
use speed::Speed;
use stall::StallDetector;

/// A link is stalled if its next hop has not responded for this long while a batch was in flight.
const STALLED_AFTER: Duration = Duration::from_secs(30);
/// Maximum extension of [`STALLED_AFTER`] for a next hop that pauses regularly.
const PAUSE_MAX: Duration = Duration::from_secs(5 * 60);
/// The `stalled` and `refused` states clear once a link has had nothing to send for this long, for example because a
/// limit dropped its backlog.
const IDLE_MAX: Duration = Duration::from_secs(120);

/// Receives a link's events. It must neither block nor call the link's [`LinkWatch`].
pub trait LinkObserver: Send + Sync {
    /// The link went up or down. Called only on a change.
    fn link_up(&self, up: bool);
    /// A session other than the first was established.
    fn reconnected(&self);
    /// The next hop has confirmed a batch of `lines`. `since_sent` is the time since the batch was sent.
    /// `age` is the time since its oldest line was accepted.
    fn confirmed(&self, lines: u64, since_sent: Duration, age: Duration);
    /// The next hop confirmed a request from which these parts were omitted, because it accepts only lines.
    fn left_out(&self, _omissions: LeftOut) {}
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
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LinkStatus {
    /// The state of the link.
    pub state: LinkState,
    /// When this state began. For a stalled link, when confirmations stopped.
    pub since: Wall,
    /// Whether a few batches are getting through although the link is stalled.
    pub trickles: bool,
    /// Number of sent batches that are awaiting a response.
    pub in_flight_batches: usize,
    /// How long the oldest of them has been in flight.
    pub oldest_in_flight: Option<Duration>,
    /// The age of the batches that the next hop confirms, if all of them have been late for a while.
    pub late_by: Option<Duration>,
    /// The throughput in lines per second, if the next hop is slow and more lines are waiting.
    pub slow_rate: Option<u64>,
    /// Why the last attempt or session ended, even if the link is up again.
    pub last_error: Option<String>,
    /// The cause of that error.
    pub fault: LinkFault,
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
    pub left_out: Option<(u64, Wall)>,
}

/// Tracks one link. Clones track the same link.
#[derive(Clone)]
pub struct LinkWatch {
    inner: Arc<Inner>,
    /// The fresh lane determines the link state, because the backlog lane is not always connected.
    lane: Lane,
}

struct Inner {
    name: String,
    clock: Clock,
    observer: Arc<dyn LinkObserver>,
    flight: Flight,
    data: Mutex<WatchData>,
    session_began: Notify,
}

#[derive(Default)]
struct WatchData {
    status: LinkStatus,
    /// When the state began.
    since: Steady,
    /// Whether any session has been established, so that the next one is a reconnect.
    stood_before: bool,
    /// Whether the fresh lane has a session.
    stands: bool,
    /// When the next hop last confirmed a batch.
    confirmed_at: Option<Steady>,
    /// When the link became idle: connected, with nothing to send.
    idle_since: Option<Instant>,
    detector: StallDetector,
    lateness: Lateness,
    speed: Speed,
    failed_endpoints: FailedEndpoints,
    outage: LogThrottle,
    stalls: LogThrottle,
    set_asides: LogThrottle,
    /// Failures of the connection that drains the backlog.
    backlog_outage: LogThrottle,
    /// The confirmed batch count of both lanes when the backlog connection last failed.
    confirmed_at_failure: Option<u64>,
}

impl LinkWatch {
    /// Creates the watch for a link that has not tried to connect yet.
    pub fn new(name: &str, clock: Clock, observer: Arc<dyn LinkObserver>) -> Self {
        let data = Mutex::new(WatchData { since: clock.steady(), ..WatchData::default() });
        let inner = Arc::new(Inner {
            name: name.to_owned(),
            clock,
            observer,
            flight: Flight::default(),
            data,
            session_began: Notify::new(),
        });
        Self { inner, lane: Lane::Fresh }
    }

    /// Returns a handle to the same link for its backlog connection.
    pub fn for_backlog(&self) -> Self {
        Self { inner: Arc::clone(&self.inner), lane: Lane::Backlog }
    }

    /// Sets when the next hop last confirmed a batch before this process started.
    /// Until a session is established, the link counts as down since then.
    pub fn confirmed_before(self, confirmed_at: Option<Wall>) -> Self {
        let mut data = self.data();
        data.confirmed_at = confirmed_at.map(|time| self.inner.clock.read().to_steady(time));
        if let Some(confirmed_at) = data.confirmed_at {
            data.since = confirmed_at;
        }
        drop(data);
        self
    }

    /// Reports the link as paused since this time. The link must not run until [`Self::resume`] is called.
    pub fn pause(&self, since: Wall) {
        self.begin_anew(LinkState::Paused, self.inner.clock.read().to_steady(since));
    }

    /// Ends a pause. The link is down until it has a session.
    pub fn resume(&self) {
        self.begin_anew(LinkState::Down, self.inner.clock.steady());
    }

    /// Clears the error state of a stopped link, but keeps its counters.
    fn begin_anew(&self, state: LinkState, since: Steady) {
        let mut data = self.data();
        let status =
            LinkStatus { state, last_error: None, fault: LinkFault::default(), ..data.status.clone() };
        *data = WatchData { status, since, ..WatchData::default() };
        self.inner.flight.answered();
    }

    /// The link's name.
    pub fn name(&self) -> &str {
        &self.inner.name
    }

    /// Whether a session is established, even if the next hop has not accepted a batch recently.
    pub fn has_session(&self) -> bool {
        self.data().stands
    }

    /// Waits until [`Self::has_session`]. Cancel-safe.
    pub async fn session(&self) {
        // Register before checking, so that a session that starts in between is not missed.
        let session_started = self.inner.session_began.notified();
        if !self.has_session() {
            session_started.await;
        }
    }

    /// The current status of the link.
    pub fn status(&self) -> LinkStatus {
        let data = self.data();
        LinkStatus {
            trickles: data.detector.trickles(),
            since: self.inner.clock.read().to_wall(data.since),
            in_flight_batches: self.inner.flight.len(),
            oldest_in_flight: self.inner.flight.oldest(),
            late_by: data.lateness.late_by(Instant::now()),
            failed_endpoints: data.failed_endpoints.list(),
            slow_rate: data.speed.slow_rate(),
            ..data.status.clone()
        }
    }

    /// Detects the start and end of a stall. Call this about once per second. `late_lines` is the link's backlog, or 0
    /// if none of it has been waiting long.
    pub fn tick(&self, late_lines: u64) {
        let mut data = self.data();
        let has_session = data.stands;
        let is_idle = self.inner.flight.is_empty();

        let is_unresponsive = has_session && !is_idle && self.is_silent();
        if is_unresponsive && data.status.state != LinkState::Refused {
            self.fell_silent(&mut data);
        }

        let has_backpressure = !is_idle && self.inner.flight.is_full();
        let confirmed_lines = data.status.confirmed_lines;
        data.speed.note(has_backpressure, confirmed_lines, Instant::now());

        let has_recovered = data.detector.tick(late_lines, has_session && is_idle, Instant::now());
        if has_recovered {
            if let Some(stall) = data.stalls.recovered(Instant::now()) {
                tracing::info!(link = self.name(), lasted = %Rounded(stall.lasted), "the next hop is responding again");
            }
            if has_session && data.status.state == LinkState::Stalled {
                self.show_session(&mut data);
            }
        }

        if has_session && is_idle && late_lines == 0 {
            self.on_idle_tick(&mut data);
        } else {
            data.idle_since = None;
        }
    }

    /// Clears the `stalled` and `refused` states once the link has had nothing to send for [`IDLE_MAX`].
    fn on_idle_tick(&self, data: &mut WatchData) {
        let idle_since = *data.idle_since.get_or_insert_with(Instant::now);
        if idle_since.elapsed() < IDLE_MAX {
            return;
        }

        data.idle_since = None;
        self.inner.flight.answered();
        data.detector = StallDetector::default();
        data.stalls.recovered(Instant::now());
        self.show_session(data);
    }

    /// Reports the failed `endpoints` of a new session.
    pub(crate) fn show_failed(&self, endpoints: FailedEndpoints) {
        if self.lane == Lane::Fresh {
            self.data().failed_endpoints = endpoints;
        }
    }

    /// The batches in flight, for the link's pump.
    pub(crate) fn flight(&self) -> Flight {
        self.inner.flight.in_lane(self.lane)
    }

    /// Records that a session was established. `rejects_all` means that the upstream has recently rejected everything. The
    /// link then keeps that state until a batch is confirmed.
    pub(crate) fn stands(&self, rejects_all: bool) {
        let mut data = self.data();
        if self.lane == Lane::Backlog {
            data.backlog_outage.recovered(Instant::now());
            return;
        }

        if data.stood_before {
            data.status.reconnects += 1;
            self.inner.observer.reconnected();
        }
        data.stood_before = true;
        data.stands = true;
        self.inner.session_began.notify_waiters();

        if rejects_all {
            self.change(&mut data, LinkState::Refused);
        } else if self.is_silent() {
            self.fell_silent(&mut data);
        } else {
            self.show_session(&mut data);
        }
    }

    /// Records that a connection attempt or session failed with `error`.
    pub(crate) fn failed(&self, error: &dyn Fault, rejects_all: bool) {
        let mut message = describe(error);
        if rejects_all {
            message.insert_str(0, "every batch is rejected: ");
        }

        let mut data = self.data();
        data.status.fault = error.fault();
        if self.lane == Lane::Backlog {
            self.on_backlog_failure(&mut data, message, rejects_all);
            return;
        }

        if let Some(outage) = data.outage.failed(Instant::now(), &message) {
            let link = self.name();
            let attempts = outage.attempts;
            let lasted = Rounded(outage.lasted);
            tracing::warn!(link, attempts, %lasted, error = message, "the link is down");
        }
        data.status.last_error = Some(message);

        let had_session = data.stands;
        data.stands = false;
        if rejects_all {
            self.change(&mut data, LinkState::Refused);
            return;
        }

        if had_session {
            data.detector.session_failed(self.inner.clock.steady());
        }
        match data.detector.stalled_since() {
            // The next attempt shows whether the next hop can be reached.
            Some(since) if had_session => self.stalled(&mut data, since),
            _ => self.change(&mut data, LinkState::Down),
        }
    }

    /// Records a failure of the backlog connection, which does not take the link down.
    fn on_backlog_failure(&self, data: &mut WatchData, message: String, rejects_all: bool) {
        if data.backlog_outage.failed(Instant::now(), &message).is_some() {
            tracing::warn!(link = self.name(), error = message, "the backlog connection failed");
        }
        data.status.last_error = Some(message);

        let confirmed_batches = data.status.confirmed_batches;
        let has_made_no_progress = data.confirmed_at_failure == Some(confirmed_batches);
        data.confirmed_at_failure = Some(confirmed_batches);

        // A next hop that accepts fresh batches is not rejecting everything.
        if rejects_all && has_made_no_progress && data.stands {
            self.change(data, LinkState::Refused);
        }
    }

    /// Records that the link was stopped on request.
    pub(crate) fn stopped(&self) {
        if self.lane == Lane::Backlog {
            return;
        }
        self.change(&mut self.data(), LinkState::Down);
    }

    /// Records that these parts were omitted from a confirmed batch.
    pub(crate) fn left_out(&self, omissions: LeftOut) {
        if omissions != LeftOut::default() {
            self.inner.observer.left_out(omissions);
        }

        let omitted_samples = omissions.histograms + omissions.long_samples;
        if omitted_samples > 0 {
            let mut data = self.data();
            let previous_total = data.status.left_out.map_or(0, |(total, _)| total);
            data.status.left_out = Some((previous_total + omitted_samples, self.inner.clock.now()));
        }
    }

    /// Records that the next hop confirmed a batch.
    pub(crate) fn confirmed(&self, batch: &SentBatch, latency: Duration) {
        let mut data = self.data();
        data.status.confirmed_batches += 1;
        data.status.confirmed_lines += batch.lines;
        let now = self.inner.clock.read();
        data.confirmed_at = Some(now.steady());

        self.answered(&mut data);
        if data.status.state == LinkState::Refused {
            self.show_session(&mut data);
        }

        let age = now.wall.since(batch.accepted_at);
        data.lateness.confirmed(age, Instant::now());
        self.inner.observer.confirmed(batch.lines, latency, age);
    }

    /// Records that a batch was set aside.
    pub(crate) fn set_aside(&self, reason: &str) {
        let mut data = self.data();
        data.status.set_aside_batches += 1;
        self.answered(&mut data);

        if data.set_asides.failed(Instant::now(), reason).is_some() {
            let link = self.name();
            let batches = data.status.set_aside_batches;
            tracing::warn!(link, batches, reason, "batches were set aside");
        }
    }

    fn is_silent(&self) -> bool {
        let tolerated_pause = self.inner.flight.usual_pause().min(PAUSE_MAX);
        self.inner.flight.silence() >= STALLED_AFTER + tolerated_pause
    }

    fn fell_silent(&self, data: &mut WatchData) {
        let silence = self.inner.flight.silence();
        if data.status.state == LinkState::Up {
            let should_log = data.stalls.failed(Instant::now(), "stalled").is_some();
            if should_log {
                tracing::warn!(
                    link = self.name(),
                    in_flight_batches = self.inner.flight.len(),
                    silence = %Rounded(silence),
                    "the next hop is not acknowledging batches; check whether it is hung or its disk is full"
                );
            }
        }

        let stalled_since = data.confirmed_at.unwrap_or_else(|| self.inner.clock.steady() - silence);
        data.detector.fell_silent(stalled_since);
        self.show_session(data);
    }

    fn stalled(&self, data: &mut WatchData, since: Steady) {
        self.change(data, LinkState::Stalled);
        data.since = since;
    }

    /// Records that the next hop responded to a batch.
    fn answered(&self, data: &mut WatchData) {
        self.inner.flight.answered();
        data.detector.answered();
    }

    /// Sets the state of a connected link that is not rejecting batches: up, unless it is still stalled.
    fn show_session(&self, data: &mut WatchData) {
        if let Some(since) = data.detector.stalled_since() {
            self.stalled(data, since);
            return;
        }

        if let Some(outage) = data.outage.recovered(Instant::now()) {
            let link = self.name();
            let attempts = outage.attempts;
            let lasted = Rounded(outage.lasted);
            tracing::info!(link, attempts, %lasted, "the link is up again");
        }
        self.change(data, LinkState::Up);
    }

    fn change(&self, data: &mut WatchData, state: LinkState) {
        let previous_state = data.status.state;
        if previous_state == state {
            return;
        }

        data.status.state = state;
        data.since = self.inner.clock.steady();

        let was_up = previous_state == LinkState::Up;
        let is_up = state == LinkState::Up;
        if was_up != is_up {
            self.inner.observer.link_up(is_up);
        }
    }

    fn data(&self) -> MutexGuard<'_, WatchData> {
        // The data is plain numbers and strings, so a panic leaves it usable.
        self.inner.data.lock()
    }
}

/// The batch metadata that is still needed after the lease has ended.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SentBatch {
    pub(crate) lines: u64,
    accepted_at: Wall,
}

impl SentBatch {
    pub(crate) fn of(batch: &Batch) -> Self {
        Self { lines: batch.lines(), accepted_at: batch.accepted().first }
    }
}

/// Formats an error and its causes on one line.
fn describe(error: &dyn Error) -> String {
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
