//! Reads the batches of a link, and combines adjacent rows into one batch for sending.

use std::ops::RangeInclusive;

use forwarder::{Batch, Label, Part};
use rusqlite::{Connection, Row};

use crate::ids::DeliveryState::{self, Waiting};
use crate::ids::{BatchId, LinkId};
use crate::tables::batches;
use crate::tables::bodies::{Body, BodyReader};
use crate::tables::names::Names;

/// A leased batch, made up of adjacent rows.
#[derive(Debug)]
pub struct LeasedBatch {
    /// The first row. It identifies the lease.
    pub first: BatchId,
    /// The last row.
    pub last: BatchId,
    /// The batch to send.
    pub batch: Batch,
}

/// The response to one lease request. Its total [`Batch::weight`] is limited, but the first batch always fits.
pub(crate) struct LeaseReply {
    bytes_max: usize,
    bytes: usize,
    leased: Vec<LeasedBatch>,
}

impl LeaseReply {
    pub(crate) fn new(max_bytes: usize) -> Self {
        Self { bytes_max: max_bytes, bytes: 0, leased: Vec::new() }
    }

    /// Adds the batch of row `id` if it still fits. Returns whether it did.
    pub(crate) fn add(&mut self, id: BatchId, batch: Batch) -> bool {
        self.bytes += batch.weight();
        if self.bytes > self.bytes_max && !self.leased.is_empty() {
            return false;
        }

        // A receipt deletes a lease's whole row range, so the range must have no gap that `spool move` could fill in
        // the meantime.
        if let Some(previous) = self.leased.last_mut()
            && previous.last.next() == id
        {
            let is_joined = previous.batch.join(&batch);
            if is_joined {
                previous.last = id;
                return true;
            }
        }

        self.leased.push(LeasedBatch { first: id, last: id, batch });
        true
    }

    pub(crate) fn into_leased(self) -> Vec<LeasedBatch> {
        self.leased
    }
}

/// Selects a link's deliveries within a range of batches, oldest first. The leading columns match
/// [`BodyReader::of_row`].
const LEASE: &str = "
    SELECT batch.id, batch.encoding, batch.checksum, batch.block, coalesce(body.bytes, batch.inline),
           batch.identity, batch.seq, batch.lines, batch.accepted_first_ms, batch.accepted_last_ms, batch.hops
    FROM delivery JOIN batch ON batch.id = delivery.batch LEFT JOIN body ON body.id = delivery.batch
    WHERE delivery.link = ?1 AND delivery.state = ?2 AND delivery.batch BETWEEN ?3 AND ?4
        AND coalesce(body.id, batch.block, batch.inline) IS NOT NULL
    ORDER BY delivery.batch";

/// Reads the queued `rows` that `is_wanted` selects, oldest first, until `visit` returns false. `visit` gets `None` for
/// a corrupt body.
pub(crate) fn read_waiting(
    db: &Connection,
    names: &mut Names,
    bodies: &mut BodyReader,
    link: LinkId,
    rows: &RangeInclusive<BatchId>,
    is_wanted: impl Fn(BatchId) -> bool,
    mut visit: impl FnMut(BatchId, Option<Batch>) -> bool,
) -> Result<(), rusqlite::Error> {
    let mut statement = db.prepare_cached(LEASE)?;
    let mut results = statement.query((link, Waiting, rows.start(), rows.end()))?;
    while let Some(row) = results.next()? {
        let id = row.get(0)?;
        if !is_wanted(id) {
            continue;
        }

        let batch = read_batch(row, names, bodies, db)?;
        if !visit(id, batch) {
            break;
        }
    }
    Ok(())
}

/// Reads one batch. Returns `None` if its body is corrupt, and fails if there is no such delivery.
pub(crate) fn read_one(
    db: &Connection,
    names: &mut Names,
    bodies: &mut BodyReader,
    link: LinkId,
    state: DeliveryState,
    id: BatchId,
) -> Result<Option<Batch>, rusqlite::Error> {
    db.prepare_cached(LEASE)?.query_row((link, state, id, id), |row| read_batch(row, names, bodies, db))
}

/// Reads a row of [`LEASE`]. Returns `None` if the body is corrupt.
fn read_batch(
    row: &Row<'_>,
    names: &mut Names,
    bodies: &mut BodyReader,
    db: &Connection,
) -> Result<Option<Batch>, rusqlite::Error> {
    let identity = names.identity(db, row.get(5)?)?;
    let Some(Body { bytes, encoding, raw_bytes }) = bodies.of_row(db, row)? else { return Ok(None) };

    let hops = batches::hops(row.get_ref(10)?.as_str_or_null()?);
    let part = Part { seq: row.get(6)?, lines: row.get(7)?, raw_bytes, body: bytes, plain: None };
    let origin = Label { hops, ..Label::new(identity.origin, identity.epoch) };
    let accepted_ms = row.get(8)?..=row.get(9)?;
    Ok(Some(Batch { label: Some(origin), encoding, parts: vec![part], accepted_ms }))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use forwarder::batch::BATCH_PARTS_MAX;
    use forwarder::{Encoding, Epoch, Label, Part};

    use super::*;

    /// The batch of row `seq`.
    fn batch(seq: u64, raw_bytes: u32) -> Batch {
        let origin = Label::new("us", Epoch([7; 16]));
        let parts = vec![Part { seq, lines: 1, raw_bytes, body: Bytes::new(), plain: None }];
        Batch { label: Some(origin), encoding: Encoding::Zstd, parts, accepted_ms: 1..=1 }
    }

    /// How many batches of `raw_bytes` each are joined into one.
    fn joined(raw_bytes: u32) -> usize {
        let mut reply = LeaseReply::new(usize::MAX);
        for id in 1..1000 {
            assert!(reply.add(BatchId(id), batch(id.unsigned_abs(), raw_bytes)));
        }
        reply.into_leased()[0].batch.parts.len()
    }

    /// A slow stream produces many small batches. Joining them must not exceed the brokers' header size limits.
    #[test]
    fn the_parts_of_one_send_are_bounded_in_bytes_and_in_number() {
        assert_eq!(joined(1024), 64);
        assert_eq!(joined(42), BATCH_PARTS_MAX);
    }
}
