//! Distributes a link's leases across its Graphite endpoints. A pure state machine: inputs and the time in, actions and
//! events out.
//!
//! The pool accepts only lines that it can write immediately. The rest stay in the source, where fresh lines have
//! priority and where limits and admin commands still apply.

use std::cell::Cell;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;
use topology::model::{Endpoint, GraphiteConfirm, GraphiteUpstream, Pacing, Spread};

use super::connection::{Action, ConnectionId, Input, Timer};
use super::hung::HungEndpoints;
use super::queue::{OnLine, Queue};
use super::receiver::{Receiver, Session, Settings, Work};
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
    last_error: (String, LinkFault),
    errors: LogThrottle,
    pub(super) failed: FailedEndpoints,
    ended: Option<SinkEnd>,
}

impl Pool {
    pub(super) fn new(
        name: &str,
        upstream: &GraphiteUpstream,
        pacing: Pacing,
        hung: &HungEndpoints,
        on_long_name: OnLine,
    ) -> Self {
        let is_in_order = !pacing.fresh_first;
        // One extra connection accepts lines while the others are waiting for responses.
        let carriers_max = upstream.connections + usize::from(upstream.confirm == GraphiteConfirm::HalfClose);
        let carriers_max = if is_in_order { 1 } else { carriers_max };
        let has_stand_ins = upstream.spread != Spread::InTurn && upstream.endpoints.len() > 1;
        let settings = Settings { confirm: upstream.confirm, carriers_max, is_in_order, has_stand_ins };
        let receiver = |(number, endpoint): (usize, &Endpoint)| {
            Receiver::new(number, endpoint.clone(), settings, hung.clone())
        };
        let first_choices = if upstream.spread == Spread::ByName { upstream.endpoints.len() } else { 1 };
        let queue = Queue::new(first_choices, on_long_name);
        Self {
            name: name.to_owned(),
            settings,
            receivers: upstream.endpoints.iter().enumerate().map(receiver).collect(),
            spread: upstream.spread,
            work: Work {
                queue,
                actions: Vec::new(),
                errors: Vec::new(),
                server_events: Vec::new(),
                has_progress: false,
            },
            room: 0,
            full_since: None,
            max_rate: pacing.max_rate,
            due_at: Instant::now(),
            is_hurried: false,
            usual_pause: Duration::ZERO,
            last_error: Default::default(),
            errors: LogThrottle::default(),
            failed: FailedEndpoints::default(),
            ended: None,
        }
    }

    pub(super) fn send(&mut self, lease: Lease, now: Instant) {
        self.room = self.room.saturating_sub(lease.batch().weight());
        let seconds = self.max_rate.map_or(0.0, |rate| lease.batch().lines() as f64 / f64::from(rate.max(1)));
        self.due_at = now + Duration::from_secs_f64(seconds);
        self.is_hurried = false;
        self.work.queue.push(lease);
    }

    /// Signals that no more leases will follow for now.
    pub(super) fn hurry(&mut self) {
        self.is_hurried = true;
    }

    pub(super) fn handle(&mut self, id: ConnectionId, input: Input, now: Instant) {
        self.receivers[id.0].handle(id, input, &mut self.work, now);
    }

    /// Does everything that is due. Returns when it must be called again, unless an input comes first.
    pub(super) fn advance(&mut self, now: Instant) -> Option<Instant> {
        let timer = Timer { now, next: Cell::new(None) };
        self.settle(&timer);
        self.receivers.iter_mut().for_each(|receiver| receiver.maintain(&mut self.work, &timer));
        self.choose_takers(&timer);
        for (number, receiver) in self.receivers.iter_mut().enumerate() {
            if self.work.queue.next_for(number).is_some() && receiver.room(&timer) > 0 {
                receiver.feed(&mut self.work, &timer);
            }
        }
        self.choose_takers(&timer);
        self.measure_room(&timer);
        if self.settings.confirm == GraphiteConfirm::HalfClose {
            let has_stopped = self.has_stopped(&timer);
            self.receivers.iter_mut().for_each(|receiver| receiver.ask(has_stopped, &mut self.work, &timer));
        }
        self.usual_pause = self.receivers.iter().map(|it| it.usual_pause(now)).max().unwrap_or_default();
        self.report_failed(&timer);
        self.report_errors(now);
        timer.next.get()
    }

    fn settle(&mut self, timer: &Timer) {
        let reading: Vec<bool> = self.receivers.iter().map(|receiver| receiver.is_reading(timer)).collect();
        for (number, receiver) in self.receivers.iter_mut().enumerate() {
            let has_other = reading.iter().enumerate().any(|(other, &reads)| reads && other != number);
            receiver.settle(has_other, &mut self.work, timer);
        }
    }

    /// Chooses the receivers for the next lines. With strict ordering, a receiver is not replaced while it has
    /// unconfirmed lines.
    fn choose_takers(&mut self, timer: &Timer) {
        let Self { receivers, settings, spread, work, .. } = self;
        let from = |first: usize| (first..receivers.len()).chain(0..first);
        for (first_choice, taker) in work.queue.takers.iter_mut().enumerate() {
            let next = match spread {
                _ if receivers.len() == 1 || settings.is_in_order && receivers[*taker].is_loaded() => None,
                Spread::InTurn => from(*taker).find(|&number| receivers[number].room(timer) > 0),
                Spread::Failover | Spread::ByName => from(first_choice)
                    .filter(|&number| !receivers[number].has_failed(timer))
                    .min_by_key(|&number| receivers[number].hangs(timer.now)),
            };
            *taker = next.unwrap_or(*taker);
        }
    }

    fn measure_room(&mut self, timer: &Timer) {
        let takes_more = !self.work.queue.has_waiting() && !self.is_heavy();
        let rooms = self.work.queue.takers.iter().map(|&taker| self.receivers[taker].room(timer));
        let had_room = self.room > 0;
        self.room = rooms.min().filter(|_| takes_more).unwrap_or(0);
        if self.room > 0 && !had_room {
            self.due_at = self.due_at.max(timer.now);
            self.work.queue.events.push_back(Event::Room);
        }
        self.full_since = (self.room == 0).then(|| self.full_since.unwrap_or(timer.now));
    }

    /// Whether the source is idle, or blocked until some leases are confirmed.
    fn has_stopped(&self, timer: &Timer) -> bool {
        let queue = &self.work.queue;
        let is_idle =
            || self.room > 0 && queue.weight() >= IDLE_WEIGHT_MIN && timer.reached(self.due_at + IDLE_AFTER);
        !queue.has_waiting() && (self.is_hurried || self.is_heavy() || is_idle())
    }

    /// Whether more leases could exceed the sink's memory limit. The pump may overshoot the offered capacity by one
    /// lease.
    fn is_heavy(&self) -> bool {
        self.work.queue.weight() + 2 * BATCH_RAW_BYTES_MAX > UNCONFIRMED_BYTES_MAX
    }

    /// Updates the list of failed endpoints. A single endpoint is not listed, because the link state covers it.
    fn report_failed(&self, timer: &Timer) {
        for (number, receiver) in self.receivers.iter().enumerate().filter(|_| self.receivers.len() > 1) {
            // Kernel receipts cannot prove a recovery. If a receiver in use still hangs, the link reports a stall.
            let may_have_recovered =
                self.settings.confirm == GraphiteConfirm::Kernel && self.work.queue.takers.contains(&number);
            if receiver.has_failed(timer) || receiver.hangs(timer.now) && !may_have_recovered {
                self.failed.failed(&receiver.endpoint, timer.now);
            } else if receiver.is_up(timer) {
                self.failed.recovered(&receiver.endpoint);
            }
        }
    }

    /// Closes the session if all receivers have failed, which the caller then reports. Otherwise logs the errors.
    fn report_errors(&mut self, now: Instant) {
        let is_down = self.receivers.iter().all(|it| it.session.retry_at.is_some() && !it.is_loaded());
        for (error, fault, batches_to_send_again) in self.work.errors.drain(..) {
            if !is_down && let Some(Summary { lasted, attempts }) = self.errors.failed(now, &error) {
                let (link, lasted) = (&self.name, Rounded(lasted));
                tracing::warn!(link, error, attempts, %lasted, batches_to_send_again, "a connection to Graphite failed");
            }
            let is_unconnected = batches_to_send_again == 0;
            let error = if is_unconnected { format!("no connection to Graphite: {error}") } else { error };
            self.last_error = (error, fault);
        }
        if is_down {
            let (error, fault) = self.last_error.clone();
            self.ended = Some(SinkEnd::Unavailable(error, fault));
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
        self.work.queue.events.pop_front().map(Ok).or_else(|| self.ended.clone().map(Err))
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
        self.receivers.iter().filter_map(|it| Some((it.endpoint.clone(), it.session.address?))).collect()
    }

    /// Discards the connections and releases the leases. Each receiver keeps its measurements.
    pub(super) fn end_session(&mut self) {
        self.receivers.iter_mut().for_each(|receiver| receiver.session = Session::default());
        self.work.queue.clear();
        self.work.actions.clear();
        (self.room, self.full_since, self.ended) = (0, None, None);
    }
}
