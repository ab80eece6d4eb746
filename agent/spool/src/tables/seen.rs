//! Sequence number records: which batches this node received or numbered itself, and the outcome of each. They are used
//! for deduplication, and let `packetboat audit` identify a missing batch.
//!
//! Each node has a separate record, so that no node can use up another node's sequence numbers. A batch is a duplicate
//! only if both its number and its checksum (`checksums`) are recorded, so a new batch is never mistaken for one.
//!
//! The [send sequence numbers](forwarder::wire::SendSeq) of broker messages are stored in the same way.
//!
//! Each epoch belongs to a source: its origin, or `via NODE` if the topology does not route that origin through the
//! sender. The sources share a bounded space budget, and each evicts its oldest rows (`bounds`). Duplicates of evicted
//! entries are not detected.

mod bounds;
mod checksums;
mod chunks;
mod record;
mod sources;

use forwarder::source::subscription;
use forwarder::{Epoch, TimeRange};
use rusqlite::{Connection, OptionalExtension, Row, params};

use crate::GlobalBatchId;
pub(crate) use bounds::{accept_time_upper_bound, max_epochs_per_source, record_seq_eviction};
pub(crate) use checksums::visit_dedup_keys;
pub use chunks::SeqChunks;
pub use record::SeqSetName;
use sources::SeqRecordIndex;

/// Number of epochs per origin in which missing batches are counted: the current epoch, and the epoch whose backlog
/// preceded it.
const GAP_COUNT_EPOCHS: usize = 2;

/// The wildcard origin in the `forgotten` table.
pub(crate) const ANY_ORIGIN: &str = "";

/// The result of the duplicate check for a batch from another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DedupOutcome {
    /// Its sequence number is new.
    New,
    /// Its sequence number was seen before, with the same content.
    Duplicate,
    /// Its sequence number was seen before, but the checksum differs or was evicted.
    ReusedSeq,
}

/// In-memory metadata about the records.
#[derive(Debug)]
pub(crate) struct SeqRecordStore {
    sources: SeqRecordIndex,
    /// The space budget for all records.
    budget_bytes: u64,
    /// `seen.grown` of the most recently updated row.
    update_counter: i64,
    /// `content.grown` of the most recently updated row.
    checksum_growth: u64,
}

impl SeqRecordStore {
    /// Loads the metadata from the file. `max_size_bytes` is the spool limit.
    pub(crate) fn load(db: &Connection, max_size_bytes: u64) -> Result<Self, rusqlite::Error> {
        Ok(Self {
            sources: SeqRecordIndex::load(db)?,
            budget_bytes: bounds::record_budget_bytes(max_size_bytes),
            update_counter: db.query_row("SELECT coalesce(max(grown), 0) FROM seen", [], |row| row.get(0))?,
            checksum_growth: db
                .query_row("SELECT coalesce(max(grown), 0) FROM content", [], |row| row.get(0))?,
        })
    }

    /// Approximate file space used by the records.
    pub(crate) fn file_bytes(&self) -> u64 {
        self.sources.iter().map(|(_, source)| source.bytes).sum()
    }

    /// Looks up a batch in both `records`, and adds it to the first unless it is a duplicate. `checksum` covers its
    /// lines.
    pub(crate) fn record_unless_duplicate(
        &mut self,
        tx: &Connection,
        records: [&str; 2],
        batch_id: &GlobalBatchId,
        checksum: u32,
        accepted_at: TimeRange,
    ) -> Result<DedupOutcome, rusqlite::Error> {
        let [record, alternate_record] = records;
        let is_known_seq =
            is_in_record(tx, record, batch_id)? || is_in_record(tx, alternate_record, batch_id)?;

        let arrival = if !is_known_seq {
            DedupOutcome::New
        } else if has_same_content(tx, batch_id, checksum)? {
            // A batch that was lost to corruption is accepted again.
            let replaces_lost_batch = clear_lost_marker(tx, batch_id)?;
            if !replaces_lost_batch {
                return Ok(DedupOutcome::Duplicate);
            }
            DedupOutcome::New
        } else {
            DedupOutcome::ReusedSeq
        };

        let GlobalBatchId { epoch, seq, .. } = *batch_id;
        self.add_seqs(tx, record, epoch, &[seq], Some(accepted_at))?;
        self.add_checksums(tx, &[subscription::DedupKey { epoch, seq, checksum }])?;
        Ok(arrival)
    }

    /// Records the checksums of `batches`, whose sequence numbers must already have been added.
    pub(crate) fn add_checksums(
        &mut self,
        tx: &Connection,
        batches: &[subscription::DedupKey],
    ) -> Result<(), rusqlite::Error> {
        for row_batches in batches.chunk_by(checksums::is_in_same_row) {
            let added_bytes = checksums::add_checksums_to_row(tx, row_batches, self.checksum_growth)?;
            self.checksum_growth += added_bytes;
            self.sources.update_epoch_size(row_batches[0].epoch, 0, added_bytes);
        }
        Ok(())
    }

    /// Adds sequence numbers of one epoch to `record`. Sorted input is fastest. Outcomes are not recorded for an
    /// evicted epoch.
    pub(crate) fn add_seqs(
        &mut self,
        tx: &Connection,
        record: &str,
        epoch: Epoch,
        seqs: &[u64],
        accepted_at: Option<TimeRange>,
    ) -> Result<(), rusqlite::Error> {
        self.sources
            .upsert_epoch(tx, epoch, SeqSetName::source_name(record), accepted_at)?;

        for chunk_seqs in
            seqs.chunk_by(|seq, next| SeqChunks::chunk_index(*seq) == SeqChunks::chunk_index(*next))
        {
            let chunk = SeqChunks::chunk_index(chunk_seqs[0]);
            let (mut chunks, mut replaced_bytes) = find_chunk_row_with_size(tx, record, epoch, chunk)?
                .unwrap_or_else(|| (SeqChunks::empty(chunk), 0));

            let mut has_changed = false;
            for &seq in chunk_seqs {
                has_changed |= chunks.insert(seq);
            }
            if !has_changed {
                continue;
            }

            if chunks.is_complete() {
                let (coalesced_chunks, deleted_bytes) = coalesce_complete_chunks(tx, record, epoch, chunk)?;
                chunks = coalesced_chunks;
                replaced_bytes += deleted_bytes;
            }
            self.write_row(tx, record, epoch, &chunks, replaced_bytes)?;
        }
        Ok(())
    }

    /// Adds whole chunks of one epoch to `record`.
    pub(crate) fn add_chunks(
        &mut self,
        tx: &Connection,
        record: &str,
        epoch: Epoch,
        chunks: &SeqChunks,
        accepted_at: TimeRange,
    ) -> Result<(), rusqlite::Error> {
        if chunks.is_complete() {
            self.sources
                .upsert_epoch(tx, epoch, SeqSetName::source_name(record), Some(accepted_at))?;
            return self.write_row(tx, record, epoch, chunks, 0);
        }

        let seqs: Vec<u64> = chunks
            .ranges()
            .into_iter()
            .flat_map(|(first, last)| first..=last)
            .collect();
        self.add_seqs(tx, record, epoch, &seqs, Some(accepted_at))
    }

    /// Writes a row that replaces `replaced_bytes` of existing rows, unless its epoch was evicted.
    fn write_row(
        &mut self,
        tx: &Connection,
        record: &str,
        epoch: Epoch,
        chunks: &SeqChunks,
        replaced_bytes: u64,
    ) -> Result<(), rusqlite::Error> {
        let Some(metadata) = self.sources.epoch_metadata_mut(epoch) else {
            return Ok(());
        };
        self.update_counter += 1;
        if record == &*metadata.source {
            metadata.last_arrival_counter = self.update_counter;
        }

        let (bits, checksum) = chunks.to_row();
        tx.prepare_cached(
            "INSERT OR REPLACE INTO seen VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10, ?11)",
        )?
        .execute(params![
            epoch.0,
            record,
            chunks.first,
            chunks.last,
            bits,
            checksum,
            self.update_counter,
            metadata.source,
            metadata.accepted_at.map(|period| period.first.0),
            metadata.accepted_at.map(|period| period.last.0),
            metadata.evicted_until.map(|until| until.0)
        ])?;

        let bytes = estimate_row_bytes(record.len() + bits.len() + metadata.source.len());
        self.sources.update_epoch_size(epoch, replaced_bytes, bytes);
        Ok(())
    }

    /// The runs in a `record` of send sequence numbers, newest first. Each start of a link begins a new run.
    pub(crate) fn run_epochs(&self, record: &str) -> Vec<Epoch> {
        let Some(source) = self.sources.get(record) else {
            return Vec::new();
        };
        self.sources.epochs_by_recency(source)
    }

    /// Counts the missing batches of `origin`: the gaps between the sequence numbers that have arrived. Only the latest
    /// epochs count, because gaps in earlier epochs are permanent and already known. The result is cached until the
    /// origin's records change.
    pub(crate) fn count_missing_batches(
        &self,
        db: &Connection,
        origin: &str,
    ) -> Result<i64, rusqlite::Error> {
        let Some(source) = self.sources.get(origin) else {
            return Ok(0);
        };
        if let Some(missing) = source.cached_missing_count.get() {
            return Ok(missing);
        }

        let mut missing = 0_i64;
        for epoch in self
            .sources
            .epochs_by_recency(source)
            .into_iter()
            .take(GAP_COUNT_EPOCHS)
        {
            missing = missing.saturating_add_unsigned(count_missing_seqs(db, origin, epoch)?);
        }
        source.cached_missing_count.set(Some(missing));
        Ok(missing)
    }
}

/// Estimates the file space of a `seen` row with `length` bytes of text and bitmap. A third of each page may be empty.
fn estimate_row_bytes(length: usize) -> u64 {
    const ROW_OVERHEAD_BYTES: u64 = 64;

    (length as u64 + ROW_OVERHEAD_BYTES) * 3 / 2
}

/// Reads the leading columns `first`, `last`, `bits` and `checksum`. Returns `None` if they are corrupt.
pub(crate) fn read_chunks(row: &Row<'_>) -> Result<Option<SeqChunks>, rusqlite::Error> {
    Ok(SeqChunks::from_row(row.get(0)?, row.get(1)?, row.get_ref(2)?.as_blob()?, row.get(3)?))
}

/// The row that contains `chunk`, and its size, unless the row is corrupt.
fn find_chunk_row_with_size(
    db: &Connection,
    record: &str,
    epoch: Epoch,
    chunk: u64,
) -> Result<Option<(SeqChunks, u64)>, rusqlite::Error> {
    let nearest_row = db
        .prepare_cached(
            "SELECT first, last, bits, checksum, length(record) + length(bits) + length(source) FROM seen
             WHERE record = ?1 AND epoch = ?2 AND first <= ?3 ORDER BY first DESC LIMIT 1",
        )?
        .query_row(params![record, epoch.0, chunk], |row| {
            let chunks = read_chunks(row)?;
            let bytes = estimate_row_bytes(row.get(4)?);
            Ok((chunks, bytes))
        })
        .optional()?;

    match nearest_row {
        Some((Some(chunks), bytes)) if chunks.last >= chunk => Ok(Some((chunks, bytes))),
        _ => Ok(None),
    }
}

/// Coalesces a complete chunk with adjacent complete chunks and deletes their rows. Also returns the size of those
/// rows.
fn coalesce_complete_chunks(
    tx: &Connection,
    record: &str,
    epoch: Epoch,
    chunk: u64,
) -> Result<(SeqChunks, u64), rusqlite::Error> {
    let mut first = chunk;
    let mut last = chunk;
    let mut deleted_bytes = 0;
    for adjacent_chunk in [chunk.saturating_sub(1), chunk + 1] {
        let Some((chunks, bytes)) = find_chunk_row_with_size(tx, record, epoch, adjacent_chunk)? else {
            continue;
        };
        if chunks.is_complete() {
            first = first.min(chunks.first);
            last = last.max(chunks.last);
            deleted_bytes += bytes;
        }
    }

    tx.prepare_cached("DELETE FROM seen WHERE record = ?1 AND epoch = ?2 AND first > ?3 AND first <= ?4")?
        .execute(params![record, epoch.0, first, last])?;
    Ok((SeqChunks::new_complete(first, last), deleted_bytes))
}

/// The sequence numbers of an epoch in `record`, as ascending ranges. Starts at the row that contains `start_seq`, and
/// stops after the row that brings the total to `max_ranges` ranges.
pub(crate) fn read_seq_ranges(
    db: &Connection,
    record: &str,
    epoch: Epoch,
    start_seq: u64,
    max_ranges: usize,
) -> Result<Vec<(u64, u64)>, rusqlite::Error> {
    let start_chunk = SeqChunks::chunk_index(start_seq);
    let row_start = match find_chunk_row_with_size(db, record, epoch, start_chunk)? {
        Some((chunks, _)) => chunks.first,
        None => start_chunk,
    };
    let mut statement = db.prepare_cached(
        "SELECT first, last, bits, checksum FROM seen WHERE record = ?1 AND epoch = ?2 AND first >= ?3 ORDER BY first",
    )?;
    let mut rows = statement.query(params![record, epoch.0, row_start])?;

    let mut ranges = Vec::new();
    while ranges.len() < max_ranges {
        let Some(row) = rows.next()? else { break };
        let Some(chunks) = read_chunks(row)? else { continue };

        for (first, last) in chunks.ranges() {
            if last < start_seq {
                continue;
            }
            match ranges.last_mut() {
                Some((_, end)) if *end + 1 == first => *end = last,
                _ => ranges.push((first, last)),
            }
        }
    }
    Ok(ranges)
}

/// Calls `visit` with the record, epoch and chunks of each intact row of batch sequence numbers.
pub(crate) fn visit_batch_seq_rows(
    db: &Connection,
    mut visit: impl FnMut(String, Epoch, SeqChunks),
) -> Result<(), rusqlite::Error> {
    let mut statement =
        db.prepare("SELECT first, last, bits, checksum, record, epoch, source FROM seen WHERE record <> ?1")?;
    let mut rows = statement.query([SeqSetName::NoChecksum.to_string()])?;

    while let Some(row) = rows.next()? {
        let source = SeqSetName::parse(row.get_ref(6)?.as_str()?);
        let Some(chunks) = read_chunks(row)? else { continue };
        if !source.has_send_seqs() {
            visit(row.get(4)?, Epoch(row.get(5)?), chunks);
        }
    }
    Ok(())
}

fn is_in_record(db: &Connection, record: &str, batch_id: &GlobalBatchId) -> Result<bool, rusqlite::Error> {
    let row = find_chunk_row_with_size(db, record, batch_id.epoch, SeqChunks::chunk_index(batch_id.seq))?;
    Ok(row.is_some_and(|(chunks, _)| chunks.contains(batch_id.seq)))
}

/// Whether the recorded batch has this `checksum`. Batches from a version 1 spool have none, and always match.
fn has_same_content(
    db: &Connection,
    batch_id: &GlobalBatchId,
    checksum: u32,
) -> Result<bool, rusqlite::Error> {
    Ok(checksums::has_checksum(db, batch_id, checksum)?
        || is_in_record(db, &SeqSetName::NoChecksum.to_string(), batch_id)?)
}

/// Records that a batch was lost to corruption, so that the spool accepts it if it is resent.
pub(crate) fn mark_batch_lost(db: &Connection, epoch: Epoch, seq: u64) -> Result<(), rusqlite::Error> {
    let sql = "INSERT OR IGNORE INTO lost (epoch, seq) VALUES (?1, ?2)";
    db.prepare_cached(sql)?.execute(params![epoch.0, seq])?;
    Ok(())
}

/// Deletes the batch's row in `lost`, because the batch has arrived again. Returns whether there was one.
fn clear_lost_marker(tx: &Connection, batch_id: &GlobalBatchId) -> Result<bool, rusqlite::Error> {
    let sql = "DELETE FROM lost WHERE epoch = ?1 AND seq = ?2";
    let deleted_rows = tx
        .prepare_cached(sql)?
        .execute(params![batch_id.epoch.0, batch_id.seq])?;
    Ok(deleted_rows > 0)
}

/// Counts the sequence numbers missing between the lowest and the highest of an epoch in `record`.
fn count_missing_seqs(db: &Connection, record: &str, epoch: Epoch) -> Result<u64, rusqlite::Error> {
    let sql = "SELECT first, last, bits, checksum FROM seen WHERE record = ?1 AND epoch = ?2 ORDER BY first";
    let mut statement = db.prepare_cached(sql)?;

    let mut missing_count = 0_u64;
    let mut previous_end: Option<u64> = None;
    for row in statement.query_map(params![record, epoch.0], read_chunks)? {
        let Some(chunks) = row? else { continue };
        for (first, last) in chunks.ranges() {
            if let Some(end) = previous_end {
                let gap = first.saturating_sub(end + 1);
                missing_count = missing_count.saturating_add(gap);
            }
            previous_end = Some(last);
        }
    }
    Ok(missing_count)
}

#[cfg(test)]
mod tests;
