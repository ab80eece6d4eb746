//! The pool of connections to a Graphite. It gets receipts out of a protocol that has none.
//!
//! The pool has several slots. Each slot has one open connection that takes leases. After a while the slot
//! opens a successor, and the pool half-closes the old connection. This is called turnover. If Graphite
//! answers the half-close with a FIN, it has read every byte. The FIN confirms the leases of that connection,
//! once it is clear that Graphite was not about to end (see `verdict`), and that no proxy answered for a
//! Graphite that is gone (see `doubt`).
//!
//! If a connection ends in any other way, its leases are lost and sent again. A late FIN is no receipt
//! either, and that Graphite then gets half as much at a time (see `portion`). The time in which bytes wait for a slow path
//! does not count (see `travel`).
//!
//! The pool turns all connections over at once when it is told that no more batches come. It does the same
//! when many leases wait and no more come. It waits for a slow Graphite: only the silence that
//! [`PoolLimits`] allows ends the pool.
//!
//! With `confirm: kernel` there is no half-close. A lease is confirmed once the receiver's
//! kernel has acknowledged its bytes.
//!
//! A receipt proves that Graphite has read the lines, not that whisper has written them. If a proxy does not
//! pass half-closes on, it proves only that the proxy has read them. Nothing here runs by itself. `send` and
//! `event` drive everything, so the pump must poll `event` at all times.

mod connection;
mod doubt;
mod drive;
mod endpoints;
mod health;
mod limits;
mod line;
mod load;
mod long_names;
mod portion;
mod reachability;
mod slot;
mod suspects;
mod travel;
mod verdict;

#[cfg(test)]
mod receiver;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::future::{Future, poll_fn};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tokio::time::{Instant, Sleep, sleep_until};
use topology::model::{GraphiteConfirm, GraphiteUpstream};

use self::connection::{Connection, WaitingLease};
use self::doubt::ProxyDoubt;
use self::drive::DRY_LEASES_MIN;
use self::endpoints::Endpoints;
pub use self::health::PoolHealth;
pub use self::limits::PoolLimits;
pub use self::load::Load;
use self::reachability::Reachability;
use self::slot::ConnectionSlot;
pub use self::slot::Delays;
use self::suspects::Suspects;
use self::verdict::Answered;
use crate::batch::Lease;
use crate::dial::Progress;
use crate::duration::Rounded;
use crate::sink::{Event, Sink, SinkEnd};

/// Maximum number of bytes that wait to be written together.
const TOGETHER_BYTES: usize = 16 * 1024;

/// Creates the delays that follow a first failure; see [`Delays`].
pub type NewDelays = Box<dyn Fn() -> Delays + Send>;

/// Persistent connections to one Graphite. See the module's documentation.
pub struct Pool {
    endpoints: Endpoints,
    confirm: GraphiteConfirm,
    limits: PoolLimits,
    new_delays: NewDelays,
    health: Arc<PoolHealth>,
    slots: Vec<ConnectionSlot>,
    closing: Vec<(usize, Connection)>,
    answered: Vec<Answered>,
    suspects: Suspects,
    events: VecDeque<Event>,
    in_flight: Load,
    /// When the last lease came.
    sent_at: Instant,
    /// Size of the leases that came since the pool was last driven.
    placed_bytes: usize,
    heard_at: Instant,
    /// When a part of a batch last arrived over a slow path.
    progress_at: Instant,
    progress: Progress,
    reachability: Reachability,
    proxy_doubt: ProxyDoubt,
    /// The address to which a connection ended by itself lately, and when that was.
    early_end: Option<(SocketAddr, Instant)>,
    ended: Option<SinkEnd>,
    /// No more leases come for now, so no connection waits for more.
    hurried: bool,
    alarm: Pin<Box<Sleep>>,
}

impl Pool {
    /// Dials until the first connection is open, however long that takes. `health` reports errors meanwhile.
    ///
    /// If the previous pool ended for lack of a connection, the first connection must also last for a while.
    /// Otherwise a proxy whose Graphite is gone would count as a Graphite again and again, because it
    /// accepts each connection and drops it.
    ///
    /// `new_delays` creates the delays of the dials that follow a failure. A slot
    /// gets new ones after each receipt.
    pub async fn open(
        upstream: &GraphiteUpstream,
        limits: PoolLimits,
        new_delays: NewDelays,
        health: Arc<PoolHealth>,
    ) -> Self {
        let now = Instant::now();
        let slots = 0..upstream.connections.max(1);
        let limits = match upstream.confirm {
            GraphiteConfirm::HalfClose => limits,
            GraphiteConfirm::Kernel => limits.without_turnover(),
        };
        let mut pool = Self {
            endpoints: Endpoints::new(upstream.endpoints.clone()),
            confirm: upstream.confirm,
            limits,
            slots: slots.map(|_| ConnectionSlot::new(new_delays(), now)).collect(),
            new_delays,
            health,
            closing: Vec::new(),
            answered: Vec::new(),
            suspects: Suspects::default(),
            events: VecDeque::new(),
            in_flight: Load::default(),
            sent_at: now,
            placed_bytes: 0,
            heard_at: now,
            progress_at: now,
            progress: Progress::default(),
            reachability: Reachability::absent(now, limits.lasts()),
            proxy_doubt: ProxyDoubt::new(&limits),
            early_end: None,
            ended: None,
            hurried: false,
            alarm: Box::pin(sleep_until(now)),
        };
        poll_fn(|cx| pool.poll_standing(cx)).await;
        pool
    }

    fn poll_standing(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            let now = Instant::now();
            self.drive(cx, now);
            let lasts = || self.reachability.lasts_at().is_some_and(|at| now >= at);
            if self.reachability.is_connected() && (!self.health.is_doubted() || lasts()) {
                return Poll::Ready(());
            }
            ready!(self.poll_alarm(cx, now));
        }
    }

    fn poll_event(&mut self, cx: &mut Context<'_>) -> Poll<Result<Event, SinkEnd>> {
        loop {
            if let Some(event) = self.events.pop_front() {
                if let Event::Confirmed(lease, _)
                | Event::Refused(lease, _)
                | Event::Suspected(lease)
                | Event::Lost(lease) = &event
                {
                    self.in_flight.remove(lease);
                }
                return Poll::Ready(Ok(event));
            }
            if let Some(end) = &self.ended {
                return Poll::Ready(Err(end.clone()));
            }
            let now = Instant::now();
            let was_connected = self.reachability.is_connected();
            self.drive(cx, now);
            if !was_connected && self.reachability.is_connected() {
                self.events.push_back(Event::Room);
            }
            if !self.events.is_empty() {
                continue;
            }
            if let Some(end) = self.end(now) {
                self.finish(end);
            } else if !self.lose_silent(now) {
                ready!(self.poll_alarm(cx, now));
            }
        }
    }

    /// Returns why the pool must end, if it must: it had no connection, or no receipt at all, for too long.
    fn end(&self, now: Instant) -> Option<SinkEnd> {
        let down_after = self.limits.down_after;
        if self.down_at().is_some_and(|at| now >= at) {
            let error = self.health.last_error().unwrap_or_default();
            let end = format!("no connection to Graphite for {}: {error}", Rounded(down_after));
            return Some(SinkEnd::Closed(end));
        }
        self.silent_at().filter(|&at| now >= at).map(|_| SinkEnd::Silent(self.limits.confirm_within))
    }

    /// When the pool ends for lack of a connection. A dial may fail only because our own bytes fill the path.
    fn down_at(&self) -> Option<Instant> {
        Some(self.reachability.absent_since()?.max(self.progress_at) + self.limits.down_after)
    }

    /// When the pool ends for lack of a receipt.
    fn silent_at(&self) -> Option<Instant> {
        (self.in_flight.leases > 0).then(|| self.heard_at.max(self.progress_at) + self.limits.confirm_within)
    }

    /// Lets the lines of a lease wait for a connection, without the first `confirmed_bytes`.
    fn queue(&mut self, lease: Lease, confirmed_bytes: usize, now: Instant) {
        let together_max = self.suspects.together_max(lease.key());
        self.place(WaitingLease { lease, since: now, together_max, confirmed_bytes }, now);
    }

    /// Ends the pool and drops all leases, which releases them.
    fn finish(&mut self, end: SinkEnd) {
        if matches!(end, SinkEnd::Closed(_)) {
            self.health.set_doubted(true);
        }
        self.ended = Some(end);
        self.slots.clear();
        self.closing.clear();
        self.answered.clear();
        self.in_flight = Load::default();
        self.health.ended();
    }

    /// Ready when the next time limit is reached.
    fn poll_alarm(&mut self, cx: &mut Context<'_>, now: Instant) -> Poll<()> {
        // Everything that was due before now is done, or waits for a socket, which wakes the task by itself.
        let Some(at) = self.wake_times().filter(|&at| at > now).min() else {
            return Poll::Pending;
        };
        if self.alarm.deadline() != at {
            self.alarm.as_mut().reset(at);
        }
        self.alarm.as_mut().poll(cx)
    }

    /// The connections that the peer has not ended.
    fn open_connections(&self) -> impl Iterator<Item = &Connection> {
        let open = self.slots.iter().filter_map(ConnectionSlot::connection);
        open.chain(self.closing.iter().map(|(_, connection)| connection))
    }

    fn wake_times(&self) -> impl Iterator<Item = Instant> {
        let silences = self
            .open_connections()
            .filter_map(Connection::silent_since)
            .map(|since| since + self.limits.confirm_within)
            .chain(self.silent_at());
        let travels = self.open_connections().filter_map(Connection::follow_at);
        let looks =
            self.slots.iter().filter_map(ConnectionSlot::connection).filter_map(Connection::next_look);
        let looks = looks.filter(|_| self.confirm == GraphiteConfirm::Kernel);
        let down = self.down_at();
        let lasts = self.reachability.lasts_at();
        let slots = self.slots.iter().flat_map(|slot| slot.wake_times(&self.limits));
        let late =
            self.closing.iter().filter_map(|(_, connection)| connection.late_at(self.limits.answer_within));
        let ripe = self.answered.iter().map(|answered| answered.at + self.limits.witness_after);
        let dry = (self.open_load().leases >= DRY_LEASES_MIN).then_some(self.sent_at + self.limits.dry_after);
        let avoided = self.endpoints.avoided_until();
        let open = self.slots.iter().filter_map(ConnectionSlot::connection);
        let ripe_age = open.filter_map(|connection| self.proxy_doubt.wake_time(connection));
        let waits = slots.chain(silences).chain(looks).chain(down).chain(lasts).chain(ripe_age);
        waits.chain(late).chain(ripe).chain(dry).chain(avoided).chain(travels)
    }
}

impl Sink for Pool {
    /// Queues the lease. Small leases are written together, by [`Sink::event`] or by
    /// this call once there are enough.
    async fn send(&mut self, lease: Lease) -> Result<(), SinkEnd> {
        if let Some(end) = &self.ended {
            return Err(end.clone());
        }
        let now = Instant::now();
        if self.in_flight.leases == 0 {
            self.heard_at = now;
        }
        self.sent_at = now;
        self.hurried = false;
        self.in_flight.add(&lease);
        self.placed_bytes += lease.batch().raw_bytes();
        self.queue(lease, 0, now);
        if self.placed_bytes >= TOGETHER_BYTES {
            poll_fn(|cx| {
                self.drive(cx, now);
                Poll::Ready(())
            })
            .await;
        }
        Ok(())
    }

    async fn event(&mut self) -> Result<Event, SinkEnd> {
        poll_fn(|cx| self.poll_event(cx)).await
    }

    fn waits_since(&self) -> Option<Instant> {
        self.slots.iter().filter_map(ConnectionSlot::waits_since).min()
    }

    fn report_to(&mut self, progress: Progress) {
        self.progress = progress;
    }

    fn hurry(&mut self) {
        self.hurried = true;
    }

    fn has_room(&self) -> bool {
        let stands = self.reachability.is_connected() && self.ended.is_none();
        stands && self.in_flight.leaves_room_in(self.limits.window)
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        self.health.ended();
    }
}
