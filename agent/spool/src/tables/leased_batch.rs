//! Reads the batches of a link, and combines adjacent rows into one batch for sending.

use std::ops::RangeInclusive;

use forwarder::{Batch, BatchOrigin, BatchPart};
use rusqlite::{Connection, Row};

use crate::ids::BatchDeliveryState::{self, Queued};
use crate::ids::{BatchRowId, LinkRowId};
use crate::tables::batches;
use crate::tables::bodies::{BatchBody, BatchBodyReader};
use crate::tables::names::QueueAndOriginTables;

/// A leased batch, made up of adjacent rows.
#[derive(Debug)]
pub struct LeasedBatch {
    /// The first row. It identifies the lease.
    pub first: BatchRowId,
    /// The last row.
    pub last: BatchRowId,
    /// The batch to send.
    pub batch: Batch,
}

/// The response to one lease request. Its total [`Batch::weight`] is limited, but the first batch always fits.
pub(crate) struct LeasedBatchCollector {
    max_bytes: usize,
    /// Rows are joined up to this size.
    pub(crate) max_joined_lines: u64,
    bytes: usize,
    batches: Vec<LeasedBatch>,
}

impl LeasedBatchCollector {
    pub(crate) fn new(max_bytes: usize) -> Self {
        Self {
            max_bytes,
            max_joined_lines: u64::MAX,
            bytes: 0,
            batches: Vec::new(),
        }
    }

    /// Adds the batch of row `id` if it still fits. Returns whether it did.
    pub(crate) fn try_add(&mut self, id: BatchRowId, batch: Batch) -> bool {
        self.bytes += batch.weight();
        if self.bytes > self.max_bytes && !self.batches.is_empty() {
            return false;
        }

        // A receipt deletes a lease's whole row range, so the range must have no gap that `spool move` could fill in
        // the meantime.
        if let Some(previous) = self.batches.last_mut()
            && previous.last.next() == id
            && previous.batch.line_count() + batch.line_count() <= self.max_joined_lines
        {
            let is_joined = previous.batch.try_merge(&batch);
            if is_joined {
                previous.last = id;
                return true;
            }
        }

        self.batches.push(LeasedBatch { first: id, last: id, batch });
        true
    }

    pub(crate) fn into_batches(self) -> Vec<LeasedBatch> {
        self.batches
    }
}

/// Selects a link's deliveries within a range of batches, oldest first. The leading columns match
/// [`BatchBodyReader::read_from_row`].
const LEASE_SQL: &str = "
    SELECT batch.id, batch.encoding, batch.checksum, batch.block, coalesce(body.bytes, batch.inline),
           batch.identity, batch.seq, batch.lines, batch.accepted_first_ms, batch.accepted_last_ms, batch.hops
    FROM delivery JOIN batch ON batch.id = delivery.batch LEFT JOIN body ON body.id = delivery.batch
    WHERE delivery.link = ?1 AND delivery.state = ?2 AND delivery.batch BETWEEN ?3 AND ?4
        AND coalesce(body.id, batch.block, batch.inline) IS NOT NULL
    ORDER BY delivery.batch";

/// Reads the queued `rows` that `is_wanted` selects, oldest first, until `visit` returns false. `visit` gets `None` for
/// a corrupt body.
pub(crate) fn visit_queued_batches(
    db: &Connection,
    names: &mut QueueAndOriginTables,
    bodies: &mut BatchBodyReader,
    link: LinkRowId,
    rows: &RangeInclusive<BatchRowId>,
    is_wanted: impl Fn(BatchRowId) -> bool,
    mut visit: impl FnMut(BatchRowId, Option<Batch>) -> bool,
) -> Result<(), rusqlite::Error> {
    let mut statement = db.prepare_cached(LEASE_SQL)?;
    let mut results = statement.query((link, Queued, rows.start(), rows.end()))?;
    while let Some(row) = results.next()? {
        let id = row.get(0)?;
        if !is_wanted(id) {
            continue;
        }

        let batch = batch_from_row(row, names, bodies, db)?;
        if !visit(id, batch) {
            break;
        }
    }
    Ok(())
}

/// Reads one batch. Returns `None` if its body is corrupt, and fails if there is no such delivery.
pub(crate) fn read_single_batch(
    db: &Connection,
    names: &mut QueueAndOriginTables,
    bodies: &mut BatchBodyReader,
    link: LinkRowId,
    state: BatchDeliveryState,
    id: BatchRowId,
) -> Result<Option<Batch>, rusqlite::Error> {
    db.prepare_cached(LEASE_SQL)?
        .query_row((link, state, id, id), |row| batch_from_row(row, names, bodies, db))
}

/// Reads a row of [`LEASE_SQL`]. Returns `None` if the body is corrupt.
fn batch_from_row(
    row: &Row<'_>,
    names: &mut QueueAndOriginTables,
    bodies: &mut BatchBodyReader,
    db: &Connection,
) -> Result<Option<Batch>, rusqlite::Error> {
    let identity = names.look_up_identity(db, row.get(5)?)?;
    let Some(BatchBody { bytes, encoding, raw_bytes }) = bodies.read_from_row(db, row)? else {
        return Ok(None);
    };

    let hops = batches::parse_hops(row.get_ref(10)?.as_str_or_null()?);
    let part = BatchPart {
        seq: row.get(6)?,
        lines: row.get(7)?,
        raw_bytes,
        body: bytes,
        plain: None,
    };
    let origin = BatchOrigin { hops, ..BatchOrigin::new(identity.origin, identity.epoch) };
    let accepted_ms = row.get(8)?..=row.get(9)?;
    Ok(Some(Batch {
        origin: Some(origin),
        encoding,
        parts: vec![part],
        accepted_ms,
    }))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use forwarder::batch::MAX_BATCH_PARTS;
    use forwarder::{BatchEncoding, BatchOrigin, BatchPart, Epoch};

    use super::*;

    /// The batch of row `seq`.
    fn batch(seq: u64, raw_bytes: u32) -> Batch {
        let origin = BatchOrigin::new("us", Epoch([7; 16]));
        let parts = vec![BatchPart { seq, lines: 1, raw_bytes, body: Bytes::new(), plain: None }];
        Batch {
            origin: Some(origin),
            encoding: BatchEncoding::Zstd,
            parts,
            accepted_ms: 1..=1,
        }
    }

    /// How many batches of `raw_bytes` each are joined into one.
    fn joined_batch_count(raw_bytes: u32) -> usize {
        let mut reply = LeasedBatchCollector::new(usize::MAX);
        for id in 1..1000 {
            assert!(reply.try_add(BatchRowId(id), batch(id.unsigned_abs(), raw_bytes)));
        }
        reply.into_batches()[0].batch.parts.len()
    }

    /// A slow stream produces many small batches. Joining them must not exceed the brokers' header size limits.
    #[test]
    fn the_parts_of_one_send_are_bounded_in_bytes_and_in_number() {
        assert_eq!(joined_batch_count(1024), 64);
        assert_eq!(joined_batch_count(42), MAX_BATCH_PARTS);
    }
}
