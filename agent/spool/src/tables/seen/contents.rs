//! The checksums of the batches that came from other nodes.
//!
//! A machine that is restored from a memory snapshot unknowingly reuses sequence numbers for different lines. Its clock
//! may be rolled back too, so only the content distinguishes such a batch from a duplicate.

use forwarder::Epoch;
use forwarder::source::subscription;
use rusqlite::{Connection, OptionalExtension, params};

use crate::Number;

/// Sequence numbers per row.
const CHUNK: u64 = 64;
/// An entry is the lowest byte of the sequence number, followed by the checksum.
const ENTRY_BYTES: usize = 5;
/// A row keeps this many of its newest entries. A longer row would need a page of its own.
const ENTRIES_MAX: usize = 192;

/// Estimates the file space of a row with `length` bytes of entries.
pub(super) fn row_bytes(length: usize) -> u64 {
    const ROW_OVERHEAD_BYTES: u64 = 34;

    if length == 0 {
        return 0;
    }
    (length as u64 + ROW_OVERHEAD_BYTES) * 3 / 2
}

/// Whether a batch with this sequence number and checksum was seen before.
pub(super) fn has(db: &Connection, batch_id: &Number, checksum: u32) -> Result<bool, rusqlite::Error> {
    let entries = read(db, batch_id.epoch, batch_id.seq)?;
    Ok(contains_entry(&entries, entry(batch_id.seq, checksum)))
}

pub(super) fn share_a_row(batch: &subscription::BatchId, other: &subscription::BatchId) -> bool {
    batch.epoch == other.epoch && batch.seq / CHUNK == other.seq / CHUNK
}

/// Adds the checksums of `batches`, which [share a row](share_a_row). Returns the bytes by which the table grows.
pub(super) fn add(
    tx: &Connection,
    batches: &[subscription::BatchId],
    growth_counter: u64,
) -> Result<u64, rusqlite::Error> {
    let Some(&subscription::BatchId { epoch, seq, .. }) = batches.first() else { return Ok(0) };
    let mut entries = read(tx, epoch, seq)?;
    let old_bytes = row_bytes(entries.len());

    for batch in batches {
        let new_entry = entry(batch.seq, batch.checksum);
        if !contains_entry(&entries, new_entry) {
            entries.extend(new_entry);
        }
    }
    let excess_bytes = entries.len().saturating_sub(ENTRIES_MAX * ENTRY_BYTES);
    let entries = &entries[excess_bytes..];

    tx.prepare_cached(
        "INSERT OR REPLACE INTO content (epoch, chunk, grown, entries) VALUES (?1, ?2, ?3, ?4)",
    )?
    .execute(params![epoch.0, seq / CHUNK, growth_counter, entries])?;
    Ok(row_bytes(entries.len()).saturating_sub(old_bytes))
}

/// Calls `visit` with the origin and the batches of each row, oldest first.
pub(crate) fn each_batch(
    db: &Connection,
    mut visit: impl FnMut(&str, &[subscription::BatchId]),
) -> Result<(), rusqlite::Error> {
    // Origin records are the only records without a space in their name.
    let mut statement = db.prepare(
        "SELECT epoch, chunk, entries, (SELECT record FROM seen WHERE epoch = content.epoch AND record NOT LIKE '% %')
         FROM content ORDER BY grown",
    )?;
    let mut rows = statement.query([])?;

    while let Some(row) = rows.next()? {
        let epoch = Epoch(row.get(0)?);
        let first_seq = row.get::<_, u64>(1)?.wrapping_mul(CHUNK);
        let Some(origin) = row.get_ref(3)?.as_str_or_null()? else { continue };

        let (entries, _) = row.get_ref(2)?.as_blob()?.as_chunks();
        let batches: Vec<_> = entries.iter().map(|&entry| decode_entry(entry, epoch, first_seq)).collect();
        visit(origin, &batches);
    }
    Ok(())
}

fn entry(seq: u64, checksum: u32) -> [u8; ENTRY_BYTES] {
    let mut entry = [0; ENTRY_BYTES];
    entry[0] = seq.to_le_bytes()[0];
    entry[1..].copy_from_slice(&checksum.to_le_bytes());
    entry
}

/// Decodes an entry of the row that starts at `first_seq`.
fn decode_entry(entry: [u8; ENTRY_BYTES], epoch: Epoch, first_seq: u64) -> subscription::BatchId {
    let [low_seq_byte, checksum @ ..] = entry;
    subscription::BatchId {
        epoch,
        seq: first_seq + u64::from(low_seq_byte) % CHUNK,
        checksum: u32::from_le_bytes(checksum),
    }
}

fn contains_entry(entries: &[u8], entry: [u8; ENTRY_BYTES]) -> bool {
    let (entries, _) = entries.as_chunks();
    entries.contains(&entry)
}

fn read(db: &Connection, epoch: Epoch, seq: u64) -> Result<Vec<u8>, rusqlite::Error> {
    let mut statement = db.prepare_cached("SELECT entries FROM content WHERE epoch = ?1 AND chunk = ?2")?;
    let entries = statement.query_row(params![epoch.0, seq / CHUNK], |row| row.get(0));
    Ok(entries.optional()?.unwrap_or_default())
}
