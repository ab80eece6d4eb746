//! One of the pool's places for a connection. A slot has the leases that wait for its connection, and the
//! dial of the next connection. It does not know the other slots.

use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::Instant;

use super::connection::{Connection, LossReason, WaitingLease};
use super::endpoints::EndpointId;
use super::health::PoolHealth;
use super::limits::{PoolLimits, Quota};
use super::load::Load;
use crate::batch::{DecodeError, Lease};
use crate::dial::Unreachable;

/// Returns the delay before a dial that follows a failure. Called once for each such dial.
pub type Delays = Box<dyn FnMut() -> Duration + Send>;

type DialFuture = Pin<Box<dyn Future<Output = Result<TcpStream, Unreachable>> + Send>>;

/// The dial of the next connection.
enum Dial {
    /// No dial is needed.
    Idle,
    /// A dial is needed from this time on.
    At(Instant),
    /// The dial is under way.
    Under(EndpointId, DialFuture),
}

/// One place for a connection.
pub(super) struct ConnectionSlot {
    waiting: VecDeque<WaitingLease>,
    connection: Option<Connection>,
    dial: Dial,
    dial_failed: bool,
    delays: Delays,
    moved_at: Instant,
}

impl ConnectionSlot {
    pub(super) fn new(delays: Delays, now: Instant) -> Self {
        Self {
            waiting: VecDeque::new(),
            connection: None,
            dial: Dial::At(now),
            dial_failed: false,
            delays,
            moved_at: now,
        }
    }

    /// The connection that takes leases.
    pub(super) fn connection(&self) -> Option<&Connection> {
        self.connection.as_ref()
    }

    /// Whether it has a connection, and the last dial did not fail.
    pub(super) fn stands(&self) -> bool {
        self.connection.is_some() && !self.dial_failed
    }

    /// The load of the connection.
    pub(super) fn load(&self) -> Load {
        self.connection.as_ref().map(Connection::load).unwrap_or_default()
    }

    /// Number of leases that no connection has taken yet.
    pub(super) fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// Since when the oldest lease waits that no connection has taken yet.
    pub(super) fn waits_since(&self) -> Option<Instant> {
        self.waiting.front().map(|waiting| waiting.since)
    }

    /// Whether leases or bytes wait and nothing has moved for long.
    fn is_stalled(&self, now: Instant, limits: &PoolLimits) -> bool {
        self.has_work() && now >= self.moved_at + limits.stalled_after
    }

    fn has_work(&self) -> bool {
        !self.waiting.is_empty() || self.connection.as_ref().is_some_and(Connection::is_writing)
    }

    /// Whether a lease that is put here is likely to leave soon.
    pub(super) fn is_ready(&self, now: Instant, limits: &PoolLimits) -> bool {
        self.stands() && !self.is_stalled(now, limits)
    }

    pub(super) fn push(&mut self, waiting: WaitingLease, now: Instant) {
        if !self.has_work() {
            self.moved_at = now;
        }
        // The rest of a batch goes before later batches.
        if waiting.confirmed_bytes > 0 {
            self.waiting.push_front(waiting);
        } else {
            self.waiting.push_back(waiting);
        }
    }

    pub(super) fn take_waiting(&mut self) -> VecDeque<WaitingLease> {
        std::mem::take(&mut self.waiting)
    }

    /// Whether the connection must be turned over because of what it carries. The reason is its age, its
    /// bytes, a lease that allows no more beside it, or a waiting lease that does not allow so many.
    ///
    /// A connection without leases is due if a lease waits and the connection is so
    /// old that a timeout may end it.
    pub(super) fn is_due(&self, now: Instant, limits: &PoolLimits) -> bool {
        let Some(connection) = &self.connection else {
            return false;
        };
        let Some(oldest) = connection.oldest() else {
            return !self.waiting.is_empty() && now >= connection.opened_at() + limits.answer_within;
        };
        now >= oldest + limits.turnover_age
            || connection.written_bytes() >= limits.turnover_bytes
            || connection.is_full()
            || self.waiting.front().is_some_and(|waiting| waiting.together_max <= connection.load().leases)
    }

    /// Whether its connection carries all leases that were put here.
    pub(super) fn has_all(&self) -> bool {
        self.waiting.is_empty() && self.load().leases > 0
    }

    /// Requests a successor. Returns whether this request is new.
    pub(super) fn want_successor(&mut self, now: Instant) -> bool {
        let idle = matches!(self.dial, Dial::Idle);
        if idle {
            self.dial = Dial::At(now);
        }
        idle
    }

    /// Whether it is time to dial.
    pub(super) fn wants_dial(&self, now: Instant) -> bool {
        matches!(self.dial, Dial::At(at) if at <= now)
    }

    pub(super) fn begin_dial(
        &mut self,
        endpoint: EndpointId,
        dial: impl Future<Output = Result<TcpStream, Unreachable>> + Send + 'static,
    ) {
        self.dial = Dial::Under(endpoint, Box::pin(dial));
    }

    /// Ready when the current dial has succeeded or failed.
    pub(super) fn poll_dial(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<(EndpointId, Result<TcpStream, Unreachable>)> {
        let Dial::Under(endpoint, dial) = &mut self.dial else {
            return Poll::Pending;
        };
        let endpoint = *endpoint;
        dial.as_mut().poll(cx).map(|result| {
            self.dial = Dial::Idle;
            (endpoint, result)
        })
    }

    /// Installs the new connection, and returns its predecessor.
    pub(super) fn replace(&mut self, connection: Connection, now: Instant) -> Option<Connection> {
        self.moved_at = now;
        self.dial_failed = false;
        self.connection.replace(connection)
    }

    /// Records that the dial failed, and dials again after a delay. A connection that waits for its successor
    /// goes on waiting. If it were half-closed without one, its FIN would have no witness.
    pub(super) fn dial_failed(&mut self, now: Instant) {
        self.dial_failed = true;
        self.dial = Dial::At(now + (self.delays)());
    }

    /// Removes the connection and returns it, because it has failed. Dials another one after a delay, unless
    /// a dial is planned or under way.
    pub(super) fn take_failed(&mut self, now: Instant) -> Option<Connection> {
        if matches!(self.dial, Dial::Idle) {
            self.dial = Dial::At(now + (self.delays)());
        }
        self.connection.take()
    }

    /// Starts the delays over, so that the next failure counts as the first.
    pub(super) fn starts_over(&mut self, delays: Delays) {
        self.delays = delays;
    }

    /// Polls the connection, and feeds it leases while it takes more. Leases that do
    /// not decode go to `undecodable`.
    pub(super) fn poll_connection(
        &mut self,
        cx: &mut Context<'_>,
        now: Instant,
        limits: &PoolLimits,
        quota: &mut Quota,
        health: &PoolHealth,
        undecodable: &mut Vec<(Lease, DecodeError)>,
    ) -> Poll<Result<(), LossReason>> {
        loop {
            let Some(connection) = &mut self.connection else {
                return Poll::Pending;
            };
            let written_before = connection.written_bytes();
            let end = connection.poll(cx, now);
            if connection.written_bytes() > written_before {
                self.moved_at = now;
            }
            if end.is_ready() || !self.feed(now, limits, quota, health, undecodable) {
                return end;
            }
        }
    }

    /// See [`Connection::take_acknowledged`].
    pub(super) fn take_acknowledged(&mut self, now: Instant) -> Result<Vec<Lease>, LossReason> {
        match &mut self.connection {
            Some(connection) => connection.take_acknowledged(now),
            None => Ok(Vec::new()),
        }
    }

    /// Decodes waiting leases into the connection. Returns whether there were any.
    fn feed(
        &mut self,
        now: Instant,
        limits: &PoolLimits,
        quota: &mut Quota,
        health: &PoolHealth,
        undecodable: &mut Vec<(Lease, DecodeError)>,
    ) -> bool {
        let mut fed = false;
        while quota.has_room() && !self.is_due(now, limits) {
            let Some(connection) = self.connection.as_mut().filter(|connection| connection.takes_more())
            else {
                break;
            };
            let Some(waiting) = self.waiting.pop_front() else {
                break;
            };
            quota.take(&waiting.lease);
            match connection.carry(waiting, quota.portion(), now) {
                Ok(lines) => health.sends(lines),
                Err(refused) => undecodable.push(*refused),
            }
            fed = true;
        }
        fed
    }

    /// The times at which the slot must be driven even if nothing else happens: for
    /// a dial, a turnover or a stall.
    pub(super) fn wake_times(&self, limits: &PoolLimits) -> impl Iterator<Item = Instant> {
        let dial = match self.dial {
            Dial::At(at) => Some(at),
            Dial::Idle | Dial::Under(..) => None,
        };
        let oldest = self.connection.as_ref().and_then(Connection::oldest);
        let turnover = oldest.map(|oldest| oldest + limits.turnover_age);
        let stall = self.has_work().then_some(self.moved_at + limits.stalled_after);
        [dial, turnover, stall].into_iter().flatten()
    }
}
