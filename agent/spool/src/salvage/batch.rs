//! Copies one batch from a corrupt file into the new one.

use std::sync::Arc;

use forwarder::crc::crc32c;
use forwarder::{Epoch, Period, Wall};
use rusqlite::Connection;
use rusqlite::types::Value;

use super::body::{Content, NewNumbers};
use super::routing::{self, KnownLink};
use crate::ids::DeliveryState::{Held, Waiting};
use crate::ids::{BatchId, LinkId};
use crate::tables::bodies::{self, BodyReader};
use crate::tables::held::{self, ReplayHistory};
use crate::tables::losses::{self, Dropped};
use crate::tables::names::Names;
use crate::tables::salvage::batch_row::{BodyColumns, Identity, Row};
use crate::tables::salvage::{UNKNOWN_ORIGIN, damaged};
use crate::tables::tally::{self, Account, Tallies};
use crate::tables::{deliveries, encoding, links, seen, segments};
use crate::{Amount, DropReason};

/// A batch in the corrupt file.
pub(super) enum FoundBatch {
    /// Its body is intact.
    Whole(Row, Vec<u8>),
    /// Its body is corrupt.
    Lost(Row),
}

/// The batch's row is corrupt.
pub(super) struct Damaged;

impl From<rusqlite::Error> for Damaged {
    fn from(_: rusqlite::Error) -> Self {
        Self
    }
}

/// Whether batch `id` is held and no link still needs it. On a read error, the batch counts as needed.
pub(super) fn is_only_held(from: &Connection, tx: &Connection, id: BatchId) -> bool {
    let Ok(links) = links::ids(tx) else { return false };
    let is_held = damaged::has_delivery(from, &links, Held, id).unwrap_or(false);
    is_held && links.iter().all(|&link| matches!(damaged::read_delivery(from, link, id), Ok(None)))
}

/// Reads batch `id`; `None` if there is none.
pub(super) fn read(
    from: &Connection,
    id: BatchId,
    bodies: &mut BodyReader,
) -> Result<Option<FoundBatch>, Damaged> {
    let Some((mut row, BodyColumns { checksum, inline })) = Row::read(from, id)? else { return Ok(None) };
    let own = damaged::read_body(from, id).or(inline).filter(|bytes| crc32c(bytes) == checksum);
    row.block = row.block.filter(|_| own.is_none());
    let compacted = || bodies.unchecked(from, id, row.block, None).ok()?.map(Vec::from);
    Ok(Some(match own.or_else(compacted) {
        Some(bytes) => FoundBatch::Whole(row, bytes),
        None => FoundBatch::Lost(row),
    }))
}

/// A batch that was copied into the new file.
pub(super) struct Copied {
    pub(super) lines: u64,
    pub(super) accepted_at: Period,
    pub(super) bytes: u64,
    pub(super) waits_for: Vec<LinkId>,
    pub(super) set_aside: Vec<(LinkId, String)>,
}

impl Row {
    /// Reconstructs the row of batch `id` from its body, if the body is intact. The acceptance time is set to `now`, so
    /// that `max_age` drops nothing based on a guess.
    pub(super) fn of_body(
        from: &Connection,
        id: BatchId,
        numbers: &mut NewNumbers,
        now: Wall,
    ) -> Option<FoundBatch> {
        let bytes = damaged::read_body(from, id)?;
        let Content { encoding, lines, raw_bytes, timestamps } = Content::of(&bytes)?;
        let (lines, stored_bytes) = (i64::from(lines), i64::try_from(bytes.len()).ok()?);
        let (epoch, seq) = numbers.draw();
        // In column order. `copy` fills in the queue and the identity.
        let names = [id.0, 0, 0, seq.into()];
        let body = [lines, raw_bytes.into(), stored_bytes, encoding::to_row(encoding), crc32c(&bytes).into()];
        let times = [now.0, now.0, timestamps.0, timestamps.1];
        let columns = names.into_iter().chain(body).chain(times).map(Value::Integer);
        let row = Self {
            id,
            columns: columns.collect(),
            identity: Identity::New(epoch),
            seq: seq.into(),
            part_of: None,
            queue: None,
            block: None,
            lines,
            stored_bytes,
            accepted_at: Period::at(now),
        };
        Some(FoundBatch::Whole(row, bytes))
    }

    /// Copies the batch with its `bytes` and deliveries in transaction `tx`. For a compacted batch, also copies its
    /// block.
    pub(super) fn copy(
        mut self,
        bytes: &[u8],
        from: &Connection,
        epoch: Epoch,
        tx: &Connection,
        links: &[KnownLink<'_>],
        tallies: &mut Tallies,
    ) -> Result<Copied, rusqlite::Error> {
        let (origin, epoch) = self.identity(from, epoch, tx)?;
        let identity = Names::row_of(tx, &origin, epoch)?;
        let deliveries = routing::find(from, tx, links, self.id, self.queue, Some(bytes))?;
        if let (None, Some((link, ..))) = (self.queue, deliveries.first()) {
            self.use_queue_of(tx, *link)?;
        }
        self.insert(tx, identity)?;
        match self.block {
            Some(block) => segments::copy(from, tx, block)?,
            None => bodies::insert(tx, self.id, bytes)?,
        }
        let (mut waits_for, mut set_aside) = (Vec::new(), Vec::new());
        for (link, state, reason) in deliveries {
            deliveries::insert(tx, link, state, self.id, reason.as_deref())?;
            if let Some(time) = damaged::replayed_at(from, link, self.id) {
                held::set_history(
                    tx,
                    link,
                    self.id,
                    ReplayHistory { replayed_at: Some(time), ..ReplayHistory::default() },
                )?;
            }
            let is_waiting = state == Waiting;
            tallies.transfer(link, &origin, Account::Salvage, Account::of(state), self.amount());
            waits_for.extend(is_waiting.then_some(link));
            set_aside.extend(reason.filter(|_| !is_waiting).map(|reason| (link, reason)));
        }
        Ok(Copied {
            lines: self.lines.unsigned_abs(),
            accepted_at: self.accepted_at,
            bytes: bytes.len() as u64,
            waits_for,
            set_aside,
        })
    }

    /// Records the batch as lost in transaction `tx`, and exempts its sequence number from deduplication so that a
    /// resend is accepted. Returns the lost lines, summed over all links.
    pub(super) fn lose(
        &self,
        from: &Connection,
        epoch: Epoch,
        tx: &Connection,
        links: &[KnownLink<'_>],
        tallies: &mut Tallies,
        at: Wall,
    ) -> Result<i64, rusqlite::Error> {
        let (origin, epoch) = self.identity(from, epoch, tx)?;
        let sent_as = self.part_of.as_deref().and_then(|number| {
            let (start, seq) = number.rsplit_once(':')?;
            Some((Epoch::parse(start.rsplit_once(':')?.1)?, seq.parse().ok()?))
        });
        let (epoch, seq) = sent_as.unwrap_or((epoch, self.seq));
        seen::note_lost(tx, epoch, seq)?;
        let deliveries = routing::find(from, tx, links, self.id, self.queue, None)?;
        let (reason, amount, accepted_at) = (DropReason::Corrupt, self.amount(), self.accepted_at);
        for (link, ..) in &deliveries {
            tallies.transfer(*link, &origin, Account::Salvage, Account::Dropped(reason), amount);
            let dropped = Dropped { origin: Arc::clone(&origin), reason, amount, accepted_at, at };
            losses::add(tx, *link, &dropped)?;
        }
        Ok(self.lines * i64::try_from(deliveries.len()).unwrap_or(i64::MAX))
    }

    pub(super) fn stored_bytes(&self) -> u64 {
        self.stored_bytes.unsigned_abs()
    }

    fn amount(&self) -> Amount {
        Amount { batches: 1, lines: self.lines, bytes: self.stored_bytes }
    }

    /// The batch's origin and epoch. If they are unreadable, the batch gets an epoch derived from `epoch`, so that it
    /// is never mistaken for another node's batch. Its origin is then the only origin in the tallies, or `unknown` if
    /// there is not exactly one.
    fn identity(
        &self,
        from: &Connection,
        epoch: Epoch,
        tx: &Connection,
    ) -> Result<(Arc<str>, Epoch), rusqlite::Error> {
        let epoch = match self.identity {
            Identity::New(epoch) => epoch,
            Identity::Stored(id) => match damaged::read_identity(from, id) {
                Ok(known) => return Ok(known),
                Err(_) => Epoch((u128::from_be_bytes(epoch.0) ^ u128::from(id.unsigned_abs())).to_be_bytes()),
            },
        };
        Ok((tally::only_origin_or(tx, UNKNOWN_ORIGIN)?, epoch))
    }
}
