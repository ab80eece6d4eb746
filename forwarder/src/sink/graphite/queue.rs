//! The leases of a pool. It cuts their lines into pieces that fit a connection, and ends a lease once all its pieces are
//! confirmed. Pure.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use topology::model::Spread;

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
    /// The place in its lines.
    bytes: Range<usize>,
    /// The receiver that gets it, unless another one stands in.
    first_choice: usize,
}

/// A lease without a result.
struct Leased {
    lease: Lease,
    unconfirmed_bytes: usize,
    /// Its lines in the order of their receivers, if they are spread by name.
    sorted: Option<Vec<u8>>,
}

impl Leased {
    /// Appends these `bytes` of its lines to `text`.
    fn append(&self, bytes: Range<usize>, text: &mut Vec<u8>) -> Result<(), String> {
        let start = text.len();
        if let Some(sorted) = &self.sorted {
            text.extend_from_slice(&sorted[bytes]);
        } else if let Err(error) = self.lease.batch().append_lines(text) {
            text.truncate(start);
            return Err(error.to_string());
        } else {
            text.truncate(start + bytes.end);
            text.drain(start..start + bytes.start);
        }
        Ok(())
    }
}

/// The leases that have no result yet.
pub(super) struct Queue {
    leases: BTreeMap<u64, Leased>,
    /// For each first choice, the receiver that gets its lines now. There is only one, unless lines are spread by name.
    pub(super) takers: Vec<usize>,
    next_lease: u64,
    weight: usize,
    /// The pieces that no connection has, oldest first.
    waiting: VecDeque<Piece>,
    on_long_name: OnLine,
    /// The results that the pump has not taken yet.
    pub(super) events: VecDeque<Event>,
}

impl Queue {
    /// A queue that spreads lines by name over so many `first_choices`.
    pub(super) fn new(first_choices: usize, on_long_name: OnLine) -> Self {
        let (leases, waiting, events) = Default::default();
        Self {
            leases,
            takers: (0..first_choices).collect(),
            next_lease: 0,
            weight: 0,
            waiting,
            on_long_name,
            events,
        }
    }

    /// The weight of all leases.
    pub(super) fn weight(&self) -> usize {
        self.weight
    }

    pub(super) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// The place of the oldest piece that waits for `receiver`.
    pub(super) fn next_for(&self, receiver: usize) -> Option<usize> {
        self.waiting.iter().position(|piece| self.takers[piece.first_choice] == receiver)
    }

    pub(super) fn push(&mut self, mut lease: Lease) {
        lease.make_lines();
        self.weight += lease.batch().weight();
        let unconfirmed_bytes = lease.batch().raw_bytes();
        let piece = |first_choice, bytes| Piece { lease: self.next_lease, bytes, first_choice };
        let mut sorted = None;
        for (first_choice, share) in shares(&lease, self.takers.len()) {
            let sorted: &mut Vec<u8> = sorted.get_or_insert_with(|| Vec::with_capacity(unconfirmed_bytes));
            self.waiting.push_back(piece(first_choice, sorted.len()..sorted.len() + share.len()));
            sorted.extend(share);
        }
        self.waiting.extend(sorted.is_none().then(|| piece(0, 0..unconfirmed_bytes)));
        self.leases.insert(self.next_lease, Leased { lease, unconfirmed_bytes, sorted });
        self.next_lease += 1;
    }

    /// Appends the lines that wait at this `place` to `text`, and returns their piece. It ends with the line that fills `room`
    /// bytes. A lease that does not decode is refused.
    pub(super) fn take_piece(&mut self, place: usize, room: usize, text: &mut Vec<u8>) -> Option<Piece> {
        let mut piece = self.waiting.remove(place)?;
        let leased = self.leases.get_mut(&piece.lease)?;
        let start = text.len();
        if let Err(error) = leased.append(piece.bytes.clone(), text) {
            let refused = self.remove(piece.lease)?;
            self.events.push_back(Event::Refused(refused, error));
            return None;
        }
        leased.lease.forget_plain();
        let beyond = text.get(start + room..).and_then(|beyond| memchr::memchr(b'\n', beyond));
        if let Some(fits) = beyond.map(|end| room + end + 1).filter(|&fits| fits < piece.bytes.len()) {
            let cut = piece.bytes.start + fits;
            self.waiting.insert(place, Piece { bytes: cut..piece.bytes.end, ..piece });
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
            let Some(leased) = self.leases.get(&piece.lease) else { continue };
            leased.append(piece.bytes.clone(), &mut text).ok()?;
        }
        line::rewrite(&mut text, 0);
        line::last_of_first_point(&text).map(Vec::from)
    }

    /// Graphite has these lines.
    pub(super) fn confirm(&mut self, piece: &Piece) {
        // Another piece of the lease may be lost.
        let Some(Leased { unconfirmed_bytes, .. }) = self.leases.get_mut(&piece.lease) else { return };
        *unconfirmed_bytes -= piece.bytes.len();
        if *unconfirmed_bytes == 0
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
            let Some(Leased { lease, unconfirmed_bytes, .. }) = self.leases.get(&piece.lease) else {
                continue;
            };
            if *unconfirmed_bytes < lease.batch().raw_bytes() && !may_be_at_fault {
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
        let Leased { lease, .. } = self.leases.remove(&number)?;
        self.weight -= lease.batch().weight();
        Some(lease)
    }
}

/// The lines of `lease` by their first choice. Empty if there is no choice, or if the lease does not decode.
fn shares(lease: &Lease, first_choices: usize) -> BTreeMap<usize, Vec<u8>> {
    let (mut shares, mut lines) = (BTreeMap::<_, Vec<u8>>::new(), Vec::new());
    if first_choices > 1 && lease.batch().append_lines(&mut lines).is_ok() {
        for line in lines.split_inclusive(|&byte| byte == b'\n') {
            let name = &line[..memchr::memchr(b' ', line).unwrap_or(0)];
            shares
                .entry(Spread::ByName.first_choice(name, first_choices))
                .or_default()
                .extend_from_slice(line);
        }
    }
    shares
}
