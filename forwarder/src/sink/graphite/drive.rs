//! The work that a pool does each time it is polled. It moves everything that can move, slot by slot.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::task::{Context, Poll};

use tokio::time::Instant;
use topology::model::GraphiteConfirm;

use super::Pool;
use super::connection::{Connection, LossReason, WaitingLease};
use super::endpoints::EndpointId;
use super::limits::{QUICK_PART, Quota};
use super::load::Load;
use super::slot::ConnectionSlot;
use super::verdict::Answered;
use crate::dial::dial_endpoint;
use crate::sink::{Event, Sink as _};

/// Maximum number of half-closed connections per slot that wait for the FIN of one endpoint. Without a limit,
/// the pool would dial a Graphite that hangs again and again, only to wait for more answers that do not come.
const UNANSWERED_PER_SLOT_MAX: usize = 2;
/// Leases without an origin go to one slot until this many wait there. Then another slot gets some too.
const SHARED_MIN: usize = 256;
/// If no more leases come, the pool turns connections over early only for at least this many unconfirmed
/// leases. With fewer, the connections have the time that [`super::PoolLimits`] gives them. So a trickle does
/// not cost a connection each time it pauses.
pub(super) const DRY_LEASES_MIN: usize = 64;

impl Pool {
    /// Moves everything that can move now.
    pub(super) fn drive(&mut self, cx: &mut Context<'_>, now: Instant) {
        self.placed_bytes = 0;
        loop {
            let mut moved = self.drive_closing(cx, now) | self.leave_hanging(now);
            for slot in 0..self.slots.len() {
                moved |= self.drive_dial(slot, cx, now);
                moved |= self.drive_connection(slot, cx, now);
            }
            moved |= self.rehome_waiting(now);
            moved |= self.want_successors(now);
            self.note_standing(now);
            moved |= self.judge_answered(now);
            if !moved {
                break;
            }
        }
        if let Some(at) = self.open_connections().filter_map(Connection::crept_at).max() {
            self.note_progress(at);
        }
    }

    /// Notes that a part of a batch has arrived `at` this time. The deadlines of the pool begin again.
    pub(super) fn note_progress(&mut self, at: Instant) {
        if at > self.progress_at {
            self.progress_at = at;
            self.progress.note();
        }
    }

    /// Polls the connections that are half-closed or about to be, and waits for their FINs. A FIN
    /// in answer is not yet a receipt.
    fn drive_closing(&mut self, cx: &mut Context<'_>, now: Instant) -> bool {
        let mut moved = false;
        let mut index = 0;
        while let Some((_, connection)) = self.closing.get_mut(index) {
            let Poll::Ready(end) = connection.poll(cx, now) else {
                index += 1;
                continue;
            };
            let (slot, connection) = self.closing.remove(index);
            let portion = self.endpoints.portion_mut(connection.endpoint());
            let within = self.limits.answer_within;
            match end {
                Ok(()) => {
                    if connection.waits_for(within, now) {
                        portion.halve(connection.own_load());
                    } else if !connection.waits_for(within / QUICK_PART, now) {
                        portion.grow(connection.own_load());
                    }
                    if connection.is_late(within, now) {
                        self.lose(connection, &LossReason::Late(within), now);
                    } else {
                        self.answered.push(Answered { slot, connection, at: now, witnessed: true });
                    }
                }
                Err(loss) => self.lose(connection, &loss, now),
            }
            moved = true;
        }
        moved
    }

    /// Dials when it is time. Once the new connection is open, the old one is half-closed.
    fn drive_dial(&mut self, slot: usize, cx: &mut Context<'_>, now: Instant) -> bool {
        if self.slots[slot].wants_dial(now) {
            let closing = &self.closing;
            let present = self.slots[slot].connection();
            let picked =
                self.endpoints.pick(now, present.map(Connection::endpoint), |id| unanswered(closing, id));
            if let Some((id, endpoint)) = picked {
                let limit = self.limits.dial_within;
                let before = present.and_then(Connection::address);
                self.slots[slot].begin_dial(id, async move { dial_endpoint(&endpoint, limit, before).await });
            }
        }
        let Poll::Ready((id, result)) = self.slots[slot].poll_dial(cx) else {
            return false;
        };
        let predecessor = match result {
            Ok(stream) => {
                let connection = Connection::new(stream, id, now);
                if let Some(address) = connection.address() {
                    self.health.connected(slot, self.endpoints.get(id), address);
                }
                self.slots[slot].replace(connection, now)
            }
            Err(error) => {
                self.endpoints.failed(id, now);
                self.health.failed(error.to_string(), 0, now);
                self.slots[slot].dial_failed(now);
                None
            }
        };
        let carrying = predecessor.filter(|connection| connection.oldest().is_some());
        self.closing.extend(carrying.map(|connection| (slot, connection.close())));
        true
    }

    /// Writes leases to the connection that takes them, and notices its end.
    fn drive_connection(&mut self, slot: usize, cx: &mut Context<'_>, now: Instant) -> bool {
        let mut quota = self.quota_of(slot, now);
        let mut undecodable = Vec::new();
        let end = self.slots[slot].poll_connection(
            cx,
            now,
            &self.limits,
            &mut quota,
            &self.health,
            &mut undecodable,
        );
        let refused = undecodable.into_iter();
        let refused = refused.map(|(lease, error)| Event::Refused(lease, error.to_string()));
        self.events.extend(refused);
        match end {
            Poll::Ready(end) => {
                let lasts = self.limits.lasts();
                let is_idle = |connection: &Connection| {
                    connection.load().leases == 0 && now >= connection.opened_at() + lasts
                };
                // A peer that closes an idle connection has not failed.
                let left_idle = matches!(end, Err(LossReason::ClosedEarly))
                    && self.slots[slot].connection().is_some_and(is_idle);
                if left_idle {
                    self.slots[slot].starts_over((self.new_delays)());
                }
                let connection = self.slots[slot].take_failed(now);
                connection.iter().for_each(|connection| self.note_early_end(connection, now));
                let connection = connection.filter(|_| !left_idle);
                if let (Some(connection), Err(loss)) = (connection, end) {
                    self.lose(connection, &loss, now);
                }
                true
            }
            Poll::Pending if self.confirm == GraphiteConfirm::Kernel => self.ask_kernel(slot, now),
            Poll::Pending => false,
        }
    }

    /// Confirms the leases that the peer's kernel has acknowledged.
    fn ask_kernel(&mut self, slot: usize, now: Instant) -> bool {
        match self.slots[slot].take_acknowledged(now) {
            Ok(leases) => {
                let moved = !leases.is_empty();
                self.confirm(slot, leases, now);
                moved
            }
            Err(loss) => {
                if let Some(connection) = self.slots[slot].take_failed(now) {
                    self.lose(connection, &loss, now);
                }
                true
            }
        }
    }

    /// Requests successors for the connections that are due. Returns whether it requested any.
    ///
    /// These connections are due:
    /// - The fullest one, if the open connections carry their part of the window.
    /// - One whose slot says so; see [`ConnectionSlot::is_due`].
    /// - One that carries all leases of its slot, if no more leases come. Either the pool was told
    ///   so, or the source has run dry.
    /// - One that carries leases to a slow Graphite which has its whole portion.
    ///
    /// No connection is due if its Graphite hangs, because the successor would hang too and use up a slot.
    /// No connection is due if its answer would prove nothing.
    fn want_successors(&mut self, now: Instant) -> bool {
        if self.confirm == GraphiteConfirm::Kernel {
            return false;
        }
        let unanswered_max = UNANSWERED_PER_SLOT_MAX * self.slots.len();
        let is_full = !self.quota().has_room();
        let no_more = self.hurried || self.is_dry(now);
        let served: Vec<_> = self.endpoints.ids().filter(|&id| self.is_served(id, now)).collect();
        let Self { slots, endpoints, closing, limits, proxy_doubt, .. } = self;
        let is_answered = |slot: &&mut ConnectionSlot| {
            let connection = slot.connection();
            let next =
                endpoints.best(now, connection.map(Connection::endpoint), |id| unanswered(closing, id));
            next.is_some_and(|id| unanswered(closing, id) < unanswered_max)
                && connection.is_none_or(|connection| proxy_doubt.allows_half_close(connection, now))
        };
        let mut wanted = false;
        if is_full {
            let answered = slots.iter_mut().filter(is_answered).filter(|slot| slot.load().leases > 0);
            let fullest = answered.max_by_key(|slot| (slot.load().bytes, slot.load().leases));
            wanted |= fullest.is_some_and(|slot| slot.want_successor(now));
        }
        for slot in slots.iter_mut().filter(is_answered) {
            let is_served =
                slot.connection().is_some_and(|connection| served.contains(&connection.endpoint()));
            let is_due =
                slot.is_due(now, limits) || no_more && slot.has_all() || is_served && slot.load().leases > 0;
            wanted |= is_due && slot.want_successor(now);
        }
        wanted
    }

    /// Whether the source has run dry: no lease has come for a while though there was room, and many leases
    /// wait for their receipt. These leases may be the reason. A broker pushes only a limited number of
    /// messages without an ACK, and its own limit may be lower than the prefetch that was asked for.
    ///
    /// Never true while a FIN is outstanding. If a Graphite hangs, each successor would
    /// otherwise be turned over at once.
    fn is_dry(&self, now: Instant) -> bool {
        let is_quiet = now >= self.sent_at + self.limits.dry_after;
        is_quiet && self.closing.is_empty() && self.has_room() && self.open_load().leases >= DRY_LEASES_MIN
    }

    /// The load of all open connections.
    pub(super) fn open_load(&self) -> Load {
        self.slots.iter().map(ConnectionSlot::load).fold(Load::default(), Load::plus)
    }

    /// How much more the open connections may take.
    fn quota(&self) -> Quota {
        let bounded = self.confirm == GraphiteConfirm::HalfClose;
        Quota::new(self.open_load(), bounded.then_some(self.limits.window))
    }

    /// How much more the connection of a slot may take.
    fn quota_of(&self, slot: usize, now: Instant) -> Quota {
        match self.slots[slot].connection().map(Connection::endpoint) {
            Some(id) if self.is_congested(id) => Quota::none(),
            Some(id) => self.quota().of_one(self.awaited(id, now), self.endpoints.portion(id)),
            None => self.quota(),
        }
    }

    /// Whether more leases would only queue on the path to a Graphite.
    fn is_congested(&self, id: EndpointId) -> bool {
        self.open_connections().any(|peer| peer.endpoint() == id && peer.crept_at().is_some())
    }

    /// The leases that a Graphite has got and can still answer for in time.
    fn awaited(&self, id: EndpointId, now: Instant) -> Load {
        let within = self.limits.answer_within;
        let open = self.open_connections().filter(|peer| !peer.hangs(within, now));
        // No other batch goes between two pieces.
        let unfinished = self.answered.iter().map(|it| &it.connection).filter(|peer| peer.leaves_a_rest());
        let awaited = open.chain(unfinished).filter(|peer| peer.endpoint() == id);
        awaited.map(Connection::load).fold(Load::default(), Load::plus)
    }

    /// Whether a Graphite has its whole portion, and gets nothing more before it answers.
    fn is_served(&self, id: EndpointId, now: Instant) -> bool {
        self.endpoints.portion(id).is_reached_by(self.awaited(id, now))
    }

    /// Whether a lease that is put into this slot is likely to leave soon.
    fn is_ready(&self, slot: &ConnectionSlot, now: Instant) -> bool {
        let is_served = slot
            .connection()
            .is_some_and(|peer| self.is_served(peer.endpoint(), now) || self.is_congested(peer.endpoint()));
        slot.is_ready(now, &self.limits) && !is_served
    }

    /// Puts a lease into the slot of its origin. This keeps the batches of an origin in order as far as
    /// possible, which matters because Graphite keeps the value that it read last. If that slot is down or
    /// stalled, the lease goes into another one.
    ///
    /// Leases without an origin are spread over the slots only if many of them wait. Otherwise they stay in
    /// one slot, and are confirmed in the order in which they came. This helps RabbitMQ, which searches all
    /// earlier messages for the one that an ACK is about.
    pub(super) fn place(&mut self, waiting: WaitingLease, now: Instant) {
        let count = self.slots.len();
        let label = waiting.lease.batch().label.as_ref();
        let first = label.map_or(0, |label| slot_of(&label.origin, count));
        let in_turn = (0..count).map(|turn| (first + turn) % count).enumerate();
        let best = in_turn.min_by_key(|&(turn, index)| {
            let slot = &self.slots[index];
            let shared = if label.is_some() { 0 } else { slot.waiting() / SHARED_MIN };
            (!self.is_ready(slot, now), !slot.stands(), shared, turn)
        });
        if let Some((_, index)) = best {
            self.slots[index].push(waiting, now);
        }
    }

    /// Moves leases that wait in slots that are down or stalled into other slots. Returns whether there were
    /// any. While the window is the limit, all leases wait alike, so none is moved.
    fn rehome_waiting(&mut self, now: Instant) -> bool {
        if !self.quota().has_room() || !self.slots.iter().any(|slot| self.is_ready(slot, now)) {
            return false;
        }
        let is_stuck =
            |&slot: &usize| self.slots[slot].waiting() > 0 && !self.is_ready(&self.slots[slot], now);
        let stuck: Vec<_> = (0..self.slots.len()).filter(is_stuck).collect();
        let homeless: Vec<_> = stuck.into_iter().flat_map(|slot| self.slots[slot].take_waiting()).collect();
        let moved = !homeless.is_empty();
        for waiting in homeless {
            self.place(waiting, now);
        }
        moved
    }

    fn note_standing(&mut self, now: Instant) {
        self.note_witnesses();
        let standing = self.slots.iter().filter(|slot| slot.stands()).count();
        self.reachability.note(standing > 0, now);
        self.health.set_connections(standing, now);
    }
}

/// Number of half-closed connections to this endpoint that wait for their FIN.
fn unanswered(closing: &[(usize, Connection)], id: EndpointId) -> usize {
    closing.iter().filter(|(_, connection)| connection.endpoint() == id).count()
}

fn slot_of(origin: &str, slots: usize) -> usize {
    let mut hasher = DefaultHasher::new();
    origin.hash(&mut hasher);
    let slots = slots.max(1) as u64;
    usize::try_from(hasher.finish() % slots).unwrap_or(0)
}
