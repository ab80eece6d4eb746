//! The leases of a pool. It cuts their lines into pieces that fit a connection, and ends a lease once all its pieces are
//! confirmed. Pure.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use super::{line, long_names};
use crate::batch::{Lease, Receipt};
use crate::sink::Event;

/// Gets a line.
pub(super) type OnLine = Box<dyn Fn(&[u8]) + Send>;

/// Whole lines of one lease. Most leases are one piece.
#[derive(Debug)]
pub(super) struct Piece {
    /// The number of the lease in the queue.
    lease: u64,
    /// The place in its decoded lines.
    bytes: Range<usize>,
}

/// The leases that have no result yet.
pub(super) struct Queue {
    /// Each with the number of its bytes that are not confirmed.
    leases: BTreeMap<u64, (Lease, usize)>,
    next_lease: u64,
    weight: usize,
    /// The pieces that no connection has, oldest first.
    waiting: VecDeque<Piece>,
    on_long_name: OnLine,
    /// The results that the pump has not taken yet.
    pub(super) events: VecDeque<Event>,
}

impl Queue {
    pub(super) fn new(on_long_name: OnLine) -> Self {
        let (leases, waiting, events) = Default::default();
        Self { leases, next_lease: 0, weight: 0, waiting, on_long_name, events }
    }

    /// The weight of all leases.
    pub(super) fn weight(&self) -> usize {
        self.weight
    }

    pub(super) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    pub(super) fn push(&mut self, mut lease: Lease) {
        lease.make_lines();
        let bytes = lease.batch().raw_bytes();
        self.weight += lease.batch().weight();
        self.waiting.push_back(Piece { lease: self.next_lease, bytes: 0..bytes });
        self.leases.insert(self.next_lease, (lease, bytes));
        self.next_lease += 1;
    }

    /// Appends the oldest waiting lines to `text`, and returns their piece. It ends with the line that fills `room` bytes.
    /// A lease that does not decode is refused.
    pub(super) fn next_piece(&mut self, room: usize, text: &mut Vec<u8>) -> Option<Piece> {
        let mut piece = self.waiting.pop_front()?;
        let (lease, _) = self.leases.get_mut(&piece.lease)?;
        let start = text.len();
        if let Err(error) = lease.batch().append_lines(text) {
            text.truncate(start);
            let refused = self.remove(piece.lease)?;
            self.events.push_back(Event::Refused(refused, error.to_string()));
            return None;
        }
        lease.forget_plain();
        text.truncate(start + piece.bytes.end);
        text.drain(start..start + piece.bytes.start);
        let beyond = text.get(start + room..).and_then(|beyond| memchr::memchr(b'\n', beyond));
        if let Some(fits) = beyond.map(|end| room + end + 1).filter(|&fits| fits < piece.bytes.len()) {
            let cut = piece.bytes.start + fits;
            self.waiting.push_front(Piece { lease: piece.lease, bytes: cut..piece.bytes.end });
            piece.bytes.end = cut;
            text.truncate(start + fits);
        }
        line::rewrite(text, start);
        long_names::find(&text[start..]).for_each(&self.on_long_name);
        Some(piece)
    }

    /// A line of these pieces that does no harm alone, whether Graphite has read them or not. It is the last value for the
    /// name and time of their first line. So it neither overwrites a later value nor overtakes another point.
    pub(super) fn line_to_repeat<'a>(&self, pieces: impl Iterator<Item = &'a Piece>) -> Option<Vec<u8>> {
        let mut text = Vec::new();
        for piece in pieces {
            let mut lines = Vec::new();
            let Some((lease, _)) = self.leases.get(&piece.lease) else { continue };
            lease.batch().append_lines(&mut lines).ok()?;
            text.extend_from_slice(&lines[piece.bytes.clone()]);
        }
        line::rewrite(&mut text, 0);
        line::last_of_first_point(&text).map(Vec::from)
    }

    /// Graphite has these lines.
    pub(super) fn confirm(&mut self, piece: &Piece) {
        // Another piece of the lease may be lost.
        let Some((_, unconfirmed)) = self.leases.get_mut(&piece.lease) else { return };
        *unconfirmed -= piece.bytes.len();
        if *unconfirmed == 0
            && let Some(lease) = self.remove(piece.lease)
        {
            let receipt = Receipt::of(&lease);
            self.events.push_back(Event::Confirmed(lease, receipt));
        }
    }

    /// Returns the leases of these pieces to the pump, and all that wait behind them. A lease that is not at fault stays if
    /// some of it is confirmed. Otherwise a Graphite that fails now and then might never get to its end.
    pub(super) fn lose(&mut self, pieces: Vec<Piece>, may_be_at_fault: bool) {
        if pieces.is_empty() {
            return;
        }
        let waiting = std::mem::take(&mut self.waiting);
        self.give_back(pieces, may_be_at_fault);
        self.give_back(waiting.into(), false);
    }

    fn give_back(&mut self, pieces: Vec<Piece>, may_be_at_fault: bool) {
        let mut leases = Vec::new();
        for piece in pieces {
            let Some((lease, unconfirmed)) = self.leases.get(&piece.lease) else { continue };
            if *unconfirmed < lease.batch().raw_bytes() && !may_be_at_fault {
                self.waiting.push_back(piece);
            } else {
                leases.extend(self.remove(piece.lease));
            }
        }
        if !leases.is_empty() {
            self.events.push_back(Event::Lost { leases, may_be_at_fault });
        }
    }

    /// Drops all leases, which releases them.
    pub(super) fn clear(&mut self) {
        (self.leases, self.waiting, self.events, self.weight) = Default::default();
    }

    fn remove(&mut self, number: u64) -> Option<Lease> {
        let (lease, _) = self.leases.remove(&number)?;
        self.weight -= lease.batch().weight();
        Some(lease)
    }
}
