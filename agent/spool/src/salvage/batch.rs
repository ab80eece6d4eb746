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
use crate::tables::salvage::UNKNOWN_ORIGIN;
use crate::tables::salvage::batch_row::{BodyColumns, Identity, Row};
use crate::tables::salvage::damaged::{self, DeliveryRow};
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
pub(super) fn is_only_held(corrupt_db: &Connection, tx: &Connection, id: BatchId) -> bool {
    let Ok(links) = links::ids(tx) else { return false };
    let is_held = damaged::has_delivery(corrupt_db, &links, Held, id).unwrap_or(false);
    is_held && links.iter().all(|&link| matches!(damaged::read_delivery(corrupt_db, link, id), Ok(None)))
}

/// Reads batch `id`; `None` if there is none.
pub(super) fn read(
    corrupt_db: &Connection,
    id: BatchId,
    bodies: &mut BodyReader,
) -> Result<Option<FoundBatch>, Damaged> {
    let Some((mut row, BodyColumns { checksum, inline })) = Row::read(corrupt_db, id)? else {
        return Ok(None);
    };

    let stored_body = damaged::read_body(corrupt_db, id).or(inline);
    if let Some(body) = stored_body
        && crc32c(&body) == checksum
    {
        row.block = None;
        return Ok(Some(FoundBatch::Whole(row, body)));
    }

    // The batch may have been compacted into a block.
    match bodies.unchecked(corrupt_db, id, row.block, None) {
        Ok(Some(body)) => Ok(Some(FoundBatch::Whole(row, Vec::from(body)))),
        Ok(None) | Err(_) => Ok(Some(FoundBatch::Lost(row))),
    }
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
        corrupt_db: &Connection,
        id: BatchId,
        new_seqs: &mut NewNumbers,
        now: Wall,
    ) -> Option<FoundBatch> {
        let body = damaged::read_body(corrupt_db, id)?;
        let Content { encoding, lines, raw_bytes, timestamps } = Content::of(&body)?;
        let lines = i64::from(lines);
        let stored_bytes = i64::try_from(body.len()).ok()?;
        let (min_timestamp, max_timestamp) = timestamps;
        let (epoch, seq) = new_seqs.draw();

        // In column order. The queue and the identity are filled in when the row is copied.
        let columns = [
            id.0,
            0, // queue
            0, // identity
            seq.into(),
            lines,
            raw_bytes.into(),
            stored_bytes,
            encoding::to_row(encoding),
            crc32c(&body).into(),
            now.0, // accepted_first_ms
            now.0, // accepted_last_ms
            min_timestamp,
            max_timestamp,
        ];
        let row = Self {
            id,
            columns: columns.into_iter().map(Value::Integer).collect(),
            identity: Identity::New(epoch),
            seq: seq.into(),
            part_of: None,
            queue: None,
            block: None,
            lines,
            stored_bytes,
            accepted_at: Period::at(now),
        };
        Some(FoundBatch::Whole(row, body))
    }

    /// Copies the batch with its `body` and deliveries in transaction `tx`. For a compacted batch, also copies its
    /// block.
    pub(super) fn copy(
        mut self,
        body: &[u8],
        corrupt_db: &Connection,
        salvage_epoch: Epoch,
        tx: &Connection,
        links: &[KnownLink<'_>],
        tallies: &mut Tallies,
    ) -> Result<Copied, rusqlite::Error> {
        let (origin, epoch) = self.identity(corrupt_db, salvage_epoch, tx)?;
        let identity = Names::row_of(tx, &origin, epoch)?;
        let deliveries = routing::find(corrupt_db, tx, links, self.id, self.queue, Some(body))?;
        if self.queue.is_none()
            && let Some(delivery) = deliveries.first()
        {
            self.use_queue_of(tx, delivery.link)?;
        }

        self.insert(tx, identity)?;
        match self.block {
            Some(block) => segments::copy(corrupt_db, tx, block)?,
            None => bodies::insert(tx, self.id, body)?,
        }

        let mut waits_for = Vec::new();
        let mut set_aside = Vec::new();
        for DeliveryRow { link, state, reason } in deliveries {
            deliveries::insert(tx, link, state, self.id, reason.as_deref())?;
            if let Some(time) = damaged::replayed_at(corrupt_db, link, self.id) {
                let history = ReplayHistory { replayed_at: Some(time), ..ReplayHistory::default() };
                held::set_history(tx, link, self.id, history)?;
            }
            tallies.transfer(link, &origin, Account::Salvage, Account::of(state), self.amount());

            if state == Waiting {
                waits_for.push(link);
            } else if let Some(reason) = reason {
                set_aside.push((link, reason));
            }
        }

        Ok(Copied {
            lines: self.lines.unsigned_abs(),
            accepted_at: self.accepted_at,
            bytes: body.len() as u64,
            waits_for,
            set_aside,
        })
    }

    /// Records the batch as lost in transaction `tx`, and exempts its sequence number from deduplication so that a
    /// resend is accepted. Returns the lost lines, summed over all links.
    pub(super) fn lose(
        &self,
        corrupt_db: &Connection,
        salvage_epoch: Epoch,
        tx: &Connection,
        links: &[KnownLink<'_>],
        tallies: &mut Tallies,
        now: Wall,
    ) -> Result<i64, rusqlite::Error> {
        let (origin, epoch) = self.identity(corrupt_db, salvage_epoch, tx)?;
        let (epoch, seq) = self.original_epoch_and_seq().unwrap_or((epoch, self.seq));
        seen::note_lost(tx, epoch, seq)?;

        let deliveries = routing::find(corrupt_db, tx, links, self.id, self.queue, None)?;
        let loss = Dropped {
            origin,
            reason: DropReason::Corrupt,
            amount: self.amount(),
            accepted_at: self.accepted_at,
            at: now,
        };
        for &DeliveryRow { link, .. } in &deliveries {
            tallies.transfer(
                link,
                &loss.origin,
                Account::Salvage,
                Account::Dropped(loss.reason),
                loss.amount,
            );
            losses::add(tx, link, &loss)?;
        }

        Ok(self.lines * i64::try_from(deliveries.len()).unwrap_or(i64::MAX))
    }

    /// The epoch and sequence number under which the batch arrived, if this node renumbered it.
    fn original_epoch_and_seq(&self) -> Option<(Epoch, u64)> {
        let (origin_and_epoch, seq) = self.part_of.as_deref()?.rsplit_once(':')?;
        let (_origin, epoch) = origin_and_epoch.rsplit_once(':')?;
        Some((Epoch::parse(epoch)?, seq.parse().ok()?))
    }

    pub(super) fn stored_bytes(&self) -> u64 {
        self.stored_bytes.unsigned_abs()
    }

    fn amount(&self) -> Amount {
        Amount { batches: 1, lines: self.lines, bytes: self.stored_bytes }
    }

    /// The batch's origin and epoch. If they are unreadable, the batch gets an epoch derived from `salvage_epoch`, so
    /// that it is never mistaken for another node's batch. Its origin is then the only origin in the tallies, or
    /// `unknown` if there is not exactly one.
    fn identity(
        &self,
        corrupt_db: &Connection,
        salvage_epoch: Epoch,
        tx: &Connection,
    ) -> Result<(Arc<str>, Epoch), rusqlite::Error> {
        let epoch = match self.identity {
            Identity::New(epoch) => epoch,
            Identity::Stored(id) => {
                if let Ok(identity) = damaged::read_identity(corrupt_db, id) {
                    return Ok(identity);
                }
                let epoch_bits = u128::from_be_bytes(salvage_epoch.0) ^ u128::from(id.unsigned_abs());
                Epoch(epoch_bits.to_be_bytes())
            }
        };

        let origin = tally::only_origin_or(tx, UNKNOWN_ORIGIN)?;
        Ok((origin, epoch))
    }
}
