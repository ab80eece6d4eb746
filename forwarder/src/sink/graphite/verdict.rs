//! Decides what the end of a connection means for the leases that it carried.

use tokio::time::Instant;

use super::Pool;
use super::connection::{Connection, LossReason, SentLease};
use crate::batch::{Lease, Receipt};
use crate::sink::Event;

/// Maximum number of suspects that are remembered, as a multiple of the window.
const SUSPECTS_WINDOWS_MAX: usize = 4;

/// The pool heeds one early end in this many times [`super::PoolLimits::witness_after`].
const EARLY_ENDS_APART: u32 = 8;

/// A connection whose half-close was answered by a FIN.
pub(super) struct Answered {
    pub(super) slot: usize,
    pub(super) connection: Connection,
    pub(super) at: Instant,
    /// Whether another connection to the same Graphite was open at all times since.
    pub(super) witnessed: bool,
}

impl Pool {
    /// Confirms the leases of connections that were answered by a FIN, if their Graphite still runs a while
    /// later. Returns whether any connection was judged.
    ///
    /// A FIN alone is no proof. When carbon gets SIGTERM, it ends its half-closed connections by
    /// `shutdown(SHUT_RDWR)`. This sends the same FIN even if bytes are unread, and no RST ever follows. But
    /// a process that ends takes all its connections with it. So a FIN needs witnesses: from the FIN until
    /// now, at least one connection to the same address must have been open at all times. A connection to the
    /// same name is not enough. Several Graphites may have that name, or another one may have it by now.
    ///
    /// Several processes may even share an address. If one of them ends, a connection to another one is a false
    /// witness. So a FIN does not count either if a connection to that address ended by itself at about that time.
    pub(super) fn judge_answered(&mut self, now: Instant) -> bool {
        let after = self.limits.witness_after;
        let ripe = self.answered.extract_if(.., |answered| now >= answered.at + after);
        let ripe: Vec<_> = ripe.collect();
        let any = !ripe.is_empty();
        for Answered { slot, connection, at, witnessed } in ripe {
            if !self.proxy_doubt.accepts(&connection, at, now) {
                self.lose(connection, &LossReason::Proxy, now);
            } else if witnessed && self.has_witness(&connection) && !self.has_early_end(&connection, at) {
                self.endpoints.worked(connection.endpoint());
                self.confirm_pieces(slot, connection, now);
            } else {
                self.lose(connection, &LossReason::Unwitnessed, now);
            }
        }
        any
    }

    /// Confirms the leases whose last piece the connection has carried. The others go on with their next piece.
    fn confirm_pieces(&mut self, slot: usize, connection: Connection, now: Instant) {
        let mut whole = Vec::new();
        for SentLease { lease, rest_at, .. } in connection.into_leases() {
            match rest_at {
                Some(rest_at) => {
                    self.note_progress(now);
                    self.queue(lease, rest_at, now);
                }
                None => whole.push(lease),
            }
        }
        self.confirm(slot, whole, now);
    }

    fn has_witness(&self, answered: &Connection) -> bool {
        let is_same = |other: &Connection| other.address().is_some() && other.address() == answered.address();
        self.open_connections().any(|other| is_same(other) && other.look().is_ok())
    }

    /// Records that the peer ended a connection that we had not half-closed.
    pub(super) fn note_early_end(&mut self, connection: &Connection, now: Instant) {
        self.proxy_doubt.ended(connection.opened_at(), now);
        // If connections end all the time, most answers must count all the same.
        let apart = EARLY_ENDS_APART * self.limits.witness_after;
        if self.early_end.is_none_or(|(_, before)| now >= before + apart) {
            self.early_end = connection.address().map(|address| (address, now));
        }
    }

    /// Whether another connection to the same address ended by itself shortly before or after `answered_at`.
    fn has_early_end(&self, answered: &Connection, answered_at: Instant) -> bool {
        self.early_end.is_some_and(|(address, ended_at)| {
            answered.address() == Some(address)
                && answered.opened_at() < ended_at
                && answered_at < ended_at + self.limits.witness_after
        })
    }

    /// Records which answers no longer have a witness. Call this whenever connections opened or ended.
    pub(super) fn note_witnesses(&mut self) {
        if self.answered.is_empty() {
            return;
        }
        let standing: Vec<_> = self.open_connections().filter_map(Connection::address).collect();
        for answer in &mut self.answered {
            answer.witnessed &=
                answer.connection.address().is_some_and(|address| standing.contains(&address));
        }
    }

    /// Confirms these leases. Graphite has answered for them, or its kernel has acknowledged them.
    pub(super) fn confirm(&mut self, slot: usize, leases: impl IntoIterator<Item = Lease>, now: Instant) {
        let mut any = false;
        for lease in leases {
            self.suspects.confirmed(lease.key());
            let receipt = Receipt::of(&lease);
            self.events.push_back(Event::Confirmed(lease, receipt));
            any = true;
        }
        if any {
            self.heard_at = now;
            self.reachability.proven();
            self.health.set_doubted(false);
            self.slots[slot].starts_over((self.new_delays)());
        }
    }

    /// Handles a connection that ended without a receipt. Its leases are sent again. A lease
    /// that was alone on it rests first.
    pub(super) fn lose(&mut self, connection: Connection, loss: &LossReason, now: Instant) {
        let id = connection.endpoint();
        let error = format!("{}: {loss}", self.endpoints.get(id));
        // A FIN without a witness does not mean that the endpoint failed. If a witness was lost, that loss is
        // recorded on its own. Otherwise the slots have just moved to another endpoint.
        if !matches!(loss, LossReason::Unwitnessed | LossReason::Proxy) {
            self.endpoints.failed(id, now);
        }
        self.health.failed(error, connection.load().leases, now);
        let alone = connection.is_alone();
        let together = connection.load().leases;
        let blameless = loss.is_blameless();
        for SentLease { lease, confirmed_bytes, .. } in connection.into_leases() {
            if blameless && confirmed_bytes > 0 {
                // The lease stays in the pool, which knows its confirmed pieces.
                self.queue(lease, confirmed_bytes, now);
                continue;
            }
            if !blameless {
                self.suspects.lost(lease.key(), together);
            }
            self.events.push_back(if alone && !blameless {
                Event::Suspected(lease)
            } else {
                Event::Lost(lease)
            });
        }
        let suspects_max = SUSPECTS_WINDOWS_MAX * self.limits.window.leases.max(1);
        self.suspects.forget_above(suspects_max);
    }

    /// Gives up half-closed connections to a Graphite that hangs, if there is another one. A late answer would not count
    /// anyway. Returns whether there were any.
    pub(super) fn leave_hanging(&mut self, now: Instant) -> bool {
        let within = self.limits.answer_within;
        let endpoints = &self.endpoints;
        let has_other = |hung| endpoints.ids().any(|id| id != hung && !endpoints.is_avoided(id, now));
        let is_left =
            |connection: &Connection| connection.hangs(within, now) && has_other(connection.endpoint());
        let left: Vec<_> = self.closing.extract_if(.., |(_, connection)| is_left(connection)).collect();
        let any = !left.is_empty();
        for (_, connection) in left {
            self.lose(connection, &LossReason::Silent(within), now);
        }
        any
    }

    /// Gives up connections whose oldest lease has had no receipt for too long.
    /// Returns whether there were any.
    pub(super) fn lose_silent(&mut self, now: Instant) -> bool {
        let within = self.limits.confirm_within;
        let silent =
            |connection: &Connection| connection.silent_since().is_some_and(|since| now >= since + within);
        let closing = self.closing.extract_if(.., |(_, connection)| silent(connection));
        let mut lost: Vec<_> = closing.map(|(_, connection)| connection).collect();
        for slot in &mut self.slots {
            if slot.connection().is_some_and(silent) {
                lost.extend(slot.take_failed(now));
            }
        }
        let any = !lost.is_empty();
        for connection in lost {
            self.lose(connection, &LossReason::Silent(within), now);
        }
        any
    }
}
