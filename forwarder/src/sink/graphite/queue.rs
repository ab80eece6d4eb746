//! The lease queue of a pool. It splits leases into pieces that fit a connection, and confirms a lease once all its
//! pieces are confirmed. Does no I/O.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use topology::model::Spread;

use super::{line, long_names};
use crate::batch::{Lease, Receipt};
use crate::sink::Event;

/// A callback that receives a line.
pub(super) type OnLine = Box<dyn Fn(&[u8]) + Send>;

/// Whole lines of one lease. Most leases are one piece.
#[derive(Debug)]
pub(super) struct Piece {
    /// The number of the lease in the queue.
    lease: u64,
    /// The byte range within the lease's lines.
    bytes: Range<usize>,
    /// The receiver for this piece, unless it has failed over to another.
    first_choice: usize,
}

/// A pending lease.
struct Leased {
    lease: Lease,
    unconfirmed_bytes: usize,
    /// The lease's lines grouped by receiver, if they are spread by name.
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

/// The pending leases.
pub(super) struct Queue {
    leases: BTreeMap<u64, Leased>,
    /// Maps each first choice to the receiver that currently gets its lines. Contains one entry unless lines are spread
    /// by name.
    pub(super) takers: Vec<usize>,
    next_lease: u64,
    weight: usize,
    /// Pieces not yet assigned to a connection, oldest first.
    waiting: VecDeque<Piece>,
    on_long_name: OnLine,
    /// Events that the pump has not read yet.
    pub(super) events: VecDeque<Event>,
}

impl Queue {
    /// Creates a queue that spreads lines by name across `first_choices` receivers.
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

    /// The index of the oldest piece queued for `receiver`.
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

    /// Appends the lines queued at index `place` to `text`, and returns their piece. The piece ends with the line that
    /// reaches `room` bytes. A lease that cannot be decoded is rejected.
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

    /// Returns a line that is safe to resend alone, whether or not Graphite has read these pieces. It is the last value
    /// for the name and timestamp of their first line, so it neither overwrites a later value nor overtakes another
    /// point.
    pub(super) fn line_to_repeat<'a>(&self, pieces: impl Iterator<Item = &'a Piece>) -> Option<Vec<u8>> {
        let mut text = Vec::new();
        for piece in pieces {
            let Some(leased) = self.leases.get(&piece.lease) else { continue };
            leased.append(piece.bytes.clone(), &mut text).ok()?;
        }
        line::rewrite(&mut text, 0);
        line::last_of_first_point(&text).map(Vec::from)
    }

    /// Records that Graphite has read this piece.
    pub(super) fn confirm(&mut self, piece: &Piece) {
        // The lease is gone if another of its pieces was lost.
        let Some(Leased { unconfirmed_bytes, .. }) = self.leases.get_mut(&piece.lease) else { return };
        *unconfirmed_bytes -= piece.bytes.len();
        if *unconfirmed_bytes == 0
            && let Some(lease) = self.remove(piece.lease)
        {
            let receipt = Receipt::of(&lease);
            self.events.push_back(Event::Confirmed(lease, receipt));
        }
    }

    /// Returns the leases of these pieces, and all leases queued behind them, to the pump. A partly confirmed lease is
    /// kept unless it may have caused the loss. Otherwise it might never complete if Graphite fails intermittently.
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

/// Groups the lines of `lease` by first-choice receiver. Empty if there is only one choice or the lease cannot be
/// decoded.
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
